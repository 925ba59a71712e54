//! A member in the state of the cluster.

use std::fmt;

use pgraft::cluster::Impairment;
use serde::{Deserialize, Serialize};

use super::by_name;
use super::checks::{Checks, LoginFailure};
use super::named_standbys::NamedStandbys;
use super::whole::optional_whole;

/// These are the names of Patroni.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The primary that the log names, or the leader of a standby site.
    Leader,
    /// A primary by its own account.
    Primary,
    Replica,
    QuorumStandby,
    /// A former primary that is not a standby yet.
    Deposed,
    Witness,
    #[default]
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "MemberState"))]
#[serde(rename_all = "lowercase")]
pub enum State {
    Running,
    Streaming,
    Rejecting,
    Stopped,
    Hung,
    Unreachable,
    #[default]
    #[serde(other)]
    Unknown,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The kind of [`Member::reason`], if ramd can log in or the server is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Trouble {
    /// The data directory is empty.
    NoData,
    /// `pg_wal` is empty.
    NoWalDisk,
    /// The server has ended during its start.
    FailedStart,
    /// The same, because of data that only a copy can replace.
    LostData,
    /// A repair would remove commits whose WAL ramd could not save.
    UnsavedCommits,
    /// A repair would remove commits from after the promotion of the other site.
    LaterCommits,
    /// `raft_data_dir` is empty.
    NoLog,
    /// `pgraft_stop()` was called, or `pgraft_start()` was not.
    NotStarted,
    /// Consensus does not run for another reason.
    NoConsensus,
    /// The standby should stream, but does not.
    NoWal,
    #[serde(other)]
    Other,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Member {
    pub id: u32,
    pub name: String,
    pub role: Role,
    pub state: State,
    /// The reason if the server does not do its work; may be empty.
    pub reason: String,
    #[cfg_attr(test, schemars(skip))]
    pub trouble: Option<Trouble>,
    /// Why its own ramd cannot log in.
    #[cfg_attr(test, schemars(skip))]
    pub login_failure: Option<LoginFailure>,
    pub host: Option<String>,
    pub port: Option<u16>,
    pub timeline: Option<u32>,
    /// `server_version_num`.
    pub version: Option<u32>,
    /// Whether a changed setting needs a restart of the server.
    pub pending_restart: Option<bool>,
    /// WAL of the primary that a standby has not replayed, in bytes.
    pub lag: Option<u64>,
    /// The age of the values that come from the server.
    pub age_ms: Option<u64>,
    /// The WAL position as a number of bytes, and in PostgreSQL's format.
    pub location: Option<u64>,
    pub lsn: Option<String>,
    pub raft_address: Option<String>,
    pub raft_leader: bool,
    pub voter: Option<bool>,
    pub reachable: Option<bool>,
    pub last_contact_ms: Option<u64>,
    pub round_trip_us: Option<u64>,
    /// Whether the server accepts writes, by its own ramd.
    pub accepts_writes: Option<bool>,
    /// The API of its ramd, if that answers.
    pub api_url: Option<String>,
    /// The roles that do not have their defaults.
    pub roles: RoleValues,
    /// Whether the server is behind on purpose: delayed, or following only the WAL archive.
    pub held_back: bool,
    /// Whether it cannot become the primary, because commits must span zones and it has none.
    pub lacks_zone: bool,
    /// Whether pgraft finds that its server would be a poor primary.
    pub is_impaired: bool,
    /// Why the server would be a poor primary. pgraft reports this even if ramd cannot log in.
    #[serde(with = "by_name")]
    #[cfg_attr(test, schemars(with = "by_name::Name<Impairment>"))]
    pub impairment: Option<Impairment>,
    /// Whether its `postgresql_integration_enabled` is off.
    pub lacks_integration: bool,
    /// Whether its ramd does not repair it automatically.
    pub rejoin_is_off: bool,
    /// Whether it would promote no standby as the Raft leader.
    pub failover_is_off: bool,
    /// Whether its server is being shut down, which may wait for sessions.
    pub is_stopping: bool,
    /// Whether it is one of the standbys in the rule for commits.
    pub confirms_commits: Option<bool>,
    /// The administrator's own `synchronous_standby_names` on its server.
    #[serde(skip)]
    pub named_standbys: Option<NamedStandbys>,
    /// Whether commits on its server wait for the replay of standbys (`remote_apply`).
    #[serde(skip)]
    pub awaits_replay: bool,
    /// Whether `default_transaction_read_only` is on in the configuration of its server.
    #[serde(skip)]
    pub is_read_only: bool,
    /// Whether the file system of its data directory is full.
    #[serde(skip)]
    pub has_full_disk: bool,
    /// Whether the file system of its `ramd_state_directory` is full.
    #[serde(skip)]
    pub has_full_state_disk: bool,
    /// Whether the file system of one of its tablespaces is full.
    #[serde(skip)]
    pub has_full_tablespace: bool,
    /// Whether it is a standby with a setting such as `recovery_target_time`.
    #[serde(skip)]
    pub has_recovery_target: bool,
    /// Whether a query holds up its replay for long, or keeps it from connecting to its source.
    #[serde(skip)]
    pub awaits_query: bool,
    /// Whether the file system of its `raft_data_dir` is full.
    #[serde(skip)]
    pub has_full_raft_disk: bool,
    /// Whether its server has lost WAL that it had confirmed, so that it is never promoted.
    #[serde(skip)]
    pub lacks_confirmed_wal: bool,
    /// What its ramd has found by its regular checks.
    #[serde(skip)]
    pub checks: Checks,
    /// The member from whose server it streams.
    pub source_id: Option<u32>,
    /// Whether its ramd says that it hears no leader, or does not get the primary's WAL.
    pub is_cut_off: bool,
    /// Whether its ramd gets answers from the other site.
    #[serde(skip)]
    pub reaches_other_site: bool,
    /// Whether its ramd votes for it while its server is down.
    pub keeps_vote: bool,
    /// Whether pgraft reports that its server runs as a primary.
    pub is_promoted: bool,
    /// The end of the WAL that it has, replayed or not.
    pub wal_end: Option<u64>,
    /// Where the history of the primary leaves its timeline. Its WAL after that was given up.
    pub branch_lsn: Option<u64>,
    /// Whether it is on a timeline that no primary of this site has begun.
    pub has_foreign_timeline: bool,
    /// The time that it needs to replay that WAL.
    pub replay_ms: u32,
    /// The number of its logical failover slots; on a standby, of those that are ready.
    pub failover_slots: u32,
    /// How its ramd repairs it, such as `being rewound (40 %)` or `being started`.
    pub repair: Option<String>,
    /// Whether that is only a start.
    pub is_starting: bool,
    /// Whether its ramd has failed to start it, or has to wait before it does.
    pub start_is_retried: bool,
    /// Whether its ramd is executing a restart.
    pub is_restarting: bool,
    /// The oldest file that it has not archived as the primary, if it is no longer that.
    pub unarchived_wal: Option<String>,
}

impl Member {
    /// Whether it has WAL that was given up, so that it cannot follow the primary.
    pub fn has_diverged(&self) -> bool {
        self.shared_wal_end() < self.wal_end
    }

    /// How far it has the WAL of the primary.
    pub fn shared_wal_end(&self) -> Option<u64> {
        let end = self.wal_end.filter(|_| !self.has_foreign_timeline)?;
        Some(end.min(self.branch_lsn.unwrap_or(u64::MAX)))
    }

    /// Whether the server accepts connections, as far as that is known.
    pub fn is_up(&self) -> bool {
        matches!(self.state, State::Running | State::Streaming)
    }

    /// Whether its server can tell how much WAL it has, even if it accepts no logins.
    pub fn has_known_wal(&self) -> bool {
        self.is_up() || (self.state == State::Hung && self.wal_end.is_some())
    }

    /// A sentence such as `db2 is stopped`.
    pub fn describe_state(&self) -> String {
        match self.state {
            _ if let Some(repair) = &self.repair => format!("{} is {repair}", self.name),
            State::Unknown => format!("the state of {} is unknown", self.name),
            state => format!("{} is {state}", self.name),
        }
    }

    pub fn has(&self, impairment: Impairment) -> bool {
        self.impairment == Some(impairment)
    }

    pub fn suffers(&self, trouble: Trouble) -> bool {
        self.trouble == Some(trouble)
    }

    /// Whether its server runs, but consensus does not.
    pub fn lacks_consensus(&self) -> bool {
        matches!(self.trouble, Some(Trouble::NoLog | Trouble::NotStarted | Trouble::NoConsensus))
    }

    /// Whether its replay is delayed or paused on purpose.
    pub fn holds_replay(&self) -> bool {
        self.held_back || self.has(Impairment::ReplayPaused)
    }

    pub fn is_standby(&self) -> bool {
        matches!(self.role, Role::Replica | Role::QuorumStandby)
    }

    /// Whether it is a standby that runs, but accepts no logins.
    pub fn is_locked_standby(&self) -> bool {
        let has_no_logins = matches!(self.state, State::Hung | State::Rejecting);
        self.is_standby() && has_no_logins && !self.is_stopping
    }

    pub fn is_primary(&self) -> bool {
        self.role == Role::Leader
    }
}

/// Some roles: those to change, or those that do not have their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RoleValues {
    #[serde(deserialize_with = "optional_whole")]
    pub failover_priority: Option<u32>,
    pub synchronous: Option<bool>,
    pub load_balance: Option<bool>,
    pub zone: Option<String>,
    #[serde(deserialize_with = "optional_whole")]
    pub apply_delay_ms: Option<u64>,
    /// `primary`, `archive`, or the id or name of a node.
    pub replicate_from: Option<String>,
}
