//! The habit `pgbouncer`: a PgBouncer whose follower is killed now and then.

use rustix::process::Signal;

use super::{Soak, Step, fault};
use crate::check::SOON;
use crate::{Pgbouncer, Result, wait_for};

impl Soak<'_> {
    pub(super) fn disturb_follower(&self, step: &Step) {
        let signals = [(Signal::KILL, "KILL"), (Signal::STOP, "STOP")];
        if let (Some(pgbouncer), Some((signal, name))) =
            (&self.pgbouncer, signals.get(step.details as usize % 11))
        {
            self.print(&format!("app$ kill -{name} $FOLLOWER"));
            pgbouncer.signal_follower(*signal);
        }
    }

    /// PgBouncer leads to the primary of the healthy cluster. The first call sets it up.
    pub(super) fn check_follower(&mut self) -> Result<()> {
        let story = self.story;
        if !story.has("pgbouncer") {
            return Ok(());
        }
        let mut pgbouncer = match self.pgbouncer.take() {
            Some(pgbouncer) => pgbouncer,
            None => {
                let pgbouncer = Pgbouncer::start(self.cluster, 0, "query_wait_timeout = 5")?;
                let urls = self.servers().into_iter().map(|id| self.node(id).api_url());
                pgbouncer.set_up(&Vec::from_iter(urls))?;
                pgbouncer
            }
        };
        pgbouncer.signal_follower(Signal::CONT);
        pgbouncer.start_follower()?;
        let reaches = || {
            let server = pgbouncer.session("postgres")?.value("SHOW cluster_name")?;
            Ok((server == Some(format!("node{}", self.primary()))).then_some(()))
        };
        if let Err(failure) = wait_for("", SOON, reaches) {
            let log = pgbouncer.log();
            let last = Vec::from_iter(log.lines().rev().take(10)).join("\n");
            return fault("PgBouncer does not follow", format!("{failure}\n{last}"));
        }
        self.pgbouncer = Some(pgbouncer);
        Ok(())
    }
}
