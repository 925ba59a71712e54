//! Which addresses the other site should have of this one. It learns them from the first leader
//! that it finds, so this site corrects them only if it would find none, or the wrong one.

use pgraft::cluster::Address;
use pgraft::cluster::site::SERVERS_MAX;

use crate::observe::site::reachable;

#[derive(Default)]
pub struct Addresses {
    own: Option<Address>,
    members: Vec<Address>,
    /// The last servers that have ceased to be members while this one has had its address.
    former: Vec<Address>,
}

impl Addresses {
    pub fn observe(&mut self, own: Option<Address>, members: Vec<Address>) {
        // The node has not read its log yet.
        if own.is_none() {
            return;
        }
        self.former.splice(..0, self.members.drain(..));
        // With a new address, this site may be only a copy of the real one.
        self.former.retain(|server| own == self.own && !members.contains(server));
        self.former.truncate(SERVERS_MAX);
        (self.own, self.members) = (own, members);
    }

    /// On the leader: the addresses that the other site needs instead of the `known` ones.
    pub fn correct(&self, known: &[Address]) -> Option<Vec<Address>> {
        let (own, first) = (self.own.clone()?, known.first()?);
        let is_among = |servers: &[Address], known: &Address| {
            servers.iter().any(|server| reachable(server.clone(), first) == *known)
        };
        // Nodes that a recovery has given up may still run, and have a leader of their own.
        let mut servers = known.to_vec();
        servers.retain(|server| !is_among(&self.former, server));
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
        // The members at several times, each with this server first.
        for (times, known, expected) in [
            ("b a c, b a c d", "a b c", None),
            ("c a b, c, c d", "a b c", Some("c")),
            ("a b c", "c d", None),
            ("c a b, c, x", "a b c", Some("a b c x")),
            ("c a b, x", "a b c x", None),
        ] {
            let mut addresses = Addresses::default();
            for members in times.split(", ").map(list) {
                addresses.observe(members.first().cloned(), members);
            }
            assert_eq!(addresses.correct(&list(known)), expected.map(list), "{times}");
        }
    }
}
