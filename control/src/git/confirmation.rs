//! Decides whether a service's webhook may act as an admin of the cluster ([`Webhook::rights`]). It is confirmed when
//! such an admin creates or confirms it, so it never has rights that nobody who has them gave it.

use orca_model::command::Refusal;
use orca_model::git::webhook::{Webhook, WebhookTarget, WebhookUpdate};
use orca_model::id::ServiceName;
use orca_model::state::State;
use orca_wire::message::client::{Reason, Refused};

use super::propose_update;
use crate::auth::{Action, Caller, Object};
use crate::core::{ApiResult, Core};
use crate::refusal::{invalid_request, no_service, refusal_to_error};

pub async fn confirm(core: &Core, caller: &Caller, name_or_id: &str) -> ApiResult {
    core.authorize(caller, Action::CONFIRM_WEBHOOKS, Object::Cluster)?;

    let state = core.read().await?;
    let (id, webhook) =
        state.webhooks.find(name_or_id).ok_or_else(|| refusal_to_error(Refusal::NoWebhook(name_or_id.to_owned())))?;
    let Some(service) = webhook.confirmable_service() else {
        return Err(invalid_request(
            format!("{} is not a service's webhook with the admin role, so it cannot be confirmed", webhook.name),
            Some("to give it other rights, remove it and add it again with another `--role`"),
        ));
    };
    check_source(&state, webhook, service)?;

    Ok(propose_update(core, caller, WebhookUpdate::Confirm { id: id.clone() }).await?.response())
}

/// Whether this new webhook starts confirmed.
pub(super) fn is_confirmed_by_creator(state: &State, caller: &Caller, webhook: &Webhook) -> Result<bool, Refused> {
    let may_confirm = caller.rights().is_cluster_admin();
    let Some(service) = webhook.confirmable_service().filter(|_| may_confirm) else { return Ok(false) };

    check_source(state, webhook, service)?;
    Ok(true)
}

/// Checks that the code comes from the source that the admin named. A deployer may have chosen the service's build.
fn check_source(state: &State, webhook: &Webhook, service: &ServiceName) -> Result<(), Refused> {
    if state.previews.contains_key(&service.project) {
        let message = format!("{service} belongs to a preview, which cannot be deployed as an admin of the cluster");
        return Err(invalid_request(message, Some("use the deployer role")));
    }

    let deployed = state.services.get(service).ok_or_else(|| no_service(service))?;
    let Some(source) = deployed.spec().build.as_ref().and_then(|build| build.repo.as_ref()) else { return Ok(()) };
    if !source.url.is_same(&webhook.repo) || source.branch != webhook.branch {
        let message = format!(
            "{service} is built from {} of {}, and not from {} of {}",
            source.branch, source.url, webhook.branch, webhook.repo
        );
        return Err(invalid_request(message, Some("an admin webhook needs the repository and branch of the build")));
    }
    Ok(())
}

/// The next step, if a service's webhook may have failed for lack of rights. A node reports a refused Dockerfile or
/// base image as an ordinary build failure.
pub(super) fn rights_hint(webhook: &Webhook, refused: &Refused) -> Option<String> {
    if !matches!(webhook.target, WebhookTarget::Redeploy(_)) || webhook.is_confirmed {
        return None;
    }

    let name = &webhook.name;
    let is_denied = refused.reason == Reason::Unauthorised;
    if webhook.confirmable_service().is_none() {
        return is_denied.then(|| format!("an admin of the cluster can add webhook {name} again with `--role admin`"));
    }

    (is_denied || matches!(refused.reason, Reason::Invalid | Reason::Failed))
        .then(|| format!("if this needs an admin of the cluster, have one run `orca webhooks confirm {name}`"))
}
