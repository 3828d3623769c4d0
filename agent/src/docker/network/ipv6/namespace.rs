//! Configures IPv6 in a container's network namespace, from the IPv4 settings that Docker has put there.

use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::{io, thread};

use ipnet::Ipv4Net;
use orca_dataplane::ipv6;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::host::{ipv6_routes, routes};

/// Any port selects the same route.
const DISCARD_PORT: u16 = 9;

#[derive(Debug)]
pub(super) struct ContainerNetwork {
    pid: u32,
    namespace: File,
    device: String,
    subnet: Ipv4Net,
    gateway: IpAddr,
}

impl ContainerNetwork {
    /// `None` unless the process belongs to the container and has its own namespace with a gateway, which Docker sets last.
    pub(super) fn open(container: &str, pid: u32) -> Option<ContainerNetwork> {
        let namespace = File::open(format!("/proc/{pid}/ns/net")).ok()?;
        if namespace.metadata().ok()?.ino() == fs::metadata("/proc/thread-self/ns/net").ok()?.ino() {
            return None;
        }

        let table = fs::read_to_string(format!("/proc/{pid}/net/route")).ok()?;
        let gateway = *routes::routers(&table).first()?;
        let IpAddr::V4(gateway_address) = gateway else { return None };
        let (device, subnet) =
            routes::parse(&table).find(|(_, subnet)| subnet.prefix_len() > 0 && subnet.contains(&gateway_address))?;

        let is_in_container = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?.contains(container);
        is_in_container.then(|| ContainerNetwork { pid, namespace, device: device.to_owned(), subnet, gateway })
    }

    /// Adds the addresses and routes that the bridge and the container lack.
    pub(super) fn connect(&self) -> io::Result<()> {
        let Some(bridge) = routes::device_of(self.subnet).filter(|device| routes::is_container_device(device)) else {
            return Err(io::Error::other(format!("the host has no Docker bridge for {}", self.subnet)));
        };
        ipv6::configure_bridge(&bridge, self.subnet).map_err(|error| {
            io::Error::other(format!("cannot configure {bridge}, whose MTU must be at least 1280: {error}"))
        })?;

        if ipv6_routes::has_default_route(self.pid) {
            return Ok(());
        }

        // A temporary thread enters the namespace, so that this one stays in its namespace.
        thread::scope(|scope| {
            let configuring = thread::Builder::new().spawn_scoped(scope, || self.enter_and_configure())?;
            configuring
                .join()
                .map_err(|_| io::Error::other("the thread that entered the network namespace panicked"))?
        })
    }

    fn enter_and_configure(&self) -> io::Result<()> {
        move_into_link_name_space(self.namespace.as_fd(), Some(LinkNameSpaceType::Network))?;

        // Connecting a UDP socket selects the container's address and sends nothing.
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect((self.gateway, DISCARD_PORT))?;

        match socket.local_addr()?.ip() {
            IpAddr::V4(address) => ipv6::configure_container(&self.device, address),
            IpAddr::V6(_) => Err(io::ErrorKind::AddrNotAvailable.into()),
        }
    }
}
