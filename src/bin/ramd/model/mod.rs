//! The types of the API, the history and the state file. The daemon and `pgraftctl` share them.

pub mod answer;
pub mod by_name;
pub mod change;
pub mod checks;
pub mod cluster;
pub mod event;
pub mod former;
pub mod join;
mod lineage;
pub mod member;
pub mod moves;
pub mod named_standbys;
pub mod operation;
pub mod problem;
pub mod reporter;
pub mod screen;
pub mod settings;
pub mod state;
pub mod watch;
mod whole;
