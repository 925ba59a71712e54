//! The plans that move the role of the primary: switchovers and failovers.

use pgraft::cluster::ranking::Occasion;
use pgraft::cluster::{AdminRequest, Impairment, NoPrimary, PgRole};
use pgraft::raft::NodeId;
use pgraft::shmem::{MemberView, RaftRole};

use super::{
    Executor, Plan, find_member, leading_role, name, no_quorum, page_without_login, usable_page,
};
use crate::model::answer::ApiError;
use crate::model::cluster::Cluster;
use crate::model::member::Member;
use crate::model::problem::{Finding, found};
use crate::observe::page::Page;
use crate::report::status::Status;
use crate::report::successor::{
    ON_REQUEST, Obstacle, QUORUM_LOSS, RETURN_LOSS, best, is_former_primary, lacks_only_logins,
    obstacle,
};

pub(super) fn switchover(
    status: &Status,
    leader: Option<&str>,
    candidate: Option<&str>,
) -> Result<Plan, ApiError> {
    let page = usable_page(status)?;
    let primary = find_primary(page)?;
    if is_lost(page, primary) {
        let message = format!("{}, the primary, does not serve", name(primary));
        return Err(ApiError::new(409, "no_primary", message)
            .hint("To replace it, which may lose commits, use a failover."));
    }
    if let Some(leader) = leader
        && find_member(page, leader)?.id != primary.id
    {
        let message = format!("the primary is {}", name(primary));
        return Err(ApiError::new(412, "not_the_primary", message));
    }
    let candidate = match candidate {
        Some(candidate) => find_candidate(status, page, candidate)?,
        None => best_candidate(status, page, Occasion::Switchover)
            .ok_or_else(|| no_candidate(status))?,
    };
    check_standby(status, page, candidate)?;
    Ok(transfer(page, primary, candidate))
}

/// Refuses a standby that cannot receive the last WAL of the primary, or might not commit.
fn check_standby(status: &Status, page: &Page, standby: &MemberView) -> Result<(), ApiError> {
    let impairment = page.standing(standby.id).and_then(|it| it.impairment);
    if status.snapshot.synchronous && impairment == Some(Impairment::Overridden) {
        let why = Impairment::Overridden.name();
        let message = format!("{} might not commit, because {why}", name(standby));
        return Err(ApiError::new(412, "refused", message)
            .hint("Restart it without that option, which `pgraftctl doctor` names."));
    }
    if !Member::new(status, page, standby).has_diverged() {
        return Ok(());
    }
    let message = format!("{} has WAL that is not in the primary's history", name(standby));
    Err(ApiError::new(412, "not_a_standby", message).hint("It has to be rewound first."))
}

/// Whether the primary does not respond, or is not promoted yet.
pub(super) fn is_lost(page: &Page, primary: &MemberView) -> bool {
    primary.reachable == Some(false) || primary.pg_role != Some(page.named_role())
}

/// Whether the server of the primary is a standby, as it is after a crash in its promotion.
pub fn runs_as_standby(page: &Page, primary: &MemberView) -> bool {
    (primary.pg_role, page.named_role()) == (Some(PgRole::Standby), PgRole::Primary)
}

fn transfer(page: &Page, primary: &MemberView, candidate: &MemberView) -> Plan {
    let (from, to) = (name(primary), name(candidate));
    let role = leading_role(page);
    let text = format!("move {role} from {from} to {to}");
    let sql = Executor::LocalServer(format!("SELECT pgraft_transfer_leadership({})", candidate.id));
    Plan {
        candidate: Some(candidate.id),
        replaces: Some(primary.id),
        is_lossless: true,
        ..Plan::new(text, sql)
    }
}

pub(super) fn failover(status: &Status, candidate: Option<&str>) -> Result<Plan, ApiError> {
    let is_urgent = |page: &&Page| named_primary(page).is_ok_and(|it| is_lost(page, &it));
    let locked = page_without_login(status).filter(is_urgent).filter(|_| candidate.is_some());
    let page = locked.map_or_else(|| usable_page(status), Ok)?;
    let primary = &named_primary(page)?;
    let is_lost = is_lost(page, primary);
    let best = best_candidate(status, page, Occasion::Failover);
    // A former primary that is not rewound yet may be the only server that is left.
    let returns = |member: &&MemberView| {
        is_lost && best.is_none() && is_former_primary(&Member::new(status, page, member))
    };
    let silent = || {
        let others =
            page.members.iter().filter(|it| it.id != primary.id && !page.is_witness(it.id));
        Vec::from_iter(others.filter(|it| it.wal_lsn == 0).map(|it| found::MayHaveMore(name(it))))
    };
    let replace = |next: &MemberView| {
        let loss = expected_loss(status, page, primary, next);
        match next.id == primary.id {
            true => format!("promote {} again, which runs as a standby; {loss}", name(primary)),
            false => format!("replace {} by {}; {loss}", name(primary), name(next)),
        }
    };
    if let Some(candidate) = candidate {
        let candidate = match find_member(page, candidate)? {
            member if member.id == primary.id && runs_as_standby(page, primary) => member,
            member if member.id == primary.id && !is_lost => {
                let message = format!("{} {}", name(member), Obstacle::IsPrimary);
                return Err(ApiError::new(412, "already_done", message));
            }
            member if returns(&member) => member,
            member if is_lost && lacks_only_logins(&Member::new(status, page, member)) => member,
            _ => find_candidate(status, page, candidate)?,
        };
        let mut plan = transfer(page, primary, candidate);
        if let Some(node) = locked.and(NodeId::new(candidate.id.into())) {
            plan.executor = Executor::Node(AdminRequest::TransferLeadership { node });
        }
        let refusal = best.and_then(|best| possible_refusal(status, page, candidate, best));
        let warnings = silent().into_iter().chain(refusal).collect();
        return match is_lost {
            true => Ok(Plan { text: replace(candidate), warnings, is_lossless: false, ..plan }),
            false => check_standby(status, page, candidate).map(|()| plan),
        };
    }
    let by_best = format!("replace {} by the best standby", name(primary));
    let (text, warnings) = match (best, page.members.iter().find(returns)) {
        _ if !is_lost => (by_best, Vec::new()),
        (Some(best), _) => {
            (format!("{by_best}; {}", expected_loss(status, page, primary, best)), silent())
        }
        // If the server that the log names still runs, the leader may promote that one again.
        (None, Some(former)) if !Member::new(status, page, primary).is_up() => {
            (replace(former), silent())
        }
        (None, _) => {
            (by_best + "; the loss is unknown", vec![found::RefusedIf("no server can be promoted")])
        }
    };
    // On another node than the leader, the function would only elect a leader.
    let sql = "SELECT pgraft_force_election() FROM pgraft_status() WHERE raft_role = 'leader'";
    let executor = Executor::LeaderServer(sql.to_owned());
    let plan = Plan::new(text, executor);
    Ok(Plan { replaces: Some(primary.id), warnings, is_lossless: !is_lost, ..plan })
}

/// Warns that the leader may refuse to prefer `candidate` to `best`. Only the leader knows for
/// certain which servers can be promoted, and whether they can fetch WAL.
fn possible_refusal(
    status: &Status,
    page: &Page,
    candidate: &MemberView,
    best: &MemberView,
) -> Option<Finding> {
    let [member, other] = [candidate, best].map(|it| Member::new(status, page, it));
    let condition = if member.id != other.id && (member.held_back || member.has_diverged()) {
        format!("{} can be promoted instead", name(best))
    } else if status.snapshot.synchronous && member.shared_wal_end() < other.shared_wal_end() {
        format!("it cannot fetch the WAL of {}", name(best))
    } else {
        return None;
    };
    Some(found::RefusedIf(condition))
}

/// What is lost if the standby replaces a primary that does not respond.
fn expected_loss(
    status: &Status,
    page: &Page,
    primary: &MemberView,
    standby: &MemberView,
) -> String {
    let others = page.members.iter().filter(|m| m.id != primary.id && !page.is_witness(m.id));
    let (silent, running): (Vec<&MemberView>, _) = others.partition(|other| other.wal_lsn == 0);
    let (last_primary, lsn) = status.snapshot.primary_wal;
    let is_known = last_primary == primary.id && lsn != 0 && standby.wal_lsn != 0;
    let shared = |it: &MemberView| Member::new(status, page, it).shared_wal_end().unwrap_or(0);
    let foremost = running.into_iter().max_by_key(|it| shared(it));
    let most = foremost.map_or(0, shared).max(lsn);
    let bytes = match page.problems.no_primary {
        Some(
            NoPrimary::BehindStopped { node, bytes, .. }
            | NoPrimary::TooFarBehind { node, bytes, .. },
        ) if node.get() == standby.id => Some(bytes),
        _ => is_known.then(|| most.saturating_sub(shared(standby))),
    };
    let lacks_quorum = status.snapshot.synchronous
        && matches!(page.problems.no_primary, Some(NoPrimary::NoCandidate { .. }));
    let mut loss = match bytes {
        None | Some(0) if lacks_quorum => format!("the loss is unknown, and {QUORUM_LOSS}"),
        Some(0) if silent.is_empty() => {
            "it has all WAL that is known, but commits after the primary's last report are lost"
                .to_owned()
        }
        None | Some(0) => "the loss is unknown".to_owned(),
        Some(bytes) => format!("at least {bytes} bytes of WAL are lost"),
    };
    if let Some(other) = foremost.filter(|it| bytes > Some(0) && shared(it) > shared(standby)) {
        let more = shared(other) - shared(standby);
        loss += &format!(", unless it can fetch {more} of them from {}", name(other));
    }
    let member = Member::new(status, page, standby);
    if is_former_primary(&member) {
        loss = RETURN_LOSS.to_owned();
    } else if member.has_diverged() {
        loss += "; commits that an earlier failover has given up may return";
    }
    loss
}

fn find_primary(page: &Page) -> Result<&MemberView, ApiError> {
    if !page.has_quorum {
        return Err(no_quorum());
    }
    page.member(page.primary_id).ok_or_else(|| {
        ApiError::new(409, "no_primary", "there is no primary")
            .hint("`pgraftctl status` shows how to get one.")
    })
}

/// The primary that the log names. If it was removed from the cluster, it counts as lost.
fn named_primary(page: &Page) -> Result<MemberView, ApiError> {
    let (id, name) = (page.primary_id, format!("node {} (removed)", page.primary_id));
    match page.has_quorum && id != 0 && page.member(id).is_none() {
        true => Ok(MemberView { id, name, reachable: Some(false), ..MemberView::default() }),
        false => find_primary(page).cloned(),
    }
}

/// Finds a member that can become the primary.
fn find_candidate<'a>(
    status: &Status,
    page: &'a Page,
    node: &str,
) -> Result<&'a MemberView, ApiError> {
    let member = find_member(page, node)?;
    // Only the Raft leader knows for certain which servers respond.
    let tolerated =
        if page.role == Some(RaftRole::Leader) { ON_REQUEST } else { Some(Obstacle::Silent) };
    let found = obstacle(&Member::new(status, page, member));
    // As the leader of a standby site, a delayed server would pass the role on at once.
    let passes_on = found == Some(Obstacle::HeldBack)
        && page.site.follows()
        && best_candidate(status, page, Occasion::Switchover).is_some();
    let Some(found) = found.filter(|_| found > tolerated || passes_on) else { return Ok(member) };
    let reason = match found {
        Obstacle::IsPrimary => "already_primary",
        Obstacle::NoPriority => "refused",
        Obstacle::NoVote => "not_a_voter",
        _ => "not_a_standby",
    };
    Err(ApiError::new(412, reason, format!("{} {found}", name(member))))
}

/// The standby that may be promoted without a request, by the last reports.
fn best_candidate<'a>(
    status: &Status,
    page: &'a Page,
    occasion: Occasion,
) -> Option<&'a MemberView> {
    page.member(best(&Cluster::seen_by(status), occasion, None)?.id)
}

/// The refusal of a switchover. It says why each standby cannot become the primary.
fn no_candidate(status: &Status) -> ApiError {
    let members = Cluster::seen_by(status).members;
    let standbys = members.iter().filter(|member| !member.is_primary());
    let why = standbys.filter_map(|it| Some(format!("; {} {}", it.name, obstacle(it)?)));
    let message = format!("no standby can become the primary{}", String::from_iter(why));
    ApiError::new(409, "no_candidate", message).hint("`pgraftctl status` shows more.")
}
