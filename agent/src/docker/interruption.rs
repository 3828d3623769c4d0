//! Recognizes a container that the engine has stopped, as it does at a shutdown. Many servers exit with code 0 on SIGTERM, so
//! the code does not distinguish them from a task that has completed.

use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use orca_model::time::Timestamp;

/// SIGHUP, SIGUSR1 and SIGUSR2 reload a process. SIGKILL alone is `docker kill`, which counts as a failure.
const OTHER_SIGNALS: [&str; 4] = ["1", "9", "10", "12"];

/// Whether the `signal` of a `kill` event starts an orderly stop.
pub(super) fn is_stop_signal(signal: &str) -> bool {
    !OTHER_SIGNALS.contains(&signal)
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
