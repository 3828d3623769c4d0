use orca_model::command::{CommandResult, NewNode};
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::version::ClusterVersion;
use orca_model::volume::command::{NewCopy, VolumeUpdate};

use super::*;
use crate::apply::put::tests::put;
use crate::apply::service::tests::{apply, deploy};
use crate::guard::{self, Intent};

const OLD_PATH: &str = "/var/lib/postgresql/data";
const NEW_PATH: &str = "/var/lib/postgresql";

fn service_file(version: u32, path: &str) -> String {
    format!("[[service]]\nname = 'db'\nimage = 'postgres:{version}'\nvolume = {{ name = 'data', path = '{path}' }}\n")
}

fn db() -> ServiceName {
    "shop/db".parse().unwrap()
}

fn volume() -> VolumeName {
    "shop/data".parse().unwrap()
}

/// `shop/db` has run PostgreSQL 17 on its volume, and has no replica now.
fn state_with_data() -> State {
    let mut state = State { version: ClusterVersion::NEWEST, ..State::default() };
    apply(&mut state, Command::Admit(NewNode::server("n1", "", SealingPublicKey(OpaqueBytes(Vec::new())))));
    deploy(&mut state, "shop", &service_file(17, OLD_PATH));

    let deployed = state.services.get_mut(&db()).unwrap();
    deployed.rollout = None;
    deployed.settled = Some(deployed.target);
    let copy = (NodeId(1), Location::of_named_volume(&volume()));
    state.put_volume(&volume(), copy, VolumeKind::Named, VolumeStatus::Ready, Timestamp(1));
    state
}

fn changed_services(state: &State, file: &str) -> Vec<ServiceName> {
    let after = state_after(state, &Command::PutServices(put("shop", file)));
    let changes = after.map(|after| image_changes(state, &after)).unwrap_or_default();
    changes.into_iter().map(|change| change.replica.service).collect()
}

fn switch(state: &mut State) -> CommandResult {
    let generation = state.volumes[&volume()].generation;
    let copy = NewCopy { generation, location: Location::Docker("converted".to_owned()), previous: None };
    apply(state, Command::Volume(VolumeUpdate::Upgrade { service: db(), volume: volume(), copy }))
}

#[test]
fn only_a_service_with_data_and_another_image_is_checked() {
    let mut state = state_with_data();
    assert_eq!(changed_services(&state, &service_file(18, NEW_PATH)), [db()]);
    assert_eq!(changed_services(&state, &format!("{}env = {{ A = 'b' }}", service_file(17, OLD_PATH))), []);
    assert_eq!(changed_services(&state, "[[service]]\nname = 'web'\nimage = 'web:2'"), []);

    // The service was removed without its volume.
    state.services.remove(&db());
    assert_eq!(changed_services(&state, &service_file(18, NEW_PATH)), [db()]);
}

#[test]
fn only_an_upgrade_may_mount_the_volume_at_the_path_of_the_new_version() {
    let state = state_with_data();
    let upgrade = Intent { upgrades_postgres: true, ..Intent::default() };
    let check = |file: &str, intent: &Intent| guard::check(&state, &Command::PutServices(put("shop", file)), intent);

    assert!(check(&service_file(18, NEW_PATH), &Intent::default()).is_err());
    assert_eq!(check(&service_file(18, NEW_PATH), &upgrade), Ok(Vec::new()));
    assert!(check(&service_file(18, NEW_PATH).replace("'data'", "'other'"), &upgrade).is_err());
}

/// The versions are unknown if the node lacks the image or responds late, and this guard then refuses the deploy.
#[test]
fn the_refusal_of_the_new_path_names_the_upgrade_if_the_image_changes() {
    let state = state_with_data();
    let refusal = |version| {
        let command = Command::PutServices(put("shop", &service_file(version, NEW_PATH)));
        guard::check(&state, &command, &Intent::default()).unwrap_err()
    };

    assert_eq!(
        refusal(18).message,
        "shop/db would start without its data at /var/lib/postgresql/data: volume shop/data is now mounted at \
         /var/lib/postgresql"
    );
    assert!(refusal(18).hint.contains("`orca deploy --upgrade-postgres`"), "{:?}", refusal(18));
    assert!(!refusal(17).hint.contains("--upgrade-postgres"), "{:?}", refusal(17));
}

#[test]
fn the_switch_retains_the_old_copy_and_leaves_no_revision_to_fall_back_to() {
    let mut state = state_with_data();
    assert!(matches!(switch(&mut state), CommandResult::Refused(_)), "the service was not stopped");

    apply(&mut state, Command::Stop { service: db() });
    assert!(matches!(switch(&mut state), CommandResult::Done { .. }));
    deploy(&mut state, "shop", &service_file(18, NEW_PATH));

    let record = &state.volumes[&volume()];
    assert!(record.retained_copy(NodeId(1), &Location::of_named_volume(&volume())).unwrap().expires.is_some());
    let deployed = &state.services[&db()];
    assert_eq!((deployed.stopped, deployed.rollout.as_ref().unwrap().from), (false, None));
    let cancel = Command::Rollback { service: db(), to: None, if_generation: None };
    assert!(matches!(apply(&mut state, cancel), CommandResult::Refused(_)));

    let other_volume = Command::PutServices(put("shop", &service_file(18, NEW_PATH).replace("'data'", "'other'")));
    assert!(guard::check(&state, &other_volume, &Intent::default()).is_err(), "the converted data would be abandoned");
}
