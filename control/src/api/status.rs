//! Handles the read-only requests: status, diagnoses, history, nodes and live progress.
//!
//! Stored facts, such as revisions, are read from the cluster state. Facts about running replicas come from the
//! leader's [`Overview`], which combines that state with the reports of the nodes.
//!
//! A *watch* is a request that stays open and streams [`Progress`] messages. It repeatedly *scans* its services, which
//! means that it compares their status with the one that it last sent. An *evaluation* is a run of the health checks,
//! and its *findings* are the problems that they detect.
//!
//! If the cluster has no quorum, a client can ask for a [`stale`] read, which a server answers from its own copy of the
//! state. That server has no reports, so the facts that depend on them are *masked*: they are shown as unknown.

pub mod events;

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::verdict::trace;
use orca_diagnose::certificate::status::HttpsHosts;
use orca_diagnose::health::{DiskProbe, Evaluation, Scope};
use orca_diagnose::status;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::Refusal;
use orca_model::event::Event;
use orca_model::id::{Revision, ServiceName};
use orca_model::limit::Limits;
use orca_model::report::disk::Disk;
use orca_model::rights::Projects;
use orca_model::spec::Source;
use orca_model::state::attempt::AttemptPurpose;
use orca_model::state::{DeployedService, Receipt, Window};
use orca_model::status::{NodeStatus, ServiceStatus};
use orca_model::time::Timestamp;
use orca_wire::message::client::{Progress, Refused, Response, RevisionInfo};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::health::{self, LogWait};
use crate::auth::{Action, Caller, Object, Verb};
use crate::clock::{monotonic_now, now};
use crate::core::{ApiResult, Core, ItemStream, STREAM_QUEUE_CAPACITY, actor_name, stale};
use crate::leader::Overview;
use crate::raft::RaftId;
use crate::refusal::{invalid_request, no_service, refusal_to_error};

/// The pause between scans of a watch, per watched service. While hundreds of services are rolling out, the overview
/// changes continuously, and the watch would otherwise scan without a break.
const SCAN_DELAY_PER_SERVICE: Duration = Duration::from_micros(100);
/// The most services that one watch may name. A deploy can replace all services of the cluster with others.
const WATCHED_SERVICES_MAX: usize = 2 * Limits::CURRENT.services as usize;
/// The minimum pause between scans of a watch of all services, whose usage is measured continuously.
const SCAN_DELAY_ALL: Duration = Duration::from_millis(200);
/// The minimum interval between updates to a watch of all services when only counters have changed.
const COUNTER_UPDATE_INTERVAL: Duration = Duration::from_secs(5);
/// How often a watch of all services evaluates their findings.
const EVALUATION_INTERVAL: Duration = Duration::from_secs(2);

pub async fn status(core: &Core, caller: &Caller, service: Option<ServiceName>) -> ApiResult {
    core.authorize(caller, Verb::See, requested_object(caller, service.as_ref()))?;

    let disk = health::probe_disk_briefly(core).await;
    let overview = core.overview().await?;
    let is_selected = |name: &ServiceName| match &service {
        Some(requested) => name == requested,
        None => caller.can_see(overview.state.owner(&name.project)),
    };
    let mut status = status::status_of(overview.view(monotonic_now()), &overview.waiting, is_selected);

    add_node_details(core, caller, &mut status.nodes);
    // The public DNS names concern the whole cluster, so a caller who is limited to a project does not get them.
    if caller.projects.is_none() {
        status.public_dns = status::public_names(&overview.state);
    }

    if stale::is_active() {
        status.services.iter_mut().for_each(stale::mask_service);
    }

    let scope = service.as_ref().map_or_else(|| health::visible_scope(caller), Scope::Service);
    let evaluation = health::evaluate_scope(core, &overview, scope, disk, LogWait::Brief).await;
    for service_status in &mut status.services {
        evaluation.apply(service_status);
    }
    status.health = Some(evaluation.health);

    match service {
        Some(service) if status.services.is_empty() => Err(no_service(&service)),
        Some(_) | None => Ok(Response::Status(Box::new(status))),
    }
}

pub async fn why(core: &Arc<Core>, caller: &Caller, service: ServiceName) -> ApiResult {
    core.authorize(caller, Verb::See, Object::Project(&service.project))?;

    let disk = health::probe_disk(core).await;
    let overview = core.overview().await?;
    let status = service_status(&overview, &HttpsHosts::new(&overview.state), &service);
    let mut status = status.ok_or_else(|| no_service(&service))?;
    if stale::is_active() {
        stale::mask_service(&mut status);
    }

    let evaluation =
        health::evaluate_scope(core, &overview, Scope::Service(&service), disk, LogWait::Interactive).await;
    evaluation.apply(&mut status);
    Ok(Response::Why {
        diagnosis: status.diagnosis.clone(),
        service: Box::new(status),
        checks: evaluation.health.checks,
    })
}

pub async fn history(core: &Core, caller: &Caller, service: ServiceName) -> ApiResult {
    core.authorize(caller, Verb::See, Object::Project(&service.project))?;
    let state = core.read().await?;
    let deployed = state.services.get(&service).ok_or_else(|| no_service(&service))?;

    let revisions = deployed.revisions.iter().map(|(revision, record)| RevisionInfo {
        revision: *revision,
        at: record.at,
        by: actor_name(&record.by),
        note: record.note.clone(),
        source: match &record.spec.source {
            Source::Image(image) => image.clone(),
            Source::Module(module) => module.path.clone(),
        },
        digest: match &record.spec.source {
            Source::Image(_) => record.digest.clone(),
            Source::Module(module) => module.digest.as_ref().map(|digest| format!("sha256:{digest}")),
        },
        replicas: record.spec.replicas,
        is_target: deployed.target == *revision,
        is_settled: deployed.settled == Some(*revision),
        rescale_of: trace::rescale_of(deployed, *revision),
        commit: record.commit.clone(),
        compared_with: deployed.replaced_revision(*revision),
        changes: deployed.changes_of(*revision),
    });

    let revisions = revisions.collect();
    let receipts = deployed.receipts.iter().map(Receipt::without_counters).collect();
    Ok(Response::History { service, revisions, receipts })
}

/// Returns the spec of a service. Only callers who could have written it may read it: `env` may contain passwords.
pub async fn spec(core: &Core, caller: &Caller, service: ServiceName) -> ApiResult {
    core.authorize(caller, Action::EXPORT_SERVICES, Object::Project(&service.project))?;
    let state = core.read().await?;
    let deployed = state.services.get(&service).ok_or_else(|| no_service(&service))?;
    Ok(Response::Spec { revision: deployed.target, spec: Box::new(deployed.spec().clone()), service })
}

/// As [`spec`], for any stored revision.
pub async fn revision_spec(core: &Core, caller: &Caller, service: ServiceName, revision: Revision) -> ApiResult {
    core.authorize(caller, Action::EXPORT_SERVICES, Object::Project(&service.project))?;
    let state = core.read().await?;
    let deployed = state.services.get(&service).ok_or_else(|| no_service(&service))?;

    match deployed.revisions.get(&revision) {
        Some(record) => Ok(Response::Spec { service, revision, spec: Box::new(record.spec.clone()) }),
        None => Err(refusal_to_error(Refusal::NoRevision { service, revision })),
    }
}

/// The executions of jobs and one-off commands of this service, or of all services that are visible to the caller and
/// have any.
pub async fn attempts(core: &Core, caller: &Caller, service: Option<ServiceName>) -> ApiResult {
    core.authorize(caller, Verb::See, requested_object(caller, service.as_ref()))?;

    let overview = core.overview().await?;
    let view = overview.view(monotonic_now());

    let is_selected = |name: &ServiceName, deployed: &DeployedService| match &service {
        Some(requested) => name == requested,
        None => {
            let is_job_or_has_attempts = deployed.spec().job.is_some() || !deployed.attempts.is_empty();
            is_job_or_has_attempts && caller.can_see(overview.state.owner(&name.project))
        }
    };
    let selected = overview.state.services.iter().filter(|(name, deployed)| is_selected(name, deployed));
    let mut services: Vec<_> =
        selected.map(|(name, deployed)| status::attempt::attempts(view, name, deployed)).collect();

    // The arguments of a command can contain a password, so only those who may run commands see them.
    for history in &mut services {
        if core.authorize(caller, Verb::Exec, Object::Project(&history.service.project)).is_ok() {
            continue;
        }
        for attempt in &mut history.attempts {
            if let AttemptPurpose::Command { command } = &mut attempt.purpose {
                command.truncate(1);
            }
        }
    }

    match service {
        Some(service) if services.is_empty() => Err(no_service(&service)),
        Some(_) | None => Ok(Response::Attempts { services }),
    }
}

/// Returns the source of Orca releases. Every caller may read it, since any user may need to update the CLI.
pub fn update_source(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::See, caller.scope())?;
    Ok(Response::UpdateSource { update: core.raft.state().settings.update.clone() })
}

/// Nodes are shared by all projects, so every token sees them.
pub async fn nodes(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::See, caller.scope())?;
    let overview = core.overview().await?;
    let mut nodes = status::nodes(overview.view(monotonic_now()));
    add_node_details(core, caller, &mut nodes);
    Ok(Response::Nodes { nodes })
}

/// The object to authorize for a request about one service or, without one, about all that are visible to the caller.
fn requested_object<'a>(caller: &'a Caller, service: Option<&'a ServiceName>) -> Object<'a> {
    match service {
        Some(service) => Object::Project(&service.project),
        None => caller.scope(),
    }
}

/// Marks the leader, which the overview does not name. In a stale read, masks the unknown facts instead.
fn add_node_details(core: &Core, caller: &Caller, nodes: &mut [NodeStatus]) {
    // The other disks have the host directories of any project.
    for facts in nodes.iter_mut().filter(|_| caller.projects.is_some()).filter_map(|node| node.facts.as_mut()) {
        facts.disks.retain(Disk::is_shared);
    }

    if stale::is_active() {
        stale::mask_nodes(core, nodes);
        return;
    }

    let leader = core.raft.metrics().leader;
    for node in nodes {
        node.is_leader = leader.map(RaftId::node) == Some(node.id);
    }
}

/// The services that a watch covers.
#[derive(Debug)]
enum WatchTarget {
    Named(Vec<ServiceName>),
    /// All services visible to the caller, including those created later.
    All {
        /// The projects to which the caller is limited, if any.
        projects: Option<Projects>,
    },
}

impl WatchTarget {
    /// The services to scan. For [`WatchTarget::All`] they are sorted, which `remove_unlisted` relies on.
    fn names(&self, overview: &Overview) -> Vec<ServiceName> {
        match self {
            WatchTarget::Named(names) => names.clone(),
            WatchTarget::All { projects } => {
                let state = &overview.state;
                let is_visible =
                    |name: &ServiceName| projects.as_ref().is_none_or(|own| own.contains(state.owner(&name.project)));
                state.services.keys().filter(|name| is_visible(name)).cloned().collect()
            }
        }
    }

    fn scan_delay(&self) -> Duration {
        match self {
            WatchTarget::Named(names) => SCAN_DELAY_PER_SERVICE * u32::try_from(names.len()).unwrap_or(u32::MAX),
            WatchTarget::All { .. } => SCAN_DELAY_ALL,
        }
    }
}

/// Sends the status of these services, or of all if none is named, and again on every change: in full, or only the
/// differences with `only_changes`.
pub async fn watch(
    core: &Arc<Core>,
    caller: &Caller,
    services: Vec<ServiceName>,
    only_changes: bool,
) -> Result<ItemStream<Progress>, Refused> {
    if services.len() > WATCHED_SERVICES_MAX {
        let count = services.len();
        let message = format!("there are {count} services; one request can watch at most {WATCHED_SERVICES_MAX}");
        return Err(invalid_request(message, None));
    }

    for service in &services {
        core.authorize(caller, Verb::See, Object::Project(&service.project))?;
    }
    let target = if services.is_empty() {
        core.authorize(caller, Verb::See, caller.scope())?;
        WatchTarget::All { projects: caller.projects.clone() }
    } else {
        WatchTarget::Named(services)
    };

    // If this server cannot provide an overview, the request is refused before the stream starts.
    core.overview().await?;

    let (sender, progress) = mpsc::channel(STREAM_QUEUE_CAPACITY);
    let core = core.clone();
    orca_task::spawn(async move {
        tokio::select! {
            () = send_updates(&core, &target, only_changes, &sender) => {}
            () = sender.closed() => {}
            // Only a leader has reports. The end of the stream makes the client reconnect.
            () = core.leadership_lost() => {}
        }
    });
    Ok(progress)
}

/// Scans the watched services whenever the overview changes, and sends a message if a status or an event is new.
async fn send_updates(
    core: &Core,
    target: &WatchTarget,
    only_changes: bool,
    sender: &mpsc::Sender<Result<Progress, Refused>>,
) {
    let mut overviews = core.overview.clone();
    let covers_all_services = matches!(target, WatchTarget::All { .. });
    let mut sent = SentProgress { covers_all_services, ..SentProgress::default() };
    let mut last_event_index = None;
    let mut evaluated_at: Option<Timestamp> = None;

    loop {
        let overview = Overview::clone(&overviews.borrow_and_update());

        // An overview has a term once this server acts as the leader. Until then, as right after an election, nothing
        // is scanned, and the client keeps the last status that it received.
        if overview.term.is_some() {
            // A watch of all services also shows findings, which are refreshed less often than the statuses.
            if let WatchTarget::All { projects } = target
                && evaluated_at.is_none_or(|at| monotonic_now().since(at) >= EVALUATION_INTERVAL)
            {
                let scope = projects.as_ref().map_or(Scope::Cluster, Scope::Projects);
                // A watch does not probe the leader's disk, so it has no result of a probe to pass.
                let disk = DiskProbe::Pending;
                let evaluating = health::evaluate_scope(core, &overview, scope, disk, LogWait::Brief);
                sent.evaluation = Box::pin(evaluating).await;
                evaluated_at = Some(monotonic_now());
            }

            let services = target.names(&overview);
            let ScanResult { statuses, removed, has_changes } = sent.scan(&overview, &services, only_changes, now());

            let events = new_events(&overview, &services, last_event_index);
            if let Some(newest) = overview.state.events.back() {
                last_event_index = Some(newest.index);
            }

            if has_changes || !events.is_empty() {
                // A full message lists every service, so it needs no list of the removed ones.
                let removed = only_changes.then_some(removed);
                let progress =
                    Progress { generation: overview.state.generation, at: now(), services: statuses, events, removed };
                if sender.send(Ok(progress)).await.is_err() {
                    return;
                }
            }

            sleep(target.scan_delay()).await;
        }

        if overviews.changed().await.is_err() {
            return;
        }
    }
}

/// The data last sent to the client of a watch, with which the next scan is compared.
#[derive(Debug, Default)]
struct SentProgress {
    /// The status of each service, without its traffic counters, which are in `sent_counters`.
    services: SortedMap<ServiceName, ServiceStatus>,
    has_scanned: bool,
    /// Whether the target is [`WatchTarget::All`]. Only such a watch is updated when just the counters have changed.
    covers_all_services: bool,
    /// The counters last sent for each service, and the time at which they were sent.
    sent_counters: SortedMap<ServiceName, (Timestamp, Window)>,
    /// The latest findings. A watch of named services follows a rollout, and has none.
    evaluation: Evaluation,
}

/// The result of comparing the watched services with the [`SentProgress`].
#[derive(Debug)]
struct ScanResult {
    /// The statuses to send: those that have changed with `only_changes`, and otherwise all.
    statuses: Vec<ServiceStatus>,
    /// The services that were removed since the last scan.
    removed: Vec<ServiceName>,
    /// Whether a message is due. It always is after the first scan, even if there are no services.
    has_changes: bool,
}

impl SentProgress {
    /// Compares the services with the data last sent, and records their current status as sent.
    fn scan(
        &mut self,
        overview: &Overview,
        services: &[ServiceName],
        only_changes: bool,
        now: Timestamp,
    ) -> ScanResult {
        let https_hosts = HttpsHosts::new(&overview.state);
        let is_first_scan = !self.has_scanned;
        self.has_scanned = true;

        // A watch of all services lists only those that exist, so the loop below would not notice a removal.
        let mut removed = if self.covers_all_services { self.remove_unlisted(services) } else { Vec::new() };
        let mut statuses = Vec::new();
        let mut has_changed_status = false;

        for name in services {
            let Some(mut status) = service_status(overview, &https_hosts, name) else {
                if self.services.remove(name).is_some() {
                    removed.push(name.clone());
                }
                continue;
            };

            // The evaluation is older than this status, so its finding is added only if it still applies.
            if self.evaluation.is_current(&status) {
                self.evaluation.apply(&mut status);
            }

            // The traffic counters change constantly. They are left out of the comparison, or every scan of a busy
            // service would cause a message.
            let recent_traffic = std::mem::take(&mut status.recent_traffic);
            let requests = status.requests.take();
            let is_changed = self.record_if_changed(name, &status, &recent_traffic, now);

            has_changed_status |= is_changed;
            if is_changed || !only_changes {
                status.recent_traffic = recent_traffic;
                status.requests = requests;
                statuses.push(status);
            }
        }

        let has_changes = is_first_scan || has_changed_status || !removed.is_empty();
        ScanResult { statuses, removed, has_changes }
    }

    /// Returns whether the client needs an update of this service, and if so, records the update as sent. `status` is
    /// without its counters.
    fn record_if_changed(
        &mut self,
        name: &ServiceName,
        status: &ServiceStatus,
        counters: &Window,
        now: Timestamp,
    ) -> bool {
        let is_status_changed = self.services.get(name) != Some(status);
        if is_status_changed {
            self.services.insert(name.clone(), status.clone());
        }
        if !self.covers_all_services {
            return is_status_changed;
        }

        let is_update_due = is_status_changed || self.are_counters_due(name, counters, now);
        if is_update_due {
            self.sent_counters.insert(name.clone(), (now, counters.clone()));
        }
        is_update_due
    }

    /// Removes the services that are not in the sorted list `services`, and returns their names.
    fn remove_unlisted(&mut self, services: &[ServiceName]) -> Vec<ServiceName> {
        let unlisted = self.services.keys().filter(|name| services.binary_search(name).is_err());
        let removed: Vec<ServiceName> = unlisted.cloned().collect();

        for name in &removed {
            self.services.remove(name);
            self.sent_counters.remove(name);
        }
        removed
    }

    /// Whether the service's counters differ from those last sent, and enough time has passed since.
    fn are_counters_due(&self, name: &ServiceName, recent: &Window, now: Timestamp) -> bool {
        let Some((sent_at, sent)) = self.sent_counters.get(name) else { return true };
        counters_differ(sent, recent) && now.since(*sent_at) >= COUNTER_UPDATE_INTERVAL
    }
}

fn counters_differ(old: &Window, new: &Window) -> bool {
    (old.requests, old.errors, old.interrupted, old.p99_us) != (new.requests, new.errors, new.interrupted, new.p99_us)
}

/// The services' events after the one whose [`Event::index`] is `last_sent`. For the first message of a watch,
/// `last_sent` is `None`, and the result has the events of their current rollouts.
fn new_events(overview: &Overview, services: &[ServiceName], last_sent: Option<(u64, u32)>) -> Vec<Event> {
    let services = SortedSet::from_iter(services);
    let mut events = Vec::new();

    // Thousands of events are stored in order, and only a few are new, so the search starts at the end.
    for event in overview.state.events.iter().rev() {
        if last_sent.is_some_and(|last_sent| event.index <= last_sent) {
            break;
        }

        let Some(service) = &event.service else { continue };
        if !services.contains(service) {
            continue;
        }

        if last_sent.is_some() || is_in_current_rollout(overview, service, event) {
            events.push(Event::clone(event));
        }
    }

    events.reverse();
    events
}

fn is_in_current_rollout(overview: &Overview, service: &ServiceName, event: &Event) -> bool {
    let deployed = overview.state.services.get(service);
    let rollout = deployed.and_then(|deployed| deployed.rollout.as_ref());
    rollout.is_some_and(|rollout| event.at >= rollout.started)
}

fn service_status(overview: &Overview, https_hosts: &HttpsHosts<'_>, name: &ServiceName) -> Option<ServiceStatus> {
    let deployed = overview.state.services.get(name)?;
    Some(status::service_with_routes(overview.view(monotonic_now()), name, deployed, &overview.waiting, https_hosts))
}
