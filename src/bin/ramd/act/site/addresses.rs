//! Which addresses the other site should have of this one. It trusts the first leader that it finds
//! at them. Several clusters may answer to the name of this site: the real one, nodes that a
//! recovery has given up, and a restored copy for tests. So a server adds its address to that list
//! only once, and only the survivor of a recovery takes addresses out.

use pgraft::cluster::site::SERVERS_MAX;
use pgraft::cluster::{Address, Site};
use pgraft::repair::site::SiteView;

use crate::base::daemon::Daemon;
use crate::model::state::{KnownSite, SiteAddresses};
use crate::observe::site::reachable;

/// What the other site's list of addresses means for this cluster.
#[derive(Debug, PartialEq)]
pub enum Listing {
    /// It leads to this cluster.
    Correct,
    /// It should be this one instead.
    Outdated(Vec<Address>),
    /// It leads to another cluster, which has taken the place of this one.
    Replaced,
}

/// Whether this is the leader of the other site, and another cluster has taken the place of this
/// one there. The state file may list a server that was removed since, so the caller gives the
/// `members`.
pub fn is_replaced(daemon: &Daemon, members: &[Address], other: &SiteView) -> bool {
    let mut state = daemon.state.get();
    state.site_addresses.members = members.to_vec();
    let own = state.members.iter().find(|member| member.id == daemon.pgraft.node_id.get());
    other.leads
        && other.name == state.site.other
        && own.and_then(|own| Address::parse(&own.pg_address).ok()).is_some_and(|own| {
            state.site_addresses.judge(&own, &state.site, &other.site) == Listing::Replaced
        })
}

impl SiteAddresses {
    pub fn observe(&mut self, own: &Address, members: Vec<Address>, recovered_unix_ms: u64) {
        // An ordinary removal does not count, because given-up nodes may have removed the survivor.
        if recovered_unix_ms > self.recovered_unix_ms {
            // A server with a new address may be a copy, which must not displace the real site.
            if self.members.contains(own) {
                self.given_up.splice(..0, self.members.drain(..));
                self.recovered_as = Some(own.clone());
            }
            (self.listed_as, self.recovered_unix_ms) = (None, recovered_unix_ms);
        }
        self.given_up.retain(|server| !members.contains(server));
        self.given_up.truncate(SERVERS_MAX);
        self.members = members;
    }

    /// Judges the list in the log of the `other` site. `site` is from the log of this one.
    pub fn judge(&mut self, own: &Address, site: &KnownSite, other: &Site) -> Listing {
        let Some(first) = other.servers.first() else { return Listing::Correct };
        let named = |server: &Address| reachable(server.clone(), first);
        let is_listed = |server: &Address| other.servers.contains(&named(server));
        if is_listed(own) {
            self.listed_as = Some(own.clone());
        }
        // The other site stops its writes only if it finds the one that was promoted later.
        let supersedes = !site.follows && !other.follows() && site.generation > other.generation;
        if self.recovered_as.as_ref() == Some(own) && self.given_up.iter().any(is_listed) {
            Listing::Outdated(self.members.iter().take(SERVERS_MAX).map(named).collect())
        } else if is_listed(own) || self.members.iter().any(is_listed) {
            Listing::Correct
        } else if self.listed_as.as_ref() != Some(own) || supersedes {
            // The known addresses stay first, in case this cluster is a copy.
            let known = other.servers.iter().take(SERVERS_MAX - 1).cloned();
            Listing::Outdated(known.chain([named(own)]).collect())
        } else {
            Listing::Replaced
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Listing::*;
    use super::*;

    #[test]
    fn a_listed_server_is_not_replaced_before_its_members_are_recorded() {
        let own = Address::new("a", 5432).unwrap();
        let other = Site { servers: vec![own.clone()], ..Site::default() };
        assert_eq!(SiteAddresses::default().judge(&own, &KnownSite::default(), &other), Correct);
    }

    #[test]
    fn the_other_site_learns_of_new_addresses_and_forgets_nodes_that_were_given_up() {
        let list = |hosts: &str| {
            Vec::from_iter(hosts.split(' ').map(|host| Address::new(host, 5432).unwrap()))
        };
        // The members at several times, each with this server first; a semicolon is a recovery.
        // Then the lists of the other site at several times, and the generation of this one.
        for (times, known, generation, expected) in [
            ("b a c, b a c d", "a b c", 0, Correct),
            ("a b c", "c d", 0, Correct),
            // The survivor. The given-up nodes may have removed it, and added others.
            ("c a b; c, c d", "a b c", 0, Outdated(list("c d"))),
            ("c a b; c", "c, d a b", 0, Outdated(list("c"))),
            ("c a b; c, c a, c", "c a", 0, Correct),
            // A given-up node, without and with a forced promotion.
            ("a b c, a b", "a b c, c", 0, Replaced),
            ("a b c, a b", "a b c, c", 1, Outdated(list("c a"))),
            // A restore or a move. The other site drops the address if the real site answers.
            ("c a b; c, x", "a b c", 0, Outdated(list("a b c x"))),
            ("c a b; x", "a b c x", 0, Correct),
            ("c a b; x", "a b c x, a b c", 0, Replaced),
        ] {
            let mut addresses = SiteAddresses::default();
            for (number, times) in (0..).zip(times.split("; ")) {
                for members in times.split(", ").map(list) {
                    addresses.observe(&members[0].clone(), members, number);
                    // ramd restarts.
                    let stored = serde_json::to_value(addresses).unwrap();
                    addresses = serde_json::from_value(stored).unwrap();
                }
            }
            let (own, site) =
                (addresses.members[0].clone(), KnownSite { generation, ..KnownSite::default() });
            let mut listings = Vec::from_iter(known.split(", ").map(|known| {
                addresses.judge(&own, &site, &Site { servers: list(known), ..Site::default() })
            }));
            assert_eq!(listings.pop(), Some(expected), "{times}");
        }
    }
}
