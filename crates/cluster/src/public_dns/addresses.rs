//! Determines the addresses under which each node is published.
//!
//! An address in the settings is used as it is. A reported one must be public, unless the settings allow private ones. The
//! address from which an agent behind NAT connects is never used, because its router may forward no port.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::NodeId;
use orca_model::report::replica::HostFacts;
use orca_model::spec::outbound::is_public;
use orca_model::spec::public_dns::{PublicDns, RecordType, is_publishable};
use orca_model::state::{Availability, PlacementState, State};

use crate::serving::{ServingStatus, serving_status};
use crate::view::View;

#[derive(Debug, Clone, Default)]
pub struct NodeAddresses(pub SortedMap<NodeId, PublicNode>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicNode {
    pub status: ServingStatus,
    pub addresses: SortedSet<IpAddr>,
    /// False if the node has not reported to this leader, so that it may have other addresses.
    pub is_complete: bool,
    pub impairment: Option<Impairment>,
    pub fallback: Fallback,
}

/// Why a running node fails requests. Its text follows the name of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Impairment {
    Isolated,
    OutdatedTables,
}

/// Whether a node can be published if no other serves. A drained node still forwards requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    Ready,
    /// It has no current report, so it is neither added nor removed.
    Unknown,
    Unavailable,
}

impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Impairment::Isolated => "reaches no replica of any route",
            Impairment::OutdatedTables => "cannot store its routing tables",
        })
    }
}

impl NodeAddresses {
    pub fn new(view: View<'_>, settings: &PublicDns) -> NodeAddresses {
        let mut nodes = SortedMap::new();
        for (id, node) in &view.state.nodes {
            let facts = view.inventory.node_report(*id).map(|report| &report.facts);
            let reported = facts.map(|facts| reported_addresses(view.state, settings, facts));
            let known = settings.addresses.get(&node.name).cloned().or(reported);

            let is_complete = known.is_some();
            let addresses = known.unwrap_or_else(|| recorded_addresses(view.state, *id));
            let status = serving_status(view, *id);
            let impairment = if status == ServingStatus::Serving { impairment(view, *id) } else { None };
            nodes.insert(*id, PublicNode { status, addresses, is_complete, impairment, fallback: fallback(view, *id) });
        }
        NodeAddresses(nodes)
    }

    /// The addresses of this type whose node is known to serve.
    pub fn serving(&self, record_type: RecordType) -> SortedSet<IpAddr> {
        self.select(record_type, |node| node.status == ServingStatus::Serving && node.impairment.is_none())
    }

    /// The addresses of this type whose node matches.
    pub fn select(&self, record_type: RecordType, matches: impl Fn(&PublicNode) -> bool) -> SortedSet<IpAddr> {
        let nodes = self.0.values().filter(|node| matches(node));
        let addresses = nodes.flat_map(|node| node.addresses.iter().copied());
        addresses.filter(|address| RecordType::of(*address) == record_type).collect()
    }

    /// Whether the address belongs, or may belong, to a node that is not known to be unavailable.
    pub fn may_serve(&self, address: IpAddr) -> bool {
        let mut available = self.0.values().filter(|node| node.is_available());
        match self.owner(address) {
            Some(_) => available.any(|node| node.addresses.contains(&address)),
            None => available.any(|node| !node.is_complete),
        }
    }

    /// The first node that has this address. Several can share the address of a router.
    pub fn owner(&self, address: IpAddr) -> Option<NodeId> {
        self.0.iter().find(|(_, node)| node.addresses.contains(&address)).map(|(id, _)| *id)
    }
}

impl PublicNode {
    pub fn is_available(&self) -> bool {
        matches!(self.status, ServingStatus::Serving | ServingStatus::Unknown)
    }
}

fn impairment(view: View<'_>, node: NodeId) -> Option<Impairment> {
    if view.inventory.node_report(node)?.facts.error_message.is_some() {
        return Some(Impairment::OutdatedTables);
    }
    is_isolated(view, node).then_some(Impairment::Isolated)
}

/// Whether the replicas of all routes are on running nodes that this node does not reach.
fn is_isolated(view: View<'_>, node: NodeId) -> bool {
    let mut unreached: SortedSet<NodeId> = view.state.nodes.keys().copied().filter(|peer| *peer != node).collect();
    unreached.retain(|peer| view.inventory.reachability(node, *peer).is_down());
    unreached.retain(|peer| !view.inventory.is_unreachable(*peer, view.now));
    if unreached.is_empty() {
        return false;
    }

    let placements = view.state.routes.values().flat_map(|service| view.state.placements_of(service));
    let serving = placements.filter(|(_, placement)| placement.state == PlacementState::Serve);
    let hosts: SortedSet<NodeId> = serving.map(|(_, placement)| placement.node).collect();
    !hosts.is_empty() && hosts.is_subset(&unreached)
}

fn fallback(view: View<'_>, node: NodeId) -> Fallback {
    let record = view.state.nodes.get(&node);
    let is_running = record.is_some_and(|node| !node.dead && !node.witness && node.availability != Availability::Leave);
    if !is_running || view.inventory.is_shutting_down(node) {
        return Fallback::Unavailable;
    }

    match view.inventory.node_report(node).filter(|_| !view.inventory.is_unreachable(node, view.now)) {
        Some(report) if report.facts.http_addresses.is_empty() => Fallback::Unavailable,
        Some(_) => Fallback::Ready,
        None => Fallback::Unknown,
    }
}

/// At most one address of each type.
fn reported_addresses(state: &State, settings: &PublicDns, facts: &HostFacts) -> SortedSet<IpAddr> {
    // NAT may translate this address to that of a listener, so only the family must match.
    let declared = facts.public_address.as_deref().and_then(|host| host.parse::<IpAddr>().ok());
    let declared = declared.filter(|address| listener_addresses(facts).any(|listener| may_accept(listener, *address)));

    let local = listener_addresses(facts).chain(facts.public_ipv6_addresses.iter().copied());
    let local = local.chain(facts.mesh_address.as_ref().map(SocketAddr::ip));
    let local = local.filter(|address| listener_addresses(facts).any(|listener| accepts(listener, *address)));

    let mut candidates: Vec<IpAddr> = declared.into_iter().chain(local).collect();
    candidates.retain(|address| is_publishable(*address) && (settings.allow_private || is_public(*address)));
    // The holder of the floating address detects it as one of its own.
    if let Some(floating) = &state.settings.floating_address {
        candidates.retain(|address| !floating.addresses.contains(address));
    }

    let mut addresses = SortedSet::new();
    for record_type in RecordType::ALL {
        addresses.extend(candidates.iter().copied().find(|address| RecordType::of(*address) == record_type));
    }
    addresses
}

fn listener_addresses(facts: &HostFacts) -> impl Iterator<Item = IpAddr> {
    facts.http_addresses.iter().map(SocketAddr::ip)
}

fn may_accept(listener: IpAddr, address: IpAddr) -> bool {
    accepts(listener, address) || (!listener.is_loopback() && listener.is_ipv4() == address.is_ipv4())
}

/// A listener on `::` also accepts IPv4, or has a companion that does.
fn accepts(listener: IpAddr, address: IpAddr) -> bool {
    listener == address || (listener.is_unspecified() && (listener.is_ipv6() || address.is_ipv4()))
}

fn recorded_addresses(state: &State, node: NodeId) -> SortedSet<IpAddr> {
    let records = state.public_dns.values().flat_map(SortedMap::values).flat_map(|records| &records.addresses);
    records.filter(|(_, owner)| **owner == Some(node)).map(|(address, _)| *address).collect()
}
