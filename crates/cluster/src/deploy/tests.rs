use orca_model::command::{Command, CommandDetail, CommandResult};
use orca_model::id::{OperationId, Revision};
use orca_model::operation::deploy::{DeployOrigin, DeployStart, FINISHED_DEPLOYS_KEPT, SourceCommit};
use orca_model::state::{Outcome, Receipt, RolloutFailure};
use orca_model::status::ServiceState;
use orca_model::version::ClusterVersion;

use super::*;
use crate::apply::put::tests::put;
use crate::apply::rollback_dry_run::preview_rollback;
use crate::apply::service::tests::apply;
use crate::verdict::tests::{receipt, rollout, service};

fn name(service: &str) -> ServiceName {
    format!("shop/{service}").parse().unwrap()
}

fn shop() -> Label {
    "shop".parse().unwrap()
}

fn new_state() -> State {
    State { version: ClusterVersion::V3, ..State::default() }
}

fn service_file(services: &[(&str, u32)]) -> String {
    let tables = services.iter().map(|(name, tag)| format!("[[service]]\nname = '{name}'\nimage = 'app:{tag}'\n"));
    tables.collect::<Vec<_>>().concat()
}

fn job_file(tag: u32) -> String {
    format!("[[job]]\nname = 'migrate'\nimage = 'app:{tag}'\nrun_on_deploy = true\n")
}

fn start(project: &str, is_rollback: bool) -> Box<DeployStart> {
    Box::new(DeployStart {
        project: project.parse().unwrap(),
        origin: DeployOrigin::Cli,
        commit: Some(SourceCommit { id: "1a2b3c4d".to_owned(), is_dirty: true }),
        is_rollback,
        warnings: Vec::new(),
        has_cluster_warnings: false,
    })
}

fn deploy(state: &mut State, project: &str, text: &str) -> Option<OperationId> {
    let commands = vec![Command::PutServices(put(project, text))];
    match apply(state, Command::StartDeploy { start: start(project, false), commands }) {
        CommandResult::Done { detail: CommandDetail::Put(outcome), .. } => outcome.operation,
        CommandResult::Unchanged { .. } => None,
        result => panic!("{result:?}"),
    }
}

fn roll_back(state: &mut State, targets: SortedMap<ServiceName, Revision>) -> CommandResult {
    let commands =
        targets.into_iter().map(|(service, to)| Command::Rollback { service, to: Some(to), if_generation: None });
    apply(state, Command::StartDeploy { start: start("shop", true), commands: commands.collect() })
}

fn settle(state: &mut State) {
    for name in state.services.keys().cloned().collect::<Vec<_>>() {
        let deployed = state.services.get_mut(&name).unwrap();
        deployed.rollout = None;
        deployed.settled = Some(deployed.target);
    }
}

/// A project whose last deploy changed `api` and `web`, left `db` unchanged, and created `mail`.
fn changed_project() -> State {
    let mut state = new_state();
    deploy(&mut state, "shop", &service_file(&[("api", 1), ("db", 1), ("web", 1)]));
    settle(&mut state);
    deploy(&mut state, "shop", &service_file(&[("api", 2), ("db", 1), ("mail", 1), ("web", 2)]));
    state
}

#[test]
fn a_deploy_is_recorded_with_its_changes_and_an_unchanged_one_writes_nothing() {
    let mut state = changed_project();
    let record = &state.operations.deploys[&OperationId(2)];
    assert_eq!(record.generation, state.generation);
    assert_eq!(Vec::from_iter(record.changed_services().cloned()), ["api", "mail", "web"].map(name));
    assert_eq!(state.services[&name("web")].target_record().commit, record.start.commit);

    let before = state.clone();
    assert_eq!(deploy(&mut state, "shop", &service_file(&[("web", 2)])), None);
    assert_eq!(state, before);
}

#[test]
fn the_last_deploy_of_a_project_outlasts_those_of_others_and_its_first_result_is_final() {
    let mut state = new_state();
    for tag in 0..60 {
        let project = if tag == 0 { "shop" } else { "blog" };
        let id = deploy(&mut state, project, &service_file(&[("web", tag)])).unwrap();
        apply(&mut state, Command::FinishDeploy { id, result: DeployResult::succeeded(Vec::new()) });
    }
    assert_eq!(state.operations.deploys.len(), FINISHED_DEPLOYS_KEPT + 2);
    assert_eq!(state.operations.deploys_of(&shop()).count(), 1);
    assert_eq!(state.operations.revision, 0, "the updates of other operations stay valid");

    let result = unsuccessful(DeployStatus::Failed, "late", "none");
    let repeated = apply(&mut state, Command::FinishDeploy { id: OperationId(1), result });
    assert!(matches!(repeated, CommandResult::Unchanged { .. }), "{repeated:?}");
}

#[test]
fn a_rollback_undoes_the_last_deploy_once_and_keeps_new_services() {
    let mut state = changed_project();
    let plan = rollback::plan(&state, &shop()).unwrap();
    assert_eq!(plan.targets, SortedMap::from([(name("api"), Revision(1)), (name("web"), Revision(1))]));
    assert!(plan.warnings.len() == 1 && plan.warnings[0].to_string().contains("orca rm shop/mail"), "{plan:?}");

    roll_back(&mut state, plan.targets);
    settle(&mut state);
    let repeated = rollback::plan(&state, &shop()).unwrap();
    assert!(repeated.targets.is_empty());
    assert_eq!(repeated.restored, ["api", "web"].map(name));
    assert_eq!(rollback::plan(&state, &"blog".parse().unwrap()), None);
}

#[test]
fn a_rollback_that_one_service_refuses_changes_none() {
    let mut state = changed_project();
    let before = state.clone();
    let result = roll_back(&mut state, SortedMap::from([(name("api"), Revision(1)), (name("web"), Revision(9))]));
    assert!(matches!(result, CommandResult::Refused(_)), "{result:?}");
    assert_eq!(state, before);
}

#[test]
fn a_rollback_skips_a_service_that_has_returned_and_a_migration_that_has_run() {
    let mut state = new_state();
    deploy(&mut state, "shop", &(service_file(&[("web", 1)]) + &job_file(1)));
    settle(&mut state);
    deploy(&mut state, "shop", &(service_file(&[("web", 2)]) + &job_file(2)));
    apply(&mut state, Command::Rollback { service: name("web"), to: None, if_generation: None });
    assert_eq!(rollback::plan(&state, &shop()).unwrap().targets, SortedMap::from([(name("migrate"), Revision(1))]));

    state.services.get_mut(&name("migrate")).unwrap().attempts.completed = Some(Revision(2));
    let plan = rollback::plan(&state, &shop()).unwrap();
    assert!(plan.targets.is_empty() && plan.warnings[0].to_string().contains("has already run"), "{plan:?}");
}

fn rollback_command(service: &str, to: Option<u64>) -> Command {
    Command::Rollback { service: name(service), to: to.map(Revision), if_generation: None }
}

#[test]
fn a_rollback_preview_has_the_changes_and_the_refusals_of_the_rollback() {
    let mut state = changed_project();
    let cancelled = preview_rollback(&state, &[rollback_command("web", None)]).unwrap().services.remove(0);
    assert_eq!((cancelled.from, cancelled.to, cancelled.cancels_rollout), (Revision(2), Revision(1), true));
    assert_eq!(cancelled.changes, ["image app:2 -> app:1"]);

    settle(&mut state);
    let commands = [rollback_command("api", Some(1)), rollback_command("db", Some(1))];
    let preview = preview_rollback(&state, &commands).unwrap();
    let api = &preview.services[0];
    assert_eq!((api.to, api.cancels_rollout, api.replaces), (Revision(1), false, true));
    assert_eq!(preview.unchanged, [name("db")]);

    apply(&mut state, rollback_command("api", Some(1)));
    assert_eq!(state.services[&name("api")].changes_of(Revision(3)), api.changes);

    let refusal = preview_rollback(&state, &[rollback_command("web", Some(9))]).unwrap_err();
    assert_eq!(apply(&mut state, rollback_command("web", Some(9))), CommandResult::Refused(refusal));
}

#[test]
fn a_revision_is_compared_with_the_one_that_served_and_not_with_a_cancelled_one() {
    let mut state = changed_project();
    apply(&mut state, rollback_command("web", None));
    settle(&mut state);
    deploy(&mut state, "shop", &(service_file(&[("web", 3)]) + "env = { PASSWORD = 'hunter2' }\n"));

    let web = &state.services[&name("web")];
    assert_eq!(web.replaced_revision(Revision(3)), Some(Revision(1)));
    assert_eq!(web.changes_of(Revision(3)), ["image app:1 -> app:3", "env PASSWORD added"]);
    assert_eq!(web.changes_of(Revision(2)), ["image app:1 -> app:2"]);
    assert_eq!((web.replaced_revision(Revision(1)), web.changes_of(Revision(1))), (None, Vec::new()));
}

#[test]
fn a_redeploy_that_pulled_another_image_changes_the_digest() {
    let mut state = changed_project();
    settle(&mut state);
    apply(&mut state, Command::Restart { service: name("db"), pull: true });

    let db = state.services.get_mut(&name("db")).unwrap();
    for (revision, digest) in [(1, "sha256:aaaaaaaaaaaaaaaa"), (2, "sha256:bbbbbbbbbbbbbbbb")] {
        db.revisions.get_mut(&Revision(revision)).unwrap().digest = Some(digest.to_owned());
    }
    assert_eq!(db.changes_of(Revision(2)), ["image digest sha256:aaaaaaaaaaaa -> sha256:bbbbbbbbbbbb"]);
}

/// The result of a deploy of revision 2 of `web`.
fn result_status(web: Option<ServiceStatus>, elapsed: Duration) -> Option<DeployStatus> {
    let change = ServiceChange::Revised { revision: Revision(2), previous: Some(Revision(1)) };
    let work = DeployWork { services: SortedMap::from([(name("web"), change)]), jobs: Vec::new() };
    let state = new_state();
    let observation =
        Observation { state: &state, services: Vec::from_iter(web), jobs: Vec::new(), now: Timestamp(1), elapsed };
    decide(&work, observation).map(|result| result.status)
}

fn updating(to: u64) -> ServiceStatus {
    ServiceStatus { rollout: Some(rollout(to, 1)), ..service("shop/web", to, ServiceState::Updating) }
}

fn rolled_back(is_user_requested: bool) -> ServiceStatus {
    let failure = RolloutFailure { cause: "exited".to_owned(), evidence: Vec::new(), fix: None, is_user_requested };
    let last_receipt = Some(Receipt { failure: Some(failure), ..receipt(2, Outcome::RolledBack) });
    ServiceStatus { last_receipt, ..service("shop/web", 1, ServiceState::Running) }
}

#[test]
fn a_deploy_succeeds_fails_or_is_superseded_and_never_runs_for_ever() {
    let done = ServiceStatus {
        last_receipt: Some(receipt(2, Outcome::Done)),
        ..service("shop/web", 2, ServiceState::Running)
    };

    for (web, expected) in [
        (Some(updating(2)), None),
        (Some(done), Some(DeployStatus::Succeeded)),
        (Some(rolled_back(false)), Some(DeployStatus::Failed)),
        (Some(rolled_back(true)), Some(DeployStatus::Superseded)),
        (Some(updating(3)), Some(DeployStatus::Superseded)),
        (None, Some(DeployStatus::Superseded)),
    ] {
        assert_eq!(result_status(web.clone(), Duration::ZERO), expected, "{web:?}");
    }
    assert_eq!(result_status(Some(updating(2)), DEPLOY_TIMEOUT), Some(DeployStatus::Failed));
}
