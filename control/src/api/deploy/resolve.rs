//! The stage that completes a command for the current state. Every server must get the same result when it applies the
//! command, so everything that the leader looks up elsewhere, such as the images on the nodes, is written into it.

use orca_cluster::warning::Warning;
use orca_model::collections::SortedSet;
use orca_model::command::Refusal;
use orca_model::command::put::PutServices;
use orca_model::id::Label;
use orca_model::spec::Settings;
use orca_model::state::State;
use orca_model::version::ClusterVersion;
use orca_wire::message::client::Refused;

use super::ownership;
use super::parse::{Deployment, Draft};
use super::settings::changed_settings;
use super::warnings::{Topic, Warnings};
use crate::api::secret_inputs;
use crate::core::Core;
use crate::image;
use crate::refusal::refusal_to_error;

/// A complete command.
pub struct Resolved {
    pub put: PutServices,
    pub warnings: Warnings,
    /// The secrets that changed in the files, but keep their stored values.
    pub changed_secrets: SortedSet<String>,
    /// The secrets that get a new value from the files.
    pub updated_secrets: SortedSet<String>,
}

pub async fn resolve(deployment: &Deployment<'_>, state: &State, draft: Draft) -> Result<Resolved, Refused> {
    let Deployment { core, caller, inputs, .. } = deployment;
    let Draft { mut put, mut warnings } = draft;
    if let Err(error) = state.check_not_preview(&put.project, caller.projects.is_some()) {
        return Err(refusal_to_error(Refusal::Preview(error)));
    }

    let settings =
        changed_settings(core, caller, state, desired_settings(deployment, state), deployment.remove_settings)?;
    put.settings = settings.map(Box::new);
    put.may_move_data = deployment.intent.allow_empty_volumes && state.version >= ClusterVersion::V5;

    let secrets = secret_inputs::add_to_command(core, caller, state, inputs.as_ref(), &mut put)?;
    warnings.add(Topic::Secrets, secrets.warnings);
    warnings.add(Topic::Unapplied, secrets.unapplied);

    // The optional ports and domains of a Compose project are left out if they are already in use.
    let omission_warnings = ownership::omit_unavailable(core, &caller.rights(), state, &mut put, inputs.as_ref());
    warnings.add(Topic::Unapplied, omission_warnings);

    warnings.add(Topic::Images, resolve_node_images(core, state, &mut put, None).await?);
    Ok(Resolved { put, warnings, changed_secrets: secrets.changed, updated_secrets: secrets.updated })
}

/// The requested settings, or else the current ones, with the request's additions to `[policy] allow_host`.
fn desired_settings(deployment: &Deployment<'_>, state: &State) -> Option<Settings> {
    let requested = deployment.settings.clone();
    if deployment.allow_host.is_empty() {
        return requested;
    }

    let mut settings = requested.unwrap_or_else(|| state.settings.clone());
    settings.allow_host.extend(deployment.allow_host.iter().cloned());
    Some(settings)
}

/// Records in the command which image each image name stands for, and returns the warnings. The nodes are queried,
/// because another image may have been built or pulled under the same name since the last deploy. Nothing is assumed
/// about a node that does not respond. For a preview, `original` is the project that it copies.
pub async fn resolve_node_images(
    core: &Core,
    state: &State,
    put: &mut PutServices,
    original: Option<&Label>,
) -> Result<Vec<Warning>, Refused> {
    put.images.clear();
    let original = original.unwrap_or(&put.project).clone();
    Box::pin(image::selection::select_for_deploy(core, state, put, &original)).await
}
