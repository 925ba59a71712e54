//! Data directories, and what their servers do by themselves: commit, stream and archive.

use std::collections::{BTreeMap, BTreeSet};

use pgraft::cluster::{SiteRole, Switch, WalPosition};
use pgraft::lsn::Lsn;
use pgraft::repair::Control;

use super::{Machine, World, machine_at};

/// The length of a segment, which is archived as a whole.
const SEGMENT_RECORDS: usize = 8;

/// A WAL record. Two servers that have the same one also have all earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Record {
    /// Its end: the number of records up to this one.
    pub lsn: usize,
    pub timeline: u32,
    pub id: u64,
    /// The time of a commit; 0 for other records.
    pub committed_ms: u64,
    pub is_of_drill: bool,
}

/// A segment, by its last record.
pub type Segment = Record;

/// What is wrong with a running server. A restart cures it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ailment {
    Hangs,
    AwaitsPassphrase,
    ShutsDownForEver,
    FailsLogins,
    LacksPgraft,
    HasBadSettings,
}

/// A data directory.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    pub wal: Vec<Record>,
    /// WAL before this position is removed.
    pub oldest: usize,
    /// The segments that wait for the archive.
    pub ready: BTreeSet<Segment>,
    /// The history files by their timelines.
    pub histories: BTreeMap<u32, WalPosition>,
    /// A slot keeps the WAL that a rewind reads.
    pub keeps_wal: bool,
    /// A checkpoint of the former primary has removed that.
    pub lacks_old_wal: bool,
    /// It belongs to a new node, which has nothing yet.
    pub is_empty: bool,
    /// It has `standby.signal`.
    pub is_standby: bool,
    /// Its server has not shut down in order.
    pub has_crashed: bool,
    /// After a rewind, it is not consistent before it has this WAL.
    pub needs: Option<WalPosition>,
    /// `primary_conninfo`. pgraft changes it only while the server is consistent.
    pub upstream: Option<usize>,
    /// `pg_rewind` has replaced some of the pages that were changed after this position.
    pub torn_after: Option<usize>,
    /// It has the primary's configuration and keys in place of its own.
    pub lacks_own_files: bool,
    /// `pg_rewind` has left it without the settings of a standby.
    pub lacks_settings: bool,
    pub lacks_control: bool,
    /// `pg_rewind` fails on it; `true`: because its last checkpoint is gone.
    pub defies_rewind: Option<bool>,
    /// What ramd has noted of the other site.
    pub other_generation: u64,
}

impl Directory {
    pub fn new(is_standby: bool) -> Directory {
        let wal = vec![Record { lsn: 1, timeline: 1, ..Record::default() }];
        Directory { wal, is_standby, ..Directory::default() }
    }

    pub fn last(&self) -> Record {
        *self.wal.last().expect("a checkpoint")
    }

    pub fn holds(&self, record: Record) -> bool {
        self.wal.get(record.lsn - 1) == Some(&record)
    }

    /// The length of the WAL that both have.
    pub fn fork_from(&self, other: &Directory) -> usize {
        self.wal.partition_point(|record| other.holds(*record))
    }

    pub fn position(&self) -> WalPosition {
        let switches = self.wal.windows(2).filter(|pair| pair[0].timeline != pair[1].timeline);
        let history =
            switches.map(|pair| Switch { timeline: pair[0].timeline, ends: pair[0].lsn as u64 });
        let Record { timeline, lsn, .. } = self.last();
        WalPosition { timeline, lsn: lsn as u64, history: history.collect() }
    }

    /// Its timeline with the history.
    pub fn timeline(&self) -> WalPosition {
        WalPosition { lsn: 0, ..self.position() }
    }

    /// A checkpoint that ramd causes while pgraft cannot keep the WAL itself.
    pub fn checkpoint(&mut self) {
        self.lacks_old_wal |= !self.is_standby && !self.keeps_wal;
    }

    pub fn is_half_repaired(&self) -> bool {
        self.torn_after.is_some() || self.lacks_own_files || self.lacks_settings
    }

    pub fn control(&self, runs: bool) -> Control {
        let WalPosition { timeline, lsn, history } =
            self.needs.clone().unwrap_or_else(|| self.position());
        let state = match (self.has_crashed || runs || self.needs.is_some(), self.is_standby) {
            _ if self.lacks_settings => "in archive recovery",
            (true, true) => "in archive recovery",
            (true, false) => "in production",
            (false, _) => "shut down",
        };
        let (state, checkpoint_lsn) = (state.to_owned(), Lsn(lsn - 1));
        Control { state, timeline, checkpoint_lsn, history, ..Control::default() }
    }
}

impl Machine {
    pub fn takes_clients(&self) -> bool {
        use Ailment::{AwaitsPassphrase, Hangs, ShutsDownForEver};
        let is_blocked = matches!(self.ailment, Some(Hangs | AwaitsPassphrase | ShutsDownForEver));
        self.runs && self.data.needs.is_none() && !is_blocked
    }

    /// Whether a history file keeps it from following this server. A standby site has none, because
    /// the other site skips its timelines.
    pub fn has_foreign_history(&self, source: &Directory) -> bool {
        let own = self.data.needs.as_ref().map_or(self.data.last().timeline, |it| it.timeline);
        let mut later = self.data.histories.range(own + 1..);
        !self.log.site.follows() && later.any(|(_, it)| source.timeline().contradicts(it))
    }

    /// Whether it could be promoted at once.
    pub fn is_fit_standby(&self) -> bool {
        self.takes_clients() && self.data.is_standby && !self.is_cut
    }

    pub fn crash(&mut self) {
        self.data.has_crashed |= self.runs;
        (self.runs, self.is_receiving, self.ailment) = (false, false, None);
    }
}

impl World {
    /// One tick of a server.
    pub(super) fn serve(&mut self, at: usize) {
        let machine = &self.machines[at];
        match (
            machine.takes_clients() || (machine.runs && machine.data.needs.is_some()),
            machine.data.is_standby,
        ) {
            (false, _) => self.machines[at].is_receiving = false,
            (true, true) => {
                self.machines[at].is_receiving = self.stream(at);
                self.machines[at].data.lacks_old_wal &= !self.machines[at].is_receiving;
            }
            (true, false) => {
                if self.is_open(at) {
                    let Machine { data, ramd, .. } = &mut self.machines[at];
                    // pgraft would create the slot again before the action of ramd goes on.
                    data.keeps_wal &= ramd.as_ref().is_some_and(|it| it.is_busy());
                    data.lacks_old_wal = false;
                }
                if self.is_open(at) && self.random.one_in(3) {
                    let commit = self.write(at, self.now_ms);
                    self.rules.waiting.push((at, commit));
                } else if self.random.one_in(30) {
                    self.write(at, 0);
                }
                self.acknowledge(at);
                if !self.faults.archive_refuses && self.random.one_in(4) {
                    let segment = self.machines[at].data.ready.pop_first();
                    self.archive.extend(segment.filter(|it| !it.is_of_drill));
                }
            }
        }
    }

    /// Appends a record to the WAL of a primary.
    pub(super) fn write(&mut self, at: usize, committed_ms: u64) -> Record {
        self.write_on(at, self.machines[at].data.last().timeline, committed_ms)
    }

    pub(super) fn write_on(&mut self, at: usize, timeline: u32, committed_ms: u64) -> Record {
        let log = &self.logs[self.machines[at].site];
        let is_drill = log.site.role == SiteRole::Drill;
        let (id, data) = (self.random.number(), &mut self.machines[at].data);
        let is_of_drill =
            if timeline == data.last().timeline { data.last().is_of_drill } else { is_drill };
        let record = Record { lsn: data.wal.len() + 1, timeline, id, committed_ms, is_of_drill };
        data.wal.push(record);
        if record.lsn.is_multiple_of(SEGMENT_RECORDS) {
            data.ready.insert(record);
            self.rules.segments.extend((!is_of_drill).then_some(record));
        }
        record
    }

    /// How many standbys confirm a synchronous commit. Two servers have a witness.
    pub(super) fn standbys_needed(&self, site: usize) -> usize {
        if self.is_synchronous { self.members(site).len() / 2 } else { 0 }
    }

    pub(super) fn is_confirmed(&self, at: usize, record: Record) -> bool {
        let site = self.machines[at].site;
        let confirms = |it: &&Machine| it.site == site && it.is_receiving && it.data.holds(record);
        self.machines.iter().filter(confirms).count() >= self.standbys_needed(site)
    }

    fn acknowledge(&mut self, at: usize) {
        let is_open = self.is_open(at);
        for (writer, commit) in std::mem::take(&mut self.rules.waiting) {
            match writer == at {
                true if commit.is_of_drill || !is_open || !self.machines[at].data.holds(commit) => {
                }
                true if self.is_confirmed(at, commit) => self.promise(at, commit),
                _ => self.rules.waiting.push((writer, commit)),
            }
        }
    }

    /// The server from which pgraft lets a standby stream.
    fn upstream(&self, at: usize) -> Option<usize> {
        let log = &self.machines[at].log;
        if log.named != at {
            return Some(log.named);
        }
        let serves = |other: &usize| {
            let is_primary = !self.machines[*other].data.is_standby;
            self.reaches(at, *other) && (is_primary || log.site.role == SiteRole::Promoting)
        };
        log.site.servers.iter().map(machine_at).find(serves).filter(|_| log.site.follows())
    }

    /// Returns whether the standby is connected.
    fn stream(&mut self, at: usize) -> bool {
        if self.machines[at].takes_clients() {
            self.machines[at].data.upstream = self.upstream(at);
        }
        let upstream = self.machines[at].data.upstream;
        let Some(from) = upstream.filter(|from| self.reaches(at, *from)) else { return false };
        if self.machines[from].site != self.machines[at].site
            && self.machines[from].data.last().is_of_drill
        {
            return false;
        }
        // A WAL receiver fetches the history of its source before it finds that it cannot follow.
        let timeline = self.machines[from].data.last().timeline;
        if !self.machines[at].data.histories.contains_key(&timeline) {
            let history = self.machines[from].data.timeline();
            self.machines[at].data.histories.insert(timeline, history);
        }
        let own = &self.machines[at];
        let (source, end) = (&self.machines[from].data, own.data.wal.len());
        if own.is_paused || !source.holds(own.data.last()) || source.oldest > end {
            return false;
        }
        if own.data.last().timeline < timeline && own.has_foreign_history(source) {
            return false;
        }
        let count = self.random.below(self.faults.records_per_tick + 1) as usize;
        let next = source.wal[end..].iter().take(count).copied();
        // Recovery follows the history of the rewind until it is consistent.
        let may = |it: &Record| {
            own.data
                .needs
                .as_ref()
                .is_none_or(|at| it.timeline == at.timeline_at(it.lsn as u64 - 1))
        };
        let next = Vec::from_iter(next.take_while(may));
        let data = &mut self.machines[at].data;
        data.wal.extend(next);
        let (timeline, lsn) = (data.last().timeline, data.wal.len() as u64);
        data.needs.take_if(|needs| timeline == needs.timeline && lsn >= needs.lsn);
        true
    }

    /// A fast shutdown of a primary writes a checkpoint, and sends all WAL to the standbys.
    pub(super) fn shut_down(&mut self, at: usize) {
        if self.machines[at].runs && !self.machines[at].data.is_standby {
            self.write(at, 0);
            let wal = self.machines[at].data.wal.clone();
            let streams = |it: &&mut Machine| {
                it.is_receiving
                    && it.takes_clients()
                    && it.data.upstream == Some(at)
                    && wal.get(it.data.wal.len() - 1) == it.data.wal.last()
            };
            self.machines.iter_mut().filter(streams).for_each(|it| it.data.wal.clone_from(&wal));
        }
        let machine = &mut self.machines[at];
        machine.data.has_crashed &= !machine.runs;
        (machine.runs, machine.is_receiving, machine.ailment) = (false, false, None);
    }
}
