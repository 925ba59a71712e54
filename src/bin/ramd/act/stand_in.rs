//! Votes for this node while its server has no worker: while it is stopped, recovers from a crash,
//! or is rewound, copied or upgraded (docs/decisions/vote-without-server.md).

use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use pgraft::backoff::Backoff;
use pgraft::config::Config;
use pgraft::node::host::serverless::Serverless;
use pgraft::security::Security;
use pgraft::storage::{Identity, Vacancy};

use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::base::threads;

/// A worker that starts waits for so long.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval of checks whether the node has joined a cluster.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// Locked while the stand-in votes.
static VOTING: Mutex<()> = Mutex::new(());

/// Waits until the stand-in has stopped after [`Daemon::exit`]. It restores any deleted log
/// segments when it stops.
pub fn finish() {
    drop(threads::lock(&VOTING));
}

pub fn start(daemon: &Daemon) -> Result<()> {
    if !daemon.settings.stand_in {
        return Ok(());
    }
    let stand_in = StandIn { daemon: daemon.clone(), security: None };
    threads::spawn("ramd stand-in", || stand_in.run())
}

struct StandIn {
    daemon: Daemon,
    /// The secrets as they were last read. They may be lost with the data directory.
    security: Option<Security>,
}

impl StandIn {
    fn run(mut self) {
        let settings = self.daemon.settings.clone();
        let mut backoff = Backoff::new(settings.retry_interval, settings.retry_interval_max);
        // `pgraft_stop()` ends the vote, too.
        let votes = |dir: &Path| {
            matches!(
                Identity::load(dir),
                Ok(Some(Identity { started: true, cluster: Some(_), .. }))
            )
        };
        while !self.daemon.is_exiting() {
            let config = self.daemon.current_pgraft_conf();
            // An error is reported when the secrets are needed.
            let _ = self.read_security(&config);
            let dir = &config.data_dir;
            let vacancy = Vacancy::wait(dir).ok().filter(|_| votes(dir));
            match vacancy.map(|vacancy| self.vote(&vacancy, dir)) {
                None => std::thread::sleep(IDLE_INTERVAL),
                Some(Ok(())) => backoff.reset(),
                Some(Err(why)) => {
                    log::warn!("ramd cannot vote for this node: {why}");
                    std::thread::sleep(backoff.next_pause());
                }
            }
        }
    }

    /// Votes until a worker claims the directory, or `pgraft.conf` or a file that it names changes.
    fn vote(&mut self, vacancy: &Vacancy, dir: &Path) -> std::result::Result<(), String> {
        let config = self.daemon.current_pgraft_conf();
        if config.data_dir != dir {
            return Ok(());
        }
        let modified = config.security.modified();
        let node = match Serverless::start(
            (*config).clone(),
            self.read_security(&config)?,
            self.daemon.stand_in_page,
        ) {
            Ok(node) => node,
            Err(_) if !vacancy.lasts() => return Ok(()),
            Err(failure) => return Err(failure.message),
        };
        let _voting = threads::lock(&VOTING);
        log::info!("ramd votes for this node until its server does again");
        let mut outcome = Ok(true);
        let is_unchanged = || {
            config == self.daemon.current_pgraft_conf() && modified == config.security.modified()
        };
        while outcome == Ok(true) && vacancy.lasts() && is_unchanged() && !self.daemon.is_exiting()
        {
            outcome = node.wait(POLL_INTERVAL);
        }
        assert!(node.stop(), "only the end of ramd releases raft_data_dir");
        outcome.map(drop)
    }

    fn read_security(&mut self, config: &Config) -> std::result::Result<Security, String> {
        let data = &self.daemon.settings.data;
        let loaded = match self.security {
            Some(_) => config.next_security(data),
            None => config.security.load(&config.path, data),
        };
        match (loaded, &self.security) {
            (_, Some(known)) if !data.join("PG_VERSION").exists() => Ok(known.clone()),
            (Ok(security), _) => Ok(self.security.insert(security).clone()),
            (Err(error), known) => known.clone().ok_or_else(|| error.to_string()),
        }
    }
}
