//! Parses the bodies of requests for changes.

use std::time::Duration;

use jiff::Timestamp;
use pgraft::cluster::{Address, SettingChanges};
use pgraft::repair::site::SiteChange;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::model::answer::ApiError;
use crate::model::change::{Change, Whole, whole};
use crate::model::member::RoleValues;

/// The id or name of a node.
struct NodeName(String);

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

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Nothing {}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Promote {
    force: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Demote {
    follow: Option<String>,
    archive_only: bool,
    force: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Switchover {
    leader: Option<NodeName>,
    candidate: Option<NodeName>,
    at_unix_ms: Option<Whole>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Failover {
    candidate: Option<NodeName>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Pause {
    duration_ms: Option<Whole>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Add {
    id: Option<Whole>,
    address: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Remove {
    node: Option<NodeName>,
    force: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct SetRoles {
    node: Option<NodeName>,
    #[serde(flatten)]
    roles: RoleValues,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct SetSettings {
    node: Option<NodeName>,
    settings: SettingChanges,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PatroniSwitchover {
    leader: Option<NodeName>,
    #[serde(alias = "member")]
    candidate: Option<NodeName>,
    scheduled_at: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PatroniRestart {
    restart_pending: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PatroniReinitialize {
    force: bool,
    from_leader: bool,
}

/// An empty body is an empty object.
fn parse<T: DeserializeOwned + Default>(body: &[u8]) -> Result<T, ApiError> {
    let body = body.trim_ascii();
    if body.is_empty() {
        return Ok(T::default());
    }
    // serde would accept an array.
    if !body.starts_with(b"{") {
        return Err(malformed("the body must be a JSON object"));
    }
    serde_json::from_slice(body).map_err(|error| malformed(&format!("invalid body: {error}")))
}

fn malformed(message: &str) -> ApiError {
    ApiError::new(400, "bad_request", message)
}

fn name(node: Option<NodeName>) -> Option<String> {
    node.map(|NodeName(name)| name)
}

pub fn nothing(body: &[u8]) -> Result<(), ApiError> {
    parse::<Nothing>(body).map(drop)
}

pub fn switchover(body: &[u8]) -> Result<Change, ApiError> {
    let Switchover { leader, candidate, at_unix_ms } = parse(body)?;
    let at_unix_ms = at_unix_ms.map(|Whole(ms)| ms);
    Ok(Change::Switchover { leader: name(leader), candidate: name(candidate), at_unix_ms })
}

pub fn failover(body: &[u8]) -> Result<Change, ApiError> {
    let Failover { candidate } = parse(body)?;
    Ok(Change::Failover { candidate: name(candidate) })
}

pub fn pause(body: &[u8]) -> Result<Change, ApiError> {
    let Pause { duration_ms } = parse(body)?;
    Ok(Change::Pause { duration: duration_ms.map(|Whole(ms)| Duration::from_millis(ms)) })
}

pub fn add(body: &[u8]) -> Result<Change, ApiError> {
    let Add { id, address } = parse(body)?;
    let address = address.and_then(|address| Address::parse(&address).ok());
    let id = id.and_then(|Whole(id)| u32::try_from(id).ok()).filter(|id| *id != 0);
    match (id, address) {
        (Some(id), Some(raft_address)) => Ok(Change::AddNode { id, raft_address }),
        _ => Err(malformed("\"id\" and \"address\", the host:port for Raft, are required")),
    }
}

pub fn remove(body: &[u8]) -> Result<Change, ApiError> {
    let Remove { node, force } = parse(body)?;
    let node = name(node).ok_or_else(|| malformed("\"node\" is required"))?;
    Ok(Change::RemoveNode { node, force })
}

pub fn promote(body: &[u8]) -> Result<Change, ApiError> {
    parse(body).map(|Promote { force }| Change::Site(SiteChange::Promote { force }))
}

pub fn demote(body: &[u8]) -> Result<Change, ApiError> {
    let Demote { follow, archive_only, force } = parse(body)?;
    let follow = follow
        .map(|server| Address::parse(&server))
        .transpose()
        .map_err(|_| malformed("\"follow\" must be the host:port of a PostgreSQL server"))?;
    Ok(Change::Site(SiteChange::Demote { follow, archive_only, force }))
}

pub fn detach(body: &[u8]) -> Result<Change, ApiError> {
    nothing(body).map(|()| Change::Site(SiteChange::Detach))
}

pub fn settings(body: &[u8]) -> Result<Change, ApiError> {
    let SetSettings { node, settings } = parse(body)?;
    Ok(Change::SetSettings { node: name(node), changes: settings })
}

pub fn patroni_switchover(body: &[u8]) -> Result<Change, ApiError> {
    let PatroniSwitchover { leader, candidate, scheduled_at } = parse(body)?;
    let time = |text: String| {
        let time = text.parse::<Timestamp>().ok().filter(|time| *time > Timestamp::now());
        time.map(|time| time.as_millisecond().unsigned_abs())
            .ok_or_else(|| malformed("\"scheduled_at\" must be a future time with its zone"))
    };
    let at_unix_ms = scheduled_at.map(time).transpose()?;
    Ok(Change::Switchover { leader: name(leader), candidate: name(candidate), at_unix_ms })
}

/// With a leader or a time, this is a switchover.
pub fn patroni_failover(body: &[u8]) -> Result<Change, ApiError> {
    Ok(match patroni_switchover(body)? {
        Change::Switchover { leader: None, candidate, at_unix_ms: None } => {
            Change::Failover { candidate }
        }
        switchover => switchover,
    })
}

/// Whether to restart only if a setting needs it.
pub fn patroni_restart(body: &[u8]) -> Result<bool, ApiError> {
    parse(body).map(|PatroniRestart { restart_pending }| restart_pending)
}

/// Its options change nothing: `ramd.conf` says how to copy.
pub fn patroni_reinitialize(body: &[u8]) -> Result<(), ApiError> {
    parse::<PatroniReinitialize>(body).map(drop)
}

pub fn roles(body: &[u8]) -> Result<Change, ApiError> {
    let SetRoles { node, roles } = parse(body)?;
    let node = name(node).ok_or_else(|| malformed("\"node\" is required"))?;
    Ok(Change::SetRoles { node, roles })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::change::Change;

    #[test]
    fn invalid_bodies_are_refused() {
        let expected = |leader: &str, candidate: &str| Change::Switchover {
            leader: Some(leader.into()),
            candidate: Some(candidate.into()),
            at_unix_ms: None,
        };
        let body = br#"{"leader": "db1", "candidate": 2.0}"#;
        assert_eq!(switchover(body), Ok(expected("db1", "2")));
        assert_eq!(failover(b" "), Ok(Change::Failover { candidate: None }));
        for invalid in
            ["[]", "{", r#"{"leader": []}"#, r#"{"x": 1}"#, r#"{"leader": ""}"#, "\u{7f}"]
        {
            assert_eq!(switchover(invalid.as_bytes()).unwrap_err().status, 400, "{invalid}");
        }
        for invalid in ["-1", "0", "1.5", "1e30"] {
            let body = format!("{{\"leader\": {invalid}}}");
            assert_eq!(switchover(body.as_bytes()).unwrap_err().status, 400, "{invalid}");
        }
        assert!(roles(br#"{"node": 2, "zone": "a"}"#).is_ok());
        assert!(roles(br#"{"node": 2, "zones": "a"}"#).is_err());
        assert!(add(br#"{"id": 4}"#).is_err() && remove(b"{}").is_err());
        assert!(add(br#"{"id": 4, "address": "db4:7400"}"#).is_ok());
    }
}
