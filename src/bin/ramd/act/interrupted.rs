//! Restores a consistent state after ramd was killed in a repair: the data directory is in its
//! place, and the node's own files are in it. Then the reconciler continues the repair.

use pgraft::repair::{Progress, Stage};

use super::own_files::{copy_own, restore_links};
use super::saved_files::{has_ended, own_files_dir, remove_own_files, saved_label};
use super::swap::{copy_dir, finish_replacement, replace_data_directory};
use super::tablespaces::uses_any;
use crate::base::error::Result;
use crate::base::place::Place;
use crate::base::settings::Settings;
use crate::base::state_file::StateFile;
use crate::model::state::State;

pub fn restore(settings: &Settings, state: &StateFile) -> Result<()> {
    forget_completed(settings, state)?;
    recall_incomplete(settings, state)?;
    let saved = own_files_dir(settings);
    match state.get().progress.stage {
        // The old directory has begun to move.
        Stage::Replacing
            if Place::of(&settings.data).is_incomplete() || !copy_dir(settings).exists() =>
        {
            replace_data_directory(settings, false)?;
            finish_replacement(settings, state)
        }
        // The copy may be outdated by now. If it is still needed, it is made again.
        Stage::Replacing => {
            let was_rewinding = saved.exists();
            let repair = if was_rewinding { Stage::Rewinding } else { Stage::None };
            state.update(|state| state.progress.stage = repair)?;
            if was_rewinding { copy_own(&saved, &settings.data) } else { Ok(()) }
        }
        Stage::Rewinding | Stage::Configuring if saved.exists() => copy_own(&saved, &settings.data),
        Stage::Rewinding | Stage::Configuring => Ok(()),
        // ramd was killed in the dry run of a rewind, or just after a rewind.
        Stage::None => {
            restore_links(&saved, &settings.data).and_then(|()| remove_own_files(settings))
        }
    }
}

/// Removes a repair from the state if it has been completed in the data directory. The two differ
/// if the state was restored from a backup that was taken during the repair.
fn forget_completed(settings: &Settings, state: &StateFile) -> Result<()> {
    let State { progress, copied_tablespaces, rewind_label, .. } = state.get();
    let is_complete = match progress.stage {
        Stage::None => uses_any(&settings.data, &copied_tablespaces)?,
        Stage::Rewinding | Stage::Configuring => has_ended(settings, &rewind_label)?,
        Stage::Replacing => false,
    };
    if is_complete {
        state.update(|state| (state.progress, state.copied_tablespaces) = Default::default())?;
        log::warn!("ignoring a repair in state.json that is complete already");
    }
    Ok(())
}

/// Adds an interrupted rewind to the state if it is missing there, because `state.json` was lost or
/// is outdated. If that rewind has ended, its saved files are removed instead.
fn recall_incomplete(settings: &Settings, state: &StateFile) -> Result<()> {
    match saved_label(settings)? {
        Some(label) if has_ended(settings, &label)? => remove_own_files(settings),
        Some(label) if label != state.get().rewind_label => {
            log::warn!("continuing a rewind that is missing in state.json");
            let progress = Progress { stage: Stage::Rewinding, ..Progress::default() };
            state.update(|state| (state.progress, state.rewind_label) = (progress, label))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::own_files::{resolve_links, save_own};
    use super::super::saved_files::label_own_files;
    use super::*;
    use crate::base::files::rename;
    use crate::base::settings::beside;
    use std::fs;
    use std::path::{Path, PathBuf};

    const OWN: [(&str, &str); 2] = [("postgresql.conf", "own settings"), ("server.key", "own key")];

    /// A node with a data directory that has the node's own files.
    struct Node {
        _dir: tempfile::TempDir,
        settings: Settings,
    }

    impl Node {
        fn new() -> Node {
            let (settings, dir) = Settings::temporary();
            create_data_directory(&settings.data, "original");
            Node { _dir: dir, settings }
        }

        fn state(&self) -> StateFile {
            StateFile::open(&self.settings.state).unwrap()
        }

        fn set_repair(&self, repair: Stage) {
            self.state().update(|state| state.progress.stage = repair).unwrap();
        }

        /// Does what an incomplete rewind does to the node's own files.
        fn overwrite(&self) {
            fs::write(self.settings.data.join("postgresql.conf"), "the primary's").unwrap();
            fs::remove_file(self.settings.data.join("server.key")).unwrap();
        }

        /// Which data directory is in place.
        fn version(&self) -> Option<String> {
            fs::read_to_string(self.settings.data.join("PG_VERSION")).ok()
        }

        fn old(&self) -> PathBuf {
            beside(&self.settings.data, "old-1")
        }
    }

    fn create_data_directory(dir: &Path, version: &str) {
        fs::create_dir(dir).unwrap();
        fs::write(dir.join("PG_VERSION"), version).unwrap();
        OWN.iter().for_each(|(name, text)| fs::write(dir.join(name), text).unwrap());
    }

    /// The first steps of a rewind.
    fn rewind(node: &Node, steps_done: usize) {
        let saved = own_files_dir(&node.settings);
        let data = &node.settings.data;
        let steps: [&dyn Fn(); 7] = [
            &|| create_data_directory(&saved.with_extension("new"), "incomplete"),
            &|| {
                save_own(data, &saved)
                    .and_then(|()| label_own_files(&node.settings, &node.state()))
                    .unwrap()
            },
            &|| node.set_repair(Stage::Rewinding),
            &|| node.overwrite(),
            &|| node.set_repair(Stage::Configuring),
            &|| copy_own(&saved, data).unwrap(),
            &|| node.set_repair(Stage::None),
        ];
        steps[..steps_done].iter().for_each(|step| step());
    }

    /// The first steps of a replacement by a copy.
    fn replace(node: &Node, steps_done: usize) {
        let (settings, copy) = (&node.settings, copy_dir(&node.settings));
        let steps: [&dyn Fn(); 5] = [
            &|| create_data_directory(&copy, "copy"),
            &|| node.set_repair(Stage::Replacing),
            &|| rename(&settings.data, &node.old()).unwrap(),
            &|| rename(&copy, &settings.data).unwrap(),
            &|| {
                let state = node.state();
                let finish = |state: &mut crate::model::state::State| {
                    (state.progress.stage, state.untested_copy) = (Stage::None, true);
                };
                state.update(finish).unwrap();
            },
        ];
        steps[..steps_done].iter().for_each(|step| step());
    }

    /// Starts ramd twice and checks what must hold after every interruption.
    fn restart(node: &Node, case: &str) {
        for _ in 0..2 {
            restore(&node.settings, &node.state()).unwrap();
            for (name, text) in OWN {
                let found = fs::read_to_string(node.settings.data.join(name));
                assert_eq!(found.ok().as_deref(), Some(text), "{case}: {name}");
            }
            let repair = node.state().get().progress.stage;
            let saved = own_files_dir(&node.settings);
            assert_ne!(repair, Stage::Replacing, "{case}");
            assert_eq!(saved.exists(), repair != Stage::None, "{case}: keys are removed in time");
            assert!(!saved.with_extension("new").exists(), "{case}");
        }
    }

    #[test]
    fn a_rewind_that_was_interrupted_anywhere_can_continue() {
        use Stage::{Configuring, None, Rewinding};
        let repairs = [None, None, None, Rewinding, Rewinding, Configuring, Configuring, None];
        for (steps, repair) in repairs.into_iter().enumerate() {
            let node = Node::new();
            rewind(&node, steps);
            restart(&node, &format!("rewind, {steps} steps"));
            assert_eq!(node.state().get().progress.stage, repair, "{steps} steps");
            assert_eq!(node.version().as_deref(), Some("original"), "{steps} steps");
        }
    }

    #[test]
    fn only_a_rewind_that_has_ended_is_forgotten() {
        let node = Node::new();
        let backup = beside(&node.settings.state, "backup");
        rewind(&node, 4);
        let copy = std::process::Command::new("cp")
            .arg("-r")
            .args([&node.settings.state, &backup])
            .status();
        assert!(copy.unwrap().success());
        restart(&node, "the first rewind");
        node.set_repair(Stage::None);
        restart(&node, "its end");

        // The record of the first rewind says nothing about the second.
        rewind(&node, 4);
        restart(&node, "the second rewind");
        assert_eq!(node.state().get().progress.stage, Stage::Rewinding);
        node.set_repair(Stage::None);
        restart(&node, "its end");

        fs::remove_dir_all(&node.settings.state).unwrap();
        rename(&backup, &node.settings.state).unwrap();
        fs::write(own_files_dir(&node.settings).join("postgresql.conf"), "outdated").unwrap();
        restart(&node, "the backup");
        assert_eq!(node.state().get().progress.stage, Stage::None);
    }

    #[test]
    fn the_state_file_alone_may_be_lost_or_outdated() {
        let node = Node::new();
        let (file, stage) =
            (node.settings.state.join("state.json"), || node.state().get().progress.stage);
        rewind(&node, 4);
        let backup = fs::read(&file).unwrap();
        fs::remove_file(&file).unwrap();
        restart(&node, "lost in a rewind");
        assert_eq!(stage(), Stage::Rewinding);
        node.set_repair(Stage::None);
        restart(&node, "its end");

        fs::write(&file, &backup).unwrap();
        restart(&node, "restored after the rewind");
        assert_eq!(stage(), Stage::None);

        rewind(&node, 4);
        fs::write(&file, &backup).unwrap();
        restart(&node, "restored in the next rewind");
        assert_eq!(stage(), Stage::Rewinding);
    }

    #[test]
    fn an_interrupted_dry_run_keeps_the_links() {
        let node = Node::new();
        let (data, outside) = (&node.settings.data, beside(&node.settings.data, "etc"));
        create_data_directory(&outside, "");
        let links = [
            ("pg_hba.conf", outside.join("postgresql.conf")),
            ("log", outside.clone()),
            ("broken.crt", outside.join("missing")),
        ];
        for (name, target) in &links {
            std::os::unix::fs::symlink(target, data.join(name)).unwrap();
        }
        rewind(&node, 2);
        resolve_links(data).unwrap();
        restart(&node, "dry run");
        for (name, target) in links {
            assert_eq!(fs::read_link(data.join(name)).ok(), Some(target), "{name}");
        }
    }

    #[test]
    fn a_replacement_that_was_interrupted_anywhere_is_completed_or_undone() {
        // Alone, and after a rewind that failed.
        for (rewind_steps, repair) in [(0, Stage::None), (4, Stage::Rewinding)] {
            for steps in 0..=5 {
                let case = format!("replacement, {steps} steps, {repair:?}");
                let node = Node::new();
                rewind(&node, rewind_steps);
                replace(&node, steps);
                restart(&node, &case);
                let is_done = steps > 2;
                let version = if is_done { "copy" } else { "original" };
                assert_eq!(node.version().as_deref(), Some(version), "{case}");
                let state = node.state().get();
                let repair = if is_done { Stage::None } else { repair };
                assert_eq!(
                    (state.progress.stage, state.untested_copy),
                    (repair, is_done),
                    "{case}"
                );
                assert_eq!(copy_dir(&node.settings).exists(), (1..=2).contains(&steps), "{case}");
                assert_eq!(node.old().exists(), is_done, "{case}");
            }
        }
    }
}
