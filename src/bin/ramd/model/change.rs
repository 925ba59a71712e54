//! The changes that users request, as they are in the bodies of requests.

use pgraft::cluster::SettingChanges;
use pgraft::repair::rolling::{Kind, RESTART_MS};
pub use pgraft::repair::turn::Command;
use serde::de::{DeserializeOwned, Error, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use super::answer::ApiError;
use super::member::RoleValues;
pub use super::whole::Whole;
use super::whole::whole;

/// The record of the last rolling restart.
pub const RESTART_PATH: &str = "/api/v1/cluster/operation";
/// That of the last major upgrade.
pub const UPGRADE_PATH: &str = "/api/v1/upgrade";

pub const IN_PLACE: &str = "With --in-place, the primary does not move.";
/// Holds the new transactions of the primary for a second.
pub const DRAIN_PATH: &str = "/api/v1/drain";

/// The name of each change, which is that of its variant, and its path.
pub const ROUTES: [(&str, &str); 24] = [
    ("switchover", "/api/v1/cluster/switchover"),
    ("failover", "/api/v1/cluster/failover"),
    ("pause", "/api/v1/cluster/pause"),
    ("resume", "/api/v1/cluster/resume"),
    ("cancel", "/api/v1/cluster/cancel"),
    ("acknowledge", "/api/v1/cluster/acknowledge"),
    ("add_node", "/api/v1/cluster/add"),
    ("remove_node", "/api/v1/cluster/remove"),
    ("recover", "/api/v1/cluster/recover"),
    ("set_roles", "/api/v1/cluster/roles"),
    ("set_settings", "/api/v1/cluster/settings"),
    ("promote_site", "/api/v1/site/promote"),
    ("demote_site", "/api/v1/site/demote"),
    ("detach_site", "/api/v1/site/detach"),
    ("drill_site", "/api/v1/site/drill"),
    ("restart_all", "/api/v1/cluster/restart"),
    ("cancel_restart", "/api/v1/cluster/restart/cancel"),
    ("upgrade", "/api/v1/cluster/upgrade"),
    ("confirm_upgrade", "/api/v1/cluster/upgrade/confirm"),
    ("abort_upgrade", "/api/v1/cluster/upgrade/abort"),
    ("finish_upgrade", "/api/v1/cluster/upgrade/finish"),
    ("cancel_copy", "/api/v1/copy/cancel"),
    ("reload", "/api/v1/config/reload"),
    ("copy_config", "/api/v1/config/copy"),
];

/// An earlier ramd refuses a field that it does not know, so `pgraftctl` must leave out a new one
/// unless the user sets it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    Switchover {
        /// The request is refused if this node is not the primary.
        leader: Option<NodeName>,
        /// The next primary. Default is the standby with the highest priority among those that are
        /// at most 16 MB behind the most advanced one.
        candidate: Option<NodeName>,
        /// When it shall take place, in milliseconds since 1970. Default is now. This ramd must run
        /// then.
        at_unix_ms: Option<Whole>,
    },
    Failover {
        candidate: Option<NodeName>,
    },
    Pause {
        /// Default is until a user resumes automatic failover.
        duration_ms: Option<Whole>,
    },
    Resume {},
    /// Cancels a switchover that was planned for later.
    Cancel {},
    /// Takes note of the commits that changes of the primary may have lost.
    Acknowledge {},
    AddNode {
        id: Whole,
        /// The `host:port` for Raft.
        address: String,
    },
    RemoveNode {
        node: NodeName,
        /// Also if this may lose data or the majority.
        #[serde(default)]
        force: bool,
    },
    /// The part of one survivor in a recovery. The founder gets the request last.
    Recover {
        /// The lost members.
        give_up: Vec<Whole>,
        /// The node whose state is kept.
        founder: Whole,
        primary: Whole,
        /// The highest timeline that a survivor knows of.
        last_timeline: Whole,
        /// The generation of the other site, if that was promoted later than this one.
        other_generation: Option<Whole>,
        /// The primary first replays the latest timeline of the WAL archive.
        #[serde(default)]
        from_archive: bool,
    },
    SetRoles {
        node: NodeName,
        #[serde(flatten)]
        roles: RoleValues,
    },
    SetSettings {
        /// The node whose exceptions change; `None`: the values for all nodes.
        node: Option<NodeName>,
        #[serde(default)]
        settings: SettingChanges,
    },
    PromoteSite {
        /// Also if the other site does not answer.
        #[serde(default)]
        force: bool,
    },
    DemoteSite {
        /// The `host:port` of one of the PostgreSQL servers of the other site.
        follow: Option<String>,
        #[serde(default)]
        archive_only: bool,
        /// Also if the other site does not answer, or if this undoes writes.
        #[serde(default)]
        force: bool,
    },
    DetachSite {},
    DrillSite {
        /// End the drill.
        #[serde(default)]
        end: bool,
    },
    /// Begins a rolling restart.
    RestartAll {
        /// Identifies it. The same request begins it only once.
        id: Whole,
        /// The servers in their order.
        tasks: Vec<NamedTask>,
        /// Its switchover may destroy slots and the rows of unlogged tables.
        #[serde(default)]
        force: bool,
    },
    CancelRestart {},
    /// Begins a major upgrade with the checks of the nodes.
    Upgrade {
        /// Identifies it. The same request begins it only once.
        id: Whole,
        /// The new major version.
        to: Whole,
        /// Its programs on all nodes.
        bin_directory: Option<String>,
        /// The servers stop as soon as the checks have passed.
        #[serde(default)]
        confirm: bool,
    },
    ConfirmUpgrade {
        id: Whole,
    },
    AbortUpgrade {
        /// Only this upgrade, and only if that loses no commits.
        id: Option<Whole>,
    },
    FinishUpgrade {},
    /// Ends the copy that a user has requested for this node.
    CancelCopy {},
    Reload {},
    /// Gives this node's server the settings and the rules in the files of another member.
    CopyConfig {
        from: NodeName,
    },
    /// A command for the server of the node that gets the request. Both are in the path.
    #[serde(skip)]
    Server {
        command: Command,
        node: String,
    },
}

impl Change {
    /// Reads the body of a request for the change with this name.
    pub fn parse(name: &str, body: &[u8]) -> Result<Change, ApiError> {
        // From the text, because a `Value` would hide a field that is given twice.
        let body = parse_body::<IgnoredAny>(body).map(|_| body.trim_ascii())?;
        let body = if body.is_empty() { b"{}" } else { body };
        serde_json::from_slice(&[b"{\"", name.as_bytes(), b"\":", body, b"}"].concat())
            .map_err(invalid)
    }

    /// The name, the path and the body of its request.
    pub fn request(&self) -> (&'static str, String, Value) {
        if let Change::Server { command, node } = self {
            return (command.name(), format!("/api/v1/nodes/{node}/{}", command.name()), json!({}));
        }
        let mut json = json!(self);
        let route = ROUTES.into_iter().find(|(name, _)| json.get(name).is_some());
        let (name, path) = route.expect("each change has a route");
        (name, path.to_owned(), json[name].take())
    }

    pub fn name(&self) -> &'static str {
        self.request().0
    }

    /// Whether it interrupts clients or removes data, so that a user has to confirm it.
    pub fn interrupts(&self) -> bool {
        use Change::*;
        match self {
            Switchover { .. } | Failover { .. } | RemoveNode { .. } | Recover { .. } => true,
            PromoteSite { .. } | DemoteSite { .. } | DetachSite {} | DrillSite { .. } => true,
            RestartAll { .. } | Upgrade { .. } | ConfirmUpgrade { .. } => true,
            AbortUpgrade { .. } | FinishUpgrade {} => true,
            Pause { .. } | Resume {} | Cancel {} | CancelCopy {} | Reload {} => false,
            Acknowledge {} | CancelRestart {} => false,
            AddNode { .. } | SetRoles { .. } | SetSettings { .. } | CopyConfig { .. } => false,
            Server { command, .. } => !matches!(command, Command::Start | Command::Reload),
        }
    }

    /// Refuses the change if it `destroys` anything, unless the user has allowed that by `force`.
    pub fn check_losses(&self, destroys: &[String], force: bool) -> Result<(), ApiError> {
        use Change::*;
        let has_own = matches!(self, PromoteSite { force: true } | DemoteSite { force: true, .. });
        if destroys.is_empty() || force || has_own {
            return Ok(());
        }
        let more = match self {
            Server { command: Command::Restart, .. } => " With --in-place, nothing is lost.",
            Server { command: Command::Stop, .. } => " After `pgraftctl pause`, nothing is lost.",
            PromoteSite { .. } | DemoteSite { .. } => {
                " Here, it also allows the loss of commits, so read the plan before you confirm it."
            }
            _ => "",
        };
        let message = format!("this would destroy {}", destroys.join(", and "));
        Err(ApiError::new(409, "needs_force", message)
            .hint(&format!("To allow that, add --force, or force=true in the API.{more}")))
    }

    /// Whether a refusal with this reason means that the wanted state holds already.
    pub fn holds_by(&self, reason: &str) -> bool {
        use Change::*;
        const HOLDING: [&str; 6] = [
            "already_done",
            "already_ended",
            "already_primary",
            "already_running",
            "already_stopped",
            "already_upgraded",
        ];
        match self {
            // The primary may be lost, or be another one at that time.
            Failover { .. } | Switchover { at_unix_ms: Some(_), .. } => reason == "already_done",
            RemoveNode { .. } => reason == "no_such_member",
            _ => HOLDING.contains(&reason),
        }
    }

    /// Whether it begins or ends a major upgrade.
    pub fn is_of_upgrade(&self) -> bool {
        use Change::*;
        matches!(
            self,
            Upgrade { .. } | ConfirmUpgrade { .. } | AbortUpgrade { .. } | FinishUpgrade {}
        )
    }

    /// Whether automatic failover might be on again before a restart has ended.
    pub fn ends_pause_early(&self) -> bool {
        match self {
            Change::Pause { duration_ms } => duration_ms.is_some_and(|it| it.0 < RESTART_MS),
            change => matches!(change, Change::Resume {}),
        }
    }
}

/// One server in a rolling restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NamedTask {
    pub node: NodeName,
    /// `plain` is for a single server, and for the leader of a standby site.
    #[cfg_attr(test, schemars(with = "String"))]
    #[cfg_attr(test, schemars(extend("enum" = [
        Kind::Standby, Kind::Plain, Kind::InPlace, Kind::Switchover
    ])))]
    pub kind: Kind,
}

/// The body of a request without fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Empty {}

/// An empty body is an empty object.
pub fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    match body.trim_ascii() {
        b"" => parse_body(b"{}"),
        body @ [b'{', ..] => serde_json::from_slice(body).map_err(invalid),
        // serde would accept an array.
        _ => Err(ApiError::malformed("the body must be a JSON object")),
    }
}

fn invalid(error: serde_json::Error) -> ApiError {
    let text = error.to_string();
    let position = text.rfind(" at line ").filter(|_| error.is_data());
    ApiError::malformed(format!("invalid body: {}", &text[..position.unwrap_or(text.len())]))
}

/// The id or name of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NodeName(pub String);

impl<'de> Deserialize<'de> for NodeName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<NodeName, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::String(text) if !text.is_empty() && text.len() <= 253 => Ok(NodeName(text)),
            Value::Number(id) => match whole(&id, u32::MAX.into()) {
                Some(id @ 1..) => Ok(NodeName(id.to_string())),
                _ => Err(D::Error::custom("a node id must be a positive whole number")),
            },
            _ => Err(D::Error::custom("a node must be given by its id or name")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_is_read_as_it_was_sent() {
        for (name, path) in ROUTES {
            let body = match name {
                "switchover" => r#"{"leader": "db1", "candidate": 2.0}"#,
                "add_node" => r#"{"id": 4, "address": "db4:7400"}"#,
                "recover" => r#"{"give_up": [1], "founder": 2, "primary": 3, "last_timeline": 1}"#,
                "remove_node" => r#"{"node": 2}"#,
                "restart_all" => r#"{"id": 1, "tasks": [{"node": 2, "kind": "in_place"}]}"#,
                "upgrade" => r#"{"id": 1, "to": 18}"#,
                "confirm_upgrade" => r#"{"id": 1}"#,
                "copy_config" => r#"{"from": "db1"}"#,
                "set_roles" => r#"{"node": 2, "zone": "a", "apply_delay_ms": 1.0}"#,
                _ => " ",
            };
            let change = Change::parse(name, body.as_bytes()).unwrap();
            let sent = change.request();
            assert_eq!((sent.0, sent.1.as_str()), (name, path));
            assert_eq!(Change::parse(name, sent.2.to_string().as_bytes()), Ok(change));
        }
    }

    #[test]
    fn invalid_bodies_are_refused() {
        let leaders =
            ["[]", "\"\"", "-1", "0", "1.5", "1e30"].map(|id| format!("{{\"leader\": {id}}}"));
        let others = ["[]", "{", r#"{"x": 1}"#, "\u{7f}"].into_iter();
        let switchovers =
            others.chain(leaders.iter().map(String::as_str)).map(|body| ("switchover", body));
        for (name, body) in switchovers.chain([
            ("set_roles", r#"{"node": 2, "zones": "a"}"#),
            ("add_node", r#"{"id": 4}"#),
            ("remove_node", "{}"),
            ("remove_node", r#"{"node": 2, "node": 3}"#),
            ("resume", r#"{"x": 1}"#),
        ]) {
            assert_eq!(Change::parse(name, body.as_bytes()).unwrap_err().status, 400, "{body}");
        }
    }
}
