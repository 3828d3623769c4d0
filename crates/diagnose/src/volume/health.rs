//! Volumes whose copies have diverged. Each write to the wrong copy makes the choice harder, so the finding is critical
//! even while the services are serving. The check also reports deployed files that could not be merged into a volume.

use orca_cluster::merge_conflicts;
use orca_cluster::warning::MERGE_CONFLICT_HINT;
use orca_model::diagnosis::health::HealthCode;

use super::copies::diagnose_conflict;
use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, Impact};

pub(crate) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let state = inputs.view.state;
    let mut check = Check::new("volumes", "no copies of a volume have diverged");
    for (volume, record) in state.volumes.iter() {
        let Some(diagnosis) = diagnose_conflict(inputs.view, volume, record) else { continue };
        check.findings.push(Finding {
            impact: Impact::Critical,
            services: state.services_using(volume).into_iter().collect(),
            ..Finding { code: HealthCode::VolumeDiverged, ..diagnosis }.with_key(volume)
        });
    }

    for (service, _) in state.services.iter().filter(|(_, deployed)| !deployed.spec().container.merges.is_empty()) {
        for cause in merge_conflicts::describe(inputs.view, service) {
            let finding = warning(HealthCode::MergeConflict, service, cause, MERGE_CONFLICT_HINT.to_owned());
            check.findings.push(Finding { services: vec![service.clone()], ..finding });
        }
    }

    (!check.findings.is_empty()).then_some(check)
}
