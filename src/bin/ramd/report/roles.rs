//! The roles of members in requests and answers.

use jiff::SignedDuration;
use pgraft::cluster::roles::is_zone;
use pgraft::cluster::{Roles, Source};

use super::plan::find_member;
use crate::model::answer::ApiError;
use crate::model::cluster::Cluster;
use crate::model::member::{Member, RoleValues};
use crate::observe::page::Page;
use crate::observe::sql::literal;

impl RoleValues {
    pub fn of(roles: &Roles, page: &Page) -> RoleValues {
        let upstream = match roles.source {
            Source::Node(node) => page.member(node.get()).map(|member| member.name.clone()),
            Source::Primary | Source::Archive => None,
        };
        let source = upstream.unwrap_or_else(|| roles.source.to_string());
        RoleValues {
            failover_priority: (roles.priority != Roles::DEFAULT.priority)
                .then_some(roles.priority),
            synchronous: (!roles.synchronous).then_some(false),
            load_balance: (!roles.load_balance).then_some(false),
            zone: Some(roles.zone.clone()).filter(|zone| !zone.is_empty()),
            apply_delay_ms: (roles.delay_ms > 0).then_some(roles.delay_ms.into()),
            replicate_from: (roles.source != Source::Primary).then_some(source),
        }
    }

    /// The statement that gives these roles to a member.
    pub fn statement(&self, page: &Page, node: u32) -> Result<String, ApiError> {
        if !self.zone.as_deref().is_none_or(is_zone) {
            return Err(ApiError::malformed("\"zone\" is too long, or has control characters"));
        }
        let source = match self.replicate_from.as_deref() {
            None => None,
            Some(name)
                if matches!(Source::parse(name), Some(Source::Primary | Source::Archive)) =>
            {
                Some(name.to_owned())
            }
            Some(name) => Some(upstream(page, node, name)?.to_string()),
        };
        let arguments = [
            self.failover_priority.map(|priority| priority.to_string()),
            self.synchronous.map(|is_so| is_so.to_string()),
            self.load_balance.map(|is_so| is_so.to_string()),
            self.zone.clone(),
            self.apply_delay_ms.map(|ms| format!("{ms} ms")),
            source,
        ];
        let arguments = arguments.map(|value| literal(value.as_deref()));
        Ok(format!("SELECT pgraft_alter_node({node}, {})", arguments.join(", ")))
    }
}

/// The id of the member with this name, unless it gets its WAL through `node`.
fn upstream(page: &Page, node: u32, name: &str) -> Result<u32, ApiError> {
    let source = find_member(page, name)?.id;
    let chain =
        std::iter::successors(Some(source), |link| match page.standing(*link)?.roles.source {
            Source::Node(next) => Some(next.get()),
            Source::Primary | Source::Archive => None,
        });
    if chain.take(page.members.len()).all(|link| link != node) {
        return Ok(source);
    }
    Err(ApiError::new(
        409,
        "refused",
        format!("{} cannot replicate from {}", page.name_of(node), page.name_of(source)),
    )
    .hint("Choose another server, which does not get its WAL through this one."))
}

/// The lines of `pgraftctl status` that say where commits are, how long a failover takes, and who
/// has special roles.
pub fn summary(cluster: &Cluster) -> Vec<String> {
    let confirming = cluster.members.iter().filter(|member| member.confirms_commits == Some(true));
    let names: Vec<&str> = confirming.map(|member| member.name.as_str()).collect();
    let rule = cluster.standbys_needed.filter(|needed| *needed > 0).map(|needed| {
        let some =
            if needed == names.len() as u64 { String::new() } else { format!("{needed} of ") };
        let but = match cluster.waivers.join(", ") {
            waivers if waivers.is_empty() => waivers,
            waivers => {
                format!(", unless synchronous_commit waives that, as for {waivers}")
            }
        };
        let names = names.join(", ");
        match cluster.max_loss_ms.map(|ms| SignedDuration::from_millis(ms.into())) {
            Some(loss) => {
                format!("at most {loss:#} of commits are not yet on {some}{names}{but}")
            }
            None => format!("every commit is on the primary and on {some}{names}{but}"),
        }
    });
    let estimate = cluster.failover_estimate_ms.filter(|_| !cluster.pause).map(|ms| {
        format!("a failover after a crash would take about {:.1} s", f64::from(ms) / 1000.0)
    });
    let brake = cluster.brake_bytes.map(pgraft::size::format).map(|size| {
        format!("commits are slowed to {size} of WAL a second, because standbys are behind")
    });
    [rule, estimate, brake]
        .into_iter()
        .flatten()
        .chain(cluster.members.iter().filter_map(line))
        .collect()
}

pub fn line(member: &Member) -> Option<String> {
    let roles = &member.roles;
    let priority = |number| match number {
        0 => "never primary".to_owned(),
        number => format!("failover priority {number}"),
    };
    let delay = |ms| format!("delayed by {:#}", SignedDuration::from_millis(ms));
    let has_own_delay = member.held_back && roles.replicate_from.as_deref() != Some("archive");
    let own_delay = has_own_delay.then(|| "delayed by recovery_min_apply_delay".to_owned());
    let parts = [
        roles.zone.as_ref().map(|zone| format!("zone {zone}")),
        roles.failover_priority.map(priority),
        (roles.synchronous == Some(false)).then(|| "never synchronous".to_owned()),
        (roles.load_balance == Some(false)).then(|| "not for load balancers".to_owned()),
        roles.apply_delay_ms.map(u64::cast_signed).map(delay).or(own_delay),
        roles.replicate_from.as_ref().map(|source| format!("replicates from {source}")),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    (!parts.is_empty()).then(|| format!("{}: {}", member.name, parts.join(", ")))
}
