//! Changes the settings of a webhook. They pass the same checks as those of a new one.

use orca_model::git::webhook::settings::WebhookSettings;
use orca_model::git::webhook::{POLLED_REPO_NAME, WebhookTarget, WebhookUpdate};

use super::manage::{check_credential, check_role, check_ssh_key, find, repository_path};
use super::{check_encryption, propose_update};
use crate::auth::{Action, Caller};
use crate::core::{ApiResult, Core};
use crate::refusal::invalid_request;

pub async fn edit(core: &Core, caller: &Caller, name_or_id: &str, mut settings: WebhookSettings) -> ApiResult {
    core.authorize(caller, Action::CHANGE_WEBHOOKS, caller.scope())?;
    let state = core.read().await?;
    let (id, webhook) = find(&state, caller, name_or_id)?;
    if webhook.name == POLLED_REPO_NAME {
        let message = format!("{POLLED_REPO_NAME} is not a webhook; it is the repository configured in cluster.toml");
        return Err(invalid_request(message, Some("change [gitops] in cluster.toml, and deploy that file")));
    }

    match webhook.target {
        WebhookTarget::Infra { .. } => {
            check_encryption(&state, &settings.repo)?;
            check_ssh_key(caller, &settings.repo, settings.credential.as_ref())?;
            settings.path = repository_path(settings.path.as_deref())?;
        }
        WebhookTarget::Redeploy(_) if settings.path.is_none() && settings.credential.is_none() => {}
        WebhookTarget::Redeploy(_) => {
            let message = "a webhook that redeploys a service does not read a repository".to_owned();
            return Err(invalid_request(message, Some("omit `path` and `credential`")));
        }
        // The existing preview environments belong to the pull requests of one repository and branch.
        WebhookTarget::Previews { .. } => {
            let message = "a webhook for pull requests cannot be edited".to_owned();
            return Err(invalid_request(
                message,
                Some("remove it, and create another with `orca webhooks add --previews`"),
            ));
        }
    }

    // An unchanged credential is checked too, because another repository would receive it.
    for name in settings.credential.iter().chain(webhook.status_reporting.credential()) {
        check_credential(core, caller, &state, name)?;
    }
    check_role(settings.role)?;

    let keeps_confirmation = webhook.is_confirmed && caller.rights().is_cluster_admin();
    let update = WebhookUpdate::Edit { id, settings: Box::new(settings), keeps_confirmation };
    Ok(propose_update(core, caller, update).await?.response())
}
