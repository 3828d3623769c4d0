//! Adds the floating address to a network interface, and removes it. All calls block, and apply to the network namespace of
//! the calling thread.
//!
//! The kernel must never select the address as a source. An IPv4 address therefore has host scope, and both families are
//! deprecated and have no prefix. Together with its finite lifetime, that also distinguishes it from the host's own.

mod neighbours;
#[cfg(test)]
mod tests;

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use netlink_packet_core::{Emitable as _, NLM_F_CREATE, NLM_F_REPLACE, Parseable as _};
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeader, AddressHeaderFlags, AddressMessage, AddressScope, CacheInfo,
};
use netlink_packet_route::link::{LinkHeader, LinkMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use orca_model::collections::SortedSet;
use orca_model::floating_address::FloatingAssignment;

pub use self::neighbours::MacAddress;
use crate::bridges::{BRIDGE_PREFIX, DEFAULT_BRIDGE};
use crate::l4::network::{Network, source_for};
use crate::netlink;
use crate::nftables::{Action, Condition, Family, Hook, Ruleset, Table};

const PAUSE_TABLE: &str = "orca-floating";
const PAUSE_CHAIN: &str = "pause";
/// Before connection tracking, so that a dropped packet leaves no entry.
const PAUSE_PRIORITY: i32 = -300;

/// A floating address, and the interface of this host that carries it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    pub address: IpAddr,
    device: u32,
    device_name: String,
    /// `None` if the interface is not Ethernet, and therefore needs no announcements.
    mac_address: Option<MacAddress>,
}

/// Why this host cannot carry an address.
#[derive(Debug, thiserror::Error)]
pub enum BindingError {
    #[error("{0} is one of the node's own addresses")]
    OwnAddress(IpAddr),
    #[error("{0} is the network or broadcast address of {1}")]
    Reserved(IpAddr, IpNet),
    #[error("no interface is in a network that contains {0}")]
    NoNetwork(IpAddr),
    #[error("the node has no route to {0}")]
    NoRoute(IpAddr),
    #[error("the node has no interface `{0}`")]
    NoInterface(String),
    #[error("the proxy listens only at specific addresses, or not for the family of {0}")]
    NoListener(IpAddr),
    #[error("cannot read the network configuration: {0}")]
    Unreadable(#[from] io::Error),
}

/// An address that an interface has.
#[derive(Debug, Clone, Copy)]
struct PresentAddress {
    device: u32,
    is_floating: bool,
}

impl Binding {
    /// Selects the interface for one address of the assignment.
    pub fn select(address: IpAddr, assignment: &FloatingAssignment) -> Result<Binding, BindingError> {
        if find(address)?.iter().any(|present| !present.is_floating) {
            return Err(BindingError::OwnAddress(address));
        }

        let network = Network::read()?;
        let device = match (&assignment.interface, local_device(&network, address)?) {
            (Some(name), _) => network.device(name).ok_or_else(|| BindingError::NoInterface(name.clone()))?.0,
            (None, Some(device)) => device,
            (None, None) if assignment.is_routed => {
                let source = source_for(address).ok().and_then(|source| network.device_of(source));
                source.ok_or(BindingError::NoRoute(address))?.0
            }
            (None, None) => return Err(BindingError::NoNetwork(address)),
        };

        let properties = network.devices.get(&device).ok_or(BindingError::NoNetwork(address))?;
        let mac_address = if properties.is_ethernet { read_mac_address(device)? } else { None };
        Ok(Binding { address, device, device_name: properties.name.clone(), mac_address })
    }

    /// Adds the address or renews its lifetime. Returns whether it was missing.
    pub fn add(&self, lifetime: Duration) -> io::Result<bool> {
        let present = find(self.address)?;
        for misplaced in present.iter().filter(|present| present.is_floating && present.device != self.device) {
            delete(self.address, misplaced.device)?;
        }

        let mut lifetimes = CacheInfo::default();
        lifetimes.ifa_valid = u32::try_from(lifetime.as_secs()).unwrap_or(u32::MAX);

        let mut message = address_message(self.address, self.device);
        message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
        if self.address.is_ipv4() {
            message.header.scope = AddressScope::Host;
            // Without a label, `SIOCGIFADDR` would return it as the address of the interface.
            message.attributes.push(AddressAttribute::Label(format!("{:.12}:fl", self.device_name)));
        } else {
            // Duplicate address detection would fail while a hanging predecessor has the address.
            message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute));
        }

        netlink::execute(RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)?;
        Ok(present.iter().all(|present| present.device != self.device))
    }

    /// Renews the lifetime of the address, but does not add it.
    pub fn renew(&self, lifetime: Duration) -> io::Result<()> {
        if find(self.address)?.is_empty() { Ok(()) } else { self.add(lifetime).map(drop) }
    }

    /// Makes the hosts of the local network send the address's packets to this one.
    pub fn announce(&self) -> io::Result<()> {
        self.mac_address.map_or(Ok(()), |own| neighbours::announce(self.device, own, self.address))
    }

    /// Returns another host of the local network that responds at the address.
    pub fn probe(&self) -> io::Result<Option<MacAddress>> {
        self.mac_address.map_or(Ok(None), |own| neighbours::probe(self.device, own, self.address))
    }
}

/// Removes a floating address, but never one of the host's own. Returns whether it was present.
pub fn remove(address: IpAddr) -> io::Result<bool> {
    let mut was_present = false;
    for present in find(address)?.into_iter().filter(|present| present.is_floating) {
        delete(address, present.device)?;
        was_present = true;
    }

    Ok(was_present)
}

/// Drops requests for new TCP connections to these addresses. Clients repeat them, and then reach the next holder.
pub fn pause_connections(addresses: &SortedSet<IpAddr>) -> io::Result<()> {
    let mut ruleset = Ruleset::new(pause_table());
    ruleset.add_base_chain(PAUSE_CHAIN, Hook::Prerouting, PAUSE_PRIORITY);
    for address in addresses {
        ruleset.add_rule(PAUSE_CHAIN, &[Condition::DestinationAddress(*address), Condition::TcpSyn], Action::Drop);
    }

    ruleset.install()
}

pub fn resume_connections() -> io::Result<()> {
    pause_table().remove()
}

/// The nftables table that exists while connections are paused.
pub fn pause_table() -> Table {
    Table::new(Family::Inet, PAUSE_TABLE)
}

/// The interface with the most specific network that contains the address. Docker's bridges have no clients.
fn local_device(network: &Network, address: IpAddr) -> Result<Option<u32>, BindingError> {
    let candidates = network.addresses.iter().filter(|assigned| {
        let device = network.devices.get(&assigned.device);
        assigned.network.addr() != address
            && assigned.network.contains(&address)
            && device.is_some_and(|device| device.is_ethernet && !is_container_bridge(&device.name))
    });
    let Some(assigned) = candidates.max_by_key(|assigned| assigned.network.prefix_len()) else { return Ok(None) };

    let subnet = assigned.network.trunc();
    if address.is_ipv4() && subnet.prefix_len() < 31 && [subnet.network(), subnet.broadcast()].contains(&address) {
        return Err(BindingError::Reserved(address, subnet));
    }
    Ok(Some(assigned.device))
}

fn is_container_bridge(name: &str) -> bool {
    name == DEFAULT_BRIDGE || name.starts_with(BRIDGE_PREFIX)
}

fn read_mac_address(device: u32) -> io::Result<Option<MacAddress>> {
    let mut request = LinkMessage::default();
    request.header.index = device;
    let payload = netlink::get(RouteNetlinkMessage::GetLink(request))?;

    let mut attributes = netlink::attributes(&payload, LinkHeader::default().buffer_len());
    let attribute = attributes.find(|attribute| attribute.kind() == libc::IFLA_ADDRESS);
    Ok(attribute.and_then(|attribute| attribute.value().try_into().ok()).map(MacAddress))
}

fn find(address: IpAddr) -> io::Result<Vec<PresentAddress>> {
    let payloads = netlink::dump(RouteNetlinkMessage::GetAddress(AddressMessage::default()))?;
    Ok(payloads.iter().filter_map(|payload| parse_if_equal(payload, address)).collect())
}

fn parse_if_equal(payload: &[u8], address: IpAddr) -> Option<PresentAddress> {
    let header = AddressHeader::parse(payload).ok()?;
    let mut attributes = netlink::attributes(payload, header.buffer_len());
    let is_equal = attributes.any(|attribute| {
        matches!(
            AddressAttribute::parse(&attribute),
            Ok(AddressAttribute::Local(value) | AddressAttribute::Address(value)) if value == address
        )
    });

    let is_floating = header.prefix_len == IpNet::from(address).prefix_len()
        && header.flags.contains(AddressHeaderFlags::Deprecated)
        && !header.flags.contains(AddressHeaderFlags::Permanent);
    is_equal.then_some(PresentAddress { device: header.index, is_floating })
}

fn delete(address: IpAddr, device: u32) -> io::Result<()> {
    match netlink::delete(RouteNetlinkMessage::DelAddress(address_message(address, device))) {
        // It has just expired.
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(()),
        deleted => deleted,
    }
}

fn address_message(address: IpAddr, device: u32) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    message.header.prefix_len = IpNet::from(address).prefix_len();
    message.header.index = device;
    message.attributes.push(AddressAttribute::Local(address));
    message
}
