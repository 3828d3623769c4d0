//! Caches for the short path's lookups in hash maps and prefix tries, which cost much more than array lookups.
//!
//! A cache is an array that is indexed by a hash of the key. Each processor has its own, so an entry is never read while it
//! is written. Entries record their [`Generation`], so a change by the loader invalidates all of them. The caches are not
//! pinned: the loader of an earlier release does not maintain the generation, but it also replaces the programs.

use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, PerCpuArray};
use orca_ebpf::steady::Generation;
use orca_ebpf::{Address, Allowed, Flow, Plain, Port, Service, UdpFlow, hash};

/// The loader pins it by name.
#[map]
static GENERATION: Array<Generation> = Array::with_max_entries(1, 0);
#[map]
static SERVICE_CACHE: PerCpuArray<Entry<Port, Service>> = PerCpuArray::with_max_entries(ENTRIES, 0);
#[map]
static SCOPE_CACHE: PerCpuArray<Entry<Address, u32>> = PerCpuArray::with_max_entries(ENTRIES, 0);
#[map]
static ALLOWED_CACHE: PerCpuArray<Entry<Allowed, u32>> = PerCpuArray::with_max_entries(ENTRIES, 0);
#[map]
static FLOW_CACHE: PerCpuArray<Entry<Flow, UdpFlow>> = PerCpuArray::with_max_entries(ENTRIES, 0);

/// The four caches then take 144 KiB for each processor.
const ENTRIES: u32 = 1024;

/// An unused entry is all zeros, which is not a stable generation.
#[repr(C)]
pub struct Entry<K, V> {
    generation: Generation,
    key: K,
    pub value: V,
}

/// The current generation, or `None` while the loader changes the maps. It must be read before the maps.
#[inline(always)]
pub fn generation() -> Option<Generation> {
    // SAFETY: an element of an array lives as long as the program, and a number of this size is read whole.
    let generation = unsafe { GENERATION.get_ptr(0)?.read_volatile() };
    if generation.is_stable() { Some(generation) } else { None }
}

/// The entry for a port, which may hold another key. So may the entries below.
#[inline(always)]
pub fn service(port: &Port) -> Option<&'static mut Entry<Port, Service>> {
    entry(&SERVICE_CACHE, word(port, 0))
}

#[inline(always)]
pub fn scope(address: &Address) -> Option<&'static mut Entry<Address, u32>> {
    entry(&SCOPE_CACHE, hash::fold(address))
}

#[inline(always)]
pub fn allowed(key: &Allowed) -> Option<&'static mut Entry<Allowed, u32>> {
    entry(&ALLOWED_CACHE, hash::fold(&key.source) ^ key.service)
}

#[inline(always)]
pub fn flow(flow: &Flow) -> Option<&'static mut Entry<Flow, UdpFlow>> {
    entry(&FLOW_CACHE, hash::fold(&flow.client) ^ flow.client_port ^ u32::from(flow.port.port) << 16)
}

#[inline(always)]
fn entry<T>(cache: &PerCpuArray<T>, key: u32) -> Option<&'static mut T> {
    // SAFETY: the element belongs to this processor and lives as long as the program, which uses one element of each cache
    // at a time.
    cache.get_ptr_mut(hash::bucket(key, ENTRIES)).map(|entry| unsafe { &mut *entry })
}

impl<K: Plain, V: Plain> Entry<K, V> {
    #[inline(always)]
    pub fn holds(&self, generation: Generation, key: &K) -> bool {
        let mut difference = 0;
        for index in 0..size_of::<K>() / 4 {
            // SAFETY: the word is inside the key, and every field of an entry is aligned to 4 bytes. An unaligned read would
            // load each byte separately.
            difference |= unsafe { (&raw const self.key).cast::<u32>().add(index).read() } ^ word(key, index);
        }
        self.generation == generation && difference == 0
    }

    #[inline(always)]
    pub fn fill(&mut self, generation: Generation, key: &K, value: &V) {
        self.generation = generation;
        copy(key, &mut self.key);
        copy(value, &mut self.value);
    }
}

/// One of the 32-bit words of a value. `index` must be inside it.
#[inline(always)]
fn word<T: Plain>(value: &T, index: usize) -> u32 {
    const { assert!(size_of::<T>().is_multiple_of(4)) };
    let word = (&raw const *value).cast::<u32>().wrapping_add(index);
    // SAFETY: the callers stay inside the value, which has no padding.
    unsafe { if align_of::<T>() >= 4 { word.read() } else { word.read_unaligned() } }
}

/// Copies a value into a field of an entry. The writes are volatile, because a plain copy can become a call of `memmove`.
#[inline(always)]
fn copy<T: Plain>(from: &T, to: &mut T) {
    for index in 0..size_of::<T>() / 4 {
        // SAFETY: the word is inside the field, every field of an entry is aligned to 4 bytes, and any bytes are a value.
        unsafe { (&raw mut *to).cast::<u32>().add(index).write_volatile(word(from, index)) }
    }
}
