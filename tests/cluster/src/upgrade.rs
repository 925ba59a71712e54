//! Clusters of an earlier major version, which `make test-upgrade` installs beside that of
//! `PG_CONFIG`.

use std::fs;
use std::path::PathBuf;

use crate::check::{REPAIRED, equal};
use crate::variables::variable;
use crate::{Cluster, Failure, Install, Node, Options, Result, wait_for};

impl Options {
    /// The same options for the version from which an upgrade begins.
    pub fn before_upgrade(self) -> Options {
        let old = variable("OLD_PG_CONFIG").expect("make sets OLD_PG_CONFIG");
        Options { failover: true, pg_config: Some(PathBuf::from(old)), ..self }
    }
}

impl Cluster {
    /// The installation to which an upgrade leads.
    pub fn next_install(&self) -> Result<Install> {
        Install::find(&self.node(1).account)
    }

    /// The arguments of `pgraftctl` for the upgrade.
    pub fn upgrade_command(&self, option: &str) -> Result<[String; 4]> {
        let Install { major, bin, .. } = self.next_install()?;
        let bin = format!("--bin-directory={}", bin.display());
        Ok(["upgrade".to_owned(), format!("--to={major}"), bin, option.to_owned()])
    }

    /// Runs that command, and returns its exit status and its output.
    pub fn upgrade(&self, option: &str) -> Result<(i32, String)> {
        let arguments = self.upgrade_command(option)?;
        let outcome = self.node(1).pgraftctl(&arguments.each_ref().map(String::as_str))?;
        println!("pgraftctl upgrade {option}: {}", outcome.1);
        Ok(outcome)
    }
}

impl Node {
    /// Waits until the server runs with this major version.
    pub fn await_major(&self, major: u32) -> Result<()> {
        wait_for(&format!("node {} has version {major}", self.id()), REPAIRED, || {
            let sql = "SELECT current_setting('server_version_num')::int / 10000";
            equal(self.session()?.value(sql)?, Some(major.to_string()), "the version").map(Some)
        })
    }

    /// Waits until ramd has stored this stage of an upgrade.
    pub fn await_stage(&self, stage: &str) -> Result<()> {
        let (file, part) = (
            self.ramd_state().join("upgrade/journal.json"),
            format!("\"stage\":\"{stage}\",\"superuser\""),
        );
        let deadline = std::time::Instant::now() + REPAIRED;
        // Some stages last only milliseconds.
        while !fs::read_to_string(&file).is_ok_and(|text| text.contains(&part)) {
            if std::time::Instant::now() >= deadline {
                return Err(Failure::new(format!("node {} is not at stage {stage}", self.id())));
            }
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        Ok(())
    }
}
