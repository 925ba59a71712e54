//! The command that helps a member. It covers the common causes; otherwise it leads to the facts.

use pgraft::cluster::Impairment;

use crate::model::checks::LoginFailure;
use crate::model::cluster::Cluster;
use crate::model::member::{Member, Role, State, Trouble};

/// The command for what ends by itself.
pub const WATCH: &str = "pgraftctl status --watch";
/// The command that shows the details of a problem.
pub const DOCTOR: &str = "pgraftctl doctor";
/// Connects to a standby even if its data is older than `pgraft.read` allows.
const PSQL: &str = "psql options=-cpgraft.read=any";

pub fn logs(member: &Member) -> String {
    format!("pgraftctl logs {}", member.name)
}

pub fn free_space(member: &Member) -> String {
    format!("df -h; df -i  # then enlarge the full disk of {}, or free some space", member.name)
}

/// [`command`], unless a pause keeps ramd from repairing the member.
pub fn command_in(cluster: &Cluster, member: &Member) -> String {
    let name = &member.name;
    match member.role {
        Role::Deposed if cluster.pause => format!("pgraftctl resume  # then ramd repairs {name}"),
        Role::Deposed if member.is_up() && member.api_url.is_none() => {
            format!("sudo systemctl restart ramd  # on {name}; if it runs, check the network")
        }
        _ if cluster.pause
            && member.is_standby()
            && member.state == State::Running
            && member.has_diverged() =>
        {
            format!(
                "pgraftctl resume --force  # then {name} loses the commits that the primary lacks"
            )
        }
        _ => command(member),
    }
}

/// The next command for a member that does not do its work.
pub fn command(member: &Member) -> String {
    let name = &member.name;
    match (member.state, member.trouble) {
        _ if member.role == Role::Witness => {
            format!("systemctl status 'pgraft-witness@*'  # on {name}")
        }
        _ if member.repair.is_some() => WATCH.to_owned(),
        _ if member.is_stopping => format!("pgraftctl restart {name}  # ends its shutdown"),
        (State::Stopped, Some(Trouble::NoData | Trouble::NoWalDisk)) if !member.is_primary() => {
            format!("pgraftctl reinit {name}  # if its disk is mounted")
        }
        (State::Stopped, _) if !member.start_is_retried => format!("pgraftctl start {name}"),
        _ if member
            .login_failure
            .is_some_and(|it| it.is_refusal() || it == LoginFailure::Local) =>
        {
            DOCTOR.to_owned()
        }
        (State::Unreachable | State::Unknown, _) => format!("systemctl status ramd  # on {name}"),
        (_, Some(Trouble::NoLog)) => {
            logs(member) + "  # docs/troubleshooting.md#replace-raft_data_dir"
        }
        (_, Some(Trouble::NotStarted)) => format!("{PSQL} -c 'SELECT pgraft_start()'  # on {name}"),
        _ if member.lacks_integration => {
            format!("pgraftctl restart {name}  # after you have turned its integration on")
        }
        _ if member.has(Impairment::Overridden) => {
            format!("pgraftctl restart {name}  # without that option")
        }
        _ if member.has(Impairment::NoLogins) => {
            format!("pgraftctl restart {name}  # unless its ramd does that")
        }
        _ if member.rejoin_is_off && (member.role == Role::Deposed || member.has_diverged()) => {
            format!("pgraftctl reinit {name}  # or rewind it: auto_rejoin_enabled is off")
        }
        _ if member.holds_replay() && !member.held_back => resume_replay(member),
        _ if member.awaits_query => end_query(member),
        (_, Some(Trouble::NoWal)) => format!("{}  # and {DOCTOR}", logs(member)),
        _ => logs(member),
    }
}

/// The command for a standby whose replay is behind.
pub fn release_replay(member: &Member) -> String {
    if member.holds_replay() { resume_replay(member) } else { end_query(member) }
}

pub fn end_query(Member { name, .. }: &Member) -> String {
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
