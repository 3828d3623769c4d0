use std::time::Duration;

use orca_model::command::Command;
use orca_model::command::put::{PutSecrets, PutServices};
use orca_model::command::step::Step;
use orca_model::id::{NodeId, Revision};
use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, SealedDataKey, SealedValue};
use orca_model::state::rotation::RotationStep;
use orca_model::state::secrets::PREVIOUS_VALUE_LIFETIME;
use orca_model::state::{Placement, PlacementState, State};
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

use super::*;
use crate::apply::put::tests::put;
use crate::inventory::Inventory;
use crate::plan;
use crate::testing::{apply_change, view};

const NOW: Timestamp = Timestamp(1);
const SERVICES: &str = "[[service]]\nname = 'web'\nimage = 'web:1'\nenv.KEY = '${secrets.KEY}'\n\
                        [[service]]\nname = 'worker'\nimage = 'web:1'\nenv.KEY = '${secrets.KEY}'\n";

fn key() -> SecretName {
    "shop/KEY".parse().unwrap()
}

fn service(name: &str) -> ServiceName {
    format!("shop/{name}").parse().unwrap()
}

/// The value is not really encrypted.
fn ciphertext(text: &str) -> Ciphertext {
    Ciphertext { nonce: OpaqueBytes(Vec::new()), bytes: OpaqueBytes(text.into()) }
}

fn data_key(version: u32) -> SealedDataKey {
    SealedDataKey { id: DataKeyId { scope: key().scope(), version }, root: 1, created: NOW, key: ciphertext("") }
}

fn next_value(state: &State, text: &str) -> SealedValue {
    let version = state.secrets.get(&key()).map_or(0, |record| record.version) + 1;
    SealedValue { key: data_key(1).id, version, value: ciphertext(text) }
}

fn set(state: &mut State, text: &str) {
    let value = next_value(state, text);
    apply_change(state, NOW, Command::SetSecret { name: key(), version: value.version, value });
}

/// The current value, and then the previous one.
fn values(state: &State) -> Vec<&str> {
    state.secrets[&key()].values().map(|value| str::from_utf8(&value.value.bytes.0).unwrap()).collect()
}

fn apply_steps(state: &mut State, steps: Vec<Step>) {
    let parent = state.generation;
    apply_change(state, NOW, Command::ApplyPlan { parent, steps, announcements: Vec::new() });
}

fn planned_steps(state: &State, now: Timestamp) -> Vec<Step> {
    plan::secret::next(view(state, &Inventory::new(NOW), now))
}

/// Replaces the service's replica with one of its target, and ends the rollout.
fn complete_rollout(state: &mut State, name: &str) {
    let service = service(name);
    let deployed = state.services.get_mut(&service).unwrap();
    let revision = deployed.target;
    deployed.rollout = None;
    deployed.settled = Some(revision);

    let replaced = state.placements_of(&service).map(|(replica, _)| replica).next();
    replaced.and_then(|replica| state.placements.remove(&replica));
    state.replicas_created += 1;
    let placement =
        Placement { service, revision, node: NodeId(1), since: NOW, state: PlacementState::Serve, gpus: Vec::new() };
    state.placements.insert(ReplicaId(state.replicas_created), placement);
}

fn fail_rollout(state: &mut State, name: &str) {
    let failure =
        RolloutFailure { cause: "exited".to_owned(), evidence: Vec::new(), fix: None, is_user_requested: false };
    apply_steps(state, vec![Step::AbortRollout { service: service(name), failure, receipt: None }]);
}

/// Two services that run with the value `old`.
fn running_project() -> State {
    let mut state = State { version: ClusterVersion::NEWEST, ..State::default() };
    apply_change(&mut state, NOW, Command::NewDataKey { key: data_key(1), rotates: false });
    set(&mut state, "old");
    apply_change(&mut state, NOW, Command::PutServices(put("shop", SERVICES)));
    complete_rollout(&mut state, "web");
    complete_rollout(&mut state, "worker");
    state
}

#[test]
fn a_failed_restart_restores_the_value_and_restarts_the_services_that_received_the_new_one() {
    let mut state = running_project();
    set(&mut state, "new");
    for name in ["web", "worker"] {
        apply_change(&mut state, NOW, Command::RestartForSecret { service: service(name), secret: key() });
    }
    complete_rollout(&mut state, "worker");
    fail_rollout(&mut state, "web");

    assert_eq!(values(&state), ["old", "new"]);
    assert!(state.events.back().unwrap().text.contains("secret shop/KEY has its previous value again"));
    assert!(state.outdated_secrets(&service("web")).is_empty(), "its replica never had the new value");

    let steps = planned_steps(&state, NOW);
    apply_steps(&mut state, steps);
    assert_eq!(state.services[&service("worker")].target, Revision(3));

    // The failure of that restart neither exchanges the values again nor repeats the restart.
    fail_rollout(&mut state, "worker");
    state.services.get_mut(&service("worker")).unwrap().rollout = None;
    assert_eq!((values(&state), planned_steps(&state, NOW)), (vec!["old", "new"], Vec::new()));
}

#[test]
fn a_failed_or_cancelled_deploy_restores_the_value_that_it_stored() {
    for is_cancelled in [false, true] {
        let mut state = running_project();
        let secrets = PutSecrets {
            new_key: None,
            values: [(key(), next_value(&state, "new"))].into(),
            restorable: [key()].into(),
        };
        let deploy =
            PutServices { secrets: Some(Box::new(secrets)), record: Some(Box::default()), ..put("shop", SERVICES) };
        apply_change(&mut state, NOW, Command::PutServices(deploy));
        assert_eq!(values(&state), ["new", "old"]);

        if is_cancelled {
            apply_change(&mut state, NOW, Command::Rollback { service: service("web"), to: None, if_generation: None });
        } else {
            fail_rollout(&mut state, "web");
        }
        fail_rollout(&mut state, "worker");
        assert_eq!(values(&state), ["old", "new"]);
    }
}

#[test]
fn a_later_failure_does_not_bring_back_a_replaced_value() {
    let mut state = running_project();
    set(&mut state, "new");
    apply_change(&mut state, NOW, Command::Restart { service: service("web"), pull: false });
    fail_rollout(&mut state, "web");
    assert_eq!(values(&state), ["new", "old"]);
}

#[test]
fn the_previous_value_survives_a_rotation_and_is_deleted_after_a_week() {
    let mut state = running_project();
    set(&mut state, "new");
    apply_change(&mut state, NOW, Command::NewDataKey { key: data_key(2), rotates: true });
    while let RotationStep::Reseal { key, secrets } = state.next_rotation_step(&key().scope(), NOW, 1 << 10) {
        let resealed = |value: &SealedValue| SealedValue { key: key.id.clone(), ..value.clone() };
        let values = secrets.into_iter().map(|(name, value)| (name.clone(), resealed(value))).collect();
        let command = Command::ResealSecrets { key: key.id.clone(), values };
        apply_change(&mut state, NOW, command);
    }
    apply_change(&mut state, NOW, Command::FinishRotation { key: data_key(2).id });
    assert!(state.secrets[&key()].values().all(|value| state.data_keys.contains_key(&value.key)));

    apply_change(&mut state, NOW, Command::RestoreSecret { name: key(), version: 2 });
    assert_eq!(values(&state), ["old", "new"]);

    assert_eq!(planned_steps(&state, NOW + (PREVIOUS_VALUE_LIFETIME - Duration::from_secs(1))), []);
    let steps = planned_steps(&state, NOW + PREVIOUS_VALUE_LIFETIME);
    apply_steps(&mut state, steps);
    assert_eq!(values(&state), ["old"]);
}
