//! Recognizes a container that the engine has stopped, as it does at a shutdown. Many servers exit with code 0 on
//! SIGTERM, so the code does not distinguish them from a task that has completed.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use bollard::models::{ContainerInspectResponse, EventMessage};
use bollard::query_parameters::EventsOptionsBuilder;
use futures_util::TryStreamExt as _;
use orca_model::time::Timestamp;
use tokio::time::timeout;

use crate::docker::{Containers, format_seconds, now, timestamp};

/// SIGKILL alone is `docker kill`, which counts as a failure.
const SIGKILL: &str = "9";
/// The numbers and names of the signals that reload a process, unless they are its stop signal, as in the `haproxy`
/// image.
const RELOAD_SIGNALS: [(&str, &str); 3] = [("1", "HUP"), ("10", "USR1"), ("12", "USR2")];
/// The timeout for reading past events. It is short, because the engine has them in memory.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(2);

impl Containers<'_> {
    /// Whether an exited container was stopped from outside, while Orca did not receive the engine's events.
    pub(super) async fn was_interrupted(self, inspected: &ContainerInspectResponse) -> bool {
        let finished_at = inspected.state.as_ref().and_then(|state| state.finished_at.as_deref()).and_then(timestamp);
        // The engine loses its past events when it restarts, so an earlier exit is attributed to its shutdown.
        if precedes_engine_start(finished_at, self.docker.socket()) {
            return true;
        }

        let stop_signal =
            inspected.config.as_ref().and_then(|config| config.stop_signal.as_deref()).unwrap_or_default();
        let events = Box::pin(self.past_kill_events(inspected)).await.unwrap_or_default();
        let mut signals = events.iter().filter_map(|event| event.actor.as_ref()?.attributes.as_ref()?.get("signal"));
        signals.any(|signal| is_stop_signal(signal, stop_signal))
    }

    /// The `kill` events since the container's last start. The engine keeps only its last 256 events.
    async fn past_kill_events(self, inspected: &ContainerInspectResponse) -> Option<Vec<EventMessage>> {
        let started_at = timestamp(inspected.state.as_ref()?.started_at.as_deref()?)?;
        let filters = HashMap::from([("container", vec![inspected.id.clone()?]), ("event", vec!["kill".to_owned()])]);
        let options = EventsOptionsBuilder::default()
            .since(&format_seconds(started_at))
            .until(&format_seconds(now()))
            .filters(&filters)
            .build();

        let client = self.docker.client().ok()?;
        let events = timeout(HISTORY_TIMEOUT, client.events(Some(options)).try_collect::<Vec<_>>()).await.ok()?;
        events.ok()
    }
}

/// Whether the `signal` of a `kill` event starts an orderly stop. `stop_signal` is the container's, as a name or a
/// number.
pub(super) fn is_stop_signal(signal: &str, stop_signal: &str) -> bool {
    let stop_signal = stop_signal.to_ascii_uppercase();
    match RELOAD_SIGNALS.into_iter().find(|(number, _)| *number == signal) {
        Some((number, name)) => stop_signal == number || stop_signal.trim_start_matches("SIG") == name,
        None => signal != SIGKILL,
    }
}

/// Whether a container exited before the engine last started. The engine writes its PID file beside its socket at each
/// start, and the socket is created at each boot.
pub(super) fn precedes_engine_start(finished_at: Option<Timestamp>, socket: &Path) -> bool {
    let Some(finished_at) = finished_at else { return false };
    let finished_at = UNIX_EPOCH + Duration::from_millis(finished_at.0);

    let files = [socket.to_owned(), socket.with_extension("pid")];
    files.iter().filter_map(|file| fs::metadata(file).ok()?.modified().ok()).any(|written_at| finished_at < written_at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reload_signal_stops_only_a_container_that_has_it_as_its_stop_signal() {
        assert!(is_stop_signal("15", "") && is_stop_signal("10", "SIGUSR1") && is_stop_signal("1", "1"));
        assert!(!is_stop_signal("10", "") && !is_stop_signal("12", "SIGUSR1") && !is_stop_signal("9", ""));
    }

    #[test]
    fn an_exit_before_the_last_start_of_the_engine_is_an_interruption() {
        let directory = tempfile::tempdir().unwrap();
        for (name, seconds) in [("docker.sock", 10), ("docker.pid", 20)] {
            let file = fs::File::create(directory.path().join(name)).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds)).unwrap();
        }

        let socket = directory.path().join("docker.sock");
        let results = [5_000, 15_000, 25_000].map(|millis| precedes_engine_start(Some(Timestamp(millis)), &socket));
        assert_eq!(results, [true, true, false]);
    }
}
