//! The state of a primary that its standby lacks, because it is not in the WAL. Commands warn about it before they cause a
//! switchover.

use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::id::ServiceName;
use orca_model::standby::report::LocalState;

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

/// The warnings for the databases whose replicas a deploy replaces.
pub fn plan_warnings(view: View<'_>, outcome: &PutOutcome) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for (service, change) in &outcome.services {
        if matches!(change, ServiceOutcome::Changed { replaces: true, .. }) {
            warnings.extend(switchover_warning(view, service));
        }
    }
    warnings
}
