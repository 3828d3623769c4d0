//! Sends the changes that the user has confirmed, and reports their results. No change is repeated after a lost
//! connection, because the first attempt may have succeeded.
//!
//! Results reach the dashboard as [`ModelUpdate`]s. A *notice* is a one-line result, and a [`Report`] has a title and
//! several lines. A *drill* is a test restore of the latest backup.

use std::sync::Arc;
use std::time::Duration;

use orca_model::backup::{Drill, Snapshot};
use orca_model::git::webhook::filter::EventFilter;
use orca_model::git::webhook::settings::WebhookSettings;
use orca_model::id::{OperationId, ServiceName};
use orca_model::resource::Memory;
use orca_model::state::Availability;
use orca_presentation::Change;
use orca_tui::{BackupAction, ModelUpdate, NodeChange, OperationStep, Report, WebhookAction};
use orca_wire::message::backup::BackupStep;
use orca_wire::message::call;
use orca_wire::message::client::{NewWebhook, Request, Response};
use orca_wire::message::output::Change as AppliedChange;

use super::feed::{FeedConnection, FeedMessage, Sender, failure_line, send};
use crate::commands::dashboard::change_request;
use crate::context::{ClientEnvironment, select_cluster};
use crate::exit::Failure;
use crate::output::backup::STATE_LABEL;
use crate::session::{ResponseStreamError, Session, decode};

/// What a push to a new webhook deploys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WebhookKind {
    /// The configuration files in the repository.
    Infra,
    /// One service.
    Service,
}

/// Requests a change. Its progress appears in the updates that the cluster pushes.
pub async fn request_change(connection: Arc<FeedConnection>, sender: Sender, service: ServiceName, change: Change) {
    let name = service.to_string();
    let success_message = match change {
        Change::Restart => format!("{name} is being restarted"),
        Change::Redeploy => format!("{name} is being redeployed"),
        Change::Stop => format!("{name} is being stopped"),
        Change::Start | Change::Run => format!("{name} is being started"),
        Change::Scale(replicas) => format!("{name} is being scaled to {replicas}"),
        Change::Promote { .. } => format!("the canary of {name} is being promoted"),
        Change::Rollback { .. } => format!("{name} is being rolled back"),
        Change::Remove => format!("{name} is being removed"),
        Change::StopAttempt(attempt) => format!("attempt {attempt} of {name} is being stopped"),
    };

    let request = change_request(service, change);
    let result = connection.session.request(&request).await;
    send(&sender, notice_update(result_message(result, &name, success_message))).await;
}

/// The message for the response to a change of `subject`.
fn result_message(
    result: Result<Response, Failure>,
    subject: &str,
    success_message: String,
) -> Result<String, Failure> {
    let change: AppliedChange = decode(result?)?;
    Ok(match change.is_changed() {
        true => success_message,
        false => format!("nothing to change: {subject} is already in that state"),
    })
}

fn notice_update(result: Result<String, Failure>) -> ModelUpdate {
    result.map_or_else(|failure| ModelUpdate::Failed(failure_line(&failure)), ModelUpdate::Done)
}

pub async fn change_node(
    connection: Arc<FeedConnection>,
    sender: Sender,
    NodeChange { node, availability }: NodeChange,
) {
    let success_message = match availability {
        Availability::Serve => format!("{node} accepts replicas again"),
        Availability::Drain | Availability::Leave => format!("{node} is being drained"),
    };

    let request = Request::SetNodeAvailability { node: node.clone(), availability };
    let result = connection.session.request(&request).await;
    send(&sender, notice_update(result_message(result, &node, success_message))).await;

    // Refresh the nodes now, because the next poll is seconds away. An error is left for that poll to report.
    if let Ok(nodes) = connection.session.call(call::Nodes).await {
        send(&sender, ModelUpdate::Nodes(nodes)).await;
    }
}

pub async fn cancel_operation(connection: Arc<FeedConnection>, sender: Sender, id: OperationId) {
    let result = connection.session.request(&Request::CancelOperation { id }).await;
    send(&sender, notice_update(result_message(result, &id.to_string(), format!("{id} is being cancelled")))).await;
}

/// Sends the request for a webhook action. The result is shown in the action's form if it has one, as a notice, and for
/// a new webhook or a test also as a report.
pub async fn run_webhook_action(connection: Arc<FeedConnection>, sender: Sender, name: String, action: WebhookAction) {
    let session = &connection.session;
    let webhook = name.clone();
    let is_form = matches!(action, WebhookAction::AddInfra(_) | WebhookAction::AddService(_) | WebhookAction::Edit(_));
    let (request, verb) = match action {
        WebhookAction::AddInfra(settings) => (new_webhook(webhook, *settings, WebhookKind::Infra), "created"),
        WebhookAction::AddService(settings) => (new_webhook(webhook, *settings, WebhookKind::Service), "created"),
        WebhookAction::Edit(settings) => (Request::EditWebhook { webhook, settings }, "changed"),
        WebhookAction::Remove => (Request::RemoveWebhook { webhook }, "removed"),
        WebhookAction::Test => (Request::TestWebhook { webhook, deploy: false }, "tested"),
        WebhookAction::Deploy => (Request::TestWebhook { webhook, deploy: true }, "triggered"),
    };

    // Of these requests, only `WebhookAction::Test` changes nothing. Its response may take longer than the session's
    // timeout.
    let is_test = !request.may_change();
    let response = if is_test { session.request_slow(&request).await } else { session.request(&request).await };
    let success_message = format!("webhook {name} was {verb}");
    let (result, report) = match response {
        Ok(Response::Webhook { name, url, secret, .. }) => {
            (Ok(success_message), Some(created_report(&name, &url, secret)))
        }
        Ok(Response::WebhookTested { commit, planned_changes, .. }) => {
            let commit = commit.map(|commit| format!("{} by {}: {}", commit.short(), commit.author, commit.subject));
            let lines = commit.into_iter().chain(planned_changes).collect();
            // A test and a deploy get the same response, but only a test shows it.
            let report = is_test.then(|| Report { title: format!("Changes that a push to {name} would apply"), lines });
            (Ok(success_message), report)
        }
        other => (result_message(other, &name, success_message), None),
    };

    if is_form {
        let saved = result.as_ref().map(|_| ()).map_err(failure_line);
        send(&sender, ModelUpdate::FormResult(saved)).await;
    }
    send(&sender, notice_update(result)).await;
    if let Some(report) = report {
        send(&sender, ModelUpdate::Report(report)).await;
    }
}

fn new_webhook(service_name: String, settings: WebhookSettings, kind: WebhookKind) -> Request {
    let WebhookSettings { repo, branch, path, credential, role } = settings;
    let secret = None;
    let role = Some(role);
    let new = NewWebhook {
        repo,
        service_name,
        branch,
        secret,
        infra: kind == WebhookKind::Infra,
        path,
        credential,
        role,
        previews: None,
        filter: EventFilter::default(),
    };
    Request::AddWebhook(Box::new(new))
}

/// Each value has its own row, so that it can be copied.
fn created_report(name: &str, url: &str, secret: Option<String>) -> Report {
    let mut lines = ["Configure it for push events at the Git host.", "", "URL", url].map(str::to_owned).to_vec();
    if let Some(secret) = secret {
        lines.extend([String::new(), "Secret (shown only once)".to_owned(), secret]);
    }
    Report { title: format!("Created webhook {name}"), lines }
}

/// Starts a backup, a drill or a restore, and forwards its steps to the dashboard until it ends.
pub async fn run_backup_action(connection: Arc<FeedConnection>, sender: Sender, action: BackupAction) {
    let request = match action {
        BackupAction::Create(service) => Request::CreateBackup { service, exclude: Vec::new() },
        BackupAction::Drill(service) => Request::DrillBackups { service },
        BackupAction::Restore(service, snapshot) => {
            Request::RestoreBackup { service, snapshot, target: None, at: None }
        }
    };

    let result = match connection.session.follow(&request).await {
        Err(failure) => Err(ResponseStreamError::Refused(failure)),
        Ok(mut stream) => loop {
            match stream.next::<BackupStep>().await {
                Ok(Some(step)) => {
                    for shown in operation_steps(step) {
                        send(&sender, ModelUpdate::OperationStep(shown)).await;
                    }
                }
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            }
        },
    };

    // An interruption means that the outcome is unknown. A definite failure is shown as the last step instead.
    let interruption = match result {
        Ok(()) => None,
        // The operation may continue after the server has lost the leader.
        Err(ResponseStreamError::Refused(failure)) if failure.is_transient() => Some(failure_line(&failure)),
        Err(ResponseStreamError::Refused(failure)) => {
            send(&sender, ModelUpdate::OperationStep(OperationStep::Failed(failure_line(&failure)))).await;
            None
        }
        Err(ResponseStreamError::Lost(_)) => {
            Some("the connection was lost; check :events before repeating it".to_owned())
        }
    };
    send(&sender, ModelUpdate::OperationEnded(interruption)).await;
}

/// The lines that the dashboard shows for a step. The `State` steps concern the backup of the cluster's own state.
fn operation_steps(step: BackupStep) -> Vec<OperationStep> {
    match step {
        BackupStep::Note(text) => vec![OperationStep::Note(text)],
        BackupStep::Progress { volume, done, total } => {
            vec![OperationStep::Progress { volume: volume.to_string(), done, total }]
        }
        BackupStep::Created(snapshot) => {
            let done =
                backup_step(&snapshot.volume.to_string(), snapshot.short_id(), snapshot.bytes, snapshot.added_bytes);
            std::iter::once(done).chain(snapshot.warning().map(|text| warning_step(&snapshot, &text))).collect()
        }
        BackupStep::Staged(staged) => {
            let note = format!("{}: downloaded and verified backup {}", staged.volume, staged.short_id());
            let resized = (!staged.resized_files.is_empty()).then(|| {
                warning_step(&staged, &format!("changed size during the backup: {}", staged.resized_files.join(", ")))
            });
            std::iter::once(OperationStep::Note(note)).chain(resized).collect()
        }
        BackupStep::Restored(restored) => {
            vec![OperationStep::Done(format!("{}: restored backup {}", restored.volume, restored.short_id()))]
        }
        BackupStep::Drilled { volume, drill } => vec![drill_step(&volume.to_string(), drill)],
        BackupStep::Failed { volume: Some(volume), reason } => {
            vec![OperationStep::Failed(format!("{volume}: {reason}"))]
        }
        BackupStep::Failed { volume: None, reason } => vec![OperationStep::Failed(reason)],
        BackupStep::StateCreated(snapshot) => {
            vec![backup_step(STATE_LABEL, snapshot.short_id(), snapshot.bytes, snapshot.added_bytes)]
        }
        BackupStep::StateFailed { reason } => vec![OperationStep::Failed(format!("{STATE_LABEL}: {reason}"))],
        BackupStep::StateDrilled(drill) => vec![drill_step(STATE_LABEL, drill)],
        BackupStep::ImageCreated(backup) => {
            vec![backup_step(&format!("image {}", backup.image), backup.short_id(), backup.bytes, backup.added_bytes)]
        }
        BackupStep::ImageFailed { image, reason } => vec![OperationStep::Failed(format!("image {image}: {reason}"))],
        BackupStep::ImageDrilled { image, drill } => vec![drill_step(&format!("image {image}"), drill)],
        BackupStep::KeepAlive
        | BackupStep::ImageChecked { .. }
        | BackupStep::WalReported(_)
        | BackupStep::Listed(_)
        | BackupStep::Found(_)
        | BackupStep::Deleted(_)
        | BackupStep::Checked(_)
        | BackupStep::StatesListed(_)
        | BackupStep::StagedLocation { .. } => Vec::new(),
    }
}

fn backup_step(subject: &str, id: &str, bytes: u64, added: u64) -> OperationStep {
    OperationStep::Done(format!("{subject}: backup {id}, {}, {} new", Memory(bytes), Memory(added)))
}

fn drill_step(subject: &str, drill: Drill) -> OperationStep {
    match drill.reason {
        Some(reason) => OperationStep::Failed(format!("{subject} cannot be restored: {reason}")),
        None => OperationStep::Done(format!("{subject} can be restored")),
    }
}

fn warning_step(snapshot: &Snapshot, text: &str) -> OperationStep {
    OperationStep::Warning(format!("{}: {text}", snapshot.volume))
}

/// Connects through another context. The current context of the CLI is not changed.
pub async fn connect(sender: Sender, context: String, timeout: Option<Duration>) {
    let message = match Box::pin(open(&context, timeout)).await {
        Ok(session) => FeedMessage::Connected(context, Box::new(session)),
        Err(failure) => FeedMessage::Update(ModelUpdate::SwitchFailed(failure_line(&failure))),
    };
    // The receiver is dropped only together with this task.
    drop(sender.send(message).await);
}

async fn open(context: &str, timeout: Option<Duration>) -> Result<Session, Failure> {
    let environment = ClientEnvironment::read();
    let mut target = select_cluster(Some(context), &environment)?;
    if let Some(route) = &mut target.ssh {
        route.no_prompts = true;
    }
    let session = Session::open(target, timeout).await?;
    // Test the credentials now. If they were rejected after the switch, the dashboard would exit.
    session.call(call::Whoami).await?;
    session.refresh_server_list(environment);
    Ok(session)
}

#[cfg(test)]
mod tests {
    use orca_model::backup::CopyConsistency;
    use orca_model::time::Timestamp;

    use super::*;

    #[test]
    fn a_failed_drill_and_an_inconsistent_copy_are_not_reported_as_successes() {
        let drill =
            Drill { at: Timestamp(0), snapshot: None, took_ms: 1, reason: Some("a pack is corrupt".to_owned()) };
        let failed = OperationStep::Failed("cluster state cannot be restored: a pack is corrupt".to_owned());
        assert_eq!(operation_steps(BackupStep::StateDrilled(drill)), [failed]);
        let snapshot = Snapshot {
            id: "0123456789abcdef".to_owned(),
            volume: "shop/data".parse().unwrap(),
            at: Timestamp(0),
            bytes: 2 << 20,
            added_bytes: 1 << 10,
            resized_files: Vec::new(),
            has_failed: false,
            is_misdated: false,
            consistency: CopyConsistency::InUse,
            reason: None,
            origin: None,
        };
        let done = OperationStep::Done("shop/data: backup 01234567, 2Mi, 1Ki new".to_owned());
        let warning = OperationStep::Warning("shop/data: not a point-in-time copy".to_owned());
        assert_eq!(operation_steps(BackupStep::Created(snapshot)), [done, warning]);
    }
}
