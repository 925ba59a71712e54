//! Gives the server the directories of the other version. ramd exchanges them at its start, before
//! any thread knows the paths. Each step can be repeated after an interruption.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use nix::unistd::syncfs;
use pgraft::member_files::STANDBY_MARK;
use pgraft::repair::upgrade::Stage;

use super::journal::{Journal, beside, directory};
use super::layout::{self, edit, translated};
use super::{CONTROL, OLD_CONTROL};
use crate::act::archiver::PROGRESS_FILE;
use crate::act::own_files::copy_own;
use crate::act::tablespaces::{chosen_by_user, remove_data_directory, set_aside};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{create_dir, entries, link_target, remove, remove_tree, rename};
use crate::base::place::Place;
use crate::base::program::Program;
use crate::base::settings::Settings;

/// The two directories of the configuration, if the next exchange changes it.
fn configuration(journal: &Journal) -> Option<(&Path, &Path)> {
    let (from, to) = journal.sides();
    from.config_directory().zip(to.config_directory()).filter(|(from, to)| from != to)
}

/// Copies a configuration that is outside the data directory.
pub fn stage_configuration(journal: &Journal) -> Result<()> {
    let Some((from, to)) = configuration(journal) else { return Ok(()) };
    remove_tree(to)?;
    let parent = to.parent().unwrap_or(to);
    fs::create_dir_all(parent).map_err(Error::file("create", parent))?;
    Program::new("cp".as_ref()).args(["-RP", "--preserve=mode"]).args([from, to]).output()?;
    translate_files(journal, to)
}

pub fn unstage_configuration(journal: &Journal) -> Result<()> {
    configuration(journal).map_or(Ok(()), |(_, to)| remove_with_parent(to))
}

/// Also removes the directory of the version, unless it has something else.
fn remove_with_parent(dir: &Path) -> Result<()> {
    remove_tree(dir)?;
    let _ = dir.parent().map(fs::remove_dir);
    Ok(())
}

/// Gives the configuration files in a directory and in `conf.d` the other paths.
fn translate_files(journal: &Journal, dir: &Path) -> Result<()> {
    let (from, to) = journal.sides();
    let files = entries(dir)?.into_iter().chain(entries(&dir.join("conf.d"))?).map(|it| it.path());
    let mut own =
        files.filter(|it| it.extension().is_some_and(|it| it == "conf") && !it.is_symlink());
    own.try_for_each(|file| edit(&file, |text| translated(text, from, to)))
}

/// A copy needs the node's own locations of tablespaces and of the WAL.
pub fn stage_empty(journal: &Journal) -> Result<()> {
    let (data, staged) = (&journal.sides().0.data, journal.staged());
    remove_tree(&staged)?;
    if !journal.goes_back() {
        // An attempt to link the tables may have failed.
        let mut former = layout::tablespaces(data, journal.new.major)?.into_iter();
        former.try_for_each(|dir| remove_tree(&dir))?;
    }
    create_dir(&staged.join("pg_tblspc"))?;
    let tablespaces = entries(&data.join("pg_tblspc"))?.into_iter();
    let links = tablespaces.map(|it| Path::new("pg_tblspc").join(it.file_name()));
    for name in links.chain(["pg_wal".into()]).filter(|name| data.join(name).is_symlink()) {
        let (target, link) = (link_target(&data.join(&name)), staged.join(&name));
        symlink(chosen_by_user(&target), &link).map_err(Error::file("create", &link))?;
    }
    Ok(())
}

pub fn complete(daemon: &Daemon, journal: &Journal) -> Result<()> {
    let (data, staged) = (&journal.sides().0.data, journal.staged());
    copy_own(data, &staged)?;
    // These are about the WAL of the other version.
    [STANDBY_MARK, PROGRESS_FILE].iter().try_for_each(|name| remove(&staged.join(name)))?;
    translate_files(journal, &staged).and_then(|()| stage_configuration(journal))?;
    let tablespaces = entries(&staged.join("pg_tblspc"))?.into_iter().map(|it| it.path());
    let others =
        [staged.join("pg_wal"), directory(&daemon.settings), journal.sides().1.main_file()];
    let mut all = tablespaces.chain(others).chain([staged.clone()]).filter(|it| it.exists());
    // One call for each file takes minutes.
    all.try_for_each(|path| {
        File::open(&path).and_then(|it| Ok(syncfs(&it)?)).map_err(Error::file("sync", &path))
    })
}

/// Completes an exchange that the journal has begun. Returns whether `ramd.conf` has changed.
pub fn resume(settings: &Settings) -> Result<bool> {
    let Some(mut journal) = Journal::load(settings)? else { return Ok(false) };
    let stage = match journal.stage {
        Stage::Switching => Stage::Switched,
        Stage::SwitchingBack => Stage::SwitchedBack,
        _ => return Ok(false),
    };
    exchange(&journal)?;
    let (from, to) = journal.sides();
    let (from, to) = (from.clone(), to.clone());
    let mut files = journal.foreign_files.clone();
    files.extend(to.config_file.clone().filter(|_| configuration(&journal).is_none()));
    files.iter().try_for_each(|file| edit(file, |text| translated(text, &from, &to)))?;
    // Whichever ramd.conf the next ramd reads, it finds the journal.
    if !to.state.exists() {
        symlink(&from.state, &to.state).map_err(Error::file("create", &to.state))?;
    }
    edit(&settings.path, |text| layout::ramd_conf(text, &from, &to))?;
    journal.store(settings, stage)?;
    if from.state != to.state && to.state.is_symlink() {
        remove(&to.state).and_then(|()| rename(&from.state, &to.state))?;
    }
    if journal.stage == Stage::SwitchedBack && from.config_directory() != to.config_directory() {
        from.config_directory().map_or(Ok(()), remove_with_parent)?;
    }
    log::info!("the server has PostgreSQL {} in \"{}\" now", to.major, to.data.display());
    Ok(true)
}

fn exchange(journal: &Journal) -> Result<()> {
    let ((from, to), staged) = (journal.sides(), journal.staged());
    let (place, next) = (Place::of(&from.data), link_target(&to.data));
    if staged.exists() {
        let aside: PathBuf = match journal.goes_back() {
            // It has the commits that the user has given up, so it is kept as after a copy.
            true => beside(&from.data, &format!("old-{}", journal.record.id / 1_000_000)),
            false => journal.aside(),
        };
        if journal.goes_back() && !place.is_incomplete() {
            set_aside(&from.data, &aside)?;
        } else if staged.join(CONTROL).exists() && from.data.join(CONTROL).exists() {
            // A start of the old server would damage the tables of the new one.
            rename(&from.data.join(CONTROL), &from.data.join(OLD_CONTROL))?;
        }
        place.move_out(&aside)?;
        let parent = next.parent().unwrap_or(&next);
        fs::create_dir_all(parent).map_err(Error::file("create", parent))?;
    }
    Place { data: next, ..place }.move_in(&staged)
}

/// Removes the data directory of the old version with its tablespaces and its WAL, and its
/// configuration if that is elsewhere.
pub fn remove_old(journal: &Journal) -> Result<()> {
    let (Journal { old, new, .. }, aside) = (journal, journal.aside());
    layout::tablespaces(&aside, old.major)?.iter().try_for_each(|dir| remove_tree(dir))?;
    remove_data_directory(&aside, &new.data)?;
    if old.data != new.data {
        let _ = aside.parent().map(fs::remove_dir); // fails if it is not empty
    }
    let config = old.config_directory().filter(|_| old.config_file != new.config_file);
    config.map_or(Ok(()), remove_with_parent)
}
