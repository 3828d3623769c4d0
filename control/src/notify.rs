//! Formats events and sends them to a notification target: a webhook, an e-mail recipient, or an OTLP or Loki
//! collector.

mod mail;
mod webhook;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hyper::StatusCode;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use orca_cluster::notify::{NotificationTarget, targets};
use orca_model::event::{Actor, Event, EventKind};
use orca_model::human::count;
use orca_model::report::log_export::ExportResult;
use orca_model::spec::observability::Collector as Protocol;
use orca_model::spec::{Notify, Receiver};
use orca_model::state::State;
use orca_model::template::{ResolveError, Template};
use orca_outbound::collector::{self, Collector, Group, Label, Progress};
use orca_outbound::{Client, Limits, describe_response, retry_after};
use orca_wire::cause::error_chain;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::timeout;

use self::mail::MailMessage;
use crate::clock::now;
use crate::leader::Overview;
use crate::pki::vault::Vault;
use crate::raft::Raft;

const LIMITS: Limits = Limits { timeout: Duration::from_secs(30), bytes: 64 << 10 };
/// The timeout for each receiver of a test. The client is waiting, and its own timeout is not much longer.
const TEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The length limit of a subject. The body of an email repeats the subject in full.
const SUBJECT_BYTES_MAX: usize = 200;

#[derive(Debug, Clone)]
pub struct Notifier {
    pub raft: Raft,
    pub vault: Arc<Vault>,
    pub overview: watch::Receiver<Arc<Overview>>,
}

/// The result of one request, and its error message.
pub(crate) type Outcome = (ExportResult, Option<String>);

const RETRY_LATER: ExportResult = ExportResult::RetryLater { after: None };

#[derive(Debug, thiserror::Error)]
enum SecretError {
    #[error("secret {0} is not set: `orca secrets set {0} --settings`")]
    Missing(String),
    #[error(transparent)]
    TooLarge(ResolveError),
}

impl Notifier {
    /// Sends a test message to every target and returns the results in the order of [`targets`].
    pub async fn test(&self, state: &State) -> Vec<(String, Option<String>)> {
        let events = [Arc::new(Event {
            index: (0, 0),
            at: now(),
            actor: Actor::Orca,
            source: None,
            kind: EventKind::SettingsChanged,
            service: None,
            replica: None,
            text: "this is a test notification; no action is required".to_owned(),
        })];

        let client = new_client().await;
        let mut tests = Vec::new();
        for target in targets(&state.settings) {
            let sent = timeout(TEST_TIMEOUT, Box::pin(self.send(state, target, &events, &client)));
            tests.push(async move {
                let reason = match sent.await {
                    Ok((_, reason)) => reason,
                    Err(_) => Some(format!("no response within {} s", TEST_TIMEOUT.as_secs())),
                };
                (target.to_string(), reason)
            });
        }

        // The targets are tested concurrently, so that a slow one does not delay the others.
        join_all(tests).await
    }

    pub(crate) async fn send(
        &self,
        state: &State,
        target: NotificationTarget<'_>,
        events: &[Arc<Event>],
        client: &Client,
    ) -> Outcome {
        let sent = match target {
            NotificationTarget::Collector(protocol, address) => {
                self.push_to_collector(state, protocol, address, events, client).await
            }
            NotificationTarget::Notify(Notify { to: Receiver::Webhook(address), .. }) => {
                self.post_to_webhook(state, address, events, client).await
            }
            NotificationTarget::Notify(Notify { to: Receiver::Email(email), .. }) => {
                let username = self.resolve_optional(state, email.username.as_ref());
                let password = self.resolve_optional(state, email.password.as_ref());
                match (username, password, events.first()) {
                    (Ok(username), Ok(password), Some(event)) => {
                        mail::send(email, username.zip(password), mail_message(state, event), LIMITS.timeout).await
                    }
                    (Err(error), ..) | (_, Err(error), _) => Err(retry_later(&error)),
                    (.., None) => Ok(()),
                }
            }
        };

        match sent {
            Ok(()) => (ExportResult::Accepted { rejected: 0 }, None),
            Err((result, reason)) => (result, Some(reason)),
        }
    }

    async fn post_to_webhook(
        &self,
        state: &State,
        address: &Template,
        events: &[Arc<Event>],
        client: &Client,
    ) -> Result<(), (ExportResult, String)> {
        let Some(event) = events.first() else { return Ok(()) };
        let address = self.resolve(state, address).map_err(|error| retry_later(&error))?;
        let cluster = state.cluster.as_ref().map(|cluster| cluster.name.as_str());
        let request = webhook::request(&address, &subject(state, event), cluster, &json!(**event));
        // The URL is usually a secret, so the error omits it.
        let request = request.ok_or_else(|| (RETRY_LATER, "its URL is invalid".to_owned()))?;

        let response = client.send(request, LIMITS).await.map_err(|error| retry_later(&error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }

        let is_final =
            status.is_client_error() && !matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT);
        let later = ExportResult::RetryLater { after: retry_after(&response) };
        Err((if is_final { ExportResult::Refused } else { later }, describe_response(&response)))
    }

    async fn push_to_collector(
        &self,
        state: &State,
        protocol: Protocol,
        address: &str,
        events: &[Arc<Event>],
        client: &Client,
    ) -> Result<(), (ExportResult, String)> {
        let protocol = match protocol {
            Protocol::Otlp => collector::Protocol::Otlp,
            Protocol::Loki => collector::Protocol::Loki,
        };

        let mut headers = HeaderMap::new();
        for (name, value) in state.settings.observability.iter().flat_map(|observability| &observability.headers) {
            let name = HeaderName::from_bytes(name.as_bytes()).map_err(|error| retry_later(&error))?;
            let value = HeaderValue::from_str(&self.resolve(state, value).map_err(|error| retry_later(&error))?);
            headers.insert(name, value.map_err(|error| retry_later(&error))?);
        }

        let collector = Collector::new(protocol, address, headers, client.clone());
        let collector = collector.map_err(|error| retry_later(&error))?;
        let groups: Vec<Group<'_>> = events.iter().map(|event| event_group(event)).collect();
        match collector.push(&groups, &mut Progress::default()).await {
            collector::Delivery::Accepted { rejected: 0, .. } => Ok(()),
            collector::Delivery::Accepted { rejected, reason } => {
                let reason = reason.unwrap_or_else(|| "no reason was given".to_owned());
                Err((
                    ExportResult::Accepted { rejected },
                    format!("it rejected {}: {reason}", count(rejected, "event")),
                ))
            }
            collector::Delivery::Refused { reason } => Err((ExportResult::Refused, reason)),
            collector::Delivery::Retryable { after, reason } => Err((ExportResult::RetryLater { after }, reason)),
        }
    }

    /// Resolves the template's secrets, using those that belong to no project.
    fn resolve(&self, state: &State, template: &Template) -> Result<String, SecretError> {
        let resolved = template.resolve(|name: &str| self.open_secret(state, name));
        resolved.map_err(|error| match error {
            ResolveError::Missing(name) => SecretError::Missing(name),
            ResolveError::TooLarge(_) => SecretError::TooLarge(error),
        })
    }

    fn resolve_optional(&self, state: &State, template: Option<&Template>) -> Result<Option<String>, SecretError> {
        template.map(|template| self.resolve(state, template)).transpose()
    }

    fn open_secret(&self, state: &State, name: &str) -> Option<String> {
        let (name, _) = state.settings_secret(name)?;
        let opened = self.vault.open_secret(state, name).ok().flatten()?;
        String::from_utf8(opened.expose().to_vec()).ok()
    }
}

/// A failure after which the same events are sent again.
fn retry_later(error: &dyn std::error::Error) -> (ExportResult, String) {
    (RETRY_LATER, error_chain(error))
}

pub(crate) async fn new_client() -> Client {
    // Creating the client reads the system certificates.
    orca_task::spawn_blocking(|| Client::new(None)).await.expect("reading files does not panic")
}

/// A one-line summary of the event.
fn subject(state: &State, event: &Event) -> String {
    let cluster = state.cluster.as_ref().map_or("orca", |cluster| cluster.name.as_str());
    let service = event.service.as_ref().map(|service| format!(" {service}")).unwrap_or_default();
    format!("[{cluster}]{service} {}: {}", event.kind, event.text)
}

fn mail_message(state: &State, event: &Event) -> MailMessage {
    let (entry, position) = event.index;
    let id = format!("orca.{}.{entry}.{position}", event.at.0);
    MailMessage { id, subject: webhook::truncate(&subject(state, event), SUBJECT_BYTES_MAX), body: body(state, event) }
}

fn body(state: &State, event: &Event) -> String {
    let next = match &event.service {
        Some(service) => format!("orca why {service}"),
        None => "orca events".to_owned(),
    };
    format!(
        "{}\n\nWhen: {}\nWho: {}\nNext: `{next}`\n",
        subject(state, event),
        event.at.format_utc_second(),
        event.actor
    )
}

fn event_group(event: &Event) -> Group<'_> {
    let service = event.service.as_ref();
    let labels = [
        service.map(|service| (Label::Project, service.project.to_string())),
        Some((Label::Service, service.map_or_else(|| "orca".to_owned(), |service| service.service.to_string()))),
        Some((Label::Stream, "events".to_owned())),
        Some((Label::Kind, event.kind.to_string())),
    ];

    // The nanoseconds are derived from the index, so that events within the same millisecond stay distinct.
    let at = event.at.0 * 1_000_000 + event.index.0 % 1_000 * 1_000 + u64::from(event.index.1) % 1_000;
    Group { labels: labels.into_iter().flatten().collect(), records: vec![(at, event.text.as_str())] }
}
