//! Which addresses the other site should have of this one. It learns them from the first leader
//! that it finds, so this site corrects them only if it would find none, or the wrong one.

use pgraft::cluster::site::SERVERS_MAX;
use pgraft::cluster::{Address, SKIPPED_TERMS};

use crate::observe::site::reachable;

#[derive(Default)]
pub struct Addresses {
    own: Option<Address>,
    members: Vec<Address>,
    term: u64,
    /// The servers that `pgraftctl recover` has given up since this server's address last changed.
    given_up: Vec<Address>,
}

impl Addresses {
    pub fn observe(&mut self, own: Option<Address>, members: Vec<Address>, term: u64) {
        // The node has not read its log yet.
        if own.is_none() {
            return;
        }
        // A jump of the term shows a recovery. An ordinary removal does not count, because the
        // nodes that were given up may have removed the survivor.
        if term >= self.term + SKIPPED_TERMS {
            self.given_up.splice(..0, self.members.drain(..));
        }
        // A server with a new address may be a test copy, which must not displace the real site.
        self.given_up.retain(|server| own == self.own && !members.contains(server));
        self.given_up.truncate(SERVERS_MAX);
        (self.own, self.members, self.term) = (own, members, term);
    }

    /// On the leader: the addresses that the other site needs instead of the `known` ones.
    pub fn correct(&self, known: &[Address]) -> Option<Vec<Address>> {
        let (own, first) = (self.own.clone()?, known.first()?);
        let is_among = |servers: &[Address], known: &Address| {
            servers.iter().any(|server| reachable(server.clone(), first) == *known)
        };
        // Nodes that a recovery has given up may still run, and have a leader of their own.
        let mut servers = known.to_vec();
        servers.retain(|server| !is_among(&self.given_up, server));
        if !servers.iter().any(|server| is_among(&self.members, server)) {
            // The known addresses stay first, in case this site is a copy.
            servers.truncate(SERVERS_MAX - 1);
            servers.push(reachable(own, first));
        }
        (servers != known).then_some(servers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_other_site_learns_of_new_addresses_and_forgets_nodes_that_were_given_up() {
        let list = |hosts: &str| {
            Vec::from_iter(hosts.split(' ').map(|host| Address::new(host, 5432).unwrap()))
        };
        // The members at several times, each with this server first. A semicolon is a recovery.
        for (times, known, expected) in [
            ("b a c, b a c d", "a b c", None),
            ("c a b; c, c d", "a b c", Some("c")),
            ("c a b; c", "a b", Some("c")),
            ("a b c", "c d", None),
            ("a b c, a b", "c", Some("c a")),
            ("c a b; c, x", "a b c", Some("a b c x")),
            ("c a b; x", "a b c x", None),
        ] {
            let mut addresses = Addresses::default();
            for (number, times) in (0..).zip(times.split("; ")) {
                for members in times.split(", ").map(list) {
                    addresses.observe(members.first().cloned(), members, number * SKIPPED_TERMS);
                }
            }
            assert_eq!(addresses.correct(&list(known)), expected.map(list), "{times}");
        }
    }
}
