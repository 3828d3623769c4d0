//! Reads and updates the [record of a project's files](orca_model::project). The record holds what the last deploy read
//! from those files, such as the variables of a Compose project, so that the next deploy can tell what has changed.

use orca_model::id::Label;
use orca_model::project::{DeployedProject, ProjectRecord, RECORD_BYTES_MAX};
use orca_model::state::State;
use orca_wire::message::client::{Refused, Response};

use crate::auth::{self, Action, Caller, Object, Verb};
use crate::core::{ApiResult, Core};
use crate::refusal::invalid_request;

/// Returns the services and the record of a project. They are redacted for a caller who may not export its services.
pub async fn show(core: &Core, caller: &Caller, project: Label) -> ApiResult {
    core.authorize(caller, Verb::Plan, Object::Project(&project))?;

    let state = core.read().await?;
    let mut deployed = deployed(&state, &project);
    if auth::authorize(caller, Action::EXPORT_SERVICES, Object::Project(state.owner(&project))).is_err() {
        deployed.redact();
    }
    Ok(Response::DeployedProject(Box::new(deployed)))
}

pub fn deployed(state: &State, project: &Label) -> DeployedProject {
    let services = state.services.iter().filter(|(name, _)| name.project == *project);
    DeployedProject {
        cluster_version: state.version,
        apps_domain: state.settings.apps_domain.clone(),
        services: services.map(|(name, deployed)| (name.service.clone(), deployed.spec().clone())).collect(),
        record: state.projects.get(project).cloned().unwrap_or_default(),
    }
}

/// The record that a deploy with this update must store, or `None` if the stored one is current.
pub fn changed_record(
    state: &State,
    project: &Label,
    update: &ProjectRecord,
) -> Result<Option<Box<ProjectRecord>>, Refused> {
    let stored = state.projects.get(project).cloned().unwrap_or_default();
    let record = stored.updated(update);
    if record == stored {
        return Ok(None);
    }

    let is_within_limit = serde_json::to_vec(&record).is_ok_and(|json| json.len() <= RECORD_BYTES_MAX);
    if !is_within_limit {
        let message = format!("the variables of project {project} exceed the limit of {} KiB", RECORD_BYTES_MAX >> 10);
        return Err(invalid_request(message, Some("move large values into the image or a mounted file")));
    }
    Ok(Some(Box::new(record)))
}
