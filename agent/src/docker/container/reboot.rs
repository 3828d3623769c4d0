//! Recognizes a container that was started before the machine's current boot. Its exit code does not show that: an
//! orderly shutdown produces whatever code the process chooses, and a power failure produces 255.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bollard::models::ContainerState;
use orca_model::time::Timestamp;

use super::interruption;
use crate::docker::{now, timestamp};

/// The unit of the times in `/proc`: `USER_HZ` is 100 on every supported architecture.
const TICK: Duration = Duration::from_millis(10);
/// The position of `starttime` among the fields that follow the command name in `/proc/PID/stat`.
const START_TIME_INDEX: usize = 19;

/// How long an exited container ran, if it was started before the current boot.
pub(super) fn uptime_before_reboot(state: &ContainerState, socket: &Path) -> Option<Duration> {
    // A reboot also restarts the engine. Without this test, a clock that was set forward would look like a reboot.
    let started_at = state.started_at.as_deref().and_then(timestamp)?;
    if !interruption::precedes_engine_start(Some(started_at), socket) {
        return None;
    }

    let age = init_age(&fs::read_to_string("/proc/uptime").ok()?, &fs::read_to_string("/proc/1/stat").ok()?)?;
    uptime_before(now() - age, started_at, state.finished_at.as_deref().and_then(timestamp))
}

/// The time since the start of the init process. The kernel's uptime would miss the reboot of a system container.
fn init_age(uptime: &str, stat: &str) -> Option<Duration> {
    let uptime = Duration::try_from_secs_f64(uptime.split_whitespace().next()?.parse().ok()?).ok()?;
    let (_, fields) = stat.rsplit_once(')')?;
    let start_ticks: u32 = fields.split_whitespace().nth(START_TIME_INDEX)?.parse().ok()?;

    uptime.checked_sub(TICK * start_ticks)
}

/// How long a container ran, if it started before `booted_at`. After a power failure, the engine has no true finish
/// time, so the boot is the best estimate.
fn uptime_before(booted_at: Timestamp, started_at: Timestamp, finished_at: Option<Timestamp>) -> Option<Duration> {
    let finished_at = finished_at.filter(|at| (started_at..booted_at).contains(at)).unwrap_or(booted_at);
    (started_at < booted_at).then(|| finished_at.since(started_at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_boot_is_the_start_of_the_init_process() {
        // The process started 2,550 ticks, or 25.5 seconds, after the kernel.
        let stat = "1 (an) init) S 0 1 1 0 -1 4194560 9 9 9 9 9 9 9 9 20 0 1 0 2550 170000 3000";
        assert_eq!(init_age("100.50 380.12\n", stat), Some(Duration::from_secs(75)));

        for (uptime, stat) in [("", stat), ("-1", stat), ("1e99", stat), ("10.0", stat), ("100.0", "1 (init) S")] {
            assert_eq!(init_age(uptime, stat), None, "{uptime} {stat}");
        }
    }

    #[test]
    fn a_container_of_an_earlier_boot_ran_until_its_exit_or_at_most_until_the_boot() {
        let booted_at = Timestamp(9_000);
        let finish_times = [Some(Timestamp(4_000)), Some(Timestamp(9_500)), Some(Timestamp(500)), None];
        let uptimes = finish_times.map(|finished_at| uptime_before(booted_at, Timestamp(1_000), finished_at));

        assert_eq!(uptimes, [3, 8, 8, 8].map(|seconds| Some(Duration::from_secs(seconds))));
        assert_eq!(uptime_before(booted_at, Timestamp(9_100), Some(Timestamp(9_500))), None);
    }
}
