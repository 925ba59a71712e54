//! The requests for changes.

use pgraft::http::{Request, Response};

use super::{Api, envelope};
use crate::model::answer::{ApiError, OneOperation};
use crate::model::change::Change;

/// Answers an authorized request for a change. `waits` is the default of the parameter `wait`.
pub fn answer(
    Api { operator, .. }: &Api,
    request: &Request,
    change: Change,
    waits: bool,
) -> Result<Response, ApiError> {
    let dry_run = flag(request, "dry_run", false)?;
    let waits = flag(request, "wait", waits)?;
    let force = flag(request, "force", false)?;
    let plan = operator.prepare(&change, request.param("plan"))?;
    if dry_run {
        let data = operator.dry_run(plan)?;
        return Ok(envelope::answer(200, &format!("this would {}", data.would), data));
    }
    change.check_losses(&plan.destroys, force)?;
    let client = request.from.map_or("unknown".to_owned(), |from| from.ip().to_string());
    let (requester, summary) = (format!("POST {} from {client}", request.path), plan.summary());
    let (id, result) = operator.run((change, plan), requester, waits)?;
    let data = OneOperation { operation: operator.operations.get(id) };
    Ok(match result {
        Some(message) => envelope::answer(200, &message, data),
        None => envelope::answer(202, &summary, data)
            .with("Location", &format!("/api/v1/operations/{id}")),
    })
}

pub fn drain(api: &Api, _: &Request) -> Response {
    api.operator.drain();
    envelope::answer(200, "new transactions are held for a second", serde_json::json!({}))
}

/// A boolean parameter of the query.
pub fn flag(request: &Request, name: &str, default: bool) -> Result<bool, ApiError> {
    match request.param(name) {
        None => Ok(default),
        Some("true" | "1" | "") => Ok(true),
        Some("false" | "0") => Ok(false),
        Some(_) => Err(ApiError::malformed(format!("\"{name}\" must be true or false"))),
    }
}
