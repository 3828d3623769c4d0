//! Volumes whose copies have diverged. Each write to the wrong copy makes the choice harder, so the finding is critical
//! even while the services are serving. The check also reports deployed files that could not be merged into a volume.

use orca_cluster::merge_conflicts;
use orca_cluster::warning::MERGE_CONFLICT_HINT;
use orca_model::diagnosis::health::{HealthFinding, HealthSeverity, MERGE_CONFLICT, VOLUME_DIVERGED};

use super::check::{Check, Inputs, warning};
use crate::why::diagnose_conflict;

pub(super) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let state = inputs.view.state;
    let mut check = Check::new("volumes", "no copies of a volume have diverged");
    for (volume, record) in state.volumes.iter() {
        let Some(diagnosis) = diagnose_conflict(inputs.view, volume, record) else { continue };
        check.findings.push(HealthFinding {
            severity: HealthSeverity::Critical,
            services: state.services_using(volume).into_iter().collect(),
            ..warning(VOLUME_DIVERGED, volume, diagnosis.cause, diagnosis.fix.unwrap_or_default())
        });
    }

    for (service, _) in state.services.iter().filter(|(_, deployed)| !deployed.spec().container.merges.is_empty()) {
        for cause in merge_conflicts::describe(inputs.view, service) {
            let finding = warning(MERGE_CONFLICT, service, cause, MERGE_CONFLICT_HINT.to_owned());
            check.findings.push(HealthFinding { services: vec![service.clone()], ..finding });
        }
    }

    (!check.findings.is_empty()).then_some(check)
}
