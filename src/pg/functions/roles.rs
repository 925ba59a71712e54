//! `pgraft_alter_node()` and `pgraft_get_roles()`.

use pgrx::datum::Interval;
use pgrx::iter::SetOfIterator;
use pgrx::pg_extern;

use crate::cluster::roles::{ZONE_BYTES_MAX, is_zone};
use crate::cluster::{AdminRequest, RoleChange, Source};
use crate::pg::backend::command;
use crate::pg::{report, shared};

use super::changes::checked_node;
use super::nodes::known;
use super::row::{Row, row};

#[pg_extern(sql = false)]
fn pgraft_alter_node(
    node_id: Option<i32>,
    failover_priority: Option<i32>,
    synchronous: Option<bool>,
    load_balance: Option<bool>,
    zone: Option<&str>,
    apply_delay: Option<Interval>,
    replicate_from: Option<&str>,
) -> bool {
    shared::get_or_raise();
    let node = checked_node(node_id);
    let changes = [
        failover_priority.map(checked_priority).map(RoleChange::Priority),
        synchronous.map(RoleChange::Synchronous),
        load_balance.map(RoleChange::LoadBalance),
        zone.map(checked_zone).map(RoleChange::Zone),
        apply_delay.map(checked_delay).map(RoleChange::Delay),
        replicate_from.map(checked_source).map(RoleChange::Source),
    ];
    command::run(AdminRequest::SetRoles { node, changes: changes.into_iter().flatten().collect() })
}

#[pg_extern(sql = false)]
fn pgraft_get_roles() -> SetOfIterator<'static, Row> {
    let view = shared::get_or_raise().page().view().unwrap_or_default();
    SetOfIterator::new(view.standings.clone().into_iter().map(move |standing| {
        let roles = standing.roles;
        row! {
            node_id: standing.id as i32,
            failover_priority: roles.priority as i32,
            synchronous: roles.synchronous,
            load_balance: roles.load_balance,
            zone: known(roles.zone),
            apply_delay: Interval::new(0, 0, i64::from(roles.delay_ms) * 1000).ok(),
            replicate_from: roles.source.to_string(),
            confirms_commits: standing.is_synchronous,
            has_every_commit: view.has_every_commit(standing.id),
        }
    }))
}

fn invalid(argument: &str, hint: &str) -> ! {
    report::raise_invalid(format!("invalid value for \"{argument}\""), "", hint)
}

fn checked_priority(priority: i32) -> u32 {
    u32::try_from(priority).unwrap_or_else(|_| invalid("failover_priority", "Use 0 or more."))
}

fn checked_zone(zone: &str) -> String {
    if !is_zone(zone) {
        invalid("zone", &format!("Use at most {ZONE_BYTES_MAX} bytes without control characters."))
    }
    zone.to_owned()
}

/// `recovery_min_apply_delay` is an `int` of milliseconds.
fn checked_delay(delay: Interval) -> u32 {
    let ms = i32::try_from(delay.as_micros() / 1000).ok().and_then(|ms| u32::try_from(ms).ok());
    ms.unwrap_or_else(|| invalid("apply_delay", "Use an interval from 0 to 24 days."))
}

fn checked_source(text: &str) -> Source {
    Source::parse(text)
        .unwrap_or_else(|| invalid("replicate_from", "Use \"primary\", \"archive\", or a node id."))
}
