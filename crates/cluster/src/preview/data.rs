//! Selects the volumes that a preview copies from its original. Volumes that are mounted by the same services are
//! copied at one instant, and to one node. The [versions](orca_model::spec::merge) of mounted files are part of the
//! configuration, so they are also copied without `--with-data`, and for an update.

use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::spec::merge::version_stem;
use orca_model::spec::{BackupSettings, Service};
use orca_model::state::State;
use orca_model::volume::{VolumeKind, VolumeRecord, VolumeStatus};

/// Volumes of the original that are copied together.
#[derive(Debug, Clone, PartialEq)]
pub struct CopyGroup {
    pub node: NodeId,
    pub volumes: SortedMap<VolumeName, VolumeRecord>,
    /// The services of the preview that use the copies.
    pub services: Vec<Service>,
    /// The longest time for which the original's containers may be paused, as for a backup.
    pub pause: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CopyError {
    #[error("volume {0} cannot be copied, because its data is missing")]
    NoData(VolumeName),
    #[error("volume {0} cannot be copied, because the other volumes of its services are on another node")]
    Scattered(VolumeName),
    #[error("volume {0} cannot be copied consistently, because `pause_secs = 0` forbids pausing its services")]
    PauseDisabled(VolumeName),
}

/// The volumes of `from` that must be copied for these services of the project `preview`.
pub fn select_originals(
    state: &State,
    from: &Label,
    preview: &Label,
    services: &SortedMap<Label, Service>,
    with_data: bool,
) -> SortedSet<VolumeName> {
    let mut originals = mounted_originals(state, from, services);
    if with_data && !state.previews.contains_key(preview) {
        return originals;
    }

    let versions: SortedSet<&Label> = services.values().flat_map(Service::version_volumes).collect();
    originals.retain(|original| {
        let copy = VolumeName { project: preview.clone(), volume: original.volume.clone() };
        versions.contains(&original.volume) && state.current_volume(&copy).is_none()
    });
    originals
}

/// Groups the originals for these services of a preview. One that was not created yet has nothing to copy.
pub fn groups(
    state: &State,
    mut pending: SortedSet<VolumeName>,
    services: &SortedMap<Label, Service>,
) -> Result<Vec<CopyGroup>, CopyError> {
    pending.retain(|volume| state.volumes.get(volume).is_some_and(|record| record.status != VolumeStatus::New));

    let mut groups = Vec::new();
    while let Some(first) = pending.pop_first() {
        let node = state.volumes[&first].node;
        let group = state.volume_group([&first]);
        let others = group.volumes.into_iter().filter(|volume| pending.remove(volume));
        let mut volumes = SortedMap::new();
        for volume in std::iter::once(first.clone()).chain(others) {
            let record = &state.volumes[&volume];
            if record.status != VolumeStatus::Ready {
                return Err(CopyError::NoData(volume));
            }
            if record.node != node {
                return Err(CopyError::Scattered(volume));
            }
            volumes.insert(volume, record.clone());
        }
        let originals = group.services.iter().filter_map(|name| state.services.get(name));
        let pause = originals.filter_map(|deployed| deployed.spec().backup.as_ref()?.pause).min();
        let pause = pause.or(state.settings.backup.as_ref().and_then(|all| all.pause));
        // No container writes to a version, so none is paused for it.
        let has_data = volumes.keys().any(|name| version_stem(&name.volume).is_none());
        let pause = pause.filter(|_| has_data).unwrap_or(BackupSettings::PAUSE);
        if pause.is_zero() {
            return Err(CopyError::PauseDisabled(first));
        }
        let services = group.services.iter().filter_map(|name| services.get(&name.service).cloned()).collect();
        groups.push(CopyGroup { node, volumes, services, pause });
    }

    Ok(groups)
}

/// The volumes of `from` that these services of its preview mount, except host directories, which are never copied.
fn mounted_originals(state: &State, from: &Label, services: &SortedMap<Label, Service>) -> SortedSet<VolumeName> {
    let mut originals = SortedSet::new();
    for (label, spec) in services {
        let original = ServiceName::new(from.clone(), label.clone());
        let mounted = state.mounted_volumes(&original, spec);
        let copied = mounted.filter(|(_, record)| !matches!(record.kind, VolumeKind::Host { .. }));
        originals.extend(copied.map(|(volume, _)| volume.clone()));
    }
    originals
}

#[cfg(test)]
mod tests {
    use orca_model::time::Timestamp;
    use orca_model::version::ClusterVersion;
    use orca_model::volume::Location;

    use super::*;
    use crate::apply::service::tests::deploy;

    const SHOP: &str = "[[service]]\nname = \"db\"\nimage = \"a\"\n\
        volume = [{ name = \"data\", path = \"/d\" }, { name = \"wal\", path = \"/w\" }]\n\
        [[service]]\nname = \"cache\"\nimage = \"b\"\n\
        [[service]]\nname = \"omitted\"\nimage = \"c\"\nvolume = { name = \"other\", path = \"/o\" }\n";

    fn copied_volumes(state: &State) -> Result<Vec<Vec<VolumeName>>, CopyError> {
        let kept = state.services.iter().filter(|(name, _)| name.service.as_str() != "omitted");
        let services = kept.map(|(name, deployed)| (name.service.clone(), Service::clone(deployed.spec())));
        let services = services.collect();
        let groups = groups(state, mounted_originals(state, &Label::new("shop").unwrap(), &services), &services)?;
        Ok(groups.into_iter().map(|group| group.volumes.into_keys().collect()).collect())
    }

    fn shop_volume(volume: &str) -> VolumeName {
        format!("shop/{volume}").parse().unwrap()
    }

    #[test]
    fn a_preview_without_data_and_an_update_copy_only_the_versions_that_the_preview_lacks() {
        let version = "code-1f3a9c-000000000001";
        let mounts =
            format!("{{ name = '{version}', path = '/c', read_only = true }}, {{ name = 'data', path = '/d' }}");
        let mut state = State { version: ClusterVersion::V3, ..State::default() };
        deploy(&mut state, "shop", &format!("[[service]]\nname = 'web'\nimage = 'a'\nvolume = [{mounts}]\n"));
        store_volume(&mut state, &shop_volume(version));
        store_volume(&mut state, &shop_volume("data"));

        assert_eq!(selected_volumes(&state, true), [shop_volume(version), shop_volume("data")]);
        assert_eq!(selected_volumes(&state, false), [shop_volume(version)]);
        store_volume(&mut state, &format!("shop-pr/{version}").parse().unwrap());
        assert!(selected_volumes(&state, false).is_empty());
    }

    fn store_volume(state: &mut State, name: &VolumeName) {
        let copy = (NodeId(1), Location::of_named_volume(name));
        state.put_volume(name, copy, VolumeKind::Named, VolumeStatus::Ready, Timestamp(1));
    }

    fn selected_volumes(state: &State, with_data: bool) -> Vec<VolumeName> {
        let services =
            state.services.iter().map(|(name, deployed)| (name.service.clone(), Service::clone(deployed.spec())));
        let from = Label::new("shop").unwrap();
        Vec::from_iter(select_originals(state, &from, &Label::new("shop-pr").unwrap(), &services.collect(), with_data))
    }

    #[test]
    fn the_volumes_of_a_service_are_copied_together_and_missing_data_is_refused() {
        let mut state = State::default();
        deploy(&mut state, "shop", SHOP);
        let image = VolumeKind::Image { service: Label::new("cache").unwrap(), path: "/data".to_owned() };
        let named = ["data", "wal", "other"].map(|volume| (volume, VolumeKind::Named));

        for (volume, kind) in named.into_iter().chain([("cache-data", image)]) {
            let copy = (NodeId(1), Location::of_named_volume(&shop_volume(volume)));
            state.put_volume(&shop_volume(volume), copy, kind, VolumeStatus::Ready, Timestamp(1));
        }
        assert_eq!(
            copied_volumes(&state),
            Ok(vec![vec![shop_volume("cache-data")], vec![shop_volume("data"), shop_volume("wal")]])
        );

        state.volumes.get_mut(&shop_volume("wal")).unwrap().status = VolumeStatus::New;
        assert_eq!(copied_volumes(&state), Ok(vec![vec![shop_volume("cache-data")], vec![shop_volume("data")]]));
        state.volumes.get_mut(&shop_volume("wal")).unwrap().status = VolumeStatus::Lost;
        assert_eq!(copied_volumes(&state), Err(CopyError::NoData(shop_volume("wal"))));
    }
}
