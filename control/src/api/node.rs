//! Joins, configures and removes nodes.
//!
//! A join token permits only joining. The leader checks the machine's clock, probes a server's address, and proposes
//! `Admit`, which consumes the token. A repeated request with the same token and key gets the same response. A server
//! also receives the vault's root key, sealed to its own key, so the unseal key never leaves its machine. A node's ID
//! is the index of the entry that admitted it, so no Raft ID is reused.

pub mod rebalance;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use orca_model::command::{Command, CommandDetail, NewNode};
use orca_model::secret::TokenId;
use orca_model::state::{Availability, JoinToken, NodeRole, Role};
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use orca_wire::identity::Token;
use orca_wire::message::agent::{AgentRpc, DATAPLANE_SWITCH_TIMEOUT, DataPlaneSwitched};
use orca_wire::message::client::{Join, JoinResponse, Reason, Response};
use tokio::net::UdpSocket;
use tokio::time::timeout;
use tracing::info;

use crate::auth::{Action, Caller, Object, Verb};
use crate::clock::{monotonic_now, now};
use crate::core::{ApiResult, Core, find_node};
use crate::pki::cluster_ca::open_authority;
use crate::refusal::{invalid_request, new_refusal, operation_failed};
use crate::session::server_addresses;

/// Maximum clock skew between a machine and this server. Certificates and schedules depend on the clock.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5 * 60);

/// The number of probes of a server's address, each with a timeout of [`PROBE_TIMEOUT`].
const PROBE_ATTEMPTS: u32 = 10;
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// Admits a machine that presents a join token as a node. A witness is a server that only votes and runs no replicas.
pub async fn join(core: &Core, token: &TokenId, source: SocketAddr, join: Join) -> ApiResult {
    core.wait_for_leadership().await?;
    let state = core.read().await?;
    let Join { name, address, role, witness, is_isolated, key, sealing_key, version, clock } = join;
    crate::rehearsal::check_join(&state, is_isolated)?;
    let role = if witness { Some(NodeRole::Server) } else { role };

    let server_clock = now();
    let skew = clock.since(server_clock).max(server_clock.since(clock));
    if skew > CLOCK_SKEW_MAX {
        let message = format!(
            "the clock of this machine shows {}, but the cluster's shows {}; set the clock before joining",
            clock.format_utc_minute(),
            server_clock.format_utc_minute()
        );
        return Err(invalid_request(message, Some("`timedatectl set-ntp true` keeps it synchronized")));
    }

    let record = state.join_tokens.get(token);
    let role = match (record.and_then(|record| record.role), role) {
        (Some(token_role), Some(requested_role)) if token_role != requested_role => {
            let message = format!(
                "this token joins a machine as {}, not as {}",
                role_with_article(token_role),
                role_with_article(requested_role)
            );
            return Err(invalid_request(message, Some("create another with `orca token create --join`")));
        }
        (None, Some(NodeRole::Server))
            if state.next_role() == NodeRole::Agent && record.is_some_and(|record| record.used_by.is_none()) =>
        {
            let message = "the cluster has its three servers, so this join token admits only an agent".to_owned();
            return Err(invalid_request(message, Some("create another with `orca token create --join --server`")));
        }
        (token_role, requested_role) => {
            token_role.or(requested_role).unwrap_or_else(|| {
                match record.and_then(|record| state.nodes.get(&record.used_by?)) {
                    // A repeated request keeps the role that was assigned.
                    Some(node) => node.role,
                    None => state.next_role(),
                }
            })
        }
    };

    let sealed_root_key = match role {
        NodeRole::Server => {
            probe_address(&address).await.map_err(|reason| {
                let message = format!("other servers cannot reach this machine at {address} over UDP: {reason}");
                invalid_request(message, Some(&unreachable_server_hint(&address, source.ip().to_canonical(), witness)))
            })?;
            Some(core.vault.seal_root_to(&sealing_key).map_err(|error| invalid_request(error_chain(&error), None))?)
        }
        NodeRole::Agent => None,
    };
    let address = match role {
        NodeRole::Server => address,
        NodeRole::Agent => source.ip().to_canonical().to_string(),
    };

    let new_node = NewNode {
        name: name.clone(),
        address,
        sealing_key,
        role,
        token: Some(token.clone()),
        root: sealed_root_key,
        witness,
    };
    let caller =
        Caller { token: token.clone(), name: "join".to_owned(), role: Role::Admin, projects: None, source, push: None };
    let changed = core.propose(&caller, Command::Admit(new_node)).await?;
    let Some(CommandDetail::Node(node)) = changed.detail else {
        return Err(operation_failed("the node was admitted without an ID; this is a bug in Orca".to_owned()));
    };
    core.sessions.inbox.record_admission(node, monotonic_now());

    let state = core.raft.state();
    // A repeated request keeps the assigned role, even if it requests another.
    let role = state.nodes.get(&node).map_or(role, |node| node.role);
    let raft_id = (role == NodeRole::Server).then_some(node.0);
    let ca = open_authority(&state, &core.vault).map_err(|error| operation_failed(error_chain(&error)))?;
    let issued =
        ca.issue_node(&key.0, node, raft_id, now()).map_err(|error| invalid_request(error_chain(&error), None))?;

    info!(node = %name, version, %source, ?role, "node joined");
    let cluster = state.cluster.as_ref().map(|cluster| cluster.name.to_string()).unwrap_or_default();
    let witness = state.is_witness(node);
    Ok(Response::Joined(Box::new(JoinResponse {
        node,
        role,
        witness,
        issued,
        cluster,
        servers: server_addresses(&state),
    })))
}

/// The next steps for a server that does not respond at `address`, and whose request came from `source`.
fn unreachable_server_hint(address: &str, source: IpAddr, is_witness: bool) -> String {
    let translated =
        address.parse::<SocketAddr>().ok().filter(|address| address.ip() != source && !source.is_loopback());
    let advice = match translated {
        Some(address) => {
            let public_address = SocketAddr::new(source, address.port());
            format!("it connects from {source}: behind NAT, open the port and add --advertise {public_address}")
        }
        None => "open that port, or specify the correct address with --advertise HOST:PORT".to_owned(),
    };

    if is_witness { advice } else { format!("{advice}, or join with --agent") }
}

fn role_with_article(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Server => "a server",
        NodeRole::Agent => "an agent",
    }
}

#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the name does not resolve to an address")]
    Unresolved,
    #[error("no response")]
    NoResponse,
    #[error("a different process responds at that address")]
    OtherProcess,
}

/// Checks that the joining machine responds at this address. It runs an echo service until it has joined.
async fn probe_address(address: &str) -> Result<(), ProbeError> {
    let target = tokio::net::lookup_host(address).await?.next();
    let target = target.ok_or(ProbeError::Unresolved)?;
    let local_ip: IpAddr = match target {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((local_ip, 0)).await?;
    socket.connect(target).await?;

    let nonce: [u8; 16] = rand::random();
    let mut last_error = ProbeError::NoResponse;
    for _ in 0..PROBE_ATTEMPTS {
        let mut echo = [0; 17];
        let exchange = async {
            socket.send(&nonce).await?;
            socket.recv(&mut echo).await
        };
        match timeout(PROBE_TIMEOUT, exchange).await {
            Ok(Ok(length)) if echo.get(..length) == Some(&nonce[..]) => return Ok(()),
            Ok(Ok(_)) => last_error = ProbeError::OtherProcess,
            Ok(Err(error)) => {
                last_error = ProbeError::Io(error);
                tokio::time::sleep(PROBE_TIMEOUT).await;
            }
            Err(_) => {}
        }
    }
    Err(last_error)
}

pub async fn create_join_token(core: &Core, caller: &Caller, role: Option<NodeRole>, expires: Timestamp) -> ApiResult {
    core.authorize(caller, Action::CREATE_JOIN_TOKENS, Object::Cluster)?;
    let created = now();
    if expires <= created {
        return Err(invalid_request("the token would expire before it is created".to_owned(), None));
    }

    let token = Token::create(core.identity.ca_fingerprint);
    let record = JoinToken { hash: token.secret.hash(), role, created, expires, used_by: None };
    core.propose(caller, Command::CreateJoinToken { id: token.id.clone(), token: record }).await?;
    Ok(Response::Token { id: token.id.clone(), text: token.reveal().to_string() })
}

pub async fn set_availability(core: &Core, caller: &Caller, node: &str, availability: Availability) -> ApiResult {
    core.authorize(caller, Verb::ChangeNodes, Object::Cluster)?;
    let node = find_node(&*core.read().await?, node)?;
    Ok(core.propose(caller, Command::SetNodeAvailability { node, availability }).await?.response())
}

pub async fn switch_dataplane(core: &Core, caller: &Caller, node: &str, on: bool) -> ApiResult {
    core.authorize(caller, Verb::ChangeNodes, Object::Cluster)?;
    let state = core.read().await?;
    let id = find_node(&state, node)?;

    let switching = async {
        let mut stream =
            core.call_agent(id, &AgentRpc::SetDataPlane { on }).await.map_err(|error| error_chain(&error))?;
        stream
            .next_with_timeout::<DataPlaneSwitched>(DATAPLANE_SWITCH_TIMEOUT)
            .await
            .map_err(|error| error_chain(&error))
    };
    let reason = match switching.await {
        Ok(DataPlaneSwitched::Done { description }) => {
            info!(node = state.node_name(id), on, by = caller.name, "eBPF forwarding setting changed");
            return Ok(Response::DataPlane { description });
        }
        Ok(DataPlaneSwitched::Failed { reason: failed }) | Err(failed) => failed,
    };

    let setting = if on { "on" } else { "off" };
    let hint = format!("on the machine itself, `sudo orca dataplane {setting}` works without the cluster");
    Err(new_refusal(
        Reason::Failed,
        format!("{} could not change the setting: {reason}", state.node_name(id)),
        Some(&hint),
    ))
}

pub async fn remove(core: &Core, caller: &Caller, node: &str) -> ApiResult {
    core.authorize(caller, Verb::ChangeNodes, Object::Cluster)?;
    let node = find_node(&*core.read().await?, node)?;
    Ok(core.propose(caller, Command::RemoveNode { node }).await?.response())
}
