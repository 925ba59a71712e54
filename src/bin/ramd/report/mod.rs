//! Pure functions of the facts in a [`status::Status`]: the state of the cluster, its findings and
//! its history, the health checks, and what a change would do.

pub mod advice;
pub mod checks;
pub mod cluster;
pub mod confirmers;
pub mod differences;
pub mod doctor;
pub mod fitness;
pub mod forecast;
pub mod inventory;
pub mod member;
pub mod plan;
pub mod problems;
pub mod reporter;
pub mod roles;
#[cfg(test)]
pub mod samples;
pub mod screen;
pub mod settlement;
pub mod site;
pub mod status;
pub mod successor;
pub mod timeline;
pub mod upgrade;
pub mod verdict;
mod watch;
