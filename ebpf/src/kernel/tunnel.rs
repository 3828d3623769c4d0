//! The programs of the tunnel between nodes. They read packets and execute the verdicts of [`orca_ebpf::tunnel`].
//!
//! Packets move between a container's veth pair and the tunnel device by redirects, so they bypass the host's bridges, routes
//! and firewall. Neither tunnel needs neighbour resolution: WireGuard has no link layer, and the VXLAN device takes the outer
//! destination from [`tunnel_egress`].

#![no_std]
#![no_main]

use core::mem::MaybeUninit;

use aya_ebpf::bindings::{
    __sk_buff, BPF_F_NO_PREALLOC, BPF_F_TUNINFO_IPV6, BPF_TCP_LISTEN, TC_ACT_SHOT, TC_ACT_UNSPEC,
};
use aya_ebpf::helpers::{
    bpf_ktime_get_coarse_ns, bpf_redirect, bpf_redirect_peer, bpf_sk_release, bpf_skb_change_head, bpf_skb_change_type,
    bpf_skb_get_tunnel_key, bpf_skb_load_bytes, bpf_skb_set_tunnel_key, bpf_skb_store_bytes, bpf_skc_lookup_tcp,
};
use aya_ebpf::macros::{classifier, map};
use aya_ebpf::maps::{Array, HashMap, LruHashMap};
use aya_ebpf::programs::TcContext;
use orca_ebpf::tunnel::{
    self, CONTAINERS_MAX, Container, Environment, FLOWS_MAX, Flow, INTERNAL_MAX, Origin, PEERS_MAX, Packet, Peer,
    Ports, Settings, Verdict,
};

#[map]
static SETTINGS: Array<Settings> = Array::with_max_entries(1, 0);
#[map]
static PEERS: HashMap<u32, Peer> = HashMap::with_max_entries(PEERS_MAX, BPF_F_NO_PREALLOC);
#[map]
static CONTAINERS: HashMap<u32, Container> = HashMap::with_max_entries(CONTAINERS_MAX, BPF_F_NO_PREALLOC);
#[map]
static INTERNAL: HashMap<u64, u32> = HashMap::with_max_entries(INTERNAL_MAX, BPF_F_NO_PREALLOC);
#[map]
static FLOWS: LruHashMap<Flow, u32> = LruHashMap::with_max_entries(FLOWS_MAX, 0);

const DROP: i32 = TC_ACT_SHOT;
const ETHERNET_LENGTH: u32 = 14;
/// Offsets in the Ethernet, IPv4 and TCP headers.
const ETHERTYPE: u32 = 12;
const ADDRESSES: u32 = 12;
const TCP_FLAGS: u32 = 13;
/// Ethertypes, in network order.
const IPV4: u16 = 0x0800_u16.to_be();
const VLAN: u16 = 0x8100_u16.to_be();
const SERVICE_VLAN: u16 = 0x88a8_u16.to_be();
/// From linux/if_packet.h.
const PACKET_HOST: u32 = 0;
const OUTER_TTL: u8 = 64;

/// The part of `struct bpf_tunnel_key` that every supported kernel has.
#[repr(C)]
struct TunnelKey {
    vni: u32,
    remote: [u32; 4],
    /// The TOS, the TTL and two bytes of flags.
    header: u32,
    label: u32,
}

/// The packet that a program runs for. Headers are copied, because they may lie outside the linear part of the buffer.
#[derive(Clone, Copy)]
struct Buffer(*mut __sk_buff);

/// An IPv4 packet, and the offsets of its headers.
struct Context {
    buffer: Buffer,
    network: u32,
    transport: u32,
}

/// On the ingress of the host's end of a container's veth pair.
#[classifier]
#[inline(always)]
pub fn container_egress(context: TcContext) -> i32 {
    let buffer = Buffer(context.skb.skb);
    match buffer.ethertype() {
        IPV4 => {}
        // The kernel has removed one tag. It would remove further ones later, after the source check.
        VLAN | SERVICE_VLAN => return DROP,
        _ => return TC_ACT_UNSPEC,
    }
    let Some(settings) = SETTINGS.get(0) else { return DROP };
    let Some((context, packet)) = buffer.parse(ETHERNET_LENGTH) else { return DROP };
    context.execute(tunnel::from_container(&context, settings, buffer.device(), &packet), settings, &packet)
}

/// On the egress of the tunnel device.
#[classifier]
#[inline(always)]
pub fn tunnel_egress(context: TcContext) -> i32 {
    let buffer = Buffer(context.skb.skb);
    let Some(settings) = SETTINGS.get(0) else { return DROP };
    let Some((context, packet)) = buffer.parse_in_tunnel(settings) else { return DROP };
    let Some(peer) = tunnel::to_tunnel(&context, settings, buffer.ingress(), &packet) else { return DROP };
    if settings.is_vxlan == 0 || buffer.address_to(peer, settings) { TC_ACT_UNSPEC } else { DROP }
}

/// On the ingress of the tunnel device.
#[classifier]
#[inline(always)]
pub fn tunnel_ingress(context: TcContext) -> i32 {
    let buffer = Buffer(context.skb.skb);
    let Some(settings) = SETTINGS.get(0) else { return DROP };
    let Some((context, packet)) = buffer.parse_in_tunnel(settings) else { return DROP };
    let Some(peer) = context.peer(tunnel::block(packet.source)) else { return DROP };
    // WireGuard has already compared the source with the allowed addresses of the sender's key.
    if settings.is_vxlan != 0 && !buffer.is_from(peer, settings) {
        return DROP;
    }
    buffer.accept();
    context.execute(tunnel::from_tunnel(&context, settings, &packet), settings, &packet)
}

impl Buffer {
    #[inline(always)]
    fn ethertype(self) -> u16 {
        // SAFETY: the kernel gives the program a valid context. It allows reads of whole fields only.
        unsafe { (&raw const (*self.0).protocol).read_volatile() as u16 }
    }

    #[inline(always)]
    fn device(self) -> u32 {
        // SAFETY: as for the Ethertype.
        unsafe { (&raw const (*self.0).ifindex).read_volatile() }
    }

    #[inline(always)]
    fn ingress(self) -> u32 {
        // SAFETY: as for the Ethertype.
        unsafe { (&raw const (*self.0).ingress_ifindex).read_volatile() }
    }

    /// `T` is an integer or an array of integers.
    #[inline(always)]
    fn load<T>(self, offset: u32) -> Option<T> {
        let mut value = MaybeUninit::<T>::uninit();
        // SAFETY: on success the helper has written the whole value, and any bytes are a `T`.
        unsafe {
            let result = bpf_skb_load_bytes(self.0.cast(), offset, value.as_mut_ptr().cast(), size_of::<T>() as u32);
            if result == 0 { Some(value.assume_init()) } else { None }
        }
    }

    #[inline(always)]
    fn store<T>(self, offset: u32, value: &T) -> bool {
        // SAFETY: the helper reads the given number of bytes, and checks the offset.
        unsafe { bpf_skb_store_bytes(self.0, offset, (&raw const *value).cast(), size_of::<T>() as u32, 0) == 0 }
    }

    #[inline(always)]
    fn parse_in_tunnel(self, settings: &Settings) -> Option<(Context, Packet)> {
        if self.ethertype() != IPV4 {
            return None;
        }
        self.parse(if settings.is_vxlan == 0 { 0 } else { ETHERNET_LENGTH })
    }

    /// The receiver's network stack validates the rest of the header.
    #[inline(always)]
    fn parse(self, network: u32) -> Option<(Context, Packet)> {
        let [first, second, third, source, destination] = self.load::<[u32; 5]>(network)?;
        let header_words = u32::from_be(first) >> 24 & 0xf;
        let fragment = u32::from_be(second);
        let packet = Packet {
            source: u32::from_be(source),
            destination: u32::from_be(destination),
            protocol: (u32::from_be(third) >> 16) as u8,
            id: (fragment >> 16) as u16,
            fragment: fragment as u16,
        };
        Some((Context { buffer: self, network, transport: network + 4 * header_words }, packet))
    }

    /// Sets the outer headers of a VXLAN frame. They allow fragmentation, so a smaller path MTU costs speed and no packets.
    #[inline(always)]
    fn address_to(self, peer: &Peer, settings: &Settings) -> bool {
        let [a, b, c, d] = peer.underlay;
        let header = u32::from_ne_bytes([0, OUTER_TTL, 0, 0]);
        let mut key = TunnelKey { vni: settings.vni, remote: [a, b, c, d], header, label: 0 };
        // SAFETY: the helper reads the given number of bytes.
        let result = unsafe {
            bpf_skb_set_tunnel_key(self.0, (&raw mut key).cast(), size_of::<TunnelKey>() as u32, family(peer))
        };
        result == 0 && self.store(0, &peer.token)
    }

    #[inline(always)]
    fn is_from(self, peer: &Peer, settings: &Settings) -> bool {
        let mut key = MaybeUninit::<TunnelKey>::uninit();
        // SAFETY: on success the helper has written the whole key.
        let key = unsafe {
            if bpf_skb_get_tunnel_key(self.0, key.as_mut_ptr().cast(), size_of::<TunnelKey>() as u32, family(peer)) != 0
            {
                return false;
            }
            key.assume_init_ref()
        };
        self.load(0).is_some_and(|token| peer.has_sent(&Origin { underlay: key.remote, vni: key.vni, token }, settings))
    }

    /// Marks the packet as addressed to its receiver. The kernel has classified it by another Ethernet address, and older
    /// kernels keep that class across a redirect.
    #[inline(always)]
    fn accept(self) {
        // SAFETY: the helper takes the program's context. If it fails, the receiver drops the packet.
        unsafe { bpf_skb_change_type(self.0, PACKET_HOST) };
    }
}

impl Context {
    #[inline(always)]
    fn execute(&self, verdict: Verdict<'_>, settings: &Settings, packet: &Packet) -> i32 {
        match verdict {
            Verdict::Pass => return TC_ACT_UNSPEC,
            Verdict::Drop => return DROP,
            Verdict::Deliver(container) => return self.deliver(container),
            Verdict::Reflect if !self.reverse(packet) => return DROP,
            Verdict::Reflect | Verdict::Tunnel => {}
        }
        // SAFETY: the kernel looks up the device by its index. It removes the Ethernet header for a device that has none.
        unsafe { bpf_redirect(settings.device, 0) as i32 }
    }

    /// Overwriting the Ethernet addresses also hides the token from the container.
    #[inline(always)]
    fn deliver(&self, container: &Container) -> i32 {
        let buffer = self.buffer;
        if self.network == 0 {
            // SAFETY: the helper takes the program's context, and no pointer into the packet exists.
            if unsafe { bpf_skb_change_head(buffer.0, ETHERNET_LENGTH, 0) } != 0 || !buffer.store(ETHERTYPE, &IPV4) {
                return DROP;
            }
        }
        if !buffer.store(0, &container.ethernet) {
            return DROP;
        }
        buffer.accept();
        // SAFETY: the kernel looks up the device by its index.
        unsafe { bpf_redirect_peer(container.device, 0) as i32 }
    }

    /// Exchanges the source and the destination, which changes no checksum.
    #[inline(always)]
    fn reverse(&self, packet: &Packet) -> bool {
        let Some(ports) = self.buffer.load::<u32>(self.transport) else { return false };
        self.buffer.store(self.network + ADDRESSES, &[packet.destination.to_be(), packet.source.to_be()])
            && self.buffer.store(self.transport, &ports.rotate_left(16))
    }
}

impl Environment for Context {
    #[inline(always)]
    fn peer(&self, block: u32) -> Option<&Peer> {
        // SAFETY: the loader replaces elements whole, and the kernel frees an old one only when no program uses it.
        unsafe { PEERS.get(block) }
    }

    #[inline(always)]
    fn container(&self, address: u32) -> Option<&Container> {
        // SAFETY: as for peers.
        unsafe { CONTAINERS.get(address) }
    }

    #[inline(always)]
    fn is_internal(&self, endpoint: u64) -> bool {
        INTERNAL.get_ptr(endpoint).is_some()
    }

    #[inline(always)]
    fn last_seen(&self, flow: &Flow) -> Option<u32> {
        // SAFETY: a number is read whole.
        unsafe { FLOWS.get(flow) }.copied()
    }

    #[inline(always)]
    fn record(&self, flow: &Flow, now: u32) {
        // On failure, replies are dropped until the next packet records the flow.
        let _ = FLOWS.insert(flow, now, 0);
    }

    #[inline(always)]
    fn now(&self) -> u32 {
        // SAFETY: the helper only reads a clock.
        (unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000_000) as u32
    }

    #[inline(always)]
    fn ports(&self) -> Option<Ports> {
        let ports = u32::from_be(self.buffer.load(self.transport)?);
        Some(Ports { source: (ports >> 16) as u16, destination: ports as u16 })
    }

    #[inline(always)]
    fn tcp_flags(&self) -> Option<u8> {
        self.buffer.load(self.transport + TCP_FLAGS)
    }

    #[inline(always)]
    fn is_connected(&self, container: &Container, packet: &Packet, ports: Ports) -> bool {
        let ports = u32::from(ports.source) << 16 | u32::from(ports.destination);
        // The IPv4 form of `struct bpf_sock_tuple`.
        let mut tuple = [packet.source.to_be(), packet.destination.to_be(), ports.to_be()];
        let size = size_of_val(&tuple) as u32;
        let namespace = container.namespace.into();
        // SAFETY: the helper reads the given number of bytes. The socket is valid until it is released.
        unsafe {
            let socket = bpf_skc_lookup_tcp(self.buffer.0.cast(), tuple.as_mut_ptr().cast(), size, namespace, 0);
            if socket.is_null() {
                return false;
            }
            let state = (&raw const (*socket).state).read_volatile();
            bpf_sk_release(socket.cast());
            state != BPF_TCP_LISTEN
        }
    }
}

/// The flag that selects the address family of a tunnel key.
#[inline(always)]
fn family(peer: &Peer) -> u64 {
    if peer.is_ipv6 == 0 { 0 } else { BPF_F_TUNINFO_IPV6.into() }
}

#[cfg(target_arch = "bpf")]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    // The verifier accepts no program that can reach this, so the compiler has removed every path to it.
    loop {}
}
