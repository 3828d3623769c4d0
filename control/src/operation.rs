//! Runs [long operations](orca_model::operation) on the leader. [`orca_cluster::operation`] decides their steps and
//! locks, the [`driver`] executes those decisions, and each kind implements its [`Steps`].
//!
//! To add a kind, list its steps in `orca_cluster::operation::steps`, implement [`Steps`], and call [`run`].

mod cleanup;
pub mod deploy;
pub mod driver;
pub mod push;
pub mod status;
pub mod table;

use futures_util::future::BoxFuture;
pub use orca_cluster::operation::OperationRequest;
use orca_model::operation::Operation;
use orca_model::operation::OperationError;
use orca_model::status::operation::OperationProgress;
use orca_wire::message::client::{Reason, Refused};

pub use self::driver::run;
use crate::core::Core;
use crate::refusal::operation_failed;

/// Executes the steps of one operation, and keeps the data that they share. The driver itself executes
/// `DiscardCopies` and `AbortMove`.
pub trait Steps: Send {
    /// Executes `context.operation.step`. If the operation is cancelled, the future is dropped, which must stop the work.
    fn execute<'a>(&'a mut self, context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>>;

    /// Reports to the client that the operation waits for another one.
    fn report_waiting(&mut self, _notice: String) {}

    /// Resolves when the client has disconnected, which cancels an operation that is still queued.
    fn wait_for_disconnect(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// A failure that has not stopped the other work, and that the client has already received.
    fn partial_failure(&self) -> Option<OperationError> {
        None
    }

    /// The reason that the client gets if this server loses leadership.
    fn interruption_reason(&self) -> Reason {
        Reason::Failed
    }
}

/// The step that is being executed.
#[derive(Debug)]
pub struct StepContext<'a> {
    pub core: &'a Core,
    /// The record at the start of the step.
    pub operation: Operation,
}

/// Why an operation did not succeed.
#[derive(Debug)]
pub enum OperationFailure {
    Cancelled(Refused),
    Failed(Refused),
}

impl StepContext<'_> {
    pub fn report_progress(&self, done_bytes: u64, total_bytes: u64) {
        self.core.operations.running.send_modify(|running| {
            if let Some(progress) = running.get_mut(&self.operation.id) {
                *progress = Some(OperationProgress { done_bytes, total_bytes });
            }
        });
    }

    /// Changes the record before the step does something that a cleanup must undo, such as creating a copy.
    pub async fn record(&self, change: impl Fn(&mut Operation) + Send + Sync) -> Result<(), Refused> {
        let updated = table::update(self.core, self.operation.id, &|_, operation| {
            let mut changed = operation.clone();
            change(&mut changed);
            Ok(changed)
        })
        .await;
        updated.map(drop)
    }

    /// Cancels the operation from a step that needs its client.
    pub async fn cancel_for_disconnect(&self) -> Result<(), Refused> {
        driver::cancel_for_disconnect(self.core, self.operation.id).await.map(drop)
    }

    /// The error for a step that the operation's kind does not have.
    pub fn unexpected_step(&self) -> Refused {
        operation_failed(format!("{} has no step for {}", self.operation.kind, self.operation.step))
    }
}

impl From<Refused> for OperationFailure {
    fn from(refused: Refused) -> OperationFailure {
        OperationFailure::Failed(refused)
    }
}

impl From<OperationFailure> for Refused {
    fn from(failure: OperationFailure) -> Refused {
        match failure {
            OperationFailure::Cancelled(refused) | OperationFailure::Failed(refused) => refused,
        }
    }
}
