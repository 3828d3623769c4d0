//! WAL archives from which recent commits could not be recovered.

use orca_model::backup::VolumeName;
use orca_model::diagnosis::health::HealthCode;
use orca_model::id::ServiceName;
use orca_model::postgres::wal::{WalProblem, WalProblemKind};
use orca_model::state::State;

use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, observations};

pub(crate) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let state = inputs.view.state;
    let volumes = Vec::from_iter(state.wal_volumes().filter(|(service, _)| inputs.includes(service)));
    if volumes.is_empty() {
        return None;
    }

    let mut check = Check::new("WAL archives", "no WAL archive is stalled or incomplete");
    for (service, volume) in volumes {
        let record = state.backups.volumes.get(&volume).and_then(|record| record.wal.as_deref());
        let finding = match record.and_then(|record| record.problem.as_ref()) {
            _ if state.settings.backup.is_none() => Some(missing_repository(&volume)),
            problem => problem.map(|problem| problem_finding(state, service, &volume, problem)),
        };
        check.findings.extend(finding.map(|finding| Finding { services: vec![service.clone()], ..finding }));

        if record.is_none_or(|record| record.base.is_none()) {
            check.unknown_reason = Some(format!("the first base backup of {volume} has not finished"));
        }
    }
    Some(check)
}

fn missing_repository(volume: &VolumeName) -> Finding {
    let cause = format!("the WAL of {volume} is not archived, because the cluster has no backup repository");
    let fix = "add `[backup]` with a `repository` to cluster.toml, and run `orca deploy`".to_owned();
    warning(HealthCode::WalArchiveStalled, volume, cause, fix)
}

fn problem_finding(state: &State, service: &ServiceName, volume: &VolumeName, problem: &WalProblem) -> Finding {
    let (code, fix) = match problem.kind {
        WalProblemKind::Stalled => (
            HealthCode::WalArchiveStalled,
            "correct the cause; the waiting segments are then uploaded, unless they have exceeded `wal_spool_max` in \
             [service.backup]"
                .to_owned(),
        ),
        WalProblemKind::Gap => (
            HealthCode::WalArchiveIncomplete,
            format!(
                "Orca takes a new base backup as soon as uploads work, and `orca backup create {service}` takes one now; \
                 to withstand longer outages, raise `wal_spool_max` in [service.backup]"
            ),
        ),
        WalProblemKind::NoBase => {
            (HealthCode::WalArchiveIncomplete, format!("correct the cause, then run `orca backup create {service}`"))
        }
    };

    let cause = format!("{}: {}", problem.kind.describe(volume), problem.reason.trim());
    let risk = format!("since {}, new commits would be lost with the node", problem.since.format_utc_minute());
    let nodes = Vec::from_iter(state.volumes.get(volume).map(|record| state.node_name(record.node)));
    Finding { nodes, evidence: observations([risk]), ..warning(code, volume, cause, fix) }
}
