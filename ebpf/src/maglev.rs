//! Selects the backend of a flow by consistent hashing. A ring has 4096 slots; the hash of a flow selects a slot, and
//! the slot holds a backend. A flow needs no tracking as long as its slot does not change.
//!
//! When a slot changes, the old backend still has flows in it. That backend becomes the slot's *anchor*, which owns all
//! untracked connections. New connections go to the slot's current backend, and only these are tracked. Such a slot is
//! *moving*. It settles when no other live backend can have a flow in it.
//!
//! A ring is filled as in Maglev: each backend has its own order of preference over the slots, and the backends take
//! turns. Maglev's orders advance in equal steps, so two backends with similar steps compete for the same slots, and
//! many of those move when a third backend leaves. The orders here are therefore shuffled more thoroughly.

use crate::hash::mix;

pub const SLOTS: usize = 4096;

/// The index of a backend in the table of backends; 0 means none.
pub type Index = u16;

/// The current backend of a slot, and its anchor if the slot is moving.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(transparent)]
pub struct Slot(pub u32);

impl Slot {
    /// A backend index needs only 13 of its 16 bits, so the top bit is free for this flag.
    const MOVING: u32 = 1 << 31;

    pub const fn settled(current: Index) -> Slot {
        Slot(current as u32)
    }

    pub const fn moving(current: Index, anchor: Index) -> Slot {
        Slot(Slot::MOVING | (anchor as u32) << 16 | current as u32)
    }

    #[inline(always)]
    pub const fn is_moving(self) -> bool {
        self.0 & Slot::MOVING != 0
    }

    /// The backend that receives new connections.
    #[inline(always)]
    pub const fn current(self) -> Index {
        self.0 as Index
    }

    /// The backend that owns the untracked connections.
    #[inline(always)]
    pub const fn anchor(self) -> Index {
        if self.is_moving() { (self.0 >> 16) as Index & 0x7fff } else { self.current() }
    }
}

/// A backend that takes part in filling a ring.
#[derive(Debug, Clone, Copy)]
pub struct Member {
    index: Index,
    weight: u16,
    /// Determines its order of preference.
    hash: u64,
    /// The number of slots of that order that it has tried.
    tried: u32,
    /// Grows by its weight in each round. Taking a slot costs the highest weight of all members.
    credit: u32,
}

impl Member {
    /// `id` is the same on every node; the index need not be.
    pub fn new(index: Index, id: u64, weight: u16) -> Member {
        Member { index, weight, hash: mix(id), tried: 0, credit: 0 }
    }

    /// The next slot in its order of preference. Each step below maps the slots one to one, so the order has them all.
    fn next(&mut self) -> usize {
        let hash = self.hash;
        let bits = SLOTS.ilog2();
        let odd_factor = |shift: u32| (hash >> shift) as u32 | 1;
        let mut slot = self.tried.wrapping_add(hash as u32);
        for shift in [12, 24, 36, 48] {
            slot = slot.wrapping_mul(odd_factor(shift)) % SLOTS as u32;
            slot ^= slot >> (bits / 2);
        }
        self.tried += 1;
        slot as usize
    }
}

/// The backend that should receive new flows, for each slot. The order of the members must be the same on every node.
/// If no member has a weight, all slots are 0.
pub fn fill(members: &mut [Member]) -> [Index; SLOTS] {
    let mut slots = [0; SLOTS];
    let slot_cost = members.iter().map(|member| u32::from(member.weight)).max().unwrap_or(0);
    if slot_cost == 0 {
        return slots;
    }

    let mut free = SLOTS;
    loop {
        for member in members.iter_mut() {
            member.credit += u32::from(member.weight);
            if member.credit < slot_cost {
                continue;
            }
            member.credit -= slot_cost;

            let mut slot = member.next();
            while slots[slot] != 0 {
                slot = member.next();
            }
            slots[slot] = member.index;
            free -= 1;
            if free == 0 {
                return slots;
            }
        }
    }
}

/// The new value of the slot `old` when `current` is to receive its new connections. `is_live` returns whether a
/// backend still has its connections. `is_elsewhere` returns whether a tracked connection of this slot belongs to
/// another live backend than the given one.
pub fn next_slot(
    old: Slot,
    current: Index,
    is_live: impl Fn(Index) -> bool,
    is_elsewhere: impl Fn(Index) -> bool,
) -> Slot {
    let anchor = match old.anchor() {
        0 => current,
        anchor if is_live(anchor) => anchor,
        _ => current,
    };
    // Until this slot is written, its old current backend can receive more tracked connections.
    let was_elsewhere = || old.current() != current && is_live(old.current());
    let has_other_owners = anchor != current || old.is_moving() && (was_elsewhere() || is_elsewhere(current));
    if has_other_owners { Slot::moving(current, anchor) } else { Slot::settled(current) }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::{Index, Member, SLOTS, Slot, fill, next_slot};

    fn ring(members: &[(Index, u16)]) -> [Index; SLOTS] {
        let mut members: Vec<_> =
            members.iter().map(|(index, weight)| Member::new(*index, u64::from(*index), *weight)).collect();
        fill(&mut members)
    }

    fn shares(slots: &[Index]) -> BTreeMap<Index, usize> {
        let mut shares = BTreeMap::new();
        slots.iter().for_each(|index| *shares.entry(*index).or_default() += 1);
        shares
    }

    #[test]
    fn equal_backends_get_equal_shares() {
        for count in 1..=100 {
            let members: Vec<_> = (1..=count).map(|index| (index, 1)).collect();
            let shares = shares(&ring(&members));
            let least = shares.values().min().unwrap();
            let most = shares.values().max().unwrap();
            assert!(shares.len() == usize::from(count) && most - least <= 1, "{count} backends: {least} to {most}");
        }
    }

    #[test]
    fn shares_follow_weights_and_weight_zero_gets_nothing() {
        let shares = shares(&ring(&[(1, 10), (2, 30), (3, 0), (4, 60)]));
        let expected = BTreeMap::from([(1, SLOTS / 10), (2, 3 * SLOTS / 10), (4, 6 * SLOTS / 10)]);
        assert!(shares.keys().eq(expected.keys()));
        assert!(expected.iter().all(|(index, share)| shares[index].abs_diff(*share) <= 2), "{shares:?}");
    }

    #[test]
    fn a_ring_without_weighted_members_is_empty() {
        assert!(ring(&[]).iter().chain(&ring(&[(1, 0)])).all(|index| *index == 0));
    }

    proptest! {
        /// When one of N backends leaves, a good hash moves its share of the slots and few others.
        #[test]
        fn few_slots_move_between_the_remaining_backends(ids in prop::collection::btree_set(1_u16..8000, 2..20)) {
            let all: Vec<_> = ids.iter().map(|id| (*id, 1)).collect();
            let before = ring(&all);
            let after = ring(&all[1..]);
            let surplus = before.iter().zip(&after).filter(|(a, b)| a != b && **a != all[0].0).count();
            prop_assert!(surplus <= SLOTS / 20, "{surplus} of {SLOTS} slots moved between backends that stayed");
        }
    }

    /// The events of one slot while backends are added, drained and removed. Each connection must keep its first
    /// backend.
    #[derive(Debug, Clone)]
    enum Event {
        Connect,
        /// The live backends, and which of them receives new connections.
        Change(BTreeSet<Index>, usize),
    }

    fn events() -> impl Strategy<Value = Vec<Event>> {
        let change = (prop::collection::btree_set(1_u16..6, 1..5), any::<usize>());
        let event = prop_oneof![Just(Event::Connect), change.prop_map(|(live, choice)| Event::Change(live, choice))];
        prop::collection::vec(event, 1..60)
    }

    proptest! {
        #[test]
        fn a_connection_stays_with_its_backend_while_the_backend_is_live(events in events()) {
            let mut slot = Slot::settled(1);
            // The first backend of each connection, and the entries of the tracking table.
            let mut owners = BTreeMap::new();
            let mut tracked = BTreeMap::new();

            for (number, event) in events.into_iter().enumerate() {
                match event {
                    Event::Connect => {
                        owners.insert(number, slot.current());
                        if slot.is_moving() {
                            tracked.insert(number, slot.current());
                        }
                    }
                    Event::Change(live, choice) => {
                        let current = *live.iter().nth(choice % live.len()).unwrap();
                        owners.retain(|_, backend| live.contains(backend));
                        tracked.retain(|_, backend| live.contains(backend));
                        slot = next_slot(slot, current, |index| live.contains(&index), |current| {
                            tracked.values().any(|backend| *backend != current)
                        });
                    }
                }

                for (connection, backend) in &owners {
                    let selected = match tracked.get(connection) {
                        Some(tracked) if slot.is_moving() => *tracked,
                        _ => slot.anchor(),
                    };
                    prop_assert_eq!(selected, *backend, "connection {} in {:?}", connection, slot);
                }
            }
        }
    }
}
