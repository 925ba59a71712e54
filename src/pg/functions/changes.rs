//! The SQL functions that change this node or the cluster.

use pgrx::datum::TimestampWithTimeZone;
use pgrx::{pg_extern, pg_getarg, pg_sys};

use crate::cluster::{Address, AdminRequest, NodeRequest, Recovery, Request};
use crate::pg::backend::command;
use crate::pg::{report, shared};
use crate::raft::NodeId;
use crate::sys;

use super::types;

#[pg_extern(sql = false)]
fn pgraft_init() -> bool {
    command::run(Request::Init)
}

#[pg_extern(sql = false)]
fn pgraft_start() -> bool {
    command::run(Request::Start)
}

#[pg_extern(sql = false)]
fn pgraft_stop() -> bool {
    command::run(Request::Stop)
}

#[pg_extern(sql = false)]
fn pgraft_force_election() -> bool {
    command::run(NodeRequest::ForceElection)
}

#[pg_extern(sql = false)]
fn pgraft_recover(give_up: Option<Vec<Option<i32>>>, primary_id: Option<i32>) -> bool {
    shared::get_or_raise();
    let give_up = give_up.unwrap_or_else(|| report::raise_null("give_up"));
    let give_up = give_up.into_iter().map(checked_node).collect();
    let primary = primary_id.map(|node| checked_node(Some(node)));
    command::run(NodeRequest::Recover(Recovery { give_up, primary, ..Recovery::default() }))
}

#[pg_extern(sql = false)]
fn pgraft_add_node(address: Option<&str>, node_id: Option<i32>) -> bool {
    shared::get_or_raise();
    let address = checked_address(address);
    let node = checked_node(node_id);
    command::run(AdminRequest::AddNode { node, address })
}

#[pg_extern(sql = false)]
fn pgraft_add_node_port(node_id: Option<i32>, host: Option<&str>, port: Option<i32>) -> bool {
    shared::get_or_raise();
    let node = checked_node(node_id);
    let address = checked_host_and_port(host, port);
    command::run(AdminRequest::AddNode { node, address })
}

#[pg_extern(sql = false)]
fn pgraft_remove_node(node_id: Option<i32>, force: Option<bool>) -> bool {
    shared::get_or_raise();
    let node = checked_node(node_id);
    let force = force.unwrap_or_else(|| report::raise_null("force"));
    command::run(AdminRequest::RemoveNode { node, force })
}

#[pg_extern(sql = false)]
fn pgraft_transfer_leadership(node_id: Option<i32>) -> bool {
    shared::get_or_raise();
    command::run(AdminRequest::TransferLeadership { node: checked_node(node_id) })
}

/// Until `ALTER EXTENSION pgraft UPDATE`, the catalog may declare this without an argument.
#[pg_extern(sql = false)]
fn pgraft_pause(fcinfo: pg_sys::FunctionCallInfo) -> bool {
    shared::get_or_raise();
    // SAFETY: the function was called with `nargs` arguments, and the first one has this type.
    let until: Option<TimestampWithTimeZone> =
        unsafe { if (*fcinfo).nargs > 0 { pg_getarg(fcinfo, 0) } else { None } };
    let Some(until) = until.filter(|until| !until.is_infinity()) else {
        return command::run(AdminRequest::SetPaused { paused: true });
    };
    let until_us = types::unix_us(until);
    if until_us <= sys::unix_time_us() {
        report::raise_invalid(
            "the pause would end in the past".to_owned(),
            "",
            "Use a later time, for example now() + '1 hour'.",
        )
    }
    command::run(AdminRequest::PauseUntil { unix_ms: until_us.unsigned_abs() / 1000 })
}

#[pg_extern(sql = false)]
fn pgraft_resume() -> bool {
    shared::get_or_raise();
    command::run(AdminRequest::SetPaused { paused: false })
}

/// A worker that starts later reads the value from the status page.
#[pg_extern(sql = false)]
fn pgraft_set_debug(enabled: Option<bool>) -> bool {
    let shared = shared::get_or_raise();
    let enabled = enabled.unwrap_or_else(|| report::raise_null("enabled"));
    shared.page().set_debug(enabled);
    match shared.page().worker_pid() {
        Some(_) => command::run(Request::SetDebug { enabled }),
        None => true,
    }
}

pub(super) fn checked_node(node_id: Option<i32>) -> NodeId {
    let node_id = node_id.unwrap_or_else(|| report::raise_null("node_id"));
    NodeId::new(node_id.into()).unwrap_or_else(|| {
        report::raise_invalid(
            format!("invalid node id: {node_id}"),
            "",
            "Use the node's raft_node_id, a number from 1 to 2147483647.",
        )
    })
}

fn checked_address(text: Option<&str>) -> Address {
    let text = text.unwrap_or_else(|| report::raise_null("address"));
    Address::parse(text).unwrap_or_else(|error| {
        report::raise_invalid(
            format!("invalid address: \"{}\"", report::shortened(text)),
            &sentence(&error.to_string()),
            "Use the format host:port, for example 'db2.example.net:7400' or '[::1]:7400'.",
        )
    })
}

fn checked_host_and_port(host: Option<&str>, port: Option<i32>) -> Address {
    let host = host.unwrap_or_else(|| report::raise_null("address"));
    let port = port.unwrap_or_else(|| report::raise_null("port"));
    let Some(number) = u16::try_from(port).ok().filter(|port| *port != 0) else {
        report::raise_invalid(
            format!("invalid port: {port}"),
            "",
            "Use the node's raft_port, a number from 1 to 65535.",
        )
    };
    // A colon in another host than an IPv6 address means that the host includes a port.
    let is_v6 = host.parse::<std::net::Ipv6Addr>().is_ok();
    match Address::new(host, number) {
        Ok(address) if is_v6 || !host.contains(':') => address,
        _ => report::raise_invalid(
            format!("invalid host: \"{}\"", report::shortened(host)),
            "The host must be a name or an IP address of at most 253 characters.",
            "Pass the port as the third argument, or call pgraft_add_node('host:port', node_id).",
        ),
    }
}

fn sentence(text: &str) -> String {
    let mut chars = text.chars();
    chars
        .next()
        .map_or(String::new(), |first| format!("{}{}.", first.to_uppercase(), chars.as_str()))
}
