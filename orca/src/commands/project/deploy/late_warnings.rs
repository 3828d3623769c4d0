//! The data paths of an image are unknown until a node has pulled or built it. After a rollout, the services with volumes
//! are therefore planned again, for the warnings that the first plan could not have.

use std::time::Duration;

use orca_model::command::put::ServiceOutcome;
use orca_model::id::{Label, ServiceName};
use orca_model::spec::Project;
use orca_wire::message::client::{Deploy, Request, Response};
use tokio::time::timeout;

use super::{DeployOptions, DeployTarget, Services};
use crate::files::ProjectFiles;
use crate::output::Output;
use crate::session::Session;

/// The deploy has succeeded, so an unreachable cluster must not delay its result for long.
const PLAN_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn show(
    session: &Session,
    output: &Output,
    files: &ProjectFiles,
    deployed: &Services,
    shown: &[String],
) {
    let Ok(DeployTarget::Projects(mut deploys)) = DeployTarget::of(files, &DeployOptions::default()) else { return };
    for deploy in &mut deploys {
        deploy.only = replaced_with_data(&deploy.project, deployed);
        deploy.settings = None;
    }
    deploys.retain(|deploy| !deploy.only.is_empty());

    for warning in plan(session, deploys).await.iter().filter(|warning| !shown.contains(warning)) {
        output.warn(warning);
    }
}

/// Shows the warnings for a service whose image was pulled again.
pub async fn show_for_redeploy(session: &Session, output: &Output, name: &ServiceName) {
    let request = Request::Spec { service: name.clone() };
    let Ok(Ok(Response::Spec { spec, .. })) = timeout(PLAN_TIMEOUT, session.ask(&request)).await else { return };
    if spec.data_mounts().next().is_none() {
        return;
    }

    let deploy = Deploy {
        project: Project { name: name.project.clone(), services: [(name.service.clone(), *spec)].into() },
        only: vec![name.service.clone()],
        prune: false,
        replace: false,
        if_generation: None,
        settings: None,
        allow_host: Default::default(),
        allow_empty_volumes: false,
        omitted: None,
    };
    for warning in plan(session, vec![deploy]).await {
        output.warn(&warning);
    }
}

/// If the plan fails, the next `orca plan` or `orca deploy` shows the warnings.
async fn plan(session: &Session, deploys: Vec<Deploy>) -> Vec<String> {
    match timeout(PLAN_TIMEOUT, DeployTarget::Projects(deploys).plan(session)).await {
        Ok(Ok((_, outcome))) => outcome.warnings,
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

fn replaced_with_data(project: &Project, deployed: &Services) -> Vec<Label> {
    let replaced = project.services.iter().filter(|(label, spec)| {
        let outcome = deployed.get(&project.service_name(label));
        matches!(outcome, Some(ServiceOutcome::Changed { replaces: true, .. })) && spec.data_mounts().next().is_some()
    });
    replaced.map(|(label, _)| label.clone()).collect()
}
