//! Read-only requests: status, diagnoses, history, nodes and live progress.

pub mod events;

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::verdict::trace;
use orca_diagnose::health::{DiskProbe, Evaluation, Scope};
use orca_diagnose::status;
use orca_diagnose::status::certificate::HttpsHosts;
use orca_model::collections::SortedMap;
use orca_model::command::Refusal;
use orca_model::event::Event;
use orca_model::id::{Label, Revision, ServiceName};
use orca_model::spec::Source;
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

/// The pause between scans of a watch, per watched service. When hundreds are rolling out, changes are continuous.
const SCAN_DELAY_PER_SERVICE: Duration = Duration::from_micros(100);
/// Maximum services that one watch may name.
const WATCHED_SERVICES_MAX: usize = 500;
/// The minimum pause between scans of a watch of all services, whose usage is measured continuously.
const SCAN_DELAY_ALL: Duration = Duration::from_millis(200);
/// The minimum interval between updates to a watch of all services when only counters have changed.
const COUNTER_UPDATE_INTERVAL: Duration = Duration::from_secs(5);
/// How often a watch of all services evaluates their findings.
const EVALUATION_INTERVAL: Duration = Duration::from_secs(2);

pub async fn status(core: &Core, caller: &Caller, service: Option<ServiceName>) -> ApiResult {
    let object = match &service {
        Some(service) => Object::Project(&service.project),
        None => caller.project.as_ref().into(),
    };
    core.authorize(caller, Verb::See, object)?;

    let disk = health::probe_disk_briefly(core).await;
    let overview = core.overview().await?;
    let mut status = status::status_of(overview.view(monotonic_now()), &overview.waiting, |name| match &service {
        Some(requested) => name == requested,
        None => caller.can_see(overview.state.owner(&name.project)),
    });
    add_node_details(core, &mut status.nodes);
    if caller.project.is_none() {
        status.public_dns = status::public_names(&overview.state);
    }
    if stale::is_active() {
        status.services.iter_mut().for_each(stale::mask_service);
    }

    let scope = service.as_ref().map_or_else(|| health::visible_scope(caller), Scope::Service);
    let evaluation = health::evaluate_scope(core, &overview, scope, disk, LogWait::Brief).await;
    status.services.iter_mut().for_each(|service| evaluation.apply(service));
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
    let mut status =
        service_status(&overview, &HttpsHosts::new(&overview.state), &service).ok_or_else(|| no_service(&service))?;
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
    Ok(Response::History {
        service,
        revisions,
        receipts: deployed.receipts.iter().map(Receipt::without_counters).collect(),
    })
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
    let object = match &service {
        Some(service) => Object::Project(&service.project),
        None => caller.project.as_ref().into(),
    };
    core.authorize(caller, Verb::See, object)?;

    let overview = core.overview().await?;
    let view = overview.view(monotonic_now());

    let is_selected = |name: &ServiceName, deployed: &DeployedService| match &service {
        Some(requested) => name == requested,
        None => {
            caller.can_see(overview.state.owner(&name.project))
                && (deployed.spec().job.is_some() || !deployed.attempts.is_empty())
        }
    };
    let selected = overview.state.services.iter().filter(|(name, deployed)| is_selected(name, deployed));
    let services: Vec<_> = selected.map(|(name, deployed)| status::attempt::attempts(view, name, deployed)).collect();

    match service {
        Some(service) if services.is_empty() => Err(no_service(&service)),
        Some(_) | None => Ok(Response::Attempts { services }),
    }
}

/// Returns the source of Orca releases. Every caller may read it, since any user may need to update the CLI.
pub fn update_source(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::See, caller.project.as_ref().into())?;
    Ok(Response::UpdateSource { update: core.raft.state().settings.update.clone() })
}

/// Nodes are shared by all projects, so every token sees them.
pub async fn nodes(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::See, caller.project.as_ref().into())?;
    let overview = core.overview().await?;
    let mut nodes = status::nodes(overview.view(monotonic_now()));
    add_node_details(core, &mut nodes);
    Ok(Response::Nodes { nodes })
}

/// Adds the facts that are not part of the overview.
fn add_node_details(core: &Core, nodes: &mut [NodeStatus]) {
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
        project: Option<Label>,
    },
}

impl WatchTarget {
    fn names(&self, overview: &Overview) -> Vec<ServiceName> {
        match self {
            WatchTarget::Named(names) => names.clone(),
            WatchTarget::All { project } => {
                let names = overview.state.services.keys();
                let state = &overview.state;
                names
                    .filter(|name| project.as_ref().is_none_or(|own| own == state.owner(&name.project)))
                    .cloned()
                    .collect()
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
        return Err(invalid_request(
            format!("there are {} services; one request can watch at most {WATCHED_SERVICES_MAX}", services.len()),
            None,
        ));
    }

    for service in &services {
        core.authorize(caller, Verb::See, Object::Project(&service.project))?;
    }
    let target = match services.is_empty() {
        true => {
            core.authorize(caller, Verb::See, caller.project.as_ref().into())?;
            WatchTarget::All { project: caller.project.clone() }
        }
        false => WatchTarget::Named(services),
    };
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

async fn send_updates(
    core: &Core,
    target: &WatchTarget,
    only_changes: bool,
    sender: &mpsc::Sender<Result<Progress, Refused>>,
) {
    let mut overviews = core.overview.clone();
    let mut sent =
        SentProgress { tracks_counters: matches!(target, WatchTarget::All { .. }), ..SentProgress::default() };
    let mut last_event_index = None;
    let mut evaluated_at: Option<Timestamp> = None;

    loop {
        let overview = Overview::clone(&overviews.borrow_and_update());
        // There is nothing to send right after an election. The last status sent remains accurate enough.
        if overview.term.is_some() {
            if let WatchTarget::All { project } = target
                && evaluated_at.is_none_or(|at| monotonic_now().since(at) >= EVALUATION_INTERVAL)
            {
                let scope = project.as_ref().map_or(Scope::Cluster, Scope::Project);
                let evaluating = health::evaluate_scope(core, &overview, scope, DiskProbe::Pending, LogWait::Brief);
                sent.evaluation = Box::pin(evaluating).await;
                evaluated_at = Some(monotonic_now());
            }

            let services = target.names(&overview);
            let (statuses, removed, has_changes) = sent.scan(&overview, &services, only_changes, now());
            let events = new_events(&overview, &services, last_event_index);
            last_event_index = overview.state.events.back().map(|event| event.index).or(last_event_index);

            if has_changes || !events.is_empty() {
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

/// The status last sent to a watch for each service.
#[derive(Debug, Default)]
struct SentProgress {
    services: SortedMap<ServiceName, ServiceStatus>,
    has_scanned: bool,
    /// Whether changed counters also trigger a periodic update.
    tracks_counters: bool,
    /// The counters last sent for each service, and the time at which they were sent.
    sent_counters: SortedMap<ServiceName, (Timestamp, Window)>,
    /// The latest findings. A watch of named services follows a rollout, and has none.
    evaluation: Evaluation,
}

impl SentProgress {
    /// Returns the services to send, those removed since the last scan, and whether anything changed. The last minute's
    /// counters change constantly, so they are sent only with other changes.
    fn scan(
        &mut self,
        overview: &Overview,
        services: &[ServiceName],
        only_changes: bool,
        now: Timestamp,
    ) -> (Vec<ServiceStatus>, Vec<ServiceName>, bool) {
        let https_hosts = HttpsHosts::new(&overview.state);
        let mut has_changes = !std::mem::replace(&mut self.has_scanned, true);
        let mut statuses = Vec::new();
        let mut removed = Vec::new();

        if self.tracks_counters {
            // Removed services are no longer in the list.
            removed = self.services.keys().filter(|name| services.binary_search(name).is_err()).cloned().collect();
            has_changes |= !removed.is_empty();
            for name in &removed {
                self.services.remove(name);
                self.sent_counters.remove(name);
            }
        }

        for name in services {
            let Some(mut status) = service_status(overview, &https_hosts, name) else {
                if self.services.remove(name).is_some() {
                    has_changes = true;
                    removed.push(name.clone());
                }
                continue;
            };

            if self.evaluation.is_current(&status) {
                self.evaluation.apply(&mut status);
            }

            let recent = std::mem::take(&mut status.recent_traffic);
            let requests = status.requests.take();
            let mut is_changed = self.services.get(name) != Some(&status);
            if is_changed {
                self.services.insert(name.clone(), status.clone());
            }
            if self.tracks_counters {
                is_changed |= self.are_counters_due(name, &recent, now);
                if is_changed {
                    self.sent_counters.insert(name.clone(), (now, recent.clone()));
                }
            }

            has_changes |= is_changed;
            if is_changed || !only_changes {
                status.recent_traffic = recent;
                status.requests = requests;
                statuses.push(status);
            }
        }

        (statuses, removed, has_changes)
    }

    /// Whether the service's counters differ from those last sent, and enough time has passed since.
    fn are_counters_due(&self, name: &ServiceName, recent: &Window, now: Timestamp) -> bool {
        self.sent_counters
            .get(name)
            .is_none_or(|(at, sent)| counters_differ(sent, recent) && now.since(*at) >= COUNTER_UPDATE_INTERVAL)
    }
}

fn counters_differ(old: &Window, new: &Window) -> bool {
    (old.requests, old.errors, old.interrupted, old.p99_us) != (new.requests, new.errors, new.interrupted, new.p99_us)
}

/// The services' events after the last one sent. Initially, the events of their current rollouts.
fn new_events(overview: &Overview, services: &[ServiceName], last_sent: Option<(u64, u32)>) -> Vec<Event> {
    // Thousands of events are stored in order, and only a few are new.
    let newest = overview.state.events.iter().rev().map(|event| &**event);
    let newest = newest.take_while(|event| last_sent.is_none_or(|last_sent| event.index > last_sent));
    let relevant = newest.filter(|event| {
        let service = event.service.as_ref().filter(|service| services.contains(service));
        service.is_some_and(|service| last_sent.is_some() || is_in_current_rollout(overview, service, event))
    });

    let mut events: Vec<Event> = relevant.cloned().collect();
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
