//! A major upgrade in words.

use pgraft::repair::upgrade::{Part, Phase, Stage, Upgrade};

use crate::model::cluster::{Cluster, MajorUpgrade};
use crate::observe::page::name_or_id;

/// By default, PgBouncer lets a client wait for 120 s.
const LONG_PAUSE_MS: u64 = 60_000;

impl MajorUpgrade {
    /// What everybody may know of a record; `None` if it needs no attention.
    pub fn of(record: &Upgrade) -> Option<MajorUpgrade> {
        let &Upgrade { from, to, phase, needs_backup, .. } = record;
        let kept = record.node_with(Part::Kept).filter(|_| phase.is_open());
        let late = record.late().filter(|_| phase.is_open()).collect();
        (!record.has_ended() || needs_backup).then_some(MajorUpgrade {
            from,
            to,
            phase,
            kept,
            late,
            needs_backup,
        })
    }
}

pub struct Story<'a> {
    pub record: &'a Upgrade,
    /// For the names.
    pub cluster: &'a Cluster,
}

impl Story<'_> {
    fn name(&self, id: u32) -> String {
        name_or_id(self.cluster.member(id).map_or("", |it| &it.name), id)
    }

    fn notes(&self) -> impl Iterator<Item = String> {
        self.record.notes.iter().map(|note| format!("WARNING: {note}."))
    }

    /// What the upgrade will do, once the checks have passed.
    pub fn plan(&self) -> Vec<String> {
        let Upgrade { from, to, members, outlook, .. } = self.record;
        let Some(outlook) = outlook else { return Vec::new() };
        let seconds = outlook.pause_ms.div_ceil(1000);
        let mut lines = vec![format!(
            "The upgrade from PostgreSQL {from} to {to} stops all writes for about {seconds} s."
        )];
        lines.extend(members.iter().map(|(id, member)| {
            let what = match member.part {
                Part::Primary => "runs pg_upgrade, and remains the primary".to_owned(),
                Part::Standby => "links its own tables to the new catalogs".to_owned(),
                Part::Kept => format!(
                    "stays stopped on {from} until `pgraftctl upgrade finish`; a return to it \
                     loses all commits after the upgrade"
                ),
                Part::Delayed => {
                    "follows when it has replayed the old WAL, or else is copied".into()
                }
                Part::Absent => "is not checked, and is probably copied when it returns".into(),
            };
            format!("  {} {what}.", self.name(*id))
        }));
        if self.record.node_with(Part::Kept).is_none() {
            lines.push("No standby can be spared, so there is no way back afterwards.".to_owned());
        }
        if outlook.has_archive {
            lines.push("No restore leads across the upgrade. Make a backup afterwards.".to_owned());
        }
        if outlook.pause_ms >= LONG_PAUSE_MS {
            lines.push("WARNING: query_wait_timeout of PgBouncer must be longer than that.".into());
        }
        lines.into_iter().chain(self.notes()).collect()
    }

    /// What has happened so far, roughly in its order.
    pub fn steps(&self) -> Vec<String> {
        let Upgrade { from, to, phase, members, checkpoint, converted, .. } = self.record;
        let that = |is_so: &dyn Fn(Stage) -> bool, what: &str| {
            let nodes = members.iter().filter(|(_, it)| is_so(it.stage));
            Vec::from_iter(nodes.map(|(id, _)| format!("{} {what}", self.name(*id))))
        };
        let when = |is_so: bool, text: String| Vec::from_iter(is_so.then_some(text));
        let is_serving = matches!(phase, Phase::Serving | Phase::Finished);
        [
            vec![format!("checking all nodes, and rehearsing the upgrade to PostgreSQL {to}")],
            that(&|stage| stage == Stage::Ready, "has passed its checks"),
            when(checkpoint.is_some(), "the primary has stopped; pg_upgrade runs".to_owned()),
            that(&|stage| stage == Stage::Proved, "has stopped at the same checkpoint"),
            that(&|stage| stage == Stage::Unproved, "lacks that checkpoint, and needs a copy"),
            when(converted.is_some(), "pg_upgrade has ended".to_owned()),
            that(&|stage| stage == Stage::Staged, "has its new data directory"),
            when(is_serving, format!("PostgreSQL {to} has taken over")),
            that(&|stage| stage >= Stage::Upgraded, &format!("runs PostgreSQL {to}")),
            when(
                is_serving && !self.record.needs_upkeep,
                "extensions and statistics are updated".into(),
            ),
            when(
                matches!(phase, Phase::Returning | Phase::GoingBack),
                format!("returning to PostgreSQL {from}"),
            ),
        ]
        .concat()
    }

    /// The phase in one sentence.
    pub fn headline(&self) -> String {
        let Upgrade { from, to, phase, failure, .. } = self.record;
        let why = failure.as_ref().map_or(String::new(), |it| {
            let node = it.node.map_or(String::new(), |id| format!("on {}, ", self.name(id)));
            format!(": {node}{}", it.message)
        });
        match phase {
            Phase::Checking => format!("the nodes are checked for PostgreSQL {to}"),
            Phase::Checked => format!("the upgrade to PostgreSQL {to} awaits its confirmation"),
            Phase::Converting => format!("the servers are converted to PostgreSQL {to}"),
            Phase::Opening => format!("PostgreSQL {to} is starting"),
            Phase::Serving if failure.is_some() => {
                format!("the return to PostgreSQL {from} has failed{why}")
            }
            Phase::Serving | Phase::Finished => format!("the cluster has PostgreSQL {to}"),
            Phase::GoingBack | Phase::Returning => {
                format!("the cluster returns to PostgreSQL {from}{why}")
            }
            Phase::Aborted if failure.is_none() => {
                format!("the cluster has returned to PostgreSQL {from}")
            }
            Phase::Aborted => format!("the cluster keeps PostgreSQL {from}{why}"),
        }
    }

    /// How far it is, and what is left to do.
    pub fn state(&self) -> Vec<String> {
        let Upgrade { from, phase, members, failure, needs_backup, .. } = self.record;
        let mut lines = vec![self.headline()];
        lines.extend(
            failure.iter().filter(|it| !it.hint.is_empty()).map(|it| format!("hint: {}", it.hint)),
        );
        if phase.is_early() {
            lines.extend(self.steps().iter().skip(1).map(|step| format!("  {step}")));
        }
        for id in self.record.late().filter(|_| phase.is_open()) {
            let what = match (members[&id].part, members[&id].stage) {
                (Part::Kept, _) => {
                    format!("keeps {from} as the way back until `pgraftctl upgrade finish`")
                }
                (_, Stage::Unproved) => "is being copied".to_owned(),
                (Part::Delayed, _) => "follows when it has replayed the old WAL".to_owned(),
                (Part::Absent, _) => "follows when it returns".to_owned(),
                _ => "is being upgraded".to_owned(),
            };
            lines.push(format!("{} {what}", self.name(id)));
        }
        lines.extend(
            needs_backup.then(|| "make a new backup: no older one leads to this version".into()),
        );
        lines.into_iter().chain(self.notes().filter(|_| *phase != Phase::Aborted)).collect()
    }
}
