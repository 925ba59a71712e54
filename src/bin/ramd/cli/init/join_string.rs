//! The text that a new server needs to join a cluster: the address of a member, and the secrets.

use std::fmt;
use std::str::FromStr;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use pgraft::cluster::Address;

use super::secrets::Secrets;

/// Marks a text whose secrets are encoded.
const ENCODED: &str = "base64";

/// Shown as `db1:5432/SECRET/TOKEN/PASSWORD`, which every version reads, if all secrets are plain.
/// Otherwise, they are encoded: `db1:5432/base64/SECRET/TOKEN/PASSWORD`. The password is last,
/// because it is used first: so a missing end of the text is noticed.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinString {
    /// The PostgreSQL server of a member.
    pub member: Address,
    pub secrets: Secrets,
}

/// Whether a secret needs no encoding. Single quotes around the text must suffice for any shell.
fn is_plain(secret: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_graphic() && !matches!(c, '/' | '\'' | '\\');
    secret.len() >= 16 && secret.chars().all(is_allowed)
}

/// Removes what a user may copy together with the text.
fn unwrapped(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}').trim();
    let inside = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    inside('\'').or_else(|| inside('"')).unwrap_or(text)
}

fn parse_secrets(parts: &[&str]) -> Option<Secrets> {
    let plain = |part: &str| is_plain(part).then(|| part.to_owned());
    let decode = |part: &str| String::from_utf8(BASE64.decode(part).ok()?).ok();
    let [secret, token, password] = match *parts {
        [secret, token, password] => [secret, token, password].map(plain),
        [ENCODED, secret, token, password] => [secret, token, password].map(decode),
        _ => return None,
    };
    Some(Secrets { secret: secret?, token: token?, password: password? }).filter(Secrets::are_valid)
}

impl FromStr for JoinString {
    type Err = String;

    fn from_str(text: &str) -> Result<JoinString, String> {
        let parts: Vec<&str> = unwrapped(text).split('/').collect();
        let secrets = parse_secrets(&parts[1..]).ok_or(
            "it is incomplete; copy the whole command that `pgraftctl init` prints on a member",
        )?;
        let member = Address::parse(parts[0]).map_err(|error| error.to_string())?;
        Ok(JoinString { member, secrets })
    }
}

impl fmt::Display for JoinString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Secrets { secret, token, password } = &self.secrets;
        let parts = [secret, token, password].map(String::as_str);
        if parts.into_iter().all(is_plain) {
            return write!(f, "{}/{}", self.member, parts.join("/"));
        }
        write!(f, "{}/{ENCODED}/{}", self.member, parts.map(|part| BASE64.encode(part)).join("/"))
    }
}

/// Shows no secrets.
impl fmt::Debug for JoinString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/...", self.member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn join(member: &str, secrets: &Secrets) -> JoinString {
        JoinString { member: Address::parse(member).unwrap(), secrets: secrets.clone() }
    }

    #[test]
    fn a_join_string_carries_all_secrets_that_a_member_can_have() {
        let new = Secrets::create().unwrap();
        for secrets in [
            Secrets { token: "Zm9v/YmFy+YmF6/cXV4+Zm9vYmFy/w==".into(), ..new.clone() },
            Secrets { token: ('!'..='~').collect(), ..new.clone() },
            Secrets { secret: "\u{feff}two words, größer".into(), ..new.clone() },
            Secrets { password: r" it's a:b\".into(), ..new.clone() },
            Secrets { password: "x".into(), ..new.clone() },
            new,
        ] {
            for join in [join("db1:5432", &secrets), join("[fe80::1%eth0]:5433", &secrets)] {
                let text = join.to_string();
                for copied in [text.clone(), format!("\u{feff}{text}\r\n"), format!(" '{text}'")] {
                    assert!(copied.parse() == Ok(join.clone()), "{copied}");
                }
                assert!(!format!("{join:?}").contains(&secrets.token));
                // Quotes around the text must suffice for any shell.
                assert!(text.is_ascii() && !text.contains(['\'', ' ', '\\']), "{text}");
            }
        }
    }

    #[test]
    fn the_text_of_version_1_2_keeps_its_meaning() {
        let text = "db1:5432/0123456789abcdef/%2F%41+0123456789=/base64base64base64\"";
        let join: JoinString = text.parse().unwrap();
        assert_eq!(join.secrets.token, "%2F%41+0123456789=");
        assert_eq!(join.to_string(), text);
    }

    #[test]
    fn an_incomplete_join_string_is_refused() {
        let secrets = Secrets::create().unwrap();
        let text = join("db1:5432", &secrets).to_string();
        for end in 0..text.len() - 16 {
            assert!(text[..end].parse::<JoinString>().is_err(), "{end}");
        }
        assert!(text.replace(":5432", "").parse::<JoinString>().unwrap_err().contains("port"));
        let text = join("db1:5432", &Secrets { password: "x".into(), ..secrets }).to_string();
        for end in 0..text.len() {
            assert!(text[..end].parse::<JoinString>().is_err(), "{end}");
        }
    }

    #[test]
    fn a_secret_cannot_add_a_line_to_its_file() {
        let (new, lines) = (Secrets::create().unwrap(), "0123456789abcdef\nmore".to_owned());
        for secrets in [
            Secrets { secret: lines.clone(), ..new.clone() },
            Secrets { token: lines.clone(), ..new.clone() },
            Secrets { password: lines, ..new },
        ] {
            assert!(join("db1:5432", &secrets).to_string().parse::<JoinString>().is_err());
        }
    }
}
