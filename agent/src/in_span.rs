//! Spawns tasks in the caller's tracing span, so that their log events name the action that they belong to.

use orca_task::BlockingTask;
use tokio::task::JoinHandle;
use tracing::{Instrument as _, Span};

pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    orca_task::spawn(future.in_current_span())
}

pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> BlockingTask<T> {
    let span = Span::current();
    orca_task::spawn_blocking(move || span.in_scope(work))
}
