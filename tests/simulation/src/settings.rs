//! Settings of the cluster on the simulated servers. A value works everywhere, nowhere (`bad`), or
//! everywhere but on one machine (`bad on 2`).

use std::collections::BTreeSet;

use pgraft::cluster::{AdminRequest, SettingChanges, SettingValues};
use pgraft::server::ledger::Ledger;
use pgraft::server::reconciler::{Failures, SharedFiles};

use crate::streaming::Act;
use crate::world::{World, id};

const BAD: &str = "bad";

/// The files of a server.
#[derive(Clone, Debug, Default)]
pub struct Files {
    /// `postgresql.auto.conf`
    pub values: SettingValues,
    /// The text of the ledger.
    pub ledger: Option<String>,
}

fn fails_on(value: &str, host: u32) -> bool {
    value == BAD || value == format!("{BAD} on {host}")
}

impl World {
    /// A change of one of three settings. Each bad value has a name of its own.
    pub(crate) fn random_settings(&mut self, some: u32) -> AdminRequest {
        let name = format!("app.n{}", self.random.below(3));
        let (node, name, value) = match self.random.below(8) {
            0 | 1 => (None, format!("app.bad{}", self.now_ns), Some(BAD.to_owned())),
            2 => (None, name, Some(format!("{BAD} on {some}"))),
            3 => (None, name, None),
            4 => (Some(id(some)), name, Some(self.now_ns.to_string())),
            _ => (None, name, Some(self.now_ns.to_string())),
        };
        AdminRequest::SetSettings { node, changes: [(name, value)].into(), dry_run: false }
    }

    pub(crate) fn shared_files(&self, host: u32) -> SharedFiles {
        let files = &self.pg(host).shared;
        SharedFiles {
            present: Some(files.values.clone()),
            ledger: Ledger::parse(files.ledger.as_deref().unwrap_or_default()),
            ..SharedFiles::default()
        }
    }

    pub(crate) fn write_settings(&mut self, host: u32, changes: SettingChanges) {
        self.trace.line(self.now_ns, || format!("n{host} writes {changes:?}"));
        for (name, value) in changes {
            if value.as_deref() == Some(BAD) {
                let ups = self.hosts.values().filter_map(|host| host.up.as_ref());
                let trials = ups.filter_map(|up| up.consensus.cluster().settings.trial.as_ref());
                let on_trial = trials.filter(|(_, trial)| trial.changes.contains_key(&name));
                let firsts: BTreeSet<_> = on_trial.map(|(_, trial)| trial.first).collect();
                let own = &self.up(host).expect("a worker").consensus.cluster().settings;
                // The worker may be behind its log.
                let holds = !own.common.contains_key(&name)
                    && (firsts.contains(&id(host))
                        || own.trial.as_ref().is_none_or(|(_, trial)| {
                            !trial.changes.contains_key(&name) || !trial.includes(id(host))
                        }));
                self.auditor.check(holds, "a setting that fails reaches one server", || {
                    format!("n{host} gets {name}, which {firsts:?} tries")
                });
            }
            let values = &mut self.pg_mut(host).shared.values;
            match value {
                Some(value) => values.insert(name, value),
                None => values.remove(&name),
            };
        }
    }

    pub(crate) fn begin_check(&mut self, host: u32) {
        let hangs = self.mix.fault_every_ns > 0 && self.random.chance(50_000);
        let takes = if hangs { 9000 } else { self.random.scaled(5, 1500) } * 1_000_000;
        let boot = self.hosts[&host].boot;
        self.act_later(host, takes, Act::Checked { boot });
    }

    pub(crate) fn end_check(&mut self, host: u32, boot: u64) {
        let values = self.pg(host).shared.values.iter();
        let failed = values.filter(|(_, value)| fails_on(value, host));
        let failures: Failures =
            failed.map(|(name, value)| (name.clone(), value.clone())).collect();
        let is_same = self.hosts[&host].boot == boot;
        if let Some(up) = self.up_mut(host).filter(|_| is_same) {
            up.main.checked = Some(failures);
            self.main_soon(host);
        }
    }

    /// The reason why the servers do not have the settings of the log that work on them.
    pub(crate) fn settings_apart(&self, leader: u32) -> Option<String> {
        let cluster = self.cluster(leader);
        if let Some(trial) = &cluster.settings.trial {
            return Some(format!("{trial:?} goes on"));
        }
        let mut hosts = cluster.members.data_nodes().map(|node| node.get());
        hosts.find_map(|host| {
            let (files, wanted) =
                (&self.hosts.get(&host)?.pg.shared, cluster.settings.postgresql(id(host)));
            let failed = Ledger::parse(files.ledger.as_deref().unwrap_or_default()).failed;
            // A change is taken back as a whole, also the values that would work.
            let is_right = |name: &String| match files.values.get(name) {
                Some(value) if fails_on(value, host) => false,
                value => value == wanted.get(name) || failed.contains_key(name),
            };
            let wrong = wanted.keys().chain(files.values.keys()).find(|name| !is_right(name))?;
            Some(format!("n{host} has a wrong {wrong}: {files:?}, not {wanted:?}"))
        })
    }
}
