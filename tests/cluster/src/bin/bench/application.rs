//! What an application notices of a switchover and of a failover, for each way to connect.

use std::thread::sleep;

use pgraft_cluster::application::{Noticed, during, through};
use pgraft_cluster::{Cluster, Haproxy, Options, Pgbouncer, Ramd, Result};

use crate::moves::{Event, HEARTBEAT, Series, samples};
use crate::report::Row;
use crate::setup;

#[derive(Clone, Copy, PartialEq)]
enum Way {
    AllHosts,
    Haproxy,
    Pgbouncer,
}

/// The longest pause in seconds, and the aim in words.
const CASES: [(Way, Event, f64, &str); 7] = [
    (Way::AllHosts, Event::Transfer, 0.25, "0.25 s; one for each connection, none that had begun"),
    (Way::AllHosts, Event::KillNode, 0.31, "0.31 s; one for each connection"),
    (Way::Haproxy, Event::Transfer, 0.3, "0.3 s; one for each connection"),
    (Way::Haproxy, Event::KillNode, 0.5, "0.5 s; one for each connection"),
    (Way::Pgbouncer, Event::Transfer, 0.3, "0.3 s; none"),
    (Way::Pgbouncer, Event::KillNode, 0.5, "0.5 s; only those in progress"),
    (Way::Pgbouncer, Event::Silence, 1.5, "1.5 s; only those in progress"),
];

pub fn measure() -> Result<Vec<Row>> {
    let mut cases = CASES;
    let release = setup::release().map(|it| measure_case(cases[1], Some(it))).transpose()?;
    // The lease determines this pause, so its aim is that of the last release on the same machine.
    if let Some((_, seconds)) = release {
        (cases[1].2, cases[1].3) = (seconds, "as the last release; one for each connection");
    }
    let rows = cases.into_iter().map(|case| Ok(measure_case(case, None)?.0));
    let release = release
        .map(|(row, _)| Ok(Row::plain(format!("the last release: {}", row.figure), row.measured)));
    rows.chain(release).collect()
}

/// Also returns the median of the pauses.
fn measure_case(
    (way, event, seconds, aim): (Way, Event, f64, &'static str),
    pg_config: Option<std::path::PathBuf>,
) -> Result<(Row, f64)> {
    let postgresql = setup::postgresql("");
    let options =
        Options { failover: true, network: true, postgresql, pg_config, ..Options::default() };
    let runs = Cluster::form_with_table("bench-application", options)?.run(|cluster| {
        let mut ramds = Vec::from_iter(cluster.start_healthy("")?.into_iter().map(Ramd::quiet));
        let haproxy = (way == Way::Haproxy).then(|| Haproxy::start(cluster)).transpose()?;
        haproxy.iter().try_for_each(Haproxy::await_checks)?;
        let pool = (way == Way::Pgbouncer).then(|| Pgbouncer::start_following(cluster, 0, ""));
        let pool = pool.transpose()?;
        let port = haproxy.as_ref().map(|it| it.port).or(pool.as_ref().map(|it| it.port));
        let conninfo = port.map_or_else(|| cluster.conninfo(), through);
        let mut series =
            Series { cluster, daemons: &mut ramds, event, count: 5, period: HEARTBEAT };
        series.repeat(|series, old, pause| {
            sleep(pause);
            let noticed = during(&conninfo, || series.strike(old))?;
            series.repair(old).map(|_| noticed)
        })
    })?;
    let pause = samples(&runs, |it| it.longest_pause.as_secs_f64());
    let failed = samples(&runs, |it| it.errors.len() as f64);
    let is_harmless = |it: &Noticed| match (way, event) {
        (Way::Pgbouncer, Event::Transfer) => it.errors.is_empty(),
        (_, Event::Transfer) => it.most_of_one <= 1 && it.had_begun == 0,
        (Way::Pgbouncer, _) => it.most_of_one <= 1 && it.refusals == 0,
        // A new connection may still reach the postmaster while it is being killed.
        _ => it.most_of_one <= 1,
    };
    runs.iter().filter(|it| !is_harmless(it)).for_each(|it| eprintln!("bench: {it:?}"));
    let way_name = ["all hosts", "HAProxy", "PgBouncer"][way as usize];
    let event_name = match event {
        Event::Transfer => "switchover",
        Event::KillNode => "whole node killed",
        _ => "network of the primary cut",
    };
    let lost: usize = runs.iter().map(|it| it.lost).sum();
    let measured = format!(
        "{:.2} s (at most {:.2}); {} failed (at most {}); {lost} commits lost",
        pause.median(),
        pause.most(),
        failed.median(),
        failed.most(),
    );
    let is_met = pause.median() <= seconds && lost == 0 && runs.iter().all(is_harmless);
    Ok((Row::aimed(format!("{way_name}: {event_name}"), measured, aim, is_met), pause.median()))
}
