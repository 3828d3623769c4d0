use expect_test::expect;
use orca_model::backup::{CopyConsistency, Lineage, Origin, Snapshot};
use orca_model::command::Applied;
use orca_model::command::put::PutServices;
use orca_model::command::volume::VolumeUpdate;
use orca_model::id::{Revision, VolumeId};
use orca_model::spec::VolumeSource;
use orca_model::state::backups::declared_name;
use orca_model::version::ClusterVersion;
use orca_model::volume::Location;

use super::*;
use crate::apply::put::tests::put;
use crate::apply::service::tests::{apply, deploy};
use crate::plan::backup::restore::recreated_volume_warning;

const DATA: &str = "{ name = 'data', path = '/data' }";
const HOST: &str = "{ host = '/srv/db', path = '/data' }";

fn service(name: &str, mounts: &str) -> String {
    format!("[[service]]\nname = '{name}'\nimage = 'postgres:17'\nvolume = [{mounts}]\n")
}

fn db() -> ServiceName {
    "shop/db".parse().unwrap()
}

/// `shop/db` has data in these mounts or, without any, in an image volume at `/data`.
fn running(mounts: &str) -> State {
    let mut state = State { version: ClusterVersion::NEWEST, ..State::default() };
    deploy(&mut state, "shop", &service("db", mounts));
    settle(&mut state);

    if mounts.is_empty() {
        let kind = VolumeKind::Image { service: db().service, path: "/data".to_owned() };
        record(&mut state, &VolumeName::of_image(&db(), "/data"), kind, Location::Docker("0123".to_owned()));
    }
    for mount in state.services[&db()].spec().volumes.clone() {
        let name = declared_name(&db(), &mount.source);
        match mount.source {
            VolumeSource::Named(_) => record(&mut state, &name, VolumeKind::Named, Location::named(&name)),
            VolumeSource::Host(host) => {
                let kind = VolumeKind::Host { service: db().service, path: mount.path };
                record(&mut state, &name, kind, Location::Host(host));
            }
        }
    }
    state
}

fn record(state: &mut State, name: &VolumeName, kind: VolumeKind, location: Location) {
    state.put_volume(name, (NodeId(1), location), kind, VolumeStatus::Ready, Timestamp(1));
}

fn settle(state: &mut State) {
    let deployed = state.services.get_mut(&db()).unwrap();
    deployed.rollout = None;
    deployed.settled = Some(deployed.target);
}

fn deploying(text: &str) -> Command {
    Command::PutServices(put("shop", text))
}

fn pruning(text: &str) -> Command {
    Command::PutServices(PutServices { prune: true, ..put("shop", text) })
}

fn accepting() -> Intent {
    Intent { allow_empty_volumes: true, ..Intent::default() }
}

fn rename(state: &mut State, from: &str, to: &str) -> Applied {
    apply(state, Command::Volume(VolumeUpdate::Rename { volume: from.parse().unwrap(), to: to.parse().unwrap() }))
}

#[test]
fn a_change_that_hides_data_needs_the_flag() {
    let scale = Command::Scale { service: db(), replicas: 2 };
    let mut messages = Vec::new();
    for (mounts, command) in [
        (DATA, deploying(&service("db", "{ name = 'pg', path = '/data' }"))),
        (DATA, deploying(&service("db", "{ name = 'data', subpath = 'pg', path = '/data' }"))),
        (DATA, deploying(&service("db", "{ name = 'data', path = '/other' }"))),
        (DATA, deploying(&service("db", &format!("{DATA}, {{ name = 'wal', path = '/data/wal' }}")))),
        (DATA, deploying(&service("db", ""))),
        (DATA, deploying(&service("db", HOST))),
        (DATA, pruning(&service("pg", "{ name = 'pg', path = '/data' }"))),
        (DATA, pruning(&service("pg", "{ name = 'data', subpath = 'pg', path = '/data' }"))),
        (HOST, deploying(&service("db", "{ host = '/srv/new', path = '/data' }"))),
        (HOST, scale.clone()),
        ("", scale),
        ("", deploying(&(service("db", "") + "autoscale = { max = 3, cpu = 70 }"))),
        ("", deploying(&service("db", DATA))),
        ("", deploying(&service("pg", ""))),
    ] {
        let state = running(mounts);
        let refusal = check(&state, &command, &Intent::default()).unwrap_err();
        assert!(refusal.hint.ends_with("--allow-empty-volumes"), "{refusal:?}");
        assert_eq!(check(&state, &command, &accepting()), Ok(vec![refusal.message.clone()]));
        messages.push(refusal.message);
    }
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
        (DATA, deploying(&service("db", DATA))),
        (DATA, deploying(&service("db", read_only))),
        (DATA, deploying(&service("db", &format!("{DATA}, {{ name = 'wal', path = '/wal' }}")))),
        (DATA, deploying(&(service("db", DATA) + &service("worker", DATA)))),
        (DATA, deploying(&service("reader", read_only))),
        (DATA, deploying(&service("cache", "{ name = 'cache', path = '/data' }"))),
        (DATA, pruning(&service("pg", DATA))),
        (DATA, Command::PutServices(put("blog", &service("db", DATA)))),
        (subpath, deploying(&service("db", DATA))),
        (subpath, deploying(&service("other", "{ name = 'data', subpath = 'ab', path = '/data' }"))),
        (read_only, deploying(&service("db", ""))),
        (HOST, pruning(&service("pg", HOST))),
        (HOST, deploying(&(service("pg", HOST) + "placement.node = 'other'"))),
        (HOST, deploying(&(service("db", HOST) + "replicas = 2\nshared_paths = ['/data']"))),
        ("", deploying(&(service("db", "") + "replicas = 2\nephemeral_paths = ['/data']"))),
        ("", Command::Scale { service: db(), replicas: 0 }),
    ] {
        assert_eq!(check(&running(mounts), &command, &Intent::default()), Ok(Vec::new()), "{command:?}");
    }
}

#[test]
fn no_flag_allows_an_undeclared_second_writer() {
    for (mounts, command, hint) in [
        (DATA, deploying(&service("pg", DATA)), "--prune"),
        (HOST, deploying(&service("pg", HOST)), "--prune"),
        (DATA, deploying(&service("pg", DATA).replace("[[service]]", "[[job]]")), "--prune"),
        (DATA, pruning(&(service("db", "") + &service("pg", DATA))), "first deploy only shop/db"),
        (HOST, Command::PutServices(put("store", &service("db", HOST))), "orca rm shop/db"),
    ] {
        let refusal = check(&running(mounts), &command, &accepting()).unwrap_err();
        assert!(refusal.hint.contains(hint), "{refusal:?}");
    }
}

#[test]
fn a_writer_that_a_request_omits_has_not_left_the_files() {
    let selected = Intent { unselected: put("shop", &service("db", DATA)).services, ..Intent::default() };
    let older_client = Intent { is_partial: true, ..Intent::default() };
    for intent in [selected, older_client] {
        assert_eq!(check(&running(DATA), &deploying(&service("worker", DATA)), &intent), Ok(Vec::new()));
    }
}

#[test]
fn the_mount_of_a_failed_first_deploy_can_be_corrected() {
    let mut state = running(DATA);
    state.services.get_mut(&db()).unwrap().settled = None;

    let corrected = deploying(&service("db", "{ name = 'data', path = '/other' }"));
    assert_eq!(check(&state, &corrected, &Intent::default()), Ok(Vec::new()));
}

#[test]
fn a_rollback_does_not_return_to_a_volume_that_another_service_has_taken() {
    let mut state = running(DATA);
    deploy(&mut state, "shop", &service("db", ""));
    settle(&mut state);
    deploy(&mut state, "shop", &service("pg", DATA));

    let rollback = Command::Rollback { service: db(), to: Some(Revision(1)) };
    assert!(check(&state, &rollback, &accepting()).unwrap_err().message.contains("would both write"));
}

#[test]
fn a_rename_never_replaces_another_volume() {
    let mut state = running(&format!("{DATA}, {{ name = 'wal', path = '/wal' }}"));
    record(&mut state, &"shop/old".parse().unwrap(), VolumeKind::Named, Location::Docker("old".to_owned()));
    let before = state.clone();

    for (from, to) in [("shop/data", "data"), ("shop/data", "wal"), ("shop/data", "old"), ("shop/none", "new")] {
        assert!(matches!(rename(&mut state, from, to), Applied::Refused(_)), "{from} to {to}");
        assert_eq!(state, before);
    }
}

fn snapshot(volume: &str, id: u64, at: u64) -> Snapshot {
    let lineage = Some(Lineage { id: VolumeId(id), generation: 1 });
    Snapshot {
        id: at.to_string(),
        volume: volume.parse().unwrap(),
        at: Timestamp(at),
        bytes: 1,
        added: 1,
        resized: Vec::new(),
        copied: CopyConsistency::Frozen,
        reason: None,
        origin: Some(Origin { cluster: "prod".to_owned(), lineage, volumes: Some(1) }),
    }
}

#[test]
fn backups_follow_their_volumes_when_two_names_are_exchanged() {
    let mut state = running(&format!("{DATA}, {{ name = 'wal', path = '/wal' }}"));
    for (from, to) in [("shop/data", "spare"), ("shop/wal", "data"), ("shop/spare", "wal")] {
        assert!(matches!(rename(&mut state, from, to), Applied::Done { .. }));
    }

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
fn a_restore_names_the_last_backup_of_a_deleted_volume() {
    let all = [snapshot("shop/data", 1, 10), snapshot("shop/data", 1, 20), snapshot("shop/data", 2, 30)];

    assert!(recreated_volume_warning(&all[2], &all).unwrap().contains("--snapshot 20"));
    assert_eq!(recreated_volume_warning(&all[1], &all[..2]), None);
}
