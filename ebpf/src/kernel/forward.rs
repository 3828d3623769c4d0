//! Relays a packet from the driver, using the host's routes. A route lookup costs more than the rest of the program, so each
//! processor caches the results briefly.

use core::mem::MaybeUninit;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::{BPF_FIB_LKUP_RET_SUCCESS, bpf_fib_lookup as Route};
use aya_ebpf::helpers::bpf_fib_lookup;
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use aya_ebpf::programs::XdpContext;
use orca_ebpf::decide::Packet;
use orca_ebpf::fragment::Part;
use orca_ebpf::{Address, Family, Relay, hash, relay};

use crate::packet::{Header, Raw};
use crate::rewrite::replace_in_driver;
use crate::tables::now;

/// Indexed by a hash of the destination. It is not pinned.
#[map]
static NEXT_HOPS: PerCpuArray<NextHop> = PerCpuArray::with_max_entries(2 * NEXT_HOPS_PER_FAMILY, 0);

const NEXT_HOPS_PER_FAMILY: u32 = 256;
/// A changed route or neighbour takes effect after this time, in the unit of [`relay`].
const NEXT_HOP_LIFETIME: u32 = 100;
/// From linux/socket.h.
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
/// The offset of the MAC addresses in the result of a route lookup: that of the device, then that of the next hop.
const MAC_OFFSET: usize = 52;

/// The result of a route lookup.
#[repr(C)]
struct NextHop {
    source: Address,
    destination: Address,
    /// 0 in an unused entry.
    device: u32,
    seen: u32,
    /// The destination and source MAC addresses, as in an Ethernet header.
    mac_addresses: [u16; 6],
}

/// Rewrites the packet for transmission on the device that received it. Returns false and leaves it unchanged for tc if it
/// is a fragment, if it must leave through another device, or if the next hop is not resolved yet.
#[inline(always)]
pub fn from_driver(context: &XdpContext, raw: &Raw, header: Header, packet: &Packet, relay: &Relay) -> bool {
    if relay.device != raw.device || header.part != Part::Whole {
        return false;
    }

    let Some(hop) = next_hop(header.family, relay) else { return false };
    let now = now();
    if !hop.is_for(header.family, relay, now) {
        if !look_up(context, header.family, relay, hop) {
            return false;
        }
        hop.seen = now;
    }

    transmit(raw, header, packet, relay, hop)
}

/// The same for the short path, which requires that the next hop is cached.
#[inline(always)]
pub fn by_cached_hop(raw: &Raw, family: Family, packet: &Packet, relay: &Relay, now: u32) -> bool {
    let Some(hop) = next_hop(family, relay) else { return false };
    relay.device == raw.device
        && hop.is_for(family, relay, now)
        && transmit(raw, Header::of_whole(raw, family), packet, relay, hop)
}

/// The cache entry for the relay's destination, which may hold another destination.
#[inline(always)]
fn next_hop(family: Family, relay: &Relay) -> Option<&'static mut NextHop> {
    let Address([_, network, _, host]) = &relay.tuple.destination;
    // Each family has its own half, so that the last word identifies an IPv4 address.
    let index = match family {
        Family::V4 => hash::bucket(*host, NEXT_HOPS_PER_FAMILY),
        Family::V6 => hash::bucket(network ^ host, NEXT_HOPS_PER_FAMILY) + NEXT_HOPS_PER_FAMILY,
    };
    // SAFETY: the element belongs to this processor and lives as long as the program.
    NEXT_HOPS.get_ptr_mut(index).map(|hop| unsafe { &mut *hop })
}

impl NextHop {
    #[inline(always)]
    fn is_for(&self, family: Family, relay: &Relay, now: u32) -> bool {
        let is_same = |left: &Address, right: &Address| match family {
            Family::V4 => left.0[3] == right.0[3],
            Family::V6 => left.is(right),
        };
        self.device == relay.device
            && is_same(&self.destination, &relay.tuple.destination)
            && is_same(&self.source, &relay.tuple.source)
            && !relay::is_older(self.seen, NEXT_HOP_LIFETIME, now)
    }
}

#[inline(always)]
fn transmit(raw: &Raw, header: Header, packet: &Packet, relay: &Relay, hop: &NextHop) -> bool {
    if !replace_in_driver(raw, header, packet, &relay.tuple) {
        return false;
    }
    for (index, word) in hop.mac_addresses.iter().enumerate() {
        // SAFETY: a reference is valid for reads. A plain copy could become a call of `memmove`.
        raw.put(2 * index, unsafe { core::ptr::read_volatile(word) });
    }
    true
}

/// Fills `hop`, except for its time. Returns false and leaves it unchanged if the route does not use the relay's device.
#[inline(always)]
fn look_up(context: &XdpContext, family: Family, relay: &Relay, hop: &mut NextHop) -> bool {
    let mut route = MaybeUninit::<Route>::uninit();
    // SAFETY: the loop writes every word of the structure, which consists of integers, so 0 is valid. The writes are volatile
    // because the compiler would otherwise replace them with a call of `memset`.
    let route = unsafe {
        for word in 0..size_of::<Route>() / 4 {
            route.as_mut_ptr().cast::<u32>().add(word).write_volatile(0);
        }
        route.assume_init_mut()
    };

    route.ifindex = relay.device;
    route.l4_protocol = relay.tuple.port.protocol;
    match family {
        Family::V4 => {
            route.family = AF_INET;
            route.__bindgen_anon_3.ipv4_src = relay.tuple.source.0[3];
            route.__bindgen_anon_4.ipv4_dst = relay.tuple.destination.0[3];
        }
        Family::V6 => {
            route.family = AF_INET6;
            route.__bindgen_anon_3.ipv6_src = relay.tuple.source.load().0;
            route.__bindgen_anon_4.ipv6_dst = relay.tuple.destination.load().0;
        }
    }

    // SAFETY: the context is the one that the program was given, and the kernel writes no more than the size that is given.
    let result = unsafe { bpf_fib_lookup(context.as_ptr(), &raw mut *route, size_of::<Route>() as i32, 0) };
    if result != i64::from(BPF_FIB_LKUP_RET_SUCCESS) || route.ifindex != relay.device {
        return false;
    }

    // SAFETY: the offset is inside the structure, and aligned for 16-bit integers.
    let word = |index: usize| unsafe {
        (&raw const *route).cast::<u8>().add(MAC_OFFSET + 2 * index).cast::<u16>().read_volatile()
    };
    hop.mac_addresses = [word(3), word(4), word(5), word(0), word(1), word(2)];
    hop.source = relay.tuple.source.load();
    hop.destination = relay.tuple.destination.load();
    hop.device = relay.device;
    true
}

const _: () =
    assert!(core::mem::offset_of!(Route, smac) == MAC_OFFSET && core::mem::offset_of!(Route, dmac) == MAC_OFFSET + 6);
