//! The words for the state of the cluster, the same in the terminal and on the web page. They
//! depend only on the fields of a [`Cluster`] that the API has.

use pgraft::cluster::SiteRole;
use pgraft::lsn::Lsn;
use pgraft::size;

use super::roles;
use super::successor::{ON_REQUEST, obstacle};
use super::verdict::next_step;
use crate::model::cluster::{Cluster, Writes};
use crate::model::event::Mood;
use crate::model::member::{Member, Role, State};
use crate::model::screen::{HEAD, Row, Screen};

/// Servers are asked once a second.
const OLD_MS: u64 = 2000;

/// `time` returns the text for a number of milliseconds since 1970.
pub fn of(cluster: &Cluster, time: fn(u64) -> String) -> Screen {
    let works = cluster.verdict.writes == Writes::Ok || cluster.is_standby_site();
    let may_switch = cluster.has_quorum && cluster.primary().is_some_and(Member::is_up);
    let successors = cluster.members.iter().filter(|it| may_switch && obstacle(it) <= ON_REQUEST);
    Screen {
        headline: cluster.verdict.text.clone(),
        mood: match cluster.problems.is_empty() && cluster.losses.is_empty() {
            _ if !works => Mood::Bad,
            true => Mood::Good,
            false => Mood::Neutral,
        },
        next_step: next_step(cluster),
        losses: losses(cluster, time),
        choices: choices(cluster),
        summary: summary(cluster),
        head: HEAD,
        rows: cluster.members.iter().chain(&cluster.witnesses).map(|it| row(cluster, it)).collect(),
        notes: notes(cluster, time),
        problems: cluster.problems.clone(),
        successors: successors.map(|it| it.name.clone()).collect(),
        can_pause: cluster.has_quorum,
    }
}

fn losses(cluster: &Cluster, time: fn(u64) -> String) -> Vec<String> {
    let lines = (cluster.losses.iter())
        .map(|it| format!("LOSS at {}: {}; {}", time(it.unix_ms), it.event(), it.losses()));
    let advice =
        "-> pgraftctl acknowledge  # after you have read docs/operations/after-failover.md";
    lines.chain((!cluster.losses.is_empty()).then(|| advice.to_owned())).collect()
}

fn summary(cluster: &Cluster) -> String {
    let version = cluster.cluster_version.as_ref();
    let version = version.map_or(String::new(), |version| format!(", version {version}"));
    let is_off = cluster.lacks_integration() || cluster.members.iter().any(|it| it.failover_is_off);
    let failover = match cluster.pause {
        true => "PAUSED",
        false if is_off => "off",
        false => "on",
    };
    format!("cluster {}{version}, automatic failover {failover}, {}", cluster.scope, cluster.mode())
}

/// What each standby has, while the primary is lost.
fn choices(cluster: &Cluster) -> Vec<String> {
    let is_lost = !cluster.is_standby_site()
        && cluster.verdict.node_id.is_none()
        && cluster.members.iter().any(|member| member.is_primary() && !member.is_up());
    let standbys = || cluster.members.iter().filter(|member| is_lost && member.is_standby());
    let most = standbys().filter_map(Member::shared_wal_end).max();
    let line = |member: &Member| {
        let end = member.shared_wal_end()?;
        // Without a majority here, the primary may still be committing.
        let known = cluster.primary_location.filter(|_| cluster.has_quorum);
        let loss = match known.map(|known| known.max(most.unwrap_or(0)) - end) {
            Some(0) if !cluster.verdict.may_lose => "nothing that is known".to_owned(),
            None | Some(0) => "an unknown amount".to_owned(),
            Some(lost) => format!("at least {}", size::format(lost)),
        };
        let wal = if Some(end) == most { "the most WAL," } else { "WAL" };
        let unless = most.filter(|most| *most > end).map_or(String::new(), |most| {
            format!(", unless it can fetch {} from another standby", size::format(most - end))
        });
        let (name, end) = (&member.name, Lsn(end));
        Some(format!("{name} has {wal} up to {end}; a failover to it loses {loss}{unless}"))
    };
    let mut lines = Vec::from_iter(standbys().filter_map(line));
    let down = cluster.members.iter().filter(|it| !it.is_primary() && !it.has_known_wal());
    if !lines.is_empty() {
        lines.extend(down.map(|member| format!("{} may have more", member.name)));
    }
    lines
}

fn row(cluster: &Cluster, member: &Member) -> Row {
    let unknown = || "-".to_owned();
    let address = match (&member.host, member.port) {
        (Some(host), Some(port)) if host.contains(':') => format!("[{host}]:{port}"),
        (Some(host), Some(port)) => format!("{host}:{port}"),
        _ => unknown(),
    };
    let role = match member.role {
        Role::Leader if cluster.is_standby_site() => "site leader",
        Role::Leader | Role::Primary => "primary",
        Role::Replica => "standby",
        Role::QuorumStandby => "sync standby",
        Role::Deposed => "former primary",
        Role::Witness => "witness",
        Role::Unknown => "unknown",
    };
    let restart = if member.pending_restart == Some(true) { ", restart pending" } else { "" };
    let age = member.age_ms.filter(|ms| *ms >= OLD_MS);
    let age = age.map_or(String::new(), |ms| format!(", {} s ago", ms / 1000));
    let cells = [
        member.id.to_string(),
        member.name.clone(),
        role.to_owned(),
        member.repair.clone().unwrap_or_else(|| member.state.to_string()) + restart,
        member.lag.map_or_else(unknown, size::format) + &age,
        member.timeline.map_or_else(unknown, |timeline| timeline.to_string()),
        member.version.map_or_else(unknown, |number| version(number.into())),
        address,
    ];
    let is_blocked = cluster.verdict.writes == Writes::None && !cluster.is_standby_site();
    let mood = match member.state {
        _ if member.is_primary() && is_blocked => Mood::Bad,
        State::Unknown => Mood::Neutral,
        _ if !member.is_up() => Mood::Bad,
        _ if member.role == Role::Deposed || !member.reason.is_empty() => Mood::Neutral,
        _ => Mood::Good,
    };
    let source = match (member.source_id, &member.roles.replicate_from) {
        _ if member.is_primary() => None,
        (Some(id), _) => cluster.member(id),
        (None, Some(name)) => cluster.members.iter().find(|it| it.name == *name),
        (None, None) => cluster.primary(),
    };
    Row {
        cells,
        mood,
        has_server: member.role != Role::Witness,
        source: source.map(|it| it.name.clone()),
        is_streaming: member.state == State::Streaming,
    }
}

fn notes(cluster: &Cluster, time: fn(u64) -> String) -> Vec<Vec<String>> {
    let followers = cluster.followers.iter();
    let followers =
        followers.map(|it| it.name.clone() + if it.is_silent { " (silent)" } else { "" });
    let followers = Some(Vec::from_iter(followers).join(", ")).filter(|names| !names.is_empty());
    let planned = cluster.scheduled.iter().map(|change| {
        let to = change.candidate.as_ref().map_or(String::new(), |to| format!(" to {to}"));
        format!("planned for {}: {}{to}", time(change.unix_ms), change.name)
    });
    let upgrade = cluster.upgrade.iter().map(|upgrade| {
        let (version, nodes) = (&upgrade.version, upgrade.waits_for.join(", "));
        format!("version {version} begins once pgraft {version} runs on {nodes}")
    });
    let restart = cluster.restart.iter().map(|it| {
        let name = cluster.member(it.node_id).map_or("", |member| &member.name);
        format!("rolling restart: at {name}, {} of {} done", it.done, it.total)
    });
    let all = [
        Vec::from_iter(sites(cluster)),
        roles::summary(cluster),
        Vec::from_iter(followers.map(|names| format!("followers: {names}"))),
        planned.chain(restart).collect(),
        upgrade.collect(),
    ];
    all.into_iter().filter(|lines| !lines.is_empty()).collect()
}

/// The roles of both sites, and the lag between them.
pub fn sites(cluster: &Cluster) -> Option<String> {
    let site = cluster.site.as_ref()?;
    let name = |role: Option<SiteRole>| role.map_or("unknown", SiteRole::name);
    let mut line = format!("site {}: {}", cluster.scope, name(site.role));
    if !site.other.is_empty() {
        line += &format!(", site {}: {}", site.other, name(site.link.other_role));
    }
    line += if site.streams { ", by streaming" } else { ", by the archive" };
    line.extend(site.link.lag_seconds.map(|seconds| format!(", lag {seconds:.0} s")));
    line.extend(site.link.lag_bytes.map(|lag| format!(" ({})", size::format(lag))));
    Some(line)
}

/// `server_version_num` as people write it.
pub fn version(number: u64) -> String {
    format!("{}.{}", number / 10_000, number % 10_000)
}
