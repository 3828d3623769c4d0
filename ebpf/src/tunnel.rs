//! Routing and project isolation for the tunnel between nodes: the decisions of the programs in `kernel/tunnel.rs`, and the
//! layout of their maps.
//!
//! A container's address is `block.project.host`: the first two octets identify its node and the third its project. Project 0
//! is the node itself. The sender's node verifies the source address, so the receiver's node can decide by addresses alone
//! for traffic within a project. Only traffic between projects needs ports or state.
//!
//! The tunnel behaves as one link and does not decrement the TTL. Packets cannot loop, because a node delivers what it
//! receives or drops it. Addresses and ports are in host order.

use crate::Plain;

/// A node responds to a UDP datagram for this port of its tunnel address with the same datagram.
pub const PROBE_PORT: u16 = 7;
/// One for each /16 block of a /8 range.
pub const PEERS_MAX: u32 = 256;
/// One for each address of a block. Entries are allocated on demand.
pub const CONTAINERS_MAX: u32 = 65_536;
pub const INTERNAL_MAX: u32 = 16_384;
/// UDP flows and fragmented datagrams between projects. The kernel evicts the least recently used.
pub const FLOWS_MAX: u32 = 16_384;
/// How long an idle flow accepts replies; somewhat longer than netfilter's 120 s for UDP.
pub const FLOW_IDLE_SECS: u32 = 180;

const BLOCK_MASK: u32 = 0xffff_0000;
const SUBNET_MASK: u32 = 0xffff_ff00;
const PROJECT_MASK: u32 = 0x0000_ff00;

/// The configuration of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Settings {
    pub range: u32,
    pub range_mask: u32,
    pub block: u32,
    /// The index of the tunnel device.
    pub device: u32,
    /// 1 for VXLAN, whose packets have an Ethernet header, and 0 for WireGuard.
    pub is_vxlan: u32,
    pub vni: u32,
}

/// Another node, keyed by its block. With WireGuard only its presence matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Peer {
    /// As in `struct bpf_tunnel_key`: an IPv4 address in host order followed by zeros, or an IPv6 address in network order.
    pub underlay: [u32; 4],
    pub is_ipv6: u32,
    /// A secret of the two nodes, sent in place of the inner Ethernet addresses. The outer source address alone is no proof
    /// of origin, because Docker masquerades the packets of every container to it.
    pub token: [u32; 3],
}

/// A container of this node, keyed by its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Container {
    /// The index of the host's end of its veth pair.
    pub device: u32,
    /// The ID of its network namespace, relative to the host's.
    pub namespace: u32,
    /// The destination and source addresses of the Ethernet frames that it receives.
    pub ethernet: [u32; 3],
}

/// The key of a UDP flow, in the direction of its replies, or of a fragmented datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C)]
pub struct Flow {
    source: u32,
    destination: u32,
    /// Both ports, or the IP identification and the protocol.
    detail: u32,
    is_datagram: u32,
}

// SAFETY: it is `repr(C)` and consists of `u32`s.
unsafe impl Plain for Settings {}
// SAFETY: as above.
unsafe impl Plain for Peer {}
// SAFETY: as above.
unsafe impl Plain for Container {}

/// The fields of an IPv4 header that decisions use.
#[derive(Debug, Clone, Copy)]
pub struct Packet {
    pub source: u32,
    pub destination: u32,
    pub protocol: u8,
    pub id: u16,
    /// The flags and the fragment offset.
    pub fragment: u16,
}

/// The start of a TCP or UDP header.
#[derive(Debug, Clone, Copy)]
pub struct Ports {
    pub source: u16,
    pub destination: u16,
}

/// The origin of a VXLAN frame, according to its headers.
#[derive(Debug, Clone, Copy)]
pub struct Origin {
    pub underlay: [u32; 4],
    pub vni: u32,
    pub token: [u32; 3],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict<'a> {
    /// Continue to the bridge or the host's network stack.
    Pass,
    Drop,
    /// Redirect to the tunnel device.
    Tunnel,
    Deliver(&'a Container),
    /// Return a probe to its sender.
    Reflect,
}

/// The maps, and the facts about the current packet that cost a call into the kernel.
pub trait Environment {
    fn peer(&self, block: u32) -> Option<&Peer>;
    fn container(&self, address: u32) -> Option<&Container>;
    fn is_internal(&self, endpoint: u64) -> bool;
    /// The time at which a flow was last recorded.
    fn last_seen(&self, flow: &Flow) -> Option<u32>;
    fn record(&self, flow: &Flow, now: u32);
    /// Monotonic, in seconds.
    fn now(&self) -> u32;
    /// `None` if the packet is too short.
    fn ports(&self) -> Option<Ports>;
    fn tcp_flags(&self) -> Option<u8>;
    /// Whether the container has a TCP socket for this packet, other than a listener.
    fn is_connected(&self, container: &Container, packet: &Packet, ports: Ports) -> bool;
}

impl Settings {
    #[inline(always)]
    const fn contains(&self, address: u32) -> bool {
        address & self.range_mask == self.range
    }
}

impl Peer {
    /// Whether this node sent the frame.
    #[inline(always)]
    pub fn has_sent(&self, origin: &Origin, settings: &Settings) -> bool {
        // Comparing the arrays would call `memcmp`.
        let [a, b, c, d] = self.underlay;
        let [e, f, g] = self.token;
        let underlay =
            (a ^ origin.underlay[0]) | (b ^ origin.underlay[1]) | (c ^ origin.underlay[2]) | (d ^ origin.underlay[3]);
        let token = (e ^ origin.token[0]) | (f ^ origin.token[1]) | (g ^ origin.token[2]);
        underlay | token | (origin.vni ^ settings.vni) == 0
    }
}

impl Flow {
    #[inline(always)]
    const fn udp(source: u32, source_port: u16, destination: u32, destination_port: u16) -> Flow {
        Flow { source, destination, detail: (source_port as u32) << 16 | destination_port as u32, is_datagram: 0 }
    }

    #[inline(always)]
    const fn datagram(packet: &Packet) -> Flow {
        let detail = (packet.id as u32) << 16 | packet.protocol as u32;
        Flow { source: packet.source, destination: packet.destination, detail, is_datagram: 1 }
    }
}

impl Packet {
    pub const ICMP: u8 = 1;
    pub const TCP: u8 = 6;
    pub const UDP: u8 = 17;

    #[inline(always)]
    const fn is_fragment(&self) -> bool {
        self.fragment & 0x3fff != 0
    }

    /// Whether it starts with the transport header.
    #[inline(always)]
    const fn is_first(&self) -> bool {
        self.fragment & 0x1fff == 0
    }

    #[inline(always)]
    const fn is_within_project(&self) -> bool {
        (self.source ^ self.destination) & PROJECT_MASK == 0
    }
}

/// The key of an internal endpoint.
#[inline(always)]
pub const fn endpoint(address: u32, port: u16) -> u64 {
    (address as u64) << 16 | port as u64
}

#[inline(always)]
pub const fn block(address: u32) -> u32 {
    address & BLOCK_MASK
}

/// The tunnel address of the node that owns an address.
#[inline(always)]
pub const fn node_address(address: u32) -> u32 {
    block(address) | 1
}

/// Decides about a packet that a container sent through the veth device `device`.
#[inline(always)]
pub fn from_container<'a>(
    environment: &'a impl Environment,
    settings: &Settings,
    device: u32,
    packet: &Packet,
) -> Verdict<'a> {
    let Packet { source, destination, .. } = *packet;
    if !settings.contains(source) && !settings.contains(destination) {
        return Verdict::Pass;
    }
    if !is_behind(environment, source, device) {
        return Verdict::Drop;
    }

    let is_on_bridge = (source ^ destination) & SUBNET_MASK == 0;
    if is_on_bridge || !settings.contains(destination) || destination == node_address(settings.block) {
        return Verdict::Pass;
    }

    let is_local = block(destination) == settings.block;
    // Other hosts may have addresses in the unused blocks. The host has no route to the block of a former peer.
    if !is_local && environment.peer(block(destination)).is_none() {
        return Verdict::Pass;
    }

    if !packet.is_within_project() && !is_node(destination) {
        expect_replies(environment, packet);
    }
    if is_local { to_container(environment, packet) } else { Verdict::Tunnel }
}

/// Returns the peer to which the tunnel device may send a packet. `ingress` is the device on which the packet arrived, or 0 if
/// the host created it. Packets that the host forwards have arrived on a bridge or an external device, so they are refused
/// whatever their source address is.
#[inline(always)]
pub fn to_tunnel<'a>(
    environment: &'a impl Environment,
    settings: &Settings,
    ingress: u32,
    packet: &Packet,
) -> Option<&'a Peer> {
    if packet.source != node_address(settings.block) {
        if !is_behind(environment, packet.source, ingress) {
            return None;
        }
    } else if ingress != 0 && ingress != settings.device {
        return None;
    } else if !is_node(packet.destination) {
        expect_replies(environment, packet);
    }
    environment.peer(block(packet.destination))
}

/// Decides about a packet from the tunnel. The caller has verified that the owner of the source address sent it.
#[inline(always)]
pub fn from_tunnel<'a>(environment: &'a impl Environment, settings: &Settings, packet: &Packet) -> Verdict<'a> {
    if packet.destination != node_address(settings.block) {
        return to_container(environment, packet);
    }
    if is_node(packet.source) {
        return if is_probe(environment, packet) { Verdict::Reflect } else { Verdict::Pass };
    }
    if packet.protocol == Packet::ICMP || admits(environment, None, packet) { Verdict::Pass } else { Verdict::Drop }
}

#[inline(always)]
const fn is_node(address: u32) -> bool {
    address == node_address(address)
}

#[inline(always)]
fn is_behind(environment: &impl Environment, address: u32, device: u32) -> bool {
    environment.container(address).is_some_and(|container| container.device == device)
}

/// Records an outgoing UDP flow. Responses of an internal endpoint are not recorded, so that a busy server evicts no flows.
#[inline(always)]
fn expect_replies(environment: &impl Environment, packet: &Packet) {
    if packet.protocol != Packet::UDP || !packet.is_first() {
        return;
    }
    let Some(ports) = environment.ports() else { return };
    if environment.is_internal(endpoint(packet.source, ports.source)) {
        return;
    }

    let flow = Flow::udp(packet.destination, ports.destination, packet.source, ports.source);
    let now = environment.now();
    if environment.last_seen(&flow) != Some(now) {
        environment.record(&flow, now);
    }
}

#[inline(always)]
fn to_container<'a>(environment: &'a impl Environment, packet: &Packet) -> Verdict<'a> {
    let Some(container) = environment.container(packet.destination) else { return Verdict::Drop };
    if packet.is_within_project() || is_node(packet.source) || admits(environment, Some(container), packet) {
        Verdict::Deliver(container)
    } else {
        Verdict::Drop
    }
}

/// A datagram from the probe port is never reflected, or two nodes could exchange it indefinitely.
#[inline(always)]
fn is_probe(environment: &impl Environment, packet: &Packet) -> bool {
    if packet.protocol != Packet::UDP || packet.is_fragment() {
        return false;
    }
    // With `is_some_and`, the compiler tests for `None` twice, and Linux 6.1 then sees a read of an unset register.
    let Some(ports) = environment.ports() else { return false };
    ports.destination == PROBE_PORT && ports.source != PROBE_PORT
}

/// Whether a packet of another project is for an internal endpoint or is a reply. Without a container, the node receives it.
/// Later fragments have no ports, and follow the decision for the first.
#[inline(always)]
fn admits(environment: &impl Environment, container: Option<&Container>, packet: &Packet) -> bool {
    if packet.protocol != Packet::TCP && packet.protocol != Packet::UDP {
        return false;
    }
    if !packet.is_first() {
        return refresh(environment, &Flow::datagram(packet));
    }

    let Some(ports) = environment.ports() else { return false };
    let is_admitted = environment.is_internal(endpoint(packet.destination, ports.destination))
        || match packet.protocol {
            Packet::TCP => is_tcp_reply(environment, container, packet, ports),
            _ => refresh(environment, &Flow::udp(packet.source, ports.source, packet.destination, ports.destination)),
        };

    if is_admitted && packet.is_fragment() {
        environment.record(&Flow::datagram(packet), environment.now());
    }
    is_admitted
}

/// The receiver's own sockets identify TCP replies, so an idle connection depends on no entry that could be evicted. The node
/// receives every segment that cannot open a connection, so that it can reset connections that the proxy has closed.
#[inline(always)]
fn is_tcp_reply(environment: &impl Environment, container: Option<&Container>, packet: &Packet, ports: Ports) -> bool {
    const SYN: u8 = 0x02;
    const ACK: u8 = 0x10;
    // The flags of a fragmented segment may be in its second fragment.
    !packet.is_fragment()
        && environment.tcp_flags().is_some_and(|flags| flags & (SYN | ACK) != SYN)
        && container.is_none_or(|container| environment.is_connected(container, packet, ports))
}

/// Extends the life of a flow. Returns false if it is unknown or has expired.
#[inline(always)]
fn refresh(environment: &impl Environment, flow: &Flow) -> bool {
    let Some(seen) = environment.last_seen(flow) else { return false };
    // Another processor may have recorded a later time.
    let now = environment.now();
    let idle = now.saturating_sub(seen);
    if idle > FLOW_IDLE_SECS {
        return false;
    }

    if idle > 0 {
        environment.record(flow, now);
    }
    true
}

#[cfg(test)]
mod tests;
