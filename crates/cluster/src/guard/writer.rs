//! A service may start writing to a volume only if the files declare each remaining writer with it. No flag overrides
//! this, because two database servers on one directory corrupt it.

use orca_model::id::ServiceName;
use orca_model::spec::Volume;
use orca_model::state::DeployedService;

use super::Hazard;
use super::proposal::{Operation, Proposal};

pub fn conflicts(proposal: &Proposal<'_>) -> Vec<Hazard> {
    let state = proposal.state;
    let mut hazards = Vec::new();
    for (name, spec) in proposal.specs() {
        let current =
            state.services.get(&name).filter(|deployed| deployed.removal.is_none()).map(DeployedService::spec);
        for mount in spec.data_mounts() {
            if current.is_some_and(|current| current.volumes.iter().any(|old| includes(old, mount))) {
                continue;
            }

            for (other, deployed) in state.other_writers(&name, spec, mount) {
                let is_removed = deployed.removal.is_some() || proposal.removes(other);
                if !is_removed && !is_declared_writer(proposal, other, deployed, mount) {
                    hazards.push(conflict(proposal, &name, other, mount));
                }
            }
        }
    }
    hazards
}

/// Whether `old` can already write to every file of `new`.
fn includes(old: &Volume, new: &Volume) -> bool {
    old.conflicts_with(new) && new.directory().starts_with(old.directory())
}

fn is_declared_writer(proposal: &Proposal<'_>, name: &ServiceName, deployed: &DeployedService, mount: &Volume) -> bool {
    match proposal.operation {
        Operation::Deploy { .. } | Operation::Scale => {
            proposal.declared(name).map_or(proposal.intent.is_partial, |spec| spec.writes_to(mount))
        }
        // The two services shared the volume when the revision was deployed.
        Operation::Rollback { created } => {
            let record_at_creation = deployed.revisions.values().rev().find(|record| record.at <= created);
            record_at_creation.is_some_and(|record| record.spec.writes_to(mount))
        }
    }
}

fn conflict(proposal: &Proposal<'_>, name: &ServiceName, other: &ServiceName, mount: &Volume) -> Hazard {
    let hint = if other.project != name.project {
        format!(
            "if you renamed the project, run `orca rm {other}` first; to share the directory, list {} in `shared_paths`",
            mount.path
        )
    } else if proposal.was_deleted_from_files(other) {
        format!(
            "{other} is not in the files: if you renamed it, run `orca deploy --prune`, which stops it first; to share \
             the data, declare both services in the files"
        )
    } else {
        format!("first deploy only {other} without that mount, or declare the mount in both services")
    };

    let source = proposal.describe(mount);
    Hazard { message: format!("{name} and {other} would both write to {source}, which can corrupt its data"), hint }
}
