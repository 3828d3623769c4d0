//! Finds rollbacks to [uploaded files](orca_model::spec::merge) that the cluster no longer has.

use orca_model::backup::VolumeName;
use orca_model::spec::merge::version_stem;
use orca_model::state::State;

use crate::hazard::Hazard;
use crate::proposal::{Operation, Proposal};

pub fn missing_versions(proposal: &Proposal<'_>) -> Vec<Hazard> {
    let state = proposal.state;
    let mut hazards = Vec::new();
    // The volumes of a preview may be empty.
    if !matches!(proposal.operation, Operation::Rollback { .. }) || state.previews.contains_key(proposal.project) {
        return hazards;
    }

    for (service, spec) in proposal.specs() {
        for label in spec.version_volumes() {
            let volume = VolumeName::of(&service, label);
            if state.current_volume(&volume).is_none() && has_other_version(state, &volume) {
                hazards.push(Hazard {
                    message: format!("the files of that revision of {service} were in {volume}, which was deleted"),
                    hint: "deploy the earlier files instead".to_owned(),
                });
            }
        }
    }
    hazards
}

/// A service.toml can name a version that was never uploaded, which is empty in every revision.
fn has_other_version(state: &State, volume: &VolumeName) -> bool {
    let mut in_project = state.volumes.keys().filter(|other| other.project == volume.project);
    in_project.any(|other| version_stem(&other.volume) == version_stem(&volume.volume))
}
