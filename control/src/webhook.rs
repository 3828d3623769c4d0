//! Webhooks, which deploy after a push to a Git repository or a registry. Clients manage them, Git hosts send
//! deliveries to them, and the leader synchronizes the cluster with each accepted delivery.

pub(crate) mod confirmation;
pub(crate) mod delivery;
pub(crate) mod edit;
mod manage;
pub(crate) mod payload;
pub(crate) mod pull_request;
pub(crate) mod selection;
pub(crate) mod status;
pub(crate) mod sync;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use orca_model::command::Command;
use orca_model::event::Actor;
use orca_model::rights::Rights;
use orca_model::secret::TokenId;
use orca_model::state::State;
use orca_model::webhook::delivery::Commit;
use orca_model::webhook::repo::Repo;
use orca_model::webhook::{Webhook, WebhookUpdate};
use orca_wire::message::client::Refused;

pub use self::manage::{add, list, remove, test};
use crate::auth::Caller;
use crate::core::{AppliedChange, Core};
use crate::refusal::invalid_request;

/// The caller that a webhook acts as. Its changes are attributed to the author of the commit.
pub fn webhook_caller(id: &TokenId, webhook: &Webhook, commit: Option<&Commit>) -> Caller {
    let push = commit.map(|commit| Actor::Push {
        webhook: webhook.name.clone(),
        commit: commit.id.clone(),
        author: commit.author.clone(),
    });
    let Rights { role, project } = webhook.rights();

    Caller {
        token: id.clone(),
        name: format!("webhook {}", webhook.name),
        role,
        project,
        source: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0),
        push,
    }
}

async fn propose_update(core: &Core, caller: &Caller, update: WebhookUpdate) -> Result<AppliedChange, Refused> {
    core.propose(caller, Command::Webhook(Box::new(update))).await
}

/// The name under which the webhook's secret is sealed.
fn seal_name(id: &TokenId) -> String {
    format!("webhook-{id}")
}

/// Refuses a repository that the `[gitops]` settings do not allow to be fetched without encryption.
fn check_encryption(state: &State, repo: &Repo) -> Result<(), Refused> {
    let rules = state.settings.gitops.clone().unwrap_or_default();
    rules.rejection_reason(repo).map_or(Ok(()), |reason| Err(invalid_request(reason, None)))
}
