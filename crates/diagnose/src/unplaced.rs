//! Predicts which replicas of a deploy no node has capacity for, before the deploy is applied.

use orca_cluster::schedule::Capacity;
use orca_cluster::view::View;
use orca_model::collections::SortedMap;
use orca_model::command::put::{PutOutcome, PutServices, ServiceOutcome};
use orca_model::id::ServiceName;
use orca_model::keys;
use orca_model::state::RolloutFailure;

use crate::why;

/// The services of a deploy that currently have too few eligible nodes, with the reasons.
pub fn unplaced<'a>(
    view: View<'a>,
    put: &'a PutServices,
    outcome: &'a PutOutcome,
) -> SortedMap<ServiceName, RolloutFailure> {
    let mut capacity = Capacity::new(view);
    let mut unplaced = SortedMap::new();
    for (name, service_outcome) in &outcome.services {
        let Some(spec) = put.services.get(&name.service) else { continue };
        match service_outcome {
            ServiceOutcome::Created { .. } => {}
            // New replicas replace the existing ones.
            ServiceOutcome::Changed { replaces: true, stopped: false, .. } => {
                view.state.placements_of(name).for_each(|(_, placement)| capacity.release_replica(placement));
            }
            ServiceOutcome::Changed { .. } | ServiceOutcome::Unchanged { .. } | ServiceOutcome::Removed => continue,
        }

        let replicas = view.state.services.get(name).map_or(spec.replicas, |deployed| deployed.replicas_of(spec));
        let placed = (0..replicas).map(|_| capacity.place(name, spec)).take_while(Result::is_ok).count();
        let missing = replicas as usize - placed;
        if missing == 0 {
            continue;
        }

        let mut failure = why::placement_failure(view, &keys::SERVICE, capacity.place(name, spec).err().as_ref());
        if placed > 0 {
            failure.cause = format!("{missing} of its {replicas} replicas cannot be placed: {}", failure.cause);
        }
        unplaced.insert(name.clone(), failure);
    }
    unplaced
}
