//! ramd's log: one line a message, with time and level, on standard error, which may be a file.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use log::{LevelFilter, Log, Metadata, Record};
use pgraft::text::escape_controls;

use super::clock::{iso8601, unix_ms};

struct StandardError;

impl Log for StandardError {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // Messages of libraries are for their developers.
        metadata.level() <= log::max_level()
            && ["ramd", "pgraft"].iter().any(|own| metadata.target().starts_with(own))
    }

    fn log(&self, record: &Record<'_>) {
        if self.enabled(record.metadata()) {
            // There is no other place to report a failure to.
            let _ = writeln!(io::stderr().lock(), "{}", line(unix_ms(), record));
        }
    }

    fn flush(&self) {}
}

/// `2026-11-27 14:35:10.123 UTC WARN  message`.
fn line(unix_ms: u64, record: &Record<'_>) -> String {
    let time = iso8601(unix_ms).replace('T', " ").replace('Z', " UTC");
    // PostgreSQL's programs write messages of several lines.
    let text = escape_controls(&record.args().to_string().replace('\n', " "));
    format!("{time} {:5} {text}", record.level().as_str())
}

/// Starts logging.
pub fn start(level: LevelFilter) {
    // Fails only if a logger is set already.
    let _ = log::set_logger(&StandardError);
    log::set_max_level(level);
}

/// Redirects standard error to a file.
pub fn redirect_to(path: &Path) -> io::Result<()> {
    let file = OpenOptions::new().create(true).append(true).mode(0o640).open(path)?;
    Ok(nix::unistd::dup2_stderr(&file)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_one_line_without_control_characters() {
        let text = "said \u{1b}]0;x\u{7}\nERROR forged";
        let line = line(0, &Record::builder().args(format_args!("{text}")).build());
        let expected = "1970-01-01 00:00:00.000 UTC INFO  said \\u{1b}]0;x\\u{7} ERROR forged";
        assert_eq!(line, expected);
    }
}
