//! What is wrong in the cluster, and the next command for each problem. `pgraftctl status`,
//! `pgraftctl doctor` and the web page show these sentences.

use pgraft::cluster::recovery::RECOVERED_WITHOUT;
use pgraft::cluster::{Impairment, SiteRole};
use pgraft::node::{JOINED_LATER, REFUSED, WRONG_DIRECTORY};
use pgraft::primary::goal::NO_STANDBY;
use pgraft::repair::AFTER_PROMOTION;
use pgraft::server::RESTORE_MAY_LOSE;
use pgraft::server::ledger::TAKEN_BACK;
use pgraft::shmem::NodeState;

use super::confirmers::confirms;
use super::forecast::misses_wal;
use super::member::NO_WAL;
use super::successor::{is_irreplaceable, obstacle};
use crate::base::error::{NO_DATA, NO_WAL_DISK};
use crate::model::cluster::{Cluster, Writes};
use crate::model::finding::Finding;
use crate::model::member::{Member, Role, State};
use crate::model::reporter::Reporter;
use crate::model::watch::Follower;
use crate::observe::page::PageError;
use crate::observe::probe::NO_MONITOR;

/// The command for what ends by itself.
pub const WATCH: &str = "pgraftctl status --watch";
/// The command that shows the details of a problem.
pub const DOCTOR: &str = "pgraftctl doctor";
/// The command for a member whose problem only its log explains.
pub const LOGS: &str = "pgraftctl logs";
/// Connects to a standby even if its data is older than `pgraft.read` allows.
const PSQL: &str = "psql options=-cpgraft.read=any";
/// The problem of a cluster that only elects leaders, and its remedy.
pub const NO_INTEGRATION: &str =
    "postgresql_integration_enabled is off, so pgraft does not control which server accepts writes";
pub const TURN_ON: &str =
    "pgraftctl restart --all --in-place  # after you have turned it on in each pgraft.conf";
/// The problem of a cluster whose commits wait for no standby, although it has one.
const ON_ONE_SERVER: &str =
    "commits are on one server only: no standby is known to have all commits, so none takes over";
/// The steps by which a node without its log joins again.
const REPLACE_RAFT: &str = "docs/troubleshooting.md#replace-raft_data_dir";
/// The command that begins a later timeline.
const MOVE: &str = "pgraftctl switchover";

pub fn free_space(member: &Member) -> String {
    format!("df -h; df -i  # then enlarge the full disk of {}, or free some space", member.name)
}

/// The warning for a next primary with a full disk. A promotion must write files.
pub fn full_disk(name: &str) -> String {
    format!("a disk of {name} is full, so its promotion or its writes may fail")
}

/// The warning for a full `ramd_state_directory`, where ramd records each action before it begins.
pub fn full_state_disk(name: &str) -> String {
    format!(
        "the file system of ramd_state_directory of {name} is full, so its ramd can neither stop \
         nor repair the server"
    )
}

/// `reporters` are the ramds that answer.
pub fn of(cluster: &Cluster, reporters: &[&Reporter]) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut add =
        |problem: &str, command: &str| found.push(Finding::with_command(problem, command));
    if !cluster.has_quorum {
        match cluster.verdict.writes {
            Writes::Unknown => add("no majority of the nodes can be reached from here", ""),
            _ => add("no majority of the nodes can reach each other", ""),
        }
    }
    if cluster.primary_id.is_none() {
        add("there is no primary", "");
    }
    if cluster.lacks_integration() {
        add(NO_INTEGRATION, TURN_ON);
    }
    // These come early, because they may be the cause of other problems.
    for member @ Member { name, has_full_disk, has_full_state_disk, .. } in &cluster.members {
        if *has_full_disk {
            add(
                &format!("the file system of the data directory of {name} is full"),
                &free_space(member),
            );
        } else if *has_full_state_disk {
            add(&full_state_disk(name), &free_space(member));
        } else if member.has_full_tablespace {
            add(&format!("the file system of a tablespace of {name} is full"), &free_space(member));
        }
    }
    if let Some(site) = &cluster.site {
        // A site that does not follow may lack the present password.
        let runs = |it: &Member| {
            it.state == State::Running || (site.link.diverged && is_refused_login(&it.reason))
        };
        let leader = cluster.members.iter().find(|member| member.is_primary() && runs(member));
        // The leader's error says more than that this site does not follow.
        let leader = leader.filter(|_| site.follows() && site.streams);
        let is_explained = leader.is_some()
            && site.link.diverged
            && site.link.other_role == Some(SiteRole::Primary);
        if let Some(Member { name, .. }) = site_link_elsewhere(cluster) {
            let problem =
                format!("the leader has no contact with site {}, but {name} has", site.other);
            add(&problem, &format!("pgraftctl switchover --to {name}  # or repair the network"));
        } else if let Some((problem, command)) = site.problem().filter(|_| !is_explained) {
            // The commands for sites need a majority.
            add(&problem, if cluster.has_quorum { command } else { "" });
        } else if let Some(leader) = leader {
            let why = why_not_repaired(leader, reporters);
            let problem =
                format!("{} does not receive WAL from site {}{why}", leader.name, site.other);
            match cluster.pause && site.link.diverged {
                true => add(&problem, "pgraftctl resume  # then ramd repairs the servers"),
                // A delayed leader connects only when it has replayed the WAL that it has.
                false if leader.roles.apply_delay_ms > Some(0) => {
                    add(&problem, &format!("{}  # or start another server", resume_replay(leader)));
                }
                false => add(&problem, &command(leader)),
            }
        }
    }
    // A witness that has just joined is briefly listed as a synchronous standby.
    let named = cluster.witnesses.iter().filter(|witness| witness.confirms_commits == Some(true));
    if cluster.standbys_needed.is_some_and(|needed| needed <= named.count() as u64) {
        match cluster.members.len() {
            1 if cluster.is_auto => {}
            1 => add("commits wait for no standby, because the cluster has only one server", ""),
            _ => add(ON_ONE_SERVER, ""),
        }
    }
    let slots = cluster
        .members
        .iter()
        .find(|m| m.is_promoted && m.is_primary())
        .map_or(0, |primary| primary.failover_slots);
    let has_primary = cluster.members.iter().any(|m| m.is_primary() && m.is_up());
    let awaits_replay = cluster.members.iter().any(|it| it.is_primary() && it.awaits_replay);
    // Without the leader's ramd, `reachable` shows only the connections of a follower.
    let leader_answers = reporters.iter().any(|own| Some(own.node_id) == cluster.leader_id);
    for member in cluster.members.iter().chain(&cluster.witnesses) {
        if let Some(mut problem) = problem(member, has_primary) {
            let why = why_not_repaired(member, reporters);
            if member.repair.is_some() {
                // A request for a decision is answered once the repair has begun.
                if !why.is_empty() && !why.contains(AFTER_PROMOTION) {
                    problem += &format!(", after this error{why}");
                }
            } else if member.role == Role::Deposed {
                problem += &why;
            }
            add(&problem, &command_in(cluster, member));
        } else if (cluster.has_quorum && member.reachable == Some(false))
            && (leader_answers || member.is_cut_off)
        {
            let (name, own) = (&member.name, reporters.iter().find(|it| it.node_id == member.id));
            let says = |part| own.is_some_and(|it| it.pgraft.last_error.contains(part));
            let command = format!("{LOGS} {name}  # {REPLACE_RAFT}");
            if says(WRONG_DIRECTORY) {
                add(&format!("{name} must join again: its raft_data_dir is an old copy"), &command);
            } else if says(JOINED_LATER) {
                add(
                    &format!("{name} must join again: it reaches no member that it knows"),
                    &command,
                );
            } else {
                add(&format!("{name} runs, but has no contact with the Raft leader"), DOCTOR);
            }
        } else if is_starved(cluster, member) {
            let name = &member.name;
            let command = format!("pgraftctl restart {name}  # if this lasts");
            add(&format!("{name} is connected, but receives no WAL from its source"), &command);
        } else if member.awaits_query && member.confirms_commits == Some(true) && awaits_replay {
            let name = &member.name;
            let problem = format!("a query keeps {name} from confirming commits with remote_apply");
            add(&problem, &end_query(member));
        } else if member.voter == Some(false) && has_primary {
            let name = &member.name;
            let problem =
                format!("{name} does not vote yet: it is behind, or its vote would stop commits");
            let primary = cluster.members.iter().filter(|it| it.is_primary());
            match [member].into_iter().chain(primary).find(|it| it.lacks_zone) {
                Some(it) => add(&problem, &format!("pgraftctl node {} --zone ZONE", it.name)),
                None if member.held_back && cluster.synchronous_mode => add(
                    &format!("{name} votes only when enough other standbys confirm commits"),
                    &format!("{WATCH}  # or add a standby"),
                ),
                None => add(&problem, WATCH),
            }
        } else if member.failover_slots < slots && obstacle(member).is_none() {
            let Member { name, failover_slots, .. } = member;
            let problem =
                format!("{name} has only {failover_slots} of {slots} failover slots ready");
            match member.roles.replicate_from.as_deref().unwrap_or("primary") {
                "primary" => add(&problem, DOCTOR),
                _ => add(
                    &format!("{problem}, because they are not copied to a cascading standby"),
                    &format!("pgraftctl node {name} --failover-priority 0"),
                ),
            }
        }
    }
    for Follower { name, address, .. } in cluster.followers.iter().filter(|it| it.is_failing) {
        add(&format!("follower {name} cannot redirect its clients; see its log at {address}"), "");
    }
    let refusals = &cluster.reported_by.tls_refusals;
    for member in &cluster.members {
        let name = &member.name;
        match reporters.iter().find(|own| own.node_id == member.id) {
            Some(own) => {
                // Other problems of a standby are part of its state in the table.
                let has_role = member.is_promoted || cluster.is_standby_site();
                let is_well = member.is_primary() && has_role && member.reason.is_empty();
                let is_new = |problem: &&String| {
                    (is_well && *problem != NO_STANDBY)
                        || (problem.contains(TAKEN_BACK) && !member.reason.contains(*problem))
                };
                for problem in own.pgraft.server_problems.iter().filter(is_new) {
                    let command = if problem.starts_with(RESTORE_MAY_LOSE) { MOVE } else { DOCTOR };
                    add(&format!("{name}: {problem}"), command);
                }
                // Its WAL receiver may stream, although the server cannot replay that WAL.
                if own.activity.last_error.contains(AFTER_PROMOTION)
                    && !member.is_primary()
                    && member.repair.is_none()
                {
                    add(&format!("{name}: {}", own.activity.last_error), "");
                }
                if let Some(later) =
                    own.abandoned_timeline.filter(|_| is_well && member.is_promoted)
                {
                    let Finding { problem, command, .. } = misleads_restore(cluster, later);
                    add(&format!("{name}: {problem}"), &command);
                }
                if own.lacks_extension && member.is_primary() {
                    add(
                        "the database of ramd lacks the extension, so repairs and commands fail",
                        DOCTOR,
                    );
                }
                if own.has_lost_raft_files {
                    add(&format!("{name} has lost the files in its raft_data_dir"), DOCTOR);
                }
                for mistake in &own.mistakes {
                    add(
                        &format!("{name}: {mistake}"),
                        &format!("sudo ramd --validate  # on {name}"),
                    );
                }
            }
            None if let Some(why) = member.host.as_ref().and_then(|it| refusals.get(it)) => {
                let problem = format!(
                    "no HTTPS connection to the ramd of {name}: {why}; each ramd must trust the \
                     certificates of the others (docs/ramd-api.md#https)"
                );
                add(&problem, "");
            }
            None if member.is_up() => {
                let problem = format!("the ramd of {name} does not answer");
                add(&problem, &restart_ramd(name));
            }
            None => {}
        }
    }
    let own = &cluster.reported_by;
    // The doctor examines only members.
    if let (Some(first), None) = (&own.unarchived_wal, cluster.member(own.node_id)) {
        let name = &own.name;
        let problem = format!("only {name} has WAL from {first} on, which is not archived yet");
        add(&problem, "");
    }
    if own.pgraft.state == Some(NodeState::Removed) {
        match own.pgraft.last_error.contains(RECOVERED_WITHOUT) {
            true => add(&format!("{}: {}", own.name, own.pgraft.last_error), ""),
            false => add(&format!("{}, which answers, was removed from the cluster", own.name), ""),
        }
    } else if own.pgraft.state.is_none()
        && cluster.has_quorum
        && cluster.members.iter().chain(&cluster.witnesses).all(|it| it.id != own.node_id)
    {
        let problem = format!("{}, which answers, is not a member of the cluster", own.name);
        add(&problem, &format!("pgraftctl join {} HOST:PORT", own.node_id));
    } else if !cluster.has_quorum && own.pgraft.last_error.contains(JOINED_LATER) {
        add(&format!("{}: {}", own.name, own.pgraft.last_error), "");
    } else if !cluster.has_quorum && !cluster.members.is_empty() {
        if own.pgraft.last_error.contains(REFUSED) {
            add(&format!("{}: {}", own.name, own.pgraft.last_error), "");
        }
        add("if the majority is lost for good, \"pgraftctl recover\" shows how to go on", "");
    } else if !cluster.has_quorum {
        add(
            "after a restore or a loss of raft_data_dir, \"pgraftctl recover\" shows how to go on",
            "",
        );
    }
    found
}

/// Whether a standby that may not confirm commits streams, but gets nothing. The primary reports
/// the other standbys.
fn is_starved(cluster: &Cluster, member: &Member) -> bool {
    let primary = cluster.members.iter().find(|it| it.is_primary() && it.is_up());
    primary.is_some_and(|it| it.id != member.id && !confirms(member, it, false))
        && (member.state == State::Streaming && misses_wal(cluster, member))
}

/// If the leader of this standby site cannot reach the other site, returns a candidate that can.
fn site_link_elsewhere(cluster: &Cluster) -> Option<&Member> {
    let leader = cluster.members.iter().find(|it| it.is_primary() && it.is_up())?;
    let site = cluster.site.as_ref().filter(|site| site.follows() && site.streams)?;
    let is_cut_off = !site.link.error.is_empty() && !leader.reaches_other_site;
    let is_able = |it: &&Member| it.reaches_other_site && obstacle(it).is_none();
    cluster.members.iter().find(is_able).filter(|_| is_cut_off && leader.accepts_writes.is_some())
}

/// The problem of a primary whose archive has a `later` timeline than its own.
pub fn misleads_restore(cluster: &Cluster, later: u32) -> Finding {
    let problem = format!(
        "a restore would lose commits: it would follow timeline {later} in the archive, on which \
         this primary does not write"
    );
    if is_irreplaceable(cluster) {
        let remedy = format!("move the files {later:08X}* out of the archive");
        return Finding::new(format!("{problem}; no standby can take over, so {remedy}"), "");
    }
    let advice = format!("Run {MOVE}, which begins a later timeline.");
    Finding { advice, ..Finding::with_command(problem, MOVE) }
}

/// What keeps the ramd of this member from its work, after a colon; empty if that is unknown.
fn why_not_repaired(member: &Member, reporters: &[&Reporter]) -> String {
    let own = reporters.iter().find(|own| own.node_id == member.id);
    let why = own.map(|Reporter { activity, .. }| match activity.name.as_str() {
        "wait" => &activity.reason,
        _ => &activity.last_error,
    });
    why.filter(|why| !why.is_empty()).map_or(String::new(), |why| format!(": {why}"))
}

fn problem(member: &Member, has_primary: bool) -> Option<String> {
    let Member { name, reason, .. } = member;
    if member.repair.is_some() {
        Some(member.describe_state())
    } else if member.role == Role::Deposed {
        Some(format!("{name} is a former primary and not a standby yet"))
    } else if !member.is_up() {
        let colon = if reason.is_empty() { "" } else { ": " };
        Some(format!("{}{colon}{reason}", member.describe_state()))
    } else {
        (!reason.is_empty() && has_primary).then(|| format!("{name} {reason}"))
    }
}

/// [`command`], unless a pause keeps ramd from repairing the member.
pub fn command_in(cluster: &Cluster, member: &Member) -> String {
    let name = &member.name;
    match member.role {
        Role::Deposed if cluster.pause => format!("pgraftctl resume  # then ramd repairs {name}"),
        Role::Deposed if member.is_up() && member.api_url.is_none() => restart_ramd(name),
        _ if cluster.pause
            && member.is_standby()
            && member.state == State::Running
            && member.has_diverged() =>
        {
            format!(
                "pgraftctl resume --force  # then {name} loses the commits that the primary lacks"
            )
        }
        _ if may_keep_lock(cluster, member) => format!(
            "pgraftctl restart {name}  # it may keep a lock of a crashed primary, while an older \
             transaction is prepared"
        ),
        _ => command(member),
    }
}

/// Whether logins to a standby wait, although they work on the primary. A login that waits for a
/// locked catalog hangs, or fails after `lock_timeout`.
fn may_keep_lock(cluster: &Cluster, member: &Member) -> bool {
    let primary_answers = match cluster.site.as_ref().filter(|site| site.follows()) {
        Some(site) => site.link.other_role.is_some(),
        None => cluster.members.iter().any(|it| it.is_primary() && it.is_up()),
    };
    let waits = member.state == State::Hung || member.reason.ends_with("(55P03)");
    waits && member.repair.is_none() && primary_answers
}

fn restart_ramd(name: &str) -> String {
    format!("sudo systemctl restart ramd  # on {name}; if it runs, check the network")
}

/// Whether the text of an error ends with an SQLSTATE of the authentication.
pub fn is_refused_login(error: &str) -> bool {
    error.ends_with("(28P01)") || error.ends_with("(28000)")
}

/// The missing directory that makes the replay of `CREATE TABLESPACE` fail. Crash recovery may
/// replay that command even for a tablespace that has since been dropped.
pub fn missing_location(member: &Member) -> Option<&str> {
    let (before, rest) = member.reason.split_once("directory \"")?;
    let (path, _) = rest.split_once("\" does not exist")?;
    (before.trim_end().ends_with(':') && path.starts_with('/')).then_some(path)
}

/// Whether the server of the member runs without consensus for this reason.
pub fn lacks_page(member: &Member, error: PageError) -> bool {
    member.reason.ends_with(&error.to_string())
}

/// The next command for a member that does not do its work.
pub fn command(member: &Member) -> String {
    let name = &member.name;
    let lacks_disk = [NO_DATA, NO_WAL_DISK].iter().any(|text| member.reason.ends_with(text));
    match member.state {
        _ if member.role == Role::Witness => {
            format!("systemctl status 'pgraft-witness@*'  # on {name}")
        }
        _ if member.repair.is_some() => WATCH.to_owned(),
        _ if member.is_stopping => format!("pgraftctl restart {name}  # ends its shutdown"),
        State::Stopped if let Some(location) = missing_location(member) => {
            let location = location.replace('\'', r"'\''");
            format!("mkdir -p '{location}'  # on {name}, as the user of its server")
        }
        State::Stopped if lacks_disk && !member.is_primary() => {
            format!("pgraftctl reinit {name}  # if its disk is mounted")
        }
        State::Stopped if !member.start_is_retried => format!("pgraftctl start {name}"),
        State::Unknown if member.reason == NO_MONITOR => DOCTOR.to_owned(),
        State::Unreachable | State::Unknown => format!("systemctl status ramd  # on {name}"),
        State::Rejecting if is_refused_login(&member.reason) => DOCTOR.to_owned(),
        _ if lacks_page(member, PageError::NotInitialized) => {
            format!("{LOGS} {name}  # {REPLACE_RAFT}")
        }
        _ if lacks_page(member, PageError::NotStarted) => {
            format!("{PSQL} -c 'SELECT pgraft_start()'  # on {name}")
        }
        _ if member.lacks_integration => {
            format!("pgraftctl restart {name}  # after you have turned its integration on")
        }
        _ if member.reason.ends_with(Impairment::Overridden.name()) => {
            format!("pgraftctl restart {name}  # without that option")
        }
        _ if member.rejoin_is_off && (member.role == Role::Deposed || member.has_diverged()) => {
            format!("pgraftctl reinit {name}  # or rewind it: auto_rejoin_enabled is off")
        }
        _ if member.holds_replay() && !member.held_back => resume_replay(member),
        _ if member.awaits_query => end_query(member),
        _ if member.reason == NO_WAL => format!("{LOGS} {name}  # and {DOCTOR}"),
        _ => format!("{LOGS} {name}"),
    }
}

/// The command for a standby whose replay is behind.
pub fn release_replay(member: &Member) -> String {
    if member.holds_replay() { resume_replay(member) } else { end_query(member) }
}

fn end_query(Member { name, .. }: &Member) -> String {
    format!(
        "{PSQL} -c 'TABLE pg_stat_activity'  # on {name}; end the query that holds up its replay, \
         if there is one"
    )
}

/// The command that ends the delay or the pause of a standby.
pub fn resume_replay(member: &Member) -> String {
    let Member { name, roles, held_back, .. } = member;
    // At a recovery target, `pg_wal_replay_resume()` would promote the server.
    if member.has_recovery_target {
        format!("pgraftctl restart {name}  # after you have removed its recovery target")
    } else if roles.apply_delay_ms > Some(0) {
        format!("pgraftctl node {name} --apply-delay 0")
    } else if *held_back {
        format!(
            "{PSQL} -c 'ALTER SYSTEM SET recovery_min_apply_delay = 0' \
             -c 'SELECT pg_reload_conf()'  # on {name}"
        )
    } else {
        format!("{PSQL} -c 'SELECT pg_wal_replay_resume()'  # on {name}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::samples::primary;

    #[test]
    fn a_cascading_standby_at_which_no_wal_arrives_is_reported() {
        for (source, is_reported) in [(None, true), (Some("archive"), false)] {
            let mut cluster = Cluster::seen_by(&primary());
            let mut last = Member { id: 9, name: "last".into(), ..cluster.members[1].clone() };
            (last.state, last.is_cut_off, last.lag) = (State::Streaming, true, Some(1));
            last.roles.replicate_from = Some("node2".into());
            cluster.members[1].roles.replicate_from = source.map(str::to_owned);
            cluster.members.push(last);
            assert_eq!(format!("{:?}", of(&cluster, &[])).contains("its source"), is_reported);
        }
    }

    #[test]
    fn a_copy_that_is_repeated_is_reported_with_its_last_error() {
        let mut cluster = Cluster::seen_by(&primary());
        cluster.members[1].repair = Some("being copied".into());
        let mut own = Reporter { node_id: 2, ..Reporter::default() };
        own.activity.last_error = "no space".into();
        let expected = "node2 is being copied, after this error: no space";
        assert!(of(&cluster, &[&own]).iter().any(|it| it.problem == expected));
        own.activity.last_error = format!("this site has {AFTER_PROMOTION}");
        assert!(of(&cluster, &[&own]).iter().any(|it| it.problem == "node2 is being copied"));
    }

    #[test]
    fn a_refusal_is_reported_while_the_node_has_no_majority() {
        let mut cluster = Cluster::seen_by(&primary());
        cluster.reported_by.pgraft.last_error = format!("db2:7000 {REFUSED}: why");
        for has_quorum in [false, true] {
            cluster.has_quorum = has_quorum;
            let is_reported = of(&cluster, &[]).iter().any(|it| it.problem.ends_with(": why"));
            assert_eq!(is_reported, !has_quorum);
        }
    }

    #[test]
    fn a_former_primary_needs_its_ramd() {
        let mut member = Member { role: Role::Deposed, state: State::Running, ..Member::default() };
        assert!(command_in(&Cluster::default(), &member).contains("restart ramd"));
        member.api_url = Some("http://db1:8008".to_owned());
        assert!(command_in(&Cluster::default(), &member).starts_with(LOGS));
    }

    #[test]
    fn a_missing_location_of_a_tablespace_has_to_be_created() {
        for (reason, advice) in [
            ("startup FATAL:  directory \"/a b\" does not exist; see", "mkdir -p '/a b'  # on"),
            ("has failed: directory \"/it's\" does not exist", r"mkdir -p '/it'\''s'  # on"),
            ("FATAL:  data directory \"/data\" does not exist", LOGS),
        ] {
            let (state, reason) = (State::Stopped, reason.to_owned());
            let member = Member { state, reason, start_is_retried: true, ..Member::default() };
            assert!(command(&member).starts_with(advice), "{}", command(&member));
        }
    }

    #[test]
    fn a_delayed_standby_without_a_vote_waits_for_other_standbys() {
        let mut cluster = Cluster { synchronous_mode: true, ..Cluster::seen_by(&primary()) };
        (cluster.members[1].voter, cluster.members[1].held_back) = (Some(false), true);
        assert!(of(&cluster, &[]).iter().any(|it| it.command.ends_with("or add a standby")));
    }

    #[test]
    fn a_zone_is_advised_for_the_server_that_keeps_a_standby_from_voting() {
        for (without_zone, name) in [(0, "node1"), (1, "node2")] {
            let mut cluster = Cluster::seen_by(&primary());
            cluster.members[1].voter = Some(false);
            cluster.members[without_zone].lacks_zone = true;
            let command = format!("pgraftctl node {name} --zone ZONE");
            assert!(of(&cluster, &[]).iter().any(|it| it.command == command), "{name}");
        }
    }
}
