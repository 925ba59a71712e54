//! ramd, the daemon beside a PostgreSQL server with pgraft (docs/ramd.md). The Raft log decides
//! which node is the primary. ramd does on its own server what the server cannot do itself: it
//! starts the server and makes it a standby of the primary. `pgraftctl` and `pgraft-witness` are
//! the same program under other names.
//!
//! | folder | contents |
//! |---|---|
//! | `observe/` | finds out the state of the server, and publishes snapshots |
//! | `act/` | changes the server |
//! | `api/` | the HTTP API and the web page (`ui/`) |
//! | `cli/` | the command line |
//!
//! Each folder uses only those above it, and `cli/` only `observe/` and the types of `api/`. All
//! use the files beside this one, except `start.rs`, `validate.rs` and `witness.rs`.
//!
//! | thread | does |
//! |---|---|
//! | main | handles signals |
//! | `ramd probe` | queries the server regularly |
//! | `ramd monitor` | reads the status page, processes and disk, and publishes snapshots |
//! | `ramd reconciler` | the only one that changes the server |
//! | `ramd stand-in` | starts and stops the threads of consensus while the server is down |
//! | `ramd site` | watches the other site |
//! | `ramd query` | one query to a server that may never respond |
//! | `ramd reader` | reads the output of a program |
//! | `ramd progress` | finds out how much is copied |
//! | `ramd operation` | a change that a client of the API does not wait for |
//! | `pgraft http` | one accepts connections, the others serve one connection each |

// For the long objects in `json!`.
#![recursion_limit = "256"]

mod act;
mod api;
mod base;
mod cli;
mod model;
mod observe;
mod report;
mod start;
mod validate;
mod witness;

use std::path::Path;
use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    let name = std::env::args_os().next().unwrap_or_default();
    match Path::new(&name).file_name().and_then(|name| name.to_str()) {
        Some("pgraftctl") => return cli::Ctl::parse().run(),
        Some("pgraft-witness") => return witness::main(&cli::options::Witness::parse()),
        _ => {}
    }
    let options = cli::options::Options::parse();
    if let Some(command) = &options.command {
        return cli::run(command);
    }
    match start::run(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ramd: {}", error.with_hint());
            ExitCode::FAILURE
        }
    }
}
