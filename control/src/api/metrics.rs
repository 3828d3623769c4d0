//! Serves the [metric history](orca_cluster::metrics).

use orca_cluster::metrics::Audience;
use orca_model::status::metrics::{MetricPeriod, MetricSubject};
use orca_wire::message::client::Response;

use crate::auth::{Caller, Object, Verb};
use crate::clock::monotonic_now;
use crate::core::{ApiResult, Core, find_node};
use crate::refusal::no_service;

pub async fn history(core: &Core, caller: &Caller, subject: MetricSubject, period: MetricPeriod) -> ApiResult {
    let object = match &subject {
        MetricSubject::Service(service) => Object::Project(&service.project),
        // Cluster and node metrics include the traffic of every project.
        MetricSubject::Cluster | MetricSubject::Node(_) => Object::Cluster,
    };
    core.authorize(caller, Verb::See, object)?;

    let overview = core.overview().await?;
    let view = overview.view(monotonic_now());
    let recorder = core.metrics.history.lock();
    let history = match &subject {
        MetricSubject::Cluster => recorder.cluster(view, period),
        MetricSubject::Service(service) => {
            let audience = if caller.projects.is_some() { Audience::Project } else { Audience::Cluster };
            recorder.service(view, service, period, audience).ok_or_else(|| no_service(service))?
        }
        MetricSubject::Node(name) => recorder.node(view, find_node(view.state, name)?, period),
    };
    Ok(Response::Metrics(Box::new(history)))
}
