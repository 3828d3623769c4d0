//! Stops the node's replicas when the machine shuts down. systemd sends the same signal then as for a restart of Orca, which
//! must stop nothing, so the process queries systemd's pending jobs.
//!
//! The unit of every release is ordered after Docker and the network, so both are up until this process exits. systemd does
//! not stop the containers meanwhile, because runc creates their scopes without default dependencies. Docker would stop
//! them all together, and with `live-restore` not at all.

use std::convert::Infallible;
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
    if !systemd::is_service() || !is_machine_shutting_down().await {
        return;
    }

    info!("the machine is shutting down; draining and stopping the replicas");
    systemd::notify_status("Draining and stopping the replicas");
    let stop_replicas = async {
        tokio::select! {
            () = agent.stop_replicas() => info!("the replicas have stopped"),
            never = extend_stop_timeout() => match never {},
        }
    };
    stop_within(REPLICA_STOP_TIMEOUT, stop_replicas).await;
}

/// `systemctl is-system-running` would miss a shutdown that begins before the boot has finished.
async fn is_machine_shutting_down() -> bool {
    let mut command = Command::new("systemctl");
    command.args(["list-jobs", "--no-legend", "--full", SHUTDOWN_TARGET]);
    // systemd would attribute the child's notifications to the server.
    command.env_remove(systemd::SOCKET_VARIABLE).stdin(Stdio::null()).kill_on_drop(true);

    match timeout(QUERY_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => has_shutdown_job(&String::from_utf8_lossy(&output.stdout)),
        result => {
            warn!(?result, "cannot query systemd for a shutdown of the machine; the containers keep running");
            false
        }
    }
}

/// Each line has the ID, the unit, the type and the state of a job.
fn has_shutdown_job(jobs: &str) -> bool {
    jobs.lines().any(|line| line.split_whitespace().skip(1).take(2).eq([SHUTDOWN_TARGET, "start"]))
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
