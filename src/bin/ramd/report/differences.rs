//! Compares what the doctors of the nodes report.

use std::collections::BTreeMap;
use std::fmt::Display;

use pgraft::cluster::settings::{AUTH_FILES, SHARED_KEYS};
use pgraft::server::settings::STANDBY_LIMITS;

use crate::model::answer::Examination;
use crate::model::problem::{Finding, found};

/// Larger differences between clocks make logs and histories hard to read.
const CLOCK_MS_MAX: i64 = 1000;

/// What a node reports about itself.
pub struct Report {
    pub node: String,
    /// By the clock of the client.
    pub asked_unix_ms: u64,
    pub answered_unix_ms: u64,
    pub own: Examination,
}

const INTEGRATION: &str = "postgresql_integration_enabled";

pub fn of(reports: &[Report]) -> Vec<Finding> {
    let version = |name: &str| {
        Some(found::OtherVersions(name, values(reports, |own| own.versions.get(name)?.clone())?))
    };
    let limit = |name: &str| {
        let values = values(reports, |own| Some(own.limits.as_ref()?.get(name)?.configured))?;
        Some(found::OtherLimits(name, values))
    };
    let origins =
        reports.iter().find_map(|it| it.own.origins_max.as_ref()).and_then(|(name, _)| {
            Some(found::OtherLimits(name, values(reports, |own| Some(own.origins_max.clone()?.1))?))
        });
    let of_key = |name: &str| values(reports, |own| own.pgraft.get(name).cloned());
    let checksum = |own: &Examination| Some(format!("checksum {:08x}", own.revocations?));
    let all = (["PostgreSQL", "pgraft", "ramd"].map(version).into_iter())
        .chain(STANDBY_LIMITS.map(limit))
        .chain(SHARED_KEYS.map(|name| Some(found::OtherKeys(name, of_key(name)?))))
        .chain([origins, of_key(INTEGRATION).map(found::OtherIntegration)])
        .chain([values(reports, checksum).map(found::OtherRevocations)])
        .chain(AUTH_FILES.map(|(name, _)| rule(reports, name)));
    clocks(reports).chain(all.flatten().map(|finding| finding.on("cluster"))).collect()
}

/// A clock was read between the request and its answer.
fn clocks(reports: &[Report]) -> impl Iterator<Item = Finding> {
    let ahead_of = |report: &Report, unix_ms: u64| report.own.unix_ms.wrapping_sub(unix_ms) as i64;
    let last = reports.iter().map(|report| ahead_of(report, report.asked_unix_ms)).min();
    reports.iter().filter_map(move |report| {
        let ahead = ahead_of(report, report.answered_unix_ms).saturating_sub(last?);
        (ahead > CLOCK_MS_MAX).then(|| found::OtherClock(ahead).on(&report.node))
    })
}

/// The first rule in which the files differ. A client that it concerns may fail after a failover.
fn rule(reports: &[Report], name: &str) -> Option<Finding> {
    let most = reports
        .iter()
        .filter_map(|report| report.own.rules.get(name)?.as_ref())
        .map(Vec::len)
        .max();
    let quoted = |rule: &String| format!("\"{}\"", rule.replace(char::is_control, " "));
    let (number, rules) = (0..most?).find_map(|at| {
        let rule = |own: &Examination| {
            Some(own.rules.get(name)?.as_ref()?.get(at).map_or("none".into(), quoted))
        };
        Some((at + 1, values(reports, rule)?))
    })?;
    Some(found::OtherRules(name, number, rules))
}

/// Each known value with the nodes that have it, unless all have the same.
fn values<T: Ord + Display>(
    reports: &[Report],
    value: impl Fn(&Examination) -> Option<T>,
) -> Option<String> {
    let mut nodes = BTreeMap::<T, Vec<&str>>::new();
    for report in reports {
        if let Some(value) = value(&report.own) {
            nodes.entry(value).or_default().push(&report.node);
        }
    }
    let values = nodes.iter().map(|(value, on)| format!("{value} on {}", on.join(", ")));
    (nodes.len() > 1).then(|| values.collect::<Vec<_>>().join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each node has a clock and a version of pgraft.
    fn problems(nodes: &[(u64, Option<&str>)]) -> Vec<String> {
        let report = |(id, &(unix_ms, version)): (u32, &(u64, Option<&str>))| {
            let versions = [("pgraft".to_owned(), version.map(str::to_owned))].into();
            let own = Examination { unix_ms, versions, ..Examination::default() };
            Report { node: format!("db{id}"), asked_unix_ms: 10_000, answered_unix_ms: 10_500, own }
        };
        let found = of(&Vec::from_iter((1..).zip(nodes).map(report)));
        found.iter().map(|found| format!("{}: {}", found.node, found.problem)).collect()
    }

    #[test]
    fn only_clocks_that_certainly_differ_are_found() {
        assert!(problems(&[(10_000, None), (11_500, None)]).is_empty());
        let expected = "db2: its clock is at least 1001 ms ahead of another node's";
        assert_eq!(problems(&[(10_000, None), (11_501, None)]), [expected]);
    }

    #[test]
    fn different_values_of_postgresql_integration_enabled_are_found() {
        let report = |value: &str| {
            let pgraft = [(INTEGRATION.to_owned(), value.to_owned())].into();
            let own = Examination { pgraft, ..Examination::default() };
            Report { node: value.to_owned(), asked_unix_ms: 0, answered_unix_ms: 0, own }
        };
        assert_eq!(of(&["true", "true"].map(report)).len(), 0);
        assert_eq!(of(&["true", "false"].map(report)).len(), 1);
    }

    #[test]
    fn different_lists_of_revoked_certificates_are_found() {
        let report = |revocations| {
            let own = Examination { revocations, ..Examination::default() };
            Report { node: "db".to_owned(), asked_unix_ms: 0, answered_unix_ms: 0, own }
        };
        assert_eq!(of(&[Some(1), Some(1), None].map(report)).len(), 0);
        assert_eq!(of(&[Some(1), Some(2)].map(report)).len(), 1);
    }

    #[test]
    fn different_versions_are_found_unless_one_is_unknown() {
        let (old, new) = ((0, Some("1.0.0")), (0, Some("1.1.0")));
        let expected = "cluster: the nodes run different versions of pgraft: 1.0.0 on db1; \
                        1.1.0 on db2, db3";
        assert_eq!(problems(&[old, new, new]), [expected]);
        assert!(problems(&[(0, None), new, new]).is_empty());
    }
}
