//! Tests how a cluster with an outdated state finds the newest copy of a volume.
//!
//! Each copy on a disk has a *label* with its history. Most tests save the state, change the volume by a move or a
//! restore, and then return to the saved state, as `orca recover` or a snapshot restore would. The planner must then
//! either *adopt* the newest copy as the current one, or report a *conflict* for the user to resolve.
//!
//! The data of a copy is a set of numbered *rows*, so a test can tell which copy the service uses. A *machine* keeps
//! its name and disks across a snapshot restore, but gets a new node ID. A volume's generation starts at 1, and
//! increases with each move or restore. The copy that either replaces is *retained*. A machine that is offline during a
//! move does not learn of it, so the label of its copy still says that the copy is current.

use std::sync::Arc;

use orca_model::collections::SortedSet;
use orca_model::command::step::Step;
use orca_model::command::{Command, CommandResult, Entry, NewNode};
use orca_model::desired::{copies_on, labels_on};
use orca_model::event::Actor;
use orca_model::id::Revision;
use orca_model::report::replica::{NodeReport, Phase, ReplicaReport};
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::time::Timestamp;
use orca_model::volume::RetainedReason;
use orca_model::volume::command::{Deletion, NewCopy, VolumeUpdate};
use orca_model::volume::label::CopyId;
use orca_model::volume::scan::Presence;
use proptest::prelude::*;

use super::*;
use crate::apply::Apply as _;
use crate::apply::node::bootstrap_restored_cluster;
use crate::apply::service::tests::deploy;
use crate::inventory::Inventory;
use crate::testing;
use crate::volume::copy_selection::{SelectionError, select};

const DB: &str = "[[service]]\nname = \"db\"\nimage = \"db:1\"\nvolume = { name = \"data\", path = \"/data\" }\n";
const MACHINES: [&str; 3] = ["a", "b", "c"];
/// Bounds the plans that follow one change, so that a planner that never finishes fails the test.
const PLANS_MAX: usize = 30;

/// One copy of a volume on a machine.
#[derive(Debug, Clone, Default)]
struct Disk {
    label: Option<CopyLabel>,
    rows: SortedSet<u64>,
}

/// A cluster with one volume, whose nodes follow the agent's rules for labels.
struct Fixture {
    state: State,
    now: Timestamp,
    /// The copies, by the name of their machine and their location on it.
    disks: SortedMap<(&'static str, Location), Disk>,
    /// The machines that neither scan nor report.
    offline: SortedSet<&'static str>,
}

fn data() -> VolumeName {
    "shop/data".parse().unwrap()
}

fn wal() -> VolumeName {
    "shop/wal".parse().unwrap()
}

fn db() -> ServiceName {
    "shop/db".parse().unwrap()
}

fn new_node(name: &str) -> NewNode {
    NewNode::server(name, format!("{name}:1"), SealingPublicKey(OpaqueBytes(name.as_bytes().to_vec())))
}

impl Fixture {
    /// The volume is on `a` and has one row.
    fn new() -> Fixture {
        let state = State::default();
        let mut fixture = Fixture { state, now: Timestamp(1_000), disks: SortedMap::new(), offline: SortedSet::new() };
        for name in MACHINES {
            fixture.apply(Command::Admit(new_node(name)));
        }

        let location = Location::of_named_volume(&data());
        let address = (fixture.node("a"), location.clone());
        fixture.state.put_volume(&data(), address, VolumeKind::Named, VolumeStatus::Ready, fixture.now);
        deploy(&mut fixture.state, "shop", DB);
        fixture.disks.insert(("a", location), Disk::default());
        fixture.settle();
        assert!(fixture.write());
        fixture
    }

    /// The volume is an empty directory of the host `a` instead of a Docker volume.
    fn with_host_directory() -> Fixture {
        let mut fixture = Fixture::new();
        let location = Location::Host("/srv/data".to_owned());
        fixture.state.volumes.get_mut(&data()).unwrap().location = location.clone();
        fixture.disks = [(("a", location), Disk::default())].into();
        fixture.settle();
        fixture
    }

    /// Gives the service a second volume on `a`.
    fn add_wal_volume(&mut self) {
        let location = Location::of_named_volume(&wal());
        let address = (self.node("a"), location.clone());
        self.state.put_volume(&wal(), address, VolumeKind::Named, VolumeStatus::Ready, self.now);
        let volumes = "[{ name = \"data\", path = \"/data\" }, { name = \"wal\", path = \"/wal\" }]";
        deploy(&mut self.state, "shop", &format!("[[service]]\nname = \"db\"\nimage = \"db:1\"\nvolume = {volumes}\n"));
        self.disks.insert(("a", location), Disk::default());
        self.settle();
    }

    fn node(&self, name: &str) -> NodeId {
        *self.state.nodes.iter().find(|(_, node)| node.name == name).unwrap().0
    }

    fn machine(&self, node: NodeId) -> Option<&'static str> {
        MACHINES.into_iter().find(|name| self.state.nodes.get(&node).is_some_and(|node| node.name == *name))
    }

    fn record(&self) -> &VolumeRecord {
        &self.state.volumes[&data()]
    }

    /// Advances the clock by one tick, and applies a command. The clock also supplies unique log indexes, rows, copy
    /// names and node IDs.
    fn try_apply(&mut self, command: Command) -> CommandResult {
        self.now.0 += 1;
        self.state.apply(self.now.0, Entry { at: self.now, actor: Actor::Orca, source: None, command })
    }

    fn apply(&mut self, command: Command) {
        let result = self.try_apply(command);
        assert!(matches!(result, CommandResult::Done { .. }), "{result:?}");
    }

    fn apply_steps(&mut self, steps: Vec<Step>) {
        self.apply(Command::ApplyPlan { parent: self.state.generation, steps, announcements: Vec::new() });
    }

    /// Does what an agent does in a scan: updates the labels of its copies, deletes the copies that it is told to, and
    /// reports the result.
    fn scan(&mut self, node: NodeId, machine: &'static str) -> NodeReport {
        let mut report = NodeReport { at: self.now, ..NodeReport::default() };
        let labels: SortedMap<_, _> = labels_on(&self.state, node).into_iter().collect();
        for copy in copies_on(&self.state, node) {
            let key = (machine, copy.location.clone());

            // An agent changes or deletes a copy only if the new label includes the history of the stored one.
            if let Some(desired) = labels.get(&copy.location)
                && let Some(disk) = self.disks.get_mut(&key)
                && disk.label.as_ref().is_none_or(|stored| desired.includes(stored))
            {
                disk.label = Some(desired.clone());
                if copy.delete {
                    self.disks.remove(&key);
                }
            }
            let presence = if self.disks.contains_key(&key) { Presence::Present } else { Presence::Absent };
            report.volumes.copies.push((copy, presence));
        }

        for ((_, location), disk) in self.disks.iter().filter(|((name, _), _)| *name == machine) {
            let label = disk.label.clone();
            report.volumes.found.push(FoundCopy {
                volume: data(),
                location: location.clone(),
                label,
                is_staged: false,
            });
        }
        for (id, _) in self.state.placements.iter().filter(|(_, placement)| placement.node == node) {
            report.replicas.insert(*id, Arc::new(ReplicaReport::minimal(db(), Revision(1), Phase::Ready, self.now)));
        }
        report
    }

    /// Lets every online machine [scan](Fixture::scan), which may change its disks, and reads the resulting view.
    fn with_view<T>(&mut self, read: impl FnOnce(View<'_>) -> T) -> T {
        let mut inventory = Inventory::new(self.now);
        for node in self.state.nodes.keys().copied().collect::<Vec<_>>() {
            if let Some(machine) = self.machine(node).filter(|machine| !self.offline.contains(machine)) {
                let report = self.scan(node, machine);
                inventory.record(node, report, self.now);
            }
        }

        read(testing::view(&self.state, &inventory, self.now))
    }

    /// Scans and applies the steps for volumes until there are none.
    fn settle(&mut self) {
        for _ in 0..PLANS_MAX {
            let steps = self.with_view(crate::volume::plan::next);
            if steps.is_empty() {
                return;
            }
            self.apply_steps(steps);
        }
        panic!("the plans do not end: {:?}", self.record());
    }

    /// The key of the copy on which a container can start now.
    fn usable_copy(&self) -> Option<(&'static str, Location)> {
        let record = self.record();
        let machine = self.machine(record.node).filter(|machine| !self.offline.contains(machine))?;
        let key = (machine, record.location.clone());
        let label = self.disks.get(&key)?.label.as_ref()?;

        let is_refused_by_node = label.forbids_start(&record.current_label(&data()));
        let is_refused_by_leader = self.state.unavailable_volume(&db(), self.state.services[&db()].spec()).is_some();
        if is_refused_by_node || is_refused_by_leader { None } else { Some(key) }
    }

    /// Adds a new row to the usable copy. Returns false if there is no such copy.
    fn write(&mut self) -> bool {
        self.now.0 += 1;
        let row = self.now.0;
        let Some(key) = self.usable_copy() else { return false };

        self.disks.get_mut(&key).unwrap().rows.insert(row)
    }

    /// The rows that the service sees, or `None` if it cannot start.
    fn rows(&self) -> Option<SortedSet<u64>> {
        Some(self.disks[&self.usable_copy()?].rows.clone())
    }

    /// A move, or a restore of an up-to-date backup if the source is offline.
    fn move_to(&mut self, machine: &'static str) {
        self.move_volume(&data(), machine);
    }

    fn move_volume(&mut self, volume: &VolumeName, machine: &'static str) {
        let record = self.state.volumes[volume].clone();
        let rows = self.disks[&(self.machine(record.node).unwrap(), record.location.clone())].rows.clone();
        let location = match record.location {
            Location::Docker(_) => Location::Docker(format!("copy{}", self.now.0)),
            Location::Host(path) => Location::Host(path),
        };
        self.disks.insert((machine, location.clone()), Disk { label: None, rows });

        let copies = [(volume.clone(), NewCopy { generation: record.generation, location, previous: None })].into();
        let reason = RetainedReason::Superseded;
        self.apply(Command::Volume(VolumeUpdate::Switch { node: self.node(machine), copies, reason, expires: None }));
        self.settle();
    }

    /// Restores an empty backup, and returns the ID of the replaced data.
    fn restore_in_place(&mut self) -> CopyId {
        let record = self.record().clone();
        let key = self.usable_copy().unwrap();
        let previous = Location::Docker(format!("restore{}", self.now.0));
        let rows = std::mem::take(&mut self.disks.get_mut(&key).unwrap().rows);
        self.disks.insert((key.0, previous.clone()), Disk { label: None, rows });

        let id = CopyId::new(record.node, &previous);
        let copy = NewCopy { generation: record.generation, location: record.location, previous: Some(previous) };
        let copies = [(data(), copy)].into();

        // The replaced copy has an expiry time, but no test reaches it.
        let expires = Some(Timestamp(u64::MAX / 4));
        let reason = RetainedReason::Restored;
        self.apply(Command::Volume(VolumeUpdate::Switch { node: record.node, copies, reason, expires }));
        self.settle();
        id
    }

    /// Selects a copy as `orca volume use` does, but without the checks of its node's capacity.
    fn use_copy(&mut self, node: NodeId, location: Location) {
        let copy = orca_model::volume::label::CopyAddress { volume: data(), node, location };
        self.apply(Command::Volume(VolumeUpdate::Use(vec![copy])));
        self.settle();
    }

    /// `orca snapshot restore` on one machine. The others are not members.
    fn restore_snapshot(&mut self, snapshot: State, machine: &'static str) {
        self.state = snapshot;
        self.now.0 += 1;
        bootstrap_restored_cluster(&mut self.state, NodeId(self.now.0), new_node(machine), self.now);
        self.settle();
    }

    /// Leaves `b` as the only member, and deletes the volume while its data is still on `a`.
    fn lose_and_delete_volume(&mut self) {
        self.restore_snapshot(self.state.clone(), "b");

        let record = self.record();
        let current = Some(VolumeStatus::Lost);
        let deletion =
            Deletion { volume: data(), id: record.id, generation: record.generation, current, copies: Vec::new() };
        self.apply(Command::Volume(VolumeUpdate::Delete(deletion)));
        self.settle();
        assert!(self.state.volumes.is_empty());
    }

    /// Brings a machine online, and admits it if it is not a member.
    fn join(&mut self, machine: &'static str) {
        self.offline.remove(machine);
        if self.state.nodes.values().all(|node| node.name != machine) {
            self.apply(Command::Admit(new_node(machine)));
        }
        self.settle();
    }
}

#[test]
fn a_restored_cluster_adopts_a_volume_of_any_generation_and_backs_it_up_again() {
    for restores_after_snapshot in [0, 2] {
        let mut fixture = Fixture::new();
        fixture.restore_in_place();

        // The volume has an entry in the backup state, whose `lost` flag is checked below.
        fixture.state.backups.volumes.entry(data()).or_default();
        let snapshot = fixture.state.clone();
        for _ in 0..restores_after_snapshot {
            fixture.restore_in_place();
        }
        fixture.write();
        let rows = fixture.rows();

        fixture.restore_snapshot(snapshot, "a");
        assert_eq!(fixture.rows(), rows);

        // The restore before the snapshot has produced generation 2.
        assert_eq!(fixture.record().generation, 2 + restores_after_snapshot);
        assert!(!fixture.state.backups.volumes[&data()].lost);

        // Each replaced copy is listed once, under the node's new ID.
        let retained = &fixture.record().retained;
        assert_eq!(retained.len(), 1 + restores_after_snapshot as usize);
        assert!(retained.iter().all(|copy| copy.node == fixture.node("a") && copy.expires.is_none()));
    }
}

#[test]
fn a_recovered_cluster_waits_for_the_copy_that_superseded_the_recorded_one() {
    let mut fixture = Fixture::new();
    let outdated = fixture.state.clone();
    fixture.move_to("b");
    fixture.write();
    let rows = fixture.rows();

    fixture.state = outdated;
    fixture.offline.insert("b");
    assert_eq!(fixture.rows(), None, "the node refuses before the leader has planned");
    fixture.settle();
    assert!(fixture.record().copy_history.is_blocked);

    fixture.join("b");
    assert_eq!(fixture.rows(), rows);
    assert_eq!(fixture.record().generation, 2);
    assert_eq!(fixture.record().copy_history.conflicts, []);
}

#[test]
fn a_newer_copy_that_appears_after_the_start_is_a_conflict_and_generations_do_not_collide() {
    let mut fixture = Fixture::new();
    let outdated = fixture.state.clone();
    fixture.offline.insert("a");
    fixture.move_to("b");
    fixture.write();
    let newer_rows = fixture.rows();
    let newer = fixture.record().clone();

    // The outdated state starts the service on `a`, and only then does `b` report its newer copy.
    fixture.state = outdated;
    fixture.offline = ["b"].into();
    fixture.apply_steps(vec![Step::Place { service: db(), node: fixture.node("a") }]);
    assert!(fixture.write());
    fixture.join("b");
    assert!(fixture.record().copy_history.has_conflict_at(newer.node, &newer.location));
    assert!(fixture.write(), "the service keeps running");
    let older_rows = fixture.rows().unwrap();

    // A conflicting copy cannot be deleted.
    let record = fixture.record();
    let copies = vec![(newer.node, newer.location.clone())];
    let deletion = Deletion { volume: data(), id: record.id, generation: record.generation, current: None, copies };
    assert!(matches!(fixture.try_apply(Command::Volume(VolumeUpdate::Delete(deletion))), CommandResult::Refused(_)));

    // The user selects the newer copy, and the switch happens once the replica is gone.
    fixture.use_copy(newer.node, newer.location);
    assert_eq!(fixture.record().node, fixture.node("a"), "the switch waits for the replica");
    fixture.state.placements = orca_model::state::Placements::default();
    fixture.settle();

    // The move has already used generation 2, so the selection gets 3. The data on `a` is kept.
    assert_eq!(fixture.rows(), newer_rows);
    assert_eq!(fixture.record().generation, 3);
    assert!(fixture.record().retained.iter().all(|copy| copy.expires.is_none()));
    assert_eq!(fixture.disks[&("a", Location::of_named_volume(&data()))].rows, older_rows);
}

#[test]
fn two_copies_that_may_both_have_writes_make_the_service_wait() {
    let mut fixture = Fixture::new();
    let outdated = fixture.state.clone();
    let rows = fixture.rows();
    fixture.offline.insert("a");
    fixture.move_to("b");

    fixture.state = outdated;
    fixture.join("a");
    assert_eq!(fixture.rows(), None);

    // The copy on `b` has generation 2, so the selected one gets 3.
    fixture.use_copy(fixture.node("a"), Location::of_named_volume(&data()));
    assert_eq!(fixture.rows(), rows);
    assert_eq!(fixture.record().generation, 3);
}

#[test]
fn an_outdated_expiry_does_not_delete_a_copy_that_became_current() {
    let mut fixture = Fixture::new();
    fixture.restore_in_place();

    // The outdated state is about to delete the copy that the restore has replaced. The user then selects that copy.
    let mut outdated = fixture.state.clone();
    outdated.volumes.get_mut(&data()).unwrap().retained[0].deleting = true;
    let replaced = fixture.record().retained[0].clone();
    fixture.use_copy(replaced.node, replaced.location);
    fixture.write();
    let rows = fixture.rows();

    fixture.state = outdated;
    fixture.settle();
    assert_eq!(fixture.rows(), rows);
}

#[test]
fn an_unlabelled_copy_is_neither_adopted_nor_deleted_and_can_be_selected() {
    let mut fixture = Fixture::new();
    let snapshot = fixture.state.clone();
    let location = Location::Docker("orca-shop.data.copy2".to_owned());
    fixture.disks.insert(("b", location.clone()), Disk { label: None, rows: [7].into() });
    fixture.restore_snapshot(snapshot, "b");
    assert_eq!(fixture.record().status, VolumeStatus::Lost);
    assert_eq!(fixture.state.node_name(fixture.record().node), "a (removed)");
    assert_eq!(fixture.with_view(crate::volume::copy_selection::unrecorded_copies).len(), 1);

    fixture.use_copy(fixture.node("b"), location);
    assert_eq!(fixture.rows(), Some([7].into()));
}

#[test]
fn a_host_directory_is_adopted_only_by_the_lost_volume_that_its_label_names() {
    let mut fixture = Fixture::with_host_directory();
    let location = fixture.record().location.clone();

    let snapshot = fixture.state.clone();
    fixture.restore_snapshot(snapshot, "a");
    assert!(fixture.record().is_current_copy(fixture.node("a"), &location));
    assert_eq!(fixture.record().status, VolumeStatus::Ready);

    // Without a record of the volume, the directory is not adopted.
    fixture.state.volumes.remove(&data());
    fixture.settle();
    assert!(fixture.state.volumes.is_empty());
}

#[test]
fn a_deleted_volume_neither_returns_with_its_machine_nor_blocks_its_successor() {
    for has_successor in [false, true] {
        let mut fixture = Fixture::new();
        fixture.lose_and_delete_volume();

        // A successor is a new, empty volume with the name of the deleted one.
        let location = Location::of_named_volume(&data());
        if has_successor {
            let address = (fixture.node("b"), location.clone());
            fixture.state.put_volume(&data(), address, VolumeKind::Named, VolumeStatus::Ready, fixture.now);
            fixture.disks.insert(("b", location.clone()), Disk::default());
        }
        fixture.join("a");

        assert!(fixture.record().retained_copy(fixture.node("a"), &location).is_some());
        assert_eq!(fixture.record().copy_history.conflicts, []);
        if has_successor {
            assert_eq!(fixture.rows(), Some(SortedSet::new()));
        } else {
            assert_eq!(fixture.record().status, VolumeStatus::Absent);
        }
    }
}

#[test]
fn a_service_that_is_placed_on_a_rejoined_machine_before_its_report_does_not_get_the_deleted_data() {
    let mut fixture = Fixture::new();
    fixture.lose_and_delete_volume();

    fixture.apply(Command::Admit(new_node("a")));
    fixture.apply_steps(vec![Step::Place { service: db(), node: fixture.node("a") }]);

    // The node creates the volume at its recorded location, unless that already exists.
    fixture.disks.entry(("a", fixture.record().location.clone())).or_default();
    fixture.settle();

    assert_eq!(fixture.rows(), Some(SortedSet::new()));
    assert!(fixture.record().retained_copy(fixture.node("a"), &Location::of_named_volume(&data())).is_some());
    assert_eq!(fixture.record().copy_history.conflicts, []);
}

#[test]
fn a_lost_volume_is_not_adopted_apart_from_the_other_volumes_of_its_service() {
    // The saved state has both volumes on `a`. Afterwards, only `data` moves to `b`, so no machine has the newest copy
    // of both.
    for report_together in [false, true] {
        let mut fixture = Fixture::new();
        fixture.add_wal_volume();
        let snapshot = fixture.state.clone();
        fixture.offline.insert("a");
        fixture.move_to("b");

        fixture.restore_snapshot(snapshot, "c");
        if report_together {
            fixture.apply(Command::Admit(new_node("a")));
            fixture.offline.clear();
            fixture.join("b");
        } else {
            fixture.join("b");
            fixture.join("a");
        }

        // `data` is adopted on `b`, so `wal` stays lost although `a` has it.
        let location = Location::of_named_volume(&wal());
        assert_eq!((fixture.record().node, fixture.record().status), (fixture.node("b"), VolumeStatus::Ready));
        assert_eq!(fixture.state.volumes[&wal()].status, VolumeStatus::Lost);

        // The suggested command selects both copies on `a`, after which the service can run there.
        let ids = [&wal(), &data()].map(|volume| CopyId::new(fixture.node("a"), &Location::of_named_volume(volume)));
        let copy = orca_model::volume::label::CopyAddress { volume: wal(), node: fixture.node("a"), location };
        let command = fixture.with_view(|view| crate::volume::copy_selection::use_command(view, &copy));
        assert_eq!(command, format!("orca volume use {} {}", ids[0], ids[1]));

        let copies = fixture.with_view(|view| select(view, &data().project, &ids)).unwrap();
        fixture.apply(Command::Volume(VolumeUpdate::Use(copies)));
        fixture.settle();
        assert!(fixture.state.volumes.values().all(|record| record.node == fixture.node("a")));
        assert!(fixture.write());
    }
}

#[test]
fn newer_copies_are_adopted_only_when_one_node_has_all_volumes_of_the_service() {
    let mut fixture = Fixture::new();
    fixture.add_wal_volume();
    let outdated = fixture.state.clone();
    fixture.move_to("b");
    fixture.move_volume(&wal(), "b");
    fixture.write();
    let rows = fixture.rows();

    // At first, `b` has only one of the two moved volumes.
    let key = ("b", fixture.state.volumes[&wal()].location.clone());
    let disk = fixture.disks.remove(&key).unwrap();
    fixture.state = outdated;
    fixture.settle();
    assert!(fixture.state.volumes.values().all(|record| record.node == fixture.node("a")));
    assert!(fixture.record().copy_history.conflicts.iter().any(|conflict| conflict.node == fixture.node("b")));
    assert_eq!(fixture.rows(), None);

    fixture.disks.insert(key, disk);
    fixture.settle();
    assert!(fixture.state.volumes.values().all(|record| record.node == fixture.node("b")));
    assert_eq!(fixture.rows(), rows);
}

#[test]
fn a_node_that_is_off_loses_its_replica_when_another_node_reports_a_newer_copy() {
    let mut fixture = Fixture::new();
    let outdated = fixture.state.clone();
    fixture.offline.insert("a");
    fixture.move_to("b");

    fixture.state = outdated;
    fixture.apply_steps(vec![Step::Place { service: db(), node: fixture.node("a") }]);
    fixture.state.services.get_mut(&db()).unwrap().rollout = None;
    fixture.settle();
    assert!(fixture.record().copy_history.is_blocked);

    // The node returns with the container that it has restarted from its saved desired state.
    fixture.offline.clear();
    let replica = *fixture.state.placements.keys().next().unwrap();
    let tables = orca_model::route::Tables::default();

    // No rollout fails, so the planner never calls the closure that explains a failure.
    let plan = fixture.with_view(|view| crate::plan::plan(view, &tables, |_, _, _| unreachable!(), Duration::ZERO));
    assert!(plan.steps.contains(&Step::Drain { replica }), "{:?}", plan.steps);
}

#[test]
fn a_newer_host_directory_is_adopted_if_the_recorded_one_is_superseded_and_is_a_conflict_otherwise() {
    for is_source_offline in [false, true] {
        let mut fixture = Fixture::with_host_directory();
        let outdated = fixture.state.clone();
        if is_source_offline {
            fixture.offline.insert("a");
        }
        fixture.move_to("b");
        fixture.write();
        let rows = fixture.rows();
        let newer = fixture.record().clone();

        fixture.state = outdated;
        fixture.join("a");
        if is_source_offline {
            assert!(fixture.record().copy_history.has_conflict_at(newer.node, &newer.location));
            assert_eq!(fixture.rows(), None);
            fixture.use_copy(newer.node, newer.location);
        }

        assert_eq!(fixture.rows(), rows);
        assert_eq!(fixture.record().copy_history.conflicts, []);
    }
}

#[test]
fn a_restore_can_be_undone_by_the_id_of_the_replaced_copy() {
    let mut fixture = Fixture::new();
    let rows = fixture.rows();
    let ids = [fixture.restore_in_place()];

    let other_project = "blog".parse().unwrap();
    let refused = fixture.with_view(|view| select(view, &other_project, &ids));
    assert_eq!(refused, Err(SelectionError::NoCopy(ids[0].clone())));

    let copies = fixture.with_view(|view| select(view, &data().project, &ids)).unwrap();
    fixture.apply(Command::Volume(VolumeUpdate::Use(copies)));
    fixture.settle();
    assert_eq!(fixture.rows(), rows);
}

#[test]
fn a_retained_copy_that_disappears_raises_an_event() {
    let mut fixture = Fixture::new();
    fixture.move_to("b");
    fixture.disks.retain(|(machine, _), _| *machine != "a");
    fixture.settle();

    assert_eq!(fixture.record().retained, []);
    assert!(fixture.state.events.iter().any(|event| event.text.contains("was deleted outside Orca")));
}

proptest! {
    /// Each change is a target machine and whether the source misses the change.
    #[test]
    fn an_outdated_state_ends_on_the_newest_data_or_reports_a_conflict(
        changes in prop::collection::vec((0..MACHINES.len(), any::<bool>()), 1..8),
        snapshot_index in 0..8_usize,
        order in Just(MACHINES.to_vec()).prop_shuffle(),
        is_snapshot_restore in any::<bool>(),
    ) {
        let mut fixture = Fixture::new();
        let mut snapshot = fixture.state.clone();
        for (index, (target, is_source_offline)) in changes.iter().enumerate() {
            let source = fixture.machine(fixture.record().node).unwrap();
            fixture.join(MACHINES[*target]);
            if MACHINES[*target] == source {
                fixture.restore_in_place();
            } else {
                if *is_source_offline {
                    fixture.offline.insert(source);
                }
                fixture.move_to(MACHINES[*target]);
            }
            prop_assert!(fixture.write());
            prop_assert!(fixture.record().copy_history.conflicts.is_empty());
            if index == snapshot_index {
                snapshot = fixture.state.clone();
            }
        }
        let newest_rows = fixture.rows().unwrap();
        let were_all_sources_online = changes.iter().all(|(_, is_source_offline)| !is_source_offline);
        let disk_count = fixture.disks.len();

        // Return to the saved state with one machine online, and then bring up the others in a random order.
        fixture.offline = order[1..].iter().copied().collect();
        if is_snapshot_restore {
            fixture.restore_snapshot(snapshot, order[0]);
        } else {
            fixture.state = snapshot;
        }
        for machine in order {
            fixture.join(machine);
            fixture.write();
        }

        // No copy is deleted. The service has the newest data, unless an offline source has caused a conflict.
        prop_assert_eq!(fixture.disks.len(), disk_count);
        if were_all_sources_online || fixture.record().copy_history.conflicts.is_empty() {
            prop_assert!(fixture.rows().is_some_and(|rows| rows.is_superset(&newest_rows)), "{:?}", fixture.record());
        }
    }
}
