//! The state of a simulated PostgreSQL server, as far as failover needs it. `streaming` and
//! `writers` have what the server does by itself, `admin` its admin worker, and `worker` its pgraft
//! worker.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

use pgraft::cluster::{PgRole, Switch, WalPosition};
use pgraft::raft::NodeId;
use pgraft::server::reconciler::{
    AdminWorker, SavedSetting, SavedSettings, Settings, Slot, WalSender,
};
use pgraft::server::standby_name;
use pgraft::shmem::{Fence, FenceMode, Verdict};
use pgraft::timeline_history;

use crate::admin::{self, Admin};
use crate::world::id;

/// A WAL record. Its LSN is its position in the list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Record {
    /// The timeline on which it was written.
    pub timeline: u32,
    /// The number is unique. If two servers have the same record at an LSN, all earlier records are
    /// the same, too.
    pub id: u64,
}

/// The value of `synchronous_standby_names`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Names {
    /// The number of standbys for which a commit waits.
    pub needed: u32,
    /// The standbys that count.
    pub standbys: BTreeSet<NodeId>,
}

/// A running WAL receiver.
#[derive(Clone, Copy, Debug)]
pub struct Receiver {
    /// The host from which it streams.
    pub upstream: u32,
    /// The number of the connection.
    pub stream: u64,
}

/// A running WAL sender.
#[derive(Clone, Debug)]
pub struct Sender {
    /// The host to which it sends.
    pub standby: u32,
    /// The end of the WAL that was sent.
    pub sent: usize,
    /// WAL is on its way to the standby.
    pub in_flight: bool,
    /// The flush position that the standby has reported.
    pub confirmed: usize,
    /// The same for its writes.
    pub written: usize,
    /// It sends to another server than that of `standby` (`impostors`).
    pub is_impostor: bool,
}

impl Sender {
    /// A sender for a standby that has the WAL up to `lsn`.
    pub fn new(standby: u32, lsn: usize) -> Sender {
        Sender {
            standby,
            sent: lsn,
            in_flight: false,
            confirmed: lsn,
            written: 0,
            is_impostor: false,
        }
    }
}

/// The next step of a backend that commits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Counts the commit and checks the fence.
    CheckFence,
    /// Writes the commit record.
    Write,
    /// Flushes the record.
    Flush,
    /// Waits until enough standbys have the record.
    Wait,
    /// Checks the fence again and answers the client.
    Acknowledge,
}

/// A backend that commits.
#[derive(Clone, Debug)]
pub struct Backend {
    /// The position of the record, once it is written.
    pub lsn: usize,
    /// The verdict of the fence before the commit.
    pub passed: Verdict,
    /// The epoch of the primary at that time, as the server knew it.
    pub epoch: u64,
    /// The next step.
    pub step: Step,
    /// When the backend stops waiting for the fence, in the world's time.
    pub patience_ns: u64,
    /// When it stopped waiting for standbys.
    pub released_ns: u64,
}

/// A server with its data directory.
pub struct Postgres {
    /// The WAL.
    pub wal: Vec<Record>,
    /// The end of the flushed WAL, which survives a crash.
    pub flushed: usize,
    /// On a standby, the beginning of the WAL that survives only a crash of the server.
    pub unflushed_from: Option<usize>,
    /// Whether `remote_write` has its effect.
    pub counts_writes: bool,
    /// There is a standby.signal file: the server starts as a standby.
    pub standby_signal: bool,
    /// The settings in postgresql.auto.conf.
    pub auto_conf: Settings,
    /// The settings in force.
    pub settings: Settings,
    /// Where the startup process has WAL received from: `primary_conninfo` as it has applied it.
    pub upstream: Option<u32>,
    /// The synchronous standbys, as the WAL senders have applied the setting.
    pub names: Names,
    /// The settings that pgraft has saved.
    pub saved: SavedSettings,
    /// The settings of the cluster in its files.
    pub shared: crate::settings::Files,
    /// The replication slots, and whether they are reserved.
    pub reserved_slots: BTreeMap<String, bool>,
    /// The server has the logical failover slot.
    pub has_failover_slot: bool,
    /// What ramd has noted of the other site.
    pub other_generation: u64,
    /// The timelines that have a history file, and whether it is a placeholder.
    pub history_files: BTreeMap<u32, bool>,
    /// The newest admin worker.
    pub admin: Option<Admin>,
    /// The leader was told that replication to this server is paused.
    pub is_paused: bool,
    /// Counts the starts. Events for an earlier start are void.
    pub boot: u64,
    /// The server runs.
    pub up: bool,
    /// `None` while the server recovers.
    pub role: Option<PgRole>,
    /// The server is being promoted, to this timeline if it is free.
    pub promoting: Option<u32>,
    /// The WAL receiver.
    pub receiver: Option<Receiver>,
    /// The startup process is about to start a WAL receiver.
    pub connecting: bool,
    /// The WAL senders, by their connection.
    pub senders: BTreeMap<u64, Sender>,
    /// Those for which members have vouched, as the worker has published it.
    pub vouched: BTreeSet<u64>,
    /// Until when commits need not wait for them, by the clock of this machine.
    pub loss_until_ns: Option<u64>,
    /// The backends that commit.
    pub backends: BTreeMap<u64, Backend>,
    /// The number of commits in progress on the status page, which the worker reads.
    pub under_way: Rc<Cell<u32>>,
    /// The fence on the status page.
    pub fence: Fence,
    /// The epoch for which the fence was opened.
    pub fence_epoch: u64,
    /// The server is being shut down. Its postmaster is killed when the worker has ended; commits
    /// in progress continue.
    pub stopping: bool,
    /// The shutdown ends in order: the standbys that stream get all WAL.
    pub stops_in_order: bool,
    /// All processes are stopped.
    pub stopped: bool,
    /// `pg_wal_replay_pause()` is in force.
    pub is_recovery_paused: bool,
    /// A recovery target is set.
    pub has_recovery_target: bool,
    /// The disk hangs for commits and promotions. The worker reads this.
    pub disk_hangs: Rc<Cell<bool>>,
    /// The WAL receiver gets no data for some time.
    pub stalled: bool,
}

impl fmt::Debug for Postgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let upstream = self.receiver.map(|receiver| receiver.upstream);
        let (lsn, timeline, names) = (self.wal.len(), self.timeline(), &self.names);
        let conninfo = &self.settings.primary_conninfo;
        write!(f, "{:?} at {lsn} on {timeline}, promoting {:?}, ", self.role, self.promoting)?;
        write!(f, "from {upstream:?}, set to {conninfo:?}, {names:?}, {:?}", self.fence)
    }
}

/// The connection string of a standby of `primary`, as an operator writes it.
pub fn conninfo(primary: u32) -> String {
    format!("host=host port={} user=replicator", 5400 + primary)
}

/// The fence of a server that starts.
const AT_START: Fence = Fence { mode: FenceMode::Paused, from_ns: 0, until_ns: 0 };

impl Postgres {
    /// Creates a data directory with a checkpoint, the same on all hosts.
    pub fn new(primary: Option<u32>, archives: bool) -> Postgres {
        let auto_conf = Settings {
            primary_conninfo: primary.map_or(String::new(), conninfo),
            restore_command: if archives { "cp archive" } else { "" }.to_owned(),
            ..Settings::default()
        };
        Postgres {
            wal: vec![Record { timeline: 1, id: 0 }],
            flushed: 1,
            unflushed_from: None,
            counts_writes: false,
            standby_signal: primary.is_some(),
            settings: auto_conf.clone(),
            auto_conf,
            upstream: None,
            names: Names::default(),
            saved: SavedSettings::default(),
            shared: Default::default(),
            reserved_slots: BTreeMap::new(),
            has_failover_slot: false,
            other_generation: 0,
            history_files: BTreeMap::new(),
            admin: None,
            is_paused: false,
            boot: 0,
            up: false,
            role: None,
            promoting: None,
            receiver: None,
            connecting: false,
            senders: BTreeMap::new(),
            vouched: BTreeSet::new(),
            loss_until_ns: None,
            backends: BTreeMap::new(),
            under_way: Rc::new(Cell::new(0)),
            fence: AT_START,
            fence_epoch: 0,
            stopping: false,
            stops_in_order: false,
            stopped: false,
            is_recovery_paused: false,
            stalled: false,
            has_recovery_target: false,
            disk_hangs: Rc::default(),
        }
    }

    /// Starts the server, which then recovers.
    pub fn start(&mut self) {
        self.up = true;
        self.boot += 1;
        self.fence = AT_START;
        self.settings = self.auto_conf.clone();
        self.upstream = admin::upstream(&self.settings.primary_conninfo);
        self.apply_names();
        // The postmaster does this before recovery.
        let files: Vec<(u32, bool)> = self.history_files();
        for stray in timeline_history::stray(&files, 0) {
            self.history_files.remove(&stray);
        }
    }

    /// Ends all processes. Of the WAL, `kept` records remain.
    pub fn end(&mut self, kept: usize) {
        self.wal.truncate(kept);
        self.flushed = kept;
        self.up = false;
        self.boot += 1;
        self.role = None;
        self.promoting = None;
        self.receiver = None;
        self.connecting = false;
        self.senders.clear();
        self.vouched.clear();
        (self.loss_until_ns, self.counts_writes) = (None, false);
        self.backends.clear();
        self.under_way.set(0);
        self.fence = AT_START;
        (self.stopping, self.stops_in_order) = (false, false);
        self.stopped = false;
        self.admin = None;
    }

    /// The timeline of the last record.
    pub fn timeline(&self) -> u32 {
        self.wal.last().map_or(0, |record| record.timeline)
    }

    /// The end of the WAL as the server reports it.
    pub fn lsn(&self) -> u64 {
        match self.role {
            Some(PgRole::Primary) => self.flushed as u64,
            _ => self.unflushed_from.unwrap_or(self.wal.len()) as u64,
        }
    }

    /// The end of the WAL with its history.
    pub fn position(&self) -> WalPosition {
        let ends = (1..self.wal.len())
            .filter(|&at| self.wal[at - 1].timeline != self.wal[at].timeline)
            .map(|at| Switch { timeline: self.wal[at - 1].timeline, ends: at as u64 });
        WalPosition { timeline: self.timeline(), lsn: self.lsn(), history: ends.collect() }
    }

    /// Whether this server has flushed all WAL of `other`.
    pub fn has_all_of(&self, other: &Postgres) -> bool {
        let end = other.wal.len();
        end <= self.flushed && self.wal.get(end.wrapping_sub(1)) == other.wal.last()
    }

    /// Whether the server has this record.
    pub fn holds(&self, lsn: usize, record: Record) -> bool {
        self.wal.get(lsn - 1) == Some(&record)
    }

    /// Whether the startup process has applied the settings in force.
    pub fn has_applied_settings(&self) -> bool {
        self.upstream == admin::upstream(&self.settings.primary_conninfo)
    }

    /// The WAL senders that count.
    pub fn vouched_senders(&self) -> impl Iterator<Item = &Sender> {
        self.vouched.iter().filter_map(|stream| self.senders.get(stream))
    }

    /// How much WAL each synchronous standby has confirmed.
    pub fn confirmed(&self) -> BTreeMap<u32, usize> {
        let mut confirmed = BTreeMap::new();
        let counts = |sender: &&Sender| self.names.standbys.contains(&id(sender.standby));
        for sender in self.vouched_senders().filter(counts) {
            let lsn = confirmed.entry(sender.standby).or_insert(0);
            *lsn = sender.confirmed.max(*lsn);
        }
        confirmed
    }

    /// Whether enough synchronous standbys have WAL up to `lsn`.
    pub fn is_confirmed(&self, lsn: usize) -> bool {
        let has_written = |standby: u32| {
            let mut own = self.vouched_senders().filter(|it| it.standby == standby);
            self.counts_writes && own.any(|it| it.written >= lsn)
        };
        let has_it = |&(standby, flushed): &(u32, usize)| flushed >= lsn || has_written(standby);
        self.confirmed().into_iter().filter(has_it).count() >= self.names.needed as usize
    }

    /// Applies `synchronous_standby_names`, which has the form `ANY 2 (pgraft_1, pgraft_3)`.
    pub fn apply_names(&mut self) {
        let text = &self.settings.synchronous_standby_names;
        let mut numbers = text.split(|c: char| !c.is_ascii_digit()).filter(|part| !part.is_empty());
        let mut next = || numbers.next().map(|number| number.parse::<u32>().expect("a number"));
        let needed = next().unwrap_or(0);
        let standbys = std::iter::from_fn(next).filter(|node| *node != 0).map(id).collect();
        self.names = Names { needed, standbys };
    }

    /// The replication slots.
    pub fn slots(&self) -> Vec<Slot> {
        // The sender of a connection that has broken may still be there.
        let sender = |name: &str| {
            let has_slot = |(_, sender): &(_, &Sender)| standby_name(id(sender.standby)) == name;
            let (&mark, _) = self.senders.iter().rfind(has_slot)?;
            Some(WalSender { pid: mark as i32, mark, serves_standby: true })
        };
        let slots = self.reserved_slots.iter().map(|(name, &is_reserved)| Slot {
            name: name.clone(),
            is_active: sender(name).is_some(),
            sender: sender(name),
            restart_lsn: is_reserved.into(),
            ..Slot::default()
        });
        slots.collect()
    }

    /// The file that saves a setting.
    pub fn saved_mut(&mut self, setting: SavedSetting) -> &mut Option<String> {
        match setting {
            SavedSetting::PrimaryConninfo => &mut self.saved.primary_conninfo,
            SavedSetting::ApplyDelay => &mut self.saved.apply_delay,
            SavedSetting::OwnConninfo => &mut self.saved.own_conninfo,
            SavedSetting::Slots => &mut self.saved.slots,
            SavedSetting::Ledger => &mut self.shared.ledger,
            SavedSetting::ClosedArchive => &mut self.saved.closed_archive,
        }
    }

    /// The state of an admin worker, for the thread that started it.
    pub fn admin_worker(&self, serial: u64) -> AdminWorker {
        match self.admin.as_ref().filter(|admin| admin.serial == serial) {
            None => AdminWorker::Finished(Err("the admin worker ended early".to_owned())),
            Some(admin) if !admin.is_finished => AdminWorker::Running,
            Some(admin) if admin.errors.is_empty() => AdminWorker::Finished(Ok(())),
            Some(admin) => AdminWorker::Finished(Err(admin.errors.join("; "))),
        }
    }

    fn history_files(&self) -> Vec<(u32, bool)> {
        self.history_files.iter().map(|(timeline, placeholder)| (*timeline, *placeholder)).collect()
    }

    /// Prepares a promotion to `timeline`, as `src/pg/wal/timelines.rs` does.
    pub fn prepare_promotion(&mut self, timeline: u32) {
        let files = self.history_files();
        for stray in timeline_history::placeholders_from(&files, timeline) {
            self.history_files.remove(&stray);
        }
        let gaps = timeline_history::gaps(&files, self.timeline(), timeline);
        self.history_files.extend(gaps.into_iter().map(|timeline| (timeline, true)));
    }

    /// Completes the placeholders below the timeline of a primary.
    pub fn complete_history(&mut self) {
        let (timeline, fork) = (self.timeline(), self.position().fork());
        let parent = fork.map_or(timeline, |fork| fork.timeline);
        let gaps = timeline_history::gaps(&self.history_files(), parent, timeline);
        self.history_files.extend(gaps.into_iter().map(|timeline| (timeline, true)));
    }

    /// Counts a commit that begins or ends.
    pub fn count(&self, one_more: bool) {
        let count = self.under_way.get();
        self.under_way.set(if one_more { count + 1 } else { count - 1 });
    }
}
