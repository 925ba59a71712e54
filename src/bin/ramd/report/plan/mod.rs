//! What a requested change would do now, or why it is refused. Planning changes nothing. pgraft may
//! still refuse the change when it is executed.

pub mod losses;
mod primary;
mod removal;
pub mod review;
mod rolling;
pub mod upgrade;

pub use primary::runs_as_standby;

use pgraft::cluster::settings::check_form;
use pgraft::cluster::{
    Address, AdminRequest, Amendment, PgRole, Recovery, RoleChange, SettingChanges,
};
use pgraft::raft::NodeId;
use pgraft::repair::policy::ServerState;
use pgraft::repair::rolling::Restart;
use pgraft::repair::site::SiteChange;
use pgraft::repair::upgrade::{Event, Upgrade};
use pgraft::shmem::MemberView;

use self::primary::{failover, is_lost, switchover};
use self::removal::remove;
use super::status::Status;
use crate::base::clock::iso8601;
use crate::model::answer::ApiError;
use crate::model::change::{Change, Command, NodeName, Whole};
use crate::model::member::{RoleValues, Trouble};
use crate::model::problem::{Finding, found};
use crate::model::state::Scheduled;
use crate::observe::page::{Page, name_or_id};
use crate::observe::sql::literal;

/// No database cluster has had so many failovers.
const TIMELINE_MAX: u64 = 100_000;
const PAUSE: &str = "pause automatic failover on all nodes";

/// Where a change is executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Executor {
    /// A statement for the local server.
    LocalServer(String),
    /// A statement for the server of the Raft leader, or the local one if the leader is unknown.
    LeaderServer(String),
    /// The removal of settings of one node or all, which also works without a server.
    Removal(Option<u32>, SettingChanges),
    Reconciler(Command),
    /// A request to this node, whose server accepts no logins.
    Node(AdminRequest),
    /// The text of the plan depends on the answers of the servers.
    Site(SiteChange, OwnServers),
    Recover(RecoveryPart),
    /// The copy of the configuration of this server.
    CopyConfig(Address),
    /// This ramd executes the change later.
    Schedule(Scheduled),
    /// Its record.
    RestartAll(Restart),
    CancelRestart,
    /// Its record.
    BeginUpgrade(Box<Upgrade>),
    /// An event for the upgrade with this id.
    Upgrade(u64, Event),
    Cancel,
    CancelCopy,
}

/// The servers of this site, that of the leader first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnServers {
    pub addresses: Vec<Address>,
    /// This node leads, and has to answer for them.
    pub lack_logins: bool,
}

/// What this node does in a recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryPart {
    pub founder: u32,
    pub recovery: Recovery,
    pub from_archive: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub text: String,
    /// Whether a new primary gets all commits.
    pub is_lossless: bool,
    /// What a user confirms together with the text.
    pub warnings: Vec<Finding>,
    /// What may change after a user has confirmed the plan.
    pub remarks: Vec<Finding>,
    /// Whether it destroys slots, which the next primary may be about to copy.
    pub awaits_slots: bool,
    /// What the change destroys. Unless this is empty, the request needs `force`.
    pub destroys: Vec<String>,
    pub executor: Executor,
    /// The next primary, if it is known.
    pub candidate: Option<u32>,
    /// The primary that the change replaces.
    pub replaces: Option<u32>,
    /// The node that the change removes from the cluster.
    pub removes: Option<u32>,
    /// The statement that a dry run executes on the local server to check the change.
    pub check: Option<String>,
}

impl Plan {
    fn new(text: impl Into<String>, executor: Executor) -> Plan {
        Plan {
            text: text.into(),
            is_lossless: false,
            warnings: Vec::new(),
            remarks: Vec::new(),
            awaits_slots: false,
            destroys: Vec::new(),
            executor,
            candidate: None,
            replaces: None,
            removes: None,
            check: None,
        }
    }

    /// The same plan with these [`losses`].
    fn destroying(self, destroys: Vec<String>) -> Plan {
        Plan { destroys, ..self }
    }

    fn confirmed_warnings(&self) -> impl Iterator<Item = Finding> {
        let losses = Some(self.destroys.join(", and ")).filter(|losses| !losses.is_empty());
        self.warnings.iter().cloned().chain(losses.map(found::Destroys))
    }

    /// All warnings and notes.
    pub fn findings(&self) -> Vec<Finding> {
        self.confirmed_warnings().chain(self.remarks.iter().cloned()).collect()
    }

    /// Completes "this would", without the remarks.
    pub fn summary(&self) -> String {
        let mut text = self.text.clone();
        text.extend((self.is_lossless && self.destroys.is_empty()).then_some(" without data loss"));
        if let Executor::Schedule(planned) = &self.executor {
            text += &format!(" at {}", iso8601(planned.unix_ms));
        }
        text + &String::from_iter(self.confirmed_warnings().map(|it| it.clause()))
    }

    /// The same with them.
    pub fn would(&self) -> String {
        self.summary() + &String::from_iter(self.remarks.iter().map(Finding::clause))
    }

    /// Identifies what a user has read and confirmed.
    pub fn id(&self) -> String {
        let mut text = self.summary();
        // A standby site may replay more WAL meanwhile, which changes the positions and times.
        if matches!(self.executor, Executor::Site(..)) {
            text.retain(|c| !matches!(c, '0'..='9' | 'A'..='F'));
        }
        format!("{:08x}", crc32c::crc32c(text.as_bytes()))
    }

    /// Fails if the user has confirmed another plan.
    pub fn check_confirmed(&self, id: Option<&str>) -> Result<(), ApiError> {
        if id.is_none_or(|id| id == self.id()) {
            return Ok(());
        }
        let message = format!("the situation has changed: now this would {}", self.summary());
        Err(ApiError::new(412, "plan_changed", message)
            .hint("Nothing was changed. To do that, repeat the command."))
    }

    /// The same at a later time, if one is given.
    fn at(self, unix_ms: Option<Whole>, candidate: Option<String>) -> Plan {
        let Some(Whole(unix_ms)) = unix_ms else { return self };
        let name = "switchover".to_owned();
        let change = Scheduled { name, unix_ms, leader: self.replaces, candidate, planner: None };
        Plan { executor: Executor::Schedule(change), ..self }
    }
}

impl Change {
    pub fn plan(&self, status: &Status) -> Result<Plan, ApiError> {
        upgrade::check_other(self, status.upgrade.as_deref())?;
        let plan = self.plan_unchecked(status)?;
        // Another node may be able to execute it. During an election, the statement waits instead.
        let is_cut_off = |page: &Page| !page.has_quorum && page.reachable <= page.voters / 2;
        match matches!(plan.executor, Executor::LocalServer(_) | Executor::Removal(..))
            && status.page().is_ok_and(is_cut_off)
        {
            true => Err(no_quorum()),
            false => Ok(plan),
        }
    }

    fn plan_unchecked(&self, status: &Status) -> Result<Plan, ApiError> {
        let sql = |sql: &str| Executor::LocalServer(sql.to_owned());
        match self {
            Change::Switchover { leader, candidate, at_unix_ms } => {
                let plan = switchover(status, given(leader), given(candidate))?;
                Ok(plan.at(*at_unix_ms, given(candidate).map(str::to_owned)))
            }
            Change::Failover { candidate } => failover(status, given(candidate)),
            Change::Pause { duration_ms: None } => {
                let request = AdminRequest::SetPaused { paused: true };
                let (_, pause) = with_or_without_login(status, "SELECT pgraft_pause()", request)?;
                Ok(Plan::new(PAUSE, pause))
            }
            &Change::Pause { duration_ms: Some(Whole(ms)) } => {
                let unix_ms = status.unix_ms.saturating_add(ms);
                let sql = format!("SELECT pgraft_pause(now() + {ms} * interval '1 ms')");
                let (page, pause) =
                    with_or_without_login(status, &sql, AdminRequest::PauseUntil { unix_ms })?;
                let plan = Plan::new(format!("{PAUSE} until {}", iso8601(unix_ms)), pause);
                // This gives an end to a pause that has none.
                let losses = (page.pause_ends_unix_ms == 0).then(|| kept_by_pause(status, page));
                Ok(plan.destroying(losses.unwrap_or_default()))
            }
            Change::Resume {} => {
                let request = AdminRequest::SetPaused { paused: false };
                let (page, resume) =
                    with_or_without_login(status, "SELECT pgraft_resume()", request)?;
                check_recovered(page)?;
                let plan = Plan::new("resume automatic failover on all nodes", resume);
                Ok(plan.destroying(kept_by_pause(status, page)))
            }
            Change::Cancel {} => {
                let text = format!("cancel the switchover planned on {}", own_name(status));
                Ok(Plan::new(text, Executor::Cancel))
            }
            Change::Acknowledge {} => acknowledge(status),
            Change::CancelCopy {} => {
                let text = format!("cancel the copy for {}", own_name(status));
                Ok(Plan::new(text, Executor::CancelCopy))
            }
            Change::AddNode { id: Whole(id), address } => {
                let is_id = (1..=u32::MAX.into()).contains(id);
                let problem = "\"id\" and \"address\", the host:port for Raft, are required";
                let raft_address = Address::parse(address).ok().filter(|_| is_id);
                let raft_address = raft_address.ok_or_else(|| ApiError::malformed(problem))?;
                let member = usable_page(status)?.member(*id as u32);
                let is_absent = member.is_some_and(|it| it.reachable == Some(false));
                let remarks = Vec::from_iter(is_absent.then(found::MemberAlready));
                let text = format!("add node {id} at {raft_address} to the cluster");
                let add = format!("SELECT pgraft_add_node('{raft_address}', {id})");
                Ok(Plan { remarks, ..Plan::new(text, sql(&add)) })
            }
            Change::RemoveNode { node: NodeName(node), force } => remove(status, node, *force),
            Change::Recover {
                give_up,
                founder,
                primary,
                last_timeline,
                other_generation,
                from_archive,
            } => {
                let generation = other_generation.unwrap_or(Whole(0));
                let numbers = [*founder, *primary, *last_timeline, generation];
                recover(status, give_up, numbers, *from_archive)
            }
            Change::SetRoles { node: NodeName(node), roles } => set_roles(status, node, roles),
            Change::SetSettings { node, settings: changes } => {
                let is_removal = changes.values().all(Option::is_none);
                let any_page = status.page.as_ref().ok().or(status.stand_in.as_ref());
                let page = any_page.filter(|page| is_removal && page.is_member());
                let page = page.map_or_else(|| usable_page(status), Ok)?;
                let member = given(node).map(|node| find_member(page, node)).transpose()?;
                let statement =
                    |dry_run| settings_statement(member.map(|member| member.id), changes, dry_run);
                // Everyone can read the history, and a value may be a secret.
                let names: Vec<&str> = changes.keys().map(String::as_str).collect();
                let on = member.map_or("all nodes".to_owned(), name);
                let text = format!("change {} on {on}", names.join(", "));
                let check = Some(statement(true)?);
                let executor = match is_removal {
                    true => Executor::Removal(member.map(|member| member.id), changes.clone()),
                    false => sql(&statement(false)?),
                };
                Ok(Plan { check, ..Plan::new(text, executor) })
            }
            &Change::PromoteSite { force } => site(status, SiteChange::Promote { force }),
            &Change::DemoteSite { ref follow, archive_only, force } => {
                let follow = follow.as_deref().map(Address::parse).transpose().map_err(|_| {
                    ApiError::malformed("\"follow\" must be the host:port of a PostgreSQL server")
                })?;
                site(status, SiteChange::Demote { follow, archive_only, force })
            }
            Change::DetachSite {} => site(status, SiteChange::Detach),
            Change::DrillSite { end: false } => site(status, SiteChange::Drill),
            Change::DrillSite { end: true } => site(status, SiteChange::EndDrill),
            &Change::RestartAll { id: Whole(id), ref tasks, force: may_destroy } => {
                rolling::plan(status, tasks, Restart { id, may_destroy, ..Restart::default() })
            }
            Change::CancelRestart {} => {
                Ok(Plan::new("cancel the rolling restart", Executor::CancelRestart))
            }
            Change::Upgrade { .. }
            | Change::ConfirmUpgrade { .. }
            | Change::AbortUpgrade { .. }
            | Change::FinishUpgrade {} => unreachable!("{self:?} needs the state of the cluster"),
            Change::Server { command, node } => server(status, *command, node),
            Change::CopyConfig { from: NodeName(from) } => {
                let source = find_member(usable_page(status)?, from)?;
                let address = Address::parse(&source.pg_address).map_err(|_| {
                    ApiError::new(412, "refused", format!("{} has no server", name(source)))
                })?;
                let (from, own) = (&source.name, &status.snapshot.node_name);
                let text = format!("copy the configuration of {from} to {own}");
                Ok(Plan::new(text, Executor::CopyConfig(address)))
            }
            Change::Reload {} => {
                check_running(status)?;
                let executor = Executor::Reconciler(Command::Reload);
                Ok(Plan::new("reload the configuration of the server", executor))
            }
        }
    }
}

fn acknowledge(status: &Status) -> Result<Plan, ApiError> {
    let page = status.page.as_ref().ok().or(status.stand_in.as_ref());
    page.filter(|page| page.has_quorum).ok_or_else(no_quorum)?;
    let open = Vec::from_iter(status.snapshot.moves.iter().filter(|it| it.needs_attention()));
    let Some(last) = open.last() else {
        let upgrade = status.upgrade.as_ref().filter(|it| it.needs_backup);
        let executor = upgrade.map(|it| Executor::Upgrade(it.id, Event::BackedUp));
        let plan = executor.map(|it| Plan::new("stop asking for a new backup", it));
        return plan
            .ok_or_else(|| ApiError::new(409, "already_done", "there is no loss to acknowledge"));
    };
    let losses = open.iter().map(|it| format!("{} ({})", iso8601(it.unix_ms), it.losses()));
    let text = format!("acknowledge the loss at {}", Vec::from_iter(losses).join(", and at "));
    let request = AdminRequest::Amend { epoch: last.epoch, amendment: Amendment::Acknowledgement };
    Ok(Plan::new(text, Executor::Node(request)))
}

fn no_quorum() -> ApiError {
    ApiError::new(409, "no_quorum", "this node cannot reach a majority")
}

fn given(node: &Option<NodeName>) -> Option<&str> {
    node.as_ref().map(|NodeName(name)| name.as_str())
}

/// A priority can be changed without a login, because it may stand in the way of a failover.
fn set_roles(status: &Status, node: &str, roles: &RoleValues) -> Result<Plan, ApiError> {
    let only = |it: u32| RoleValues { failover_priority: Some(it), ..RoleValues::default() };
    let priority = roles.failover_priority.filter(|it| *roles == only(*it));
    let locked = page_without_login(status).zip(priority.filter(|it| i32::try_from(*it).is_ok()));
    let page = locked.map_or_else(|| usable_page(status), |(page, _)| Ok(page))?;
    let member = find_member(page, node)?;
    let executor = match locked.zip(NodeId::new(member.id.into())) {
        Some(((_, priority), node)) => {
            let changes = vec![RoleChange::Priority(priority)];
            Executor::Node(AdminRequest::SetRoles { node, changes })
        }
        None => Executor::LocalServer(roles.statement(page, member.id)?),
    };
    Ok(Plan::new(format!("change the roles of {}", name(member)), executor))
}

fn recover(
    status: &Status,
    give_up: &[Whole],
    numbers: [Whole; 4],
    from_archive: bool,
) -> Result<Plan, ApiError> {
    let [founder, primary, Whole(timeline), Whole(other_generation)] = numbers;
    // A generation is at most a time in milliseconds, and must be able to grow.
    if other_generation >= 1 << 53 {
        return Err(ApiError::malformed("invalid generation"));
    }
    let id = |Whole(id)| {
        NodeId::new(id.cast_signed()).ok_or_else(|| ApiError::malformed("invalid node id"))
    };
    // Each timeline below the new one needs a file.
    let last_timeline = u32::try_from(timeline).ok().filter(|_| timeline <= TIMELINE_MAX);
    let recovery = Recovery {
        give_up: give_up.iter().copied().map(id).collect::<Result<_, _>>()?,
        primary: Some(id(primary)?),
        last_timeline: last_timeline.ok_or_else(|| ApiError::malformed("invalid timeline"))?,
        other_generation,
    };
    if status.page.as_ref().is_ok_and(|page| page.is_member() && page.has_quorum) {
        return Err(ApiError::new(409, "refused", "a majority of the nodes answers"));
    }
    let known = status.snapshot.known_members.iter().find(|it| u64::from(it.id) == primary.0);
    let name = name_or_id(known.map_or("", |it| &it.name), id(primary)?.get());
    let text = format!("recover the cluster with the WAL of {name}");
    let part = RecoveryPart { founder: id(founder)?.get(), recovery, from_archive };
    Ok(Plan::new(text, Executor::Recover(part)))
}

fn site(status: &Status, change: SiteChange) -> Result<Plan, ApiError> {
    let locked = page_without_login(status).filter(|page| page.site.follows());
    let page = locked.map_or_else(|| usable_page(status), Ok)?;
    let lack_logins = locked.is_some();
    if lack_logins && page.leader != page.node_id {
        return Err(ApiError::new(503, "no_server", "this server accepts no logins")
            .hint("Send the request to the ramd of the leader of this site."));
    }
    let leader_first = page.member(page.leader).into_iter().chain(&page.members);
    let servers = leader_first.filter_map(|member| Address::parse(&member.pg_address).ok());
    Ok(Plan::new(
        "",
        Executor::Site(change, OwnServers { addresses: servers.collect(), lack_logins }),
    ))
}

/// Chooses `sql`, or the same `request` if the local server accepts no logins.
fn with_or_without_login<'a>(
    status: &'a Status,
    sql: &str,
    request: AdminRequest,
) -> Result<(&'a Page, Executor), ApiError> {
    Ok(match page_without_login(status) {
        Some(page) => (page, Executor::Node(request)),
        None => (usable_page(status)?, Executor::LocalServer(sql.to_owned())),
    })
}

/// The status page of a standby on which pgraft works, but logins do not. A lost primary may have
/// locked a catalog, or have left subtransactions open, until a standby is promoted.
fn page_without_login(status: &Status) -> Option<&Page> {
    let is_locked =
        matches!(status.snapshot.server.state, ServerState::Hung | ServerState::Rejecting);
    let page = status.page.as_ref().ok().filter(|page| is_locked && page.is_member());
    page.filter(|page| page.pg_role == Some(PgRole::Standby))
}

/// The status page, if the local server can execute statements for the cluster.
fn usable_page(status: &Status) -> Result<&Page, ApiError> {
    const HINT: &str = "Send the request to the ramd of another node, or start a server first.";
    let page = status.page();
    // A server that is down has no page, and says more than that.
    let page = page.map_err(|why| {
        ApiError::new(503, "unknown", status.server().err().unwrap_or(why).to_string()).hint(HINT)
    })?;
    if !page.is_member() {
        let message = format!("this node is not a member of a cluster ({})", page.state.name());
        return Err(ApiError::new(409, "not_a_member", message));
    }
    // This node may hear a leader to which it cannot connect.
    if page.member(page.leader).is_some_and(|it| it.reachable == Some(false) && it.proof.is_some())
    {
        return Err(ApiError::new(503, "no_quorum", "this node cannot reach the Raft leader")
            .hint("Run `pgraftctl doctor`, or send the request to the ramd of another node."));
    }
    // In other states the snapshot may be outdated, so the statement is worth a try.
    if let (ServerState::Stopped | ServerState::Hung, Err(reason)) =
        (status.snapshot.server.state, status.server())
    {
        return Err(ApiError::new(503, "no_server", reason.to_string()).hint(HINT));
    }
    Ok(page)
}

/// Refuses to resume automatic failover while the primary is in recovery, for example after the
/// restore of a backup: a standby would replace it at once.
fn check_recovered(page: &Page) -> Result<(), ApiError> {
    let primary = page.member(page.primary_id);
    match primary.filter(|primary| {
        is_lost(page, primary) && primary.reachable != Some(false) && !page.has_stand_in(primary.id)
    }) {
        Some(primary) => {
            let message = format!("{}, the primary, is in recovery", name(primary));
            Err(ApiError::new(409, "in_recovery", message)
                .hint("Wait until it accepts writes. To replace it, use a failover."))
        }
        None => Ok(()),
    }
}

/// What the repairs after the present pause would destroy.
fn kept_by_pause(status: &Status, page: &Page) -> Vec<String> {
    let standbys = page.members.iter().filter_map(|it| losses::of_standby(page, it));
    let site = (page.site.follows() && status.site_link.diverged)
        .then(|| "the WAL of this site that the other site lacks".to_owned());
    standbys.chain(site).filter(|_| page.paused).collect()
}

fn check_running(status: &Status) -> Result<(), ApiError> {
    match status.snapshot.server.state {
        ServerState::Stopped => Err(ApiError::new(409, "no_server", "PostgreSQL is down")),
        _ => Ok(()),
    }
}

fn server(status: &Status, command: Command, node: &str) -> Result<Plan, ApiError> {
    let (own, name) = (status.snapshot.node_id, own_name(status));
    if node.parse() != Ok(own) && node != status.snapshot.node_name {
        // An unknown node is another error than another node.
        if let Ok(page) = &status.page {
            find_member(page, node)?;
        }
        let message = format!("this ramd controls only the server of {name}");
        return Err(ApiError::new(409, "another_node", message)
            .hint("Send the request to the ramd of that node."));
    }
    match command {
        Command::Start if status.snapshot.server.is_stopping => {
            return Err(ApiError::new(409, "stopping", "PostgreSQL is still shutting down")
                .hint("Wait for its end, or restart it."));
        }
        Command::Start if status.snapshot.server.state != ServerState::Stopped => {
            return Err(ApiError::new(409, "already_running", "PostgreSQL is already running"));
        }
        // After a crash, ramd would start the server again.
        Command::Stop if !status.snapshot.orders.stopped => {}
        Command::Stop => {
            check_running(status).map_err(|it| ApiError { reason: "already_stopped", ..it })?
        }
        Command::Reload => check_running(status)?,
        Command::Reinit => {
            if let Some(page) = status.page.as_ref().ok().filter(|page| page.primary_id == own) {
                let message = format!("{name} is {}", leading_role(page));
                return Err(ApiError::new(409, "is_primary", message)
                    .hint("Move its role to another node first."));
            }
            let mut text = format!("replace the data of {name} by a new copy of the primary");
            if status.snapshot.orders.stopped {
                text += ", and start its server";
            }
            let standing = status.page.as_ref().ok().and_then(|page| page.standing(own));
            let warnings =
                Vec::from_iter(standing.filter(|it| it.is_delayed).map(|_| found::CopyEndsDelay()));
            // Without a pause, ramd would remove the WAL of a standby by itself.
            let paused = status.page.as_ref().ok().filter(|page| page.paused);
            let kept = paused.and_then(|page| losses::of_standby(page, page.member(own)?));
            let unsaved = (status.activity.trouble == Some(Trouble::UnsavedCommits))
                .then(|| format!("the commits of {name} that ramd could not save"));
            let plan = Plan { warnings, ..Plan::new(text, Executor::Reconciler(command)) };
            return Ok(plan.destroying(Vec::from_iter(unsaved.or(kept))));
        }
        _ => {}
    }
    // The orders follow the page after a moment.
    let is_paused = status.page.as_ref().is_ok_and(|page| page.view.paused);
    let consequence = match is_paused || status.snapshot.orders.paused {
        _ if command == Command::Reload => "",
        _ if status.page.as_ref().map_or(0, |page| page.primary_id) != own => "",
        true if status.page.as_ref().is_ok_and(|page| page.pause_ends_unix_ms != 0) => {
            "; it remains the primary until the pause ends"
        }
        true => "; it remains the primary",
        false => "; a standby takes over if possible",
    };
    let text = format!("{} the server of {name}{consequence}", command.name());
    Ok(Plan::new(text, Executor::Reconciler(command)))
}

/// Finds a member by its id or name.
pub fn find_member<'a>(page: &'a Page, node: &str) -> Result<&'a MemberView, ApiError> {
    let by_id = node.parse().ok().and_then(|id| page.member(id));
    by_id.or_else(|| page.members.iter().find(|member| member.name == node)).ok_or_else(|| {
        let names =
            Vec::from_iter(page.members.iter().map(|it| format!("{} (id {})", name(it), it.id)));
        let message = format!("there is no member \"{}\"", shortened(node));
        ApiError::new(412, "no_such_member", message)
            .hint(&format!("Members: {}.", names.join(", ")))
    })
}

/// As `pgraftctl status` has it.
fn name(member: &MemberView) -> String {
    name_or_id(&member.name, member.id)
}

fn own_name(status: &Status) -> String {
    name_or_id(&status.snapshot.node_name, status.snapshot.node_id)
}

fn shortened(text: &str) -> String {
    text.chars().take(80).collect()
}

/// Refuses changes that the Raft log cannot hold.
pub fn check_settings(changes: &SettingChanges) -> Result<(), ApiError> {
    let refused = |message| ApiError::new(412, "refused", message);
    for (name, value) in changes {
        let checked = check_form(&name.to_lowercase(), value.as_deref().unwrap_or_default());
        checked.map_err(|why| refused(format!("cannot set {:?}: {why}", shortened(name))))?;
    }
    if changes.is_empty() { Err(refused("no setting is given".to_owned())) } else { Ok(()) }
}

/// The statement that makes these changes for one node or for all, or only checks them.
pub fn settings_statement(
    node: Option<u32>,
    changes: &SettingChanges,
    dry_run: bool,
) -> Result<String, ApiError> {
    check_settings(changes)?;
    let names: Vec<String> = changes.keys().map(|name| literal(Some(name))).collect();
    let values: Vec<String> = changes.values().map(|value| literal(value.as_deref())).collect();
    let (names, values) = (names.join(", "), values.join(", "));
    let node = node.map_or("NULL".to_owned(), |node| node.to_string());
    // A low `pgraft.command_timeout` for the cluster must not prevent its own removal.
    Ok(format!(
        "SET pgraft.command_timeout = '12s'; \
         SELECT pgraft_set_config(ARRAY[{names}], ARRAY[{values}]::text[], {node}, {dry_run})"
    ))
}

/// What the server that the log names is.
fn leading_role(page: &Page) -> &'static str {
    if page.site.follows() { "the leader of this standby site" } else { "the primary" }
}

#[cfg(test)]
mod tests;
