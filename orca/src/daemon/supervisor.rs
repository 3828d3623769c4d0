//! Supervises the control plane of this node, and restarts it with backoff when it fails.

use std::time::{Duration, Instant};

use orca_client::exit::{Exit, Failure};
use orca_control::{ApiListener, Control, Handle, RunError, StartError};
use orca_model::backoff::Backoff;
use orca_wire::cause::error_chain;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

/// The delays before a failed control plane is reopened. They are reset once it has run for longer than the maximum.
const REOPEN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), REOPEN_DELAY_MAX);
const REOPEN_DELAY_MAX: Duration = Duration::from_secs(15);

/// The state of this node's control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ControlPlaneState {
    Opening,
    Open,
    Failed { reason: String },
}

/// Runs the control plane behind the API ports. A control plane that fails is reopened indefinitely, because the cause
/// (a full disk, a missing key) may be fixed. Meanwhile services keep running and requests use the existing routes;
/// changes are refused, and clients receive the reason.
pub struct Supervisor {
    pub config: orca_control::Config,
    pub listener: ApiListener,
    pub state: watch::Sender<ControlPlaneState>,
    pub stop: CancellationToken,
}

impl Supervisor {
    /// Runs until stopped. Fails at start-up if the key for decrypting secrets belongs to another cluster, which is an
    /// operator error that should be visible immediately.
    pub async fn supervise(self, mut opened: Option<(Control, Handle)>) -> Result<(), Failure> {
        let mut backoff = REOPEN_BACKOFF;
        let mut logged_reason = String::new();

        loop {
            let attempt = match opened.take() {
                Some(opened) => Ok(opened),
                None => tokio::select! {
                    attempt = Control::open(&self.config, &self.listener) => attempt,
                    () = self.pause_unless_stopped(Duration::MAX) => {
                        self.listener.close().await;
                        return Ok(());
                    }
                },
            };

            let reason = match attempt {
                Ok((control, handle)) => {
                    if !logged_reason.is_empty() {
                        info!("the control plane has started");
                    }
                    self.state.send_replace(ControlPlaneState::Open);

                    let started = Instant::now();
                    let Err(error) = Box::pin(self.run(control, handle)).await else { return Ok(()) };

                    if matches!(error, RunError::Endpoint(_)) {
                        // No client can be served any more, and only a process restart reopens the endpoint.
                        return Err(Failure::from_error(Exit::General, &error));
                    }
                    if started.elapsed() > REOPEN_DELAY_MAX {
                        backoff.reset();
                        logged_reason.clear();
                    }
                    error_chain(&error)
                }
                Err(error) if error.is_wrong_key() && *self.state.borrow() == ControlPlaneState::Opening => {
                    return Err(start_failure(error));
                }
                Err(error) => error_chain(&error),
            };

            if logged_reason != reason {
                error!(
                    why = reason,
                    "the control plane cannot start: running services are not affected, but nothing can be changed; \
                     Orca retries until the cause is fixed"
                );
                logged_reason.clone_from(&reason);
            }

            self.listener.set_unavailable(reason.clone());
            self.state.send_replace(ControlPlaneState::Failed { reason });

            self.pause_unless_stopped(backoff.next_delay()).await;
            if self.stop.is_cancelled() {
                self.listener.close().await;
                return Ok(());
            }
        }
    }

    async fn run(&self, control: Control, handle: Handle) -> Result<(), RunError> {
        let mut running = std::pin::pin!(control.run());
        tokio::select! {
            result = &mut running => result,
            () = self.stop.cancelled() => {
                handle.shutdown();
                running.await
            }
        }
    }

    /// Pauses, and responds to clients with the reason meanwhile. Returns early on a stop request.
    async fn pause_unless_stopped(&self, pause: Duration) {
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = self.stop.cancelled() => {}
            never = self.listener.serve_without_control() => match never {},
        }
    }
}

/// Converts a start error of the control plane for display in the terminal.
pub fn start_failure(error: StartError) -> Failure {
    let failure = Failure::from_error(Exit::General, &error);
    match error {
        StartError::Http { .. } | StartError::Quic { .. } => {
            failure.with_fix("stop the process that uses the port, or choose another with --listen ADDR:PORT")
        }
        _ => failure,
    }
}

/// Waits until the control plane has opened or failed to open. Returns an error if this process must not continue.
pub async fn wait_for_open_attempt(
    control: &mut JoinHandle<Result<(), Failure>>,
    state: &mut watch::Receiver<ControlPlaneState>,
) -> Result<(), Failure> {
    tokio::select! {
        // A dropped sender means that the task has exited. The other branch reports the cause.
        Ok(_) = state.wait_for(|state| *state != ControlPlaneState::Opening) => Ok(()),
        result = control => result.map_err(|panicked| Failure::from_error(Exit::General, &panicked))?,
    }
}
