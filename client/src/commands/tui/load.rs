//! Requests the data of a view, and converts the responses to rows. One such request is called a load.

use std::sync::Arc;

use orca_model::certificate::status::CertificateStatus;
use orca_model::event::{EVENTS_MAX, Event};
use orca_model::git::webhook::settings::WebhookSettings;
use orca_model::git::webhook::{PushOutcome, WebhookTarget};
use orca_model::status::operation::OperationSummary;
use orca_tui::{
    BackupListing, CertificateRow, ContextRow, Load, ModelUpdate, OperationRow, SecretRow, WebhookKind, WebhookRow,
};
use orca_wire::message::backup::BackupList;
use orca_wire::message::call;
use orca_wire::message::client::{EventsQuery, Request, SecretInfo, WebhookInfo};
use orca_wire::message::output::{History, Secrets};

use super::feed::{FeedConnection, FeedMessage, Sender, failure_line};
use super::page;
use crate::commands::security::certs;
use crate::commands::service::export::export_service;
use crate::commands::storage::{operation, volume};
use crate::context::ClientEnvironment;
use crate::exit::Failure;
use crate::output::{Screen, SizeUnits};
use crate::session::Session;

/// The running loads. A burst of events repeats a load once, instead of starting it once for each event.
#[derive(Debug, Default)]
pub struct RunningLoads(Vec<RunningLoad>);

#[derive(Debug)]
struct RunningLoad {
    load: Load,
    /// Whether the load was requested again while it ran, so that its response may be out of date.
    repeats: bool,
}

impl RunningLoads {
    /// Returns whether the load must be started.
    pub fn request(&mut self, load: &Load) -> bool {
        if let Some(running) = self.0.iter_mut().find(|running| running.load == *load) {
            running.repeats = true;
            return false;
        }
        self.0.push(RunningLoad { load: load.clone(), repeats: false });
        true
    }

    /// Returns whether the load must be requested again.
    pub fn finish(&mut self, load: &Load) -> bool {
        let position = self.0.iter().position(|running| running.load == *load);
        position.is_some_and(|position| self.0.swap_remove(position).repeats)
    }
}

pub async fn load(connection: Arc<FeedConnection>, sender: Sender, load: Load) {
    let message = match Box::pin(request(&connection, &load)).await {
        Ok(message) => message,
        // The text of these pages is written outside the model.
        Err(failure) if matches!(load, Load::History(_) | Load::Spec(_)) => {
            FeedMessage::PageUnavailable(failure_line(&failure))
        }
        Err(failure) => FeedMessage::Update(ModelUpdate::LoadFailed(load.clone(), failure_line(&failure))),
    };
    for message in [message, FeedMessage::Loaded(load)] {
        // The receiver is dropped only together with this task.
        drop(sender.send(message).await);
    }
}

async fn request(connection: &FeedConnection, load: &Load) -> Result<FeedMessage, Failure> {
    let session = &connection.session;
    let update = match load {
        Load::Secrets => {
            let Secrets { secrets, settings_secrets } = session.call(call::ListSecrets { project: None }).await?;
            ModelUpdate::Secrets(secrets.into_iter().chain(settings_secrets).map(secret_row).collect())
        }
        Load::Certificates => {
            let certificates = session.call(call::Certificates).await?.certificates;
            let now = crate::time::now();
            let screen = Screen { width: 0, colour: true, is_piped: false, now, zone: crate::time::local_zone() };
            ModelUpdate::Certificates(certificates.into_iter().map(|status| certificate_row(&screen, status)).collect())
        }
        Load::Webhooks => {
            let webhooks = session.call(call::ListWebhooks).await?;
            ModelUpdate::Webhooks(webhooks.into_iter().map(webhook_row).collect())
        }
        Load::Jobs => ModelUpdate::Jobs(session.call(call::Attempts { service: None }).await?),
        Load::Backups => {
            let BackupList { repository, volumes, states, read_errors, .. } = session.call_slow(call::Backups).await?;
            ModelUpdate::Backups(BackupListing { repository, volumes, states, errors: read_errors })
        }
        Load::Metrics(subject, period) => {
            let history = session.call(call::Metrics { subject: subject.clone(), period: *period }).await?;
            ModelUpdate::Metrics(subject.clone(), *period, Box::new(history))
        }
        Load::Volumes => ModelUpdate::Volumes(volume::fetch_volumes(session).await?),
        Load::Operations => {
            ModelUpdate::Operations(session.call(call::Operations).await?.into_iter().map(operation_row).collect())
        }
        Load::Contexts => ModelUpdate::Contexts(context_rows(connection.context.as_deref())?),
        Load::Deliveries(webhook) => ModelUpdate::Deliveries(webhook.clone(), stored_events(session).await?),
        Load::History(service) => {
            let History { service, revisions, receipts } =
                session.call(call::History { service: service.clone() }).await?;
            return Ok(FeedMessage::History(service, revisions, receipts));
        }
        Load::Spec(service) => {
            return Ok(FeedMessage::Export(service.clone(), export_service(session, service, None).await?));
        }
    };

    Ok(FeedMessage::Update(update))
}

async fn stored_events(session: &Session) -> Result<Vec<Event>, Failure> {
    let last = u32::try_from(EVENTS_MAX).ok();
    let request = Request::Events(EventsQuery { service: None, project: None, since: None, last, follow: false });
    let mut stream = session.follow(&request).await?;
    let mut events = Vec::new();
    while let Some(event) = stream.next::<Event>().await.map_err(|error| error.into_failure(session))? {
        events.push(event);
    }
    Ok(events)
}

fn context_rows(active: Option<&str>) -> Result<Vec<ContextRow>, Failure> {
    let contexts = ClientEnvironment::read().file()?.load()?.contexts.into_iter();
    let rows = contexts.map(|(name, entry)| {
        let is_active = active == Some(name.as_str());
        ContextRow { name, addresses: entry.addresses, is_active }
    });
    Ok(rows.collect())
}

fn secret_row(secret: SecretInfo) -> SecretRow {
    let SecretInfo { name, version, at, by, used_by, settings, previous_until: _ } = secret;
    SecretRow { name: name.to_string(), version, set_at: at, set_by: by, used_by, settings }
}

fn certificate_row(screen: &Screen, certificate: CertificateStatus) -> CertificateRow {
    let next =
        certs::last_failure_text(screen, &certificate).unwrap_or_else(|| certs::next_order_text(screen, &certificate));
    CertificateRow {
        issuer: page::to_tui_line(&certs::issuer_text(&certificate)),
        next_step: page::to_tui_line(&next),
        host: certificate.host,
        services: certificate.services,
        not_after: certificate.not_after,
    }
}

fn operation_row(summary: OperationSummary) -> OperationRow {
    OperationRow {
        title: operation::output::title(&summary).to_owned(),
        status: page::to_tui_line(&operation::output::render_status(summary.status)),
        detail: page::to_tui_line(&operation::output::render_detail(SizeUnits::Binary, &summary)),
        summary,
    }
}

fn webhook_row(webhook: WebhookInfo) -> WebhookRow {
    let target = webhook.describe_action();
    let is_deploying = webhook.is_deploying();
    let WebhookInfo { name, repo, branch, credential, role, url, last, target: effect, .. } = webhook;
    let outcome = match (is_deploying, &last) {
        (true, _) => "a push is being deployed".to_owned(),
        (false, None) => "no push yet".to_owned(),
        (false, Some(last)) => last.summary.clone(),
    };

    let (kind, path) = match effect {
        WebhookTarget::Infra { path } => (WebhookKind::Infra, path),
        WebhookTarget::Redeploy(_) => (WebhookKind::Service, None),
        WebhookTarget::Previews { path, .. } => (WebhookKind::Previews, path),
    };

    WebhookRow {
        name,
        url,
        settings: WebhookSettings { repo, branch, path, credential, role },
        kind,
        target,
        failed: last.as_ref().is_some_and(|last| last.status == PushOutcome::Failed),
        last_delivery_at: last.map(|last| last.at),
        outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_of_requests_repeats_a_load_once() {
        let mut loads = RunningLoads::default();
        assert_eq!([(); 3].map(|()| loads.request(&Load::Backups)), [true, false, false]);
        assert!(loads.request(&Load::Jobs));
        assert!(loads.finish(&Load::Backups));
        assert!(loads.request(&Load::Backups));
        assert!(!loads.finish(&Load::Backups));
        assert!(!loads.finish(&Load::Jobs));
    }
}
