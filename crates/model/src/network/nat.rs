//! The addresses of nodes that NAT separates from each other or from their users.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// A peer for which the advertised mesh address may not work, because it or the receiving node is behind NAT.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NatPeer {
    /// The peer's mesh port at the address from which it connects to the leader. It is the advertised address if only
    /// the receiving node is behind NAT.
    pub public_address: SocketAddr,
    /// The servers that may relay traffic to the peer.
    pub relays: Vec<NodeId>,
}

/// The host of `HOST`, `HOST:PORT` or `[IPV6]:PORT`, without brackets. The address of an agent has no port.
pub fn host_of(address: &str) -> &str {
    if address.parse::<IpAddr>().is_ok() {
        return address;
    }
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_of_an_address_has_no_port_and_no_brackets() {
        let addresses = ["192.0.2.7", "192.0.2.7:6880", "2001:db8::7", "[2001:db8::7]:6880", "one.test:6880", "one"];
        assert_eq!(addresses.map(host_of), ["192.0.2.7", "192.0.2.7", "2001:db8::7", "2001:db8::7", "one.test", "one"]);
    }
}
