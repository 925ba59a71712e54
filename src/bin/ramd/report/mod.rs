//! Pure functions of the facts in a [`status::Status`]: the state of the cluster, its findings and
//! its history, the health checks, and what a change would do.

pub mod checks;
pub mod cluster;
pub mod confirmers;
pub mod differences;
pub mod findings;
pub mod forecast;
pub mod member;
pub mod plan;
pub mod reporter;
pub mod roles;
#[cfg(test)]
pub mod samples;
pub mod site;
pub mod status;
pub mod successor;
pub mod timeline;
pub mod verdict;
mod watch;
