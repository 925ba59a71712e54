//! Measures pgraft and Patroni in the same way: the same servers, clients and kills, and the time
//! from a kill to the next commit on any server. docs/performance.md describes the method.

use std::time::Duration;

use pgraft_cluster::writer::Kind;
use pgraft_cluster::{Cluster, Options, Result};

use crate::daemons::{Daemons, start_ramds};
use crate::moves::{self, Event, Series, samples};
use crate::patroni::{self, Patroni};
use crate::report::Row;
use crate::setup;

/// Patroni needs half a minute for each repetition.
const COUNT: u32 = 3;
/// The interval at which ramd checks its server.
const RAMD_PERIOD: Duration = Duration::from_secs(1);

pub fn measure() -> Result<Vec<Row>> {
    let programs = patroni::fetch()?;
    let mut rows = moves::form("outages", "", false)?.run(|cluster| {
        let mut ramds = start_ramds(cluster)?;
        measure_on(cluster, &mut ramds, "pgraft, default settings", RAMD_PERIOD)
    })?;
    for settings in [patroni::FASTEST, patroni::DEFAULT] {
        let postgresql = setup::postgresql("");
        let options = Options { preload: false, postgresql, ..Options::default() };
        rows.extend(Cluster::prepare("bench-patroni", options)?.run(|cluster| {
            let mut patroni = Patroni::start_all(cluster, &programs, settings)?;
            let name = format!("{}, {} settings", patroni.versions, settings.name);
            measure_on(cluster, &mut patroni, &name, Duration::from_secs(settings.loop_wait))
        })?);
    }
    Ok(rows)
}

/// `period` is the interval at which the daemons do their work.
fn measure_on(
    cluster: &mut Cluster,
    daemons: &mut dyn Daemons,
    name: &str,
    period: Duration,
) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (event, what) in [(Event::KillPostmaster, "postmaster"), (Event::KillNode, "whole node")] {
        let mut series = Series { cluster, daemons, event, count: COUNT, period };
        let outages = series.measure(Kind::Insert, |_, _| Ok(()))?;
        let (times, count) = (samples(&outages, |it| it.after_ms / 1000.0), outages.len());
        rows.push(Row::plain(
            format!("{name}: SIGKILL of the primary's {what}, {count} times: to the next commit"),
            format!(
                "median {:.2} s, from {:.2} to {:.2} s; failovers: {}",
                times.median(),
                times.least(),
                times.most(),
                outages.iter().filter(|it| it.has_moved).count(),
            ),
        ));
    }
    Ok(rows)
}
