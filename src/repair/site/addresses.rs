//! Which addresses the other site should have of this one. It trusts the first leader that it finds
//! at them. Several clusters may answer to the name of this site: the real one, nodes that a
//! recovery has given up, and a restored copy for tests. So a server adds its address to that list
//! only once, and only the survivor of a recovery takes addresses out.

use crate::cluster::site::SERVERS_MAX;
use crate::cluster::{Address, Site, SiteRole};

/// What decides whether this server may change the addresses that the other site has of this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize), serde(default))]
pub struct SiteAddresses {
    /// The servers of this site.
    pub members: Vec<Address>,
    /// The time of the last `pgraftctl recover` at this site; 0 if there was none.
    pub recovered_unix_ms: u64,
    /// The servers that `pgraftctl recover` has given up.
    pub given_up: Vec<Address>,
    /// The address that this server had when they were given up.
    pub recovered_as: Option<Address>,
    /// The latest address of this server that the other site has listed since the last recovery.
    pub listed_as: Option<Address>,
}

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

/// The address of a server for this machine, if the server at `asked` has named it. The first node
/// of a cluster calls itself `localhost` until another node connects to it, unless it has
/// `raft_advertise_address`.
pub fn reachable(named: Address, asked: &Address) -> Address {
    match named.host() {
        "localhost" => Address::new(asked.host(), named.port()).unwrap_or(named),
        _ => named,
    }
}

impl SiteAddresses {
    /// Records the present `members` of this site, and the time of its last recovery.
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
    pub fn judge(&mut self, own: &Address, site: &Site, other: &Site) -> Listing {
        let Some(first) = other.servers.first() else { return Listing::Correct };
        let named = |server: &Address| reachable(server.clone(), first);
        let is_listed = |server: &Address| other.servers.contains(&named(server));
        if is_listed(own) {
            self.listed_as = Some(own.clone());
        }
        // The other site stops its writes only if it finds the one that was promoted later.
        let supersedes =
            [site.role, other.role] == [SiteRole::Primary; 2] && site.generation > other.generation;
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
        assert_eq!(SiteAddresses::default().judge(&own, &Site::default(), &other), Correct);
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
                }
            }
            let (own, site) =
                (addresses.members[0].clone(), Site { generation, ..Site::default() });
            let mut listings = Vec::from_iter(known.split(", ").map(|known| {
                addresses.judge(&own, &site, &Site { servers: list(known), ..Site::default() })
            }));
            assert_eq!(listings.pop(), Some(expected), "{times}");
        }
    }
}
