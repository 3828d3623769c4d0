//! The requests for the actions that `orca tui` and `orca web` offer on a service.

use orca_model::collections::SortedSet;
use orca_model::id::ServiceName;
use orca_presentation::Change;
use orca_wire::message::client::Request;

/// A dashboard has fewer options than the CLI: it never deletes volumes or accepts empty ones, and it runs a job only
/// with the job's own command.
pub fn change_request(service: ServiceName, change: Change) -> Request {
    match change {
        Change::Restart => Request::Restart { service },
        Change::Redeploy => Request::Redeploy { service, also: SortedSet::new() },
        Change::Stop => Request::Stop { service },
        Change::Start => Request::Start { service },
        Change::Scale(replicas) => Request::Scale { service, replicas, allow_empty_volumes: false },
        Change::Promote { shown } => Request::Promote { service, confirmed: shown },
        Change::Rollback { to, shown } => {
            Request::Rollback { service, to, allow_empty_volumes: false, confirmed: shown }
        }
        Change::Remove => Request::Remove { service, volumes: false },
        Change::Run => Request::RunOnce { service, command: Vec::new(), attach: false, input: None },
        Change::StopAttempt(attempt) => Request::StopAttempt { service, attempt },
    }
}
