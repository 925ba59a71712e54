//! `pgraftctl.conf`: where the cluster is, so that commands need no options.

use std::path::{Path, PathBuf};

use pgraft::cluster::Address;
use pgraft::config::{ConfigError, Keys};

use super::{Connection, Exit, Failure};
use crate::base::key::Key;
use crate::base::settings::Settings;
use crate::base::state_file::StateFile;

const KEYS: [&str; 6] =
    ["url", "token_file", "ca_file", "cert_file", "key_file", "ramd_config_file"];
pub const RAMD_CONF: &str = "/etc/pgraft/ramd.conf";
const DEFAULT_URL: &str = "http://127.0.0.1:8008";

/// Adds what neither the options nor the environment say.
pub fn complete(connection: &Connection) -> Result<Connection, Failure> {
    with_ramd_conf(connection).map(|(connection, _)| connection)
}

/// The same, and the path of this machine's `ramd.conf`.
pub fn with_ramd_conf(connection: &Connection) -> Result<(Connection, PathBuf), Failure> {
    let (mut connection, mut ramd_conf) = (connection.clone(), None);
    if let Some(file) = file() {
        let hint = format!("The keys are {}.", KEYS.join(", "));
        let invalid = |error: ConfigError| Failure::new(Exit::Usage, error.to_string()).hint(hint);
        (connection, ramd_conf) = load(&file, &connection).map_err(invalid)?;
    }
    let ramd_conf = ramd_conf.unwrap_or_else(|| RAMD_CONF.into());
    if connection.url.is_empty() {
        connection.url = known_urls(&ramd_conf).unwrap_or_else(|| vec![DEFAULT_URL.to_owned()]);
    }
    Ok((connection, ramd_conf))
}

/// The APIs of the nodes that the ramd of this machine knows, also if it is down. Its own comes
/// first. `None`: this user cannot read its files, or its API is disabled.
fn known_urls(ramd_conf: &Path) -> Option<Vec<String>> {
    let settings = Settings::load(ramd_conf).ok()?;
    let members = StateFile::open(&settings.state).ok()?.get().members;
    let members = members.iter().filter_map(|member| Address::parse(&member.pg_address).ok());
    let members: Vec<Address> = members.collect();
    let own = settings.own_url()?;
    let mut urls = settings.cluster_urls(members.iter().map(Address::host));
    urls.retain(|url| *url != own);
    urls.insert(0, own);
    Some(urls)
}

fn file() -> Option<PathBuf> {
    if let Some(file) = std::env::var_os("PGRAFT_CONTEXT") {
        return Some(file.into());
    }
    let home = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(Path::new(&std::env::var_os("HOME")?).join(".config")));
    let own = home.map(|home| home.join("pgraft/pgraftctl.conf"));
    own.into_iter().chain([PathBuf::from("/etc/pgraft/pgraftctl.conf")]).find(|file| file.exists())
}

/// The connection with the values of the file that it lacks, and `ramd_config_file`.
pub fn load(path: &Path, given: &Connection) -> Result<(Connection, Option<PathBuf>), ConfigError> {
    Keys::load(path, &KEYS, &[], |keys| {
        let file = |name| Key { keys, name }.path();
        let urls = keys.word("url", "URLs, separated by commas")?.unwrap_or_default();
        let urls = urls.split(',').map(str::trim).filter(|url| !url.is_empty()).map(str::to_owned);
        let mut own = given.clone();
        own.url.extend(urls.filter(|_| given.url.is_empty()));
        own.token_file = own.token_file.or(file("token_file")?);
        own.ca_file = own.ca_file.or(file("ca_file")?);
        own.cert_file = own.cert_file.or(file("cert_file")?);
        own.key_file = own.key_file.or(file("key_file")?);
        Ok((own, file("ramd_config_file")?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::state::KnownMember;

    #[test]
    fn the_file_has_urls_and_paths() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "url = http://db1:8008, http://db2:8008\ntoken_file = /t\n")
            .unwrap();
        let load = |url: Option<&str>| load(file.path(), &Connection::to(url.map(str::to_owned)));
        assert_eq!(load(Some("db3")).unwrap().0.url, ["db3"]);
        let (context, _) = load(None).unwrap();
        assert_eq!(context.url, ["http://db1:8008", "http://db2:8008"]);
        assert_eq!(context.token_file, Some("/t".into()));
        std::fs::write(file.path(), "urls = x\n").unwrap();
        assert!(load(None).is_err());
    }

    #[test]
    fn the_nodes_are_those_that_the_local_ramd_knows() {
        let dir = tempfile::tempdir().unwrap();
        let conf = dir.path().join("ramd.conf");
        let urls = |more: &str| {
            let data = dir.path().join("data");
            let text = format!("postgresql_data_directory = {}\n{more}\n", data.display());
            std::fs::write(&conf, text).unwrap();
            known_urls(&conf)
        };
        let local = "http://127.0.0.1:8008";
        assert_eq!(urls("").unwrap(), [local], "before ramd has run");
        let state = dir.path().join("data.ramd");
        std::fs::create_dir(&state).unwrap();
        let members = ["db1:5432", "db2:5433"].map(|address| KnownMember {
            pg_address: address.to_owned(),
            ..KnownMember::default()
        });
        let file = StateFile::open(&state).unwrap();
        file.update(|state| state.members = members.into()).unwrap();
        assert_eq!(urls("").unwrap(), [local, "http://db1:8008", "http://db2:8008"]);
        let urls = urls("http_cluster_urls = http://db1:8008, http://127.0.0.1:8008");
        assert_eq!(urls.unwrap(), [local, "http://db1:8008"]);
        assert_eq!(known_urls(Path::new("/nonexistent")), None);
    }
}
