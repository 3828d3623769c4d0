//! The data about long operations that only this server has.

use orca_model::collections::SortedMap;
use orca_model::id::OperationId;
use orca_model::status::operation::OperationProgress;
use tokio::sync::{Mutex, watch};

#[derive(Debug, Default)]
pub struct LocalOperations {
    /// The operations that a task of this server runs, with the progress of their current step.
    pub running: watch::Sender<SortedMap<OperationId, Option<OperationProgress>>>,
    /// Held from a decision about an operation until it is stored.
    pub update_lock: Mutex<()>,
}
