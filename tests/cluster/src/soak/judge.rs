//! What the manual promises, apart from the effects of commands.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::layout::shell;
use super::{Loss, Soak, fault};
use crate::chaos::{Mode, verdict};
use crate::check::{SOON, expect};
use crate::clock::now_ns;
use crate::{Result, Session, wait_for};

/// `status` and settings may be wrong while pgraft waits for a server that hangs.
const WRONG_AT_MOST: Duration = Duration::from_secs(15);
const LOOKS_WRITABLE: &str = "SELECT NOT current_setting('transaction_read_only')::bool";
/// A client reads its clock at most so long after its commit.
const CLIENTS_LATE_MS: f64 = 300.0;
/// The settings from the files, without those that pgraft manages.
const SETTINGS: &str = "SELECT name, reset_val FROM pg_settings \
    WHERE source = 'configuration file' \
    AND name !~ '^(primary_|sync|recovery_min|pgraft)' AND name !~ '(timeout|search_path)$'";

impl Soak<'_> {
    /// The modes, targets and contents of the files that the node keeps.
    fn own_files(&self, id: u32) -> String {
        let files = self.story.lines("keeps").join(" ");
        let list = format!(
            "find PG_VERSION {files} ! -type d -printf '%p %y %m %l\\n' | sort; \
             find -L PG_VERSION {files} -type f -exec cksum {{}} + | sort"
        );
        let list = shell(self.node(id), &list).unwrap_or_else(|failure| failure.to_string());
        // Each start makes a new pgraft.pem.
        let is_own = |line: &&str| !line.contains("PG_VERSION") && !line.ends_with("/pgraft.pem");
        list.lines().filter(is_own).flat_map(|it| [it, "\n"]).collect()
    }

    /// Takes note of what has to stay as it is.
    pub(super) fn remember(&mut self) -> Result<()> {
        for id in self.servers() {
            self.files.insert(id, self.own_files(id));
            for row in self.node(id).session()?.rows(SETTINGS)? {
                let [name, value] = [0, 1].map(|at| row[at].clone().unwrap_or_default());
                self.settings.insert((id, name), value);
            }
        }
        Ok(())
    }

    /// Whether commits wait for standbys. After commands, only `status` knows that.
    pub(super) fn mode(&self) -> Result<Mode> {
        if self.story.layout.has_only_faults() {
            return Ok(self.story.layout.mode);
        }
        let status = self.ask(self.primary(), "status")?.1;
        let is_off =
            status.lines().any(|it| it.starts_with("cluster ") && it.contains("asynchronous"));
        Ok(if is_off { Mode::Async } else { Mode::Quorum })
    }

    /// Compares the first line of `status` with what the clients can do.
    pub(super) fn check_verdict(&self, at: u32) -> Result<()> {
        let (began, site) = (Instant::now(), self.site(at));
        let must_join = self.round.undo.iter().any(|it| it.1 == at && it.2.starts_with("join"));
        let is_given_up = must_join && self.round.loss == Loss::Any;
        // No client writes at the site of a drill.
        while self.round.drill.is_none_or(|id| !site.contains(&id)) {
            let since_ns = now_ns();
            let status = self.ask(at, "status")?.1;
            sleep(Duration::from_millis(200));
            let writes =
                |id: &u32| self.ledger().last_of(*id).is_some_and(|it| it.sent_ns > since_ns);
            let writer = site.iter().copied().find(writes);
            let is_right = match status.lines().next().unwrap_or_default() {
                // A node that is cut off cannot know that the others have been recovered.
                line if line.starts_with("NO WRITES: no majority") && is_given_up => true,
                line if line.starts_with("NO WRITES") => writer.is_none(),
                line if line.starts_with("Writes OK") => {
                    writer.is_some_and(|id| line.starts_with(&format!("Writes OK on node{id}")))
                }
                _ => true,
            };
            // Clients that have a list of hosts take the first one that looks writable.
            let attracts = |id: &u32| {
                writer.is_some_and(|writer| writer != *id)
                    && self.answer(*id, "", LOOKS_WRITABLE.to_owned()) == Some(true)
            };
            let decoy = site.iter().copied().filter(|id| !self.gone.contains(id)).find(attracts);
            if is_right && decoy.is_none() {
                break;
            } else if is_right && began.elapsed() > WRONG_AT_MOST {
                return fault("a server looks writable, but is not", format!("node {decoy:?}"));
            } else if began.elapsed() > WRONG_AT_MOST {
                let what = format!("clients write on {writer:?}, and node {at} says:\n{status}");
                return fault("the first line of status is wrong", what);
            }
        }
        Ok(())
    }

    /// The result of a query in a new session, if it comes within a second.
    fn answer(&self, id: u32, options: &'static str, sql: String) -> Option<bool> {
        let place = self.node(id).place.clone();
        let (sender, answer) = std::sync::mpsc::channel();
        // The server may be stopped.
        std::thread::spawn(move || {
            let mut session =
                Session::connect_at(&place.host, place.pg_port, "postgres", "postgres").ok()?;
            session.run(options).ok()?;
            sender.send(session.is_true(&sql).ok()?).ok()
        });
        answer.recv_timeout(Duration::from_secs(1)).ok()
    }

    /// Reads the last commit on each server with `pgraft.read`, whatever has failed.
    pub(super) fn check_reads(&self) -> Result<()> {
        const OPTIONS: &str = "SET pgraft.read_timeout = 200; SET pgraft.read = latest";
        // A drill and a recovery make a second cluster on purpose.
        let is_one = self.round.drill.is_none() && self.round.loss != Loss::Any;
        let Some(ack) = self.ledger().last().filter(|_| is_one) else { return Ok(()) };
        let sql = format!("SELECT {:?} IN (SELECT client, seq FROM written)", ack.key);
        let read = |id| self.answer(id, OPTIONS, sql.clone());
        // A failover may have lost the commit, but then its server cannot return it either.
        let is_stale = |id: &u32| read(*id) == Some(false) && read(ack.node) == Some(true);
        match self.site(ack.node).into_iter().filter(|id| !self.gone.contains(id)).find(is_stale) {
            Some(id) => fault("a read is stale", format!("node {id} lacks {ack:?}")),
            None => Ok(()),
        }
    }

    /// The checks of a cluster that has healed. Returns whether commits are lost.
    pub(super) fn judge(&mut self) -> Result<bool> {
        let found = self.ledger().compare(self.node(self.primary()))?;
        self.note(&format!("healthy; node{} is the primary; {found}", self.primary()));
        verdict::check_one_history(&found)?;
        if self.round.loss != Loss::Any {
            let mode = if self.round.changes_mode { Mode::Async } else { self.round.mode };
            verdict::check_loss(
                &found,
                mode,
                self.round.loss == Loss::OfCrash,
                self.round.has_restarts,
            )?;
            let limit_ms = 1000.0 * self.round.max_loss;
            let is_beyond = found.windows_ms.values().any(|ms| *ms > limit_ms + CLIENTS_LATE_MS);
            if limit_ms > 0.0 && is_beyond && !self.round.changes_mode {
                return fault("more than max_loss is lost", &found);
            }
        }
        verdict::check_logs(self.cluster).or_else(|it| fault("a server has crashed", it))?;
        let copies = self.servers().iter().map(|id| self.node(*id).ramd_did("clone", "")).sum();
        // See "When a rewind is not enough" in ramd.md.
        let has_hints = self.story.has("updated-keys")
            && self.servers().iter().any(|id| self.node(*id).ramd_did("rewind", "hint bits") > 0);
        let may_rewind = !self.story.has("socket-in-data-directory") && !has_hints;
        if copies > self.copies && may_rewind && self.round.steps == 1 && !self.round.replaces_data
        {
            return fault("a server was copied without need", "see the history of ramd");
        }
        self.copies = copies;
        self.servers().into_iter().try_for_each(|id| self.check_node(id))?;
        self.check_rows().or_else(|it| fault("a standby differs from the primary", it))?;
        Ok(!found.lost.is_empty())
    }

    /// Each server has the rows that the primary had before, and none that the primary lacks later.
    fn check_rows(&self) -> Result<()> {
        let rows = |id| -> Result<BTreeSet<_>> {
            let rows = self.node(id).session()?.rows("SELECT client, seq FROM written")?;
            Ok(BTreeSet::from_iter(rows))
        };
        let before = wait_for("the primary answers", SOON, || rows(self.primary()).map(Some))?;
        self.servers().into_iter().try_for_each(|id| {
            wait_for(&format!("node {id} has the same rows"), SOON, || {
                let (own, later) = (rows(id)?, rows(self.primary())?);
                let (lacks, extra) =
                    (before.difference(&own).next(), own.difference(&later).next());
                expect(lacks.or(extra).is_none(), || format!("lacks {lacks:?}, has {extra:?}"))
                    .map(Some)
            })
        })
    }

    fn check_node(&self, id: u32) -> Result<()> {
        let (files, before) = (self.own_files(id), &self.files[&id]);
        if files != *before {
            return fault(
                "a node has lost own files",
                format!("node {id}:\n{before}is now\n{files}"),
            );
        }
        let wrong = || -> Result<Option<String>> {
            let mut session = self.node(id).session()?;
            let rows = session.rows("SELECT name, reset_val, source FROM pg_settings")?;
            for ((_, name), value) in self.settings.iter().filter(|((node, _), _)| *node == id) {
                let now = rows.iter().find(|row| row[0].as_ref() == Some(name));
                // "A drill" in second-site.md says when ramd starts a server without it.
                let is_off = name == "restore_command"
                    && self.story.layout.sites.len() > 1
                    && now.is_some_and(|row| row[2].as_deref() == Some("command line"));
                let now = now.and_then(|row| row[1].as_ref());
                if now != Some(value) && !is_off {
                    return Ok(Some(format!("{name} is {now:?}, and not {value:?}")));
                }
            }
            let mut holds = self.story.lines("holds").into_iter();
            Ok(holds.find(|sql| !session.is_true(sql).unwrap_or(false)).map(str::to_owned))
        };
        match wait_for("", WRONG_AT_MOST, || Ok(wrong()?.is_none().then_some(()))) {
            Ok(()) => Ok(()),
            Err(_) => fault("a setting or an object is lost", format!("node {id}: {:?}", wrong())),
        }
    }
}
