//! Stops the node's replicas when the machine shuts down. systemd sends the same signal then as for a restart of Orca, which
//! must stop nothing, so the process queries systemd's pending jobs. They also show a stop of the unit alone, which
//! moves only the floating address.
//!
//! The unit of every release is ordered after Docker and the network, so both are up until this process exits. systemd does
//! not stop the containers meanwhile, because runc creates their scopes without default dependencies. Docker would stop
//! them all together, and with `live-restore` not at all.

use std::convert::Infallible;
use std::fs;
use std::process::Stdio;
use std::time::Duration;

use orca_agent::Agent;
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::shutdown::{STOP_TIMEOUT, stop_within};
use super::systemd;

/// The unit that every reboot, power-off and halt starts after the services have stopped.
const SHUTDOWN_TARGET: &str = "shutdown.target";
/// Together with [`STOP_TIMEOUT`], this is within the unit's `TimeoutStopSec`.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits very long grace periods. systemd forces a reboot after 30 minutes.
const REPLICA_STOP_TIMEOUT: Duration = Duration::from_secs(25 * 60);
/// The interval between extensions of the unit's stop timeout.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(5);
/// Each extension includes the stop of the process itself. A process that hangs delays the shutdown no longer than this.
const EXTENSION: Duration = STOP_TIMEOUT.saturating_add(Duration::from_secs(15));

/// Drains and stops the replicas if the machine is shutting down. The proxy and the control plane keep running meanwhile.
pub async fn stop_replicas_if_due(agent: &Agent) {
    if !systemd::is_service() {
        return;
    }

    let unit = fs::read_to_string("/proc/self/cgroup").ok().and_then(|cgroups| own_unit(&cgroups));
    let jobs = list_jobs(unit.as_deref()).await;
    if !has_shutdown_job(&jobs) {
        if unit.is_some_and(|unit| has_job(&jobs, [unit.as_str(), "stop"])) {
            hand_over_floating_address(agent).await;
        }
        return;
    }

    info!("the machine is shutting down; draining and stopping the replicas");
    systemd::notify_status("Draining and stopping the replicas");
    let stop_replicas = async {
        tokio::select! {
            ((), ()) = async { tokio::join!(agent.stop_replicas(), agent.hand_over_floating_address()) } => info!("the replicas have stopped"),
            never = extend_stop_timeout() => match never {},
        }
    };
    stop_within(REPLICA_STOP_TIMEOUT, stop_replicas).await;
}

async fn hand_over_floating_address(agent: &Agent) {
    tokio::select! {
        biased;
        () = agent.hand_over_floating_address() => {}
        never = extend_stop_timeout() => match never {},
    }
}

/// The last part of the path of a service's control group is the name of its unit.
fn own_unit(cgroups: &str) -> Option<String> {
    let mut names = cgroups.lines().filter_map(|line| line.rsplit('/').next());
    names.find(|name| name.ends_with(".service")).map(str::to_owned)
}

/// `systemctl is-system-running` would miss a shutdown that begins before the boot has finished.
async fn list_jobs(unit: Option<&str>) -> String {
    let mut command = Command::new("systemctl");
    command.args(["list-jobs", "--no-legend", "--full", SHUTDOWN_TARGET]).args(unit);
    // systemd would attribute the child's notifications to the server.
    command.env_remove(systemd::SOCKET_VARIABLE).stdin(Stdio::null()).kill_on_drop(true);

    match timeout(QUERY_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => String::from_utf8_lossy(&output.stdout).into_owned(),
        result => {
            warn!(?result, "cannot query systemd for a shutdown of the machine; the containers keep running");
            String::new()
        }
    }
}

fn has_shutdown_job(jobs: &str) -> bool {
    has_job(jobs, [SHUTDOWN_TARGET, "start"])
}

/// Each line has the ID, the unit, the type and the state of a job.
fn has_job(jobs: &str, unit_and_type: [&str; 2]) -> bool {
    jobs.lines().any(|line| line.split_whitespace().skip(1).take(2).eq(unit_and_type))
}

async fn extend_stop_timeout() -> Infallible {
    loop {
        systemd::extend_timeout(EXTENSION);
        sleep(EXTENSION_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_start_job_of_the_shutdown_target_is_a_shutdown() {
        assert!(has_shutdown_job(" 412 shutdown.target start waiting\n"));
        for jobs in ["", "No jobs running.\n", "7 shutdown.target stop waiting\n", "7 orca.service restart running\n"] {
            assert!(!has_shutdown_job(jobs), "{jobs}");
        }
    }
}
