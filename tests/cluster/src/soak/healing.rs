//! Ends the faults, and waits until the cluster is healthy. The administrator takes back the own
//! commands and types what `status` advises, but repairs nothing.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::layout::shell;
use super::{Soak, archive, fault};
use crate::chaos::strike;
use crate::clock::now_ns;
use crate::{Failure, Result, wait_for};

/// A site may wait 90 s for its last primary, and then repairs one server after another.
const HEALTHY_AT_MOST: [Duration; 2] = [Duration::from_secs(100), Duration::from_secs(180)];
/// The administrator types a command that `status` has advised for so long.
const PATIENCE: Duration = Duration::from_secs(5);
const REPLAYED_AT_MOST: Duration = Duration::from_secs(3);
const ONLY_SHOW: [&str; 5] = ["status", "logs", "doctor", "history", "site status"];

/// The first command in the output of `status` that changes something.
fn advice(status: &str) -> Option<&str> {
    let commands = status.lines().filter_map(|line| line.rsplit_once(" pgraftctl "));
    let mut commands = commands.filter_map(|(_, rest)| rest.split(['#', ',', ';']).next());
    let shows = |it: &str| ONLY_SHOW.iter().any(|name| it.starts_with(name));
    commands.find(|it| !shows(it) && !it.contains("--dry-run")).map(str::trim)
}

/// A server that is alone cannot do what quorum mode asks for.
fn only_lacks_standbys(status: &str) -> bool {
    let mut problems = status.lines().filter(|line| line.starts_with("! ")).peekable();
    problems.peek().is_some() && problems.all(|line| line.ends_with("has only one server"))
}

impl Soak<'_> {
    /// Starts the machines that the story has stopped.
    pub(super) fn start_machines(&mut self) -> Result<()> {
        self.story.layout.witness.iter().try_for_each(|id| self.node(*id).start_witness())?;
        self.servers().into_iter().try_for_each(|id| self.start_machine(id))
    }

    /// Starts the ramd of a machine, unless it runs. It starts the server.
    pub(super) fn start_machine(&mut self, id: u32) -> Result<()> {
        if !self.ramds.contains_key(&id) {
            self.ramds.insert(id, self.node(id).start_ramd()?.quiet());
        }
        Ok(())
    }

    /// Ends the faults, but starts no machine.
    pub(super) fn undo_faults(&mut self) -> Result<()> {
        strike::undo(self.cluster)?;
        std::mem::take(&mut self.round.condition).end(self.cluster)?;
        archive::set_refusing(self.cluster, false)
    }

    pub(super) fn end_faults(&mut self) -> Result<()> {
        self.note("the faults end, and all machines run");
        self.undo_faults()?;
        self.start_machines()
    }

    pub(super) fn heal(&mut self) -> Result<()> {
        while let Some(typed) = self.round.running.pop() {
            self.finish(typed)?;
        }
        let mut began = Instant::now();
        let (mut advised, mut since) = (String::new(), began);
        loop {
            if let Some((id, _)) =
                self.ramds.iter_mut().find_map(|(id, it)| (!it.is_running()).then_some((id, ())))
            {
                return fault("ramd has ended", format!("node {id}"));
            }
            self.take_back()?;
            let Some((at, status)) = self.problem()? else { return Ok(()) };
            if began.elapsed() > HEALTHY_AT_MOST[self.story.layout.sites.len() - 1] {
                return fault("the cluster does not heal", format!("node {at}:\n{status}"));
            }
            if status.starts_with("Writes OK") && status.contains("failover slots ready") {
                // slots.md says that they wait for prepared transactions. The primary may move.
                let _ = self.ledger().end_prepared(self.node(self.primary()));
            }
            if let Some((_, rest)) = status.split_once("move the files ") {
                let archive = self.story.layout.archive_of(at);
                let command = format!("mv ../../{archive}/{}* .. || true", &rest[..8]);
                self.say(at, &command);
                shell(self.node(at), &command)?;
            }
            match advice(&status) {
                Some(command) if command != advised => {
                    (advised, since) = (command.to_owned(), Instant::now());
                }
                Some(command) if since.elapsed() > PATIENCE => {
                    self.note("status advises this");
                    let typed = Instant::now();
                    self.change(at, command)?;
                    began += typed.elapsed();
                    since = Instant::now();
                }
                _ => sleep(Duration::from_millis(400)),
            }
        }
    }

    fn take_back(&mut self) -> Result<()> {
        if let Some(at) = self.round.drill {
            let loss = self.round.loss;
            let (code, text) = self.change(at, "site drill --end")?;
            let goes_on = code != 0 && !text.contains("is not in a drill");
            (self.round.loss, self.round.drill) = (loss, Some(at).filter(|_| goes_on));
        }
        for (at, on, command) in std::mem::take(&mut self.round.undo).into_iter().rev() {
            if !self.undo(at, on, command)? {
                self.round.undo.insert(0, (at, on, command));
                sleep(Duration::from_secs(1));
            } else if command.starts_with("join") {
                // A node that leaves loses its roles.
                let roles = self.story.layout.roles.split_terminator("; ");
                let own = roles.filter(|role| role.starts_with(&format!("node node{on} --zone")));
                self.round.undo.extend(own.map(|role| (at, on, role)));
            }
        }
        Ok(())
    }

    /// A node and its status, unless all are healthy and a new commit reaches them.
    fn problem(&self) -> Result<Option<(u32, String)>> {
        let mut problems = Vec::new();
        for id in self.servers() {
            match self.ask(id, "status")? {
                (0, status) if !status.contains("PAUSED") => {}
                (_, status) if self.site(id) == [id] && only_lacks_standbys(&status) => {}
                (_, status) if advice(&status).is_some() => return Ok(Some((id, status))),
                (_, status) => problems.push((id, status)),
            }
        }
        if !self.round.undo.is_empty() || self.round.drill.is_some() {
            problems.push((1, format!("these commands fail: {:?}", self.round.undo)));
        }
        if problems.is_empty()
            && let Err(failure) = self.all_follow()
        {
            problems.push((1, format!("{failure}\n{}", self.ask(self.primary(), "status")?.1)));
        }
        Ok(problems.into_iter().next())
    }

    fn all_follow(&self) -> Result<()> {
        let since_ns = now_ns();
        let ack = wait_for("a client commits", REPLAYED_AT_MOST, || {
            Ok(self.ledger().last().filter(|ack| ack.sent_ns > since_ns))
        })?;
        let sql =
            format!("SELECT EXISTS (SELECT FROM written WHERE (client, seq) = {:?})", ack.key);
        self.servers().into_iter().try_for_each(|id| {
            let has_it = || Ok(self.node(id).session()?.is_true(&sql)?.then_some(()));
            wait_for(&format!("node {id} has a new commit"), REPLAYED_AT_MOST, has_it)
                .map_err(|failure| Failure::new(format!("status finds no problem, but {failure}")))
        })
    }
}
