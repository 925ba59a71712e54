//! What ramd finds when it asks for the primary, and for the other site.

use pgraft::cluster::SiteRole;
use pgraft::repair::site::SiteView;
use pgraft::repair::{Known, Primary, trusts_leader};

use super::site::NAMES;
use super::{World, address, fails, machine_at, require};

impl World {
    /// What `observe::primary::PrimarySearch` finds.
    pub(super) fn find_primary(&self, at: usize) -> Known<Primary> {
        let machine = &self.machines[at];
        let own = machine.data.control(false).position().timeline;
        let others = self.members(machine.site).into_iter().filter(|other| *other != at);
        let named = others.filter_map(|other| self.ask_primary(at, other).ok()).next();
        let other = require(machine.log.site.follows(), "there is no primary")
            .and_then(|()| self.ask_other_site(at))
            .and_then(|it| require(it.is_source(), "it is in a drill").map(|()| it.address))
            .and_then(|address| self.ask_primary(at, machine_at(&address)));
        let timeline = |of: &Primary| self.machines[machine_at(&of.address)].data.timeline();
        let theirs = other.as_ref().ok().map(timeline);
        named
            .filter(|it| !it.is_standby || trusts_leader(own, &timeline(it), theirs.as_ref()))
            .map(|it| Primary { is_unconfirmed: it.is_standby && theirs.is_none(), ..it })
            .map_or(other, Ok)
    }

    pub(super) fn ask_primary(&self, from: usize, at: usize) -> Known<Primary> {
        let (own, other) = (&self.machines[from], &self.machines[at]);
        let log = &self.logs[other.site];
        let leads_site = (own.site == other.site && own.log.site.follows())
            && (log.named == at && other.data.is_standby && self.is_current(at));
        require(self.reaches(from, at) && (self.is_open(at) || leads_site), "it is no primary")?;
        let timeline = other.data.last().timeline;
        Ok(Primary {
            id: at as u32 + 1,
            address: address(at),
            timeline,
            checkpoint_timeline: timeline,
            segment_bytes: 1,
            system_identifier: 0,
            site: (own.site != other.site).then(|| NAMES[other.site].to_owned()),
            is_standby: other.data.is_standby,
            is_unconfirmed: false,
        })
    }

    fn ask_other_site(&self, at: usize) -> Known<SiteView> {
        let machine = &self.machines[at];
        let view = self.ask(at, &machine.log.site.servers)?;
        let is_paired = view.is_paired(NAMES[machine.site], &machine.log.site.other);
        if is_paired { Ok(view) } else { fails("it is not paired") }
    }

    /// As `act::site::generation::check`.
    pub(super) fn check_other_site(&mut self, at: usize) -> Known<SiteView> {
        let other = self.ask_other_site(at);
        let machine = &mut self.machines[at];
        let (known, noted) = (&machine.log.site, &mut machine.data.other_generation);
        if known.other.is_empty() {
            *noted = 0;
        }
        let other = other?;
        let later = other.supersedes(
            NAMES[machine.site],
            known.role != SiteRole::Primary,
            known.generation,
        );
        *noted = later.unwrap_or(0).max(*noted);
        Ok(other)
    }
}
