//! The plan of `pgraftctl recover`: which survivor has the state of the cluster, and which has the
//! most WAL (docs/decisions/recovery.md).

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use super::{Known, has_diverged};
use crate::bugs::{self, Bug};
use crate::cluster::recovery::refusal_for_newcomer;
use crate::cluster::{Recovery, Survivor, WalPosition};
use crate::lsn::Lsn;
use crate::raft::NodeId;

/// What a recovery does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The node whose state is kept, and its request. `None`: the cluster is recovered already.
    pub founder: Option<(u32, Recovery)>,
    /// The members that answer.
    pub survivors: Vec<u32>,
    /// If the archive has a later timeline: whether the next primary could replay it.
    pub can_replay: Option<bool>,
    /// The reason, if two sites might accept writes after the recovery. It then needs `--force`.
    pub doubt: Option<String>,
    /// For the user, a sentence a line.
    pub text: String,
}

fn refuse<T>(message: String, hint: &str) -> Known<T> {
    Err((message, hint).into())
}

/// `give_up` and `wanted`, the next primary, are ids or names as the user has typed them.
pub fn plan(answers: &[Survivor], give_up: &[String], wanted: Option<&str>) -> Known<Plan> {
    let Some(best) = best_state(answers) else { return refuse("no node answers".to_owned(), "") };
    let members = Names(&best.members);
    // A removed node may have the latest log. The recovery then makes it a member again.
    let is_member = |it: &&Survivor| {
        best.members.is_empty() || best.members.contains_key(&it.node) || it.node == best.node
    };
    let survivors = Vec::from_iter(answers.iter().filter(is_member));
    let ids = Vec::from_iter(survivors.iter().map(|it| it.node));
    if answers.iter().any(|it| it.has_quorum && it.recovered_ms == best.recovered_ms) {
        if best.recovered_ms == 0 || give_up.iter().any(|name| members.find(name).is_ok()) {
            let hint = "Remove lost nodes with `pgraftctl remove`.";
            return refuse("a majority of the nodes answers".to_owned(), hint);
        }
        let text = "The cluster is recovered already.\n".to_owned();
        return Ok(Plan { founder: None, survivors: ids, can_replay: None, doubt: None, text });
    }
    let all = answers.iter().flat_map(|it| &it.newcomers);
    let mut later = best.newcomers.iter().chain(all.filter(|(_, at)| **at > best.last_entry.1));
    if let Some((message, hint)) = later.next().map(|(node, _)| refusal_for_newcomer(*node)) {
        return refuse(message, hint);
    }
    let lost = lost_members(best, &survivors)?;
    // An interrupted recovery has given up some of them already.
    let given_up = give_up.iter().map(|name| members.find(name));
    let given_up = given_up.filter(|found| found.is_ok() || best.recovered_ms == 0);
    let given_up = given_up.collect::<Known<BTreeSet<u32>>>()?;
    if let Some(node) = given_up.difference(&lost).next() {
        return refuse(
            format!("{} answers", members.of(*node)),
            "Give up only nodes that are lost.",
        );
    }
    let primary = match wanted {
        None => most_advanced(best, &survivors)?,
        Some(name) => {
            let node = members.find(name)?;
            let running = survivors.iter().find(|it| it.node == node && it.position.timeline != 0);
            *running.ok_or((format!("the server of {name} does not run"), ""))?
        }
    };
    // Without a reason, the log and the WAL come from one node.
    let founder = if rank(primary) == rank(best) { primary } else { best };
    let other_generation = survivors.iter().map(|it| it.other_generation).max().unwrap_or(0);
    let follows_site = founder.follows_site
        || (other_generation > founder.generation && !founder.other_site.is_empty());
    let founder = &Survivor { follows_site, ..founder.clone() };
    let mut text = describe(founder, primary, &survivors, &lost);
    let doubt = doubt(founder, &survivors);
    if let Some(doubt) = &doubt {
        text += &format!("WARNING: {doubt}. If it was promoted, both sites accept writes.\n");
    }
    let is_later =
        |it: &&WalPosition| survivors.iter().all(|of| it.timeline > of.position.timeline);
    let later = Some(&primary.archived).filter(is_later).filter(|_| !follows_site);
    let is_able = |it: &Survivor| later.is_some_and(|later| !has_diverged(&it.position, later));
    let can_replay = later.map(|_| is_able(primary));
    if let Some(WalPosition { timeline, .. }) = later {
        let other = survivors.iter().find(|it| is_able(it)).filter(|_| !is_able(primary));
        let to = other.map_or(String::new(), |it| format!(" --to {}", members.of(it.node)));
        let advice = match is_able(primary) || other.is_some() {
            true => format!("If the lost nodes have written it, --from-archive{to} is needed"),
            false => "Only a restored backup could replay it".to_owned(),
        };
        text += &format!("WARNING: the WAL archive has timeline {timeline}. {advice}.\n");
    }
    if primary.is_archive_silent {
        text += "WARNING: restore_command does not answer. The archive may have later commits.\n";
    } else if primary.is_archive_empty {
        text += "WARNING: restore_command finds no recent WAL. Check that the archive is there.\n";
    } else if primary.is_behind_archive && later.is_none() {
        text += "WARNING: the next primary has not restored all WAL of the archive yet.\n";
    }
    if given_up != lost {
        let message =
            format!("all lost members must be named; this is the plan:\n{}", text.trim_end());
        let list = members.list(&lost).replace(", ", ",");
        return refuse(message, &format!("If they are lost for good, add --give-up {list}."));
    }
    let id = |node: u32| NodeId::new(node.into());
    let timelines = answers
        .iter()
        .flat_map(|it| it.timelines.keys().chain([&it.position.timeline, &it.archived.timeline]));
    let recovery = Recovery {
        give_up: lost.into_iter().filter_map(id).collect(),
        primary: id(primary.node),
        last_timeline: timelines.copied().max().unwrap_or(0),
        other_generation,
    };
    Ok(Plan { founder: Some((founder.node, recovery)), survivors: ids, can_replay, doubt, text })
}

/// See [`Plan::doubt`]. The `founder` may have missed any change of the sites.
fn doubt(founder: &Survivor, survivors: &[&Survivor]) -> Option<String> {
    match founder.other_site.as_str() {
        _ if founder.follows_site || survivors.iter().any(|it| it.other_site_follows) => None,
        "" if founder.had_other_site => {
            Some("the lost nodes may have paired this cluster with its former site again".into())
        }
        "" => None,
        site => Some(format!("site {site} does not confirm that it is the standby site")),
    }
}

/// Of two logs, the one with the later last entry has all committed entries of the other (Raft
/// §5.4).
pub fn rank(survivor: &Survivor) -> (u64, bool, (u64, u64)) {
    (survivor.recovered_ms, survivor.has_log, survivor.last_entry)
}

/// The survivor that knows most. A copy lacks the store, so it counts only for later settings.
fn best_state(answers: &[Survivor]) -> Option<&Survivor> {
    let best = answers.iter().max_by_key(|it| rank(it))?;
    let is_later = |it: &&Survivor| {
        !it.has_log && it.recovered_ms == best.recovered_ms && it.settings_at > best.last_entry.1
    };
    answers.iter().filter(is_later).max_by_key(|it| rank(it)).or(Some(best))
}

/// The members of which nobody hears. Fails if the others can do without a recovery.
fn lost_members(best: &Survivor, survivors: &[&Survivor]) -> Known<BTreeSet<u32>> {
    let members = Names(&best.members);
    let heard = BTreeSet::from_iter(survivors.iter().flat_map(|it| it.heard.iter().copied()));
    let answers = |node: &u32| survivors.iter().any(|it| it.node == *node);
    let silent = BTreeSet::from_iter(best.members.keys().copied().filter(|node| !answers(node)));
    if let Some(node) = silent.intersection(&heard).find(|node| !best.witnesses.contains(node)) {
        let message = format!("{} answers, but its ramd was not asked", members.of(*node));
        let hint = "Start ramd there, give its address with --url, or repair the network. To give \
                    the node up, stop its server. If the other nodes have a primary, no recovery \
                    is needed: see docs/operations/lost.md.";
        return refuse(message, hint);
    }
    let has_vote =
        |it: &&&Survivor| it.has_log && !it.is_superseded && it.recovered_ms == best.recovered_ms;
    let witnesses = heard.intersection(&best.witnesses).copied();
    let votes =
        BTreeSet::from_iter(survivors.iter().filter(has_vote).map(|it| it.node).chain(witnesses));
    if votes.intersection(&best.voters).count() > best.voters.len() / 2 {
        let hint = "They elect a leader once they reach each other. See `pgraftctl status`.";
        return refuse("a majority of the nodes has its log".to_owned(), hint);
    }
    Ok(&silent - &heard)
}

/// The WAL that may have commits of the cluster. A primary on a timeline that no log has assigned
/// comes from a restore or a manual promotion, and the fence has let no commit pass there. A
/// standby on such a timeline has followed a primary of which the remaining logs do not know.
fn committed(server: &Survivor, epochs: &BTreeMap<u32, u64>) -> WalPosition {
    let mut position = server.position.clone();
    let is_assigned = epochs.contains_key(&position.timeline)
        || epochs.first_key_value().is_none_or(|(first, _)| position.timeline < *first);
    if !is_assigned
        && !server.is_standby
        && let Some(fork) = position.history.pop()
    {
        (position.timeline, position.lsn) = (fork.timeline, fork.ends);
    }
    position
}

/// The server with the most WAL of the latest primary.
fn most_advanced<'a>(best: &'a Survivor, survivors: &[&'a Survivor]) -> Known<&'a Survivor> {
    let is_unknown =
        |it: &&&Survivor| it.position.timeline == 0 || (it.is_replaying && survivors.len() > 1);
    if let Some(server) = survivors.iter().find(is_unknown) {
        let name = Names(&best.members).of(server.node);
        return refuse(
            format!("it is not known yet how much WAL the server of {name} has"),
            "Start that server, and wait until it has replayed its WAL. Or choose another one \
             with --to. If its log shows that restore_command hangs, correct or clear that \
             setting, and reload the server.",
        );
    }
    if bugs::on(Bug::RecoveryByLog) {
        return Ok(best);
    }
    let mut epochs = BTreeMap::new();
    for (timeline, epoch) in survivors.iter().flat_map(|it| &it.timelines) {
        let known: &mut u64 = epochs.entry(*timeline).or_default();
        *known = (*known).max(*epoch);
    }
    let all = Vec::from_iter(survivors.iter().map(|it| (committed(it, &epochs), *it)));
    let is_behind =
        |own: &WalPosition| all.iter().any(|(other, _)| own.compare(other) == Some(Ordering::Less));
    let foremost = all.iter().filter(|(position, _)| !is_behind(position));
    let chosen = foremost.max_by_key(|(position, it)| {
        let epoch = epochs.range(..=position.timeline).next_back().map(|(_, epoch)| *epoch);
        let epoch = epoch.filter(|_| !best.follows_site);
        let is_promoted = it.position != *position;
        let preference = (it.node == best.primary, !it.is_delayed, it.priority, rank(it));
        (epoch, position.timeline, position.lsn, is_promoted, preference)
    });
    Ok(chosen.map_or(best, |(_, server)| server))
}

fn describe(
    founder: &Survivor,
    primary: &Survivor,
    all: &[&Survivor],
    lost: &BTreeSet<u32>,
) -> String {
    let members = Names(&founder.members);
    let (name, Survivor { position: end, .. }) = (members.of(primary.node), primary);
    let mut lines = Vec::from_iter(all.iter().map(|it| match &it.position {
        WalPosition { timeline: 0, .. } => {
            format!("{} has an unknown amount of WAL.", members.of(it.node))
        }
        WalPosition { timeline, lsn, .. } => {
            let (name, more) =
                (members.of(it.node), if it.is_replaying { ", or more" } else { "" });
            format!("{name} has WAL up to {} on timeline {timeline}{more}.", Lsn(*lsn))
        }
    }));
    let of_primary = all.iter().filter(|it| it.timelines == founder.timelines);
    let lacks = of_primary.map(|it| it.primary_lsn).max().unwrap_or(0).saturating_sub(end.lsn);
    lines.push(match if primary.is_replaying { 0 } else { lacks } {
        _ if founder.follows_site => {
            "This is a standby site. Commits that only lost servers have are lost.".to_owned()
        }
        0 => format!("{name} becomes the primary. Commits that only other servers have are lost."),
        bytes => format!("{name} becomes the primary. At least {bytes} bytes of WAL are lost."),
    });
    let source = members.of(founder.node);
    lines.push(match (founder.has_log, founder.members.is_empty()) {
        (true, _) => format!("Settings, roles and the key/value store are those of {source}."),
        (false, false) => {
            format!("Settings and roles are those of {source}. The key/value store is lost.")
        }
        (false, true) => format!(
            "Only the settings in the files of {source} are kept. Add the other nodes again."
        ),
    });
    if !founder.members.is_empty() && !founder.members.contains_key(&founder.node) {
        lines.push(format!(
            "WARNING: node {source} was removed, and becomes a member again. To keep it out, stop \
             its server and its ramd first."
        ));
    }
    if !lost.is_empty() {
        let names = members.list(lost);
        lines.push(format!("Given up: {names}. Make sure that no client can reach them."));
        if all.iter().all(|it| it.is_removed) {
            lines.push(format!(
                "WARNING: they have removed {name}, so they will not learn of this recovery. If \
                 they return, they accept writes."
            ));
        }
        if founder.has_old_members {
            lines.push(
                "WARNING: if they return with pgraft 1.2, they accept writes although they reach \
                 this cluster. Upgrade them before they start."
                    .to_owned(),
            );
        }
    }
    if primary.is_delayed && !founder.follows_site {
        lines.push(format!(
            "WARNING: {name} replays its delayed WAL now, and keeps that role. --to chooses \
             another server."
        ));
    }
    if primary.is_read_only && !founder.follows_site {
        lines.push(format!("WARNING: default_transaction_read_only is on at {name}."));
    }
    if primary.own_standbys as usize >= all.len() && !founder.follows_site {
        lines.push(format!(
            "WARNING: commits will wait for more standbys than are left. Remove \
             synchronous_standby_names at {name}, or add nodes."
        ));
    }
    if founder.is_superseded {
        let why = "the cluster was recovered before without these nodes";
        lines.push(format!("WARNING: {why}, and that one may have later commits."));
        lines.push("WARNING: its nodes will not learn of this, and can accept writes.".to_owned());
    }
    if !founder.other_site.is_empty() && !founder.follows_site {
        let site = &founder.other_site;
        lines.push(format!(
            "WARNING: site {site} may have more WAL, which only its promotion keeps."
        ));
    }
    lines.join("\n") + "\n"
}

/// The members with their names.
struct Names<'a>(&'a BTreeMap<u32, String>);

impl Names<'_> {
    fn of(&self, node: u32) -> String {
        self.0.get(&node).filter(|name| !name.is_empty()).cloned().unwrap_or(node.to_string())
    }

    fn list(&self, nodes: &BTreeSet<u32>) -> String {
        Vec::from_iter(nodes.iter().map(|node| self.of(*node))).join(", ")
    }

    fn find(&self, given: &str) -> Known<u32> {
        let found = self.0.iter().find(|(id, name)| given.parse() == Ok(**id) || *name == given);
        found.map(|(id, _)| *id).ok_or_else(|| {
            let hint = format!("Members: {}.", self.list(&self.0.keys().copied().collect()));
            (format!("there is no member \"{given}\""), hint.as_str()).into()
        })
    }
}
