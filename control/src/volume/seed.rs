//! Creates a volume with initial content, from the client, a Git checkout or another Docker volume on a node.
//!
//! The content is written to a Docker volume with a unique name, and one log entry then makes it the volume's first copy,
//! unless the volume exists by then. Only earlier initial content (a seed) that no service has mounted is replaced. No
//! container can therefore see a partial copy, and no written data is lost. It runs as an [operation](crate::operation).

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use orca_cluster::volume::seed;
use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::Command;
use orca_model::id::NodeId;
use orca_model::operation::{OperationKind, OperationStep, PendingCopy};
use orca_model::spec::Service;
use orca_model::state::State;
use orca_model::volume::Location;
use orca_model::volume::command::VolumeUpdate;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::client::{Reason, Refused};
use orca_wire::message::seed::SeedMessage;
use orca_wire::message::volume::{FoundVolumes, NodeVolume, Seed, TransferReply, TransferRpc};
use orca_wire::stream::StreamError;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::auth::{self, Action, Caller, Object, Verb};
use crate::clock::monotonic_now;
use crate::core::{Core, ItemStream, find_node};
use crate::host_access;
use crate::operation::{self, OperationRequest, StepContext, Steps};
use crate::refusal::{conflict, operation_failed};
use crate::volume::relay;
use crate::volume::relay::{FREE_BYTES_MIN, ServerDirectory, Transfer};

/// The timeout for a node to list its Docker volumes, which normally takes milliseconds.
const FIND_TIMEOUT: Duration = Duration::from_secs(10);

struct SeedSteps<'a> {
    caller: &'a Caller,
    request: &'a Seed,
    requester: Requester<'a>,
    /// The bytes that the target has verified and written to disk.
    bytes: u64,
}

/// The requester provides the content, unless the request names a Docker volume.
enum Requester<'a> {
    Client(&'a mut Stream),
    Server { directory: Option<&'a ServerDirectory> },
}

/// Looks for Docker volumes on every node.
pub async fn find(
    core: &Core,
    caller: &Caller,
    names: &SortedSet<String>,
) -> Result<ItemStream<FoundVolumes>, Refused> {
    core.authorize(caller, Verb::Plan, caller.scope())?;
    let state = core.read().await?;

    // Every first deploy of a Compose project sends this request, so a missing permission is a result, not an error.
    let is_allowed = auth::authorize(caller, Verb::ReachHost, Object::Cluster).is_ok();
    let results = search_nodes(core, &state, names, is_allowed).await;

    let (sender, items) = mpsc::channel(results.len().max(1));
    for result in results {
        sender.try_send(Ok(result)).expect("the channel has room for every result");
    }
    Ok(items)
}

pub async fn search_nodes(
    core: &Core,
    state: &State,
    names: &SortedSet<String>,
    is_allowed: bool,
) -> Vec<FoundVolumes> {
    let mut searches = Vec::new();
    for (id, _) in state.nodes.iter().filter(|(_, node)| !node.witness) {
        searches.push(find_on(core, *id, state.node_name(*id), names, is_allowed));
    }
    join_all(searches).await
}

async fn find_on(core: &Core, id: NodeId, node: String, names: &SortedSet<String>, is_allowed: bool) -> FoundVolumes {
    if !is_allowed {
        return FoundVolumes { node, names: Err("only an admin can read the Docker volumes of a node".to_owned()) };
    }
    let names = match timeout(FIND_TIMEOUT, relay::request(core, id, TransferRpc::Find(names.clone()))).await {
        Ok(Ok(TransferReply::Found { names })) => Ok(names),
        Ok(Ok(_)) => Err(relay::unexpected_reply(&node).to_string()),
        Ok(Err(error)) => Err(error_chain(&error)),
        Err(_) => Err(format!("{node} has not responded")),
    };
    FoundVolumes { node, names }
}

pub async fn run(core: &Core, caller: &Caller, request: &Seed, mut client: Stream) -> Result<(), StreamError> {
    let last = match Box::pin(create(core, caller, request, Requester::Client(&mut client))).await {
        Ok(bytes) => SeedMessage::Done { bytes },
        Err(refused) => SeedMessage::Refused(Box::new(refused)),
    };
    client.respond(&last).await
}

/// Creates a volume from the Docker volume that the request names, or else from this directory of the server.
pub async fn run_without_client(
    core: &Core,
    caller: &Caller,
    request: &Seed,
    directory: Option<&ServerDirectory>,
) -> Result<u64, Refused> {
    create(core, caller, request, Requester::Server { directory }).await
}

async fn create(core: &Core, caller: &Caller, request: &Seed, requester: Requester<'_>) -> Result<u64, Refused> {
    let volume = &request.volume;
    core.authorize(caller, Verb::Deploy, Object::Project(&volume.project))?;
    if request.source.is_some() {
        core.authorize(caller, Action::COPY_NODE_VOLUME, Object::Cluster)?;
    }

    let state = core.read().await?;
    check_target_volume(core, caller, &state, volume)?;

    let kind = OperationKind::Seed { volume: volume.clone() };
    let volume_sets = vec![SortedSet::from([volume.clone()])];
    let mut steps = SeedSteps { caller, request, requester, bytes: 0 };
    operation::run(core, OperationRequest { kind, caller: caller.actor(), volume_sets }, &mut steps).await?;
    Ok(steps.bytes)
}

fn check_target_volume(core: &Core, caller: &Caller, state: &State, volume: &VolumeName) -> Result<(), Refused> {
    if !state.accepts_seed(volume) {
        return Err(conflict(format!("volume {volume} already exists"), "deploy again to use its current data"));
    }
    host_access::authorize_volume_changes(core, caller, state, [volume])
}

impl Steps for SeedSteps<'_> {
    fn execute<'a>(&'a mut self, context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>> {
        match context.operation.step {
            OperationStep::Copy => Box::pin(self.copy(context)),
            OperationStep::Switch => Box::pin(self.switch(context)),
            _ => Box::pin(std::future::ready(Err(context.unexpected_step()))),
        }
    }

    fn wait_for_disconnect(&mut self) -> BoxFuture<'_, ()> {
        match &self.requester {
            Requester::Client(client) => Box::pin(client.closed()),
            Requester::Server { .. } => Box::pin(std::future::pending()),
        }
    }

    fn interruption_reason(&self) -> Reason {
        Reason::NoQuorum
    }
}

impl SeedSteps<'_> {
    async fn copy(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let core = context.core;
        let Seed { volume, services, source } = self.request;

        // The volume may have changed while the operation was queued.
        let state = core.read().await?;
        check_target_volume(core, self.caller, &state, volume)?;

        let from = source.as_ref().map(|source| find_node(&state, &source.node)).transpose()?;
        let node = choose_node(core, volume, services, from).await?;
        let target = PendingCopy { volume: volume.clone(), node, location: unique_location(volume) };
        self.bytes = copy_content(context, from.zip(source.as_ref()), target, &mut self.requester).await?;
        Ok(())
    }

    async fn switch(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        for PendingCopy { volume, node, location } in context.operation.new_copies.clone() {
            let update = VolumeUpdate::Seed { volume, node, location, is_complete: true };
            context.core.propose(self.caller, Command::Volume(update)).await?;
        }
        Ok(())
    }
}

/// The node for a new volume and the services that will use it.
pub(super) async fn choose_node(
    core: &Core,
    volume: &VolumeName,
    services: &[Service],
    preferred: Option<NodeId>,
) -> Result<NodeId, Refused> {
    let overview = core.overview_after_reports().await?;
    seed::node(overview.view(monotonic_now()), &volume.project, services, preferred).map_err(|refused| {
        let reasons: Vec<String> =
            refused.iter().map(|(id, reason)| format!("{}: {reason}", overview.state.node_name(*id))).collect();
        let message = format!("no node can run all services of volume {volume} ({})", reasons.join("; "));
        conflict(message, "add a node, or change the placement or resources of these services")
    })
}

/// A Docker volume that no container can mount before a record names it.
pub(super) fn unique_location(volume: &VolumeName) -> Location {
    let project = volume.project.hyphenated();
    let name = volume.volume.hyphenated();
    Location::Docker(format!("orca-{project}.{name}.seed{:016x}", rand::random::<u64>()))
}

/// Stores the copies in the operation before their node creates them, so that any leader can have them deleted.
pub(super) async fn open_target(
    context: &StepContext<'_>,
    node: NodeId,
    copies: Vec<PendingCopy>,
) -> Result<Transfer, Refused> {
    context.record(|operation| operation.new_copies.extend_from_slice(&copies)).await?;

    let targets = copies.into_iter().map(|copy| (copy.volume, copy.location)).collect();
    Ok(Transfer::open(context.core, node, TransferRpc::Receive(targets)).await?)
}

/// Returns the number of bytes when the target has verified them and written them to disk.
async fn copy_content(
    context: &StepContext<'_>,
    source: Option<(NodeId, &NodeVolume)>,
    copy: PendingCopy,
    requester: &mut Requester<'_>,
) -> Result<u64, Refused> {
    let core = context.core;
    let to = copy.node;
    let node = core.raft.state().node_name(to);
    let prepare = TransferRpc::Prepare { volumes: SortedMap::new(), replicas: Vec::new(), secrets: SortedMap::new() };
    let TransferReply::Prepared { free_bytes, .. } = relay::request(core, to, prepare).await? else {
        return Err(relay::unexpected_reply(&node).into());
    };
    let bytes_max = free_bytes.saturating_sub(FREE_BYTES_MIN);

    let mut sender = None;
    if let Some((from, NodeVolume { node: _, name, subpath })) = source {
        let rpc = TransferRpc::SendSeed { name: name.clone(), subpath: subpath.clone() };
        // A source that is in use fails here, before the target creates anything.
        sender.insert(Transfer::open(core, from, rpc).await?).reply().await?;
    }

    let mut target = open_target(context, to, vec![copy]).await?;
    let progress = |done| context.report_progress(done, 0);
    let client = match requester {
        Requester::Client(client) => client,
        Requester::Server { directory } => {
            let copied = match (&mut sender, *directory) {
                (Some(sender), _) => {
                    relay::copy_initial_content(sender.name_and_receiver(), &mut target, bytes_max, progress).await
                }
                (None, Some(directory)) => relay::copy_directory(directory, &mut target, bytes_max, progress).await,
                (None, None) => {
                    return Err(operation_failed("the seed has no source; this is a bug in Orca".to_owned()));
                }
            };
            return Ok(copied?);
        }
    };

    client.allow_long_pauses();
    client.send(&SeedMessage::Started { node }).await.map_err(|error| operation_failed(error_chain(&error)))?;

    // If the client sends the content, its disconnection fails the transfer itself.
    let is_from_node = sender.is_some();
    let disconnected = client.closed();
    let incoming = match &mut sender {
        Some(sender) => sender.name_and_receiver(),
        None => ("the client", &mut client.receiver),
    };
    let copying = relay::copy_initial_content(incoming, &mut target, bytes_max, progress);

    tokio::select! {
        copied = copying => Ok(copied?),
        () = disconnected, if is_from_node => Err(operation_failed("the client disconnected".to_owned())),
    }
}
