//! The settings in force on a server that should be the same on all servers, because clients would
//! notice a difference after a failover. These are all settings that are not known to be exempt.

use std::collections::BTreeMap;
use std::time::Duration;

use pgraft::server::settings::{STANDBY_LIMITS, belongs_to_machine, is_for_standbys, is_reserved};

use super::sql::{Row, Target, literal, query};

#[derive(Clone, Debug, Default)]
pub struct InForce(BTreeMap<String, Value>);

#[derive(Clone, Debug)]
struct Value {
    text: String,
    /// PostgreSQL derives some defaults from the machine or from other settings.
    is_default: bool,
}

/// The settings that name lists of revoked certificates. Their paths may differ, but a server
/// without one admits clients that the others refuse.
pub const REVOCATIONS: [&str; 2] = ["ssl_crl_file", "ssl_crl_dir"];

impl InForce {
    /// Empty if the server does not answer. `custom` are names that `pg_settings` may omit.
    pub fn of(target: Target, custom: &[String], timeout: Duration) -> InForce {
        let custom = Vec::from_iter(custom.iter().map(|name| literal(Some(name)))).join(", ");
        // A standby refuses serializable transactions.
        let sql = format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED; \
             SELECT name, setting, source, context, pending_restart FROM pg_settings; \
             SELECT name, current_setting(name, true), '', '', false \
             FROM unnest(ARRAY[{custom}]::text[]) name \
             WHERE name NOT IN (SELECT lower(name) FROM pg_settings)"
        );
        InForce::from_rows(query(&target.plain(), &sql, timeout).unwrap_or_default())
    }

    fn from_rows(rows: Vec<Row>) -> InForce {
        let setting = |row: Row| {
            let columns = Vec::from_iter(row.into_iter().map(Option::unwrap_or_default));
            let [name, text, source, context, is_pending] = columns.try_into().ok()?;
            let is_configurable = context != "internal" && source != "override";
            let revokes = REVOCATIONS.contains(&name.as_str());
            let text = if revokes { text.is_empty().to_string() } else { text };
            let value = Value { text, is_default: source == "default" };
            let counts = is_configurable && is_pending == "f" && (revokes || !is_exempt(&name));
            counts.then_some((name, value))
        };
        InForce(rows.into_iter().filter_map(setting).collect())
    }

    /// Leaves out a setting, given in lower case.
    pub fn ignore(&mut self, name: &str) {
        self.0.retain(|own, _| !own.eq_ignore_ascii_case(name));
    }

    /// The names of the settings that both have, with different values.
    pub fn differences<'a>(&'a self, other: &InForce) -> Vec<&'a str> {
        let differs = |name: &str, own: &Value| {
            let other = other.0.get(name);
            other.is_some_and(|it| it.text != own.text && !(it.is_default && own.is_default))
        };
        self.0.iter().filter(|(name, own)| differs(name, own)).map(|(name, _)| &**name).collect()
    }
}

/// Whether a setting describes the machine, concerns only standbys or logs, or has its own check.
fn is_exempt(name: &str) -> bool {
    const NAMES: [&str; 2] = ["archive_mode", "default_transaction_read_only"];
    const PREFIXES: [&str; 4] = ["log_", "logging_", "pgraft.read", "syslog_"];
    const SUFFIXES: [&str; 4] = ["_dir", "_directory", "_file", "_keyfile"];
    // Clients notice whether a server has `ssl`.
    NAMES.contains(&name)
        || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
        || STANDBY_LIMITS.contains(&name)
        || (belongs_to_machine(name) && name != "ssl")
        || is_for_standbys(name)
        || is_reserved(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_revoked_certificates_may_be_anywhere_but_must_not_be_missing() {
        let server = |path| {
            let row = ["ssl_crl_file", path, "configuration file", "sighup", "f"];
            InForce::from_rows(vec![row.map(|it| Some(it.to_owned())).into()])
        };
        assert_eq!(server("/a").differences(&server("/b")), [""; 0]);
        assert_eq!(server("/a").differences(&server("")), ["ssl_crl_file"]);
    }

    #[test]
    fn differences_are_reported_except_for_exempt_derived_and_pending_settings() {
        // The name, then the source, the context and `pending_restart` on the second server.
        for (name, rest, differs) in [
            ("autovacuum", ["configuration file", "sighup", "f"], true),
            ("extension.option", ["command line", "user", "f"], true),
            ("ssl_cert_file", ["configuration file", "sighup", "f"], false),
            ("wal_buffers", ["default", "postmaster", "f"], false),
            ("shared_buffers", ["configuration file", "postmaster", "t"], false),
            ("transaction_read_only", ["override", "user", "f"], false),
            ("server_version", ["configuration file", "internal", "f"], false),
        ] {
            let server = |value, rest: [&str; 3]| {
                let row = [name, value].into_iter().chain(rest).map(|it| Some(it.to_owned()));
                InForce::from_rows(vec![row.collect()])
            };
            let (one, other) = (server("1", ["default", "user", "f"]), server("2", rest));
            assert_eq!(one.differences(&other) == [name], differs, "{name}");
            assert_eq!(other.differences(&one) == [name], differs, "{name}");
        }
    }
}
