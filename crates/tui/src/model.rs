//! The state of the dashboard: cluster data, the stack of views and pending input.

mod command;
pub mod draw;
mod help;
mod key;
mod operate;

use std::collections::VecDeque;
use std::time::Duration;

use orca_model::diagnosis::health::Health;
use orca_model::event::{Event, EventKind};
use orca_model::id::{Generation, Label, ServiceName};
use orca_model::state::Role;
use orca_model::status::attempt::ServiceAttempts;
use orca_model::status::metrics::{self, MetricHistory, MetricSubject};
use orca_model::status::volume::ListedVolume;
use orca_model::status::{NodeStatus, ServiceState, ServiceStatus, Status};
use orca_model::time::Timestamp;
use ratatui::text::Line;

use self::draw::areas;
use self::help::help;
use crate::Intent;
use crate::backups::{BackupListing, BackupRow};
use crate::form::WebhookForm;
use crate::log::{Log, LogRow, LogSelector};
use crate::operation::{Operation, OperationStep};
use crate::page::{Page, PageText, Report};
use crate::paint::clean;
use crate::rows::{CertificateRow, ContextRow, SecretRow, WebhookRow};
use crate::view::{Item, ReplicaScope, RowKey, Sort, View};

/// The newest are kept; `orca events` has more.
const EVENTS_MAX: usize = 1_000;
/// Views that Escape goes back through.
const PLACES_MAX: usize = 32;
/// A rollout that ended is still among the rollouts for this long.
const ROLLOUT_SHOWN_MS: u64 = 15 * 60 * 1_000;
/// The refresh interval of lists that can change without an event.
const REFRESH: Duration = Duration::from_secs(5);

/// Settings that are fixed for the lifetime of the dashboard.
#[derive(Debug, Clone, Copy)]
pub struct DisplayOptions {
    pub colour: bool,
    /// Formats a time as `2026-01-31 14:02:11`, in the user's time zone.
    pub date: fn(Timestamp) -> String,
}

/// The authenticated user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CurrentUser {
    pub name: String,
    pub role: Role,
    pub project: Option<Label>,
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
    Contexts,
    Metrics(MetricSubject),
    /// Revisions and receipts, for a page.
    History(ServiceName),
    Spec(ServiceName),
}

/// An update from the cluster or the event loop.
#[derive(Debug)]
pub enum ModelUpdate {
    Me(CurrentUser),
    /// The full status, sent after each new connection.
    Status(Box<Status>),
    /// The changes since the previous update.
    Changed {
        generation: Generation,
        services: Vec<ServiceStatus>,
        gone: Vec<ServiceName>,
    },
    Nodes(Vec<NodeStatus>),
    /// `None` if the server does not report it.
    Health(Option<Health>),
    Events(Vec<Event>),
    Lines(LogSelector, Vec<LogRow>),
    /// The log stream ended, with the reason.
    LinesEnded(LogSelector, String),
    Secrets(Vec<SecretRow>),
    Certificates(Vec<CertificateRow>),
    Webhooks(Vec<WebhookRow>),
    /// A webhook's name, and the stored events, oldest first. The model selects those of the webhook.
    Deliveries(String, Vec<Event>),
    Jobs(Vec<ServiceAttempts>),
    Volumes(Vec<ListedVolume>),
    Backups(BackupListing),
    Contexts(Vec<ContextRow>),
    Metrics(MetricSubject, Box<MetricHistory>),
    /// A step of the running backup, drill or restore.
    Step(OperationStep),
    /// The operation has sent its last step, or its stream was interrupted for this reason.
    OperationEnded(Option<String>),
    /// The server accepted or refused the submitted form.
    Saved(Result<(), String>),
    /// Opens a view with this text.
    Report(Report),
    /// The dashboard stays connected to the current cluster.
    SwitchFailed(String),
    /// A load failed, with the server's error message.
    Refused(Load, String),
    /// The server cannot be reached.
    Lost(String),
    /// A change was accepted.
    Done(String),
    /// A change was refused, or something else went wrong.
    Failed(String),
}

/// The loading state of requested rows.
#[derive(Debug)]
pub enum Loadable<T> {
    NotYet,
    Yes(Vec<T>),
    Refused(String),
}

impl<T> Loadable<T> {
    fn rows(&self) -> &[T] {
        match self {
            Loadable::Yes(rows) => rows,
            Loadable::NotYet | Loadable::Refused(_) => &[],
        }
    }

    /// The placeholder text for an empty table.
    fn instead(&self, none: &str) -> String {
        match self {
            Loadable::NotYet => "loading".to_owned(),
            Loadable::Yes(_) => none.to_owned(),
            Loadable::Refused(why) => why.clone(),
        }
    }
}

/// A view with its filter, sort order, selection and scroll position.
#[derive(Debug)]
pub struct ViewState {
    pub view: View,
    pub filter: String,
    /// The order is reversed if the same letter was pressed again.
    pub sort: Option<(Sort, bool)>,
    /// The key of the selected row; `None` while the selection stays on the first row.
    selected: Option<RowKey>,
    /// The last index of the selected row, used if the row disappears.
    at: usize,
    pub top: usize,
}

impl ViewState {
    pub fn new(view: View) -> ViewState {
        ViewState { view, filter: String::new(), sort: None, selected: None, at: 0, top: 0 }
    }

    /// The index of the selected row.
    pub fn cursor(&self, items: &[Item<'_>]) -> usize {
        let there = self.selected.as_ref().and_then(|key| items.iter().position(|item| item.is(key)));
        there.unwrap_or(self.at).min(items.len().saturating_sub(1))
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
    Ask(String, Intent),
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
    pub why: String,
}

#[derive(Debug)]
pub struct Model {
    pub(crate) setup: DisplayOptions,
    pub(crate) now: Timestamp,
    pub(crate) size: (u16, u16),
    pub(crate) me: Option<CurrentUser>,
    pub(crate) context: Option<String>,
    pub(crate) cluster: String,
    pub(crate) generation: Generation,
    pub(crate) is_known: bool,
    pub(crate) services: Vec<ServiceStatus>,
    pub(crate) nodes: Vec<NodeStatus>,
    pub(crate) health: Option<Health>,
    /// Newest first.
    pub(crate) events: VecDeque<Event>,
    pub(crate) secrets: Loadable<SecretRow>,
    pub(crate) certificates: Loadable<CertificateRow>,
    pub(crate) webhooks: Loadable<WebhookRow>,
    /// Those of the webhook in the current view, newest first.
    pub(crate) deliveries: Loadable<Event>,
    pub(crate) jobs: Loadable<ServiceAttempts>,
    pub(crate) volumes: Loadable<ListedVolume>,
    pub(crate) backups: Loadable<BackupRow>,
    /// The source of `backups`.
    pub(crate) backup_listing: BackupListing,
    pub(crate) contexts: Loadable<ContextRow>,
    /// The history in the current view, or the reason why there is none.
    pub(crate) metrics: Option<Result<Box<MetricHistory>, String>>,
    /// The running or the last backup, drill or restore.
    pub(crate) operation: Option<Operation>,
    /// The time of the last periodic request for the current view.
    refreshed: Timestamp,
    pub(crate) log: Log,
    pub(crate) text: PageText,
    pub(crate) lost: Option<ConnectionLoss>,
    pub(crate) mode: Mode,
    pub(crate) notice: Option<Notice>,
    /// Never empty; the last is the current view.
    pub(crate) places: Vec<ViewState>,
}

impl Model {
    pub fn new(setup: DisplayOptions, now: Timestamp) -> Model {
        Model {
            setup,
            now,
            size: (80, 24),
            me: None,
            context: None,
            cluster: String::new(),
            generation: Generation::default(),
            is_known: false,
            services: Vec::new(),
            nodes: Vec::new(),
            health: None,
            events: VecDeque::new(),
            secrets: Loadable::NotYet,
            certificates: Loadable::NotYet,
            webhooks: Loadable::NotYet,
            deliveries: Loadable::NotYet,
            jobs: Loadable::NotYet,
            volumes: Loadable::NotYet,
            backups: Loadable::NotYet,
            backup_listing: BackupListing::default(),
            contexts: Loadable::NotYet,
            metrics: None,
            operation: None,
            refreshed: now,
            log: Log::default(),
            text: PageText::default(),
            lost: None,
            mode: Mode::Browse,
            notice: None,
            places: vec![ViewState::new(View::Services)],
        }
    }

    /// Sets the context name that the header shows.
    pub fn set_context(&mut self, name: &str) {
        self.context = Some(clean(name));
    }

    /// Updates the current time.
    pub fn tick(&mut self, now: Timestamp) {
        self.now = now;
    }

    /// The periodic request of the current view, if one is due. Backups have none, because listing them makes every
    /// node read the repository.
    pub fn refresh(&mut self) -> Option<Intent> {
        let interval = match self.place().view {
            View::Charts(_) => metrics::STEP,
            View::Jobs | View::Page(Page::Runs(_)) | View::Volumes | View::Webhooks => REFRESH,
            _ => return None,
        };
        // The wall clock may have been set back.
        let elapsed = self.now.since(self.refreshed).max(self.refreshed.since(self.now));
        if elapsed < interval || self.lost.is_some() {
            return None;
        }
        self.refreshed = self.now;
        self.wanted()
    }

    /// The width and height of the terminal.
    pub fn size(&self) -> (u16, u16) {
        self.size
    }

    pub fn resize(&mut self, width: u16, height: u16) {
        self.size = (width, height);
        self.text.fit(self.width());
        self.settle();
    }

    /// The open page, whose text the event loop supplies.
    pub fn page(&self) -> Option<&Page> {
        match &self.place().view {
            View::Page(page) => Some(page),
            _ => None,
        }
    }

    pub fn write_page(&mut self, lines: Vec<Line<'static>>) {
        self.text.set(lines, self.width());
        self.settle();
    }

    /// The text width between the margins.
    pub fn width(&self) -> usize {
        areas(self, self.size.0, self.size.1).body.width.into()
    }

    pub fn service(&self, name: &ServiceName) -> Option<&ServiceStatus> {
        let at = self.services.binary_search_by(|service| service.name.cmp(name)).ok()?;
        self.services.get(at)
    }

    pub fn nodes(&self) -> &[NodeStatus] {
        &self.nodes
    }

    pub fn job(&self, name: &ServiceName) -> Option<&ServiceAttempts> {
        self.jobs.rows().iter().find(|job| job.service == *name)
    }

    /// Applies an update, and may request more data. [`Model::settle`] locates the selected row once before the next
    /// frame, regardless of the number of updates.
    pub fn learn(&mut self, fact: ModelUpdate) -> Vec<Intent> {
        let mut intents = Vec::new();
        match fact {
            ModelUpdate::Me(me) => self.me = Some(me),
            ModelUpdate::Status(status) => {
                let Status { cluster, generation, nodes, mut services, health, .. } = *status;
                self.health = health;
                services.sort_by(|one, other| one.name.cmp(&other.name));
                (self.cluster, self.generation, self.nodes, self.services) =
                    (clean(&cluster), generation, nodes, services);
                self.is_known = true;
                self.lost = None;
                intents.extend(self.wanted());
            }
            ModelUpdate::Changed { generation, services, gone } => {
                self.generation = self.generation.max(generation);
                self.services.retain(|service| !gone.contains(&service.name));
                for service in services {
                    if self.is_news_for_page(&service) {
                        intents.extend(self.wanted());
                    }
                    match self.services.binary_search_by(|known| known.name.cmp(&service.name)) {
                        Ok(at) => self.services[at] = service,
                        Err(at) => self.services.insert(at, service),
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
                    intents.extend(self.outdated(event.kind).map(Intent::Load));
                    self.events.push_front(event);
                }
                self.events.truncate(EVENTS_MAX);
                intents.dedup();
            }
            ModelUpdate::Lines(of, lines) if self.reads(&of) => self.log.add(lines),
            ModelUpdate::LinesEnded(of, why) if self.reads(&of) => self.log.ended = Some(clean(&why)),
            ModelUpdate::Lines(..) | ModelUpdate::LinesEnded(..) => {}
            ModelUpdate::Secrets(secrets) => self.secrets = Loadable::Yes(secrets),
            ModelUpdate::Certificates(certificates) => self.certificates = Loadable::Yes(certificates),
            ModelUpdate::Webhooks(webhooks) => self.webhooks = Loadable::Yes(webhooks),
            ModelUpdate::Deliveries(webhook, events) if self.needs(Load::Deliveries(webhook.clone())) => {
                let prefix = format!("{webhook}: ");
                let pushes = events.into_iter().rev().filter(|event| is_push(event.kind));
                self.deliveries = Loadable::Yes(pushes.filter(|event| event.text.starts_with(&prefix)).collect());
            }
            ModelUpdate::Metrics(subject, history) if self.needs(Load::Metrics(subject.clone())) => {
                self.metrics = Some(Ok(history));
            }
            ModelUpdate::Deliveries(..) | ModelUpdate::Metrics(..) => {}
            ModelUpdate::Jobs(mut jobs) => {
                jobs.retain(|service| service.job);
                self.jobs = Loadable::Yes(jobs);
            }
            ModelUpdate::Volumes(volumes) => self.volumes = Loadable::Yes(volumes),
            ModelUpdate::Backups(listing) => {
                (self.backups, self.backup_listing) = (Loadable::Yes(listing.rows()), listing);
            }
            ModelUpdate::Contexts(contexts) => self.contexts = Loadable::Yes(contexts),
            ModelUpdate::Step(step) => {
                if let Some(operation) = &mut self.operation {
                    operation.add(step);
                }
            }
            ModelUpdate::OperationEnded(interruption) => intents.extend(self.end_operation(interruption.as_deref())),
            ModelUpdate::Saved(result) => self.end_submission(result),
            ModelUpdate::Report(report) => intents.extend(self.open(View::Report(report))),
            ModelUpdate::SwitchFailed(why) => {
                self.mode = Mode::Browse;
                self.say(why, true);
            }
            ModelUpdate::Refused(Load::Jobs, why) => self.jobs = Loadable::Refused(clean(&why)),
            ModelUpdate::Refused(Load::Volumes, why) => self.volumes = Loadable::Refused(clean(&why)),
            ModelUpdate::Refused(Load::Contexts, why) => self.contexts = Loadable::Refused(clean(&why)),
            ModelUpdate::Refused(Load::Backups, why) => {
                (self.backups, self.backup_listing) = (Loadable::Refused(clean(&why)), BackupListing::default());
            }
            ModelUpdate::Refused(load @ (Load::Deliveries(_) | Load::Metrics(_)), _) if !self.needs(load.clone()) => {}
            ModelUpdate::Refused(Load::Deliveries(_), why) => self.deliveries = Loadable::Refused(clean(&why)),
            ModelUpdate::Refused(Load::Metrics(_), why) => self.metrics = Some(Err(clean(&why))),
            ModelUpdate::Refused(Load::Secrets, why) => self.secrets = Loadable::Refused(clean(&why)),
            ModelUpdate::Refused(Load::Certificates, why) => self.certificates = Loadable::Refused(clean(&why)),
            ModelUpdate::Refused(Load::Webhooks, why) => self.webhooks = Loadable::Refused(clean(&why)),
            ModelUpdate::Refused(Load::History(_) | Load::Spec(_), why) | ModelUpdate::Failed(why) => {
                self.say(why, true);
            }
            ModelUpdate::Done(text) => self.say(text, false),
            ModelUpdate::Lost(why) => {
                let since = self.lost.as_ref().map_or(self.now, |lost| lost.since);
                self.lost = Some(ConnectionLoss { since, why: clean(&why) });
            }
        }
        intents
    }

    fn say(&mut self, text: impl AsRef<str>, failed: bool) {
        self.notice = Some(Notice { text: clean(text.as_ref()), failed });
    }

    /// The result is also a notice, because the user may have left the backups view.
    fn end_operation(&mut self, interruption: Option<&str>) -> Option<Intent> {
        let operation = self.operation.as_mut()?;
        operation.end(interruption, self.now);
        let (text, failed) = (format!("{} {}", operation.title(), operation.outcome(self.now)), operation.has_failed());
        self.say(text, failed);
        self.needs(Load::Backups).then_some(Intent::Load(Load::Backups))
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
        if let Err(why) = result {
            self.say(why, true);
        }
    }

    /// Whether the current view shows this data.
    fn needs(&self, load: Load) -> bool {
        self.wanted() == Some(Intent::Load(load))
    }

    fn reads(&self, of: &LogSelector) -> bool {
        matches!(&self.place().view, View::Logs(looked_at) if looked_at == of)
    }

    /// Whether this service status makes the open page out of date.
    fn is_news_for_page(&self, service: &ServiceStatus) -> bool {
        self.page().is_some_and(|page| !matches!(page, Page::Why(_)) && *page.service() == service.name)
            && self
                .service(&service.name)
                .is_none_or(|known| (known.revision, &known.last_receipt) != (service.revision, &service.last_receipt))
    }

    /// The displayed data that an event invalidates.
    fn outdated(&self, kind: EventKind) -> Option<Load> {
        match (&self.place().view, kind) {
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
                EventKind::RunAsked | EventKind::RunStarted | EventKind::RunDone | EventKind::RunFailed,
            ) => Some(Load::Jobs),
            (
                View::Backups | View::Snapshots(_),
                EventKind::BackupMade
                | EventKind::BackupFailed
                | EventKind::BackupDrilled
                | EventKind::BackupRestored
                | EventKind::SettingsChanged
                | EventKind::VolumeMoved,
            ) => Some(Load::Backups),
            _ => None,
        }
    }

    /// The request for data that the current view needs beyond the regular updates.
    fn wanted(&self) -> Option<Intent> {
        Some(match &self.place().view {
            View::Secrets => Intent::Load(Load::Secrets),
            View::Certificates => Intent::Load(Load::Certificates),
            View::Webhooks => Intent::Load(Load::Webhooks),
            View::Deliveries(webhook) => Intent::Load(Load::Deliveries(webhook.clone())),
            View::Jobs | View::Page(Page::Runs(_)) => Intent::Load(Load::Jobs),
            View::Volumes => Intent::Load(Load::Volumes),
            View::Backups | View::Snapshots(_) => Intent::Load(Load::Backups),
            View::Contexts => Intent::Load(Load::Contexts),
            View::Charts(subject) => Intent::Load(Load::Metrics(subject.clone())),
            View::Logs(of) => Intent::Read(of.clone()),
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

    pub(crate) fn place(&self) -> &ViewState {
        self.places.last().expect("the first view stays")
    }

    pub(crate) fn place_mut(&mut self) -> &mut ViewState {
        self.places.last_mut().expect("the first view stays")
    }

    /// Opens a view; Escape returns to the previous one.
    pub(crate) fn open(&mut self, view: View) -> Vec<Intent> {
        if self.place().view == view {
            return Vec::new();
        }
        let left = self.leave();
        if self.places.len() >= PLACES_MAX {
            self.places.remove(1);
        }
        self.places.push(ViewState::new(view));
        self.arrive(left)
    }

    /// Opens a view with only the services view below it on the stack.
    pub(crate) fn go_to(&mut self, view: View) -> Vec<Intent> {
        let left = self.leave();
        self.places = vec![ViewState::new(View::Services)];
        if view != View::Services {
            self.places.push(ViewState::new(view));
        }
        self.arrive(left)
    }

    /// Returns to the previous view, if there is one.
    pub(crate) fn back(&mut self) -> Vec<Intent> {
        if self.places.len() < 2 {
            return Vec::new();
        }
        let left = self.leave();
        self.places.pop();
        self.arrive(left)
    }

    fn leave(&self) -> Option<Intent> {
        matches!(self.place().view, View::Logs(_)).then_some(Intent::StopReading)
    }

    fn arrive(&mut self, left: Option<Intent>) -> Vec<Intent> {
        self.log = Log::new(&self.log);
        self.text = PageText::default();
        (self.deliveries, self.metrics, self.refreshed) = (Loadable::NotYet, None, self.now);
        self.settle();
        left.into_iter().chain(self.wanted()).collect()
    }

    /// The rows of the present table, filtered and in order.
    pub(crate) fn items(&self) -> Vec<Item<'_>> {
        let place = self.place();
        let services = || self.services.iter();
        let mut items: Vec<Item<'_>> = match &place.view {
            View::Services => services().map(Item::Service).collect(),
            View::Rollouts => services().filter(|service| self.is_rolled_out(service)).map(Item::Rollout).collect(),
            View::Replicas(of) => {
                let wanted =
                    services().filter(|service| !matches!(of, ReplicaScope::Service(name) if *name != service.name));
                let all = wanted.flat_map(|service| service.replicas.iter().map(move |replica| (service, replica)));
                let there = all.filter(|(_, replica)| !matches!(of, ReplicaScope::Node(node) if *node != replica.node));
                there.map(|(service, replica)| Item::Replica(service, replica)).collect()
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
            View::Contexts => self.contexts.rows().iter().map(Item::Context).collect(),
            View::Charts(_) | View::Logs(_) | View::Page(_) | View::Report(_) | View::Help => Vec::new(),
        };
        if !place.filter.is_empty() {
            items.retain(|item| item.matches(&place.filter));
        }
        if let Some((sort, backwards)) = place.sort {
            if sort != Sort::Name {
                items.sort_by_cached_key(|item| std::cmp::Reverse(item.weight(sort)));
            }
            if backwards {
                items.reverse();
            }
        }
        items
    }

    fn is_rolled_out(&self, service: &ServiceStatus) -> bool {
        let ended = service.last_receipt.as_ref().map(|receipt| receipt.ended);
        service.rollout.is_some() || ended.is_some_and(|ended| ended.0 + ROLLOUT_SHOWN_MS > self.now.0)
    }

    /// The placeholder text for an empty table.
    pub(crate) fn instead(&self) -> String {
        if !self.place().filter.is_empty() {
            return format!("nothing matches `{}`", self.place().filter);
        }
        if !self.is_known {
            return "connecting".to_owned();
        }
        match &self.place().view {
            View::Services => "Nothing is deployed. Start with `orca init`, then `orca deploy`.".to_owned(),
            View::Replicas(_) => "no replicas".to_owned(),
            View::Rollouts => "No rollouts are in progress or finished in the last 15 minutes.".to_owned(),
            View::Nodes => "no nodes".to_owned(),
            View::Events => "no events".to_owned(),
            View::Secrets => self.secrets.instead("No secrets are set."),
            View::Certificates => self.certificates.instead("No service has a domain."),
            View::Webhooks => self.webhooks.instead("No webhooks are configured. Press a to add one."),
            View::Deliveries(_) => self.deliveries.instead("No delivery has been processed recently."),
            View::Findings => match &self.health {
                Some(_) => "No problems were found.".to_owned(),
                None => "This server does not report findings.".to_owned(),
            },
            View::Jobs => self.jobs.instead("There are no jobs. Define one with `[[job]]` in service.toml."),
            View::Volumes => self.volumes.instead("There are no volumes."),
            View::Backups | View::Snapshots(_) if self.backup_listing.repository.is_none() => {
                self.backups.instead("Backups are not configured. Add `[backup]` to cluster.toml.")
            }
            View::Backups => "No service has a volume to back up.".to_owned(),
            View::Snapshots(_) => "This volume has no backups.".to_owned(),
            View::Contexts => self.contexts.instead("There are no contexts. Add one with `orca context add`."),
            View::Charts(_) | View::Logs(_) | View::Page(_) | View::Report(_) | View::Help => String::new(),
        }
    }

    /// The service that keys act on, and the replica if one is selected.
    pub(crate) fn target(&self) -> Option<(ServiceName, Option<orca_model::id::ReplicaId>)> {
        match &self.place().view {
            View::Logs(of) => return Some((of.service.clone(), of.replica)),
            View::Page(page) => return Some((page.service().clone(), None)),
            View::Charts(MetricSubject::Service(service)) => return Some((service.clone(), None)),
            _ => {}
        }
        let item = self.selected()?;
        item.service().map(|service| (service.clone(), item.replica()))
    }

    pub(crate) fn selected(&self) -> Option<Item<'_>> {
        let items = self.items();
        items.get(self.place().cursor(&items)).copied()
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.me.as_ref().is_some_and(|me| me.role == Role::Admin)
    }

    pub(crate) fn may_change(&self) -> bool {
        self.me.as_ref().is_some_and(|me| me.role > Role::Viewer)
    }

    pub(crate) fn troubled(&self) -> usize {
        let is_bad =
            |state| matches!(state, ServiceState::Degraded | ServiceState::Failing | ServiceState::CrashLooping);
        self.services.iter().filter(|service| is_bad(service.state)).count()
    }

    /// Moves the selection.
    pub(crate) fn select(&mut self, to: impl FnOnce(usize, usize) -> usize) {
        let items = self.items();
        let Some(last) = items.len().checked_sub(1) else { return };
        let at = to(self.place().cursor(&items), last).min(last);
        let key = items[at].key();
        let place = self.place_mut();
        (place.at, place.selected) = (at, Some(key));
        self.settle();
    }

    /// Locates the selected row by its key and scrolls it into view.
    pub fn settle(&mut self) {
        let own_text: Option<Vec<Line<'static>>> = match &self.place().view {
            View::Help => Some(help(self)),
            View::Report(report) => Some(report.lines.iter().map(|line| Line::raw(clean(line))).collect()),
            _ => None,
        };
        if let Some(lines) = own_text {
            self.text.set(lines, self.width());
        }
        let height = usize::from(areas(self, self.size.0, self.size.1).body.height);
        if !self.place().view.is_table() {
            let filter = self.place().filter.clone();
            self.text.settle(&filter, height);
            return;
        }
        let items = self.items();
        let at = self.place().cursor(&items);
        // New events are followed while the first row is selected.
        let follows = matches!(self.place().view, View::Events | View::Deliveries(_)) && at == 0;
        let selected = items.get(at).filter(|_| !follows).map(Item::key);
        let count = items.len();
        let place = self.place_mut();
        place.at = at;
        place.selected = selected;
        place.top = place.top.min(at).max((at + 1).saturating_sub(height)).min(count.saturating_sub(height));
    }
}

/// Whether the event records the result of a webhook delivery. Its text starts with the webhook's name and a colon.
fn is_push(kind: EventKind) -> bool {
    matches!(kind, EventKind::Pushed | EventKind::PushFailed)
}
