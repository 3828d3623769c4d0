//! Protects the data that several replicas have in the `VOLUME` paths of their image. Such a volume has no record, and
//! does not pass to a successor.

use orca_model::command::put::{PutOutcome, PutServices, ServiceOutcome};
use orca_model::id::ServiceName;
use orca_model::image::command::ImageUpdate;
use orca_model::image::moved_data::is_temporary_path;
use orca_model::spec::Service;
use orca_model::volume::scan::Content;

use super::Intent;
use crate::hazard::Hazard;
use crate::view::View;
use crate::warning::Warning;

/// Refuses a deploy that replaces such replicas, unless the intent accepts the loss.
pub fn check_replica_data(
    view: View<'_>,
    put: &PutServices,
    outcome: &PutOutcome,
    intent: &Intent,
) -> Result<Vec<Warning>, Hazard> {
    let mut warnings = Vec::new();
    for (name, change) in &outcome.services {
        let Some(spec) = put.services.get(&name.service).filter(|spec| spec.replicas_max() > 1) else { continue };
        // The data of a single replica has a record, and the check for losses covers it.
        let had_several = view.state.services.get(name).is_some_and(|deployed| deployed.spec().replicas_max() > 1);
        if !had_several || !matches!(change, ServiceOutcome::Changed { replaces: true, .. }) {
            continue;
        }

        let Some(loss) = replica_data_loss(view, name, spec) else { continue };
        if !intent.allow_empty_volumes {
            return Err(loss);
        }
        warnings.push(Warning::AcceptedLoss(loss));
    }
    Ok(warnings)
}

/// Refuses an update that replaces such replicas.
pub fn check_updated_replicas(view: View<'_>, update: &ImageUpdate) -> Result<(), Hazard> {
    let loss = update.service_names().find_map(|name| {
        let spec = view.state.services.get(&name)?.spec();
        replica_data_loss(view, &name, spec).filter(|_| spec.replicas_max() > 1)
    });
    loss.map_or(Ok(()), Err)
}

fn replica_data_loss(view: View<'_>, name: &ServiceName, spec: &Service) -> Option<Hazard> {
    let reports = view
        .state
        .placements_of(name)
        .filter_map(|(id, placement)| Some(view.inventory.node_report(placement.node)?.volumes.image_paths_of(id)));
    let is_declared =
        |path: &String| spec.declares_path(path) || spec.volume_at_path(path).is_some() || is_temporary_path(path);
    let (path, _) = reports.flatten().find(|(path, data)| data.content == Content::Data && !is_declared(path))?;

    Some(Hazard {
        message: format!("{name} has several replicas, so each new one would start without the files in {path}"),
        hint: format!(
            "if they are disposable, set ephemeral_paths = [{path:?}]; otherwise copy them with `orca cp`, mount a \
             volume with `shared = true` there, and copy them back"
        ),
    })
}
