//! The state machine of [long operations](orca_model::operation). Each function returns the new record of one
//! operation, which the caller stores.
//!
//! ```text
//!   submit ──▶ queued ──admit──▶ running ──advance──▶ ... ──▶ succeeded
//!                                   │ failure, cancel, interrupt
//!                                   └──▶ cleanup steps ──▶ failed or cancelled
//! ```
//!
//! [`steps`] has the steps of each kind, and [`locks`] has the locks of each step.
//!
//! Backups, drills, restores, volume moves, preview copies, seeds and PostgreSQL upgrades share this mechanism. A step
//! starts when it has its locks, and an operation that cannot start blocks no other. A step records a service before it
//! stops it, and a copy before it creates it, so the cleanup steps need only the record. A new leader therefore resumes or
//! cleans up every operation that no task runs. Cancelling is refused from the `Switch` step on.
//!
//! The log stores each new record, conditional on the table's revision, so replay does not depend on the steps of a release.
//! A [deploy](crate::deploy) is an operation without steps or locks.

pub mod locks;
pub mod steps;
#[cfg(test)]
mod tests;
pub mod transfers;

use orca_model::backup::{FAILURE_MESSAGE_LENGTH_MAX, VolumeName};
use orca_model::collections::SortedSet;
use orca_model::event::Actor;
use orca_model::id::{OperationId, ServiceName};
use orca_model::operation::{Operation, OperationError, OperationKind, OperationStatus, OperationStep, Operations};
use orca_model::state::State;
use orca_model::time::Timestamp;

/// Decides the changes to operations.
#[derive(Debug, Clone, Copy)]
pub struct OperationPlanner<'a> {
    pub state: &'a State,
    pub operations: &'a Operations,
    /// The wall-clock time.
    pub now: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperationRequest {
    pub kind: OperationKind,
    pub caller: Actor,
    /// The volumes that it works on, one set at a time.
    pub volume_sets: Vec<SortedSet<VolumeName>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepOutcome {
    Completed,
    Failed(OperationError),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CancelError {
    #[error("it has already finished ({0})")]
    Finished(OperationStatus),
    #[error("it has failed, and is cleaning up")]
    CleaningUp,
    #[error("it is already {0}")]
    TooLate(OperationStep),
}

impl<'a> OperationPlanner<'a> {
    /// A new operation. It starts immediately if its locks are free.
    pub fn submit(self, id: OperationId, request: OperationRequest) -> Operation {
        let steps = steps::of_kind(&request.kind);
        self.begin_steps(self.new_record(id, request), steps)
    }

    /// Grants a waiting operation the locks of its step. Returns `None` if it does not wait, or must keep waiting.
    pub fn admit(self, operation: &Operation) -> Option<Operation> {
        if !operation.is_waiting || must_stop(operation) || self.blocker(operation).is_some() {
            return None;
        }

        let mut admitted = operation.clone();
        admitted.locks = locks::required(self.state, operation);
        admitted.is_waiting = false;
        admitted.started_at.get_or_insert(self.now);
        if admitted.status == OperationStatus::Queued {
            admitted.status = OperationStatus::Running;
        }
        Some(admitted)
    }

    /// The operation that a waiting one waits for.
    pub fn blocker(self, operation: &Operation) -> Option<&'a Operation> {
        locks::blocker(self.state, self.operations, operation)
    }

    /// Continues after the current step has ended.
    pub fn advance(self, operation: &Operation, outcome: StepOutcome) -> Operation {
        let mut operation = operation.clone();
        if operation.step == OperationStep::StartServices {
            operation.stopped_services.clear();
        }

        match outcome {
            StepOutcome::Failed(error) => add_error(&mut operation, error),
            StepOutcome::Completed if steps::repeats(operation.step) && operation.error.is_none() => {
                operation.volume_sets.remove(0);
                operation.next_steps.insert(0, operation.step);
            }
            StepOutcome::Completed => {}
        }

        // A failed cleanup step does not prevent the next one.
        if operation.error.is_some() && !operation.is_cleaning_up {
            return self.clean_up(&operation);
        }
        let steps = std::mem::take(&mut operation.next_steps);
        self.begin_steps(operation, steps)
    }

    /// Abandons the current step, which is not running, and continues with the steps that undo the operation.
    pub fn clean_up(self, operation: &Operation) -> Operation {
        let steps = if operation.started_at.is_some() { steps::cleanup(operation) } else { Vec::new() };
        self.begin_steps(Operation { is_cleaning_up: true, ..operation.clone() }, steps)
    }

    /// Takes over an operation whose driver is lost. Its current step may have had any part of its effect.
    pub fn interrupt(self, operation: &Operation) -> Operation {
        let mut operation = operation.clone();
        operation.interruptions = operation.interruptions.saturating_add(1);

        if must_stop(&operation) {
            self.clean_up(&operation)
        } else if operation.is_cleaning_up || steps::is_resumable(&operation) {
            operation
        } else if steps::has_switched(self.state, &operation) {
            self.advance(&operation, StepOutcome::Completed)
        } else {
            add_error(&mut operation, interruption_error());
            self.clean_up(&operation)
        }
    }

    /// The cleanup of a restore that has stopped services and has no record, because its leader kept that in memory.
    pub fn adopt_stopped_services(self, id: OperationId) -> Option<Operation> {
        let mut stopped_services = self.state.backups.stopped.clone();
        for operation in self.operations.active() {
            stopped_services.retain(|service| !operation.stopped_services.contains(service));
        }

        let service = stopped_services.first()?.clone();
        let node = self.state.data_node(&service).unwrap_or_default();
        let request = OperationRequest {
            kind: OperationKind::Restore { service, snapshot: None, node },
            caller: Actor::Orca,
            volume_sets: vec![volumes_of_services(self.state, &stopped_services)],
        };

        Some(self.clean_up(&Operation {
            status: OperationStatus::Running,
            step: OperationStep::Switch,
            stopped_services,
            interruptions: 1,
            started_at: Some(self.now),
            error: Some(interruption_error()),
            ..self.new_record(id, request)
        }))
    }

    fn new_record(self, id: OperationId, request: OperationRequest) -> Operation {
        let OperationRequest { kind, caller, volume_sets } = request;
        Operation {
            id,
            step: steps::of_kind(&kind)[0],
            kind,
            caller,
            status: OperationStatus::Queued,
            next_steps: Vec::new(),
            volume_sets,
            locks: SortedSet::new(),
            is_waiting: true,
            is_cleaning_up: false,
            stopped_services: SortedSet::new(),
            new_copies: Vec::new(),
            interruptions: 0,
            created_at: self.now,
            started_at: None,
            finished_at: None,
            error: None,
        }
    }

    /// Enters the first of these steps that has work, or finishes the operation.
    fn begin_steps(self, mut operation: Operation, steps: Vec<OperationStep>) -> Operation {
        for (index, step) in steps.iter().enumerate() {
            if !steps::has_work(self.state, &operation, *step) {
                continue;
            }

            operation.step = *step;
            operation.next_steps = steps[index + 1..].to_vec();
            operation.is_waiting = true;
            let required = locks::required(self.state, &operation);
            operation.locks.retain(|lock| required.contains(lock));

            match self.admit(&operation) {
                Some(admitted) => return admitted,
                None if steps::is_optional(&operation) => {}
                None => {
                    operation.locks.retain(locks::is_kept_while_waiting);
                    return operation;
                }
            }
        }

        self.finish(operation)
    }

    fn finish(self, operation: Operation) -> Operation {
        let status = if operation.status == OperationStatus::Cancelling {
            OperationStatus::Cancelled
        } else if operation.error.is_some() {
            OperationStatus::Failed
        } else {
            OperationStatus::Succeeded
        };

        Operation {
            status,
            next_steps: Vec::new(),
            volume_sets: Vec::new(),
            locks: SortedSet::new(),
            is_waiting: false,
            new_copies: Vec::new(),
            finished_at: Some(self.now),
            ..operation
        }
    }
}

/// An operation whose steps have all run has still failed if one of them has failed for a part of its work.
pub fn with_partial_failure(operation: Operation, failure: Option<OperationError>) -> Operation {
    if operation.status != OperationStatus::Succeeded || failure.is_none() {
        return operation;
    }
    Operation { status: OperationStatus::Failed, error: failure, ..operation }
}

/// Marks an operation as cancelled. It keeps its locks until its driver has stopped the step and cleaned up.
pub fn cancel(operation: &Operation, reason: &str) -> Result<Operation, CancelError> {
    if operation.status == OperationStatus::Cancelling {
        return Ok(operation.clone());
    }
    check_cancellable(operation)?;

    let error = OperationError { message: format!("{} was cancelled {reason}", operation.kind), hint: None };
    Ok(Operation { status: OperationStatus::Cancelling, error: Some(error), ..operation.clone() })
}

pub fn check_cancellable(operation: &Operation) -> Result<(), CancelError> {
    if operation.status.is_finished() {
        Err(CancelError::Finished(operation.status))
    } else if operation.is_cleaning_up {
        Err(CancelError::CleaningUp)
    } else if !steps::is_cancellable(operation.step) {
        Err(CancelError::TooLate(operation.step))
    } else {
        Ok(())
    }
}

/// Whether the driver must stop the current step and [clean up](OperationPlanner::clean_up).
pub fn must_stop(operation: &Operation) -> bool {
    operation.status == OperationStatus::Cancelling && !operation.is_cleaning_up
}

/// The volumes to lock for replacing `volumes`. They include all volumes of the services that must stop, so that no other
/// operation stops or starts these services meanwhile.
pub fn volumes_to_lock(state: &State, volumes: &SortedSet<VolumeName>) -> SortedSet<VolumeName> {
    let services = volumes.iter().flat_map(|volume| state.services_using(volume)).collect();
    let mut locked = volumes_of_services(state, &services);
    locked.extend(volumes.iter().cloned());
    locked.extend(state.volume_group(volumes).volumes);
    locked
}

fn volumes_of_services(state: &State, services: &SortedSet<ServiceName>) -> SortedSet<VolumeName> {
    services.iter().flat_map(|service| state.volumes_of(service)).collect()
}

fn interruption_error() -> OperationError {
    OperationError {
        message: "the server that ran the operation became unavailable".to_owned(),
        hint: Some("check the data, and repeat the command if it had no effect".to_owned()),
    }
}

/// The first error keeps its hint, and later ones extend its message.
fn add_error(operation: &mut Operation, error: OperationError) {
    let mut combined = match operation.error.take() {
        Some(first) => OperationError { message: format!("{}; {}", first.message, error.message), hint: first.hint },
        None => error,
    };
    combined.message = combined.message.chars().take(FAILURE_MESSAGE_LENGTH_MAX).collect();
    operation.error = Some(combined);
}
