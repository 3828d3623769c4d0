//! Registries that keep failing the checks of automatic image updates.

use orca_model::collections::SortedMap;
use orca_model::diagnosis::health::HealthCode;
use orca_model::image::is_rate_limit;
use orca_model::image::registry::registry_host;
use orca_model::state::Evidence;

use crate::check::{Check, Inputs, warning};
use crate::finding::Finding;

/// A failed check is retried, so fewer failures are a brief outage.
const FAILURES_MIN: u32 = 3;

pub(crate) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let mut services = inputs.services();
    services.retain(|(_, deployed)| deployed.spec().auto_update.is_some() && deployed.removal.is_none());
    if services.is_empty() {
        return None;
    }

    // Each project has its own finding, because it has its own credentials, and the error names its image.
    let mut findings: SortedMap<String, Finding> = SortedMap::new();
    for (name, deployed) in services {
        let Some(record) = deployed.updates.as_deref().filter(|record| record.describes(deployed)) else { continue };
        let Some(failure) = record.failure.as_ref().filter(|failure| failure.count >= FAILURES_MIN) else { continue };

        let host = registry_host(&record.image);
        let subject = format!("{host}:{}", name.project);
        let cause = format!("{} gets no image updates from {host}: {}", name.project, failure.reason);
        let fix = if is_rate_limit(&failure.reason) {
            "add credentials for the registry, or check less often"
        } else {
            "check the registry, the tag and the credentials; `orca outdated` repeats the query"
        };

        let first = warning(HealthCode::RegistryFailing, &subject, cause, fix.to_owned());
        let finding = findings.entry(subject).or_insert(first);
        finding.services.push(name.clone());
        let failures = format!("the last {} checks of {} failed", failure.count, record.image);
        finding.evidence.push(Evidence::Observation(failures));
    }

    let check = Check::new("registries", "no registry keeps failing the checks for image updates");
    Some(Check { findings: findings.into_values().collect(), ..check })
}
