//! The messages that the server logged while it started, or when it ended.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::{Duration, SystemTime};

use pgraft::server::{COPIED_DATABASE, LOST_FILES, OWN_WAL};

/// How much of the end of the log is read.
const BYTES_MAX: u64 = 16 << 10;

/// The errors of pgraft in a start after which only a copy helps.
pub const BEYOND_REWIND: [&str; 3] = [OWN_WAL, LOST_FILES, COPIED_DATABASE];

pub fn lasting_cause(line: &str) -> Option<&'static str> {
    BEYOND_REWIND.into_iter().find(|cause| line.contains(cause))
}

/// A line begins with the time.
pub fn without_prefix(line: &str) -> &str {
    line.split_once("FATAL:").map_or(line, |(_, rest)| rest.trim())
}

pub fn lacks_space(line: &str) -> bool {
    line.contains("No space left")
}

pub fn length(log: &Path) -> u64 {
    fs::metadata(log).map_or(0, |meta| meta.len())
}

/// The end of what was logged since the file had this length. Empty if the file cannot be read.
pub fn logged_since(log: &Path, length: u64) -> String {
    let read = || -> io::Result<String> {
        let mut file = File::open(log)?;
        let start = length.max(file.metadata()?.len().saturating_sub(BYTES_MAX));
        file.seek(SeekFrom::Start(start))?;
        let mut bytes = Vec::new();
        file.take(BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    read().unwrap_or_default()
}

/// The end of the file that `logging_collector` has begun or continued since this time.
pub fn collected_since(data: &Path, since: SystemTime) -> Option<String> {
    let list = data.join("current_logfiles");
    fs::metadata(&list).ok()?.modified().ok().filter(|time| *time >= since)?;
    let list = fs::read_to_string(list).ok()?;
    let file = list.lines().find_map(|line| line.strip_prefix("stderr "))?;
    Some(logged_since(&data.join(file), 0))
}

/// The line that says why the server ended.
pub fn fatal_line(text: &str) -> Option<&str> {
    let is_fatal = |line: &&str| {
        // The postmaster reports contradictory settings with its name instead of a severity.
        let fatal =
            line.contains("FATAL:") || line.contains("PANIC:") || line.starts_with("postgres: ");
        // Clients that connect before the server is ready get such an error, too.
        fatal && !line.contains("the database system is")
    };
    let line = text.lines().rfind(is_fatal)?;
    // The line of another error in the files is not shown, because it may have a secret value.
    let missing = text.lines().rfind(|it| it.contains("could not open configuration file"));
    Some(missing.filter(|_| line.ends_with("contains errors")).unwrap_or(line))
}

/// The error with which the replay has ended the server after its last start, if it has.
pub fn replay_error(data: &Path, log: &Path) -> Option<String> {
    let started = fs::metadata(data.join("postmaster.opts")).ok()?.modified().ok()?;
    // `current_logfiles` may be written before or after `postmaster.opts`.
    let text = collected_since(data, started - Duration::from_secs(1)).or_else(|| {
        let is_recent = fs::metadata(log).ok()?.modified().ok()? >= started;
        is_recent.then(|| logged_since(log, 0))
    })?;
    error_of_startup_process(&text).map(str::to_owned)
}

/// Returns the error without the prefix of its line.
fn error_of_startup_process(text: &str) -> Option<&str> {
    let last_run = text.rsplit("starting PostgreSQL").next()?;
    let (before, end) = last_run.rsplit_once("startup process (PID ")?;
    end.lines().next().filter(|it| it.contains("exit code 1") || it.contains("signal 6"))?;
    let line = fatal_line(before)?;
    line.split_once("FATAL:").or(line.split_once("PANIC:")).map(|(_, error)| error.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    const REFUSED: &str = "[17931] FATAL:  the database system is in recovery mode\n";

    #[test]
    fn errors_of_clients_are_not_the_reason_of_a_failed_start() {
        let history =
            "[17929] FATAL:  requested timeline 9 is not a child of this server's history";
        let log = format!("[17922] LOG:  starting\n{history}\n[17929] DETAIL:  x\n{REFUSED}");
        assert_eq!(fatal_line(&log), Some(history));
        let full = "[9] PANIC:  could not write to file \"pg_wal/xlogtemp.9\": No space left";
        let log = format!("[1] FATAL:  sorry\n{full}\n{REFUSED}");
        assert_eq!(fatal_line(&log), Some(full));
        assert_eq!(fatal_line(REFUSED), None);
    }

    #[test]
    fn an_included_file_that_is_missing_is_named() {
        let missing = "LOG:  could not open configuration file \"/etc/site.conf\": No such file";
        let log = format!("{missing}\nFATAL:  configuration file \"/data/a\" contains errors\n");
        assert_eq!(fatal_line(&log), Some(missing));
    }

    #[test]
    fn only_an_error_of_the_last_startup_process_has_ended_the_replay() {
        let log = |end: &str| format!("[7] FATAL:  no disk\n{REFUSED}[1] LOG:  {end}\n");
        let failed = log("startup process (PID 7) exited with exit code 1");
        assert_eq!(error_of_startup_process(&failed), Some("no disk"));
        let killed = log("startup process (PID 7) was terminated by signal 9: Killed");
        for other in [failed + "[2] LOG:  starting PostgreSQL", killed, log("shut down")] {
            assert_eq!(error_of_startup_process(&other), None, "{other}");
        }
    }
}
