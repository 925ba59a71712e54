//! Whether a change of roles, settings or members leaves enough standbys that confirm commits.

use std::iter::successors;

use pgraft::cluster::ranking::Occasion;
use pgraft::cluster::settings::is_of_pgraft;
use pgraft::cluster::{Demand, SettingValues};
use pgraft::config::Config;
use pgraft::primary::goal::demanded;

use super::successor::best;
use crate::model::change::{Change, NodeName};
use crate::model::cluster::Cluster;
use crate::model::member::{Member, RoleValues, State, Trouble};
use crate::model::problem::{Finding, found};

/// Whether the roles let commits on `primary` wait for `member`. `spans_zones`: only standbys in
/// other zones count.
pub fn confirms(member: &Member, primary: &Member, spans_zones: bool) -> bool {
    let RoleValues { synchronous, apply_delay_ms, replicate_from, .. } = &member.roles;
    let zones = [member, primary].map(|it| it.roles.zone.as_deref().unwrap_or_default());
    (member.id != primary.id && *synchronous != Some(false))
        && (apply_delay_ms.unwrap_or(0) == 0 && !member.held_back)
        && replicate_from.as_ref().is_none_or(|from| from == "primary" || is_named(primary, from))
        && (!spans_zones || !zones.contains(&"") && zones[0] != zones[1])
}

/// Whether this standby gets as far with the WAL as commits need, as far as is known. `of_next`:
/// also with that of a new primary, to which it connects only when it has replayed all that it has.
pub fn keeps_up(cluster: &Cluster, member: &Member, of_next: bool) -> bool {
    let primary = cluster.members.iter().find(|it| it.is_primary() && it.is_up());
    let awaits_replay = primary.is_some_and(|it| it.awaits_replay);
    // Only its own ramd knows whether it streams.
    let is_idle = member.accepts_writes.is_some() && member.state != State::Streaming;
    let is_cut_off = (primary.is_some() && member.suffers(Trouble::NoWal))
        || (of_next && member.has_full_disk)
        || (member.holds_replay() && (of_next || awaits_replay || is_idle))
        || (member.awaits_query && awaits_replay)
        || (primary.is_some() && misses_wal(cluster, member))
        // Only a standby with a Raft connection confirms commits.
        || (cluster.standbys_needed.is_some() && member.reachable == Some(false));
    member.is_standby() && member.is_up() && member.repair.is_none() && !is_cut_off
}

/// Whether `member` receives WAL from `primary`, or would do so after its promotion.
fn follows(cluster: &Cluster, member: &Member, primary: &Member) -> bool {
    match member.is_primary() {
        // During a pause, ramd does not make a standby of a former primary.
        true => member.is_up() && !cluster.pause,
        // Nor does it rewind a standby. If a restore is given up, all standbys have diverged.
        false if cluster.pause && member.has_diverged() && !primary.has_diverged() => false,
        // The promotion releases the locks of the lost primary on all standbys.
        false if primary.is_locked_standby() && member.is_locked_standby() => true,
        false => keeps_up(cluster, member, !primary.is_primary() || cluster.is_standby_site()),
    }
}

/// A warning if commits would wait after the change, or would no longer be in two zones. `file` is
/// `pgraft.conf`, and `shared` has the values of the log that override it.
pub fn effect_on_commits(
    change: &Change,
    cluster: &Cluster,
    file: &Config,
    shared: &SettingValues,
) -> Option<Finding> {
    let (mut after, mut values) = (cluster.clone(), shared.clone());
    match change {
        Change::RemoveNode { node: NodeName(node), .. } => {
            let removed = cluster.members.iter().find(|it| is_named(it, node));
            for member in &mut after.members {
                let source = &mut member.roles.replicate_from;
                source.take_if(|source| removed.is_some_and(|it| is_named(it, source)));
            }
            after.members.retain(|it| !is_named(it, node));
            after.witnesses.retain(|it| !is_named(it, node));
        }
        Change::SetRoles { node: NodeName(node), roles } => {
            for Member { roles: old, .. } in
                after.members.iter_mut().filter(|it| is_named(it, node))
            {
                old.synchronous = roles.synchronous.or(old.synchronous);
                old.apply_delay_ms = roles.apply_delay_ms.or(old.apply_delay_ms);
                old.zone = roles.zone.clone().or(old.zone.take());
                old.replicate_from = roles.replicate_from.clone().or(old.replicate_from.take());
            }
        }
        Change::SetSettings { node: None, settings } => {
            for (name, value) in settings.iter().map(|(name, it)| (name.to_lowercase(), it)) {
                values.remove(&name);
                values.extend(value.clone().filter(|_| is_of_pgraft(&name)).map(|it| (name, it)));
            }
        }
        Change::DetachSite {} => {
            let named = after.members.iter_mut().filter_map(|it| it.named_standbys.as_mut());
            named.for_each(|named| named.count += usize::from(named.needs_site));
        }
        _ => return None,
    }
    let before = trouble(cluster, &file.with_shared(shared));
    trouble(&after, &file.with_shared(&values)).filter(|it| before.as_ref() != Some(it))
}

fn trouble(cluster: &Cluster, config: &Config) -> Option<Finding> {
    let named = cluster.member(cluster.primary_id?).filter(|_| !cluster.is_standby_site())?;
    // If the primary is lost, the change concerns the commits of its successor.
    let primary = best(cluster, Occasion::Failover, None).filter(|_| !named.is_up());
    let primary = primary.unwrap_or(named);
    if lacks_confirmers(cluster, config, primary) {
        return Some(found::TooFewStandbys());
    }
    let is_promised = config.needs_standbys() || (config.is_auto() && cluster.synchronous_mode);
    if is_promised && commits_alone(cluster, primary) {
        return Some(found::WaitsForNoStandby());
    }
    let has_other_zone = voters(cluster).any(|it| confirms(it, primary, true));
    (is_promised && config.spans_zones && !has_other_zone).then(found::OneZone)
}

/// Whether the cluster has other servers, but their roles let none confirm commits on `primary`.
pub fn commits_alone(cluster: &Cluster, primary: &Member) -> bool {
    cluster.members.len() > 1 && !cluster.members.iter().any(|it| confirms(it, primary, false))
}

fn voters(cluster: &Cluster) -> impl Iterator<Item = &Member> {
    cluster.members.iter().filter(|it| it.voter != Some(false))
}

/// The number of standbys that must confirm each commit on `primary`, with these settings.
pub fn needed(cluster: &Cluster, config: &Config, primary: &Member) -> usize {
    let (servers, has_witness) = (voters(cluster).count(), !cluster.witnesses.is_empty());
    if !(config.needs_standbys() && servers > 1 && config.is_strict(servers, has_witness)) {
        return 0;
    }
    let (count, spans_zones) = (config.synchronous_count, config.spans_zones);
    let wanted = demanded(Demand { count, spans_zones, ..Demand::default() }, servers) as usize;
    voters(cluster).filter(|it| confirms(it, primary, spans_zones)).count().min(wanted).max(1)
}

/// Whether commits on `primary` would wait, because too few standbys can confirm them.
pub fn lacks_confirmers(cluster: &Cluster, config: &Config, primary: &Member) -> bool {
    if !config.needs_standbys() {
        return lacks_named(cluster, primary, None);
    }
    let able = voters(cluster).filter(|it| confirms(it, primary, config.spans_zones));
    let working = able.filter(|it| follows(cluster, it, primary));
    working.count() < needed(cluster, config, primary)
}

/// Whether commits on `primary` would wait because of its own `synchronous_standby_names`, if the
/// server of node `down` is down.
pub fn lacks_named(cluster: &Cluster, primary: &Member, down: Option<u32>) -> bool {
    let is_in_force =
        cluster.is_auto || (cluster.standbys_needed.is_none() && !cluster.synchronous_mode);
    let Some(named) = primary.named_standbys.as_ref().filter(|_| is_in_force) else { return false };
    let others = || cluster.members.iter().filter(|it| it.id != primary.id && Some(it.id) != down);
    let confirms = |it: &&Member| {
        // A cascading standby follows the primary while its source is gone.
        let is_indirect = it.roles.replicate_from.as_deref().is_some_and(|source| {
            source == "archive" || others().any(|other| is_named(other, source) && other.is_up())
        });
        follows(cluster, it, primary) && !is_indirect
    };
    others().filter(|it| named.includes(it.id)).filter(confirms).count() < named.count
}

fn is_named(member: &Member, node: &str) -> bool {
    member.name == node || node.parse() == Ok(member.id)
}

/// Whether a standby has received nothing for seconds, although its source should have more.
pub fn misses_wal(cluster: &Cluster, member: &Member) -> bool {
    (member.is_cut_off && member.lag > Some(0))
        && (cluster.has_quorum && !cascades_from_archive(cluster, member))
}

/// Whether the member's WAL passes through another standby that follows only the archive.
pub fn cascades_from_archive(cluster: &Cluster, member: &Member) -> bool {
    let source_of = |standby: &&Member| {
        let name = standby.roles.replicate_from.as_ref()?;
        cluster.members.iter().find(|it| it.name == *name && !it.is_primary())
    };
    let mut sources = successors(source_of(&member), source_of).take(cluster.members.len());
    sources.any(|it| it.roles.replicate_from.as_deref() == Some("archive"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::member::Role;
    use crate::model::named_standbys::NamedStandbys;
    use serde_json::{Value, json};

    /// db1 is the primary, db1 and db2 are in one zone, and db4 is stopped. If the settings end
    /// with `cascade`, db2 follows db3. If they end with `lost`, db1 is stopped, too.
    fn effect(settings: &str, change: Value) -> Option<Finding> {
        let member = |(id, zone): (u32, &str)| Member {
            id,
            name: format!("db{id}"),
            role: if id == 1 { Role::Leader } else { Role::Replica },
            state: match id == 4 || (id == 1 && settings.ends_with("lost")) {
                true => State::Stopped,
                false => State::Streaming,
            },
            roles: RoleValues {
                zone: Some(zone.to_owned()),
                replicate_from: (id == 2 && settings.ends_with("cascade")).then(|| "db3".into()),
                ..RoleValues::default()
            },
            ..Member::default()
        };
        let members = (1..).zip(["a", "a", "b", "b"]).map(member).collect();
        let cluster = Cluster { members, primary_id: Some(1), ..Cluster::default() };
        let pairs = settings.split(' ').filter_map(|pair| pair.split_once('='));
        let shared = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let change = match change {
            Value::String(node) => Change::RemoveNode { node: NodeName(node), force: false },
            Value::Array(it) => Change::SetRoles {
                node: NodeName(it[0].to_string()),
                roles: serde_json::from_value(it[1].clone()).unwrap(),
            },
            it => Change::SetSettings { node: None, settings: serde_json::from_value(it).unwrap() },
        };
        let text = "raft_node_id = 1\nraft_cluster_id = c\nraft_data_dir = /raft";
        let file = Config::parse("pgraft.conf".as_ref(), text).unwrap();
        effect_on_commits(&change, &cluster, &file, &shared)
    }

    #[test]
    fn the_standbys_that_an_administrator_has_named_must_follow_the_primary() {
        type Situation = fn(&mut Cluster);
        // db1 is the primary now.
        fn diverge(cluster: &mut Cluster, index: usize) {
            let member = &mut cluster.members[index];
            (member.wal_end, member.branch_lsn, cluster.pause) = (Some(9), Some(5), true);
        }
        let table: [(_, _, _, Situation, _); 20] = [
            ("pgraft_3", 2, Some(1), |it| diverge(it, 2), true),
            ("pgraft_3", 2, Some(1), |it| (1..=2).for_each(|index| diverge(it, index)), false),
            ("pgraft_2", 1, None, |_| {}, false),
            ("pgraft_2", 2, None, |_| {}, true),
            ("pgraft_2", 1, Some(2), |_| {}, true),
            ("pgraft_2", 1, None, |it| it.members[1].roles.replicate_from = Some("3".into()), true),
            ("*", 1, Some(3), |it| it.members[1].roles.replicate_from = Some("3".into()), false),
            ("pgraft_2", 2, None, |it| it.standbys_needed = Some(1), false),
            ("pgraft_3", 1, None, |it| it.members[2].held_back = true, false),
            (
                "pgraft_3",
                1,
                None,
                |it| (it.members[0].awaits_replay, it.members[2].held_back) = (true, true),
                true,
            ),
            ("pgraft_3", 2, None, |it| it.members[2].held_back = true, true),
            (
                "pgraft_3",
                2,
                None,
                |it| it.members[2].impairment = Some(pgraft::cluster::Impairment::ReplayPaused),
                true,
            ),
            ("*", 1, Some(2), |it| it.members[2].trouble = Some(Trouble::NoWal), true),
            (
                "*",
                1,
                Some(2),
                |it| (it.members[2].held_back, it.members[2].state) = (true, State::Running),
                true,
            ),
            ("ANY 2 (*)", 2, None, |_| {}, false),
            ("ANY 2 (*)", 2, None, |it| it.pause = true, true),
            ("ANY 2 (*)", 2, Some(1), |_| {}, true),
            ("ANY 1 (*)", 2, Some(1), |_| {}, false),
            ("*", 2, Some(1), |it| it.members[2].state = State::Hung, true),
            (
                "*",
                2,
                Some(1),
                |it| it.members.iter_mut().for_each(|m| m.state = State::Hung),
                false,
            ),
        ];
        for (row, (names, primary, down, situation, expected)) in table.into_iter().enumerate() {
            let member = |id| Member {
                id,
                role: if id == 1 { Role::Leader } else { Role::Replica },
                state: State::Streaming,
                accepts_writes: Some(id == 1),
                named_standbys: Some(NamedStandbys::parse(names, &[])),
                ..Member::default()
            };
            let mut cluster =
                Cluster { members: (1..=3).map(member).collect(), ..Cluster::default() };
            situation(&mut cluster);
            let primary = cluster.member(primary).unwrap();
            assert_eq!(lacks_named(&cluster, primary, down), expected, "row {row}");
        }
    }

    #[test]
    fn a_change_stops_commits_if_too_few_working_standbys_may_confirm_them() {
        const ZONES: &str = "synchronous_mode=quorum synchronous_zones=2";
        const ONE: &str = "synchronous_mode=quorum synchronous_node_count=1";
        for (settings, change, expected) in [
            (ZONES, json!([3, { "zone": "a" }]), true),
            (ZONES, json!([3, { "zone": "c" }]), false),
            (ZONES, json!([1, { "zone": "" }]), true),
            (ZONES, json!([3, { "synchronous": false }]), true),
            (ZONES, json!([3, { "apply_delay_ms": 1 }]), true),
            (ZONES, json!([3, { "apply_delay_ms": 0, "replicate_from": "db1" }]), false),
            (ZONES, json!([3, { "replicate_from": "db2" }]), true),
            (ZONES, json!("db3"), true),
            (ZONES, json!("db2"), false),
            (ZONES, json!({ "synchronous_node_count": "2" }), true),
            (ZONES, json!({ "synchronous_zones": null, "work_mem": "1MB" }), false),
            ("synchronous_zones=2", json!("db3"), false),
            (&format!("{ONE} cascade"), json!("db3"), false),
            (ONE, json!([3, { "synchronous": false }]), false),
            (&format!("{ONE} lost"), json!([3, { "synchronous": false }]), true),
            ("max_loss=1s synchronous_zones=2 synchronous_mode_strict=false", json!("3"), false),
            ("synchronous_node_count=3", json!({ "max_loss": "1s" }), true),
        ] {
            let expected = expected.then(found::TooFewStandbys);
            assert_eq!(effect(settings, change.clone()), expected, "{change} with {settings}");
        }
    }

    #[test]
    fn without_strict_mode_a_change_may_leave_commits_in_one_zone() {
        let settings = "synchronous_mode=quorum synchronous_zones=2 synchronous_mode_strict=false";
        assert_eq!(effect(settings, json!([1, { "zone": "" }])), Some(found::OneZone()));
        assert_eq!(effect(settings, json!([1, { "zone": "b" }])), None);
    }

    #[test]
    fn without_strict_mode_a_change_may_leave_commits_without_a_standby() {
        let member = |id| Member { id, name: format!("db{id}"), ..Member::default() };
        let members = vec![member(1), member(2)];
        let cluster = Cluster { members, primary_id: Some(1), ..Cluster::default() };
        let text = "raft_node_id = 1\nraft_cluster_id = c\nraft_data_dir = /raft\n\
                    synchronous_mode = quorum\nsynchronous_mode_strict = false";
        let file = Config::parse("pgraft.conf".as_ref(), text).unwrap();
        for (node, expected) in [("db1", None), ("db2", Some(found::WaitsForNoStandby()))] {
            let roles = RoleValues { apply_delay_ms: Some(1), ..RoleValues::default() };
            let change = Change::SetRoles { node: NodeName(node.into()), roles };
            assert_eq!(effect_on_commits(&change, &cluster, &file, &[].into()), expected);
        }
    }
}
