//! `dataplane`: what the kernels of the nodes do for exposed ports. Whoever switches it off at night may have neither a leader
//! nor a server that runs: on the machine itself, neither is needed.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use orca_agent::Switch;
use orca_cluster::xdp::DeviceHook;
use orca_wire::message::client::{Request, Response};
use serde::Serialize;

use super::server::place;
use super::{done, session};
use crate::exit::{Exit, Failure};
use crate::options::Global;
use crate::output::Output;
use crate::output::text::{Ink, Side, Text, table};
use crate::session::unexpected;

#[derive(Debug, Subcommand)]
pub enum DataPlanes {
    /// Show for each node whether the kernel or Orca's process serves exposed ports, and why
    Status,
    /// Remove all that Orca has in a node's kernel; its process serves exposed ports then. Connections that the kernel carried
    /// end, and clients have to connect again
    Off(DataPlaneArgs),
    /// Let a node's kernel serve exposed ports again; connections that exist go on
    On(DataPlaneArgs),
}

#[derive(Debug, Clone, Args)]
pub struct DataPlaneArgs {
    /// The node's name or number, as `orca nodes` shows it [default: this machine, which needs neither a running server nor a
    /// leader, but root]
    pub node: Option<String>,
    /// The data directory of this machine's node [default: that of `orca server`]
    #[arg(long, value_name = "DIR", conflicts_with = "node")]
    pub data_dir: Option<PathBuf>,
}

pub async fn run(command: Option<DataPlanes>, global: &Global, output: &Output) -> Result<ExitCode, Failure> {
    match command {
        None | Some(DataPlanes::Status) => status(global, output).await,
        Some(DataPlanes::Off(args)) => turn(args, false, global, output).await,
        Some(DataPlanes::On(args)) => turn(args, true, global, output).await,
    }
}

/// How a node serves exposed ports.
#[derive(Debug, Serialize)]
struct Served<'a> {
    node: &'a str,
    /// In words; absent if it exposes none, or has not said it.
    #[serde(skip_serializing_if = "Option::is_none")]
    exposed_ports: Option<&'a str>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    hooks: &'a [DeviceHook],
}

async fn status(global: &Global, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct Nodes<'a> {
        nodes: Vec<Served<'a>>,
    }
    let nodes = match session(global).await?.ask(&Request::Nodes).await? {
        Response::Nodes { nodes } => nodes,
        other => return Err(unexpected(&other)),
    };
    let served = nodes.iter().map(|node| Served {
        node: node.name.as_str(),
        exposed_ports: node.facts.as_ref().and_then(|facts| facts.exposes.as_deref()),
        hooks: node.facts.as_ref().map(|facts| facts.hooks.as_slice()).unwrap_or_default(),
    });
    if output.json {
        output.object("dataplane", &Nodes { nodes: served.collect() });
        return done();
    }
    let rows = served.map(|Served { node, exposed_ports, .. }| {
        let how = exposed_ports.map(str::to_owned);
        let how = how.map_or_else(|| Text::of(Ink::Dim, "has no exposed ports"), Text::plain);
        vec![Text::plain(node.to_owned()), how]
    });
    output.lines(&table(2, &[Side::Left, Side::Left], rows.collect()));
    done()
}

async fn turn(args: DataPlaneArgs, on: bool, global: &Global, output: &Output) -> Result<ExitCode, Failure> {
    let DataPlaneArgs { node, data_dir } = args;
    let (node, how) = match node {
        Some(node) => {
            let how = match session(global).await?.ask(&Request::TurnDataPlane { node: node.clone(), on }).await? {
                Response::DataPlane { how } => how,
                other => return Err(unexpected(&other)),
            };
            (node, how)
        }
        None => {
            let data = data_dir.map_or_else(place::default_data_dir, Ok)?;
            let switch = Switch::of(data.join("agent"));
            if !switch.has_node() {
                let failure = Failure::new(Exit::NotFound, format!("this machine has no node in {}", data.display()));
                return Err(failure.fix("name the node, or give its data directory with --data-dir"));
            }
            switch.turn(on).and_then(|()| if on { Ok(()) } else { switch.clear() }).map_err(not_turned)?;
            ("this machine".to_owned(), None)
        }
    };
    if output.json {
        output.object("dataplane", &Served { node: &node, exposed_ports: how.as_deref(), hooks: &[] });
        return done();
    }
    output.print(&match on {
        false => format!(
            "The kernel of {node} has nothing of Orca's any more; Orca's process serves the exposed ports. Connections that \
             the kernel carried end: their clients have to connect again.\n"
        ),
        true => format!("The kernel of {node} may serve exposed ports again. Connections that exist go on.\n"),
    });
    if let Some(how) = how.filter(|_| on) {
        output.notice(&Text::of(Ink::Dim, format!("{node} {how}")));
    }
    done()
}

fn not_turned(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::PermissionDenied if !rustix::process::geteuid().is_root() => {
            let failure = Failure::new(Exit::Unauthorised, "only root can switch the data plane of this machine");
            failure.fix("repeat it with sudo, or name the node to ask the cluster")
        }
        _ => Failure::general("the data plane of this machine cannot be switched").why(error.to_string()),
    }
}
