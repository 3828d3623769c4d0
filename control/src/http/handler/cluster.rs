//! The routes that concern the whole cluster: health, metrics, events, nodes, webhooks and long operations.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::FutureExt as _;
use orca_diagnose::why::hung_disk_diagnosis;
use orca_model::id::{Label, OperationId, ServiceName};
use orca_model::state::Availability;
use orca_model::time::Timestamp;
use orca_wire::message::client::{EventsQuery, Request};
use serde::{Deserialize, Serialize};

use super::RequestResult;
use crate::auth::Verb;
use crate::core::Core;
use crate::http::input::Input;
use crate::http::metrics;
use crate::http::output::HttpResult;
use crate::http::problem::Problem;
use crate::refusal::invalid_request;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Health {
    /// `ok`, or the reason why the server is unhealthy.
    status: String,
}

pub async fn health(State(core): State<Arc<Core>>) -> Response {
    let (code, status) = match unhealthy_reason(&core).await {
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason),
        None => (StatusCode::OK, "ok".to_owned()),
    };
    (code, Json(Health { status })).into_response()
}

async fn unhealthy_reason(core: &Core) -> Option<String> {
    if let Some(error) = core.raft.fatal().now_or_never() {
        return Some(error.to_string());
    }
    if core.raft.metrics().leader.is_none() {
        return Some("no leader is known".to_owned());
    }
    let duration = core.disk.hang_duration().await?;
    Some(hung_disk_diagnosis(core.disk.directory(), duration).cause)
}

/// The page for Prometheus exists only over HTTP, so it has no request.
pub async fn show_metrics(Input { core, caller, .. }: Input) -> HttpResult {
    core.authorize(&caller, Verb::See, caller.scope())?;
    let overview = core.overview.borrow().clone();
    let page = metrics::render(&core, &caller, &overview).await;
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], page).into_response())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EventsParams {
    project: Option<Label>,
    service: Option<ServiceName>,
    since: Option<Timestamp>,
    last: Option<u32>,
    #[serde(default)]
    follow: bool,
}

pub fn events(input: &Input) -> RequestResult {
    let EventsParams { project, service, since, last, follow } = input.query()?;
    Ok(Request::Events(EventsQuery { service, project, since, last, follow }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WebhookTestQuery {
    #[serde(default)]
    deploy: bool,
}

pub fn test_webhook(input: &Input) -> RequestResult {
    let webhook = input.path("id")?;
    let WebhookTestQuery { deploy } = input.query()?;
    Ok(Request::TestWebhook { webhook, deploy })
}

pub fn set_availability(input: &Input, availability: Availability) -> RequestResult {
    Ok(Request::SetNodeAvailability { node: input.path("node")?, availability })
}

/// Accepts the number in a JSON response, and the form that the CLI shows.
pub fn operation_id(input: &Input) -> Result<OperationId, Problem> {
    let text: String = input.path("operation")?;
    let hint = Some("`GET /api/v1/operations` lists the IDs");
    text.parse().map_err(|_| invalid_request(format!("`{text}` is not the ID of an operation"), hint).into())
}
