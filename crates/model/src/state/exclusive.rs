//! Finds the services to which `exclusive = true` applies. The key of the target revision is not enough, because a rollout
//! that adds or removes it has replicas of both kinds, and may be reversed.

use super::{DeployedService, State};
use crate::id::ServiceName;

impl State {
    /// Whether the service has `exclusive`, would have it after a rollback, or still has a replica with it.
    pub fn is_declared_exclusive(&self, name: &ServiceName) -> bool {
        let Some(deployed) = self.services.get(name) else { return false };
        deployed.spec().exclusive || deployed.is_settled_exclusive() || self.has_exclusive_replica(name)
    }

    /// Whether a replica on an unreachable node gets no replacement on another one.
    pub fn waits_for_node(&self, name: &ServiceName) -> bool {
        self.is_pinned(name) || self.is_declared_exclusive(name)
    }

    /// Whether a replica of a revision with `exclusive` is placed.
    pub fn has_exclusive_replica(&self, name: &ServiceName) -> bool {
        let Some(deployed) = self.services.get(name) else { return false };
        let mut records =
            self.placements_of(name).filter_map(|(_, placement)| deployed.revisions.get(&placement.revision));
        records.any(|record| record.spec.exclusive)
    }
}

impl DeployedService {
    /// Whether the target has `exclusive`, and replicas without it may have run before. That includes a first deploy, because
    /// a removed service may have had the same name.
    pub fn is_becoming_exclusive(&self) -> bool {
        self.spec().exclusive && !self.is_settled_exclusive()
    }

    fn is_settled_exclusive(&self) -> bool {
        self.settled_record().is_some_and(|record| record.spec.exclusive)
    }
}
