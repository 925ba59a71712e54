//! The commands of settings.md and slots.md in docs/operations.

use pgraft_cluster::check::await_value;
use pgraft_cluster::{Cluster, Options, with};

const SETTINGS: &str = include_str!("../../../docs/operations/settings.md");
const SLOTS: &str = include_str!("../../../docs/operations/slots.md");

#[test]
fn the_commands_for_settings_and_slots_do_what_the_manual_says() {
    with(Cluster::form("pages", Options { failover: true, ..Options::default() }), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        node.follow_page(
            &SETTINGS.replace("on node 3: ", "on node ...\n"),
            "A change is on trial",
        )?;
        node.follow_page(SETTINGS, "Settings for the whole cluster")?;
        node.follow_page(SLOTS, "Logical replication")?;
        node.follow_page(SLOTS, "Physical slots")?;
        let sql = "SELECT concat_ws(' ', current_setting('max_connections'), \
                   current_setting('wal_level'), string_agg(slot_name, ' ' ORDER BY slot_name)) \
                   FROM pg_replication_slots WHERE slot_name !~ '^pgraft'";
        cluster
            .nodes()
            .iter()
            .try_for_each(|it| await_value(it, sql, "300 logical audit barman tape"))
    });
}
