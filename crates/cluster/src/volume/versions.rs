//! Deletes the volumes of [uploaded versions](orca_model::spec::merge) that no rollback can return to.
//!
//! A version is deleted only while a service mounts another version of the same path. The next deploy of a removed
//! service would otherwise find its volume in the middle of a deletion.

use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::collections::SortedSet;
use orca_model::id::Label;
use orca_model::spec::merge::version_stem;
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_model::volume::{UNUSED_SEED_GENERATION, VolumeKind, VolumeRecord, VolumeStatus};

/// How long an upload waits for the deploy that mounts it.
const UNUSED_UPLOAD_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// Whether this volume holds a version that is replaced, and that no kept revision can use.
pub(crate) fn is_obsolete(state: &State, name: &VolumeName, record: &VolumeRecord, now: Timestamp) -> bool {
    let Some(stem) = version_stem(&name.volume) else { return false };
    let is_pending = record.generation == UNUSED_SEED_GENERATION && now < record.created + UNUSED_UPLOAD_RETENTION;
    if record.kind != VolumeKind::Named
        || !matches!(record.status, VolumeStatus::Ready | VolumeStatus::Missing | VolumeStatus::Lost)
        || is_pending
    {
        return false;
    }

    let mut successor_nodes = SortedSet::new();
    let mut is_kept = false;
    for (service, deployed) in state.services.iter().filter(|(service, _)| service.project == name.project) {
        is_kept |= deployed.revisions.values().any(|kept| kept.spec.named_volumes().any(|used| *used == name.volume));

        let successors = deployed.spec().version_volumes().filter(|other| is_other_version(other, name, stem));
        let records = successors.filter_map(|other| state.current_volume(&VolumeName::of(service, other)));
        successor_nodes.extend(records.map(|successor| successor.node));
    }

    // A service has all its volumes on one node, so a version that a move or a restore has left behind is of no use.
    let is_usable = is_kept && successor_nodes.contains(&record.node);
    !successor_nodes.is_empty()
        && !is_usable
        && state.services_using(name).is_empty()
        && state.operation_holding(name).is_none()
}

fn is_other_version(other: &Label, name: &VolumeName, stem: &str) -> bool {
    *other != name.volume && version_stem(other) == Some(stem)
}

#[cfg(test)]
mod tests {
    use orca_model::id::NodeId;
    use orca_model::version::ClusterVersion;
    use orca_model::volume::Location;

    use super::*;
    use crate::apply::service::tests::deploy;

    const FIRST: &str = "shop/site-1f3a9c-000000000001";
    const SECOND: &str = "shop/site-1f3a9c-000000000002";
    const THIRD: &str = "shop/site-1f3a9c-000000000003";

    fn store_volume(state: &mut State, name: &str, node: u64) {
        let copy = (NodeId(node), Location::Docker(name.to_owned()));
        state.put_volume(&name.parse().unwrap(), copy, VolumeKind::Named, VolumeStatus::Ready, Timestamp::default());
    }

    fn deploy_version(state: &mut State, name: &str) {
        let volume = name.trim_start_matches("shop/");
        let mount = format!("{{ name = '{volume}', path = '/site', read_only = true }}");
        deploy(state, "shop", &format!("[[service]]\nname = 'web'\nimage = 'a'\nvolume = {mount}\n"));

        let deployed = state.services.get_mut(&"shop/web".parse().unwrap()).unwrap();
        deployed.rollout = None;
        deployed.settled = Some(deployed.target);
    }

    fn obsolete_volumes(state: &State) -> Vec<String> {
        let volumes = state.volumes.iter();
        let obsolete = volumes.filter(|(name, record)| is_obsolete(state, name, record, Timestamp::default()));
        obsolete.map(|(name, _)| name.to_string()).collect()
    }

    #[test]
    fn only_a_replaced_version_that_no_rollback_can_use_is_deleted() {
        let mut state = State { version: ClusterVersion::V3, ..State::default() };
        for name in [FIRST, SECOND, THIRD, "shop/site-1f3a9c", "shop/other-2e4b8d-000000000001"] {
            store_volume(&mut state, name, 1);
        }
        assert!(obsolete_volumes(&state).is_empty(), "nothing has replaced them");

        deploy_version(&mut state, SECOND);
        deploy_version(&mut state, THIRD);
        assert_eq!(obsolete_volumes(&state), [FIRST]);

        store_volume(&mut state, THIRD, 2);
        assert_eq!(obsolete_volumes(&state), [FIRST, SECOND]);
    }
}
