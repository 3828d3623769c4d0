//! Applies the commands that configure [webhooks](orca_model::git::webhook) and track their work.
//!
//! A push takes two commands. `AcceptPush` stores it as *pending*, so that it survives a change of leader, and `Finish`
//! records the result once a leader has deployed it. The time of acceptance, `since`, identifies the pending push. Pull
//! requests follow the same pattern.
//!
//! The *polled repository* is the one in the `[gitops]` settings. It has no webhook, so a command refers to it with an
//! `id` of `None`. A *confirmed* webhook is one that an admin of the cluster has allowed to redeploy its service with
//! an admin's rights. A *delivery* is one request from the Git host, whose ID reveals duplicates. A *preview* is a
//! temporary copy of a project for a pull request.
//!
//! A result of `Ok(None)` means that the command has changed nothing.

use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::git::webhook::delivery::Push;
use orca_model::git::webhook::projects::RepositoryProjects;
use orca_model::git::webhook::record::PushEnd;
use orca_model::git::webhook::settings::WebhookSettings;
use orca_model::git::webhook::status::StatusReporting;
use orca_model::git::webhook::{
    POLLED_REPO_NAME, PendingPush, PolledRepo, Progress, PushOutcome, PushResult, WEBHOOKS_MAX, Webhook, WebhookTarget,
    WebhookUpdate,
};
use orca_model::secret::TokenId;
use orca_model::state::work::WorkSource;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

use crate::image::tagged::TaggedImage;
use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(crate) fn update_webhooks(&mut self, update: WebhookUpdate) -> Result<Option<CommandDetail>, Refusal> {
        match update {
            WebhookUpdate::Add { id, webhook } => self.add_webhook(id, *webhook),
            WebhookUpdate::Edit { id, settings, keeps_confirmation } => {
                self.edit_webhook(&id, *settings, keeps_confirmation)
            }
            WebhookUpdate::Confirm { id } => self.confirm_webhook(&id),
            WebhookUpdate::SetStatusReporting { id, reporting } => self.set_status_reporting(id.as_ref(), reporting),
            WebhookUpdate::Remove { id } => {
                let webhook = self.state.webhooks.hooks.remove(&id).ok_or(Refusal::NoWebhook(id.to_string()))?;
                self.cancel_pushes_of(Some(&id));
                self.emit(EventKind::WebhookRemoved, None, format!("webhook {} removed", webhook.name));
                Ok(Some(CommandDetail::None))
            }
            WebhookUpdate::AcceptPush { id, delivery, push } => self.accept_push(&id, delivery, push),
            // A registry has announced a new image. A repeated announcement has the same fingerprint.
            WebhookUpdate::Publish { id, fingerprint } => {
                let at = self.at;
                let progress = &mut self.webhook(&id)?.progress;
                if progress.has_received(&fingerprint) {
                    return Ok(None);
                }
                progress.publish(fingerprint, at);
                self.queue_pending_push(&id);
                Ok(Some(CommandDetail::None))
            }
            WebhookUpdate::AcceptPullRequest { id, event } => {
                let at = self.at;
                let Webhook { repo, branch, progress, .. } = self.webhook(&id)?;
                let is_ignored = progress.pull_requests.accept((&*repo, &*branch), event, at).is_err();
                if is_ignored {
                    return Ok(None);
                }
                progress.schedule_pull_requests();
                Ok(Some(CommandDetail::None))
            }
            WebhookUpdate::FinishPullRequest { id, number, since, handled } => {
                Ok(self.finish_pull_request(&id, number, since, handled))
            }
            // A webhook for previews deploys no branch, so a sync retries its pull requests instead.
            WebhookUpdate::RequestSync { id: Some(id) } if self.creates_previews(&id) => {
                let at = self.at;
                let progress = &mut self.webhook(&id)?.progress;
                progress.pull_requests.retry(at);
                progress.schedule_pull_requests();
                Ok(Some(CommandDetail::None))
            }
            WebhookUpdate::RequestSync { id } => self.request_sync(id.as_ref()),
            WebhookUpdate::StartPush { id, since, commit, server } => {
                Ok(self.start_push(id.as_ref(), since, commit, server).map(|_| CommandDetail::None))
            }
            WebhookUpdate::Finish { id, since, handled, projects, end } => {
                self.finish_push(id.as_ref(), since, handled, projects, end)
            }
        }
    }

    /// Stores a push as pending, unless the webhook ignores it, for example as a duplicate.
    fn accept_push(
        &mut self,
        id: &TokenId,
        delivery: Option<String>,
        mut push: Push,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let at = self.at;
        let wall_time = self.wall_time();

        // A commit dated in the future would make all later commits appear older.
        push.commit.at = push.commit.at.min(wall_time);

        // A Git host announces a commit before CI has published its image. If the service pulls that image, a later
        // delivery for the same commit must not be ignored as a duplicate.
        let awaits_image = !self.state.version.is_replay_before(ClusterVersion::V2) && self.follows_tag(id);

        // The check runs while the log is applied, so that the second of two concurrent pushes sees the first.
        let webhook = self.state.webhooks.hooks.get(id).ok_or_else(|| Refusal::NoWebhook(id.to_string()))?;
        if self.state.check_webhook_push(webhook, delivery.as_deref(), &push, wall_time).is_err() {
            return Ok(None);
        }

        let progress = &mut self.webhook(id)?.progress;
        if awaits_image {
            progress.await_image(push.commit.id.clone(), wall_time);
        }
        progress.accept(delivery, push, at);
        self.queue_pending_push(id);
        Ok(Some(CommandDetail::None))
    }

    fn queue_pending_push(&mut self, id: &TokenId) {
        let pending = self.state.webhooks.hooks.get(id).and_then(|webhook| webhook.progress.pending.clone());
        if let Some(pending) = pending {
            self.queue_push(Some(id), &pending);
        }
    }

    /// Schedules a deploy of the head of the branch, even if that commit has already been processed.
    fn request_sync(&mut self, id: Option<&TokenId>) -> Result<Option<CommandDetail>, Refusal> {
        let since = self.at;
        let progress = match id {
            Some(id) => &mut self.webhook(id)?.progress,
            None => self.polled_progress().ok_or_else(|| Refusal::NoWebhook(POLLED_REPO_NAME.to_owned()))?,
        };
        let pending = PendingPush { since, commit: None };
        progress.pending = Some(pending.clone());
        self.queue_push(id, &pending);

        // The leader skips work that it has repeatedly started without finishing. A user's request overrides that, so
        // the attempts to deploy the polled repository are forgotten.
        let is_polled_repo = id.is_none();
        if is_polled_repo {
            self.state.started_work.retain(|source| *source != WorkSource::PolledRepo);
        }
        Ok(Some(CommandDetail::None))
    }

    fn webhook(&mut self, id: &TokenId) -> Result<&mut Webhook, Refusal> {
        self.state.webhooks.hooks.get_mut(id).ok_or_else(|| Refusal::NoWebhook(id.to_string()))
    }

    fn creates_previews(&self, id: &TokenId) -> bool {
        self.state.webhooks.hooks.get(id).is_some_and(|webhook| webhook.target.targets_previews())
    }

    /// Whether the webhook redeploys a service whose image a pull can change.
    fn follows_tag(&self, id: &TokenId) -> bool {
        let deployed = self.state.webhooks.hooks.get(id).and_then(|webhook| match &webhook.target {
            WebhookTarget::Redeploy(service) => self.state.services.get(service),
            WebhookTarget::Infra { .. } | WebhookTarget::Previews { .. } => None,
        });
        deployed.is_some_and(|deployed| TaggedImage::of(&deployed.spec().source).is_some())
    }

    fn polled_progress(&mut self) -> Option<&mut Progress> {
        self.polled_repo().map(|polled| &mut polled.progress)
    }

    /// The record of the polled repository, or `None` if the settings specify none. The record is created on first use,
    /// and replaced when `[gitops]` specifies a different repository or different files.
    fn polled_repo(&mut self) -> Option<&mut PolledRepo> {
        let polled = PolledRepo::continuing(self.state.webhooks.polled.as_ref(), self.state.settings.gitops.as_ref()?)?;
        Some(self.state.webhooks.polled.insert(polled))
    }

    fn set_status_reporting(
        &mut self,
        id: Option<&TokenId>,
        reporting: StatusReporting,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let (name, current) = match id {
            Some(id) => self.webhook(id).map(|webhook| (webhook.name.clone(), &mut webhook.status_reporting))?,
            None => {
                let polled = self.polled_repo().ok_or_else(|| Refusal::NoWebhook(POLLED_REPO_NAME.to_owned()))?;
                (POLLED_REPO_NAME.to_owned(), &mut polled.status_reporting)
            }
        };
        if *current == reporting {
            return Ok(None);
        }

        let text = match &reporting {
            StatusReporting::Automatic => format!("webhook {name} reports commit statuses if its credential allows it"),
            StatusReporting::Credential(secret) => format!("webhook {name} reports commit statuses with {secret}"),
            StatusReporting::Off => format!("webhook {name} reports no commit statuses"),
        };
        *current = reporting;
        self.emit(EventKind::SettingsChanged, None, text);
        Ok(Some(CommandDetail::None))
    }

    fn add_webhook(&mut self, id: TokenId, webhook: Webhook) -> Result<Option<CommandDetail>, Refusal> {
        let hooks = &self.state.webhooks.hooks;
        if hooks.values().any(|other| other.name == webhook.name) || hooks.contains_key(&id) {
            return Err(Refusal::WebhookTaken(webhook.name));
        }
        if hooks.len() >= WEBHOOKS_MAX {
            return Err(Refusal::TooManyWebhooks);
        }

        // The webhook's secret is sealed with a data key, whose uses are counted.
        if let Some(key) = self.state.data_keys.get_mut(&webhook.secret.key) {
            key.uses += 1;
        }

        let (event, action) = match &webhook.target {
            WebhookTarget::Infra { .. } => ("push", "deploys its projects".to_owned()),
            WebhookTarget::Redeploy(service) if webhook.is_confirmed => {
                ("push", format!("redeploys {service} as an admin of the cluster"))
            }
            WebhookTarget::Redeploy(service) => ("push", format!("redeploys {service}")),
            WebhookTarget::Previews { project, .. } => ("pull request", format!("creates a preview of {project}")),
        };

        let text =
            format!("webhook {} created: a {event} to {} of {} {action}", webhook.name, webhook.branch, webhook.repo);
        self.emit(EventKind::WebhookCreated, None, text);
        self.state.webhooks.hooks.insert(id, webhook);
        Ok(Some(CommandDetail::None))
    }

    /// Records the result of handling a pull request. Does nothing if the webhook has been removed meanwhile.
    fn finish_pull_request(
        &mut self,
        id: &TokenId,
        number: u64,
        since: Timestamp,
        handled: PushResult,
    ) -> Option<CommandDetail> {
        let handled = PushResult { at: self.wall_time(), ..handled };
        let failed = handled.status == PushOutcome::Failed;
        let Webhook { name, progress, .. } = self.state.webhooks.hooks.get_mut(id)?;
        let text = format!("{name}: {}", handled.summary);
        progress.pull_requests.finish(number, since, failed);
        progress.schedule_pull_requests();
        progress.last = Some(handled);
        self.emit(if failed { EventKind::PushFailed } else { EventKind::Pushed }, None, text);
        Some(CommandDetail::None)
    }

    fn edit_webhook(
        &mut self,
        id: &TokenId,
        settings: WebhookSettings,
        keeps_confirmation: bool,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let at = self.at;
        let webhook = self.webhook(id)?;
        let mut edited = webhook.with_settings(settings);
        if edited == *webhook {
            return Ok(None);
        }

        // Updating `since` retries a pending push with the new credential.
        let has_new_credential = edited.credential != webhook.credential;
        if has_new_credential && let Some(pending) = &mut edited.progress.pending {
            pending.since = at;
        }

        // The token for commit statuses belongs to the previous host.
        let is_other_host = edited.repo.host() != webhook.repo.host();
        let drops_token = is_other_host && edited.status_reporting.credential().is_some();
        if drops_token {
            edited.status_reporting = StatusReporting::Automatic;
        }

        // A confirmation survives only an edit by an admin of the cluster, which sets `keeps_confirmation`.
        if !keeps_confirmation || edited.confirmable_service().is_none() {
            edited.is_confirmed = false;
        }

        let role = format!("{:?}", edited.role).to_lowercase();
        let note = if webhook.is_confirmed && !edited.is_confirmed { "; it is no longer confirmed" } else { "" };
        let token_note = if drops_token { "; it no longer has a token for commit statuses" } else { "" };
        let text = format!(
            "webhook {} changed: {} of {}, as {role}{note}{token_note}",
            edited.name, edited.branch, edited.repo
        );
        let has_new_source = !edited.has_source_of(webhook);
        *webhook = edited;
        if has_new_source {
            self.cancel_pushes_of(Some(id));
        }
        self.emit(EventKind::SettingsChanged, None, text);
        Ok(Some(CommandDetail::None))
    }

    fn confirm_webhook(&mut self, id: &TokenId) -> Result<Option<CommandDetail>, Refusal> {
        let webhook = self.webhook(id)?;
        let Some(service) = webhook.confirmable_service() else { return Ok(None) };
        if webhook.is_confirmed {
            return Ok(None);
        }

        let text = format!("webhook {} confirmed: it deploys {service} as an admin of the cluster", webhook.name);
        webhook.is_confirmed = true;
        self.emit(EventKind::SettingsChanged, None, text);
        Ok(Some(CommandDetail::None))
    }

    /// Records the result of the push that was accepted at `since`. Without `since`, a pending push stays pending.
    fn finish_push(
        &mut self,
        id: Option<&TokenId>,
        since: Option<Timestamp>,
        handled: PushResult,
        projects: Option<Box<RepositoryProjects>>,
        end: Option<Box<PushEnd>>,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let handled = PushResult { at: self.wall_time(), ..handled };
        if let Some(end) = end {
            self.end_push(*end, &handled);
        }
        let text = handled.summary.clone();
        let version = self.state.version;
        let kind = if handled.status == PushOutcome::Failed { EventKind::PushFailed } else { EventKind::Pushed };
        let (progress, name): (&mut Progress, String) = match id {
            // The webhook or the polled repository may have been removed meanwhile.
            Some(id) => match self.state.webhooks.hooks.get_mut(id) {
                Some(webhook) => (&mut webhook.progress, webhook.name.clone()),
                None => return Ok(None),
            },
            None => match self.polled_progress() {
                Some(progress) => (progress, POLLED_REPO_NAME.to_owned()),
                None => return Ok(None),
            },
        };

        if projects.is_some() {
            progress.projects = projects;
        }
        let should_report = progress.finish(since, handled, version);
        if should_report {
            self.emit(kind, None, format!("{name}: {text}"));
        }

        Ok(Some(CommandDetail::None))
    }
}
