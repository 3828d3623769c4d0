//! The routes of jobs and one-off commands. Each execution, called an attempt, runs in the background and writes its
//! output to the log of the service.

use std::sync::Arc;

use axum::extract::State;
use orca_model::id::{Label, ServiceName};
use serde::Deserialize;

use super::{JsonResult, ServicePath, json_response, optional_json, service_name};
use crate::api::{service, status};
use crate::core::Core;
use crate::http::body::BufferedBody;
use crate::http::problem::{Authenticated, PathParams};

#[derive(Deserialize, Default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewRun {
    /// A command to run in a new container of the service. Without it, the service must be a job.
    #[serde(default)]
    command: Vec<String>,
}

pub async fn list(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    json_response(status::attempts(&core, &caller, None).await)
}

pub async fn attempts(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> JsonResult {
    let axum::Json(mut attempts) = json_response(status::attempts(&core, &caller, Some(service_name(path))).await)?;
    Ok(axum::Json(attempts["services"][0].take()))
}

pub async fn run(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
    BufferedBody(body): BufferedBody,
) -> JsonResult {
    let NewRun { command } = optional_json(&body)?;
    json_response(service::run_once(&core, &caller, service_name(path), command, false, None).await)
}

pub async fn stop(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams((project, label, attempt)): PathParams<(Label, Label, u64)>,
) -> JsonResult {
    json_response(service::stop_attempt(&core, &caller, ServiceName::new(project, label), attempt).await)
}
