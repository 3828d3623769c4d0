//! Selects the backups that a request refers to, such as "the newest" or "the one whose ID starts with `4f2a`".
//! [`selection::select`] makes the choice. This module turns its errors into refusals with a hint for the user.

use orca_cluster::backup::restore::selection;
use orca_cluster::backup::restore::selection::SelectionError;
use orca_model::backup::Snapshot;
use orca_model::state::State;
use orca_rules::backup_set::{Selection, SnapshotQuery, Unavailable};
use orca_wire::message::client::Refused;

use crate::auth::{Action, Caller, Object};
use crate::core::Core;
use crate::refusal::{conflict, invalid_request, not_found};

const LIST_HINT: &str = "`orca backup list --all` shows all backups";

/// Refuses a `--snapshot` value that cannot be the beginning of a backup ID.
pub fn check_id(id: Option<&str>) -> Result<(), Refused> {
    let Some(id) = id.filter(|id| !Snapshot::is_id(id)) else { return Ok(()) };

    let hint = format!("{LIST_HINT}; without `--snapshot`, the newest is used");
    Err(invalid_request(format!("`{id}` is not a valid backup ID prefix"), Some(&hint)))
}

/// Selects the backups among `all` that match the query and that the caller may read.
pub fn select(
    core: &Core,
    caller: &Caller,
    state: &State,
    all: &[Snapshot],
    query: SnapshotQuery<'_>,
) -> Result<Selection, Refused> {
    selection::select(state, all, query, &caller.rights()).map_err(|error| to_refusal(core, caller, query, &error))
}

/// Explains to the caller why no backup was selected.
pub fn to_refusal(core: &Core, caller: &Caller, query: SnapshotQuery<'_>, error: &SelectionError) -> Refused {
    let message = error.to_string();
    match error {
        SelectionError::RemovedProject(_) => {
            // If the caller lacks the permission for the backups of removed projects, the refusal says so.
            let hint = "ask an admin without a project limit to run this command";
            match core.authorize(caller, Action::READ_REMOVED_BACKUPS, Object::Cluster) {
                Err(refused) => Refused {
                    message: format!("{message}; {}", refused.message),
                    hint: Some(hint.to_owned()),
                    ..refused
                },
                Ok(()) => not_found(message, Some(hint)),
            }
        }
        SelectionError::Unavailable(Unavailable::NoBackup(_) | Unavailable::UnknownId(_)) => {
            not_found(message, Some(LIST_HINT))
        }
        SelectionError::Unavailable(Unavailable::OnlyFailed { id, .. }) => {
            conflict(message, &format!("to restore it anyway, pass `--snapshot {id}`"))
        }
        SelectionError::Unavailable(Unavailable::AmbiguousId(_)) => invalid_request(message, Some(LIST_HINT)),
        SelectionError::Unavailable(Unavailable::OtherVolume { id, volume }) => {
            let hint = match query.volumes.first() {
                Some(requested) if query.volumes.len() == 1 => format!(
                    "to replace {requested} with it: orca backup restore --volume {volume} --snapshot {id} --into {requested}"
                ),
                Some(_) | None => {
                    format!("to restore that volume: orca backup restore --volume {volume} --snapshot {id}")
                }
            };
            invalid_request(message, Some(&hint))
        }
    }
}
