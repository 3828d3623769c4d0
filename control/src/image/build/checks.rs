//! The checks of a build that concern webhooks: who may choose what a confirmed webhook builds, and whether a node
//! would accept the build of a push.
//!
//! The webhook of a service normally has only the rights of its project. A *confirmed* webhook was approved by an admin
//! of the cluster, and builds and deploys its service with that admin's rights.

use std::io::Read as _;
use std::sync::Arc;

use orca_model::id::{Label, ServiceName};
use orca_model::spec::Service;
use orca_model::state::State;
use orca_rules::build_policy::{self, DOCKERFILE_BYTES_MAX};
use orca_source::Context;
use orca_task::spawn_blocking;
use orca_wire::message::client::Refused;

use super::Build;
use crate::auth::{Action, Caller, Object, Verb};
use crate::core::Core;
use crate::refusal::{invalid_request, operation_failed};

const CHANGE_CONFIRMED_BUILD: Action = Action::new(Verb::ReachHost, "change a build that runs as an admin of");

impl Build<'_> {
    /// Treats the source as new even if the cluster has its image, as the source of the next push will be.
    pub fn assume_new_source(&mut self) {
        self.request.rebuild = true;
    }

    /// Applies the policy that the node applies before it builds.
    pub(super) async fn check_dockerfile(&self, context: Arc<Context>) -> Result<(), Refused> {
        let reading = spawn_blocking(move || read_dockerfile(&context));
        let read_result =
            reading.await.map_err(|error| operation_failed(format!("reading the Dockerfile failed: {error}")))?;
        let dockerfile = read_result?;

        build_policy::check(&dockerfile, &self.request.spec.args, self.may_reach_host())
            .map_err(|error| invalid_request(format!("{}: {error}", self.request.service), None))
    }
}

/// A confirmed webhook builds whatever the service's build names, so only an admin of the cluster may change that.
/// Otherwise a deployer could have another repository fetched with the server's SSH key, or an `ADD` download any URL.
pub fn authorize_settings(
    core: &Core,
    caller: &Caller,
    state: &State,
    project: &Label,
    service: &Service,
) -> Result<(), Refused> {
    let name = ServiceName::new(project.clone(), service.name.clone());
    let current_build = state.services.get(&name).and_then(|deployed| deployed.spec().build.as_ref());
    if service.build.is_none() || service.build.as_ref() == current_build {
        return Ok(());
    }
    let Some(webhook) = state.webhooks.confirmed_for(&name) else { return Ok(()) };

    core.authorize(caller, CHANGE_CONFIRMED_BUILD, Object::Cluster).map_err(|refused| Refused {
        message: format!("{name} has a confirmed webhook, and {}", refused.message),
        hint: Some(format!(
            "ask an admin of the cluster to deploy it, or remove the webhook: orca webhooks rm {}",
            webhook.name
        )),
        ..refused
    })
}

fn read_dockerfile(context: &Context) -> Result<String, Refused> {
    let path = &context.manifest.dockerfile;
    let file = context.open(path).map_err(|error| operation_failed(error.message))?;

    let mut bytes = Vec::new();
    file.take(DOCKERFILE_BYTES_MAX)
        .read_to_end(&mut bytes)
        .map_err(|error| operation_failed(format!("cannot read {path}: {error}")))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
