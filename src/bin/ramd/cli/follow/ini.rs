//! PgBouncer's configuration files. Lines that are not changed keep their bytes.

use std::fs;
use std::path::Path;

use crate::base::error::{Error, Result};
use crate::model::watch::{Followed, Server, Watch};

/// The end of the name of a database that leads to the standbys.
pub const OF_STANDBYS: &str = "_ro";
/// The comment that describes the site whose servers the file has.
const CLUSTER: &str = "; cluster: ";
/// As in PgBouncer.
const INCLUDES_MAX: usize = 10;

/// A line with a key and a value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub section: String,
    pub key: String,
    pub value: String,
}

/// Each line with its end, and its entry if it has one. `%include` is a key, too.
pub fn lines(bytes: &[u8]) -> impl Iterator<Item = (&[u8], Option<Entry>)> {
    let mut section = String::new();
    bytes.split_inclusive(|byte| *byte == b'\n').map(move |line| {
        let text = String::from_utf8_lossy(line);
        let text = text.trim_start_matches('\u{feff}').trim();
        let pair = if let Some((name, _)) = text.strip_prefix('[').and_then(|it| it.split_once(']'))
        {
            name.clone_into(&mut section);
            None
        } else if let Some(file) = text.strip_prefix("%include") {
            Some(("%include", file))
        } else {
            text.split_once('=').filter(|_| !text.starts_with([';', '#']))
        };
        let entry = |(key, value): (&str, &str)| {
            let key = key.trim();
            let quoted = key.strip_prefix('\'').and_then(|it| it.strip_suffix('\''));
            let key = quoted.map_or(key.to_owned(), |it| it.replace("''", "'"));
            Entry { section: section.clone(), key, value: value.trim().to_owned() }
        };
        (line, pair.map(entry))
    })
}

/// The entries of a file and of those that it includes, in their order.
pub fn entries(path: &Path) -> Result<Vec<Entry>> {
    fn add(path: &Path, depth: usize, all: &mut Vec<Entry>) -> Result<()> {
        let bytes = fs::read(path).map_err(Error::file("read", path))?;
        for (_, entry) in lines(&bytes) {
            let inherited = all.last().map(|last| last.section.clone()).unwrap_or_default();
            match entry {
                Some(entry) if entry.key == "%include" && depth < INCLUDES_MAX => {
                    let file = path.with_file_name("").join(&entry.value);
                    all.push(entry);
                    add(&file, depth + 1, all)?;
                }
                Some(entry) if entry.section.is_empty() => {
                    all.push(Entry { section: inherited, ..entry })
                }
                entry => all.extend(entry),
            }
        }
        Ok(())
    }
    let mut all = Vec::new();
    add(path, 0, &mut all).map(|()| all)
}

/// The value that counts.
pub fn value<'a>(entries: &'a [Entry], section: &str, key: &str) -> Option<&'a str> {
    entries.iter().rfind(|it| it.section == section && it.key == key).map(|it| it.value.as_str())
}

/// The parameters of a database, each with its name and its text as it is written.
pub fn parameters(value: &str) -> Vec<(&str, &str)> {
    let (mut all, mut rest) = (Vec::new(), value.trim_ascii());
    while let Some((name, after)) = rest.split_once('=') {
        let (after, mut is_quoted) = (after.trim_start(), false);
        let end = after.find(|c: char| {
            is_quoted ^= c == '\'';
            c.is_ascii_whitespace() && !is_quoted
        });
        let (text, next) = rest.split_at(rest.len() - after.len() + end.unwrap_or(after.len()));
        all.push((name.trim(), text));
        rest = next.trim_start();
    }
    all
}

/// A database of PgBouncer, and where it leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    pub name: String,
    /// Several hosts are separated by commas.
    pub host: String,
    pub port: u16,
}

impl Route {
    /// PgBouncer has only one port for all hosts of a database.
    fn of(name: &str, primary: &Server, standbys: &[Server]) -> Route {
        let servers = match standbys {
            [_, ..] if name.ends_with(OF_STANDBYS) => standbys,
            _ => std::slice::from_ref(primary),
        };
        let port = servers[0].port;
        let hosts = servers.iter().filter(|it| it.port == port).map(|it| it.host.as_str());
        Route { name: name.to_owned(), host: Vec::from_iter(hosts).join(","), port }
    }
}

/// The name of the database that this entry defines. A reload does not redirect the fallback `*`.
pub fn database(entry: &Entry) -> Option<&str> {
    (entry.section == "databases" && !["*", "%include"].contains(&entry.key.as_str()))
        .then_some(&entry.key)
}

/// The databases in the follower's file that lead to the primary.
pub fn writable(bytes: &[u8]) -> Vec<String> {
    let names = lines(bytes).filter_map(|(_, entry)| Some(database(&entry?)?.to_owned()));
    names.filter(|name| !name.ends_with(OF_STANDBYS)).collect()
}

pub fn cluster_line(watch: &Watch) -> String {
    format!("{CLUSTER}{}\n", serde_json::to_string(&Followed::of(watch)).unwrap_or_default())
}

pub fn cluster(bytes: &[u8]) -> Option<Followed> {
    let json = lines(bytes).find_map(|(line, _)| line.strip_prefix(CLUSTER.as_bytes()))?;
    serde_json::from_slice(json).ok()
}

/// The file with the servers of `watch` for all databases. `None`: it has no valid primary.
pub fn redirect(bytes: &[u8], watch: &Watch) -> Option<(Vec<u8>, Vec<Route>)> {
    // The names come from the network.
    let is_host =
        |it: &&Server| it.host.chars().all(|c| c.is_ascii_alphanumeric() || ".:-_%".contains(c));
    let primary = watch.primary.as_ref().filter(is_host)?;
    let standbys = Vec::from_iter(watch.standbys.iter().filter(is_host).cloned());
    let (mut new, mut routes) = (Vec::new(), Vec::new());
    for (line, entry) in lines(bytes) {
        if let Some(name) = entry.as_ref().and_then(database) {
            // One character for each byte keeps any encoding.
            let text = String::from_iter(line.iter().map(|byte| char::from(*byte)));
            let (key, value) = text.split_once('=')?;
            let route = Route::of(name, primary, &standbys);
            let others =
                parameters(value).into_iter().filter(|(name, _)| !["host", "port"].contains(name));
            let others = String::from_iter(others.flat_map(|(_, text)| [" ", text]));
            let text = format!("{key}= host={} port={}{others}\n", route.host, route.port);
            new.extend(text.chars().map(|c| c as u8));
            routes.push(route);
        } else if line.starts_with(CLUSTER.as_bytes()) {
            new.extend(cluster_line(watch).bytes());
        } else {
            new.extend(line);
        }
    }
    Some((new, routes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watch(standbys: &[(&str, u16)]) -> Watch {
        let server =
            |&(host, port): &(&str, u16)| Server { host: host.into(), port, ..Server::default() };
        let (primary, standbys) =
            (Some(server(&("db2", 5432))), standbys.iter().map(server).collect());
        Watch { primary, standbys, cluster: "west".into(), ..Watch::default() }
    }

    #[test]
    fn only_hosts_and_ports_change() {
        let old = b"; cluster: east\n# caf\xe9 = 1\r\n[databases]\r\n\
            app = pool_size=9 host = db1 connect_query='SET a = ''host=\xe9\xa0 x''' port=1\r\n\
            * = host=db1\n'my app_ro' =\n[users]\nbob = pool_mode=session";
        let new = b"; cluster: {\"name\":\"west\",\"lineage\":0,\"recovered_unix_ms\":0,\
            \"generation\":0,\"servers\":[]}\n\
            # caf\xe9 = 1\r\n[databases]\r\n\
            app = host=db2 port=5432 pool_size=9 connect_query='SET a = ''host=\xe9\xa0 x'''\n\
            * = host=db1\n'my app_ro' = host=db1,::1 port=7\n[users]\nbob = pool_mode=session";
        let watch = watch(&[("db1", 7), ("db3", 8), ("::1", 7), ("a\nb", 7)]);
        let (changed, routes) = redirect(old, &watch).unwrap();
        assert_eq!(changed.escape_ascii().to_string(), new.escape_ascii().to_string());
        assert_eq!(Vec::from_iter(routes.iter().map(|it| &it.name)), ["app", "my app_ro"]);
        assert_eq!(redirect(new, &watch).unwrap().0, new);
        assert_eq!(cluster(new).unwrap(), Followed::of(&watch));
    }

    #[test]
    fn reads_go_to_the_primary_if_there_is_no_standby() {
        let (_, routes) = redirect(b"[databases]\napp_ro = host=db1", &watch(&[])).unwrap();
        assert_eq!(routes[0].host, "db2");
    }

    #[test]
    fn an_included_file_continues_the_section() {
        let dir = tempfile::tempdir().unwrap();
        let (main, other) = (dir.path().join("a.ini"), dir.path().join("b.ini"));
        fs::write(&main, "\u{feff}[pgbouncer]\nlisten_port = 1\n%include b.ini\n").unwrap();
        fs::write(other, "listen_port=2\n;listen_port = 3").unwrap();
        assert_eq!(value(&entries(&main).unwrap(), "pgbouncer", "listen_port"), Some("2"));
        fs::write(&main, "%include a.ini").unwrap();
        assert!(entries(&main).is_ok());
    }
}
