//! One pass of the archiver: collects the first facts, and executes the steps.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgraft::cluster::WalPosition;
use pgraft::drill::Drill;
use pgraft::repair::archive::inherited::{self, Memory, Progress, Wal};
use pgraft::repair::archive::{self, Delivery, Facts, File, Place, Question, Step};
use pgraft::repair::{self, Fault, Known, Next};
use pgraft::sys::now_boottime_ns;
use pgraft::timeline_history::of_file_name;
use pgraft::wal_files::{history_of, used_segments};

use super::questions::{self, PROGRESS_FILE, ask_primary, statistics};
use crate::act::commands::{Commands, Ticket};
use crate::act::unarchived::{forget, keep_file, may_archive_as_standby, set_done};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{entries, read_json, read_text, remove, replace};
use crate::model::reporter::Disk;
use crate::observe::archive::{examine, hides, program, restore_command};
use crate::observe::configuration;
use crate::observe::monitor::Monitor;
use crate::observe::server::Server;
use crate::observe::snapshot::ServerInfo;
use crate::observe::sql::Client;
use crate::observe::unarchived::{directory, is_dispensable, waiting};

/// [`Wal::first`], in the state directory.
const FIRST_FILE: &str = "first_unarchived";
/// After a switchover, the former primary gets this many retry intervals to archive its own files.
const GRACE_INTERVALS: u32 = 5;
const NO_ANSWER: (&str, &str) = ("the server does not answer", "");

pub struct Archiver {
    daemon: Daemon,
    monitor: Monitor,
    commands: Commands,
    primary: Client,
    memory: Memory,
    /// When the server has started, and whether it has `archive_mode = on`.
    archives: Option<(u64, bool)>,
    is_short_of_space: bool,
    // These last for one pass.
    ticket: Option<Ticket>,
    /// The files that later primaries have archived for this server.
    of_successors: Option<BTreeSet<String>>,
    last_delivery: Known<()>,
}

impl Archiver {
    pub fn new(daemon: &Daemon, monitor: &Monitor, commands: &Commands) -> Archiver {
        Archiver {
            daemon: daemon.clone(),
            monitor: monitor.clone(),
            commands: commands.clone(),
            primary: Client::default(),
            memory: Memory::default(),
            archives: None,
            is_short_of_space: false,
            ticket: None,
            of_successors: None,
            last_delivery: Ok(()),
        }
    }

    /// Does nothing during an action, because the configuration may then be that of another node.
    pub fn pass(&mut self) -> Known<()> {
        (self.ticket, self.of_successors) = (self.commands.actions.ticket(&self.daemon), None);
        if self.ticket.is_none() {
            return Ok(());
        }
        let waiting = self.files(Place::Wal)?;
        let followed = waiting.first().and_then(|_| questions::followed(&self.monitor));
        let taken = self.run(|facts| archive::take_over(&waiting, followed, facts));
        self.deliver_all(Place::Unarchived, false)?;
        taken.and(self.last_delivery.clone()).and(self.inherit())
    }

    fn inherit(&mut self) -> Known<()> {
        let (snapshot, settings) = (self.monitor.latest(), self.daemon.settings.clone());
        let (Ok(page), Some(info)) = (&snapshot.page, &snapshot.server.info) else { return Ok(()) };
        if page.site.follows() {
            return Ok(remove(&settings.state.join(FIRST_FILE))?);
        }
        let history = history_of(&settings.data, info.timeline);
        // A standby may receive a timeline before it has replayed the earlier ones.
        let is_early = info.timeline > 1 && history.last().is_none_or(|fork| info.lsn < fork.ends);
        if is_early || !self.archives(info) {
            return Ok(());
        }
        let wal = Wal {
            own: WalPosition { timeline: info.timeline, lsn: info.lsn, history },
            segment_bytes: info.segment_bytes,
            first: read_text(&settings.state.join(FIRST_FILE))?,
            copies: waiting(&self.directory(Place::Inherited))?,
            progress: self.progress(),
        };
        match (info.in_recovery, page.primary_id == page.node_id) {
            (true, false) => self.run(|facts| inherited::follow(&wal, facts)),
            (false, true) if page.is_current() => {
                let grace = settings.retry_interval * GRACE_INTERVALS;
                let (memory, times) = (self.memory, [now_boottime_ns(), grace.as_nanos() as u64]);
                let result;
                (self.memory, result) =
                    self.run(|facts| inherited::lead(&wal, memory, times, facts))?;
                result
            }
            _ => Ok(()),
        }
    }

    /// With `always`, a standby archives all WAL itself. ramd cannot run an `archive_library`.
    fn archives(&mut self, info: &ServerInfo) -> bool {
        if self.archives.is_none_or(|(started, _)| started != info.started_unix_ms) {
            let sql = "current_setting('archive_mode') || current_setting('archive_library')";
            let mode = statistics(&self.daemon, sql);
            self.archives = mode.map(|mode| (info.started_unix_ms, mode == "on"));
        }
        self.archives.is_some_and(|(_, archives)| archives)
    }

    /// A damaged file is replaced: it only spares other nodes some work.
    fn progress(&self) -> Progress {
        read_json(&self.daemon.settings.data.join(PROGRESS_FILE)).unwrap_or_default()
    }

    fn directory(&self, place: Place) -> PathBuf {
        let settings = &self.daemon.settings;
        match place {
            Place::Wal => settings.data.join("pg_wal"),
            Place::Unarchived => directory(settings),
            Place::Inherited => settings.state.join("inherited"),
        }
    }

    fn files(&self, place: Place) -> Result<Vec<File>> {
        let (directory, drill) = (self.directory(place), Drill::of(&self.daemon.settings.data));
        let file = |name: String| File {
            is_dispensable: is_dispensable(&directory, &name),
            is_of_drill: drill.has_written(&directory, &name, 0),
            name,
        };
        Ok(waiting(&directory)?.into_iter().map(file).collect())
    }

    /// Returns the files that the archive has now. A command may refuse only some of them.
    fn deliver_all(&mut self, place: Place, takes_others: bool) -> Result<Vec<String>> {
        let (mut done, mut result) = (Vec::new(), Ok(()));
        for file in self.files(place)? {
            self.check_ticket()?;
            match self.run(|facts| archive::deliver(place, &file, takes_others, facts)) {
                Ok(Delivery::Done) => done.push(file.name),
                outcome => result = result.and(outcome.map(drop)),
            }
        }
        self.last_delivery = result;
        Ok(done)
    }

    fn check_ticket(&self) -> Result<Ticket> {
        let is_valid = |_: &Ticket| self.ticket == self.commands.actions.ticket(&self.daemon);
        match self.daemon.is_exiting() {
            true => Err(Error::Exiting),
            false => self.ticket.filter(is_valid).ok_or(Error::Outdated),
        }
    }

    fn run<T>(&mut self, decide: impl Fn(&Facts) -> Next<T, Step>) -> Known<T> {
        let began = Instant::now();
        repair::run(Facts::default(), decide, |step, facts| self.execute(step, began, facts))
    }

    fn execute(&mut self, step: Step, began: Instant, facts: &mut Facts) {
        let (daemon, wal) = (self.daemon.clone(), self.directory(Place::Wal));
        let number = |sql| statistics(&daemon, sql).and_then(|it| it.parse().ok()).ok_or(NO_ANSWER);
        let outcome = match step {
            Step::Ask(question, place, name) => {
                return facts.truths.add(Known::Ok(self.answer(question, place, &name)));
            }
            Step::ArchivesAsStandby => {
                return facts
                    .truths
                    .add(Known::Ok(may_archive_as_standby(&daemon, &Server::new(&daemon))));
            }
            Step::LastFailed => {
                return facts
                    .names
                    .add(Known::Ok(Vec::from_iter(statistics(&daemon, "last_failed_wal"))));
            }
            Step::Waiting => return facts.names.add(waiting(&self.directory(Place::Inherited))),
            Step::List => return facts.names.add(self.list()),
            Step::KeepSize => {
                return facts
                    .numbers
                    .add(number("pg_size_bytes(current_setting('wal_keep_size'))"));
            }
            Step::Successes => return facts.numbers.add(number("archived_count")),
            Step::Failures => return facts.numbers.add(number("failed_count")),
            Step::AskPrimary => {
                return facts
                    .primaries
                    .add(ask_primary(&daemon, &self.monitor, &self.primary).ok_or(NO_ANSWER));
            }
            Step::Keep(place, names) => self.keep(place, &names),
            Step::Forget(place, names) => {
                names.iter().try_for_each(|name| forget(&self.directory(place), name))
            }
            Step::MarkDone(names) => {
                self.edit(move || names.iter().try_for_each(|name| set_done(&wal, name)))
            }
            Step::WakeArchiver => {
                let pid =
                    number("(SELECT pid FROM pg_stat_activity WHERE backend_type = 'archiver')");
                self.edit(move || {
                    let pid = pid.ok().map(|pid: u64| pid as i32);
                    if let Some(pid) =
                        pid.filter(|pid| Server::new(&daemon).processes().contains(pid))
                    {
                        let _ = kill(Pid::from_raw(pid), Signal::SIGUSR1); // it may have ended
                    }
                    Ok(())
                })
            }
            Step::Archive(place, name) => self.archive(place, &name),
            Step::Record(name) => {
                daemon.history.action("archive", &name, &Ok(String::new()), began.elapsed());
                Ok(())
            }
            Step::DeliverAll(takes_others) => {
                return facts.names.add(self.deliver_all(Place::Inherited, takes_others));
            }
            Step::LastDelivery => self.last_delivery.clone().map_err(Error::Refused),
            Step::Store(progress) => {
                let json = serde_json::to_vec(&progress).unwrap_or_default();
                self.edit(move || replace(&daemon.settings.data.join(PROGRESS_FILE), json))
            }
            Step::SetFirst(first) => {
                let path = daemon.settings.state.join(FIRST_FILE);
                first.map_or_else(|| remove(&path), |first| replace(&path, first))
            }
        };
        facts.outcomes.add(outcome.map_err(Fault::from));
    }

    fn edit(&self, edit: impl FnOnce() -> Result<()> + Send + 'static) -> Result<()> {
        self.commands.edit(self.check_ticket()?, edit)
    }

    fn answer(&mut self, question: Question, place: Place, name: &str) -> bool {
        let (daemon, directory) = (&self.daemon, self.directory(place));
        let server = &Server::new(daemon);
        let has_name = || examine(daemon, server, name, |it| it.metadata().ok()).is_some();
        match question {
            Question::IsSuperseded => questions::is_superseded(daemon, &directory, name),
            Question::IsArchived => questions::is_archived(daemon, &directory.join(name), name),
            Question::HasName => has_name(),
            Question::IsMissing => restore_command(daemon, server).is_some() && !has_name(),
            // A rewind brings the placeholder to `pg_wal`, but a copy does not.
            Question::HasPlaceholder => {
                is_dispensable(&self.directory(Place::Wal), name)
                    || of_file_name(name).is_some_and(|timeline| hides(daemon, server, timeline))
            }
            Question::IsArchivedBySuccessor => {
                if self.of_successors.is_none() {
                    let primary = ask_primary(daemon, &self.monitor, &Client::default());
                    self.of_successors =
                        Some(primary.map_or_else(|| self.progress(), |it| it.progress).archived);
                }
                self.of_successors.iter().any(|names| names.contains(name))
            }
            Question::HasRecovered => {
                statistics(daemon, "last_archived_time > last_failed_time").as_deref() == Some("t")
            }
        }
    }

    fn list(&self) -> Result<Vec<String>> {
        let wal = self.directory(Place::Wal);
        let names = entries(&wal)?.into_iter().filter_map(|it| it.file_name().into_string().ok());
        let histories = names.filter(|name| of_file_name(name).is_some());
        let all = BTreeSet::from_iter(used_segments(&wal).map(|(name, _)| name).chain(histories));
        Ok(all.into_iter().collect())
    }

    fn keep(&mut self, place: Place, names: &[String]) -> Result<()> {
        let (wal, copies) = (self.directory(Place::Wal), self.directory(place));
        let mut present = BTreeSet::from_iter(waiting(&copies)?);
        for name in names {
            // A repair may replace `pg_wal` meanwhile.
            self.check_ticket()?;
            if !present.insert(name.clone()) {
                continue;
            }
            let bytes = present.len() as u64 * wal.join(name).metadata().map_or(0, |it| it.len());
            let is_short = |disk: Disk| place == Place::Inherited && disk.free_bytes < 2 * bytes;
            if Disk::of(&self.daemon.settings.state).is_some_and(is_short) {
                if !std::mem::replace(&mut self.is_short_of_space, true) {
                    log::warn!("no space to keep unarchived WAL from {name} on in {copies:?}");
                }
                return Ok(());
            }
            keep_file(&wal, &copies, name)?;
            self.is_short_of_space = false;
        }
        Ok(())
    }

    fn archive(&self, place: Place, name: &str) -> Result<()> {
        let daemon = &self.daemon;
        let command =
            configuration::value(&daemon.settings, &Server::new(daemon), "archive_command")?;
        if command.is_empty() {
            return Err(Error::NotArchived("archive_command is not set".to_owned()));
        }
        let path = self.directory(place).join(name);
        program(daemon, &command, &path, name).may_finish().run(daemon).map(drop)
    }
}
