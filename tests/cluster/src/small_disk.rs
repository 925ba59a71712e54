//! A file system for the files of a node, which tests can fill or freeze. Needs root.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Cluster, Failure, Result};

/// A small file system, mounted until it is dropped.
#[derive(Debug)]
pub struct SmallDisk {
    mount: PathBuf,
    mounted: bool,
}

impl Cluster {
    /// Moves the folder of a stopped node to a new file system of `mb` MB.
    pub fn small_disk(&self, id: u32, mb: u32) -> Result<SmallDisk> {
        self.small_disk_at(id, &self.node(id).place.folder, mb)
    }

    /// Moves another folder of a stopped node, which may not exist yet.
    pub fn small_disk_at(&self, id: u32, mount: &Path, mb: u32) -> Result<SmallDisk> {
        self.move_to_disk(id, mount, &["-t", "tmpfs", "-o", &format!("size={mb}m"), "tmpfs"])
    }

    /// Moves the folder of a stopped node to a file system in a sparse file beside it.
    pub fn loop_disk(&self, id: u32) -> Result<SmallDisk> {
        let folder = &self.node(id).place.folder;
        let image = folder.with_extension("img");
        run("truncate", &["--size=8G"], &image)?;
        run("mkfs.ext4", &["-q"], &image)?;
        self.move_to_disk(id, folder, &["-o", "loop", &image.display().to_string()])
    }

    /// `device`: the arguments of `mount`.
    fn move_to_disk(&self, id: u32, mount: &Path, device: &[&str]) -> Result<SmallDisk> {
        let (node, mount) = (self.node(id), mount.to_owned());
        node.account.make_folder(&mount)?;
        let aside = mount.with_extension("aside");
        fs::rename(&mount, &aside).map_err(Failure::while_doing("put a node's folder aside"))?;
        node.account.make_folder(&mount)?;
        run("mount", device, &mount)?;
        let disk = SmallDisk { mount: mount.clone(), mounted: true };
        node.account.make_folder(&mount)?;
        let from = aside.join(".").display().to_string();
        run("cp", &["--archive", &from], &mount)?;
        fs::remove_dir_all(&aside).map_err(Failure::while_doing("remove a folder"))?;
        Ok(disk)
    }
}

impl SmallDisk {
    /// Changes the size of the file system.
    pub fn resize(&self, mb: u32) -> Result<()> {
        run("mount", &["-o", &format!("remount,size={mb}m")], &self.mount)
    }

    fn filler(&self) -> PathBuf {
        self.mount.join("filler")
    }

    /// Fills the file system except for `mb` MB.
    pub fn fill_but(&self, mb: u64) -> Result<()> {
        let doing = "look at a file system";
        let stat = rustix::fs::statvfs(&self.mount).map_err(Failure::while_doing(doing))?;
        let bytes = (stat.f_bavail * stat.f_frsize).saturating_sub(mb << 20);
        let size = bytes.to_string();
        run("fallocate", &["--length", &size], &self.filler())
    }

    /// Fills the file system completely, even if a server writes to it at the same time.
    pub fn fill(&self) -> Result<()> {
        self.fill_but(1)?;
        let file = fs::File::options().append(true).open(self.filler());
        let mut file = file.map_err(Failure::while_doing("fill a disk"))?;
        while file.write_all(&[0; 4096]).is_ok() {}
        Ok(())
    }

    /// Makes empty files until the file system has no inode left.
    pub fn use_up_inodes(&self) -> Result<()> {
        const INODES: u32 = 5000;
        run("mount", &["-o", &format!("remount,nr_inodes={INODES}")], &self.mount)?;
        let fails = |n| fs::write(self.filler().with_extension(format!("{n}")), "").is_err();
        crate::check::expect((0..INODES).any(fails), || "inodes are left".into())
    }

    /// Frees the space again.
    pub fn empty(&self) -> Result<()> {
        fs::remove_file(self.filler()).map_err(Failure::while_doing("remove what fills a disk"))
    }

    /// Unmounts the file system, which no process may use.
    pub fn remove(mut self) -> Result<()> {
        self.mounted = false;
        run("umount", &[], &self.mount)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if self.mounted {
            // After a failure servers may still use the file system: it disappears when they end.
            let _ = run("umount", &["--lazy"], &self.mount);
        }
    }
}

/// Whether `loop_disk` works on this machine.
pub fn has_loop_devices() -> bool {
    Path::new("/dev/loop-control").exists()
}

/// Lets all writes to a folder of `loop_disk` wait for some seconds. Does nothing for another
/// folder, which is on a file system of the machine.
pub fn freeze(mount: &Path, seconds: u64) -> Result<()> {
    let device = |path: &Path| fs::metadata(path).map(|meta| meta.dev()).ok();
    let image = device(&mount.with_extension("img"));
    if image.is_none() || image == device(mount) {
        return Ok(());
    }
    // In a process group of its own, the shell thaws it also if the test is interrupted.
    let script = format!("fsfreeze --freeze \"$0\"; sleep {seconds}; fsfreeze --unfreeze \"$0\"");
    let status = Command::new("sh").args(["-ec", &script]).arg(mount).process_group(0).status();
    let status = status.map_err(Failure::while_doing("run fsfreeze"))?;
    crate::check::expect(status.success(), || format!("fsfreeze: {status}"))
}

fn run(program: &str, arguments: &[&str], last: &Path) -> Result<()> {
    let output = Command::new(program).args(arguments).arg(last).output();
    let output = output.map_err(Failure::while_doing(format!("run {program}")))?;
    match output.status.success() {
        true => Ok(()),
        false => {
            let said = String::from_utf8_lossy(&output.stderr).into_owned();
            Err(Failure::new(format!("{program} failed: {said}")))
        }
    }
}
