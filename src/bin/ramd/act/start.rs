//! Executes the steps of a start. [`pgraft::repair::start`] chooses them.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use pgraft::config::Config;
use pgraft::node::host::disks;
use pgraft::repair::start::{self, Check, Course, Histories, Mend, Mode, Setup, Step};
use pgraft::repair::{self, Facts, Stage};
use pgraft::server::{FAILURE_FILE, Failure};
use pgraft::storage::Owner;
use pgraft::sys::pid_in_use;
use pgraft::wal_files::is_segment_name;

use super::control::{self, is_member, wait_until};
use super::settings::{self, OtherValues};
use super::site::generation;
use super::{debian, next_start, slots, start_options, tablespaces};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files;
use crate::base::place::LOST_AND_FOUND;
use crate::base::program::Program;
use crate::model::reporter::Disk;
use crate::observe::configuration::{self, loads_pgraft};
use crate::observe::server::{Server, may_be_hidden_server, parse_pid_file, works_in};
use crate::observe::sql::Target;
use crate::observe::{archive, checkpoint, control_data, histories, rollback, server_log};

/// See [`Step::Launch::is_brief`].
const BRIEF_TIMEOUT: Duration = Duration::from_secs(10);
const BLANK_LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The starts of one turn.
pub struct Starter<'a> {
    daemon: &'a Daemon,
    server: &'a Server,
    /// Why the last launch has failed.
    reason: String,
    other_values: Option<OtherValues>,
}

/// Fails if the server would not start again as a member.
pub fn predict(daemon: &Daemon, server: &Server) -> Result<()> {
    let checked = repair::run(Facts::default(), start::predict, |step, facts| match step {
        repair::Step::Start(Step::Check(it)) => facts.outcomes.add(check(daemon, server, it)),
        step => unreachable!("a prediction only checks, but {step:?} does more"),
    });
    checked.map_err(Error::Refused)
}

impl<'a> Starter<'a> {
    pub fn new(daemon: &'a Daemon, server: &'a Server) -> Starter<'a> {
        Starter { daemon, server, reason: String::new(), other_values: None }
    }

    pub fn execute(&mut self, step: Step, facts: &mut Facts) {
        let Starter { daemon, server, .. } = *self;
        let data = server.data();
        let outcome = match step {
            Step::Check(it) => check(daemon, server, it),
            Step::Mend(it) => mend(daemon, server, it).inspect_err(|error| log::warn!("{error}")),
            Step::EndOrphans => control::end_orphans(daemon, server),
            Step::RemoveLockFiles => remove_stale_lock_files(daemon, server),
            Step::Setup => return facts.setups.add(Result::Ok(setup(daemon))),
            Step::AskOtherSite => generation::check(daemon).map(drop),
            Step::IsBehindArchive => {
                let is_behind = |own: repair::Control| {
                    own.was_primary() && rollback::is_behind_archive(daemon, server, &own)
                };
                return facts.truths.add(control_data::read(server).map(is_behind));
            }
            Step::MakeStandby => {
                log::warn!(
                    "starting as a standby, because the archive has later WAL of this server"
                );
                files::replace(&data.join("standby.signal"), "")
            }
            Step::Histories(timeline) => {
                let Histories { mut later, last_received } = histories::after(data, timeline);
                let known = later.iter().map(|it| it.timeline).max().unwrap_or(timeline);
                later.extend(archive::later_timelines(daemon, server, known));
                return facts.histories.add(Result::Ok(Histories { later, last_received }));
            }
            Step::IsOfRestore(timeline) => {
                return facts
                    .truths
                    .add(Result::Ok(histories::is_of_restore(daemon, server, timeline)));
            }
            Step::ArchiveHides(timeline) => {
                return facts.truths.add(Result::Ok(archive::hides(daemon, server, timeline)));
            }
            Step::RemoveHistories(timelines) => start_options::remove_histories(data, &timelines),
            Step::Launch { course, is_brief } => {
                return facts.texts.add(self.launch(course, is_brief));
            }
            Step::HasUnprovenSettings => {
                return facts.truths.add(Result::Ok(!settings::ledger(daemon).proven.is_empty()));
            }
            Step::TryOtherSettings => {
                let other = OtherValues::write(daemon, server, &self.reason);
                self.other_values = other.inspect_err(|error| log::warn!("{error}")).ok().flatten();
                let taken_back = self.other_values.as_ref().map(|it| it.taken_back.clone());
                return facts.texts.add(taken_back.ok_or(("there are no other values", "")));
            }
            Step::UndoOtherSettings => {
                let undone = self.other_values.take().map_or(Ok(()), OtherValues::undo);
                undone.inspect_err(|error| log::warn!("{error}"))
            }
            Step::Ending => return facts.endings.add(Result::Ok(server_log::ending(data))),
        };
        facts.outcomes.add(outcome);
    }

    fn launch(&mut self, course: Course, is_brief: bool) -> Result<String> {
        let Starter { daemon, server, .. } = *self;
        let (settings, log) = (&daemon.settings, &daemon.settings.server_log);
        let timeout =
            settings.start_timeout.min(if is_brief { BRIEF_TIMEOUT } else { Duration::MAX });
        let mut program = Program::new(&server.program("pg_ctl"))
            .arg("start")
            .arg("-D")
            .arg(&settings.data)
            .args(["-w", "-s", "-t", &timeout.as_secs().to_string(), "-l"])
            .arg(log);
        if let Some(file) = &settings.config_file {
            program = program.arg("-o").arg(format!("-c config_file='{}'", file.display()));
            program = debian::configure(program, file);
        }
        program = start_options::configure(program, daemon, server, (setup(daemon), course));
        // The server may end before it loads pgraft.
        if server_log::ending(&settings.data).is_some() {
            files::remove(&settings.data.join(FAILURE_FILE))?;
        }
        let (started, log_length) = (SystemTime::now(), server_log::length(log));
        let result = match (program.may_start_services().run(daemon), server.postmaster()) {
            (Ok(_), Some(postmaster)) => return Ok(format!("process {}", postmaster.pid)),
            // Recovery may take long, and a standby may wait for WAL.
            (Err(_), Some(postmaster)) => {
                return Ok(format!("process {} does not accept connections yet", postmaster.pid));
            }
            (result, None) => result,
        };
        let ending = server_log::ending(&settings.data);
        let messages = server_log::collected_since(&settings.data, started)
            .unwrap_or_else(|| server_log::logged_since(log, log_length));
        self.reason = match (&ending, server_log::fatal_line(&messages), result) {
            (Some(ending), ..) => ending.message.clone(),
            (None, Some(line), _) => server_log::without_prefix(line).to_owned(),
            (None, None, Err(error)) => error.to_string(),
            (None, None, Ok(_)) => "it ended at once".to_owned(),
        };
        let has_lost_data = ending.is_some_and(|it| it.kind == Failure::Data);
        Err(Error::StartFailed { reason: self.reason.clone(), has_lost_data, log: log.clone() })
    }
}

fn setup(daemon: &Daemon) -> Setup {
    let (state, has) = (daemon.state.get(), |name| daemon.settings.data.join(name).exists());
    Setup {
        mode: match (has("standby.signal"), has("recovery.signal")) {
            (true, _) if !daemon.follows_archive.load(Relaxed) => Mode::Standby,
            (false, false) => Mode::Primary,
            _ => Mode::Restore,
        },
        is_member: is_member(daemon),
        in_standby_site: state.site.follows,
        is_paused: state.paused,
        has_label: has("backup_label"),
    }
}

fn check(daemon: &Daemon, server: &Server, check: Check) -> Result<()> {
    let (settings, wal) = (&daemon.settings, server.data().join("pg_wal"));
    match check {
        Check::Repair if daemon.state.get().progress.stage != Stage::None => {
            Err(Error::RepairPending)
        }
        Check::Data if !server.has_data() => Err(Error::NoDataDirectory(settings.data.clone())),
        // On such a disk, the server would crash repeatedly.
        Check::Data if wal.exists() && disks::has_failed(&wal) => Err(Error::FailedDisk(wal)),
        // If the configuration has an error, PostgreSQL reports it.
        Check::Pgraft
            if is_member(daemon) && loads_pgraft(settings, server).is_ok_and(|it| !it) =>
        {
            Err(Error::WithoutPgraft)
        }
        Check::WalDisk => check_wal_is_mounted(server),
        Check::PgraftFiles => check_pgraft_files(daemon),
        // With a full disk, the shutdown ends in a crash.
        Check::Space if server.postmaster().is_some() => check_space(&settings.data),
        Check::Rehearsal => {
            // `postgres -C` fails on an invalid name from pgraft 1.2, which a start removes.
            if !settings::has_invalid_name(daemon) {
                loads_pgraft(settings, server)?;
            }
            next_start::check(daemon, server)?;
            // A server that does not answer may need the restart all the more.
            let own = Target::local(daemon).ok();
            let error =
                own.and_then(|own| next_start::error_in_rules(&own, settings.probe_timeout));
            error.map_or(Ok(()), |error| Err(Error::BrokenFile(error)))
        }
        Check::Repair | Check::Data | Check::Pgraft | Check::Space => Ok(()),
    }
}

fn mend(daemon: &Daemon, server: &Server, mend: Mend) -> Result<()> {
    let (data, raft) = (server.data(), &daemon.current_pgraft_conf().data_dir);
    match mend {
        Mend::Directories => mend_directories(daemon, server, raft),
        Mend::Settings => settings::apply(daemon),
        Mend::Delay => settings::apply_delay(daemon),
        Mend::Links => tablespaces::make_links_absolute(data),
        Mend::Slots => slots::drop_damaged(data),
        // ramd.conf says which data directory is the member.
        Mend::Owner => match Owner::other_than(data, raft) {
            Ok(Some(former)) if Server::in_directory(&former.data).postmaster().is_none() => {
                Ok(Owner { data: data.to_owned(), ..former }.store(raft)?)
            }
            _ => Ok(()),
        },
        Mend::Pairing => generation::recall_pairing(daemon),
        Mend::Synchronization => slots::suspend_synchronization(daemon, server),
    }
}

fn mend_directories(daemon: &Daemon, server: &Server, raft: &Path) -> Result<()> {
    let data = server.data();
    // Backups and rewinds fail on a directory that they cannot read. Only an empty one is removed,
    // and fsck creates it again.
    let lost_and_found = data.join(LOST_AND_FOUND);
    if fs::read_dir(&lost_and_found).is_err() {
        let _ = fs::remove_dir(lost_and_found);
    }
    // A reboot empties /run and /tmp.
    let sockets = socket_directories(daemon, server);
    let create = |dir: &Path| fs::create_dir(dir).map_err(Error::file("create", dir));
    let sockets = sockets.iter().filter(|dir| !dir.exists()).try_for_each(|dir| create(dir));
    let mut own =
        next_start::DIRECTORIES.iter().map(|name| data.join(name)).filter(|it| !it.is_symlink());
    // These are the rights that PostgreSQL and pgraft refuse.
    (files::make_private(data, 0o027).and(files::make_private(raft, 0o022)))
        .and(own.try_for_each(|dir| files::create_dir(&dir)))
        .and(sockets)
}

fn socket_directories(daemon: &Daemon, server: &Server) -> Vec<PathBuf> {
    let list = configuration::value(&daemon.settings, server, "unix_socket_directories");
    next_start::socket_directories(server, &list.unwrap_or_default())
}

/// Fails if `pg_wal` is a link to a directory without segments, except in a restored backup. A
/// start would write into the empty mount point, and the WAL on the disk would be lost.
fn check_wal_is_mounted(server: &Server) -> Result<()> {
    let (data, wal) = (server.data(), server.data().join("pg_wal"));
    let Ok(location) = fs::read_link(&wal) else { return Ok(()) };
    let is_segment = |file: &fs::DirEntry| file.file_name().to_str().is_some_and(is_segment_name);
    let is_restored =
        checkpoint::read_label(data)?.is_some() || data.join("recovery.signal").exists();
    match is_restored || files::entries(&wal)?.iter().any(is_segment) {
        true => Ok(()),
        false => Err(Error::NoWalDisk(location)),
    }
}

/// Fails if the file system of this path is full.
pub fn check_space(path: &Path) -> Result<()> {
    match Disk::of(path).is_some_and(Disk::is_full) {
        true => Err(Error::FullDisk(path.to_owned())),
        false => Ok(()),
    }
}

/// Fails if `pgraft.conf` or a file that it names has an error. A reload would ignore them all.
pub fn check_pgraft_files(daemon: &Daemon) -> Result<()> {
    Config::load(&daemon.settings.pgraft_config)?.next_security(&daemon.settings.data)?;
    Ok(())
}

/// Removes the lock files of a killed server: `postmaster.pid`, and that of its Unix socket.
/// PostgreSQL does not start while any process has the pid in them, and pids are reused, above all
/// after a reboot. The files are stale, because no process of the server remains. They are kept if
/// the process works in the data directory, or may do so.
fn remove_stale_lock_files(daemon: &Daemon, server: &Server) -> Result<()> {
    let pid_file = daemon.settings.data.join("postmaster.pid");
    let port = configuration::value(&daemon.settings, server, "port").unwrap_or_default();
    let name = format!(".s.PGSQL.{port}.lock");
    let of_sockets = socket_directories(daemon, server).into_iter().map(|dir| dir.join(&name));
    for file in of_sockets.chain([pid_file.clone()]) {
        // A power cut leaves such a file. A server that is starting fills it at once.
        let is_blank = || fs::read(&file).is_ok_and(|bytes| bytes.iter().all(|byte| *byte == 0));
        if !wait_until(daemon, BLANK_LOCK_TIMEOUT, || !is_blank()) && !daemon.is_exiting() {
            log::warn!("removing empty lock file \"{}\"", file.display());
            files::remove(&file)?;
        }
    }
    let text = fs::read_to_string(&pid_file).unwrap_or_default();
    let Some(pid) = first_pid(&text).filter(|pid| pid_in_use(*pid)) else { return Ok(()) };
    if works_in(pid, &daemon.settings.data) {
        return Err(Error::ForeignProcess { pid, pid_file });
    }
    if may_be_hidden_server(pid) {
        // PostgreSQL removes the files itself if the process belongs to another user.
        return Ok(());
    }
    let has_pid = |path: &_| fs::read_to_string(path).is_ok_and(|t| first_pid(&t) == Some(pid));
    let socket_lock =
        parse_pid_file(&text).and_then(|postmaster| postmaster.socket_lock(&daemon.settings.data));
    for path in [Some(pid_file), socket_lock.filter(has_pid)].into_iter().flatten() {
        log::warn!("removing stale lock file \"{}\"", path.display());
        files::remove(&path)?;
    }
    Ok(())
}

/// The pid in a lock file of PostgreSQL. That of a server in single-user mode is negative.
fn first_pid(text: &str) -> Option<i32> {
    text.lines().next()?.trim().parse::<i32>().ok().map(i32::saturating_abs)
}
