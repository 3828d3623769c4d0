//! Stops the services of a restore or of a PostgreSQL upgrade, and starts them again.
//!
//! The operation's record names them first. So does `Backups::stopped`, which is all that the next leader has if the
//! cluster keeps its operations in memory.

use std::sync::Arc;
use std::time::Duration;

use orca_diagnose::status;
use orca_model::backup::BackupUpdate;
use orca_model::collections::SortedSet;
use orca_model::command::{Command, CommandResult};
use orca_model::event::{Actor, EventKind};
use orca_model::id::ServiceName;
use orca_model::state::State;
use orca_model::status::ServiceState;
use orca_wire::message::client::Refused;
use tokio::time::{Instant, sleep};

use crate::auth::Caller;
use crate::backup::{ProgressSender, announce, report_note};
use crate::clock::monotonic_now;
use crate::core::Core;
use crate::operation::StepContext;
use crate::operation::table::commit;
use crate::refusal::operation_failed;

/// The interval for polling whether a service is ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub async fn stop(
    context: &StepContext<'_>,
    caller: &Caller,
    services: &SortedSet<ServiceName>,
    progress: &ProgressSender,
) -> Result<(), Refused> {
    let core = context.core;
    context.record(|operation| operation.stopped_services.clone_from(services)).await?;
    update_stopped_list(core, services, true).await?;

    for service in services {
        report_note(progress, format!("stopping {service}"));
        core.propose(caller, Command::Stop { service: service.clone() }).await?;
    }
    Ok(())
}

/// Starts the services that the operation has stopped. Returns an error message for each one that cannot start.
pub async fn start(context: &StepContext<'_>, progress: &ProgressSender) -> Result<Vec<String>, Refused> {
    let core = context.core;
    let operation = &context.operation;
    let state = latest_state(core).await;
    let mut errors = Vec::new();

    // Another leader may have started them already, and a user may have stopped them since.
    for service in operation.stopped_services.iter().filter(|service| state.backups.stopped.contains(*service)) {
        report_note(progress, format!("starting {service}"));
        match commit(core, operation.caller.clone(), Command::Start { service: service.clone() }).await? {
            CommandResult::Refused(refusal) => {
                errors.push(format!("{service} could not be started again ({refusal}): orca start {service}"));
            }
            CommandResult::Done { .. } if operation.is_cleaning_up && operation.interruptions > 0 => {
                let text = format!(
                    "the server that coordinated {} was lost, so the service was restarted; if it still has the old \
                     data, repeat the command",
                    operation.kind
                );
                announce(core, EventKind::BackupFailed, Some(service), &text).await;
            }
            CommandResult::Done { .. } | CommandResult::Unchanged { .. } => {}
        }
    }

    update_stopped_list(core, &operation.stopped_services, false).await?;
    Ok(errors)
}

/// Adds services to the list that all restores share, or removes them.
async fn update_stopped_list(core: &Core, services: &SortedSet<ServiceName>, is_stopped: bool) -> Result<(), Refused> {
    let _lock = core.operations.update_lock.lock().await;
    let state = latest_state(core).await;
    let current = &state.backups.stopped;
    let stopped = if is_stopped { current | services } else { current - services };

    commit(core, Actor::Orca, Command::Backup(Box::new(BackupUpdate::Stopping(stopped)))).await.map(drop)
}

/// A read fails during a brief loss of the quorum, which the operation outlasts. That must not leave a service stopped,
/// and the local state has every change that this server has committed.
async fn latest_state(core: &Core) -> Arc<State> {
    core.read().await.unwrap_or_else(|_| core.raft.state())
}

/// Fails if the service keeps crashing, or is not ready within its `ready_timeout`. The error starts with
/// `achieved`, which says what the operation has done.
pub async fn wait_until_ready(core: &Core, name: &ServiceName, achieved: &str) -> Result<(), Refused> {
    let started = Instant::now();
    loop {
        let overview = core.overview().await?;
        let Some(deployed) = overview.state.services.get(name) else { return Ok(()) };
        let status = status::service(overview.view(monotonic_now()), name, deployed, &[]);
        if status.ready >= status.desired_replicas || status.job || deployed.stopped {
            return Ok(());
        }

        // The wait would not end without another command.
        if overview.state.unavailable_volume(name, deployed.spec()).is_some()
            && let Some(diagnosis) = status.diagnosis
        {
            let message = format!("{achieved}, but {name} cannot start: {}", diagnosis.cause);
            return Err(Refused { hint: diagnosis.fix, ..operation_failed(message) });
        }

        let ready_timeout = status::ready_timeout(overview.view(monotonic_now()), name, deployed);
        if status.state == ServiceState::CrashLooping || started.elapsed() > ready_timeout {
            let hint = Some(format!("`orca why {name}` shows the cause"));
            return Err(Refused { hint, ..operation_failed(format!("{achieved}, but {name} is not ready")) });
        }
        sleep(READY_POLL_INTERVAL).await;
    }
}
