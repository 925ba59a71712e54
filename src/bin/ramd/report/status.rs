//! What is known when a request is answered: the latest snapshot, pgraft's status page as it is
//! now, and the time. The health checks and all answers are functions of it.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use pgraft::cluster::PgRole;
use pgraft::repair::policy::ServerState;
use pgraft::shmem::{FenceMode, Replication, Standing};

use crate::model::checks::Checks;
use crate::model::cluster::SiteLink;
use crate::model::member::Role;
use crate::model::reporter::Activity;
use crate::observe::page::{Page, PageError};
use crate::observe::snapshot::{SNAPSHOT_AGE_MAX, ServerInfo, Snapshot};

/// Members report their positions every second.
const REPORT_AGE_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub struct Status {
    pub snapshot: Arc<Snapshot>,
    pub page: Result<Page, PageError>,
    /// The page of ramd's stand-in, while the server has none.
    pub stand_in: Option<Page>,
    /// Whether this node keeps its vote while its server is down.
    pub keeps_vote: bool,
    pub activity: Activity,
    /// The results of the regular checks.
    pub checks: Checks,
    pub site_link: SiteLink,
    /// The record of the last major upgrade.
    pub upgrade: Option<Arc<pgraft::repair::upgrade::Upgrade>>,
    /// `CLOCK_BOOTTIME`
    pub now_ns: u64,
    pub unix_ms: u64,
}

/// Why a condition does not hold, or is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    #[error("ramd has not checked the server yet")]
    NotObserved,
    #[error("ramd last checked the server {age_ms} ms ago")]
    Outdated { age_ms: u64 },
    #[error("{}{}{reason}", unavailable(*.state), if .reason.is_empty() { "" } else { ": " })]
    Server { state: ServerState, reason: String },
    #[error("the status of pgraft is unknown: {0}")]
    Page(PageError),
    #[error("clients cannot log in at the address of this server")]
    NoLogins,
    #[error("this server is a standby")]
    IsStandby,
    #[error("this server is the primary")]
    IsPrimary,
    #[error("this server is a former primary")]
    IsDeposed,
    #[error("this server is about to stop accepting writes")]
    IsLeaving,
    #[error("this node was removed from the cluster")]
    IsRemoved,
    #[error("this server leads a standby site")]
    IsSiteLeader,
    #[error("node {0} is the primary")]
    OtherPrimary(u32),
    #[error("this node has no valid lease as Raft leader")]
    NoLease,
    #[error("this server does not lead a standby site")]
    NotSiteLeader,
    #[error("{}", not_accepted(*.0))]
    NotAccepted(FenceMode),
    #[error("this standby is not streaming")]
    NotStreaming,
    #[error("this node has no vote")]
    NotVoter,
    #[error("commits do not wait for this standby")]
    NotInRule,
    #[error("the roles of this node keep it from load balancers")]
    NoLoadBalance,
    #[error("synchronous_mode is off")]
    NotSynchronous,
    #[error("commits may wait for this standby")]
    Synchronous,
    #[error("this standby is {bytes} bytes behind")]
    Behind { bytes: u64 },
    #[error("the lag of this standby is unknown")]
    LagUnknown,
    #[error("this node does not match \"{0}\"")]
    Filter(String),
}

fn unavailable(state: ServerState) -> &'static str {
    match state {
        ServerState::Unknown | ServerState::Running => "the state of PostgreSQL is unknown",
        ServerState::Stopped => "PostgreSQL is down",
        ServerState::Rejecting => "PostgreSQL does not accept connections",
        ServerState::Hung => "PostgreSQL does not respond",
    }
}

fn not_accepted(mode: FenceMode) -> &'static str {
    match mode {
        FenceMode::Open => "the time window for commits has ended",
        FenceMode::Paused | FenceMode::Yielded => "commits are paused at the moment",
        FenceMode::Closed | FenceMode::Off => "commits are not allowed on this server",
    }
}

impl Status {
    /// Fails if the snapshot is too old.
    pub fn check_fresh(&self) -> Result<(), Reason> {
        let age = self.snapshot.age(self.now_ns);
        match self.snapshot.taken_ns {
            0 => Err(Reason::NotObserved),
            _ if age <= SNAPSHOT_AGE_MAX => Ok(()),
            _ => Err(Reason::Outdated { age_ms: age.as_millis() as u64 }),
        }
    }

    pub fn server_state(&self) -> ServerState {
        self.check_fresh().map_or(ServerState::Unknown, |()| self.snapshot.server.state)
    }

    /// The server's latest answer. Fails if the server does not respond.
    pub fn server(&self) -> Result<&ServerInfo, Reason> {
        self.check_fresh()?;
        let server = &self.snapshot.server;
        let unavailable = || Reason::Server { state: server.state, reason: server.reason.clone() };
        server.info.as_ref().ok_or_else(unavailable)
    }

    /// The server's latest answer, or what pgraft's page says instead. A server that refuses or
    /// delays ramd's login may well serve its sessions.
    pub fn serving(&self) -> Result<Cow<'_, ServerInfo>, Reason> {
        self.server().map(Cow::Borrowed).or_else(|reason| {
            let serves = |page: &&Page| {
                page.may_commit(self.now_ns)
                    || (self.snapshot.server.is_ready && page.pg_role.is_some())
            };
            let page = self.page.as_ref().ok().filter(serves).ok_or(reason)?;
            let end = page.member(page.primary_id).map_or(0, |primary| primary.wal_lsn);
            let is_known = end != 0 && page.record_lsn != 0;
            Ok(Cow::Owned(ServerInfo {
                in_recovery: page.pg_role == Some(PgRole::Standby),
                streaming: page.replication == Some(Replication::Receiving),
                lag_bytes: is_known.then(|| end.saturating_sub(page.record_lsn)),
                ..ServerInfo::default()
            }))
        })
    }

    pub fn page(&self) -> Result<&Page, Reason> {
        self.page.as_ref().map_err(|error| Reason::Page(error.clone()))
    }

    /// Whether this server accepts writes now. In a cluster of one node there is no fence, and the
    /// lease as Raft leader decides.
    pub fn check_writable(&self) -> Result<(), Reason> {
        self.serving()?;
        if self.is_standby() {
            return Err(Reason::IsStandby);
        }
        let page = self.page()?;
        let is_other = ![0, self.snapshot.node_id].contains(&page.primary_id);
        match page.fence.mode {
            _ if page.may_commit(self.now_ns) => Ok(()),
            _ if is_other => Err(Reason::OtherPrimary(page.primary_id)),
            FenceMode::Off if page.is_member() => match self.now_ns < page.lease_until_ns() {
                true => Ok(()),
                false => Err(Reason::NoLease),
            },
            mode => Err(Reason::NotAccepted(mode)),
        }
    }

    /// The latest answer of the server, unless it was promoted since.
    pub fn current_server(&self) -> Option<&ServerInfo> {
        self.server().ok().filter(|server| server.in_recovery == self.is_standby())
    }

    /// Whether the server is in recovery. pgraft lets commits pass only after the promotion, which
    /// the latest probe may not have seen yet.
    fn is_standby(&self) -> bool {
        let was_standby = self.serving().is_ok_and(|server| server.in_recovery);
        was_standby && !self.page.as_ref().is_ok_and(|page| page.may_commit(self.now_ns))
    }

    /// Whether this server is the one of a standby site that follows the other site.
    pub fn leads_site(&self) -> bool {
        self.is_standby()
            && self.page().is_ok_and(|page| {
                page.site.follows()
                    && page.primary_id == page.node_id
                    && self.now_ns < page.lease_until_ns()
            })
    }

    /// What the server of a member may do, if the page tells.
    pub fn standing(&self, id: u32) -> Option<&Standing> {
        self.page.as_ref().ok()?.standing(id)
    }

    /// How much WAL of the primary this standby has not replayed.
    pub fn lag_bytes(&self) -> Result<u64, Reason> {
        let server = self.serving()?;
        let page = self.page()?;
        let primary = page.member(page.primary_id);
        let heard_us = primary.and_then(|primary| primary.last_contact_unix_us);
        let heard_ms = heard_us.ok_or(Reason::LagUnknown)?.unsigned_abs() / 1000;
        // Without a leader, or a recent report, the known position of the primary is outdated.
        let age = Duration::from_millis(self.unix_ms.saturating_sub(heard_ms));
        match page.has_quorum && age <= REPORT_AGE_MAX {
            true => server.lag_bytes.ok_or(Reason::LagUnknown),
            false => Err(Reason::LagUnknown),
        }
    }

    /// The role of the local server by its own account.
    pub fn role(&self) -> Role {
        match (self.serving(), &self.page) {
            (Ok(_), _) if self.is_standby() => Role::Replica,
            (Ok(_), Ok(page)) if [0, self.snapshot.node_id].contains(&page.primary_id) => {
                Role::Primary
            }
            (Ok(_), Ok(_)) => Role::Deposed,
            _ => Role::Unknown,
        }
    }

    /// The rest of the time window in which commits are allowed.
    pub fn window_left_ms(&self) -> u64 {
        let page = self.page.as_ref().ok().filter(|page| page.may_commit(self.now_ns));
        page.map_or(0, |page| (page.fence.until_ns - self.now_ns) / 1_000_000)
    }

    /// The rest of this node's lease as Raft leader.
    pub fn lease_left_ms(&self) -> u64 {
        let until_ns = self.page.as_ref().map_or(0, Page::lease_until_ns);
        until_ns.saturating_sub(self.now_ns) / 1_000_000
    }
}
