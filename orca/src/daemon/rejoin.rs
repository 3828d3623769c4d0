//! Prepares the start of a node whose machine has a new address.
//!
//! A node stores its listen address when it joins. If the machine no longer has that address, the node uses the source address
//! of its route to the servers. The new address is stored only if a server responds, because a private network that comes up
//! late looks the same. Without a response, an agent uses the address for this run, and a server fails to start.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use orca_agent::Servers;
use orca_client::host::ServerArgs;
use orca_control::Layout;
use orca_model::id::NodeId;
use orca_model::time::Timestamp;
use orca_wire::client::ClientError;
use orca_wire::endpoint::DialError;
use orca_wire::identity::Identity;
use orca_wire::{Access, Client, Connection, Endpoint, Peer, Plane};
use tracing::{info, warn};

use super::addresses::source_address_for;
use super::data_dir;

/// Enough for one attempt at each of five servers.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(4_500);

/// Returns the listen address to use if the stored one is outdated. Does nothing on an ordinary start.
pub async fn prepare(args: &ServerArgs, data_dir: &Path) -> Option<SocketAddr> {
    let identity = Identity::load(&Layout::new(data_dir).node_dir(), None, Timestamp(0)).ok()?;
    let &Peer::Node { node, raft } = identity.peer() else { return None };
    let stored = data_dir::listen_address(args, data_dir);
    if args.listen.is_some() || is_local(stored.ip()) {
        return None;
    }

    let servers = other_servers(data_dir, node).await;
    // The agent needs the same endpoint, and reports the error.
    let endpoint = Endpoint::client(Access::Certificate(identity)).ok()?;
    let contacted = contact(endpoint, servers.clone()).await;

    if let Some(listen) = responding_server(&contacted).and_then(|server| listen_address_towards(server, stored.port()))
    {
        info!(from = %stored, to = %listen, "the address of this machine has changed");
        if let Err(error) = data_dir::write_listen_address(data_dir, listen) {
            warn!(%error, "cannot save the new listen address; the next start determines it again");
        }
        return Some(listen);
    }

    warn!(
        %stored,
        "this machine no longer has the node's address, and no server responds; check the network, or specify the new \
         address with --listen"
    );
    if raft.is_some() {
        None
    } else {
        servers.into_iter().find_map(|server| listen_address_towards(server, stored.port()))
    }
}

/// Connects as this node to the first of these servers that accepts it. The certificate may have expired.
pub async fn contact(endpoint: Endpoint, servers: Vec<SocketAddr>) -> Result<Connection, ClientError> {
    let client = Client::new(endpoint, Plane::Agent, servers);
    client.connection(CONTACT_TIMEOUT).await
}

fn listen_address_towards(server: SocketAddr, port: u16) -> Option<SocketAddr> {
    let ip = source_address_for(SocketAddr::new(server.ip().to_canonical(), server.port()))?;
    Some(SocketAddr::new(ip, port))
}

fn is_local(ip: IpAddr) -> bool {
    !UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

async fn other_servers(data_dir: &Path, this_node: NodeId) -> Vec<SocketAddr> {
    let known = Servers::open(data_dir.join(data_dir::SERVERS_FILE), None);
    let mut found = Vec::new();
    for (node, address) in known.addresses() {
        if *node != this_node
            && let Ok(mut resolved) = tokio::net::lookup_host(address.as_str()).await
        {
            found.extend(resolved.next());
        }
    }
    found
}

/// The server that completed a handshake. A refusal counts: a removed node has to start in order to stop its replicas.
fn responding_server(contacted: &Result<Connection, ClientError>) -> Option<SocketAddr> {
    match contacted {
        Ok(connection) => Some(connection.remote_address()),
        Err(ClientError::Dial(DialError::Refused { address, .. } | DialError::Unavailable { address, .. })) => {
            Some(*address)
        }
        Err(_) => None,
    }
}
