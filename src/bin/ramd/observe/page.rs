//! pgraft's status page in shared memory. Only a fresh page of this node's own server counts:
//! another server on the host may have the same `postgresql_shmem_key`.

use std::fs;
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use pgraft::cluster::{Address, Impairment, PgRole, Runner};
use pgraft::config::Config;
use pgraft::shmem::{
    Fence, FenceMode, MemberView, NodeState, Replication, StatusPage, SysvReader, View,
};
use pgraft::storage::Identity;
use pgraft::sys::now_boottime_ns;

use super::server::works_in;
use crate::base::settings::Settings;

/// The content of the page while it was fresh.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Page {
    pub view: View,
    /// Whether commits are allowed on this server.
    pub fence: Fence,
    /// The primary in the Raft log; 0 if there is none.
    pub primary_id: u32,
}

pub fn name_or_id(name: &str, id: u32) -> String {
    if name.is_empty() { format!("node{id}") } else { name.to_owned() }
}

/// `host:port`, as it is in the log.
pub fn raft_address(member: &MemberView) -> Option<String> {
    Address::new(&member.host, member.port).ok().map(|address| address.to_string())
}

impl Deref for Page {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

impl Page {
    /// False if this node is known to run with `postgresql_integration_enabled = false`.
    pub fn has_integration(&self) -> bool {
        let lacks_fence = self.fence.mode == FenceMode::Off && self.is_member() && self.voters > 1;
        !lacks_fence && self.impairment != Some(Impairment::NoIntegration)
    }

    /// The page of ramd's own stand-in, while that runs.
    pub fn of_stand_in(page: &StatusPage) -> Option<Page> {
        let view = page.is_fresh(now_boottime_ns()).then(|| page.view()).flatten()?;
        Some(Page { view, fence: page.fence(), primary_id: page.primary_id() })
    }

    /// Whether the ramd of a member votes for it, because its server is down.
    pub fn has_stand_in(&self, id: u32) -> bool {
        self.presence(id).is_some_and(|presence| presence.runner == Some(Runner::StandIn))
    }

    /// Whether a stop of this node's server ends the majority with which another server commits.
    /// `is_auto`: commits wait for missing standbys only for a moment.
    pub fn is_needed_for_majority(&self, settings: &Settings, is_auto: bool) -> bool {
        // In a switchover, the log names the primary a moment before that leads.
        let is_heard = self.member(self.primary_id).is_some_and(|it| it.reachable == Some(true));
        let will_lead =
            is_heard && self.primary_id != self.node_id && self.reachable > self.voters / 2;
        !settings.stand_in
            && (self.leader == self.primary_id || will_lead)
            && self.reachable <= self.voters / 2 + 1
            && (is_auto || !self.lacks_standbys())
    }

    /// Whether commits wait, because too few synchronous standbys receive WAL.
    pub fn lacks_standbys(&self) -> bool {
        let confirms = |id: &u32| {
            self.member(*id).is_some_and(|member| member.reachable != Some(false))
                && self.presence(*id).is_none_or(|presence| presence.is_receiving)
        };
        let standbys = self
            .standings
            .iter()
            .filter(|standing| standing.is_synchronous)
            .map(|standing| standing.id);
        Some(standbys.filter(confirms).count() as u64) < self.standbys_needed
    }

    /// The role that the server has which the log names.
    pub fn named_role(&self) -> PgRole {
        if self.site.follows() { PgRole::Standby } else { PgRole::Primary }
    }

    /// Whether the repair of this server from the other site must wait, because no other server of
    /// this site would run meanwhile. The leader goes first.
    pub fn is_last_of_site(&self) -> bool {
        let mut others = self
            .members
            .iter()
            .filter(|m| m.id != self.node_id && !self.is_witness(m.id))
            .peekable();
        let is_whole = |other: &MemberView| {
            other.pg_role == Some(PgRole::Standby)
                && other.reachable != Some(false)
                && !self.has_stand_in(other.id)
                && (self.leader == self.node_id
                    || self.presence(other.id).is_some_and(|it| it.is_receiving))
        };
        others.peek().is_some() && !others.any(is_whole)
    }

    pub fn is_member(&self) -> bool {
        self.state == NodeState::Member
    }

    /// Whether commits are allowed on this server at `now_ns`, `CLOCK_BOOTTIME`. False without a
    /// fence.
    pub fn may_commit(&self, now_ns: u64) -> bool {
        let Fence { mode, from_ns, until_ns } = self.fence;
        mode == FenceMode::Open && (from_ns..until_ns).contains(&now_ns)
    }

    /// The same, but also true for a primary that needs no fence, because it is the only voter.
    pub fn accepts_writes(&self, now_ns: u64) -> bool {
        let is_primary = self.primary_id == self.node_id && self.pg_role == Some(PgRole::Primary);
        self.may_commit(now_ns) || self.fence.mode == FenceMode::Off && is_primary
    }

    /// The end of this node's lease as Raft leader, `CLOCK_BOOTTIME`; 0 if it has none.
    pub fn lease_until_ns(&self) -> u64 {
        self.view.leader_until_ns()
    }

    /// Whether pgraft reports that this standby cannot follow the primary.
    pub fn cannot_follow(&self) -> bool {
        self.replication == Some(Replication::Diverged)
    }

    /// The name of a node for people. A new member has not reported its name yet.
    pub fn name_of(&self, id: u32) -> String {
        name_or_id(self.member(id).map_or("", |member| &member.name), id)
    }

    pub fn member(&self, id: u32) -> Option<&MemberView> {
        self.members.iter().find(|member| member.id == id)
    }
}

/// Why the content of the page is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PageError {
    #[error("the status page was not read yet")]
    NotRead,
    #[error("{0}")]
    Inaccessible(String),
    #[error("raft_data_dir is empty (if it was lost, see docs/operations/lost.md)")]
    NotInitialized,
    #[error("pgraft_stop() was called, or pgraft_start() was not")]
    NotStarted,
    #[error("the server has another version of pgraft")]
    OtherVersion,
    #[error(
        "shared memory segment {key} was created by user {creator}, but the data directory belongs \
         to user {owner}"
    )]
    OtherUser { key: i32, creator: u32, owner: u32 },
    #[error(
        "shared memory segment {key} belongs to another server (process {pid}): give each server \
         its own postgresql_shmem_key"
    )]
    OtherServer { key: i32, pid: i32 },
    #[error(
        "the status page belongs to another server, node {node_id} of cluster \"{cluster_id}\""
    )]
    OtherNode { node_id: u32, cluster_id: String },
    #[error("pgraft's worker is not running")]
    WorkerEnded,
    #[error("pgraft's worker is stopped")]
    WorkerStopped,
    #[error("pgraft's worker has not responded for {age_ms} ms")]
    Stale { age_ms: u64 },
}

impl PageError {
    /// Whether another server has the same `postgresql_shmem_key`.
    pub fn is_of_other_server(&self) -> bool {
        use PageError::{OtherNode, OtherServer, OtherUser};
        matches!(self, OtherServer { .. } | OtherNode { .. } | OtherUser { .. })
    }
}

/// Identifies the server whose page is read.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Owner {
    node_id: u32,
    cluster_id: String,
    data: PathBuf,
}

#[derive(Debug)]
pub struct PageReader {
    key: i32,
    owner: Owner,
    raft_directory: PathBuf,
    segment: Option<SysvReader>,
}

impl PageReader {
    pub fn new(settings: &Settings, pgraft: &Config) -> PageReader {
        let owner = Owner {
            node_id: pgraft.node_id.get(),
            cluster_id: pgraft.cluster_id.clone(),
            data: settings.data.clone(),
        };
        let key = settings.shmem_key.unwrap_or(pgraft.shmem_key);
        PageReader { key, owner, raft_directory: pgraft.data_dir.clone(), segment: None }
    }

    /// Reads the page, which takes microseconds.
    pub fn read(&mut self) -> Result<Page, PageError> {
        // After a restart the worker has a new segment, and the old one stays stale.
        if let Some(segment) = &self.segment
            && let Ok(page) = self.read_from(segment)
        {
            return Ok(page);
        }
        self.segment = None;
        let segment = SysvReader::attach(self.key).map_err(|error| {
            self.why_absent().unwrap_or_else(|| PageError::Inaccessible(error.to_string()))
        })?;
        self.check_user(&segment)?;
        let page = self.read_from(&segment);
        self.segment = Some(segment);
        page.map_err(|error| match error {
            PageError::WorkerEnded | PageError::WorkerStopped => self.why_absent().unwrap_or(error),
            error => error,
        })
    }

    /// Why no worker publishes a page, if `raft_data_dir` tells.
    fn why_absent(&self) -> Option<PageError> {
        match Identity::load(&self.raft_directory).ok()? {
            None => Some(PageError::NotInitialized),
            Some(identity) => (!identity.started).then_some(PageError::NotStarted),
        }
    }

    /// Reads the page until `is_awaited` says so, at each change and after each `interval`.
    pub fn watch(&mut self, interval: Duration, mut is_awaited: impl FnMut(Option<Page>) -> bool) {
        let mut seen = None;
        while !is_awaited(self.read().ok()) {
            let Some(page) = self.segment.as_ref().map(SysvReader::page) else {
                std::thread::sleep(interval);
                continue;
            };
            seen.inspect(|seen| page.await_change(*seen, interval));
            seen = Some(page.changes());
        }
    }

    /// The server runs as the owner of its data directory.
    fn check_user(&self, segment: &SysvReader) -> Result<(), PageError> {
        let data = &self.owner.data;
        let owner = fs::metadata(data).map_err(|error| {
            PageError::Inaccessible(format!("could not access \"{}\": {error}", data.display()))
        })?;
        let (creator, owner) = (segment.creator_uid(), owner.uid());
        match creator == owner {
            true => Ok(()),
            false => Err(PageError::OtherUser { key: self.key, creator, owner }),
        }
    }

    fn read_from(&self, segment: &SysvReader) -> Result<Page, PageError> {
        let shared = segment.page();
        if !shared.is_valid() {
            return Err(PageError::OtherVersion);
        }
        if !segment.creator_lives() {
            return Err(PageError::WorkerEnded);
        }
        let fence = shared.fence();
        let view = shared.view().ok_or(PageError::WorkerStopped)?;
        // The worker publishes this id before the view, so it is at least as recent as the view.
        let primary_id = shared.primary_id();
        // Checked last: a page that is fresh now was fresh while it was read.
        let now_ns = now_boottime_ns();
        if !shared.is_fresh(now_ns) {
            let age_ns = shared.heartbeat_age_ns(now_ns).ok_or(PageError::WorkerEnded)?;
            return Err(PageError::Stale { age_ms: age_ns / 1_000_000 });
        }
        self.owner.check(&view)?;
        let (pid, _) = shared.creator();
        match works_in(pid, &self.owner.data) {
            true => Ok(Page { view, fence, primary_id }),
            false => Err(PageError::OtherServer { key: self.key, pid }),
        }
    }
}

impl Owner {
    /// A worker that could not read its configuration publishes neither id.
    fn check(&self, view: &View) -> Result<(), PageError> {
        let same_node = [0, self.node_id].contains(&view.node_id);
        let same_cluster = ["", &self.cluster_id].contains(&view.cluster_id.as_str());
        match same_node && same_cluster {
            true => Ok(()),
            false => Err(PageError::OtherNode {
                node_id: view.node_id,
                cluster_id: view.cluster_id.clone(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn the_page_of_another_server_or_user_is_refused() {
        use pgraft::shmem::SysvPage;
        use pgraft::sys::{effective_uid, own_pid};
        use std::os::unix::fs::chown;

        let key = 0x6100_0000 | own_pid() & 0x00ff_ffff;
        let dir = tempfile::tempdir().unwrap();
        let read = |data: &Path| {
            let owner = Owner { node_id: 1, cluster_id: "shop".into(), data: data.to_owned() };
            PageReader { key, owner, raft_directory: data.to_owned(), segment: None }.read()
        };
        assert_eq!(read(dir.path()), Err(PageError::NotInitialized));
        let published = SysvPage::publish_at(key).unwrap();
        published.page().open(own_pid(), 1_000_000_000);
        published.page().beat(now_boottime_ns());
        assert_eq!(read(dir.path()), Err(PageError::OtherServer { key, pid: own_pid() }));
        // Only root can change the owner of a directory. Other users have one that belongs to root.
        let foreign = match effective_uid() {
            0 => chown(dir.path(), Some(65_534), None).map(|()| dir.path()).unwrap(),
            _ => Path::new("/"),
        };
        assert!(matches!(read(foreign), Err(PageError::OtherUser { .. })));
    }

    #[test]
    fn a_vote_is_needed_unless_commits_wait_for_good() {
        let mut view = View { node_id: 1, standbys_needed: Some(1), ..View::default() };
        (view.leader, view.voters, view.reachable) = (2, 3, 2);
        let page = Page { view, fence: Fence::default(), primary_id: 2 };
        let settings = Settings { stand_in: false, ..Settings::temporary().0 };
        assert!(page.lacks_standbys());
        for is_auto in [false, true] {
            assert_eq!(page.is_needed_for_majority(&settings, is_auto), is_auto);
        }
    }

    #[test]
    fn the_page_of_another_node_or_cluster_is_refused() {
        let owner = Owner { node_id: 2, cluster_id: "shop".into(), data: PathBuf::new() };
        let check = |node_id, cluster: &str| {
            owner.check(&View { node_id, cluster_id: cluster.into(), ..View::default() })
        };
        assert_eq!((check(2, "shop"), check(0, "")), (Ok(()), Ok(())));
        for (node_id, cluster) in [(1, "shop"), (2, "other")] {
            let expected = PageError::OtherNode { node_id, cluster_id: cluster.into() };
            assert_eq!(check(node_id, cluster), Err(expected));
        }
    }
}
