//! The routes that change the roles of a primary and its standby.

use std::sync::Arc;

use axum::extract::State;

use super::{JsonResult, ServicePath, json_response, service_name};
use crate::api::standby;
use crate::core::Core;
use crate::http::problem::Authenticated;

pub async fn switch_over(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> JsonResult {
    json_response(standby::switch_over(&core, &caller, service_name(path), None).await)
}

pub async fn force_promotion(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> JsonResult {
    json_response(standby::force_promotion(&core, &caller, service_name(path), None).await)
}
