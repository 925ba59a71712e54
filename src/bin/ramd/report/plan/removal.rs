//! The plan that removes a member.

use pgraft::shmem::MemberView;

use super::primary::is_lost;
use super::{Executor, Plan, find_member, leading_role, name, usable_page};
use crate::model::answer::ApiError;
use crate::model::problem::found;
use crate::observe::page::Page;
use crate::report::status::Status;

pub(super) fn remove(status: &Status, node: &str, force: bool) -> Result<Plan, ApiError> {
    let page = usable_page(status)?;
    let member = find_member(page, node)?;
    let text = format!("remove {} from the cluster; its data remains", name(member));
    let risk = if member.id == page.primary_id {
        Some((format!("is {}", leading_role(page)), "run `pgraftctl switchover`"))
    } else if may_have_last_commits(status, page, member) {
        let what = "may be the only standby with the last commits of the lost primary";
        Some((what.to_owned(), "start the primary, or replace it"))
    } else {
        None
    };
    if let Some((what, remedy)) = risk.as_ref().filter(|_| !force) {
        return Err(ApiError::new(409, "refused", format!("{} {what}", name(member)))
            .hint(&format!("First {remedy}. `pgraftctl remove --force` may lose commits.")));
    }
    let has_roles = page.standing(member.id).is_some_and(|it| it.roles != Default::default());
    let risk = risk.map(|(what, _)| found::ForcedRemoval(what));
    let warnings = risk.into_iter().chain(has_roles.then(found::RolesForgotten)).collect();
    let sql = format!("SELECT pgraft_remove_node({}, {force})", member.id);
    Ok(Plan { removes: Some(member.id), warnings, ..Plan::new(text, Executor::LocalServer(sql)) })
}

fn may_have_last_commits(status: &Status, page: &Page, standby: &MemberView) -> bool {
    let is_unawaited = status.snapshot.synchronous
        && page.standing(standby.id).is_some_and(|it| !it.is_synchronous);
    (standby.voter && !page.is_witness(standby.id) && !is_unawaited)
        && page.has_integration()
        && page.primary_id != 0
        && page.member(page.primary_id).is_none_or(|primary| is_lost(page, primary))
}
