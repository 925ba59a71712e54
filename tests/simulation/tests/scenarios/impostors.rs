//! Servers that stream in the name of a member.

use crate::failover::{synchronous, three};

#[test]
fn a_copy_with_the_slot_of_a_member_releases_nothing_and_is_disconnected() {
    for seed in 0..10 {
        let mut world = three(seed, synchronous());
        world.set_failover_slot(1, true);
        world.run_ms(5000);
        world.copy_takes_slot(3);
        world.power_cut(3);
        world.stall(2, true);
        let end = world.write_wal(1, 1) as usize;
        world.run_ms(10_000);
        assert!(world.has_impostor(1, 3) && world.decodable(1) < end);
        assert!(world.view(1).last_error.contains("slot of node 3 does not count"));

        world.boot(3, &[]);
        world.wait_for("node 3 streams", 3000, |world| world.upstream(3) == Some(1));
        assert!(world.view(1).last_error.contains("another server than node 3"));
        world.wait_for("the consumer goes on", 15_000, |world| world.decodable(1) == end);
    }
}
