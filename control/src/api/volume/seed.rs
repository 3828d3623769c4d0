//! Creates a volume with initial content, from the client or from another Docker volume on a node.
//!
//! The content is written to a Docker volume with a unique name, and one log entry then makes it the volume's first copy,
//! unless the volume exists by then. Only earlier initial content (a seed) that no service has mounted is replaced. No
//! container can therefore see a partial copy, and no written data is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use orca_cluster::plan::seed;
use orca_model::backup::VolumeName;
use orca_model::command::Command;
use orca_model::command::requirement::VOLUME_COMMANDS;
use orca_model::command::volume::VolumeUpdate;
use orca_model::id::NodeId;
use orca_model::spec::Service;
use orca_model::volume::Location;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::client::Refused;
use orca_wire::message::seed::SeedMessage;
use orca_wire::message::volume::{FoundVolumes, NodeVolume, Seed, TransferReply, TransferRpc};
use orca_wire::stream::StreamError;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::warn;

use crate::api::host_access;
use crate::auth::{self, Action, Caller, Object, Verb};
use crate::clock::monotonic_now;
use crate::core::{Core, ItemStream, find_node, version};
use crate::refusal::{conflict, operation_failed};
use crate::volume::relay;
use crate::volume::relay::{FREE_BYTES_MIN, Transfer};

/// The timeout for a node to list its Docker volumes, which normally takes milliseconds.
const FIND_TIMEOUT: Duration = Duration::from_secs(10);

/// Looks for Docker volumes on every node.
pub async fn find(core: &Core, caller: &Caller, names: &BTreeSet<String>) -> Result<ItemStream<FoundVolumes>, Refused> {
    core.authorize(caller, Verb::Plan, Object::from(caller.project.as_ref()))?;
    let state = core.read().await?;
    VOLUME_COMMANDS.check(state.version).map_err(|error| version::unsupported(core, error))?;

    // Every first deploy of a Compose project sends this request, so a missing permission is a result, not an error.
    let is_allowed = auth::authorize(caller, Verb::ReachHost, Object::Cluster).is_ok();
    let mut searches = Vec::new();
    for (id, _) in state.nodes.iter().filter(|(_, node)| !node.witness) {
        searches.push(find_on(core, *id, state.node_name(*id), names, is_allowed));
    }
    let results = join_all(searches).await;

    let (sender, items) = mpsc::channel(results.len().max(1));
    for result in results {
        sender.try_send(Ok(result)).expect("the channel has room for every result");
    }
    Ok(items)
}

async fn find_on(core: &Core, id: NodeId, node: String, names: &BTreeSet<String>, is_allowed: bool) -> FoundVolumes {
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
    let last = match Box::pin(create(core, caller, request, &mut client)).await {
        Ok(bytes) => SeedMessage::Done { bytes },
        Err(refused) => SeedMessage::Refused(Box::new(refused)),
    };
    client.respond(&last).await
}

async fn create(core: &Core, caller: &Caller, request: &Seed, client: &mut Stream) -> Result<u64, Refused> {
    let Seed { volume, services, source } = request;
    core.authorize(caller, Verb::Deploy, Object::Project(&volume.project))?;
    if source.is_some() {
        core.authorize(caller, Action::COPY_NODE_VOLUME, Object::Cluster)?;
    }

    let state = core.read().await?;
    VOLUME_COMMANDS.check(state.version).map_err(|error| version::unsupported(core, error))?;
    if !state.accepts_seed(volume) {
        return Err(conflict(format!("volume {volume} already exists"), "deploy again to use its current data"));
    }
    host_access::authorize_volume_changes(core, caller, &state, [volume])?;

    let from = source.as_ref().map(|source| find_node(&state, &source.node)).transpose()?;
    let node = choose_node(core, volume, services, from).await?;
    let location = unique_location(volume);
    let seed_command = |is_complete| {
        Command::Volume(VolumeUpdate::Seed { volume: volume.clone(), node, location: location.clone(), is_complete })
    };

    let rpc = TransferRpc::Receive(vec![(volume.clone(), location.clone())]);
    let created = match copy(core, from.zip(source.as_ref()), (node, rpc), client).await {
        Ok(bytes) => core.propose(caller, seed_command(true)).await.map(|_| bytes),
        Err(refused) => Err(refused),
    };

    // This changes nothing if the first entry was committed after all.
    if created.is_err()
        && let Err(refused) = core.propose(caller, seed_command(false)).await
    {
        warn!(%volume, %location, error = refused.message, "cannot have an incomplete copy deleted");
    }
    created
}

/// The node for a new volume and the services that will use it.
pub(super) async fn choose_node(
    core: &Core,
    volume: &VolumeName,
    services: &[Service],
    preferred: Option<NodeId>,
) -> Result<NodeId, Refused> {
    let overview = core.overview().await?;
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

/// Returns the number of bytes when the target has verified them and written them to disk.
async fn copy(
    core: &Core,
    source: Option<(NodeId, &NodeVolume)>,
    (to, receive): (NodeId, TransferRpc),
    client: &mut Stream,
) -> Result<u64, Refused> {
    let node = core.raft.state().node_name(to);
    let prepare = TransferRpc::Prepare { volumes: BTreeMap::new(), replicas: Vec::new(), secrets: BTreeMap::new() };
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

    let mut target = Transfer::open(core, to, receive).await?;
    client.allow_long_pauses();
    client.send(&SeedMessage::Started { node }).await.map_err(|error| operation_failed(error_chain(&error)))?;

    let Some(mut sender) = sender else {
        return Ok(relay::copy_initial_content(("the client", &mut client.receiver), &mut target, bytes_max).await?);
    };
    let cancelled = client.closed();
    tokio::select! {
        copied = relay::copy_initial_content(sender.name_and_receiver(), &mut target, bytes_max) => Ok(copied?),
        () = cancelled => Err(operation_failed("the client disconnected".to_owned())),
    }
}
