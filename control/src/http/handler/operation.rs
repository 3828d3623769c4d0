//! The routes that list, follow and cancel long operations, such as backups and volume moves.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use orca_model::id::OperationId;

use super::{JsonResult, json_response, ndjson_response};
use crate::api::operation;
use crate::core::Core;
use crate::http::problem::{Authenticated, PathParams, Problem};
use crate::refusal::invalid_request;

pub async fn list(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    json_response(operation::list(&core, &caller).await)
}

pub async fn watch(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(id): PathParams<String>,
) -> Result<Response, Problem> {
    let updates = operation::watch(&core, &caller, parse_id(&id)?).await;
    ndjson_response(core, caller.token, updates)
}

pub async fn cancel(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(id): PathParams<String>,
) -> JsonResult {
    json_response(operation::cancel(&core, &caller, parse_id(&id)?).await)
}

/// Accepts the number in a JSON response, and the form that the CLI shows.
fn parse_id(text: &str) -> Result<OperationId, Problem> {
    let hint = Some("`GET /api/v1/operations` lists the IDs");
    text.parse().map_err(|_| invalid_request(format!("`{text}` is not the ID of an operation"), hint).into())
}
