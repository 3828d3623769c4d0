//! Configures the keys and peers of the WireGuard device through generic netlink.
//!
//! The flags that replace all peers or all allowed addresses are not used, because they end sessions and drop packets. Only
//! peers that no longer exist or have another address block are removed.
//!
//! The kernel sets a peer's endpoint to the source of its last authenticated packet. For a peer behind a router, that is
//! the only port at which it is reachable, so an endpoint is written only if its IP address is wrong.

use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, Parseable as _};
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily as _, GenlMessage};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute, WireguardCmd,
    WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};

use super::{Config, Peer};
use crate::netlink;

/// The size of `struct genlmsghdr`.
const HEADER_LENGTH: usize = 4;
/// Routers forget an idle UDP flow after 20 to 30 s. The probes keep it alive only while Orca runs.
const KEEPALIVE_SECS: u16 = 15;

/// A peer as the kernel has it.
struct CurrentPeer {
    key: [u8; 32],
    endpoint: Option<SocketAddr>,
    /// The first address of each allowed network.
    allowed_networks: Vec<IpAddr>,
}

impl CurrentPeer {
    fn is_for(&self, peer: &Peer) -> bool {
        peer.key == Some(self.key) && self.allowed_networks == [IpAddr::from(peer.block.network())]
    }
}

/// Sets the key and the port. The kernel ignores values that are already in effect.
pub fn configure(device: u32, config: &Config) -> io::Result<()> {
    let settings =
        vec![WireguardAttribute::PrivateKey(config.private_key), WireguardAttribute::ListenPort(config.port)];
    request(device, WireguardCmd::SetDevice, settings).map(drop)
}

pub fn set_peers(device: u32, port: u16, peers: &[&Peer]) -> io::Result<()> {
    let changes = peer_changes(&current_peers(device)?, port, peers);
    request(device, WireguardCmd::SetDevice, vec![WireguardAttribute::Peers(changes)]).map(drop)
}

fn peer_changes(current_peers: &[CurrentPeer], port: u16, peers: &[&Peer]) -> Vec<WireguardPeer> {
    let mut changes = Vec::new();
    for current in current_peers.iter().filter(|current| !peers.iter().any(|peer| current.is_for(peer))) {
        let remove = WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe);
        changes.push(WireguardPeer(vec![WireguardPeerAttribute::PublicKey(current.key), remove]));
    }

    for peer in peers {
        let Some(key) = peer.key else { continue };
        let allowed = WireguardAllowedIp(vec![
            WireguardAllowedIpAttr::Family(WireguardAddressFamily::Ipv4),
            WireguardAllowedIpAttr::IpAddr(peer.block.network().into()),
            WireguardAllowedIpAttr::Cidr(peer.block.prefix_len()),
        ]);
        let mut attributes = vec![
            WireguardPeerAttribute::PublicKey(key),
            WireguardPeerAttribute::PersistentKeepalive(KEEPALIVE_SECS),
            WireguardPeerAttribute::AllowedIps(vec![allowed]),
        ];

        let underlay = peer.underlay.to_canonical();
        let endpoint = current_peers.iter().find(|current| current.is_for(peer)).and_then(|current| current.endpoint);
        if endpoint.is_none_or(|endpoint| endpoint.ip().to_canonical() != underlay) {
            attributes.push(WireguardPeerAttribute::Endpoint(SocketAddr::new(underlay, port)));
        }
        changes.push(WireguardPeer(attributes));
    }
    changes
}

fn current_peers(device: u32) -> io::Result<Vec<CurrentPeer>> {
    let mut peers = Vec::new();
    for payload in request(device, WireguardCmd::GetDevice, Vec::new())? {
        for attribute in netlink::attributes(&payload, HEADER_LENGTH) {
            if let WireguardAttribute::Peers(part) = WireguardAttribute::parse(&attribute).map_err(io::Error::other)? {
                peers.extend(part.into_iter().filter_map(summarize));
            }
        }
    }
    Ok(peers)
}

fn summarize(peer: WireguardPeer) -> Option<CurrentPeer> {
    let mut key = None;
    let mut endpoint = None;
    let mut addresses = Vec::new();
    for attribute in peer.0 {
        match attribute {
            WireguardPeerAttribute::PublicKey(value) => key = Some(value),
            WireguardPeerAttribute::Endpoint(address) => endpoint = Some(address),
            WireguardPeerAttribute::AllowedIps(networks) => {
                addresses.extend(networks.into_iter().flat_map(|network| network.0).filter_map(|part| match part {
                    WireguardAllowedIpAttr::IpAddr(address) => Some(address),
                    _ => None,
                }));
            }
            _ => {}
        }
    }
    Some(CurrentPeer { key: key?, endpoint, allowed_networks: addresses })
}

fn request(device: u32, cmd: WireguardCmd, mut attributes: Vec<WireguardAttribute>) -> io::Result<Vec<Vec<u8>>> {
    let flags = if cmd == WireguardCmd::GetDevice { NLM_F_DUMP } else { NLM_F_ACK };
    attributes.insert(0, WireguardAttribute::IfIndex(device));
    let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
    message.set_resolved_family_id(family_id()?);
    netlink::generic(message.into(), flags)
}

/// The kernel assigns the ID when it loads the module.
fn family_id() -> io::Result<u16> {
    let nlas = vec![GenlCtrlAttrs::FamilyName(WireguardMessage::family_name().to_owned())];
    let request = GenlMessage::from_payload(GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas });
    let payloads = netlink::generic(request.into(), NLM_F_ACK)?;

    let mut attributes = payloads.iter().flat_map(|payload| netlink::attributes(payload, HEADER_LENGTH));
    let id = attributes.find_map(|attribute| match GenlCtrlAttrs::parse(&attribute) {
        Ok(GenlCtrlAttrs::FamilyId(id)) => Some(id),
        _ => None,
    });
    id.ok_or_else(|| io::Error::other("the kernel reported no ID for WireGuard's netlink family"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: [u8; 32] = [2; 32];

    /// The attributes that are written for a peer at 192.0.2.2 that the kernel has at this endpoint and network.
    fn changes(endpoint: Option<&str>, network: &str) -> Vec<WireguardPeerAttribute> {
        let peer = Peer { block: "10.225.0.0/16".parse().unwrap(), underlay: [192, 0, 2, 2].into(), key: Some(KEY) };
        let mut attributes = vec![
            WireguardPeerAttribute::PublicKey(KEY),
            WireguardPeerAttribute::AllowedIps(vec![WireguardAllowedIp(vec![WireguardAllowedIpAttr::IpAddr(
                network.parse().unwrap(),
            )])]),
        ];
        attributes.extend(endpoint.map(|endpoint| WireguardPeerAttribute::Endpoint(endpoint.parse().unwrap())));

        let current = summarize(WireguardPeer(attributes)).unwrap();
        peer_changes(&[current], 6885, &[&peer]).into_iter().flat_map(|change| change.0).collect()
    }

    #[test]
    fn a_peer_keeps_the_port_of_its_router_until_its_address_changes() {
        let configured = WireguardPeerAttribute::Endpoint("192.0.2.2:6885".parse().unwrap());
        let kept = changes(Some("192.0.2.2:40123"), "10.225.0.0");
        assert!(!kept.iter().any(|attribute| matches!(attribute, WireguardPeerAttribute::Endpoint(_))), "{kept:?}");
        assert!(kept.contains(&WireguardPeerAttribute::PersistentKeepalive(15)));

        assert!(changes(Some("192.0.2.9:40123"), "10.225.0.0").contains(&configured));
        assert!(changes(None, "10.225.0.0").contains(&configured));

        // A peer with another block is removed, and loses its endpoint.
        let replaced = changes(Some("192.0.2.2:40123"), "10.226.0.0");
        assert!(replaced.contains(&WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe)));
        assert!(replaced.contains(&configured));
    }
}
