//! Errors in configuration files, with their messages and hints.

use std::fmt;
use std::path::PathBuf;

use super::CONFIG_BYTES_MAX;
use crate::text::cut;
use crate::tls::TlsError;

/// How much of an invalid value a message shows.
const VALUE_BYTES_SHOWN: usize = 80;

/// An error in a configuration file. Displays as one line without a full stop.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigError {
    /// The file.
    pub path: PathBuf,
    /// The line, counted from 1. `None` if the error is not in one line.
    pub line: Option<u32>,
    /// The kind of error.
    pub problem: Problem,
}

/// The kind of error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Problem {
    /// The file does not exist.
    Missing,
    /// The file cannot be opened or read.
    Unreadable {
        /// The message of the operating system.
        error: String,
    },
    /// The file is a directory or a device.
    NotAFile,
    /// The file is longer than [`CONFIG_BYTES_MAX`].
    TooLarge,
    /// The file is not UTF-8.
    NotText,
    /// A `[section]`.
    Section,
    /// A line without `key =`.
    NoEquals,
    /// Quotes or brackets do not match.
    BadSyntax {
        /// The key.
        key: String,
    },
    /// A key that does not exist.
    UnknownKey {
        /// The key.
        key: String,
        /// The most similar key.
        nearest: Option<&'static str>,
    },
    /// A key set twice.
    DuplicateKey {
        /// The key.
        key: &'static str,
        /// Where it was set first.
        first_line: u32,
    },
    /// A required key that is not set.
    RequiredKey {
        /// The key.
        key: &'static str,
    },
    /// An invalid value.
    BadValue {
        /// The key.
        key: &'static str,
        /// The value; `None` if it is a secret.
        value: Option<String>,
        /// The allowed values. The message shows them after "must be".
        allowed: String,
    },
    /// The file with the secrets has invalid contents.
    BadTokenFile {
        /// The file.
        file: PathBuf,
        /// The reason. The message shows it after the name of the file.
        why: String,
    },
    /// A file that a security setting names cannot be used.
    BadFile(TlsError),
    /// Nodes with the same settings would refuse this one.
    RefusedCertificate {
        /// The reason. The message shows it after "its certificate".
        why: String,
    },
}

impl From<TlsError> for Problem {
    fn from(error: TlsError) -> Problem {
        Problem::BadFile(error)
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        match &self.problem {
            Problem::Missing => {
                return write!(f, "configuration file \"{path}\" does not exist");
            }
            Problem::Unreadable { error } => {
                return write!(f, "could not read configuration file \"{path}\": {error}");
            }
            Problem::NotAFile => {
                return write!(f, "configuration file \"{path}\" is not a regular file");
            }
            Problem::TooLarge => {
                return write!(
                    f,
                    "configuration file \"{path}\" is longer than {CONFIG_BYTES_MAX} bytes"
                );
            }
            Problem::NotText => f.write_str("text is not UTF-8")?,
            Problem::Section => f.write_str("sections are not supported")?,
            Problem::NoEquals => f.write_str("line is not of the form key = value")?,
            Problem::BadSyntax { key } => write!(f, "cannot read the value of \"{}\"", shown(key))?,
            Problem::UnknownKey { key, .. } => write!(f, "unknown key \"{}\"", shown(key))?,
            Problem::DuplicateKey { key, first_line } => {
                write!(f, "key \"{key}\" is already set in line {first_line}")?;
            }
            Problem::RequiredKey { key } => write!(f, "key \"{key}\" is not set")?,
            Problem::BadValue { key, value, allowed } => {
                write!(f, "\"{key}\" must be {allowed}")?;
                if let Some(value) = value {
                    write!(f, ", not \"{}\"", shown(value))?;
                }
            }
            Problem::BadTokenFile { file, why } => {
                return write!(f, "file \"{}\" {why}", file.display());
            }
            Problem::BadFile(error) => return write!(f, "{error}"),
            Problem::RefusedCertificate { why } => {
                return write!(f, "other nodes would refuse this one: its certificate {why}");
            }
        }
        write!(f, " in file \"{path}\"")?;
        match self.line {
            Some(line) => write!(f, " line {line}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for ConfigError {}

impl ConfigError {
    /// Returns advice on how to correct the error: a sentence, or an empty text.
    pub fn hint(&self) -> String {
        match &self.problem {
            Problem::Missing => "Copy pgraft's conf/pgraft.conf there and adapt it, or set \
                                 \"pgraft.config_file\" in postgresql.conf."
                .to_owned(),
            Problem::Unreadable { .. } => {
                "Check that the server's user may read the file.".to_owned()
            }
            Problem::NotAFile | Problem::TooLarge | Problem::NotText => {
                "Check \"pgraft.config_file\" in postgresql.conf.".to_owned()
            }
            Problem::Section => "Remove the line.".to_owned(),
            Problem::NoEquals => "Comments begin with #.".to_owned(),
            Problem::BadSyntax { .. } => {
                "Put a value that holds quotes or brackets in double quotes, as in TOML.".to_owned()
            }
            Problem::UnknownKey { nearest: Some(key), .. } => {
                format!("Perhaps you meant \"{key}\".")
            }
            Problem::UnknownKey { nearest: None, .. } => {
                "docs/configuration.md lists all keys.".to_owned()
            }
            Problem::DuplicateKey { .. } => "Remove one of the two lines.".to_owned(),
            Problem::RequiredKey { key } => format!("Add a line \"{key} = ...\"."),
            Problem::BadValue { .. } => String::new(),
            Problem::BadTokenFile { .. } => {
                "The file must have the secret that all nodes share, on a line of its own."
                    .to_owned()
            }
            Problem::BadFile(error) => error.hint(),
            Problem::RefusedCertificate { .. } => {
                "Correct ssl_cert_file, ssl_ca_file or ssl_crl_file, and reload.".to_owned()
            }
        }
    }
}

/// Shortens a part of the file to one short line for a message.
fn shown(text: &str) -> String {
    let short = cut(text, VALUE_BYTES_SHOWN);
    let clean: String = short.chars().map(|c| if c.is_control() { '?' } else { c }).collect();
    if short.len() < text.len() { clean + "..." } else { clean }
}
