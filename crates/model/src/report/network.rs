//! A node's tunnel key, its host routes, and the path that its traffic takes to each peer and on each exposed port.

use std::net::SocketAddr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::collections::{SortedMap, SortedSet};
use crate::floating_address::FloatingReport;
use crate::id::{NodeId, ReplicaId, ServiceName};
use crate::network::overlay::WireguardKey;
use crate::spec::ExposedPort;

/// The maximum number of host routes in a report. A host with a full routing table would otherwise exceed a frame.
pub const ROUTES_MAX: usize = 64;
/// The maximum number of host ports in a report, for the same reason.
pub const HOST_PORTS_MAX: usize = 512;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkReport {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<WireguardKey>,
    /// The IPv4 routes of the host, without default routes and Orca's own; at most [`ROUTES_MAX`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<HostRoute>,
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub peers: SortedMap<NodeId, PeerPath>,
    /// The addresses at which the node's tables list the pinned replicas of each peer.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub pinned_addresses: SortedMap<NodeId, SortedMap<ReplicaId, SocketAddr>>,
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub ports: SortedMap<ExposedPort, PortPath>,
    /// The routed services that have a container on the node.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub services: SortedMap<ServiceName, ReplicaPath>,
    /// The ports that processes of the host listen on or recently did, without exposed ones; at most [`HOST_PORTS_MAX`].
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub host_ports: SortedSet<ExposedPort>,
    /// Why the resolver returns the addresses of replicas instead of virtual addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "unstable_names")]
    pub virtual_address_error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub floating_address: Option<FloatingReport>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRoute {
    pub network: Ipv4Net,
    pub device: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerPathKind {
    Wireguard,
    Vxlan,
    /// The userspace forwarder and the QUIC mesh.
    Mesh,
}

/// The path of container traffic to one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PeerPath {
    /// `wireguard`, `vxlan` or `mesh`.
    pub kind: PeerPathKind,
    /// Why no faster path is used, with the next step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PortPathKind {
    Xdp,
    /// In tc, to a local replica.
    Kernel,
    /// In the kernel, to another node.
    Relay,
    Userspace,
}

/// The path of the traffic on one exposed port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PortPath {
    /// `xdp`, `kernel`, `relay` or `userspace`.
    pub kind: PortPathKind,
    /// Why no faster path is used, with the next step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Whether the proxy reaches the local replicas of a service by the short path, and otherwise why it uses only TCP.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum ReplicaPath {
    /// The node cannot use the short path.
    Unavailable {
        reason: String,
    },
    /// A replica has left a redirected request unread.
    UnreadRequest,
    /// A replica did not respond to the probe.
    FailedProbe,
    Short,
    /// The replicas have had too few small GET requests on persistent connections.
    FewRequests,
    /// The replicas use TLS or HTTP/2.
    OtherProtocol,
    /// eBPF is disabled on the node.
    Disabled,
}

impl NetworkReport {
    pub fn is_empty(&self) -> bool {
        *self == NetworkReport::default()
    }
}
