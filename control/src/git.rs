//! Deploys that follow a Git repository or a registry, through webhooks or by polling the `[gitops]` repository.
//!
//! Clients [`manage`] and [`edit`] webhooks. A Git host sends a [`delivery`], whose signature is verified and whose
//! [`payload`] describes a push or a [`pull_request`]. An accepted delivery is only stored in the cluster state, where it
//! stays until it is processed, so the next leader retries it.
//!
//! The leader's [`task`] then has [`sync`] do what the webhook's target requires: redeploy or rebuild a service, deploy
//! the projects of the repository, or update a preview. Each is an ordinary deploy with the rights of the webhook, which
//! an admin can raise by a [`confirmation`]. Clients follow its [`output`], and [`status`] reports the
//! result to the Git host.
//!
//! Builds also need repositories, so fetching is in [`checkout`](crate::checkout), and parsing the files in
//! [`reader`](crate::reader).

pub mod confirmation;
pub mod delivery;
pub mod edit;
pub mod manage;
pub mod output;
pub mod payload;
pub mod pull_request;
pub mod selection;
pub mod status;
pub mod sync;
pub mod task;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use orca_model::command::Command;
use orca_model::event::Actor;
use orca_model::git::repo::Repo;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::{Webhook, WebhookUpdate};
use orca_model::rights::Rights;
use orca_model::secret::TokenId;
use orca_model::state::State;
use orca_wire::message::client::Refused;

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
    let Rights { role, projects } = webhook.rights();

    Caller {
        token: id.clone(),
        name: format!("webhook {}", webhook.name),
        role,
        projects,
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
