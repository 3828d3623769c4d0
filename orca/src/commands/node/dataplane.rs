//! `dataplane`: shows, enables and disables eBPF forwarding of exposed ports. On the node itself it needs neither a
//! leader nor a running server, because both may be unavailable during an incident.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use orca_agent::EbpfSwitch;
use orca_model::network::xdp::DeviceHook;
use orca_wire::message::client::{Request, Response};
use serde::Serialize;

use crate::commands::{done, session};
use crate::daemon::data_dir;
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::text::{Align, Text, TextStyle, table};
use crate::session::unexpected;

#[derive(Debug, Subcommand)]
pub enum DataPlanes {
    /// Show whether each node forwards exposed ports in the kernel or in userspace, and why
    Status,
    /// Disable eBPF forwarding on a node and forward exposed ports in userspace. Connections forwarded by the kernel
    /// are closed, and their clients must reconnect
    Off(DataPlaneArgs),
    /// Enable eBPF forwarding on a node; existing connections are not affected
    On(DataPlaneArgs),
}

#[derive(Debug, Clone, Args)]
pub struct DataPlaneArgs {
    /// Node name or ID, as listed by `orca nodes` [default: this machine, which requires root but no running server or
    /// leader]
    pub node: Option<String>,
    /// Data directory of the node on this machine [default: the same as for `orca server`]
    #[arg(long, value_name = "DIR", conflicts_with = "node")]
    pub data_dir: Option<PathBuf>,
}

pub async fn run(command: Option<DataPlanes>, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    match command {
        None | Some(DataPlanes::Status) => status(global, output).await,
        Some(DataPlanes::Off(args)) => turn(args, false, global, output).await,
        Some(DataPlanes::On(args)) => turn(args, true, global, output).await,
    }
}

/// How a node serves exposed ports.
#[derive(Debug, Serialize)]
struct NodeForwarding<'a> {
    node: &'a str,
    /// In words; absent if it exposes none, or has not said it.
    #[serde(skip_serializing_if = "Option::is_none")]
    exposed_ports: Option<&'a str>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    hooks: &'a [DeviceHook],
}

async fn status(global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct Nodes<'a> {
        nodes: Vec<NodeForwarding<'a>>,
    }
    let nodes = match session(global).await?.ask(&Request::Nodes).await? {
        Response::Nodes { nodes } => nodes,
        other => return Err(unexpected(&other)),
    };
    let served = nodes.iter().map(|node| NodeForwarding {
        node: node.name.as_str(),
        exposed_ports: node.facts.as_ref().and_then(|facts| facts.exposes.as_deref()),
        hooks: node.facts.as_ref().map(|facts| facts.hooks.as_slice()).unwrap_or_default(),
    });
    if output.json {
        output.object("dataplane", &Nodes { nodes: served.collect() });
        return done();
    }
    let rows = served.map(|NodeForwarding { node, exposed_ports, .. }| {
        let how = exposed_ports.map(str::to_owned);
        let how = how.map_or_else(|| Text::of(TextStyle::Dim, "has no exposed ports"), Text::plain);
        vec![Text::plain(node.to_owned()), how]
    });
    output.lines(&table(2, &[Align::Left, Align::Left], rows.collect()));
    done()
}

async fn turn(args: DataPlaneArgs, on: bool, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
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
            let data = data_dir.map_or_else(data_dir::default_data_dir, Ok)?;
            let switch = EbpfSwitch::of(data.join("agent"));
            if !switch.has_node() {
                let failure = Failure::new(Exit::NotFound, format!("this machine has no node in {}", data.display()));
                return Err(failure.fix("specify the node, or its data directory with --data-dir"));
            }
            switch.turn(on).and_then(|()| if on { Ok(()) } else { switch.clear() }).map_err(not_turned)?;
            ("this machine".to_owned(), None)
        }
    };
    if output.json {
        output.object("dataplane", &NodeForwarding { node: &node, exposed_ports: how.as_deref(), hooks: &[] });
        return done();
    }
    output.print(&match on {
        false => format!(
            "Disabled eBPF forwarding on {node}; exposed ports are now forwarded in userspace. Connections that were \
             forwarded by the kernel are closed, and their clients must reconnect.\n"
        ),
        true => format!("Enabled eBPF forwarding on {node}. Existing connections are not affected.\n"),
    });
    if let Some(how) = how.filter(|_| on) {
        output.notice(&Text::of(TextStyle::Dim, format!("{node} {how}")));
    }
    done()
}

fn not_turned(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::PermissionDenied if !rustix::process::geteuid().is_root() => {
            let failure =
                Failure::new(Exit::Unauthorised, "only root can enable or disable eBPF forwarding on this machine");
            failure.fix("run the command with sudo, or specify the node to send the request through the cluster")
        }
        _ => Failure::general("cannot change eBPF forwarding on this machine").why(error.to_string()),
    }
}
