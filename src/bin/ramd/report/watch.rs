//! Where clients should connect: as one node sees it, and from the answers of several.

use pgraft::cluster::{Address, Impairment, PgRole};
use pgraft::shmem::{FenceMode, MemberView};

use crate::model::cluster::Lineage;
use crate::model::watch::{Server, State, Watch};
use crate::observe::page::Page;

impl Watch {
    /// `page` is that of the server or of the stand-in.
    pub fn of(page: Option<&Page>, now_ns: u64) -> Watch {
        let page = page.filter(|page| page.is_member() && page.epoch != 0);
        let watch = page.map(|page| seen_on(page, now_ns)).unwrap_or_default();
        let json = serde_json::to_vec(&watch).unwrap_or_default();
        Watch { version: format!("{:08x}", crc32c::crc32c(&json)), ..watch }
    }

    /// The answer that counts for the clients of `cluster`. The writes may have moved to its other
    /// site, unless one of the two has detached itself.
    pub fn best<'a>(
        answers: impl Iterator<Item = &'a Watch> + Clone,
        cluster: &str,
        lineage: Lineage,
    ) -> Option<&'a Watch> {
        // The machine of a former member may have formed a cluster with the same name.
        let is_namesake = |it: &Watch| it.cluster == cluster && it.lineage.contradicts(lineage);
        let known = answers.filter(|it| it.state != State::Unknown && !is_namesake(it));
        // The primary knows best whether it accepts writes.
        let rank = |it: &&Watch| (it.generation, it.epoch, it.is_of_primary(), it.state);
        let own = known.clone().filter(|it| it.cluster == cluster).max_by_key(rank);
        let is_paired = |it: &&Watch| own.is_none_or(|own| own.other_site == it.cluster);
        let other = known.filter(|it| it.other_site == cluster).filter(is_paired).max_by_key(rank);
        other.into_iter().chain(own).max_by_key(|it| (it.generation, !it.is_standby_site))
    }

    pub fn is_of_primary(&self) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.id == self.node_id)
    }
}

fn seen_on(page: &Page, now_ns: u64) -> Watch {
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
            && page.standing(member.id).is_some_and(|it| {
                it.roles.load_balance
                    && !it.is_held_back()
                    && it.impairment != Some(Impairment::ReplayPaused)
            })
    };
    let state = match () {
        () if !leads || page.site.follows() => State::None,
        () if page.leaving != 0 => State::Leaving,
        () if has_lease => State::Ready,
        () => State::None,
    };
    Watch {
        state,
        primary: primary.and_then(server),
        standbys: page.members.iter().filter(serves_reads).filter_map(server).collect(),
        cluster: page.cluster_id.clone(),
        lineage: Lineage(page.lineage),
        other_site: page.site.other.clone(),
        is_standby_site: page.site.follows(),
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
        let found = Watch::best(answers.iter(), "east", Lineage(1));
        assert_eq!(found, Watch::best(answers.iter().rev(), "east", Lineage(1)));
        found.map(|it| it.node_id)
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
        let namesake = Watch { lineage: Lineage(2), ..answer(1, 9, 1, Ready) };
        assert_eq!(best(&[namesake.clone(), answer(2, 1, 3, NoPrimary)]), Some(2));
        assert_eq!(best(&[namesake]), None);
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
