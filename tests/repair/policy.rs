//! Whether ramd starts, stops, checks or repairs its server.

use std::time::Duration;

use pgraft::cluster::PgRole;
use pgraft::repair::Stage;
use pgraft::repair::policy::{Node, Orders, ServerState, Situation, decide};

/// Node 1 is a standby of node 2, unless words change that.
fn action(words: &str) -> String {
    let hung_timeout = Duration::from_secs(30);
    let mut orders =
        Orders { auto_start: true, auto_rejoin: true, hung_timeout, ..Orders::default() };
    let mut node = Node { id: 1, primary: 2, is_member: true, is_current: true, ..Node::default() };
    let mut now =
        Situation { server: ServerState::Running, is_standby: true, ..Default::default() };
    for word in words.split_whitespace() {
        let (name, number) = word.split_once('=').unwrap_or((word, "0"));
        let (number, seconds) =
            (number.parse().unwrap(), Duration::from_secs(number.parse().unwrap()));
        match name {
            "down" => now.server = ServerState::Stopped,
            "hung" => (now.server, now.in_state) = (ServerState::Hung, seconds),
            "rejecting" => (now.server, now.in_state) = (ServerState::Rejecting, seconds),
            "promoted" => (now.is_standby, node.role) = (false, Some(PgRole::Primary)),
            "no_startup" => now.lacks_startup_process = true,
            "passphrase" => now.awaits_passphrase = true,
            "may_end" => now.may_end_shutdown = true,
            "standby" => (now.is_standby, node.role) = (false, Some(PgRole::Standby)),
            "ready" => now.is_ready = true,
            "without_pgraft" => now.lacks_pgraft = true,
            "failed_settings" => now.has_failed_settings = true,
            "unusable" => now.unusable_data = Some("no checkpoint".to_owned()),
            "not_following" => now.not_following = seconds,
            "without_wal" => now.without_wal = seconds,
            "low_settings" => now.with_low_settings = Some(seconds),
            "paused_by_settings" => now.is_paused_by_settings = true,
            "no_logins" => now.without_logins = Some(seconds),
            "no_address" => now.misses_address = true,
            "restoring" => now.is_restoring = true,
            "joining" => now.is_joining = true,
            "rewinding" => now.stage = Stage::Rewinding,
            "replacing" => now.stage = Stage::Replacing,
            "primary" => node.primary = number,
            "removed" => node.is_member = false,
            "just_started" => node.is_current = false,
            "standby_site" => node.in_standby_site = true,
            "needed" => node.is_needed_for_majority = true,
            "failed_disk" => node.has_failed_disk = true,
            "lost_files" => now.has_lost_files = true,
            "earlier" => node.earlier_standbys = number,
            "no_page" => {}
            "paused" => orders.paused = true,
            "stopped" => orders.stopped = true,
            "no_start" => orders.auto_start = false,
            "no_rejoin" => orders.auto_rejoin = false,
            "hung_timeout" => orders.hung_timeout = seconds,
            _ => panic!("unknown word {word}"),
        }
    }
    now.node = Some(node).filter(|_| !words.contains("no_page"));
    format!("{:?}", decide(&now, &orders)).split('(').next().unwrap().to_owned()
}

fn check(table: &[(&str, &str)]) {
    for (words, expected) in table {
        assert_eq!(action(words), *expected, "{words}");
    }
}

#[test]
fn a_server_that_is_down_is_started_unless_a_user_wants_it_down() {
    check(&[
        ("down", "Start"),
        ("down failed_settings", "Start"),
        ("down no_start", "Watch"),
        ("down paused", "Watch"),
        ("down stopped", "Watch"),
        ("down unusable", "Rejoin"),
        ("down unusable stopped", "Watch"),
        ("down unusable no_rejoin", "Start"),
    ]);
}

#[test]
fn a_long_shutdown_is_ended_unless_it_is_needed_or_ramd_must_not_act() {
    check(&[
        ("rejecting=5 may_end no_page", "EndShutdown"),
        ("rejecting=4 may_end no_page", "Watch"),
        ("rejecting=5 no_page", "Watch"),
        ("rejecting=5 passphrase no_page", "Watch"),
        ("rejecting=60 passphrase no_page", "EndPassphraseCommand"),
        ("hung=60 passphrase ready", "EndPassphraseCommand"),
        ("rejecting=5 no_startup no_page", "Restart"),
        ("rejecting=5 no_startup no_page paused", "Watch"),
        ("rejecting=5 may_end no_page paused", "Watch"),
        ("rejecting=5 may_end no_page no_start", "Watch"),
    ]);
}

#[test]
fn a_former_primary_rejoins_only_if_the_log_names_another_node() {
    check(&[
        ("promoted", "Rejoin"),
        ("promoted no_rejoin", "Watch"),
        ("promoted paused", "Watch"),
        ("promoted primary=0", "Watch"),
        ("promoted primary=1", "Watch"),
        ("promoted no_page", "Watch"),
        ("promoted removed", "Watch"),
        ("promoted primary=1 standby_site", "Demote"),
        ("promoted primary=1 standby_site just_started", "Watch"),
    ]);
}

#[test]
fn a_standby_is_checked_when_it_has_not_followed_for_some_time() {
    check(&[
        ("not_following=4", "Watch"),
        ("not_following=5", "CheckStandby"),
        ("not_following=99 paused", "Watch"),
        ("not_following=99 no_rejoin", "Watch"),
        ("not_following=99 primary=1", "Watch"),
        ("not_following=5 primary=1 standby_site", "CheckStandby"),
        ("rejecting=19", "Watch"),
        ("rejecting=20", "CheckStandby"),
    ]);
}

#[test]
fn only_the_primary_may_go_on_refusing_all_logins_because_of_its_disk() {
    check(&[
        ("rejecting ready promoted", "Rejoin"),
        ("rejecting ready promoted paused", "Watch"),
        ("rejecting ready promoted failed_disk primary=1", "Watch"),
        ("rejecting promoted", "Watch"),
        ("rejecting ready", "Watch"),
        ("rejecting ready failed_disk", "Restart"),
        ("rejecting ready failed_disk lost_files", "Rejoin"),
        ("rejecting ready failed_disk paused", "Watch"),
    ]);
}

#[test]
fn a_server_that_hangs_is_restarted_unless_it_serves_its_sessions() {
    check(&[
        ("hung=29", "Watch"),
        ("hung=30", "Restart"),
        ("hung=29 joining no_page", "Join"),
        ("hung=30 joining no_page", "Restart"),
        ("hung=9999 hung_timeout=0", "Watch"),
        ("hung=30 paused", "Watch"),
        ("hung=30 ready", "Watch"),
        ("hung=5 ready standby not_following=5", "CheckStandby"),
        ("hung=5 ready standby not_following=5 paused", "Watch"),
        ("hung=1 ready standby low_settings", "ChangeSettings"),
        ("rejecting=1 ready standby low_settings", "ChangeSettings"),
        ("hung=1 standby low_settings", "Watch"),
        ("hung=30 ready no_page", "Restart"),
        ("hung=30 ready promoted", "Restart"),
        ("hung=30 promoted primary=1 without_wal=29", "Watch"),
        ("hung=30 promoted primary=1 without_wal=30", "Restart"),
    ]);
}

#[test]
fn a_server_with_settings_that_do_not_work_is_restarted_or_stopped() {
    check(&[
        ("without_pgraft no_page paused", "Stop"),
        ("failed_settings rejecting", "ChangeSettings"),
        ("failed_settings paused", "Watch"),
        ("low_settings", "ChangeSettings"),
        ("paused_by_settings restoring removed paused", "ChangeSettings"),
        ("paused_by_settings primary=1 paused needed", "ChangeSettings"),
        ("low_settings primary=1 standby_site paused", "ChangeSettings"),
        ("low_settings no_start", "Watch"),
        ("low_settings primary=0 just_started needed", "ChangeSettings"),
        ("low_settings removed", "ChangeSettings"),
        ("low_settings needed", "Watch"),
        ("low_settings=2 earlier=1", "Watch"),
        ("low_settings=3 earlier=1", "ChangeSettings"),
    ]);
}

#[test]
fn an_incomplete_repair_is_continued_before_anything_else() {
    check(&[
        ("rewinding down paused stopped", "Rejoin"),
        ("replacing hung=99 primary=1", "Rejoin"),
        ("rewinding down no_rejoin", "Watch"),
        ("replacing joining", "Join"),
    ]);
}

#[test]
fn a_server_on_which_new_sessions_fail_is_restarted_unless_that_does_more_harm() {
    check(&[
        ("standby no_logins", "RestoreLogins"),
        ("standby no_logins rejecting", "RestoreLogins"),
        ("standby no_logins hung ready not_following=60", "RestoreLogins"),
        ("standby no_logins rejecting paused", "Watch"),
        ("standby no_logins rejecting needed", "Watch"),
        ("standby no_logins rejecting earlier=1", "Watch"),
        ("standby no_logins=600 earlier=1", "RestoreLogins"),
        ("promoted primary=1 no_logins", "Watch"),
        ("promoted primary=1 no_logins no_address", "RestoreLogins"),
    ]);
}
