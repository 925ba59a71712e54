//! ramd, the daemon beside a PostgreSQL server with pgraft (docs/ramd.md). The Raft log decides
//! which node is the primary. ramd does on its own server what the server cannot do itself: it
//! starts the server and makes it a standby of the primary. `pgraftctl`, `pgraft-witness` and
//! `pgraft-archive` are the same program under other names.
//!
//! ARCHITECTURE.md has the folders, the threads, and the way of a command and of a repair.

mod act;
mod api;
mod base;
mod changes;
mod cli;
mod inventory;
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
        Some("pgraftctl") => return cli::parse::<cli::Ctl>().run(),
        Some("pgraft-witness") => return witness::main(&cli::parse()),
        Some(pgraft::archive::PROGRAM) => return pgraft::archive::main(),
        _ => {}
    }
    match start::run(&cli::options::Options::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ramd: {}", error.with_hint());
            ExitCode::FAILURE
        }
    }
}
