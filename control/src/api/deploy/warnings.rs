//! The warnings of a deploy. A plan and an applied deploy compute them in the same way.

use orca_cluster::apply::{secret_warning, warning};
use orca_cluster::host_inputs::warning::unprotected_input_warnings;
use orca_model::collections::SortedSet;
use orca_model::command::put::{PutOutcome, PutServices};
use orca_model::state::State;
use orca_wire::message::client::Refused;

use super::ownership;
use crate::api::secret;
use crate::api::volume::image_warnings;
use crate::auth::Caller;
use crate::clock::monotonic_now;
use crate::core::Core;

/// A deploy that has passed its checks in `state`.
pub(super) struct CheckedDeploy<'a> {
    pub state: &'a State,
    pub put: &'a PutServices,
    pub outcome: &'a PutOutcome,
    /// The request named some of the project's services.
    pub has_selection: bool,
    /// The request included settings, even if they are unchanged.
    pub has_settings: bool,
}

/// Adds the deploy's warnings to those that its files and its checks have produced. Each appears once.
pub(super) async fn collect(
    core: &Core,
    caller: &Caller,
    deploy: CheckedDeploy<'_>,
    mut warnings: Vec<String>,
) -> Result<Vec<String>, Refused> {
    let CheckedDeploy { state, put, outcome, has_selection, has_settings } = deploy;
    let rights = caller.rights();

    warnings.extend(image_warnings::for_planned_deploy(core, state, put).await);
    warnings.extend(warning::service_warnings(state, put, &rights, !has_selection));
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
    if has_settings {
        let settings = put.settings.as_deref().unwrap_or(&state.settings);
        warnings.extend(warning::ineffective::settings_warnings(settings));
        warnings.extend(orca_cluster::plan::certificate::warnings(state, settings));
    }

    let overview = core.overview().await?;
    let view = overview.view(monotonic_now());
    warnings.extend(warning::unshared_data_warnings(view, put));
    warnings.extend(orca_cluster::merge_conflicts::plan_warnings(view, put));

    let mut seen = SortedSet::new();
    warnings.retain(|warning| seen.insert(warning.clone()));
    Ok(warnings)
}
