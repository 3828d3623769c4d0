//! Protects the data in volumes from deploys, scaling and rollbacks. A change is refused if it adds a second writer
//! to a volume, unless the project's configuration files declare both (`writer`), or if a service would start without its
//! data (`loss`), or if a PostgreSQL standby could not follow it (`standby`). New `settings` must not remove protection
//! by accident, and an exposed port must not bypass the rules for `access`.
//!
//! The check precedes the proposal, because the result of a log entry must not change with the rules. The planner
//! makes a new writer wait for removed ones.

mod access;
mod loss;
mod replicas;
mod settings;
#[cfg(test)]
mod tests;
mod versions;
mod writer;

use orca_model::backup::VolumeName;
use orca_model::command::Command;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::NodeReport;
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_model::volume::scan::DataPath;
use orca_model::volume::{VolumeKind, VolumeStatus};

pub use self::loss::has_written_data;
pub use self::replicas::{check_replica_data, check_updated_replicas};
pub use self::settings::check_settings;
use crate::hazard::Hazard;
use crate::postgres;
pub use crate::proposal::Intent;
use crate::proposal::Proposal;
use crate::view::View;
use crate::warning::Warning;

const UNKNOWN_DATA_HINT: &str =
    "check the node with `orca doctor` and try again; to continue without any such data, pass --allow-empty-volumes";

/// An image volume without a record. Nodes scan periodically, so it may have received data since the last report.
#[derive(Debug, Clone)]
pub struct UnrecordedVolume {
    pub service: ServiceName,
    pub path: String,
    pub node: NodeId,
    pub reported: DataPath,
}

impl UnrecordedVolume {
    /// The refusal for a volume whose node could not confirm that it is still empty.
    pub fn unmeasured(&self, state: &State, cause: &str) -> Hazard {
        let message = format!(
            "{} may have data in {}, which could not be checked on {}: {cause}",
            self.service,
            self.path,
            state.node_name(self.node)
        );
        Hazard { message, hint: UNKNOWN_DATA_HINT.to_owned() }
    }

    /// Adds the record to a copy of the state, for [`check`].
    pub fn record_in(self, state: &mut State) {
        let name = VolumeName::of_image_path(&self.service, &self.path);
        let kind = VolumeKind::Image { service: self.service.service, path: self.path };
        state.put_volume(&name, (self.node, self.reported.location), kind, VolumeStatus::Ready, Timestamp::default());
    }
}

/// Refuses a command that endangers data. Otherwise returns a warning for each loss that the intent accepts.
pub fn check(state: &State, command: &Command, intent: &Intent) -> Result<Vec<Warning>, Hazard> {
    let Some(proposal) = Proposal::of(state, command, intent) else { return Ok(Vec::new()) };

    let mut conflicts = writer::conflicts(&proposal);
    conflicts.extend(versions::missing_versions(&proposal));
    conflicts.extend(postgres::standby::guard::conflicts(&proposal));
    let (bypasses, mut warnings) = access::bypassed_rules(&proposal);
    conflicts.extend(bypasses);
    if !conflicts.is_empty() {
        return Err(combine(&conflicts));
    }

    let losses = loss::losses(&proposal);
    if losses.is_empty() || intent.allow_empty_volumes {
        warnings.extend(losses.into_iter().map(Warning::AcceptedLoss));
        return Ok(warnings);
    }

    let mut refusal = combine(&losses);
    refusal.hint.push_str("; to continue without the data, pass --allow-empty-volumes");
    Err(refusal)
}

/// The image volumes without a record that the command may abandon.
pub fn unrecorded_volumes(view: View<'_>, command: &Command, intent: &Intent) -> Vec<UnrecordedVolume> {
    let state = view.state;
    let Some(proposal) = Proposal::of(state, command, intent) else {
        return Vec::new();
    };

    let mut volumes = Vec::new();
    for (id, placement) in proposal.serving_placements() {
        let service = &placement.service;
        let Some(node_report) = view.inventory.node_report(placement.node) else { continue };
        for (path, reported) in node_report.volumes.image_paths_of(*id) {
            let is_recorded = state.current_volume(&VolumeName::of_image_path(service, path)).is_some();
            if !is_recorded && proposal.may_abandon(service, path) {
                volumes.push(UnrecordedVolume {
                    service: service.clone(),
                    path: path.clone(),
                    node: placement.node,
                    reported: reported.clone(),
                });
            }
        }
    }
    volumes
}

/// Fails if the command may abandon an image volume of a replica that its node has not scanned, as after a restart of the
/// agent. For an unreachable node, the last report applies.
pub fn check_scans(view: View<'_>, command: &Command, intent: &Intent) -> Result<(), Hazard> {
    let state = view.state;
    if intent.allow_empty_volumes {
        return Ok(());
    }
    let Some(proposal) = Proposal::of(state, command, intent) else { return Ok(()) };

    let unscanned = proposal.serving_placements().find(|(id, placement)| {
        view.inventory.node_report(placement.node).is_none_or(|report| is_unscanned(report, **id))
            && proposal.may_abandon_any_path(&placement.service)
    });
    let Some((_, placement)) = unscanned else { return Ok(()) };

    let reason = if view.inventory.is_unreachable(placement.node, view.now) {
        "is unreachable"
    } else {
        "has not finished scanning its volumes"
    };
    Err(Hazard {
        message: format!(
            "{} may have data in an image volume, and {} {reason}",
            placement.service,
            state.node_name(placement.node)
        ),
        hint: UNKNOWN_DATA_HINT.to_owned(),
    })
}

fn is_unscanned(report: &NodeReport, replica: ReplicaId) -> bool {
    let has_desired_state = report.acknowledged != Default::default() || report.replicas.contains_key(&replica);
    !has_desired_state || report.volumes.unscanned.contains(&replica)
}

fn combine(hazards: &[Hazard]) -> Hazard {
    let mut messages: Vec<&str> = hazards.iter().map(|hazard| hazard.message.as_str()).collect();
    let mut hints: Vec<&str> = hazards.iter().map(|hazard| hazard.hint.as_str()).collect();
    messages.dedup();
    hints.dedup();

    Hazard { message: messages.join("; "), hint: hints.join("; ") }
}
