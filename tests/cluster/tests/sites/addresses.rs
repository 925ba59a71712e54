//! The addresses that each site has of the other one.

use super::*;

const LISTED: &str = "SELECT other_servers FROM pgraft_get_site()";

#[test]
fn each_site_corrects_its_address_at_the_other_one() {
    fn relocate(own: &mut Site, other: &Site) -> Result<()> {
        own.kill(1);
        let (node, moved) = (own.cluster.node(1), |it: String| it.replace(".0.1:", ".0.2:"));
        node.configure(true, "listen_addresses = '127.0.0.2'")?;
        node.write_pgraft_conf(&node.pgraft_conf_with(&[
            ("raft_bind_address", "127.0.0.2"),
            ("raft_advertise_address", &moved(node.raft_address())),
        ])?)?;
        let address = moved(node.pg_address());
        own.start(1)?;
        await_value(other.cluster.node(1), LISTED, &address)?;
        // The sessions of this test use the former address.
        own.kill(1);
        own.cluster.node(1).configure(true, "listen_addresses = '127.0.0.1, 127.0.0.2'")?;
        own.start(1)
    }
    with_sites("moved", alone(), |east, west| {
        relocate(east, west)?;
        relocate(west, east)?;
        east.write(1)?;
        west.has("1")
    });
}

#[test]
fn a_site_finds_a_primary_that_has_joined_the_other_one_recently() {
    with_sites("newcomer", Options { nodes: 2, ..Options::default() }, |east, west| {
        let leader = west.cluster.node(west.leader()?);
        let [primary, standby] = [1, 2].map(|id| east.cluster.node(id).pg_address());
        let sql = format!(
            "SELECT pgraft_set_site(role, serial + 1, generation, other_site, '{standby}', true, \
             0, 0) FROM pgraft_get_site()"
        );
        await_value(leader, &sql, "t")?;
        let servers = format!("{primary},{standby}");
        await_value(leader, LISTED, &servers)?;
        east.write(1)?;
        west.has("1")
    });
}

#[test]
fn nodes_that_were_given_up_do_not_answer_for_their_site_while_the_survivor_is_down() {
    with_sites("given-up", Options::default(), |east, west| {
        let is_listed = |node: &Node| node.ramd_state_file().contains("\"listed_as\": {");
        wait_for("each ramd has seen its address at the other site", SOON, || {
            Ok(west.cluster.nodes().iter().all(is_listed).then_some(()))
        })?;
        west.kill(3);
        west.leader()?;
        west.first().change(&["remove", "3", "--yes"])?;
        [1, 2].into_iter().for_each(|id| west.kill(id));
        west.start(3)?;
        let survivor = west.cluster.node(3);
        survivor.await_output(&["recover"], "add --give-up")?;
        survivor.change(&["recover", "--give-up", "1,2", "--yes"])?;
        let address = survivor.pg_address();
        await_value(east.first(), LISTED, &address)?;
        survivor.change(FORCE)?;
        west.write(1)?;
        east.has("1")?;

        west.kill(3);
        [1, 2].into_iter().try_for_each(|id| west.start(id))?;
        let another = format!("paired with another cluster named west, at {address}");
        // The first command that a leader receives must fail.
        wait_for("a refusal", SOON, || {
            let (status, text) = west.cluster.node(1).pgraftctl(FORCE)?;
            Ok((status == 0 || text.contains(&another)).then_some(()))
        })?;
        west.refuses(FORCE, &another)?;
        west.cluster.node(1).await_output(&["status"], &another)?;
        east.refuses(PROMOTE, "the other site does not answer")?;
        west.start(3)?;
        await_value(west.cluster.node(3), "INSERT INTO t VALUES (2) RETURNING a", "2")?;
        east.has("1 2")
    });
}
