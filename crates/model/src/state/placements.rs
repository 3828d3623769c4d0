//! All placements, indexed by service. The planner, the routing tables and every status look up the replicas of one
//! service, and a full scan for each would cost services × replicas.
//!
//! The type is stored and compared as a plain map, from which the index is rebuilt. Consecutive states share the
//! placements that did not change.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Placement;
use crate::collections::SortedMap;
use crate::id::{ReplicaId, ServiceName};
use crate::shared::chunked::{ChunkedMap, Iter, Keys, Values};

#[derive(Debug, Clone, Default)]
pub struct Placements(Arc<Indexed>);

#[derive(Debug, Clone, Default)]
struct Indexed {
    all: ChunkedMap<ReplicaId, Placement>,
    /// The replicas of each service that has some, in order.
    by_service: ChunkedMap<ServiceName, Vec<ReplicaId>>,
}

impl Placements {
    pub fn of(&self, service: &ServiceName) -> impl Iterator<Item = (ReplicaId, &Placement)> {
        let replicas = self.0.by_service.get(service).into_iter().flatten();
        replicas.filter_map(|id| Some((*id, self.0.all.get(id)?)))
    }

    pub fn get(&self, replica: &ReplicaId) -> Option<&Placement> {
        self.0.all.get(replica)
    }

    pub fn contains_key(&self, replica: &ReplicaId) -> bool {
        self.0.all.contains_key(replica)
    }

    pub fn iter(&self) -> Iter<'_, ReplicaId, Placement> {
        self.0.all.iter()
    }

    pub fn keys(&self) -> Keys<'_, ReplicaId, Placement> {
        self.0.all.keys()
    }

    pub fn values(&self) -> Values<'_, ReplicaId, Placement> {
        self.0.all.values()
    }

    /// The replicas whose placements were added, removed or written to between the two. Most others are not visited.
    pub fn changed_since<'a>(&'a self, before: &'a Placements) -> Vec<&'a ReplicaId> {
        self.0.all.unshared_keys(&before.0.all)
    }

    pub fn len(&self) -> usize {
        self.0.all.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.all.is_empty()
    }

    /// Replaces any existing placement of this replica.
    pub fn insert(&mut self, replica: ReplicaId, placement: Placement) {
        self.remove(&replica);
        let Indexed { all, by_service } = Arc::make_mut(&mut self.0);
        if let Some(replicas) = by_service.get_mut(&placement.service) {
            // Replica numbers only increase, so the position is usually the end.
            let index = replicas.partition_point(|other| *other < replica);
            replicas.insert(index, replica);
        } else {
            by_service.insert(placement.service.clone(), vec![replica]);
        }
        all.insert(replica, placement);
    }

    pub fn remove(&mut self, replica: &ReplicaId) -> Option<Placement> {
        if !self.contains_key(replica) {
            return None;
        }
        let Indexed { all, by_service } = Arc::make_mut(&mut self.0);
        let placement = Arc::unwrap_or_clone(all.remove(replica)?);
        if let Some(replicas) = by_service.get_mut(&placement.service) {
            replicas.retain(|other| other != replica);
            if replicas.is_empty() {
                by_service.remove(&placement.service);
            }
        }
        Some(placement)
    }

    /// The caller must not change the placement's service.
    pub fn get_mut(&mut self, replica: &ReplicaId) -> Option<&mut Placement> {
        if !self.contains_key(replica) {
            return None;
        }
        Arc::make_mut(&mut self.0).all.get_mut(replica)
    }

    pub fn clear(&mut self) {
        *self = Placements::default();
    }
}

impl<'a> IntoIterator for &'a Placements {
    type Item = (&'a ReplicaId, &'a Placement);
    type IntoIter = Iter<'a, ReplicaId, Placement>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.all.iter()
    }
}

impl FromIterator<(ReplicaId, Placement)> for Placements {
    fn from_iter<T: IntoIterator<Item = (ReplicaId, Placement)>>(all: T) -> Placements {
        let mut placements = Placements::default();
        for (replica, placement) in all {
            placements.insert(replica, placement);
        }
        placements
    }
}

impl PartialEq for Placements {
    fn eq(&self, other: &Placements) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0.all == other.0.all
    }
}

impl Serialize for Placements {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.all.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Placements {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Placements, D::Error> {
        Ok(SortedMap::deserialize(deserializer)?.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::id::{NodeId, Revision};
    use crate::state::PlacementState;
    use crate::time::Timestamp;

    fn placement(service: u8) -> Placement {
        let service = format!("app/s{service}").parse().unwrap();
        Placement {
            service,
            revision: Revision(1),
            node: NodeId(1),
            since: Timestamp(0),
            state: PlacementState::Serve,
            gpus: Vec::new(),
        }
    }

    proptest! {
        #[test]
        fn the_index_agrees_with_a_full_scan(
            changes in proptest::collection::vec((0..12u64, proptest::option::of(0..4u8)), 0..40),
        ) {
            let mut placements = Placements::default();
            for (replica, service) in changes {
                match service {
                    Some(service) => placements.insert(ReplicaId(replica), placement(service)),
                    None => drop(placements.remove(&ReplicaId(replica))),
                }
            }

            let stored = serde_json::to_string(&placements).unwrap();
            prop_assert_eq!(&stored, &serde_json::to_string(&placements.0.all).unwrap());
            let restored: Placements = serde_json::from_str(&stored).unwrap();
            for placements in [&placements, &restored] {
                for service in 0..4 {
                    let name = placement(service).service;
                    let scanned = placements.iter().filter(|(_, p)| p.service == name).map(|(id, p)| (*id, p));
                    prop_assert!(placements.of(&name).eq(scanned));
                }
                prop_assert!(placements.0.by_service.values().all(|replicas| !replicas.is_empty()));
            }
        }
    }
}
