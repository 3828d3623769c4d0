//! Copies the volumes of a project for a preview, while the project keeps running.
//!
//! The first passes copy the data in use, and the last one copies the differences while its writers are paused.

use std::time::Instant;

use orca_cluster::preview::data::{self, CopyError, CopyGroup};
use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::PutServices;
use orca_model::id::{Label, NodeId};
use orca_model::operation::PendingCopy;
use orca_model::volume::{CopiedVolume, Location};
use orca_wire::message::client::Refused;
use orca_wire::message::volume::{TransferReply, TransferRpc};
use tracing::info;

use super::seed;
use crate::core::Core;
use crate::operation::StepContext;
use crate::refusal::conflict;
use crate::volume::relay::{LIVE_PASSES_MAX, SHORT_PASS_DURATION, Transfer};
use crate::volume::{check_locked, check_space, relay};

/// The copies for one preview, by their volume name in the preview.
pub type VolumeCopies = SortedMap<VolumeName, CopiedVolume>;

/// Copies these volumes for the preview's services. The copies are deleted unless the operation succeeds.
pub async fn create(
    context: &StepContext<'_>,
    originals: SortedSet<VolumeName>,
    preview: &PutServices,
) -> Result<VolumeCopies, Refused> {
    let state = context.core.read().await?;
    let groups = data::groups(&state, originals, &preview.services)
        .map_err(|error| conflict(error.to_string(), copy_error_hint(&error)))?;

    let mut copies = VolumeCopies::new();
    for group in groups {
        check_locked(&context.operation, group.volumes.keys())?;
        let names: Vec<String> = group.volumes.keys().map(ToString::to_string).collect();
        let names = names.join(", ");
        info!(volumes = names, preview = %preview.project, "copying volumes for a preview");

        let copied = Box::pin(copy_group(context, &preview.project, &group)).await;
        copies.extend(
            copied.map_err(|refused| Refused {
                message: format!("cannot copy {names}: {}", refused.message),
                ..refused
            })?,
        );
    }
    Ok(copies)
}

async fn copy_group(context: &StepContext<'_>, project: &Label, group: &CopyGroup) -> Result<VolumeCopies, Refused> {
    let core = context.core;
    let mut copies = VolumeCopies::new();
    let Some(first) = group.volumes.keys().next() else { return Ok(copies) };
    let node = seed::choose_node(core, &name_in(project, first), &group.services, Some(group.node)).await?;
    let sources: Vec<Location> = group.volumes.values().map(|record| record.location.clone()).collect();
    let total_bytes = check_target_space(core, group.node, &sources, node).await?;

    let mut targets = Vec::new();
    for (original, record) in &group.volumes {
        let volume = name_in(project, original);
        let location = seed::unique_location(&volume);
        targets.push(PendingCopy { volume: volume.clone(), node, location: location.clone() });
        copies.insert(volume, CopiedVolume { kind: record.kind.clone(), node, location });
    }

    let mut source =
        Transfer::open(core, group.node, TransferRpc::SendInUse { locations: sources, pause: group.pause }).await?;
    let mut target = seed::open_target(context, node, targets).await?;

    for _ in 0..LIVE_PASSES_MAX {
        let started = Instant::now();
        relay::copy_pass(&mut source, &mut target, false, |done| context.report_progress(done, total_bytes)).await?;
        if started.elapsed() < SHORT_PASS_DURATION {
            break;
        }
    }

    relay::copy_pass(&mut source, &mut target, true, |done| context.report_progress(done, total_bytes)).await?;
    Ok(copies)
}

fn name_in(project: &Label, original: &VolumeName) -> VolumeName {
    VolumeName { project: project.clone(), volume: original.volume.clone() }
}

fn copy_error_hint(error: &CopyError) -> &'static str {
    match error {
        CopyError::NoData(_) | CopyError::Scattered(_) => "`orca volume ls` shows the status of each volume",
        CopyError::PauseDisabled(_) => "raise `pause_secs` in [service.backup], or create the preview without data",
    }
}

/// Returns the size of the sources.
async fn check_target_space(core: &Core, from: NodeId, sources: &[Location], to: NodeId) -> Result<u64, Refused> {
    let state = core.raft.state();
    let measured = relay::request(core, from, TransferRpc::Measure(sources.to_vec())).await?;
    let TransferReply::Measured { bytes } = measured else {
        return Err(relay::unexpected_reply(&state.node_name(from)).into());
    };

    let prepare = TransferRpc::Prepare { volumes: SortedMap::new(), replicas: Vec::new(), secrets: SortedMap::new() };
    let TransferReply::Prepared { free_bytes, .. } = relay::request(core, to, prepare).await? else {
        return Err(relay::unexpected_reply(&state.node_name(to)).into());
    };

    check_space(&state.node_name(to), bytes, free_bytes)?;
    Ok(bytes)
}
