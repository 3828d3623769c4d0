//! Restores only the volumes of a service that have no data, so that the request can be repeated. Another restore or an
//! adoption may bring data back meanwhile, so the condition is checked again while the operation holds its locks.

use orca_cluster::backup::restore::Restore;
use orca_cluster::backup::volumes_without_data;
use orca_model::id::ServiceName;
use orca_model::state::State;
use orca_wire::message::backup::BackupStep;
use orca_wire::message::client::Refused;

use crate::backup::{ProgressSender, report_step};
use crate::refusal::conflict;

/// Whether the service has a volume to restore. If not, the client is notified.
pub async fn is_needed(state: &State, service: &ServiceName, progress: &ProgressSender) -> bool {
    let is_needed = !state.services.contains_key(service) || !volumes_without_data(state, service).is_empty();
    if !is_needed {
        report_step(progress, BackupStep::Note(format!("{service} has no lost volume to restore"))).await;
    }
    is_needed
}

/// Removes the volumes that have data from the plan.
pub(super) fn limit_plan(state: &State, service: &ServiceName, plan: &mut Restore) -> Result<(), Refused> {
    let lost = volumes_without_data(state, service);
    plan.volumes.retain(|volume| lost.contains(volume));
    plan.required.clone_from(&plan.volumes);

    if plan.volumes.is_empty() { Err(data_returned(service)) } else { Ok(()) }
}

/// Fails if a volume of the plan has data by now.
pub(super) fn check_plan(state: &State, service: &ServiceName, plan: &Restore) -> Result<(), Refused> {
    if plan.volumes.is_subset(&volumes_without_data(state, service)) { Ok(()) } else { Err(data_returned(service)) }
}

fn data_returned(service: &ServiceName) -> Refused {
    conflict(format!("a volume of {service} has data again"), "nothing was changed; `orca volume ls` shows it")
}
