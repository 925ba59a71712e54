//! The files that the security settings name.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use super::{REQUIRED, with};
use crate::config::{Config, ConfigError, create_token_file};
use crate::security::{Authentication, Security};
use crate::tls::{ServerFiles, authority};

/// A folder with a pgraft.conf, removed at the end of a test.
struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Folder {
        let path = std::env::temp_dir().join(format!("pgraft-{name}-{}", std::process::id()));
        fs::create_dir_all(path.join("data")).unwrap();
        Folder(path)
    }

    fn write(&self, name: &str, text: &[u8], mode: u32) {
        let path = self.0.join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
    }

    /// Loads the security settings in `lines` of pgraft.conf.
    fn load(&self, lines: &str) -> Result<Security, ConfigError> {
        self.write("pgraft.conf", format!("{REQUIRED}{lines}\n").as_bytes(), 0o600);
        let path = self.0.join("pgraft.conf");
        Config::load(&path).unwrap().security.load(&path, &self.0.join("data"))
    }

    fn error(&self, lines: &str) -> String {
        let error = self.load(lines).unwrap_err();
        assert!(error.hint().ends_with('.'), "{error:?}");
        error.to_string()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0); // of the system's directory for temporary files
    }
}

#[test]
fn files_are_read_from_the_directory_of_the_configuration_file() {
    let folder = Folder::new("security-files");
    let ca = authority::Authority::new();
    let files = ca.issue(7, |_| {});
    let copy = |from: PathBuf, name: &str| fs::copy(from, folder.0.join(name)).unwrap();
    copy(files.cert, "node.crt");
    copy(files.key, "node.key");
    copy(ca.cert(), "ca.crt");
    copy(ca.revoke(&[1]), "ca.crl");
    folder.write("token", b"the new secret 1\n\n  the old secret 1\r\n", 0o600);
    let security = folder
        .load(&format!(
            "authentication = Any\nauthentication_token_file = token\nssl_cert_file = node.crt\n\
             ssl_key_file = {}/node.key\nssl_ca_file = ca.crt\nssl_crl_file = ./ca.crl",
            folder.0.display()
        ))
        .unwrap();
    assert_eq!(security.authentication, Authentication::Any);
    let secrets: Vec<&str> = security.secrets.iter().map(|secret| secret.reveal()).collect();
    assert_eq!(secrets, ["the new secret 1", "the old secret 1"]);
    assert!(!security.trusts_loopback);
    let certificate = security.certificate.as_ref().unwrap();
    assert_eq!(security.authority.as_ref().unwrap().check(certificate.chain()), Ok(()));
    assert!(!format!("{security:?}").contains("secret 1"), "a debug message shows the secret");
}

#[test]
fn a_running_node_takes_no_files_that_refuse_its_own_certificate() {
    let folder = Folder::new("own-certificate");
    let (ca, other) = (authority::Authority::new(), authority::Authority::new());
    let refusal = |files: authority::Files, more: &str| {
        let [cert, key, ca] = [files.cert, files.key, ca.cert()].map(|it| it.display().to_string());
        let lines = format!("ssl_cert_file = {cert}\nssl_key_file = {key}\nssl_ca_file = {ca}\n");
        folder.load(&(lines + more)).expect("a node starts with them");
        let config = Config::load(&folder.0.join("pgraft.conf")).unwrap();
        config.next_security(&folder.0).err().map_or(String::new(), |error| error.to_string())
    };
    let list = |path: PathBuf| format!("ssl_crl_file = {}", path.display());
    let expire =
        |it: &mut rcgen::CertificateParams| it.not_after = rcgen::date_time_ymd(2021, 2, 3);
    assert_eq!(refusal(ca.issue(7, |_| {}), ""), "");
    assert_eq!(refusal(ca.issue(7, |_| {}), &list(ca.revoke(&[2]))), "");
    assert!(refusal(ca.issue(7, |_| {}), &list(ca.revoke(&[7]))).contains("is revoked"));
    assert_eq!(refusal(other.issue(7, |_| {}), "authentication = none"), "");
    assert!(refusal(other.issue(7, |_| {}), "").contains("is not signed by an authority"));
    assert!(refusal(other.issue(7, |_| {}), "authentication = any").contains("is not signed"));
    assert!(refusal(ca.issue(2, |_| {}), "").contains("does not have the DNS name node7"));
    assert!(refusal(ca.issue(7, expire), "").contains("expired on 2021-02-03"));
}

#[test]
fn a_file_that_cannot_be_used_is_an_error() {
    let folder = Folder::new("security-errors");
    for (text, mode, why) in [
        (&b"\n\n"[..], 0o600, "is empty"),
        (b"0123456789abcdef\ntoo short\n", 0o600, "has a line that is not 16 to 256 bytes long"),
        (&[b'x'; 257], 0o600, "has a line that is not 16 to 256 bytes long"),
        (&b"0123456789abcdef\n".repeat(5), 0o600, "has more than 4 lines"),
        (&[0xff; 20], 0o600, "is not UTF-8 text"),
    ] {
        folder.write("token", text, mode);
        let place = folder.0.display();
        let error = folder.error("authentication_token_file = token");
        assert_eq!(error, format!("file \"{place}/token\" {why}"));
    }
    folder.write("token", b"0123456789abcdef", 0o604);
    let open = folder.error("authentication_token_file = token");
    assert!(open.contains("other users may access file"), "{open}");
    assert!(folder.error("authentication_token_file = none").contains("No such file"));
}

#[test]
fn the_created_secret_is_used_if_none_is_configured() {
    let folder = Folder::new("security-created");
    let path = folder.0.join("data/pgraft.token");
    let (one, two) = (folder.load("").unwrap(), folder.load("authentication = any").unwrap());
    assert!(one.trusts_loopback && one.secrets.is_empty() && two.trusts_loopback);
    assert!(create_token_file(&path).unwrap());
    let text = fs::read_to_string(&path).unwrap();
    assert!(!create_token_file(&path).unwrap());
    assert_eq!(fs::read_to_string(&path).unwrap(), text);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let created = folder.load("").unwrap();
    assert!(created.trusts_loopback);
    assert_eq!(created.secrets[0].reveal(), text.trim());
    // As in a base backup of a data directory that the group can read.
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    assert_eq!(folder.load("").unwrap().secrets, created.secrets);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    let named = folder.load("authentication_token_file = data/pgraft.token").unwrap();
    assert!(!named.trusts_loopback && named.secrets == created.secrets);
    let other = folder.load("authentication_token = 0123456789abcdef").unwrap();
    assert!(!other.trusts_loopback && other.secrets.len() == 1);
    assert_ne!(other.secrets, created.secrets);
    // While other nodes of the cluster still use the created secret.
    for authentication in ["any", "none"] {
        let both = folder
            .load(&format!(
                "authentication = {authentication}\nauthentication_token = 0123456789abcdef"
            ))
            .unwrap();
        assert_eq!(both.secrets, [&other.secrets[..], &created.secrets].concat());
    }
    assert!(create_token_file(&folder.0.join("nowhere/token")).is_err());
}

#[test]
fn an_unauthenticated_port_and_a_readable_secret_give_warnings() {
    let folder = Folder::new("security-warnings");
    let warnings = |lines: &str, mode| {
        folder.write("pgraft.conf", format!("{REQUIRED}{lines}\n").as_bytes(), mode);
        Config::load(&folder.0.join("pgraft.conf")).unwrap().warnings()
    };
    assert_eq!(warnings("", 0o644), [""; 0]);
    assert_eq!(warnings("authentication_token = 0123456789abcdef", 0o640), [""; 0]);
    let open = warnings("authentication_token = 0123456789abcdef", 0o644);
    assert!(open.len() == 1 && open[0].contains("can read it") && !open[0].contains("012"));
    assert!(with("authentication = none").unwrap().warnings()[0].contains("connect to port 7400"));
}

#[test]
fn metrics_over_https_need_the_certificate() {
    let error = with("metrics_ssl = on\n").unwrap_err().to_string();
    assert!(error.contains("\"ssl_cert_file\" must be set if \"metrics_ssl\" is set"), "{error}");
    let files = "ssl_cert_file = node7.crt\nssl_key_file = /keys/node7.key\n";
    assert_eq!(with(files).unwrap().metrics_tls, None);
    let (cert, key) = ("/etc/node7.crt".into(), "/keys/node7.key".into());
    let config = with(&format!("{files}metrics_ssl = on\n")).unwrap();
    assert_eq!(config.metrics_tls, Some(ServerFiles { cert, key, ca: None }));
}
