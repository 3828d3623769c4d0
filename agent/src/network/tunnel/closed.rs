//! The reasons why a node has no tunnel. The node's report shows them as the reason why a peer is reached through the mesh.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::Ipv4Net;
use orca_dataplane::tunnel::Unavailable;
use orca_model::id::ServiceName;
use orca_model::report::network::HostRoute;
use orca_wire::identity::file::PrivateFileError;
use tokio::task::JoinError;

/// Why the tunnel is closed.
#[derive(Debug, thiserror::Error)]
pub enum ClosedReason {
    /// The attempt to open the tunnel has not finished, so there is nothing to report.
    #[error("")]
    NotOpenedYet,
    #[error("there is no peer on another machine")]
    NoPeers,
    #[error("eBPF is disabled on this node; enable it with `orca dataplane on`")]
    Disabled,
    #[error("the tunnel's settings have changed")]
    SettingsChanged,
    #[error(
        "`container_cidr` {range} contains {address}, the address of a node or DNS server; set another range under \
         [network] in cluster.toml"
    )]
    RangeContainsAddress { range: Ipv4Net, address: IpAddr },
    #[error(
        "`container_cidr` {range} overlaps this node's route to {} on {}; set another range under [network] in \
         cluster.toml",
        route.network,
        route.device
    )]
    RangeOverlapsRoute { range: Ipv4Net, route: HostRoute },
    #[error("{service} exposes UDP port {port}; change `[network] tunnel_port` in cluster.toml")]
    PortExposed { service: ServiceName, port: u16 },
    #[error("the tunnel key cannot be used")]
    Key(#[source] Arc<PrivateFileError>),
    #[error(transparent)]
    Kernel(Unavailable),
    #[error("cannot open the probe socket")]
    ProbeSocket(#[source] io::Error),
    #[error(transparent)]
    Panicked(JoinError),
    #[error("cannot update the tunnel: {0}")]
    Update(io::Error),
}
