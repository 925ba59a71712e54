//! `pgraftctl node`: shows or changes the roles of a member.

use std::time::Duration;

use clap::Args;
use clap::builder::BoolishValueParser;

use super::client::Client;
use super::servers::find;
use super::times::parse_duration;
use super::{Exit, Failure, How, pretty, print};
use crate::model::change::{Change, NodeName};
use crate::model::member::RoleValues;
use crate::report::roles::line;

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
        print(&if how.connection.json { pretty(&member.roles) } else { text });
        return Ok(Exit::Success);
    }
    let roles = RoleValues {
        failover_priority: new.failover_priority,
        synchronous: new.synchronous,
        load_balance: new.load_balance,
        zone: new.zone.clone(),
        apply_delay_ms: new.apply_delay.map(|delay| delay.as_millis() as u64),
        replicate_from: new.replicate_from.clone(),
    };
    how.request(Change::SetRoles { node: NodeName(node.to_owned()), roles })
}
