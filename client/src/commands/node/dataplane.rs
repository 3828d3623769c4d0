//! `dataplane`: shows the paths between nodes, of exposed ports and to replicas, and enables or disables eBPF.
//!
//! The mesh is the userspace transport that carries service traffic between nodes.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use orca_model::network::xdp::DeviceHook;
use orca_model::report::network::{PeerPath, PeerPathKind, PortPath, PortPathKind, ReplicaPath};
use orca_model::status::NodePaths;
use orca_wire::message::agent::DATAPLANE_SWITCH_TIMEOUT;
use orca_wire::message::call;
use serde::Serialize;

use crate::commands::{connect_session, exit_success, open_session};
use crate::exit::Failure;
use crate::host::Host;
use crate::options::GlobalOptions;
use crate::output::table::{Table, left};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, Screen};

/// Longer than the leader waits for the node, so that the leader's error is the one shown.
const SWITCH_TIMEOUT: Duration = DATAPLANE_SWITCH_TIMEOUT.saturating_add(Duration::from_secs(15));

#[derive(Debug, Subcommand)]
pub enum DataPlaneCommand {
    /// Show the path between each pair of nodes, of each exposed port and from the proxy to each service, and why it is
    /// not a faster one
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

pub async fn run(
    command: Option<DataPlaneCommand>,
    host: &dyn Host,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    match command {
        None | Some(DataPlaneCommand::Status) => status(global, output).await,
        Some(DataPlaneCommand::Off(args)) => set_ebpf(args, false, host, global, output).await,
        Some(DataPlaneCommand::On(args)) => set_ebpf(args, true, host, global, output).await,
    }
}

/// How a node serves exposed ports and reaches its peers.
#[derive(Debug, Serialize)]
struct NodeForwarding<'a> {
    node: &'a str,
    /// A description of how the ports are forwarded. Absent if the node exposes no ports or has not reported them.
    #[serde(skip_serializing_if = "Option::is_none")]
    exposed_ports: Option<&'a str>,
    /// The eBPF hook of each network device.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    hooks: &'a [DeviceHook],
    /// `peers`, `ports` and `services`; each is absent if it is empty.
    #[serde(flatten)]
    paths: &'a NodePaths,
}

async fn status(global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct DataPlaneOutput<'a> {
        nodes: Vec<NodeForwarding<'a>>,
    }

    let nodes = connect_session(global).await?.call(call::Nodes).await?;
    let forwarding = nodes.iter().map(|node| NodeForwarding {
        node: node.name.as_str(),
        exposed_ports: node.facts.as_ref().and_then(|facts| facts.port_forwarding_path.as_deref()),
        hooks: node.facts.as_ref().map(|facts| facts.hooks.as_slice()).unwrap_or_default(),
        paths: &node.paths,
    });

    if output.json {
        output.print_json("dataplane", &DataPlaneOutput { nodes: forwarding.collect() });
        return exit_success();
    }
    let rows = forwarding.clone().map(|NodeForwarding { node, exposed_ports, .. }| {
        let description = exposed_ports.map(str::to_owned);
        let description = description.map_or_else(|| Text::styled(TextStyle::Dim, "has no exposed ports"), Text::plain);
        vec![Text::plain(node.to_owned()), description]
    });
    let screen = output.screen(crate::time::now());
    output.print_lines(&Table::new(&screen, 2, &["NODE", "FORWARDING"].map(left), rows.collect()).into_lines());
    output.print_lines(&path_lines(&screen, &forwarding.collect::<Vec<_>>()));
    exit_success()
}

/// One section each for the pairs of nodes, the exposed ports and the services. Empty sections are omitted.
fn path_lines(screen: &Screen, nodes: &[NodeForwarding<'_>]) -> Vec<Text> {
    let mut peers = Vec::new();
    let mut ports = Vec::new();
    let mut services = Vec::new();
    for NodeForwarding { node, paths, .. } in nodes {
        for (peer, PeerPath { kind, reason }) in &paths.peers {
            let kind = match kind {
                PeerPathKind::Wireguard => "WireGuard",
                PeerPathKind::Vxlan => "VXLAN",
                PeerPathKind::Mesh => "mesh",
            };
            peers.push(path_row(format!("{node} -> {peer}"), kind, reason.as_deref()));
        }
        for (port, PortPath { kind, reason }) in &paths.ports {
            let kind = match kind {
                PortPathKind::Xdp => "XDP",
                PortPathKind::Kernel => "kernel",
                PortPathKind::Relay => "kernel relay",
                PortPathKind::Userspace => "userspace",
            };
            ports.push(path_row(format!("{node} {port}"), kind, reason.as_deref()));
        }
        for (service, path) in &paths.services {
            let reason = reason_for_tcp(path);
            services.push(path_row(format!("{node} {service}"), reason.map_or("short path", |_| "TCP"), reason));
        }
    }

    let sections = [
        ("Between nodes", "NODES", peers),
        ("Exposed ports", "PORT", ports),
        ("From the proxy to local replicas", "SERVICE", services),
    ];
    let mut lines = Vec::new();
    for (title, subject, rows) in sections {
        if !rows.is_empty() {
            lines.extend([Text::new(), Text::plain(title.to_owned())]);
            lines.extend(Table::new(screen, 2, &[subject, "PATH", "REASON"].map(left), rows).into_lines());
        }
    }
    lines
}

fn reason_for_tcp(path: &ReplicaPath) -> Option<&str> {
    Some(match path {
        ReplicaPath::Short => return None,
        ReplicaPath::Unavailable { reason } => reason,
        ReplicaPath::UnreadRequest => "a replica was busy or uses splice, and left a request on the short path unread",
        ReplicaPath::FailedProbe => "a replica did not respond to a probe through the short path",
        ReplicaPath::FewRequests => "too few small GET requests on persistent connections for the short path",
        ReplicaPath::OtherProtocol => "the short path needs HTTP/1.1 without TLS",
        ReplicaPath::Disabled => "eBPF is disabled; enable it with `orca dataplane on`",
    })
}

fn path_row(subject: String, kind: &str, reason: Option<&str>) -> Vec<Text> {
    vec![Text::plain(subject), Text::plain(kind.to_owned()), Text::plain(reason.unwrap_or_default().to_owned())]
}

async fn set_ebpf(
    args: DataPlaneArgs,
    on: bool,
    host: &dyn Host,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let DataPlaneArgs { node, data_dir } = args;
    let (node, description) = match node {
        Some(node) => {
            let session = open_session(global, global.timeout.or(Some(SWITCH_TIMEOUT))).await?;
            let description = session.call(call::SetDataPlane { node: node.clone(), on }).await?.description;
            (node, description)
        }
        None => {
            host.set_ebpf(data_dir, on)?;
            ("this machine".to_owned(), None)
        }
    };

    if output.json {
        let paths = &NodePaths::default();
        output.print_json(
            "dataplane",
            &NodeForwarding { node: &node, exposed_ports: description.as_deref(), hooks: &[], paths },
        );
        return exit_success();
    }
    output.print(&match on {
        false => format!(
            "Disabled eBPF forwarding on {node}; exposed ports are now forwarded in userspace. Connections that were \
             forwarded by the kernel are closed, and their clients must reconnect.\n"
        ),
        true => format!("Enabled eBPF forwarding on {node}. Existing connections are not affected.\n"),
    });
    if let Some(description) = description.filter(|_| on) {
        output.print_notice(&Text::styled(TextStyle::Dim, format!("{node} {description}")));
    }
    exit_success()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_pair_and_port_is_shown_with_its_path_and_reason() {
        let reported = json!({
            "node": "n1",
            "peers": { "n2": { "kind": "wireguard" }, "n3": { "kind": "mesh", "reason": "allow UDP port 6885" } },
            "ports": { "5432/tcp": { "kind": "relay", "reason": "no local replica" } },
            "services": { "shop/api": { "kind": "other_protocol" }, "shop/web": { "kind": "short" } },
        });
        let paths: NodePaths = serde_json::from_value(reported.clone()).unwrap();
        let node = NodeForwarding { node: "n1", exposed_ports: None, hooks: &[], paths: &paths };
        assert_eq!(serde_json::to_value(&node).unwrap(), reported);
        let lines: Vec<String> =
            path_lines(&crate::output::sample::screen(), &[node]).iter().map(|line| line.render(false)).collect();
        let expected = [
            "",
            "Between nodes",
            "  n1 -> n2  WireGuard",
            "  n1 -> n3  mesh       allow UDP port 6885",
            "",
            "Exposed ports",
            "  n1 5432/tcp  kernel relay  no local replica",
            "",
            "From the proxy to local replicas",
            "  n1 shop/api  TCP         the short path needs HTTP/1.1 without TLS",
            "  n1 shop/web  short path",
        ];
        assert_eq!(lines, expected);
    }
}
