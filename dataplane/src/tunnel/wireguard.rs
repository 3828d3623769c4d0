//! Configures the keys and peers of the WireGuard device through generic netlink.
//!
//! The flags that replace all peers or all allowed addresses are not used, because they end sessions and drop packets. Only
//! peers that no longer exist or have another address block are removed.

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

/// Whether the kernel lacks WireGuard. The request loads the module if it is installed.
pub fn is_missing() -> bool {
    family_id().is_err_and(|error| error.raw_os_error() == Some(libc::ENOENT))
}

/// Sets the key and the port. The kernel ignores values that are already in effect.
pub fn configure(device: u32, config: &Config) -> io::Result<()> {
    let settings =
        vec![WireguardAttribute::PrivateKey(config.private_key), WireguardAttribute::ListenPort(config.port)];
    request(device, WireguardCmd::SetDevice, settings).map(drop)
}

pub fn set_peers(device: u32, port: u16, peers: &[&Peer]) -> io::Result<()> {
    let mut changes = Vec::new();
    for (key, allowed) in current_peers(device)? {
        if !peers.iter().any(|peer| peer.key == Some(key) && allowed == [IpAddr::from(peer.block.network())]) {
            let remove = WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe);
            changes.push(WireguardPeer(vec![WireguardPeerAttribute::PublicKey(key), remove]));
        }
    }

    for Peer { block, underlay, key } in peers {
        let Some(key) = key else { continue };
        let allowed = WireguardAllowedIp(vec![
            WireguardAllowedIpAttr::Family(WireguardAddressFamily::Ipv4),
            WireguardAllowedIpAttr::IpAddr(block.network().into()),
            WireguardAllowedIpAttr::Cidr(block.prefix_len()),
        ]);
        changes.push(WireguardPeer(vec![
            WireguardPeerAttribute::PublicKey(*key),
            WireguardPeerAttribute::Endpoint(SocketAddr::new(underlay.to_canonical(), port)),
            WireguardPeerAttribute::AllowedIps(vec![allowed]),
        ]));
    }

    request(device, WireguardCmd::SetDevice, vec![WireguardAttribute::Peers(changes)]).map(drop)
}

/// The key of each peer, and the first address of each of its allowed networks.
fn current_peers(device: u32) -> io::Result<Vec<([u8; 32], Vec<IpAddr>)>> {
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

fn summarize(peer: WireguardPeer) -> Option<([u8; 32], Vec<IpAddr>)> {
    let mut key = None;
    let mut addresses = Vec::new();
    for attribute in peer.0 {
        match attribute {
            WireguardPeerAttribute::PublicKey(value) => key = Some(value),
            WireguardPeerAttribute::AllowedIps(networks) => {
                addresses.extend(networks.into_iter().flat_map(|network| network.0).filter_map(|part| match part {
                    WireguardAllowedIpAttr::IpAddr(address) => Some(address),
                    _ => None,
                }));
            }
            _ => {}
        }
    }
    Some((key?, addresses))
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
