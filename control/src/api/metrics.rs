//! Serves the [metric history](orca_cluster::metrics), which only the leader has.

use std::sync::PoisonError;

use orca_model::status::metrics::MetricSubject;
use orca_wire::message::client::Response;

use crate::auth::{Caller, Object, Verb};
use crate::clock::steady;
use crate::core::{ApiResult, Core};
use crate::refusal::no_service;

pub async fn history(core: &Core, caller: &Caller, subject: MetricSubject) -> ApiResult {
    let object = match &subject {
        MetricSubject::Service(service) => Object::Project(&service.project),
        // These include the traffic of every project.
        MetricSubject::Cluster | MetricSubject::Node(_) => Object::Cluster,
    };
    core.authorize(caller, Verb::See, object)?;
    let overview = core.overview().await?;
    let view = overview.view(steady());
    let recorder = core.metrics.lock().unwrap_or_else(PoisonError::into_inner);
    let history = match &subject {
        MetricSubject::Cluster => recorder.cluster(view),
        MetricSubject::Service(service) => recorder.service(view, service).ok_or_else(|| no_service(service))?,
        MetricSubject::Node(name) => recorder.node(view, crate::core::find_node(view.state, name)?),
    };
    Ok(Response::Metrics(Box::new(history)))
}
