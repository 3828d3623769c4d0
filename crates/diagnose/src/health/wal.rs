//! WAL archives from which recent commits could not be recovered.

use orca_model::backup::VolumeName;
use orca_model::backup::wal::{WalProblem, WalProblemKind};
use orca_model::diagnosis::health::{HealthFinding, WAL_ARCHIVE_INCOMPLETE, WAL_ARCHIVE_STALLED};
use orca_model::id::ServiceName;
use orca_model::state::State;

use super::check::{Check, Inputs, warning};

pub(super) fn check(inputs: &Inputs<'_>) -> Option<Check> {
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
        check.findings.extend(finding.map(|finding| HealthFinding { services: vec![service.clone()], ..finding }));

        if record.is_none_or(|record| record.base.is_none()) {
            check.unknown_reason = Some(format!("the first base backup of {volume} has not finished"));
        }
    }
    Some(check)
}

fn missing_repository(volume: &VolumeName) -> HealthFinding {
    let cause = format!("the WAL of {volume} is not archived, because the cluster has no backup repository");
    let fix = "add `[backup]` with a `repository` to cluster.toml, and run `orca deploy`".to_owned();
    warning(WAL_ARCHIVE_STALLED, volume, cause, fix)
}

fn problem_finding(state: &State, service: &ServiceName, volume: &VolumeName, problem: &WalProblem) -> HealthFinding {
    let (code, fix) = match problem.kind {
        WalProblemKind::Stalled => (
            WAL_ARCHIVE_STALLED,
            "correct the cause; the waiting segments are then uploaded, unless they have exceeded `wal_spool_max` in \
             [service.backup]"
                .to_owned(),
        ),
        WalProblemKind::Gap => (
            WAL_ARCHIVE_INCOMPLETE,
            format!(
                "Orca takes a new base backup as soon as uploads work, and `orca backup create {service}` takes one now; \
                 to withstand longer outages, raise `wal_spool_max` in [service.backup]"
            ),
        ),
        WalProblemKind::NoBase => {
            (WAL_ARCHIVE_INCOMPLETE, format!("correct the cause, then run `orca backup create {service}`"))
        }
    };

    let cause = format!("{}: {}", problem.kind.describe(volume), problem.reason.trim());
    let risk = format!("since {}, new commits would be lost with the node", problem.since.format_utc_minute());
    let nodes = Vec::from_iter(state.volumes.get(volume).map(|record| state.node_name(record.node)));
    HealthFinding { nodes, evidence: vec![risk], ..warning(code, volume, cause, fix) }
}
