//! Executes the changes of the two sites. [`pgraft::repair::site`] chooses their steps.

mod archived_wal;
pub mod generation;
pub mod restart_check;
mod subscriptions;
pub mod watch;
mod without_login;

use std::cell::RefCell;
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::cluster::site::NO_WAL;
use pgraft::cluster::{Address, Site, SiteRole};
use pgraft::drill::Drill;
use pgraft::repair::site::addresses::Listing;
use pgraft::repair::site::{self, Facts, SiteChange, SiteView, Step, Until};
use pgraft::repair::{self, Next};

use super::settings::inherit;
use crate::base::clock::unix_ms;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result, SqlError};
use crate::model::cluster::SiteLink;
use crate::observe::archive::restore_command;
use crate::observe::server::Server;
use crate::observe::settings::{common, differences, in_log};
use crate::observe::site::{ask_with_history, proven_servers};
use crate::observe::sql::{Target, literal, query};
use crate::report::plan::OwnServers;

/// A checkpoint may have much to write.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The SQLSTATE of a change that another one has overtaken, for example a new order of the servers.
const OUTDATED: &str = "55000";
const ATTEMPTS_MAX: u32 = 3;

/// What a change would do, or why it is refused.
pub fn plan(daemon: &Daemon, servers: &OwnServers, change: &SiteChange) -> Result<String> {
    attempt(daemon, servers, |facts| site::plan(change, facts), &drop).0
}

/// Checks a change, and makes it. `report` gets what the user should see meanwhile.
pub fn change(
    daemon: &Daemon,
    servers: &OwnServers,
    change: &SiteChange,
    report: &dyn Fn(String),
) -> Result<String> {
    let attempt = || attempt(daemon, servers, |facts| site::next(change, facts), report);
    let last = (1..ATTEMPTS_MAX).map(|_| attempt()).find(|(_, is_outdated)| !is_outdated);
    last.unwrap_or_else(attempt).0
}

/// Also returns whether the attempt has failed because another change has overtaken it.
fn attempt(
    daemon: &Daemon,
    own: &OwnServers,
    decide: impl Fn(&Facts) -> Next<String, Step>,
    report: &dyn Fn(String),
) -> (Result<String>, bool) {
    let SiteLink { lag_bytes, differences: last_differences, .. } = daemon.site_link().clone();
    let (servers, trusted) = (own.addresses.clone(), daemon.settings.follow.clone());
    let facts = Facts {
        servers,
        unix_ms: unix_ms(),
        trusted,
        lag_bytes,
        last_differences,
        holds_subscriptions: subscriptions::are_held(daemon),
        drill: Drill::of(&daemon.settings.data),
        has_archive: restore_command(daemon, &Server::new(daemon)).is_some(),
        ..Facts::default()
    };
    let members = RefCell::new(own.addresses.clone());
    let ask = |servers: &[Address]| {
        let view = own.lack_logins.then(|| without_login::view(daemon, servers)).flatten();
        let view = view.map_or_else(|| ask_with_history(daemon, servers), Ok)?;
        // The leader of this site answers first, and lists the current members. Just after a start,
        // the list of this node may still include removed ones.
        if view.leads && view.name == daemon.pgraft.cluster_id {
            members.replace(view.servers.clone());
        }
        let has_other_partner = is_replaced(daemon, &members.borrow(), &view);
        Ok(SiteView { has_other_partner, ..view })
    };
    let mut outdated = None;
    let result = repair::run(facts, decide, |step, facts| {
        // A forced promotion also gives up what the other site has committed until it was stopped.
        facts.unix_ms = unix_ms();
        let outcome = match step {
            Step::Ask(servers) => return facts.views.add(ask(&servers)),
            Step::Await(servers, until) => {
                return facts.views.add(wait(daemon, || ask(&servers), until));
            }
            Step::Prove(server) => return facts.proofs.add(proven_servers(daemon, &server)),
            Step::Compare(both) => {
                return facts.differences.add(differences(daemon, both.each_ref()));
            }
            Step::Checkpoint(server) => execute(daemon, &server, "CHECKPOINT"),
            Step::Set(server, site, primary)
                if own.lack_logins && own.addresses.contains(&server) =>
            {
                without_login::set(daemon, *site, primary)
            }
            Step::Set(server, site, primary) => set(daemon, &server, &site, primary),
            Step::Inherit(server)
                if in_log(daemon).is_some_and(|(own, _)| own.all().count() == 0) =>
            {
                common(daemon, &server).and_then(|values| inherit(daemon, values))
            }
            Step::Inherit(_) => Ok(()),
            Step::HoldSubscriptions => subscriptions::hold(daemon, &own.addresses),
            Step::ReleaseSubscriptions => subscriptions::release(daemon),
            Step::AwaitArchive(servers) => {
                let leader = || wait(daemon, || ask(&servers), Until::Leader);
                archived_wal::await_replay(daemon, leader, report)
            }
            Step::Report(text) => {
                report(text);
                Ok(())
            }
        };
        if let Err(error @ Error::Query { error: SqlError::Server { sqlstate, .. }, .. }) = &outcome
            && sqlstate == OUTDATED
        {
            outdated.get_or_insert(error.to_string());
        }
        facts.outcomes.add(outcome);
    });
    let is_outdated = result.as_ref().is_err_and(|fault| Some(&fault.message) == outdated.as_ref());
    (result.map_err(Error::Refused), is_outdated)
}

/// Whether this is the leader of the other site, and another cluster has taken the place of this
/// one there. The state file may list a server that was removed since, so the caller gives the
/// `members`.
fn is_replaced(daemon: &Daemon, members: &[Address], other: &SiteView) -> bool {
    let mut state = daemon.state.get();
    state.site_addresses.members = members.to_vec();
    let own = state.members.iter().find(|member| member.id == daemon.pgraft.node_id.get());
    let own = own.and_then(|own| Address::parse(&own.pg_address).ok());
    let role = if state.site.follows || state.site.is_drill {
        SiteRole::Standby
    } else {
        SiteRole::Primary
    };
    let site = Site { role, generation: state.site.generation, ..Site::default() };
    (other.leads && other.name == state.site.other)
        && own.is_some_and(|own| {
            state.site_addresses.judge(&own, &site, &other.site) == Listing::Replaced
        })
}

/// Returns the last answer.
fn wait(daemon: &Daemon, ask: impl Fn() -> Result<SiteView>, until: Until) -> Result<SiteView> {
    let deadline = Instant::now() + until.timeout();
    loop {
        let answer = ask();
        let is_over = Instant::now() >= deadline || daemon.is_exiting();
        if is_over || answer.as_ref().is_ok_and(|view| until.holds(view)) {
            return answer;
        }
        sleep(POLL_INTERVAL);
    }
}

/// Writes to the log of the site that has this server. `primary` is a node and a timeline. A
/// timeline without a node gives up the WAL of a standby site.
pub fn set(
    daemon: &Daemon,
    server: &Address,
    site: &Site,
    primary: Option<(u32, u32)>,
) -> Result<()> {
    let (Site { serial, generation, streams, .. }, (node, timeline)) =
        (site, primary.unwrap_or((0, (site.end == Some(NO_WAL)).into())));
    let [role, other, servers] =
        [site.role.name(), &site.other, &site.server_list()].map(|text| literal(Some(text)));
    let sql = format!(
        "SELECT pgraft_set_site({role}, {serial}, {generation}, {other}, {servers}, {streams}, \
         {node}, {timeline})"
    );
    execute(daemon, server, &sql)
}

fn execute(daemon: &Daemon, server: &Address, sql: &str) -> Result<()> {
    query(&Target::member(daemon, server), sql, TIMEOUT).map(drop).map_err(Error::query(server))
}
