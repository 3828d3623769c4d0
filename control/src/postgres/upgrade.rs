//! `orca deploy --upgrade-postgres`: converts the data of each service whose new image has a newer major version of
//! PostgreSQL, and deploys that service. The client then deploys the rest of the project as usual.
//!
//! Each upgrade is an [operation](crate::operation) with the [`steps`] in that module.

mod steps;

use std::sync::Arc;

use orca_cluster::operation::volumes_to_lock;
use orca_cluster::postgres::upgrade::{ImageChange, plan};
use orca_model::collections::SortedSet;
use orca_model::operation::OperationKind;
use orca_model::postgres::version::{VersionCheck, VersionConflict};
use orca_model::state::State;
use orca_wire::message::backup::BackupStep;
use orca_wire::message::client::{Deploy, Refused};

pub use self::steps::UpgradeSteps;
use crate::api::deploy::PreparedDeploy;
use crate::auth::{Caller, Object, Verb};
use crate::backup::ProgressSender;
use crate::backup::api::spawn_steps;
use crate::core::{Core, ItemStream};
use crate::host_access;
use crate::operation::{self, OperationRequest};
use crate::refusal::conflict;
use crate::volume::guard::check_postgres_version;
use crate::volume::prepare::provide_image;

/// With `is_dry_run`, each upgrade is only tested.
pub fn start(
    core: &Arc<Core>,
    caller: &Caller,
    request: Deploy,
    is_dry_run: bool,
) -> Result<ItemStream<BackupStep>, Refused> {
    core.authorize(caller, Verb::Deploy, Object::Project(&request.project.name))?;

    Ok(spawn_steps(core, caller, move |core, caller, progress| async move {
        let changes = PreparedDeploy::for_upgrade(&core, &caller, request.clone()).await?.image_changes().await?;
        for change in &changes.changes {
            if let Some(versions) = Box::pin(find_conflict(&core, &changes.state_after, change)).await? {
                let only = vec![change.replica.service.service.clone()];
                let own_request = Deploy { only, prune: false, ..request.clone() };
                Box::pin(upgrade(&core, &caller, own_request, change, versions, is_dry_run, &progress)).await?;
            }
        }
        Ok(())
    }))
}

/// Gets the new image onto the node if the service has a database.
async fn find_conflict(
    core: &Core,
    state_after: &State,
    change: &ImageChange,
) -> Result<Option<VersionConflict>, Refused> {
    if check_postgres_version(core, change).await? == VersionCheck::NoConflict {
        return Ok(None);
    }

    provide_image(core, state_after, change.node, change.replica.clone()).await?;
    Ok(match check_postgres_version(core, change).await? {
        VersionCheck::Conflict(versions) => Some(versions),
        VersionCheck::NoConflict | VersionCheck::ImageUnknown | VersionCheck::MovedData(_) => None,
    })
}

/// `request` deploys only the service of `change`.
async fn upgrade(
    core: &Core,
    caller: &Caller,
    request: Deploy,
    change: &ImageChange,
    versions: VersionConflict,
    is_dry_run: bool,
    progress: &ProgressSender,
) -> Result<(), Refused> {
    let service = change.replica.service.clone();
    let state = core.read().await?;
    let volume = plan(&state, &service, &versions).map_err(|hazard| conflict(hazard.message, &hazard.hint))?.volume;
    host_access::authorize_volume_changes(core, caller, &state, [&volume])?;
    let volume_sets = vec![volumes_to_lock(&state, &SortedSet::from([volume.clone()]))];
    drop(state);

    let deploy = PreparedDeploy::for_upgrade(core, caller, request).await?;
    let kind = OperationKind::PostgresUpgrade { service, volume, version: versions.image_version, is_dry_run };
    let mut steps = UpgradeSteps::new(progress, deploy, versions);
    Ok(operation::run(core, OperationRequest { kind, caller: caller.actor(), volume_sets }, &mut steps).await?)
}
