//! The predecessor's side of a handover. It serves until the successor does, and then drains for as long as any of its
//! connections is open. The `handover` module defines the protocol.
//!
//! The successor is the new server process. The mesh is the userspace transport for service traffic between nodes.

use std::time::Duration;

use orca_agent::{ForwardedConnections, Mesh};
use orca_client::signals::Signals;
use orca_dataplane::DataPlane;
use orca_model::report::traffic::HandoverCounters;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::{info, warn};

use super::Server;
use super::data_dir::lock;
use super::shutdown::{Drain, STOP_TIMEOUT, stop_control, stop_within};
use crate::daemon::handover::{HandoverListener, Successor, SuccessorConnection};
use crate::daemon::systemd;

/// How long both processes serve DNS queries. The successor starts when it has its first routing tables.
const RESOLVER_OVERLAP: Duration = Duration::from_secs(1);
/// The time for nodes without a connection to this one to learn the successor's mesh port. Nodes with a connection
/// close it once they have learned the port.
const MESH_OVERLAP: Duration = Duration::from_secs(5);
const MESH_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Server {
    /// Lets a successor take over. The agent and the control plane stop first; the proxy stops accepting when the successor
    /// serves. A signal stops this process as it stops any other.
    pub(super) async fn hand_over(self, listener: HandoverListener, mut successor: Successor) {
        info!("handing over to a successor");
        let Server {
            dataplane,
            mesh,
            agent,
            control,
            control_stop,
            predecessor_counters,
            predecessor,
            lock: data_lock,
            data_dir,
            _modules,
            ..
        } = self;

        let mut signals = Signals::install();
        // Containers can resolve services until the successor serves their queries.
        let resolver = agent.stop_except_discovery();
        let forwarded_connections = resolver.forwarded_connections();
        stop_control(&control_stop, control).await;

        let mut data_lock = Some(data_lock);
        let mut state = HandoverState {
            dataplane: dataplane.clone(),
            forwarded_connections: forwarded_connections.clone(),
            predecessor_counters,
            lost_successors: 0,
        };
        let mut reporter = None;

        let handed_over = async {
            let connection = loop {
                // The lock now belongs to the successor.
                drop(data_lock.take());
                let sent = match dataplane.listeners() {
                    Ok(listeners) => successor.send_listeners(listeners).await,
                    Err(error) => Err(error),
                };
                let serving = match sent {
                    Ok(mut connection) => {
                        let serving = connection.wait_until_serving(|| state.counters()).await;
                        state.lost_successors += u64::from(serving.is_err());
                        serving.map(|()| connection)
                    }
                    Err(error) => Err(error),
                };

                match serving {
                    Ok(connection) => break Some(connection),
                    Err(error) => warn!(
                        %error,
                        "the successor failed; this process keeps serving with its current routes, but without \
                         a control plane or agent; run `orca server --take-over` again"
                    ),
                }

                // No other server may start here while this process serves. Another process may already hold the lock.
                data_lock = lock(&data_dir).ok();
                match listener.accept().await {
                    Ok(next) => successor = next,
                    Err(error) => {
                        warn!(%error, "handovers are no longer possible: the handover socket cannot be used");
                        break None;
                    }
                }
            };

            systemd::disable_notifications();
            forwarded_connections.hand_over();
            // The reports run in a separate task, so that they continue while a signal stops this process.
            reporter = connection.map(|connection| orca_task::spawn(report_counters(connection, state)));

            let forwarding = async {
                sleep(RESOLVER_OVERLAP).await;
                drop(resolver);
                forwarded_connections.drain(Duration::MAX).await;
            };
            tokio::join!(dataplane.clone().shutdown(Duration::MAX), forwarding, close_when_unused(&mesh, &dataplane));
            // Module instances may continue after their responses, until their own timeouts.
            while dataplane.services().has_background_work() {
                sleep(MESH_POLL_INTERVAL).await;
            }

            wait_for_final_report(&mut reporter).await;
            // A stop reaches earlier processes only through this one.
            if let Some(predecessor) = &predecessor {
                predecessor.exited().await;
            }
            info!("all connections of the previous server process have closed");
        };

        tokio::select! {
            () = handed_over => {}
            () = signals.recv() => {
                systemd::notify_stopping();
                forwarded_connections.prepare_stop();
                let shutdown = async {
                    let drain = Drain {
                        dataplane: &dataplane,
                        mesh: &mesh,
                        predecessor: predecessor.as_ref(),
                        data_dir: &data_dir,
                    };
                    drain.run(async {}).await;
                    forwarded_connections.drain(Duration::ZERO).await;
                    wait_for_final_report(&mut reporter).await;
                };
                stop_within(STOP_TIMEOUT, shutdown).await;
            }
        }
    }
}

/// Frees the mesh port for a later process, even if streams to local replicas keep this one alive.
async fn close_when_unused(mesh: &Mesh, dataplane: &DataPlane) {
    if mesh.has_peers() {
        sleep(MESH_OVERLAP).await;
        while dataplane.expects_requests() || dataplane.services().has_background_work() || mesh.release() {
            sleep(MESH_POLL_INTERVAL).await;
        }
    }
    mesh.close("another process has taken over on that node").await;
}

/// The traffic counts that this server passes to its successor.
struct HandoverState {
    dataplane: DataPlane,
    forwarded_connections: ForwardedConnections,
    /// The counts received from the predecessor.
    predecessor_counters: Option<watch::Receiver<HandoverCounters>>,
    /// The number of successors that committed and then died. Their counts are lost, and may already have been
    /// reported.
    lost_successors: u64,
}

impl HandoverState {
    fn counters(&self) -> HandoverCounters {
        let mut counters = self.dataplane.handover_counters(orca_wire::clock::monotonic_now());
        self.forwarded_connections.add_to(&mut counters);
        counters.traffic.gaps += self.lost_successors;
        if let Some(inherited) = &self.predecessor_counters {
            counters.inherit(&inherited.borrow());
        }
        counters
    }
}

async fn report_counters(connection: SuccessorConnection, state: HandoverState) {
    if let Err(error) = connection.report_until_final(|| state.counters()).await {
        warn!(%error, "failed to report in-flight requests to the successor");
    }
}

/// Waits until the final counters have been sent. They may come from this server's predecessor.
async fn wait_for_final_report(reporter: &mut Option<JoinHandle<()>>) {
    if let Some(reporter) = reporter {
        // A panic in the task was already reported.
        let _ = reporter.await;
    }
}
