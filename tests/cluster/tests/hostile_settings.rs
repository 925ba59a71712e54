//! With any valid value of any setting, the cluster accepts writes, and the value can be taken
//! back. The gate takes a sample of `pg_settings`; `PGRAFT_THOROUGH` takes all rows, and
//! `SETTINGS='a b'` those with these names.

use pgraft_cluster::check::{SOON, await_value};
use pgraft_cluster::{Cluster, Node, Options, Result, repetitions, wait_for, with};

const PARTS: usize = 4;
/// Each name, whether it needs a restart, its present value, and a hostile one. The servers share a
/// machine, so `port` would take that of another program.
const VALUES: &str = "\
    SELECT name, context = 'postmaster', setting, value FROM pg_settings, unnest(CASE vartype \
        WHEN 'bool' THEN '{on, off}' WHEN 'enum' THEN enumvals \
        WHEN 'string' THEN '{/missing/file, \"\"}' ELSE ARRAY[min_val, max_val] END) AS value \
    WHERE context <> 'internal' AND value <> setting AND name <> 'port' ORDER BY name, value";
/// A user can override these, so they may refuse the writes of others.
const OVERRIDES: &str = "-c statement_timeout=0 -c transaction_timeout=0 \
                         -c default_transaction_read_only=off -c search_path=public";

fn try_value(cluster: &Cluster, name: &str, needs_restart: bool, value: &str) -> Result<()> {
    let node = cluster.node(2);
    let (code, said) = node.pgraftctl(&["config", "set", &format!("{name}={value}")])?;
    println!("{name} = {value}: {code}, {}", said.lines().last().unwrap_or_default());
    if code == 0 && needs_restart {
        let (code, said) = node.pgraftctl(&["restart", "--pending", "--yes"])?;
        println!("  restart: {code}, {}", said.lines().rev().nth(1).unwrap_or_default());
    }
    let writes = |node: &Node| {
        let target = format!("postgresql://postgres@{}/postgres", node.pg_address());
        let mut psql = node.command("psql");
        psql.env("PGOPTIONS", OVERRIDES).args(["-Xc", "INSERT INTO t VALUES (1)", &target]);
        psql.output().is_ok_and(|output| output.status.success())
    };
    wait_for("a write", 2 * SOON, || Ok(cluster.nodes().iter().any(writes).then_some(())))?;
    if code == 0 {
        node.change(&["config", "unset", name])?;
    }
    if code == 0 && needs_restart {
        node.await_healthy_cluster()?;
        node.change(&["restart", "--pending", "--yes"])?;
    }
    Ok(())
}

fn try_part(part: usize) {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form_with_table(&format!("hostile-{part}"), options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let rows = cluster.node(1).session()?.rows(VALUES)?;
        let only = std::env::var("SETTINGS").ok();
        let step = if only.is_some() { 1 } else { repetitions(41, 1) as usize };
        for row in rows.iter().skip(part).step_by(PARTS * step) {
            let [name, needs_restart, before, value] =
                [0, 1, 2, 3].map(|at| row[at].as_deref().unwrap_or_default());
            if only.as_ref().is_some_and(|only| !only.split(' ').any(|wanted| wanted == name)) {
                continue;
            }
            try_value(cluster, name, needs_restart == "t", value)?;
            let is_set = format!(
                "SELECT count(*) FROM pg_settings WHERE name = '{name}' AND setting <> '{}' \
                 AND sourcefile LIKE '%auto.conf' AND setting = '{value}'",
                before.replace('\'', "''")
            );
            cluster.nodes().iter().try_for_each(|node| await_value(node, &is_set, "0"))?;
        }
        cluster.node(1).await_healthy_cluster()
    });
}

#[test]
fn the_first_quarter_of_hostile_values_does_no_lasting_harm() {
    try_part(0);
}

#[test]
fn the_second_quarter_of_hostile_values_does_no_lasting_harm() {
    try_part(1);
}

#[test]
fn the_third_quarter_of_hostile_values_does_no_lasting_harm() {
    try_part(2);
}

#[test]
fn the_last_quarter_of_hostile_values_does_no_lasting_harm() {
    try_part(3);
}
