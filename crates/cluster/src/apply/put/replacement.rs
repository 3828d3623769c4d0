//! The settings that a Compose service gets only in a deploy that replaces its replicas anyway.

use orca_model::command::put::{PutOutcome, PutServices, ServiceOutcome};
use orca_model::project::ProjectRecord;
use orca_model::version::ClusterVersion;

use crate::view::View;

/// `outcome` is the plan of `put`, and `record` describes the files.
pub fn complete_replaced_services(view: View<'_>, put: &mut PutServices, outcome: &PutOutcome, record: &ProjectRecord) {
    let state = view.state;
    for (name, change) in outcome.services.iter().filter(|_| !state.version.is_replay_before(ClusterVersion::V3)) {
        let ServiceOutcome::Changed { replaces: true, .. } = change else { continue };
        let Some(spec) = put.services.get_mut(&name.service) else { continue };
        let Some(runtime) = record.services.get(&name.service).map(|record| &record.runtime) else { continue };
        if let Some(policy) = runtime.deferred_restart.filter(|_| spec.autoscale.is_none() && !spec.standby) {
            spec.container.restart = policy;
        }

        // A replica counts as ready without listening on a guessed port. That must not let it replace one that listens.
        let has_same_port = state.services.get(name).is_some_and(|deployed| deployed.spec().port == spec.port);
        let mut reports =
            state.placements_of(name).filter_map(|(id, placement)| view.inventory.replica(placement.node, id));
        if runtime.has_guessed_port && has_same_port && reports.any(|report| report.has_confirmed_port) {
            spec.deploy.port_wait = None;
        }
    }
}
