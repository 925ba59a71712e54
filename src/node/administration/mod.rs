//! Administrative requests: their way to the leader, their rules, and trials of settings.

pub(super) mod commands;
pub(super) mod requests;
pub(super) mod trial;
