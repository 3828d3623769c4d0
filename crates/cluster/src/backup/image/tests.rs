use orca_model::backup::BackupUpdate;
use orca_model::backup::image::ImageUpdate;
use orca_model::command::Command;
use orca_model::command::put::PutServices;
use orca_model::event::Actor;
use orca_model::id::{OperationId, ServiceName};
use orca_model::image::LocalSource;
use orca_model::image::command::{ImageCommand, ResolvedImage};
use orca_model::operation::OperationError;
use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Scope, SealedValue};

use super::*;
use crate::apply::put::tests::put;
use crate::apply::service::tests::apply;
use crate::operation::{OperationPlanner, OperationRequest, StepOutcome};

const NODE: NodeId = NodeId(1);

fn empty_state() -> State {
    State::default()
}

/// Deploys `web` with a local image, and completes its rollout.
fn deploy(state: &mut State, project: &str, name: &str, content: &str) {
    let architecture = "amd64".to_owned();
    let local = LocalSource { content: content.to_owned(), architecture, is_replicated: true, copy_error: None };
    let resolved_images = [(name.to_owned(), ResolvedImage::Pinned(local))].into();
    let text = format!("[[service]]\nname = \"web\"\nimage = \"{name}\"\n");
    apply(state, Command::PutServices(PutServices { resolved_images, replace: true, ..put(project, &text) }));
}

fn settle(state: &mut State) {
    let deployed = state.services.get_mut(&"shop/web".parse::<ServiceName>().unwrap()).unwrap();
    deployed.rollout = None;
    deployed.settled = Some(deployed.target);
}

fn push(state: &mut State, name: &str, project: Option<&str>, content: &str) {
    let project = project.map(|project| project.parse().unwrap());
    let architecture = "amd64".to_owned();
    let push = ImageCommand::RecordPush { name: name.to_owned(), project, content: content.to_owned(), architecture };
    apply(state, Command::Image(push));
}

fn configure_repository(state: &mut State) {
    let key = DataKeyId { scope: Scope::Cluster, version: 1 };
    let value = Ciphertext { nonce: OpaqueBytes(Vec::new()), bytes: OpaqueBytes(Vec::new()) };
    state.backups.key = Some(SealedValue { key, version: 1, value });
    state.settings.backup = Some(serde_json::from_str(r#"{"repository": "/mnt/backups"}"#).unwrap());
}

fn record_failed_restore(state: &mut State, id: u64, now: Timestamp) {
    let kind = restore_kind(state, "a", NODE, now).expect("a restore is due");
    let planner = OperationPlanner { state, operations: &state.operations, now };
    let request = OperationRequest { kind, caller: Actor::Orca, volume_sets: Vec::new() };
    let error = OperationError { message: "no disk".to_owned(), hint: None };
    let failed = planner.advance(&planner.submit(OperationId(id), request), StepOutcome::Failed(error));
    state.operations.records.insert(failed.id, failed);
}

/// Submits a scheduled backup of one volume.
fn submit_backup(state: &mut State, id: u64, kind: OperationKind) -> Operation {
    let planner = OperationPlanner { state, operations: &state.operations, now: Timestamp(0) };
    let volume_sets = vec![["shop/data".parse().unwrap()].into()];
    let operation = planner.submit(OperationId(id), OperationRequest { kind, caller: Actor::Orca, volume_sets });
    state.operations.records.insert(operation.id, operation.clone());
    operation
}

fn complete_step(state: &mut State, operation: &Operation) -> Operation {
    let planner = OperationPlanner { state, operations: &state.operations, now: Timestamp(0) };
    let operation = planner.advance(operation, StepOutcome::Completed);
    state.operations.records.insert(operation.id, operation.clone());
    operation
}

#[test]
fn volumes_are_backed_up_before_images_and_on_schedule_while_images_are_stored() {
    const HOUR_MILLIS: u64 = 3_600_000;
    let mut state = empty_state();
    deploy(&mut state, "shop", "web:1", "a");
    configure_repository(&mut state);
    let settings = state.settings.backup.as_mut().unwrap();
    settings.schedule = Some("0 * * * *".to_owned());
    settings.keep.last = 1;

    let retry =
        submit_backup(&mut state, 1, OperationKind::Backup { service: None, includes_state: false, is_retry: true });
    assert_eq!(retry.step, OperationStep::BackUpVolumes);
    assert_eq!(next_interim_backup(&state, Some(Timestamp(1))), None);

    assert_eq!(complete_step(&mut state, &retry).step, OperationStep::BackUpImages);
    assert_eq!(next_interim_backup(&state, Some(Timestamp(1))), Some(Timestamp(HOUR_MILLIS)));
    assert_eq!(next_interim_backup(&state, Some(Timestamp(HOUR_MILLIS))), Some(Timestamp(2 * HOUR_MILLIS)));

    let interim =
        submit_backup(&mut state, 2, OperationKind::Backup { service: None, includes_state: false, is_retry: false });
    assert_eq!((interim.step, interim.is_waiting), (OperationStep::BackUpVolumes, false));
    assert_eq!(complete_step(&mut state, &interim).status, OperationStatus::Succeeded);
}

#[test]
fn backups_include_the_target_and_the_revision_that_a_rollback_returns_to() {
    let mut state = empty_state();
    deploy(&mut state, "shop", "web:1", "a");
    let failure = ImageUpdate::Failed { content: "a".to_owned(), reason: "no disk".to_owned() };
    apply(&mut state, Command::Backup(Box::new(BackupUpdate::Image(failure))));
    assert_eq!(state.image_backup_failures().len(), 1);

    deploy(&mut state, "shop", "web:2", "b");
    settle(&mut state);
    deploy(&mut state, "shop", "web:3", "c");

    let images = state.backed_up_images(None);
    let selected = Vec::from_iter(images.values().map(|image| (image.name.as_str(), image.is_current)));
    assert_eq!(selected, [("web:2", false), ("web:3", true)]);
    assert!(state.image_backup_failures().is_empty());
}

#[test]
fn a_failed_restore_is_repeated_after_doubling_delays() {
    let mut state = empty_state();
    deploy(&mut state, "shop", "web:1", "a");
    assert_eq!(restore_kind(&state, "a", NODE, Timestamp(0)), None, "there is no repository");

    configure_repository(&mut state);
    assert_eq!(restore_kind(&state, "unknown", NODE, Timestamp(0)), None);

    record_failed_restore(&mut state, 1, Timestamp(0));
    assert_eq!(restore_kind(&state, "a", NODE, Timestamp(4_999)), None);
    record_failed_restore(&mut state, 2, Timestamp(5_000));
    assert_eq!(restore_kind(&state, "a", NODE, Timestamp(14_999)), None);
    assert!(restore_kind(&state, "a", NODE, Timestamp(15_000)).is_some());
}

#[test]
fn an_image_gets_its_name_back_only_if_no_deploy_can_change_as_a_result() {
    let mut state = empty_state();
    deploy(&mut state, "shop", "web:0", "earlier");
    deploy(&mut state, "shop", "web:1", "a");
    assert_eq!([restorable_name(&state, "a"), restorable_name(&state, "earlier")], [Some("web:1"), None]);

    let mut pushed = state.clone();
    push(&mut pushed, "web:1", None, "newer");
    assert_eq!(restorable_name(&pushed, "a"), None);

    deploy(&mut state, "blog", "web:1", "other");
    assert_eq!(restorable_name(&state, "a"), None);
}

#[test]
fn a_built_or_pushed_image_keeps_its_owner() {
    let mut state = empty_state();
    deploy(&mut state, "shop", "build.orca.invalid/shop/web:1", "built");
    deploy(&mut state, "blog", "web:1", "loaded");
    push(&mut state, "private:1", Some("blog"), "private");
    push(&mut state, "shared:1", None, "shared");

    let owners = ["built", "private", "shared", "loaded"].map(|content| recorded_owner(&state, content));
    let [shop, blog] = ["shop", "blog"].map(|project| Some(RecordedOwner::Project(project.parse().unwrap())));
    assert_eq!(owners, [shop, blog, Some(RecordedOwner::AllProjects), None]);
}
