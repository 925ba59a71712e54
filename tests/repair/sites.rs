//! The script of changes between two sites. Unless a case says otherwise, this site is `west`, a
//! standby site with two servers, and has all WAL of the primary site `east`.

use pgraft::cluster::site::NO_WAL;
use pgraft::cluster::{Address, Roles, Site, SiteRole, Switch};
use pgraft::lsn::Lsn;
use pgraft::numbered::Numbered;
use pgraft::repair::site::{self, Facts, SiteChange, SiteView, Step, Until};
use pgraft::repair::{self, Known};

use crate::{Case, check_script, fault, result};

fn servers(site: &str) -> Vec<Address> {
    [1, 2].map(|node| Address::new(&format!("{site}{node}"), 5432).unwrap()).into()
}

fn leader(name: &str, role: SiteRole, other: &str) -> SiteView {
    let site = Site { role, generation: 1, streams: true, ..Site::default() };
    let paired = if other.is_empty() { Vec::new() } else { servers(other) };
    SiteView {
        address: servers(name).remove(0),
        node: 1,
        name: name.to_owned(),
        system_identifier: 7,
        leads: true,
        is_named: true,
        is_standby: role != SiteRole::Primary,
        site: Site { other: other.to_owned(), servers: paired, ..site },
        servers: servers(name),
        timeline: 1,
        lsn: Lsn(0x100),
        replayed_lsn: None,
        history: Vec::new(),
        last_timeline: 0,
        replayed_unix_ms: None,
        kept_lsn: None,
        has_logical_slots: false,
        shares_subscriptions: false,
        has_failed_disk: false,
        has_other_partner: false,
        has_archive: false,
        roles: Roles::default(),
    }
}

/// The servers that answer, each site's leader first.
fn world(case: &mut Case) -> Vec<SiteView> {
    let mut role =
        |site, usual| case.value(site).map_or(Some(usual), |is| SiteRole::from_name(&is));
    let (west, east) = (role("west", SiteRole::Standby), role("east", SiteRole::Primary));
    let is_new = case.has("unpaired");
    let other = |name| if is_new { "" } else { name };
    let mut west = leader("west", west.unwrap(), other("east"));
    let mut second =
        SiteView { address: west.servers[1].clone(), node: 2, leads: false, ..west.clone() };
    if case.has("behind") {
        west.lsn = Lsn(0x80);
    }
    west.replayed_lsn = case.has("replay_stuck").then_some(Lsn(0x80));
    let end = Switch { timeline: 1, ends: 0x10 };
    let own_end = if case.has("was_primary") { end } else { NO_WAL };
    west.site.end = (west.site.follows() && !case.has("no_own_end")).then_some(own_end);
    second.site.end = west.site.end;
    if case.has("same_number") {
        (west.timeline, west.history) = (2, vec![end]);
    }
    if case.has("own_wal_left") {
        west.site.end = Some(Switch { timeline: 12, ends: 0x50 });
    }
    if case.has("second_forked") {
        (west.timeline, west.history) = (12, vec![end]);
    }
    west.is_standby &= !case.has("not_demoted");
    west.shares_subscriptions = case.has("subscribes");
    west.roles.priority = u32::from(!case.has("no_candidate"));
    second.roles.delay_ms = u32::from(case.has("second_delayed"));
    second.is_standby &= !case.has("second_not_demoted");
    let mut assigned = |site| case.value(site).map_or(0, |number| number.parse().unwrap());
    let east_assigned = assigned("east_assigned");
    west.last_timeline = assigned("west_assigned");
    west.is_named = !case.has("no_primary_here");
    let east = east.map(|role| {
        let paired_with = case.value("east_paired_with").unwrap_or(other("west").to_owned());
        let mut east = leader("east", role, &paired_with);
        east.system_identifier += i64::from(case.has("foreign"));
        east.last_timeline = east_assigned;
        east.has_failed_disk = case.has("failed_disk");
        east.has_other_partner = case.has("replaced");
        east.is_named = !case.has("no_primary");
        east.timeline += u32::from(case.has("other_timeline"));
        if case.has("same_number") {
            (east.timeline, east.history) = (2, vec![Switch { timeline: 1, ends: 0x20 }]);
        }
        if case.has("forked") {
            (east.timeline, east.history) = (12, vec![end]);
        }
        if case.has("second_forked") {
            (east.timeline, east.history) = (west.timeline, west.history.clone());
        }
        let has_end = role == SiteRole::Standby && !case.has("no_end");
        east.site.end = has_end.then_some(Switch { timeline: 1, ends: 0x100 });
        east
    });
    let second = Some(second).filter(|_| !case.has("second_down"));
    [Some(west), second, east].into_iter().flatten().collect()
}

/// `gives_up`: the site has WAL of its own.
fn describe(step: &Step, gives_up: bool) -> String {
    let hosts = |servers: &[Address]| Vec::from_iter(servers.iter().map(Address::host)).join(" ");
    match step {
        Step::Ask(servers) => format!("Ask {}", hosts(servers)),
        Step::Await(servers, until) => {
            let until = format!("{until:?}");
            format!("Await {} until {}", hosts(servers), until.split('(').next().unwrap())
        }
        Step::AwaitArchive(servers) => format!("AwaitArchive {}", hosts(servers)),
        Step::Prove(server) => format!("Prove {}", server.host()),
        Step::Compare(servers) => format!("Compare {}", hosts(servers)),
        Step::Checkpoint(server) => format!("Checkpoint {}", server.host()),
        Step::Inherit(server) => format!("Inherit {}", server.host()),
        Step::HoldSubscriptions | Step::ReleaseSubscriptions => format!("{step:?}"),
        Step::Report(text) => format!("Report {text}"),
        Step::Set(server, site, primary) => {
            let Site { role, generation, other, streams, end, .. } = &**site;
            let mut text =
                format!("Set {}: {}, generation {generation}", server.host(), role.name());
            text += &format!(", other site {other:?}{}", if *streams { "" } else { ", no stream" });
            text.extend((*end == Some(NO_WAL) && gives_up).then_some(", its WAL given up"));
            text.extend(primary.map(|(node, timeline)| match node {
                0 => format!(", skipping timelines up to {timeline}"),
                _ => format!(", node {node} on timeline {timeline}"),
            }));
            text
        }
    }
}

fn ask(world: &[SiteView], servers: &[Address]) -> Known<SiteView> {
    let found = world.iter().find(|view| servers.contains(&view.address));
    found.cloned().ok_or(fault("no answer"))
}

#[test]
fn changes_of_the_sites_take_the_steps_in_their_script() {
    check_script("sites.txt", |case| {
        let force = case.has("force");
        let follow = case.has("follow").then(|| servers("east").remove(0));
        let change = match case.value("change").unwrap().as_str() {
            "promote" => SiteChange::Promote { force },
            "demote" => {
                SiteChange::Demote { follow, archive_only: case.has("archive_only"), force }
            }
            "drill" => SiteChange::Drill,
            "end_drill" => SiteChange::EndDrill,
            _ => SiteChange::Detach,
        };
        let decide = if case.has("dry_run") { site::plan } else { site::next };
        let (mut world, facts) =
            (world(case), Facts { servers: servers("west"), unix_ms: 1000, ..Facts::default() });
        let facts = Facts {
            holds_subscriptions: case.has("held"),
            drill: pgraft::drill::Drill(Vec::from_iter(case.has("on_drill").then_some(1..=10))),
            has_archive: case.has("archive"),
            ..facts
        };
        let has_own_wal = world[0].site.end != Some(NO_WAL);
        result(repair::run(
            facts,
            |facts| decide(&change, facts),
            |step, facts| {
                let word = case.step(&describe(&step, has_own_wal));
                match step {
                    Step::Ask(servers) => facts.views.add(word.and(ask(&world, &servers))),
                    Step::Await(servers, until) => {
                        // ramd restarts the primary of a site that is demoted.
                        let of_site =
                            world.iter_mut().filter(|view| servers.contains(&view.address));
                        for view in of_site.filter(|_| until == Until::Demoted) {
                            if view.site.role == SiteRole::Demoting {
                                view.site.role = SiteRole::Standby;
                                view.site.end = Some(Switch { timeline: 1, ends: view.lsn.0 });
                            }
                        }
                        let mut view = word.and(ask(&world, &servers));
                        view.iter_mut().for_each(|it| it.is_standby &= until != Until::Promoted);
                        facts.views.add(view);
                    }
                    Step::Prove(_) => facts.proofs.add(word.map(|_| servers("east"))),
                    Step::Compare(_) => facts.differences.add(word.map(Vec::from_iter)),
                    Step::Set(server, site, _) if word.is_ok() => {
                        let of_site =
                            world.iter_mut().filter(|view| view.servers.contains(&server));
                        of_site.for_each(|view| view.site = *site.clone());
                        facts.outcomes.add(word.map(drop));
                    }
                    _ => facts.outcomes.add(word.map(drop)),
                }
            },
        ))
    });
}

#[test]
fn a_site_stops_its_writes_only_for_one_that_was_promoted_later() {
    use SiteRole::{Primary, Standby};
    // The role and the generation of `east`; this site, whether it follows, and its generation.
    for (role, generation, own, expected) in [
        (Primary, 3, ("west", false, 2), Some(3)),
        (Primary, 1, ("west", false, 2), None),
        (Standby, 3, ("west", false, 2), None),
        (Primary, 2, ("west", true, 2), None),
        (Primary, 0, ("west", false, 0), None),
        // Both were promoted by force.
        (Primary, 2, ("west", false, 2), Some(3)),
        (Primary, 2, ("center", false, 2), None),
    ] {
        let mut east = leader("east", role, own.0);
        east.site.generation = generation;
        assert_eq!(east.supersedes(own.0, own.1, own.2), expected, "{role:?} {generation} {own:?}");
    }
}
