//! The replicas of a node. Of hundreds, usually one or none has anything to do or to report, so the others are skipped.
//!
//! A replica can be changed only through this type, which then marks it as *active* and as unreported. The reconciler
//! makes it *idle* again once it is ready and waits for nothing but its next probe.

use std::ops::Deref;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ReplicaId;
use orca_model::time::Timestamp;

use super::replica::Replica;

#[derive(Debug, Default)]
pub(super) struct Replicas {
    all: SortedMap<ReplicaId, Replica>,
    active: SortedSet<ReplicaId>,
    /// The deadlines of the idle replicas that have one.
    idle_deadlines: SortedMap<ReplicaId, (Timestamp, &'static str)>,
    /// The replicas that were added, borrowed mutably or removed since [`take_unreported`](Replicas::take_unreported).
    unreported: SortedSet<ReplicaId>,
}

impl Deref for Replicas {
    type Target = SortedMap<ReplicaId, Replica>;

    fn deref(&self) -> &SortedMap<ReplicaId, Replica> {
        &self.all
    }
}

impl Replicas {
    pub fn get_mut(&mut self, id: &ReplicaId) -> Option<&mut Replica> {
        self.activate(*id);
        let replica = self.all.get_mut(id)?;
        self.unreported.insert(*id);
        Some(replica)
    }

    pub fn get_or_insert_with(&mut self, id: ReplicaId, create: impl FnOnce() -> Replica) -> &mut Replica {
        self.all.entry(id).or_insert_with(create);
        self.get_mut(&id).expect("it was just inserted")
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Replica> {
        self.activate_all();
        self.unreported.extend(self.all.keys());
        self.all.values_mut()
    }

    pub fn remove(&mut self, id: ReplicaId) {
        self.all.remove(&id);
        self.active.remove(&id);
        self.idle_deadlines.remove(&id);
        self.unreported.insert(id);
    }

    pub fn take_unreported(&mut self) -> SortedSet<ReplicaId> {
        std::mem::take(&mut self.unreported)
    }

    pub fn active(&self) -> impl Iterator<Item = &Replica> {
        self.active.iter().map(|id| &self.all[id])
    }

    pub fn idle(&self) -> impl Iterator<Item = &Replica> {
        self.all.values().filter(|replica| !self.active.contains(&replica.id))
    }

    pub fn idle_deadlines(&self) -> impl Iterator<Item = (Timestamp, &'static str)> {
        self.idle_deadlines.values().copied()
    }

    pub fn activate(&mut self, id: ReplicaId) {
        if self.all.contains_key(&id) {
            self.active.insert(id);
            self.idle_deadlines.remove(&id);
        }
    }

    pub fn activate_all(&mut self) {
        self.active.extend(self.all.keys());
        self.idle_deadlines.clear();
    }

    /// Activates the idle replicas whose deadlines have been reached.
    pub fn activate_due(&mut self, now: Timestamp) {
        let due = self.idle_deadlines.extract(|_, (at, _)| *at <= now);
        self.active.extend(due.into_keys());
    }

    /// Skips the replica until it is changed or its deadline is reached.
    pub fn mark_idle(&mut self, id: ReplicaId) {
        self.active.remove(&id);
        self.idle_deadlines.extend(self.all.get(&id).and_then(Replica::deadline).map(|deadline| (id, deadline)));
    }
}
