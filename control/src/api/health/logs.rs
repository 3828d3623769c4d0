//! Reads the logs that the diagnosis requests into the [cache](crate::core::log_cache), with secrets redacted.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use orca_diagnose::health::{LogSource, TimedLine, condense};
use orca_model::id::ServiceName;
use orca_model::state::State;
use orca_task::spawn_blocking;
use orca_wire::cause::error_chain;
use tokio::time::timeout;
use tracing::debug;

use crate::api::logs::replica_tail;
use crate::clock::monotonic_now;
use crate::core::Core;
use crate::core::log_cache::Refresh;
use crate::llm::Redactor;
use crate::pki::vault::Vault;

/// Enough for several stack traces between the access log lines of a busy replica, and for the start of a quiet one.
const LINES_MAX: u32 = 1000;
/// Healthy services have suspicions too, so their logs are read less often.
const SUSPICION_REFRESH: Refresh = Refresh::UnlessRequested(Duration::from_secs(30));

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
            LogWait::Full => Duration::from_secs(2),
            // An overloaded node is slow to read a log, which is when users need it.
            LogWait::Interactive => Duration::from_secs(5),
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
pub async fn refresh(core: &Core, state: &Arc<State>, mut sources: Vec<LogSource>, wait: LogWait) -> bool {
    sources.retain(|source| wait == LogWait::Interactive || !source.is_starting);
    if sources.is_empty() {
        return false;
    }

    let is_polled = wait != LogWait::Interactive;
    let (suspicions, symptoms) = sources.into_iter().partition(|source| is_polled && source.is_suspicion);
    let mut due = core.caches.logs.lock().begin_reads(symptoms, wait.refresh(), monotonic_now());
    due.extend(core.caches.logs.lock().begin_reads(suspicions, SUSPICION_REFRESH, monotonic_now()));

    let reads = due.into_iter().map(|source| timeout(wait.timeout(), Box::pin(read(core, state, source))));
    join_all(reads).await.into_iter().any(|result| result == Ok(true))
}

async fn read(core: &Core, state: &Arc<State>, source: LogSource) -> bool {
    let started = monotonic_now();
    let tail = replica_tail(core, &source.service, source.replica, source.node, None, LINES_MAX).await;

    let lines = tail.into_iter().map(|line| TimedLine::new(line.at, line.text)).collect();

    let Some(lines) = redact(Arc::clone(state), Arc::clone(&core.vault), source.service, lines).await else {
        return false;
    };
    core.caches.logs.lock().finish_read(source.replica, lines, started);
    true
}

/// Redacts and condenses a log on the blocking pool. The monitor shares its task with the leader's driver, and every line
/// is searched for every encoding of every secret.
async fn redact(
    state: Arc<State>,
    vault: Arc<Vault>,
    service: ServiceName,
    mut lines: Vec<TimedLine>,
) -> Option<Vec<TimedLine>> {
    let redacting = spawn_blocking(move || {
        let redactor = match Redactor::for_service(&state, &vault, &service) {
            Ok(redactor) => redactor,
            Err(error) => {
                debug!(%service, error = error_chain(&error), "cannot redact a log for the diagnosis");
                return None;
            }
        };

        for line in &mut lines {
            line.text = redactor.redact_values(&line.text);
        }
        Some(condense(lines))
    });

    // The panic hook reports a panic, and the diagnosis continues without the log.
    redacting.await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use orca_model::id::ClusterId;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::pki::vault::UnsealKey;

    #[test]
    fn a_log_is_not_redacted_on_the_task_that_requests_it() {
        let directory = tempfile::tempdir().unwrap();
        let unseal = UnsealKey::create(&directory.path().join("key"), &directory.path().join("data")).unwrap();
        let vault = Arc::new(Vault::create(ClusterId(1), &unseal).0);
        let line = TimedLine::new(Timestamp(1), format!("ERROR: cannot log in with {}", "a1".repeat(20)));
        let mut redacting = Box::pin(redact(Arc::default(), vault, "shop/web".parse().unwrap(), vec![line]));

        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            let (release, released) = std::sync::mpsc::channel::<()>();
            let occupied = spawn_blocking(move || released.recv());
            assert!(redacting.as_mut().now_or_never().is_none());

            release.send(()).unwrap();
            occupied.await.unwrap().unwrap();
            assert_eq!(redacting.await.unwrap()[0].text, "ERROR: cannot log in with [hidden]");
        });
    }
}
