//! Checks a change of the cluster's settings, which a deploy or a request of its own can make.

use std::sync::Arc;

use orca_cluster::guard;
use orca_cluster::network;
use orca_model::spec::{Host, Settings};
use orca_model::state::State;
use orca_rules::check;
use orca_rules::settings_change;
use orca_wire::message::client::Refused;

use crate::auth::{Caller, Object, Verb};
use crate::core::Core;
use crate::refusal::conflict;
use crate::refusal::invalid_request;

/// Returns the settings if they differ from the current ones, which requires permission to change them. Deploying files
/// with unchanged settings requires none.
pub fn changed_settings(
    core: &Core,
    caller: &Caller,
    state: &State,
    settings: Option<Settings>,
    remove_settings: bool,
) -> Result<Option<Settings>, Refused> {
    let Some(settings) = settings.filter(|settings| *settings != state.settings) else { return Ok(None) };
    authorize_change(core, caller, state, &settings)?;

    if let Some(problem) = check::settings(&settings).first() {
        return Err(invalid_request(problem.to_string(), problem.hint.as_deref()));
    }
    check_api_domain(state, &settings)?;
    if !remove_settings {
        guard::check_settings(&state.settings, &settings).map_err(|hazard| conflict(hazard.message, &hazard.hint))?;
    }

    // The network must not overlap with the addresses that the nodes last reported.
    let inventory = Arc::clone(&core.overview.borrow().inventory);
    network::check_settings(state, &inventory, &settings).map_err(network_refusal)?;
    Ok(Some(settings))
}

/// A deployer may not expect that `cluster.toml` is part of the deploy, so the refusal says what differs.
fn authorize_change(core: &Core, caller: &Caller, state: &State, settings: &Settings) -> Result<(), Refused> {
    let Err(refused) = core.authorize(caller, Verb::ChangeSettings, Object::Cluster) else { return Ok(()) };

    // The differences quote the current values, which only the readers of the cluster's events may see.
    let differences = if caller.rights().is_limited() {
        String::new()
    } else {
        format!(" ({})", settings_change::describe(&state.settings, settings).join(", "))
    };
    let message = format!("cluster.toml differs from the current settings{differences}, and {}", refused.message);
    let hint = "deploy without cluster.toml, or ask an administrator to deploy it";
    Err(Refused { message, hint: Some(hint.to_owned()), ..refused })
}

/// The proxy sends `/api` on the cluster's domain to Orca, so a new domain must not be one that a service uses.
fn check_api_domain(state: &State, settings: &Settings) -> Result<(), Refused> {
    let Some(domain) = &settings.domain else { return Ok(()) };
    if settings.domain == state.settings.domain {
        return Ok(());
    }

    for (name, deployed) in &state.services {
        let mut routes = deployed.spec().routes.iter();
        let has_domain = routes.any(|route| matches!(&route.host, Host::Exact(host) if host == domain));
        if has_domain && deployed.removal.is_none() {
            let message = format!("{domain} is a domain of {name}, so the cluster API would take over its /api path");
            return Err(invalid_request(message, Some("give the API its own domain, such as orca.example.com")));
        }
    }
    Ok(())
}

pub fn network_refusal(conflict: network::Conflict) -> Refused {
    invalid_request(conflict.message, Some(conflict.hint))
}
