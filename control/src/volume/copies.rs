//! The requests that depend on the copies in the nodes' reports: the list of volumes, and `orca volume use`.

use orca_cluster::view::View;
use orca_cluster::volume::copy_selection;
use orca_cluster::volume::copy_selection::SelectionError;
use orca_diagnose::volume::list;
use orca_model::backup::VolumeName;
use orca_model::command::Command;
use orca_model::state::State;
use orca_model::volume::command::{Deletion, VolumeUpdate};
use orca_model::volume::label::{CopyAddress, CopyId};
use orca_model::volume::status::ListedVolume;
use orca_wire::message::client::Refused;

use crate::auth::{Action, Caller, Object};
use crate::clock::monotonic_now;
use crate::core::{ApiResult, Core};
use crate::host_access;
use crate::refusal::{conflict, not_found};
use crate::volume::unsuitable_target;

const LIST_HINT: &str = "`orca volume ls` lists all copies";

/// All volumes with all of their copies.
pub(super) async fn list(core: &Core, state: &State) -> Result<Vec<ListedVolume>, Refused> {
    let overview = core.overview().await?;
    Ok(list::list(View { state, ..overview.view(monotonic_now()) }))
}

/// The copy that a deletion names, if it names only one that has no record.
pub(super) async fn find_unrecorded(core: &Core, deletion: &Deletion) -> Result<Option<CopyAddress>, Refused> {
    let [(node, location)] = deletion.copies.as_slice() else { return Ok(None) };
    if deletion.current.is_some() {
        return Ok(None);
    }
    let address = CopyAddress { volume: deletion.volume.clone(), node: *node, location: location.clone() };

    let overview = core.overview_after_reports().await?;
    let unrecorded = copy_selection::unrecorded_copies(overview.view(monotonic_now()));
    Ok(unrecorded.contains(&address).then_some(address))
}

/// Selects a copy of `volume`, and optionally copies of other volumes of its project.
pub async fn use_copies(core: &Core, caller: &Caller, volume: &VolumeName, ids: &[CopyId]) -> ApiResult {
    core.authorize(caller, Action::SWITCH_VOLUMES, Object::Project(&volume.project))?;

    let state = core.read().await?;
    host_access::authorize_volume_changes(core, caller, &state, [volume])?;

    let overview = core.overview_after_reports().await?;
    let view = View { state: &state, ..overview.view(monotonic_now()) };
    let copies = copy_selection::select(view, &volume.project, ids).map_err(selection_refusal)?;
    if copies.iter().all(|copy| copy.volume != *volume) {
        return Err(not_found(format!("no copy of volume {volume} is named"), Some(LIST_HINT)));
    }
    host_access::authorize_volume_changes(core, caller, &state, copies.iter().map(|copy| &copy.volume))?;

    Ok(core.propose(caller, Command::Volume(VolumeUpdate::Use(copies))).await?.response())
}

fn selection_refusal(error: SelectionError) -> Refused {
    let message = error.to_string();
    match error {
        SelectionError::NoCopy(_) => not_found(message, Some(LIST_HINT)),
        SelectionError::Unusable { hint, .. } => conflict(message, &hint),
        SelectionError::Target(reason) => unsuitable_target(&reason),
    }
}
