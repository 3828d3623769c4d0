//! The actions of the views for jobs, backups, operations, nodes, webhooks and contexts. Each action that changes the
//! cluster asks for confirmation or opens a form.
//!
//! A *drill* is a test restore of the latest backup. An *attempt* is one run of a job. A function named `*_prompt`
//! returns the [`Mode`] that asks the question, and the [`Intent`] in that mode is executed if the user confirms.
//!
//! The view of operations lists the cluster's long-running tasks, such as backups and volume moves. A *finding* is a
//! problem that the cluster's health checks have found.

use orca_model::human::count;
use orca_model::id::ServiceName;
use orca_model::state::Availability;
use orca_presentation::Change;

use crate::Intent;
use crate::action::{ActionError, BackupAction, NodeChange, WebhookAction};
use crate::backups::BackupSubject;
use crate::form::WebhookForm;
use crate::model::{Mode, Model};
use crate::page::Page;
use crate::rows::{WebhookKind, WebhookRow};
use crate::view::{Item, View};

impl Model {
    /// Handles a letter that has its own meaning in the current view, and returns the intents to execute now. Most
    /// letters only open a prompt, so the list is usually empty. Returns `None` for other letters.
    pub(super) fn handle_view_key(&mut self, letter: char) -> Option<Vec<Intent>> {
        let view = &self.current_view().view;
        let has_volumes = matches!(view, View::Backups | View::Snapshots(_) | View::Volumes);
        let has_jobs = matches!(view, View::Jobs | View::Page(Page::Runs(_)));
        let mode = match (view, letter) {
            (View::Webhooks, 'a') => Ok(Mode::Form(Box::new(WebhookForm::empty()))),
            (View::Webhooks, 'e') => self.stored_webhook().and_then(edit_form),
            // A test needs no confirmation, unlike the deploy that `T` triggers.
            (View::Webhooks, 't') => return Some(self.test_webhook()),
            (View::Webhooks, 'T') => self.selected_webhook().map(deploy_prompt),
            (View::Nodes, 'D') => self.node_prompt(None, Availability::Drain),
            (View::Nodes, 'U') => self.node_prompt(None, Availability::Serve),
            (View::Operations, 'X') => self.cancellation_prompt(),
            // This opens the command line with a suggested directory for the service's TOML.
            (View::Page(Page::Spec(service)), 'w') => {
                Ok(Mode::Command(format!("write {}-{}", service.project, service.service)))
            }
            (_, 'x') if has_jobs => self.selected_service().map(|job| self.change_prompt(job, Change::Run)),
            (_, 'X') if has_jobs => self.stop_attempt_prompt(),
            (_, 'b') if has_volumes => {
                self.backup_scope().and_then(|scope| self.backup_prompt(BackupAction::Create(scope)))
            }
            (_, 'v') if has_volumes => {
                self.backup_scope().and_then(|scope| self.backup_prompt(BackupAction::Drill(scope)))
            }
            (_, 'B') if has_volumes => self.backup_prompt(BackupAction::Create(None)),
            (_, 'R') if has_volumes => self.restore_action().and_then(|action| self.backup_prompt(action)),
            _ => return None,
        };

        self.enter_mode(mode);
        Some(Vec::new())
    }

    /// Opens a prompt or form, or shows why there is none.
    pub(super) fn enter_mode(&mut self, mode: Result<Mode, ActionError>) {
        match mode {
            Ok(mode) => self.mode = mode,
            Err(error) => self.show_error(error.0),
        }
    }

    pub(super) fn selected_service(&self) -> Result<ServiceName, ActionError> {
        self.selected_target().map(|(service, _)| service).ok_or_else(|| ActionError::new("no service is selected"))
    }

    pub(super) fn change_prompt(&self, service: ServiceName, mut change: Change) -> Mode {
        let status = self.service(&service);
        let revision = status.map(|status| status.revision);
        if let Change::Promote { shown } | Change::Rollback { shown, .. } = &mut change {
            *shown = revision;
        }

        let from = revision.map(|revision| format!(" from {revision}")).unwrap_or_default();
        let replicas = count(status.map_or(0, |status| status.replicas.len() as u64), "replica");
        let question = match change {
            Change::Restart => format!("Restart {service} ({replicas}, one at a time)?"),
            Change::Redeploy => format!("Pull the image of {service} again and replace its {replicas}?"),
            Change::Stop => format!("Stop {service} and its {replicas}?"),
            Change::Start => format!("Start {service}?"),
            Change::Scale(replica_count) => format!("Scale {service} to {}?", count(replica_count, "replica")),
            Change::Promote { shown: Some(revision) } => format!("Promote the canary {revision} of {service}?"),
            Change::Promote { shown: None } => format!("Promote the canary of {service}?"),
            Change::Rollback { to: None, .. } => format!("Roll {service} back{from} to the previous revision?"),
            Change::Rollback { to: Some(revision), .. } => format!("Roll {service} back{from} to {revision}?"),
            Change::Remove => format!("Remove {service} and its {replicas} (its volumes are kept)?"),
            Change::Run => format!("Run {service} now?"),
            Change::StopAttempt(number) => format!("Stop attempt {number} of {service}?"),
        };

        Mode::Confirm(question, Intent::Change(service, change))
    }

    /// The prompt for Ctrl-D. The row of a volume, a backup or a finding may refer to a service, but the user would not
    /// expect the key to remove that service, so these views show an explanation instead.
    pub(super) fn removal_prompt(&self) -> Result<Mode, ActionError> {
        match self.current_view().view {
            View::Webhooks => self.stored_webhook().map(|WebhookRow { name, .. }| {
                let question = format!("Remove webhook {name}? Its URL and secret become invalid.");
                Mode::Confirm(question, Intent::Webhook(name.clone(), WebhookAction::Remove))
            }),
            View::Volumes => Err(ActionError::new("use `orca volume rm` to delete a volume")),
            View::Backups | View::Snapshots(_) => {
                Err(ActionError::new("`[backup] keep` determines which backups are deleted"))
            }
            View::Operations => self.cancellation_prompt(),
            View::Findings => Err(ActionError::new("a finding disappears when its cause is fixed")),
            _ => self.selected_service().map(|service| self.change_prompt(service, Change::Remove)),
        }
    }

    /// The prompt to stop the latest running attempt of the selected job.
    fn stop_attempt_prompt(&self) -> Result<Mode, ActionError> {
        let job = self.selected_service()?;
        let running = self.job(&job).and_then(|status| status.attempts.iter().rfind(|attempt| attempt.ended.is_none()));
        let Some(attempt) = running else { return Err(ActionError(format!("{job} is not running"))) };
        Ok(self.change_prompt(job, Change::StopAttempt(attempt.number)))
    }

    fn cancellation_prompt(&self) -> Result<Mode, ActionError> {
        let Some(Item::Operation(row)) = self.selected() else {
            return Err(ActionError::new("no operation is selected"));
        };

        let operation = &row.summary;
        if !operation.is_cancellable {
            return Err(ActionError(format!("{} can no longer be cancelled", operation.description)));
        }
        Ok(Mode::Confirm(format!("Cancel {}?", operation.description), Intent::CancelOperation(operation.id)))
    }

    /// The prompt to drain or undrain the node with this name, or else the selected one.
    pub(super) fn node_prompt(&self, name: Option<&str>, availability: Availability) -> Result<Mode, ActionError> {
        let node = match (name, self.selected()) {
            (Some(name), _) => self
                .nodes
                .iter()
                .find(|node| node.name == name)
                .ok_or_else(|| ActionError(format!("there is no node `{name}`")))?,
            (None, Some(Item::Node(node))) => node,
            (None, _) => return Err(ActionError::new("no node is selected; add its name to the command")),
        };

        let name = &node.name;
        let replicas = count(node.replicas, "replica");
        // A pinned service has a volume on the node, so a drain alone does not move it.
        let question = match (availability, node.pinned_services.as_slice()) {
            (Availability::Serve, _) => format!("Allow replicas on {name} again?"),
            (Availability::Drain | Availability::Leave, []) => format!("Drain {name} and move its {replicas}?"),
            (Availability::Drain | Availability::Leave, pinned) => format!(
                "Drain {name} ({replicas})? Volumes keep {} on it until `orca drain {name} --move-volumes`.",
                count(pinned.len() as u64, "service")
            ),
        };

        Ok(Mode::Confirm(question, Intent::Node(NodeChange { node: name.clone(), availability })))
    }

    /// The service of the selected volume, or `None` for the whole cluster. The row of the cluster state gives `None`,
    /// because the state is only backed up together with all volumes.
    fn backup_scope(&self) -> Result<Option<ServiceName>, ActionError> {
        match self.selected() {
            Some(Item::Backup(row)) if row.subject == BackupSubject::State => Ok(None),
            Some(_) | None => self.selected_volume_service().map(Some),
        }
    }

    fn selected_volume_service(&self) -> Result<ServiceName, ActionError> {
        self.selected_service().map_err(|_| ActionError::new("select a volume that a service uses"))
    }

    /// The restore of the selected snapshot, or of the latest backup if the selected row is not a snapshot.
    fn restore_action(&self) -> Result<BackupAction, ActionError> {
        let snapshot = match self.selected() {
            Some(Item::Backup(row)) if row.subject == BackupSubject::State => {
                return Err(ActionError::new("use `orca backup restore --state FILE` to retrieve the cluster state"));
            }
            Some(Item::Snapshot(_, snapshot)) => Some(snapshot.id.clone()),
            Some(_) | None => None,
        };
        Ok(BackupAction::Restore(self.selected_volume_service()?, snapshot))
    }

    pub(super) fn backup_prompt(&self, action: BackupAction) -> Result<Mode, ActionError> {
        // The model follows only one backup, drill or restore at a time.
        if let Some(running) = self.operation.as_ref().filter(|operation| operation.is_running()) {
            return Err(ActionError(format!("{} is still running", running.title())));
        }

        let question = match &action {
            BackupAction::Create(Some(service)) => format!("Back up the volumes of {service}?"),
            BackupAction::Create(None) => "Back up all volumes and the cluster state?".to_owned(),
            BackupAction::Drill(Some(service)) => format!("Test a restore of the latest backup of {service}?"),
            BackupAction::Drill(None) => "Test a restore of all latest backups?".to_owned(),
            BackupAction::Restore(service, id) => self.restore_question(service, id.as_deref()),
        };

        Ok(Mode::Confirm(question, Intent::Backup(action)))
    }

    /// The question before a restore of the snapshot with this ID, or else of the latest backup.
    fn restore_question(&self, service: &ServiceName, id: Option<&str>) -> String {
        let mut snapshots = self.backup_listing.volumes.iter().flat_map(|volume| &volume.snapshots);
        let backup = match snapshots.find(|snapshot| id == Some(snapshot.id.as_str())) {
            Some(snapshot) => {
                format!("backup {} from {}", snapshot.short_id(), (self.options.format_date)(snapshot.at))
            }
            None => "its latest backup".to_owned(),
        };

        let warning = self.consistency_warning(service, id).unwrap_or_default();
        format!("{warning}Stop {service} and replace the data in all its volumes with {backup}?")
    }

    /// The text that precedes the question if a restore would use a backup that is inconsistent or incomplete.
    fn consistency_warning(&self, service: &ServiceName, id: Option<&str>) -> Option<String> {
        let volumes = self.backup_listing.volumes.iter().filter(|volume| volume.services.contains(service));
        let mut listed = volumes.flat_map(|volume| &volume.snapshots);
        let snapshot = match id {
            Some(id) => listed.find(|snapshot| snapshot.id == id)?,
            None => {
                // The latest backup is restored. The service's status always has the last backup of each volume, so it
                // is tried first. `backup_listing` has all backups, but is loaded only by the view of the backups.
                let backups = self.service(service).into_iter().flat_map(|status| &status.backups);
                let last_of_each_volume = backups.filter_map(|backup| backup.record.last.as_ref());
                let latest_in_status = last_of_each_volume.max_by_key(|snapshot| snapshot.at);
                latest_in_status.or_else(|| listed.max_by_key(|snapshot| snapshot.recency()))?
            }
        };

        if snapshot.is_incomplete() {
            return Some(format!("Backup {} is incomplete. ", snapshot.short_id()));
        }

        if snapshot.consistency.is_point_in_time() {
            return None;
        }
        Some(format!("Backup {} is not consistent, so a database in it may be corrupt. ", snapshot.short_id()))
    }

    fn selected_webhook(&self) -> Result<&WebhookRow, ActionError> {
        match self.selected() {
            Some(Item::Webhook(webhook)) => Ok(webhook),
            Some(_) | None => Err(ActionError::new("no webhook is selected")),
        }
    }

    /// The selected webhook, if it can be edited or removed here. The view also has a row for the repository of
    /// `[gitops]`, which is configured in cluster.toml. That repository is polled, so only its row has no URL.
    fn stored_webhook(&self) -> Result<&WebhookRow, ActionError> {
        let webhook = self.selected_webhook()?;
        match webhook.url {
            Some(_) => Ok(webhook),
            None => Err(ActionError(format!("{} is polled; change `[gitops]` in cluster.toml instead", webhook.name))),
        }
    }

    fn test_webhook(&mut self) -> Vec<Intent> {
        match self.selected_webhook().map(|webhook| webhook.name.clone()) {
            Ok(name) => {
                self.show_info(format!("testing {name}"));
                vec![Intent::Webhook(name, WebhookAction::Test)]
            }
            Err(error) => {
                self.show_error(error.0);
                Vec::new()
            }
        }
    }

    /// Keys are ignored until the switch has succeeded or failed, so that none acts on the wrong cluster.
    pub(super) fn switch_context(&mut self, name: String) -> Vec<Intent> {
        self.mode = Mode::Connecting(name.clone());
        vec![Intent::SwitchContext(name)]
    }
}

fn edit_form(webhook: &WebhookRow) -> Result<Mode, ActionError> {
    match webhook.kind {
        WebhookKind::Service | WebhookKind::Infra => Ok(Mode::Form(Box::new(WebhookForm::from_row(webhook)))),
        WebhookKind::Previews => {
            Err(ActionError::new("a webhook for pull requests cannot be edited; remove it and add another"))
        }
    }
}

fn deploy_prompt(WebhookRow { name, settings, .. }: &WebhookRow) -> Mode {
    let question = format!("Trigger webhook {name} now, as a push to {} would?", settings.branch);
    Mode::Confirm(question, Intent::Webhook(name.clone(), WebhookAction::Deploy))
}
