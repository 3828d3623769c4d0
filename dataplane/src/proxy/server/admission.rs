//! The limits on client connections, for the node and for each client address. A connection takes one slot, which also
//! covers one request. Each further concurrent request takes a slot while it runs, because it needs its own connection
//! to a replica.
//!
//! At a limit, the connection that has been idle longest is evicted, whichever worker serves it: its slot is free
//! immediately, and its task is woken to close it. A client is refused only if no connection can be evicted.
//!
//! Requests take no lock below the limits. A connection enters the idle list once and then only updates a timestamp. The
//! search for an idle connection corrects the outdated entries that it encounters.

#![expect(clippy::disallowed_types, reason = "the maps have an entry for each idle connection")]

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::task::Waker;
use std::time::Instant;

use orca_model::report::traffic::{ADDRESS_CONNECTION_LIMIT, NODE_CONNECTION_LIMIT};
use parking_lot::Mutex;

use crate::config::Limits;

/// Evicted connections hold a file descriptor until they close, so there is at most one for this many slots.
const SLOTS_PER_EVICTED: usize = 4;
/// The lower bound of that limit, so that even a small node can evict enough for all streams of one HTTP/2 client.
const EVICTED_MIN: usize = 128;
/// The value of [`Slot::idle_since`] while a connection is in use.
const BUSY: u64 = 0;

/// The slots of all workers.
#[derive(Debug)]
pub struct Admission {
    used_slots: AtomicUsize,
    node_max: usize,
    address_max: usize,
    evicted_max: usize,
    started: Instant,
    registry: Mutex<Registry>,
}

/// The limit at which a client was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitReached {
    Node,
    Address,
}

/// The slots of one connection, which are released when it is dropped.
#[derive(Debug)]
pub struct Permit {
    admission: Arc<Admission>,
    slot: Arc<Slot>,
    /// The slots of its additional concurrent requests.
    streams: Cell<usize>,
}

/// The part of a connection's state that other workers access.
#[derive(Debug)]
struct Slot {
    id: u64,
    source: Arc<Source>,
    /// A value of [`Admission::now`], or [`BUSY`].
    idle_since: AtomicU64,
    /// The time in its key in the idle list, or [`BUSY`] if it is not listed. Written only under the lock.
    listed_since: AtomicU64,
    /// Written only under the lock.
    is_evicted: AtomicBool,
}

/// The slots that one client address uses.
#[derive(Debug)]
struct Source {
    address: IpAddr,
    used_slots: AtomicUsize,
}

/// The time since which a connection is listed as idle, and its ID.
type IdleKey = (u64, u64);

#[derive(Debug, Default)]
struct Registry {
    next_id: u64,
    /// Each address that has connections, and their number, including evicted ones.
    sources: HashMap<IpAddr, (Arc<Source>, usize)>,
    idle: BTreeMap<IdleKey, (Arc<Slot>, Waker)>,
    idle_by_address: BTreeSet<(IpAddr, IdleKey)>,
    /// Evicted connections that are still open.
    evicted_count: usize,
}

impl LimitReached {
    /// The label in metrics and in the node's reports.
    pub fn reason(self) -> &'static str {
        match self {
            LimitReached::Node => NODE_CONNECTION_LIMIT,
            LimitReached::Address => ADDRESS_CONNECTION_LIMIT,
        }
    }
}

impl Admission {
    pub fn new(limits: &Limits) -> Admission {
        Admission {
            used_slots: AtomicUsize::new(0),
            node_max: limits.connections_max,
            address_max: limits.connections_per_source_max as usize,
            evicted_max: (limits.connections_max / SLOTS_PER_EVICTED).max(EVICTED_MIN),
            started: Instant::now(),
            registry: Mutex::default(),
        }
    }

    /// Takes a slot for a new connection, which starts as busy.
    pub fn admit(self: &Arc<Admission>, address: IpAddr) -> Result<Permit, LimitReached> {
        let mut registry = self.registry.lock();
        let source = registry.add_connection(address);
        if let Err(limit) = self.take_or_evict(&mut registry, &source) {
            registry.remove_connection(address);
            return Err(limit);
        }

        registry.next_id += 1;
        let slot = Slot {
            id: registry.next_id,
            source,
            idle_since: AtomicU64::new(BUSY),
            listed_since: AtomicU64::new(BUSY),
            is_evicted: AtomicBool::new(false),
        };

        drop(registry);

        Ok(Permit { admission: Arc::clone(self), slot: Arc::new(slot), streams: Cell::new(0) })
    }

    fn take_or_evict(&self, registry: &mut Registry, source: &Source) -> Result<(), LimitReached> {
        // A stream of another worker may take the freed slot first. `evicted_max` bounds the repetitions.
        while let Err(limit) = self.take(source) {
            if registry.evicted_count >= self.evicted_max {
                return Err(limit);
            }

            let address = (limit == LimitReached::Address).then_some(source.address);
            let (slot, waker) = registry.pop_longest_idle(address, self.now()).ok_or(limit)?;

            slot.is_evicted.store(true, SeqCst);
            registry.evicted_count += 1;
            self.release(&slot.source, 1);
            waker.wake();
        }
        Ok(())
    }

    fn take(&self, source: &Source) -> Result<(), LimitReached> {
        if !increment_below(&source.used_slots, self.address_max) {
            return Err(LimitReached::Address);
        }

        if !increment_below(&self.used_slots, self.node_max) {
            source.used_slots.fetch_sub(1, SeqCst);
            return Err(LimitReached::Node);
        }
        Ok(())
    }

    fn release(&self, source: &Source, count: usize) {
        source.used_slots.fetch_sub(count, SeqCst);
        self.used_slots.fetch_sub(count, SeqCst);
    }

    /// Nanoseconds since the start. The workers' own clocks are too coarse to order a burst of connections.
    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX).max(BUSY + 1)
    }
}

impl Permit {
    /// Takes a slot for an additional concurrent request.
    pub fn add_stream(&self) -> Result<(), LimitReached> {
        if self.admission.take(&self.slot.source).is_err() {
            self.admission.take_or_evict(&mut self.admission.registry.lock(), &self.slot.source)?;
        }

        self.streams.set(self.streams.get() + 1);
        Ok(())
    }

    /// Releases the slot of a finished request. The last request uses the slot of the connection, which remains.
    pub fn remove_stream(&self) {
        if let Some(remaining) = self.streams.get().checked_sub(1) {
            self.streams.set(remaining);
            self.admission.release(&self.slot.source, 1);
        }
    }

    /// Allows the connection to be evicted, which wakes `waker`. Repeated calls keep the time of the first.
    pub fn set_idle(&self, waker: &Waker) {
        if self.slot.idle_since.load(SeqCst) != BUSY {
            return;
        }

        let now = self.admission.now();
        self.slot.idle_since.store(now, SeqCst);
        if self.slot.listed_since.load(SeqCst) != BUSY {
            return;
        }

        let mut registry = self.admission.registry.lock();
        if !self.is_evicted() {
            // A concurrent search may have listed it meanwhile.
            registry.unlist(&self.slot);
            registry.list(Arc::clone(&self.slot), waker.clone(), now);
        }
    }

    /// Protects the connection from eviction. If it was evicted just as a request arrived, it takes another slot. Without
    /// one, it stays evicted and closes after that request.
    pub fn set_busy(&self) {
        if self.slot.idle_since.load(SeqCst) == BUSY {
            return;
        }

        self.slot.idle_since.store(BUSY, SeqCst);
        if !self.is_evicted() {
            return;
        }

        let mut registry = self.admission.registry.lock();
        if self.admission.take_or_evict(&mut registry, &self.slot.source).is_ok() {
            self.slot.is_evicted.store(false, SeqCst);
            registry.evicted_count -= 1;
        }
    }

    /// Whether the connection must close as soon as it is idle.
    pub fn is_evicted(&self) -> bool {
        self.slot.is_evicted.load(SeqCst)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut registry = self.admission.registry.lock();
        registry.unlist(&self.slot);
        registry.remove_connection(self.slot.source.address);

        let mut slots = self.streams.get();
        if self.is_evicted() {
            registry.evicted_count -= 1;
        } else {
            slots += 1;
        }

        self.admission.release(&self.slot.source, slots);
    }
}

impl Registry {
    fn add_connection(&mut self, address: IpAddr) -> Arc<Source> {
        let entry = self.sources.entry(address);
        let (source, connections) =
            entry.or_insert_with(|| (Arc::new(Source { address, used_slots: AtomicUsize::new(0) }), 0));

        *connections += 1;
        Arc::clone(source)
    }

    fn remove_connection(&mut self, address: IpAddr) {
        let Some((_, connections)) = self.sources.get_mut(&address) else { return };

        *connections -= 1;
        if *connections == 0 {
            self.sources.remove(&address);
        }
    }

    /// Removes the connection that has been idle longest, among all or among those of one address.
    fn pop_longest_idle(&mut self, address: Option<IpAddr>, now: u64) -> Option<(Arc<Slot>, Waker)> {
        loop {
            let key @ (listed_since, _) = self.first_key(address)?;
            let slot = Arc::clone(&self.idle.get(&key)?.0);

            // It is unlisted before its state is read, so that a concurrent `set_idle` either is seen or lists it again.
            let waker = self.unlist(&slot)?;
            match slot.idle_since.load(SeqCst) {
                BUSY => {}
                // The comparison with `now` ends the search if connections are used faster than they are listed.
                since if since > listed_since && listed_since < now => self.list(slot, waker, since),
                _ => return Some((slot, waker)),
            }
        }
    }

    fn first_key(&self, address: Option<IpAddr>) -> Option<IdleKey> {
        let Some(address) = address else { return self.idle.keys().next().copied() };

        let (found, key) = self.idle_by_address.range((address, (0, 0))..).next()?;
        (*found == address).then_some(*key)
    }

    fn list(&mut self, slot: Arc<Slot>, waker: Waker, since: u64) {
        let key = (since, slot.id);

        slot.listed_since.store(since, SeqCst);
        self.idle_by_address.insert((slot.source.address, key));
        self.idle.insert(key, (slot, waker));
    }

    fn unlist(&mut self, slot: &Slot) -> Option<Waker> {
        let key = (slot.listed_since.swap(BUSY, SeqCst), slot.id);
        let (_, waker) = self.idle.remove(&key)?;

        self.idle_by_address.remove(&(slot.source.address, key));
        Some(waker)
    }
}

fn increment_below(count: &AtomicUsize, max: usize) -> bool {
    count.fetch_update(SeqCst, SeqCst, |used_slots| (used_slots < max).then_some(used_slots + 1)).is_ok()
}
