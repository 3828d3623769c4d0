//! Graceful shutdown without dropping requests.
//!
//! No process accepts connections between this one and the next, so as much waiting as possible happens while the
//! listeners are still open:
//!
//! 1. Everything keeps running until no slow request is in flight.
//! 2. The control plane stops and keep-alive connections are closed. The proxy still accepts.
//! 3. The listeners close, and recently started requests finish: first those of this node's clients, then those from other
//!    nodes. The remaining streams are closed.
//!
//! In a handover, a new server process (the successor) takes over the sockets of the running one (the predecessor). The
//! mesh is the userspace transport that carries service traffic between nodes.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use orca_agent::Mesh;
use orca_client::exit::Failure;
use orca_client::signals::Signals;
use orca_dataplane::DataPlane;
use orca_dataplane::drain::REQUEST_AGE_MAX;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{Server, data_dir};
use crate::daemon::handover::PredecessorProcess;
use crate::daemon::systemd;

/// The time limit for steps 1 and 2.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The part of `DRAIN_TIMEOUT` that is reserved for step 2, which takes longer only while clients reuse idle connections.
const KEEP_ALIVE_CLOSE_TIME: Duration = Duration::from_secs(1);
/// The time for a connected client to send its request, or to read the end of its response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(1);
/// The time to flush finished responses when streams are closed, and to send the mesh's closing packets.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The time for the control plane to hand over leadership and close its store.
const CONTROL_STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The time limit for the whole shutdown. The unit's `TimeoutStopSec` is longer.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(35);
/// The file in the data directory with the number of streams that the last shutdown closed.
const CLOSED_STREAMS_FILE: &str = "closed-streams";

/// The parts of a process that carry traffic.
pub struct Drain<'a> {
    pub dataplane: &'a DataPlane,
    pub mesh: &'a Mesh,
    pub predecessor: Option<&'a PredecessorProcess>,
    pub data_dir: &'a Path,
}

impl Server {
    /// Stops this process gracefully, if that is possible in time. Containers keep running.
    pub async fn stop(self) {
        let Server {
            dataplane,
            mesh,
            agent,
            control,
            control_stop,
            predecessor,
            lock,
            data_dir,
            control_address,
            _modules,
            ..
        } = self;

        agent.forwarded_connections().prepare_stop();
        let drain =
            Drain { dataplane: &dataplane, mesh: &mesh, predecessor: predecessor.as_ref(), data_dir: &data_dir };
        stop_within(STOP_TIMEOUT, drain.run(stop_control(&control_stop, control))).await;
        drop(agent);

        if let Some(address) = control_address {
            data_dir::remove_recorded_address(&data_dir, address);
        }
        drop(lock);
    }
}

impl Drain<'_> {
    /// Runs the three steps of the shutdown. `leave_cluster` runs in step 2.
    pub async fn run(&self, leave_cluster: impl Future<Output = ()>) {
        let Drain { dataplane, mesh, predecessor, data_dir } = *self;
        let deadline = Instant::now() + DRAIN_TIMEOUT;

        info!(in_flight = dataplane.unfinished().count, "stopping: waiting for requests in flight");
        mesh.drain();
        // systemd signals only the main process, and kills the others when that one has exited.
        if let Some(predecessor) = predecessor {
            predecessor.terminate();
        }

        self.wait_for_slow_requests(deadline - KEEP_ALIVE_CLOSE_TIME).await;
        tokio::join!(dataplane.end_keep_alive(), leave_cluster);
        self.wait_for_slow_requests(deadline).await;

        orca_task::spawn(dataplane.clone().shutdown(Duration::MAX));
        let listeners_closed_at = Instant::now();
        // The order of the checks matters: the request of a connection that has closed has already been counted.
        let has_clients = || {
            dataplane.expects_requests() && listeners_closed_at.elapsed() < CLIENT_TIMEOUT
                || dataplane.unfinished_in_proxy().has_ordinary
        };
        wait_while(has_clients).await;

        // Not earlier: a replica on another node may need a new connection to this one, for example to its database, to
        // finish one of those requests.
        mesh.refuse_new_streams();
        wait_while(|| dataplane.unfinished().has_ordinary).await;

        let count = dataplane.unfinished().count;
        if count > 0 {
            warn!(count, "closing streams and connections that are still open");
            record_closed_streams(data_dir, count);
        }
        dataplane.clone().shutdown(if count > 0 { FLUSH_TIMEOUT } else { CLIENT_TIMEOUT }).await;
        // If another node misses the closing packet, this node's next process resets that connection.
        let _ = timeout(FLUSH_TIMEOUT, mesh.close("Orca is stopping on that node")).await;
    }

    /// Waits until no slow request is in flight here or in an earlier process.
    async fn wait_for_slow_requests(&self, deadline: Instant) {
        let settled = async {
            if let Some(predecessor) = self.predecessor {
                predecessor.exited().await;
            }
            while self.dataplane.unfinished().has_slow {
                sleep(POLL_INTERVAL).await;
            }
        };
        // Streams may never finish.
        let _ = timeout_at(deadline, settled).await;
    }
}

/// Waits for the last requests. The caller counts those that remain after the timeout.
async fn wait_while(is_busy: impl Fn() -> bool) {
    let deadline = Instant::now() + REQUEST_AGE_MAX;
    while is_busy() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}

/// Appends the count, because earlier processes that were still draining stop at the same time.
fn record_closed_streams(data_dir: &Path, count: usize) {
    use io::Write as _;
    let file = fs::File::options().create(true).append(true).open(data_dir.join(CLOSED_STREAMS_FILE));
    // The log has the count too.
    let _ = file.and_then(|mut file| file.write_all(format!("{count}\n").as_bytes()));
}

/// Shows in the log and in `systemctl status` how many streams the previous stop closed.
pub fn report_previous_shutdown(data_dir: &Path) {
    let file = data_dir.join(CLOSED_STREAMS_FILE);
    let Ok(text) = fs::read_to_string(&file) else { return };
    let count = text.lines().filter_map(|line| line.parse().ok()).fold(0, usize::saturating_add);
    info!(count, "the previous stop closed streams and connections");
    systemd::notify_status(&format!("Streams closed by the previous stop: {count}"));
    if let Err(error) = fs::remove_file(&file) {
        warn!(%error, file = %file.display(), "cannot remove the file; the next start reports the same streams again");
    }
}

pub async fn stop_control(control_stop: &CancellationToken, control: JoinHandle<Result<(), Failure>>) {
    control_stop.cancel();
    if !control.is_finished() && timeout(CONTROL_STOP_TIMEOUT, control).await.is_err() {
        warn!("the control plane did not stop in time; a write to its disk may be blocked");
    }
}

/// Waits for a graceful shutdown, until `max` elapses or another stop signal arrives.
pub async fn stop_within(max: Duration, shutdown: impl Future<Output = ()>) {
    let mut signals = Signals::install();
    tokio::select! {
        result = timeout(max, shutdown) => {
            if result.is_err() {
                warn!("shutdown did not complete within {} s; exiting anyway", max.as_secs());
            }
        }
        () = signals.recv() => info!("received a second signal; exiting immediately"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_shutdown_that_never_completes_is_abandoned() {
        let limit = Duration::from_secs(20);
        timeout(limit, stop_within(Duration::ZERO, std::future::pending())).await.unwrap();
    }
}
