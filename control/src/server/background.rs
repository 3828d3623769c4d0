//! The table of background tasks. They start with the control plane on every server, never return, and are dropped
//! when it stops. A task for the leader waits until its server leads.

use std::convert::Infallible;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use orca_model::command::{Command, Entry};
use orca_task::BoxFuture;
use orca_wire::cause::error_chain;
use tokio::sync::mpsc;
use tracing::{debug, warn};

use super::renewal::renew_periodically;
use crate::api::deploy::{replication, update};
use crate::api::health::{LogWait, evaluate};
use crate::auth::Refusal;
use crate::certificate::acme::AcmeIssuer;
use crate::config::Layout;
use crate::core::Core;
use crate::image::auto_update::{self, UpdateChecks};
use crate::listener::ApiListener;
use crate::notify::Notifier;
use crate::raft::health;
use crate::{backup, clock, git, image, postgres, tasks, volume};

/// What the tasks need besides [`Core`].
#[derive(Debug)]
pub struct TaskInputs {
    pub acme_issuer: AcmeIssuer,
    pub notifier: Notifier,
    /// Rejected requests that are to be recorded as audit events.
    pub refused: mpsc::Receiver<Refusal>,
    pub layout: Layout,
    /// The host names and addresses in the HTTP API's certificate.
    pub names: Vec<String>,
}

/// Whether a [rehearsal](crate::rehearsal) runs a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InRehearsal {
    Runs,
    /// The task contacts external services.
    Skipped,
}

pub async fn run(core: &Arc<Core>, api_listener: &ApiListener, inputs: TaskInputs) -> Infallible {
    // Only a restore changes this.
    let is_rehearsal = core.raft.state().recovery.is_rehearsal;
    let mut running = FuturesUnordered::new();
    for (in_rehearsal, task) in table(core, api_listener, inputs) {
        if !is_rehearsal || in_rehearsal == InRehearsal::Runs {
            running.push(task);
        }
    }
    running.next().await.expect("the table has tasks that always run")
}

fn table(
    core: &Arc<Core>,
    api_listener: &ApiListener,
    inputs: TaskInputs,
) -> Vec<(InRehearsal, BoxFuture<'static, Infallible>)> {
    let TaskInputs { acme_issuer, notifier, refused, layout, names } = inputs;
    let update_checks = UpdateChecks {
        guard: |core, update| Box::pin(update::check(core, update)),
        health: |core| Box::pin(evaluate(core, LogWait::Full)),
    };

    vec![
        // On the leader.
        (InRehearsal::Runs, Box::pin(tasks::membership::run(core.raft.clone(), core.overview.clone()))),
        (InRehearsal::Runs, Box::pin(tasks::deploys::run(core.clone()))),
        (InRehearsal::Runs, Box::pin(tasks::operations::run(core.clone()))),
        (InRehearsal::Runs, Box::pin(tasks::floating_address::run(core.clone()))),
        (InRehearsal::Skipped, Box::pin(tasks::public_dns::run(core.clone()))),
        (InRehearsal::Skipped, Box::pin(notifier.run())),
        (InRehearsal::Skipped, Box::pin(acme_issuer.run())),
        (InRehearsal::Runs, Box::pin(volume::task::run(core.clone()))),
        (InRehearsal::Runs, Box::pin(backup::schedule::run(core.clone()))),
        (InRehearsal::Runs, Box::pin(image::maintenance::run(core.clone()))),
        (InRehearsal::Skipped, Box::pin(auto_update::run(core.clone(), update_checks))),
        (InRehearsal::Runs, Box::pin(postgres::wal::run(core.clone()))),
        (InRehearsal::Skipped, Box::pin(git::task::run(core.clone()))),
        (InRehearsal::Skipped, Box::pin(git::status::run(core.clone()))),
        // On every server.
        (InRehearsal::Runs, Box::pin(tasks::monitor::run(core.clone()))),
        (InRehearsal::Runs, Box::pin(tasks::metrics::run(core.clone()))),
        (InRehearsal::Runs, Box::pin(backup::image::task::run(core.clone()))),
        (InRehearsal::Runs, Box::pin(record_refusals(core.clone(), refused))),
        (InRehearsal::Runs, Box::pin(catch_up(core.clone()))),
        (InRehearsal::Runs, Box::pin(health::compare_periodically(core.raft.clone(), core.peers.clone()))),
        (InRehearsal::Runs, Box::pin(replication::fetch_missing_modules(core.clone()))),
        (InRehearsal::Runs, Box::pin(replication::remove_unused_modules(core.clone()))),
        (InRehearsal::Runs, Box::pin(renew_periodically(core.clone(), api_listener.clone(), layout, names))),
    ]
}

async fn catch_up(core: Arc<Core>) -> Infallible {
    core.auth.catch_up.run(&core.raft, &core.peers).await
}

/// Writes refusals into the audit trail.
async fn record_refusals(core: Arc<Core>, mut refused: mpsc::Receiver<Refusal>) -> Infallible {
    while let Some(Refusal { actor, source, announcement }) = refused.recv().await {
        warn!(%source, actor = %actor, what = announcement.text, "refused");
        let command = Command::Announce(vec![announcement]);
        let entry = Entry { at: clock::monotonic_now(), actor, source: Some(source.to_string()), command };
        // Without a leader, the refusal appears only in the local log.
        if core.wait_for_leadership().await.is_ok()
            && let Err(error) = core.raft.propose(entry).await
        {
            debug!(error = error_chain(&error), "a refusal could not be logged as an event");
        }
    }
    // The sender lives as long as the node.
    std::future::pending().await
}
