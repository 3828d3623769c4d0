//! The routing tables of a node, which map requests to replicas. They are always complete, and [`Tables`] is
//! the data plane's only input.
//!
//! Tables are specific to one node. A local replica is listed by address. A remote replica is listed by its ID, which
//! its own node resolves, because an address that Docker chose identifies a different container on each node. Only an
//! address that is unique in the cluster is listed for a remote replica too ([`Backend::overlay_address`]).
//!
//! The *target revision* of a service is the one that it should run. The tables have its settings, but during a rollout
//! they also list replicas of other revisions. [`RevisionOverrides`] has the settings in which those differ.
//!
//! The *edge* settings of a service ([`Edge`]) control how the proxy handles its requests. The *health path* is a URL
//! path at which the proxy tells an external load balancer whether to use this node. A *module* is a Wasm replica.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::certificate::{Challenge, KeyName};
use crate::collections::{SortedMap, SortedSet};
use crate::domain::tables::DomainTables;
use crate::floating_address::FloatingAssignment;
use crate::id::{DesiredStateVersion, Generation, NodeId, ReplicaId, Revision, ServiceName};
use crate::network::nat::NatPeer;
use crate::network::overlay::Overlay;
use crate::network::xdp::XdpMode;
use crate::resource::Memory;
use crate::secret::SecretName;
use crate::shared::CowMap;
use crate::spec::edge::{HeaderRules, PortRoute};
use crate::spec::{DottedAlias, Edge, ExposedPort, Exposure, Host, Protocol, ProxySettings, Route, Service};

/// The routing tables of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Tables {
    /// The version of the desired state that carried these tables. The node acknowledges it.
    pub number: DesiredStateVersion,
    pub generation: Generation,
    /// Each route belongs to one service, which `orca_cluster::plan::route` selects.
    pub routes: CowMap<RouteKey, ServiceName>,
    /// Shared by the tables of all nodes in which they are the same.
    pub services: SortedMap<ServiceName, Arc<Upstream>>,
    #[serde(default, skip_serializing_if = "Certificates::is_empty")]
    pub certificates: Certificates,
    #[serde(default, skip_serializing_if = "DomainTables::is_empty")]
    pub domains: DomainTables,
    /// The mesh address of each peer.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    #[serde(rename = "neighbours")]
    pub mesh_peers: SortedMap<NodeId, SocketAddr>,
    /// The peers that NAT separates from this node.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub nat_peers: SortedMap<NodeId, NatPeer>,
    /// The range of the services' virtual addresses. Absent in tables from earlier releases of Orca.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_cidr: Option<Ipv4Net>,
    #[serde(default, skip_serializing_if = "XdpMode::is_auto")]
    pub xdp: XdpMode,
    /// The ports that every node opens for services.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub exposed: SortedMap<ExposedPort, Exposed>,
    /// Absent while the node has no block of container addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlay: Option<Arc<Overlay>>,
    /// The service that each alias names. An alias is valid only within its project.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub aliases: SortedMap<ServiceName, ServiceName>,
    /// The limit on new connections to the HTTP and HTTPS ports, per client address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_connections_per_second: Option<u32>,
    /// Absent if all of its fields have their default values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress: Option<Arc<Ingress>>,
    /// The nodes that the leader has declared dead. When a replica of such a node is removed from the tables, its node
    /// does not stop it.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub dead_nodes: SortedSet<NodeId>,
}

/// The inputs of the HTTP proxy that are not part of a service's specification.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Ingress {
    pub settings: ProxySettings,
    /// The node is drained, so its health path fails. Set only if there is a health path.
    pub is_draining: bool,
    /// The cluster has at least three Raft voters. Set only if there is a health path or a floating address.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_three_voters: bool,
    /// The node is cut off from the replicas of its routes, so its health path fails. The node itself sets this.
    #[serde(skip)]
    pub is_isolated: bool,
    /// The services whose external requests get the maintenance page.
    pub maintenance: SortedSet<ServiceName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub floating_address: Option<FloatingAssignment>,
    /// The addresses of all nodes, which are never banned. Set only while there are bans or rules for them.
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub node_addresses: SortedSet<IpAddr>,
}

impl Tables {
    /// Whether any service bans clients.
    pub fn has_ban_rules(&self) -> bool {
        self.services.values().any(|upstream| upstream.edge.ban.is_some())
    }

    /// Whether a replica of this revision expects a PROXY protocol header on connections from an exposed port. `None`
    /// if the port is not exposed.
    pub fn expects_proxy_header(&self, port: ExposedPort, revision: Revision) -> Option<bool> {
        let Exposed { service, exposure, .. } = self.exposed.get(&port)?;

        // `exposure` has the setting of the target revision. During a rollout, an older revision may have the opposite.
        if let Some(upstream) = self.services.get(service)
            && let Some(overrides) = upstream.revision_overrides.get(&revision)
            && let Some(expects_header) = overrides.proxy_protocol.get(&port)
        {
            return Some(*expects_header);
        }

        Some(exposure.proxy_protocol)
    }

    /// Whether any replica behind an exposed port expects a PROXY header, which the kernel's forwarding cannot
    /// add to a connection.
    pub fn needs_proxy_header(&self, port: ExposedPort) -> bool {
        let Some(Exposed { service, exposure, .. }) = self.exposed.get(&port) else { return false };
        if exposure.proxy_protocol {
            return true;
        }

        // The target revision expects no header, but replicas of another revision may.
        let Some(upstream) = self.services.get(service) else { return false };
        upstream.revision_overrides.values().any(|overrides| overrides.proxy_protocol.get(&port) == Some(&true))
    }
}

/// The target of an exposed port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exposed {
    pub service: ServiceName,
    #[serde(flatten)]
    pub exposure: Exposure,
    /// Nodes that could not open the port. Another process may be listening there.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub closed_on: SortedSet<NodeId>,
}

impl Exposed {
    pub fn new(service: ServiceName, exposure: Exposure) -> Exposed {
        Exposed { service, exposure, closed_on: SortedSet::new() }
    }
}

/// The certificates that the proxy presents to TLS clients, and its responses to ACME challenges. The private keys are
/// sealed and sent separately, in [`DesiredState::keys`](crate::desired::DesiredState::keys).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificates {
    /// The proxies' internal CA in PEM. It signs certificates for hosts that have no other.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authority: Option<String>,
    /// Client-trusted chains from the ACME CA, by host, in PEM with the leaf certificate first.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub chains: CowMap<String, String>,
    /// The pending ACME challenges, by host.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub challenges: SortedMap<String, Challenge>,
    /// The host under which the cluster's own HTTP API is reached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_host: Option<String>,
}

impl Certificates {
    pub fn is_empty(&self) -> bool {
        *self == Certificates::default()
    }

    /// Whether a proxy with these certificates uses this private key. A node without a proxy uses none.
    pub fn needs_key(&self, name: &KeyName) -> bool {
        match name {
            // Every proxy needs the key of the internal CA, and the `Edge` key for cookies and session tickets.
            KeyName::Edge | KeyName::Authority => self.authority.is_some(),
            KeyName::Host(host) => self.chains.contains_key(host),
            // Only control nodes have the key of the ACME account.
            KeyName::Account => false,
        }
    }
}

/// [`Route`] as a map key, because JSON keys must be strings. This encoding is internal: users see the route itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RouteKey(pub Route);

/// One service as the proxy sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstream {
    /// Ready replicas only. A draining replica is omitted: it finishes its current requests and receives no new ones.
    pub backends: Vec<Backend>,
    /// The other running containers that are not leaving: they are starting, fail their probe, or wait for a blue-green
    /// switch. Only containers of the same project reach them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unready: Vec<Backend>,
    /// The reason if there are no backends. It is shown on the 503 page.
    #[serde(rename = "absence")]
    pub no_backend_reason: NoBackendReason,
    /// How long a sent request may wait for the first byte of the response head. For a module, slightly longer than its
    /// own timeout.
    pub response_timeout: Duration,
    /// The maximum size of a response head. Absent in tables from earlier releases of Orca.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_head_max: Option<Memory>,
    /// Whether the replicas are Wasm: they are called in this process, not over a socket.
    pub module: bool,
    /// How long a request may wait for a replica, from its arrival, while a replica is being replaced. Absent at other
    /// times, when the proxy's own limit applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<Duration>,
    /// Departing replicas, with the period within which their WebSockets are asked to reconnect. A replica that is only
    /// unready is not listed, and its WebSockets stay open.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub leaving: SortedMap<ReplicaId, Duration>,
    #[serde(default, skip_serializing_if = "Edge::is_default")]
    pub edge: Edge,
    /// The revisions among `backends` that expect requests in another form than the target revision.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    #[serde(rename = "rewrites")]
    pub revision_overrides: SortedMap<Revision, RevisionOverrides>,
    /// The secret that each name in `edge` resolves to.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub secrets: SortedMap<String, SecretName>,
    #[serde(default, skip_serializing_if = "Endpoint::is_default")]
    pub endpoint: Endpoint,
    /// Additional names for the containers of its project.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub dotted_aliases: SortedSet<DottedAlias>,
    /// Whether a canary with `auto_promote` is running. HTTP calls by name then go through the proxy, so that they
    /// count toward the decision to promote it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "measured")]
    pub is_canary_measured: bool,
    /// Whether a gRPC call's own deadline replaces `response_timeout`. It does if the service uses the default timeout.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "follows_deadlines")]
    pub honors_grpc_deadlines: bool,
    /// The service's data is on one node, or it is `exclusive`, so no other node replaces an unreachable replica.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pinned: bool,
    /// The service has a PostgreSQL standby. Its only backend is the primary, whose connections are reset when it is
    /// replaced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_standby: bool,
}

impl Upstream {
    /// The port at which replicas of this revision serve TLS, if the service has `tls_passthrough`.
    pub fn passthrough_port(&self, revision: Revision) -> Option<u16> {
        let target_port = self.edge.tls_passthrough?;
        let overrides = self.revision_overrides.get(&revision);
        let revision_port = overrides.and_then(|overrides| overrides.tls_passthrough);

        Some(revision_port.unwrap_or(target_port))
    }

    /// The ready and the unready replicas.
    pub fn replicas(&self) -> impl Iterator<Item = &Backend> {
        self.backends.iter().chain(&self.unready)
    }

    /// Like [`replicas`](Upstream::replicas), for changing them.
    pub fn replicas_mut(&mut self) -> impl Iterator<Item = &mut Backend> {
        self.backends.iter_mut().chain(&mut self.unready)
    }
}

/// The proxy settings that change a request on its way to a replica, as one revision has them. They follow the
/// replica's revision, because its code depends on them. Access rules and all other settings follow the target revision
/// immediately.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RevisionOverrides {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strip_prefix: Option<String>,
    /// The rules for request headers.
    pub headers: HeaderRules,
    /// Only the exposed ports for which the target revision has the opposite setting.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub proxy_protocol: SortedMap<ExposedPort, bool>,
    /// Absent if the port routes equal those of the target revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port_routes: Option<Vec<PortRoute>>,
    /// Absent unless the revision serves TLS on another port than the target revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_passthrough: Option<u16>,
}

impl RevisionOverrides {
    /// The overrides for replicas of `spec`, or `None` if they expect requests in the same form as those of `target`.
    pub fn between(spec: &Service, target: &Service) -> Option<RevisionOverrides> {
        // A port that the target does not expose needs no override.
        let mut proxy_protocol: SortedMap<ExposedPort, bool> = SortedMap::new();
        for (port, exposure) in &spec.expose {
            let Some(target_exposure) = target.expose.get(port) else { continue };
            if exposure.proxy_protocol != target_exposure.proxy_protocol {
                proxy_protocol.insert(*port, exposure.proxy_protocol);
            }
        }

        let has_other_port_routes = spec.edge.port_routes != target.edge.port_routes;
        let port_routes = has_other_port_routes.then(|| spec.edge.port_routes.clone());
        let tls_passthrough = match (spec.edge.tls_passthrough, target.edge.tls_passthrough) {
            (Some(port), Some(target_port)) if port != target_port => Some(port),
            _ => None,
        };

        // Unlike the settings above, these two are stored even if they equal those of the target.
        let strip_prefix = &spec.edge.strip_prefix;
        let headers = &spec.edge.headers.request;

        let is_same = *strip_prefix == target.edge.strip_prefix
            && *headers == target.edge.headers.request
            && proxy_protocol.is_empty()
            && port_routes.is_none()
            && tls_passthrough.is_none();
        if is_same {
            return None;
        }

        Some(RevisionOverrides {
            strip_prefix: strip_prefix.clone(),
            headers: headers.clone(),
            proxy_protocol,
            port_routes,
            tls_passthrough,
        })
    }
}

/// How containers and modules of the cluster reach a service by its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    /// The service's virtual address, which is the same on every node for the lifetime of the service. In a cluster
    /// that was upgraded from a release without such addresses, it is `None` until the next deploy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
    /// The declared port, TCP and UDP, which is the only one that other projects may use. Without one, the backends
    /// have port 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Whether other projects may use the service too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// The service has `sleep_after`. All its traffic passes through Orca's process, which counts it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub can_sleep: bool,
}

impl Endpoint {
    fn is_default(&self) -> bool {
        *self == Endpoint::default()
    }
}

/// A replica to which the proxy can forward requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredBackend")]
pub struct Backend {
    pub replica: ReplicaId,
    pub revision: Revision,
    #[serde(rename = "reach")]
    pub location: BackendLocation,
    /// Only with [`BackendLocation::Remote`]: the container's own address, if it is in its node's subnet of its
    /// project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "routed")]
    pub overlay_address: Option<SocketAddr>,
    /// The share of the requests relative to the other backends, 1 to 1000. It differs only while a canary runs.
    pub weight: u16,
    /// The protocol of the replica's own revision. During a rollout, the replicas of a service may use different ones.
    #[serde(default, skip_serializing_if = "Protocol::is_default")]
    pub protocol: Protocol,
}

/// How the node that has these tables reaches a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendLocation {
    /// A container of this node.
    #[serde(rename = "here")]
    Local(SocketAddr),
    /// A module, which runs in this process.
    Module,
    /// A replica on another node, which finds it by its ID.
    #[serde(rename = "via")]
    Remote(NodeId),
}

impl BackendLocation {
    /// The address of a container on this node.
    pub fn address(self) -> Option<SocketAddr> {
        match self {
            BackendLocation::Local(address) => Some(address),
            BackendLocation::Module | BackendLocation::Remote(_) => None,
        }
    }
}

/// The deserialized form of a [`Backend`]. Version 0.1 had one node, so all its addresses are local.
#[derive(Deserialize)]
struct StoredBackend {
    replica: ReplicaId,
    revision: Revision,
    #[serde(rename = "reach")]
    location: Option<BackendLocation>,
    address: Option<SocketAddr>,
    #[serde(rename = "routed")]
    overlay_address: Option<SocketAddr>,
    weight: u16,
    #[serde(default)]
    protocol: Protocol,
}

impl From<StoredBackend> for Backend {
    fn from(stored: StoredBackend) -> Backend {
        let StoredBackend { replica, revision, location, address, overlay_address, weight, protocol } = stored;
        let location = match (location, address) {
            (Some(location), _) => location,
            // Version 0.1 stored only an address, and none for a module.
            (None, Some(address)) => BackendLocation::Local(address),
            (None, None) => BackendLocation::Module,
        };

        Backend { replica, revision, location, overlay_address, weight, protocol }
    }
}

/// The reason why a service has no ready backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NoBackendReason {
    /// The first replica is not ready yet.
    Starting,
    /// `orca stop` was called.
    Stopped,
    /// The service is scaled to 0.
    ScaledToZero,
    /// No replica is ready, or the first revision did not become ready and was abandoned. With [`Upstream::hold`], a
    /// replica is being replaced.
    #[serde(alias = "replacing")]
    Failing,
}

impl NoBackendReason {
    /// Whether a replica may become available soon, so that requests should wait for it.
    pub fn may_recover_soon(self) -> bool {
        match self {
            NoBackendReason::Starting | NoBackendReason::Failing => true,
            NoBackendReason::Stopped | NoBackendReason::ScaledToZero => false,
        }
    }
}

impl From<RouteKey> for String {
    fn from(RouteKey(Route { host, path }): RouteKey) -> String {
        match host {
            Host::Exact(name) => format!("{name}{path}"),
            Host::Wildcard(name) => format!("*.{name}{path}"),
            Host::Any => format!("*{path}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a route: it has no path")]
pub struct RouteKeyError(String);

impl TryFrom<String> for RouteKey {
    type Error = RouteKeyError;

    /// Parses a host that is directly followed by a path, such as `*.example.com/api`.
    fn try_from(text: String) -> Result<RouteKey, RouteKeyError> {
        let Some(slash) = text.find('/') else { return Err(RouteKeyError(text)) };
        let (host, path) = text.split_at(slash);

        let host = if host == "*" {
            Host::Any
        } else if let Some(domain) = host.strip_prefix("*.") {
            Host::Wildcard(domain.to_owned())
        } else {
            Host::Exact(host.to_owned())
        };

        Ok(RouteKey(Route { host, path: path.to_owned() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The match stops compiling if a variant is added, as a reminder that older nodes could not parse it.
    fn serialize_known_variant(no_backend_reason: NoBackendReason) -> serde_json::Value {
        match no_backend_reason {
            NoBackendReason::Starting
            | NoBackendReason::Stopped
            | NoBackendReason::ScaledToZero
            | NoBackendReason::Failing => serde_json::to_value(no_backend_reason).unwrap(),
        }
    }

    #[test]
    fn the_first_release_can_parse_every_reason_for_having_no_backends() {
        const KNOWN: [&str; 4] = ["starting", "stopped", "scaled_to_zero", "failing"];
        let all = [
            NoBackendReason::Starting,
            NoBackendReason::Stopped,
            NoBackendReason::ScaledToZero,
            NoBackendReason::Failing,
        ];
        assert_eq!(all.map(serialize_known_variant), KNOWN.map(serde_json::Value::from));
        // Some earlier builds wrote this value.
        assert_eq!(serde_json::from_str::<NoBackendReason>("\"replacing\"").unwrap(), NoBackendReason::Failing);
    }

    #[test]
    fn route_keys_keep_their_stored_form() {
        for key in ["a.test/x", "*.a.test/", "*/x"] {
            assert_eq!(String::from(RouteKey::try_from(key.to_owned()).unwrap()), key);
        }
    }
}
