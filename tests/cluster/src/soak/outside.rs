//! A server outside the cluster, which subscribes to the writers' table, or publishes its own.

use std::time::Duration;

use super::fault;
use super::story::Story;
use crate::check::SOON;
use crate::{Cluster, Node, Options, Result, Session, wait_for};

/// A worker of a subscription tries each server, and starts again every five seconds.
const APPLIED_AT_MOST: Duration = Duration::from_secs(40);
const LATEST: &str = "SELECT max(sent_ns) FROM written";
const HAS_SLOT: &str = "SELECT EXISTS (SELECT FROM pg_replication_slots \
                        WHERE slot_name = 'outside' AND invalidation_reason IS NULL)";

pub(super) struct Outside {
    cluster: Cluster,
    /// The connection string of the cluster, if this server subscribes.
    source: Option<String>,
    publishes: bool,
}

impl Outside {
    pub(super) fn start(story: &Story, cluster: &Cluster) -> Result<Option<Outside>> {
        // Slots and their consumers do not move between sites.
        let subscribes = story.has("subscriber") && story.layout.sites.len() == 1;
        let publishes = story.has("publisher");
        if !subscribes && !publishes {
            return Ok(None);
        }
        let host = cluster.observer();
        let postgresql = format!(
            "wal_level = logical\nlisten_addresses = '127.0.0.1,{host}'\n\
             wal_retrieve_retry_interval = 500ms\nwal_receiver_timeout = 5s"
        );
        let options = Options { nodes: 1, preload: false, postgresql, ..Options::default() };
        let mut own = Cluster::prepare(&format!("soak-{}-outside", story.seed), options)?;
        own.node(1).trust(&format!("{host}/24"))?;
        own.start_all()?;
        let source =
            subscribes.then(|| cluster.conninfo() + " connect_timeout=2 options=-clock_timeout=0");
        let (outside, primary) = (Outside { cluster: own, source, publishes }, cluster.node(1));
        if publishes {
            let table = "CREATE TABLE incoming (a serial PRIMARY KEY)";
            outside.session()?.run(&format!("{table}; CREATE PUBLICATION p FOR TABLE incoming"))?;
            primary.session()?.run(table)?;
            let port = outside.cluster.node(1).place.pg_port;
            primary.session()?.run(&format!(
                "CREATE SUBSCRIPTION incoming CONNECTION 'host={host} port={port} user=postgres' \
                 PUBLICATION p WITH (copy_data = false)"
            ))?;
        }
        if subscribes {
            primary.session()?.run("CREATE PUBLICATION p FOR TABLE written")?;
            outside.session()?.run(crate::ledger::TABLE)?;
            outside.subscribe(primary)?;
        }
        Ok(Some(outside))
    }

    fn session(&self) -> Result<Session> {
        self.cluster.node(1).session()
    }

    /// Begins anew.
    fn subscribe(&self, primary: &Node) -> Result<()> {
        let (mut own, source) = (self.session()?, self.source.as_deref().unwrap_or_default());
        if own.run("ALTER SUBSCRIPTION outside DISABLE").is_ok() {
            own.run("ALTER SUBSCRIPTION outside SET (slot_name = NONE)")?;
            own.run("DROP SUBSCRIPTION outside")?;
        }
        let drop = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
                    WHERE slot_name = 'outside'";
        wait_for("the slot is free", SOON, || Ok(Some(primary.session()?.run(drop)?)))?;
        own.run("TRUNCATE written")?;
        let create = format!("CREATE SUBSCRIPTION outside CONNECTION '{source}' PUBLICATION p");
        // The new slot waits for all transactions, also for prepared ones.
        own.run("SET statement_timeout = '60s'")?;
        own.run(&format!("{create} WITH (failover)"))?;
        let is_copied = "SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel";
        wait_for("the table is copied", APPLIED_AT_MOST, || {
            Ok(own.is_true(is_copied)?.then_some(()))
        })?;
        // Until ramd has looked again, `status` cannot say that the slot is not ready.
        std::thread::sleep(Duration::from_secs(2));
        Ok(())
    }

    /// Publishes some rows.
    pub(super) fn write(&self) -> Result<()> {
        if self.publishes {
            self.session()?.run("INSERT INTO incoming SELECT FROM generate_series(1, 10)")?;
        }
        Ok(())
    }

    /// Compares the tables. `may_lose_slot` and `may_lose_rows` are what the manual allows.
    pub(super) fn check(
        &self,
        primary: &Node,
        may_lose_slot: bool,
        may_lose_rows: bool,
    ) -> Result<()> {
        let same = |sql: &str| {
            wait_for(sql, APPLIED_AT_MOST, || {
                let [own, theirs] = [self.session()?.value(sql)?, primary.session()?.value(sql)?];
                crate::check::equal(own, theirs, "outside, and in the cluster").map(Some)
            })
            .or_else(|it| {
                fault(
                    "a subscriber lacks rows",
                    format!("{it}\n{}", self.cluster.node(1).log_tail(4)),
                )
            })
        };
        if self.publishes {
            if may_lose_rows {
                self.session()?.run("TRUNCATE incoming")?;
            }
            self.write()?;
            same("SELECT count(*) || ' up to ' || max(a) FROM incoming")?;
        }
        if self.source.is_none() {
            return Ok(());
        }
        let mut session = primary.session()?;
        let has_slot = session.is_true(HAS_SLOT)?;
        if !has_slot && !may_lose_slot {
            return fault("a failover slot is lost", primary.log_tail(5));
        }
        // The subscriber may be ahead of a primary that has lost commits.
        if !has_slot || (may_lose_rows && may_lose_slot) {
            return self.subscribe(primary);
        }
        let until = session.value(LATEST)?.unwrap_or_default();
        same(&format!("SELECT count(*) FROM written WHERE sent_ns <= {until}"))
    }
}
