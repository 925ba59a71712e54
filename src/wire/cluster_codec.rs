//! The encoding of the replicated state, of the commands that change it, and of requests and their
//! answers. Commands are stored in the log, the state in snapshots. All lengths are checked against
//! the limits of the protocol.

use std::collections::BTreeMap;

use super::DecodeError;
use super::codec::{
    Reader, Wire, Writer, decode_of, encode, encode_for, keys_ascend, put_map, rule, take_valid,
};
use super::former;
use super::layout::{enums, structs};
use super::testing::{Sample, sample_valid};
use crate::cluster::site::SERVERS_MAX;
use crate::cluster::{
    Address, AdminRequest, Amendment, Cause, Change, ClusterState, Command, Done, Failure,
    FailureKind, Found, History, Item, KEY_BYTES_MAX, LeaderRequest, Loss, MOVES_MAX, Member,
    Members, Move, NodeRequest, OUTCOMES_MAX, Opening, Primary, Query, Read, Recovery, Rejection,
    Request, RequestId, RoleChange, Roles, Rule, SWITCHES_MAX, Session, Sessions, SharedSettings,
    Site, SiteRole, Source, Store, Survivor, Switch, TIMELINES_MAX, Timeline, Trial, UpgradeEntry,
    VALUE_BYTES_MAX, Version, WalPosition, roles,
};
use crate::raft::SNAPSHOT_BYTES_MAX;
use crate::random::Random;

structs! {
    Member {
        id, name: valid_name, raft_address, pg_address, directory, system_identifier, voter,
        roles since V1_1,
    };
    Members { 0 };
    Roles { priority, synchronous, load_balance, zone: valid_zone, delay_ms, source };
    Rule { standbys, needed, loss_ms since V1_3 };
    Primary { node, epoch: valid_epoch, timeline };
    Switch { timeline, ends };
    UpgradeEntry { expected: valid_option, record: valid_value, paused, opening };
    Opening { node, system_identifier, begun };
    Timeline { epoch, fork };
    WalPosition { timeline, lsn, history: valid_history };
    RequestId { node, directory, session, serial, oldest } check valid_request_id;
    Item { value: valid_value, version, mod_index, term };
    Session { directory, session, closed, oldest, outcomes } check valid_session;
    ClusterState {
        applied, uuid, members, removed, primary, timelines: valid_timelines, paused, pause_ends,
        synchronous, store, sessions, version since V1_1, rule since V1_1, settings since V1_2,
        site since V1_2, awaits_primary since V1_3, history since V1_4,
    } check valid_state adjust make_valid;
    SharedSettings { common, exceptions, changed_at, trial since V1_3, rejection since V1_3 };
    History { moves: valid_moves, serial };
    Move {
        epoch, unix_ms, from, from_name: valid_name, to, to_name: valid_name, cause, is_manual,
        has_ended, outage_ms, loss, is_acknowledged,
    };
    Trial { node, changes, first, awaited };
    Rejection { trial, node, why };
    Site { role, serial, generation, other: valid_name, servers: valid_servers, streams, end };
    Recovery { give_up, primary, last_timeline, other_generation };
    Survivor {
        node, has_log, recovered_ms, last_entry, settings_at, members, voters, witnesses, heard,
        has_quorum, is_superseded, primary, primary_lsn, timelines, other_site, follows_site,
        position, is_standby, is_replaying, is_delayed, priority, is_read_only, own_standbys,
        archived, other_site_follows, other_servers, had_other_site, generation, other_generation,
        is_behind_archive, is_archive_silent, is_archive_empty, has_old_members, newcomers,
        is_removed,
    };
    Read { query, consistent };
    Done { value, found, notice, warning };
    Failure { kind, message, detail, hint };
}

enums! {
    Command "kind of command" {
        1 = Genesis { cluster, members, version since V1_3 },
        2 = AddLearner { member },
        3 = Promote { node },
        4 = Remove { node },
        5 = Update { member },
        6 = Store { id, change },
        7 = SetPrimary { primary },
        8 = SetPaused { paused },
        9 = SetSynchronous { synchronous },
        10 = SetFork { timeline, fork },
        11 = PauseUntil { unix_ms },
        12 = EndPause { unix_ms },
        13 = SetVersion since V1_1 { version },
        14 = SetRule since V1_1 { rule },
        15 = SetRoles since V1_1 { node, changes },
        16 = SetSettings since V1_2 { node, changes },
        17 = SetSite since V1_2 { site, primary },
        18 = BeginTrial since V1_3 { trial },
        19 = Judge since V1_3 { trial, node, why },
        20 = ReserveTimelines since V1_3 { last },
        21 = MovePrimary since V1_4 { primary, entry },
        22 = Amend since V1_4 { epoch, amendment },
        23 = Upgrade since V1_4 { change },
    };
    Cause "cause of a change of the primary" {
        1 = Unknown,
        2 = Switchover,
        3 = Crash,
        4 = Silence,
        5 = MachineDown,
        6 = CutOff,
        7 = Shutdown,
        8 = Disk,
        9 = NoLogins,
        10 = Removal,
        11 = Recovery,
    };
    Loss "kind of loss" {
        1 = Nothing,
        2 = Unknown,
        3 = Bytes(bytes),
        4 = Transactions(count),
    };
    Amendment "kind of amendment" {
        1 = End(ms),
        2 = Cause(cause),
        3 = Loss(loss),
        4 = Acknowledgement,
    };
    SiteRole "role of a site" {
        0 = Primary,
        1 = Demoting,
        2 = Standby,
        3 = Promoting,
        4 = Drill,
    };
    RoleChange "kind of role" {
        1 = Priority(priority),
        2 = Synchronous(synchronous),
        3 = LoadBalance(load_balance),
        4 = Zone(zone: valid_zone),
        5 = Delay(ms),
        6 = Source(source),
    };
    Source "source of WAL" {
        1 = Primary,
        2 = Node(node),
        3 = Archive,
    };
    Change "kind of change" {
        1 = Put { key: valid_key, value: valid_value },
        2 = Delete { key: valid_key },
        3 = Cas { key: valid_key, expected: valid_option, value: valid_value },
    };
    Request "kind of request" {
        1 = Init,
        2 = Start,
        3 = Stop,
        4 = SetDebug { enabled },
        5 = Node(request),
    };
    NodeRequest "kind of request to a node" {
        1 = ForceElection,
        2 = Read(read),
        3 = Change(change),
        4 = Admin(request),
        5 = Settings,
        6 = NextNodeId,
        7 = LastTimeline,
        8 = Survey,
        9 = Recover(recovery),
        10 = Drain,
        11 = Followers(paused_for),
        12 = Impair(impairment),
        13 = History,
    };
    LeaderRequest "kind of request to the leader" {
        1 = Admin(request),
        2 = Change { id, change },
    };
    AdminRequest "kind of administrative request" {
        1 = AddNode { node, address },
        2 = RemoveNode { node, force },
        3 = TransferLeadership { node },
        4 = SetPaused { paused },
        5 = PauseUntil { unix_ms },
        6 = SetRoles { node, changes },
        7 = SetSettings { node, changes, dry_run },
        8 = SetSite { site, node, timeline },
        9 = Judge { trial, node, why },
        10 = Amend { epoch, amendment },
        11 = Upgrade { change },
    };
    Query "kind of query" {
        1 = Get { key: valid_key },
        2 = Keys { prefix: valid_prefix },
        3 = Items,
    };
    Found "kind of answer" {
        0 = Nothing,
        1 = Value(value: valid_option),
        2 = Keys(keys: valid_keys),
        3 = Items(items: valid_items),
        4 = Settings(settings),
        5 = Survivor(survivor),
        6 = History(history),
    };
    FailureKind "kind of failure" {
        1 = InvalidValue,
        2 = WrongState,
        3 = Duplicate,
        4 = Unavailable,
        5 = OutcomeUnknown,
        6 = Config,
        7 = Io,
        8 = Busy,
        9 = Corrupt,
        10 = StoreFull,
    };
}

type Valid = Result<(), DecodeError>;

/// The longest name of a node or cluster; pgraft.conf allows less.
const NAME_BYTES_MAX: usize = 255;

/// Names are short and have no control characters, because logs show them.
pub(super) fn valid_name(name: &str) -> Valid {
    rule(name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control), "name")
}

fn valid_servers(servers: &[Address]) -> Valid {
    rule(servers.len() <= SERVERS_MAX, "servers of a site")
}

fn valid_zone(zone: &str) -> Valid {
    rule(roles::is_zone(zone), "zone")
}

/// Epochs are shown as SQL's `bigint`, and the next one is one higher.
fn valid_epoch(epoch: &u64) -> Valid {
    rule((1..=i64::MAX as u64).contains(epoch), "epoch")
}

fn valid_history(history: &[Switch]) -> Valid {
    rule(history.len() <= SWITCHES_MAX, "history of a timeline")
}

fn valid_key(key: &str) -> Valid {
    rule(!key.is_empty(), "key")?;
    valid_prefix(key)
}

fn valid_prefix(prefix: &str) -> Valid {
    rule(prefix.len() <= KEY_BYTES_MAX && !prefix.contains('\0'), "key")
}

fn valid_value(value: &str) -> Valid {
    rule(value.len() <= VALUE_BYTES_MAX && !value.contains('\0'), "value")
}

fn valid_option(value: &Option<String>) -> Valid {
    value.as_deref().map_or(Ok(()), valid_value)
}

fn valid_keys(keys: &[String]) -> Valid {
    keys.iter().try_for_each(|key| valid_key(key))
}

fn valid_items(items: &[(String, Item)]) -> Valid {
    items.iter().try_for_each(|(key, _)| valid_key(key))?;
    keys_ascend(items)
}

fn valid_store(items: &BTreeMap<String, Item>) -> Valid {
    items.keys().try_for_each(|key| valid_key(key))
}

fn valid_request_id(id: &RequestId) -> Valid {
    let open = id.serial.checked_sub(id.oldest);
    rule(open.is_some_and(|open| open < OUTCOMES_MAX), "request id")
}

fn valid_session(session: &Session) -> Valid {
    let Session { closed, oldest, outcomes, .. } = session;
    let remembered =
        |serial: &u64| serial.checked_sub(*oldest).is_some_and(|beyond| beyond < OUTCOMES_MAX);
    let valid = outcomes.keys().all(remembered) && (!closed || outcomes.is_empty());
    rule(valid, "session")
}

fn valid_timelines(timelines: &BTreeMap<u32, Timeline>) -> Valid {
    rule(timelines.len() <= TIMELINES_MAX, "timelines in a snapshot")
}

fn valid_moves(moves: &[Move]) -> Valid {
    rule(moves.len() <= MOVES_MAX, "changes of the primary")
}

fn valid_state(state: &ClusterState) -> Valid {
    let ClusterState { members, removed, .. } = state;
    let valid = members.iter().all(|(id, member)| *id == member.id && !removed.contains(id));
    rule(valid, "members in a snapshot")
}

/// Makes a random state valid.
fn make_valid(state: &mut ClusterState) {
    for (id, member) in state.members.iter_mut() {
        member.id = *id;
        state.removed.remove(id);
        if state.version < Version::V1_1 {
            member.roles = Roles::default();
        }
    }
    if state.version < Version::V1_2 {
        (state.settings, state.site) = Default::default();
    }
    if state.version < Version::V1_3 {
        (state.settings.trial, state.settings.rejection) = (None, None);
        state.awaits_primary = false;
        state.rule.iter_mut().for_each(|rule| rule.loss_ms = 0);
    }
    if state.version < Version::V1_4 {
        state.history = History::default();
    }
    state.rule.take_if(|_| state.version < Version::V1_1);
}

impl Wire for Store {
    fn put(&self, out: &mut Writer<'_>) {
        put_map(self.items(), out);
    }
    fn take(from: &mut Reader<'_>) -> Result<Store, DecodeError> {
        let items: BTreeMap<_, _> = take_valid(from, valid_store)?;
        Ok(Store::from(items))
    }
}

impl Wire for Sessions {
    fn put(&self, out: &mut Writer<'_>) {
        put_map(self.iter(), out);
    }
    fn take(from: &mut Reader<'_>) -> Result<Sessions, DecodeError> {
        BTreeMap::take(from).map(Sessions::from)
    }
}

impl Sample for Store {
    fn sample(random: &mut Random) -> Store {
        let items: BTreeMap<_, _> = sample_valid(random, valid_store);
        Store::from(items)
    }
}

impl Sample for Sessions {
    fn sample(random: &mut Random) -> Sessions {
        Sessions::from(BTreeMap::sample(random))
    }
}

/// The first byte of a command or state that begins with its version. Before pgraft 1.1, commands
/// began with their kind, and states with the number of their format.
const VERSIONED: u8 = 0;
/// The format of states in pgraft 1.0.
const STATE_FORMAT_1_0: u8 = 4;

fn put_version(version: Version, out: &mut Vec<u8>) {
    if version > Version::V1_0 {
        out.push(VERSIONED);
        encode(&version, out);
    }
}

/// Splits the version off. A later one than `latest` is an error.
fn take_version(bytes: &[u8], latest: Version) -> Result<(Version, &[u8]), DecodeError> {
    let [VERSIONED, high, low, rest @ ..] = bytes else { return Ok((Version::V1_0, bytes)) };
    match Version(u16::from_be_bytes([*high, *low])) {
        version if version > latest => Err(DecodeError::Later(version)),
        version if version > Version::V1_0 => Ok((version, rest)),
        _ => Err(DecodeError::Invalid("version")),
    }
}

/// Encodes a command for the log of a cluster that has this version.
pub fn encode_command(command: &Command, cluster: Version) -> Vec<u8> {
    // All later builds must be able to read which version the cluster needs.
    let version = match command {
        Command::SetRule { rule } if rule.loss_ms > 0 => Version::V1_3,
        Command::SetVersion { .. } | Command::SetRule { .. } | Command::SetRoles { .. } => {
            Version::V1_1
        }
        Command::SetSettings { .. } | Command::SetSite { .. } => Version::V1_2,
        Command::BeginTrial { .. } | Command::Judge { .. } | Command::ReserveTimelines { .. } => {
            Version::V1_3
        }
        Command::MovePrimary { .. } | Command::Amend { .. } | Command::Upgrade { .. } => {
            Version::V1_4
        }
        _ => cluster,
    };
    let mut bytes = Vec::new();
    put_version(version, &mut bytes);
    encode_for(version, command, &mut bytes);
    bytes
}

/// Decodes a command in the log for a node that supports the versions up to `latest`.
pub fn decode_command(bytes: &[u8], latest: Version) -> Result<Command, DecodeError> {
    let (version, rest) = take_version(bytes, latest)?;
    match decode_of(version, rest)? {
        Command::SetVersion { version } | Command::Genesis { version, .. } if version > latest => {
            Err(DecodeError::Later(version))
        }
        command => Ok(command),
    }
}

/// Encodes `state` in the format of its cluster version, which all members can read. Equal states
/// have equal bytes, so that every node's snapshot at an index is the same and any node can
/// continue a transfer.
pub fn encode_state(state: &ClusterState) -> Vec<u8> {
    // Most of it is the store, whose size in memory is larger than its encoding.
    let mut out = Vec::with_capacity(state.store.bytes() as usize + 4096);
    match state.version {
        Version::V1_0 => out.push(STATE_FORMAT_1_0),
        version => put_version(version, &mut out),
    }
    encode_for(state.version, state, &mut out);
    out
}

/// Decodes a state of any version up to `latest`.
pub fn decode_state(bytes: &[u8], latest: Version) -> Result<ClusterState, DecodeError> {
    rule(bytes.len() as u64 <= SNAPSHOT_BYTES_MAX, "size of a snapshot")?;
    let (version, rest) = take_version(bytes, latest)?;
    let state = match (version, rest) {
        (Version::V1_0, [STATE_FORMAT_1_0, rest @ ..]) => decode_of(version, rest)?,
        (Version::V1_0, [former::STATE_FORMAT, rest @ ..]) => former::decode_state(rest)?,
        (Version::V1_0, _) => return Err(DecodeError::Unknown("format of a snapshot")),
        _ => decode_of::<ClusterState>(version, rest)?,
    };
    valid_state(&state)?;
    rule(state.version == version, "version of a snapshot")?;
    Ok(state)
}
