//! Sending a packet on from the driver, by the host's own routes.

use core::mem::MaybeUninit;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::{BPF_FIB_LKUP_RET_SUCCESS, bpf_fib_lookup as Route};
use aya_ebpf::helpers::bpf_fib_lookup;
use aya_ebpf::programs::XdpContext;
use orca_ebpf::decide::Packet;
use orca_ebpf::{Family, Relay};

use crate::packet::{Header, Raw};
use crate::rewrite::replace_in_driver;

/// Of linux/socket.h.
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
/// Where the answer has the hardware addresses: that of the device, and that of the next router or machine.
const HARDWARE: usize = 52;

/// Makes the packet one that can go back out by the device that it came by. If false, it is as it was: it has to leave by
/// another one, or the host does not yet know the next machine.
#[inline(always)]
pub fn from_driver(context: &XdpContext, raw: &Raw, header: Header, packet: &Packet, relay: &Relay) -> bool {
    if relay.device != raw.device {
        return false;
    }
    let mut route = MaybeUninit::<Route>::uninit();
    // SAFETY: the loop writes every word of the structure, which consists of integers, so 0 is valid. The writes are volatile
    // because the compiler would otherwise replace them with a call of `memset`.
    let route = unsafe {
        for word in 0..size_of::<Route>() / 4 {
            route.as_mut_ptr().cast::<u32>().add(word).write_volatile(0);
        }
        route.assume_init_mut()
    };
    route.ifindex = raw.device;
    route.l4_protocol = packet.port.protocol;
    match header.family {
        Family::V4 => {
            route.family = AF_INET;
            route.__bindgen_anon_3.ipv4_src = relay.ends.source.0[3];
            route.__bindgen_anon_4.ipv4_dst = relay.ends.destination.0[3];
        }
        Family::V6 => {
            route.family = AF_INET6;
            route.__bindgen_anon_3.ipv6_src = relay.ends.source.load().0;
            route.__bindgen_anon_4.ipv6_dst = relay.ends.destination.load().0;
        }
    }
    // SAFETY: the context is the one that the program was given, and the kernel writes no more than the size that is given.
    let found = unsafe { bpf_fib_lookup(context.as_ptr(), &raw mut *route, size_of::<Route>() as i32, 0) };
    if found != i64::from(BPF_FIB_LKUP_RET_SUCCESS) || route.ifindex != raw.device {
        return false;
    }
    if !replace_in_driver(raw, header, packet, &relay.ends) {
        return false;
    }
    // SAFETY: the place is inside the structure, and aligned for numbers of two bytes.
    let word = |at: usize| unsafe { *(&raw const *route).cast::<u8>().add(HARDWARE + 2 * at).cast::<u16>() };
    for at in 0..3 {
        raw.put(2 * at, word(3 + at));
        raw.put(6 + 2 * at, word(at));
    }
    true
}

const _: () =
    assert!(core::mem::offset_of!(Route, smac) == HARDWARE && core::mem::offset_of!(Route, dmac) == HARDWARE + 6);
