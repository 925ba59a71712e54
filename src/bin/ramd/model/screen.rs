//! The state of the cluster in words. `pgraftctl status` and the web page only lay them out.

use serde::Serialize;

use super::event::Mood;

pub const HEAD: [&str; 8] =
    ["ID", "NAME", "ROLE", "STATE", "LAG", "TIMELINE", "VERSION", "ADDRESS"];

#[derive(Debug, Serialize)]
pub struct Screen {
    pub headline: String,
    pub mood: Mood,
    pub next_step: Option<String>,
    /// The losses that nobody has acknowledged, and how to do that.
    pub losses: Vec<String>,
    /// What a failover to each standby would lose, while the primary is lost.
    pub choices: Vec<String>,
    pub summary: String,
    pub head: [&'static str; 8],
    pub rows: Vec<Row>,
    /// Paragraphs of lines.
    pub notes: Vec<Vec<String>>,
    pub problems: Vec<String>,
    /// The members to which a switchover is possible.
    pub successors: Vec<String>,
    /// Whether automatic failover can be paused or resumed now.
    pub can_pause: bool,
}

/// A member or a witness.
#[derive(Debug, Serialize)]
pub struct Row {
    /// A text for each column. `-` is an unknown value.
    pub cells: [String; 8],
    pub mood: Mood,
    pub has_server: bool,
    /// The member from which it gets its WAL, or should get it.
    pub source: Option<String>,
    pub is_streaming: bool,
}
