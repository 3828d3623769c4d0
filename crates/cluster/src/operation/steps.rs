//! The steps of each kind of operation, the steps that undo them, and the point after which they cannot be undone.

use orca_model::operation::{Operation, OperationKind, OperationStep};
use orca_model::state::State;

use crate::backup::image::is_image_step_active;

/// The steps of an operation that succeeds. Every kind has at least one.
pub fn of_kind(kind: &OperationKind) -> Vec<OperationStep> {
    use OperationStep as Step;

    match kind {
        // Volumes come first, because an image can take long. The state comes last, so that it includes their backups.
        OperationKind::Backup { includes_state: true, .. } => {
            vec![Step::BackUpVolumes, Step::BackUpImages, Step::BackUpState, Step::Prune]
        }
        OperationKind::Backup { includes_state: false, .. } => {
            vec![Step::BackUpVolumes, Step::BackUpImages, Step::Prune]
        }
        OperationKind::Drill { service: None } => vec![Step::DrillVolumes, Step::DrillImages, Step::DrillState],
        OperationKind::Drill { service: Some(_) } => vec![Step::DrillImages, Step::DrillVolumes],
        OperationKind::ImageRestore { .. } => vec![Step::LoadImage],
        OperationKind::Restore { .. } | OperationKind::RestoreVolume { .. } => {
            vec![Step::Stage, Step::StopServices, Step::Switch, Step::StartServices, Step::WaitUntilReady]
        }
        OperationKind::PostgresUpgrade { is_dry_run: true, .. } => vec![Step::TestUpgrade],
        OperationKind::PostgresUpgrade { is_dry_run: false, .. } => vec![
            Step::TestUpgrade,
            Step::StopServices,
            Step::ConvertData,
            Step::Switch,
            Step::StartServices,
            Step::WaitUntilReady,
            Step::BackUpNewData,
        ],
        OperationKind::ImageUpdate { .. } => vec![Step::PullImage, Step::BackUpOldData, Step::StartRollouts],
        OperationKind::Repair => vec![Step::RepairRepository],
        // The switch of a move also starts its services.
        OperationKind::Move { .. } => vec![Step::Copy, Step::StopServices, Step::FinalCopy, Step::Switch],
        OperationKind::PreviewCopy { .. } | OperationKind::Seed { .. } => vec![Step::Copy, Step::Switch],
    }
}

/// The steps that undo an operation that ends in its current step. Any leader can run them, and can repeat them.
pub fn cleanup(operation: &Operation) -> Vec<OperationStep> {
    if is_after_switch(operation.step) {
        return Vec::new();
    }

    let mut steps = match operation.kind {
        // A node that is switching responds when it has finished, so no service starts during the switch.
        OperationKind::Restore { .. } | OperationKind::RestoreVolume { .. } => vec![OperationStep::DiscardStaged],
        OperationKind::Move { .. } => vec![OperationStep::AbortMove],
        _ => Vec::new(),
    };
    if !operation.stopped_services.is_empty() {
        steps.push(OperationStep::StartServices);
    }
    if !operation.new_copies.is_empty() {
        steps.push(OperationStep::DiscardCopies);
    }
    steps
}

/// Whether the step runs once for each set of volumes.
pub fn repeats(step: OperationStep) -> bool {
    matches!(step, OperationStep::BackUpVolumes | OperationStep::DrillVolumes)
}

pub fn has_work(state: &State, operation: &Operation, step: OperationStep) -> bool {
    if is_interim_backup(operation)
        && (step == OperationStep::BackUpImages || step == OperationStep::Prune && is_image_step_active(state))
    {
        return false;
    }
    if step == OperationStep::Prune {
        // The backups of removed previews are deleted even without a policy.
        let has_policy = state.settings.backup.as_ref().is_some_and(|settings| !settings.keep.keeps_everything());
        return has_policy || !state.ended_previews.is_empty();
    }
    if matches!(step, OperationStep::BackUpImages | OperationStep::DrillImages)
        && let OperationKind::Backup { service, .. } | OperationKind::Drill { service } = &operation.kind
    {
        return !state.backed_up_images(service.as_ref()).is_empty();
    }
    if step == OperationStep::BackUpNewData
        && let OperationKind::PostgresUpgrade { service, volume, .. } = &operation.kind
    {
        let has_repository = state.settings.backup.is_some() && !state.recovery.is_rehearsal;
        return has_repository && state.backed_up_volumes(service).contains(volume);
    }
    !repeats(step) || !operation.volume_sets.is_empty()
}

/// Whether it is an [interim backup](crate::backup::image::next_interim_backup), which must not wait for images.
fn is_interim_backup(operation: &Operation) -> bool {
    operation.is_scheduled()
        && operation.kind == OperationKind::Backup { service: None, includes_state: false, is_retry: false }
}

/// Whether the current step is skipped if it would have to wait. A user's backup leaves retention to the next backup. A
/// scheduled one waits, so that retention runs even if the repository is usually in use.
pub fn is_optional(operation: &Operation) -> bool {
    operation.step == OperationStep::Prune && !operation.is_scheduled()
}

pub fn is_cancellable(step: OperationStep) -> bool {
    !matches!(step, OperationStep::Switch | OperationStep::StartRollouts) && !is_after_switch(step)
}

fn is_after_switch(step: OperationStep) -> bool {
    matches!(step, OperationStep::StartServices | OperationStep::WaitUntilReady | OperationStep::BackUpNewData)
}

/// Whether a new leader repeats the current step and continues.
pub fn is_resumable(operation: &Operation) -> bool {
    match operation.kind {
        // The schedule repeats its own runs, and counts their crashes. Others resume once, because they may be the cause.
        OperationKind::Backup { .. } | OperationKind::Drill { .. } | OperationKind::Repair => {
            !operation.is_scheduled() && operation.interruptions <= 1
        }
        _ => is_after_switch(operation.step),
    }
}

/// Whether the state shows that an interrupted switch was committed. A restore also changes files on its node, so its
/// result is unknown.
pub fn has_switched(state: &State, operation: &Operation) -> bool {
    if operation.step != OperationStep::Switch {
        return false;
    }
    if let OperationKind::Move { volume, to, .. } = &operation.kind {
        return state.volumes.get(volume).is_some_and(|record| record.node == *to);
    }

    !operation.new_copies.is_empty()
        && operation.new_copies.iter().all(|copy| {
            let record = state.current_volume(&copy.volume);
            record.is_some_and(|record| record.node == copy.node && record.location == copy.location)
        })
}
