//! Plans the restore of a service's volumes from backups: which volumes are restored, on which node, and which services
//! must stop meanwhile. A service needs all its volumes on one node, so a restore that would separate them is refused.
//!
//! This module also plans a *drill*, a test restore that runs the service's `check` command on the restored copies.
//!
//! A *snapshot* is one backup of one volume. A volume's *record* is its entry in `State::volumes`, which has its node
//! and status. A *seed* is a volume that a deploy fills from existing data, and that services only read.

pub mod node;
pub mod recovery;
#[cfg(test)]
mod removal_tests;
pub mod selection;
pub mod volume;

use orca_model::keys::Keys;
use std::time::Duration;

use orca_model::backup::{Snapshot, VolumeName};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::{Container, DesiredReplica, DrillCheck, Workload};
use orca_model::id::{NodeId, ServiceName};
use orca_model::rights::Rights;
use orca_model::spec::{Service, ServiceBackup};
use orca_model::state::State;
use orca_model::state::backup::declared_name;
use orca_model::volume::{VolumeRecord, VolumeStatus};
use orca_rules::backup_set::{self, SnapshotQuery, Unavailable};

use super::{BackupBlocker, services_using_any, volume_node};
use crate::hazard::Hazard;
use crate::image::prefetch;
use crate::image::prefetch::replica_with_data;
use crate::warning::Warning;

/// How long the data that a restore replaces is kept.
pub const REPLACED_DATA_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// For this long after its creation, a volume may only be waiting for the restore of earlier data.
const NEW_VOLUME_AGE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// A planned restore of these volumes on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restore {
    pub node: NodeId,
    pub volumes: SortedSet<VolumeName>,
    /// The volumes that have no data on `node`, so that the restore cannot do without a backup of them.
    pub required: SortedSet<VolumeName>,
}

/// Plans the restore of a service on `node`. The default is the node of its volumes. If that node was removed,
/// the default is the only node that can run the service, if there is exactly one.
pub fn plan(state: &State, name: &ServiceName, node: Option<NodeId>) -> Result<Restore, BackupBlocker> {
    let deployed = state.services.get(name).ok_or_else(|| BackupBlocker::NoService(name.clone()))?;
    let volumes = restorable_volumes(state, name)?;

    let node = node.or_else(|| default_node(state, name, deployed.spec(), &volumes));
    // A witness only votes in Raft, and runs no services.
    let Some(node) = node.filter(|node| !state.is_witness(*node)) else {
        return Err(BackupBlocker::NoNode(name.clone()));
    };

    // A service whose volumes are on two nodes can run on neither, so none of its volumes may stay behind.
    for volume in state.volumes_of(name) {
        if stays_on_other_node(state, &volume, &volumes, node) {
            return Err(BackupBlocker::Immovable(volume));
        }
    }

    // If a volume moves, the other services that mount it move too, so none of their volumes may stay behind either.
    let moves_volumes = volumes.iter().any(|volume| is_on_other_node(state, volume, node));
    if moves_volumes {
        for volume in state.volume_group(&volumes).volumes {
            if stays_on_other_node(state, &volume, &volumes, node) {
                return Err(BackupBlocker::SharedVolume(volume));
            }
        }
    }

    let required = volumes.iter().filter(|volume| lacks_data_on(state, volume, node)).cloned().collect();
    Ok(Restore { node, volumes, required })
}

/// The volumes of a service that have backups enabled and have been placed on a node.
fn restorable_volumes(state: &State, name: &ServiceName) -> Result<SortedSet<VolumeName>, BackupBlocker> {
    let mut volumes = state.backed_up_volumes(name);
    if volumes.is_empty() {
        return Err(BackupBlocker::NoVolume(name.clone()));
    }

    volumes.retain(|volume| volume_node(state, volume).is_some());
    if volumes.is_empty() {
        return Err(BackupBlocker::NeverPlaced(name.clone()));
    }

    // The next deploy fills a lost seed again, so its missing backup must not prevent the restore of the other volumes.
    let has_other_volumes = volumes.iter().any(|volume| !is_lost_seed_without_backup(state, volume));
    if has_other_volumes {
        volumes.retain(|volume| !is_lost_seed_without_backup(state, volume));
    }

    Ok(volumes)
}

fn is_lost_seed_without_backup(state: &State, volume: &VolumeName) -> bool {
    state.is_lost_seed(volume) && newest_backup(state, volume).is_none()
}

/// The node for a restore that does not specify one. See [`plan`].
fn default_node(state: &State, name: &ServiceName, spec: &Service, volumes: &SortedSet<VolumeName>) -> Option<NodeId> {
    let mut volume_nodes = volumes.iter().filter_map(|volume| volume_node(state, volume));
    if let Some(node) = volume_nodes.find(|node| state.nodes.contains_key(node)) {
        return Some(node);
    }

    let pin = state.effective_pin(name, spec);
    let can_run_service = |id: NodeId| !state.is_witness(id) && pin.is_none_or(|pin| *pin == state.node_name(id));
    let candidates: Vec<NodeId> = state.nodes.keys().copied().filter(|id| can_run_service(*id)).collect();
    if let [only] = candidates[..] { Some(only) } else { None }
}

fn is_on_other_node(state: &State, volume: &VolumeName, target: NodeId) -> bool {
    volume_node(state, volume).is_some_and(|node| node != target)
}

/// Whether a volume would remain on another node after the volumes in `restored` were restored on `target`. One without
/// usable data does not count, so that it does not prevent the restore of the others.
fn stays_on_other_node(state: &State, volume: &VolumeName, restored: &SortedSet<VolumeName>, target: NodeId) -> bool {
    // A restore can move only a volume that has a record.
    let is_movable = restored.contains(volume) && state.volumes.contains_key(volume);

    is_on_other_node(state, volume, target) && !is_movable && !is_unusable(state, volume)
}

/// Whether a volume has no usable data: it is missing, lost or being deleted, or its copies have diverged.
fn is_unusable(state: &State, volume: &VolumeName) -> bool {
    state.backup_skip_reason(volume).is_some()
}

fn lacks_data_on(state: &State, volume: &VolumeName, target: NodeId) -> bool {
    let status = state.volumes.get(volume).map(|record| record.status);
    is_on_other_node(state, volume, target) || matches!(status, Some(VolumeStatus::Missing | VolumeStatus::Lost))
}

impl Restore {
    /// A replica of each service that will mount the restored data.
    pub fn replicas(&self, state: &State) -> Vec<DesiredReplica> {
        let users: SortedSet<ServiceName> =
            self.volumes.iter().flat_map(|volume| state.services_using(volume)).collect();
        users.iter().filter_map(|service| replica_with_data(state, service)).collect()
    }

    /// The services to stop and start again.
    pub fn services_to_stop(&self, state: &State) -> Result<Vec<ServiceName>, BackupBlocker> {
        let mut stops = Vec::new();
        for name in services_using_any(state, &self.volumes) {
            let Some(deployed) = state.services.get(&name) else { continue };

            // A rollout normally has to finish first. If data is missing on the node, however, the rollout may be
            // waiting for this restore.
            let is_data_missing = !self.required.is_empty();
            if deployed.rollout.is_some() && !is_data_missing {
                return Err(BackupBlocker::RolloutInProgress(name));
            }

            if !deployed.stopped && deployed.removal.is_none() {
                stops.push(name);
            }
        }

        Ok(stops)
    }

    /// A warning for each volume whose newest backup is not in `snapshots`, the content of the node's repository. This
    /// happens if each node has its own repository directory, or if the `repository` setting has changed.
    ///
    /// An older backup does not replace existing data unless the user names it.
    pub fn missing_backup_warnings(&self, state: &State, snapshots: &[Snapshot]) -> Result<Vec<Warning>, Hazard> {
        let mut warnings = Vec::new();
        for volume in &self.volumes {
            let Some(last) = newest_backup(state, volume) else { continue };
            let is_available =
                snapshots.iter().any(|snapshot| snapshot.volume == last.volume && snapshot.recency() >= last.recency());
            if is_available {
                continue;
            }

            let message = format!(
                "the newest backup of {} is {}, taken {}, but the repository on {} does not have it",
                last.volume,
                last.short_id(),
                last.at.format_utc_minute(),
                state.node_name(self.node)
            );
            if !self.required.contains(volume) {
                let hint = "`orca backup list --all` shows the others; select one with `--snapshot`".to_owned();
                return Err(Hazard { message, hint });
            }
            warnings.push(Warning::OlderBackup { cause: message });
        }

        Ok(warnings)
    }

    /// A warning for each required volume whose PostgreSQL standby probably has newer data than any backup.
    pub fn standby_warnings(&self, state: &State) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for volume in &self.required {
            let Some(record) = state.volumes.get(volume) else { continue };
            if let Some(copy) = &record.standby.copy
                && copy.has_data
            {
                let copy = state.describe_copy(copy.node, &copy.location);
                warnings.push(Warning::NewerStandby { volume: volume.clone(), copy });
            }
        }

        warnings
    }

    /// A notice for each service that runs on the node of the restore although its `placement.node` pins it to another.
    pub fn overridden_pin_notices(&self, state: &State) -> Vec<String> {
        let node = state.node_name(self.node);
        let mut notices = Vec::new();
        for name in services_using_any(state, &self.volumes) {
            let Some(spec) = state.services.get(&name).map(|deployed| deployed.spec()) else { continue };
            let Some(pin) = &spec.placement.node else { continue };

            let is_overridden = state.effective_pin(&name, spec).is_none();
            if is_overridden {
                notices.push(format!(
                    "{name} is pinned to the lost node {pin}, and now runs with its data on {node}; set \
                     `node = \"{node}\"` in {} when convenient",
                    Keys::of(state, &name).placement
                ));
            }
        }

        notices
    }

    /// A volume that was lost when the restore was planned, and whose data has been found since. That data is newer
    /// than the backup. `planned` is the state at the time of the plan.
    pub fn recovered_volume(&self, planned: &State, current: &State) -> Option<&VolumeName> {
        self.required.iter().find(|volume| {
            let was_lost = is_unusable(planned, volume);
            let is_ready = current.volumes.get(*volume).is_some_and(|record| record.status == VolumeStatus::Ready);
            was_lost && is_ready
        })
    }

    /// Whether the volumes can be replaced, because the services that mount them have no replicas left. A dead node
    /// cannot confirm the removal of its replicas, so those are ignored unless it is the node of the restore.
    pub fn can_replace_volumes(&self, state: &State) -> bool {
        for name in services_using_any(state, &self.volumes) {
            for (_, placement) in state.placements_of(&name) {
                let is_node_alive = state.nodes.get(&placement.node).is_some_and(|node| !node.dead);
                if placement.node == self.node || is_node_alive {
                    return false;
                }
            }
        }

        true
    }
}

/// Whether a backup was stored while a restore was queued. Such a backup has the data that the user wants to replace,
/// so it must not be restored. `requested` is the state at the time of the request.
pub fn is_newer_than_request(snapshot: &Snapshot, requested: &State, current: &State) -> bool {
    let Some(newest) = newest_backup(current, &snapshot.volume) else { return false };
    match newest_backup(requested, &snapshot.volume) {
        // If the newest backup has changed since the request, everything after the one known then is too new.
        Some(known) => known.id != newest.id && snapshot.at > known.at,
        // The cluster knew no backup at the time of the request, so the newest one was stored while it was queued.
        None => snapshot.at >= newest.at,
    }
}

fn newest_backup<'a>(state: &'a State, volume: &VolumeName) -> Option<&'a Snapshot> {
    state.backups.volumes.get(volume)?.last.as_ref()
}

/// Refuses the newest backup of a volume that is new, if the repository has earlier data under its name: that of a deleted
/// volume or of another cluster. A scheduled backup of the empty volume would otherwise hide what the user has come for.
pub fn check_new_volume(
    state: &State,
    selected: &Snapshot,
    snapshots: &[Snapshot],
    rights: &Rights,
) -> Result<(), Hazard> {
    let record = state.volumes.get(&selected.volume).filter(|record| Some(record.id) == selected.volume_id());
    let is_new = |record: &&VolumeRecord| record.generation == 1 && selected.at.since(record.created) < NEW_VOLUME_AGE;
    let Some(record) = record.filter(is_new) else { return Ok(()) };

    let cluster = |snapshot: &Snapshot| snapshot.origin.as_ref().map(|origin| origin.cluster.clone());
    let others = snapshots.iter().filter(|other| other.volume == selected.volume && other.volume_id().is_some());
    // Other backups are not disclosed to a caller who could not restore them.
    let others = others.filter(|other| {
        rights.is_cluster_admin() || state.is_own_backup(other) && !state.is_backup_of_removed_project(other)
    });
    let others = others.filter(|other| other.volume_id() != Some(record.id) || cluster(other) != cluster(selected));
    if !others.clone().any(|other| other.at < record.created) {
        return Ok(());
    }

    let Some(other) = others.max_by_key(|other| (!other.has_failed, other.at)) else { return Ok(()) };
    let describe = |snapshot: &Snapshot| {
        format!("`--snapshot {}`, taken {}", snapshot.short_id(), snapshot.at.format_utc_minute())
    };
    Err(Hazard {
        message: format!(
            "{} is a new volume, and the repository also has earlier data under its name",
            selected.volume
        ),
        hint: format!(
            "for the earlier data, pass {}; for the new volume's, pass {}",
            describe(other),
            describe(selected)
        ),
    })
}

/// The IDs of the snapshots that a drill restores. Those of an earlier project of the same name are left out, because a
/// check command could print their data.
pub fn drill_snapshots(
    state: &State,
    mut snapshots: Vec<Snapshot>,
    volumes: &SortedSet<VolumeName>,
    cluster: &str,
) -> Result<SortedMap<VolumeName, String>, Unavailable> {
    snapshots.retain(|snapshot| !state.is_backup_of_earlier_project(snapshot));

    // A drill requires only the volumes that have a backup.
    let backed_up = snapshots.iter().map(|snapshot| &snapshot.volume);
    let required: SortedSet<_> = backed_up.filter(|volume| volumes.contains(*volume)).cloned().collect();

    let selection = backup_set::select(&snapshots, SnapshotQuery { volumes, required: &required, id: None, cluster })?;
    Ok(selection.snapshots.into_iter().map(|snapshot| (snapshot.volume, snapshot.id)).collect())
}

/// The container in which a drill runs the `check` command of a service, if it has one.
pub fn check(state: &State, name: &ServiceName) -> Option<DrillCheck> {
    let backup = state.services.get(name)?.spec().backup.as_ref()?;
    if backup.check.is_empty() {
        return None;
    }

    let timeout = backup.check_timeout.unwrap_or(ServiceBackup::CHECK_TIMEOUT);
    temporary_container(state, name, backup.check.clone(), timeout)
}

/// A container with the image of a service, which runs a command on restored copies of its volumes.
fn temporary_container(
    state: &State,
    name: &ServiceName,
    command: Vec<String>,
    timeout: Duration,
) -> Option<DrillCheck> {
    let spec = state.services.get(name)?.spec();
    let Workload::Container(container) = prefetch::deployed_replica(state, name)?.workload else { return None };
    // The image is fetched in advance, so this request needs no registry login.
    let container = Container { cluster_login: None, ..container };

    // The mounts are the volumes that the service declares, and those that Orca has detected in its containers.
    let declared = spec.volumes.iter().map(|volume| (volume.path.clone(), declared_name(name, &volume.source)));
    let detected = state.detected_volumes(name, spec);
    let detected = detected.filter_map(|(volume, record)| Some((record.kind.path()?.to_owned(), volume.clone())));

    // The container receives no secrets, so variables that refer to one are omitted.
    let env = spec.env.iter().filter_map(|(key, value)| Some(format!("{key}={}", value.resolve(|_| None).ok()?)));

    Some(DrillCheck {
        command,
        timeout,
        container,
        env: env.collect(),
        resources: spec.resources,
        mounts: declared.chain(detected).collect(),
    })
}

#[cfg(test)]
mod tests {
    use orca_model::backup::CopyConsistency;
    use orca_model::command::{Command, Entry, NewNode};
    use orca_model::event::Actor;
    use orca_model::secret::{OpaqueBytes, SealingPublicKey};
    use orca_model::time::Timestamp;
    use orca_model::version::ClusterVersion;
    use orca_model::volume::{Location, VolumeId, VolumeKind, VolumeRecord};

    use super::*;
    use crate::apply::Apply as _;
    use crate::apply::service::tests::deploy;

    pub(super) const FILE: &str = r#"
[[service]]
name = "db"
image = "db:1"
volume = [{ name = "data", path = "/data" }]
[[service]]
name = "report"
image = "report:1"
volume = [{ name = "data", path = "/data", read_only = true }, { name = "out", path = "/out" }]
"#;

    /// Two nodes, of which the first has all volumes.
    pub(super) fn two_nodes() -> State {
        let mut state = State { version: ClusterVersion::V2, ..State::default() };
        for (index, name) in [(1, "a"), (2, "b")] {
            let command = Command::Admit(NewNode::server(name, "", SealingPublicKey(OpaqueBytes(vec![]))));
            let _applied = state.apply(index, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
        }

        deploy(&mut state, "shop", FILE);
        for (id, name) in [(1, "data"), (2, "out")] {
            let record = VolumeRecord {
                id: VolumeId(id),
                kind: VolumeKind::Named,
                node: NodeId(1),
                location: Location::of_named_volume(&volume(name)),
                generation: 1,
                status: VolumeStatus::Ready,
                created: Timestamp(0),
                retained: Vec::new(),
                copy_history: orca_model::volume::copy_history::CopyHistory::default(),
                standby: orca_model::postgres::standby::StandbyRecord::default(),
            };
            state.volumes.insert(volume(name), record);
        }

        state
    }

    #[test]
    fn a_queued_restore_ignores_the_backup_that_it_waited_for() {
        let mut requested = two_nodes();
        requested.backups.volumes.entry(volume("data")).or_default().last = Some(snapshot("data", 1));
        let mut current = requested.clone();
        // No backup was stored since the request, so even a snapshot that the state does not know may be restored.
        assert!(!is_newer_than_request(&snapshot("data", 2), &requested, &current));

        current.backups.volumes.entry(volume("data")).or_default().last = Some(snapshot("data", 2));
        assert!(is_newer_than_request(&snapshot("data", 2), &requested, &current));
        assert!(!is_newer_than_request(&snapshot("data", 1), &requested, &current));
    }

    #[test]
    fn a_queued_restore_is_refused_if_the_data_has_returned_on_another_node() {
        let subject = node::RestoreSubject::Service(db());
        let restored = two_nodes();
        let mut lost = restored.clone();
        lost.volumes.values_mut().for_each(|record| record.status = VolumeStatus::Missing);

        assert_eq!(node::check_no_data_elsewhere(&lost, &subject, NodeId(2)), Ok(()));
        assert_eq!(node::check_no_data_elsewhere(&restored, &subject, NodeId(1)), Ok(()));
        let refusal = node::check_no_data_elsewhere(&restored, &subject, NodeId(2)).unwrap_err();
        assert!(refusal.hint.ends_with("orca backup restore shop/db --node b --force"), "{refusal:?}");
    }

    #[test]
    fn a_lost_volume_that_is_found_during_its_restore_is_detected() {
        let intact = two_nodes();
        let mut lost = intact.clone();
        lost.volumes.get_mut(&volume("data")).unwrap().status = VolumeStatus::Missing;
        let restore = plan(&lost, &db(), None).unwrap();

        assert_eq!(restore.recovered_volume(&lost, &lost), None);
        assert_eq!(restore.recovered_volume(&lost, &intact), Some(&volume("data")));
    }

    pub(super) fn db() -> ServiceName {
        "shop/db".parse().unwrap()
    }

    pub(super) fn volume(name: &str) -> VolumeName {
        format!("shop/{name}").parse().unwrap()
    }

    /// A backup of `shop/{name}` with the ID `{name}{at}`.
    pub(super) fn snapshot(name: &str, at: u64) -> Snapshot {
        Snapshot {
            id: format!("{name}{at}"),
            volume: volume(name),
            at: Timestamp(at),
            bytes: 1,
            added_bytes: 1,
            resized_files: Vec::new(),
            has_failed: false,
            is_misdated: false,
            consistency: CopyConsistency::Frozen,
            reason: None,
            origin: None,
        }
    }

    #[test]
    fn a_restore_warns_if_the_repository_of_its_node_lacks_the_newest_backup() {
        let mut state = two_nodes();
        state.backups.volumes.entry(volume("data")).or_default().last = Some(snapshot("data", 5));
        let restore = plan(&state, &db(), None).unwrap();
        assert_eq!(
            restore.missing_backup_warnings(&state, &[snapshot("data", 1), snapshot("data", 5)]),
            Ok(Vec::new())
        );

        // An older backup is better than no data, but does not replace the present data.
        let older = [snapshot("data", 1), snapshot("out", 5)];
        assert!(restore.missing_backup_warnings(&state, &older).unwrap_err().hint.contains("--snapshot"));
        let lost = Restore { required: [volume("data")].into(), ..restore };
        let warnings = lost.missing_backup_warnings(&state, &older).unwrap();
        assert!(warnings[0].to_string().starts_with("the newest backup of shop/data is data5"), "{warnings:?}");
    }

    #[test]
    fn a_forced_restore_does_not_separate_the_volumes_of_another_service() {
        let mut state = two_nodes();
        assert_eq!(plan(&state, &db(), None).unwrap().required, SortedSet::new());

        // `report` mounts both volumes, so `data` cannot move to node 2 while `out` has data on node 1.
        assert_eq!(plan(&state, &db(), Some(NodeId(2))), Err(BackupBlocker::SharedVolume(volume("out"))));
        state.volumes.get_mut(&volume("out")).unwrap().status = VolumeStatus::Lost;
        let restore = plan(&state, &db(), Some(NodeId(2))).unwrap();
        assert_eq!((restore.node, restore.required), (NodeId(2), SortedSet::from([volume("data")])));
    }

    #[test]
    fn a_drill_does_not_restore_the_backups_of_an_earlier_project_of_the_same_name() {
        let volumes = SortedSet::from([volume("data")]);
        let mut state = State::default();
        assert_eq!(
            drill_snapshots(&state, vec![snapshot("data", 1)], &volumes, "prod"),
            Ok(SortedMap::from([(volume("data"), "data1".to_owned())]))
        );

        // A preview with the name of the project ended after the backup was taken.
        state.ended_previews.insert(volume("data").project, Timestamp(2));
        assert_eq!(
            drill_snapshots(&state, vec![snapshot("data", 1)], &volumes, "prod"),
            Err(Unavailable::NoBackup(volume("data")))
        );
    }
}
