//! Finds and ranks possible causes. Each problem is weighted by how much it explains: a full disk is a root cause,
//! while a failing probe is only a symptom. For a symptom, the search continues in the service's logs, its dependencies
//! and the preceding changes.

mod change;
mod health;
mod logs;
mod lookup;
mod node;

use std::collections::BTreeSet;

use orca_model::diagnosis::ask::{Evidence, Kind};
use orca_model::diagnosis::cause::CauseSentence;
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::event;
use orca_model::id::ServiceName;
use orca_model::report::replica::{Cause as ReplicaCause, ProbeFailure};
use orca_model::report::waiting::WaitReason;
use orca_model::state::Evidence as DiagnosisEvidence;
use orca_model::status::ServiceState;
use orca_model::status::backup::VolumeBackup;
use orca_model::time::Timestamp;

use super::facts::{Facts, ServiceFacts};
use super::question::{Question, Topic};
use super::summarize_names;
use crate::line::{self, ERROR_SCORE_MIN, LineError, Peer};

/// The minimum weight of a cause that explains other symptoms.
const ROOT_CAUSE_MIN: u32 = 70;
/// The maximum number of log lines examined.
const LINES_MAX: usize = 200;
/// The maximum depth of the dependency search.
const DEPTH_MAX: usize = 3;
/// The extra weight of a cause that matches the question's topic.
const TOPIC_BONUS: u32 = 8;
/// The extra weight for backups is higher, because other problems are irrelevant to them.
const BACKUP_TOPIC_BONUS: u32 = 30;
const WEIGHT_MAX: u32 = 99;
/// The minimum weight of a real symptom, as opposed to a service that is still starting.
const SYMPTOM_MIN: u32 = 42;

/// A possible cause of the problem in a question.
#[derive(Debug, Clone)]
pub struct CandidateCause {
    /// One sentence that states the cause.
    pub text: String,
    pub fix: Option<String>,
    /// The service to fix, if any.
    pub service: Option<ServiceName>,
    pub evidence: Vec<Evidence>,
    /// How much it explains, from 0 to 100.
    pub weight: u32,
    /// Whether it indicates a problem without identifying the cause.
    is_symptom: bool,
    topic: Option<Topic>,
    /// The target services that this cause affects.
    affected: BTreeSet<ServiceName>,
}

/// How much a diagnosis explains.
struct Weight {
    /// How much it explains, from 0 to 100.
    value: u32,
    is_symptom: bool,
}

impl Weight {
    fn symptom(value: u32) -> Weight {
        Weight { value, is_symptom: true }
    }

    fn cause(value: u32) -> Weight {
        Weight { value, is_symptom: false }
    }
}

impl CandidateCause {
    fn new(service: &ServiceName, weight: u32, text: impl Into<String>, fix: impl Into<String>) -> CandidateCause {
        CandidateCause {
            text: text.into(),
            fix: Some(fix.into()),
            service: Some(service.clone()),
            evidence: Vec::new(),
            weight,
            is_symptom: false,
            topic: None,
            affected: BTreeSet::new(),
        }
    }

    fn with_evidence(mut self, evidence: impl IntoIterator<Item = Evidence>) -> CandidateCause {
        self.evidence.extend(evidence);
        self
    }

    fn is_symptom_of(&self, service: &ServiceName) -> bool {
        self.is_symptom && self.service.as_ref() == Some(service)
    }

    fn with_topic(self, topic: Topic) -> CandidateCause {
        CandidateCause { topic: Some(topic), ..self }
    }
}

/// A cause in a node or the cluster rather than in a service.
fn cluster_cause(weight: u32, text: String, fix: String, evidence: Vec<Evidence>) -> CandidateCause {
    CandidateCause {
        text,
        fix: Some(fix),
        service: None,
        evidence,
        weight,
        is_symptom: false,
        topic: None,
        affected: BTreeSet::new(),
    }
}

/// Returns the possible causes for the question's targets, most likely first.
pub fn candidates(facts: &Facts, question: &Question, targets: &BTreeSet<ServiceName>) -> Vec<CandidateCause> {
    if let Some(history) = &question.history {
        return lookup::requested_changes(facts, question, history);
    }

    let mut ranked: Vec<CandidateCause> = Vec::new();
    for target in targets.iter().filter_map(|name| facts.services.get(name)) {
        for candidate in explain(facts, target) {
            add_or_merge(&mut ranked, candidate);
        }
    }
    let others = health::cluster_causes(facts, question).into_iter().chain(node::node_causes(facts, question));
    for candidate in others.chain(lookup::relevant_facts(facts, question)) {
        add_or_merge(&mut ranked, candidate);
    }

    for candidate in &mut ranked {
        if let Some(topic) = candidate.topic.filter(|topic| question.topics.contains(topic)) {
            candidate.weight += if topic == Topic::Backup { BACKUP_TOPIC_BONUS } else { TOPIC_BONUS };
        }
        candidate.weight = candidate.weight.min(WEIGHT_MAX);
        let others: Vec<&ServiceName> =
            candidate.affected.iter().filter(|name| candidate.service.as_ref() != Some(*name)).collect();
        if !others.is_empty() {
            let need = if others.len() == 1 { "needs" } else { "need" };
            candidate.text += &format!("; {} {need} it", summarize_names(others.iter().map(ToString::to_string)));
        }
    }

    // The sort is stable, so equal weights keep the order of `why`. A backup fails because its service is down, never
    // the reverse.
    ranked.sort_by_key(|candidate| (is_off_topic_backup(candidate, question), std::cmp::Reverse(candidate.weight)));
    lookup::prepend_unknown_names(facts, question, ranked)
}

/// Merges a cause that several services share.
fn add_or_merge(candidates: &mut Vec<CandidateCause>, candidate: CandidateCause) {
    let Some(existing) = candidates.iter_mut().find(|existing| existing.text == candidate.text) else {
        return candidates.push(candidate);
    };
    existing.weight = existing.weight.max(candidate.weight);
    existing.affected.extend(candidate.affected);
    for evidence in candidate.evidence {
        if !existing.evidence.contains(&evidence) {
            existing.evidence.push(evidence);
        }
    }
}

/// The possible causes of this service's problems.
fn explain(facts: &Facts, target: &ServiceFacts) -> Vec<CandidateCause> {
    let name = &target.status.name;
    let own_candidates = own_causes(facts, target);
    let is_explained =
        own_candidates.iter().any(|candidate| !candidate.is_symptom && candidate.weight >= ROOT_CAUSE_MIN);
    let worst_symptom =
        own_candidates.iter().filter(|candidate| candidate.is_symptom).map(|candidate| candidate.weight).max();

    let mut candidates = own_candidates;
    for (dependency, distance) in unhealthy_dependencies(facts, target) {
        let is_named = implicates(facts, target, dependency);
        let is_unavailable = is_unavailable(dependency);
        for candidate in own_causes(facts, dependency) {
            let penalty = match (is_named, is_explained, is_unavailable) {
                (true, ..) => 0,
                // The service has another, unrelated problem.
                (false, true, _) => 45,
                (false, false, true) => 2,
                (false, false, false) => 25,
            };
            let mut weight = (candidate.weight + if is_named { 3 } else { 0 }).saturating_sub(penalty + distance);
            // An unavailable dependency explains the failure, even if little is known about the outage.
            if is_unavailable && !is_explained && candidate.weight >= SYMPTOM_MIN {
                weight = weight.max(worst_symptom.map_or(0, |worst| worst + 1));
            }
            let affected = BTreeSet::from([name.clone()]);
            candidates.push(CandidateCause { weight, affected, ..candidate });
        }
    }

    let root_causes = candidates
        .iter()
        .enumerate()
        .filter(|(_, candidate)| !candidate.is_symptom && candidate.weight >= ROOT_CAUSE_MIN);
    if let Some((index, _)) = root_causes.max_by_key(|(index, candidate)| (candidate.weight, std::cmp::Reverse(*index)))
    {
        // Symptoms become evidence for the cause that explains them.
        let symptoms: Vec<Evidence> = candidates
            .iter()
            .filter(|candidate| candidate.is_symptom_of(name))
            .flat_map(|candidate| {
                std::iter::once(Evidence::observation(name, &candidate.text)).chain(candidate.evidence.clone())
            })
            .collect();
        candidates[index].evidence.extend(symptoms);
        candidates.retain(|candidate| !candidate.is_symptom_of(name));
    }

    if let Some(change) = change::preceding_change(facts, target)
        && let Some(likeliest) = candidates.iter_mut().max_by_key(|candidate| candidate.weight)
        && !likeliest.evidence.contains(&change)
    {
        likeliest.evidence.insert(likeliest.evidence.len().min(2), change);
    }

    if candidates.is_empty() {
        candidates.extend(change::last_change(facts, target));
    }
    candidates
}

/// The unhealthy dependencies of a service, with their depth.
fn unhealthy_dependencies<'a>(facts: &'a Facts, target: &ServiceFacts) -> Vec<(&'a ServiceFacts, u32)> {
    let mut seen = BTreeSet::from([target.status.name.clone()]);
    let mut dependencies = Vec::new();
    // A host may be hard-coded in the application instead of set in a variable.
    let mut frontier: Vec<ServiceName> =
        target.dependencies.iter().cloned().chain(services_named_in_logs(facts, target)).collect();
    for distance in 0..DEPTH_MAX {
        frontier.retain(|name| seen.insert(name.clone()));
        let services: Vec<&ServiceFacts> = frontier.iter().filter_map(|name| facts.services.get(name)).collect();
        let unhealthy = services.iter().copied().filter(|service| service.is_unhealthy() || is_unavailable(service));
        dependencies.extend(unhealthy.map(|service| (service, u32::try_from(distance).unwrap_or(0))));
        frontier = services.iter().flat_map(|service| service.dependencies.iter().cloned()).collect();
    }
    dependencies
}

/// Whether the service is unreachable, for any reason.
fn is_unavailable(service: &ServiceFacts) -> bool {
    service.is_down() || service.status.state == ServiceState::Stopped
}

/// The services that the target's log lines name as a host.
fn services_named_in_logs(facts: &Facts, target: &ServiceFacts) -> Vec<ServiceName> {
    let project = &target.status.name.project;
    let hosts = lines(facts, target).take(LINES_MAX).filter_map(|(_, line)| peer(line)?.host);
    let named = hosts.filter_map(|host| {
        let label = host.split('.').next()?.parse().ok()?;
        Some(ServiceName::new(project.clone(), label)).filter(|name| facts.services.contains_key(name))
    });
    named.collect()
}

/// The peer that a log line reports an error about.
fn peer(line: &str) -> Option<Peer> {
    match line::classify(line)? {
        LineError::Unreachable(peer) | LineError::ConnectionClosed(peer) | LineError::NoSuchHost(peer) => Some(peer),
        _ => None,
    }
}

/// Whether the target's logs or waiting reasons name the dependency.
fn implicates(facts: &Facts, target: &ServiceFacts, dependency: &ServiceFacts) -> bool {
    let is_waiting = target.status.waiting.iter().any(
        |waiting| matches!(waiting, WaitReason::ForDependency { service } if *service == dependency.status.name.service),
    );
    is_waiting
        || lines(facts, target).take(LINES_MAX).filter_map(|(_, line)| peer(line)).any(|peer| match &peer.host {
            Some(host) => {
                host.split('.').next() == Some(dependency.status.name.service.hyphenated())
                    || (!peer.is_own_container() && peer.port.is_some() && peer.port == dependency.port)
            }
            // The line names no host, so assume the unavailable dependency.
            None => is_unavailable(dependency),
        })
}

/// The service's recent log lines with their timestamps, newest first.
fn lines<'a>(facts: &'a Facts, service: &'a ServiceFacts) -> impl Iterator<Item = (Option<Timestamp>, &'a str)> {
    let exits = service.status.replicas.iter().filter_map(|replica| replica.last_exit.as_ref());
    let exit_lines = exits.flat_map(|exit| exit.last_lines.iter().rev().map(|line| (Some(exit.at), line.as_str())));
    let evidence = service.diagnoses.iter().flat_map(|diagnosis| diagnosis.evidence.iter().rev());
    let quoted_lines = evidence.filter_map(|evidence| match evidence {
        DiagnosisEvidence::LogLine(line) => Some((None, line.as_str())),
        DiagnosisEvidence::Observation(_) => None,
    });
    let fetched = facts.lines.get(&service.status.name).into_iter().flatten().rev();
    exit_lines.chain(quoted_lines).chain(fetched.map(|line| (Some(line.at), line.text.as_str())))
}

/// The problems of the service itself.
fn own_causes(facts: &Facts, service: &ServiceFacts) -> Vec<CandidateCause> {
    let name = &service.status.name;
    // A replica's first diagnosis is its worst, and later ones often repeat it.
    let distinct = service.diagnoses.iter().enumerate().filter(|(index, diagnosis)| {
        diagnosis.replica.is_none()
            || service.diagnoses[..*index].iter().all(|earlier| earlier.replica != diagnosis.replica)
    });

    let mut candidates: Vec<CandidateCause> =
        distinct.filter_map(|(_, diagnosis)| diagnosis_cause(facts, service, diagnosis)).collect();
    candidates.extend(health::service_causes(facts, name));
    candidates.extend(logs::log_causes(facts, service));
    candidates.extend(change::errors_since_deploy(service));
    candidates.extend(service.status.waiting.iter().filter_map(|waiting| pending_canary(name, waiting)));
    candidates.extend(service.status.backups.iter().filter_map(|backup| backup_failure(name, backup)));
    candidates
}

/// The last backup of one of its volumes failed, or cannot be restored.
fn backup_failure(name: &ServiceName, backup: &VolumeBackup) -> Option<CandidateCause> {
    let VolumeBackup { volume, record, .. } = backup;
    let (at, problem, reason) = match (&record.failure, &record.drill) {
        (Some(failure), _) => (failure.at, "failed", failure.reason.as_str()),
        (None, Some(drill)) => (drill.at, "cannot be restored", drill.reason.as_deref()?),
        (None, None) => return None,
    };

    let text = format!("{name}: the last backup of its volume {volume} {problem}: {}", reason.trim());
    let fix = "correct the cause, then run: orca backup create";
    let newest = match &record.last {
        Some(last) => format!("the newest backup of {volume} is of {}", last.at.format_utc_minute()),
        None => format!("there is no backup of {volume}"),
    };
    let evidence =
        [Evidence::of(Kind::Event, Some(at), Some(name), reason.trim()), Evidence::observation(name, newest)];
    Some(CandidateCause::new(name, 66, text, fix).with_evidence(evidence).with_topic(Topic::Backup))
}

fn diagnosis_cause(facts: &Facts, service: &ServiceFacts, diagnosis: &Diagnosis) -> Option<CandidateCause> {
    let name = &service.status.name;
    if diagnosis.code == Code::NodeUnreachable && health::is_on_unreachable_node(facts, name) {
        return None;
    }

    let Weight { value: weight, is_symptom } = diagnosis_weight(service, diagnosis);
    let is_serving = service.status.ready >= service.status.desired_replicas && service.status.desired_replicas > 0;
    let mut text = CauseSentence::decode(&diagnosis.cause).with_service(name);

    let mut printed: Vec<&str> = diagnosis
        .evidence
        .iter()
        .filter_map(|item| match item {
            DiagnosisEvidence::LogLine(line) => Some(line.as_str()),
            DiagnosisEvidence::Observation(_) => None,
        })
        .collect();
    // The diagnosis cites no log line, but an application that returns errors may have logged the reason.
    let mut logged_error = None;
    if is_symptom && printed.is_empty() && !matches!(diagnosis.code, Code::Starting | Code::Dependency) {
        let newest = lines(facts, service).take(LINES_MAX).max_by_key(|(at, line)| (line::error_score(line), *at));
        logged_error = newest.filter(|(_, line)| line::error_score(line) >= ERROR_SCORE_MIN);
        printed.extend(logged_error.map(|(_, line)| line));
    }
    // The last log lines are more informative than exit codes.
    if (is_symptom || diagnosis.code == Code::RolledBack)
        && let Some(line) = most_informative(&printed)
        && !text.contains(&line::quote(line))
    {
        text += &format!(": {}", line::quote(line));
    }

    let mut evidence: Vec<Evidence> = Vec::new();
    evidence.extend(stop_evidence(facts, name).filter(|_| diagnosis.code == Code::Stopped));
    evidence.extend(diagnosis.evidence.iter().map(|item| match item {
        DiagnosisEvidence::LogLine(line) => Evidence::of(Kind::Log, None, Some(name), line),
        DiagnosisEvidence::Observation(line) => Evidence::observation(name, line),
    }));
    evidence.extend(logged_error.map(|(at, line)| Evidence::of(Kind::Log, at, Some(name), line.trim())));
    evidence.extend(last_failure_event(facts, name));
    if evidence.is_empty() {
        let ready = service.status.ready;
        let desired = service.status.desired_replicas;
        evidence.push(Evidence::observation(name, format!("{ready} of {desired} replicas are ready")));
    }

    Some(CandidateCause {
        text,
        fix: diagnosis.fix.clone(),
        service: Some(name.clone()),
        evidence,
        weight: if is_serving { weight.saturating_sub(8) } else { weight },
        is_symptom,
        topic: topic(diagnosis.code),
        affected: BTreeSet::new(),
    })
}

fn most_informative<'a>(lines: &[&'a str]) -> Option<&'a str> {
    lines.iter().copied().max_by_key(|line| line::error_score(line)).filter(|line| line::error_score(line) > 0)
}

fn diagnosis_weight(service: &ServiceFacts, diagnosis: &Diagnosis) -> Weight {
    match diagnosis.code {
        Code::Starting => Weight::symptom(10),
        Code::LocalOnlyDns => Weight::cause(20),
        Code::Dependency => Weight::symptom(30),
        Code::Exited | Code::CrashLooping => match service.status.state {
            // The service has recovered.
            ServiceState::Running => Weight::symptom(42),
            _ => Weight::symptom(55),
        },
        Code::Errors => Weight::symptom(45),
        Code::Late | Code::NotListening | Code::ProbeFailing | Code::ProbeTimeout | Code::ProbeExit => {
            Weight::symptom(50)
        }
        Code::ProbeStatus if probe_returns_5xx(service) => Weight::symptom(48),
        Code::CertificateNotRenewed | Code::CpuThrottled | Code::RequestsRejected | Code::AutoscaleLimited => {
            Weight::cause(60)
        }
        Code::LinkBlocked | Code::DnsFailing | Code::CallDenied => Weight::cause(85),
        Code::JobFailed | Code::ScheduleFailed => Weight::symptom(65),
        Code::NotAlive | Code::BadResponse | Code::PortLimited | Code::EndedWithEngine => Weight::cause(78),
        Code::RolledBack | Code::Removing | Code::RemovedOutside | Code::Refused => Weight::cause(80),
        Code::ProbeStatus
        | Code::ProbeCommand
        | Code::ProbeGrpc
        | Code::RouteHeld
        | Code::CertificateMissing
        | Code::PortClosed
        | Code::VolumeMissing
        | Code::VolumeBusy => Weight::cause(84),
        Code::TooLong
        | Code::DesiredStateNotApplied
        | Code::EngineUnreachable
        | Code::PermissionDenied
        | Code::ReadOnly
        | Code::ModuleMemory
        | Code::NodeDrained
        | Code::NoCapacity
        | Code::NoNode
        | Code::NoSuchNode
        | Code::NoSuchLabel
        | Code::VolumeElsewhere
        | Code::PortTaken
        | Code::Disconnected => Weight::cause(88),
        Code::Stopped
        | Code::NoEngine
        | Code::ImageMissing
        | Code::ImageGone
        | Code::ImageDenied
        | Code::RegistryUnreachable
        | Code::PullFailed
        | Code::WrongArchitecture
        | Code::NoSuchCommand
        | Code::SecretMissing
        | Code::ModuleInvalid
        | Code::ModuleMissing
        | Code::ExecFailed
        | Code::MissingLibrary
        | Code::NotPidOne
        | Code::ListensOnLoopback
        | Code::ListensElsewhere
        | Code::CertificateExpired
        | Code::ReleaseFailed => Weight::cause(90),
        Code::NodeUnreachable | Code::OutOfMemory | Code::DiskFull | Code::DiskHangs => Weight::cause(93),
    }
}

/// Whether the probe gets a server error, which suggests that the service is running but a dependency is not.
fn probe_returns_5xx(service: &ServiceFacts) -> bool {
    let errors = service.status.replicas.iter().filter_map(|replica| replica.current_error.as_ref());
    let mut statuses = errors.filter_map(|error| match &error.cause {
        ReplicaCause::ProbeFailing { probe_failure: ProbeFailure::Status(status), .. } => Some(*status),
        _ => None,
    });
    statuses.any(|status| status >= 500)
}

fn topic(code: Code) -> Option<Topic> {
    Some(match code {
        Code::CertificateExpired | Code::CertificateMissing | Code::CertificateNotRenewed => Topic::Certificate,
        Code::RolledBack | Code::ReleaseFailed | Code::DesiredStateNotApplied | Code::Late => Topic::Deploy,
        Code::DiskFull | Code::DiskHangs => Topic::Disk,
        Code::Errors | Code::BadResponse => Topic::Errors,
        Code::ImageMissing
        | Code::ImageGone
        | Code::ImageDenied
        | Code::RegistryUnreachable
        | Code::PullFailed
        | Code::WrongArchitecture
        | Code::NoEngine
        | Code::EngineUnreachable => Topic::Image,
        Code::JobFailed | Code::ScheduleFailed => Topic::Job,
        Code::OutOfMemory | Code::NoCapacity | Code::ModuleMemory => Topic::Memory,
        Code::ListensOnLoopback | Code::ListensElsewhere | Code::PortClosed | Code::PortTaken | Code::Disconnected => {
            Topic::Network
        }
        Code::Exited | Code::CrashLooping | Code::NotAlive | Code::EndedWithEngine | Code::RemovedOutside => {
            Topic::Restart
        }
        Code::SecretMissing => Topic::Secret,
        _ => return None,
    })
}

/// A canary is not a problem, but it may be the reason that a user is waiting.
fn pending_canary(name: &ServiceName, waiting: &WaitReason) -> Option<CandidateCause> {
    let (text, fix) = match waiting {
        WaitReason::ForPromotion { revision, weight } => (
            format!("{name}: its canary {revision} gets {weight} % of the requests until it is promoted"),
            format!("orca promote {name}, or orca rollback {name}"),
        ),
        WaitReason::ForMeasurement { revision, weight, until, requests, requests_min } => (
            format!(
                "{name}: its canary {revision} gets {weight} % of the requests and is being measured until {}, or until \
                 it has served {requests_min} requests (now {requests})",
                until.format_utc_minute()
            ),
            format!("wait, or decide it yourself: orca promote {name}, or orca rollback {name}"),
        ),
        _ => return None,
    };

    let evidence = Evidence::observation(name, "it runs two revisions at the same time");
    Some(CandidateCause::new(name, 86, text, fix).with_evidence([evidence]).with_topic(Topic::Deploy))
}

/// Evidence of who stopped the service.
fn stop_evidence(facts: &Facts, name: &ServiceName) -> impl Iterator<Item = Evidence> {
    let stops = facts
        .events
        .iter()
        .rev()
        .filter(|event| matches!(event.kind, event::EventKind::Stopped | event::EventKind::Scaled));
    stops.filter(|event| event.service.as_ref() == Some(name)).take(1).map(|event| event_evidence(event))
}

/// The service's latest failure event.
fn last_failure_event(facts: &Facts, name: &ServiceName) -> Option<Evidence> {
    let mut events = facts.events.iter().rev().filter(|event| event.service.as_ref() == Some(name));
    events.find(|event| is_failure(event.kind)).map(|event| event_evidence(event))
}

fn is_failure(kind: event::EventKind) -> bool {
    use event::EventKind;
    matches!(
        kind,
        EventKind::ReplicaExited | EventKind::RolloutFailed | EventKind::RunFailed | EventKind::ScheduleFailed
    )
}

/// Converts an event into evidence, including its actor.
fn event_evidence(event: &event::Event) -> Evidence {
    let by = match &event.actor {
        event::Actor::Orca => String::new(),
        actor @ (event::Actor::Token { .. } | event::Actor::Push { .. }) => format!(", by {actor}"),
    };
    Evidence::of(Kind::Event, Some(event.at), event.service.as_ref(), format!("{}{by}", event.text))
}

fn is_off_topic_backup(candidate: &CandidateCause, question: &Question) -> bool {
    candidate.topic == Some(Topic::Backup) && !question.topics.contains(&Topic::Backup)
}
