//! The changes of a standby site whose servers accept no logins. A lost primary leaves them so if
//! it had locked a catalog, or had many subtransactions when they started. Or they lack a password
//! that the other site has set. Only a promotion or a rewind ends that, so the ramd of the site's
//! leader uses the status page and pgraft's socket instead of SQL.

use std::time::Duration;

use pgraft::cluster::{Address, AdminRequest, Done, Found, NodeRequest, PgRole, Site};
use pgraft::lsn::Lsn;
use pgraft::node::host::local;
use pgraft::raft::NodeId;
use pgraft::repair::site::SiteView;
use pgraft::shmem::MemberView;
use pgraft::sys::now_boottime_ns;
use pgraft::wal_files::history_of;

use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::observe::control_data;
use crate::observe::page::PageReader;
use crate::observe::server::Server;

const TIMEOUT: Duration = Duration::from_secs(15);

/// What the first of these servers would say. `None` unless it is a standby of this site, and this
/// node has the lease.
pub fn view(daemon: &Daemon, servers: &[Address]) -> Option<SiteView> {
    let page = PageReader::new(&daemon.settings, &daemon.current_pgraft_conf()).read().ok()?;
    let address = |member: &MemberView| Address::parse(&member.pg_address).ok();
    let member = page.members.iter().find(|it| address(it).as_ref() == servers.first())?;
    let has_lease = (page.lease_start_ns..page.lease_expires_ns).contains(&now_boottime_ns());
    if !has_lease || member.pg_role != Some(PgRole::Standby) || member.reachable == Some(false) {
        return None;
    }
    let Found::Value(last) = ask(daemon, &NodeRequest::LastTimeline).ok()?.found else {
        return None;
    };
    let others = page.members.iter().filter(|it| it.id != page.node_id);
    let timeline = page.presence(member.id)?.timeline;
    Some(SiteView {
        address: address(member)?,
        node: member.id,
        name: page.cluster_id.clone(),
        system_identifier: control_data::read(&Server::new(daemon))
            .ok()?
            .system_identifier
            .cast_signed(),
        leads: member.id == page.node_id,
        is_named: member.id == page.primary_id,
        is_standby: true,
        site: page.site.clone(),
        servers: page.member(page.node_id).into_iter().chain(others).filter_map(address).collect(),
        timeline,
        lsn: Lsn(member.wal_lsn),
        replayed_lsn: None,
        history: history_of(&daemon.settings.data, timeline),
        last_timeline: last.and_then(|text| text.parse().ok()).unwrap_or(0),
        replayed_unix_ms: None,
        kept_lsn: None,
        has_logical_slots: false,
        // Without a login, assume that there are subscriptions.
        shares_subscriptions: page.site.other.is_empty(),
        has_failed_disk: false,
        has_other_partner: false,
        has_archive: false,
        roles: page.standing(member.id)?.roles.clone(),
    })
}

/// Does what [`super::set`] does for this site.
pub fn set(daemon: &Daemon, site: Site, primary: Option<(u32, u32)>) -> Result<()> {
    let (node, timeline) = primary.unwrap_or_default();
    let request = AdminRequest::SetSite { site, node: NodeId::new(node.into()), timeline };
    ask(daemon, &request.into()).map(drop)
}

fn ask(daemon: &Daemon, request: &NodeRequest) -> Result<Done> {
    let answer = local::ask(&daemon.current_pgraft_conf().data_dir, request, TIMEOUT);
    let answer = answer.map_err(Error::system("ask pgraft"))?;
    answer.map_err(|why| Error::Refused((why.message, why.hint.as_str()).into()))
}
