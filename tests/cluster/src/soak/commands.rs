//! The commands of `pgraftctl` that the administrator types, and what each promises.

/// What is true after a command has exited with 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// It only reads, and has no dry run.
    Reads,
    /// It changes something that only later checks see.
    Any,
    /// Another server accepts writes, if it was typed at the primary site.
    Moves,
    /// A server of the site at which it was typed accepts writes.
    Promotes,
    /// The server is down.
    Stops,
    /// The server runs.
    Starts,
    /// The server has another postmaster.
    Restarts,
    /// The server has another data directory.
    Copies,
    /// The node belongs to no cluster from now on.
    Leaves,
    /// `status` says this.
    Shows(&'static str),
    /// Each server of the site has this value of a setting, once the cluster is healthy.
    Sets(&'static str, &'static str),
}

/// A line of the table.
#[derive(Debug)]
pub struct Command {
    /// NODE, ID and ADDRESS are those of the step's node, and SERVER is at the other site. DATA is
    /// the data directory of the node at which the command is typed.
    pub text: &'static str,
    pub(super) effect: Effect,
    /// The command with which the administrator takes it back when the faults have ended.
    pub(super) undo: &'static str,
}

const fn line(text: &'static str, effect: Effect, undo: &'static str) -> Command {
    Command { text, effect, undo }
}

use Effect::{Any, Copies, Leaves, Moves, Promotes, Reads, Restarts, Sets, Shows, Starts, Stops};

/// The table. A test compares it with `pgraftctl --help`.
#[rustfmt::skip]
pub static COMMANDS: &[Command] = &[
    line("status", Reads, ""),
    line("status --json", Reads, ""),
    line("wait --for 1s", Reads, ""),
    line("doctor", Reads, ""),
    line("certificate", Reads, ""),
    line("history", Reads, ""),
    line("logs NODE", Reads, ""),
    line("watch --count 1", Reads, ""),
    // The habit pgbouncer has a follower that works.
    line("follow pgbouncer --once --ini DATA/none.ini", Reads, ""),
    line("completions bash", Reads, ""),
    line("node NODE", Reads, ""),
    line("config show", Reads, ""),
    line("config show --node NODE", Reads, ""),
    line("site status", Reads, ""),
    line("history --since 1h", Reads, ""),
    // Without the option, it would write to /etc.
    line("init --data-directory DATA --dry-run", Reads, ""),
    line("switchover", Moves, ""),
    line("switchover --to NODE", Moves, ""),
    line("switchover --force", Moves, ""),
    line("switchover --leader NODE", Moves, ""),
    line("switchover --at 2100-01-01T03:00:00Z", Shows("planned for"), ""),
    line("switchover --cancel", Any, ""),
    line("failover", Moves, ""),
    line("failover --to NODE", Moves, ""),
    line("pause", Shows("PAUSED"), "resume --force"),
    line("pause --for 3s", Any, "resume --force"),
    line("resume", Shows("automatic failover on"), ""),
    line("acknowledge", Any, ""),
    line("stop NODE", Stops, ""),
    line("stop --all", Any, "start --all"),
    line("start NODE", Starts, ""),
    line("start --all", Any, ""),
    line("restart NODE", Restarts, ""),
    line("restart NODE --in-place", Restarts, ""),
    line("restart --all", Any, ""),
    line("restart --all --in-place", Any, ""),
    line("restart --pending", Any, ""),
    line("restart --watch", Any, ""),
    line("restart --cancel", Any, ""),
    // All servers of a story have one version, so these are refused.
    line("upgrade --to 17", Any, ""),
    line("upgrade status", Reads, ""),
    line("upgrade abort", Any, ""),
    line("upgrade finish", Any, ""),
    line("reload NODE", Any, ""),
    line("reload --all", Any, ""),
    line("reinit NODE", Copies, ""),
    line("reinit NODE --cancel", Any, ""),
    line("remove NODE", Any, "join ID ADDRESS"),
    line("join ID ADDRESS", Any, ""),
    line("leave", Leaves, ""),
    line("recover", Any, ""),
    line("recover --give-up NODE", Any, "join ID ADDRESS"),
    line("node NODE --failover-priority 0", Any, "node NODE --failover-priority 1"),
    line("node NODE --failover-priority 3", Any, ""),
    line("node NODE --synchronous off", Any, "node NODE --synchronous on"),
    line("node NODE --load-balance off", Any, ""),
    line("node NODE --apply-delay 1h", Any, "node NODE --apply-delay 0"),
    line("node NODE --replicate-from node2", Any, "node NODE --replicate-from primary"),
    line("node NODE --replicate-from archive", Any, "node NODE --replicate-from primary"),
    line("config set work_mem=5MB", Sets("work_mem", "5120"), ""),
    line("config set random_page_cost=1.5", Sets("random_page_cost", "1.5"), ""),
    line("config set --node NODE effective_cache_size=1GB", Any, ""),
    line("config set max_connections=120", Any, "restart --pending"),
    line("config set max_connections=80", Any, "restart --pending"),
    line("config set shared_buffers=32MB", Any, ""),
    line("config set max_worker_processes=0", Any, "config unset max_worker_processes"),
    line("config set synchronous_mode=quorum", Any, ""),
    line("config set synchronous_mode=off", Any, ""),
    line("config set synchronous_mode=auto", Any, ""),
    line("config set synchronous_mode_strict=false", Any, ""),
    line("config set raft_election_timeout_ms=2000", Any, ""),
    line("config set drain_timeout_ms=0", Any, ""),
    line("config set max_loss=1s", Any, ""),
    line("config set max_loss=off", Any, ""),
    line("config set max_replay_lag=500ms", Any, ""),
    line("config unset effective_cache_size shared_buffers", Any, ""),
    line("config copy --from NODE", Any, ""),
    line("config apply /dev/null --dry-run", Reads, ""),
    line("config edit", Sets("jit", "off"), ""),
    line("site promote", Promotes, ""),
    line("site demote", Any, ""),
    line("site demote --follow SERVER", Any, ""),
    line("site drill --end", Any, ""),
    line("site detach", Any, "site demote --follow SERVER"),
];

/// The editor of `config edit`.
pub(super) const EDITOR: &str = "sh -c 'echo \"jit = off\" >>\"$0\"'";

impl Command {
    /// How often it is drawn.
    pub(super) fn weight(&self, has_sites: bool) -> u64 {
        let is_of_sites = self.text.starts_with("site ");
        match self.effect {
            Promotes if has_sites => 30,
            // It makes a single cluster follow an archive, which may be what a user wants.
            _ if is_of_sites => 3 * u64::from(has_sites),
            Reads => 1,
            Moves | Restarts | Copies | Stops => 6,
            _ => 3,
        }
    }
}
