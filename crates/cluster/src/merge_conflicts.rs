//! Describes the deployed files that a [merge](orca_model::spec::merge) could not update.

use orca_model::backup::VolumeName;
use orca_model::command::put::PutServices;
use orca_model::id::ServiceName;

use crate::view::View;
use crate::warning::Warning;

/// A description of the conflicts in each volume into which this service merges files.
pub fn describe(view: View<'_>, service: &ServiceName) -> Vec<String> {
    let Some(spec) = view.state.services.get(service).map(|deployed| deployed.spec()) else { return Vec::new() };

    let mut descriptions = Vec::new();
    for merge in &spec.container.merges {
        let Some(mount) = spec.volume_at_path(&merge.into) else { continue };
        let Some(name) = mount.name() else { continue };
        let Some(record) = view.state.current_volume(&VolumeName::of(service, name)) else { continue };
        let Some(report) = view.inventory.node_report(record.node) else { continue };

        let conflicts = report.volumes.merge_conflicts.iter().filter(|(location, _)| *location == record.location);
        let prefix = mount.subpath.as_ref().map(|subpath| format!("{subpath}/")).unwrap_or_default();
        let visible = conflicts.flat_map(|(_, paths)| paths).filter_map(|path| path.strip_prefix(&prefix));
        let paths: Vec<String> = visible.map(|path| format!("{}/{}", merge.into, path.escape_debug())).collect();
        if !paths.is_empty() {
            descriptions.push(format!(
                "{service}: these deployed files were not updated, because a container may have changed them: {}",
                paths.join(", ")
            ));
        }
    }
    descriptions
}

/// Whether the nodes have scanned the volumes of this service since its containers started.
pub fn are_reported(view: View<'_>, service: &ServiceName) -> bool {
    let deployed = view.state.services.get(service);
    deployed.is_none_or(|deployed| deployed.spec().container.merges.is_empty())
        || view.state.placements_of(service).all(|(id, placement)| {
            view.inventory.node_report(placement.node).is_none_or(|report| !report.volumes.unscanned.contains(&id))
        })
}

/// The conflicts of a service as warnings of a deploy.
pub fn warnings(view: View<'_>, service: &ServiceName) -> Vec<Warning> {
    describe(view, service).into_iter().map(|description| Warning::MergeConflict { description }).collect()
}

/// The conflicts that a deploy leaves as they are, because it merges no other version.
pub fn plan_warnings(view: View<'_>, put: &PutServices) -> Vec<Warning> {
    let mut remaining = Vec::new();
    for (label, spec) in &put.services {
        let service = ServiceName::new(put.project.clone(), label.clone());
        let deployed = view.state.services.get(&service);
        if deployed.is_some_and(|deployed| deployed.spec().container == spec.container) {
            remaining.extend(warnings(view, &service));
        }
    }
    remaining
}
