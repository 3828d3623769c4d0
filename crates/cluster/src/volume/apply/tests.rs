//! Tests the commands that move, delete and seed volumes.
//!
//! A *move* copies a volume to another node, stops its services for a final copy, and then switches the volume's record
//! to the new copy. The copy that is no longer current is *retained*. A *seed* fills a new volume before its first use.
//!
//! A volume's *generation* numbers its copies: it starts at 1, and a finished move or a restore raises it.

use orca_model::command::step::Step;
use orca_model::command::{Command, CommandResult, NewNode};
use orca_model::id::ServiceName;
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::state::State;
use orca_model::version::ClusterVersion;
use orca_model::volume::command::Deletion;
use orca_model::volume::moving::Destination;
use orca_model::volume::{Location, VolumeId, VolumeKind, VolumeRecord};

use super::*;
use crate::apply::service::tests::deploy;
use crate::testing;

const FILE: &str = r#"
[[service]]
name = "db"
image = "db:1"
volume = [{ name = "data", path = "/data" }]
[[service]]
name = "report"
image = "report:1"
volume = [{ name = "data", path = "/data", read_only = true }]
"#;

const MOVE_ID: u64 = 7;

struct MoveFixture {
    state: State,
    from: NodeId,
    to: NodeId,
}

fn data_volume() -> VolumeName {
    "shop/data".parse().unwrap()
}

fn db() -> ServiceName {
    "shop/db".parse().unwrap()
}

fn apply(state: &mut State, command: Command) -> Result<(), Refusal> {
    match testing::apply(state, Timestamp(1), command) {
        CommandResult::Refused(refusal) => Err(refusal),
        CommandResult::Done { .. } | CommandResult::Unchanged { .. } => Ok(()),
    }
}

impl MoveFixture {
    /// A move of `shop/data` from one node to another, whose services are stopped for the final copy.
    fn new() -> MoveFixture {
        MoveFixture::of(FILE)
    }

    /// Like `new`, with the services in `file` instead of [`FILE`].
    fn of(file: &str) -> MoveFixture {
        let mut state = State { version: ClusterVersion::V2, ..State::default() };
        for name in ["a", "b"] {
            apply(&mut state, Command::Admit(NewNode::server(name, "", SealingPublicKey(OpaqueBytes(vec![])))))
                .unwrap();
        }

        deploy(&mut state, "shop", file);
        let from = NodeId(1);
        let to = NodeId(2);
        let location = Location::of_named_volume(&data_volume());
        let record = VolumeRecord {
            id: VolumeId(1),
            kind: VolumeKind::Named,
            node: from,
            location: location.clone(),
            generation: 1,
            status: VolumeStatus::Ready,
            created: Timestamp(0),
            retained: Vec::new(),
            copy_history: orca_model::volume::copy_history::CopyHistory::default(),
            standby: orca_model::postgres::standby::StandbyRecord::default(),
        };

        state.volumes.insert(data_volume(), record);
        let mut fixture = MoveFixture { state, from, to };
        let destinations = [(data_volume(), Destination { generation: 1, location })].into();
        fixture.update(VolumeUpdate::BeginMove { id: MOVE_ID, to, destinations }).unwrap();
        fixture.update(VolumeUpdate::StopForMove { id: MOVE_ID }).unwrap();
        assert_eq!(fixture.stopped(), [true, true]);
        fixture
    }

    fn update(&mut self, update: VolumeUpdate) -> Result<(), Refusal> {
        apply(&mut self.state, Command::Volume(update))
    }

    fn step(&mut self, step: Step) {
        let command =
            Command::ApplyPlan { parent: self.state.generation, steps: vec![step], announcements: Vec::new() };
        apply(&mut self.state, command).unwrap();
    }

    /// Whether `db` and `report` are stopped, in that order.
    fn stopped(&self) -> Vec<bool> {
        self.state.services.values().map(|deployed| deployed.stopped).collect()
    }

    /// The node and generation of the current copy. Then, for the only retained copy, its node, the reason for it, and
    /// whether it is being deleted.
    fn copies(&self) -> (NodeId, u32, (NodeId, RetainedReason, bool)) {
        let record = &self.state.volumes[&data_volume()];
        let [copy] = &record.retained[..] else { panic!("{record:?}") };
        (record.node, record.generation, (copy.node, copy.reason, copy.deleting))
    }
}

#[test]
fn a_start_during_the_final_copy_is_refused_and_a_stop_outlasts_the_move() {
    let mut fixture = MoveFixture::new();
    assert!(
        apply(&mut fixture.state, Command::Start { service: db() })
            .unwrap_err()
            .to_string()
            .contains("starts automatically")
    );

    // The move starts `db` again, but not `report`, which a user has stopped in the meantime.
    apply(&mut fixture.state, Command::Stop { service: "shop/report".parse().unwrap() }).unwrap();
    fixture.update(VolumeUpdate::FinishMove { id: MOVE_ID }).unwrap();
    assert_eq!(fixture.stopped(), [false, true]);

    // A leader that has not learned of the switch may abort the move. That has no effect: the new copy stays current.
    fixture.update(VolumeUpdate::AbortMove { id: MOVE_ID, reason: "timeout".to_owned() }).unwrap();
    assert_eq!(fixture.copies(), (fixture.to, 2, (fixture.from, RetainedReason::Superseded, false)));
}

#[test]
fn a_move_continues_the_wal_archive_a_restore_starts_another_and_a_rehearsal_has_none() {
    let mut fixture = MoveFixture::of(&FILE.replace("image = \"db:1\"", "image = \"db:1\"\nbackup.archive_wal = true"));
    let original = fixture.state.wal_archiving_of(&data_volume()).unwrap();

    fixture.update(VolumeUpdate::FinishMove { id: MOVE_ID }).unwrap();
    assert_eq!(fixture.state.wal_archiving_of(&data_volume()), Some(original));

    // The move has raised the generation to 2. A restore raises it again.
    fixture.state.volumes.get_mut(&data_volume()).unwrap().generation += 1;
    assert_eq!(fixture.state.wal_archiving_of(&data_volume()).unwrap().source.generation, 3);

    // A rehearsal is an isolated copy of the cluster, which contacts no external service.
    fixture.state.recovery.is_rehearsal = true;
    assert_eq!(fixture.state.wal_archiving_of(&data_volume()), None);
}

#[test]
fn a_container_placed_during_the_final_copy_prevents_the_switch() {
    let mut fixture = MoveFixture::new();
    fixture.step(Step::Place { service: db(), node: fixture.from });
    // The replica is removed again, but it may have written to the old copy.
    fixture.step(Step::Forget { replica: orca_model::id::ReplicaId(fixture.state.replicas_created) });
    assert!(
        fixture
            .update(VolumeUpdate::FinishMove { id: MOVE_ID })
            .unwrap_err()
            .to_string()
            .contains("during the final copy")
    );
}

#[test]
fn an_aborted_move_starts_the_services_on_the_old_copy_and_cannot_be_finished_later() {
    let mut fixture = MoveFixture::new();
    fixture.update(VolumeUpdate::AbortMove { id: MOVE_ID, reason: "the leader was lost".to_owned() }).unwrap();
    assert_eq!(
        fixture.update(VolumeUpdate::FinishMove { id: MOVE_ID }).unwrap_err().to_string(),
        "the move was cancelled"
    );
    assert_eq!(fixture.stopped(), [false, false]);
    assert_eq!(fixture.copies(), (fixture.from, 1, (fixture.to, RetainedReason::Incomplete, true)));
}

/// A request to delete the current copy, from a user who has seen it with this generation and status.
fn delete(generation: u32, status: VolumeStatus) -> VolumeUpdate {
    VolumeUpdate::Delete(Deletion {
        volume: data_volume(),
        id: VolumeId(1),
        generation,
        current: Some(status),
        copies: Vec::new(),
    })
}

#[test]
fn a_mounted_volume_is_deleted_only_if_its_data_is_missing_and_the_request_is_up_to_date() {
    let mut fixture = MoveFixture::new();
    fixture.update(VolumeUpdate::FinishMove { id: MOVE_ID }).unwrap();

    // The volume now has generation 2. It is mounted, and its data is not missing, whatever the request claims.
    assert!(fixture.update(delete(2, VolumeStatus::Ready)).unwrap_err().to_string().contains("in use by shop/db"));
    assert!(fixture.update(delete(2, VolumeStatus::Missing)).unwrap_err().to_string().contains("in the meantime"));

    // Once the data is missing, only a request that names the current generation succeeds.
    fixture.state.volumes.get_mut(&data_volume()).unwrap().status = VolumeStatus::Missing;
    assert!(fixture.update(delete(1, VolumeStatus::Missing)).unwrap_err().to_string().contains("in the meantime"));
    fixture.update(delete(2, VolumeStatus::Missing)).unwrap();
    assert_eq!(fixture.state.volumes[&data_volume()].status, VolumeStatus::Deleting);
    assert_eq!(fixture.copies().2, (fixture.from, RetainedReason::Superseded, false), "it may be the only data left");
}

#[test]
fn a_service_counts_as_restarting_until_it_has_a_new_replica_even_if_another_move_begins() {
    let mut fixture = MoveFixture::new();

    // When the move ends, `db` has only a draining replica. `report` then gets a new one.
    fixture.step(Step::Place { service: db(), node: fixture.from });
    fixture.step(Step::Drain { replica: orca_model::id::ReplicaId(fixture.state.replicas_created) });
    fixture.update(VolumeUpdate::AbortMove { id: MOVE_ID, reason: "the leader was lost".to_owned() }).unwrap();
    let report: ServiceName = "shop/report".parse().unwrap();
    fixture.step(Step::Place { service: report.clone(), node: fixture.from });
    assert_eq!(fixture.state.restarting_after_move(), SortedSet::from([db()]), "its old replica is still stopping");

    // A second move replaces the record of the first, and `db` still counts as stopped for a move.
    let destinations =
        [(data_volume(), Destination { generation: 1, location: Location::Docker("other".to_owned()) })].into();
    fixture.update(VolumeUpdate::BeginMove { id: MOVE_ID + 1, to: fixture.to, destinations }).unwrap();
    assert!(fixture.state.is_stopped_for_move(&db()) && !fixture.state.is_stopped_for_move(&report));
}

#[test]
fn a_hidden_image_volume_and_a_shared_host_directory_are_not_in_use() {
    let mut fixture = MoveFixture::new();
    let file = r#"
[[service]]
name = "web"
image = "web:1"
shared_paths = ["/shared"]
volume = [{ host = "/srv/shared", path = "/shared" }, { host = "/srv/own", path = "/own" }, { name = "new", path = "/hidden" }]
"#;
    deploy(&mut fixture.state, "blog", file);
    let web: ServiceName = "blog/web".parse().unwrap();
    let template = fixture.state.volumes[&data_volume()].clone();

    // A path without a host directory has an image volume, which Docker creates for a `VOLUME` of the image. The one at
    // `/hidden` is unused, because the named volume `new` is mounted there instead.
    for (path, host, is_used) in [
        ("/shared", Some("/srv/shared"), false),
        ("/own", Some("/srv/own"), true),
        ("/hidden", None, false),
        ("/visible", None, true),
    ] {
        let service = web.service.clone();
        let path = path.to_owned();
        let (volume, location, kind) = match host {
            Some(host) => (
                VolumeName::of_host_path(&web, host),
                Location::Host(host.to_owned()),
                VolumeKind::Host { service, path },
            ),
            None => (
                VolumeName::of_image_path(&web, &path),
                Location::Docker(path.clone()),
                VolumeKind::Image { service, path },
            ),
        };
        fixture.state.volumes.insert(volume.clone(), VolumeRecord { kind, location, ..template.clone() });

        // An image volume belongs to its service, so the service moves with it even if it is hidden.
        let moves_with_volume = fixture.state.volume_group([&volume]).services.contains(&web);
        assert_eq!(moves_with_volume, is_used || host.is_none(), "{volume}");

        // Only a volume that is not in use can be deleted.
        let current = Some(VolumeStatus::Ready);
        let deletion = Deletion { volume: volume.clone(), id: template.id, generation: 1, current, copies: Vec::new() };
        assert_eq!(fixture.update(VolumeUpdate::Delete(deletion)).is_err(), is_used, "{volume}");
    }
}

fn docker_volume(name: &str) -> Location {
    Location::Docker(name.to_owned())
}

const COMPLETE: bool = true;
const INCOMPLETE: bool = false;

/// Reports the Docker volume `name` as a seed of `shop/data`.
fn seed(state: &mut State, name: &str, is_complete: bool) -> Result<(), Refusal> {
    let update =
        VolumeUpdate::Seed { volume: data_volume(), node: NodeId(1), location: docker_volume(name), is_complete };
    apply(state, Command::Volume(update))
}

#[test]
fn only_a_complete_seed_creates_a_volume_and_none_replaces_one_that_was_mounted() {
    let mut state = State { version: ClusterVersion::V2, ..State::default() };
    apply(&mut state, Command::Admit(NewNode::server("a", "", SealingPublicKey(OpaqueBytes(vec![]))))).unwrap();
    seed(&mut state, "partial", INCOMPLETE).unwrap();
    assert!(state.current_volume(&data_volume()).is_none());

    // A complete seed creates the volume, and only another complete one replaces it.
    seed(&mut state, "outdated", COMPLETE).unwrap();
    seed(&mut state, "failed", INCOMPLETE).unwrap();
    assert_eq!(state.volumes[&data_volume()].location, docker_volume("outdated"));

    seed(&mut state, "whole", COMPLETE).unwrap();
    // A server that missed the result of the previous command reports the same copy as incomplete.
    seed(&mut state, "whole", INCOMPLETE).unwrap();
    assert!(state.volumes[&data_volume()].is_unused_seed());

    // Once a service has mounted the volume, every seed is refused, even after the removal of that service.
    deploy(&mut state, "shop", FILE);
    seed(&mut state, "late", COMPLETE).unwrap_err();
    assert!(state.services.remove(&db()) && state.services.remove(&"shop/report".parse().unwrap()));

    seed(&mut state, "after the removal of its services", COMPLETE).unwrap_err();
    let record = &state.volumes[&data_volume()];
    assert_eq!((&record.location, record.status), (&docker_volume("whole"), VolumeStatus::Ready));

    // The incomplete and the replaced seeds are being deleted.
    let retained: Vec<_> = record.retained.iter().map(|copy| (copy.location.clone(), copy.deleting)).collect();
    assert_eq!(retained, ["partial", "failed", "outdated"].map(|name| (docker_volume(name), true)));
}
