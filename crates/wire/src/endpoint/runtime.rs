//! Detects the exit of the task that drives an endpoint. That task parses untrusted packets, and a panic would
//! otherwise leave an endpoint that accepts no connections and reports no error.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use tokio::sync::watch;
use tracing::error;

/// The Tokio runtime of one endpoint. It reports when the endpoint's driver task exits.
#[derive(Debug)]
pub(super) struct WatchedRuntime {
    has_spawned: AtomicBool,
    driver_exited: watch::Sender<bool>,
}

impl WatchedRuntime {
    pub fn new() -> (Arc<WatchedRuntime>, watch::Receiver<bool>) {
        let (driver_exited, receiver) = watch::channel(false);
        (Arc::new(WatchedRuntime { has_spawned: AtomicBool::new(false), driver_exited }), receiver)
    }
}

impl Runtime for WatchedRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let task = orca_task::spawn(future);
        // The first task drives the endpoint. The others drive connections, whose owners notice when they exit.
        if !self.has_spawned.swap(true, Ordering::Relaxed) {
            let driver_exited = self.driver_exited.clone();
            orca_task::spawn(async move {
                if let Err(join_error) = task.await {
                    error!(failed = %join_error, "the QUIC endpoint failed");
                }
                driver_exited.send_replace(true);
            });
        }
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_exit_of_the_first_task_is_reported() {
        let (runtime, mut driver_exited) = WatchedRuntime::new();
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        runtime.spawn(Box::pin(async move { panic!("{:?}", stopped.await) }));
        let (done, other) = tokio::sync::oneshot::channel::<()>();
        runtime.spawn(Box::pin(async move { drop(done) }));
        other.await.unwrap_err();
        assert!(!*driver_exited.borrow());
        drop(stop);
        driver_exited.wait_for(|has_exited| *has_exited).await.unwrap();
    }
}
