//! Loads a local image from the repository into the engine of a node that needs it. The node verifies its content ID.

use std::time::Duration;

use futures_util::future::BoxFuture;
use orca_cluster::backup::image::{RecordedOwner, recorded_owner, restorable_name, restore_kind};
use orca_cluster::backup::readers::repository_readers;
use orca_model::backup::image::ImageUpdate;
use orca_model::collections::SortedSet;
use orca_model::event::Actor;
use orca_model::id::NodeId;
use orca_model::state::State;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::{AgentRpc, Images};
use orca_wire::message::backup::{Access, BackupTask};
use orca_wire::message::client::{Reason, Refused};
use orca_wire::message::image::{ImageOwner, ImageRpc};

use super::{ImageError, open_repository, receive_offer, record, transfer};
use crate::backup::repository_access;
use crate::clock::now;
use crate::core::Core;
use crate::operation::{self, OperationRequest, StepContext, Steps};
use crate::refusal::operation_failed;

/// How long a node may take to resolve an image name. Docker does so in milliseconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

struct ImageRestoreSteps {
    content: String,
    node: NodeId,
}

impl Steps for ImageRestoreSteps {
    fn execute<'a>(&'a mut self, context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>> {
        Box::pin(load(context, &self.content, self.node))
    }

    fn interruption_reason(&self) -> Reason {
        Reason::NoQuorum
    }
}

/// Returns whether the image was loaded, or `None` if this server is not the leader.
pub async fn restore(core: &Core, content: &str, node: NodeId) -> Option<bool> {
    let state = core.read().await.ok()?;
    let Some(kind) = restore_kind(&state, content, node, now()) else { return Some(false) };

    let request = OperationRequest { kind, caller: Actor::Orca, volume_sets: Vec::new() };
    let mut steps = ImageRestoreSteps { content: content.to_owned(), node };
    match Box::pin(operation::run(core, request, &mut steps)).await.map_err(Refused::from) {
        Ok(()) => Some(true),
        Err(refused) => (refused.reason != Reason::NoQuorum).then_some(false),
    }
}

/// Tries each node that may have a repository with the image.
async fn load(context: &StepContext<'_>, content: &str, node: NodeId) -> Result<(), Refused> {
    let core = context.core;
    let state = core.raft.state();
    let access = repository_access(core, &state)?;
    let receive = receive_request(core, &state, content).await;

    let mut errors = Vec::new();
    for reader in repository_readers(&state, &access.repository, &core.sessions.workers().await) {
        match Box::pin(load_from(context, &access, reader, content, node, &receive)).await {
            Ok(()) => {
                record(core, ImageUpdate::Restored { content: content.to_owned(), node }).await;
                return Ok(());
            }
            // All nodes see the same bucket.
            Err(ImageError::Missing) if !access.repository.is_directory() => break,
            Err(ImageError::Missing) => {}
            Err(error) => errors.push(format!("{}: {}", state.node_name(reader), error_chain(&error))),
        }
    }

    if errors.is_empty() {
        errors.push("the repository has no backup of the image".to_owned());
    }
    Err(operation_failed(errors.join("; ")))
}

async fn load_from(
    context: &StepContext<'_>,
    access: &Access,
    reader: NodeId,
    content: &str,
    node: NodeId,
    receive: &AgentRpc,
) -> Result<(), ImageError> {
    let task = BackupTask::ReadImage { content: content.to_owned() };
    let mut repository = open_repository(context.core, reader, access, task).await?;
    let offer = receive_offer(&mut repository, content).await?;

    let mut receiver = context.core.call_agent(node, receive).await?;
    transfer(context, offer, &mut repository, &mut receiver).await
}

/// The request that gives the image its former name and owner.
async fn receive_request(core: &Core, state: &State, content: &str) -> AgentRpc {
    let mut name = restorable_name(state, content).map(str::to_owned);
    if let Some(candidate) = &name
        && !is_unused_name(core, candidate).await
    {
        name = None;
    }

    let owner = recorded_owner(state, content).map(|owner| match owner {
        RecordedOwner::AllProjects => ImageOwner::AllProjects,
        RecordedOwner::Project(project) => ImageOwner::Project(project),
    });
    AgentRpc::Image(ImageRpc::Receive { name, owner })
}

/// Whether no connected node has an image of this name, such as a build that is about to be deployed.
async fn is_unused_name(core: &Core, name: &str) -> bool {
    let request = AgentRpc::Images(SortedSet::from([name.to_owned()]));
    for node in core.sessions.workers().await {
        let Ok(mut stream) = core.call_agent(node, &request).await else { return false };
        let response = stream.next_with_timeout::<Images>(LOOKUP_TIMEOUT).await;
        if !matches!(response, Ok(Images::Found(images)) if images.is_empty()) {
            return false;
        }
    }
    true
}
