//! The cluster that this server joins, as one of its members describes it.

use std::path::PathBuf;

use pgraft::conninfo::Conninfo;
use pgraft::protection::Protection;
use pgraft::sys::libpq::{Connection, QueryError};
use serde::Deserialize;

use super::join_string::JoinString;
use super::server::{json, open, with};
use super::{refused, sql_failure};
use crate::act::config_copy::{NEEDS_UPDATE, Source};
use crate::act::tablespaces::chosen_by_user;
use crate::base::error::UNDEFINED_FUNCTION;
use crate::base::secrets::ROLE;
use crate::cli::Failure;
pub use crate::model::join::Member;

#[derive(Clone, Debug, Default, Deserialize)]
pub struct Cluster {
    pub name: String,
    pub system_identifier: i64,
    /// PostgreSQL's major version.
    pub version: u32,
    pub members: Vec<Member>,
    /// An id that no present or former member has had; 0 if the extension is older than pgraft 1.3.
    #[serde(skip)]
    pub unused_id: u32,
    /// The configuration of the member, for a server that joins.
    #[serde(skip)]
    pub configuration: Option<Source>,
    pub tablespaces: Vec<PathBuf>,
    /// Whether a copy of the data directory contains `postgresql.conf`.
    pub has_config_in_data: bool,
    pub synchronized_standby_slots: String,
    /// Whether the log has `synchronous_mode = quorum`, which overrides the names of standbys.
    pub is_quorum: bool,
}

const SQL: &str = "\
    SELECT row_to_json(cluster) FROM (SELECT \
      (SELECT cluster_id FROM pgraft_status()) AS name, \
      (SELECT system_identifier FROM pg_control_system()), \
      current_setting('server_version_num')::int / 10000 AS version, \
      (SELECT json_agg(json_build_object('id', node_id, 'host', address, 'port', port, \
        'name', name, 'voter', voter)) FROM pgraft_get_nodes()) AS members, \
      starts_with(current_setting('config_file'), current_setting('data_directory') || '/') \
        AS has_config_in_data, \
      current_setting('synchronized_standby_slots') AS synchronized_standby_slots, \
      EXISTS (SELECT FROM pgraft_get_config() \
        WHERE (name, lower(value)) = ('synchronous_mode', 'quorum')) AS is_quorum, \
      (SELECT coalesce(json_agg(path) FILTER (WHERE path LIKE '/%'), '[]') \
        FROM (SELECT pg_tablespace_location(oid) AS path FROM pg_tablespace) t) AS tablespaces \
    ) cluster";
/// The number of the new node, or its address, belongs to another one (duplicate_object).
const TAKEN: &str = "42710";
const INVALID_PASSWORD: &str = "28P01";
const ATTEMPTS_MAX: u32 = 20;

impl Cluster {
    pub fn read(member: &mut Connection) -> Result<Cluster, Failure> {
        let read = json::<Cluster>(member, SQL);
        let mut cluster = read.map_err(|error| sql_failure("could not read the members", error))?;
        cluster.unused_id = match json(member, "SELECT pgraft_next_node_id()") {
            Err(error) if error.sqlstate == UNDEFINED_FUNCTION => 0,
            read => read.map_err(|error| sql_failure("could not choose a node id", error))?,
        };
        for location in &mut cluster.tablespaces {
            *location = chosen_by_user(location).to_owned();
        }
        Ok(cluster)
    }

    /// The same with the configuration of the member.
    pub fn read_with_configuration(member: &mut Connection) -> Result<Cluster, Failure> {
        let cluster = Cluster::read(member)?;
        let rows = member.query(Source::SQL).map_err(|mut error| {
            if error.sqlstate == UNDEFINED_FUNCTION {
                error.hint = NEEDS_UPDATE.to_owned();
            }
            sql_failure("could not read the configuration of the cluster", error)
        })?;
        Ok(Cluster { configuration: Some(Source::from_rows(rows)?), ..cluster })
    }

    pub fn member_at(&self, address: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.address() == address)
    }

    /// Fails if a member at another address has this name, by which commands find a node.
    pub fn check_name(&self, name: &str, address: &str) -> Result<(), Failure> {
        let has_name = |m: &&Member| m.name.as_deref() == Some(name) && m.address() != address;
        self.members.iter().find(has_name).map_or(Ok(()), |member| {
            Err(refused(
                format!("node {} of the cluster has the name \"{name}\" already", member.id),
                "Choose another one with --name. If this machine replaces that node, first remove \
                 the node with `pgraftctl remove`.",
            ))
        })
    }

    /// The number for the node at this address.
    pub fn next_id(&self, address: &str) -> Result<u32, Failure> {
        match self.member_at(address) {
            Some(member) if member.voter => Err(refused(
                format!("node {} of the cluster has the address {address} already", member.id),
                format!(
                    "If this server replaces it, first run `pgraftctl remove {}` on a member.",
                    member.id
                ),
            )),
            // An earlier attempt has added it.
            Some(member) => Ok(member.id),
            None => {
                let after_members = self.members.iter().map(|member| member.id + 1);
                Ok(after_members.fold(self.unused_id.max(1), u32::max))
            }
        }
    }
}

/// Connects to the member in the join string.
pub fn connect(join: &JoinString) -> Result<Connection, Failure> {
    connect_to(join, "postgres")
}

pub fn connect_to(join: &JoinString, database: &str) -> Result<Connection, Failure> {
    let (host, port) = (join.member.host(), join.member.port().to_string());
    let server = [("host", host), ("port", &port), ("dbname", database)];
    let login = [("user", ROLE), ("password", &join.secrets.password)];
    let conninfo = server.into_iter().chain(login).fold(Conninfo::default(), with);
    open(&Protection::default().apply(conninfo).to_string()).map_err(|error| {
        let hint = match error.sqlstate.as_str() {
            INVALID_PASSWORD => "The password file of that member has a wrong password.",
            _ => {
                "Check that this machine reaches the address. If the servers are in different \
                 networks, pg_hba.conf on each member needs a line for the role pgraft."
            }
        };
        let message = format!("could not connect to {}: {}", join.member, error.message);
        refused(message, hint)
    })
}

/// Adds the node to the cluster before it has any data. This reserves its number, because several
/// servers may join at the same time, and the WAL that it will need.
pub fn add_node(member: &mut Connection, address: &str) -> Result<u32, Failure> {
    let (mut attempts, mut least) = (0, 0);
    loop {
        // A standby learns of new members a moment later than the primary.
        let id = Cluster::read(member)?.next_id(address)?.max(least);
        match member.query(&format!("SELECT pgraft_add_node('{address}', {id})")) {
            Ok(_) => return Ok(id),
            Err(QueryError { sqlstate, .. }) if sqlstate == TAKEN && attempts < ATTEMPTS_MAX => {
                (attempts, least) = (attempts + 1, id + 1);
            }
            Err(error) => return Err(sql_failure("could not add this server", error)),
        }
    }
}

/// Removes a node that has not joined because of `failure`, which is returned with the result.
pub fn undo_add_node(join: &JoinString, id: u32, failure: Failure) -> Failure {
    let sql = format!("SELECT pgraft_remove_node({id})");
    match connect(join).is_ok_and(|mut member| member.query(&sql).is_ok()) {
        true => failure,
        false => failure.and(&format!("The cluster still has node {id}. Remove it.")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_node_gets_the_next_number_and_keeps_it_in_another_attempt() {
        let member =
            |id, host: &str, voter| Member { id, host: host.into(), port: 7400, voter, name: None };
        let members = vec![member(1, "db1", true), member(4, "db4", false)];
        let cluster = Cluster { members, ..Cluster::default() };
        assert_eq!(cluster.next_id("db2:7400").unwrap(), 5);
        assert_eq!(cluster.next_id("db4:7400").unwrap(), 4);
        assert_eq!(Cluster { unused_id: 7, ..cluster.clone() }.next_id("db2:7400").unwrap(), 7);
        assert_eq!(Cluster::default().next_id("db1:7400").unwrap(), 1);
        let taken = cluster.next_id("db1:7400").unwrap_err().hint;
        assert!(taken.contains("pgraftctl remove 1"), "{taken}");
    }
}
