//! Creates, lists, removes and tests webhooks.

use std::net::SocketAddr;

use orca_cluster::git::record::{project_results, pushes_of};
use orca_model::command::Refusal;
use orca_model::git::gitops::{check_directory, normalize_directory};
use orca_model::git::repo::{Repo, Scheme};
use orca_model::git::webhook::status::StatusReporting;
use orca_model::git::webhook::{POLLED_REPO_NAME, Progress, Webhook, WebhookTarget, WebhookUpdate};
use orca_model::id::{Label, ServiceName};
use orca_model::rights::Projects;
use orca_model::secret::{Scope, SecretName, TOKEN_ID_LENGTH, TokenId};
use orca_model::state::{Role, State};
use orca_wire::message::client::{NewWebhook, Refused, Response, WebhookInfo};

use super::{check_encryption, confirmation, propose_update, seal_name, sync};
use crate::auth::{self, Action, Caller, Object, Verb};
use crate::clock::now;
use crate::core::{ApiResult, Core, actor_name};
use crate::pki::vault::{SealContext, Secret};
use crate::refusal::{conflict, invalid_request, not_found, refusal_to_error};
use crate::secret::{authorize_change, data_key, vault_refusal};
use crate::session::server_addresses;

/// The length of a generated secret, in characters: 160 bits.
const SECRET_LENGTH: usize = 32;
const ID_LETTERS: &[u8] = b"abcdefghijklmnopqrstuvwxyz234567";

/// A webhook is a credential and outlives the token that created it, so this requires permission to create tokens.
pub async fn add(core: &Core, caller: &Caller, new: NewWebhook) -> ApiResult {
    core.authorize(caller, Action::CHANGE_WEBHOOKS, caller.scope())?;
    let NewWebhook { repo, service_name, branch, secret, infra, path, credential, role, previews, filter } = new;
    let state = core.read().await?;

    let (name, target, project) = match (infra, previews) {
        (true, Some(_)) => {
            return Err(invalid_request("`infra` and `previews` need separate webhooks".to_owned(), None));
        }
        (true, None) => {
            let path = repository_path(path.as_deref())?;
            let project = infra_project(core, caller, &filter.projects)?;
            (parse_label(&service_name)?.to_string(), WebhookTarget::Infra { path }, project)
        }
        (false, Some(rules)) => {
            let project = parse_label(&service_name)?;
            core.authorize_name(caller, Action::CHANGE_WEBHOOKS, Object::Project(&project))?;
            if role == Some(Role::Admin) {
                let message = "a pull request cannot have the admin role".to_owned();
                return Err(invalid_request(message, Some("omit `role`")));
            }
            sync::preview::check(&state, &project, &repo, &rules)?;
            // Two webhooks with one prefix would share the names of their previews.
            let name = format!("{project}-{}", rules.prefix());
            if state.webhooks.find(&name).is_some() {
                let hint = "for another repository of the project, choose another prefix with `--prefix`";
                return Err(conflict(format!("webhook {name} already exists"), hint));
            }
            let path = repository_path(path.as_deref())?;
            (name, WebhookTarget::Previews { project: project.clone(), path, rules }, Some(project))
        }
        (false, None) => {
            let service = find_service(&state, caller, &service_name)?;
            if path.is_some() || credential.is_some() {
                let message =
                    "a webhook that redeploys a service does not read a repository; `path` and `credential` require \
                     `infra` or `previews`"
                        .to_owned();
                return Err(invalid_request(message, None));
            }
            (
                service.to_string(),
                WebhookTarget::Redeploy(service.clone()),
                Some(core.raft.state().owner(&service.project).clone()),
            )
        }
    };

    core.authorize(caller, Action::CHANGE_WEBHOOKS, project.as_ref().into())?;
    if let Some(name) = &credential {
        check_credential(core, caller, &state, name)?;
    }
    if infra {
        check_encryption(&state, &repo)?;
    }
    if !matches!(target, WebhookTarget::Redeploy(_)) {
        check_ssh_key(caller, &repo, credential.as_ref())?;
    }
    if name == POLLED_REPO_NAME {
        let message = format!("the name {POLLED_REPO_NAME} is reserved for the repository in cluster.toml");
        return Err(invalid_request(message, Some("choose another `service_name`")));
    }
    role.map_or(Ok(()), check_role)?;
    filter.validate(&target).map_err(|error| invalid_request(error.to_string(), None))?;

    let generated_secret = secret.is_none().then(|| random_letters(SECRET_LENGTH));
    let secret = secret.or_else(|| generated_secret.clone()).unwrap_or_default();
    if secret.is_empty() {
        return Err(invalid_request("the secret is empty".to_owned(), Some("omit it to generate one")));
    }

    let id: TokenId = random_letters(TOKEN_ID_LENGTH).parse().expect("these are the letters of an ID");
    let key = data_key(core, caller, Scope::Cluster).await?;
    let sealed = core.vault.seal(&key, &SealContext::key(&seal_name(&id), 1), &Secret::new(secret.into_bytes()));

    let mut webhook = Webhook {
        name: name.clone(),
        repo,
        branch,
        target,
        filter,
        secret: sealed.map_err(vault_refusal)?,
        credential,
        status_reporting: StatusReporting::Automatic,
        role: role.unwrap_or(Role::Deployer),
        project,
        is_confirmed: false,
        created: now(),
        by: caller.actor(),
        progress: Progress::default(),
    };
    webhook.is_confirmed = confirmation::is_confirmed_by_creator(&state, caller, &webhook)?;

    let url = delivery_url(&state, &id);
    propose_update(core, caller, WebhookUpdate::Add { id: id.clone(), webhook: Box::new(webhook) }).await?;
    Ok(Response::Webhook { id, name, url, secret: generated_secret })
}

/// The project to which the rights of a new infra webhook are limited. A webhook has at most one, so a caller with
/// several must name it.
fn infra_project(core: &Core, caller: &Caller, named: &[Label]) -> Result<Option<Label>, Refused> {
    let Some(own) = &caller.projects else { return Ok(None) };
    let named = Projects::new(named.to_vec());
    let projects = named.as_ref().unwrap_or(own);
    core.authorize_name(caller, Action::CHANGE_WEBHOOKS, Object::Projects(projects))?;

    let project = projects.single().ok_or_else(|| {
        let message = format!("the token is limited to {}, and its infra webhook can deploy only one", own.describe());
        invalid_request(message, Some("add one webhook for each project, with `--project` (`filter.projects`)"))
    })?;
    Ok(Some(project.clone()))
}

fn parse_label(service_name: &str) -> Result<Label, Refused> {
    Label::new(service_name).map_err(|error| invalid_request(format!("service_name: {error}"), None))
}

/// A directory of the repository; `None` for its root.
pub(super) fn repository_path(path: Option<&str>) -> Result<Option<String>, Refused> {
    let Some(path) = path.and_then(normalize_directory) else { return Ok(None) };
    check_directory(path).map_err(|problem| invalid_request(format!("path: {problem}"), None))?;
    Ok(Some(path.to_owned()))
}

/// Without a credential, ssh uses the keys of the server's user, which only an admin of the whole cluster may do.
pub(super) fn check_ssh_key(caller: &Caller, repo: &Repo, credential: Option<&SecretName>) -> Result<(), Refused> {
    let uses_host_keys = repo.scheme() == Scheme::Ssh && credential.is_none();
    if uses_host_keys && auth::authorize(caller, Verb::ReachHost, Object::Cluster).is_err() {
        let hint = "store the key as a secret of the project, and name it in `credential` (`--credential`)";
        return Err(invalid_request(format!("{repo} needs an SSH key"), Some(hint)));
    }
    Ok(())
}

pub(super) fn check_credential(core: &Core, caller: &Caller, state: &State, name: &SecretName) -> Result<(), Refused> {
    authorize_change(core, caller, name)?;
    // The webhook would outlive the preview, and read the secret of the next project of that name.
    if name.project().is_some_and(|project| state.previews.contains_key(project)) {
        return Err(invalid_request(
            format!("{name} is a secret of a preview"),
            Some("use a secret of the original project"),
        ));
    }
    if state.credential(name).is_none() {
        return Err(refusal_to_error(Refusal::NoSecret(name.clone())));
    }
    Ok(())
}

pub(super) fn check_role(role: Role) -> Result<(), Refused> {
    if role < Role::Deployer {
        let subject = if role == Role::Viewer { "a viewer" } else { "the role `domains`" };
        return Err(invalid_request(format!("{subject} cannot deploy"), Some("omit `role`, or use deployer or admin")));
    }
    Ok(())
}

/// Finds a service by `PROJECT/SERVICE`, or by its own name if only one project has it.
fn find_service(state: &State, caller: &Caller, text: &str) -> Result<ServiceName, Refused> {
    let visible = state.services.keys().filter(|name| caller.can_see(&name.project));
    let mut found = visible.filter(|name| name.to_string() == text || name.service.as_str() == text);

    match (found.next(), found.next()) {
        (Some(name), None) => Ok(name.clone()),
        (Some(first), Some(second)) => Err(invalid_request(
            format!("`{text}` is ambiguous: it matches {first} and {second}"),
            Some("specify it as PROJECT/SERVICE"),
        )),
        (None, _) => Err(not_found(
            format!("there is no service {text}"),
            Some("deploy it first; for a repository with projects to deploy, set `infra` (`--infra`)"),
        )),
    }
}

fn random_letters(length: usize) -> String {
    (0..length).map(|_| char::from(ID_LETTERS[usize::from(rand::random::<u8>()) % ID_LETTERS.len()])).collect()
}

/// The URL to which a Git host sends its deliveries.
fn delivery_url(state: &State, id: &TokenId) -> String {
    let path = format!("/api/v1/webhooks/{id}/deliveries");
    if let Some(domain) = &state.settings.domain {
        return format!("https://{domain}{path}");
    }

    let server = server_addresses(state).into_values().next().unwrap_or_default();
    // Plain HTTP is for the server's own machine.
    let is_local = server.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback());
    let scheme = if is_local { "http" } else { "https" };
    format!("{scheme}://{server}{path}")
}

pub async fn list(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Action::LIST_WEBHOOKS, caller.scope())?;
    let state = core.read().await?;

    let polled = state.gitops_webhook().filter(|polled| is_visible_to(caller, polled));
    let polled = polled.map(|polled| webhook_info(core, sync::gitops_webhook_id(), None, &polled));
    let visible = state.webhooks.hooks.iter().filter(|(_, webhook)| is_visible_to(caller, webhook));
    let visible = visible.map(|(id, webhook)| webhook_info(core, id.clone(), Some(delivery_url(&state, id)), webhook));

    Ok(Response::Webhooks { webhooks: polled.into_iter().chain(visible).collect() })
}

fn webhook_info(core: &Core, id: TokenId, url: Option<String>, webhook: &Webhook) -> WebhookInfo {
    let status_error = core.caches.commit_status_errors.lock().get(&id).cloned();
    let commit = webhook.progress.last.as_ref().and_then(|last| last.commit.as_ref());
    let commit = commit.filter(|_| matches!(webhook.target, WebhookTarget::Infra { .. }));
    let projects = commit.and_then(|commit| project_results(&core.raft.state(), &webhook.name, &commit.id).cloned());
    WebhookInfo {
        id,
        name: webhook.name.clone(),
        repo: webhook.repo.clone(),
        branch: webhook.branch.clone(),
        target: webhook.target.clone(),
        filter: webhook.filter.clone(),
        credential: webhook.credential.clone(),
        url,
        role: webhook.role,
        project: webhook.project.clone(),
        confirmed: webhook.confirmable_service().map(|_| webhook.is_confirmed),
        created: webhook.created,
        by: actor_name(&webhook.by),
        busy: webhook.progress.pending.is_some(),
        last: webhook.progress.last.clone(),
        projects: projects.unwrap_or_default(),
        status_credential: webhook.status_credential().cloned(),
        status_error,
    }
}

fn is_visible_to(caller: &Caller, webhook: &Webhook) -> bool {
    webhook.project.as_ref().map_or(caller.projects.is_none(), |project| caller.can_see(project))
}

/// Finds a webhook by name or ID. One that is hidden from the caller is reported as not found.
pub(super) fn find(state: &State, caller: &Caller, name_or_id: &str) -> Result<(TokenId, Webhook), Refused> {
    let found = state.webhooks.find(name_or_id).map(|(id, webhook)| (id.clone(), webhook.clone()));
    let found = found.or_else(|| {
        Some((sync::gitops_webhook_id(), state.gitops_webhook().filter(|_| name_or_id == POLLED_REPO_NAME)?))
    });
    let found = found.filter(|(_, webhook)| is_visible_to(caller, webhook));
    found.ok_or_else(|| refusal_to_error(Refusal::NoWebhook(name_or_id.to_owned())))
}

pub async fn remove(core: &Core, caller: &Caller, name_or_id: &str) -> ApiResult {
    core.authorize(caller, Action::CHANGE_WEBHOOKS, caller.scope())?;
    let (id, _) = find(&*core.read().await?, caller, name_or_id)?;
    if id == sync::gitops_webhook_id() {
        let hint = "remove `repo` from [gitops] in cluster.toml, and deploy that file";
        return Err(invalid_request(
            format!("{POLLED_REPO_NAME} is not a webhook; it is the repository configured in cluster.toml"),
            Some(hint),
        ));
    }

    Ok(propose_update(core, caller, WebhookUpdate::Remove { id }).await?.response())
}

/// Runs the checks of a push with the webhook's rights. With `deploy`, executes it even if the branch has no new commits.
pub async fn test(core: &Core, caller: &Caller, name_or_id: &str, deploy: bool) -> ApiResult {
    let action = if deploy { Action::TRIGGER_WEBHOOKS } else { Action::LIST_WEBHOOKS };
    core.authorize(caller, action, caller.scope())?;
    let state = core.read().await?;
    let (id, webhook) = find(&state, caller, name_or_id)?;

    if deploy {
        if webhook.is_confirmed {
            core.authorize(caller, Action::TRIGGER_CONFIRMED_WEBHOOKS, Object::Cluster)?;
        }
        let id = Some(id).filter(|id| *id != sync::gitops_webhook_id());
        propose_update(core, caller, WebhookUpdate::RequestSync { id: id.clone() }).await?;

        let after = core.raft.state();
        let new_pushes = pushes_of(&after, id.as_ref()).map(|record| record.id);
        let operation = new_pushes.take_while(|push| *push > state.operations.last_id).last();
        let planned_changes = vec![match operation {
            Some(operation) => format!("started; `orca webhooks watch {operation}` follows it"),
            None => "started; `orca webhooks list` shows the result".to_owned(),
        }];
        return Ok(Response::WebhookTested { commit: None, planned_changes, operation });
    }

    Box::pin(sync::dry_run(core, &id, &webhook)).await.map_err(|refused| Refused {
        hint: confirmation::rights_hint(&webhook, &refused).or_else(|| refused.hint.clone()),
        ..refused
    })
}
