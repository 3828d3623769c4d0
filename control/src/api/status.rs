//! Read-only requests: status, diagnoses, history, nodes and live progress.

pub mod events;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::verdict::trace;
use orca_diagnose::health::{Scope, present};
use orca_diagnose::{status, why};
use orca_model::event::Event;
use orca_model::id::{Label, ServiceName};
use orca_model::spec::Source;
use orca_model::state::{Deployed, Receipt, Window};
use orca_model::status::{NodeStatus, ServiceStatus};
use orca_model::time::Timestamp;
use orca_wire::message::client::{Progress, Refused, Response, RevisionInfo};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{ApiResult, Core, Items, STREAM_QUEUE, actor_name, health, invalid, no_service, stale};
use crate::auth::{Caller, Object, Verb};
use crate::clock::{now, steady};
use crate::leader::Overview;
use crate::raft::RaftId;

/// The pause between scans of a watch, per watched service. When hundreds are rolling out, changes are continuous.
const LOOK_PAUSE: Duration = Duration::from_micros(100);
/// Maximum services that one watch may name.
const WATCHED_MAX: usize = 500;
/// The minimum pause between scans of a watch of all services, whose usage is measured continuously.
const LOOK_PAUSE_ALL: Duration = Duration::from_millis(200);
/// The minimum interval between updates to a watch of all services when only counters have changed.
const COUNTED_EVERY: Duration = Duration::from_secs(5);

pub async fn status(core: &Core, caller: &Caller, service: Option<ServiceName>) -> ApiResult {
    let object = match &service {
        Some(service) => Object::Project(&service.project),
        None => caller.project.as_ref().into(),
    };
    core.authorise(caller, Verb::See, object)?;
    let disk = health::probe_disk_briefly(core).await;
    let overview = core.overview().await?;
    let mut status = status::status(overview.view(steady()), &overview.waiting);
    complete_nodes(core, &mut status.nodes);
    if stale::is_active() {
        status.services.iter_mut().for_each(stale::mask_service);
    }
    status.services.retain(|one| match &service {
        Some(wanted) => one.name == *wanted,
        None => caller.sees(overview.state.owner(&one.name.project)),
    });
    let scope = service.as_ref().map_or_else(|| health::scope(caller), Scope::Service);
    let health = health::within(core, &overview, scope, disk).await;
    for service in &mut status.services {
        service.why = present::diagnosis(&health, &service.name, service.why.take());
    }
    status.health = Some(health);
    match service {
        Some(service) if status.services.is_empty() => Err(no_service(&service)),
        Some(_) | None => Ok(Response::Status(Box::new(status))),
    }
}

pub async fn why(core: &Arc<Core>, caller: &Caller, service: ServiceName) -> ApiResult {
    core.authorise(caller, Verb::See, Object::Project(&service.project))?;
    let disk = health::probe_disk(core).await;
    let overview = core.overview().await?;
    let mut found = service_status(&overview, &service).ok_or_else(|| no_service(&service))?;
    let health = health::within(core, &overview, Scope::Service(&service), disk).await;
    if stale::is_active() {
        stale::mask_service(&mut found);
    }
    if !stale::is_active()
        && let Some(symptom) = found.why.take_if(|found| why::needs_logs(found))
    {
        let (_, lines) = super::ask::lines(core, caller, service.clone()).await;
        let lines: Vec<String> = lines.into_iter().map(|line| line.text).collect();
        found.why = Some(why::with_logs(overview.view(steady()), &service, symptom, &lines));
    }
    let mut diagnosis = found.why.clone();
    diagnosis = present::diagnosis(&health, &service, diagnosis);
    found.why.clone_from(&diagnosis);
    Ok(Response::Why { service: Box::new(found), diagnosis, checks: health.checks })
}

pub async fn history(core: &Core, caller: &Caller, service: ServiceName) -> ApiResult {
    core.authorise(caller, Verb::See, Object::Project(&service.project))?;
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
    });
    let revisions = revisions.collect();
    Ok(Response::History { service, revisions, receipts: deployed.receipts.iter().map(Receipt::told).collect() })
}

/// Only for callers who could have written the spec, because `env` may contain passwords.
pub async fn spec(core: &Core, caller: &Caller, service: ServiceName) -> ApiResult {
    core.authorise(caller, Verb::Deploy, Object::Project(&service.project))?;
    let state = core.read().await?;
    let deployed = state.services.get(&service).ok_or_else(|| no_service(&service))?;
    Ok(Response::Spec { revision: deployed.target, spec: Box::new(deployed.spec().clone()), service })
}

/// The run-once attempts of this service, or of all services that are visible to the caller and have any.
pub async fn attempts(core: &Core, caller: &Caller, service: Option<ServiceName>) -> ApiResult {
    let object = match &service {
        Some(service) => Object::Project(&service.project),
        None => caller.project.as_ref().into(),
    };
    core.authorise(caller, Verb::See, object)?;
    let overview = core.overview().await?;
    let view = overview.view(steady());
    let is_wanted = |name: &ServiceName, deployed: &Deployed| match &service {
        Some(wanted) => name == wanted,
        None => {
            caller.sees(overview.state.owner(&name.project))
                && (deployed.spec().job.is_some() || !deployed.attempts.is_empty())
        }
    };
    let wanted = overview.state.services.iter().filter(|(name, deployed)| is_wanted(name, deployed));
    let services: Vec<_> = wanted.map(|(name, deployed)| status::attempt::attempts(view, name, deployed)).collect();
    match service {
        Some(service) if services.is_empty() => Err(no_service(&service)),
        Some(_) | None => Ok(Response::Attempts { services }),
    }
}

/// Available to every caller, since any user of `orca` may want to update it.
pub fn update_source(core: &Core, caller: &Caller) -> ApiResult {
    core.authorise(caller, Verb::See, caller.project.as_ref().into())?;
    Ok(Response::UpdateSource { update: core.raft.state().settings.update.clone() })
}

/// Nodes are shared by all projects, so every token sees them.
pub async fn nodes(core: &Core, caller: &Caller) -> ApiResult {
    core.authorise(caller, Verb::See, caller.project.as_ref().into())?;
    let overview = core.overview().await?;
    let mut nodes = status::nodes(overview.view(steady()));
    complete_nodes(core, &mut nodes);
    Ok(Response::Nodes { nodes })
}

/// Adds the facts that are not part of the overview.
fn complete_nodes(core: &Core, nodes: &mut [NodeStatus]) {
    if stale::is_active() {
        stale::mask_nodes(core, nodes);
        return;
    }
    let leader = core.raft.metrics().leader;
    for node in nodes {
        node.leads = leader.map(RaftId::node) == Some(node.id);
    }
}

/// The services that a watch covers.
#[derive(Debug)]
enum WatchTarget {
    These(Vec<ServiceName>),
    /// All services visible to the caller, including those created later.
    All {
        project: Option<Label>,
    },
}

impl WatchTarget {
    fn names(&self, overview: &Overview) -> Vec<ServiceName> {
        match self {
            WatchTarget::These(names) => names.clone(),
            WatchTarget::All { project } => {
                let names = overview.state.services.keys();
                names.filter(|name| project.as_ref().is_none_or(|own| *own == name.project)).cloned().collect()
            }
        }
    }

    fn pause(&self) -> Duration {
        match self {
            WatchTarget::These(names) => LOOK_PAUSE * u32::try_from(names.len()).unwrap_or(u32::MAX),
            WatchTarget::All { .. } => LOOK_PAUSE_ALL,
        }
    }
}

/// Sends the status of these services, or of all if none is named, and again on every change: in full, or only the
/// differences with `changes`.
pub async fn watch(
    core: &Arc<Core>,
    caller: &Caller,
    services: Vec<ServiceName>,
    changes: bool,
) -> Result<Items<Progress>, Refused> {
    if services.len() > WATCHED_MAX {
        return Err(invalid(
            format!("there are {} services; one request can watch at most {WATCHED_MAX}", services.len()),
            None,
        ));
    }
    for service in &services {
        core.authorise(caller, Verb::See, Object::Project(&service.project))?;
    }
    let watched = match services.is_empty() {
        true => {
            core.authorise(caller, Verb::See, caller.project.as_ref().into())?;
            WatchTarget::All { project: caller.project.clone() }
        }
        false => WatchTarget::These(services),
    };
    core.overview().await?;
    let (send, progress) = mpsc::channel(STREAM_QUEUE);
    let core = core.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = report(&core, &watched, changes, &send) => {}
            () = send.closed() => {}
            // Only a leader has reports. The end of the stream makes the client reconnect.
            () = core.given_up() => {}
        }
    });
    Ok(progress)
}

async fn report(core: &Core, watched: &WatchTarget, changes: bool, send: &mpsc::Sender<Result<Progress, Refused>>) {
    let mut overviews = core.overview.clone();
    let mut told = SentProgress { counts: matches!(watched, WatchTarget::All { .. }), ..SentProgress::default() };
    let mut newest = None;
    loop {
        let overview = Overview::clone(&overviews.borrow_and_update());
        // There is nothing to send right after an election. The last status sent remains accurate enough.
        if overview.term.is_some() {
            let services = watched.names(&overview);
            let (found, gone, is_news) = told.look(&overview, &services, changes, now());
            let events = news(&overview, &services, newest);
            newest = overview.state.events.back().map(|event| event.index).or(newest);
            if is_news || !events.is_empty() {
                let gone = changes.then_some(gone);
                let progress =
                    Progress { generation: overview.state.generation, at: now(), services: found, events, gone };
                if send.send(Ok(progress)).await.is_err() {
                    return;
                }
            }
            sleep(watched.pause()).await;
        }
        if overviews.changed().await.is_err() {
            return;
        }
    }
}

/// The status last sent to a watch for each service.
#[derive(Debug, Default)]
struct SentProgress {
    services: BTreeMap<ServiceName, ServiceStatus>,
    anything: bool,
    /// Whether changed counters also trigger a periodic update.
    counts: bool,
    counted: BTreeMap<ServiceName, (Timestamp, Window)>,
}

impl SentProgress {
    /// Returns the services to send, those removed since the last scan, and whether anything changed. The last minute's
    /// counters change constantly, so they are sent only with other changes.
    fn look(
        &mut self,
        overview: &Overview,
        services: &[ServiceName],
        changes: bool,
        now: Timestamp,
    ) -> (Vec<ServiceStatus>, Vec<ServiceName>, bool) {
        let mut is_news = !std::mem::replace(&mut self.anything, true);
        let (mut found, mut gone) = (Vec::new(), Vec::new());
        if self.counts {
            // Removed services are no longer in the list.
            gone = self.services.keys().filter(|name| services.binary_search(name).is_err()).cloned().collect();
            is_news |= !gone.is_empty();
            for name in &gone {
                self.services.remove(name);
                self.counted.remove(name);
            }
        }
        for name in services {
            let Some(mut status) = service_status(overview, name) else {
                if self.services.remove(name).is_some() {
                    is_news = true;
                    gone.push(name.clone());
                }
                continue;
            };
            let recent = std::mem::take(&mut status.recent);
            let mut is_changed = self.services.get(name) != Some(&status);
            if is_changed {
                self.services.insert(name.clone(), status.clone());
            }
            if self.counts {
                is_changed |= self.are_counts_due(name, &recent, now);
                if is_changed {
                    self.counted.insert(name.clone(), (now, recent.clone()));
                }
            }
            is_news |= is_changed;
            if is_changed || !changes {
                status.recent = recent;
                found.push(status);
            }
        }
        (found, gone, is_news)
    }

    /// Whether the service's counters differ from those last sent, and enough time has passed since.
    fn are_counts_due(&self, name: &ServiceName, recent: &Window, now: Timestamp) -> bool {
        let numbers = |window: &Window| (window.requests, window.errors, window.cut, window.p99_us);
        self.counted
            .get(name)
            .is_none_or(|(at, told)| numbers(told) != numbers(recent) && now.since(*at) >= COUNTED_EVERY)
    }
}

/// The services' events after the last one sent. Initially, the events of their current rollouts.
fn news(overview: &Overview, services: &[ServiceName], told: Option<(u64, u32)>) -> Vec<Event> {
    let is_wanted = |event: &&Event| {
        let Some(service) = event.service.as_ref().filter(|service| services.contains(service)) else { return false };
        told.is_some() || {
            let deployed = overview.state.services.get(service);
            let rollout = deployed.and_then(|deployed| deployed.rollout.as_ref());
            rollout.is_some_and(|rollout| event.at >= rollout.started)
        }
    };
    // Thousands of events are stored in order, and only a few are new.
    let newest = overview.state.events.iter().rev().map(|event| &**event);
    let newest = newest.take_while(|event| told.is_none_or(|told| event.index > told));
    let mut news: Vec<Event> = newest.filter(is_wanted).cloned().collect();
    news.reverse();
    news
}

fn service_status(overview: &Overview, name: &ServiceName) -> Option<ServiceStatus> {
    let deployed = overview.state.services.get(name)?;
    let waiting = overview.waiting.get(name).map_or(&[][..], Vec::as_slice);
    Some(status::service(overview.view(steady()), name, deployed, waiting))
}
