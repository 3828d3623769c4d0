//! A cache from the source of a reply to its entry in the table of backends, which replaces a hash lookup with two array
//! lookups. A miss fills it. It is not pinned, and every hit is checked against the backend's endpoint.

use aya_ebpf::macros::map;
use aya_ebpf::maps::Array;
use orca_ebpf::decide::{Packet, Tables};
use orca_ebpf::maglev::Index;
use orca_ebpf::{Address, Frontend, hash, steady};

#[map]
static SENDERS: Array<Sender> = Array::with_max_entries(SENDERS_MAX, 0);

const SENDERS_MAX: u32 = 16_384;

/// The fields are written separately, so that a new `backend` cannot undo `has_other_frontends`.
#[repr(C)]
struct Sender {
    backend: u32,
    /// Set permanently once a container with this hash has a client on another frontend than its default.
    has_other_frontends: u32,
}

#[inline(always)]
fn entry(address: &Address, port: u16) -> Option<*mut Sender> {
    SENDERS.get_ptr_mut(hash::bucket(address.0[3] ^ u32::from(port), SENDERS_MAX))
}

/// The frontend that all clients of this reply's sender see, if the cache knows it.
#[inline(always)]
pub fn frontend<'a>(tables: &'a impl Tables, reply: &Packet) -> Option<&'a Frontend> {
    // SAFETY: an element of an array lives as long as the program, and consists of integers.
    let sender = unsafe { &*entry(&reply.source, reply.source_port)? };
    if sender.has_other_frontends == 0 { steady::sender_frontend(tables, sender.backend as Index, reply) } else { None }
}

/// Records the sender of an IPv4 TCP reply. The caller has looked it up in the table of frontends.
#[inline(always)]
pub fn learn(tables: &impl Tables, reply: &Packet, frontend: &Frontend) {
    let Some(sender) = entry(&reply.source, reply.source_port) else { return };
    // SAFETY: as for reading. A number of this size is written whole.
    unsafe {
        if (*sender).has_other_frontends == 0
            && let Some(index) = steady::find_sender(tables, reply, frontend)
        {
            (&raw mut (*sender).backend).write_volatile(index.into());
        }
    }
}

/// Disables the cache for a container that has clients on other frontends. The programs call it when they add such a client,
/// and whenever they see that another copy of the programs has done so.
#[inline(always)]
pub fn exclude(address: &Address, port: u16) {
    if let Some(sender) = entry(address, port) {
        // SAFETY: as for `learn`. An unconditional write would move the cache line between processors.
        unsafe {
            if (*sender).has_other_frontends == 0 {
                (&raw mut (*sender).has_other_frontends).write_volatile(1);
            }
        }
    }
}
