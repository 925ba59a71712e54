//! Runs `pgraftctl`, and compares what it says with what it does.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::commands::{Command, EDITOR, Effect};
use super::story::Manner;
use super::{Loss, Soak, fault};
use crate::check::SOON;
use crate::random::Random;
use crate::{Failure, Result, wait_for};

/// Longer than the five minutes for which `pgraftctl restart` waits for a standby. A standby that
/// has replayed a lock on a catalog accepts no logins until it replays the release of that lock.
const COMMAND_AT_MOST: Duration = Duration::from_secs(330);
const PATIENCE: Duration = Duration::from_secs(8);
const NEEDS_FORCE: &str = "To allow that, add --force";
/// What a plan says if commits may be lost.
const LOSES: [&str; 4] = ["replace node", " is lost", " are lost", "undone"];

/// A command that runs. Dropping the value kills it.
pub(super) struct Typed {
    pub(super) at: u32,
    line: String,
    child: Child,
    output: PathBuf,
    began: Instant,
}

impl Typed {
    /// Waits for the exit status and the output. The status is -1 after a signal.
    fn wait(&mut self) -> Result<(i32, String)> {
        let status = loop {
            match self.child.try_wait().map_err(Failure::while_doing("wait for pgraftctl"))? {
                Some(status) => break Some(status),
                None if self.began.elapsed() > COMMAND_AT_MOST => break None,
                None => sleep(Duration::from_millis(10)),
            }
        };
        let text =
            String::from_utf8_lossy(&fs::read(&self.output).unwrap_or_default()).into_owned();
        match status.map(|status| status.code().unwrap_or(-1)) {
            Some(code @ -1..=4) => Ok((code, text)),
            Some(code) => fault("a command has crashed", format!("{}: {code}: {text}", self.line)),
            None => fault("a command does not end", format!("{}: {text}", self.line)),
        }
    }
}

impl Drop for Typed {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait()); // it may have ended
        let _ = fs::remove_file(&self.output); // the folder is removed anyway
    }
}

impl Soak<'_> {
    fn spawn(&self, at: u32, line: &str) -> Result<Typed> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let node = self.node(at);
        let output =
            node.place.folder.join(format!("out-{}", COUNT.fetch_add(1, Ordering::Relaxed)));
        let mut command = node.pgraftctl_command(&Vec::from_iter(line.split(' ')));
        command.env("PGRAFT_CONTEXT", node.place.folder.join("pgraftctl.conf"));
        let child = node.in_namespace(|| {
            let file = File::create(&output)?;
            command.env("VISUAL", EDITOR).stdin(Stdio::null());
            command.stdout(file.try_clone()?).stderr(file).spawn()
        })?;
        let child = child.map_err(Failure::while_doing("run pgraftctl"))?;
        Ok(Typed { at, line: line.to_owned(), child, output, began: Instant::now() })
    }

    /// Runs a command that the transcript does not show.
    pub(super) fn ask(&self, at: u32, line: &str) -> Result<(i32, String)> {
        self.spawn(at, line)?.wait()
    }

    fn begin(&self, at: u32, line: &str, after: &str) -> Result<Typed> {
        self.say(at, &format!("pgraftctl {line}{after}"));
        self.spawn(at, line)
    }

    /// Waits for a command, and takes note of what it says.
    pub(super) fn finish(&mut self, mut typed: Typed) -> Result<(i32, String)> {
        let (code, text) = typed.wait()?;
        let last = text.lines().rfind(|line| !line.starts_with("hint: ")).unwrap_or_default();
        self.note(&format!("{code} from {}: {last:.200}", typed.line));
        let is_forced = ["failover", "recover", "site"].iter().any(|it| typed.line.starts_with(it));
        let loses = |line: &str| {
            LOSES.iter().any(|part| line.contains(part))
                && !["without data loss", "nothing is lost"].iter().any(|part| line.contains(part))
        };
        let is_refused = text.starts_with("pgraftctl: ");
        if is_forced && !is_refused && (text.lines().any(loses) || code == -1) {
            self.round.loss = Loss::Any;
        }
        if typed.line == "leave --yes" && self.node(typed.at).data().join("pgraft.left").exists() {
            self.forget(typed.at);
        }
        Ok((code, text))
    }

    /// Types a command that changes something.
    pub(super) fn change(&mut self, at: u32, line: &str) -> Result<(i32, String)> {
        let typed = self.begin(at, &format!("{line} --yes"), "")?;
        self.finish(typed)
    }

    /// Repeats a command of the manual until it succeeds.
    pub(super) fn insist(&mut self, at: u32, line: &str) -> Result<()> {
        let (began, mut line) = (Instant::now(), line.to_owned());
        loop {
            match self.change(at, &line)? {
                (0, _) => return Ok(()),
                // The administrator accepts the loss of what a habit has made.
                (_, text) if text.contains(NEEDS_FORCE) && !line.contains("--force") => {
                    line += " --force";
                }
                // The plan has warned that commits wait until a node is added.
                (_, text)
                    if self.story.has("own-synchronous-standbys")
                        && text.contains("or add nodes")
                        && text.contains("The recovery is complete") =>
                {
                    return Ok(());
                }
                (_, text) if began.elapsed() > SOON => {
                    return fault("a command of the manual fails", format!("{line}: {text}"));
                }
                _ => sleep(Duration::from_secs(2)),
            }
        }
    }

    fn fill(&self, text: &str, at: u32, on: u32) -> String {
        let elsewhere = self.node(self.other_site(at).first().copied().unwrap_or(on));
        text.replace("NODE", &format!("node{on}"))
            .replace("ID", &on.to_string())
            .replace("ADDRESS", &self.node(on).raft_address())
            .replace("SERVER", &elsewhere.pg_address())
            .replace("DATA", &self.node(at).data().to_string_lossy())
    }

    pub(super) fn type_command(
        &mut self,
        command: &Command,
        manner: Manner,
        [at, on]: [u32; 2],
        random: &mut Random,
    ) -> Result<()> {
        let Command { text, effect, undo } = *command;
        // These would wire two sites into one cluster, or leave too few nodes for the next steps.
        let site = self.site(at);
        if (text.starts_with("join") && !site.contains(&on))
            || (effect == Effect::Leaves && (site.len() < 4 || manner != Manner::Careful))
        {
            return Ok(());
        }
        let line = self.fill(text, at, on);
        let yes = if effect == Effect::Reads { line.clone() } else { format!("{line} --yes") };
        if manner == Manner::Mistyped {
            return self.mistype(at, &yes, random);
        }
        self.round.changes_mode |= text.contains("synchronous") || text.contains("max_loss");
        self.round.replaces_data |= effect == Effect::Copies;
        // A setting that a command may have changed is not compared any more.
        self.settings.retain(|(_, name), _| !text.contains(name.as_str()));
        if !undo.is_empty() && (site.contains(&on) || !undo.contains(['N', 'I'])) {
            self.round.undo.push((at, on, undo));
        }
        match manner {
            Manner::Careful => return self.type_carefully(effect, &line, [at, on]),
            Manner::Interrupted => {
                let time = Duration::from_millis(random.scaled(20, 3000));
                let typed = self.begin(at, &yes, &format!("  # Ctrl-C after {time:?}"))?;
                sleep(time);
                // It may have ended.
                let _ = kill_process(Pid::from_child(&typed.child), Signal::TERM);
                self.finish(typed)?;
            }
            _ => {
                let other = (manner == Manner::Twice).then(|| random.pick(&site));
                for at in other.into_iter().chain([at]) {
                    let typed = self.begin(at, &yes, " &")?;
                    self.round.running.push(typed);
                }
            }
        }
        self.round.is_calm = false;
        Ok(())
    }

    /// The command that takes another one back.
    pub(super) fn undo(&mut self, at: u32, on: u32, undo: &str) -> Result<bool> {
        // A node that was removed cannot add itself, and only the standby site can follow.
        let mut at = self.site(at).into_iter().find(|id| *id != on).unwrap_or(at);
        if undo.starts_with("site") {
            at = self.other_site(self.primary())[0];
        }
        let (code, text) = self.change(at, &self.fill(undo, at, on))?;
        Ok(code == 0 || text.contains("already") || !self.servers().contains(&on))
    }

    fn mistype(&mut self, at: u32, line: &str, random: &mut Random) -> Result<()> {
        let mut words = Vec::from_iter(line.split(' ').map(str::to_owned));
        let is_name =
            |at: &usize| *at == 0 || ["--", "node"].iter().any(|it| words[*at].starts_with(it));
        let word = random.pick(&Vec::from_iter((0..words.len()).filter(is_name)));
        words[word].remove(2);
        let typed = self.begin(at, &words.join(" "), "")?;
        match self.finish(typed)? {
            (0, text) => fault("a typing error is accepted", text),
            _ => Ok(()),
        }
    }

    fn type_carefully(&mut self, effect: Effect, line: &str, [at, on]: [u32; 2]) -> Result<()> {
        if effect == Effect::Reads {
            let typed = self.begin(at, line, "")?;
            return self.finish(typed).map(drop);
        }
        // A command may wait for the end of a fault.
        if !self.round.is_calm {
            let mut typed = self.begin(at, &format!("{line} --yes"), "")?;
            let has_ended = || Ok(typed.child.try_wait().ok().flatten());
            if wait_for("", PATIENCE, has_ended).is_ok() {
                return self.finish(typed).map(drop);
            }
            self.round.running.push(typed);
            return Ok(());
        }
        let node = self.node(on);
        let inode = |path: PathBuf| fs::metadata(path).map(|it| it.ino()).ok();
        let (postmaster, data) = (node.postmaster(), inode(node.data()));
        // Right after a switchover, the last commit is from the former primary.
        let open = self.site(at).into_iter().find(|id| self.node(*id).is_open_primary());
        let primary = open.unwrap_or(self.primary());
        let (planned, plan) = self.ask(at, &format!("{line} --dry-run"))?;
        let (code, text) = self.change(at, line)?;
        // The manual says that only the change itself tries a setting on a server.
        let is_on_trial = text.contains("taken back");
        if planned == 0 && code != 0 && !is_on_trial {
            // The steps before it may have caused repairs, which a second dry run has to notice.
            if self.round.steps == 0 || self.ask(at, &format!("{line} --dry-run"))?.0 == 0 {
                return fault("a command fails after its dry run", format!("{plan}\n{text}"));
            }
        }
        if code != 0 {
            self.round.is_calm &= code != 3;
            return Ok(());
        }
        let (site, node) = (self.site(at), self.node(on));
        let writer = || site.iter().copied().find(|id| self.node(*id).is_open_primary());
        let is_done = || -> Result<bool> {
            Ok(match effect {
                Effect::Moves if site.contains(&primary) => {
                    writer().is_some_and(|id| id != primary)
                }
                Effect::Promotes => writer().is_some(),
                Effect::Stops => !node.is_running(),
                Effect::Starts => node.is_running(),
                Effect::Restarts => node.postmaster().is_some_and(|it| Some(it) != postmaster),
                Effect::Copies => inode(node.data()) != data,
                Effect::Leaves => !self.servers().contains(&at),
                Effect::Shows(part) => self.ask(at, "status")?.1.contains(part),
                _ => true,
            })
        };
        if wait_for("", Duration::from_secs(3), || Ok(is_done()?.then_some(()))).is_err() {
            return fault("a command has not done what it said", format!("{line}: {text}"));
        }
        if let Effect::Sets(name, value) = effect {
            self.settings.extend(site.iter().map(|id| ((*id, name.to_owned()), value.to_owned())));
        }
        Ok(())
    }
}
