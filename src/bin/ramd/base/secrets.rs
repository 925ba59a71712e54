//! The secrets that all members share, and the formats of their files.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use pgraft::config::Config;
use pgraft::security::Secret;
use pgraft::sys::random_bytes;
use serde::{Deserialize, Serialize};

use super::error::{Error, Result};
use super::settings::Settings;

/// The files that `pgraftctl init` creates.
pub const SECRET: &str = "/etc/pgraft/secret";
pub const TOKEN: &str = "/etc/pgraft/token";
pub const PASSFILE: &str = "/etc/pgraft/passfile";
/// The role of ramd and the standbys.
pub const ROLE: &str = "pgraft";

/// A shorter token could be guessed.
const TOKEN_BYTES_MIN: usize = 16;
pub const TOKEN_BYTES_MAX: usize = 1024;

/// Finds a secret in the text of its file.
pub type Parser = fn(&str) -> Option<String>;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets {
    /// The secret by which the nodes authenticate each other.
    pub secret: String,
    /// The token for changes through ramd's API.
    pub token: String,
    /// The password of the role pgraft.
    pub password: String,
}

impl Secrets {
    pub fn create() -> std::io::Result<Secrets> {
        let text = || random_bytes::<16>().map(|bytes| pgraft::text::hex(&bytes));
        Ok(Secrets { secret: text()?, token: text()?, password: text()? })
    }

    /// Reads the secrets that this member uses. The administrator may have changed them.
    pub fn read(settings: &Settings, config: &Config) -> Result<Secrets> {
        let token_file = settings.http_token.as_deref().unwrap_or(Path::new(TOKEN));
        let (secret, token) = (read_secret(config)?, read(token_file, "token", current_token)?);
        Ok(Secrets { secret, token, password: read_password(settings, config)? })
    }

    /// Whether pgraft, ramd and libpq accept them, and read them from their files unchanged.
    pub fn are_valid(&self) -> bool {
        current_secret(&self.secret).as_ref() == Some(&self.secret)
            && is_token(&self.token)
            && password_in(&self.passfile()).as_ref() == Some(&self.password)
    }

    /// The content of the password file.
    pub fn passfile(&self) -> String {
        format!("*:*:*:{ROLE}:{}\n", self.password.replace('\\', r"\\").replace(':', r"\:"))
    }
}

/// Reads the secret by which the nodes authenticate each other.
pub fn read_secret(config: &Config) -> Result<String> {
    let file = config.security.token_file.as_deref().unwrap_or(Path::new(SECRET));
    match &config.security.token {
        Some(secret) => Ok(secret.reveal().to_owned()),
        None => read(file, "secret", current_secret),
    }
}

/// Reads the password of the role pgraft from ramd's password file.
pub fn read_password(settings: &Settings, config: &Config) -> Result<String> {
    let connection = settings.connection(config);
    let file = Path::new(connection.get("passfile").unwrap_or(PASSFILE));
    read(file, &format!("password of the role {ROLE}"), password_in)
}

pub fn read(path: &Path, what: &str, parse: Parser) -> Result<String> {
    let text = fs::read_to_string(path).map_err(Error::file("read", path))?;
    parse(&text).ok_or_else(|| {
        let has_mark = text.starts_with('\u{feff}');
        let hint = if has_mark { "Remove the byte order mark at its beginning." } else { "" };
        Error::Refused((format!("file {path:?} contains no valid {what}"), hint).into())
    })
}

pub fn is_token(text: &str) -> bool {
    (TOKEN_BYTES_MIN..=TOKEN_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The first token in the text of `http_token_file`.
pub fn current_token(text: &str) -> Option<String> {
    text.lines().next().filter(|token| is_token(token)).map(str::to_owned)
}

/// The first secret in the text of `authentication_token_file`.
pub fn current_secret(text: &str) -> Option<String> {
    let line = text.lines().map(str::trim).find(|line| !line.is_empty())?;
    Secret::new(line).map(|secret| secret.reveal().to_owned())
}

/// The password of the role in the text of a password file. A line for all hosts is preferred,
/// because a line for one host may be for another cluster.
pub fn password_in(text: &str) -> Option<String> {
    let lines = text.lines().filter(|line| !line.starts_with('#')).map(fields);
    let logins = lines.filter_map(|fields| match &fields[..] {
        [host, _port, _database, user, password, ..] if user == ROLE || user == "*" => {
            Some((host != "*", password.clone()))
        }
        _ => None,
    });
    let (_, password) = logins.min_by_key(|(is_for_one_host, _)| *is_for_one_host)?;
    (!password.is_empty() && !password.contains('\0')).then_some(password)
}

/// Splits a line of a password file at its colons. A backslash escapes the next character.
fn fields(line: &str) -> Vec<String> {
    let (mut fields, mut field) = (Vec::new(), String::new());
    let mut characters = line.trim_end_matches('\r').chars();
    while let Some(character) = characters.next() {
        match character {
            ':' => fields.push(std::mem::take(&mut field)),
            '\\' => field.push(characters.next().unwrap_or('\\')),
            other => field.push(other),
        }
    }
    fields.push(field);
    fields
}

/// Reads the token. While it is being changed, the file has the old and the new one.
pub fn read_tokens(path: &Path) -> Result<Vec<String>> {
    let invalid = |problem| Error::TokenFile { path: path.to_owned(), problem };
    let meta = fs::metadata(path).map_err(Error::file("read", path))?;
    if !meta.is_file() || meta.len() > 2 * (TOKEN_BYTES_MAX as u64 + 2) {
        return Err(invalid("it is not a file with a token"));
    }
    if meta.mode() & 0o077 != 0 {
        return Err(invalid("other users can read it; its permissions must be 0600 or less"));
    }
    let text = fs::read_to_string(path).map_err(Error::file("read", path))?;
    let tokens = Vec::from_iter(text.trim_end_matches(['\n', '\r']).lines().map(str::to_owned));
    if !(1..=2).contains(&tokens.len()) || !tokens.iter().all(|token| is_token(token)) {
        return Err(invalid("the token must be one line of at least 16 visible ASCII characters"));
    }
    Ok(tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_file_is_read_as_libpq_reads_it() {
        for (text, expected) in [
            ("*:*:*:pgraft:a b\n", Some("a b")),
            ("#*:*:*:pgraft:old\r\n\r\n*:*:*:shop:other\r\n*:*:*:pgraft:new\r\n", Some("new")),
            (r"*:*:*:*:a\:b\\c:comment", Some(r"a:b\c")),
            (r"\:\:1:5432:*:pgraft:one", Some("one")),
            ("west:*:*:pgraft:one\n*:*:*:pgraft:all\n*:*:*:pgraft:later", Some("all")),
            ("*:*:*:shop:other\n", None),
            ("*:*:*:pgraft:\n", None),
        ] {
            assert_eq!(password_in(text).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn a_secret_cannot_add_a_line_to_its_file() {
        let (new, lines) = (Secrets::create().unwrap(), "0123456789abcdef\nmore".to_owned());
        assert!(new.are_valid());
        for secrets in [
            Secrets { secret: lines.clone(), ..new.clone() },
            Secrets { token: lines.clone(), ..new.clone() },
            Secrets { password: lines, ..new },
        ] {
            assert!(!secrets.are_valid());
        }
    }

    #[test]
    fn the_secrets_are_those_in_the_configured_files() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name).display().to_string()
        };
        let settings = Settings::for_tests(&format!(
            "postgresql_data_directory = /data\nhttp_token_file = {}\npostgresql_passfile = {}\n",
            write("token", "0123456789/abcde+\r\n"),
            write("passfile", "*:*:*:pgraft:short\r\n"),
        ));
        let config = format!(
            "raft_node_id = 1\nraft_cluster_id = a\nraft_data_dir = /raft\n\
             authentication_token_file = {}\n",
            write("secret", "\r\n the current secret \r\nthe previous secret\r\n")
        );
        let config = Config::parse(Path::new("/pgraft.conf"), &config).unwrap();
        let Secrets { secret, token, password } = Secrets::read(&settings, &config).unwrap();
        assert_eq!([secret, token, password], ["the current secret", "0123456789/abcde+", "short"]);
        write("token", "\u{feff}0123456789/abcde+\n");
        let failure = Secrets::read(&settings, &config).err().unwrap();
        assert!(failure.hint().contains("byte order mark"), "{failure}");
    }
}
