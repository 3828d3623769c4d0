//! The state of the dashboard: cluster data, the stack of views and pending input.

mod command;
pub mod draw;
mod help;
mod key;
mod operate;
mod update;

use std::collections::VecDeque;
use std::time::Duration;

use orca_model::collections::StableSort as _;
use orca_model::diagnosis::health::Health;
use orca_model::event::Event;
use orca_model::id::{Generation, ServiceName};
use orca_model::state::Role;
use orca_model::status::attempt::ServiceAttempts;
use orca_model::status::metrics::{self, MetricHistory, MetricPeriod, MetricSubject};
use orca_model::status::{NodeStatus, ServiceStatus, Status};
use orca_model::time::Timestamp;
use orca_model::volume::status::ListedVolume;
use ratatui::text::Line;

use self::draw::areas;
use self::help::help;
use crate::Intent;
use crate::backups::{BackupListing, BackupRow};
use crate::form::WebhookForm;
use crate::log::{Log, LogRow, LogSelector};
use crate::operation::{Operation, OperationStep};
use crate::page::{Page, PageText, Report};
use crate::paint::sanitize;
use crate::rows::{CertificateRow, ContextRow, OperationRow, SecretRow, WebhookRow};
use crate::view::{Item, ReplicaScope, RowKey, Sort, View};

/// The number of recent events that are kept. `orca events` shows older ones.
const EVENTS_MAX: usize = 1_000;
/// The maximum depth of the stack of views that Escape returns through.
const VIEW_STACK_MAX: usize = 32;
/// How long a finished rollout stays in the rollouts view.
const ROLLOUT_SHOWN_MS: u64 = 15 * 60 * 1_000;
/// The refresh interval of lists that can change without an event.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The refresh interval of the operations view, which shows progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Settings that are fixed for the lifetime of the dashboard.
#[derive(Debug, Clone, Copy)]
pub struct DisplayOptions {
    pub colour: bool,
    /// Formats a time as `2026-01-31 14:02:11`, in the user's time zone.
    pub format_date: fn(Timestamp) -> String,
}

/// The authenticated user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CurrentUser {
    pub name: String,
    pub role: Role,
}

/// Data that is requested when a view opens, and again when it may have changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Load {
    Secrets,
    Certificates,
    Webhooks,
    /// The deliveries of the webhook with this name.
    Deliveries(String),
    Jobs,
    Volumes,
    Backups,
    Operations,
    Contexts,
    Metrics(MetricSubject, MetricPeriod),
    /// The revisions of a service and the records of their rollouts, for its page.
    History(ServiceName),
    Spec(ServiceName),
}

/// An update from the cluster or the event loop.
#[derive(Debug)]
pub enum ModelUpdate {
    CurrentUser(CurrentUser),
    /// The full status, sent after each new connection.
    Status(Box<Status>),
    /// The changes since the previous update.
    Changed {
        generation: Generation,
        services: Vec<ServiceStatus>,
        removed: Vec<ServiceName>,
    },
    Nodes(Vec<NodeStatus>),
    /// `None` if the server does not report it.
    Health(Option<Health>),
    Events(Vec<Event>),
    LogLines(LogSelector, Vec<LogRow>),
    /// The log stream ended, with the reason.
    LogStreamEnded(LogSelector, String),
    Secrets(Vec<SecretRow>),
    Certificates(Vec<CertificateRow>),
    Webhooks(Vec<WebhookRow>),
    /// A webhook's name, and the stored events, oldest first. The model selects those of the webhook.
    Deliveries(String, Vec<Event>),
    Jobs(Vec<ServiceAttempts>),
    Volumes(Vec<ListedVolume>),
    Backups(BackupListing),
    Operations(Vec<OperationRow>),
    Contexts(Vec<ContextRow>),
    Metrics(MetricSubject, MetricPeriod, Box<MetricHistory>),
    /// A step of the running backup, drill or restore.
    OperationStep(OperationStep),
    /// The operation has sent its last step, or its stream was interrupted for this reason.
    OperationEnded(Option<String>),
    /// The server accepted or refused the submitted form.
    FormResult(Result<(), String>),
    /// Opens a view with this text.
    Report(Report),
    /// The dashboard stays connected to the current cluster.
    SwitchFailed(String),
    /// A load failed, with the server's error message.
    LoadFailed(Load, String),
    /// The server cannot be reached.
    ConnectionLost(String),
    /// A change was accepted.
    Done(String),
    /// A change was refused, or something else went wrong.
    Failed(String),
}

/// The loading state of requested rows.
#[derive(Debug)]
pub enum Loadable<T> {
    Loading,
    Loaded(Vec<T>),
    Refused(String),
}

impl<T> Loadable<T> {
    fn rows(&self) -> &[T] {
        match self {
            Loadable::Loaded(rows) => rows,
            Loadable::Loading | Loadable::Refused(_) => &[],
        }
    }

    /// The placeholder text for an empty table.
    fn placeholder(&self, empty_text: &str) -> String {
        match self {
            Loadable::Loading => "loading".to_owned(),
            Loadable::Loaded(_) => empty_text.to_owned(),
            Loadable::Refused(reason) => reason.clone(),
        }
    }
}

/// A view with its filter, sort order, selection and scroll position.
#[derive(Debug)]
pub struct ViewState {
    pub view: View,
    pub filter: String,
    /// The sort order and whether it is reversed, which pressing the same letter again toggles.
    pub sort: Option<(Sort, bool)>,
    /// The key of the selected row; `None` while the selection stays on the first row.
    selected: Option<RowKey>,
    /// The last index of the selected row, used if the row disappears.
    selected_index: usize,
    /// The index of the first visible row.
    pub top: usize,
}

impl ViewState {
    pub fn new(view: View) -> ViewState {
        ViewState { view, filter: String::new(), sort: None, selected: None, selected_index: 0, top: 0 }
    }

    /// The index of the selected row.
    pub fn cursor(&self, items: &[Item<'_>]) -> usize {
        let position = self.selected.as_ref().and_then(|key| items.iter().position(|item| item.has_key(key)));
        position.unwrap_or(self.selected_index).min(items.len().saturating_sub(1))
    }
}

/// The input mode, which determines the meaning of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mode {
    Browse,
    Command(String),
    /// Holds the previous filter, which Escape restores.
    Filter(String),
    /// A confirmation prompt; `y` returns the intent.
    Confirm(String, Intent),
    Form(Box<WebhookForm>),
    /// Waits for a connection to the context with this name.
    Connecting(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    pub text: String,
    pub failed: bool,
}

#[derive(Debug)]
pub struct ConnectionLoss {
    pub since: Timestamp,
    pub reason: String,
}

#[derive(Debug)]
pub struct Model {
    pub(crate) options: DisplayOptions,
    pub(crate) now: Timestamp,
    pub(crate) size: (u16, u16),
    pub(crate) user: Option<CurrentUser>,
    pub(crate) context: Option<String>,
    pub(crate) cluster: String,
    pub(crate) generation: Generation,
    /// Whether the first full status has arrived.
    pub(crate) has_status: bool,
    pub(crate) services: Vec<ServiceStatus>,
    pub(crate) nodes: Vec<NodeStatus>,
    pub(crate) health: Option<Health>,
    /// Newest first.
    pub(crate) events: VecDeque<Event>,
    pub(crate) secrets: Loadable<SecretRow>,
    pub(crate) certificates: Loadable<CertificateRow>,
    pub(crate) webhooks: Loadable<WebhookRow>,
    /// The deliveries of the webhook in the current view, newest first.
    pub(crate) deliveries: Loadable<Event>,
    pub(crate) jobs: Loadable<ServiceAttempts>,
    pub(crate) volumes: Loadable<ListedVolume>,
    pub(crate) backups: Loadable<BackupRow>,
    /// The server's response from which `backups` is computed.
    pub(crate) backup_listing: BackupListing,
    pub(crate) operations: Loadable<OperationRow>,
    pub(crate) contexts: Loadable<ContextRow>,
    /// The history in the current view, or the reason why there is none.
    pub(crate) metrics: Option<Result<Box<MetricHistory>, String>>,
    /// The period of all charts.
    pub(crate) chart_period: MetricPeriod,
    /// The running or the last backup, drill (test restore) or restore.
    pub(crate) operation: Option<Operation>,
    /// The time of the last periodic request for the current view.
    refreshed_at: Timestamp,
    pub(crate) log: Log,
    pub(crate) page_text: PageText,
    pub(crate) connection_loss: Option<ConnectionLoss>,
    pub(crate) mode: Mode,
    pub(crate) notice: Option<Notice>,
    /// Never empty; the last is the current view.
    pub(crate) view_stack: Vec<ViewState>,
}

impl Model {
    pub fn new(options: DisplayOptions, now: Timestamp) -> Model {
        Model {
            options,
            now,
            size: (80, 24),
            user: None,
            context: None,
            cluster: String::new(),
            generation: Generation::default(),
            has_status: false,
            services: Vec::new(),
            nodes: Vec::new(),
            health: None,
            events: VecDeque::new(),
            secrets: Loadable::Loading,
            certificates: Loadable::Loading,
            webhooks: Loadable::Loading,
            deliveries: Loadable::Loading,
            jobs: Loadable::Loading,
            volumes: Loadable::Loading,
            backups: Loadable::Loading,
            backup_listing: BackupListing::default(),
            operations: Loadable::Loading,
            contexts: Loadable::Loading,
            metrics: None,
            chart_period: MetricPeriod::Hour,
            operation: None,
            refreshed_at: now,
            log: Log::default(),
            page_text: PageText::default(),
            connection_loss: None,
            mode: Mode::Browse,
            notice: None,
            view_stack: vec![ViewState::new(View::Services)],
        }
    }

    /// Sets the context name that the header shows.
    pub fn set_context(&mut self, name: &str) {
        self.context = Some(sanitize(name));
    }

    /// Updates the current time.
    pub fn tick(&mut self, now: Timestamp) {
        self.now = now;
    }

    /// The periodic request of the current view, if one is due. Backups have none, because listing them makes every
    /// node read the repository.
    pub fn refresh(&mut self) -> Option<Intent> {
        let interval = match self.current_view().view {
            View::Charts(_) => metrics::STEP,
            View::Operations => PROGRESS_INTERVAL,
            View::Jobs | View::Page(Page::Runs(_)) | View::Volumes | View::Webhooks => REFRESH_INTERVAL,
            _ => return None,
        };

        // The wall clock may have been set back.
        let elapsed = self.now.since(self.refreshed_at).max(self.refreshed_at.since(self.now));
        if elapsed < interval || self.connection_loss.is_some() {
            return None;
        }

        self.refreshed_at = self.now;
        self.view_request()
    }

    /// The width and height of the terminal.
    pub fn size(&self) -> (u16, u16) {
        self.size
    }

    pub fn resize(&mut self, width: u16, height: u16) {
        self.size = (width, height);
        self.page_text.rewrap(self.width());
        self.sync_selection();
    }

    /// The open page, whose text the event loop supplies.
    pub fn page(&self) -> Option<&Page> {
        match &self.current_view().view {
            View::Page(page) => Some(page),
            _ => None,
        }
    }

    pub fn set_page_text(&mut self, lines: Vec<Line<'static>>) {
        self.page_text.set(lines, self.width());
        self.sync_selection();
    }

    /// The text width between the margins.
    pub fn width(&self) -> usize {
        areas(self, self.size.0, self.size.1).body.width.into()
    }

    pub fn service(&self, name: &ServiceName) -> Option<&ServiceStatus> {
        let index = self.services.binary_search_by(|service| service.name.cmp(name)).ok()?;
        self.services.get(index)
    }

    pub fn nodes(&self) -> &[NodeStatus] {
        &self.nodes
    }

    pub fn job(&self, name: &ServiceName) -> Option<&ServiceAttempts> {
        self.jobs.rows().iter().find(|job| job.service == *name)
    }

    fn show_notice(&mut self, text: impl AsRef<str>, failed: bool) {
        self.notice = Some(Notice { text: sanitize(text.as_ref()), failed });
    }

    fn show_info(&mut self, text: impl AsRef<str>) {
        self.show_notice(text, false);
    }

    fn show_error(&mut self, text: impl AsRef<str>) {
        self.show_notice(text, true);
    }

    /// The request for data that the current view needs beyond the regular updates.
    fn view_request(&self) -> Option<Intent> {
        Some(match &self.current_view().view {
            View::Secrets => Intent::Load(Load::Secrets),
            View::Certificates => Intent::Load(Load::Certificates),
            View::Webhooks => Intent::Load(Load::Webhooks),
            View::Deliveries(webhook) => Intent::Load(Load::Deliveries(webhook.clone())),
            View::Jobs | View::Page(Page::Runs(_)) => Intent::Load(Load::Jobs),
            View::Volumes => Intent::Load(Load::Volumes),
            View::Backups | View::Snapshots(_) => Intent::Load(Load::Backups),
            View::Operations => Intent::Load(Load::Operations),
            View::Contexts => Intent::Load(Load::Contexts),
            View::Charts(subject) => Intent::Load(Load::Metrics(subject.clone(), self.chart_period)),
            View::Logs(selector) => Intent::StreamLogs(selector.clone()),
            View::Page(Page::Service(name)) => Intent::Load(Load::History(name.clone())),
            View::Page(Page::Spec(name)) => Intent::Load(Load::Spec(name.clone())),
            View::Page(Page::Why(_))
            | View::Services
            | View::Replicas(_)
            | View::Rollouts
            | View::Nodes
            | View::Events
            | View::Findings
            | View::Report(_)
            | View::Help => return None,
        })
    }

    pub(crate) fn current_view(&self) -> &ViewState {
        self.view_stack.last().expect("the first view stays")
    }

    pub(crate) fn current_view_mut(&mut self) -> &mut ViewState {
        self.view_stack.last_mut().expect("the first view stays")
    }

    /// Opens a view; Escape returns to the previous one.
    pub(crate) fn open(&mut self, view: View) -> Vec<Intent> {
        if self.current_view().view == view {
            return Vec::new();
        }
        let exit_intent = self.exit_intent();
        if self.view_stack.len() >= VIEW_STACK_MAX {
            self.view_stack.remove(1);
        }
        self.view_stack.push(ViewState::new(view));
        self.enter_view(exit_intent)
    }

    /// Opens a view with only the services view below it on the stack.
    pub(crate) fn go_to(&mut self, view: View) -> Vec<Intent> {
        let exit_intent = self.exit_intent();
        self.view_stack = vec![ViewState::new(View::Services)];
        if view != View::Services {
            self.view_stack.push(ViewState::new(view));
        }
        self.enter_view(exit_intent)
    }

    /// Returns to the previous view, if there is one.
    pub(crate) fn back(&mut self) -> Vec<Intent> {
        if self.view_stack.len() < 2 {
            return Vec::new();
        }
        let exit_intent = self.exit_intent();
        self.view_stack.pop();
        self.enter_view(exit_intent)
    }

    /// Shows the current charts for the next longer period, or for the shortest after the longest.
    pub(crate) fn cycle_chart_period(&mut self) -> Vec<Intent> {
        let longer = MetricPeriod::ALL.into_iter().find(|period| *period > self.chart_period);
        self.chart_period = longer.unwrap_or_default();
        self.enter_view(None)
    }

    /// The intent that stops the current view's stream, if it has one.
    fn exit_intent(&self) -> Option<Intent> {
        matches!(self.current_view().view, View::Logs(_)).then_some(Intent::StopLogStream)
    }

    /// Resets the data of the previous view, and requests that of the new one.
    fn enter_view(&mut self, exit_intent: Option<Intent>) -> Vec<Intent> {
        self.log = Log::new(&self.log);
        self.page_text = PageText::default();
        self.deliveries = Loadable::Loading;
        self.metrics = None;
        self.refreshed_at = self.now;
        self.sync_selection();
        exit_intent.into_iter().chain(self.view_request()).collect()
    }

    /// The rows of the current table, filtered and in order.
    pub(crate) fn items(&self) -> Vec<Item<'_>> {
        let view_state = self.current_view();
        let services = self.services.iter();
        let mut items: Vec<Item<'_>> = match &view_state.view {
            View::Services => services.map(Item::Service).collect(),
            View::Rollouts => services.filter(|service| self.has_recent_rollout(service)).map(Item::Rollout).collect(),
            View::Replicas(scope) => {
                let scoped_services =
                    services.filter(|service| !matches!(scope, ReplicaScope::Service(name) if *name != service.name));
                let replicas =
                    scoped_services.flat_map(|service| service.replicas.iter().map(move |replica| (service, replica)));
                let scoped_replicas =
                    replicas.filter(|(_, replica)| !matches!(scope, ReplicaScope::Node(node) if *node != replica.node));
                scoped_replicas.map(|(service, replica)| Item::Replica(service, replica)).collect()
            }
            View::Nodes => self.nodes.iter().map(Item::Node).collect(),
            View::Events => self.events.iter().map(Item::Event).collect(),
            View::Secrets => self.secrets.rows().iter().map(Item::Secret).collect(),
            View::Certificates => self.certificates.rows().iter().map(Item::Certificate).collect(),
            View::Webhooks => self.webhooks.rows().iter().map(Item::Webhook).collect(),
            View::Deliveries(_) => self.deliveries.rows().iter().map(Item::Delivery).collect(),
            View::Findings => self.health.iter().flat_map(|health| &health.findings).map(Item::Finding).collect(),
            View::Jobs => self.jobs.rows().iter().map(Item::Job).collect(),
            View::Volumes => self.volumes.rows().iter().map(Item::Volume).collect(),
            View::Backups => self.backups.rows().iter().map(Item::Backup).collect(),
            View::Snapshots(name) => match self.backup_listing.volume(name) {
                Some(volume) => volume.snapshots.iter().map(|snapshot| Item::Snapshot(volume, snapshot)).collect(),
                None => Vec::new(),
            },
            View::Operations => self.operations.rows().iter().map(Item::Operation).collect(),
            View::Contexts => self.contexts.rows().iter().map(Item::Context).collect(),
            View::Charts(_) | View::Logs(_) | View::Page(_) | View::Report(_) | View::Help => Vec::new(),
        };

        if !view_state.filter.is_empty() {
            items.retain(|item| item.matches(&view_state.filter));
        }

        if let Some((sort, is_reversed)) = view_state.sort {
            if sort != Sort::Name {
                items.stable_sort_by_cached_key(|item| std::cmp::Reverse(item.sort_weight(sort)));
            }
            if is_reversed {
                items.reverse();
            }
        }
        items
    }

    fn has_recent_rollout(&self, service: &ServiceStatus) -> bool {
        let ended = service.last_receipt.as_ref().map(|receipt| receipt.ended);
        service.rollout.is_some() || ended.is_some_and(|ended| ended.0 + ROLLOUT_SHOWN_MS > self.now.0)
    }

    /// The placeholder text for an empty table.
    pub(crate) fn placeholder(&self) -> String {
        if !self.current_view().filter.is_empty() {
            return format!("nothing matches `{}`", self.current_view().filter);
        }
        if !self.has_status {
            return "connecting".to_owned();
        }

        match &self.current_view().view {
            View::Services => "Nothing is deployed. Start with `orca init`, then `orca deploy`.".to_owned(),
            View::Replicas(_) => "no replicas".to_owned(),
            View::Rollouts => "No rollouts are in progress or finished in the last 15 minutes.".to_owned(),
            View::Nodes => "no nodes".to_owned(),
            View::Events => "no events".to_owned(),
            View::Secrets => self.secrets.placeholder("No secrets are set."),
            View::Certificates => self.certificates.placeholder("No service has a domain."),
            View::Webhooks => self.webhooks.placeholder("No webhooks are configured. Press a to add one."),
            View::Deliveries(_) => self.deliveries.placeholder("No delivery has been processed recently."),
            View::Findings => match &self.health {
                Some(_) => "No problems were found.".to_owned(),
                None => "This server does not report findings.".to_owned(),
            },
            View::Jobs => self.jobs.placeholder("There are no jobs. Define one with `[[job]]` in service.toml."),
            View::Volumes => self.volumes.placeholder("There are no volumes."),
            View::Backups | View::Snapshots(_) if self.backup_listing.repository.is_none() => {
                self.backups.placeholder("Backups are not configured. Add `[backup]` to cluster.toml.")
            }
            View::Backups => "No service has a volume to back up.".to_owned(),
            View::Snapshots(_) => "This volume has no backups.".to_owned(),
            View::Operations => self.operations.placeholder("There are no operations."),
            View::Contexts => self.contexts.placeholder("There are no contexts. Add one with `orca context add`."),
            View::Charts(_) | View::Logs(_) | View::Page(_) | View::Report(_) | View::Help => String::new(),
        }
    }

    /// The service that keys act on, and the replica if one is selected.
    pub(crate) fn selected_target(&self) -> Option<(ServiceName, Option<orca_model::id::ReplicaId>)> {
        match &self.current_view().view {
            View::Logs(selector) => return Some((selector.service.clone(), selector.replica)),
            View::Page(page) => return Some((page.service().clone(), None)),
            View::Charts(MetricSubject::Service(service)) => return Some((service.clone(), None)),
            _ => {}
        }
        let item = self.selected()?;
        item.service().map(|service| (service.clone(), item.replica()))
    }

    pub(crate) fn selected(&self) -> Option<Item<'_>> {
        let items = self.items();
        items.get(self.current_view().cursor(&items)).copied()
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.user.as_ref().is_some_and(|user| user.role == Role::Admin)
    }

    pub(crate) fn may_change(&self) -> bool {
        self.user.as_ref().is_some_and(|user| user.role > Role::Viewer)
    }

    pub(crate) fn unhealthy_count(&self) -> usize {
        self.services.iter().filter(|service| service.is_unhealthy()).count()
    }

    /// Moves the selection. `to` receives the current and the last index, and returns the new one.
    pub(crate) fn select(&mut self, to: impl FnOnce(usize, usize) -> usize) {
        let items = self.items();
        let Some(last) = items.len().checked_sub(1) else { return };
        let index = to(self.current_view().cursor(&items), last).min(last);
        let key = items[index].key();
        let view_state = self.current_view_mut();
        view_state.selected_index = index;
        view_state.selected = Some(key);
        self.sync_selection();
    }

    /// Locates the selected row by its key and scrolls it into view.
    pub fn sync_selection(&mut self) {
        let generated_text: Option<Vec<Line<'static>>> = match &self.current_view().view {
            View::Help => Some(help(self)),
            View::Report(report) => Some(report.lines.iter().map(|line| Line::raw(sanitize(line))).collect()),
            _ => None,
        };

        if let Some(lines) = generated_text {
            self.page_text.set(lines, self.width());
        }

        let height = usize::from(areas(self, self.size.0, self.size.1).body.height);
        if !self.current_view().view.is_table() {
            let filter = self.current_view().filter.clone();
            self.page_text.clamp_scroll(&filter, height);
            return;
        }

        let items = self.items();
        let index = self.current_view().cursor(&items);

        // New events are followed while the first row is selected.
        let follows = matches!(self.current_view().view, View::Events | View::Deliveries(_)) && index == 0;
        let selected = items.get(index).filter(|_| !follows).map(Item::key);
        let count = items.len();
        let view_state = self.current_view_mut();
        view_state.selected_index = index;
        view_state.selected = selected;
        view_state.top =
            view_state.top.min(index).max((index + 1).saturating_sub(height)).min(count.saturating_sub(height));
    }
}
