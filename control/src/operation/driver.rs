//! Executes the current step of an operation, stores the state machine's next decision, and repeats until the end.

use orca_cluster::operation::with_partial_failure;
use orca_cluster::operation::{OperationRequest, StepOutcome, cancel, must_stop};
use orca_model::id::OperationId;
use orca_model::operation::{Operation, OperationError, OperationStatus, OperationStep};
use orca_wire::message::client::{Reason, Refused};
use tracing::{Instrument as _, info, info_span};

use super::table::{self, Changes, Registration};
use super::{OperationFailure, StepContext, Steps, cleanup};
use crate::core::Core;
use crate::refusal::{new_refusal, operation_failed};

struct Driver<'a, 'b> {
    registration: Registration<'a>,
    steps: &'b mut dyn Steps,
    /// The complete errors of the steps. The record has only a shortened message.
    failure: Option<Refused>,
}

/// Submits an operation and runs it to its end. If the future is dropped, the leader takes the operation over.
pub async fn run(core: &Core, request: OperationRequest, steps: &mut dyn Steps) -> Result<(), OperationFailure> {
    core.wait_for_leadership().await?;
    let registration = table::insert(core, &|planner, id| Some(planner.submit(id, request.clone()))).await?;

    Box::pin(drive(registration.expect("a request always creates an operation"), steps)).await
}

/// Runs a stored operation from its current step.
pub async fn drive(registration: Registration<'_>, steps: &mut dyn Steps) -> Result<(), OperationFailure> {
    let core = registration.core;
    let id = registration.id;
    let kind = table::find(&core.raft.state(), id)?.kind;
    let span = info_span!("operation", %id, kind = kind.name());

    let reason = steps.interruption_reason();
    let mut driver = Driver { registration, steps, failure: None };
    let finished = tokio::select! {
        biased;
        finished = Box::pin(driver.run_steps().instrument(span)) => finished.ok(),
        () = core.leadership_lost() => None,
    };

    let Some(operation) = finished else {
        let message = format!("{kind} was interrupted: this server is no longer the leader");
        let hint = "the next leader finishes it or cleans up, and stopped services start again; `orca operation ls` shows \
                    the result";
        return Err(new_refusal(reason, message, Some(hint)).into());
    };
    info!(%id, status = %operation.status, "{kind} has finished");

    let Some(error) = operation.error.filter(|error| Some(error) != driver.steps.partial_failure().as_ref()) else {
        return Ok(());
    };
    let recorded = new_refusal(Reason::Failed, error.message, error.hint.as_deref());
    match operation.status {
        OperationStatus::Cancelled => Err(OperationFailure::Cancelled(recorded)),
        _ => Err(OperationFailure::Failed(driver.failure.unwrap_or(recorded))),
    }
}

impl Driver<'_, '_> {
    /// Returns the finished operation. Fails if this server can no longer change it.
    async fn run_steps(&mut self) -> Result<Operation, Refused> {
        let core = self.registration.core;
        let id = self.registration.id;
        let mut operation = table::find(&core.raft.state(), id)?;

        while !operation.status.is_finished() {
            operation = if must_stop(&operation) {
                table::update(core, id, &|planner, current| {
                    Ok(if must_stop(current) { planner.clean_up(current) } else { current.clone() })
                })
                .await?
            } else if operation.is_waiting {
                self.wait_for_locks().await?
            } else {
                self.run_step(operation).await?
            };
        }
        Ok(operation)
    }

    /// Returns when the operation has its locks, or was cancelled.
    async fn wait_for_locks(&mut self) -> Result<Operation, Refused> {
        let core = self.registration.core;
        let id = self.registration.id;
        let mut changes = Changes::subscribe(core);
        let mut reported_blocker = None;

        loop {
            let operation = table::update(core, id, &|planner, current| {
                Ok(planner.admit(current).unwrap_or_else(|| current.clone()))
            })
            .await?;
            if !operation.is_waiting || must_stop(&operation) {
                return Ok(operation);
            }

            let state = core.raft.state();
            if let Some(blocker) = table::planner(&state).blocker(&operation)
                && reported_blocker.replace(blocker.id) != Some(blocker.id)
            {
                self.steps.report_waiting(waiting_notice(&operation, blocker));
            }

            let needs_client = operation.status == OperationStatus::Queued
                && !operation.is_scheduled()
                && operation.interruptions == 0;
            tokio::select! {
                changed = changes.wait() => changed?,
                () = self.steps.wait_for_disconnect(), if needs_client => return cancel_for_disconnect(core, id).await,
            }
        }
    }

    async fn run_step(&mut self, operation: Operation) -> Result<Operation, Refused> {
        let core = self.registration.core;
        let id = self.registration.id;
        let copied_services = orca_cluster::plan::sleep::copied_services(&core.raft.state(), &operation);
        Box::pin(core.wait_until_awake(&copied_services)).await;

        let context = StepContext { core, operation };
        let execution = match context.operation.step {
            OperationStep::DiscardCopies => cleanup::discard_copies(&context),
            OperationStep::AbortMove => cleanup::abort_move(&context),
            _ => self.steps.execute(&context),
        };

        let result = tokio::select! {
            result = execution => result,
            stopped = wait_until_stopped(&context) => {
                self.registration.clear_progress();
                return stopped;
            }
        };
        self.registration.clear_progress();

        let outcome = match result {
            Ok(()) => StepOutcome::Completed,
            Err(refused) => self.record_failure(refused),
        };
        let partial_failure = self.steps.partial_failure();
        table::update(core, id, &|planner, current| {
            if !is_same_step(current, &context.operation) {
                return Ok(current.clone());
            }
            Ok(with_partial_failure(planner.advance(current, outcome.clone()), partial_failure.clone()))
        })
        .await
    }

    fn record_failure(&mut self, refused: Refused) -> StepOutcome {
        let error = OperationError { message: refused.message.clone(), hint: refused.hint.clone() };
        match &mut self.failure {
            Some(first) => first.message = format!("{}; {}", first.message, refused.message),
            None => self.failure = Some(refused),
        }
        StepOutcome::Failed(error)
    }
}

pub(super) async fn cancel_for_disconnect(core: &Core, id: OperationId) -> Result<Operation, Refused> {
    table::update(core, id, &|_, current| {
        cancel(current, "because the client disconnected").map_err(|error| operation_failed(error.to_string()))
    })
    .await
}

/// Returns the record when the step must stop: the operation was cancelled, or another leader has taken it over.
async fn wait_until_stopped(context: &StepContext<'_>) -> Result<Operation, Refused> {
    let core = context.core;
    let mut changes = Changes::subscribe(core);
    loop {
        let current = table::find(&core.raft.state(), context.operation.id)?;
        if must_stop(&current) || !is_same_step(&current, &context.operation) {
            return Ok(current);
        }
        changes.wait().await?;
    }
}

fn is_same_step(current: &Operation, started: &Operation) -> bool {
    !current.status.is_finished() && current.step == started.step && current.interruptions == started.interruptions
}

/// Names the blocking operation only to a caller who may see it.
fn waiting_notice(operation: &Operation, blocker: &Operation) -> String {
    let project = operation.kind.project();
    let is_foreign = project.is_some() && blocker.kind.project().is_some_and(|other| Some(other) != project);
    let description =
        if is_foreign { format!("a {} of another project", blocker.kind.name()) } else { blocker.kind.to_string() };

    format!(
        "waiting for another operation to finish: {description}; to cancel it: orca operation cancel {}",
        blocker.id
    )
}
