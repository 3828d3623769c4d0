//! Reads the logs that the diagnosis requests into the [cache](crate::core::log_cache), with secrets redacted.

use std::time::Duration;

use futures_util::future::join_all;
use orca_diagnose::health::{LogSource, TimedLine, condense};
use orca_model::state::State;
use orca_wire::cause::error_chain;
use tokio::time::timeout;
use tracing::debug;

use crate::api::logs::replica_tail;
use crate::clock::monotonic_now;
use crate::core::Core;
use crate::core::log_cache::Refresh;
use crate::llm::Redactor;

/// Enough for a stack trace between the access log lines of a busy replica.
const LINES_MAX: u32 = 300;

/// How long a reader of the diagnosis waits for logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogWait {
    /// For polled requests. The monitor keeps the cache current, so they read a log only when a symptom is new.
    Brief,
    /// For the monitor.
    Full,
    /// For a user who requests an explanation. It includes replicas that are still starting.
    Interactive,
}

impl LogWait {
    fn timeout(self) -> Duration {
        match self {
            LogWait::Brief => Duration::from_millis(300),
            LogWait::Full | LogWait::Interactive => Duration::from_secs(2),
        }
    }

    fn refresh(self) -> Refresh {
        match self {
            LogWait::Brief => Refresh::UnlessRequested(Duration::from_secs(15)),
            LogWait::Full => Refresh::UnlessRead(Duration::from_secs(5)),
            LogWait::Interactive => Refresh::UnlessRead(Duration::from_secs(1)),
        }
    }
}

/// Reads the logs that are due. Returns whether the cache has changed.
pub async fn refresh(core: &Core, state: &State, mut sources: Vec<LogSource>, wait: LogWait) -> bool {
    sources.retain(|source| wait == LogWait::Interactive || !source.is_starting);
    if sources.is_empty() {
        return false;
    }

    let due = core.log_cache.lock().begin_reads(sources, wait.refresh(), monotonic_now());
    let reads = due.into_iter().map(|source| timeout(wait.timeout(), Box::pin(read(core, state, source))));
    join_all(reads).await.into_iter().any(|result| result == Ok(true))
}

async fn read(core: &Core, state: &State, source: LogSource) -> bool {
    let started = monotonic_now();
    let tail = replica_tail(core, &source.service, source.replica, source.node, None, LINES_MAX).await;

    let redactor = match Redactor::for_service(state, &core.vault, &source.service) {
        Ok(redactor) => redactor,
        Err(error) => {
            debug!(service = %source.service, error = error_chain(&error), "cannot redact a log for the diagnosis");
            return false;
        }
    };

    let lines = tail.into_iter().map(|line| TimedLine { at: line.at, text: redactor.redact_values(&line.text) });
    let lines = condense(lines.collect());
    core.log_cache.lock().finish_read(source.replica, lines, started);
    true
}
