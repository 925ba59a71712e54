//! The new catalogs, as one encrypted file for the standbys. It has all that `pg_upgrade` has
//! written, and the names of the relations that it has only linked. A standby links its own files
//! for these, with all their segments and forks.
//!
//! Whoever has the token can fetch the file, but only members know the key, which is in the record.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use pgraft::cluster::Address;
use pgraft::repair::upgrade::{Part, Upgrade};
use pgraft::repair::{Cause, Fault};
use pgraft::text::from_hex;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, Nonce, UnboundKey};

use super::journal::{Journal, bundle_file as file};
use super::{layout, refusal};
use crate::base::api_client::{Access, ApiClient};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{create_dir, remove_tree, replace};
use crate::base::secrets::read_tokens;
use crate::base::settings::Settings;

pub const PATH: &str = "/api/v1/upgrade/bundle";
/// So much is encrypted at once.
const BLOCK_BYTES: usize = 256 << 10;
/// So much is in one answer.
const PART_BYTES: usize = 4 << 20;
const TIMEOUT: Duration = Duration::from_secs(20);
/// What belongs to the primary alone. Directories are left empty.
const OWN: [&str; 6] =
    ["postgresql.auto.conf", "postmaster.opts", "pg_replslot", "pg_stat", "archive_status", "log"];

/// Each entry is a line with its kind, a length and a path. The bytes of a file follow.
const DIRECTORY: &str = "d";
const FILE: &str = "f";
/// So many zeros, which the last file has at its end.
const ZEROS: &str = "z";
const RELATION: &str = "r";
const END: &str = "e";

/// The part of the complete file that begins at `offset`, for another node.
pub fn part(settings: &Settings, id: u64, offset: u64) -> io::Result<Vec<u8>> {
    let (mut file, mut bytes) = (File::open(file(settings, id))?, Vec::with_capacity(PART_BYTES));
    file.seek(SeekFrom::Start(offset))?;
    file.take(PART_BYTES as u64).read_to_end(&mut bytes).map(|_| bytes)
}

/// Encrypts or decrypts a stream in blocks, each of which has its number as the nonce.
struct Blocks {
    file: File,
    key: LessSafeKey,
    number: u64,
    block: io::Cursor<Vec<u8>>,
}

impl Blocks {
    fn new(file: File, record: &Upgrade) -> io::Result<Blocks> {
        let key = record.outlook.as_ref().and_then(|it| from_hex(&it.key)).unwrap_or_default();
        let key = UnboundKey::new(&CHACHA20_POLY1305, &key).map_err(damaged)?;
        Ok(Blocks { file, key: LessSafeKey::new(key), number: 0, block: io::Cursor::default() })
    }

    fn nonce(&mut self) -> Nonce {
        let mut nonce = [0; 12];
        nonce[..8].copy_from_slice(&self.number.to_be_bytes());
        self.number += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

fn damaged(_: impl Sized) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the new catalogs are damaged")
}

impl Write for Blocks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.block.get_ref().len() == BLOCK_BYTES {
            self.flush()?;
        }
        self.block.write(&bytes[..bytes.len().min(BLOCK_BYTES - self.block.get_ref().len())])
    }

    /// Only the last block may be shorter.
    fn flush(&mut self) -> io::Result<()> {
        let (nonce, mut block) = (self.nonce(), std::mem::take(&mut self.block).into_inner());
        self.key.seal_in_place_append_tag(nonce, Aad::empty(), &mut block).map_err(damaged)?;
        self.file.write_all(&block)
    }
}

impl Read for Blocks {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.block.position() == self.block.get_ref().len() as u64 {
            let (nonce, mut block) = (self.nonce(), Vec::with_capacity(BLOCK_BYTES + MAX_TAG_LEN));
            (&self.file).take((BLOCK_BYTES + MAX_TAG_LEN) as u64).read_to_end(&mut block)?;
            let len =
                self.key.open_in_place(nonce, Aad::empty(), &mut block).map_err(damaged)?.len();
            block.truncate(len);
            self.block = io::Cursor::new(block);
        }
        self.block.read(buffer)
    }
}

/// The files of a database by their relation: `16384` for `16384.1` and `16384_vm`.
fn by_relation(dir: &Path) -> io::Result<BTreeMap<String, Vec<String>>> {
    let mut relations = BTreeMap::<_, Vec<_>>::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().into_string().map_err(damaged)?;
        let digits = name.find(|it: char| !it.is_ascii_digit()).unwrap_or(name.len());
        let relation = if digits == 0 { &name } else { &name[..digits] };
        relations.entry(relation.to_owned()).or_default().push(name);
    }
    Ok(relations)
}

/// Writes the file on the primary, and returns its size. The old server has `stopped` at that time.
pub fn write(daemon: &Daemon, journal: &Journal, stopped: SystemTime) -> Result<u64> {
    let path = file(&daemon.settings, journal.record.id);
    let write = || {
        let blocks = Blocks::new(File::create(&path)?, &journal.record)?;
        let (root, version) = (journal.staged(), format!("PG_{}_", journal.new.major));
        let mut packer = Packer { out: BufWriter::new(blocks), root, version, stopped };
        packer.directory(Path::new(""))?;
        writeln!(packer.out, "{END} 0 ")?;
        packer.out.flush().and_then(|()| Ok(path.metadata()?.len()))
    };
    write().map_err(Error::file("write", &path))
}

struct Packer {
    out: BufWriter<Blocks>,
    root: PathBuf,
    /// The beginning of the name of its directories in tablespaces.
    version: String,
    stopped: SystemTime,
}

impl Packer {
    fn directory(&mut self, dir: &Path) -> io::Result<()> {
        let is_tablespace = dir.parent().is_some_and(|it| it.ends_with("pg_tblspc"));
        for (relation, names) in by_relation(&self.root.join(dir))? {
            let with_meta = |name: String| Ok((self.root.join(dir).join(&name).metadata()?, name));
            let mut files = names.into_iter().map(with_meta).collect::<io::Result<Vec<_>>>()?;
            let linked =
                Vec::from_iter(files.iter().filter(|(it, _)| it.is_file() && it.nlink() > 1));
            // The old server has run again, and no standby has the WAL of what it has changed.
            let is_changed =
                linked.iter().any(|(it, _)| it.modified().is_ok_and(|it| it > self.stopped));
            if files.iter().any(|(_, name)| name.ends_with("_init")) {
                files.retain(|(_, name)| name.ends_with("_init"));
            } else if !linked.is_empty() && !is_changed {
                writeln!(self.out, "{RELATION} 0 {}", dir.join(relation).display())?;
                continue;
            }
            for (meta, name) in files {
                let (path, is_own) = (dir.join(&name), OWN.contains(&&*name));
                if meta.is_file() && !is_own && !is_tablespace {
                    self.file(&path, meta.len())?;
                } else if meta.is_dir() && (!is_tablespace || name.starts_with(&self.version)) {
                    writeln!(self.out, "{DIRECTORY} 0 {}", path.display())?;
                    if !is_own {
                        self.directory(&path)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Most of a WAL segment is zeros.
    fn file(&mut self, path: &Path, len: u64) -> io::Result<()> {
        const CHUNK: usize = 64 << 10;
        let (file, mut used) = (File::open(self.root.join(path))?, len);
        if path.starts_with("pg_wal") {
            let (mut chunk, zeros) = (vec![0; CHUNK], vec![0; CHUNK]);
            while used > CHUNK as u64 {
                file.read_exact_at(&mut chunk, used - CHUNK as u64)?;
                if chunk != zeros {
                    break;
                }
                used -= CHUNK as u64;
            }
        }
        writeln!(self.out, "{FILE} {used} {}", path.display())?;
        if io::copy(&mut file.take(used), &mut self.out)? != used {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if used < len { writeln!(self.out, "{ZEROS} {len} {}", path.display()) } else { Ok(()) }
    }
}

/// Fetches the file, unless this node has it.
fn fetch(daemon: &Daemon, record: &Upgrade) -> Result<()> {
    let (path, settings) = (file(&daemon.settings, record.id), &daemon.settings);
    let len = record.converted.map_or(0, |it| it.bundle_bytes);
    if path.metadata().is_ok_and(|it| it.len() == len) {
        return Ok(());
    }
    let client = ApiClient::of_node(settings, TIMEOUT).map_err(|error| refusal(error, ""))?;
    let tokens = settings.http_token.as_deref().map_or(Ok(Vec::new()), read_tokens)?;
    let partial = path.with_extension("part");
    let from = |url: &String| -> std::result::Result<(), Box<dyn std::error::Error>> {
        let mut out = File::create(&partial)?;
        while let offset = out.stream_position()?
            && offset < len
        {
            let query = format!("{PATH}?id={}&offset={offset}", record.id);
            let mut answer = client.send(url, &query, None, Access::Token, &tokens)?;
            if !answer.status().is_success()
                || io::copy(&mut answer.body_mut().as_reader(), &mut out)? == 0
            {
                return Err(format!("status {}", answer.status()).into());
            }
        }
        Ok(fs::rename(&partial, &path)?)
    };
    let members = daemon.state.get().members;
    let address = |id| {
        members.iter().find(|it| it.id == id).and_then(|it| Address::parse(&it.pg_address).ok())
    };
    // A machine that is lost takes seconds to fail.
    let first = record.node_with(Part::Primary).and_then(address);
    let all = Vec::from_iter(record.members.keys().filter_map(|id| address(*id)));
    let mut urls = settings.cluster_urls(all.iter().map(Address::host));
    urls.sort_by_key(|url| !first.as_ref().is_some_and(|it| url.contains(it.host())));
    let has_it =
        |url: &String| from(url).inspect_err(|error| log::debug!("{url}: {error}")).is_ok();
    match urls.iter().any(has_it) {
        true => Ok(()),
        false => Err(Error::Refused(Fault::of(Cause::Busy, "no node provides the new catalogs"))),
    }
}

/// Makes the new data directory of a standby.
pub fn assemble(daemon: &Daemon, journal: &Journal) -> Result<()> {
    fetch(daemon, &journal.record)?;
    let (old, staged) = (&journal.old, journal.staged());
    let mut former = layout::tablespaces(&old.data, journal.new.major)?;
    former.extend(journal.wal.iter().chain([&staged]).cloned());
    former.iter().try_for_each(|dir| remove_tree(dir))?;
    journal.wal.iter().try_for_each(|wal| create_dir(wal))?;
    let mut versions = BTreeMap::new();
    for dir in layout::tablespaces(&old.data, old.major)? {
        let oid = dir.parent().and_then(Path::file_name).map(OsString::from);
        versions.extend(oid.map(|oid| (oid, dir.clone())));
    }
    let mode = old.data.metadata().map_err(Error::file("access", &old.data))?.mode() & 0o750;
    let mut unpacker = Unpacker { journal, root: staged.clone(), mode, versions, listed: None };
    unpacker.run(&file(&daemon.settings, journal.record.id)).map_err(|error| {
        match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::InvalidData => Error::Refused(Fault::of(
                Cause::Lasting,
                format!("could not link the tables: {error}"),
            )),
            _ => Error::file("write", &staged)(error),
        }
    })?;
    replace(&staged.join("standby.signal"), "")
}

struct Unpacker<'a> {
    journal: &'a Journal,
    root: PathBuf,
    /// That of directories.
    mode: u32,
    /// The directory of the old version in each tablespace.
    versions: BTreeMap<OsString, PathBuf>,
    /// The last directory of the old version, with its files.
    listed: Option<(PathBuf, BTreeMap<String, Vec<String>>)>,
}

impl Unpacker<'_> {
    fn run(&mut self, bundle: &Path) -> io::Result<()> {
        let blocks = Blocks::new(File::open(bundle)?, &self.journal.record)?;
        let mut input = BufReader::with_capacity(BLOCK_BYTES, blocks);
        self.directory(Path::new(""))?;
        loop {
            let mut line = String::new();
            input.read_line(&mut line)?;
            let [kind, len, path] = Vec::from_iter(line.trim_end_matches('\n').splitn(3, ' '))[..]
            else {
                return Err(damaged(()));
            };
            let (len, path) = (len.parse().map_err(damaged)?, Path::new(path));
            let mut options = OpenOptions::new();
            options.write(true).mode(self.mode & 0o640);
            match kind {
                DIRECTORY => self.directory(path)?,
                FILE => {
                    let mut file = options.create_new(true).open(self.root.join(path))?;
                    io::copy(&mut (&mut input).take(len), &mut file)?;
                }
                ZEROS => options.open(self.root.join(path))?.set_len(len)?,
                RELATION => self.link(path)?,
                _ => return Ok(()),
            }
        }
    }

    /// The node keeps its own locations of tablespaces and of the WAL.
    fn directory(&self, path: &Path) -> io::Result<()> {
        let target = match self.journal.old.data.join(path).read_link() {
            _ if path == Path::new("pg_wal") => self.journal.wal.clone(),
            link => link.ok().filter(|_| path.parent().is_some_and(|it| it.ends_with("pg_tblspc"))),
        };
        match target {
            Some(target) => symlink(target, self.root.join(path)),
            None => DirBuilder::new().mode(self.mode).create(self.root.join(path)),
        }
    }

    fn link(&mut self, relation: &Path) -> io::Result<()> {
        let dir = relation.parent().unwrap_or(relation);
        let old = match Vec::from_iter(dir.iter())[..] {
            [_, oid, _, database] => self.versions.get(oid).map(|it| it.join(database)),
            _ => Some(self.journal.old.data.join(dir)),
        };
        let missing =
            || io::Error::new(io::ErrorKind::NotFound, format!("{relation:?} is missing"));
        let old = old.ok_or_else(missing)?;
        let (_, relations) = match &mut self.listed {
            Some(listed) if listed.0 == old => listed,
            listed => listed.insert((old.clone(), by_relation(&old)?)),
        };
        let name = relation.file_name().unwrap_or_default().to_string_lossy();
        let names = relations.get(&*name).filter(|all| all.iter().any(|it| *it == name));
        let new = self.root.join(dir);
        names
            .ok_or_else(missing)?
            .iter()
            .try_for_each(|it| fs::hard_link(old.join(it), new.join(it)))
    }
}
