//! Creates, lists, removes and tests webhooks, and accepts deliveries from Git hosts. A delivery is authenticated by
//! its signature, which requires the webhook's secret.

pub(crate) mod edit;
pub(crate) mod sync;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use aws_lc_rs::{constant_time, digest, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use orca_model::command::requirement::PULL_REQUESTS;
use orca_model::command::{Command, Refusal};
use orca_model::event::Actor;
use orca_model::id::{Label, ServiceName};
use orca_model::secret::{Scope, SecretName, TokenId};
use orca_model::spec::gitops::{directory, normalize_directory};
use orca_model::state::{Role, State};
use orca_model::webhook::delivery::{Commit, Push, Signature, form_payload, from_form};
use orca_model::webhook::image::TaggedImage;
use orca_model::webhook::pull_request::{PullRequestChange, PullRequestEvent};
use orca_model::webhook::repo::{Repo, Scheme};
use orca_model::webhook::{Ignored, POLLED, Progress, Webhook, WebhookTarget, WebhookUpdate};
use orca_wire::message::client::{NewWebhook, Refused, Response, WebhookInfo};

use crate::api::secret::{authorize_change, data_key, vault_refusal};
use crate::auth::{self, Caller, Object, Verb};
use crate::clock::now;
use crate::core::{ApiResult, Core, actor_name, version};
use crate::pki::vault::{SealContext, Secret, VaultError};
use crate::refusal::{conflict, invalid, not_found, refused};
use crate::session::servers_of;

/// The length of a generated secret, in characters: 160 bits.
const SECRET_LENGTH: usize = 32;
const ID_LETTERS: &[u8] = b"abcdefghijklmnopqrstuvwxyz234567";

/// The ID of the commit or the name of the image that a delivery was accepted for, or the reason for ignoring it.
type DeliveryResult = Result<Result<String, Ignored>, Refused>;

/// A webhook is a credential and outlives the token that created it, so this requires permission to create tokens.
pub async fn add(core: &Core, caller: &Caller, new: NewWebhook) -> ApiResult {
    let NewWebhook { repo, service_name, branch, secret, infra, path, credential, role, previews } = new;
    let state = core.read().await?;
    let label = || Label::new(&service_name).map_err(|error| invalid(format!("service_name: {error}"), None));

    let (name, target, project) = match (infra, previews) {
        (true, Some(_)) => return Err(invalid("`infra` and `previews` need separate webhooks".to_owned(), None)),
        (true, None) => {
            let path = repository_path(path.as_deref())?;
            (label()?.to_string(), WebhookTarget::Infra { path }, caller.project.clone())
        }
        (false, Some(rules)) => {
            let project = label()?;
            core.authorise_name(caller, Verb::ChangeTokens, Object::Project(&project))?;
            version::require(core, PULL_REQUESTS).await?;
            if role == Some(Role::Admin) {
                let message = "a pull request cannot have the admin role".to_owned();
                return Err(invalid(message, Some("omit `role`")));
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
                return Err(invalid(message, None));
            }
            (
                service.to_string(),
                WebhookTarget::Redeploy(service.clone()),
                Some(core.raft.state().owner(&service.project).clone()),
            )
        }
    };

    core.authorize(caller, Verb::ChangeTokens, project.as_ref().into())?;
    if let Some(name) = &credential {
        check_credential(core, caller, &state, name)?;
    }
    if infra {
        check_encryption(&state, &repo)?;
    }
    if !matches!(target, WebhookTarget::Redeploy(_)) {
        check_ssh_key(caller, &repo, credential.as_ref())?;
    }
    if name == POLLED {
        let message = format!("the name {POLLED} is reserved for the repository in cluster.toml");
        return Err(invalid(message, Some("choose another `service_name`")));
    }
    role.map_or(Ok(()), check_role)?;

    let generated_secret = secret.is_none().then(|| random_letters(SECRET_LENGTH));
    let secret = secret.or_else(|| generated_secret.clone()).unwrap_or_default();
    if secret.is_empty() {
        return Err(invalid("the secret is empty".to_owned(), Some("omit it to generate one")));
    }

    let id: TokenId =
        random_letters(orca_model::secret::TOKEN_ID_LENGTH).parse().expect("these are the letters of an ID");
    let key = data_key(core, caller, Scope::Cluster).await?;
    let sealed = core.vault.seal(&key, &SealContext::key(&seal_name(&id), 1), &Secret::new(secret.into_bytes()));

    let webhook = Webhook {
        name: name.clone(),
        repo,
        branch,
        target,
        secret: sealed.map_err(vault_refusal)?,
        credential,
        role: role.unwrap_or(Role::Deployer),
        project,
        created: now(),
        by: caller.actor(),
        progress: Progress::default(),
    };

    let url = delivery_url(&state, &id);
    propose_update(core, caller, WebhookUpdate::Add { id: id.clone(), webhook: Box::new(webhook) }).await?;
    Ok(Response::Webhook { id, name, url, secret: generated_secret })
}

/// A directory of the repository; `None` for its root.
fn repository_path(path: Option<&str>) -> Result<Option<String>, Refused> {
    let Some(path) = path.and_then(normalize_directory) else { return Ok(None) };
    directory(path).map_err(|problem| invalid(format!("path: {problem}"), None))?;
    Ok(Some(path.to_owned()))
}

fn check_encryption(state: &State, repo: &Repo) -> Result<(), Refused> {
    state
        .settings
        .gitops
        .clone()
        .unwrap_or_default()
        .rejection_reason(repo)
        .map_or(Ok(()), |reason| Err(invalid(reason, None)))
}

/// Without a credential, ssh uses the keys of the server's user, which only an admin of the whole cluster may do.
fn check_ssh_key(caller: &Caller, repo: &Repo, credential: Option<&SecretName>) -> Result<(), Refused> {
    let uses_host_keys = repo.scheme() == Scheme::Ssh && credential.is_none();
    if uses_host_keys && auth::authorize(caller, Verb::ReachHost, Object::Cluster).is_err() {
        let hint = "store the key as a secret of the project, and name it in `credential` (`--credential`)";
        return Err(invalid(format!("{repo} needs an SSH key"), Some(hint)));
    }
    Ok(())
}

fn check_credential(core: &Core, caller: &Caller, state: &State, name: &SecretName) -> Result<(), Refused> {
    authorize_change(core, caller, name)?;
    // The webhook would outlive the preview, and read the secret of the next project of that name.
    if name.project().is_some_and(|project| state.previews.contains_key(project)) {
        return Err(invalid(format!("{name} is a secret of a preview"), Some("use a secret of the original project")));
    }
    if state.credential(name).is_none() {
        return Err(refused(Refusal::NoSecret(name.clone())));
    }
    Ok(())
}

fn check_role(role: Role) -> Result<(), Refused> {
    if role == Role::Viewer {
        return Err(invalid("a viewer cannot deploy".to_owned(), Some("omit `role`, or use deployer or admin")));
    }
    Ok(())
}

/// Finds a service by `PROJECT/SERVICE`, or by its own name if only one project has it.
fn find_service(state: &State, caller: &Caller, text: &str) -> Result<ServiceName, Refused> {
    let visible = state.services.keys().filter(|name| caller.sees(&name.project));
    let mut found = visible.filter(|name| name.to_string() == text || name.service.as_str() == text);

    match (found.next(), found.next()) {
        (Some(name), None) => Ok(name.clone()),
        (Some(first), Some(second)) => Err(invalid(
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

/// The name under which the webhook's secret is sealed.
fn seal_name(id: &TokenId) -> String {
    format!("webhook-{id}")
}

/// The URL to which a Git host sends its deliveries.
fn delivery_url(state: &State, id: &TokenId) -> String {
    let path = format!("/api/v1/webhooks/{id}/deliveries");
    if let Some(domain) = &state.settings.domain {
        return format!("https://{domain}{path}");
    }

    let server = servers_of(state).into_values().next().unwrap_or_default();
    // Plain HTTP is for the server's own machine.
    let is_local = server.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback());
    let scheme = if is_local { "http" } else { "https" };
    format!("{scheme}://{server}{path}")
}

pub async fn list(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::ListTokens, caller.project.as_ref().into())?;
    let state = core.read().await?;

    let polled = state.polled().filter(|polled| is_visible_to(caller, polled));
    let polled = polled.map(|polled| webhook_info(sync::polled_id(), None, &polled));
    let visible = state.webhooks.hooks.iter().filter(|(_, webhook)| is_visible_to(caller, webhook));
    let visible = visible.map(|(id, webhook)| webhook_info(id.clone(), Some(delivery_url(&state, id)), webhook));

    Ok(Response::Webhooks { webhooks: polled.into_iter().chain(visible).collect() })
}

fn webhook_info(id: TokenId, url: Option<String>, webhook: &Webhook) -> WebhookInfo {
    WebhookInfo {
        id,
        name: webhook.name.clone(),
        repo: webhook.repo.clone(),
        branch: webhook.branch.clone(),
        target: webhook.target.clone(),
        credential: webhook.credential.clone(),
        url,
        role: webhook.role,
        project: webhook.project.clone(),
        created: webhook.created,
        by: actor_name(&webhook.by),
        busy: webhook.progress.pending.is_some(),
        last: webhook.progress.last.clone(),
    }
}

fn is_visible_to(caller: &Caller, webhook: &Webhook) -> bool {
    caller.project.is_none() || caller.project == webhook.project
}

/// Finds a webhook by name or ID. One that is hidden from the caller is reported as not found.
fn find(state: &State, caller: &Caller, name_or_id: &str) -> Result<(TokenId, Webhook), Refused> {
    let found = state.webhooks.find(name_or_id).map(|(id, webhook)| (id.clone(), webhook.clone()));
    let found = found.or_else(|| Some((sync::polled_id(), state.polled().filter(|_| name_or_id == POLLED)?)));
    let found = found.filter(|(_, webhook)| is_visible_to(caller, webhook));
    found.ok_or_else(|| refused(Refusal::NoWebhook(name_or_id.to_owned())))
}

pub async fn remove(core: &Core, caller: &Caller, name_or_id: &str) -> ApiResult {
    core.authorize(caller, Verb::ChangeTokens, caller.project.as_ref().into())?;
    let (id, _) = find(&*core.read().await?, caller, name_or_id)?;
    if id == sync::polled_id() {
        let hint = "remove `repo` from [gitops] in cluster.toml, and deploy that file";
        return Err(invalid(
            format!("{POLLED} is not a webhook; it is the repository configured in cluster.toml"),
            Some(hint),
        ));
    }

    Ok(propose_update(core, caller, WebhookUpdate::Remove { id }).await?.response())
}

/// Dry-runs a push. With `deploy`, executes it even if the branch has no new commits.
pub async fn test(core: &Core, caller: &Caller, name_or_id: &str, deploy: bool) -> ApiResult {
    let verb = if deploy { Verb::ChangeTokens } else { Verb::ListTokens };
    core.authorize(caller, verb, caller.project.as_ref().into())?;
    let state = core.read().await?;
    let (id, webhook) = find(&state, caller, name_or_id)?;

    if deploy {
        let id = Some(id).filter(|id| *id != sync::polled_id());
        propose_update(core, caller, WebhookUpdate::RequestSync { id }).await?;
        let actions = vec!["started; `orca webhooks list` shows the result".to_owned()];
        return Ok(Response::WebhookTested { commit: None, planned_changes: actions });
    }

    match &webhook.target {
        WebhookTarget::Redeploy(service) if sync::has_build(&state, service) => {
            let actions = vec![format!("{service}: builds the pushed commit and deploys its image")];
            Ok(Response::WebhookTested { commit: None, planned_changes: actions })
        }
        WebhookTarget::Redeploy(service) if state.services.contains_key(service) => {
            let actions = vec![format!("{service}: pulls the image again and replaces all replicas")];
            Ok(Response::WebhookTested { commit: None, planned_changes: actions })
        }
        WebhookTarget::Redeploy(service) => Err(refused(Refusal::NoService(service.clone()))),
        WebhookTarget::Previews { project, path: _, rules } => {
            let actions = sync::preview::check(&state, project, &webhook.repo, rules)?;
            Ok(Response::WebhookTested { commit: None, planned_changes: actions })
        }
        WebhookTarget::Infra { .. } => {
            let (commit, actions) =
                Box::pin(sync::dry_run(core, &id, &webhook)).await.map_err(|reason| invalid(reason, None))?;
            Ok(Response::WebhookTested { commit: Some(commit), planned_changes: actions })
        }
    }
}

async fn propose_update(core: &Core, caller: &Caller, update: WebhookUpdate) -> Result<crate::core::Changed, Refused> {
    core.propose(caller, Command::Webhook(Box::new(update))).await
}

/// Whether the body is signed with the secret of this webhook.
pub fn verify(core: &Core, id: &TokenId, signature: Signature<'_>, body: &[u8]) -> Result<bool, Refused> {
    let state = core.raft.state();
    let Some(webhook) = state.webhooks.hooks.get(id) else { return Ok(false) };

    let missing_key = || VaultError::Value { place: format!("the secret of webhook {}", webhook.name) };
    let key = state.data_keys.get(&webhook.secret.key).ok_or_else(missing_key).map_err(vault_refusal)?;
    let secret =
        core.vault.open_value(&key.key, &SealContext::key(&seal_name(id), webhook.secret.version), &webhook.secret);
    let secret = secret.map_err(vault_refusal)?;

    Ok(match signature {
        Signature::Hmac(tag) => {
            let key = hmac::Key::new(hmac::HMAC_SHA256, secret.expose());
            let is_signed = |bytes: &[u8]| hmac::verify(&key, bytes, &tag).is_ok();
            is_signed(body) || form_payload(body).is_some_and(|payload| is_signed(&payload))
        }
        Signature::Token(presented) => matches_secret(id, presented.as_bytes(), &secret),
        Signature::Query(encoded) => matches_secret(id, &from_form(encoded.as_bytes()), &secret),
    })
}

/// Compares HMACs, which have equal lengths, so that the secret's length does not leak.
fn matches_secret(id: &TokenId, presented: &[u8], secret: &Secret) -> bool {
    let key = hmac::Key::new(hmac::HMAC_SHA256, id.as_str().as_bytes());
    let presented = hmac::sign(&key, presented);
    let expected = hmac::sign(&key, secret.expose());
    constant_time::verify_slices_are_equal(presented.as_ref(), expected.as_ref()).is_ok()
}

/// Accepts a push with a valid signature. It is executed after the response, by the leader at that time.
pub async fn deliver_push(
    core: &Core,
    source: SocketAddr,
    id: &TokenId,
    delivery: Option<String>,
    push: Push,
) -> DeliveryResult {
    let state = core.read().await?;
    let webhook = webhook_by_id(&state, id)?;

    // An ignored push creates no log entry.
    if let Err(ignored) = state.check_webhook_push(webhook, delivery.as_deref(), &push, now()) {
        return Ok(Err(ignored));
    }

    let commit = push.commit.clone();
    let caller = Caller { source, ..caller(id, webhook, Some(&commit)) };
    let accepted = propose_update(core, &caller, WebhookUpdate::AcceptPush { id: id.clone(), delivery, push }).await?;
    Ok(if accepted.detail.is_some() { Ok(commit.id) } else { Err(Ignored::Known) })
}

/// Accepts a successful workflow as a push of its commit.
pub async fn deliver_workflow(
    core: &Core,
    source: SocketAddr,
    id: &TokenId,
    delivery: Option<String>,
    push: Push,
) -> DeliveryResult {
    let state = core.read().await?;
    match webhook_by_id(&state, id)?.target {
        WebhookTarget::Redeploy(_) => deliver_push(core, source, id, delivery, push).await,
        // It would deploy the head of the branch, which the workflow may not have tested.
        WebhookTarget::Infra { .. } => Ok(Err(Ignored::PushesOnly)),
        WebhookTarget::Previews { .. } => Ok(Err(Ignored::PullRequestsOnly)),
    }
}

/// Accepts a registry's announcement of the image that the webhook's service uses.
pub async fn deliver_image(
    core: &Core,
    source: SocketAddr,
    id: &TokenId,
    image: &TaggedImage,
    body: &[u8],
) -> DeliveryResult {
    let state = core.read().await?;
    let webhook = webhook_by_id(&state, id)?;
    let WebhookTarget::Redeploy(service) = &webhook.target else { return Ok(Err(Ignored::PushesOnly)) };
    let deployed = state.services.get(service).ok_or_else(|| refused(Refusal::NoService(service.clone())))?;
    if !image.is_used_by(&deployed.spec().source) {
        return Ok(Err(Ignored::OtherImage));
    }

    // The same signed payload can be sent in many forms.
    let fingerprint = STANDARD.encode(digest::digest(&digest::SHA256, form_payload(body).as_deref().unwrap_or(body)));
    if webhook.progress.has_received(&fingerprint) {
        return Ok(Err(Ignored::Seen));
    }

    let caller = Caller { source, ..caller(id, webhook, None) };
    let accepted = propose_update(core, &caller, WebhookUpdate::Publish { id: id.clone(), fingerprint }).await?;
    Ok(if accepted.detail.is_some() { Ok(format!("{}:{}", image.name, image.tag)) } else { Err(Ignored::Seen) })
}

pub async fn creates_previews(core: &Core, id: &TokenId) -> Result<bool, Refused> {
    let state = core.read().await?;
    Ok(webhook_by_id(&state, id)?.target.is_previews())
}

/// Accepts an event of a pull request. Its preview is changed after the response, by the leader at that time.
pub async fn deliver_pull_request(
    core: &Core,
    source: SocketAddr,
    id: &TokenId,
    event: PullRequestEvent,
) -> DeliveryResult {
    let state = core.read().await?;
    let webhook = webhook_by_id(&state, id)?;

    // An ignored event creates no log entry.
    let mut pull_requests = webhook.progress.pull_requests.clone();
    if let Err(ignored) = pull_requests.take((&webhook.repo, &webhook.branch), event.clone(), now()) {
        return Ok(Err(ignored));
    }

    let subject = match &event.change {
        PullRequestChange::Updated { number, .. } => format!("pull request {number}"),
        PullRequestChange::WorkflowSucceeded { commit } => commit.clone(),
    };

    let caller = Caller { source, ..caller(id, webhook, None) };
    let accepted = propose_update(core, &caller, WebhookUpdate::AcceptPullRequest { id: id.clone(), event }).await?;
    Ok(if accepted.detail.is_some() { Ok(subject) } else { Err(Ignored::Outdated) })
}

fn webhook_by_id<'a>(state: &'a State, id: &TokenId) -> Result<&'a Webhook, Refused> {
    state.webhooks.hooks.get(id).ok_or_else(|| refused(Refusal::NoWebhook(id.to_string())))
}

/// The caller that a webhook acts as. Its changes are attributed to the author of the commit.
pub fn caller(id: &TokenId, webhook: &Webhook, commit: Option<&Commit>) -> Caller {
    let push = commit.map(|commit| Actor::Push {
        webhook: webhook.name.clone(),
        commit: commit.id.clone(),
        author: commit.author.clone(),
    });
    Caller {
        token: id.clone(),
        name: format!("webhook {}", webhook.name),
        role: webhook.role,
        project: webhook.project.clone(),
        source: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0),
        push,
    }
}
