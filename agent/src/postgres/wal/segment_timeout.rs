//! Completes a WAL segment that PostgreSQL keeps open for longer than its `archive_timeout`.
//!
//! The server's checkpointer enforces that timeout. It starts while the server is still in recovery, when the timeout
//! does not apply, and then sleeps for `checkpoint_timeout`, which is five minutes by default. A task for each server
//! therefore checks the age of the oldest commit in the open segment. It continues without a leader.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use orca_backup::wal::oldest_open_commit;
use orca_model::time::Timestamp;
use orca_model::volume::Location;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::clock::now;
use crate::docker::Docker;
use crate::in_span;
use crate::postgres::server;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Slightly more than `archive_timeout`, so that a server that enforces it needs no session.
const OVERDUE_AGE: Duration = Duration::from_secs(62);
/// The promised limit for the age of a commit that is not archived.
const STALL_AGE: Duration = Duration::from_secs(90);
/// Leaves time for a reload and the upload before [`STALL_AGE`].
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The task for one server, which ends when this is dropped.
#[derive(Debug)]
pub struct SegmentTimeout {
    pub location: Location,
    stall: Arc<Mutex<Option<String>>>,
}

struct Enforcer {
    docker: Docker,
    location: Location,
    /// A path through the server's process, so it is searched again after a restart.
    wal_directory: Option<PathBuf>,
    /// The commit whose segment the last check tried to complete.
    overdue_commit: Option<Timestamp>,
}

impl SegmentTimeout {
    pub fn start(docker: &Docker, location: &Location) -> SegmentTimeout {
        let stall = Arc::default();
        let enforcer =
            Enforcer { docker: docker.clone(), location: location.clone(), wal_directory: None, overdue_commit: None };
        orca_task::spawn(enforcer.run(Arc::downgrade(&stall)));
        SegmentTimeout { location: location.clone(), stall }
    }

    /// The reason to report if a commit is too old, and its segment cannot be completed.
    pub fn stall(&self) -> Option<String> {
        self.stall.lock().clone()
    }
}

impl Enforcer {
    async fn run(mut self, stall: Weak<Mutex<Option<String>>>) {
        while let Some(stall) = stall.upgrade() {
            let reason = Box::pin(self.check()).await;
            *stall.lock() = reason;
            drop(stall);
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Completes the open segment if it is overdue. Returns the reason for a stall.
    async fn check(&mut self) -> Option<String> {
        let previous = self.overdue_commit.take();
        let commit = self.find_oldest_commit().await.filter(|at| now().since(*at) >= OVERDUE_AGE)?;
        self.overdue_commit = Some(commit);

        let failure = match timeout(SWITCH_TIMEOUT, server::switch_segment(&self.docker, &self.location)).await {
            Ok(result) => result.err()?,
            Err(_) => "the server does not respond".to_owned(),
        };

        // A reload wakes the checkpointer without a session. It is the second choice, and is not repeated, because it
        // also applies any changes of the configuration files.
        if previous != Some(commit) {
            if let Err(error) = server::reload(&self.docker, &self.location).await {
                debug!(error, "cannot wake a PostgreSQL server whose WAL segment is overdue");
            }
            return None;
        }

        (now().since(commit) >= STALL_AGE).then(|| {
            let seconds = STALL_AGE.as_secs();
            format!("a commit has waited {seconds} s for PostgreSQL to complete its segment, and Orca cannot do so: {failure}")
        })
    }

    /// Also `None` while no server runs, which has a finding of its own.
    async fn find_oldest_commit(&mut self) -> Option<Timestamp> {
        let directory = match self.wal_directory.take() {
            Some(directory) => directory,
            None => server::find_wal_directory(&self.docker, &self.location).await.ok()?,
        };

        let path = directory.clone();
        let commit = in_span::spawn_blocking(move || oldest_open_commit(&path)).await.ok()?.ok()?;
        self.wal_directory = Some(directory);
        commit
    }
}
