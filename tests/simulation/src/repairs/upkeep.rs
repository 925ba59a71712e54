//! The threads of ramd that watch the other site, and that archive what a repair would remove.

use pgraft::cluster::SiteRole;
use pgraft::repair::archive::{self, File, Place};
use pgraft::repair::site::upkeep::{self, Own, Step};
use pgraft::repair::{self, Known, Stage};

use super::{World, require};

impl World {
    pub(super) fn watch_other_site(&mut self, at: usize) {
        let Ok(other) = self.check_other_site(at) else { return };
        let machine = &self.machines[at];
        let has_drill = [machine.log.site.role, other.site.role].contains(&SiteRole::Drill);
        if !(other.leads && other.is_named && machine.takes_clients()) || has_drill {
            return;
        }
        let last = |at: usize| self.machines[at].data.last();
        let positions = self.members(machine.site).into_iter().map(last);
        let own = Own {
            site: machine.log.site.clone(),
            leads: machine.log.named == at,
            timeline: machine.data.is_standby.then(|| last(at).timeline),
            histories: machine.data.histories.keys().map(|number| (*number, false)).collect(),
            positions: positions.map(|it| (it.timeline, it.lsn as u64)).collect(),
            may_give_up: true,
        };
        // The next round repeats a step that fails.
        for step in upkeep::steps(&own, &other) {
            self.reach("upkeep", &step);
            match step {
                Step::RemoveHistories(timelines) if !self.ramd(at).is_busy() => {
                    let histories = &mut self.machines[at].data.histories;
                    histories.retain(|number, _| !timelines.contains(number));
                }
                Step::Set(site) => drop(self.set_site(at, *site, None)),
                Step::RemoveHistories(_) | Step::AdvanceSlot(_) => {}
            }
        }
    }

    pub(super) fn archive_leftover(&mut self, at: usize) {
        let machine = &self.machines[at];
        let first = machine.unarchived.first().filter(|_| machine.progress.stage == Stage::None);
        let Some(&segment) = first else { return };
        let name = format!("{:08X}{:016X}", segment.timeline, segment.lsn);
        let file = File { name, is_dispensable: false, is_of_drill: segment.is_of_drill };
        let decide = |facts: &_| archive::deliver(Place::Unarchived, &file, false, facts);
        // The next pass repeats it.
        let _ = repair::run(archive::Facts::default(), decide, |step, facts| {
            self.reach("archive", &step);
            let mut works = require(!self.step_fails(), "the disk has failed");
            match step {
                archive::Step::Ask(question, ..) => {
                    let is_archived = question == archive::Question::IsArchived;
                    return facts
                        .truths
                        .add(Known::Ok(is_archived && self.archive.contains(&segment)));
                }
                archive::Step::Archive(..) => {
                    // The usual commands refuse to replace a file.
                    let takes = !self.faults.archive_refuses && !self.archive.contains(&segment);
                    works = works.and(require(takes, "the archive refuses"));
                    self.archive.extend(works.is_ok().then_some(segment));
                }
                archive::Step::Forget(..) if works.is_ok() => {
                    self.machines[at].unarchived.remove(&segment);
                }
                _ => {}
            }
            facts.outcomes.add(works);
        });
    }
}
