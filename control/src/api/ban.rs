//! Lists and changes the bans of the nodes. Each node keeps its own list, so only the event of a change is replicated.

use std::time::Duration;

use futures_util::future::join_all;
use orca_cluster::plan::route::node_addresses;
use orca_model::ban::{BanChange, BannedClient, DURATION_MAX, DURATION_MIN, format_duration};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::{Announcement, Command};
use orca_model::event::EventKind;
use orca_model::id::NodeId;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::client::{Refused, Response};
use serde::de::DeserializeOwned;

use crate::auth::{Action, Caller, Object, Verb};
use crate::clock::monotonic_now;
use crate::core::{ApiResult, Core, find_node};
use crate::refusal::{invalid_request, operation_failed};

/// Shorter than a client's timeout, so that it learns which node did not respond.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of clients that an event names.
const NAMED_CLIENTS_MAX: usize = 10;

pub async fn list(core: &Core, caller: &Caller, node: &str) -> ApiResult {
    core.authorize(caller, Verb::See, Object::Cluster)?;
    let id = find_node(&*core.read().await?, node)?;

    let bans = call_node(core, id, &AgentRpc::ListBans).await.map_err(operation_failed)?;
    Ok(Response::Bans { bans })
}

/// Sends a change to every node that has a proxy. A node that fails does not affect the others.
pub async fn change(core: &Core, caller: &Caller, change: BanChange) -> ApiResult {
    core.authorize(caller, Action::CHANGE_BANS, Object::Cluster)?;
    if let BanChange::Add { clients, duration } = &change {
        check_addition(core, clients, *duration).await?;
    }

    let state = core.read().await?;
    let nodes: Vec<NodeId> = state.nodes.keys().copied().filter(|node| !state.is_witness(*node)).collect();
    let request = AgentRpc::ChangeBans(change.clone());
    let responses = join_all(nodes.iter().map(|node| call_node::<Result<usize, String>>(core, *node, &request))).await;

    let mut changed = SortedMap::new();
    let mut failed = SortedMap::new();
    for (node, response) in nodes.into_iter().zip(responses) {
        match response {
            Ok(Ok(count)) => {
                changed.insert(state.node_name(node), count);
            }
            Ok(Err(reason)) | Err(reason) => {
                failed.insert(state.node_name(node), reason);
            }
        }
    }

    if changed.values().any(|count| *count > 0) {
        core.propose(caller, Command::Announce(vec![announcement(&change)])).await?;
    }
    Ok(Response::BansChanged { changed, failed })
}

/// The nodes check their exemptions themselves, but know each other's public addresses only while bans are in use.
async fn check_addition(core: &Core, clients: &SortedSet<BannedClient>, duration: Duration) -> Result<(), Refused> {
    if !(DURATION_MIN..=DURATION_MAX).contains(&duration) {
        let [min, max] = [DURATION_MIN, DURATION_MAX].map(format_duration);
        let hint = "to block a client permanently, use `deny` in the service";
        return Err(invalid_request(format!("a ban must last between {min} and {max}"), Some(hint)));
    }

    let addresses = node_addresses(core.overview().await?.view(monotonic_now()));
    match addresses.iter().find(|address| clients.contains(&BannedClient::of(**address))) {
        Some(address) => {
            Err(invalid_request(format!("{address} is the address of a node, which cannot be banned"), None))
        }
        None => Ok(()),
    }
}

async fn call_node<T: DeserializeOwned>(core: &Core, node: NodeId, request: &AgentRpc) -> Result<T, String> {
    let mut stream = core.call_agent(node, request).await.map_err(|error| error_chain(&error))?;
    stream.next_with_timeout(NODE_TIMEOUT).await.map_err(|error| error_chain(&error))
}

fn announcement(change: &BanChange) -> Announcement {
    let (kind, clients, result) = match change {
        BanChange::Add { clients, duration } => {
            (EventKind::ClientBanned, clients, format!("banned for {}", format_duration(*duration)))
        }
        BanChange::Remove { clients } => (EventKind::ClientUnbanned, clients, "no longer banned".to_owned()),
    };

    let named: Vec<String> = clients.iter().take(NAMED_CLIENTS_MAX).map(BannedClient::to_string).collect();
    let text = match clients.len() - named.len() {
        0 => format!("{} {result}", named.join(", ")),
        others => format!("{} and {others} more {result}", named.join(", ")),
    };
    Announcement { kind, service: None, replica: None, text }
}
