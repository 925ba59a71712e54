//! Why the server has ended: pgraft's record of that, and the messages in the server's log. These
//! may be in any language, so they are only shown to the user.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::SystemTime;

use pgraft::numbered::Numbered;
use pgraft::repair::start::Ending;
use pgraft::server::{FAILURE_FILE, Failure};

/// How much of the end of the log is read.
const BYTES_MAX: u64 = 16 << 10;

/// The error that pgraft has recorded since the last start.
pub fn ending(data: &Path) -> Option<Ending> {
    let bytes = fs::read(data.join(FAILURE_FILE)).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let (kind, message) = text.lines().next()?.split_once(' ')?;
    Some(Ending { kind: Failure::from_name(kind)?, message: message.to_owned() })
}

/// A line begins with the time.
pub fn without_prefix(line: &str) -> &str {
    line.split_once("FATAL:").map_or(line, |(_, rest)| rest.trim())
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

/// The line that says why the server ended before it had loaded pgraft; the last one if the log is
/// translated.
pub fn fatal_line(text: &str) -> Option<&str> {
    let is_fatal = |line: &&str| {
        // The postmaster reports contradictory settings with its name instead of a severity.
        let fatal =
            line.contains("FATAL:") || line.contains("PANIC:") || line.starts_with("postgres: ");
        // Clients that connect before the server is ready get such an error, too.
        fatal && !line.contains("the database system is")
    };
    let line = text.lines().rfind(is_fatal).or(text.lines().next_back())?;
    // The line of another error in the files is not shown, because it may have a secret value.
    let missing = text.lines().rfind(|it| it.contains("could not open configuration file"));
    Some(missing.filter(|_| line.ends_with("contains errors")).unwrap_or(line))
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
        assert_eq!(fatal_line("LOG:  x\nВАЖНО:  y\n"), Some("ВАЖНО:  y"));
    }

    #[test]
    fn an_included_file_that_is_missing_is_named() {
        let missing = "LOG:  could not open configuration file \"/etc/site.conf\": No such file";
        let log = format!("{missing}\nFATAL:  configuration file \"/data/a\" contains errors\n");
        assert_eq!(fatal_line(&log), Some(missing));
    }

    #[test]
    fn only_a_recorded_error_is_an_ending() {
        let data = tempfile::tempdir().unwrap();
        let read = |text: &str| {
            fs::write(data.path().join(FAILURE_FILE), text).unwrap();
            ending(data.path()).map(|it| (it.kind, it.message))
        };
        assert_eq!(read("\n\n\n"), None);
        assert_eq!(read("space kein Platz\n\n"), Some((Failure::Space, "kein Platz".to_owned())));
    }
}
