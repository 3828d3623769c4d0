//! Reads the host's network configuration through rtnetlink and finds the veth device of a container.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};
use std::{io, thread};

use ipnet::IpNet;
use rustix::net::AddressFamily;

use super::netlink::{Attributes, REPLACE, WHOLE_LIST, ask, number, put_attribute};

/// How long to wait for containers to tell where they are. They do it within a millisecond, or never.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(5);
/// Neighbours that are asked, until one answers.
const WITNESSES_MAX: usize = 4;
/// The port of the discard protocol: nobody listens there, and the refusal is answer enough.
const DISCARD: u16 = 9;

/// The devices and addresses of this network namespace.
#[derive(Debug, Clone, Default)]
pub struct Network {
    pub devices: BTreeMap<u32, Device>,
    pub addresses: Vec<DeviceAddress>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Device {
    pub name: String,
    /// `veth`, `bridge`, …; a real one has none.
    pub kind: Option<String>,
    pub mtu: u32,
}

/// An address of a device, and the network that is reached through it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceAddress {
    pub device: u32,
    pub network: IpNet,
    /// Whether packets of the host get this one, if they go out through the device.
    pub is_main: bool,
}

/// Why no veth device was found for an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VethError {
    pub why: String,
    /// Whether it is worth waiting.
    may_answer: bool,
}

/// A recently reachable host behind a device, used to check that the device still passes packets.
#[derive(Debug)]
pub struct ProbeHost {
    neighbour: NeighbourEntry,
}

/// A neighbour table entry (IP address to MAC address) or a bridge forwarding entry (MAC address to port).
#[derive(Debug, Default)]
struct NeighbourEntry {
    device: u32,
    /// `NUD_REACHABLE` and so on.
    state: u16,
    bridge: Option<u32>,
    address: Option<IpAddr>,
    hardware: Vec<u8>,
}

impl Network {
    pub fn read() -> io::Result<Network> {
        let mut network = Network::default();
        dump(Kind::Device, |header, attributes| {
            let mut device = Device::default();
            for (kind, value) in Attributes(attributes) {
                match kind {
                    IFLA_IFNAME => device.name = text(value),
                    IFLA_MTU => device.mtu = number(value),
                    IFLA_LINKINFO => {
                        device.kind = Attributes(value).find(|(kind, _)| *kind == 1).map(|(_, name)| text(name))
                    }
                    _ => {}
                }
            }
            network.devices.insert(number(&header[4..]), device);
        })?;
        dump(Kind::Address, |header, attributes| {
            // The local one, where the other end of a point-to-point link has an address too.
            let of =
                |wanted| Attributes(attributes).find(|(kind, _)| *kind == wanted).and_then(|(_, value)| address(value));
            let Some(address) = of(IFA_LOCAL).or(of(IFA_ADDRESS)) else { return };
            let Ok(network_of) = IpNet::new(address, header[1]) else { return };
            let is_main = header[2] & IFA_F_SECONDARY == 0 && header[3] == SCOPE_GLOBAL;
            network.addresses.push(DeviceAddress { device: number(&header[4..]), network: network_of, is_main });
        })?;
        Ok(network)
    }

    pub fn device(&self, name: &str) -> Option<(u32, &Device)> {
        self.devices.iter().find(|(_, device)| device.name == name).map(|(index, device)| (*index, device))
    }

    /// The device that has an address; not the one by which the host talks to itself.
    pub fn device_of(&self, address: IpAddr) -> Option<(u32, String)> {
        let assigned = self.addresses.iter().find(|assigned| assigned.network.addr() == address)?;
        let device = self.devices.get(&assigned.device).filter(|_| !address.is_loopback())?;
        Some((assigned.device, device.name.clone()))
    }

    /// The host's ends of the cables that lead to these addresses, or why there is none. An address of which the host knows
    /// nothing yet gets a packet, so that it answers.
    pub fn cables(&self, addresses: &[IpAddr]) -> io::Result<BTreeMap<IpAddr, Result<u32, VethError>>> {
        let begun = Instant::now();
        loop {
            let (hosts, ports) = (neighbours(Kind::Neighbour)?, neighbours(Kind::BridgePort)?);
            let cables: BTreeMap<_, _> =
                addresses.iter().map(|address| (*address, self.cable(*address, &hosts, &ports))).collect();
            let may_answer = |cable: &Result<u32, VethError>| cable.as_ref().is_err_and(|absence| absence.may_answer);
            let silent: Vec<_> =
                cables.iter().filter(|(_, cable)| may_answer(cable)).map(|(address, _)| *address).collect();
            if silent.is_empty() || begun.elapsed() > ANSWER_TIME_MAX {
                return Ok(cables);
            }
            silent.into_iter().for_each(provoke);
            thread::sleep(PAUSE);
        }
    }

    fn cable(&self, address: IpAddr, hosts: &[NeighbourEntry], ports: &[NeighbourEntry]) -> Result<u32, VethError> {
        let absence = |may_answer, why| Err(VethError { may_answer, why });
        if self.addresses.iter().any(|assigned| assigned.network.addr() == address) {
            return absence(false, format!("{address} is the host's own address"));
        }
        let host = hosts.iter().find(|host| host.address == Some(address) && !host.hardware.is_empty());
        let Some(host) = host else {
            return absence(true, format!("{address} does not respond on any network of this host"));
        };
        let is_on = |port: &&NeighbourEntry| port.bridge == Some(host.device) && port.hardware == host.hardware;
        let device = ports.iter().find(is_on).map_or(host.device, |port| port.device);
        match self.devices.get(&device) {
            Some(found) if found.kind.as_deref() == Some("veth") => Ok(device),
            // The bridge forgets those who are silent for long.
            Some(found) if found.kind.as_deref() == Some("bridge") => {
                absence(true, format!("{address} does not respond on `{}`", found.name))
            }
            Some(found) => {
                absence(false, format!("{address} is reached through `{}`, which is not a veth device", found.name))
            }
            None => absence(true, format!("the network device for {address} no longer exists")),
        }
    }
}

impl ProbeHost {
    /// Nothing if nobody there is known, or nobody answers.
    pub fn find(device: u32) -> io::Result<Option<ProbeHost>> {
        let mut known = neighbours(Kind::Neighbour)?;
        known.retain(|one| one.device == device && one.state & NUD_SEEN != 0 && !one.hardware.is_empty());
        // Those that answered last first.
        known.sort_by_key(|one| one.state != NUD_REACHABLE);
        known.truncate(WITNESSES_MAX);
        for neighbour in known {
            let witness = ProbeHost { neighbour };
            if witness.answers(ANSWER_TIME_MAX)? {
                return Ok(Some(witness));
            }
        }
        Ok(None)
    }

    /// Asks it for its hardware address, by which the kernel sees that it is there.
    pub fn answers(&self, within: Duration) -> io::Result<bool> {
        let NeighbourEntry { device, address: Some(address), hardware, .. } = &self.neighbour else { return Ok(false) };
        let begun = Instant::now();
        let mut asked = None;
        while begun.elapsed() < within {
            // The kernel gives up after three questions, and a device may take its time to begin anew.
            if asked.is_none_or(|asked: Instant| asked.elapsed() > ANSWER_TIME_MAX) {
                probe(*device, *address, hardware)?;
                asked = Some(Instant::now());
            }
            let now = neighbours(Kind::Neighbour)?;
            if now
                .iter()
                .any(|one| one.device == *device && one.address == Some(*address) && one.state == NUD_REACHABLE)
            {
                return Ok(true);
            }
            thread::sleep(PAUSE);
        }
        Ok(false)
    }
}

/// Has the kernel ask a neighbour whether it is still there.
fn probe(device: u32, address: IpAddr, hardware: &[u8]) -> io::Result<()> {
    let (family, octets) = match address {
        IpAddr::V4(address) => (AddressFamily::INET, address.octets().to_vec()),
        IpAddr::V6(address) => (AddressFamily::INET6, address.octets().to_vec()),
    };
    let mut message = vec![family.as_raw() as u8, 0, 0, 0];
    message.extend(device.to_ne_bytes());
    message.extend(NUD_PROBE.to_ne_bytes());
    message.extend([0, 0]);
    put_attribute(&mut message, NDA_DST, &octets);
    put_attribute(&mut message, NDA_LLADDR, hardware);
    ask(NEW_NEIGHBOUR, REPLACE, &message, |_| {})
}

/// The address that this host has for another machine, by its routes.
pub fn source_for(address: IpAddr) -> io::Result<IpAddr> {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    // Nothing is sent.
    socket.connect((address, DISCARD))?;
    Ok(socket.local_addr()?.ip())
}

/// The name of a device's driver, as `ethtool -i` prints it. Unlike sysfs, this follows the thread's network namespace.
pub fn driver(device: &str) -> io::Result<String> {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None)?;
    let mut info = [0_u8; DRIVER_INFO_SIZE];
    info[..4].copy_from_slice(&ETHTOOL_GDRVINFO.to_ne_bytes());
    // SAFETY: the structure consists of integers and a pointer, for which 0 is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (place, byte) in request.ifr_name[..libc::IFNAMSIZ - 1].iter_mut().zip(device.bytes()) {
        *place = byte as libc::c_char;
    }
    request.ifr_ifru.ifru_data = info.as_mut_ptr().cast();
    // SAFETY: the name ends with a zero, and `info` has the size that the kernel writes for this command.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // The name follows the command and has 32 bytes.
    Ok(text(&info[4..36]))
}

/// Makes the host look for an address, and the bridge learn where it is.
fn provoke(address: IpAddr) {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // An address that cannot be reached is told by its absence from the next look.
    let _ = UdpSocket::bind((any, 0)).and_then(|socket| socket.send_to(&[], SocketAddr::new(address, DISCARD)));
}

fn neighbours(kind: Kind) -> io::Result<Vec<NeighbourEntry>> {
    let mut neighbours = Vec::new();
    dump(kind, |header, attributes| {
        let state = u16::from_ne_bytes([header[8], header[9]]);
        let mut neighbour = NeighbourEntry { device: number(&header[4..]), state, ..NeighbourEntry::default() };
        for (kind, value) in Attributes(attributes) {
            match kind {
                NDA_DST => neighbour.address = address(value),
                NDA_LLADDR => neighbour.hardware = value.to_owned(),
                NDA_MASTER => neighbour.bridge = Some(number(value)),
                _ => {}
            }
        }
        neighbours.push(neighbour);
    })?;
    Ok(neighbours)
}

// From linux/ethtool.h: the command, and the size of `struct ethtool_drvinfo`.
const ETHTOOL_GDRVINFO: u32 = 3;
const DRIVER_INFO_SIZE: usize = 196;
// From linux/rtnetlink.h, linux/if_link.h, linux/if_addr.h and linux/neighbour.h.
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_LINKINFO: u16 = 18;
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_F_SECONDARY: u8 = 1;
const SCOPE_GLOBAL: u8 = 0;
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
const NDA_MASTER: u16 = 9;
const NUD_REACHABLE: u16 = 2;
const NUD_PROBE: u16 = 16;
/// `NUD_REACHABLE | NUD_STALE | NUD_DELAY | NUD_PROBE`.
const NUD_SEEN: u16 = 2 | 4 | 8 | 16;
const NEW_NEIGHBOUR: u16 = 28;

/// What can be listed.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Device,
    Address,
    Neighbour,
    BridgePort,
}

impl Kind {
    /// The request's type, its family, and how long the fixed part of question and answer is.
    fn parts(self) -> (u16, u8, usize) {
        match self {
            Kind::Device => (18, 0, 16),
            Kind::Address => (22, 0, 8),
            Kind::Neighbour => (30, 0, 12),
            Kind::BridgePort => (30, AddressFamily::BRIDGE.as_raw() as u8, 12),
        }
    }
}

/// Calls `each` with the fixed part and the attributes of everything in a list.
fn dump(kind: Kind, mut each: impl FnMut(&[u8], &[u8])) -> io::Result<()> {
    let (request, family, fixed) = kind.parts();
    let mut question = vec![0; fixed];
    question[0] = family;
    ask(request, WHOLE_LIST, &question, |message| {
        if let Some((fixed, attributes)) = message.split_at_checked(fixed) {
            each(fixed, attributes);
        }
    })
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}
