//! The security settings and the files that they name.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::Config;
use super::error::{ConfigError, Problem};
use super::keys::{Fault, Keys};
use crate::security::{
    Authentication, SECRET_BYTES_MAX, SECRET_BYTES_MIN, SECRETS_MAX, Secret, Security,
};
use crate::sys::random_bytes;
use crate::tls::{Authority, Identity, ServerFiles, read, read_private};

pub(super) const AUTHENTICATION: &str = "authentication";
pub(super) const TOKEN: &str = "authentication_token";
pub(super) const TOKEN_FILE: &str = "authentication_token_file";
pub(super) const CERT_FILE: &str = "ssl_cert_file";
pub(super) const KEY_FILE: &str = "ssl_key_file";
pub(super) const CA_FILE: &str = "ssl_ca_file";
pub(super) const CRL_FILE: &str = "ssl_crl_file";
pub(super) const METRICS_SSL: &str = "metrics_ssl";

/// The file in PostgreSQL's data directory in which `pgraft_init()` creates a secret. Base backups
/// copy it to the standbys.
const CREATED_TOKEN_FILE: &str = "pgraft.token";
/// The longest file name.
const PATH_BYTES_MAX: usize = 1024;

/// The security settings as pgraft.conf has them. [`SecuritySettings::load`] reads the files.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SecuritySettings {
    /// `authentication`.
    pub authentication: Authentication,
    /// `authentication_token`.
    pub token: Option<Secret>,
    /// `authentication_token_file`.
    pub token_file: Option<PathBuf>,
    /// `ssl_cert_file`.
    pub cert_file: Option<PathBuf>,
    /// `ssl_key_file`.
    pub key_file: Option<PathBuf>,
    /// `ssl_ca_file`.
    pub ca_file: Option<PathBuf>,
    /// `ssl_crl_file`.
    pub crl_file: Option<PathBuf>,
}

impl SecuritySettings {
    /// Reads all files. `conf` is the path of pgraft.conf, `data` is PostgreSQL's data directory.
    pub fn load(&self, conf: &Path, data: &Path) -> Result<Security, ConfigError> {
        self.read(data).map_err(|problem| ConfigError {
            path: conf.to_owned(),
            line: None,
            problem,
        })
    }

    fn read(&self, data: &Path) -> Result<Security, Problem> {
        let mut secrets = match (&self.token, &self.token_file) {
            (Some(secret), _) => vec![secret.clone()],
            (None, Some(path)) => secrets_in(path, &read_private(path)?)?,
            (None, None) => Vec::new(),
        };
        let created = data.join(CREATED_TOKEN_FILE);
        // Nodes that do not have the new settings yet need this proof.
        let is_switching = self.authentication != Authentication::Required;
        if (self.is_unset() || is_switching) && created.exists() {
            // PostgreSQL does not start if others have access to its data directory.
            let more = secrets_in(&created, &read(&created)?)?;
            let new = more.into_iter().filter(|secret| !secrets.contains(secret));
            secrets.extend(new.collect::<Vec<_>>());
            secrets.truncate(SECRETS_MAX);
        }
        let certificate = match (&self.cert_file, &self.key_file) {
            (Some(cert), Some(key)) => Some(Identity::load(cert, key)?),
            _ => None,
        };
        let authority = |ca: &PathBuf| Authority::load(ca, self.crl_file.as_deref());
        Ok(Security {
            authentication: self.authentication,
            trusts_loopback: self.is_unset(),
            secrets,
            certificate,
            authority: self.ca_file.as_ref().map(authority).transpose()?,
        })
    }

    /// The modification times of the files that these settings name.
    pub fn modified(&self) -> [Option<SystemTime>; 5] {
        [&self.token_file, &self.cert_file, &self.key_file, &self.ca_file, &self.crl_file]
            .map(|file| fs::metadata(file.as_ref()?).ok()?.modified().ok())
    }

    /// Whether pgraft.conf configures no proof.
    pub fn is_unset(&self) -> bool {
        self.token.is_none() && self.token_file.is_none() && self.ca_file.is_none()
    }

    /// Where `pgraft_init()` creates a secret if there is no file. `None`: no file is needed.
    pub fn token_file_to_create(&self, data: &Path) -> Option<PathBuf> {
        match &self.token_file {
            Some(path) => Some(path.clone()),
            None => self.is_unset().then(|| data.join(CREATED_TOKEN_FILE)),
        }
    }
}

impl Config {
    /// Reads the files of the security settings for a node that is already running. Fails if they
    /// would cut it off, because they refuse its own certificate.
    pub fn next_security(&self, data: &Path) -> Result<Security, ConfigError> {
        let security = self.security.load(&self.path, data)?;
        let Some(why) = security.refuses_own_certificate(self.node_id) else { return Ok(security) };
        let problem = Problem::RefusedCertificate { why };
        Err(ConfigError { path: self.path.clone(), line: None, problem })
    }
}

/// Creates a file with a new secret. `false`: the file exists already, and stays as it is.
pub fn create_token_file(path: &Path) -> io::Result<bool> {
    let mut options = File::options();
    let mut file = match options.write(true).create_new(true).mode(0o600).open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(false),
        Err(error) => return Err(error),
    };
    let written = random_bytes::<32>().and_then(|bytes| {
        let secret = crate::text::hex(&bytes);
        writeln!(file, "{secret}").and_then(|()| file.sync_all())
    });
    if written.is_err() {
        let _ = fs::remove_file(path); // the error that is returned says more
    }
    written.map(|()| true)
}

impl Keys {
    /// The security settings; relative names of files begin at the directory of `conf`.
    pub(super) fn security(&self, conf: &Path) -> Result<SecuritySettings, Fault> {
        let folder = conf.parent().unwrap_or(Path::new("/"));
        let file = |key| Ok(self.file_name(key)?.map(|name| folder.join(name)));
        let settings = SecuritySettings {
            authentication: self.authentication()?,
            token: self.token()?,
            token_file: file(TOKEN_FILE)?,
            cert_file: file(CERT_FILE)?,
            key_file: file(KEY_FILE)?,
            ca_file: file(CA_FILE)?,
            crl_file: file(CRL_FILE)?,
        };
        if settings.token.is_some() && settings.token_file.is_some() {
            return Err(self.depends(TOKEN_FILE, TOKEN_FILE, "unset", TOKEN));
        }
        let has_certificate = settings.cert_file.is_some();
        for (key, is_set, needed, is_needed_set) in [
            (CERT_FILE, has_certificate, KEY_FILE, settings.key_file.is_some()),
            (KEY_FILE, settings.key_file.is_some(), CERT_FILE, has_certificate),
            (CA_FILE, settings.ca_file.is_some(), CERT_FILE, has_certificate),
            (CRL_FILE, settings.crl_file.is_some(), CA_FILE, settings.ca_file.is_some()),
        ] {
            if is_set && !is_needed_set {
                return Err(self.depends(key, needed, "set", key));
            }
        }
        Ok(settings)
    }

    /// The certificate of the metrics port, if `metrics_ssl` is on.
    pub(super) fn metrics_tls(
        &self,
        settings: &SecuritySettings,
    ) -> Result<Option<ServerFiles>, Fault> {
        if !self.truth(METRICS_SSL)?.unwrap_or(false) {
            return Ok(None);
        }
        match (settings.cert_file.clone(), settings.key_file.clone()) {
            (Some(cert), Some(key)) => Ok(Some(ServerFiles { cert, key, ca: None })),
            _ => Err(self.depends(METRICS_SSL, CERT_FILE, "set", METRICS_SSL)),
        }
    }

    /// `key` must be set, or unset, because `other` is set; `at` is the key whose line to show.
    fn depends(&self, at: &str, key: &'static str, state: &str, other: &str) -> Fault {
        let allowed = format!("{state} if \"{other}\" is set");
        let line = self.set.get(at).map(|setting| setting.line);
        (line, Problem::BadValue { key, value: None, allowed })
    }

    fn authentication(&self) -> Result<Authentication, Fault> {
        const ALLOWED: &str = "required, any or none";
        match self.word(AUTHENTICATION, ALLOWED)?.map(str::to_ascii_lowercase).as_deref() {
            None | Some("required") => Ok(Authentication::Required),
            Some("any") => Ok(Authentication::Any),
            Some("none") => Ok(Authentication::None),
            Some(_) => Err(self.bad(AUTHENTICATION, ALLOWED)),
        }
    }

    fn token(&self) -> Result<Option<Secret>, Fault> {
        let allowed = format!("a text of {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes");
        match self.word(TOKEN, &allowed)? {
            None | Some("") => Ok(None),
            Some(text) => match Secret::new(text) {
                Some(secret) => Ok(Some(secret)),
                None => Err(self.bad(TOKEN, &allowed)),
            },
        }
    }

    fn file_name(&self, key: &'static str) -> Result<Option<&str>, Fault> {
        let allowed = format!("the name of a file, of at most {PATH_BYTES_MAX} bytes");
        match self.word(key, &allowed)? {
            None | Some("") => Ok(None),
            Some(name) if name.len() <= PATH_BYTES_MAX && !name.contains(char::is_control) => {
                Ok(Some(name))
            }
            Some(_) => Err(self.bad(key, &allowed)),
        }
    }
}

/// The secrets in the contents of a file, one a line.
fn secrets_in(path: &Path, contents: &[u8]) -> Result<Vec<Secret>, Problem> {
    let bad = |why: String| Problem::BadTokenFile { file: path.to_owned(), why };
    let text = str::from_utf8(contents).map_err(|_| bad("is not UTF-8 text".to_owned()))?;
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let mut secrets = Vec::new();
    for line in lines {
        if secrets.len() == SECRETS_MAX {
            return Err(bad(format!("has more than {SECRETS_MAX} lines")));
        }
        secrets.push(Secret::new(line).ok_or_else(|| {
            bad(format!(
                "has a line that is not {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes long"
            ))
        })?);
    }
    if secrets.is_empty() { Err(bad("is empty".to_owned())) } else { Ok(secrets) }
}
