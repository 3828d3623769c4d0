//! Builds a service from a commit of its repository, and deploys the image. The rest of its specification is unchanged.
//!
//! A commit is *announced* when a delivery to the webhook names it, for a push or for a successful CI workflow.

use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::{PushOutcome, PushResult};
use orca_model::id::ServiceName;
use orca_model::spec::Service;
use orca_model::state::State;
use orca_wire::message::build::BuildResult;
use orca_wire::message::client::{Deploy, Reason, Refused, Response};
use tokio::time::sleep;

use super::outcome::{DeployResults, PushReport, wait_for_later_push, warning_lines};
use super::record::PushRun;
use super::{PROPOSAL_PAUSE, READ_PAUSES, future_image, report_refusal, retry_while_unavailable};
use crate::api::deploy;
use crate::auth::Caller;
use crate::core::{ApiResult, Core};
use crate::image::build::{Build, CommitSelector};
use crate::operation::deploy::AppliedDeploy;
use crate::refusal::{invalid_request, no_service, operation_failed};

/// The result of a build, and the specification from which it was built.
struct BuiltService {
    service: Service,
    result: BuildResult,
}

/// The build of one commit.
struct BuiltCommit {
    commit: Commit,
    /// The announced commit, if the branch does not have it. `commit` was then built instead.
    missing_commit: Option<Commit>,
    built: BuiltService,
}

/// Builds the latest announced commit of the service's repository, or the head of its branch, and deploys the image.
pub async fn rebuild(core: &Core, run: &PushRun, name: &ServiceName, pushed: Option<&Commit>) -> PushResult {
    let webhook = &run.webhook;
    // The last delivery may be a CI workflow that ran again for an earlier commit. The newest accepted commit is built
    // instead, so that the service does not return to older code.
    let pushed = pushed.map(|pushed| webhook.progress.newest.as_ref().unwrap_or(pushed));
    let builder = run.caller(pushed);
    let selector = CommitSelector { pushed: pushed.map(|pushed| (pushed, &webhook.progress)), is_last_attempt: false };
    let building = retry_while_unavailable(|| Box::pin(build_commit(core, &builder, run, name, selector)));
    let (commit, missing_commit, deploy_result) = match building.await {
        Ok(BuiltCommit { commit, missing_commit, built }) => {
            // The deploy is attributed to the commit that was built, which may differ from the announced one.
            let deployer = run.caller(Some(&commit));
            (Some(commit), missing_commit, Box::pin(deploy_image(core, &deployer, name, &built)).await)
        }
        Err(refused) => (pushed.cloned(), None, Err(refused)),
    };

    let report = match deploy_result {
        Ok(applied) => {
            let success = match applied.outcome.changes_anything() {
                true => format!("built and deployed {name}"),
                false => format!("the source of {name} is unchanged"),
            };
            let results = Box::pin(DeployResults::of(core, run, &applied, wait_for_later_push(core, run))).await;
            results.report(PushReport::new(PushOutcome::Done, success))
        }
        Err(refused) => PushReport::new(
            PushOutcome::Failed,
            format!("{name} was not deployed: {}", report_refusal(run, name, &refused)),
        ),
    };

    // If another commit than the announced one was built, the push fails even if the deploy has succeeded.
    let report = match missing_commit {
        Some(missing_commit) => {
            let summary = format!("{}; the branch does not have the commit {}", report.summary, missing_commit.short());
            PushReport::new(PushOutcome::Failed, summary)
        }
        None => report,
    };

    report.into_prefixed_result(commit.as_ref())
}

/// Checks out the selected commit, with retries, and builds it.
async fn build_commit(
    core: &Core,
    caller: &Caller,
    run: &PushRun,
    name: &ServiceName,
    selector: CommitSelector<'_>,
) -> Result<BuiltCommit, Refused> {
    let service = current_spec(&core.raft.state(), name)?;
    let is_dry_run = false;
    let build = Build::for_service(core, caller, &name.project, &service, is_dry_run).await?;
    let mut build = build.ok_or_else(|| invalid_request("it no longer has a build".to_owned(), None))?;
    build.log_to(&run.output);

    let mut pauses = READ_PAUSES.into_iter();
    let checkout = loop {
        // A host may not serve a commit that it has just announced yet, or may be briefly unreachable.
        let pause = pauses.next();
        let attempt = CommitSelector { is_last_attempt: pause.is_none(), ..selector };
        match (build.check_out(attempt).await, pause) {
            (Err(Refused { reason: Reason::Failed | Reason::NoQuorum, .. }), Some(pause)) => sleep(pause).await,
            (result, _) => break result?,
        }
    };

    let result = Box::pin(build.build_commit(&checkout)).await?;
    Ok(BuiltCommit {
        commit: checkout.commit.clone(),
        missing_commit: checkout.missing_commit.clone(),
        built: BuiltService { service, result },
    })
}

/// Deploys the service's current specification with the built image, so that a deploy during the build is not reverted.
/// If the state changes between reading the specification and deploying it, the conflict starts another attempt.
async fn deploy_image(
    core: &Core,
    caller: &Caller,
    name: &ServiceName,
    built: &BuiltService,
) -> Result<AppliedDeploy, Refused> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let state = core.raft.state();
        let mut service = current_spec(&state, name)?;
        built.result.apply_to(&mut service.source);
        if service.build != built.service.build || service.source.module_path() != built.service.source.module_path() {
            return Err(invalid_request("its build settings changed during the build".to_owned(), None));
        }

        let mut deploy = deploy_request(name, service, &state);
        deploy.context.planned_warnings.clone_from(&built.result.warnings);
        match Box::pin(retry_while_unavailable(|| deploy::deploy(core, caller, deploy.clone()))).await {
            Ok(Response::Deployed { generation, outcome, .. }) => {
                return Ok(AppliedDeploy { project: name.project.clone(), generation, outcome });
            }
            Ok(_) => return Err(operation_failed("the deploy has an unexpected response".to_owned())),
            Err(Refused { reason: Reason::Conflict, .. }) if attempts < deploy::CONFLICT_ATTEMPTS_MAX => {
                sleep(PROPOSAL_PAUSE).await
            }
            Err(refused) => return Err(refused),
        }
    }
}

/// Fetches the head of the branch, and checks its build and the deploy of a new image.
pub async fn dry_run(core: &Core, caller: &Caller, name: &ServiceName) -> ApiResult {
    let state = core.read().await?;
    let mut service = current_spec(&state, name)?;

    // The result of the next build is unknown, so the plan uses a placeholder: a module's SHA-256 or an image's name.
    let future_result = if service.is_module() { "0".repeat(64) } else { future_image(name) };
    service.source.set_build_result(&future_result, Some(&future_result));

    let is_dry_run = true;
    let build = Build::for_service(core, caller, &name.project, &service, is_dry_run).await?;
    let mut build = build.ok_or_else(|| invalid_request(format!("{name} no longer has a build"), None))?;

    let deploy = Deploy { if_generation: None, ..deploy_request(name, service, &state) };
    let planned = Box::pin(deploy::plan(core, caller, deploy)).await?;

    // This only checks the build, because it is a dry run. The next push will have new source, so the check must not
    // rely on an image that the cluster already has.
    build.assume_new_source();
    let checkout = build.check_out(CommitSelector::default()).await?;
    Box::pin(build.build_commit(&checkout)).await?;

    let mut planned_changes = vec![format!("{name}: builds the pushed commit and deploys its image")];
    if let Response::Planned { outcome, .. } = planned {
        planned_changes.extend(warning_lines(&outcome.warnings));
    }
    Ok(Response::WebhookTested { commit: Some(checkout.commit.clone()), planned_changes, operation: None })
}

/// The deploy of one service, which is valid only for this generation of the state.
fn deploy_request(name: &ServiceName, service: Service, state: &State) -> Deploy {
    Deploy { replace: true, if_generation: Some(state.generation), ..Deploy::of_service(name, service) }
}

fn current_spec(state: &State, name: &ServiceName) -> Result<Service, Refused> {
    let deployed = state.services.get(name).filter(|deployed| deployed.removal.is_none());
    deployed.map(|deployed| Service::clone(deployed.spec())).ok_or_else(|| no_service(name))
}
