//! The state of a primary that its standby lacks, because it is not in the WAL. A rollout restarts such a primary in
//! place, and the commands that must move it warn first.

use orca_model::id::ServiceName;
use orca_model::postgres::standby::report::LocalState;

use super::Facts;
use crate::view::View;
use crate::warning::Warning;

/// The last report of the service's primary.
pub fn local_state<'a>(view: View<'a>, service: &ServiceName) -> Option<&'a LocalState> {
    let (_, record) = view.state.standby_record(service)?;
    Facts::of(view, service, record).primary.report?.local_state.as_ref()
}

/// What a switchover would discard. `None` if there is nothing, or no standby to switch over to.
pub fn switchover_warning(view: View<'_>, service: &ServiceName) -> Option<Warning> {
    let (_, record) = view.state.standby_record(service)?;
    let losses = local_state(view, service).filter(|_| record.standby.copy.is_some())?.switchover_losses()?;
    Some(Warning::SwitchoverLoss { service: service.clone(), losses })
}
