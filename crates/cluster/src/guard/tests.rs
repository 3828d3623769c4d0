//! Tests the checks that refuse a command which would hide a service's data or give it a second writer.
//!
//! An *image volume* is one that Docker creates for a `VOLUME` of the image. The cluster learns of it from a node's
//! *scan* of its volumes. Most tests list pairs of the mounts that `shop/db` has, and a command that changes them.
//! Empty mounts (`""`) mean that its data is in an image volume.

use expect_test::expect;
use orca_model::backup::{CopyConsistency, Lineage, Origin, Snapshot};
use orca_model::command::CommandResult;
use orca_model::command::put::PutServices;
use orca_model::id::{Revision, VolumeId};
use orca_model::report::replica::{Phase, ReplicaReport};
use orca_model::rights::Rights;
use orca_model::spec::VolumeSource;
use orca_model::state::backup::declared_name;
use orca_model::state::{Placement, PlacementState};
use orca_model::version::ClusterVersion;
use orca_model::volume::Location;
use orca_model::volume::command::VolumeUpdate;

use super::*;
use crate::apply::put::tests::put;
use crate::apply::service::tests::{apply, deploy};
use crate::backup::restore::check_new_volume;
use crate::inventory::{FIRST_REPORT_TIMEOUT, Inventory};
use crate::testing;

const DATA: &str = "{ name = 'data', path = '/data' }";
const HOST: &str = "{ host = '/srv/db', path = '/data' }";

fn service(name: &str, mounts: &str) -> String {
    format!("[[service]]\nname = '{name}'\nimage = 'postgres:17'\nvolume = [{mounts}]\n")
}

fn db() -> ServiceName {
    "shop/db".parse().unwrap()
}

/// `shop/db` has data in these mounts or, without any, in an image volume at `/data`.
fn state_with_data(mounts: &str) -> State {
    let mut state = State { version: ClusterVersion::NEWEST, ..State::default() };
    deploy(&mut state, "shop", &service("db", mounts));
    settle(&mut state);

    if mounts.is_empty() {
        let kind = VolumeKind::Image { service: db().service, path: "/data".to_owned() };
        add_volume_record(
            &mut state,
            &VolumeName::of_image_path(&db(), "/data"),
            kind,
            Location::Docker("0123".to_owned()),
        );
    }
    for mount in state.services[&db()].spec().volumes.clone() {
        let name = declared_name(&db(), &mount.source);
        match mount.source {
            VolumeSource::Named(_) => {
                add_volume_record(&mut state, &name, VolumeKind::Named, Location::of_named_volume(&name))
            }
            VolumeSource::Nfs(_) => {}
            VolumeSource::Host(host) => {
                let kind = VolumeKind::Host { service: db().service, path: mount.path };
                add_volume_record(&mut state, &name, kind, Location::Host(host));
            }
        }
    }
    state
}

/// Records a volume that is ready on node 1.
fn add_volume_record(state: &mut State, name: &VolumeName, kind: VolumeKind, location: Location) {
    state.put_volume(name, (NodeId(1), location), kind, VolumeStatus::Ready, Timestamp(1));
}

/// Marks the rollout of `shop/db` as finished.
fn settle(state: &mut State) {
    let deployed = state.services.get_mut(&db()).unwrap();
    deployed.rollout = None;
    deployed.settled = Some(deployed.target);
}

fn deploy_command(text: &str) -> Command {
    Command::PutServices(put("shop", text))
}

/// A deploy that also removes the project's services that `text` does not list.
fn prune_command(text: &str) -> Command {
    Command::PutServices(PutServices { prune: true, ..put("shop", text) })
}

fn allowing_empty_volumes() -> Intent {
    Intent { allow_empty_volumes: true, ..Intent::default() }
}

fn rename(state: &mut State, from: &str, to: &str) -> CommandResult {
    apply(state, Command::Volume(VolumeUpdate::Rename { volume: from.parse().unwrap(), to: to.parse().unwrap() }))
}

#[test]
fn only_a_change_that_can_abandon_an_image_volume_needs_a_scan() {
    let intent = Intent::default();
    for (mounts, command, needs_scan) in [
        (DATA, deploy_command(&service("db", DATA)), false),
        (DATA, deploy_command(&service("db", DATA).replace(":17", ":17.1")), false),
        ("", Command::Scale { service: db(), replicas: 0 }, false),
        ("", Command::Scale { service: db(), replicas: 2 }, true),
        (DATA, deploy_command(&service("db", &format!("{DATA}, {{ name = 'wal', path = '/wal' }}"))), true),
        (DATA, prune_command(&service("pg", DATA)), true),
    ] {
        let state = state_with_data(mounts);
        let proposal = Proposal::of(&state, &command, &intent).unwrap();
        assert_eq!(proposal.may_abandon_any_path(&db()), needs_scan, "{command:?}");
    }
}

#[test]
fn an_unreachable_node_must_have_reported_a_scan() {
    // One replica runs with an image volume, which a second replica would abandon.
    let (node, replica, start) = (NodeId(1), ReplicaId(1), Timestamp(1));
    let mut state = state_with_data("");
    let (revision, serve) = (Revision(1), PlacementState::Serve);
    let placement = Placement { service: db(), revision, node, since: start, state: serve, gpus: Vec::new() };
    state.placements.insert(replica, placement);
    let scale = Command::Scale { service: db(), replicas: 2 };

    let mut scanned = NodeReport::default();
    scanned.replicas.insert(replica, ReplicaReport::minimal(db(), revision, Phase::Ready, start).into());
    let mut unscanned = scanned.clone();
    unscanned.volumes.unscanned.insert(replica);

    for (report, is_refused) in [(None, true), (Some(unscanned), true), (Some(scanned), false)] {
        let mut inventory = Inventory::new(start);
        if let Some(report) = report {
            inventory.record(node, report, start);
        }

        // The node has sent nothing since `start`, so it is unreachable by now.
        let view = testing::view(&state, &inventory, start + FIRST_REPORT_TIMEOUT);

        let refusal = check_scans(view, &scale, &Intent::default()).err();
        assert_eq!(refusal.is_some(), is_refused);
        if let Some(hazard) = refusal {
            assert!(hazard.message.contains("is unreachable"), "{hazard:?}");
        }
        assert_eq!(check_scans(view, &scale, &allowing_empty_volumes()), Ok(()));
    }
}

#[test]
fn a_change_that_hides_data_needs_allow_empty_volumes() {
    let scale = Command::Scale { service: db(), replicas: 2 };
    let mut messages = Vec::new();
    for (mounts, command) in [
        (DATA, deploy_command(&service("db", "{ name = 'pg', path = '/data' }"))),
        (DATA, deploy_command(&service("db", "{ name = 'data', subpath = 'pg', path = '/data' }"))),
        (DATA, deploy_command(&service("db", "{ name = 'data', path = '/other' }"))),
        (DATA, deploy_command(&service("db", &format!("{DATA}, {{ name = 'wal', path = '/data/wal' }}")))),
        (DATA, deploy_command(&service("db", ""))),
        (DATA, deploy_command(&service("db", HOST))),
        (DATA, prune_command(&service("pg", "{ name = 'pg', path = '/data' }"))),
        (DATA, prune_command(&service("pg", "{ name = 'data', subpath = 'pg', path = '/data' }"))),
        (HOST, deploy_command(&service("db", "{ host = '/srv/new', path = '/data' }"))),
        (HOST, scale.clone()),
        ("", scale),
        ("", deploy_command(&(service("db", "") + "autoscale = { max = 3, cpu = 70 }"))),
        ("", deploy_command(&service("db", DATA))),
        ("", deploy_command(&service("pg", ""))),
    ] {
        let state = state_with_data(mounts);
        let refusal = check(&state, &command, &Intent::default()).unwrap_err();
        assert!(refusal.hint.ends_with("--allow-empty-volumes"), "{refusal:?}");
        // With the flag, the same message is only a warning.
        assert_eq!(
            crate::warning::render(&check(&state, &command, &allowing_empty_volumes()).unwrap()),
            [refusal.message.as_str()]
        );
        messages.push(refusal.message);
    }

    // There is one line for each case above, in the same order.
    expect![[r#"
        shop/db would start without its data at /data: volume shop/pg replaces volume shop/data there
        shop/db would start without its data at /data: subpath `pg` of volume shop/data replaces volume shop/data there
        shop/db would start without its data at /data: volume shop/data is no longer mounted there
        shop/db would start without its data at /data/wal: volume shop/wal replaces volume shop/data there
        shop/db would start without its data at /data: volume shop/data is no longer mounted there
        shop/db would start without its data at /data: host directory /srv/db replaces volume shop/data there
        shop/pg would start without its data at /data: volume shop/pg replaces volume shop/data there
        shop/pg would start without its data at /data: subpath `pg` of volume shop/data replaces volume shop/data there
        shop/db would start without its data at /data: host directory /srv/new replaces host directory /srv/db there
        shop/db would start without its data at /data: the host directory is on one node, and replicas on that node would write to it concurrently
        shop/db would start without its data at /data: with several replicas, each new one gets an empty volume instead of shop/db-data-49bf7c
        shop/db would start without its data at /data: with several replicas, each new one gets an empty volume instead of shop/db-data-49bf7c
        shop/db would start without its data at /data: its image volume shop/db-data-49bf7c is no longer mounted there
        shop/pg would start without its data at /data: the data is in the image volume shop/db-data-49bf7c of shop/db, which is not in the files"#]].assert_eq(&messages.join("\n"));
}

#[test]
fn a_change_that_keeps_the_data_is_accepted() {
    let subpath = "{ name = 'data', subpath = 'a', path = '/data/a' }";
    let read_only = "{ name = 'data', path = '/data', read_only = true }";
    for (mounts, command) in [
        (DATA, deploy_command(&service("db", DATA))),
        (DATA, deploy_command(&service("db", read_only))),
        (DATA, deploy_command(&service("db", &format!("{DATA}, {{ name = 'wal', path = '/wal' }}")))),
        (DATA, deploy_command(&(service("db", DATA) + &service("worker", DATA)))),
        (DATA, deploy_command(&service("reader", read_only))),
        (DATA, deploy_command(&service("cache", "{ name = 'cache', path = '/data' }"))),
        (DATA, prune_command(&service("pg", DATA))),
        (DATA, Command::PutServices(put("blog", &service("db", DATA)))),
        (subpath, deploy_command(&service("db", DATA))),
        (subpath, deploy_command(&service("other", "{ name = 'data', subpath = 'ab', path = '/data' }"))),
        (read_only, deploy_command(&service("db", ""))),
        (HOST, prune_command(&service("pg", HOST))),
        (HOST, deploy_command(&(service("pg", HOST) + "placement.node = 'other'"))),
        (HOST, deploy_command(&(service("db", HOST) + "replicas = 2\nshared_paths = ['/data']"))),
        ("", deploy_command(&(service("db", "") + "replicas = 2\nephemeral_paths = ['/data']"))),
        ("", Command::Scale { service: db(), replicas: 0 }),
    ] {
        assert_eq!(check(&state_with_data(mounts), &command, &Intent::default()), Ok(Vec::new()), "{command:?}");
    }
}

#[test]
fn an_nfs_export_may_change_but_is_not_replaced_by_an_empty_volume() {
    let nfs = "{ nfs = 'nas:/db', path = '/data' }";
    let to_nfs = deploy_command(&service("db", nfs));
    assert!(check(&state_with_data(DATA), &to_nfs, &Intent::default()).is_err());

    let state = state_with_data(nfs);
    let to_other_export = deploy_command(&service("db", "{ nfs = 'other:/db', nfs_options = 'soft', path = '/data' }"));
    assert_eq!(check(&state, &to_other_export, &Intent::default()), Ok(Vec::new()));
    assert!(check(&state, &deploy_command(&service("db", DATA)), &Intent::default()).is_err());
}

#[test]
fn no_flag_allows_an_undeclared_second_writer() {
    for (mounts, command, hint) in [
        (DATA, deploy_command(&service("pg", DATA)), "--prune"),
        (HOST, deploy_command(&service("pg", HOST)), "--prune"),
        (DATA, deploy_command(&service("pg", DATA).replace("[[service]]", "[[job]]")), "--prune"),
        (DATA, prune_command(&(service("db", "") + &service("pg", DATA))), "first deploy only shop/db"),
        (HOST, Command::PutServices(put("store", &service("db", HOST))), "orca rm shop/db"),
    ] {
        let refusal = check(&state_with_data(mounts), &command, &allowing_empty_volumes()).unwrap_err();
        assert!(refusal.hint.contains(hint), "{refusal:?}");
    }
}

#[test]
fn a_writer_that_a_request_omits_does_not_count_as_deleted() {
    // Both requests contain only `worker`. The first says that the files declare `db`, and the second that they may.
    let selected = Intent { unselected: put("shop", &service("db", DATA)).services, ..Intent::default() };
    let without_files = Intent { is_partial: true, ..Intent::default() };
    for intent in [selected, without_files] {
        assert_eq!(check(&state_with_data(DATA), &deploy_command(&service("worker", DATA)), &intent), Ok(Vec::new()));
    }
}

#[test]
fn the_mount_of_a_failed_first_deploy_can_be_corrected() {
    let mut state = state_with_data(DATA);
    // No rollout of the service has ever succeeded.
    state.services.get_mut(&db()).unwrap().settled = None;

    let corrected = deploy_command(&service("db", "{ name = 'data', path = '/other' }"));
    assert_eq!(check(&state, &corrected, &Intent::default()), Ok(Vec::new()));
}

#[test]
fn a_rollback_does_not_return_to_a_volume_that_another_service_has_taken() {
    // Revision 1 of `db` mounts the volume. Revision 2 does not, and `pg` then takes it over.
    let mut state = state_with_data(DATA);
    deploy(&mut state, "shop", &service("db", ""));
    settle(&mut state);
    deploy(&mut state, "shop", &service("pg", DATA));

    let rollback = Command::Rollback { service: db(), to: Some(Revision(1)), if_generation: None };
    assert!(check(&state, &rollback, &allowing_empty_volumes()).unwrap_err().message.contains("would both write"));
}

#[test]
fn a_rename_never_replaces_another_volume() {
    let mut state = state_with_data(&format!("{DATA}, {{ name = 'wal', path = '/wal' }}"));
    add_volume_record(&mut state, &"shop/old".parse().unwrap(), VolumeKind::Named, Location::Docker("old".to_owned()));
    let before = state.clone();

    // The new name is the same, is mounted, or belongs to an unmounted volume. In the last case, the source is missing.
    for (from, to) in [("shop/data", "data"), ("shop/data", "wal"), ("shop/data", "old"), ("shop/none", "new")] {
        assert!(matches!(rename(&mut state, from, to), CommandResult::Refused(_)), "{from} to {to}");
        assert_eq!(state, before);
    }
}

/// A backup of the volume with this ID, taken while it had the name `volume`. The backup's own ID is its time.
fn snapshot(volume: &str, id: u64, at: u64) -> Snapshot {
    let lineage = Some(Lineage { id: VolumeId(id), generation: 1 });
    Snapshot {
        id: at.to_string(),
        volume: volume.parse().unwrap(),
        at: Timestamp(at),
        bytes: 1,
        added_bytes: 1,
        resized_files: Vec::new(),
        has_failed: false,
        is_misdated: false,
        consistency: CopyConsistency::Frozen,
        reason: None,
        origin: Some(Origin { cluster: "prod".to_owned(), lineage, volumes: Some(1), wal: None }),
    }
}

#[test]
fn backups_follow_their_volumes_when_two_names_are_exchanged() {
    let mut state = state_with_data(&format!("{DATA}, {{ name = 'wal', path = '/wal' }}"));
    for (from, to) in [("shop/data", "spare"), ("shop/wal", "data"), ("shop/spare", "wal")] {
        assert!(matches!(rename(&mut state, from, to), CommandResult::Done { .. }));
    }

    // Volume 1 was `data` and is now `wal`, and volume 2 the reverse. The backups at time 1 have the old names, and
    // those at time 9 have the new ones.
    for (stored, expected) in [
        (snapshot("shop/data", 1, 1), "shop/wal"),
        (snapshot("shop/wal", 2, 1), "shop/data"),
        (snapshot("shop/wal", 1, 9), "shop/wal"),
        (snapshot("shop/data", 2, 9), "shop/data"),
        (snapshot("blog/data", 1, 1), "blog/data"),
    ] {
        assert_eq!(state.volume_history.with_current_name(stored).volume.to_string(), expected);
    }
}

#[test]
fn the_backup_of_a_new_volume_does_not_hide_earlier_data_with_its_name() {
    const MONTH: u64 = 30 * 24 * 60 * 60 * 1000;
    let volume = "shop/data".parse().unwrap();
    let mut state = State::default();
    let copy = (NodeId(1), Location::of_named_volume(&volume));
    state.put_volume(&volume, copy, VolumeKind::Named, VolumeStatus::Ready, Timestamp(25));
    let id = state.volumes[&volume].id.0;
    let check = |all: &[Snapshot]| check_new_volume(&state, all.last().unwrap(), all, &Rights::CLUSTER_ADMIN);

    // The earlier data is that of a deleted volume, or of another cluster.
    let mut foreign = snapshot("shop/data", id, 20);
    foreign.origin.as_mut().unwrap().cluster = "other".to_owned();
    for earlier in [snapshot("shop/data", id + 1, 20), foreign] {
        let hint = check(&[earlier.clone(), snapshot("shop/data", id, 30)]).unwrap_err().hint;
        assert!(hint.contains("--snapshot 20") && hint.contains("--snapshot 30"), "{hint}");
        assert_eq!(check(&[earlier, snapshot("shop/data", id, MONTH)]), Ok(()));
    }
    assert_eq!(check(&[snapshot("shop/data", id, 28), snapshot("shop/data", id, 30)]), Ok(()));
}

#[test]
fn an_exposed_port_must_not_bypass_the_access_rules_of_the_routes() {
    let check_keys = |keys: &str, intent: &Intent| {
        let file = format!("[[service]]\nname = 'web'\nimage = 'web:1'\nport = 80\nroutes = ['/*']\n{keys}");
        check(&State::default(), &Command::PutServices(put("shop", &file)), intent)
    };
    let bypassed = "allow = ['10.1.0.0/16']\nexpose = ['8080:80/tcp']";
    assert!(
        check_keys(bypassed, &allowing_empty_volumes()).unwrap_err().message.contains("8080/tcp would reach port 80")
    );

    let published = Intent { publishing: ["web".parse().unwrap()].into(), ..Intent::default() };
    assert_eq!(check_keys(bypassed, &published).unwrap().len(), 1);
    for keys in ["expose = ['8080:80/tcp']", "allow = ['10.1.0.0/16']\nexpose = ['81/tcp']"] {
        assert_eq!(check_keys(keys, &Intent::default()), Ok(Vec::new()), "{keys}");
    }
}
