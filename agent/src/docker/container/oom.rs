//! Determines whether a container exited because of an OOM kill.
//!
//! On a busy machine, containerd can send the OOM event after the exit, or not at all if the cgroup is removed first
//! (containerd issue 8893). Docker then reports an ordinary SIGKILL. The kernel's host-wide count of OOM kills outlasts
//! the cgroup, so a recent kill is attributed to a container with a memory limit that was killed, but not by Docker.

use std::collections::VecDeque;
use std::time::Duration;

use orca_model::collections::SortedSet;
use tokio::time::Instant;

use crate::host::facts::cgroup::parse_counter;

const EXIT_BY_SIGKILL: i64 = 137;
/// How long a kill can be attributed to an exit. It exceeds the longest interval between two samples.
const KILL_ATTRIBUTION_WINDOW: Duration = Duration::from_secs(45);
/// The number of kills that are recorded from one sample.
const KILLS_PER_SAMPLE_MAX: u64 = 256;

/// The number of OOM kills since the host started.
pub(super) fn kernel_count() -> Option<u64> {
    parse_counter(&std::fs::read_to_string("/proc/vmstat").ok()?, "oom_kill")
}

/// Docker's information about an exit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Termination {
    pub(super) code: i64,
    pub(super) oom_killed: bool,
    pub(super) has_memory_limit: bool,
}

#[derive(Debug, Default)]
pub(super) struct OomKills {
    /// The latest sample of [`kernel_count`], and its time.
    last_kill_count: Option<(u64, Instant)>,
    /// The earliest possible time of each kill that is not attributed to an exit.
    unattributed_kills: VecDeque<Instant>,
    /// Containers with an `oom` event since their start.
    containers_with_oom_event: SortedSet<String>,
    /// Containers that Docker has sent a signal since their start.
    signalled_containers: SortedSet<String>,
}

impl OomKills {
    /// Adds a sample of [`kernel_count`]. New kills are dated at the previous sample, their earliest possible time.
    pub(super) fn record_count(&mut self, count: Option<u64>, now: Instant) {
        let previous = std::mem::replace(&mut self.last_kill_count, count.map(|count| (count, now)));
        if let (Some((previous, since)), Some(count)) = (previous, count) {
            let kills = count.saturating_sub(previous).min(KILLS_PER_SAMPLE_MAX);
            self.unattributed_kills.extend((0..kills).map(|_| since));
        }
        self.unattributed_kills.retain(|since| now.duration_since(*since) <= KILL_ATTRIBUTION_WINDOW);
    }

    pub(super) fn record_oom_event(&mut self, container: String) {
        self.containers_with_oom_event.insert(container);
    }

    pub(super) fn record_signal(&mut self, container: String) {
        self.signalled_containers.insert(container);
    }

    /// Discards the events of a container's previous run.
    pub(super) fn forget(&mut self, container: &str) {
        self.containers_with_oom_event.remove(container);
        self.signalled_containers.remove(container);
    }

    /// Whether the container ran out of memory. Each kill of the kernel's count is attributed at most once.
    pub(super) fn attribute_oom_kill(&mut self, container: &str, exit: Termination) -> bool {
        let is_reported = exit.oom_killed || self.containers_with_oom_event.contains(container);
        let is_candidate =
            exit.code == EXIT_BY_SIGKILL && exit.has_memory_limit && !self.signalled_containers.contains(container);
        self.forget(container);
        if !is_reported && !is_candidate {
            return false;
        }

        // A kill that Docker has reported is consumed too, so that it is not attributed to another container.
        let is_counted = self.unattributed_kills.pop_front().is_some();
        is_reported || is_counted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KILLED: Termination = Termination { code: 137, oom_killed: false, has_memory_limit: true };

    /// The state after one kill, which happened at most `age` ago.
    fn one_kill(age: Duration) -> OomKills {
        let mut kills = OomKills::default();
        let start = Instant::now();
        kills.record_count(Some(7), start);
        kills.record_count(Some(8), start + age);
        kills
    }

    #[test]
    fn a_kill_without_an_event_is_attributed_once() {
        let mut kills = one_kill(KILL_ATTRIBUTION_WINDOW);
        assert!(kills.attribute_oom_kill("a", KILLED));
        assert!(!kills.attribute_oom_kill("b", KILLED));
    }

    #[test]
    fn a_kill_is_not_attributed_to_an_exit_with_another_cause() {
        let mut kills = one_kill(Duration::ZERO);
        kills.record_signal("stopped".to_owned());
        assert!(!kills.attribute_oom_kill("stopped", KILLED));
        assert!(!kills.attribute_oom_kill("exited", Termination { code: 1, ..KILLED }));
        assert!(!kills.attribute_oom_kill("unlimited", Termination { has_memory_limit: false, ..KILLED }));
        kills.record_oom_event("reported".to_owned());
        assert!(kills.attribute_oom_kill("reported", KILLED));
        // The reported kill has consumed the only counted one.
        assert!(!kills.attribute_oom_kill("other", KILLED));
    }

    #[test]
    fn old_kills_are_not_attributed() {
        assert!(!one_kill(KILL_ATTRIBUTION_WINDOW + Duration::from_secs(1)).attribute_oom_kill("a", KILLED));

        // The kills that precede the first sample have no known time.
        let mut kills = OomKills::default();
        kills.record_count(Some(7), Instant::now());
        assert!(!kills.attribute_oom_kill("a", KILLED));
    }

    #[test]
    fn an_oom_kill_reported_by_docker_needs_no_kernel_count_and_applies_to_one_run() {
        let mut kills = OomKills::default();
        assert!(kills.attribute_oom_kill("a", Termination { oom_killed: true, ..KILLED }));
        kills.record_oom_event("a".to_owned());
        kills.forget("a");
        assert!(!kills.attribute_oom_kill("a", Termination { code: 1, ..KILLED }));
    }
}
