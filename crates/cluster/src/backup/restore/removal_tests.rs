//! Tests restores after a project or a volume has been removed. The project `shop` starts with the volumes `data`
//! (ID 1) and `out` (ID 2) on node 1, and the service `report` mounts both.

use orca_model::backup::{Lineage, Origin, Snapshot};
use orca_model::collections::SortedSet;
use orca_model::command::{Command, CommandResult};
use orca_model::id::NodeId;
use orca_model::rights::Rights;
use orca_model::state::{Role, State};
use orca_model::version::ClusterVersion;
use orca_model::volume::command::VolumeUpdate;
use orca_model::volume::{Location, VolumeId, VolumeKind, VolumeStatus};
use orca_rules::backup_set::SnapshotQuery;

use super::selection::{SelectionError, select};
use super::tests::{FILE, db, snapshot, two_nodes, volume};
use super::volume::{VolumeBlocker, plan, with_missing_volume};
use crate::apply::service::tests::{apply, deploy};

const DEPLOYER: Rights = Rights { role: Role::Deployer, projects: None };

/// A backup of `shop/data`, taken while the volume with this ID had that name. The backup's own ID is `data{at}`.
fn backup_of_volume(id: u64, at: u64) -> Snapshot {
    let lineage = Some(Lineage { id: VolumeId(id), generation: 1 });
    Snapshot {
        origin: Some(Origin { cluster: "prod".to_owned(), lineage, volumes: Some(1), wal: None }),
        ..snapshot("data", at)
    }
}

/// A project whose volumes have backups.
fn backed_up_project() -> State {
    let mut state = State { version: ClusterVersion::V3, volumes_created: 2, ..two_nodes() };
    for name in ["data", "out"] {
        state.backups.volumes.entry(volume(name)).or_default().last = Some(snapshot(name, 5));
    }
    state
}

fn remove_services(state: &mut State) {
    for name in Vec::from_iter(state.services.keys().cloned()) {
        state.services.remove(&name);
    }
}

fn delete_volumes(state: &mut State) {
    for name in ["data", "out"] {
        state.record_volume_deletion(&volume(name));
        state.volumes.remove(&volume(name));
    }
}

/// The ID of the backup of `shop/data` that a restore selects from `all`. `id` is the one that the user asked for.
fn selected_id(state: &State, all: &[Snapshot], id: Option<&str>, rights: &Rights) -> Result<String, SelectionError> {
    let volumes = SortedSet::from([volume("data")]);
    let query = SnapshotQuery { volumes: &volumes, required: &volumes, id, cluster: "prod" };
    select(state, all, query, rights).map(|selection| selection.snapshots[0].id.clone())
}

fn create_volume(state: &mut State, name: &str, node: u64) -> CommandResult {
    let location = Location::Docker(format!("restored-{name}"));
    apply(state, Command::Volume(VolumeUpdate::Create { volume: volume(name), node: NodeId(node), location }))
}

#[test]
fn only_a_cluster_admin_can_use_the_backup_of_a_removed_project() {
    let mut state = backed_up_project();
    let old = backup_of_volume(1, 5);
    let refusal = Err(SelectionError::RemovedProject(Box::new(old.clone())));
    let project_admin = Rights { role: Role::Admin, projects: Some(db().project.into()) };
    let mut all = vec![old];
    assert_eq!(selected_id(&state, &all, None, &project_admin), Ok("data5".to_owned()));

    remove_services(&mut state);
    delete_volumes(&mut state);
    assert_eq!(selected_id(&state, &all, None, &DEPLOYER), refusal);

    deploy(&mut state, "shop", FILE);
    assert_eq!(selected_id(&state, &all, None, &project_admin), refusal, "a new project has the name");
    assert_eq!(selected_id(&state, &all, None, &Rights::CLUSTER_ADMIN), Ok("data5".to_owned()));

    // The removed project had the volumes 1 and 2, so this backup belongs to the new project.
    all.push(backup_of_volume(3, u64::MAX));
    assert_eq!(selected_id(&state, &all, None, &DEPLOYER), Ok(all[1].id.clone()));
    assert_eq!(selected_id(&state, &all, Some("data5"), &DEPLOYER), refusal);
}

#[test]
fn a_project_that_returns_to_its_volumes_keeps_their_backups() {
    let mut state = backed_up_project();
    remove_services(&mut state);
    deploy(&mut state, "shop", FILE);

    assert_eq!(selected_id(&state, &[backup_of_volume(1, 5)], None, &DEPLOYER), Ok("data5".to_owned()));
}

#[test]
fn deleted_volumes_return_with_their_kind_and_on_one_node() {
    let mut state = backed_up_project();
    let kind = VolumeKind::Image { service: db().service, path: "/out".to_owned() };
    state.volumes.get_mut(&volume("out")).unwrap().kind = kind.clone();
    remove_services(&mut state);
    delete_volumes(&mut state);
    let data = volume("data");

    // `data` is both the target and the source of the restore. By default, it returns to its previous node.
    assert_eq!(with_missing_volume(&state, &data, &data).volumes[&data].node, NodeId(1));

    // Once `out` has returned on node 2, `data` follows it.
    assert!(matches!(create_volume(&mut state, "out", 2), CommandResult::Done { .. }));
    assert_eq!(state.volumes[&volume("out")].kind, kind);
    assert!(!state.volumes[&volume("out")].is_unused_seed(), "a deploy must not replace it");
    assert_eq!(with_missing_volume(&state, &data, &data).volumes[&data].node, NodeId(2));

    // A volume that exists cannot be created again.
    assert!(matches!(create_volume(&mut state, "out", 1), CommandResult::Refused(_)));
}

#[test]
fn a_single_volume_is_not_restored_in_part_without_data_or_apart_from_its_group() {
    let mut state = backed_up_project();
    let data = volume("data");

    // The last argument of `plan` is whether only a part of the volume is restored.
    let (one_path, whole_volume) = (true, false);
    assert_eq!(plan(&state, &data, NodeId(1), one_path).unwrap().required, SortedSet::new());
    assert!(matches!(plan(&state, &data, NodeId(2), whole_volume), Err(VolumeBlocker::Separated { .. })));

    state.volumes.get_mut(&data).unwrap().status = VolumeStatus::Missing;
    assert!(matches!(plan(&state, &data, NodeId(1), one_path), Err(VolumeBlocker::NoData { .. })));
    assert_eq!(plan(&state, &data, NodeId(1), whole_volume).unwrap().required, SortedSet::from([data]));
}
