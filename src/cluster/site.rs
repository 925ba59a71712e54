//! The cluster as one of two sites (docs/decisions/two-sites.md).

use super::{Address, Switch};
use crate::numbered::numbered;

/// The most servers of the other site that the log holds.
pub const SERVERS_MAX: usize = 7;
/// The slot that keeps WAL for the other site, and the `application_name` of its leader.
pub const SITE_SLOT: &str = "pgraft_site";
/// The setting that keeps the subscriptions of a copy from their publishers.
pub const HOLD_SUBSCRIPTIONS: &str = "pgraft.hold_subscriptions";
/// The file in a data directory in which ramd notes a later generation of the other site.
pub const GENERATION_FILE: &str = "pgraft.generation";

/// [`Site::end`] of a site that has written no WAL, or whose own WAL a user has given up.
pub const NO_WAL: Switch = Switch { timeline: 0, ends: 0 };

/// The number of timelines that both sites reserve for a drill.
pub const DRILL_TIMELINES: u32 = 10;

numbered! {
    /// Whether a cluster may accept writes.
    #[derive(Default)]
    pub enum SiteRole {
        /// It may.
        #[default]
        Primary = 0 "primary",
        /// It may not any more. Its primary is not a standby yet.
        Demoting = 1 "demoting",
        /// It follows the other site.
        Standby = 2 "standby",
        /// It fetches the last WAL of the other site, which must not be promoted meanwhile.
        Promoting = 3 "promoting",
        /// It accepts writes for a test, and gives them up afterwards. The other site goes on.
        Drill = 4 "drill",
    }
}

/// What the log says about both sites.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Site {
    /// The role of this cluster.
    pub role: SiteRole,
    /// Increases by one with each change, so that a change that rests on an older state fails.
    pub serial: u64,
    /// Increases with each promotion of either site. Of two sites that accept writes, the one with
    /// the lower generation stops. A forced promotion raises it to its time in ms since 1970.
    pub generation: u64,
    /// `raft_cluster_id` of the other site; empty if there is none.
    pub other: String,
    /// Its PostgreSQL servers, the leading one first.
    pub servers: Vec<Address>,
    /// Whether the standby site streams, or only restores WAL from the archive.
    pub streams: bool,
    /// The end of the WAL that this site has written; `None` if it goes on, or is unknown.
    pub end: Option<Switch>,
}

impl Site {
    /// Whether no server of this cluster may accept writes.
    pub fn follows(&self) -> bool {
        !matches!(self.role, SiteRole::Primary | SiteRole::Drill)
    }

    /// The servers of the other site, separated by commas.
    pub fn server_list(&self) -> String {
        Vec::from_iter(self.servers.iter().map(Address::to_string)).join(",")
    }

    /// The next state, with this role.
    pub fn with_role(&self, role: SiteRole) -> Site {
        let end = match (self.role, role) {
            (_, SiteRole::Primary | SiteRole::Drill) => None,
            (SiteRole::Drill, _) => Some(NO_WAL),
            _ => self.end,
        };
        Site { role, end, serial: self.serial.wrapping_add(1), ..self.clone() }
    }

    /// Whether `next` may replace this state. Only a promotion names a primary.
    pub fn allows(&self, next: &Site, names_primary: bool) -> bool {
        use SiteRole::*;
        let is_step = match (self.role, next.role) {
            (Promoting, Primary) => names_primary && next.generation > self.generation,
            (Promoting, Drill) => names_primary,
            (Primary | Drill, Demoting)
            | (Demoting | Promoting, Standby)
            | (Standby, Promoting) => !names_primary,
            (role, next) => role == next && !names_primary,
        };
        is_step && next.serial == self.serial.wrapping_add(1) && next.generation >= self.generation
    }
}
