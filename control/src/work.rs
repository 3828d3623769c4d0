//! Prevents one piece of work from crashing every server in turn.
//!
//! Some work is stored in the cluster state until it is done: a Git push to deploy, or a scheduled backup. Every new
//! leader retries it. If a push makes the leader run out of memory, it would do the same to the next leader.
//!
//! The leader therefore commits a record with the ID of its process before it starts, and removes the record when it
//! finishes. A record that another process has left behind counts as a crash. After two crashes, the work is *set
//! aside*: it is skipped until its input changes, for example with the next push.
//!
//! A leader can also be interrupted without a crash, by a shutdown or a lost election. Its records are then *released*,
//! so that they do not count. This module proposes the records, and [`orca_model::state::work`] counts the crashes.

use std::time::Duration;

use futures_util::future::join_all;
use orca_model::command::{Command, Entry};
use orca_model::event::Actor;
use orca_model::state::work::{ProcessId, WorkSource, WorkUpdate};
use orca_wire::cause::error_chain;
use orca_wire::message::peer::PeerRequest;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::clock::monotonic_now;
use crate::core::Core;
use crate::raft::{Member, ProposeError};

/// Why work is set aside, as a phrase that follows "because" in a message.
pub const SUSPENSION_CAUSE: &str = "the leader crashed or was lost twice while working on it";

/// The delay before retrying a failed proposal.
const PROPOSAL_PAUSE: Duration = Duration::from_millis(300);
/// How long another server may take to report its process ID, and how long a shutdown waits for [`release`].
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs `work` on the leader, with a record while it runs. Returns `None`, without starting it, if it is set aside.
///
/// `source` is the origin of the work, such as a webhook. `input` distinguishes it from other work of that source, as
/// the ID of a commit does. A new input starts with no crashes.
pub async fn run_counted<T>(
    core: &Core,
    source: WorkSource,
    input: String,
    work: impl Future<Output = T>,
) -> Option<T> {
    // A leader that loses an election can no longer commit anything, so it leaves its record behind. If its process is
    // still running, it has not crashed, and this leader releases the record for it.
    let previous_process = core.raft.state().started_work.process_of(&source);
    if let Some(process) = previous_process
        && process != core.identity.process_id
        && Box::pin(is_running_on_another_server(core, process)).await
    {
        commit(core, WorkUpdate::Release { process }).await;
    }

    // If the record of another process remains, applying this update counts a crash, which may set the work aside.
    commit(core, WorkUpdate::Start { source: source.clone(), input, process: core.identity.process_id }).await;
    if core.raft.state().started_work.is_suspended(&source) {
        warn!(?source, "work is set aside, because {SUSPENSION_CAUSE}");
        return None;
    }

    let output = work.await;
    commit(core, WorkUpdate::Finish { source }).await;
    Some(output)
}

/// Releases the records of this process during a shutdown, so that the next leader does not count a crash. The caller
/// must have cancelled the work.
pub async fn release(core: &Core) {
    let state = core.raft.state();
    let is_leader = core.raft.leadership().borrow().is_some();
    if !is_leader {
        return;
    }

    // A record that was just proposed may not be in the state yet. This therefore checks whether any source of work is
    // configured, and not whether there is a record.
    let has_work_source =
        !state.webhooks.is_empty() || state.settings.gitops.is_some() || state.settings.backup.is_some();
    if !has_work_source {
        return;
    }

    let update = WorkUpdate::Release { process: core.identity.process_id };
    let result = timeout(RESPONSE_TIMEOUT, propose(core, update)).await;
    if !matches!(result, Ok(Ok(()))) {
        debug!("cannot release the work in progress; the next leader counts this stop as a crash");
    }
}

/// Queries the other servers concurrently. A server that does not respond in time is treated as having crashed.
async fn is_running_on_another_server(core: &Core, process: ProcessId) -> bool {
    let mut servers = core.raft.members();
    servers.retain(|server| server.id != core.raft.id());

    let requests = servers.iter().map(|server| timeout(RESPONSE_TIMEOUT, request_process_id(core, server)));
    let responses = join_all(requests).await;
    responses.contains(&Ok(Some(process)))
}

async fn request_process_id(core: &Core, server: &Member) -> Option<ProcessId> {
    let mut stream = core.peers.open_request(server, &PeerRequest::ProcessId).await.ok()?;
    stream.next_with_timeout(RESPONSE_TIMEOUT).await.ok()
}

/// Retries until the update is committed. The loop needs no limit: if this server loses its leadership, the task that
/// runs the work is cancelled.
async fn commit(core: &Core, update: WorkUpdate) {
    while let Err(error) = Box::pin(propose(core, update.clone())).await {
        warn!(error = error_chain(&error), "cannot record the work in progress; retrying");
        sleep(PROPOSAL_PAUSE).await;
    }
}

async fn propose(core: &Core, update: WorkUpdate) -> Result<(), ProposeError> {
    let entry = Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command: Command::Work(update) };
    core.raft.propose(entry).await.map(drop)
}
