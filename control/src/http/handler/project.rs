//! The wait for the result of a deploy, and the rollback of a project.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use orca_model::id::Label;
use orca_model::operation::deploy::DeployOrigin;
use orca_wire::message::client::Response;
use serde::Deserialize;
use tokio::time::sleep;

use super::{JsonResult, json_response};
use crate::api::rollback::roll_back_project;
use crate::core::{ApiResult, Core};
use crate::http::problem::{Authenticated, PathParams, QueryParams};
use crate::operation::deploy::{AppliedDeploy, wait_for_result};

/// The longest wait of one request. The client can then follow the operation.
const WAIT_MAX: Duration = Duration::from_secs(10 * 60);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RollbackQuery {
    #[serde(default)]
    allow_empty_volumes: bool,
    #[serde(default)]
    wait: bool,
}

pub async fn roll_back(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(project): PathParams<Label>,
    QueryParams(RollbackQuery { allow_empty_volumes, wait }): QueryParams<RollbackQuery>,
) -> JsonResult {
    let rollback = roll_back_project(&core, &caller, project.clone(), allow_empty_volumes, DeployOrigin::Http);
    let response = Box::pin(rollback).await;
    json_response(if wait { Box::pin(add_result(&core, project, response)).await } else { response })
}

/// Waits for the deploy in the response, and adds its result. The deploy is applied, so a wait that ends early is not
/// an error.
pub async fn add_result(core: &Core, project: Label, response: ApiResult) -> ApiResult {
    let Ok(Response::Deployed { generation, outcome, .. }) = response else { return response };
    let deploy = AppliedDeploy { project, generation, outcome };

    let result = tokio::select! {
        result = wait_for_result(core, &deploy) => result.ok(),
        () = core.leadership_lost() => None,
        () = sleep(WAIT_MAX) => None,
    };
    Ok(Response::Deployed { generation, outcome: deploy.outcome, result: result.map(Box::new) })
}
