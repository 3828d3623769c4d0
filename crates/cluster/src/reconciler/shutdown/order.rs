//! The order in which the replicas of a project stop. A service stops after those that depend on it. Many projects declare
//! no dependencies, so services with routes also stop before those without, and services with data after those without.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::{DesiredPhase, DesiredReplica, DesiredState, Workload};
use orca_model::id::{ReplicaId, ServiceName};

/// The lowest rank stops first. It is the default, and that of one-off replicas, which receive no calls.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StopRank {
    is_internal: bool,
    has_data: bool,
    /// The length of the chain of dependants from which the service has its other fields.
    depth: usize,
}

pub(super) fn ranks(desired: &DesiredState) -> SortedMap<ReplicaId, StopRank> {
    let routed: SortedSet<&ServiceName> = desired.tables.routes.values().collect();
    let replicas = desired.replicas.iter().filter(|(_, replica)| replica.phase != DesiredPhase::RunOnce);
    let services: SortedMap<&ServiceName, &DesiredReplica> =
        replicas.clone().map(|(_, replica)| (&replica.service, &**replica)).collect();

    let mut ranks: SortedMap<ServiceName, StopRank> = SortedMap::new();
    for (name, replica) in &services {
        let has_data = matches!(&replica.workload, Workload::Container(container) if container.has_data());
        ranks.insert((*name).clone(), StopRank { is_internal: !routed.contains(name), has_data, depth: 0 });
    }

    let jobs = desired.replicas.values().filter(|replica| replica.phase == DesiredPhase::RunOnce);
    let dependants: Vec<&DesiredReplica> = jobs.map(AsRef::as_ref).chain(services.values().copied()).collect();

    // Replicas of different revisions can form a cycle, so the rounds are limited to the length of the longest chain.
    for _ in 0..services.len() {
        if !rank_dependencies(&dependants, &mut ranks) {
            break;
        }
    }

    replicas.filter_map(|(id, replica)| Some((*id, *ranks.get(&replica.service)?))).collect()
}

/// Raises the rank of each dependency above that of its dependants. Returns whether a rank has changed.
fn rank_dependencies(dependants: &[&DesiredReplica], ranks: &mut SortedMap<ServiceName, StopRank>) -> bool {
    let mut has_changed = false;
    for replica in dependants {
        // A release command has the name of its service, but not its rank.
        let name = &replica.service;
        let rank = ranks.get(name).filter(|_| replica.phase != DesiredPhase::RunOnce).copied().unwrap_or_default();
        let rank_min = StopRank { depth: rank.depth + 1, ..rank };

        for dependency in &replica.depends_on {
            let dependency = ServiceName::new(name.project.clone(), dependency.clone());
            if let Some(rank) = ranks.get_mut(&dependency).filter(|rank| **rank < rank_min) {
                *rank = rank_min;
                has_changed = true;
            }
        }
    }

    has_changed
}
