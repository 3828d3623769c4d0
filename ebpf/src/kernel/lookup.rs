//! The program that selects the socket for traffic to virtual addresses. It runs before the kernel looks for a listener, so
//! Orca does not bind the ports of services, and no other listener of the host receives that traffic.

use aya_ebpf::bindings::sk_action::{SK_DROP, SK_PASS};
use aya_ebpf::bindings::{BPF_F_NO_PREALLOC, BPF_SK_LOOKUP_F_REPLACE};
use aya_ebpf::macros::{map, sk_lookup};
use aya_ebpf::maps::{Array, HashMap, SockMap};
use aya_ebpf::programs::SkLookupContext;
use orca_ebpf::lookup::{self, ANY_PORT, DESTINATIONS_MAX, LISTENERS_MAX};

/// The first and the last virtual address, in host order.
#[map]
static RANGE: Array<[u32; 2]> = Array::with_max_entries(1, 0);
/// The listener of each destination.
#[map]
static DESTINATIONS: HashMap<u64, u32> = HashMap::with_max_entries(DESTINATIONS_MAX, BPF_F_NO_PREALLOC);
/// The kernel removes a socket from this table when it is closed.
#[map]
static SOCKETS: SockMap = SockMap::with_max_entries(2 * LISTENERS_MAX, 0);

const AF_INET: u32 = 2;
const IPPROTO_UDP: u32 = 17;

/// `SK_DROP` refuses the packet as a closed port does, unless another program has selected a socket. During a hand-over two
/// processes have a program attached: the newer one runs last and replaces the selection, if it has a socket.
#[sk_lookup]
pub fn steer(context: SkLookupContext) -> u32 {
    let packet = context.lookup;
    // SAFETY: the kernel gives the program a valid context. It allows reads of whole fields only.
    let (family, protocol, address, port) = unsafe {
        (
            (&raw const (*packet).family).read_volatile(),
            (&raw const (*packet).protocol).read_volatile(),
            u32::from_be((&raw const (*packet).local_ip4).read_volatile()),
            (&raw const (*packet).local_port).read_volatile() as u16,
        )
    };

    if family != AF_INET || !RANGE.get(0).is_some_and(|[first, last]| (*first..=*last).contains(&address)) {
        return SK_PASS;
    }

    let Some(listener) = listener(address, port).or_else(|| listener(address, ANY_PORT)) else { return SK_DROP };
    let socket = lookup::socket(listener, protocol == IPPROTO_UDP);
    match SOCKETS.redirect_sk_lookup(&context, socket, BPF_SK_LOOKUP_F_REPLACE.into()) {
        Ok(()) => SK_PASS,
        Err(_) => SK_DROP,
    }
}

#[inline(always)]
fn listener(address: u32, port: u16) -> Option<u32> {
    // SAFETY: a number is read whole.
    unsafe { DESTINATIONS.get(lookup::destination(address, port)) }.copied()
}
