//! Makes a complete copy beside the data directory (docs/operations/copies.md).

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft::cluster::Address;
use pgraft::repair::{CopyMethod, Primary, check_backup};

use super::new_directory::{self, OwnSettings};
use super::old_server;
use super::own_files::copy_own;
use super::progress::{watch_copy, watch_restore};
use super::standby::{self, RESTORE_COMMAND};
use super::swap::copy_dir;
use super::tablespaces::{Layout, mapping};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{create_dir, remove_tree, rename, replace};
use crate::base::program::{Program, last_part};
use crate::base::settings::Settings;
use crate::observe::checkpoint::with_label;
use crate::observe::server::Server;
use crate::observe::{configuration, control_data, primary, unlogged_changes};

/// Tells the copies for standbys from the backups of users.
pub const LABEL: &str = "copy for a standby of pgraft";

/// One call for each file system. A call for each file takes a second for 10,000 tables.
pub const SYNC_METHOD: &str = "--sync-method=syncfs";

pub struct Copier<'a> {
    pub daemon: &'a Daemon,
    pub server: &'a Server,
    pub primary: &'a Primary,
    /// The directory that has the node's own files now.
    pub own: PathBuf,
}

impl Copier<'_> {
    /// Makes a copy that is configured as a standby. `standby` is its source, unless that is the
    /// primary.
    pub fn make(&self, method: &CopyMethod, standby: Option<u32>) -> Result<()> {
        let source = standby.map_or(Ok(self.primary.clone()), |id| self.member(id))?;
        let layout = Layout::choose(self.daemon, &source, copy_dir(&self.daemon.settings))?;
        self.fill(method, &source, &layout)?;
        self.configure(method, &layout.data)
    }

    fn fill(&self, method: &CopyMethod, source: &Primary, to: &Layout) -> Result<()> {
        let (settings, data) = (&self.daemon.settings, to.data.display());
        let program = match method {
            CopyMethod::Basebackup => {
                let wal = to.wal.iter().map(|wal| format!("--waldir={}", wal.display()));
                self.basebackup(source, to, wal)?;
                return self.keep_permissions(to);
            }
            CopyMethod::Incremental => return self.incremental(source, to),
            CopyMethod::PgBackRest => Program::shell(&settings.pgbackrest)
                .args(["--delta", "--type=standby", &format!("--pg1-path={data}")])
                .args(
                    to.tablespaces
                        .iter()
                        .map(|t| format!("--tablespace-map={}={}", t.oid, t.directory.display())),
                ),
            CopyMethod::Barman => Program::shell(&settings.barman)
                .arg(&to.data)
                .args(settings.copy_max_rate.map(|rate| format!("--bwlimit={rate}")))
                .args(
                    to.tablespaces
                        .iter()
                        .map(|t| format!("--tablespace={}:{}", t.name, t.directory.display())),
                ),
            // The first arguments are those of Patroni.
            CopyMethod::Program(path) => self
                .client(path, "--connstring", source)?
                .arg(format!("--scope={}", self.daemon.pgraft.cluster_id))
                .args(["--role=replica", &format!("--datadir={data}")])
                .args(to.mappings()),
        };
        self.restore(program, to)
    }

    fn client(&self, program: &Path, option: &str, source: &Primary) -> Result<Program> {
        let connection = standby::copy_source(self.daemon, &self.own, &source.address)?;
        Ok(Program::client(program, self.daemon.settings.passfile.as_deref())
            .arg(format!("{option}={}", connection.conninfo))
            .password(connection.password.as_deref())
            .needs(primary::answers(self.daemon, &source.address)))
    }

    fn guarded(&self, program: Program) -> Program {
        program.guarded_by(old_server::guard(self.daemon, self.primary))
    }

    fn basebackup(
        &self,
        source: &Primary,
        to: &Layout,
        more: impl IntoIterator<Item = String>,
    ) -> Result<()> {
        let _progress = watch_copy(self.daemon, &source.address);
        let rate = self.daemon.settings.copy_max_rate.map(|rate| format!("--max-rate={rate}"));
        let program = self
            .client(&self.server.program("pg_basebackup"), "--dbname", source)?
            .args([
                "-X",
                "stream",
                "-c",
                "fast",
                "--no-password",
                SYNC_METHOD,
                "--label",
                LABEL,
                "-D",
            ])
            .arg(&to.data)
            .args(to.mappings().chain(rate).chain(self.compression(source)).chain(more));
        let ended = self.guarded(program).run_with(self.daemon, Duration::MAX, last_part)?;
        let lacks_table = names_table(&ended.stderr);
        ended.output()?;
        match lacks_table {
            true => Err(Error::UnusableCopy("it lacks a database or table that is a link")),
            false => Ok(()),
        }
    }

    /// With one core, LZ4 keeps a network of 1 Gbit/s busy, which zstd does not. On loopback, no
    /// compression pays.
    fn compression(&self, source: &Primary) -> Option<String> {
        const PAYS: &str = "SELECT 'lz4' = ANY(enumvals) \
                            AND inet_client_addr() <> inet_server_addr() \
                            FROM pg_settings WHERE name = 'wal_compression'";
        let pays = primary::value(self.daemon, source, PAYS).is_ok_and(|it| it == "t");
        pays.then(|| "--compress=server-lz4".to_owned())
    }

    /// Combines a backup of this node's own server with the blocks that have changed since.
    fn incremental(&self, source: &Primary, to: &Layout) -> Result<()> {
        if primary::value(self.daemon, source, "SHOW summarize_wal")? != "on" {
            return Err(Error::UnusableCopy("summarize_wal is off"));
        }
        primary::check_checksums(self.daemon, self.server, source)?;
        let own = self.member(self.daemon.pgraft.node_id.get())?;
        let (base, changes) = (
            to.temporary(self.daemon, &own, "base")?,
            to.temporary(self.daemon, source, "changes")?,
        );
        // Without WAL, pg_basebackup would wait for a segment that a standby never archives.
        self.basebackup(
            &own,
            &base,
            ["--wal-method=fetch", "--no-sync", "--max-rate=1024M"].map(str::to_owned),
        )?;
        self.basebackup(
            source,
            &changes,
            [format!("--incremental={}/backup_manifest", base.data.display())],
        )?;
        let control = with_label(control_data::read_in(self.server, &base.data)?, &base.data)?;
        unlogged_changes::check_incremental(self.daemon, source, control.redo_lsn)?;
        let moves = changes
            .tablespaces
            .iter()
            .zip(&to.tablespaces)
            .map(|(old, new)| mapping(&old.directory, &new.directory));
        let combine = Program::new(&self.server.program("pg_combinebackup"))
            .args(moves)
            .arg("-o")
            .args([&to.data, &base.data, &changes.data]);
        self.restore(combine, to)?;
        base.directories().chain(changes.directories()).try_for_each(|dir| remove_tree(dir))
    }

    /// Runs a program that restores a backup, checks the result, and gives it the node's layout.
    fn restore(&self, program: Program, to: &Layout) -> Result<()> {
        let _progress =
            watch_restore(self.daemon, &self.primary.address, to.directories().cloned().collect());
        self.guarded(program).run(self.daemon)?;
        let control = with_label(control_data::read_in(self.server, &to.data)?, &to.data)?;
        let timeline = primary::timeline(self.daemon, self.primary)?;
        check_backup(&control, self.primary, &timeline).map_err(Error::UnusableCopy)?;
        if !to.has_tablespaces()? {
            return Err(Error::UnusableCopy("it has other tablespaces than the primary"));
        }
        let link = to.data.join("pg_wal");
        if link.is_symlink() {
            return Err(Error::UnusableCopy("its pg_wal is a link"));
        }
        if let Some(wal) = &to.wal {
            remove_tree(wal)?;
            wal.parent().into_iter().try_for_each(create_dir)?;
            Program::new(Path::new("mv")).args([&link, wal]).run(self.daemon)?;
            symlink(wal, &link).map_err(Error::file("create", &link))?;
        }
        self.keep_permissions(to)?;
        sync(self.daemon, self.server, &to.data)
    }

    /// Gives the group the access that it has to the present data directory.
    fn keep_permissions(&self, to: &Layout) -> Result<()> {
        let mode = |dir: &Path| fs::metadata(dir).map_or(0, |found| found.mode() & 0o077);
        let model = if self.server.has_data() { &self.daemon.settings.data } else { &to.data };
        let (wanted, change) = if mode(model) == 0o050 { (0o050, "g=rX,o=") } else { (0, "go=") };
        if mode(&to.data) != wanted {
            Program::new(Path::new("chmod"))
                .args(["-R", change])
                .args(to.directories())
                .run(self.daemon)?;
        }
        Ok(())
    }

    fn configure(&self, method: &CopyMethod, copy: &Path) -> Result<()> {
        let settings = &self.daemon.settings;
        // The program's command may name the directory, which is about to be renamed.
        let of_program = standby::altered(copy, RESTORE_COMMAND)?
            .filter(|_| !matches!(method, CopyMethod::Basebackup | CopyMethod::Incremental));
        let of_program = of_program.map(|command| {
            command.replace(&*copy.to_string_lossy(), &settings.data.to_string_lossy())
        });
        // Barman has turned archiving off in these files.
        for file in ["postgresql.conf", "postgresql.auto.conf"].map(|name| copy.join(name)) {
            let original = file.with_added_extension("origin");
            if *method == CopyMethod::Barman && original.exists() {
                rename(&original, &file)?;
            }
        }
        let mut own = new_directory::own_settings(&settings.data)?;
        let (mut more, is_new) = (Vec::new(), self.daemon.state.get().joining.is_some());
        if !is_new {
            copy_own(&self.own, copy)?;
        }
        if is_new && settings.config_file.is_none() {
            self.fetch_linked_files(copy)?;
        }
        let is_lost = |name| matches!(self.own.join(name).try_exists(), Ok(false));
        let has_lost_files = is_lost("postgresql.conf") && is_lost("postgresql.auto.conf");
        // A new member has no files of its own, and neither has one that has lost its disk.
        if is_new || (has_lost_files && copy.join("postgresql.conf").exists()) {
            more.push(("pgraft.config_file", settings.pgraft_config.display().to_string()));
            let of_copy = Settings { data: copy.to_owned(), ..Settings::clone(settings) };
            let copied = |name: &str| configuration::value(&of_copy, self.server, name).ok();
            if !is_new {
                own.extend(self.own_address(copied("listen_addresses")));
            }
            let differing = own.iter().filter(|(name, value)| copied(name).as_ref() != Some(value));
            more.extend(differing.map(|(name, value)| (name.as_str(), value.clone())));
        }
        if !standby::enable_restore(self.daemon, copy)? || is_new {
            more.extend(of_program.map(|command| (RESTORE_COMMAND, command)));
        }
        standby::configure(self.daemon, copy, self.primary, &more)
    }

    /// Adds the configuration files that `pg_basebackup` has skipped, because they are links.
    fn fetch_linked_files(&self, copy: &Path) -> Result<()> {
        for name in ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"] {
            if !copy.join(name).exists()
                && let Some(bytes) = primary::file(self.daemon, self.primary, name)?
            {
                replace(&copy.join(name), bytes)?;
            }
        }
        Ok(())
    }

    /// The settings by which a copy that listens on `hosts` gets this member's known address.
    fn own_address(&self, hosts: Option<String>) -> OwnSettings {
        let Ok(own) = self.member(self.daemon.pgraft.node_id.get()) else { return [].into() };
        let hosts = hosts.map(|hosts| {
            let hosts = hosts.split(',').map(|host| match host.trim() {
                host if host == self.primary.address.host() => own.address.host(),
                _ => host,
            });
            ("listen_addresses".to_owned(), Vec::from_iter(hosts).join(","))
        });
        hosts.into_iter().chain([("port".to_owned(), own.address.port().to_string())]).collect()
    }

    /// The server of a member as the source of a copy.
    fn member(&self, id: u32) -> Result<Primary> {
        let member = self.daemon.state.get().members.into_iter().find(|member| member.id == id);
        let address = member.and_then(|member| Address::parse(&member.pg_address).ok());
        let address = address.ok_or(Error::UnusableCopy("the address of its source is unknown"))?;
        Ok(Primary { id, address, ..self.primary.clone() })
    }
}

/// Writes all files of a data directory to disk.
pub fn sync(daemon: &Daemon, server: &Server, data: &Path) -> Result<()> {
    Program::new(&server.program("initdb"))
        .args(["--sync-only", SYNC_METHOD])
        .arg(data)
        .run(daemon)
        .map(drop)
}

/// Whether `pg_basebackup` warns, in any language, that it has skipped a database or a table.
fn names_table(warnings: &str) -> bool {
    let has_oid = |rest: &str| rest.starts_with(|c: char| c.is_ascii_digit());
    let mut in_tablespaces = warnings.split("/PG_").skip(1).filter_map(|it| it.split_once('/'));
    warnings.split("./base/").skip(1).any(has_oid) || in_tablespaces.any(|(_, rest)| has_oid(rest))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_skipped_databases_and_tables_spoil_a_copy() {
        for (path, spoils) in [
            ("./base/5/16400", true),
            ("/disk/PG_18_202506291/5", true),
            ("/disk/PG_18_202506291/pgsql_tmp", false),
            ("./server.key", false),
        ] {
            let warning = format!("WARNING:  skipping special file \"{path}\"");
            assert_eq!(super::names_table(&warning), spoils, "{path}");
        }
    }
}
