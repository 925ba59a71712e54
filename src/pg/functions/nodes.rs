//! `pgraft_get_nodes()` and `pgraft_next_node_id()`: the members of the cluster as this node knows
//! them.

use pgrx::iter::SetOfIterator;
use pgrx::pg_extern;

use crate::cluster::{NodeRequest, PgRole};
use crate::pg::backend::command;
use crate::pg::{facts, shared};
use crate::security::Proof;
use crate::shmem::{MemberView, View};
use crate::site_proof;
use crate::sys;

use super::row::{Row, row};
use super::types::{Lsn, timestamp};

#[pg_extern(sql = false)]
fn pgraft_get_nodes() -> SetOfIterator<'static, Row> {
    let page = shared::get_or_raise().page();
    let mut view = page.view().unwrap_or_default();
    if !page.is_fresh(sys::now_boottime_ns()) {
        clear_outdated(&mut view);
    }
    let (leader, node_id, last_index) = (view.leader, view.node_id, view.last_index);
    SetOfIterator::new(std::mem::take(&mut view.members).into_iter().map(move |member| {
        let witness = view.is_witness(member.id).then_some("witness");
        row! {
            node_id: member.id as i32,
            address: member.host,
            port: i32::from(member.port),
            is_leader: member.id == leader,
            name: known(member.name),
            voter: member.voter,
            is_self: member.id == node_id,
            reachable: member.reachable,
            last_contact: member.last_contact_unix_us.and_then(timestamp),
            match_index: member.matched.map(|matched| matched as i64),
            lag: member.matched.map(|matched| last_index.saturating_sub(matched) as i64),
            pg_address: known(member.pg_address),
            pg_role: member.pg_role.map(PgRole::name).or(witness),
            wal_lsn: Some(member.wal_lsn).filter(|lsn| *lsn != 0).map(Lsn),
            authentication: member.proof.map(Proof::name),
        }
    }))
}

/// NULL if the highest id has been used.
#[pg_extern(sql = false)]
fn pgraft_next_node_id() -> Option<i32> {
    number(NodeRequest::NextNodeId)
}

/// The answer to a request for a number.
pub(super) fn number<T: std::str::FromStr>(request: NodeRequest) -> Option<T> {
    command::carry_out(request).found.number()
}

/// The addresses of the servers, a space, and the proof.
#[pg_extern(sql = false)]
fn pgraft_prove_site(challenge: Option<&str>) -> String {
    let members = shared::get_or_raise().page().view().map(|view| view.members).unwrap_or_default();
    let challenge = challenge.unwrap_or_else(|| crate::pg::report::raise_null("challenge"));
    let addresses = members.into_iter().map(|member| member.pg_address);
    let servers = Vec::from_iter(addresses.filter(|address| !address.is_empty())).join(",");
    format!("{servers} {}", site_proof::of(&facts::nonce(), challenge, &servers))
}

/// Clears the leader and the state of connections, which are unknown while consensus does not run.
/// The members stay.
fn clear_outdated(view: &mut View) {
    view.leader = 0;
    for member in &mut view.members {
        *member =
            MemberView { reachable: None, matched: None, proof: None, ..std::mem::take(member) };
    }
}

/// NULL for an empty text.
pub(super) fn known(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}
