//! Reads and changes the table of operations. It is in the cluster state, or in the leader's memory before cluster
//! version 3.

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::operation::OperationPlanner;
use orca_model::collections::SortedMap;
use orca_model::command::{Command, CommandResult, Entry};
use orca_model::event::Actor;
use orca_model::id::OperationId;
use orca_model::operation::deploy::DeployRecord;
use orca_model::operation::{Operation, OperationUpdate, Operations};
use orca_model::state::State;
use orca_model::status::operation::OperationProgress;
use orca_model::version::ClusterVersion;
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

/// The operations at one moment.
#[derive(Debug)]
pub struct Table {
    pub state: Arc<State>,
    pub operations: Operations,
    is_stored: bool,
}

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
    unstored: watch::Receiver<Operations>,
    running: watch::Receiver<SortedMap<OperationId, Option<OperationProgress>>>,
}

impl Table {
    pub fn read(core: &Core) -> Table {
        let state = core.raft.state();
        let unstored = core.operations.unstored.borrow().clone();

        // All active operations must be in one table, so it stays in memory after an upgrade until they have finished.
        let is_upgrading = state.operations.revision == 0 && unstored.active().next().is_some();
        let is_stored = state.version >= ClusterVersion::V3 && !is_upgrading;
        let operations = if is_stored { state.operations.clone() } else { unstored };
        Table { state, operations, is_stored }
    }

    pub fn planner(&self) -> OperationPlanner<'_> {
        OperationPlanner { state: &self.state, operations: &self.operations, now: now() }
    }

    /// Also finds a finished operation from before an upgrade.
    pub fn find(&self, core: &Core, id: OperationId) -> Result<Operation, Refused> {
        let current = self.operations.records.get(&id).cloned();
        let found = current.or_else(|| {
            core.operations.unstored.borrow().records.get(&id).filter(|record| record.status.is_finished()).cloned()
        });
        found.ok_or_else(|| no_operation(id))
    }

    /// Deploys are always in the cluster state, even while the other operations are still in memory.
    pub fn find_deploy(&self, id: OperationId) -> Option<&DeployRecord> {
        self.state.operations.deploys.get(&id).filter(|_| !self.operations.records.contains_key(&id))
    }

    /// In memory, IDs start at the state's generation, so that a new leader is unlikely to reuse one.
    fn next_id(&self, core: &Core) -> OperationId {
        let floor = if self.operations.is_empty() && !self.is_stored { self.state.generation.0 } else { 0 };
        let last_unstored = core.operations.unstored.borrow().last_id;
        OperationId(self.operations.last_id.max(last_unstored).0.max(floor) + 1)
    }

    /// Returns false if the table has changed since it was read. The caller holds the update lock.
    async fn store(&self, core: &Core, operation: &Operation) -> Result<bool, Refused> {
        let update = OperationUpdate { parent: self.operations.revision, operation: operation.clone() };
        if !self.is_stored {
            return Ok(core.operations.unstored.send_if_modified(|operations| operations.apply(update)));
        }

        // A repeated proposal has no effect if the first one was committed.
        let result = commit(core, Actor::Orca, Command::Operation(Box::new(update))).await?;
        Ok(matches!(result, CommandResult::Done { .. })
            || core.raft.state().operations.records.get(&operation.id) == Some(operation))
    }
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
        Changes { states, unstored: core.operations.unstored.subscribe(), running: core.operations.running.subscribe() }
    }

    /// Waits for a change since the previous call. Fails if the control plane has stopped.
    pub async fn wait(&mut self) -> Result<(), Refused> {
        let changed = tokio::select! {
            changed = self.states.changed() => changed,
            changed = self.unstored.changed() => changed,
            changed = self.running.changed() => changed,
        };
        changed.map_err(|_| operation_failed("the control plane has stopped".to_owned()))
    }
}

pub fn no_operation(id: OperationId) -> Refused {
    not_found(format!("there is no operation {id}"), Some("`orca operation ls` lists recent operations"))
}

/// Stores a new operation, and registers it for the calling task.
pub async fn insert<'a>(core: &'a Core, create: &Creation<'_>) -> Result<Option<Registration<'a>>, Refused> {
    let _lock = core.operations.update_lock.lock().await;
    loop {
        let table = Table::read(core);
        let Some(operation) = create(table.planner(), table.next_id(core)) else { return Ok(None) };

        let registration = Registration::new(core, operation.id);
        if table.store(core, &operation).await? {
            return Ok(Some(registration));
        }
    }
}

/// Changes an operation, and returns its new record.
pub async fn update(core: &Core, id: OperationId, decide: &Decision<'_>) -> Result<Operation, Refused> {
    let _lock = core.operations.update_lock.lock().await;
    loop {
        let table = Table::read(core);
        let current = table.find(core, id)?;
        let changed = decide(table.planner(), &current)?;
        if changed == current || table.store(core, &changed).await? {
            return Ok(changed);
        }
    }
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
