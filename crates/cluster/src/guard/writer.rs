//! Detects a change that would accidentally make two services write to the same files.
//!
//! For example, a user renames the service `db` to `postgres` and deploys without `--prune`. `db` keeps running, so two
//! database servers would use one data directory and corrupt it.
//!
//! A service may therefore gain write access to a volume only if every other service that writes to it is either being
//! removed or meant to share it. A user shows that intent by declaring the mount for both services in the project's
//! configuration files. No command-line flag overrides this check.

use orca_model::id::ServiceName;
use orca_model::spec::Volume;
use orca_model::state::{DeployedService, State};

use crate::hazard::Hazard;
use crate::proposal::{Operation, Proposal};

/// Checks the mounts that a proposed deploy, scaling or rollback adds. Returns one hazard for each service that already
/// writes to the files of such a mount and is not meant to share them.
pub fn conflicts(proposal: &Proposal<'_>) -> Vec<Hazard> {
    let state = proposal.state;
    let mut hazards = Vec::new();

    for (new_writer, spec) in proposal.specs() {
        let current_mounts = current_mounts(state, &new_writer);

        for mount in spec.data_mounts() {
            // If the service can already write to these files, the change adds no writer.
            if current_mounts.iter().any(|current| covers(current, mount)) {
                continue;
            }

            for (existing_writer, deployed) in state.other_writers(&new_writer, spec, mount) {
                // The planner starts the new writer only after a removed one has stopped, so the two never overlap.
                let is_being_removed = deployed.removal.is_some() || proposal.removes(existing_writer);
                if is_being_removed || is_sharing_intended(proposal, existing_writer, deployed, mount) {
                    continue;
                }

                hazards.push(describe_conflict(proposal, &new_writer, existing_writer, mount));
            }
        }
    }

    hazards
}

/// The mounts that a service has before the change. A service that is being removed counts as new if it is deployed
/// again, because another service may have taken over its volumes.
fn current_mounts<'a>(state: &'a State, name: &ServiceName) -> &'a [Volume] {
    match state.services.get(name) {
        Some(deployed) if deployed.removal.is_none() => &deployed.spec().volumes,
        Some(_) | None => &[],
    }
}

/// Whether the mount `current` gives write access to every file of `proposed`. For example, a writable mount of a whole
/// volume covers a mount of its subdirectory `uploads`, but not the reverse.
fn covers(current: &Volume, proposed: &Volume) -> bool {
    let write_to_common_files = current.conflicts_with(proposed);
    write_to_common_files && proposed.directory().starts_with(current.directory())
}

/// Whether the user means `existing_writer` to keep writing to the files of `mount`, together with the service that
/// gains this mount. `deployed` is the stored state of `existing_writer`.
fn is_sharing_intended(
    proposal: &Proposal<'_>,
    existing_writer: &ServiceName,
    deployed: &DeployedService,
    mount: &Volume,
) -> bool {
    match proposal.operation {
        Operation::Deploy { .. } | Operation::Scale => match proposal.declared(existing_writer) {
            Some(spec) => spec.writes_to(mount),
            // A client without files sends only the service that it changes. The configuration files may then
            // declare the existing writer although the request does not contain it.
            None => proposal.intent.is_partial,
        },
        // A rollback has no configuration files to consult. It may return to a revision if both services wrote to these
        // files at the time when that revision was created.
        Operation::Rollback { created } => {
            let mut newest_first = deployed.revisions.values().rev();
            let revision_at_that_time = newest_first.find(|revision| revision.at <= created);
            revision_at_that_time.is_some_and(|revision| revision.spec.writes_to(mount))
        }
    }
}

/// Builds the error for the user, with a hint for the most likely cause of the conflict.
fn describe_conflict(
    proposal: &Proposal<'_>,
    new_writer: &ServiceName,
    existing_writer: &ServiceName,
    mount: &Volume,
) -> Hazard {
    let source = proposal.describe(mount);
    let message =
        format!("{new_writer} and {existing_writer} would both write to {source}, which can corrupt its data");

    let hint = if existing_writer.project != new_writer.project {
        // Across projects, only services with the same name and host directory conflict, which suggests a rename.
        format!(
            "if you renamed the project, run `orca rm {existing_writer}` first; to share the directory, list {} in \
             `shared_paths`",
            mount.path
        )
    } else if proposal.was_deleted_from_files(existing_writer) {
        format!(
            "{existing_writer} is not in the files: if you renamed it, run `orca deploy --prune`, which stops it \
             first; to share the data, declare both services in the files"
        )
    } else {
        format!("first deploy only {existing_writer} without that mount, or declare the mount in both services")
    };

    Hazard { message, hint }
}
