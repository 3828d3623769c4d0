//! Connection limits. Unauthenticated and authenticated connections have separate pools, so an unauthenticated client
//! cannot displace an authenticated one. When the first pool is full, the oldest connection of the source with the most
//! connections is evicted. Each token has its own limit, and when the second pool is full, the token with the most
//! connections loses one to a token with fewer.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use orca_model::collections::SortedMap;
use orca_model::secret::TokenId;
use orca_wire::endpoint::network;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Connection limits.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionLimits {
    /// The maximum number of connections without a valid token.
    pub unauthenticated: usize,
    /// The maximum number of connections with a valid token.
    pub authenticated: usize,
    /// The maximum number of connections of one token.
    pub per_token: usize,
    /// The maximum number of concurrent large requests, since each is held in memory.
    pub bodies: usize,
    /// The maximum number of concurrent large requests of one token.
    pub bodies_per_token: usize,
}

/// The reason that an authenticated connection gets no slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LimitExceeded {
    #[error("this token already has {0} connections to this server, the limit for one token")]
    TokenConnections(usize),
    #[error("all {0} connections for tokens are in use")]
    AllConnections(usize),
    #[error("this token is already sending {0} large bodies, the limit for one token")]
    TokenBodies(usize),
    #[error("{0} large bodies are already being received, the limit for this server")]
    AllBodies(usize),
}

/// All connections of one port; cheap to clone.
#[derive(Debug, Clone)]
pub struct Slots {
    limits: ConnectionLimits,
    table: Arc<Mutex<Table>>,
}

#[derive(Debug, Default)]
struct Table {
    /// Ordered by age, because the keys only increase.
    entries: SortedMap<u64, SlotEntry>,
    next_id: u64,
}

#[derive(Debug)]
struct SlotEntry {
    source: IpAddr,
    token: Option<TokenId>,
    is_receiving_body: bool,
    evicted: CancellationToken,
}

/// One connection's share of the limit. Released when dropped.
#[derive(Debug)]
pub struct Slot {
    slots: Slots,
    id: u64,
    evicted: CancellationToken,
    /// Also stored here, because an evicted slot is no longer in the table.
    is_authenticated: AtomicBool,
}

impl Slots {
    pub fn new(limits: ConnectionLimits) -> Slots {
        Slots { limits, table: Arc::default() }
    }

    /// Allocates a slot for an unauthenticated connection.
    pub fn allocate(&self, source: SocketAddr) -> Slot {
        let slot = self.add(source);
        self.table.lock().evict_unauthenticated_above(self.limits.unauthenticated);
        slot
    }

    /// Allocates a slot for an authenticated connection.
    pub fn allocate_authenticated(&self, source: SocketAddr, token: &TokenId) -> Result<Slot, LimitExceeded> {
        let slot = self.add(source);
        slot.set_authenticated(token)?;
        Ok(slot)
    }

    fn add(&self, source: SocketAddr) -> Slot {
        let mut table = self.table.lock();
        let id = table.next_id;
        table.next_id += 1;
        let evicted = CancellationToken::new();
        let entry =
            SlotEntry { source: network(source.ip()), token: None, is_receiving_body: false, evicted: evicted.clone() };
        table.entries.insert(id, entry);
        Slot { slots: self.clone(), id, evicted, is_authenticated: AtomicBool::new(false) }
    }

    /// Evicts one unauthenticated connection when the process is out of file descriptors.
    pub fn evict_one_unauthenticated(&self) {
        let mut table = self.table.lock();
        let unauthenticated = table.unauthenticated_count();
        table.evict_unauthenticated_above(unauthenticated.saturating_sub(1));
    }
}

impl Table {
    fn unauthenticated_count(&self) -> usize {
        self.entries.values().filter(|entry| entry.token.is_none()).count()
    }

    fn evict_unauthenticated_above(&mut self, max: usize) {
        while self.unauthenticated_count() > max {
            let unauthenticated = self.entries.iter().filter(|(_, entry)| entry.token.is_none());
            let oldest = oldest_in_largest_group(unauthenticated.map(|(id, entry)| (*id, entry.source)));
            self.evict(oldest.expect("the pool exceeds its limit, so it is not empty").1);
        }
    }

    fn evict(&mut self, id: u64) {
        if let Some(entry) = self.entries.remove(&id) {
            entry.evicted.cancel();
        }
    }
}

/// The size of the largest group, and its oldest member.
fn oldest_in_largest_group<K: Hash + Eq>(members: impl Iterator<Item = (u64, K)>) -> Option<(usize, u64)> {
    let mut groups: HashMap<K, (usize, u64)> = HashMap::new();
    for (id, group) in members {
        groups.entry(group).or_insert((0, id)).0 += 1;
    }
    // Ties go to the group with the oldest member, so the result does not depend on map order.
    groups.into_values().max_by_key(|(size, oldest)| (*size, std::cmp::Reverse(*oldest)))
}

impl Slot {
    /// Moves the connection to the authenticated pool.
    pub fn set_authenticated(&self, token: &TokenId) -> Result<(), LimitExceeded> {
        let limits = self.slots.limits;
        let mut table = self.slots.table.lock();
        // A connection that was just evicted is about to close.
        let Some(entry) = table.entries.get(&self.id) else {
            return Err(LimitExceeded::AllConnections(limits.authenticated));
        };
        if entry.token.as_ref() == Some(token) {
            return Ok(());
        }

        let others = table.entries.iter().filter(|(id, _)| **id != self.id);
        let authenticated: Vec<(u64, &TokenId)> =
            others.filter_map(|(id, entry)| Some((*id, entry.token.as_ref()?))).collect();
        let count = authenticated.iter().filter(|(_, other)| *other == token).count();
        if count >= limits.per_token {
            return Err(LimitExceeded::TokenConnections(limits.per_token));
        }
        if authenticated.len() >= limits.authenticated {
            match oldest_in_largest_group(authenticated.into_iter()) {
                Some((largest_count, oldest)) if largest_count > count + 1 => table.evict(oldest),
                Some(_) | None => return Err(LimitExceeded::AllConnections(limits.authenticated)),
            }
        }

        if let Some(entry) = table.entries.get_mut(&self.id) {
            entry.token = Some(token.clone());
        }
        self.is_authenticated.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Moves the connection back to the unauthenticated pool, because its last request had no valid token.
    pub fn set_unauthenticated(&self) {
        self.is_authenticated.store(false, Ordering::Relaxed);
        let mut table = self.slots.table.lock();
        if let Some(entry) = table.entries.get_mut(&self.id) {
            entry.token = None;
        }
        table.evict_unauthenticated_above(self.slots.limits.unauthenticated);
    }

    /// Acquires a permit to receive a large body, which is released on drop.
    pub fn acquire_body_permit(&self) -> Result<BodyPermit<'_>, LimitExceeded> {
        let limits = self.slots.limits;
        let mut table = self.slots.table.lock();
        let token = table.entries.get(&self.id).and_then(|entry| entry.token.clone());
        let mut total_count = 0;
        let mut token_count = 0;
        for entry in table.entries.values().filter(|entry| entry.is_receiving_body) {
            total_count += 1;
            token_count += usize::from(entry.token == token);
        }

        if token_count >= limits.bodies_per_token {
            return Err(LimitExceeded::TokenBodies(limits.bodies_per_token));
        }
        if total_count >= limits.bodies {
            return Err(LimitExceeded::AllBodies(limits.bodies));
        }

        if let Some(entry) = table.entries.get_mut(&self.id) {
            entry.is_receiving_body = true;
        }
        Ok(BodyPermit(self))
    }

    /// Resolves when the connection is evicted.
    pub async fn wait_for_eviction(&self) {
        self.evicted.cancelled().await;
    }

    /// Whether its last request had a valid token.
    pub fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Ordering::Relaxed)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.table.lock().entries.remove(&self.id);
    }
}

/// Permission to receive one large body. Released when dropped.
#[derive(Debug)]
pub struct BodyPermit<'a>(&'a Slot);

impl Drop for BodyPermit<'_> {
    fn drop(&mut self) {
        if let Some(entry) = self.0.slots.table.lock().entries.get_mut(&self.0.id) {
            entry.is_receiving_body = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: ConnectionLimits =
        ConnectionLimits { unauthenticated: 4, authenticated: 6, per_token: 3, bodies: 3, bodies_per_token: 2 };

    fn address(host: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, host], 1))
    }

    fn token(letter: char) -> TokenId {
        letter.to_string().repeat(orca_model::secret::TOKEN_ID_LENGTH).parse().unwrap()
    }

    fn connect(slots: &Slots, letter: char) -> Result<Slot, LimitExceeded> {
        let slot = slots.allocate(address(1));
        slot.set_authenticated(&token(letter)).map(|()| slot)
    }

    fn is_evicted(slot: &Slot) -> bool {
        slot.evicted.is_cancelled()
    }

    #[test]
    fn a_flood_of_unauthenticated_connections_evicts_only_its_own() {
        let slots = Slots::new(LIMITS);
        let authenticated = slots.allocate(address(1));
        authenticated.set_authenticated(&token('a')).unwrap();
        let other = slots.allocate(address(2));
        let many: Vec<Slot> = (0..100).map(|_| slots.allocate(address(1))).collect();
        assert!(!is_evicted(&authenticated) && !is_evicted(&other));
        assert_eq!(many.iter().map(is_evicted).filter(|evicted| !evicted).count(), LIMITS.unauthenticated - 1);
        assert!(!is_evicted(many.last().unwrap()), "the oldest are evicted first");
    }

    #[test]
    fn each_token_has_a_limit_and_the_token_with_the_most_connections_is_evicted_first() {
        let slots = Slots::new(LIMITS);
        let a: Vec<Slot> = (0..3).map(|_| connect(&slots, 'a').unwrap()).collect();
        assert_eq!(connect(&slots, 'a').unwrap_err(), LimitExceeded::TokenConnections(3));

        let b: Vec<Slot> = (0..3).map(|_| connect(&slots, 'b').unwrap()).collect();
        let c = connect(&slots, 'c').unwrap();
        assert!(a[0].is_authenticated(), "an evicted connection may still shut down gracefully");
        assert!(
            is_evicted(&a[0]) && !is_evicted(&a[1]) && !b.iter().any(is_evicted),
            "the token's oldest connection is evicted"
        );

        let d = connect(&slots, 'd').unwrap();
        assert!(is_evicted(&b[0]));
        assert_eq!(
            connect(&slots, 'c').unwrap_err(),
            LimitExceeded::AllConnections(6),
            "no token has more connections than `c` would have"
        );

        // A request on a connection that has a slot needs no second one.
        c.set_authenticated(&token('c')).unwrap();
        // A closed connection frees its slot.
        drop(d);
        connect(&slots, 'c').unwrap();
    }

    #[test]
    fn large_bodies_are_counted_for_each_token_and_for_all() {
        let slots = Slots::new(LIMITS);
        let a = connect(&slots, 'a').unwrap();
        let b = connect(&slots, 'a').unwrap();
        let c = connect(&slots, 'a').unwrap();
        let d = connect(&slots, 'd').unwrap();

        let first = a.acquire_body_permit().unwrap();
        let _second = b.acquire_body_permit().unwrap();
        assert_eq!(c.acquire_body_permit().unwrap_err(), LimitExceeded::TokenBodies(2));

        let _third = d.acquire_body_permit().unwrap();
        drop(first);
        let _fourth = c.acquire_body_permit().unwrap();
        let e = connect(&slots, 'e').unwrap();
        assert_eq!(e.acquire_body_permit().unwrap_err(), LimitExceeded::AllBodies(3));
    }

    #[test]
    fn a_connection_that_loses_its_token_returns_to_the_unauthenticated_pool() {
        let slots = Slots::new(LIMITS);
        let slot = slots.allocate(address(1));
        slot.set_authenticated(&token('a')).unwrap();
        assert!(slot.is_authenticated());
        slot.set_unauthenticated();
        let _others: Vec<Slot> = (0..4).map(|_| slots.allocate(address(1))).collect();
        assert!(is_evicted(&slot));
        slots.evict_one_unauthenticated();
    }
}
