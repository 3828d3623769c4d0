//! Accepts deliveries from Git hosts and registries. A delivery is authenticated by its signature, which requires the
//! webhook's secret. It is only recorded in the cluster state here; [`sync`](super::sync) acts on it later.
//!
//! Each `deliver_*` function checks the delivery against the current state first, so that an ignored one creates no
//! entry in the Raft log. Applying the entry can still find nothing to change, for example if the same delivery arrived
//! twice at once. The applied change then has no `detail`, and the delivery is reported as ignored.

use std::net::SocketAddr;

use aws_lc_rs::{constant_time, digest, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use orca_cluster::image::tagged::TaggedImage;
use orca_model::command::Refusal;
use orca_model::git::webhook::delivery::Push;
use orca_model::git::webhook::filter::WorkflowIdentity;
use orca_model::git::webhook::pull_request::PullRequestChange;
use orca_model::git::webhook::{IgnoreReason, Webhook, WebhookTarget, WebhookUpdate};
use orca_model::secret::TokenId;
use orca_model::state::State;
use orca_wire::message::client::Refused;

use super::payload::{Signature, form_payload, from_form};
use super::selection::PullRequestDelivery;
use super::{propose_update, seal_name, webhook_caller};
use crate::auth::Caller;
use crate::clock::now;
use crate::core::Core;
use crate::pki::vault::{Secret, VaultError};
use crate::refusal::refusal_to_error;
use crate::secret::vault_refusal;

/// The outer error is a failure to process the delivery. The inner result is what it was accepted for, such as the ID
/// of a commit or the name of an image, or the reason for ignoring it.
type DeliveryResult = Result<Result<String, IgnoreReason>, Refused>;

/// Whether the body is signed with the secret of this webhook.
pub fn verify_signature(core: &Core, id: &TokenId, signature: Signature<'_>, body: &[u8]) -> Result<bool, Refused> {
    let state = core.raft.state();
    let Some(webhook) = state.webhooks.hooks.get(id) else { return Ok(false) };

    let secret = core.vault.open_key(&state, &seal_name(id), &webhook.secret).map_err(vault_refusal)?;
    let secret = secret.ok_or_else(|| {
        vault_refusal(VaultError::Value { description: format!("the secret of webhook {}", webhook.name) })
    })?;

    Ok(match signature {
        Signature::Hmac(tag) => {
            let key = hmac::Key::new(hmac::HMAC_SHA256, secret.expose());
            let is_signed = |bytes: &[u8]| hmac::verify(&key, bytes, &tag).is_ok();
            // Of a form-encoded body, GitHub signs the whole form, and Gitea only the JSON in it.
            is_signed(body) || form_payload(body).is_some_and(|payload| is_signed(&payload))
        }
        Signature::Standard { id: message_id, timestamp, signatures } => {
            let message = [message_id.as_bytes(), timestamp.as_bytes(), body].join(&b'.');
            has_standard_signature(secret.expose(), &message, signatures)
        }
        Signature::Token(presented) => matches_secret(id, presented.as_bytes(), &secret),
        Signature::Query(encoded) => matches_secret(id, &from_form(encoded.as_bytes()), &secret),
    })
}

/// Whether one of the signatures is valid. The secret is `whsec_` followed by the key in base64.
fn has_standard_signature(secret: &[u8], message: &[u8], signatures: &str) -> bool {
    let Some(key) = secret.strip_prefix(b"whsec_").and_then(|encoded| STANDARD.decode(encoded).ok()) else {
        return false;
    };
    let expected = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), message);

    let mut tags = signatures.split(' ').filter_map(|signature| STANDARD.decode(signature.strip_prefix("v1,")?).ok());
    !key.is_empty() && tags.any(|tag| constant_time::verify_slices_are_equal(&tag, expected.as_ref()).is_ok())
}

/// Whether `presented` is the secret. Their HMACs are compared, which have equal lengths, so that the time of the
/// comparison does not reveal the secret's length. Any key serves that purpose, so the webhook's ID is used.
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
    if !webhook_by_id(&state, id)?.filter.workflows.is_empty() {
        // This webhook deploys a commit only when a CI workflow has succeeded for it.
        return Ok(Err(IgnoreReason::AwaitsWorkflow));
    }
    accept_commit(core, &state, source, id, delivery, push).await
}

/// Records the commit of a push or a workflow, unless it is known. `delivery` is the Git host's ID of the delivery.
async fn accept_commit(
    core: &Core,
    state: &State,
    source: SocketAddr,
    id: &TokenId,
    delivery: Option<String>,
    push: Push,
) -> DeliveryResult {
    let webhook = webhook_by_id(state, id)?;

    if let Err(ignored) = state.check_webhook_push(webhook, delivery.as_deref(), &push, now()) {
        return Ok(Err(ignored));
    }

    let commit = push.commit.clone();
    let caller = Caller { source, ..webhook_caller(id, webhook, Some(&commit)) };
    let accepted = propose_update(core, &caller, WebhookUpdate::AcceptPush { id: id.clone(), delivery, push }).await?;
    Ok(if accepted.detail.is_some() { Ok(commit.id) } else { Err(IgnoreReason::KnownCommit) })
}

/// Accepts a successful workflow as a push of its commit.
pub async fn deliver_workflow(
    core: &Core,
    source: SocketAddr,
    id: &TokenId,
    delivery: Option<String>,
    push: Push,
    workflow: &WorkflowIdentity,
) -> DeliveryResult {
    let state = core.read().await?;
    let webhook = webhook_by_id(&state, id)?;
    if let Err(ignored) = webhook.filter.check_workflow(workflow) {
        return Ok(Err(ignored));
    }

    match webhook.target {
        WebhookTarget::Redeploy(_) => accept_commit(core, &state, source, id, delivery, push).await,
        // An infra webhook deploys the head of the branch, which the workflow may not have tested.
        WebhookTarget::Infra { .. } => Ok(Err(IgnoreReason::PushesOnly)),
        WebhookTarget::Previews { .. } => Ok(Err(IgnoreReason::PullRequestsOnly)),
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
    let WebhookTarget::Redeploy(service) = &webhook.target else { return Ok(Err(IgnoreReason::PushesOnly)) };
    let deployed = state.services.get(service).ok_or_else(|| refusal_to_error(Refusal::NoService(service.clone())))?;
    if !image.is_used_by(&deployed.spec().source) {
        return Ok(Err(IgnoreReason::OtherImage));
    }

    // A repeated delivery is recognized by the hash of its payload. A form is decoded first, because the same signed
    // payload has many form encodings.
    let fingerprint = STANDARD.encode(digest::digest(&digest::SHA256, form_payload(body).as_deref().unwrap_or(body)));
    if webhook.progress.has_received(&fingerprint) {
        return Ok(Err(IgnoreReason::DuplicateDelivery));
    }

    let caller = Caller { source, ..webhook_caller(id, webhook, None) };
    let accepted = propose_update(core, &caller, WebhookUpdate::Publish { id: id.clone(), fingerprint }).await?;
    Ok(if accepted.detail.is_some() {
        Ok(format!("{}:{}", image.name, image.tag))
    } else {
        Err(IgnoreReason::DuplicateDelivery)
    })
}

pub async fn creates_previews(core: &Core, id: &TokenId) -> Result<bool, Refused> {
    let state = core.read().await?;
    Ok(webhook_by_id(&state, id)?.target.targets_previews())
}

/// Accepts an event of a pull request. Its preview is changed after the response, by the leader at that time.
pub async fn deliver_pull_request(
    core: &Core,
    source: SocketAddr,
    id: &TokenId,
    delivery: PullRequestDelivery,
) -> DeliveryResult {
    let state = core.read().await?;
    let webhook = webhook_by_id(&state, id)?;

    let event = match delivery.select(&webhook.filter, &webhook.progress.pull_requests) {
        Ok(event) => event,
        Err(ignored) => return Ok(Err(ignored)),
    };

    // The event is tried on a copy, to learn whether applying it would have an effect.
    let mut pull_requests = webhook.progress.pull_requests.clone();
    if let Err(ignored) = pull_requests.accept((&webhook.repo, &webhook.branch), event.clone(), now()) {
        return Ok(Err(ignored));
    }

    let subject = match &event.change {
        PullRequestChange::Updated { number, .. } => format!("pull request {number}"),
        PullRequestChange::WorkflowSucceeded { commit } => commit.clone(),
    };

    let caller = Caller { source, ..webhook_caller(id, webhook, None) };
    let accepted = propose_update(core, &caller, WebhookUpdate::AcceptPullRequest { id: id.clone(), event }).await?;
    Ok(if accepted.detail.is_some() { Ok(subject) } else { Err(IgnoreReason::Outdated) })
}

fn webhook_by_id<'a>(state: &'a State, id: &TokenId) -> Result<&'a Webhook, Refused> {
    state.webhooks.hooks.get(id).ok_or_else(|| refusal_to_error(Refusal::NoWebhook(id.to_string())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standard_signature_is_verified_with_the_decoded_secret() {
        // The tag was computed with Python's `hmac`.
        let secret = b"whsec_a2tra2tra2tra2tra2tra2tra2tra2tra2tra2tra2s=";
        let signature = "v1,eqEradDQyJwjzx3o0+GZJuXoqg0ilMf1FVbgDmFiik4=";

        assert!(has_standard_signature(secret, b"id.1.{}", signature));
        assert!(has_standard_signature(secret, b"id.1.{}", &format!("v2,AAAA v1,AAAA {signature}")));
        assert!(!has_standard_signature(secret, b"id.2.{}", signature));
        assert!(!has_standard_signature(secret.strip_prefix(b"whsec_").unwrap(), b"id.1.{}", signature));
        assert!(!has_standard_signature(secret, b"id.1.{}", "v1,"));
    }
}
