//! `join`: adds this machine to a cluster with one request and a join token. The issued identity is stored in the data
//! directory, so a later `orca server` in that directory runs as the same node.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use orca_control::Layout;
use orca_model::id::NodeId;
use orca_model::secret::Opaque;
use orca_model::state::NodeRole;
use orca_model::time::Timestamp;
use orca_wire::client::ClientError;
use orca_wire::identity::{Identity, IdentityError, KeyRequest, SealingKey, Token, file as private};
use orca_wire::message::client::{Join, Request, Response};
use orca_wire::{Access, Client, Endpoint, Plane};
use tokio::net::UdpSocket;

use crate::commands::terminal;
use crate::context::with_port;
use crate::daemon;
use crate::daemon::arguments::ServerArgs;
use crate::daemon::data_dir;
use crate::exit::{Exit, Failure};
use crate::options::node_role;
use crate::output::Output;
use crate::output::text::Text;
use crate::session::unexpected;

/// The variable that may hold the join token.
const TOKEN_VARIABLE: &str = "ORCA_TOKEN";

/// Where servers listen unless they are told otherwise.
const PORT: u16 = 6880;

/// For the leader to try this machine's address, and for an election meanwhile.
const ANSWER_MAX: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Args)]
pub struct JoinArgs {
    /// Address of any server in the cluster
    #[arg(value_name = "HOST[:PORT]")]
    pub leader: String,
    /// Join token from `orca token create --join` [default: ORCA_TOKEN, otherwise a prompt]
    #[arg(long)]
    pub token: Option<String>,
    /// Join as a server, which stores the cluster state [default: the first three machines become servers]
    #[arg(long = "server", conflicts_with = "agent")]
    pub as_server: bool,
    /// Join as an agent, which only runs services
    #[arg(long)]
    pub agent: bool,
    #[command(flatten)]
    pub server: ServerArgs,
}

impl JoinArgs {
    pub fn role(&self) -> Option<NodeRole> {
        node_role(self.as_server, self.agent)
    }
}

/// The result of joining a cluster.
#[derive(Debug)]
pub struct Enrolment {
    /// The name that this machine joined with. It is not known locally if the machine had already joined.
    pub name: Option<String>,
    pub role: NodeRole,
    pub cluster: String,
    pub data: PathBuf,
    /// The machine was already a node of this cluster.
    pub already: bool,
}

pub fn run(args: &JoinArgs, output: &Output) -> Result<ExitCode, Failure> {
    let token = token(args.token.as_deref())?;
    let enrolled = daemon::block_on(enrol(&args.leader, &token, args.role(), &args.server))?;
    let Enrolment { name, role, cluster, data, already } = enrolled;
    let what = match role {
        NodeRole::Server => "a server",
        NodeRole::Agent => "an agent",
    };
    let joined = if already { "this machine is already" } else { "joined as" };
    let named = name.map(|name| format!(" with the node name {name}")).unwrap_or_default();
    let lines = [
        format!("{joined} {what} of cluster `{cluster}`{named} (data in {})", data.display()),
        "to start this node again later, run `orca server`".to_owned(),
    ];
    lines.into_iter().for_each(|line| output.notice(&Text::plain(line)));
    daemon::run(&args.server, output)
}

/// The join token: given, in the environment, or typed.
pub fn token(given: Option<&str>) -> Result<String, Failure> {
    if let Some(token) = given {
        return Ok(token.to_owned());
    }
    if let Ok(token) = std::env::var(TOKEN_VARIABLE) {
        return Ok(token);
    }
    let missing = |failure: Failure| {
        failure.fix("create one on a machine with access to the cluster: `orca token create --join`")
    };
    terminal::secret("join token").map(|token| token.to_string()).map_err(missing)
}

/// Makes this machine a node of the cluster that the token is for, unless it is one already.
pub async fn enrol(leader: &str, token: &str, role: Option<NodeRole>, args: &ServerArgs) -> Result<Enrolment, Failure> {
    let failed = |error: &dyn std::error::Error| Failure::from_error(Exit::General, error);
    let token: Token = token.trim().parse().map_err(|error| {
        Failure::from_error(Exit::Input, &error).fix("copy the whole line that `orca token create --join` printed")
    })?;
    let leader = with_port(leader);
    let data = args.data_dir.clone().map_or_else(data_dir::default_data_dir, Ok)?;
    let _held = data_dir::lock(&data)?;
    let layout = Layout::new(&data);
    if let Some(enrolled) = already(&layout, &token, &data)? {
        return Ok(enrolled);
    }

    let found = tokio::net::lookup_host(&leader).await.map(Iterator::collect::<Vec<_>>);
    let found: Vec<SocketAddr> = found.map_err(|error| {
        Failure::input(format!("cannot resolve the server address {leader}"))
            .why(error.to_string())
            .fix("specify the address as HOST:PORT")
    })?;
    let listen =
        args.listen.or_else(|| found.iter().find_map(|leader| Some(SocketAddr::new(daemon::towards(*leader)?, PORT))));
    let listen = listen.ok_or_else(|| Failure::general(format!("there is no route from this machine to {leader}")))?;
    let socket = UdpSocket::bind(listen).await.map_err(|error| {
        Failure::general(format!("cannot listen on {listen}/udp for other servers"))
            .why(error.to_string())
            .fix("stop the process that uses the port, or choose another with --listen ADDR:PORT")
    })?;
    // Before it is asked for: if the answer is lost, the same machine can ask again.
    let sealing = SealingKey::load_or_create(&layout.node()).map_err(|error| failed(&error))?;
    let key = KeyRequest::generate();
    let name = args.name.clone().unwrap_or_else(daemon::host_name);
    let request = Request::Join(Box::new(Join {
        name: name.clone(),
        address: args.advertise.clone().unwrap_or_else(|| daemon::advertised(listen)),
        role,
        key: Opaque(key.request()),
        sealing_key: sealing.public().clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        clock: orca_wire::clock::wall(),
    }));
    let endpoint = Endpoint::client(Access::Token(token)).map_err(|error| failed(&error))?;
    let client = Client::new(endpoint, Plane::Client, found);
    let answer = tokio::select! {
        answer = client.request(&request, ANSWER_MAX) => answer.map_err(|error| unanswered(&leader, &error))?,
        never = echo(&socket) => match never {},
    };
    drop(socket);
    let joined = match answer {
        Response::Joined(joined) => *joined,
        Response::Refused(refused) => return Err(refused.into()),
        other => return Err(unexpected(&other)),
    };
    let identity = key.into_identity(&joined.issued).map_err(|error| failed(&error))?;
    keep(&data, &layout, listen, joined.role, &joined.servers, &identity)?;
    Ok(Enrolment { name: Some(name), role: joined.role, cluster: joined.cluster, data, already: false })
}

/// What is in the data directory, if that is a node of the same cluster; another's is refused.
fn already(layout: &Layout, token: &Token, data: &Path) -> Result<Option<Enrolment>, Failure> {
    let place = data.display();
    let other = |why: String| {
        Failure::general(format!("{place} contains the data of another cluster"))
            .why(why)
            .fix("choose an empty directory with --data-dir DIR, or move this directory if it is no longer needed")
    };
    let identity = match Identity::load(&layout.node(), None, Timestamp(0)) {
        Ok(identity) => identity,
        Err(IdentityError::Missing { .. }) if !layout.raft().exists() => return Ok(None),
        Err(error) => return Err(other(error.to_string())),
    };
    if !identity.trusts(token.authority) {
        return Err(other("the token was issued by a different cluster than the one this node belongs to".to_owned()));
    }
    let &orca_wire::Peer::Node { raft, .. } = identity.peer() else {
        return Err(other("the stored identity is not a node identity".to_owned()));
    };
    let role = if raft.is_some() { NodeRole::Server } else { NodeRole::Agent };
    Ok(Some(Enrolment {
        name: None,
        role,
        cluster: identity.cluster().to_string(),
        data: data.to_owned(),
        already: true,
    }))
}

/// Writes down what this machine needs to be the node. The identity comes last: with it, it is one.
fn keep(
    data: &Path,
    layout: &Layout,
    listen: SocketAddr,
    role: NodeRole,
    servers: &BTreeMap<NodeId, String>,
    identity: &Identity,
) -> Result<(), Failure> {
    let kept = || {
        orca_agent::Servers::keep(&data.join(data_dir::SERVERS_FILE), servers)?;
        private::replace(&data.join(data_dir::LISTEN_FILE), format!("{listen}\n").as_bytes())
            .map_err(std::io::Error::other)?;
        if role == NodeRole::Server {
            fs::write(layout.joining(), "")?;
        }
        identity.save(&layout.node()).map_err(std::io::Error::other)
    };
    kept().map_err(|error| {
        Failure::general(format!("the identity of this node could not be saved in {}", data.display()))
            .why(error.to_string())
            .fix(
                "free disk space or correct the directory's owner, then repeat the command; the token is still \
                 valid for this machine",
            )
    })
}

/// Sends back what comes: the leader finds out whether others can reach this machine.
async fn echo(socket: &UdpSocket) -> std::convert::Infallible {
    let mut bytes = [0; 64];
    loop {
        if let Ok((length, from)) = socket.recv_from(&mut bytes).await {
            // What is lost is sent again.
            let _ = socket.send_to(&bytes[..length], from).await;
        }
    }
}

fn unanswered(leader: &str, error: &ClientError) -> Failure {
    Failure::from_error(Exit::General, error).why(format!("the join request was sent to {leader}")).fix(
        "check that the server is running and listens on an address that this machine can reach (`orca server --listen \
         ADDR:PORT`), and that the firewall allows UDP",
    )
}
