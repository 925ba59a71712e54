//! Where clients should connect: as one node sees it, and from the answers of several.

use std::cmp::Ordering;

use pgraft::cluster::{Address, Impairment, PgRole, SiteRole};
use pgraft::shmem::{FenceMode, MemberView};

use crate::model::cluster::Lineage;
use crate::model::watch::{Followed, Server, State, Watch};
use crate::observe::page::Page;
use crate::observe::snapshot::ServerInfo;

/// A standby that is further behind serves no reads, as with `conf/haproxy.cfg`.
const LAG_BYTES_MAX: u64 = 10 << 20;

impl Watch {
    /// `page` is that of the server or of the stand-in, and `info` the last probe of the server.
    pub fn of(page: Option<&Page>, info: Option<&ServerInfo>, now_ns: u64) -> Watch {
        let page = page.filter(|page| page.is_member() && page.epoch != 0);
        let watch = page.map(|page| seen_on(page, info, now_ns)).unwrap_or_default();
        let json = serde_json::to_vec(&watch).unwrap_or_default();
        Watch { version: format!("{:08x}", crc32c::crc32c(&json)), ..watch }
    }

    /// Chooses the answer that determines where clients connect. It may come from the other site,
    /// unless one of the sites has been detached.
    pub fn best<'a>(
        answers: impl Iterator<Item = &'a Watch> + Clone,
        followed: &Followed,
    ) -> Option<&'a Watch> {
        let cluster = followed.name.as_str();
        let known = answers.filter(|it| it.state != State::Unknown && followed.accepts(it));
        // The primary knows best whether it accepts writes.
        let rank = |it: &&Watch| {
            (it.generation, it.recovered_unix_ms, it.epoch, it.is_of_primary(), it.state)
        };
        let own = known.clone().filter(|it| it.cluster == cluster).max_by_key(rank);
        let is_paired = |it: &&Watch| own.is_none_or(|own| own.other_site == it.cluster);
        let other = known.filter(|it| it.other_site == cluster).filter(is_paired).max_by_key(rank);
        other.into_iter().chain(own).max_by_key(|it| (it.generation, !it.is_standby_site))
    }

    pub fn is_of_primary(&self) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.id == self.node_id)
    }
}

impl Followed {
    pub fn of(watch: &Watch) -> Followed {
        let Watch { cluster: name, lineage, recovered_unix_ms, generation, servers, .. } =
            watch.clone();
        Followed { name, lineage, recovered_unix_ms, generation, servers }
    }

    /// Whether clients may be redirected according to this answer. Returns false if it comes from
    /// a former primary site, from nodes that were given up, or from another cluster of this name.
    fn accepts(&self, answer: &Watch) -> bool {
        if answer.cluster != self.name {
            return answer.generation >= self.generation;
        }
        let address = answer.primary.as_ref().and_then(|it| Address::new(&it.host, it.port).ok());
        let was_member = address.is_some_and(|it| self.servers.contains(&it.to_string()));
        !answer.lineage.contradicts(self.lineage)
            && match answer.recovered_unix_ms.cmp(&self.recovered_unix_ms) {
                Ordering::Less => false,
                Ordering::Equal => true,
                // A recovery on another machine may be that of a copy for tests.
                Ordering::Greater => was_member || self.servers.is_empty(),
            }
    }
}

/// How much WAL a standby has not replayed. Its own server and the one from which it streams know
/// that. Other nodes know only what it has received.
fn lag_bytes(page: &Page, info: Option<&ServerInfo>, standby: &MemberView) -> u64 {
    let name = format!("pgraft_{}", standby.id);
    let measured = info.and_then(|info| match standby.id == page.node_id {
        true => info.lag_bytes,
        false => {
            let found = info.standbys.iter().find(|it| it.name == name && it.has_own_slot)?;
            (found.replay_lsn != 0).then(|| info.lsn.saturating_sub(found.replay_lsn))
        }
    });
    let primary = page.member(page.primary_id).filter(|_| standby.wal_lsn != 0);
    measured.unwrap_or(primary.map_or(0, |it| it.wal_lsn.saturating_sub(standby.wal_lsn)))
}

fn seen_on(page: &Page, info: Option<&ServerInfo>, now_ns: u64) -> Watch {
    let runs_as = |member: &MemberView, role| {
        member.pg_role == Some(role)
            && member.reachable != Some(false)
            && !page.has_stand_in(member.id)
    };
    let primary = page.member(page.primary_id);
    let leads =
        page.leader == page.primary_id && primary.is_some_and(|it| runs_as(it, PgRole::Primary));
    let has_lease = match page.fence.mode {
        _ if page.primary_id != page.node_id => true,
        FenceMode::Off => now_ns < page.lease_until_ns(),
        _ => now_ns < page.fence.until_ns,
    };
    let serves_reads = |member: &&MemberView| {
        runs_as(member, PgRole::Standby)
            && page.presence(member.id).is_some_and(|it| it.is_receiving)
            && lag_bytes(page, info, member) <= LAG_BYTES_MAX
            && page.standing(member.id).is_some_and(|it| {
                it.roles.load_balance
                    && !it.is_held_back()
                    && it.impairment != Some(Impairment::ReplayPaused)
            })
    };
    // Clients stay away from the site of a drill.
    let is_standby_site = page.site.role != SiteRole::Primary;
    let state = match () {
        () if !leads || is_standby_site => State::None,
        () if page.leaving != 0 => State::Leaving,
        () if has_lease => State::Ready,
        () => State::None,
    };
    let addresses = page.members.iter().map(|member| member.pg_address.clone());
    Watch {
        is_upgrading: false,
        state,
        servers: addresses.filter(|address| !address.is_empty()).collect(),
        primary: primary.and_then(server),
        standbys: page.members.iter().filter(serves_reads).filter_map(server).collect(),
        cluster: page.cluster_id.clone(),
        lineage: Lineage(page.lineage),
        recovered_unix_ms: page.recovered_ms,
        other_site: page.site.other.clone(),
        is_standby_site,
        generation: page.site.generation,
        epoch: page.epoch,
        announcement: if state == State::Leaving { page.leaving } else { 0 },
        node_id: page.node_id,
        version: String::new(),
    }
}

fn server(member: &MemberView) -> Option<Server> {
    let address = Address::parse(&member.pg_address).ok()?;
    let (host, port) = (address.host().to_owned(), address.port());
    Some(Server { id: member.id, name: member.name.clone(), host, port })
}

#[cfg(test)]
mod tests {
    use super::State::{Leaving, None as NoPrimary, Ready, Unknown};
    use super::*;

    fn answer(node_id: u32, epoch: u64, primary: u32, state: State) -> Watch {
        let primary = Some(Server { id: primary, ..Server::default() });
        Watch { node_id, epoch, primary, state, cluster: "east".into(), ..Watch::default() }
    }

    fn best(answers: &[Watch]) -> Option<u32> {
        let east = Followed { name: "east".into(), ..Followed::default() };
        let found = Watch::best(answers.iter(), &east);
        assert_eq!(found, Watch::best(answers.iter().rev(), &east));
        found.map(|it| it.node_id)
    }

    #[test]
    fn a_standby_that_is_more_than_10_mb_behind_serves_no_reads() {
        use pgraft::shmem::{Presence, Standing, View};

        use crate::observe::snapshot::Standby;

        const MB: u64 = 1 << 20;
        let member = |id, role, wal_lsn| MemberView {
            id,
            pg_role: Some(role),
            wal_lsn,
            pg_address: format!("db{id}:5432"),
            ..MemberView::default()
        };
        // What the standby has received and, if it streams from this server, replayed.
        for (received, replayed, serves) in
            [(50, Some(40), true), (50, Some(39), false), (40, None, true), (39, None, false)]
        {
            let view = View {
                node_id: 1,
                members: vec![
                    member(1, PgRole::Primary, 50 * MB),
                    member(2, PgRole::Standby, received * MB),
                ],
                presences: vec![Presence { id: 2, is_receiving: true, ..Presence::default() }],
                standings: vec![Standing { id: 2, ..Standing::default() }],
                ..View::default()
            };
            let standbys = Vec::from_iter(replayed.map(|mb| Standby {
                name: "pgraft_2".into(),
                replay_lsn: mb * MB,
                has_own_slot: true,
                ..Standby::default()
            }));
            let info = ServerInfo { lsn: 50 * MB, standbys, ..ServerInfo::default() };
            let watch = seen_on(&Page { view, primary_id: 1, ..Page::default() }, Some(&info), 0);
            assert_eq!(watch.standbys.len(), usize::from(serves), "{received}, {replayed:?}");
        }
    }

    #[test]
    fn the_latest_epoch_wins_and_then_the_answer_of_the_primary() {
        assert_eq!(best(&[answer(1, 1, 1, Ready), answer(3, 2, 2, NoPrimary)]), Some(3));
        assert_eq!(best(&[answer(1, 1, 1, NoPrimary), answer(2, 1, 1, Ready)]), Some(1));
        assert_eq!(best(&[answer(1, 1, 1, Ready), answer(2, 1, 1, NoPrimary)]), Some(1));
        assert_eq!(best(&[answer(2, 1, 1, NoPrimary), answer(3, 1, 1, Ready)]), Some(3));
        assert_eq!(best(&[answer(2, 1, 1, Leaving), answer(3, 1, 1, Ready)]), Some(2));
        assert_eq!(best(&[answer(1, 1, 1, Unknown)]), None);
    }

    #[test]
    fn another_cluster_of_the_same_name_never_counts() {
        let (name, servers) = ("east".into(), vec!["db1:5432".into(), "db2:5432".into()]);
        let followed =
            Followed { name, lineage: Lineage(1), recovered_unix_ms: 5, generation: 0, servers };
        for (what, lineage, recovered_unix_ms, host, counts) in [
            ("a new member", 1, 5, "db3", true),
            ("a survivor", 1, 6, "db2", true),
            ("a new cluster", 2, 5, "db2", false),
            ("nodes that were given up", 1, 0, "db1", false),
            ("a restored copy", 1, 6, "db3", false),
        ] {
            let primary = Some(Server { host: host.into(), port: 5432, ..Server::default() });
            let lineage = Lineage(lineage);
            let answer = Watch { lineage, recovered_unix_ms, primary, ..answer(1, 1, 1, Ready) };
            assert_eq!(Watch::best([answer].iter(), &followed).is_some(), counts, "{what}");
        }
    }

    #[test]
    fn a_deposed_site_does_not_count_while_the_promoted_one_is_silent() {
        let west = Followed { name: "west".into(), generation: 1, ..Followed::default() };
        let east = Watch { other_site: "west".into(), ..answer(1, 9, 1, Ready) };
        assert_eq!(Watch::best([east].iter(), &west), None);
    }

    #[test]
    fn the_other_site_counts_after_its_promotion_but_not_in_a_drill() {
        let east = Watch { other_site: "west".into(), ..answer(1, 9, 1, Ready) };
        let west = |other_site: &str, generation, is_standby_site| Watch {
            cluster: "west".into(),
            other_site: other_site.into(),
            generation,
            is_standby_site,
            ..answer(4, 20, 4, Ready)
        };
        assert_eq!(best(&[east.clone(), west("east", 0, true)]), Some(1));
        assert_eq!(best(&[east.clone(), west("east", 1, false)]), Some(4));
        assert_eq!(best(&[east, west("", 1, false)]), Some(1));
        assert_eq!(best(&[west("", 1, false)]), None);
        assert_eq!(best(&[answer(1, 9, 1, Ready), west("east", 1, false)]), Some(1));
    }
}
