//! The time without commits after a crash, an isolation, or a switchover of the primary, without
//! ramd.

use pgraft_cluster::writer::Kind;
use pgraft_cluster::{Cluster, Result};

use crate::daemons::ByHand;
use crate::moves::{self, Event, HEARTBEAT, Outage, Series, samples};
use crate::report::Row;

/// Also returns the median and the 99th percentile of a figure, and both as a text.
fn measure(
    cluster: &mut Cluster,
    event: Event,
    figure: fn(&Outage) -> f64,
) -> Result<(Vec<Outage>, [f64; 2], String)> {
    let mut series = Series { cluster, daemons: &mut ByHand, event, count: 30, period: HEARTBEAT };
    let outages = series.measure(Kind::Insert, |_, _| Ok(()))?;
    let [p50, p99] = [0.5, 0.99].map(|share| samples(&outages, figure).quantile(share));
    Ok((outages, [p50, p99], format!("p50 {p50:.0} ms, p99 {p99:.0} ms")))
}

fn lost(outages: &[Outage]) -> Row {
    let sum = |count: fn(&Outage) -> usize| outages.iter().map(count).sum::<usize>();
    let measured = format!("{} of {} acknowledged", sum(|it| it.lost), sum(|it| it.acked));
    Row::aimed("the same: commits lost", measured, "0", sum(|it| it.lost) == 0)
}

pub fn all_kills() -> Result<Vec<Row>> {
    let mut rows = kills("default settings", "")?;
    rows.extend(kills("election timeout 300 ms", "raft_election_timeout_ms = 300\n")?);
    Ok(rows)
}

fn kills(with: &str, pgraft: &str) -> Result<Vec<Row>> {
    moves::form("kills", pgraft, false)?.run(|cluster| {
        let mut rows = Vec::new();
        for (what, event) in
            [("of the postmaster", Event::KillPostmaster), ("of every process", Event::KillNode)]
        {
            let (outages, [p50, p99], measured) = measure(cluster, event, |it| it.after_ms)?;
            let figure = format!(
                "SIGKILL {what} of the primary, {with}, {} times: to the first commit elsewhere",
                outages.len(),
            );
            let (aim, is_met) = match pgraft.is_empty() {
                true => ("p50 < 900 ms, p99 < 1.5 s", p50 < 900.0 && p99 < 1500.0),
                false => ("p50 < 350 ms", p50 < 350.0),
            };
            rows.extend([Row::aimed(figure, measured, aim, is_met), lost(&outages)]);
        }
        Ok(rows)
    })
}

pub fn partitions() -> Result<Vec<Row>> {
    moves::form("partitions", "", true)?.run(|cluster| {
        let (outages, [_, p99], measured) = measure(cluster, Event::Isolate, |it| it.after_ms)?;
        let figure = format!(
            "full partition of the primary, {} times: to the first commit elsewhere",
            outages.len(),
        );
        Ok(vec![Row::aimed(figure, measured, "p99 < 3 s", p99 < 3000.0), lost(&outages)])
    })
}

pub fn switchovers() -> Result<Vec<Row>> {
    moves::form("switchovers", "", false)?.run(|cluster| {
        let (outages, [p50, _], measured) = measure(cluster, Event::Transfer, |it| it.pause_ms)?;
        let figure =
            format!("`pgraft_transfer_leadership()`, {} times: no commit for", outages.len());
        Ok(vec![Row::aimed(figure, measured, "p50 < 300 ms", p50 < 300.0), lost(&outages)])
    })
}
