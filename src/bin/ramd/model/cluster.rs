//! The state of the cluster. Names such as `scope` are those of Patroni's API (docs/ramd-api.md).

use pgraft::cluster::{CommitWait, SiteRole};
use pgraft::repair::upgrade::Phase;
use serde::{Deserialize, Serialize};

use super::by_name;
pub use super::lineage::Lineage;
use super::member::Member;
use super::moves::Move;
use super::problem::Finding;
use super::reporter::Reporter;
use super::state::Scheduled;
use super::watch::Follower;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Cluster {
    /// `raft_cluster_id`.
    pub scope: String,
    pub lineage: Lineage,
    /// The time of the last `pgraftctl recover`; 0 if there was none, or if it is unknown.
    pub recovered_unix_ms: u64,
    /// Whether clients can write, and what to do if not.
    pub verdict: Verdict,
    /// Everything else that is wrong.
    pub problems: Vec<String>,
    /// The same with the commands that help.
    pub findings: Vec<Finding>,
    /// The members that have a server.
    pub members: Vec<Member>,
    pub witnesses: Vec<Member>,
    /// `None` without another site.
    pub site: Option<SiteState>,
    /// Whether automatic failover is paused.
    pub pause: bool,
    /// Whether `synchronous_mode` is `quorum`, or `auto` and in force.
    pub synchronous_mode: bool,
    /// Whether it is `auto`.
    pub is_auto: bool,
    /// On how many synchronous standbys the log promises each commit, if it promises anything.
    pub standbys_needed: Option<u64>,
    /// The time of the last commits for which that does not hold, by `max_loss`.
    pub max_loss_ms: Option<u32>,
    /// The time without commits if the primary crashed now.
    pub failover_estimate_ms: Option<u32>,
    /// The WAL that commits may write in a second, while they are slowed.
    pub brake_bytes: Option<u64>,
    /// The databases and roles whose `synchronous_commit` does not wait for standbys.
    pub waivers: Vec<String>,
    /// Whether commits go on waiting if these are lost.
    pub is_strict: bool,
    /// Whether too few of them receive WAL, by pgraft's reports.
    pub lacks_standbys: bool,
    /// What commits wait for, as the worker of the primary has measured it.
    #[serde(with = "by_name")]
    #[cfg_attr(test, schemars(with = "by_name::Name<CommitWait>"))]
    pub commit_wait: Option<CommitWait>,
    /// Whether each commit needs a standby in another zone.
    pub needs_zones: bool,
    /// The changes of the primary that may have lost commits, unless a user has taken note.
    pub losses: Vec<Move>,
    /// The last known end of the primary's WAL.
    pub primary_location: Option<u64>,
    pub term: Option<u64>,
    /// The Raft leader.
    pub leader_id: Option<u32>,
    pub primary_id: Option<u32>,
    /// Whether a majority of the nodes can reach each other.
    pub has_quorum: bool,
    /// Changes that are planned for later.
    pub scheduled: Vec<Scheduled>,
    /// `None`: no rolling restart is running.
    pub restart: Option<Restarting>,
    /// `None`: no major upgrade needs attention.
    pub major_upgrade: Option<MajorUpgrade>,
    /// The programs that watch any node, and pause their clients before a switchover.
    pub followers: Vec<Follower>,
    /// The version of pgraft that all members support, and that the log records.
    pub cluster_version: Option<String>,
    /// A later version that waits for some members.
    pub upgrade: Option<Upgrade>,
    /// The node that answers, with details about itself.
    pub reported_by: Reporter,
}

impl Cluster {
    /// Whether this answer and the other one may describe the same cluster.
    pub fn is_same(&self, other: &Cluster) -> bool {
        self.scope == other.scope && !self.lineage.contradicts(other.lineage)
    }

    /// Whether commits wait for a standby. In a cluster of version 1.0 and in a standby site, the
    /// log does not record that, so the value of `synchronous_mode` is used.
    pub fn is_synchronous(&self) -> bool {
        let is_1_0 = matches!(self.cluster_version.as_deref(), None | Some("1.0"));
        match self.standbys_needed {
            Some(needed) => needed > 0 && self.max_loss_ms.is_none(),
            None => self.synchronous_mode && (is_1_0 || self.is_standby_site()),
        }
    }

    /// The mode of replication in a word.
    pub fn mode(&self) -> &'static str {
        // The log promises nothing before the first standby has caught up.
        let commits_wait = self.verdict.writes == Writes::None && self.verdict.node_id.is_some();
        let awaits_first = self.synchronous_mode && commits_wait;
        if self.is_synchronous() || awaits_first { "synchronous" } else { "asynchronous" }
    }

    pub fn is_standby_site(&self) -> bool {
        self.site.as_ref().is_some_and(SiteState::follows)
    }

    /// The member that the log names.
    pub fn primary(&self) -> Option<&Member> {
        self.member(self.primary_id?)
    }

    pub fn member(&self, id: u32) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }
}

/// How far a major upgrade is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct MajorUpgrade {
    pub from: u32,
    pub to: u32,
    /// As in `/api/v1/upgrade`.
    #[cfg_attr(test, schemars(with = "String"))]
    pub phase: Phase,
    /// The node whose server keeps the old version as the way back.
    pub kept: Option<u32>,
    /// All nodes whose servers have yet to follow.
    pub late: Vec<u32>,
    pub needs_backup: bool,
}

/// How far a rolling restart is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Restarting {
    /// The node whose server is due.
    pub node_id: u32,
    /// How many restarts are done.
    pub done: usize,
    pub total: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Upgrade {
    pub version: String,
    /// The names of the members that do not support the version, or are not known to.
    pub waits_for: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Verdict {
    pub writes: Writes,
    /// The node that accepts writes, even if their commits have to wait.
    pub node_id: Option<u32>,
    /// One sentence, such as `Writes OK on db2`.
    pub text: String,
    /// The command that helps; empty if there is nothing to do but wait.
    pub command: String,
    /// Whether a failover might lose acknowledged commits that no report shows.
    pub may_lose: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Writes {
    /// A server accepts writes.
    Ok,
    None,
    /// No node that answers knows the state of the cluster.
    #[default]
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SiteState {
    #[serde(with = "by_name")]
    #[cfg_attr(test, schemars(with = "by_name::Name<SiteRole>"))]
    pub role: Option<SiteRole>,
    pub generation: u64,
    /// The name of the other site; empty if only its archive is known.
    pub other: String,
    pub streams: bool,
    #[serde(flatten)]
    pub link: SiteLink,
}

impl SiteState {
    pub fn follows(&self) -> bool {
        !matches!(self.role, Some(SiteRole::Primary | SiteRole::Drill))
    }
}

/// What ramd knows of both sites.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SiteLink {
    /// The role of the other site; `None` if it does not answer.
    #[serde(with = "by_name")]
    #[cfg_attr(test, schemars(with = "by_name::Name<SiteRole>"))]
    pub other_role: Option<SiteRole>,
    /// Why the other site does not answer.
    pub error: String,
    /// Whether the reason is that it refuses the login.
    pub is_refused: bool,
    /// The known WAL of the primary site that the standby site lacks.
    pub lag_bytes: Option<u64>,
    /// The time since the standby site was last known to have all WAL.
    pub lag_seconds: Option<f64>,
    /// The sites have been on different timelines for some time, although one should stream.
    pub diverged: bool,
    /// The settings in which the sites differed when both last answered.
    #[serde(skip)]
    pub differences: Vec<String>,
}
