//! Finds the services and settings that are valid, but probably not what the user intends, such as a key that has no
//! effect.

use orca_cluster::apply::{secret_warning, warning};
use orca_cluster::host_inputs::warning::unprotected_input_warnings;
use orca_cluster::warning::Warning;
use orca_model::command::put::{PutOutcome, PutServices};
use orca_model::state::State;
use orca_wire::message::client::Refused;

use super::ownership;
use super::parse::Deployment;
use crate::clock::monotonic_now;
use crate::secret;

pub async fn configuration_warnings(
    deployment: &Deployment<'_>,
    state: &State,
    put: &PutServices,
    outcome: &PutOutcome,
) -> Result<Vec<Warning>, Refused> {
    let core = deployment.core;
    let rights = deployment.caller.rights();

    let mut warnings = Vec::new();
    let has_all_services = !deployment.has_selection;
    warnings.extend(warning::service_warnings(state, put, has_all_services));
    warnings.extend(warning::missing_backup_warning(state, put));
    warnings.extend(orca_cluster::image::auto_update::data::plan_warnings(state, put));
    warnings.extend(put.settings.iter().flat_map(|new| warning::settings_warnings(&state.settings, new)));
    warnings.extend(secret_warning::url_encoding_warnings(put, |name, part| {
        secret::is_invalid_in_url(core, state, &put.project, name, part)
    }));
    warnings.extend(secret_warning::outdated_secret_warnings(state, outcome));
    warnings.extend(unprotected_input_warnings(state, put));
    warnings.extend(warning::ineffective::service_warnings(state, put));
    warnings.extend(warning::forward_auth::warnings(state, put, &rights));
    warnings.extend(ownership::port_warnings(core, &rights, state, put));
    warnings.extend(warning::capacity::address_warning(state, put));

    // These warnings apply whenever the request has settings. `put.settings` is present only if they have changed.
    if deployment.settings.is_some() {
        let settings = put.settings.as_deref().unwrap_or(&state.settings);
        warnings.extend(warning::ineffective::settings_warnings(settings));
        warnings.extend(orca_cluster::certificate::warnings(state, settings));
    }

    let overview = core.overview().await?;
    let view = overview.view(monotonic_now());
    warnings.extend(warning::concurrent_writer_warnings(put));
    warnings.extend(orca_cluster::plan::voters::quorum::plan_warnings(view, put));
    Ok(warnings)
}

/// The files that containers have kept from being updated, and the unchanged services that stay stopped.
pub async fn unapplied_warnings(
    deployment: &Deployment<'_>,
    state: &State,
    put: &PutServices,
    outcome: &PutOutcome,
) -> Result<Vec<Warning>, Refused> {
    let overview = deployment.core.overview().await?;
    let mut warnings = orca_cluster::merge_conflicts::plan_warnings(overview.view(monotonic_now()), put);
    warnings.extend(warning::stopped_service_warnings(state, outcome));
    Ok(warnings)
}
