//! Restores a backup from before the faults with the WAL archive, which must have no gap.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use crate::check::equal;
use crate::{Cluster, Failure, Node, Result, wait_for};

const BACKUP: &str = "backup";
const ROWS: &str = "SELECT count(*) || ' rows, ' || sum(hashtext(w::text)) FROM written w";
/// ramd repeats `archive_command` every few seconds, and the restore replays all rounds.
const AT_MOST: Duration = Duration::from_secs(90);

/// Makes the archive refuse or accept new files.
pub fn set_refusing(cluster: &Cluster, refuses: bool) -> Result<()> {
    let mode = Permissions::from_mode(if refuses { 0o500 } else { 0o700 });
    fs::set_permissions(cluster.folder().join("archive"), mode)
        .map_err(Failure::while_doing("change the mode of the archive"))
}

pub fn back_up(cluster: &Cluster, primary: u32) -> Result<()> {
    back_up_to(cluster.node(primary), &cluster.folder().join(BACKUP))
}

/// The tablespace gets a folder beside this one, with the suffix `-ts`.
pub fn back_up_to(node: &Node, folder: &Path) -> Result<()> {
    let arguments = ["-d", &node.conninfo_to(node), "-X", "none", "-c", "fast", "--no-sync", "-D"];
    let folder = folder.display().to_string();
    let sql = "SELECT max(pg_tablespace_location(oid)) FROM pg_tablespace";
    let location = node.session()?.value(sql)?.filter(|location| location.starts_with('/'));
    let mapping = location.map(|location| format!("-T{location}={folder}-ts"));
    let arguments = arguments.into_iter().chain([folder.as_str()]).chain(mapping.as_deref());
    node.run_program("pg_basebackup", &Vec::from_iter(arguments)).map(drop)
}

/// Fails unless the restored server has the rows of the primary, on which nobody writes any more.
pub fn check_restore(cluster: &mut Cluster, primary: u32, settings: &str) -> Result<()> {
    let mut session = cluster.node(primary).session()?;
    let rows = session.value(ROWS)?;
    session.run("SELECT pg_logical_emit_message(true, 'test', 'the last commit')")?;
    let last = session.value("SELECT pg_walfile_name(pg_switch_wal())")?.unwrap_or_default();
    wait_for("no WAL waits for the archive", AT_MOST, || {
        let mut kept = cluster.nodes().iter().flat_map(|node| {
            fs::read_dir(node.ramd_state().join("unarchived/archive_status")).into_iter().flatten()
        });
        let has_last = cluster.folder().join("archive").join(&last).exists();
        Ok((has_last && kept.next().is_none()).then_some(()))
    })?;
    let (id, backup) = (cluster.add_place()?, cluster.folder().join(BACKUP));
    let node = cluster.node_mut(id);
    node.copy_of(&backup)?;
    // A backup has no links, and no files from outside the data directory.
    node.account.write_file(&node.data().join("postgresql.conf"), "")?;
    node.account.write_file(&node.data().join("pg_hba.conf"), "host all all all trust")?;
    let target = format!("archive_mode = off\nrecovery_target_timeline = '0x{}'", &last[..8]);
    node.configure(
        false,
        &format!(
            "{settings}\nfsync = off\nhot_standby = off\nshared_preload_libraries = ''\n{target}"
        ),
    )?;
    for file in ["postgresql.auto.conf", "pg_ident.conf", "standby.conf", "recovery.signal"] {
        node.account.write_file(&node.data().join(file), "")?;
    }
    node.spawn()?;
    wait_for("the restore has ended", AT_MOST, || {
        node.session().map(|_| Some(())).map_err(|_| Failure::new(node.log_tail(15)))
    })?;
    equal(node.session()?.value(ROWS)?, rows, "the backup with the archive, and the primary")
}
