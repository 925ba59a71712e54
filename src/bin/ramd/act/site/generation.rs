//! Closes the fence of this site when the other one has been promoted later.
//!
//! This is the one change to the server that does not wait for the reconciler: until it is made,
//! both sites accept writes. It replaces a single file, and a repair keeps that file.

use std::fs;

use pgraft::cluster::StateCopy;
use pgraft::cluster::site::GENERATION_FILE;
use pgraft::repair::site::SiteView;

use crate::act::control;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files;
use crate::model::event::Occurrence;
use crate::observe::server::Server;
use crate::observe::site::{ask_other, later_generation};

/// Takes the standby site from `pgraft.state` if ramd knows of none. ramd's own state may be lost,
/// or the machine may have failed just after the sites were paired.
pub fn recall_pairing(daemon: &Daemon) -> Result<()> {
    let copy = StateCopy::load(&daemon.settings.data, &daemon.pgraft.cluster_id);
    daemon.state.update(|state| {
        if let Some(copy) =
            copy.filter(|it| state.site.other.is_empty() && !it.state.site.follows())
        {
            state.site.update(&copy.state.site, false);
        }
    })
}

/// Asks the other site, and tells pgraft if that was promoted later than this one. A file does so,
/// because it is there before the server starts.
pub fn check(daemon: &Daemon) -> Result<SiteView> {
    let (known, file) = (daemon.state.get().site, daemon.settings.data.join(GENERATION_FILE));
    let noted: Option<u64> =
        fs::read_to_string(&file).ok().and_then(|text| text.trim().parse().ok());
    if noted.is_some_and(|noted| noted <= known.generation || known.other.is_empty()) {
        let _ = fs::remove_file(&file); // another thread may have done that
    }
    let other = ask_other(daemon, &known);
    let later = match &other {
        Ok(other) => other.supersedes(
            &daemon.pgraft.cluster_id,
            known.follows || known.is_drill,
            known.generation,
        ),
        Err(Error::NoOtherSite) => None,
        Err(_) if known.follows => None,
        // An error is ignored here, because the caller gets the error of the login.
        Err(_) => later_generation(daemon, &known).unwrap_or_default(),
    };
    let server = Server::new(daemon);
    if let Some(generation) = later.filter(|generation| Some(*generation) > noted)
        && server.has_data()
    {
        files::replace(&file, format!("{generation}\n"))?;
        daemon
            .history
            .change(Occurrence::Site { text: format!("site {} was promoted", known.other) });
        let _ = control::reload(&server); // a server that is down reads the file at its start
    }
    other
}
