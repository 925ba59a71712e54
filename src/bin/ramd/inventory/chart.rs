//! The primary and the lag of each standby in the last hour, for the chart of the web page.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

use serde::Serialize;

use crate::base::clock::unix_ms;
use crate::base::threads;
use crate::model::cluster::Cluster;

const INTERVAL_MS: u64 = 10_000;
const SAMPLES_MAX: usize = 360;

#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Sample {
    unix_ms: u64,
    /// The name of the primary or the site leader, if its server runs.
    primary: Option<String>,
    /// The known lags in bytes, by the names of the standbys.
    lag: BTreeMap<String, u64>,
}

#[derive(Debug, Default)]
pub struct Chart(Mutex<VecDeque<Sample>>);

impl Chart {
    pub fn samples(&self) -> VecDeque<Sample> {
        threads::lock(&self.0).clone()
    }

    /// Takes a sample, unless the last one is recent.
    pub fn sample(&self, cluster: &Cluster) {
        let (mut samples, unix_ms) = (threads::lock(&self.0), unix_ms());
        if samples.back().is_some_and(|last| unix_ms.abs_diff(last.unix_ms) < INTERVAL_MS) {
            return;
        }
        let primary = cluster.primary().filter(|it| it.is_up()).map(|it| it.name.clone());
        let lag = cluster.members.iter().filter_map(|it| Some((it.name.clone(), it.lag?)));
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(Sample { unix_ms, primary, lag: lag.collect() });
    }
}
