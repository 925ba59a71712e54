//! `pgraft_get_site()`, `pgraft_last_timeline()` and `pgraft_set_site()`.

use pgrx::iter::SetOfIterator;
use pgrx::pg_extern;

use super::changes::checked_node;
use super::nodes::{known, number};
use super::row::{Row, row};
use crate::cluster::site::{NO_WAL, SERVERS_MAX};
use crate::cluster::{Address, AdminRequest, NodeRequest, Site, SiteRole};
use crate::numbered::Numbered;
use crate::pg::backend::command;
use crate::pg::{facts, report, shared};

/// Each timeline that a promotion skips needs a file.
const SKIPPED_MAX: u32 = 1000;

#[pg_extern(sql = false)]
fn pgraft_get_site() -> SetOfIterator<'static, Row> {
    let view = shared::get_or_raise().page().view().filter(|view| view.cluster_version.is_some());
    SetOfIterator::new(view.map(|view| {
        let site = view.site;
        let (lsn, timeline) = facts::end_of_wal(facts::role());
        let servers = site.server_list();
        row! {
            role: site.role.name(),
            serial: site.serial as i64,
            generation: site.generation as i64,
            other_site: known(site.other),
            other_servers: known(servers),
            streams: site.streams,
            end_timeline: site.end.map(|end| i64::from(end.timeline)),
            end_location: site.end.map(|end| end.ends as i64),
            timeline: i64::from(timeline),
            location: lsn as i64,
        }
    }))
}

#[pg_extern(sql = false)]
fn pgraft_last_timeline() -> Option<i64> {
    number(NodeRequest::LastTimeline)
}

#[pg_extern(sql = false)]
#[allow(clippy::too_many_arguments, reason = "those of the SQL function")]
fn pgraft_set_site(
    role: Option<&str>,
    serial: Option<i64>,
    generation: Option<i64>,
    other_site: Option<&str>,
    other_servers: Option<&str>,
    streams: Option<bool>,
    node_id: Option<i32>,
    timeline: Option<i32>,
) -> bool {
    shared::get_or_raise();
    let request = || {
        let other_site = other_site?;
        let servers =
            other_servers?.split_terminator(',').map(|server| Address::parse(server).ok());
        let site = Site {
            role: SiteRole::from_name(role?)?,
            serial: serial?.try_into().ok()?,
            generation: generation?.try_into().ok()?,
            other: other_site.to_owned(),
            servers: servers.take(SERVERS_MAX).collect::<Option<_>>()?,
            streams: streams?,
            // A timeline without a node makes a standby site give up the WAL that it has written.
            end: (node_id? == 0 && timeline? != 0).then_some(NO_WAL),
        };
        let timeline = u32::try_from(timeline?).ok()?;
        let is_valid = other_site.len() <= 255
            && !other_site.contains(char::is_control)
            && timeline <= facts::end_of_wal(facts::role()).1 + SKIPPED_MAX;
        let node = (node_id? != 0).then(|| checked_node(node_id));
        is_valid.then_some(AdminRequest::SetSite { site, node, timeline })
    };
    command::run(request().unwrap_or_else(|| {
        report::raise_invalid("invalid state of a site".to_owned(), "", "Use pgraftctl site.")
    }))
}
