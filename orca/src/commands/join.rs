//! `join`: adds this machine to a cluster with one request and a join token. The issued identity is stored in the data
//! directory, so a later `orca server` in that directory runs as the same node. On a machine that is already a node, the
//! command only updates the stored addresses. `witness` joins in the same way, as a server without workloads.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use orca_agent::Servers;
use orca_client::commands::terminal;
use orca_client::context::with_port;
use orca_client::exit::{Exit, Failure};
use orca_client::host::{JoinArgs, ServerArgs, WitnessArgs, host_name};
use orca_client::options::node_role;
use orca_client::output::Output;
use orca_client::output::text::Text;
use orca_client::session::decode;
use orca_control::Layout;
use orca_model::secret::OpaqueBytes;
use orca_model::state::NodeRole;
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use orca_wire::client::ClientError;
use orca_wire::endpoint::LocalError;
use orca_wire::identity::{Identity, IdentityError, KeyRequest, SealingKey, Token, file as private_file};
use orca_wire::message::client::{Join, JoinResponse, Request, Response};
use orca_wire::{Access, Client, Endpoint, Peer, Plane};
use tokio::net::UdpSocket;

use crate::daemon::{self, data_dir, general_failure, rejoin};

/// The variable that may hold the join token.
const TOKEN_VARIABLE: &str = "ORCA_TOKEN";

/// The default port of a server.
const DEFAULT_PORT: u16 = 6880;

/// Long enough for the leader to probe this machine's address, even if an election happens in the meantime.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The kind of node that a machine requests to become.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinAs {
    /// A node that runs services. Without a role, the cluster chooses one.
    Worker(Option<NodeRole>),
    Witness,
}

/// The result of joining a cluster.
#[derive(Debug)]
pub struct Enrollment {
    /// The name that this machine joined with. It is not known locally if the machine had already joined.
    pub name: Option<String>,
    pub role: NodeRole,
    pub cluster: String,
    pub data_dir: PathBuf,
    /// The machine was already a node of this cluster.
    pub was_member: bool,
    /// Why the node may be unable to connect to the servers.
    pub warning: Option<String>,
}

pub fn run(args: &JoinArgs, output: &Output) -> Result<ExitCode, Failure> {
    let kind = JoinAs::Worker(node_role(args.as_server, args.agent));
    join_and_serve(&args.leader, &read_token(args.token.as_deref())?, kind, &args.server, output)
}

pub fn witness(args: &WitnessArgs, output: &Output) -> Result<ExitCode, Failure> {
    join_and_serve(&args.leader, &read_token(args.token.as_deref())?, JoinAs::Witness, &args.server, output)
}

fn join_and_serve(
    leader: &str,
    token: &str,
    kind: JoinAs,
    args: &ServerArgs,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let enrolled = daemon::block_on(enroll(leader, token, kind, args))?;
    let Enrollment { name, role, cluster, data_dir, was_member, warning } = enrolled;
    if let Some(warning) = warning {
        output.warn(&warning);
    }

    let role_name = match role {
        NodeRole::Server if data_dir::is_witness(&data_dir) => "a witness",
        NodeRole::Server => "a server",
        NodeRole::Agent => "an agent",
    };
    let joined = if was_member { "this machine is already" } else { "joined as" };
    let name_suffix = name.map(|name| format!(" with the node name {name}")).unwrap_or_default();
    let lines = [
        format!("{joined} {role_name} of cluster `{cluster}`{name_suffix} (data in {})", data_dir.display()),
        "to start this node again later, run `orca server`".to_owned(),
    ];
    lines.into_iter().for_each(|line| output.print_notice(&Text::plain(line)));

    daemon::run(args, output)
}

/// The join token from the command line, the environment or a prompt, in that order.
pub fn read_token(argument: Option<&str>) -> Result<String, Failure> {
    if let Some(token) = argument {
        return Ok(token.to_owned());
    }
    if let Ok(token) = std::env::var(TOKEN_VARIABLE) {
        return Ok(token);
    }
    terminal::read_secret("join token").map(|token| token.to_string()).map_err(|failure| {
        failure.with_fix("create one on a machine with access to the cluster: `orca token create --join`")
    })
}

/// Makes this machine a node of the cluster that the token is for, unless it is one already.
pub async fn enroll(leader: &str, token: &str, kind: JoinAs, args: &ServerArgs) -> Result<Enrollment, Failure> {
    let (role, witness) = match kind {
        JoinAs::Worker(role) => (role, false),
        JoinAs::Witness => (Some(NodeRole::Server), true),
    };
    if witness && (args.http.is_some() || args.https.is_some()) {
        return Err(
            Failure::invalid_input("a witness does not serve HTTP or HTTPS").with_fix("omit --http and --https")
        );
    }

    let token: Token = token.trim().parse().map_err(|error| {
        Failure::from_error(Exit::InvalidInput, &error)
            .with_fix("copy the whole line that `orca token create --join` printed")
    })?;
    let leader = with_port(leader);

    let data_dir = args.data_dir.clone().map_or_else(data_dir::default_data_dir, Ok)?;
    let _lock = data_dir::lock(&data_dir)?;
    let layout = Layout::new(&data_dir);
    if let Some((identity, role)) = existing_identity(&layout, &token, &data_dir)? {
        if witness && !data_dir::is_witness(&data_dir) {
            return Err(Failure::general("this machine is already a node that runs services").with_fix(
                "remove the node from the cluster and delete its data directory, or choose another --data-dir DIR",
            ));
        }
        let cluster = identity.cluster().to_string();
        let updated = Box::pin(update_addresses(&leader, identity, args.listen, &data_dir)).await;
        let warning = updated.err().map(|error| format!("the address {leader} was not saved: {error}"));
        return Ok(Enrollment { name: None, role, cluster, data_dir, was_member: true, warning });
    }

    let addresses = tokio::net::lookup_host(&leader).await.map(Iterator::collect::<Vec<_>>);
    let addresses: Vec<SocketAddr> = addresses.map_err(|error| {
        Failure::invalid_input(format!("cannot resolve the server address {leader}"))
            .with_cause(error.to_string())
            .with_fix("specify the address as HOST:PORT")
    })?;
    let listen = args.listen.or_else(|| {
        addresses.iter().find_map(|leader| Some(SocketAddr::new(daemon::source_address_for(*leader)?, DEFAULT_PORT)))
    });
    let listen = listen.ok_or_else(|| Failure::general(format!("there is no route from this machine to {leader}")))?;
    let socket = UdpSocket::bind(listen).await.map_err(|error| {
        Failure::general(format!("cannot listen on {listen}/udp for other servers"))
            .with_cause(error.to_string())
            .with_fix("stop the process that uses the port, or choose another with --listen ADDR:PORT")
    })?;

    // The cluster encrypts secrets for this node with this key. It is created before the request, so that the same
    // machine can retry if the response is lost.
    let sealing_key = SealingKey::load_or_create(&layout.node_dir()).map_err(|error| general_failure(&error))?;
    let key = KeyRequest::generate();
    let name = args.name.clone().unwrap_or_else(host_name);
    let request = Request::Join(Box::new(Join {
        name: name.clone(),
        address: args.advertise.clone().unwrap_or_else(|| daemon::advertised_address(listen)),
        role,
        witness,
        is_isolated: daemon::isolation::is_isolated(&data_dir),
        key: OpaqueBytes(key.request()),
        sealing_key: sealing_key.public().clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        clock: orca_wire::clock::wall_now(),
    }));

    let endpoint = Endpoint::client(Access::Token(token)).map_err(|error| general_failure(&error))?;
    let client = Client::new(endpoint, Plane::Client, addresses);

    let response = tokio::select! {
        response = client.request(&request, RESPONSE_TIMEOUT) => {
            response.map_err(|error| request_failure(&leader, &error))?
        }
        never = echo(&socket) => match never {},
    };
    drop(socket);

    let joined: JoinResponse = match response {
        Response::Refused(refused) => return Err(refused.into()),
        response => decode(response)?,
    };
    let identity = key.into_identity(&joined.issued).map_err(|error| general_failure(&error))?;
    save_node(&data_dir, &layout, listen, &joined, &identity)?;
    let warning = Box::pin(check_server_addresses(&leader, &joined, identity)).await;
    Ok(Enrollment {
        name: Some(name),
        role: joined.role,
        cluster: joined.cluster,
        data_dir,
        was_member: false,
        warning,
    })
}

/// Returns a warning if no server responds at its advertised address, which the node uses from now on.
async fn check_server_addresses(leader: &str, joined: &JoinResponse, identity: Identity) -> Option<String> {
    let others = joined.servers.iter().filter(|(node, _)| **node != joined.node);
    let advertised: Vec<&str> = others.map(|(_, address)| address.as_str()).collect();
    let addresses: Vec<SocketAddr> = advertised.iter().map(|address| address.parse().ok()).collect::<Option<_>>()?;
    if advertised.contains(&leader) {
        return None;
    }

    let endpoint = Endpoint::client(Access::Certificate(identity)).ok()?;
    rejoin::contact(endpoint, addresses).await.err()?;
    Some(format!(
        "this machine reaches the cluster at {leader}, but no server at its advertised address ({}), so the node cannot \
         connect. If the servers are behind NAT, run `orca install-service --advertise PUBLIC_ADDRESS:6880` on each and \
         restart it; then repeat this command",
        advertised.join(", ")
    ))
}

/// The identity and role in the data directory, if it belongs to a node. A node of another cluster is refused.
fn existing_identity(layout: &Layout, token: &Token, data_dir: &Path) -> Result<Option<(Identity, NodeRole)>, Failure> {
    let identity = match Identity::load(&layout.node_dir(), None, Timestamp(0)) {
        Ok(identity) => identity,
        Err(IdentityError::Missing { .. }) if !layout.raft_dir().exists() => return Ok(None),
        Err(error) => return Err(foreign_data_failure(data_dir, &error.to_string())),
    };
    if !identity.trusts(token.authority) {
        return Err(foreign_data_failure(
            data_dir,
            "the token was issued by a different cluster than the one this node belongs to",
        ));
    }
    let &Peer::Node { raft, .. } = identity.peer() else {
        return Err(foreign_data_failure(data_dir, "the stored identity is not a node identity"));
    };

    let role = if raft.is_some() { NodeRole::Server } else { NodeRole::Agent };
    Ok(Some((identity, role)))
}

fn foreign_data_failure(data_dir: &Path, reason: &str) -> Failure {
    Failure::general(format!("{} contains the data of another cluster", data_dir.display()))
        .with_cause(reason)
        .with_fix("choose an empty directory with --data-dir DIR, or move this directory if it is no longer needed")
}

/// Why the address of a server was not stored.
#[derive(Debug, thiserror::Error)]
enum AddressError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("{}", error_chain(.0))]
    Endpoint(LocalError),
    #[error("{}", error_chain(.0))]
    Connect(ClientError),
    #[error("it is not a server")]
    NotServer,
}

/// Stores the address of one server for an existing node, which learns the other addresses from that server. The node
/// authenticates with its own certificate, so the join token is not consumed.
async fn update_addresses(
    leader: &str,
    identity: Identity,
    listen: Option<SocketAddr>,
    data_dir: &Path,
) -> Result<(), AddressError> {
    let addresses: Vec<SocketAddr> = tokio::net::lookup_host(leader).await?.collect();
    let endpoint = Endpoint::client(Access::Certificate(identity)).map_err(AddressError::Endpoint)?;
    let server = rejoin::contact(endpoint, addresses).await.map_err(AddressError::Connect)?;
    let &Peer::Node { node, .. } = server.peer() else { return Err(AddressError::NotServer) };

    let file = data_dir.join(data_dir::SERVERS_FILE);
    let mut servers = Servers::open(file.clone(), None).addresses().clone();
    servers.insert(node, leader.to_owned());
    Servers::save(&file, &servers)?;
    if let Some(listen) = listen {
        data_dir::write_listen_address(data_dir, listen)?;
    }
    Ok(())
}

/// Saves the node's files. The identity is saved last, because its presence marks the machine as a node.
fn save_node(
    data_dir: &Path,
    layout: &Layout,
    listen: SocketAddr,
    joined: &JoinResponse,
    identity: &Identity,
) -> Result<(), Failure> {
    write_node_files(data_dir, layout, listen, joined, identity).map_err(|error| {
        Failure::general(format!("the identity of this node could not be saved in {}", data_dir.display()))
            .with_cause(error.to_string())
            .with_fix(
                "free disk space or correct the directory's owner, then repeat the command; the token is still \
                 valid for this machine",
            )
    })
}

fn write_node_files(
    data_dir: &Path,
    layout: &Layout,
    listen: SocketAddr,
    joined: &JoinResponse,
    identity: &Identity,
) -> std::io::Result<()> {
    Servers::save(&data_dir.join(data_dir::SERVERS_FILE), &joined.servers)?;
    data_dir::write_listen_address(data_dir, listen)?;
    if joined.witness {
        private_file::replace(&data_dir.join(data_dir::WITNESS_FILE), b"").map_err(std::io::Error::other)?;
    }
    if joined.role == NodeRole::Server {
        fs::write(layout.join_marker_file(), "")?;
    }
    identity.save(&layout.node_dir()).map_err(std::io::Error::other)
}

/// Echoes each datagram, so that the leader can check that this machine is reachable.
async fn echo(socket: &UdpSocket) -> std::convert::Infallible {
    let mut bytes = [0; 64];
    loop {
        if let Ok((length, from)) = socket.recv_from(&mut bytes).await {
            // Lost packets are retransmitted.
            let _ = socket.send_to(&bytes[..length], from).await;
        }
    }
}

fn request_failure(leader: &str, error: &ClientError) -> Failure {
    Failure::from_error(Exit::General, error).with_cause(format!("the join request was sent to {leader}")).with_fix(
        "check that the server is running and listens on an address that this machine can reach (`orca server --listen \
         ADDR:PORT`), and that the firewall allows UDP",
    )
}
