//! Why a rollout or a drain does not switch over, although the standby has every commit.

use std::time::Duration;

use orca_cluster::postgres::standby::{Blocker, check_switchover};
use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;
use orca_model::state::Availability;

use crate::check::Inputs;
use crate::finding::Finding;

/// How long a rollout may wait for another operation before that is a finding. Most backups are shorter.
const OPERATION_GRACE: Duration = Duration::from_secs(60);

pub(super) fn diagnose_blocked_switchover(inputs: &Inputs<'_>, name: &ServiceName) -> Option<Finding> {
    let view = inputs.view;
    let (_, record) = view.state.standby_record(name)?;
    let primary = view.state.nodes.get(&record.node)?;
    let is_drained = primary.availability != Availability::Serve;
    let rollout = view.state.services.get(name)?.rollout.as_ref();
    let is_overdue = rollout.is_some_and(|rollout| view.now.since(rollout.started) >= OPERATION_GRACE);

    let (code, reason, fix) = match check_switchover(view, name) {
        Err(blocker @ Blocker::Busy { .. }) if is_drained || is_overdue => {
            let fix = "find that operation with `orca operation ls`, and end it with `orca operation cancel ID`";
            (Code::VolumeBusy, blocker.to_string(), fix.to_owned())
        }
        Err(Blocker::StandbyDrained { node }) if is_drained => {
            (Code::NodeDrained, "the nodes of both copies are drained".to_owned(), format!("orca undrain {node}"))
        }
        Ok(()) if is_drained && record.standby.has_recent_switchover_failure(view.now) => {
            let fix = format!(
                "read the cause with `orca logs {name}`; Orca tries again every minute until `orca undrain {}`",
                primary.name
            );
            (Code::NodeDrained, "the last attempt did not finish in time".to_owned(), fix)
        }
        Ok(()) | Err(_) => return None,
    };
    Some(Finding::new(code, format!("it serves, but cannot switch over to its standby: {reason}"), fix))
}
