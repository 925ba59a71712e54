//! The state of the cluster as JSON, the same from every node. Each ramd asks the others what they
//! know about their own nodes (`peers`) and merges the answers. Names such as `scope` and `replica`
//! are those of Patroni's API, so that its clients work with ramd (docs/ramd-api.md).

use pgraft::cluster::Version;
use pgraft::cluster::ranking::Occasion;
use pgraft::shmem::{NodeState, RaftRole};

use super::confirmers::{keeps_up, lacks_named};
use super::problems::{self, Views};
use super::status::Status;
use super::successor::best;
use crate::model::cluster::{Cluster, SiteState, Upgrade, Verdict, Writes};
use crate::model::member::{Member, Role, State};
use crate::model::problem::{Finding, Problem, Severity, found};
use crate::model::reporter::Reporter;
use crate::model::state::Scheduled;
use crate::observe::page::Page;

impl Cluster {
    /// The cluster as this node sees it by itself.
    pub fn seen_by(status: &Status) -> Cluster {
        let snapshot = &status.snapshot;
        let page = status.page.as_ref().ok().or(status.stand_in.as_ref());
        let members: Vec<Member> = match page {
            Some(page) if !page.members.is_empty() => {
                page.members.iter().map(|m| Member::new(status, page, m)).collect()
            }
            // pgraft has just started, or does not run.
            _ => snapshot.known_members.iter().map(Member::known).collect(),
        };
        let (witnesses, members) =
            members.into_iter().partition(|member| member.role == Role::Witness);
        let id = |id: u32| (id != 0).then_some(id);
        let (last_primary, lsn) = snapshot.primary_wal;
        let mut scheduled = snapshot.scheduled.clone();
        let pause_ends = page.map_or(0, |page| page.pause_ends_unix_ms);
        if pause_ends != 0 {
            let name = "resume".to_owned();
            scheduled.push(Scheduled { name, unix_ms: pause_ends, ..Scheduled::default() });
        }
        Cluster {
            scope: snapshot.cluster_id.clone(),
            lineage: snapshot.lineage,
            recovered_unix_ms: page.map_or(0, |page| page.recovered_ms),
            members,
            witnesses,
            pause: page.map_or(snapshot.orders.paused, |page| page.paused),
            synchronous_mode: snapshot.synchronous,
            is_auto: snapshot.is_auto,
            standbys_needed: page.and_then(|page| page.standbys_needed),
            max_loss_ms: page.map(|page| page.max_loss_ms).filter(|ms| *ms > 0),
            failover_estimate_ms: page.map(|page| page.pace.failover_ms).filter(|ms| *ms > 0),
            brake_bytes: page.map(|page| page.pace.brake).filter(|bytes| *bytes > 0),
            is_strict: snapshot.is_strict,
            lacks_standbys: page.is_some_and(|page| lacks_standbys(status, page)),
            commit_wait: page.and_then(|page| page.commit_wait),
            needs_zones: snapshot.needs_zones,
            losses: snapshot.moves.iter().filter(|it| it.needs_attention()).cloned().collect(),
            primary_location: page
                .filter(|page| page.primary_id == last_primary && lsn != 0)
                .map(|_| lsn),
            term: page.map(|page| page.term),
            leader_id: page.and_then(|page| id(page.leader)),
            primary_id: page.and_then(|page| id(page.primary_id)),
            has_quorum: page.is_some_and(|page| page.has_quorum),
            scheduled,
            restart: None,
            major_upgrade: status
                .upgrade
                .as_deref()
                .and_then(crate::model::cluster::MajorUpgrade::of),
            reported_by: Reporter::new(status),
            site: SiteState::of(status),
            ..Cluster::default()
        }
    }

    /// Merges this node's view with those of other nodes, each with the URL of its API. Every node
    /// knows best about its own server. The members and the primary are those of the node that
    /// knows most of the Raft log.
    pub fn merge(self, others: Vec<(String, Cluster)>) -> Cluster {
        let reported_by = self.reported_by.clone();
        let (urls, views) = self.with_members(others);
        // The last of several maxima counts: this node.
        let best = views.iter().max_by_key(|view| view.rank()).cloned().unwrap_or_default();
        let pgraft = best.reported_by.pgraft.clone();
        let mut merged = Cluster { reported_by, ..best };
        // All nodes know when a pause ends, but each only its own switchovers.
        let is_resume = |change: &Scheduled| change.name == "resume";
        merged.scheduled.retain(is_resume);
        for view in &views {
            let planner = Some(view.reported_by.node_id);
            let planned = view.scheduled.iter().filter(|change| !is_resume(change));
            merged.scheduled.extend(planned.map(|it| Scheduled { planner, ..it.clone() }));
        }
        merged.scheduled.sort_by_key(|change| change.unix_ms);
        merged.followers = views.iter().flat_map(|view| view.followers.clone()).collect();
        merged.followers.sort();
        // Nodes may see one follower at different addresses.
        merged.followers.dedup_by(|one, other| one.name == other.name);
        for member in &mut merged.members {
            if let Some(own) = views.iter().find(|view| view.reported_by.node_id == member.id) {
                // The best view may be that of a node that is cut off from this member.
                member.timeline =
                    own.member(member.id).and_then(|it| it.timeline).or(member.timeline);
                member.update(&own.reported_by, merged.primary_id, merged.synchronous_mode);
                member.reaches_other_site =
                    own.site.as_ref().is_some_and(|site| site.link.other_role.is_some());
            }
            if member.role == Role::QuorumStandby && merged.max_loss_ms.is_some() {
                member.role = Role::Replica;
            }
            let feeds = |it: &&Cluster| it.reported_by.postgres.standbys.contains(&member.id);
            member.source_id = views.iter().find(feeds).map(|it| it.reported_by.node_id);
            let url = urls.iter().find(|(node, _)| *node == member.id);
            member.api_url = url.map(|(_, url)| url.clone());
        }
        // A WAL receiver notices a silent primary only after `wal_receiver_timeout`.
        let is_gone = |it: &Member| matches!(it.state, State::Stopped | State::Unreachable);
        if merged.members.iter().any(|member| member.is_primary() && is_gone(member)) {
            let streaming = merged.members.iter_mut().filter(|it| it.state == State::Streaming);
            streaming.for_each(|member| member.state = State::Running);
        }
        let primary = views.iter().find(|view| Some(view.reported_by.node_id) == merged.primary_id);
        let standbys = merged.members.iter().filter(|member| !member.is_primary());
        let mut own =
            standbys.map(|it| views.iter().find(|view| view.reported_by.node_id == it.id));
        if own.all(|view| view.is_some_and(Cluster::needs_vote_of_primary)) {
            merged.failover_estimate_ms = None;
        }
        let waivers = primary.map(|view| view.reported_by.postgres.waivers.clone());
        merged.waivers = waivers
            .filter(|_| merged.synchronous_mode || merged.max_loss_ms.is_some())
            .unwrap_or_default();
        merged.cluster_version.clone_from(&pgraft.cluster_version);
        merged.upgrade = merged.upgrade(&views);
        let of_primary = views.iter().filter(|view| view.primary_id == merged.primary_id);
        merged.primary_location = of_primary.filter_map(|view| view.primary_location).max();
        merged.verdict = Verdict::of(&merged, &pgraft);
        let reporters: Vec<&Reporter> = views.iter().map(|view| &view.reported_by).collect();
        merged.findings = problems::of(&Views { cluster: &merged, reporters: &reporters });
        // Exit codes and the doctor go by the findings.
        let Verdict { writes, text, command, .. } = &merged.verdict;
        let is_wrong = *writes != Writes::Ok || !command.is_empty();
        if is_wrong && merged.findings.is_empty() && !merged.is_standby_site() {
            merged.findings.push(found::NoWrites(text, command));
        }
        if merged.findings.iter().any(|it| it.severity == Severity::Outage) {
            merged.failover_estimate_ms = None;
        }
        merged.problems = merged.findings.iter().map(|found| found.problem.clone()).collect();
        merged
    }

    /// The URLs and the views of the nodes that belong to this cluster. This node's view is last.
    fn with_members(
        self,
        mut others: Vec<(String, Cluster)>,
    ) -> (Vec<(u32, String)>, Vec<Cluster>) {
        others.retain(|(_, other)| other.is_same(&self));
        let all = others.iter().map(|(_, view)| view).chain([&self]);
        let best = all.max_by_key(|view| view.rank()).cloned().unwrap_or_default();
        others.retain(|(_, other)| !other.is_replaced_in(&best));
        let (urls, mut views): (_, Vec<_>) =
            others.into_iter().map(|(url, view)| ((view.reported_by.node_id, url), view)).unzip();
        if !self.is_replaced_in(&best) {
            views.retain(|view| view.reported_by.node_id != self.reported_by.node_id);
            views.push(self);
        }
        (urls, views)
    }

    /// Whether a majority has given the id of the node with this view to another machine. A node
    /// that was removed while it was down still takes itself for a member.
    fn is_replaced_in(&self, best: &Cluster) -> bool {
        let address = |of: &Cluster| of.member(self.reported_by.node_id)?.raft_address.clone();
        (best.has_quorum && !self.has_quorum)
            && address(self).zip(address(best)).is_some_and(|(own, now)| own != now)
    }

    /// The latest version that any node supports, if the cluster does not have it yet.
    fn upgrade(&self, views: &[Cluster]) -> Option<Upgrade> {
        let supported = |id: u32| {
            let mut reporters = views.iter().map(|view| &view.reported_by);
            let own = reporters.find(|own| own.node_id == id)?;
            Version::parse(own.pgraft.supported_version.as_ref()?)
        };
        let latest = self.members.iter().filter_map(|member| supported(member.id)).max()?;
        let waits = self.members.iter().filter(|member| supported(member.id) < Some(latest));
        let mut waits_for: Vec<String> = waits.map(|member| member.name.clone()).collect();
        // Witnesses report no version. If all servers are upgraded, a witness must be the cause.
        if waits_for.is_empty() && self.cluster_version.is_some() {
            waits_for.extend(self.witnesses.iter().map(|witness| witness.name.clone()));
        }
        let is_raised = self.cluster_version == Some(latest.to_string());
        // A node without the log does not know the version of the cluster.
        let is_known = self.has_quorum || self.cluster_version.is_some();
        (is_known && !is_raised && !waits_for.is_empty())
            .then(|| Upgrade { version: latest.to_string(), waits_for })
    }

    /// Whether the node with this view needs the primary in order to reach a majority.
    fn needs_vote_of_primary(&self) -> bool {
        let others = self.voters().filter(|it| !it.is_primary() && it.reachable != Some(false));
        others.count() <= self.voters().count() / 2
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().chain(&self.witnesses).filter(|member| member.voter == Some(true))
    }

    /// Whether `postgresql_integration_enabled` is off on all servers that run.
    pub fn lacks_integration(&self) -> bool {
        let mut running = self.members.iter().filter(|member| member.is_up()).peekable();
        running.peek().is_some() && running.all(|it| it.lacks_integration && !it.is_impaired)
    }

    /// Orders views by what they are worth.
    fn rank(&self) -> (bool, bool, u64, bool) {
        let pgraft = &self.reported_by.pgraft;
        let is_leader = pgraft.role == Some(RaftRole::Leader);
        (
            pgraft.state == Some(NodeState::Member),
            self.has_quorum,
            self.term.unwrap_or(0),
            is_leader,
        )
    }

    /// Why no server can commit while that of this node is down, if that is so.
    pub fn cost_of_stopping(&self, id: u32) -> Option<Finding> {
        let member = self.member(id).filter(|member| member.is_up() && self.members.len() > 1)?;
        let votes = self
            .voters()
            .filter(|other| other.reachable == Some(true) && (other.id != id || member.keeps_vote));
        let has_commits =
            |other: &&Member| other.is_primary() || other.confirms_commits == Some(true);
        let copies = self
            .members
            .iter()
            .filter(has_commits)
            .filter(|other| other.id != id && other.is_up() && other.repair.is_none())
            .filter(|other| other.is_primary() || keeps_up(self, other, member.is_primary()))
            .count() as u64;
        let primary = match member.is_primary() {
            true => best(self, Occasion::Switchover, None),
            false => self.members.iter().find(|it| it.is_primary()),
        };
        let is_named = primary.filter(|_| !self.is_standby_site()).is_some_and(|primary| {
            lacks_named(self, primary, Some(id)) && !lacks_named(self, primary, None)
        });
        if votes.count() <= self.voters().count() / 2 {
            Some(found::StopEndsMajority(&member.name))
        } else if is_named
            || self.is_strict && has_commits(&member) && Some(copies) <= self.standbys_needed
        {
            // After a start, a standby connects only when it has replayed all that it has.
            let is_delayed = member.held_back && member.is_standby();
            let delay = if is_delayed { " and its delay has passed" } else { "" };
            Some(found::StopEndsCommits(&member.name, delay))
        } else {
            None
        }
    }

    /// Whether commits wait while the server of this node is down, although a majority remains.
    pub fn commits_need(&self, id: u32) -> bool {
        self.cost_of_stopping(id).is_some_and(|it| it.kind == Problem::StopEndsCommits)
    }

    /// Whether commits would go on without any standby while the server of this node is down.
    pub fn is_last_confirmer(&self, id: u32) -> bool {
        let confirms =
            |it: &&Member| it.confirms_commits == Some(true) && keeps_up(self, it, false);
        let confirmers = Vec::from_iter(self.members.iter().filter(confirms).map(|it| it.id));
        self.is_synchronous() && !self.is_strict && !self.is_standby_site() && confirmers == [id]
    }

    /// How many members do their work.
    pub fn healthy_members(&self) -> usize {
        let is_healthy =
            |m: &&Member| m.is_up() && m.reason.is_empty() && (m.is_standby() || m.is_primary());
        self.members.iter().filter(is_healthy).count()
    }
}

/// Whether too few synchronous standbys receive WAL. The status page also counts a standby that is
/// only trying to connect. So if ramd cannot check by SQL, a shortage in the last second counts.
fn lacks_standbys(status: &Status, page: &Page) -> bool {
    let is_recent = |then_ns| status.now_ns.saturating_sub(then_ns) < 1_000_000_000;
    page.lacks_standbys()
        || (status.server().is_err() && status.snapshot.lacked_standbys_ns.is_some_and(is_recent))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster::SiteLink;
    use crate::model::member::State;
    use crate::model::member::Trouble;
    use crate::model::state::KnownMember;
    use crate::observe::page::PageError;
    use crate::report::advice::{self, WATCH};
    use crate::report::samples::*;
    use pgraft::cluster::{PgRole, SiteRole};
    use pgraft::repair::policy::ServerState;

    /// The view of a node whose server and pgraft are down.
    fn stopped(mut status: Status) -> Cluster {
        status.page = Err(PageError::WorkerEnded);
        change_snapshot(&mut status, |snapshot| {
            (snapshot.server.state, snapshot.server.info) = (ServerState::Stopped, None);
            let address = "127.0.0.1:5501".to_owned();
            let (name, raft_address) = ("a".into(), Some("old:7000".into()));
            snapshot.known_members =
                vec![KnownMember { id: 1, pg_address: address, name, raft_address }];
        });
        Cluster::seen_by(&status)
    }

    #[test]
    fn a_node_that_has_just_started_remembers_the_members() {
        let mut status = primary();
        if let Ok(page) = &mut status.page {
            page.view.members.clear();
        }
        change_snapshot(&mut status, |snapshot| {
            snapshot.known_members = vec![KnownMember { id: 2, ..KnownMember::default() }];
        });
        let ids: Vec<u32> = Cluster::seen_by(&status).members.iter().map(|m| m.id).collect();
        assert_eq!(ids, [2]);
    }

    fn silent(node: u32) -> String {
        format!("the ramd of node{node} does not answer")
    }

    fn from(view: Cluster) -> (String, Cluster) {
        (format!("http://db{}", view.reported_by.node_id), view)
    }

    #[test]
    fn the_cluster_has_its_members_with_roles_and_lag() {
        let cluster = Cluster::seen_by(&primary()).merge(Vec::new());
        let roles: Vec<Role> = cluster.members.iter().map(|member| member.role).collect();
        assert_eq!(roles, [Role::Leader, Role::Replica, Role::Replica]);
        let [first, second, third] = &cluster.members[..] else { panic!("{cluster:?}") };
        assert_eq!((first.lag, second.lag, third.lag), (None, Some(4096), None));
        assert_eq!((first.state, second.state), (State::Running, State::Streaming));
        assert_eq!((first.host.as_deref(), first.port), (Some("127.0.0.1"), Some(5501)));
        assert_eq!(cluster.problems, [silent(2), silent(3)]);
        assert_eq!(cluster.healthy_members(), 3);
    }

    #[test]
    fn a_node_whose_server_is_down_shows_what_the_others_know() {
        let own = stopped(standby());
        assert_eq!((own.members.len(), own.members[0].state), (1, State::Unknown));
        let merged = own.merge(vec![from(Cluster::seen_by(&primary()))]);
        assert_eq!((merged.members.len(), merged.primary_id), (3, Some(1)));
        assert_eq!(merged.verdict.text, "Writes OK on node1");
        assert_eq!(merged.members[0].api_url.as_deref(), Some("http://db1"));
        let second = &merged.members[1];
        assert_eq!((second.state, second.api_url.as_deref()), (State::Stopped, None));
        assert_eq!(merged.problems, ["node2 is stopped".to_owned(), silent(3)]);
        assert_eq!(merged.reported_by.node_id, 2);
    }

    #[test]
    fn every_node_gives_the_same_answer() {
        let views = [Cluster::seen_by(&primary()), Cluster::seen_by(&standby())];
        let [first, second] = views.clone();
        let first = first.merge(vec![from(views[1].clone())]);
        let second = second.merge(vec![from(views[0].clone())]);
        let comparable = |cluster: Cluster| {
            let mut members = cluster.members;
            for member in &mut members {
                // These differ by nature.
                (member.api_url, member.last_contact_ms) = (None, None);
            }
            (cluster.verdict, cluster.problems, members, cluster.primary_id)
        };
        assert_eq!(comparable(first), comparable(second));
    }

    #[test]
    fn a_delayed_standby_confirms_no_commit_after_a_switchover() {
        let mut cluster = Cluster::seen_by(&primary()).merge(Vec::new());
        (cluster.is_strict, cluster.standbys_needed) = (true, Some(1));
        for member in &mut cluster.members {
            (member.confirms_commits, member.reachable) = (Some(true), Some(true));
        }
        assert_eq!(cluster.cost_of_stopping(1), None);
        cluster.members[2].held_back = true;
        assert!(cluster.commits_need(1));
        assert_eq!(cluster.cost_of_stopping(2), None, "it still receives WAL");
        let mut alone = cluster.clone();
        alone.members[1].state = State::Stopped;
        assert!(alone.cost_of_stopping(3).unwrap().problem.contains("its delay has passed"));
        cluster.members[2].repair = Some("being copied".into());
        assert!(cluster.cost_of_stopping(2).is_some());
        (cluster.members[2].repair, cluster.members[2].role) = (None, Role::Deposed);
        assert!(cluster.commits_need(2), "a former primary");
        cluster.members[2].role = Role::QuorumStandby;
        (cluster.members[2].is_cut_off, cluster.members[2].lag) = (true, Some(1));
        assert!(cluster.commits_need(2), "a standby that hangs");
    }

    #[test]
    fn only_without_strict_mode_do_commits_go_on_without_the_last_standby() {
        let mut cluster = Cluster::seen_by(&primary()).merge(Vec::new());
        (cluster.is_strict, cluster.standbys_needed) = (false, Some(1));
        cluster.members.iter_mut().for_each(|it| it.confirms_commits = Some(true));
        assert!(!cluster.is_last_confirmer(2));
        cluster.members[2].state = State::Stopped;
        assert_eq!([1, 2, 3].map(|id| cluster.is_last_confirmer(id)), [false, true, false]);
        cluster.is_strict = true;
        assert!(!cluster.is_last_confirmer(2));
    }

    #[test]
    fn the_witness_is_named_if_all_servers_are_upgraded() {
        let mut view = Cluster::seen_by(&primary());
        view.members.truncate(1);
        view.witnesses.push(Member { name: "db3".into(), ..Member::default() });
        view.reported_by.pgraft.supported_version = Some("1.3".into());
        for (version, waits_for) in [("1.2", Some(vec!["db3".to_owned()])), ("1.3", None)] {
            view.cluster_version = Some(version.into());
            assert_eq!(view.upgrade(std::slice::from_ref(&view)).map(|it| it.waits_for), waits_for);
        }
    }

    #[test]
    fn a_node_without_the_log_announces_no_upgrade() {
        let mut view = Cluster { cluster_version: None, ..Cluster::seen_by(&primary()) };
        view.reported_by.pgraft.supported_version = Some("1.3".into());
        assert!(view.upgrade(std::slice::from_ref(&view)).is_some());
        view.has_quorum = false;
        assert!(view.upgrade(std::slice::from_ref(&view)).is_none());
    }

    #[test]
    fn a_standby_without_data_needs_a_copy() {
        let mut own = stopped(standby());
        own.reported_by.activity.last_error =
            crate::base::error::Error::NoDataDirectory("/data".into()).to_string();
        own.reported_by.activity.trouble = Some(Trouble::NoData);
        let merged = own.merge(vec![from(Cluster::seen_by(&primary()))]);
        assert!(advice::command(&merged.members[1]).starts_with("pgraftctl reinit node2"));
    }

    #[test]
    fn the_view_of_another_cluster_is_ignored() {
        for (scope, lineage) in [("another", 1), ("ram_cluster", 2)] {
            let (mut own, mut other) = (stopped(standby()), Cluster::seen_by(&primary()));
            (own.lineage.0, other.lineage.0, other.scope) = (1, lineage, scope.to_owned());
            let merged = own.merge(vec![from(other)]);
            assert_eq!((merged.members.len(), merged.primary_id), (1, None));
        }
    }

    #[test]
    fn a_removed_machine_is_not_taken_for_the_member_that_has_its_id_now() {
        let mut removed = Cluster { has_quorum: false, ..Cluster::seen_by(&primary()) };
        removed.reported_by.postgres.accepts_writes = false;
        removed.members[0].raft_address = Some("old:7000".into());
        for removed in [removed, stopped(primary())] {
            let [member, other] = [primary(), standby()].map(|it| Cluster::seen_by(&it));
            let old = ("http://old".to_owned(), removed.clone());
            let answers = vec![old.clone(), from(member), from(other.clone())];
            for own in [other.clone(), removed] {
                let merged = own.merge(answers.clone());
                assert_eq!(merged.verdict.text, "Writes OK on node1");
                assert_eq!(merged.members[0].api_url.as_deref(), Some("http://db1"));
            }
            assert_eq!(other.merge(vec![old]).members[0].api_url, None);
        }
    }

    #[test]
    fn without_a_login_standbys_count_when_they_have_been_receiving_for_a_second() {
        for (can_log_in, age_ms, lacks) in
            [(false, 0, true), (false, 1000, false), (true, 0, false)]
        {
            let mut status = primary();
            let then_ns = status.now_ns - age_ms * 1_000_000;
            change_snapshot(&mut status, |snapshot| {
                snapshot.lacked_standbys_ns = Some(then_ns);
                if !can_log_in {
                    (snapshot.server.state, snapshot.server.info) = (ServerState::Rejecting, None);
                }
            });
            assert_eq!(Cluster::seen_by(&status).lacks_standbys, lacks, "{can_log_in}, {age_ms}");
        }
    }

    /// Its Raft directory was lost, or `pgraft_stop()` was called. Its server still streams.
    #[test]
    fn a_member_that_does_not_take_part_is_a_problem() {
        let mut status = standby();
        page_of(&mut status).view.consensus.state = NodeState::Stopped;
        let problem = |status: &Status| {
            let view = Cluster::seen_by(&primary()).merge(vec![from(Cluster::seen_by(status))]);
            view.problems[0].clone()
        };
        assert_eq!(problem(&status), "node2 does not take part: stopped");
        page_of(&mut status).view.last_error = "another directory".to_owned();
        assert_eq!(problem(&status), "node2 does not take part: another directory");
    }

    #[test]
    fn a_primary_that_refuses_its_ramd_accepts_writes_while_pgraft_says_so() {
        let mut status = primary();
        status.page = Err(PageError::OtherVersion);
        change_snapshot(&mut status, |snapshot| {
            (snapshot.server.state, snapshot.server.info) = (ServerState::Rejecting, None);
        });
        let merged = Cluster::seen_by(&standby()).merge(vec![from(Cluster::seen_by(&status))]);
        assert_eq!(merged.verdict.text, "Writes OK on node1");
    }

    #[test]
    fn each_standby_tells_its_timeline_and_whom_it_reaches() {
        for is_cut in [false, true] {
            let of_standby = |id: u32| {
                let mut view = Cluster::seen_by(&standby());
                (view.reported_by.node_id, view.reported_by.postgres.streaming) = (id, false);
                view.members[id as usize - 1].timeline = Some(9);
                view.members[4 - id as usize].reachable = Some(!is_cut);
                from(view)
            };
            let own = Cluster { failover_estimate_ms: Some(300), ..Cluster::seen_by(&primary()) };
            let merged = own.merge(vec![of_standby(2), of_standby(3)]);
            assert_eq!(merged.failover_estimate_ms.is_none(), is_cut);
            assert_eq!(merged.members[1].timeline, Some(9));
        }
    }

    #[test]
    fn problems_name_the_node() {
        let mut status = primary();
        let members = &mut page_of(&mut status).view.members;
        members[2].reachable = Some(false);
        members[1].pg_role = Some(PgRole::Primary);
        let cluster = Cluster::seen_by(&status).merge(Vec::new());
        let expected = ["node2 is a former primary and not a standby yet", "node3 is unreachable"];
        assert_eq!(cluster.problems[..2], expected);
        assert_eq!(cluster.healthy_members(), 1);
    }

    #[test]
    fn a_standby_that_streams_without_contact_to_the_leader_is_a_problem() {
        let mut status = primary();
        page_of(&mut status).view.members[1].reachable = Some(false);
        let merged = Cluster::seen_by(&status).merge(vec![from(Cluster::seen_by(&standby()))]);
        assert_eq!(merged.problems[0], "node2 runs, but has no contact with the Raft leader");
    }

    #[test]
    fn a_switchover_is_advised_if_only_the_leader_of_a_site_is_cut_off_from_the_other() {
        let view = |status: Status, error: &str| {
            let other_role = error.is_empty().then_some(SiteRole::Primary);
            let link = SiteLink { other_role, error: error.into(), ..SiteLink::default() };
            let (role, other) = (Some(SiteRole::Standby), "east".into());
            let site = Some(SiteState { role, generation: 1, other, streams: true, link });
            Cluster { site, ..Cluster::seen_by(&status) }
        };
        for (error_of_standby, command) in
            [("", "pgraftctl switchover --to node2"), ("timeout", "pgraftctl site promote")]
        {
            let others = vec![from(view(standby(), error_of_standby))];
            let found = view(site_leader(), "timeout").merge(others).findings.remove(0);
            assert!(found.command.starts_with(command), "{found:?}");
        }
    }

    #[test]
    fn the_advice_for_an_abandoned_timeline_is_a_switchover_only_if_one_is_possible() {
        use crate::report::problems::misleads_restore;
        let mut cluster = Cluster::seen_by(&primary());
        cluster.members[1].roles.failover_priority = Some(0);
        assert_eq!(misleads_restore(&cluster, 14).command, "pgraftctl switchover");
        for members in [2, 1] {
            cluster.members.truncate(members);
            let line = misleads_restore(&cluster, 14).line();
            assert!(line.ends_with("move the files 0000000E* out of the archive"), "{line}");
        }
    }

    #[test]
    fn a_start_is_advised_only_if_ramd_does_not_start_the_server_itself() {
        for (starts_server, doing, last_error, problem, command) in [
            (false, "watch", "", "node2 is stopped", "pgraftctl start node2"),
            (false, "start", "", "node2 is being started", WATCH),
            (true, "watch", "", "node2 is being started", WATCH),
            (true, "demote", "", "node2 is being started", WATCH),
            (true, "rewind", "", "node2 is being rewound", WATCH),
            (true, "start", "no space", "node2 is stopped: no space", "pgraftctl logs node2"),
            (true, "wait", "", "node2 is stopped", "pgraftctl logs node2"),
        ] {
            let mut view = stopped(standby());
            let own = &mut view.reported_by;
            own.starts_server = starts_server;
            (own.activity.name, own.activity.last_error) = (doing.into(), last_error.into());
            let found = Cluster::seen_by(&primary()).merge(vec![from(view)]).findings.remove(0);
            assert_eq!((&*found.problem, &*found.command), (problem, command), "{doing}");
        }
    }
}
