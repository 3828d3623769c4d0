//! Reads and changes the table of operations in the cluster state.

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::operation::OperationPlanner;
use orca_model::collections::SortedMap;
use orca_model::command::{Command, CommandResult, Entry};
use orca_model::event::Actor;
use orca_model::id::OperationId;
use orca_model::operation::{Operation, OperationUpdate};
use orca_model::state::State;
use orca_model::status::operation::OperationProgress;
use orca_wire::cause::error_chain;
use orca_wire::message::client::Refused;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use crate::clock::{monotonic_now, now};
use crate::core::Core;
use crate::raft::ProposeError;
use crate::refusal::{no_quorum, not_found, operation_failed};

/// The delay before retrying a proposal whose result is unknown.
const PROPOSAL_PAUSE: Duration = Duration::from_millis(300);

/// Returns the new record of an operation.
pub type Decision<'a> = dyn Fn(OperationPlanner<'_>, &Operation) -> Result<Operation, Refused> + Send + Sync + 'a;
/// Returns a new operation with the given ID, if one is needed.
pub type Creation<'a> = dyn Fn(OperationPlanner<'_>, OperationId) -> Option<Operation> + Send + Sync + 'a;

/// Marks an operation as run by a task of this server. Once it is dropped, the leader takes over an unfinished operation.
#[derive(Debug)]
pub struct Registration<'a> {
    pub core: &'a Core,
    pub id: OperationId,
}

/// Notifies of changes to operations, and to the state on which their locks depend.
#[derive(Debug)]
pub struct Changes {
    states: watch::Receiver<Arc<State>>,
    running: watch::Receiver<SortedMap<OperationId, Option<OperationProgress>>>,
}

impl<'a> Registration<'a> {
    pub fn new(core: &'a Core, id: OperationId) -> Registration<'a> {
        core.operations.running.send_modify(|running| _ = running.insert(id, None));
        Registration { core, id }
    }

    pub fn clear_progress(&self) {
        self.core.operations.running.send_modify(|running| _ = running.insert(self.id, None));
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.core.operations.running.send_modify(|running| _ = running.remove(&self.id));
    }
}

impl Changes {
    pub fn subscribe(core: &Core) -> Changes {
        let mut states = core.raft.watch();
        states.mark_unchanged();
        Changes { states, running: core.operations.running.subscribe() }
    }

    /// Waits for a change since the previous call. Fails if the control plane has stopped.
    pub async fn wait(&mut self) -> Result<(), Refused> {
        let changed = tokio::select! {
            changed = self.states.changed() => changed,
            changed = self.running.changed() => changed,
        };
        changed.map_err(|_| operation_failed("the control plane has stopped".to_owned()))
    }
}

pub fn planner(state: &State) -> OperationPlanner<'_> {
    OperationPlanner { state, operations: &state.operations, now: now() }
}

pub fn find(state: &State, id: OperationId) -> Result<Operation, Refused> {
    state.operations.records.get(&id).cloned().ok_or_else(|| no_operation(id))
}

pub fn no_operation(id: OperationId) -> Refused {
    not_found(format!("there is no operation {id}"), Some("`orca operation ls` lists recent operations"))
}

/// Stores a new operation, and registers it for the calling task.
pub async fn insert<'a>(core: &'a Core, create: &Creation<'_>) -> Result<Option<Registration<'a>>, Refused> {
    let _lock = core.operations.update_lock.lock().await;
    loop {
        let state = core.raft.state();
        let id = OperationId(state.operations.last_id.0 + 1);
        let Some(operation) = create(planner(&state), id) else { return Ok(None) };

        let registration = Registration::new(core, operation.id);
        if store(core, &state, &operation).await? {
            return Ok(Some(registration));
        }
    }
}

/// Changes an operation, and returns its new record.
pub async fn update(core: &Core, id: OperationId, decide: &Decision<'_>) -> Result<Operation, Refused> {
    let _lock = core.operations.update_lock.lock().await;
    loop {
        let state = core.raft.state();
        let current = find(&state, id)?;
        let changed = decide(planner(&state), &current)?;
        if changed == current || store(core, &state, &changed).await? {
            return Ok(changed);
        }
    }
}

/// Returns false if the table has changed since `state`. The caller holds the update lock.
async fn store(core: &Core, state: &State, operation: &Operation) -> Result<bool, Refused> {
    let update = OperationUpdate { parent: state.operations.revision, operation: operation.clone() };

    // A repeated proposal has no effect if the first one was committed.
    let result = commit(core, Actor::Orca, Command::Operation(Box::new(update))).await?;
    Ok(matches!(result, CommandResult::Done { .. })
        || core.raft.state().operations.records.get(&operation.id) == Some(operation))
}

/// Proposes a command that can be repeated, until its result is known or this server is no longer the leader.
pub async fn commit(core: &Core, actor: Actor, command: Command) -> Result<CommandResult, Refused> {
    tokio::select! {
        result = Box::pin(propose_repeatedly(core, actor, command)) => result,
        () = core.leadership_lost() => Err(no_quorum("this server is no longer the leader".to_owned())),
    }
}

async fn propose_repeatedly(core: &Core, actor: Actor, command: Command) -> Result<CommandResult, Refused> {
    loop {
        let entry = Entry { at: monotonic_now(), actor: actor.clone(), source: None, command: command.clone() };
        match core.raft.propose(entry).await {
            Ok(committed) => return Ok(committed.applied),
            Err(error @ (ProposeError::NotLeader { .. } | ProposeError::NoQuorum | ProposeError::Unknown(_))) => {
                debug!(error = error_chain(&error), "cannot record the progress of an operation; retrying");
            }
            Err(error) => return Err(operation_failed(error_chain(&error))),
        }
        sleep(PROPOSAL_PAUSE).await;
    }
}
