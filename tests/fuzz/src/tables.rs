//! Replaces the kernel's clock and fragment map for the packet parser. The map has a single entry.

use std::borrow::Borrow;
use std::cell::Cell;

use orca_ebpf::fragment::{Datagram, Ports};

type Entry = Option<(Datagram, Ports)>;

pub struct Fragments;

pub static FRAGMENTS: Fragments = Fragments;

thread_local! {
    static ENTRY: Cell<Entry> = const { Cell::new(None) };
}

impl Fragments {
    pub fn insert(&self, datagram: impl Borrow<Datagram>, ports: impl Borrow<Ports>, _flags: u64) -> Entry {
        ENTRY.replace(Some((*datagram.borrow(), *ports.borrow())))
    }

    /// # Safety
    /// There are no requirements. The function is `unsafe` because that of the kernel's map is.
    pub unsafe fn get(&self, datagram: impl Borrow<Datagram>) -> Option<Ports> {
        let datagram: Datagram = *datagram.borrow();
        ENTRY.get().filter(|(key, _)| *key == datagram).map(|(_, ports)| ports)
    }

    #[allow(dead_code, reason = "the parser's file calls it, but the target does not")]
    pub fn remove(&self, _datagram: impl Borrow<Datagram>) -> Entry {
        ENTRY.take()
    }

    pub fn clear(&self) {
        ENTRY.set(None);
    }
}

/// A constant timestamp, in place of the kernel's clock.
pub fn now() -> u32 {
    1
}
