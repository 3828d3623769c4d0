//! Receives `orca push`, and copies images that are in no registry to further nodes.

use std::time::Duration;

use futures_util::future::join_all;
use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::command::Command;
use orca_model::id::{Label, NodeId};
use orca_model::image::access::is_engine_reference;
use orca_model::image::command::ImageCommand;
use orca_model::image::{LocalSource, check, is_mutable_tag};
use orca_model::report::replica::{Engine, NodeReport};
use orca_model::spec::Source;
use orca_model::state::{Availability, RevisionRecord, State};
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::client::Refused;
use orca_wire::message::image::{ImageMessage, ImageOwner, ImageRpc};
use orca_wire::stream::StreamError;

use super::{ImageError, look_up};
use crate::auth::{Action, Caller, Object};
use crate::core::Core;
use crate::refusal::{invalid_request, operation_failed};
use crate::session::AgentRpcError;
use crate::session::image::{ImageHolder, relay};

/// How long a client may take to offer its image.
const OFFER_WAIT_MAX: Duration = Duration::from_secs(30);

/// Copies one image from one node, which then saves it only once.
struct Transfer<'a> {
    core: &'a Core,
    state: &'a State,
    content: &'a str,
    name: Option<&'a str>,
    owner: Option<ImageOwner>,
    from: NodeId,
}

impl Transfer<'_> {
    /// Copies the image concurrently to those of `nodes` that use it. If none of them stores it, the others are
    /// tried one at a time. Returns the nodes that have stored it.
    async fn distribute(
        &self,
        nodes: Vec<NodeId>,
        nodes_using_image: &SortedSet<NodeId>,
    ) -> Result<Vec<NodeId>, ImageError> {
        let (user_nodes, others): (Vec<NodeId>, Vec<NodeId>) =
            nodes.into_iter().partition(|node| nodes_using_image.contains(node));
        let mut rounds = vec![user_nodes];
        rounds.extend(others.into_iter().map(|node| vec![node]));

        let mut stored = Vec::new();
        let mut last_error = None;
        for round in rounds {
            let copies: Vec<_> = round.into_iter().map(|node| self.copy(node)).collect();
            for result in join_all(copies).await {
                match result {
                    Ok(node) => stored.push(node),
                    Err(error) => last_error = Some(error),
                }
            }
            if !stored.is_empty() {
                return Ok(stored);
            }
        }
        last_error.map_or(Ok(stored), Err)
    }

    async fn copy(&self, to: NodeId) -> Result<NodeId, ImageError> {
        let mut receiver = open_receiver(self.core, to, self.name, self.owner.clone()).await?;
        let holder = self.core.sessions.offer(self.from, self.state.node_name(self.from), self.content).await;
        let ImageHolder { offer, mut stream, .. } = holder.map_err(ImageError::Failed)?.ok_or(ImageError::Removed)?;

        let relayed = relay(offer, &mut stream, &mut receiver).await;
        relayed.map(|()| to).map_err(|reason| ImageError::Relay { node: self.state.node_name(to), reason })
    }
}

/// Receives an image from a client, and stores it on at least two nodes. Without a `project`, all projects share it.
pub async fn push(
    core: &Core,
    caller: &Caller,
    name: &str,
    project: Option<Label>,
    mut client: Stream,
) -> Result<(), StreamError> {
    let result = match store(core, caller, name, project, &mut client).await {
        Ok(nodes) => ImageMessage::Stored { nodes },
        Err(refused) => ImageMessage::Refused(Box::new(refused)),
    };
    client.respond(&result).await
}

/// Returns the names of the nodes that have stored the image.
async fn store(
    core: &Core,
    caller: &Caller,
    name: &str,
    project: Option<Label>,
    client: &mut Stream,
) -> Result<Vec<String>, Refused> {
    // Image names are shared by all projects, also by services with host access.
    core.authorize(caller, Action::PUSH_IMAGES, Object::Cluster)?;

    check(name).map_err(|error| invalid_request(error.to_string(), None))?;
    if !is_mutable_tag(name) {
        return Err(invalid_request("a pushed image is named by a tag, not by a digest".to_owned(), None));
    }
    if is_engine_reference(name) {
        return Err(invalid_request(
            "image IDs and names below `orca.invalid/` are reserved; tag the image differently".to_owned(),
            None,
        ));
    }

    let ImageMessage::Offer(offer) = client.next_with_timeout(OFFER_WAIT_MAX).await.map_err(push_interrupted)? else {
        return Err(invalid_request("a push must start with an offer".to_owned(), None));
    };

    let state = core.read().await?;
    let project = project.map(|project| state.owner(&project).clone());
    let owner = Some(project.clone().map_or(ImageOwner::AllProjects, ImageOwner::Project));

    let connected = core.sessions.workers().await;
    let mut nodes = candidates(core, &state, &offer.architecture);
    nodes.retain(|node| connected.contains(node));

    // A node with an earlier version of the image needs the fewest layers.
    let earlier = look_up(core, &state, &SortedSet::from([name.to_owned()])).await;
    let mut nodes_using_image =
        nodes_running(&state, |record| matches!(&record.spec.source, Source::Image(image) if image == name));
    nodes_using_image.extend(earlier.iter().filter(|(_, images)| !images.is_empty()).map(|(node, _)| *node));
    nodes.stable_sort_by_key(|node| !nodes_using_image.contains(node));
    let Some((&first, others)) = nodes.split_first() else {
        let message = format!("{name} is for {}, and no available node has that architecture", offer.architecture);
        return Err(invalid_request(
            message,
            Some("build it with `docker build --platform` for the architecture of the nodes"),
        ));
    };

    let content = offer.content_id.clone();
    let architecture = offer.architecture.clone();
    let mut receiver = open_receiver(core, first, Some(name), owner.clone())
        .await
        .map_err(|error| operation_failed(error_chain(&error)))?;
    let first_name = state.node_name(first);
    relay(offer, client, &mut receiver).await.map_err(|reason| operation_failed(format!("{first_name}: {reason}")))?;
    let record = ImageCommand::RecordPush { name: name.to_owned(), project, content: content.clone(), architecture };
    Box::pin(core.propose(caller, Command::Image(record))).await?;

    let copy_count = others.iter().filter(|node| nodes_using_image.contains(*node)).count().max(1);
    for node in others.iter().take(copy_count) {
        client.send(&ImageMessage::Copying { node: state.node_name(*node) }).await.map_err(push_interrupted)?;
    }
    let transfer = Transfer { core, state: &state, content: &content, name: Some(name), owner, from: first };
    let copies = Box::pin(transfer.distribute(others.to_vec(), &nodes_using_image)).await;
    let copies =
        copies.map_err(|error| operation_failed(format!("{name} is on {first_name} only: {}", error_chain(&error))))?;
    Ok(std::iter::once(first).chain(copies).map(|node| state.node_name(node)).collect())
}

fn push_interrupted(error: StreamError) -> Refused {
    operation_failed(format!("the push was interrupted: {}", error_chain(&error)))
}

/// Copies an image to a second node, unless no other can run it. The nodes that run its service all get it now, so that
/// a rolling update does not wait for one copy after another. The error is the text that the state records.
pub async fn replicate(core: &Core, local: &LocalSource) -> Result<(), String> {
    let state = core.raft.state();
    // Counting the copies needs a response from every node, so a new image does not wait for that.
    let holders = core.sessions.find_holders(&state, &local.content, if local.is_replicated { 2 } else { 1 }).await?;
    let holders: Vec<NodeId> = holders.into_iter().map(|holder| holder.node).collect();
    let from = match holders[..] {
        [] => return Err("no node has the image".to_owned()),
        [holder] => holder,
        _ => return Ok(()),
    };

    let mut nodes = candidates(core, &state, &local.architecture);
    nodes.retain(|node| *node != from);
    let nodes_using_image = nodes_running(&state, |record| {
        record.local_image.as_ref().is_some_and(|source| source.content == local.content)
    });
    let transfer = Transfer { core, state: &state, content: &local.content, name: None, owner: None, from };
    Box::pin(transfer.distribute(nodes, &nodes_using_image)).await.map(drop).map_err(|error| error_chain(&error))
}

/// The nodes with a replica, of any revision, of the services whose target revision matches.
fn nodes_running(state: &State, matches: impl Fn(&RevisionRecord) -> bool) -> SortedSet<NodeId> {
    let mut nodes = SortedSet::new();
    for (name, _) in state.services.iter().filter(|(_, deployed)| matches(deployed.target_record())) {
        nodes.extend(state.placements_of(name).map(|(_, placement)| placement.node));
    }
    nodes
}

/// The nodes that can run an image of this architecture, or have not reported theirs yet.
fn candidates(core: &Core, state: &State, architecture: &str) -> Vec<NodeId> {
    let overview = core.overview.borrow();
    let serving =
        state.nodes.iter().filter(|(_, node)| !node.witness && !node.dead && node.availability == Availability::Serve);
    serving
        .map(|(id, _)| *id)
        .filter(|node| {
            overview.inventory.node_report(*node).is_none_or(|node_report| can_run(node_report, architecture))
        })
        .collect()
}

fn can_run(node_report: &NodeReport, architecture: &str) -> bool {
    node_report.facts.architecture == architecture
        && !matches!(node_report.facts.container_engine, Engine::Unreachable { .. })
}

async fn open_receiver(
    core: &Core,
    node: NodeId,
    name: Option<&str>,
    owner: Option<ImageOwner>,
) -> Result<Stream, AgentRpcError> {
    let rpc = AgentRpc::Image(ImageRpc::Receive { name: name.map(str::to_owned), owner });
    core.call_agent(node, &rpc).await
}
