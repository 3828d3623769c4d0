//! The one path from a client's request to its handler. The QUIC and the HTTP transport both build a [`Request`] and
//! call [`dispatch`], so a check that is made here applies to both. A transport only authenticates the caller, decodes
//! the request and encodes the [`Reply`].

pub mod reply;
mod role;

use std::pin::Pin;
use std::sync::Arc;

use orca_model::operation::deploy::DeployOrigin;
use orca_wire::message::call;
use orca_wire::message::client::{Refused, Request};
use orca_wire::message::volume::VolumeRequest;

use self::reply::{Item, Reply, send_response};
use crate::api::rollback::{RollbackMode, preview_project, roll_back_project, roll_back_service};
use crate::api::{
    ask, ban, deploy, disk, doctor, exec, logs, metrics, node, notify, operation, project, service, status, token,
    update,
};
use crate::auth::Caller;
use crate::backup::api::recovery_file;
use crate::backup::restore::RestorePoint;
use crate::core::Core;
use crate::image::{self, build, outdated};
use crate::postgres::standby;
use crate::refusal::invalid_request;
use crate::{backup, certificate, domain, git, module, postgres, preview, rehearsal, secret, volume};

/// Checks that the caller and this cluster may execute the request, and calls its handler. `origin` names the transport
/// in the history of a project.
pub async fn dispatch<'a>(
    core: &'a Arc<Core>,
    caller: &'a Caller,
    origin: DeployOrigin,
    request: Request,
) -> Result<Reply<'a>, Refused> {
    boxed(|| role::check(core, caller, &request)).await?;
    // A rehearsal is a restored copy of a cluster. It refuses requests that would affect the original.
    rehearsal::check_request(&core.raft.state(), &request)?;

    // Most handlers produce one response, which becomes `result`. The arms for the other kinds of `Reply` return early.
    let result = match request {
        Request::Plan(deploy) => boxed(|| deploy::plan(core, caller, deploy)).await,
        Request::Deploy(deploy) => boxed(|| deploy::deploy(core, caller, deploy)).await,
        Request::UpgradePostgres { deploy, is_dry_run } => {
            let opened = postgres::upgrade::start(core, caller, *deploy, is_dry_run)?;
            return Ok(Reply::items::<call::UpgradePostgres>(opened, Item::BackupStep));
        }
        Request::DeployedProject { project } => boxed(|| project::show(core, caller, project)).await,
        Request::MissingModules { digests } => module::missing_modules(core, caller, digests),
        Request::PutModule { digest, size } => {
            let upload = boxed(|| module::receive_module(core, caller, &digest, size)).await?;
            return Ok(Reply::Upload(Box::new(upload)));
        }
        Request::PushImage { name, project } => {
            return Ok(Reply::session(move |stream| async move {
                image::transfer::push(core, caller, &name, project, stream).await
            }));
        }
        Request::Build(request) => {
            return Ok(Reply::session(move |stream| build::serve(core, caller, *request, stream)));
        }
        Request::Cleanup { dry_run, recent } => {
            let opened = boxed(|| image::cleanup::run(core, caller, dry_run, recent)).await?;
            return Ok(Reply::items::<call::Cleanup>(opened, Item::Cleanup));
        }
        Request::PlanSettings(settings) => boxed(|| service::plan_settings(core, caller, settings, false)).await,
        Request::SetSettings(settings) => boxed(|| service::set_settings(core, caller, settings, false)).await,
        Request::PlanSettingsRemoval(settings) => boxed(|| service::plan_settings(core, caller, settings, true)).await,
        Request::RemoveSettings(settings) => boxed(|| service::set_settings(core, caller, settings, true)).await,
        Request::Status { service } => boxed(|| status::status(core, caller, service)).await,
        Request::Watch { services, changes } => {
            let opened = boxed(|| status::watch(core, caller, services, changes)).await?;
            return Ok(Reply::items::<call::Watch>(opened, Item::Progress));
        }
        Request::Why { service } => boxed(|| status::why(core, caller, service)).await,
        Request::History { service } => boxed(|| status::history(core, caller, service)).await,
        Request::Metrics { subject, period } => boxed(|| metrics::history(core, caller, subject, period)).await,
        Request::Outdated { project } => boxed(|| outdated::list(core, caller, project)).await,
        Request::DiskUsage { project, node } => boxed(|| disk::usage(core, caller, project, node)).await,
        Request::Nodes => boxed(|| status::nodes(core, caller)).await,
        Request::Events(query) => {
            let opened = boxed(|| status::events::events(core, caller, query)).await?;
            return Ok(Reply::items::<call::Events>(opened, Item::Event));
        }
        Request::Logs(query) => {
            let opened = boxed(|| logs::logs(core, caller, query)).await?;
            return Ok(Reply::items::<call::Logs>(opened, Item::LogLine));
        }
        Request::SearchLogs(search) => {
            let opened = boxed(|| logs::search(core, caller, *search)).await?;
            return Ok(Reply::items::<call::SearchLogs>(opened, Item::LogRecord));
        }
        Request::Exec(exec) => {
            return Ok(Reply::session(move |stream| exec::exec(core, caller, exec, stream)));
        }
        Request::CopyFiles(copy) => {
            return Ok(Reply::session(move |stream| exec::copy::copy(core, caller, copy, stream)));
        }
        Request::Connect(connect) => {
            return Ok(Reply::session(move |stream| exec::connect(core, caller, connect, stream)));
        }
        Request::Scale { service, replicas, allow_empty_volumes } => {
            boxed(|| service::scale(core, caller, service, replicas, allow_empty_volumes)).await
        }
        Request::Stop { service } => boxed(|| service::stop(core, caller, service)).await,
        Request::Start { service } => boxed(|| service::start(core, caller, service)).await,
        Request::SetMaintenance { service, enabled } => {
            boxed(|| service::set_maintenance(core, caller, service, enabled)).await
        }
        Request::SwitchOver { service, epoch } => boxed(|| standby::switch_over(core, caller, service, epoch)).await,
        Request::ForcePromotion { service, epoch } => {
            boxed(|| standby::force_promotion(core, caller, service, epoch)).await
        }
        Request::Restart { service } => boxed(|| service::restart(core, caller, service)).await,
        Request::Redeploy { service, also } => {
            boxed(|| deploy::update::redeploy(core, caller, service, &also, origin)).await
        }
        Request::Remove { service, volumes } => boxed(|| service::remove(core, caller, service, volumes)).await,
        Request::RunOnce { service, command, attach, input } => {
            boxed(|| service::run_once(core, caller, service, command, attach, input)).await
        }
        Request::Attach { service, attempt, resume } => {
            return Ok(Reply::session(move |stream| async move {
                exec::attach::attach(core, caller, &service, attempt, resume, stream).await
            }));
        }
        Request::StopAttempt { service, attempt } => {
            boxed(|| service::stop_attempt(core, caller, service, attempt)).await
        }
        Request::Attempts { service } => boxed(|| status::attempts(core, caller, service)).await,
        Request::Promote { service, confirmed } => boxed(|| service::promote(core, caller, service, confirmed)).await,
        Request::Rollback { service, to, allow_empty_volumes, confirmed } => {
            boxed(|| {
                roll_back_service(core, caller, service, to, allow_empty_volumes, RollbackMode::Apply { confirmed })
            })
            .await
        }
        Request::RollbackProject { project, allow_empty_volumes } => {
            boxed(|| roll_back_project(core, caller, project, allow_empty_volumes, origin)).await
        }
        Request::PlanRollback { service, to, allow_empty_volumes } => {
            boxed(|| roll_back_service(core, caller, service, to, allow_empty_volumes, RollbackMode::DryRun)).await
        }
        Request::PlanProjectRollback { project, allow_empty_volumes } => {
            boxed(|| preview_project(core, caller, project, allow_empty_volumes)).await
        }
        Request::SetSecrets { secrets, only_new } => boxed(|| secret::set(core, caller, secrets, only_new)).await,
        Request::RestoreSecret { name } => boxed(|| secret::restore(core, caller, name)).await,
        Request::RestartForSecret { service, secret } => {
            boxed(|| secret::restart_user(core, caller, service, secret)).await
        }
        Request::SetBinarySecret { name, value } => boxed(|| secret::set_bytes(core, caller, name, value.0)).await,
        Request::ListSecrets { project } => boxed(|| secret::list(core, caller, project)).await,
        Request::RemoveSecret { name } => boxed(|| secret::remove(core, caller, name)).await,
        Request::RotateSecrets { project } => boxed(|| secret::rotate(core, caller, project)).await,
        Request::CreateToken(create) => boxed(|| token::create(core, caller, create)).await,
        Request::ListTokens => boxed(|| token::list(core, caller)).await,
        Request::RevokeToken { id } => boxed(|| token::revoke(core, caller, id)).await,
        Request::Join(_) => Err(invalid_request("joining a machine requires a join token".to_owned(), None)),
        Request::CreateJoinToken { role, expires } => {
            boxed(|| node::create_join_token(core, caller, role, expires)).await
        }
        Request::SetNodeAvailability { node, availability } => {
            boxed(|| node::set_availability(core, caller, &node, availability)).await
        }
        Request::PlanRebalance => boxed(|| node::rebalance::plan(core, caller)).await,
        Request::Rebalance { targets } => boxed(|| node::rebalance::start(core, caller, targets)).await,
        Request::Moves => boxed(|| node::rebalance::progress(core, caller)).await,
        Request::SetDataPlane { node, on } => boxed(|| node::switch_dataplane(core, caller, &node, on)).await,
        Request::ListBans { node } => boxed(|| ban::list(core, caller, &node)).await,
        Request::ChangeBans(change) => boxed(|| ban::change(core, caller, change)).await,
        Request::RemoveNode { node } => boxed(|| node::remove(core, caller, &node)).await,
        Request::SaveSnapshot => {
            return Ok(Reply::session(move |stream| backup::api::snapshot::save(core, caller, stream)));
        }
        Request::ReadStateBackup { backup } => {
            return Ok(Reply::session(move |stream| backup::api::snapshot::read_backup(core, caller, backup, stream)));
        }
        Request::Certificates => boxed(|| certificate::api::list(core, caller)).await,
        Request::ListDomains { service, host } => boxed(|| domain::list(core, caller, service, host)).await,
        Request::AddDomains { service, hosts, may_move } => {
            boxed(|| domain::add(core, caller, service, hosts, may_move)).await
        }
        Request::RemoveDomains { service, hosts } => boxed(|| domain::remove(core, caller, service, hosts)).await,
        Request::RetryCertificates { host } => boxed(|| certificate::api::retry(core, caller, host)).await,
        Request::AddWebhook(new) => boxed(|| git::manage::add(core, caller, *new)).await,
        Request::ListWebhooks => boxed(|| git::manage::list(core, caller)).await,
        Request::EditWebhook { webhook, settings } => {
            boxed(|| git::edit::edit(core, caller, &webhook, *settings)).await
        }
        Request::SetStatusReporting { webhook, reporting, host } => {
            boxed(|| git::status::configure(core, caller, &webhook, reporting, host.as_deref())).await
        }
        Request::ConfirmWebhook { webhook } => boxed(|| git::confirmation::confirm(core, caller, &webhook)).await,
        Request::RemoveWebhook { webhook } => boxed(|| git::manage::remove(core, caller, &webhook)).await,
        Request::TestWebhook { webhook, deploy } => boxed(|| git::manage::test(core, caller, &webhook, deploy)).await,
        Request::PushOutput { id, follow } => {
            let opened = boxed(|| git::output::read::open(core, caller, id, follow)).await?;
            return Ok(Reply::items::<call::PushOutput>(opened, Item::Push));
        }
        Request::Update(request) => {
            return Ok(Reply::session(move |mut stream| async move {
                let response = update::handle(core, caller, request, &mut stream).await;
                send_response(stream, response).await
            }));
        }
        Request::UpdateSource => status::update_source(core, caller),
        Request::Previews => boxed(|| preview::list(core, caller)).await,
        Request::PutPreview(request) => boxed(|| preview::put(core, caller, request)).await,
        Request::RemovePreview { project } => boxed(|| preview::remove(core, caller, project)).await,
        Request::TestNotify => boxed(|| notify::test(core, caller)).await,
        Request::Stale(_) => {
            Err(invalid_request("this request needs a leader".to_owned(), Some("send it as an ordinary request")))
        }
        Request::FindSecrets(_) => Err(invalid_request("only a read can be searched for secrets".to_owned(), None)),
        Request::Whoami => token::whoami(core, caller),
        Request::Doctor => boxed(|| doctor::doctor(core, caller)).await,
        Request::Spec { service } => boxed(|| status::spec(core, caller, service)).await,
        Request::RevisionSpec { service, revision } => {
            boxed(|| status::revision_spec(core, caller, service, revision)).await
        }
        Request::Ask(question) => boxed(|| ask::ask(core, caller, *question)).await,
        Request::Generate(request) => boxed(|| ask::generate(core, caller, request)).await,
        Request::Operations => boxed(|| operation::list(core, caller)).await,
        Request::WatchOperation { id } => {
            let opened = boxed(|| operation::watch(core, caller, id)).await?;
            return Ok(Reply::items::<call::WatchOperation>(opened, Item::Operation));
        }
        Request::CancelOperation { id } => boxed(|| operation::cancel(core, caller, id)).await,
        Request::Volume(VolumeRequest::List) => boxed(|| volume::api::list(core, caller)).await,
        Request::Volume(VolumeRequest::Remove(deletion)) => boxed(|| volume::api::remove(core, caller, deletion)).await,
        Request::Volume(VolumeRequest::Rename { volume, to }) => {
            boxed(|| volume::api::rename(core, caller, volume, to)).await
        }
        Request::Volume(VolumeRequest::Use { volume, copies }) => {
            boxed(|| volume::copies::use_copies(core, caller, &volume, &copies)).await
        }
        Request::Volume(VolumeRequest::PlanMove { volume, to }) => {
            boxed(|| volume::api::plan_move(core, caller, &volume, to.as_deref())).await
        }
        Request::Volume(VolumeRequest::Find { names }) => {
            let opened = boxed(|| volume::seed::find(core, caller, &names)).await?;
            return Ok(Reply::items::<call::FindVolumes>(opened, Item::FoundVolumes));
        }
        Request::Volume(VolumeRequest::Seed(seed)) => {
            return Ok(Reply::session(
                move |stream| async move { volume::seed::run(core, caller, &seed, stream).await },
            ));
        }
        Request::Volume(VolumeRequest::Move { volume, to }) => {
            let opened = volume::api::start_move(core, caller, volume, to)?;
            return Ok(Reply::items::<call::MoveVolume>(opened, Item::MoveStep));
        }
        Request::Backups => boxed(|| backup::api::list(core, caller)).await,
        Request::CreateBackup { service, exclude } => {
            let opened = backup::api::create(core, caller, service, exclude)?;
            return Ok(Reply::items::<call::CreateBackup>(opened, Item::BackupStep));
        }
        Request::RestoreBackup { service, snapshot, target, at } => {
            let opened = backup::api::restore(core, caller, service, RestorePoint { snapshot, at }, target)?;
            return Ok(Reply::items::<call::RestoreBackup>(opened, Item::BackupStep));
        }
        Request::RestoreLostVolumes { service } => {
            let opened = backup::api::restore_lost(core, caller, service)?;
            return Ok(Reply::items::<call::RestoreLostVolumes>(opened, Item::BackupStep));
        }
        Request::RestoreVolume(request) => {
            let opened = backup::api::files::restore(core, caller, *request)?;
            return Ok(Reply::items::<call::RestoreVolume>(opened, Item::BackupStep));
        }
        Request::DownloadBackup(source) => {
            return Ok(Reply::session(move |stream| backup::api::files::download(core, caller, *source, stream)));
        }
        Request::RepairBackups => {
            let opened = backup::api::repair(core, caller)?;
            return Ok(Reply::items::<call::RepairBackups>(opened, Item::BackupStep));
        }
        Request::DrillBackups { service } => {
            let opened = backup::api::drill(core, caller, service)?;
            return Ok(Reply::items::<call::DrillBackups>(opened, Item::BackupStep));
        }
        Request::BackupKey { set } => boxed(|| backup::api::key(core, caller, set)).await,
        Request::RecordRecoveryFile => boxed(|| recovery_file::record_export(core, caller)).await,
        Request::RecoveryFile => boxed(|| recovery_file::export(core, caller)).await,
    };

    Ok(Reply::Response(Box::new(result?)))
}

/// Creates a handler's future on the heap. An unoptimized build would otherwise reserve space for the futures of all
/// handlers in the stack frame of [`dispatch`].
fn boxed<F: Future>(create: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::pin(create())
}
