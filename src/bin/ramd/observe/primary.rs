//! Finds the primary by asking the members. A server is the primary only if its own pgraft says so
//! and lets it accept writes, which needs the decision of the Raft log. So ramd finds the primary
//! also while this node's status page is unknown.
//!
//! In a standby site, its leader takes the place of the primary, and for the leader itself the
//! primary of the other site does.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use pgraft::cluster::{Address, WalPosition};
use pgraft::lsn::Lsn;
use pgraft::numbered::Numbered;
use pgraft::repair::site::SiteView;
use pgraft::repair::{Primary, trusts_leader};
use pgraft::shmem::NodeState;
use pgraft::wal_files::segment_of;

use super::control_data;
use super::recovery::Startup;
use super::server::Server;
use super::site::{ask_other, history};
use super::snapshot::Snapshot;
use super::sql::{Client, Row, Target, first_value, query};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, NotPrimary, Result, SqlError};

/// For short queries to a server that has just responded.
const TIMEOUT: Duration = Duration::from_secs(10);

const SQL: &str = "\
    SELECT s.node_id, s.primary_id, s.cluster_id, s.fenced, s.state, r, \
    CASE WHEN NOT r \
      THEN ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int \
        ELSE greatest(t, (SELECT received_tli FROM pg_stat_get_wal_receiver())) END, t, \
    (SELECT bytes_per_wal_segment FROM pg_control_init()), \
    (SELECT system_identifier FROM pg_control_system()), pgraft_is_leader() \
    FROM pgraft_status() s, (SELECT pg_is_in_recovery() AS r, \
        greatest(timeline_id, min_recovery_end_timeline) AS t \
        FROM pg_control_checkpoint(), pg_control_recovery()) q";

/// Searches the primary among the known members.
#[derive(Debug, Default)]
pub struct PrimarySearch {
    /// One client for each member, because a member that hangs must not delay the others.
    clients: BTreeMap<u32, Client>,
}

impl PrimarySearch {
    /// Finds the primary if it is another node. The one that the snapshot names is asked first.
    pub fn find(&mut self, daemon: &Daemon, snapshot: Option<&Snapshot>) -> Result<Primary> {
        let expected = snapshot.map_or(0, Snapshot::primary_id);
        let own = daemon.pgraft.node_id.get();
        let mut members = daemon.state.get().members;
        members.retain(|member| member.id != own);
        members.sort_by_key(|member| member.id != expected);
        let mut others = Vec::new();
        let mut leader = None;
        for member in members {
            let client = self.clients.entry(member.id).or_default();
            let address = Address::parse(&member.pg_address);
            let answer = address.map_err(|_| NotPrimary::UnknownAddress);
            match answer.and_then(|address| ask(daemon, client, member.id, address, None)) {
                Ok(primary) if !primary.is_standby => return Ok(primary),
                Ok(primary) => {
                    others.push((member.id, NotPrimary::InRecovery));
                    leader = Some(primary);
                    break;
                }
                Err(reason) => others.push((member.id, reason)),
            }
        }
        let other = of_other_site(daemon);
        let theirs = other.as_ref().filter(|_| leader.is_some());
        let theirs = theirs.and_then(|other| timeline(daemon, other).ok());
        let leader = leader.map(|it| Primary { is_unconfirmed: theirs.is_none(), ..it });
        let is_trusted = |leader: &Primary| {
            let server = Server::new(daemon);
            let own = control_data::read(&server).map_or(0, |it| it.position().timeline);
            // The control file has an older timeline until the standby writes a page, and so has
            // SQL while no WAL receiver runs.
            let info = snapshot.and_then(|it| it.server.info.as_ref());
            let page = snapshot.and_then(|it| it.page.as_ref().ok());
            let startup = Startup::read(&server, page, leader.segment_bytes);
            let own = own.max(info.map_or(0, |it| it.timeline));
            let own = own.max(startup.map_or(0, |it| it.timeline));
            timeline(daemon, leader).is_ok_and(|it| trusts_leader(own, &it, theirs.as_ref()))
        };
        leader.filter(is_trusted).or(other).ok_or(Error::NoPrimary(others))
    }

    /// Whether any other member says that automatic failover is paused. `None`: none knows.
    pub fn is_paused(&mut self, daemon: &Daemon, timeout: Duration) -> Option<bool> {
        const SQL: &str = "SELECT paused FROM pgraft_status() WHERE has_quorum AND cluster_id = ";
        let sql = format!("{SQL}'{}'", daemon.pgraft.cluster_id.replace('\'', "''"));
        let own = daemon.pgraft.node_id.get();
        let others = daemon.state.get().members.into_iter().filter(|member| member.id != own);
        let answers = others.filter_map(|member| {
            let client = self.clients.entry(member.id).or_default();
            let target = Target::member(daemon, &Address::parse(&member.pg_address).ok()?);
            let rows = client.query(&target, &sql, timeout).ok()?;
            first_value(rows).map(|paused| paused == "t")
        });
        answers.max()
    }
}

/// The primary of the other site, if this is a standby site.
fn of_other_site(daemon: &Daemon) -> Option<Primary> {
    let site = Some(daemon.state.get().site).filter(|site| site.follows)?;
    let other = ask_other(daemon, &site).ok().filter(SiteView::is_source)?;
    ask(daemon, &Client::default(), other.node, other.address, Some(other.name)).ok()
}

/// Asks the server at an address whether it is node `id` and the primary, of this cluster or of the
/// other `site`.
pub fn ask(
    daemon: &Daemon,
    client: &Client,
    id: u32,
    address: Address,
    site: Option<String>,
) -> std::result::Result<Primary, NotPrimary> {
    let target = Target::member(daemon, &address);
    let rows = client.query(&target, SQL, daemon.settings.probe_timeout);
    let rows = rows.map_err(NotPrimary::Unreachable)?;
    let row = rows.first().ok_or(NotPrimary::UnexpectedAnswer)?;
    let primary = parse(row, id, address, site.as_ref().unwrap_or(&daemon.pgraft.cluster_id))?;
    match primary.is_standby && (site.is_some() || !daemon.state.get().site.follows) {
        true => Err(NotPrimary::InRecovery),
        false => Ok(Primary { site, ..primary }),
    }
}

fn parse(
    row: &Row,
    id: u32,
    address: Address,
    cluster: &str,
) -> std::result::Result<Primary, NotPrimary> {
    let text = |n: usize| row.get(n).and_then(Option::as_deref).unwrap_or_default();
    let number = |n: usize| text(n).parse::<u32>().unwrap_or(0);
    if text(2) != cluster {
        return Err(NotPrimary::OtherCluster(text(2).to_owned()));
    }
    if number(0) != id {
        return Err(NotPrimary::OtherNode(number(0)));
    }
    if NodeState::from_name(text(4)) != Some(NodeState::Member) {
        return Err(NotPrimary::NotMember(text(4).to_owned()));
    }
    let is_standby = text(5) != "f";
    if is_standby && (number(1) != id || text(10) != "t") {
        return Err(NotPrimary::InRecovery);
    }
    if number(1) != id || (text(3) != "f" && !is_standby) {
        return Err(NotPrimary::Fenced);
    }
    let primary = Primary {
        id,
        address,
        site: None,
        is_standby,
        is_unconfirmed: false,
        timeline: number(6),
        checkpoint_timeline: number(7),
        segment_bytes: text(8).parse().unwrap_or(0),
        // SQL has no unsigned numbers.
        system_identifier: text(9).parse::<i64>().unwrap_or(0) as u64,
    };
    let known =
        primary.timeline != 0 && primary.segment_bytes != 0 && primary.system_identifier != 0;
    if known { Ok(primary) } else { Err(NotPrimary::UnexpectedAnswer) }
}

pub fn ask_again(daemon: &Daemon, primary: &Primary) -> std::result::Result<Primary, NotPrimary> {
    ask(daemon, &Client::default(), primary.id, primary.address.clone(), primary.site.clone())
}

/// The timeline of the primary with its history.
pub fn timeline(daemon: &Daemon, primary: &Primary) -> Result<WalPosition> {
    let history = history(daemon, &primary.address, primary.timeline)?;
    Ok(WalPosition { timeline: primary.timeline, lsn: 0, history })
}

pub fn has_wal_from(daemon: &Daemon, primary: &Primary, Lsn(lsn): Lsn) -> Result<bool> {
    let sql = "SELECT min(substr(name, 9)) FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'";
    Ok(value(daemon, primary, sql)? <= segment_of(lsn, primary.segment_bytes))
}

/// The most advanced standby other than this node's, unless it is delayed or far behind.
pub fn other_standby(daemon: &Daemon, primary: &Primary) -> Result<Option<u32>> {
    let sql = format!(
        "SELECT substr(application_name, 8) FROM pg_stat_replication \
         WHERE application_name ~ '^pgraft_[0-9]+$' AND application_name <> 'pgraft_{}' \
         AND state = 'streaming' AND coalesce(replay_lag < '1 min', true) \
         ORDER BY replay_lsn DESC NULLS LAST",
        daemon.pgraft.node_id
    );
    Ok(value(daemon, primary, &sql)?.parse().ok())
}

/// The OIDs, names and paths of its tablespaces outside the data directory.
pub fn tablespaces(daemon: &Daemon, primary: &Primary) -> Result<Vec<[String; 3]>> {
    let sql = "SELECT oid, spcname, pg_tablespace_location(oid) FROM pg_tablespace \
               WHERE pg_tablespace_location(oid) LIKE '/%'";
    let columns = |row: Row| Vec::from_iter(row.into_iter().flatten()).try_into().ok();
    Ok(rows(daemon, primary, sql)?.into_iter().filter_map(columns).collect())
}

/// A file of its data directory, in any encoding; `None` if it does not exist.
pub fn file(daemon: &Daemon, primary: &Primary, name: &str) -> Result<Option<Vec<u8>>> {
    let sql = format!(
        "SELECT translate(encode(pg_read_binary_file('{name}'), 'base64'), chr(10), '') \
         WHERE pg_stat_file('{name}', true) IS DISTINCT FROM NULL"
    );
    Ok(first_value(rows(daemon, primary, &sql)?).and_then(|text| BASE64_STANDARD.decode(text).ok()))
}

pub fn rows(daemon: &Daemon, primary: &Primary, sql: &str) -> Result<Vec<Row>> {
    query(&Target::member(daemon, &primary.address), sql, TIMEOUT).map_err(Error::query(primary))
}

/// The first column of the first row; empty if there is none.
pub fn value(daemon: &Daemon, primary: &Primary, sql: &str) -> Result<String> {
    Ok(first_value(rows(daemon, primary, sql)?).unwrap_or_default())
}

/// Fails if only the source has data checksums. `pg_rewind` and `pg_combinebackup` would keep pages
/// of this server, which the control file of the source makes unreadable.
pub fn check_checksums(daemon: &Daemon, server: &Server, source: &Primary) -> Result<()> {
    let is_usable = control_data::read(server)?.has_checksums
        || value(daemon, source, "SHOW data_checksums")? == "off";
    if is_usable { Ok(()) } else { Err(Error::LacksChecksums) }
}

/// For [`crate::base::program::Program::needs`]: whether the server at this address answers.
pub fn answers(daemon: &Daemon, address: &Address) -> impl Fn() -> bool + use<> {
    let (target, client) = (Target::member(daemon, address), Client::default());
    let timeout = daemon.settings.probe_timeout;
    // An error of the server, such as too many connections, is an answer.
    move || !matches!(client.query(&target, "SELECT 1", timeout), Err(SqlError::Timeout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_of_this_cluster_that_accepts_writes_is_the_primary() {
        let address = Address::parse("db2:5432").unwrap();
        let row = |values: [&str; 10]| values.map(|v| Some(v.to_owned())).to_vec();
        let good = ["2", "2", "ram", "f", "member", "f", "3", "3", "16777216", "-7"];
        let parse = |values| parse(&row(values), 2, address.clone(), "ram");
        let primary = parse(good).unwrap();
        assert_eq!((primary.timeline, primary.system_identifier), (3, u64::MAX - 6));
        for (column, value, reason) in [
            (0, "3", NotPrimary::OtherNode(3)),
            (1, "1", NotPrimary::Fenced),
            (2, "other", NotPrimary::OtherCluster("other".into())),
            (3, "t", NotPrimary::Fenced),
            // NULL: pgraft does not know.
            (3, "", NotPrimary::Fenced),
            (4, "joining", NotPrimary::NotMember("joining".into())),
            (5, "t", NotPrimary::InRecovery),
            (6, "0", NotPrimary::UnexpectedAnswer),
        ] {
            let mut values = good;
            values[column] = value;
            assert_eq!(parse(values), Err(reason), "column {column}: \"{value}\"");
        }
    }
}
