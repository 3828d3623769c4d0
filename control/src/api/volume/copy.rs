//! Copies the volumes of a project for a new preview, while the project keeps running.
//!
//! The first passes copy the data in use, and the last one copies the differences while its writers are paused. The copies
//! have unique names and are attached only by the log entry that creates the preview, so no container sees a partial
//! one.

use std::collections::BTreeMap;
use std::time::Instant;

use orca_cluster::preview::data::{self, CopyError, CopyGroup};
use orca_model::backup::VolumeName;
use orca_model::command::Command;
use orca_model::command::put::PutServices;
use orca_model::command::volume::VolumeUpdate;
use orca_model::id::{Label, NodeId};
use orca_model::volume::{CopiedVolume, Location};
use orca_wire::message::client::Refused;
use orca_wire::message::volume::{TransferReply, TransferRpc};
use tracing::{info, warn};

use super::seed;
use crate::auth::Caller;
use crate::core::Core;
use crate::refusal::{conflict, no_quorum};
use crate::volume::relay::{LIVE_PASSES_MAX, SHORT_PASS_DURATION, Transfer};
use crate::volume::{check_space, relay};

/// The copies for one preview, by their volume name in the preview. The caller must attach them to it or discard them.
#[derive(Debug, Default)]
pub struct VolumeCopies(pub BTreeMap<VolumeName, CopiedVolume>);

impl VolumeCopies {
    /// Copies the volumes of `from` that the preview's services mount. After an error, the copies are incomplete.
    pub async fn create(&mut self, core: &Core, from: &Label, preview: &PutServices) -> Result<(), Refused> {
        // Backups pause containers too, and restores and moves replace the sources.
        let _lock = core.backup_lock.lock().await;
        *core.backup_lock_holder.lock() = "a copy of volumes for a preview".to_owned();

        let groups = data::groups(&*core.read().await?, from, &preview.services)
            .map_err(|error| conflict(error.to_string(), copy_error_hint(&error)))?;
        for group in groups {
            let names: Vec<String> = group.volumes.keys().map(ToString::to_string).collect();
            let names = names.join(", ");
            info!(volumes = names, preview = %preview.project, "copying volumes for a preview");

            let copied = tokio::select! {
                copied = Box::pin(self.copy(core, &preview.project, &group)) => copied,
                () = core.leadership_lost() => Err(no_quorum("this server is no longer the leader".to_owned())),
            };
            copied.map_err(|refused| Refused {
                message: format!("cannot copy {names}: {}", refused.message),
                ..refused
            })?;
        }
        Ok(())
    }

    async fn copy(&mut self, core: &Core, project: &Label, group: &CopyGroup) -> Result<(), Refused> {
        let renamed = |volume: &VolumeName| VolumeName { project: project.clone(), volume: volume.volume.clone() };
        let Some(first) = group.volumes.keys().next().map(renamed) else { return Ok(()) };
        let node = seed::choose_node(core, &first, &group.services, Some(group.node)).await?;
        let sources: Vec<Location> = group.volumes.values().map(|record| record.location.clone()).collect();
        check_target_space(core, group.node, &sources, node).await?;

        let mut targets = Vec::new();
        for (volume, record) in &group.volumes {
            let volume = renamed(volume);
            let location = seed::unique_location(&volume);
            targets.push((volume.clone(), location.clone()));
            self.0.insert(volume, CopiedVolume { kind: record.kind.clone(), node, location });
        }

        let send = TransferRpc::SendInUse { locations: sources, pause: group.pause };
        let mut source = Transfer::open(core, group.node, send).await?;
        let mut target = Transfer::open(core, node, TransferRpc::Receive(targets)).await?;

        for _ in 0..LIVE_PASSES_MAX {
            let started = Instant::now();
            relay::copy_pass(&mut source, &mut target, false, |_| {}).await?;
            if started.elapsed() < SHORT_PASS_DURATION {
                break;
            }
        }

        relay::copy_pass(&mut source, &mut target, true, |_| {}).await?;
        Ok(())
    }

    /// Schedules the copies for deletion. Those that are already attached to a preview are not affected.
    pub async fn discard(self, core: &Core, caller: &Caller) {
        for (volume, CopiedVolume { kind: _, node, location }) in self.0 {
            let update =
                VolumeUpdate::Seed { volume: volume.clone(), node, location: location.clone(), is_complete: false };
            if let Err(refused) = core.propose(caller, Command::Volume(update)).await {
                warn!(%volume, %location, error = refused.message, "cannot have an unused copy deleted");
            }
        }
    }
}

fn copy_error_hint(error: &CopyError) -> &'static str {
    match error {
        CopyError::NoData(_) | CopyError::Scattered(_) => "`orca volume ls` shows the status of each volume",
        CopyError::PauseDisabled(_) => "raise `pause_secs` in [service.backup], or create the preview without data",
    }
}

async fn check_target_space(core: &Core, from: NodeId, sources: &[Location], to: NodeId) -> Result<(), Refused> {
    let state = core.raft.state();
    let measured = relay::request(core, from, TransferRpc::Measure(sources.to_vec())).await?;
    let TransferReply::Measured { bytes } = measured else {
        return Err(relay::unexpected_reply(&state.node_name(from)).into());
    };

    let prepare = TransferRpc::Prepare { volumes: BTreeMap::new(), replicas: Vec::new(), secrets: BTreeMap::new() };
    let TransferReply::Prepared { free_bytes, .. } = relay::request(core, to, prepare).await? else {
        return Err(relay::unexpected_reply(&state.node_name(to)).into());
    };

    check_space(&state.node_name(to), bytes, free_bytes)
}
