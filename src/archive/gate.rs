//! The program `pgraft-archive`. Its working directory is the data directory, and its messages go
//! to the server's log.
//!
//! PostgreSQL ends a recovery if a command is killed or has a status above 125, as `ssh` has for a
//! lost host. It ends a promotion if the archive has only a part of a segment. That protects a
//! restore, but a standby has other sources of WAL. So for a standby, the program exits only with 0
//! or 1. After 1, PostgreSQL uses the file in `pg_wal`.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::{CommandExt, parent_id};
use std::path::Path;
use std::process::{ExitCode, ExitStatus};

use super::state::Unanswered;
use super::{Answer, Field, Majority, OwnWal, PROGRAM, Request, Setting, State};
use super::{limits, segment};
use crate::cluster::Switch;
use crate::sys::now_boottime_ns;
use crate::wal_files::{self, history_of, is_segment_name};
use crate::{member_files, timeline_history};

const WAL: &str = "pg_wal";
/// `%p` for a history file. PostgreSQL removes it.
const HISTORY: &str = "pg_wal/RECOVERYHISTORY";
/// A promotion requests the same files several times. An answer counts for this time.
const ANSWER_NS: u64 = 5_000_000_000;
/// The status of a shell that cannot execute a program. It ends a restore, which must not take this
/// failure for the end of the archive.
const CANNOT_EXECUTE: u8 = 126;

/// Runs the program.
pub fn main() -> ExitCode {
    let Some(request) = Request::parse(std::env::args_os().skip(1).collect()) else {
        eprintln!("{PROGRAM}: invalid arguments; only a PostgreSQL server with pgraft runs this");
        return CANNOT_EXECUTE.into();
    };
    let data = Path::new(".");
    // A promotion removes `standby.signal` before it runs its last commands.
    let is_standby =
        ["standby.signal", member_files::STANDBY_MARK].map(|it| data.join(it).exists());
    if !is_standby.contains(&true) || !member_files::is_member(data, &request.config_file) {
        eprintln!(
            "{PROGRAM}: could not run {}: {}",
            request.setting.name(),
            request.shell().exec()
        );
        return CANNOT_EXECUTE.into();
    }
    let gate = Gate { state: State::open(data), server: parent_id() };
    let has_succeeded = match request.setting {
        Setting::Restore => gate.restore(&request) == Answer::Found,
        _ => limits::run(&request, &gate.state).is_some_and(|it| judge(it) == Answer::Found),
    };
    if has_succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

impl Request {
    pub(super) fn is_segment(&self) -> bool {
        is_segment_name(&self.name)
    }
}

struct Gate {
    state: State,
    /// The process that waits for this one.
    server: u32,
}

impl Gate {
    fn restore(&self, request: &Request) -> Answer {
        let (state, name) = (&self.state, State::checksum(request.name.as_bytes()));
        let (replayed, promotion) = (state.get(Field::Replayed), state.get(Field::Promotion));
        let earlier = Vec::from_iter(state.unanswered().filter(|it| it.name == name));
        let is_known = |it: &Unanswered| {
            it.missing_in == promotion && now_boottime_ns() < it.ended_ns + ANSWER_NS
        };
        let is_asked = promotion == 0 || !earlier.iter().any(is_known);
        let answer = if is_asked { self.fetch(request, promotion) } else { Answer::Missing };

        state.set(Field::WasMissing, (answer == Answer::Missing).into());
        if answer != Answer::Found {
            let missing_in = if is_asked && answer == Answer::Missing { promotion } else { 0 };
            state.add(Unanswered { name, replayed, missing_in, ended_ns: now_boottime_ns() });
        }
        if request.is_segment() && answer == Answer::Found {
            state.set(Field::EndOfWal, 0);
            state.set(Field::Requests, 0);
        } else if request.is_segment() && earlier.iter().any(|it| it.replayed == replayed) {
            // PostgreSQL repeats a request without replaying anything only if neither `pg_wal` nor
            // the primary has provided more WAL.
            state.set(Field::EndOfWal, replayed);
        }
        answer
    }

    fn fetch(&self, request: &Request, promotion: u64) -> Answer {
        let timeline = timeline_history::of_file_name(&request.name);
        let is_needless = match timeline {
            Some(timeline) => own_history(timeline).is_some() || self.is_free(timeline, promotion),
            None => promotion != 0 && self.state.get(Field::HasAllWal) != 0,
        };
        let Some(status) = (!is_needless).then(|| self.ask(request)).flatten() else {
            return Answer::Failed;
        };
        let fault = match judge(status) {
            Answer::Found if request.is_segment() => self.fault_of_segment(request),
            Answer::Found => timeline.and_then(|it| self.fault_of_history(request, it)),
            answer => return answer,
        };
        fault.inspect(|fault| report(fault)).map_or(Answer::Found, |_| Answer::Failed)
    }

    /// Whether ramd has just seen that a slow archive lacks the timeline of this promotion.
    /// PostgreSQL also requests a history of timeline 1, which has none.
    fn is_free(&self, timeline: u32, promotion: u64) -> bool {
        [1, promotion].contains(&timeline.into())
            && self.state.get(Field::FreeTimeline) == promotion
            && now_boottime_ns() < self.state.get(Field::FreeUntilNs)
    }

    /// Runs `restore_command`. After a timeout, it is repeated as long as the server needs the
    /// archive and the setting is unchanged.
    fn ask(&self, request: &Request) -> Option<ExitStatus> {
        let state = &self.state;
        if limits::is_turned_off(state) || (limits::is_pausing(state) && !self.insists(request)) {
            return None;
        }
        loop {
            let status = limits::run(request, state);
            if status.is_some() || !limits::is_pausing(state) || !self.insists(request) {
                return status;
            }
            let _ = fs::remove_file(&request.path); // the command may have written a part of it
        }
    }

    /// Whether the archive may be the only source of WAL, as for a restored backup or a node
    /// without a majority. `pgraftctl recover` would take a failed command for the end of that WAL.
    fn insists(&self, request: &Request) -> bool {
        let is_alone = match self.state.get(Field::Majority) {
            // A member can start from the WAL in `pg_wal`. It tries the archive again later.
            0 => !member_files::is_member_by_directory(&request.config_file),
            majority => majority == Majority::Lost as u64,
        };
        let command = State::checksum(request.command.as_bytes());
        (is_alone || wal_files::timelines(Path::new(WAL)).is_empty())
            && self.state.get(Field::Promotion) == 0
            && self.state.get(Field::Command) == command
            && parent_id() == self.server
    }

    fn fault_of_history(&self, request: &Request, timeline: u32) -> Option<String> {
        let Some(text) = read_history(&request.path) else {
            // A full disk leaves such a file. The next timeline would inherit the damage.
            return Some("restore_command has returned an incomplete history file".to_owned());
        };
        let own = OwnWal::announced(&self.state).filter(|own| timeline > own.approved)?;
        let history = timeline_history::parse(&text).unwrap_or_default();
        (!own.is_in(&history, Path::new("."), request.format))
            .then(|| format!("timeline {timeline} in the archive lacks WAL of this standby"))
    }

    fn fault_of_segment(&self, request: &Request) -> Option<String> {
        let (name, path) = (&request.name, Path::new(&request.path));
        let (bytes, timeline) = (path.metadata().ok()?.len(), wal_files::timeline_of(name)?);
        if bytes != request.format.segment_bytes {
            return Some(format!("restore_command has returned a segment of {bytes} bytes"));
        }
        match self.is_foreign(request, timeline) {
            Some(false) => {
                segment::lacks_wal(path, Path::new(WAL), name, request.format).then(|| {
                    format!("restore_command has returned an incomplete or damaged segment {name}")
                })
            }
            Some(true) => Some(format!("the archive has another timeline {timeline}")),
            None => Some(format!("the history of timeline {timeline} could not be restored")),
        }
    }

    /// Whether this standby has WAL of another timeline with that number. A promotion that cannot
    /// reach the archive may take the number of a test restore. `None`: the archive has not said.
    fn is_foreign(&self, request: &Request, timeline: u32) -> Option<bool> {
        let Some(own) = own_history(timeline) else { return Some(false) };
        let [is_own, is_foreign] = [Field::OwnTimeline, Field::ForeignTimeline]
            .map(|field| self.state.get(field) == u64::from(timeline));
        if is_own || is_foreign {
            return Some(is_foreign);
        }
        let _ = fs::remove_file(HISTORY); // it rarely exists
        let name = timeline_history::file_name(timeline);
        let status = self.ask(&Request { name, path: HISTORY.into(), ..request.clone() })?;
        let text = match Answer::of(status) {
            Answer::Found => read_history(HISTORY),
            Answer::Missing => None,
            Answer::Failed => return (!is_fatal(status)).then_some(false),
        };
        let text = text.filter(|text| !timeline_history::is_placeholder(text));
        let is_foreign =
            text.and_then(|it| timeline_history::parse(&it)).is_some_and(|it| it != own);
        let field = if is_foreign { Field::ForeignTimeline } else { Field::OwnTimeline };
        self.state.set(field, timeline.into());
        Some(is_foreign)
    }
}

/// The history of a timeline of which `pg_wal` has segments. The archive must not replace it.
fn own_history(timeline: u32) -> Option<Vec<Switch>> {
    Some(history_of(Path::new("."), timeline))
        .filter(|it| !it.is_empty() && wal_files::timelines(Path::new(WAL)).contains(&timeline))
}

/// `None` if the file is incomplete.
fn read_history(path: &str) -> Option<String> {
    wal_files::read_history(Path::new(path)).ok().filter(|text| text.ends_with('\n'))
}

/// Whether PostgreSQL would end the recovery.
fn is_fatal(status: ExitStatus) -> bool {
    status.code().is_none_or(|code| code >= CANNOT_EXECUTE.into())
}

/// Logs a failure that this program hides from PostgreSQL.
fn judge(status: ExitStatus) -> Answer {
    let answer = Answer::of(status);
    if answer == Answer::Failed {
        report(&format!("a command for the WAL archive has failed ({status})"));
    }
    answer
}

fn report(fault: &str) {
    eprintln!("pgraft: recovery goes on, although {fault}");
}
