//! The join code, and what a new machine gets for it from the member that has printed it.

use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::str::FromStr;

use pgraft::cluster::Address;
use pgraft::sys::{effective_uid, random_bytes};
use pgraft::text::hex;
use ring::hmac;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::refused;
use super::secrets::Secrets;
use crate::base::api_client::{Access, ApiClient, SendError};
use crate::base::error::Error;
use crate::cli::{Exit, Failure, client};
use crate::model::join::{PATH, Request, Step};

const KEY_DIGITS: usize = 32;
const MARK_DIGITS: usize = 8;

/// The address of a member, and the secrets with which a new server logs in there.
#[derive(Clone)]
pub struct JoinString {
    /// The PostgreSQL server of a member.
    pub member: Address,
    pub secrets: Secrets,
}

/// Shown as `db1:5432/8008/KEYMARK`.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinCode {
    /// The PostgreSQL server of the member.
    pub member: Address,
    /// The port of its ramd.
    api_port: u16,
    key: String,
    /// Lets a member recognize a code of its own cluster without using the code.
    mark: String,
}

impl JoinCode {
    /// `secret` is that of the nodes.
    pub fn new(member: Address, api_port: u16, key: String, secret: &str) -> JoinCode {
        JoinCode { member, api_port, mark: mark(&key, secret), key }
    }

    /// Whether a member of the cluster with this secret has printed it.
    pub fn belongs_to(&self, secret: &str) -> bool {
        self.mark == mark(&self.key, secret)
    }

    /// Fails if the end of the code is wrong, which the member does not see.
    pub fn check(&self, secret: &str) -> Result<(), Failure> {
        let wrong = || refused("this join code is wrong", "Copy the whole command again.");
        self.belongs_to(secret).then_some(()).ok_or_else(wrong)
    }

    /// Fetches the secrets of the cluster.
    pub fn redeem(&self) -> Result<JoinString, Failure> {
        let secrets: Secrets = self.ask(Step::Server)?;
        if !secrets.are_valid() {
            return Err(refused(format!("{} has sent invalid secrets", self.member), ""));
        }
        self.check(&secrets.secret)?;
        Ok(JoinString { member: self.member.clone(), secrets })
    }

    /// Sends the code to the member's ramd, once that has proved that it knows the code.
    pub fn ask<T: DeserializeOwned>(&self, step: Step) -> Result<T, Failure> {
        let api = Address::new(self.member.host(), self.api_port).map_err(|it| refused(it, ""))?;
        let body = json!(Request { machine: machine_secret(&self.key)?, step }).to_string();
        let (url, key) = (format!("http://{api}"), std::slice::from_ref(&self.key));
        let failed = |error: &dyn fmt::Display| format!("could not join through {api}: {error}");
        let sent = ApiClient::for_join().send(&url, PATH, Some(&body), Access::Token, key);
        let response = sent.map_err(|error| match error {
            SendError::Handshake { reason, hint } => refused(failed(&reason), hint),
            SendError::Other(error) => Failure::new(Exit::NoAnswer, failed(&error))
                .hint("Check that ramd runs there, and that this machine reaches the address."),
        })?;
        let answer = client::read(&url, response).map_err(|error| refused(failed(&error), ""))?;
        answer.expect(200)?.data()
    }
}

fn sign(key: &[u8], text: &str) -> String {
    hex(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref())
}

fn mark(key: &str, secret: &str) -> String {
    sign(secret.as_bytes(), &format!("join code {key}"))[..MARK_DIGITS].to_owned()
}

/// What tells this user and machine from all others that have seen the code, for example in `ps`.
/// It comes from random bytes in a temporary file, so that a repeated command has the same.
fn machine_secret(key: &str) -> Result<String, Failure> {
    let uid = effective_uid();
    let path = Path::new(if uid == 0 { "/run" } else { "/tmp" }).join(format!("pgraft-join-{uid}"));
    let read = || {
        let mut options = OpenOptions::new();
        options.read(true).append(true).create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW);
        let (mut file, mut bytes) = (options.open(&path)?, Vec::new());
        if file.metadata().map(|file| file.uid() != uid || file.mode() & 0o077 != 0)? {
            return Err(io::Error::other("other users have access to it"));
        }
        file.lock()?;
        if file.read_to_end(&mut bytes)? == 0 {
            bytes.extend(random_bytes::<16>()?);
            file.write_all(&bytes)?;
        }
        Ok(bytes)
    };
    // Copies of a machine, and containers, may have the same file.
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    Ok(sign(&read().map_err(Error::file("use", &path))?, &format!("{key} {host}")))
}

/// Removes what a user may copy together with the text.
fn unwrapped(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}').trim();
    let inside = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    inside('\'').or_else(|| inside('"')).unwrap_or(text)
}

impl FromStr for JoinCode {
    type Err = String;

    fn from_str(text: &str) -> Result<JoinCode, String> {
        let invalid = "it is no join code; copy the whole command that `pgraftctl init` prints on \
                       a member with pgraft 1.4 or later";
        let is_code = |code: &str| {
            code.len() == KEY_DIGITS + MARK_DIGITS && code.bytes().all(|it| it.is_ascii_hexdigit())
        };
        let (member, port, code) = match unwrapped(text).split('/').collect::<Vec<_>>()[..] {
            [member, port, code] if is_code(code) => (member, port, code),
            _ => return Err(invalid.to_owned()),
        };
        let member = Address::parse(member).map_err(|error| error.to_string())?;
        let (api_port, (key, mark)) = (port.parse().or(Err(invalid))?, code.split_at(KEY_DIGITS));
        Ok(JoinCode { member, api_port, key: key.to_owned(), mark: mark.to_owned() })
    }
}

impl fmt::Display for JoinCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}{}", self.member, self.api_port, self.key, self.mark)
    }
}

/// Shows no secrets.
impl fmt::Debug for JoinCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/...", self.member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "00112233445566778899aabbccddeeff";

    fn code(member: &str) -> JoinCode {
        JoinCode::new(Address::parse(member).unwrap(), 8008, KEY.to_owned(), "the secret")
    }

    #[test]
    fn a_copied_code_is_read_and_names_its_cluster() {
        for code in [code("db1:5432"), code("[fe80::1%eth0]:5433")] {
            for copied in [format!("\u{feff}{code}\r\n"), format!(" '{code}'")] {
                assert_eq!(copied.parse(), Ok(code.clone()), "{copied}");
            }
            assert!(code.belongs_to("the secret") && !code.belongs_to("another secret"));
            assert!(!format!("{code:?}").contains(KEY));
        }
    }

    #[test]
    fn an_incomplete_code_and_the_text_of_version_1_3_are_refused() {
        let text = code("db1:5432").to_string();
        for end in 0..text.len() {
            assert!(text[..end].parse::<JoinCode>().is_err(), "{end}");
        }
        assert!(text.replace(":5432", "").parse::<JoinCode>().unwrap_err().contains("port"));
        let former = format!("db1:5432/{KEY}/{KEY}/{KEY}");
        assert!(former.parse::<JoinCode>().unwrap_err().contains("1.4"));
    }
}
