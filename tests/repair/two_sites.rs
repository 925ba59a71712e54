//! Commands without force at both sites at once, in seeded orders. Any step may fail, before or
//! after its effect, and any ramd may end. Meanwhile the primary commits, and may be lost.

use pgraft::cluster::{Address, Site, SiteRole, Switch};
use pgraft::lsn::Lsn;
use pgraft::repair::Halt;
use pgraft::repair::site::{self, Facts, SiteChange, SiteView, Step};

use crate::fault;
use crate::sites::leader;

const SEEDS: u64 = 1500;
const EVENTS: u32 = 400;

struct World {
    /// The leader of each site. An LSN is a number of commits.
    sites: [SiteView; 2],
    commits: u64,
    promotions: u32,
    random: u64,
}

impl World {
    fn below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % limit
    }

    fn site_of(&self, server: &Address) -> usize {
        usize::from(self.sites[1].servers.contains(server))
    }

    /// What the servers of a site do by themselves.
    fn go_on(&mut self, at: usize) {
        let (is_lost, other) = (self.below(60) == 0, self.sites[1 - at].clone());
        let own = &mut self.sites[at];
        match own.site.role {
            // Only the lost primary had the last commit.
            SiteRole::Primary if own.is_named && is_lost => {
                (own.is_named, self.commits) = (false, self.commits + 1);
            }
            SiteRole::Primary if own.is_named => {
                self.commits += 1;
                own.lsn = Lsn(self.commits);
            }
            SiteRole::Primary => {}
            SiteRole::Demoting => {
                let end =
                    own.is_named.then_some(Switch { timeline: own.timeline, ends: own.lsn.0 });
                (own.site, own.is_named) =
                    (Site { end, ..own.site.with_role(SiteRole::Standby) }, true);
            }
            SiteRole::Standby | SiteRole::Promoting => {
                (own.timeline, own.lsn) = (own.timeline, own.lsn).max((other.timeline, other.lsn));
            }
        }
    }

    /// `pgraft_set_site()`.
    fn set(&mut self, at: usize, site: Site, primary: Option<(u32, u32)>) -> bool {
        let own = &mut self.sites[at];
        if !own.site.allows(&site, primary.is_some()) {
            return false;
        }
        own.site = Site { end: own.site.with_role(site.role).end, ..site };
        if let Some((_, timeline)) = primary {
            assert_eq!(own.lsn.0, self.commits, "the promoted site lacks commits");
            (own.timeline, self.promotions) = (timeline, self.promotions + 1);
        }
        assert!(self.sites.iter().any(|it| it.site.follows()), "both sites accept writes");
        true
    }

    /// Executes one step of a command. Returns false when that has ended.
    fn step(&mut self, change: &SiteChange, facts: &mut Facts) -> bool {
        let Err(Halt::Do(step)) = site::next(change, facts) else { return false };
        let is_heard = self.below(25) != 0;
        let answer = if is_heard { Ok(()) } else { Err(fault("no answer")) };
        match step {
            Step::Ask(servers) => {
                facts.views.add(answer.map(|()| self.sites[self.site_of(&servers[0])].clone()));
            }
            Step::Await(servers, until) => {
                let view = self.sites[self.site_of(&servers[0])].clone();
                // Otherwise the wait goes on.
                if until.holds(&view) || !is_heard || self.below(8) == 0 {
                    facts.views.add(answer.map(|()| view));
                }
            }
            Step::Set(server, site, primary) => {
                let arrives = is_heard || self.below(2) == 0;
                let is_set = arrives && self.set(self.site_of(&server), *site, primary);
                facts.outcomes.add(answer.and(is_set.then_some(()).ok_or(fault("refused"))));
            }
            Step::Compare(_) => facts.differences.add(answer.map(|()| Vec::new())),
            _ => facts.outcomes.add(answer),
        }
        true
    }
}

/// Returns the number of promotions.
fn run(seed: u64) -> u32 {
    let mut west = leader("west", SiteRole::Standby, "east");
    west.site.end = Some(Switch { timeline: 1, ends: 1 });
    let sites = [leader("east", SiteRole::Primary, "west"), west];
    let mut world = World { commits: sites[0].lsn.0, sites, promotions: 0, random: seed };
    let mut commands: [Option<(SiteChange, Facts)>; 3] = Default::default();
    for _ in 0..EVENTS {
        let (at, slot) = (world.below(2) as usize, world.below(3) as usize);
        match (world.below(100), &mut commands[slot]) {
            (0, command) => *command = None,
            (..25, _) => world.go_on(at),
            (_, Some((change, facts))) => {
                let goes_on = world.step(change, facts);
                commands[slot].take_if(|_| !goes_on);
            }
            (..32, command) => {
                let change = match world.below(5) {
                    0 => SiteChange::Demote { follow: None, archive_only: false, force: false },
                    _ => SiteChange::Promote { force: false },
                };
                let servers = world.sites[at].servers.clone();
                *command = Some((change, Facts { servers, ..Facts::default() }));
            }
            _ => {}
        }
    }
    world.promotions
}

#[test]
fn without_force_no_commit_is_lost_and_at_most_one_site_accepts_writes() {
    let checked =
        |seed| std::panic::catch_unwind(|| run(seed)).unwrap_or_else(|_| panic!("seed {seed}"));
    let promotions: u32 = (0..SEEDS).map(checked).sum();
    assert!(u64::from(promotions) > SEEDS / 2, "only {promotions} promotions");
}
