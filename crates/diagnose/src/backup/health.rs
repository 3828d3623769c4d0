//! Backups that failed, cannot be restored, or are overdue.

use orca_model::diagnosis::health::HealthCode;
use orca_model::id::ServiceName;
use orca_model::time::Timestamp;

use super::protection::overdue_before;
use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, observations};

pub(crate) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let state = inputs.view.state;
    state.settings.backup.as_ref()?;
    let overdue_before = overdue_before(state, inputs.view.wall_time());

    let mut check = Check::new("backups", "no backup has failed or is overdue");
    let state_backups = &state.backups.state;
    check.findings.extend(backup_finding(
        "the cluster's state",
        state_backups.current_error(),
        state_backups.last.as_ref().map(|last| last.at),
        overdue_before,
    ));
    if state_backups.last.is_none() {
        check.unknown_reason =
            Some("there is no backup of the cluster's state yet; run `orca backup create`".to_owned());
    }

    for (volume, record) in &state.backups.volumes {
        let last = record.last.as_ref().map(|last| last.at);
        let Some(finding) = backup_finding(&format!("volume {volume}"), record.current_error(), last, overdue_before)
        else {
            continue;
        };
        let in_project = state.services.keys().filter(|name| name.project == volume.project);
        let services: Vec<ServiceName> =
            in_project.filter(|name| state.backed_up_volumes(name).contains(volume)).cloned().collect();
        if !services.is_empty() {
            check.findings.push(Finding { services, ..finding });
        }
    }

    // An image does not change, so its backup is never overdue.
    for image in state.backed_up_images(None).into_values() {
        let failure = state.backups.images.get(&image.content).and_then(|record| record.current_error());
        if let Some(finding) = backup_finding(&format!("image {}", image.name), failure, None, None) {
            check.findings.push(Finding { services: image.services.into_iter().collect(), ..finding });
        }
    }
    Some(check)
}

/// Reports a failed backup, or one whose `last` success precedes `overdue_before`.
fn backup_finding(
    subject: &str,
    failure: Option<&str>,
    last: Option<Timestamp>,
    overdue_before: Option<Timestamp>,
) -> Option<Finding> {
    let (code, cause) = match (failure, last.zip(overdue_before)) {
        (Some(failure), _) => (HealthCode::BackupFailed, format!("the backup of {subject} failed: {}", failure.trim())),
        (None, Some((last, limit))) if last < limit => {
            (HealthCode::BackupOverdue, format!("the backup of {subject} has missed at least two scheduled runs"))
        }
        (None, _) => return None,
    };

    let newest = last.map(|at| format!("the newest backup is from {}", at.format_utc_minute()));
    let fix = "correct the cause, then run `orca backup create`".to_owned();
    Some(Finding { evidence: observations(newest), ..warning(code, subject, cause, fix) })
}
