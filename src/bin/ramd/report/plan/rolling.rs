//! The plan of a rolling restart. Each of its steps has a plan of its own when it is due.

use pgraft::repair::rolling::{Kind, Restart, Task};

use super::{Executor, Plan, find_member, name};
use crate::model::answer::ApiError;
use crate::model::change::{NamedTask, NodeName};
use crate::report::status::Status;

pub fn plan(status: &Status, tasks: &[NamedTask], mut record: Restart) -> Result<Plan, ApiError> {
    let page = status.page.as_ref().ok().or(status.stand_in.as_ref()).filter(|it| it.has_quorum);
    let page =
        page.ok_or_else(|| ApiError::new(503, "no_quorum", "this node cannot reach a majority"))?;
    if tasks.is_empty() {
        return Err(ApiError::malformed("there must be at least one task"));
    } else if tasks.len() > 2 * page.members.len() {
        return Err(ApiError::new(412, "refused", "a restart has at most two tasks for each node"));
    }
    let describe = |&NamedTask { node: NodeName(ref node), kind }: &NamedTask| {
        let member = find_member(page, node)?;
        let (node, name) = (member.id, name(member));
        record.tasks.push(Task { node, kind });
        let is_primary = node == page.primary_id && !page.site.follows();
        let has_standby = page.members.iter().any(|it| it.id != node && !it.pg_address.is_empty());
        Ok(match kind {
            Kind::Standby | Kind::Plain if !is_primary => name,
            Kind::Plain if !has_standby => name,
            Kind::InPlace if is_primary => format!("{name}, which remains the primary"),
            Kind::Switchover if is_primary => format!("{name} after a switchover"),
            _ => {
                let is = if is_primary { "is" } else { "is not" };
                return Err(ApiError::new(412, "refused", format!("{name} {is} the primary")));
            }
        })
    };
    let names = tasks.iter().map(describe).collect::<Result<Vec<_>, ApiError>>()?;
    Ok(Plan::new(format!("restart {}", names.join(", then ")), Executor::RestartAll(record)))
}
