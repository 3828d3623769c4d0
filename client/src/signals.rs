//! The signals that stop a server or a waiting command.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Receives SIGTERM and SIGINT. Signals that arrived before its creation are not reported.
#[derive(Debug)]
pub struct Signals {
    terminate: io::Result<Signal>,
    interrupt: io::Result<Signal>,
}

impl Signals {
    /// Installs the signal handlers.
    pub fn install() -> Signals {
        Signals { terminate: signal(SignalKind::terminate()), interrupt: signal(SignalKind::interrupt()) }
    }

    /// Never completes for a signal whose handler could not be installed.
    pub async fn recv(&mut self) {
        tokio::select! {
            () = next_signal(&mut self.terminate) => {}
            () = next_signal(&mut self.interrupt) => {}
        }
    }
}

async fn next_signal(signal: &mut io::Result<Signal>) {
    match signal {
        Ok(signal) => drop(signal.recv().await),
        Err(_) => std::future::pending().await,
    }
}
