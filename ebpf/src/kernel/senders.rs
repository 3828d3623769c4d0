//! A cache from the source of a reply to its entry in the table of backends, which replaces a hash lookup with two array
//! lookups. A miss fills it. It is not pinned, and every hit is checked against the backend's endpoint.

use aya_ebpf::macros::map;
use aya_ebpf::maps::Array;
use orca_ebpf::decide::{Packet, Tables};
use orca_ebpf::maglev::Index;
use orca_ebpf::{Address, Endpoint, Frontend, Port, hash, steady};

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
fn entry(address: &Address, port: Port) -> Option<*mut Sender> {
    let key = hash::fold(address) ^ u32::from(port.port) ^ u32::from(port.protocol) << 16;
    SENDERS.get_ptr_mut(hash::bucket(key, SENDERS_MAX))
}

#[inline(always)]
fn entry_of(reply: &Packet) -> Option<*mut Sender> {
    entry(&reply.source, Port { port: reply.source_port, ..reply.port })
}

/// The frontend that all clients of this reply's sender see, if the cache knows it.
#[inline(always)]
pub fn frontend<'a>(tables: &'a impl Tables, reply: &Packet) -> Option<&'a Frontend> {
    // SAFETY: an element of an array lives as long as the program, and consists of integers.
    let sender = unsafe { &*entry_of(reply)? };
    if sender.has_other_frontends == 0 { steady::sender_frontend(tables, sender.backend as Index, reply) } else { None }
}

/// Records the sender of a reply. The caller has looked it up in the table of frontends.
#[inline(always)]
pub fn learn(tables: &impl Tables, reply: &Packet, frontend: &Frontend) {
    let Some(sender) = entry_of(reply) else { return };
    // SAFETY: as for reading. A number of this size is written whole.
    unsafe {
        if (*sender).has_other_frontends == 0
            && let Some(index) = steady::find_sender(tables, reply, frontend)
        {
            (&raw mut (*sender).backend).write_volatile(index.into());
        }
    }
}

/// False only if all clients of a container use its default frontend. A miss records the container.
#[inline(always)]
pub fn may_have_other_frontends(tables: &impl Tables, index: Index, endpoint: &Endpoint) -> bool {
    let Some(sender) = entry(&endpoint.address, endpoint.port) else { return true };
    // SAFETY: as for `learn`.
    unsafe {
        if (*sender).has_other_frontends != 0 {
            return true;
        }
        if (*sender).backend != u32::from(index) {
            match tables.default_frontend(endpoint) {
                Some(default_frontend) if default_frontend.has_other_frontends == 0 => {}
                _ => return true,
            }
            (&raw mut (*sender).backend).write_volatile(index.into());
        }
    }
    false
}

/// Disables the cache for a container that has clients on other frontends. The programs call it when they add such a client,
/// and whenever they see that another copy of the programs has done so.
#[inline(always)]
pub fn exclude(endpoint: &Endpoint) {
    if let Some(sender) = entry(&endpoint.address, endpoint.port) {
        // SAFETY: as for `learn`. An unconditional write would move the cache line between processors.
        unsafe {
            if (*sender).has_other_frontends == 0 {
                (&raw mut (*sender).has_other_frontends).write_volatile(1);
            }
        }
    }
}
