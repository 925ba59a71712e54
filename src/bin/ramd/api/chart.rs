//! The primary and the lag of each standby in the last hour, for the chart of the web page.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::time::Duration;

use serde::Serialize;

use super::Api;
use crate::base::clock::unix_ms;
use crate::base::threads;

const INTERVAL: Duration = Duration::from_secs(10);
const SAMPLES_MAX: usize = 360;

#[derive(Clone, Debug, Serialize)]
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
}

pub fn run(api: &Api) {
    while !api.daemon.is_exiting() {
        std::thread::sleep(INTERVAL);
        let members = api.cluster().members;
        let primary = members.iter().find(|member| member.is_primary() && member.is_up());
        let primary = primary.map(|member| member.name.clone());
        let lag = members.into_iter().filter_map(|member| Some((member.name, member.lag?)));
        let mut samples = threads::lock(&api.chart.0);
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(Sample { unix_ms: unix_ms(), primary, lag: lag.collect() });
    }
}
