//! What a member does all the time, so that the standby site can follow the other one.

use super::{SiteView, end_after_following};
use crate::bugs::{self, Bug};
use crate::cluster::{Site, SiteRole};
use crate::lsn::Lsn;

/// The slot advances by segments of the default size.
const STEP_BYTES: u64 = 16 << 20;

/// This node and its site.
#[derive(Clone, Debug, Default)]
pub struct Own {
    /// What its log says.
    pub site: Site,
    /// It is the Raft leader, and its server answers.
    pub leads: bool,
    /// The timeline of its server, if that is a standby.
    pub timeline: Option<u32>,
    /// The timelines that have a history file in its `pg_wal`, and whether that is a placeholder
    /// or contradicts the other site. A file that is newer than the answer of that is left out.
    pub histories: Vec<(u32, bool)>,
    /// The timeline and the end of the WAL of each server of the site.
    pub positions: Vec<(u32, u64)>,
    /// The log can record that the site has no WAL of its own any more.
    pub may_give_up: bool,
}

/// What is to be done. Each step is independent of the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Remove the history files of these timelines from `pg_wal`.
    RemoveHistories(Vec<u32>),
    /// Write this to the log of this site.
    Set(Box<Site>),
    /// Let the other site keep the WAL for this one only from here on.
    AdvanceSlot(Lsn),
}

/// `other` is the named server of the other site, with its history if it is on another timeline.
pub fn steps(own: &Own, other: &SiteView) -> Vec<Step> {
    let (site, mut steps) = (&own.site, Vec::new());
    let roles = (site.role, other.site.role);
    if roles == (SiteRole::Standby, SiteRole::Primary) && !bugs::on(Bug::HistoriesKept) {
        let stale = stale_histories(own, other);
        steps.extend((!stale.is_empty()).then_some(Step::RemoveHistories(stale)));
    }
    // A change would disturb a move of the role.
    let is_settled = matches!(
        roles,
        (SiteRole::Standby, SiteRole::Primary) | (SiteRole::Primary, SiteRole::Standby)
    );
    if !(own.leads && is_settled && site.other == other.name) {
        return steps;
    }
    let followers = own.positions.iter().filter(|(timeline, _)| *timeline == other.timeline);
    let end = match own.may_give_up && followers.clone().count() == own.positions.len() {
        true => end_after_following(site, other.timeline),
        false => site.end,
    };
    if (&site.servers, site.end) != (&other.servers, end) {
        // With the primary first, the WAL receiver does not wait for a lost one.
        let servers = other.servers.clone();
        steps.push(Step::Set(Site { servers, end, ..site.with_role(site.role) }.into()));
    }
    // The next leader of this site may be any of these.
    if let Some((needed, Lsn(kept))) = followers.map(|(_, lsn)| *lsn).min().zip(other.kept_lsn)
        && needed / STEP_BYTES > kept / STEP_BYTES
    {
        steps.push(Step::AdvanceSlot(Lsn(needed)));
    }
    steps
}

/// The history files that a promotion of this site has left, after which it has followed again.
///
/// A rewound server gets those of later timelines again from one that is not rewound yet. With
/// them, it would neither follow the next timeline of the other site, nor be promoted. And a WAL
/// receiver does not fetch the history of a timeline for which it has a false one.
fn stale_histories(own: &Own, other: &SiteView) -> Vec<u32> {
    let Some(present) = own.timeline.filter(|it| (1..=other.timeline).contains(it)) else {
        return Vec::new();
    };
    let is_used =
        |number| number == other.timeline || other.history.iter().any(|it| it.timeline == number);
    let stale = own.histories.iter().filter(|&&(number, is_false)| {
        number > other.timeline || (is_false && number > present && is_used(number))
    });
    stale.map(|(number, _)| *number).collect()
}
