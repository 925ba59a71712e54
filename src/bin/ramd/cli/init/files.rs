//! The files that `pgraftctl init` changes: what it will write, shown before it does so.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::net::ToSocketAddrs;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use pgraft::config::Config;
use pgraft::config_files::{File, Syntax, Tree};
use pgraft::postgresql_conf;
use pgraft::server::auto_conf;
use pgraft::storage::replace_file;

use super::access::{as_owner_of, check_directory, may_write};
use super::cluster::{Cluster, Member};
use super::secrets::Secrets;
use super::server::{Facts, Method, Server};
use super::{refused, systemd};
use crate::act::config_copy::{self, Edit, Source};
use crate::base::error::Error;
use crate::base::files::read;
pub use crate::base::secrets::{PASSFILE, ROLE, SECRET, TOKEN};
use crate::cli::Failure;

/// This file is written last. Its existence means that the server is configured.
pub const PGRAFT_CONF: &str = "/etc/pgraft/pgraft.conf";
pub const RAMD_CONF: &str = "/etc/pgraft/ramd.conf";
pub const RAFT_DATA: &str = "/var/lib/pgraft";

/// The settings that say where clients reach a server.
pub const ADDRESSES: [&str; 3] = ["listen_addresses", "port", "unix_socket_directories"];

const SETTINGS: &str = include_str!("../../../../../conf/postgresql.conf");
const LIBRARIES: &str = "shared_preload_libraries";
const HEADER: &str = "# Written by `pgraftctl init`";

/// What the files say about this node.
pub struct Node {
    pub id: u32,
    pub name: String,
    /// The host at which other nodes reach it.
    pub host: String,
    /// The PostgreSQL address of the member whose data ramd copies.
    pub copy_from: Option<String>,
    /// The address in pg_hba.conf.
    pub network: String,
    /// The cluster before this node joins it. A new one has no members.
    pub cluster: Cluster,
}

impl Node {
    /// The settings for which this server keeps a value of its own. A second site may have its own
    /// archive.
    pub fn kept_settings(&self) -> &'static [&'static str] {
        match self.cluster.members.is_empty() {
            true => &["archive_command", "archive_library", "restore_command"],
            false => &[],
        }
    }
}

/// A new file, or a new version of one.
pub struct Change {
    path: PathBuf,
    /// PostgreSQL's files may have any encoding.
    before: Option<Vec<u8>>,
    after: Vec<u8>,
    mode: u32,
    part: Part,
}

/// The new part of a file.
enum Part {
    All,
    Secret,
    /// Lines, and what happens to them.
    Lines(&'static str, String),
    /// The summary of what is copied from a member.
    Copied(String),
}

/// All changes except for pgraft.conf.
pub fn changes(
    node: &Node,
    secrets: &Secrets,
    server: &Server,
    facts: &Facts,
    method: Method,
) -> Result<Vec<Change>, Failure> {
    let mut changes = vec![
        Change::secret(SECRET, format!("{}\n", secrets.secret)),
        Change::secret(TOKEN, format!("{}\n", secrets.token)),
        Change::secret(PASSFILE, secrets.passfile()),
        Change::file("/etc/pgraft/pgraftctl.conf", format!("token_file = {TOKEN}\n"), 0o600),
        Change::file(RAMD_CONF, ramd_conf(node, server, facts), 0o600),
    ];
    if systemd::is_running() {
        let unit = systemd::drop_in(server, &node.cluster.tablespaces);
        let file = "/etc/systemd/system/ramd.service.d/pgraft.conf";
        changes.push(Change::file(file, format!("{HEADER}.\n{unit}"), 0o644));
    }
    let source = node.cluster.configuration.as_ref();
    // The lines of pgraft are added to the member's rules, but its settings apply to pgraft's, too.
    if let Some(source) = source {
        changes.extend(copied_rules(source, server, facts)?);
    }
    changes.extend(postgresql_changes(node, facts, &server.data, &changes)?);
    if let Some(source) = source {
        changes.extend(copied_settings(source, node, server, facts, &changes));
    }
    if method == Method::Copy {
        // The copy replaces them.
        changes.retain(|change| !change.path.starts_with(&server.data));
    }
    for at in 0..changes.len() {
        changes[at].before = read_after(&changes[..at], &changes[at].path)?;
    }
    // The administrator's own secrets stay.
    changes.retain(|change| !matches!((&change.part, &change.before), (Part::Secret, Some(_))));
    changes.retain(|change| change.before.as_ref() != Some(&change.after));
    Ok(changes)
}

/// The contents that a file has after these changes.
fn read_after(changes: &[Change], path: &Path) -> Result<Option<Vec<u8>>, Failure> {
    match changes.iter().rfind(|change| change.path == path) {
        Some(change) => Ok(Some(change.after.clone())),
        None => Ok(read(path)?),
    }
}

fn copied_rules(source: &Source, server: &Server, facts: &Facts) -> Result<Vec<Change>, Failure> {
    let ident = Path::new(facts.setting("ident_file"));
    let edits = config_copy::rules::edits(source, &facts.hba_file, ident);
    let edits = edits.map_err(|error| refused(&error, error.hint()))?;
    // The member chooses the names of included files, and must not get the rights of root here.
    let folders = [facts.hba_file.parent(), ident.parent()];
    for folder in edits.iter().filter_map(|edit| edit.path.parent()) {
        if !folders.contains(&Some(folder)) {
            let existing = folder.ancestors().find(|it| it.exists()).unwrap_or(folder);
            check_directory(existing, &server.owner)?;
        }
    }
    Ok(edits.into_iter().map(Change::copied).collect())
}

fn copied_settings(
    source: &Source,
    node: &Node,
    server: &Server,
    facts: &Facts,
    earlier: &[Change],
) -> Vec<Change> {
    let files = [facts.config_file.clone(), server.data.join(auto_conf::FILE)];
    let [own, altered] = files.map(|main| {
        let mut tree = Tree::read(main, Syntax::Settings);
        for Change { path, after, mode, .. } in earlier {
            if tree.would_read(path) {
                let mode = tree.files.get(path).map_or(*mode, |file| file.mode);
                tree.files.insert(path.clone(), File { contents: after.clone(), mode });
            }
        }
        tree
    });
    let edits = config_copy::settings::edits(source, &own, &altered, node.kept_settings());
    edits.into_iter().map(Change::copied).collect()
}

/// The changes of PostgreSQL's own configuration that pgraft needs.
fn postgresql_changes(
    node: &Node,
    facts: &Facts,
    data: &Path,
    earlier: &[Change],
) -> Result<Vec<Change>, Failure> {
    let mut changes = Vec::new();
    let config = read(&facts.config_file)?.unwrap_or_default();
    let folder = facts.config_file.parent().unwrap_or(Path::new("/"));
    let mut settings = settings(node, facts);
    let text = String::from_utf8_lossy(&config);
    // By default, these files are in the directory of `-D`, for which ramd has the data directory.
    for name in ["hba_file", "ident_file"] {
        let is_set = text.lines().any(|line| line.trim_start().starts_with(name));
        if !is_set && Path::new(facts.setting(name)).parent() != Some(data) {
            settings += &line(facts, name);
        }
    }
    if includes_conf_d(&text) {
        changes.push(Change::file(folder.join("conf.d/pgraft.conf"), settings, 0o644));
    } else if !text.contains(HEADER) {
        let after = [&config[..], b"\n", settings.as_bytes()].concat();
        changes.push(Change::lines(&facts.config_file, after, "Add at the end of", settings));
    }
    // A value of ALTER SYSTEM would override the libraries above, which include those in it.
    let altered = data.join(auto_conf::FILE);
    let text = read(&altered)?.unwrap_or_default();
    if auto_conf::get(&String::from_utf8_lossy(&text), LIBRARIES)
        .is_some_and(|it| !it.contains("pgraft"))
    {
        let after = auto_conf::changed(&text, &[(LIBRARIES.to_owned(), None)].into());
        changes.push(Change::lines(&altered, after, "Remove from", LIBRARIES.to_owned()));
    }
    let hba = read_after(earlier, &facts.hba_file)?.unwrap_or_default();
    let lines = hba_lines(&node.network);
    if !String::from_utf8_lossy(&hba).contains(&lines) {
        // The first line that matches a connection counts.
        let after = [lines.as_bytes(), b"\n", &hba].concat();
        changes.push(Change::lines(&facts.hba_file, after, "Add at the top of", lines));
    }
    // Debian starts the servers whose start.conf says `auto`.
    let start = folder.join("start.conf");
    if let Some(text) = read(&start)? {
        let lines = text.split_inclusive(|byte| *byte == b'\n');
        let manual =
            lines.map(|line| if line.trim_ascii() == b"auto" { b"manual\n" } else { line });
        let manual = manual.flatten().copied().collect();
        changes.push(Change::lines(&start, manual, "Replace the last line of", "manual".into()));
    }
    Ok(changes)
}

/// The new pgraft.conf. Fails if an option has an invalid value.
pub fn pgraft_conf(node: &Node) -> Result<Change, Failure> {
    let Node { id, name, host, cluster, .. } = node;
    let mut text = format!(
        "{HEADER}. docs/configuration.md describes all settings.\n\
         raft_node_id = {id}\n\
         node_name = {}\n\
         raft_cluster_id = {}\n\
         raft_advertise_address = {}\n\
         raft_data_dir = {RAFT_DATA}\n\
         authentication_token_file = {SECRET}\n\
         replication_conninfo = user={ROLE} passfile={PASSFILE}\n",
        value(name),
        value(&cluster.name),
        raft_address(host)
    );
    text += bind_line(host);
    // Without other members, the node forms a cluster.
    if !cluster.members.is_empty() {
        let members: Vec<String> = cluster.members.iter().map(Member::address).collect();
        text += &format!("raft_peer_addresses = {}\n", members.join(","));
    }
    match Config::parse(Path::new(PGRAFT_CONF), &text) {
        Ok(_) => Ok(Change::file(PGRAFT_CONF, text, 0o600)),
        Err(error) => Err(refused(&error, error.hint())),
    }
}

/// The address of a node's Raft port.
pub fn raft_address(host: &str) -> String {
    if host.contains(':') { format!("[{host}]:7400") } else { format!("{host}:7400") }
}

/// The line of pgraft.conf without which a node could not be reached at this host; may be empty.
pub fn bind_line(host: &str) -> &'static str {
    if needs_ipv6(host) { "raft_bind_address = ::\n" } else { "" }
}

/// Whether a host has only IPv6 addresses.
fn needs_ipv6(host: &str) -> bool {
    let addresses = (host, 0).to_socket_addrs();
    addresses.is_ok_and(|mut addresses| addresses.all(|address| address.is_ipv6()))
}

/// A value in pgraft.conf or ramd.conf, in quotes if it needs them.
pub fn value(text: &str) -> String {
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-:".contains(c)) {
        return text.to_owned();
    }
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        _ if c.is_control() => format!("\\u{:04x}", u32::from(c)),
        _ => c.to_string(),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

fn ramd_conf(node: &Node, server: &Server, facts: &Facts) -> String {
    let mut text = format!("{HEADER}. docs/ramd.md describes all settings.\n");
    let mut add = |key: &str, setting: &str| text += &format!("{key} = {}\n", value(setting));
    add("postgresql_bin_directory", &server.bin.display().to_string());
    add("postgresql_data_directory", &server.data.display().to_string());
    if !facts.config_file.starts_with(&server.data) {
        add("postgresql_config_file", &facts.config_file.display().to_string());
    }
    if let Some(log) = debian_log(&facts.config_file) {
        add("postgresql_log_file", &log.display().to_string());
    }
    add("postgresql_user", ROLE);
    add("pgraft_config_file", PGRAFT_CONF);
    add("http_bind_address", if needs_ipv6(&node.host) { "::" } else { "0.0.0.0" });
    add("http_token_file", TOKEN);
    if let Some(member) = &node.copy_from {
        add(if node.cluster.members.is_empty() { "follow" } else { "join" }, member);
    }
    text
}

/// The settings of conf/postgresql.conf, except for those that the administrator has chosen. A
/// server that joins gets the values of the member.
fn settings(node: &Node, facts: &Facts) -> String {
    let mut text = format!("{HEADER}.\npgraft.config_file = '{PGRAFT_CONF}'\n");
    for recommended in ["listen_addresses = '*'"].into_iter().chain(SETTINGS.lines().skip(1)) {
        let name = recommended.split(' ').next().unwrap_or_default();
        let source = node.cluster.configuration.as_ref().filter(|_| !ADDRESSES.contains(&name));
        if let Some(source) = source {
            text.extend(source.settings.value(name).map(|it| postgresql_conf::line(name, &it)));
        } else if name == LIBRARIES {
            let others = facts.libraries.split(',').map(str::trim);
            let others = others.filter(|library| !library.is_empty() && *library != "pgraft");
            let all: Vec<&str> = others.chain(["pgraft"]).collect();
            text += &format!("{LIBRARIES} = '{}'\n", all.join(", "));
        } else if !keeps(facts, name) {
            text += &format!("{recommended}\n");
        }
    }
    // ramd starts the server without its present command line and environment.
    for name in facts.options.iter().filter(|name| ADDRESSES.contains(&name.as_str())) {
        text += &line(facts, name);
    }
    text
}

/// A line of postgresql.conf with the present value of a setting.
fn line(facts: &Facts, name: &str) -> String {
    postgresql_conf::line(name, facts.setting(name))
}

/// Whether the administrator's value of a setting stays in force.
pub fn keeps(facts: &Facts, name: &str) -> bool {
    name != LIBRARIES && facts.chosen.iter().any(|own| own == name)
}

/// Whether a file in `conf.d` can set the libraries: the directory is included after their line.
fn includes_conf_d(config: &str) -> bool {
    let lines = config.lines().rev().map(str::trim_start);
    let mut last = lines.take_while(|line| !line.starts_with(LIBRARIES));
    last.any(|line| line.starts_with("include_dir") && line.contains("conf.d"))
}

fn hba_lines(network: &str) -> String {
    format!(
        "{HEADER}, for ramd and the standbys.\n\
         local  all              {ROLE}  scram-sha-256\n\
         host   all,replication  {ROLE}  {network}  scram-sha-256\n"
    )
}

/// The log file of a server that Debian's `pg_createcluster` has made. logrotate knows it.
fn debian_log(config_file: &Path) -> Option<PathBuf> {
    let folder = config_file.parent()?;
    let cluster = folder.strip_prefix("/etc/postgresql").ok()?.to_str()?.replace('/', "-");
    let log = PathBuf::from(format!("/var/log/postgresql/postgresql-{cluster}.log"));
    log.exists().then_some(log)
}

impl Change {
    fn file(path: impl Into<PathBuf>, after: String, mode: u32) -> Change {
        Change { path: path.into(), before: None, after: after.into(), mode, part: Part::All }
    }

    fn secret(path: &str, after: String) -> Change {
        Change { part: Part::Secret, ..Change::file(path, after, 0o600) }
    }

    fn lines(path: &Path, after: Vec<u8>, action: &'static str, lines: String) -> Change {
        Change {
            after,
            part: Part::Lines(action, lines),
            ..Change::file(path, String::new(), 0o600)
        }
    }

    fn copied(Edit { path, file, summary }: Edit) -> Change {
        Change {
            path,
            before: None,
            after: file.contents,
            mode: file.mode,
            part: Part::Copied(summary),
        }
    }

    pub fn show(&self) -> String {
        let (path, all) = (self.path.display(), String::from_utf8_lossy(&self.after));
        let (action, lines) = match (&self.part, &self.before) {
            (Part::Secret, _) => return format!("Create {path} with a secret\n"),
            (Part::Lines(action, lines), _) => (*action, lines.as_str()),
            (Part::Copied(summary), None) => ("Create", summary.as_str()),
            (Part::Copied(summary), Some(_)) => ("Change", summary.as_str()),
            (Part::All, None) => ("Create", &*all),
            (Part::All, Some(_)) => ("Replace", &*all),
        };
        let lines: String = lines.lines().map(|line| format!("    {line}\n")).collect();
        format!("\n{action} {path}:\n{lines}")
    }

    /// Fails if the file could not be written.
    pub fn check(&self) -> Result<(), Failure> {
        let result = match self.path.parent().filter(|folder| folder.exists()) {
            Some(folder) => as_owner_of(folder, || {
                may_write(&self.path).or_else(|error| {
                    if self.is_replaceable() { may_write(folder) } else { Err(error) }
                })
            }),
            None => may_write(&self.path),
        };
        result.map_err(|error| {
            let message = format!("cannot write \"{}\": {error}", self.path.display());
            refused(message, "The owner of its directory must be allowed to write it.")
        })
    }

    /// Whether a new file may take the place of one that cannot be written, such as one that
    /// `sudo tee` has made in `conf.d`. `pgraftctl config copy` does the same.
    fn is_replaceable(&self) -> bool {
        matches!(self.part, Part::Copied(_)) && !self.path.is_symlink()
    }

    pub fn apply(&self) -> Result<(), Failure> {
        Ok(self.write(&self.after).map_err(Error::file("write", &self.path))?)
    }

    /// Writes a text to the file, as the owner of its directory.
    fn write(&self, text: &[u8]) -> io::Result<()> {
        let folder = self.path.parent().unwrap_or(Path::new("/"));
        as_owner_of(folder.ancestors().find(|it| it.exists()).unwrap_or(folder), || {
            fs::create_dir_all(folder)?;
            if self.is_replaceable() && may_write(&self.path).is_err() {
                return replace_file(&self.path, text, self.mode).map_err(io::Error::other);
            }
            let mut options = OpenOptions::new();
            options.write(true).create(true).truncate(true).mode(self.mode);
            let mut file = options.open(&self.path)?;
            // A copied secret must not get more readers.
            if matches!(self.part, Part::Copied(_))
                && file.metadata()?.permissions().mode() & 0o777 != self.mode
            {
                file.set_permissions(fs::Permissions::from_mode(self.mode))?;
            }
            file.write_all(text)?;
            file.sync_all()
        })
    }

    fn undo(&self) -> io::Result<()> {
        match &self.before {
            Some(text) => self.write(text),
            None if self.path.exists() => fs::remove_file(&self.path),
            None => Ok(()),
        }
    }
}

/// The directories that belong to the user of the PostgreSQL server.
pub fn directories(cluster: &Cluster) -> impl Iterator<Item = PathBuf> {
    ["/etc/pgraft", RAFT_DATA].map(PathBuf::from).into_iter().chain(cluster.tablespaces.clone())
}

pub fn missing_directories(node: &Node) -> Vec<PathBuf> {
    directories(&node.cluster).filter(|directory| !directory.exists()).collect()
}

/// Makes all changes, or none.
pub fn write(changes: &[Change]) -> Result<(), Failure> {
    for (at, change) in changes.iter().enumerate() {
        change.apply().map_err(|failure| undo(&changes[..=at], failure))?;
    }
    Ok(())
}

/// Restores the files because of `failure`, which is returned with the result.
pub fn undo(changes: &[Change], failure: Failure) -> Failure {
    let undo = |change: &Change| {
        let error = change.undo().err()?;
        Some(format!("could not restore \"{}\": {error}. ", change.path.display()))
    };
    let errors: String = changes.iter().rev().filter_map(undo).collect();
    let result = if errors.is_empty() { "All files are as they were." } else { &errors };
    failure.and(result)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::settings::Settings;
    use crate::observe::server::parse_pid_file;
    use nix::unistd::{Uid, User};

    fn node() -> Node {
        let members =
            vec![Member { id: 1, host: "db1".into(), port: 7400, voter: true, name: None }];
        Node {
            id: 2,
            name: "db2".into(),
            host: "10.0.0.2".into(),
            copy_from: Some("db1:5432".into()),
            network: "samenet".into(),
            cluster: Cluster { name: "shop".into(), members, ..Cluster::default() },
        }
    }

    #[test]
    fn pgraft_and_ramd_accept_their_files() {
        let parse = |node: &Node| {
            let text = String::from_utf8(pgraft_conf(node).unwrap().after).unwrap();
            Config::parse(Path::new(PGRAFT_CONF), &text).unwrap()
        };
        let config = parse(&node());
        assert_eq!((config.node_id.get(), config.node_name.as_str()), (2, "db2"));
        assert_eq!(config.security.token_file, Some(SECRET.into()));
        assert_eq!(config.peer_addresses.len(), 1);
        let new = |name: &str| Cluster { name: name.into(), ..Cluster::default() };
        let first = parse(&Node { host: "::1".into(), cluster: new("shop"), ..node() });
        assert!(first.peer_addresses.is_empty(), "the first node forms a cluster of its own");
        assert_eq!((config.bind_address.as_str(), first.bind_address.as_str()), ("0.0.0.0", "::"));
        let name = r#"#it's"a\b""#;
        assert_eq!(parse(&Node { cluster: new(name), ..node() }).cluster_id, name);
        assert!(pgraft_conf(&Node { cluster: new("my shop"), ..node() }).is_err());
        let server = Server {
            postmaster: parse_pid_file("1\n").unwrap(),
            data: "/data/Ann's #1".into(),
            bin: "/usr/lib/postgresql/18/bin".into(),
            owner: User::from_uid(Uid::current()).unwrap().unwrap(),
        };
        let facts = Facts { config_file: "/etc/p/postgresql.conf".into(), ..Facts::default() };
        let settings = Settings::for_tests(&ramd_conf(&node(), &server, &facts));
        assert_eq!(settings.data, server.data);
        assert_eq!(settings.config_file, Some(facts.config_file));
        assert_eq!(settings.join.as_ref().unwrap().to_string(), "db1:5432");
        let connection = settings.own(pgraft::conninfo::Conninfo::default());
        assert_eq!(connection.get("user"), Some(ROLE));
    }

    #[test]
    fn settings_of_the_administrator_stay() {
        let own = [("max_worker_processes", "8"), ("max_connections", "200")];
        let facts = Facts {
            libraries: "pg_stat_statements, pgraft".to_owned(),
            settings: own.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            chosen: vec!["wal_keep_size".to_owned(), "max_connections".to_owned()],
            ..Facts::default()
        };
        let text = settings(&node(), &facts);
        assert!(text.contains("shared_preload_libraries = 'pg_stat_statements, pgraft'\n"));
        assert!(text.contains("listen_addresses = '*'\n") && text.contains("wal_log_hints = on"));
        assert!(text.contains("max_worker_processes = 16") && !text.contains("wal_keep_size"));
        let contents = "max_worker_processes = 20\nshared_preload_libraries = 'a,pgraft'".into();
        let files = [("f".into(), File { contents, mode: 0 })].into();
        let source = Source { settings: Tree { main: "f".into(), files }, ..Source::default() };
        let cluster = Cluster { configuration: Some(source), ..Cluster::default() };
        let text = settings(&Node { cluster, ..node() }, &facts);
        assert!(text.contains("max_worker_processes = '20'\n") && text.contains("= 'a,pgraft'\n"));
        assert!(text.contains("listen_addresses = '*'\n") && !text.contains("wal_log_hints"));
    }

    #[test]
    fn conf_d_is_not_used_if_a_later_line_overrides_its_libraries() {
        let (include, libraries) = ("include_dir = 'conf.d'\n", "shared_preload_libraries = a\n");
        assert!(includes_conf_d(&format!("{libraries}{include}#{libraries}")));
        assert!(!includes_conf_d(&format!("{include}{libraries}")));
    }

    #[test]
    fn all_files_are_written_or_none() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::write(path("old"), "1\n").unwrap();
        let old =
            Change { before: Some("1\n".into()), ..Change::file(path("old"), "2\n".into(), 0) };
        let new = || Change::file(path("new"), "3\n".into(), 0o600);
        let impossible = Change::file(path("old/file"), "4\n".into(), 0o600);
        let failure = write(&[old, new(), impossible]).unwrap_err();
        assert!(failure.message.ends_with("All files are as they were."), "{}", failure.message);
        assert_eq!(fs::read_to_string(path("old")).unwrap(), "1\n");
        assert!(!path("new").exists());
        write(&[new()]).unwrap();
        assert_eq!(fs::read_to_string(path("new")).unwrap(), "3\n");
    }
}
