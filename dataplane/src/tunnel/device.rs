//! Creates or adopts the tunnel device.
//!
//! The device's alias records the settings that require a new device, and the eBPF pin directory of the Orca node that
//! owns it. A device is adopted only if its alias is the expected one.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;

use netlink_packet_core::{Emitable as _, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, parse_u32};
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoVxlan, LinkAttribute, LinkFlags, LinkHeader, LinkInfo, LinkMessage,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::{Config, DEVICE, Kind, Unavailable, device_error, wireguard};
use crate::netlink::{self, parse_c_string};

/// The text that precedes the owner's pin directory in the alias.
const OWNER_MARKER: &str = " pins=";

/// A network device.
#[derive(Debug, Default)]
pub struct Link {
    pub index: u32,
    pub name: String,
    pub mac_address: Vec<u8>,
    /// The bridge of which it is a port.
    pub bridge: Option<u32>,
    /// For a veth device: the index of the other end, and the ID of that end's namespace.
    pub peer: Option<u32>,
    pub peer_namespace: Option<u32>,
    pub is_veth: bool,
    pub is_up: bool,
    pub mtu: u32,
    alias: String,
}

impl Link {
    pub fn all() -> io::Result<Vec<Link>> {
        let payloads = netlink::dump(RouteNetlinkMessage::GetLink(LinkMessage::default()))?;
        Ok(payloads.iter().filter_map(|payload| Link::parse(payload)).collect())
    }

    pub fn by_name(name: &str) -> io::Result<Option<Link>> {
        Link::get(message(0, vec![LinkAttribute::IfName(name.to_owned())]))
    }

    pub fn by_index(index: u32) -> io::Result<Option<Link>> {
        Link::get(message(index, Vec::new()))
    }

    /// A device of the namespace with this ID.
    pub fn in_namespace(namespace: u32, index: u32) -> io::Result<Option<Link>> {
        Link::get(message(index, vec![LinkAttribute::IfNetnsId(namespace.cast_signed())]))
    }

    /// The eBPF pin directory of the Orca node that created this device.
    pub fn owner(&self) -> Option<&Path> {
        Some(Path::new(self.alias.split_once(OWNER_MARKER)?.1))
    }

    pub fn delete(self) -> io::Result<()> {
        netlink::delete(RouteNetlinkMessage::DelLink(message(self.index, Vec::new())))
    }

    fn get(request: LinkMessage) -> io::Result<Option<Link>> {
        match netlink::get(RouteNetlinkMessage::GetLink(request)) {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            payload => Ok(Link::parse(&payload?)),
        }
    }

    fn parse(payload: &[u8]) -> Option<Link> {
        let header = LinkHeader::parse(payload).ok()?;
        let mut link = Link { index: header.index, is_up: header.flags.contains(LinkFlags::Up), ..Link::default() };
        for attribute in netlink::attributes(payload, header.buffer_len()) {
            let value = attribute.value();
            match attribute.kind() {
                libc::IFLA_IFNAME => link.name = parse_c_string(value),
                libc::IFLA_IFALIAS => link.alias = parse_c_string(value),
                libc::IFLA_ADDRESS => link.mac_address = value.to_vec(),
                libc::IFLA_MTU => link.mtu = parse_u32(value).unwrap_or_default(),
                libc::IFLA_MASTER => link.bridge = parse_u32(value).ok(),
                libc::IFLA_LINK => link.peer = parse_u32(value).ok(),
                libc::IFLA_LINK_NETNSID => link.peer_namespace = parse_u32(value).ok(),
                libc::IFLA_LINKINFO => {
                    link.is_veth = netlink::attributes(value, 0)
                        .any(|info| info.kind() == libc::IFLA_INFO_KIND && parse_c_string(info.value()) == "veth");
                }
                _ => {}
            }
        }
        Some(link)
    }
}

/// Returns the index of a device with this configuration. A new device is down.
pub fn ensure(existing: Option<Link>, config: &Config, pins: &Path) -> Result<u32, Unavailable> {
    let Config { kind, port, block, .. } = config;
    let alias = format!("{} port={port} block={block}{OWNER_MARKER}{}", kind.driver(), pins.display());
    match existing {
        Some(link) if link.alias == alias => return Ok(link.index),
        Some(link) => link.delete().map_err(device_error("replace"))?,
        None => {}
    }

    create(config).map_err(|error| match error.raw_os_error() {
        Some(libc::EOPNOTSUPP) => Unavailable::Unsupported(*kind),
        _ => device_error("create")(error),
    })?;

    let link = Link::by_name(DEVICE).and_then(|link| link.ok_or_else(|| io::ErrorKind::NotFound.into()));
    let index = link.map_err(device_error("read"))?.index;
    // The kernel ignores an alias in the request that creates a device.
    let request = RouteNetlinkMessage::SetLink(message(index, vec![LinkAttribute::IfAlias(alias)]));
    netlink::execute(request, 0).map_err(device_error("configure"))?;
    Ok(index)
}

/// Applies the remaining settings and brings the device up. Settings that are already in effect do not disturb traffic.
pub fn start(index: u32, config: &Config) -> Result<(), Unavailable> {
    configure(index, config).map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => Unavailable::PortInUse(config.port),
        _ => device_error("configure")(error),
    })
}

/// Undoes changes to the device's state, MTU and address, and returns whether there were any.
pub fn restore(link: &Link, config: &Config) -> io::Result<bool> {
    if !link.is_up || link.mtu != config.mtu {
        return configure(link.index, config).map(|()| true);
    }

    netlink::create_if_missing(address_message(link.index, config))
}

/// Whether another socket has the port. A device has its port only while it is up.
pub fn is_port_in_use(port: u16) -> bool {
    let addresses = [SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)), SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))];
    addresses
        .into_iter()
        .any(|address| UdpSocket::bind(address).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse))
}

fn create(config: &Config) -> io::Result<()> {
    let info = match config.kind {
        Kind::Wireguard => vec![LinkInfo::Kind(InfoKind::Wireguard)],
        Kind::Vxlan => {
            // In this mode the eBPF programs set and read the outer headers.
            let data = vec![InfoVxlan::CollectMetadata(true), InfoVxlan::Learning(false), InfoVxlan::Port(config.port)];
            vec![LinkInfo::Kind(InfoKind::Vxlan), LinkInfo::Data(InfoData::Vxlan(data))]
        }
    };
    let request = message(0, vec![LinkAttribute::IfName(DEVICE.to_owned()), LinkAttribute::LinkInfo(info)]);
    netlink::execute(RouteNetlinkMessage::NewLink(request), NLM_F_CREATE | NLM_F_EXCL)
}

fn configure(index: u32, config: &Config) -> io::Result<()> {
    if config.kind == Kind::Wireguard {
        wireguard::configure(index, config)?;
    }
    let mut link = message(index, vec![LinkAttribute::Mtu(config.mtu)]);
    link.header.flags = LinkFlags::Up | LinkFlags::Noarp;
    link.header.change_mask = link.header.flags;
    netlink::execute(RouteNetlinkMessage::SetLink(link), 0)?;

    netlink::execute(address_message(index, config), NLM_F_CREATE | NLM_F_REPLACE)
}

fn address_message(index: u32, config: &Config) -> RouteNetlinkMessage {
    let mut address = AddressMessage::default();
    address.header.family = AddressFamily::Inet;
    address.header.prefix_len = 32;
    address.header.index = index;
    address.attributes.push(AddressAttribute::Local(config.node_address().into()));
    RouteNetlinkMessage::NewAddress(address)
}

fn message(index: u32, attributes: Vec<LinkAttribute>) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.attributes = attributes;
    message
}
