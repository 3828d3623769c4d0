//! Two nodes in network namespaces, with bridges and containers as Docker creates them. The test under qemu also uses them.

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use orca_dataplane::tunnel::{self, Config, Kind, PROBE_PORT, Peer, Tunnel};

use crate::topology::{Host, RESPONSE_TIME_MAX};

pub const TUNNEL_PORT: u16 = 6885;
pub const UNDERLAY_MTU: u32 = 1450;
/// The size of the IPv4 and UDP headers.
const HEADER_BYTES: u32 = 28;

pub struct Node {
    pub host: Host,
    pub pins: PathBuf,
    pub config: Config,
    number: u8,
    name: String,
}

pub struct Container {
    pub host: Host,
    pub address: Ipv4Addr,
}

/// Returns two connected nodes without tunnels. Each is the other's default gateway.
pub fn nodes(kind: Kind) -> [Node; 2] {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let name = format!("orca-tunnel-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let nodes = [0, 1].map(|number| {
        let name = format!("{name}-{number}");
        let host = Host::new(name.clone());
        let pins = PathBuf::from("/sys/fs/bpf").join(&name);
        Node { host, pins, config: config(kind, number), number, name }
    });

    nodes[0].host.add_veth("eth0", &nodes[1].host, "eth0");
    for Node { host, number, .. } in &nodes {
        host.ip(&format!("link set eth0 mtu {UNDERLAY_MTU}"));
        host.ip(&format!("addr add {}/24 dev eth0", peer(*number).underlay));
        host.ip(&format!("route add default via {}", peer(1 - number).underlay));
        host.set_forwarding(true);
        host.run_in_namespace(|| fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1")).unwrap();
    }
    nodes
}

pub fn config(kind: Kind, number: u8) -> Config {
    let range = "10.224.0.0/11".parse().unwrap();
    let mtu = UNDERLAY_MTU - kind.overhead();
    Config { kind, port: TUNNEL_PORT, vni: 26, range, block: peer(number).block, mtu, private_key: private_key(number) }
}

pub fn peer(number: u8) -> Peer {
    Peer {
        block: format!("10.{}.0.0/16", 224 + number).parse().unwrap(),
        underlay: Ipv4Addr::new(192, 0, 2, 1 + number).into(),
        key: Some(tunnel::public_key(&private_key(number))),
    }
}

fn private_key(number: u8) -> [u8; 32] {
    [1 + number; 32]
}

impl Node {
    /// Its tunnel address.
    pub fn address(&self) -> IpAddr {
        Ipv4Addr::new(10, 224 + self.number, 0, 1).into()
    }

    /// Opens the tunnel, with the other node as its peer.
    pub fn open(&self) -> Tunnel {
        self.host.run_in_namespace(|| {
            let mut tunnel = Tunnel::open(&self.pins, self.config.clone()).unwrap();
            tunnel.set_peers(&[peer(1 - self.number)]).unwrap();
            tunnel
        })
    }

    /// Creates the bridge of a project, with one container.
    pub fn container(&self, project: u8) -> Container {
        let address = |host| Ipv4Addr::new(10, 224 + self.number, project, host);
        let host = Host::new(format!("{}-{project}", self.name));
        self.host.ip(&format!("link add name br{project} up type bridge"));
        self.host.ip(&format!("addr add {}/24 dev br{project}", address(1)));
        self.host.add_veth(&format!("veth{project}"), &host, "eth0");
        self.host.ip(&format!("link set dev veth{project} mtu {} master br{project}", self.config.mtu));

        host.ip(&format!("link set eth0 mtu {}", self.config.mtu));
        host.ip(&format!("addr add {}/24 dev eth0", address(2)));
        host.ip(&format!("route add default via {}", address(1)));
        Container { host, address: address(2) }
    }

    pub fn attach(&self, tunnel: &mut Tunnel, container: &Container) {
        let namespace = File::open(container.host.namespace()).unwrap();
        self.host
            .run_in_namespace(|| tunnel.attach(tunnel::Container { address: container.address, namespace }))
            .unwrap();
    }

    /// Sends a full-size probe, and checks the response.
    pub fn probe(&self, other: &Node) -> io::Result<()> {
        let socket = udp(&self.host, self.address(), 0);
        let payload = payload((self.config.mtu - HEADER_BYTES) as usize);
        socket.send_to(&payload, (other.address(), PROBE_PORT))?;
        assert_eq!(receive(&socket), (payload, SocketAddr::new(other.address(), PROBE_PORT)));
        Ok(())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.host.run_in_namespace(|| Tunnel::remove(&self.pins)).unwrap();
    }
}

pub fn udp(host: &Host, address: impl Into<IpAddr>, port: u16) -> UdpSocket {
    let address = SocketAddr::new(address.into(), port);
    let socket = host.run_in_namespace(|| UdpSocket::bind(address)).unwrap();
    socket.set_read_timeout(Some(RESPONSE_TIME_MAX)).unwrap();
    socket
}

/// Sends a datagram and a response, and checks their contents and source addresses.
pub fn exchange(client: &UdpSocket, server: &UdpSocket, length: usize) {
    for (from, to) in [(client, server), (server, client)] {
        from.send_to(&payload(length), to.local_addr().unwrap()).unwrap();
        assert_eq!(receive(to), (payload(length), from.local_addr().unwrap()));
    }
}

fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut buffer = vec![0; 1 << 16];
    let (length, source) = socket.recv_from(&mut buffer).unwrap();
    buffer.truncate(length);
    (buffer, source)
}

fn payload(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index % 251) as u8).collect()
}
