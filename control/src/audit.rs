//! Records the caller of an operation that gives access to data but changes nothing in the cluster state, and would
//! therefore leave no event.

use std::time::Duration;

use orca_model::command::{Announcement, Command};
use orca_model::event::EventKind;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::state::State;
use orca_model::status::operation::OperationSummary;
use orca_wire::message::client::Refused;

use crate::auth::Caller;
use crate::clock::now;
use crate::core::{AppliedChange, Core};

/// How long one event covers further connections of a client to the same port. A client may open hundreds, which would
/// evict other events.
const FORWARDING_EVENT_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Records a manual operation on the backups of one service, or of the whole cluster.
pub async fn record_backup_request(
    core: &Core,
    caller: &Caller,
    service: Option<&ServiceName>,
    operation: &str,
) -> Result<(), Refused> {
    let kind = EventKind::BackupRequested;
    let announcement =
        Announcement { kind, service: service.cloned(), replica: None, text: format!("{operation} requested") };

    core.propose(caller, Command::Announce(vec![announcement])).await.map(drop)
}

/// The operation's record also names the caller, but it is kept for a shorter time than the event.
pub async fn record_cancellation(
    core: &Core,
    caller: &Caller,
    operation: &OperationSummary,
) -> Result<AppliedChange, Refused> {
    let state = core.raft.state();
    // The event of an operation on the whole cluster belongs to no service.
    let volume = operation.volumes.first().filter(|_| operation.project.is_some());
    let announcement = Announcement {
        kind: EventKind::OperationCancelled,
        service: volume.and_then(|volume| state.services_using(volume).pop_first()),
        replica: None,
        text: format!("{} ({}) cancelled", operation.id, operation.description),
    };

    core.propose(caller, Command::Announce(vec![announcement])).await
}

/// Records a connection of `orca proxy`, unless a recent event covers it.
pub async fn record_port_forwarding(
    core: &Core,
    caller: &Caller,
    service: &ServiceName,
    replica: ReplicaId,
    port: u16,
) -> Result<(), Refused> {
    let _lock = core.locks.forwarding_event.lock().await;
    let state = core.raft.state();
    let announcement = Announcement {
        kind: EventKind::PortForwarded,
        service: Some(service.clone()),
        replica: Some(replica),
        text: format!("port {port} of {replica} forwarded"),
    };

    if is_recorded(&state, caller, &announcement) {
        return Ok(());
    }
    core.propose(caller, Command::Announce(vec![announcement])).await.map(drop)
}

/// The source includes the client's port, so each run of the client has its own event.
fn is_recorded(state: &State, caller: &Caller, announcement: &Announcement) -> bool {
    let now = now();
    let actor = caller.actor();
    let source = Some(caller.source.to_string());

    let mut recent = state.events.iter().rev().take_while(|event| now.since(event.at) < FORWARDING_EVENT_INTERVAL);
    recent.any(|event| event.text == announcement.text && event.actor == actor && event.source == source)
}
