//! Applies updates from the cluster to the model, and requests the displayed data again when an update invalidates it.

use orca_model::collections::StableSort as _;
use orca_model::event::EventKind;
use orca_model::status::{ServiceStatus, Status};

use super::{ConnectionLoss, EVENTS_MAX, Load, Loadable, Mode, Model, ModelUpdate};
use crate::Intent;
use crate::backups::BackupListing;
use crate::log::LogSelector;
use crate::page::Page;
use crate::paint::sanitize;
use crate::view::View;

impl Model {
    /// Applies an update, and may request more data. [`Model::sync_selection`] locates the selected row once before the
    /// next frame, regardless of the number of updates.
    pub fn apply_update(&mut self, update: ModelUpdate) -> Vec<Intent> {
        let mut intents = Vec::new();
        match update {
            ModelUpdate::CurrentUser(user) => self.user = Some(user),
            ModelUpdate::Status(status) => {
                let Status { cluster, generation, nodes, mut services, health, .. } = *status;
                self.health = health;
                services.stable_sort_by(|left, right| left.name.cmp(&right.name));
                self.cluster = sanitize(&cluster);
                self.generation = generation;
                self.nodes = nodes;
                self.services = services;
                self.has_status = true;
                self.connection_loss = None;
                intents.extend(self.view_request());
            }
            ModelUpdate::Changed { generation, services, removed } => {
                self.generation = self.generation.max(generation);
                self.services.retain(|service| !removed.contains(&service.name));
                for service in services {
                    if self.invalidates_page(&service) {
                        intents.extend(self.view_request());
                    }
                    match self.services.binary_search_by(|existing| existing.name.cmp(&service.name)) {
                        Ok(index) => self.services[index] = service,
                        Err(index) => self.services.insert(index, service),
                    }
                }
            }
            ModelUpdate::Nodes(nodes) => self.nodes = nodes,
            ModelUpdate::Health(health) => self.health = health,
            ModelUpdate::Events(events) => {
                for event in events {
                    if self.events.front().is_some_and(|newest| newest.index >= event.index) {
                        continue;
                    }
                    intents.extend(self.invalidated_load(event.kind).map(Intent::Load));
                    self.events.push_front(event);
                }
                self.events.truncate(EVENTS_MAX);
                intents.dedup();
            }
            ModelUpdate::LogLines(selector, lines) if self.is_showing_logs(&selector) => self.log.add(lines),
            ModelUpdate::LogStreamEnded(selector, reason) if self.is_showing_logs(&selector) => {
                self.log.end_reason = Some(sanitize(&reason))
            }
            ModelUpdate::LogLines(..) | ModelUpdate::LogStreamEnded(..) => {}
            ModelUpdate::Secrets(secrets) => self.secrets = Loadable::Loaded(secrets),
            ModelUpdate::Certificates(certificates) => self.certificates = Loadable::Loaded(certificates),
            ModelUpdate::Webhooks(webhooks) => self.webhooks = Loadable::Loaded(webhooks),
            ModelUpdate::Deliveries(webhook, events) if self.is_displayed(Load::Deliveries(webhook.clone())) => {
                let prefix = format!("{webhook}: ");
                let pushes = events.into_iter().rev().filter(|event| is_push(event.kind));
                self.deliveries = Loadable::Loaded(pushes.filter(|event| event.text.starts_with(&prefix)).collect());
            }
            ModelUpdate::Metrics(subject, period, history)
                if self.is_displayed(Load::Metrics(subject.clone(), period)) =>
            {
                self.metrics = Some(Ok(history));
            }
            ModelUpdate::Deliveries(..) | ModelUpdate::Metrics(..) => {}
            ModelUpdate::Jobs(mut jobs) => {
                jobs.retain(|service| service.job);
                self.jobs = Loadable::Loaded(jobs);
            }
            ModelUpdate::Volumes(volumes) => self.volumes = Loadable::Loaded(volumes),
            ModelUpdate::Backups(listing) => {
                self.backups = Loadable::Loaded(listing.rows());
                self.backup_listing = listing;
            }
            ModelUpdate::Operations(operations) => self.operations = Loadable::Loaded(operations),
            ModelUpdate::Contexts(contexts) => self.contexts = Loadable::Loaded(contexts),
            ModelUpdate::OperationStep(step) => {
                if let Some(operation) = &mut self.operation {
                    operation.add(step);
                }
            }
            ModelUpdate::OperationEnded(interruption) => intents.extend(self.end_operation(interruption.as_deref())),
            ModelUpdate::FormResult(result) => self.end_submission(result),
            ModelUpdate::Report(report) => intents.extend(self.open(View::Report(report))),
            ModelUpdate::SwitchFailed(reason) => {
                self.mode = Mode::Browse;
                self.show_error(reason);
            }
            ModelUpdate::LoadFailed(Load::Jobs, reason) => self.jobs = Loadable::Refused(sanitize(&reason)),
            ModelUpdate::LoadFailed(Load::Volumes, reason) => self.volumes = Loadable::Refused(sanitize(&reason)),
            ModelUpdate::LoadFailed(Load::Operations, reason) => self.operations = Loadable::Refused(sanitize(&reason)),
            ModelUpdate::LoadFailed(Load::Contexts, reason) => self.contexts = Loadable::Refused(sanitize(&reason)),
            ModelUpdate::LoadFailed(Load::Backups, reason) => {
                self.backups = Loadable::Refused(sanitize(&reason));
                self.backup_listing = BackupListing::default();
            }
            ModelUpdate::LoadFailed(load @ (Load::Deliveries(_) | Load::Metrics(..)), _)
                if !self.is_displayed(load.clone()) => {}
            ModelUpdate::LoadFailed(Load::Deliveries(_), reason) => {
                self.deliveries = Loadable::Refused(sanitize(&reason))
            }
            ModelUpdate::LoadFailed(Load::Metrics(..), reason) => self.metrics = Some(Err(sanitize(&reason))),
            ModelUpdate::LoadFailed(Load::Secrets, reason) => self.secrets = Loadable::Refused(sanitize(&reason)),
            ModelUpdate::LoadFailed(Load::Certificates, reason) => {
                self.certificates = Loadable::Refused(sanitize(&reason))
            }
            ModelUpdate::LoadFailed(Load::Webhooks, reason) => self.webhooks = Loadable::Refused(sanitize(&reason)),
            ModelUpdate::LoadFailed(Load::History(_) | Load::Spec(_), reason) | ModelUpdate::Failed(reason) => {
                self.show_error(reason);
            }
            ModelUpdate::Done(text) => self.show_info(text),
            ModelUpdate::ConnectionLost(reason) => {
                let since = self.connection_loss.as_ref().map_or(self.now, |connection_loss| connection_loss.since);
                self.connection_loss = Some(ConnectionLoss { since, reason: sanitize(&reason) });
            }
        }

        intents
    }

    /// Finishes the operation. Its result is also shown as a notice, because the user may have left the backups view.
    fn end_operation(&mut self, interruption: Option<&str>) -> Option<Intent> {
        let operation = self.operation.as_mut()?;
        operation.end(interruption, self.now);
        let text = format!("{} {}", operation.title(), operation.outcome(self.now));
        let failed = operation.has_failed();
        self.show_notice(text, failed);
        self.is_displayed(Load::Backups).then_some(Intent::Load(Load::Backups))
    }

    /// A refused form stays open, so that its input can be corrected.
    fn end_submission(&mut self, result: Result<(), String>) {
        if let Mode::Form(form) = &mut self.mode
            && form.is_sending
        {
            form.is_sending = false;
            if result.is_ok() {
                self.mode = Mode::Browse;
            }
        }

        if let Err(reason) = result {
            self.show_error(reason);
        }
    }

    /// Whether the current view shows this data.
    fn is_displayed(&self, load: Load) -> bool {
        self.view_request() == Some(Intent::Load(load))
    }

    fn is_showing_logs(&self, selector: &LogSelector) -> bool {
        matches!(&self.current_view().view, View::Logs(current) if current == selector)
    }

    /// Whether this service status makes the open page out of date.
    fn invalidates_page(&self, service: &ServiceStatus) -> bool {
        self.page().is_some_and(|page| !matches!(page, Page::Why(_)) && *page.service() == service.name)
            && self.service(&service.name).is_none_or(|existing| {
                (existing.revision, &existing.last_receipt) != (service.revision, &service.last_receipt)
            })
    }

    /// The displayed data that an event invalidates.
    fn invalidated_load(&self, kind: EventKind) -> Option<Load> {
        match (&self.current_view().view, kind) {
            (
                View::Secrets,
                EventKind::SecretSet | EventKind::SecretRemoved | EventKind::SecretsRotated | EventKind::Deployed,
            ) => Some(Load::Secrets),
            (View::Certificates, EventKind::CertificateIssued | EventKind::CertificateFailed | EventKind::Deployed) => {
                Some(Load::Certificates)
            }
            (
                View::Webhooks,
                EventKind::WebhookCreated
                | EventKind::WebhookRemoved
                | EventKind::SettingsChanged
                | EventKind::Pushed
                | EventKind::PushFailed,
            ) => Some(Load::Webhooks),
            (View::Deliveries(webhook), kind) if is_push(kind) => Some(Load::Deliveries(webhook.clone())),
            (
                View::Jobs | View::Page(Page::Runs(_)),
                EventKind::RunRequested | EventKind::RunStarted | EventKind::RunDone | EventKind::RunFailed,
            ) => Some(Load::Jobs),
            (
                View::Backups | View::Snapshots(_),
                EventKind::BackupCreated
                | EventKind::BackupFailed
                | EventKind::BackupDrilled
                | EventKind::BackupRestored
                | EventKind::SettingsChanged
                | EventKind::VolumeMoved,
            ) => Some(Load::Backups),
            _ => None,
        }
    }
}

/// Whether the event records the result of a webhook delivery. Its text starts with the webhook's name and a colon.
fn is_push(kind: EventKind) -> bool {
    matches!(kind, EventKind::Pushed | EventKind::PushFailed)
}
