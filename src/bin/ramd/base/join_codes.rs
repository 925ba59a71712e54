//! The join codes that `pgraftctl init` has printed on this member: one file for each, in ramd's
//! state directory. Its name is the id of the code's authority.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft::storage::replace_file;
use serde::{Deserialize, Serialize};

use super::authority::{Authority, Purpose};
use super::clock::unix_ms;
use super::error::{Error, Result};
use super::files;

const LIFETIME: Duration = Duration::from_secs(3600);
/// For this long, a refusal can say that a code has expired or was used.
const KEPT: Duration = Duration::from_secs(7 * 86_400);

#[derive(Clone, Serialize, Deserialize)]
pub struct IssuedCode {
    pub key: String,
    pub expires_unix_ms: u64,
    /// Whether it gives only the secret of the nodes.
    pub is_for_witness: bool,
    /// The secret of the machine that has used it.
    pub machine: Option<String>,
    /// The id of the witness that was added with it.
    pub added: Option<u32>,
}

pub struct JoinCodes(PathBuf);

impl JoinCodes {
    pub fn of(state: &Path) -> JoinCodes {
        JoinCodes(state.join("join-codes"))
    }

    /// Creates a code and returns its key. Removes old codes.
    pub fn issue(&self, is_for_witness: bool) -> Result<String> {
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        created.map_err(Error::file("create", &self.0))?;
        for entry in files::entries(&self.0)? {
            let age = entry.metadata().ok().and_then(|file| file.modified().ok()?.elapsed().ok());
            if age > Some(KEPT) {
                files::remove(&entry.path())?;
            }
        }
        let failed = || Error::system("create a join code");
        let key = pgraft::text::hex(&pgraft::sys::random_bytes::<16>().map_err(failed())?);
        let id = Authority::derive(Purpose::Join, &key).map_err(failed())?.id;
        let expires_unix_ms = unix_ms() + LIFETIME.as_millis() as u64;
        let code = IssuedCode { key, expires_unix_ms, is_for_witness, machine: None, added: None };
        self.store(&id, &code).map(|()| code.key)
    }

    /// `id` may be any text.
    pub fn find(&self, id: &str) -> Option<IssuedCode> {
        let is_id = id.bytes().all(|byte| byte.is_ascii_hexdigit());
        serde_json::from_slice(&is_id.then(|| fs::read(self.0.join(id)))?.ok()?).ok()
    }

    pub fn store(&self, id: &str, code: &IssuedCode) -> Result<()> {
        let text = serde_json::json!(code).to_string();
        Ok(replace_file(&self.0.join(id), text.as_bytes(), 0o600)?)
    }
}
