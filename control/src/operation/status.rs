//! Lists, watches and cancels operations. The caller of these functions checks permissions. A summary omits what the
//! given [`Caller`] may not see.

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::operation::{self as machine, check_cancellable};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::event::Actor;
use orca_model::id::OperationId;
use orca_model::operation::deploy::{DeployRecord, DeployStart, DeployStatus};
use orca_model::operation::{Operation, OperationError, OperationStatus};
use orca_model::state::State;
use orca_model::status::operation::{DeploySummary, OperationSummary};
use orca_wire::message::client::Refused;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::push;
use super::table::{self, Changes};
use crate::auth::Caller;
use crate::core::{Core, ItemStream};
use crate::refusal::{conflict, no_quorum};

/// The shortest time between two updates for a client.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// The active operations and the most recent finished ones, oldest first.
pub async fn list(core: &Core, caller: &Caller) -> Result<Vec<OperationSummary>, Refused> {
    let state = core.read().await?;
    let mut summaries = SortedMap::new();
    summaries.extend(state.operations.deploys.iter().map(|(id, record)| (*id, summarize_deploy(record, caller))));
    summaries.extend(state.operations.pushes.iter().map(|(id, record)| (*id, push::summarize(caller, record))));
    summaries.extend(state.operations.records.iter().map(|(id, operation)| (*id, summarize(core, &state, operation))));
    Ok(summaries.into_values().collect())
}

pub fn get(core: &Core, id: OperationId, caller: &Caller) -> Result<OperationSummary, Refused> {
    let state = core.raft.state();
    if let Some(record) = state.operations.deploys.get(&id) {
        return Ok(summarize_deploy(record, caller));
    }
    if let Some(record) = state.operations.pushes.get(&id) {
        return Ok(push::summarize(caller, record));
    }
    Ok(summarize(core, &state, &table::find(&state, id)?))
}

/// Sends the operation whenever it changes. The last item is the finished operation, or an error.
pub fn watch(core: &Arc<Core>, id: OperationId, caller: &Caller) -> ItemStream<OperationSummary> {
    let (sender, items) = mpsc::channel(1);
    let (core, caller) = (core.clone(), caller.clone());
    orca_task::spawn(async move {
        let result = tokio::select! {
            result = send_changes(&core, id, &caller, &sender) => result,
            () = core.leadership_lost() => Err(no_quorum("this server is no longer the leader".to_owned())),
            () = sender.closed() => Ok(()),
        };
        if let Err(refused) = result {
            // The client may have disconnected.
            let _ = sender.send(Err(refused)).await;
        }
    });
    items
}

/// Starts the cancellation. The operation then stops its step and cleans up.
pub async fn cancel(core: &Core, id: OperationId, caller: &Actor) -> Result<OperationSummary, Refused> {
    let state = core.read().await?;
    if state.operations.pushes.contains_key(&id) {
        return Err(conflict(format!("{id} cannot be cancelled: it is a push"), "a later push supersedes it"));
    }
    if let Some(record) = state.operations.deploys.get(&id) {
        let DeployStart { project, is_rollback, .. } = &record.start;
        let hint = match is_rollback {
            true => "`orca deploy` deploys the project again".to_owned(),
            false => format!("`orca rollback {project}/` undoes the project's last deploy"),
        };
        return Err(conflict(format!("{id} cannot be cancelled: {} is already applied", record.start), &hint));
    }

    let reason = format!("by {caller}");
    let cancelled = table::update(core, id, &|_, operation| {
        machine::cancel(operation, &reason).map_err(|error| {
            conflict(
                format!("{id} cannot be cancelled: {error}"),
                &format!("`orca operation watch {id}` shows its result"),
            )
        })
    })
    .await?;

    Ok(summarize(core, &core.raft.state(), &cancelled))
}

async fn send_changes(
    core: &Core,
    id: OperationId,
    caller: &Caller,
    sender: &mpsc::Sender<Result<OperationSummary, Refused>>,
) -> Result<(), Refused> {
    let mut changes = Changes::subscribe(core);
    let mut previous = None;
    loop {
        let summary = get(core, id, caller)?;
        let is_finished = summary.status.is_finished();
        if previous.as_ref() != Some(&summary) {
            // The caller notices a client that has disconnected.
            let _ = sender.send(Ok(summary.clone())).await;
            previous = Some(summary);
        }
        if is_finished {
            return Ok(());
        }

        sleep(WATCH_INTERVAL).await;
        changes.wait().await?;
    }
}

fn summarize(core: &Core, state: &State, operation: &Operation) -> OperationSummary {
    let blocker = if operation.is_waiting { table::planner(state).blocker(operation) } else { None };
    let progress = core.operations.running.borrow().get(&operation.id).copied().flatten();
    let is_active = !operation.status.is_finished();

    OperationSummary {
        id: operation.id,
        kind: operation.kind.name().to_owned(),
        description: operation.kind.to_string(),
        project: operation.kind.project().cloned(),
        caller: operation.caller.to_string(),
        status: operation.status,
        step: is_active.then(|| operation.step.to_string()),
        volumes: operation.volumes(),
        progress: progress.filter(|_| is_active),
        waiting_for: blocker.map(|blocker| blocker.id),
        is_cancellable: operation.status != OperationStatus::Cancelling && check_cancellable(operation).is_ok(),
        created_at: operation.created_at,
        started_at: operation.started_at,
        finished_at: operation.finished_at,
        error: operation.error.clone(),
        deploy: None,
        push: None,
    }
}

fn summarize_deploy(record: &DeployRecord, caller: &Caller) -> OperationSummary {
    let result = record.result.as_ref();
    let status = match result.map(|result| result.status) {
        None => OperationStatus::Running,
        Some(DeployStatus::Succeeded) => OperationStatus::Succeeded,
        Some(DeployStatus::Failed) => OperationStatus::Failed,
        Some(DeployStatus::Superseded) => OperationStatus::Cancelled,
    };
    let error =
        result.and_then(|result| Some(OperationError { message: result.cause.clone()?, hint: result.hint.clone() }));

    let mut warnings: Vec<String> = record.warnings().cloned().collect();
    if caller.rights().is_limited() && record.start.has_cluster_warnings && !warnings.is_empty() {
        warnings =
            vec!["the warnings of this deploy need a token for all projects; `orca plan` shows yours".to_owned()];
    }
    let deploy = DeploySummary {
        origin: record.start.origin,
        commit: record.start.commit.clone(),
        services: record.changed_services().cloned().collect(),
        warnings,
        result: result.map(|result| result.status),
    };

    OperationSummary {
        id: record.id,
        kind: record.start.kind_name().to_owned(),
        description: record.start.to_string(),
        project: Some(record.start.project.clone()),
        caller: record.caller.to_string(),
        status,
        step: result.is_none().then(|| "waiting for rollouts and jobs".to_owned()),
        volumes: SortedSet::new(),
        progress: None,
        waiting_for: None,
        is_cancellable: false,
        created_at: record.created_at,
        started_at: Some(record.created_at),
        finished_at: record.finished_at,
        error,
        deploy: Some(Box::new(deploy)),
        push: None,
    }
}
