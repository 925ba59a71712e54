//! Whether ramd would start with these settings. Its start, `ramd --validate` and `pgraftctl
//! doctor` share the checks.

use pgraft::config::Config;
use pgraft::tls::ServerFiles;

use crate::act::standby::check_conninfo;
use crate::base::error::{Error, Result};
use crate::base::files::check_writable;
use crate::base::lock;
use crate::base::secrets::read_tokens;
use crate::base::settings::Settings;
use crate::observe::page::PageReader;
use crate::observe::server::{Server, major_of};

/// Checks the files and programs that the settings name. Returns the content of `pgraft.conf`.
pub fn check(settings: &Settings) -> Result<Config> {
    let pgraft = Config::load(&settings.pgraft_config)?;
    check_agreement(settings, &pgraft)?;
    if let Err(error) = PageReader::new(settings, &pgraft).read()
        && error.is_of_other_server()
    {
        return Err(Error::PageOfOtherServer(error.to_string()));
    }
    if settings.http().is_some() {
        settings.http_token.as_deref().map(read_tokens).transpose()?;
        settings.http_tls().as_ref().map(ServerFiles::load).transpose()?;
    }
    if settings.bin.is_some() {
        check_programs(&Server::with_settings(settings, None))?;
    }
    Ok(pgraft)
}

/// Checks that ramd could write its log and its state. The caller must run as ramd's user.
pub fn check_own_files(settings: &Settings) -> Result<()> {
    let state = [settings.state.clone(), settings.state.join(lock::NAME)];
    let mut paths = state.iter().filter(|it| it.exists()).chain(&settings.log_file);
    paths.try_for_each(|path| check_writable(path).map_err(Error::file("write", path)))
}

/// Checks that the settings in `ramd.conf` and `pgraft.conf` agree with each other.
pub fn check_agreement(settings: &Settings, pgraft: &Config) -> Result<()> {
    let key = settings.shmem_key.unwrap_or(pgraft.shmem_key);
    if key == 0 {
        return Err(Error::NoSharedMemoryKey(settings.pgraft_config.clone()));
    }
    if pgraft.shmem_key != key {
        return Err(Error::SharedMemoryKeys {
            ramd: (settings.path.clone(), key),
            pgraft: (settings.pgraft_config.clone(), pgraft.shmem_key),
        });
    }
    check_conninfo(settings, pgraft)
}

/// Checks that PostgreSQL's programs have the version of the data directory.
pub fn check_programs(server: &Server) -> Result<()> {
    let program = server.program("postgres");
    let (major, version) = major_of(&program)?;
    match server.data_version().filter(|data_version| *data_version != major) {
        Some(data_version) => Err(Error::ProgramVersion { program, version, data_version }),
        None => Ok(()),
    }
}
