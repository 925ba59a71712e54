//! The roles of a member: in `pgraftctl node`, and in the file of `pgraftctl config apply`.

use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{Args, FromArgMatches};
use jiff::SignedDuration;
use pgraft::cluster::{Roles, SettingValues};

use super::client::{Client, find};
use super::times::parse_duration;
use super::{Exit, Failure, How, output};
use crate::model::change::{Change, NodeName};
use crate::model::cluster::Cluster;
use crate::model::member::{Member, RoleValues};
use crate::report::roles::line;

/// The sources that are no nodes.
const KINDS: [&str; 2] = ["primary", "archive"];

#[derive(Args, Debug, Default, PartialEq)]
pub struct Options {
    /// Among equally advanced servers, the highest becomes the primary. 0: never. Default: 1.
    #[arg(long, value_name = "NUMBER")]
    failover_priority: Option<u32>,
    /// Whether commits may wait for the node.
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new())]
    #[arg(hide_possible_values = true)]
    synchronous: Option<bool>,
    /// Whether load balancers may send queries to the standby.
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new())]
    #[arg(hide_possible_values = true)]
    load_balance: Option<bool>,
    /// The zone of the node, for synchronous_zones.
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
    /// Replay commits so much later, such as 1h. 0: at once.
    #[arg(long, value_name = "DURATION", value_parser = delay)]
    apply_delay: Option<Duration>,
    /// Where the standby gets WAL from: primary, archive, or another node.
    #[arg(long, value_name = "SOURCE")]
    replicate_from: Option<String>,
}

fn delay(text: &str) -> Result<Duration, String> {
    let is_zero = text.trim_end_matches(char::is_alphabetic) == "0";
    if is_zero { Ok(Duration::ZERO) } else { parse_duration(text) }
}

pub fn run(how: &How, node: &str, new: &Options) -> Result<Exit, Failure> {
    if *new == Options::default() {
        let cluster = Client::new(&how.connection)?.cluster()?;
        let member = find(&cluster, node)?;
        let text = line(member).unwrap_or(format!("{}: default roles", member.name)) + "\n";
        output::show(&member.roles, &text);
        return Ok(Exit::Success);
    }
    how.request(Change::SetRoles { node: NodeName(node.to_owned()), roles: new.values() })
}

impl Options {
    fn values(&self) -> RoleValues {
        RoleValues {
            failover_priority: self.failover_priority,
            synchronous: self.synchronous,
            load_balance: self.load_balance,
            zone: self.zone.clone(),
            apply_delay_ms: self.apply_delay.map(|delay| delay.as_millis() as u64),
            replicate_from: self.replicate_from.clone(),
        }
    }
}

/// Reads lines whose names are those of the options.
pub fn parse(lines: &SettingValues) -> Result<RoleValues, Failure> {
    let command = Options::augment_args(clap::Command::new("roles").no_binary_name(true));
    let mut options = Options::default();
    for (name, value) in lines {
        let option = format!("--{}={value}", name.replace('_', "-"));
        let matches = command.clone().try_get_matches_from([option]);
        matches.and_then(|it| options.update_from_arg_matches(&it)).map_err(|_| {
            Failure::new(Exit::Usage, format!("invalid role {name} = {value:?}"))
                .hint("`pgraftctl node --help` shows the roles.")
        })?;
    }
    Ok(options.values())
}

/// The lines for the roles that do not have their defaults.
pub fn lines(roles: &RoleValues) -> SettingValues {
    let on = |is_on| if is_on { "on" } else { "off" }.to_owned();
    let delay = |ms: u64| format!("{:#}", SignedDuration::from_millis(ms.cast_signed()));
    let all = |roles: RoleValues| {
        [
            ("failover_priority", roles.failover_priority.map(|it| it.to_string())),
            ("synchronous", roles.synchronous.map(on)),
            ("load_balance", roles.load_balance.map(on)),
            ("zone", roles.zone),
            ("apply_delay", roles.apply_delay_ms.map(delay)),
            ("replicate_from", roles.replicate_from),
        ]
    };
    let defaults = all(complete(&RoleValues::default()));
    let own = all(roles.clone()).into_iter().filter(|line| !defaults.contains(line));
    own.filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}

/// Adds the defaults.
pub fn complete(roles: &RoleValues) -> RoleValues {
    let defaults = RoleValues {
        failover_priority: Some(Roles::DEFAULT.priority),
        synchronous: Some(true),
        load_balance: Some(true),
        zone: Some(String::new()),
        apply_delay_ms: Some(0),
        replicate_from: Some("primary".to_owned()),
    };
    with(defaults, roles.clone())
}

fn with(old: RoleValues, new: RoleValues) -> RoleValues {
    RoleValues {
        failover_priority: new.failover_priority.or(old.failover_priority),
        synchronous: new.synchronous.or(old.synchronous),
        load_balance: new.load_balance.or(old.load_balance),
        zone: new.zone.or(old.zone),
        apply_delay_ms: new.apply_delay_ms.or(old.apply_delay_ms),
        replicate_from: new.replicate_from.or(old.replicate_from),
    }
}

/// Replaces the id of a source by its name.
pub fn resolved(mut roles: RoleValues, cluster: &Cluster) -> Result<RoleValues, Failure> {
    if let Some(source) = roles.replicate_from.as_mut().filter(|it| !KINDS.contains(&&***it)) {
        *source = find(cluster, source)?.name.clone();
    }
    Ok(roles)
}

/// Whether a member has these roles.
pub fn has(member: &Member, roles: &RoleValues, cluster: &Cluster) -> bool {
    let after = resolved(with(member.roles.clone(), roles.clone()), cluster);
    after.is_ok_and(|after| lines(&after) == lines(&member.roles))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_one_form_and_no_defaults() {
        let values = |text: &str| {
            let pairs = text.split(',').filter_map(|it| it.split_once('='));
            SettingValues::from_iter(pairs.map(|(name, value)| (name.into(), value.into())))
        };
        let given =
            values("apply_delay=90m,failover_priority=1,synchronous=no,zone=-a,load_balance=on");
        let usual = values("apply_delay=1h 30m,synchronous=off,zone=-a");
        assert_eq!(lines(&parse(&given).unwrap()), usual);
        assert_eq!(
            parse(&usual).map(|it| complete(&it)).ok(),
            parse(&given).map(|it| complete(&it)).ok()
        );
        assert!(parse(&values("priority=1")).is_err() && parse(&values("synchronous=x")).is_err());
    }
}
