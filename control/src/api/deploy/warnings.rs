//! Collects the warnings that the stages of a deploy or a plan find.

use orca_cluster::apply::{secret_warning, warning};
use orca_cluster::host_inputs::warning::unprotected_input_warnings;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::{PutOutcome, PutServices};
use orca_model::state::State;
use orca_wire::message::client::Refused;

use super::ownership;
use super::parse::Deployment;
use crate::api::secret;
use crate::api::volume::image_warnings;
use crate::clock::monotonic_now;

/// The subject of a warning. Warnings are shown in this order, regardless of the stage that found them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// The plan that the client showed before this deploy.
    EarlierPlan,
    DataLoss,
    /// The conversion of Compose files.
    Files,
    DryRun,
    Secrets,
    /// The optional ports and domains of a Compose project that are already in use.
    PortsAndDomains,
    Builds,
    Images,
    Configuration,
}

#[derive(Clone, Default)]
pub struct Warnings {
    by_topic: SortedMap<Topic, Vec<String>>,
}

impl Warnings {
    pub fn add(&mut self, topic: Topic, warnings: Vec<String>) {
        self.by_topic.entry(topic).or_default().extend(warnings);
    }

    /// All warnings in order. A deploy finds most warnings of its plan again, and lists each of them once.
    pub fn into_list(self) -> Vec<String> {
        let mut seen = SortedSet::new();
        self.by_topic.into_values().flatten().filter(|warning| seen.insert(warning.clone())).collect()
    }
}

/// Finds the services and settings that are valid, but probably not what the user intends, such as a key that has no
/// effect.
pub async fn configuration_warnings(
    deployment: &Deployment<'_>,
    state: &State,
    put: &PutServices,
    outcome: &PutOutcome,
) -> Result<Vec<String>, Refused> {
    let core = deployment.core;
    let rights = deployment.caller.rights();

    let mut warnings = Vec::new();
    warnings.extend(image_warnings::for_planned_deploy(core, state, put).await);
    let has_all_services = !deployment.has_selection;
    warnings.extend(warning::service_warnings(state, put, &rights, has_all_services));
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
        warnings.extend(orca_cluster::plan::certificate::warnings(state, settings));
    }

    let overview = core.overview().await?;
    let view = overview.view(monotonic_now());
    warnings.extend(warning::unshared_data_warnings(view, put));
    warnings.extend(orca_cluster::merge_conflicts::plan_warnings(view, put));
    Ok(warnings)
}
