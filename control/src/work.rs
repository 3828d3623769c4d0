//! Records stored work while it runs, so that it is [set aside](orca_model::state::work) after repeated crashes.

use std::time::Duration;

use futures_util::future::join_all;
use orca_model::command::{Command, Entry};
use orca_model::event::Actor;
use orca_model::state::work::{ProcessId, WorkSource, WorkUpdate};
use orca_model::version::ClusterVersion;
use orca_wire::cause::error_chain;
use orca_wire::message::peer::PeerRequest;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::clock::monotonic_now;
use crate::core::Core;
use crate::raft::{Member, ProposeError};

/// The cause, for the message about work that was set aside.
pub const SUSPENSION_CAUSE: &str = "the leader crashed or was lost twice while working on it";

/// The delay before retrying a failed proposal.
const PROPOSAL_PAUSE: Duration = Duration::from_millis(300);
/// How long another server may take to name its process, and how long a shutdown waits for its release.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the work on the leader. Returns `None`, without starting it, if it is set aside.
pub async fn run_counted<T>(
    core: &Core,
    source: WorkSource,
    input: String,
    work: impl Future<Output = T>,
) -> Option<T> {
    if core.raft.state().version < ClusterVersion::V3 {
        return Some(work.await);
    }

    // A former leader that has only lost an election could not release its work.
    let previous = core.raft.state().started_work.process_of(&source).filter(|process| *process != core.process_id);
    if let Some(process) = previous
        && Box::pin(is_running(core, process)).await
    {
        commit(core, WorkUpdate::Release { process }).await;
    }

    commit(core, WorkUpdate::Start { source: source.clone(), input, process: core.process_id }).await;
    if core.raft.state().started_work.is_suspended(&source) {
        warn!(?source, "work is set aside, because {SUSPENSION_CAUSE}");
        return None;
    }

    let output = work.await;
    commit(core, WorkUpdate::Finish { source }).await;
    Some(output)
}

/// Records that this process is stopping in an orderly way. Its work must have been cancelled.
pub async fn release(core: &Core) {
    let state = core.raft.state();
    // The start of work may still be on its way through the log, so the state need not have its record yet.
    let may_have_work =
        !state.webhooks.is_empty() || state.settings.gitops.is_some() || state.settings.backup.is_some();
    let is_leader = core.raft.leadership().borrow().is_some();
    if !is_leader || !may_have_work || state.version < ClusterVersion::V3 {
        return;
    }

    let result = timeout(RESPONSE_TIMEOUT, propose(core, WorkUpdate::Release { process: core.process_id })).await;
    if !matches!(result, Ok(Ok(()))) {
        debug!("cannot release the work in progress; the next leader counts this stop as a crash");
    }
}

async fn is_running(core: &Core, process: ProcessId) -> bool {
    let mut servers = core.raft.members();
    servers.retain(|server| server.id != core.raft.id());

    let requests = servers.iter().map(|server| timeout(RESPONSE_TIMEOUT, request_process_id(core, server)));
    join_all(requests).await.contains(&Ok(Some(process)))
}

async fn request_process_id(core: &Core, server: &Member) -> Option<ProcessId> {
    let mut stream = core.peers.open_request(server, &PeerRequest::ProcessId).await.ok()?;
    stream.next_with_timeout(RESPONSE_TIMEOUT).await.ok()
}

/// Retries until the update is committed. The caller is dropped when the term ends.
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
