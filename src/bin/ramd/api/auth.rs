//! The token for changes and for pgraft's log. It is in a file that only ramd's user can read.

use std::collections::BTreeSet;
use std::hint::black_box;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use pgraft::http::{Request, Response};

use super::attempts::Attempts;
use crate::base::error::Result;
use crate::base::secrets::read_tokens;
use crate::base::threads;
use crate::model::answer::ApiError;

/// The file is read for each request, because it may be replaced while ramd runs.
#[derive(Debug, Default)]
pub struct Token {
    file: Option<PathBuf>,
    attempts: Attempts,
    /// The clients that have sent the token in the clear.
    warned: Mutex<BTreeSet<IpAddr>>,
}

impl Token {
    /// Checks the file. Without a file, all changes are refused.
    pub fn open(path: Option<&Path>) -> Result<Token> {
        path.map(read_tokens).transpose()?;
        Ok(Token { file: path.map(Path::to_owned), ..Token::default() })
    }

    /// The valid tokens; none if the file cannot be used.
    pub fn all(&self) -> Vec<String> {
        self.file.as_deref().and_then(|file| read_tokens(file).ok()).unwrap_or_default()
    }

    /// How long to wait before the token of this request is checked.
    pub fn delay(&self, request: &Request) -> Duration {
        match (request.from, request.header("authorization")) {
            (Some(from), Some(_)) => self.attempts.delay(from.ip(), Instant::now()),
            _ => Duration::ZERO,
        }
    }

    /// Returns the error response if the request has no valid token.
    pub fn check(&self, request: &Request) -> std::result::Result<(), Response> {
        let Some(path) = &self.file else {
            let error = ApiError::new(403, "no_token", "changes are disabled")
                .hint("Set http_token_file in ramd.conf to a file with a token.");
            return Err(error.response());
        };
        let tokens = read_tokens(path).map_err(|error| {
            log::warn!("{error}");
            ApiError::new(403, "no_token", "the token file cannot be used")
                .hint("See ramd's log.")
                .response()
        })?;
        let given = given(request).unwrap_or_default();
        let client = request.from.map(|from| from.ip());
        if tokens.iter().any(|token| is_same(&given, token)) {
            client.inspect(|client| self.attempts.right(*client));
            if let Some(client) = client.filter(|ip| !ip.to_canonical().is_loopback())
                && !request.is_encrypted
                && threads::lock(&self.warned).insert(client)
            {
                log::warn!("{client} sends the token without encryption; use https://");
            }
            return Ok(());
        }
        if !given.is_empty()
            && let Some(client) = client
            && let Some(count) = self.attempts.wrong(client, Instant::now())
        {
            log::warn!("{client} sent an invalid token ({count} since the last such message)");
        }
        let message = if given.is_empty() { "a token is required" } else { "invalid token" };
        let error = ApiError::new(401, "unauthorized", message)
            .hint("Send the token of http_token_file as \"Authorization: Bearer TOKEN\".");
        Err(error.response().with("WWW-Authenticate", "Bearer"))
    }
}

/// The token in a request. Clients of Patroni send it as the password of any user. ramd never asks
/// for a password, so browsers do not remember one.
pub fn given(request: &Request) -> Option<String> {
    let (scheme, value) = request.header("authorization")?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("basic") {
        let pair = String::from_utf8(BASE64_STANDARD.decode(value.trim()).ok()?).ok()?;
        return Some(pair.split_once(':')?.1.to_owned());
    }
    scheme.eq_ignore_ascii_case("bearer").then(|| value.trim().to_owned())
}

/// Compares in a time that depends only on the length of `given`.
pub fn is_same(given: &str, secret: &str) -> bool {
    let (given, secret) = (given.as_bytes(), secret.as_bytes());
    let mut difference = given.len() ^ secret.len();
    for (at, byte) in given.iter().enumerate() {
        difference |=
            usize::from(black_box(byte ^ secret.get(at % secret.len().max(1)).unwrap_or(&0)));
    }
    black_box(difference) == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgraft::http::{Limits, read_head};
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    fn request(header: &str) -> Request {
        let text = format!("POST /x HTTP/1.1\r\nHost: a\r\n{header}\r\n\r\n");
        read_head(text.as_bytes(), &Limits::default()).unwrap().unwrap().request
    }

    #[test]
    fn only_equal_tokens_are_the_same() {
        assert!(is_same("abc", "abc") && !is_same("abc", ""));
        for other in ["", "ab", "abd", "abcd", "abcabc"] {
            assert!(!is_same(other, "abc"), "{other}");
        }
    }

    #[test]
    fn a_valid_token_is_accepted_and_can_be_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let write = |text: &str, mode| {
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        };
        write("0123456789abcdef\n", 0o644);
        assert!(Token::open(Some(&path)).unwrap_err().to_string().contains("0600"));
        write("short\n", 0o600);
        assert!(Token::open(Some(&path)).is_err());
        write("0123456789abcdef\n", 0o600);
        let token = Token::open(Some(&path)).unwrap();
        let status =
            |header: &str| token.check(&request(header)).err().map(|refusal| refusal.status);
        assert_eq!(status("Authorization: Bearer 0123456789abcdef"), None);
        assert_eq!(status("authorization: bearer  0123456789abcdef "), None);
        for invalid in [
            "A: b",
            "Authorization: 0123456789abcdef",
            "Authorization: Basic 0123456789abcdef",
            "Authorization: Bearer",
            "Authorization: Bearer 0123456789abcdeX",
            "Authorization: Bearer 0123456789abcdef0123456789abcdef",
        ] {
            assert_eq!(status(invalid), Some(401), "{invalid}");
        }
        write("fedcba9876543210", 0o600);
        assert_eq!(status("Authorization: Bearer 0123456789abcdef"), Some(401));
        assert_eq!(status("Authorization: Bearer fedcba9876543210"), None);
        fs::remove_file(&path).unwrap();
        assert_eq!(status("Authorization: Bearer fedcba9876543210"), Some(403));
        let disabled = Token::open(None).unwrap();
        let request = request("Authorization: Bearer 0123456789abcdef");
        assert_eq!(disabled.check(&request).unwrap_err().status, 403);
    }
}
