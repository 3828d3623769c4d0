//! The address of the cluster in printed URLs. A server behind 1:1 NAT may not know its public address, but the CLI
//! does, because it has connected to it.

use std::net::IpAddr;

use orca_model::id::NodeId;
use orca_model::network::nat::host_of;
use orca_model::spec::outbound::is_public;
use orca_model::state::NodeRole;
use orca_model::status::{NodeCondition, NodeStatus};

/// Adds what the CLI knows: it reaches the node `server` at `address`.
pub fn complete(nodes: &mut [NodeStatus], server: Option<NodeId>, address: IpAddr) {
    for node in nodes {
        let is_other_address = host_of(&node.address).parse::<IpAddr>().is_ok_and(|advertised| advertised != address);
        if Some(node.id) == server && is_other_address && !address.is_loopback() && !has_reported_address(node) {
            node.public_address = address.to_string();
        } else if node.public_address.is_empty() {
            node.public_address = host_of(&node.address).to_owned();
        }
    }
}

fn has_reported_address(node: &NodeStatus) -> bool {
    node.facts.as_ref().is_some_and(|facts| facts.public_address.is_some())
}

/// The public address of a node, if it differs from the one that other nodes use.
pub fn distinct_address(node: &NodeStatus) -> Option<&str> {
    Some(node.public_address.as_str()).filter(|address| !address.is_empty() && *address != host_of(&node.address))
}

/// The node whose address URLs use. A known public address is preferred to one that may be private, and a server to an
/// agent, whose router may forward no port.
pub fn select_node(nodes: &[NodeStatus]) -> Option<&NodeStatus> {
    nodes.iter().filter(|node| !node.witness).min_by_key(|node| {
        let is_serving = node.condition != NodeCondition::Dead
            && node.facts.as_ref().is_some_and(|facts| !facts.http_addresses.is_empty());
        let is_known = has_reported_address(node) || distinct_address(node).is_some();
        (!is_serving, !is_known, node.role == NodeRole::Agent)
    })
}

/// The host of a URL for a port of this node that listens on `listen_ip`, or on all interfaces.
pub fn url_host(node: &NodeStatus, listen_ip: Option<IpAddr>) -> String {
    // NAT translates a known public address to the listen address.
    let is_known = has_reported_address(node) || distinct_address(node).is_some();
    let host = match listen_ip.filter(|ip| !ip.is_unspecified()) {
        Some(ip) if ip.is_loopback() || is_public(ip) || !is_known => ip.to_string(),
        Some(_) | None => distinct_address(node).unwrap_or_else(|| host_of(&node.address)).to_owned(),
    };

    match host.parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() || ip.is_unspecified() => "localhost".to_owned(),
        Ok(IpAddr::V6(_)) => format!("[{host}]"),
        Ok(IpAddr::V4(_)) | Err(_) => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::sample;

    fn node(id: u64, role: NodeRole, address: &str) -> NodeStatus {
        NodeStatus {
            id: NodeId(id),
            role,
            address: address.to_owned(),
            public_address: String::new(),
            ..sample::node()
        }
    }

    /// The host of URLs for a CLI that reaches node 3 at `address`.
    fn host(nodes: &[NodeStatus], address: &str) -> String {
        let mut nodes = nodes.to_vec();
        complete(&mut nodes, Some(NodeId(3)), address.parse().unwrap());
        url_host(select_node(&nodes).unwrap(), None)
    }

    #[test]
    fn urls_use_a_reported_address_or_the_one_that_the_cli_reaches() {
        let mut nodes = [
            node(1, NodeRole::Agent, "192.0.2.1"),
            node(2, NodeRole::Server, "10.0.0.2:6880"),
            node(3, NodeRole::Server, "10.0.0.3:6880"),
        ];
        assert_eq!(host(&nodes, "127.0.0.1"), "10.0.0.2");
        assert_eq!(host(&nodes, "10.0.0.3"), "10.0.0.2");
        assert_eq!(host(&nodes, "2001:db8::3"), "[2001:db8::3]");

        nodes[2].facts.as_mut().unwrap().public_address = Some("three.test".to_owned());
        nodes[2].public_address = "three.test".to_owned();
        assert_eq!(host(&nodes, "192.0.2.3"), "three.test");
        assert_eq!(url_host(&nodes[2], "10.0.0.3".parse().ok()), "three.test");
        assert_eq!(url_host(&nodes[2], "127.0.0.1".parse().ok()), "localhost");

        nodes[2].condition = NodeCondition::Dead;
        assert_eq!(host(&nodes, "192.0.2.3"), "10.0.0.2");
    }
}
