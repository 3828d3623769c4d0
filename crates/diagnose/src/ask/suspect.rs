//! Finds and ranks possible causes. Each problem is weighted by how much it explains: a full disk is a root cause,
//! while a failing probe is only a symptom. For a symptom, the search continues in the service's logs, its dependencies
//! and the preceding changes.

mod asked;
mod change;
mod health;
mod node;
mod reading;

use std::collections::BTreeSet;

use orca_model::diagnosis::answer::{Evidence, Kind};
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::event;
use orca_model::id::ServiceName;
use orca_model::report::replica::{Cause as Trouble, ProbeFailure};
use orca_model::report::waiting::Waiting;
use orca_model::state::Evidence as Shown;
use orca_model::status::ServiceState;
use orca_model::status::backup::VolumeBackup;
use orca_model::time::Timestamp;

use super::facts::{Facts, Known};
use super::listed;
use super::question::{Question, Topic};
use crate::line::{self, ERROR, Peer, Reading};

/// The minimum weight of a cause that explains other symptoms.
const EXPLAINS: u32 = 70;
/// The maximum number of log lines examined.
const LINES_MAX: usize = 200;
/// The maximum depth of the dependency search.
const DEPTH_MAX: usize = 3;
/// The extra weight of a cause that matches the question's topic.
const ON_TOPIC: u32 = 8;
/// The extra weight for backups is higher, because other problems are irrelevant to them.
const ON_BACKUPS: u32 = 30;
const WEIGHT_MAX: u32 = 99;
/// The minimum weight of a real symptom, as opposed to a service that is still starting.
const SYMPTOM_MIN: u32 = 42;

#[derive(Debug, Clone)]
pub struct Suspect {
    /// One sentence that states the cause.
    pub text: String,
    pub fix: Option<String>,
    /// The service to fix, if any.
    pub service: Option<ServiceName>,
    pub evidence: Vec<Evidence>,
    /// Out of 100.
    pub weight: u32,
    /// Whether it indicates a problem without identifying the cause.
    is_symptom: bool,
    topic: Option<Topic>,
    /// The target services that this cause affects.
    felt_by: BTreeSet<ServiceName>,
}

impl Suspect {
    fn new(service: &ServiceName, weight: u32, text: impl Into<String>, fix: impl Into<String>) -> Suspect {
        Suspect {
            text: text.into(),
            fix: Some(fix.into()),
            service: Some(service.clone()),
            evidence: Vec::new(),
            weight,
            is_symptom: false,
            topic: None,
            felt_by: BTreeSet::new(),
        }
    }

    fn resting_on(mut self, evidence: impl IntoIterator<Item = Evidence>) -> Suspect {
        self.evidence.extend(evidence);
        self
    }

    fn about(self, topic: Topic) -> Suspect {
        Suspect { topic: Some(topic), ..self }
    }
}

/// A cause in a node or the cluster rather than in a service.
fn general(weight: u32, text: String, fix: String, evidence: Vec<Evidence>) -> Suspect {
    let (is_symptom, topic, felt_by, service) = (false, None, BTreeSet::new(), None);
    Suspect { text, fix: Some(fix), service, evidence, weight, is_symptom, topic, felt_by }
}

/// Most likely first.
pub fn suspects(facts: &Facts, question: &Question, targets: &BTreeSet<ServiceName>) -> Vec<Suspect> {
    if let Some(history) = &question.history {
        return asked::changes(facts, question, history);
    }
    let mut found: Vec<Suspect> = Vec::new();
    for target in targets.iter().filter_map(|name| facts.services.get(name)) {
        for suspect in explain(facts, target) {
            add(&mut found, suspect);
        }
    }
    let others = health::of_cluster(facts, question).into_iter().chain(node::of_nodes(facts, question));
    for suspect in others.chain(asked::about(facts, question)) {
        add(&mut found, suspect);
    }
    for suspect in &mut found {
        if let Some(topic) = suspect.topic.filter(|topic| question.topics.contains(topic)) {
            suspect.weight += if topic == Topic::Backup { ON_BACKUPS } else { ON_TOPIC };
        }
        suspect.weight = suspect.weight.min(WEIGHT_MAX);
        let others: Vec<&ServiceName> =
            suspect.felt_by.iter().filter(|name| suspect.service.as_ref() != Some(*name)).collect();
        if !others.is_empty() {
            let need = if others.len() == 1 { "needs" } else { "need" };
            suspect.text += &format!("; {} {need} it", listed(others.iter().map(ToString::to_string)));
        }
    }
    // The sort is stable, so equal weights keep the order of `why`. A backup fails because its service is down, never
    // the reverse.
    let is_aside =
        |suspect: &Suspect| suspect.topic == Some(Topic::Backup) && !question.topics.contains(&Topic::Backup);
    found.sort_by_key(|suspect| (is_aside(suspect), std::cmp::Reverse(suspect.weight)));
    asked::unknown(facts, question, found)
}

/// Merges a cause that several services share.
fn add(found: &mut Vec<Suspect>, suspect: Suspect) {
    let Some(known) = found.iter_mut().find(|known| known.text == suspect.text) else { return found.push(suspect) };
    known.weight = known.weight.max(suspect.weight);
    known.felt_by.extend(suspect.felt_by);
    for evidence in suspect.evidence {
        if !known.evidence.contains(&evidence) {
            known.evidence.push(evidence);
        }
    }
}

/// The possible causes of this service's problems.
fn explain(facts: &Facts, target: &Known) -> Vec<Suspect> {
    let name = &target.status.name;
    let own = own(facts, target);
    let is_explained = own.iter().any(|suspect| !suspect.is_symptom && suspect.weight >= EXPLAINS);
    let worst_symptom = own.iter().filter(|suspect| suspect.is_symptom).map(|suspect| suspect.weight).max();
    let mut found = own;
    for (need, distance) in needed(facts, target) {
        let is_named = points_to(facts, target, need);
        let is_away = is_away(need);
        for suspect in self::own(facts, need) {
            let less = match (is_named, is_explained, is_away) {
                (true, ..) => 0,
                // The service has another, unrelated problem.
                (false, true, _) => 45,
                (false, false, true) => 2,
                (false, false, false) => 25,
            };
            let mut weight = (suspect.weight + if is_named { 3 } else { 0 }).saturating_sub(less + distance);
            // An unavailable dependency explains the failure, even if little is known about the outage.
            if is_away && !is_explained && suspect.weight >= SYMPTOM_MIN {
                weight = weight.max(worst_symptom.map_or(0, |worst| worst + 1));
            }
            let felt_by = BTreeSet::from([name.clone()]);
            found.push(Suspect { weight, felt_by, ..suspect });
        }
    }
    let best = found.iter().enumerate().filter(|(_, suspect)| !suspect.is_symptom && suspect.weight >= EXPLAINS);
    if let Some((at, _)) = best.max_by_key(|(at, suspect)| (suspect.weight, std::cmp::Reverse(*at))) {
        // Symptoms become evidence for the cause that explains them.
        let is_own_symptom = |suspect: &Suspect| suspect.is_symptom && suspect.service.as_ref() == Some(name);
        let symptoms: Vec<Evidence> = found
            .iter()
            .filter(|suspect| is_own_symptom(suspect))
            .flat_map(|suspect| std::iter::once(Evidence::seen(name, &suspect.text)).chain(suspect.evidence.clone()))
            .collect();
        found[at].evidence.extend(symptoms);
        found.retain(|suspect| !is_own_symptom(suspect));
    }
    if let Some(before) = change::before(facts, target)
        && let Some(first) = found.iter_mut().max_by_key(|suspect| suspect.weight)
        && !first.evidence.contains(&before)
    {
        first.evidence.insert(first.evidence.len().min(2), before);
    }
    if found.is_empty() {
        found.extend(change::last(facts, target));
    }
    found
}

/// The unhealthy dependencies of a service, with their depth.
fn needed<'a>(facts: &'a Facts, target: &Known) -> Vec<(&'a Known, u32)> {
    let mut seen = BTreeSet::from([target.status.name.clone()]);
    let mut found = Vec::new();
    // A host may be hard-coded in the application instead of set in a variable.
    let mut near: Vec<ServiceName> = target.needs.iter().cloned().chain(looked_for(facts, target)).collect();
    for distance in 0..DEPTH_MAX {
        near.retain(|need| seen.insert(need.clone()));
        let there: Vec<&Known> = near.iter().filter_map(|name| facts.services.get(name)).collect();
        let is_unwell = |known: &&Known| known.is_unwell() || is_away(known);
        let unwell = there.iter().copied().filter(is_unwell);
        found.extend(unwell.map(|known| (known, u32::try_from(distance).unwrap_or(0))));
        near = there.iter().flat_map(|known| known.needs.iter().cloned()).collect();
    }
    found
}

/// Whether the service is unreachable, for any reason.
fn is_away(known: &Known) -> bool {
    known.is_down() || known.status.state == ServiceState::Stopped
}

/// The services that the target's log lines name as a host.
fn looked_for(facts: &Facts, target: &Known) -> Vec<ServiceName> {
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
    match line::read(line)? {
        Reading::Unreachable(peer) | Reading::Dropped(peer) | Reading::NoSuchHost(peer) => Some(peer),
        _ => None,
    }
}

/// Whether the target's logs or waiting reasons name the dependency.
fn points_to(facts: &Facts, target: &Known, need: &Known) -> bool {
    let waits =
        target.status.waiting.iter().any(
            |waiting| matches!(waiting, Waiting::ForDependency { service } if *service == need.status.name.service),
        );
    waits
        || lines(facts, target).take(LINES_MAX).filter_map(|(_, line)| peer(line)).any(|peer| match &peer.host {
            Some(host) => {
                host.split('.').next() == Some(need.status.name.service.hyphenated())
                    || (!peer.is_itself() && peer.port.is_some() && peer.port == need.port)
            }
            // The line names no host, so assume the unavailable dependency.
            None => is_away(need),
        })
}

/// The service's recent log lines with their timestamps, newest first.
fn lines<'a>(facts: &'a Facts, known: &'a Known) -> impl Iterator<Item = (Option<Timestamp>, &'a str)> {
    let exits = known.status.replicas.iter().filter_map(|replica| replica.last_exit.as_ref());
    let of_exits = exits.flat_map(|exit| exit.last_lines.iter().rev().map(|line| (Some(exit.at), line.as_str())));
    let shown = known.wrong.iter().flat_map(|found| found.evidence.iter().rev());
    let of_diagnoses = shown.filter_map(|shown| match shown {
        Shown::Printed(line) => Some((None, line.as_str())),
        Shown::Seen(_) => None,
    });
    let read = facts.lines.get(&known.status.name).into_iter().flatten().rev();
    of_exits.chain(of_diagnoses).chain(read.map(|line| (Some(line.at), line.text.as_str())))
}

/// The problems of the service itself.
fn own(facts: &Facts, known: &Known) -> Vec<Suspect> {
    let name = &known.status.name;
    // A replica's first diagnosis is its worst, and later ones often repeat it.
    let is_news = |(at, found): &(usize, &Diagnosis)| {
        found.replica.is_none() || known.wrong[..*at].iter().all(|before| before.replica != found.replica)
    };
    let wrong = known.wrong.iter().enumerate().filter(is_news);
    let mut found: Vec<Suspect> = wrong.filter_map(|(_, diagnosis)| of_diagnosis(facts, known, diagnosis)).collect();
    found.extend(health::of_service(facts, name));
    found.extend(reading::of_lines(facts, known));
    found.extend(change::brought_errors(facts, known));
    found.extend(known.status.waiting.iter().filter_map(|waiting| waits(name, waiting)));
    found.extend(known.status.backups.iter().filter_map(|backup| not_backed_up(name, backup)));
    found
}

/// The last backup of one of its volumes failed, or cannot be restored.
fn not_backed_up(name: &ServiceName, backup: &VolumeBackup) -> Option<Suspect> {
    let VolumeBackup { volume, record, .. } = backup;
    let (at, what, why) = match (&record.failure, &record.drill) {
        (Some(failure), _) => (failure.at, "failed", failure.why.as_str()),
        (None, Some(drill)) => (drill.at, "cannot be restored", drill.why.as_deref()?),
        (None, None) => return None,
    };
    let text = format!("{name}: the last backup of its volume {volume} {what}: {}", why.trim());
    let fix = "correct the cause, then run: orca backup create";
    let newest = match &record.last {
        Some(last) => format!("the newest backup of {volume} is of {}", last.at.to_minute()),
        None => format!("there is no backup of {volume}"),
    };
    let evidence = [Evidence::of(Kind::Event, Some(at), Some(name), why.trim()), Evidence::seen(name, newest)];
    Some(Suspect::new(name, 66, text, fix).resting_on(evidence).about(Topic::Backup))
}

fn of_diagnosis(facts: &Facts, known: &Known, found: &Diagnosis) -> Option<Suspect> {
    let name = &known.status.name;
    if found.code == Code::NodeSilent && health::is_on_unreachable_node(facts, name) {
        return None;
    }
    let (weight, is_symptom) = weigh(known, found)?;
    let serves = known.status.ready >= known.status.wanted && known.status.wanted > 0;
    let mut text = match found.cause.strip_prefix("it ") {
        Some(rest) => format!("{name} {rest}"),
        None if found.cause.starts_with(&name.to_string()) => found.cause.clone(),
        None => format!("{name}: {}", found.cause),
    };
    let mut printed: Vec<&str> = found
        .evidence
        .iter()
        .filter_map(|shown| match shown {
            Shown::Printed(line) => Some(line.as_str()),
            Shown::Seen(_) => None,
        })
        .collect();
    // The diagnosis cites no log line, but an application that returns errors may have logged the reason.
    let mut said = None;
    if is_symptom && printed.is_empty() && !matches!(found.code, Code::Starting | Code::Dependency) {
        let newest = lines(facts, known).take(LINES_MAX).max_by_key(|(at, line)| (line::telling(line), *at));
        said = newest.filter(|(_, line)| line::telling(line) >= ERROR);
        printed.extend(said.map(|(_, line)| line));
    }
    // The last log lines are more informative than exit codes.
    if (is_symptom || found.code == Code::RolledBack)
        && let Some(line) = most_telling(&printed)
        && !text.contains(&line::quoted(line))
    {
        text += &format!(": {}", line::quoted(line));
    }
    let mut evidence: Vec<Evidence> = Vec::new();
    evidence.extend(stopped_by(facts, name).filter(|_| found.code == Code::Stopped));
    evidence.extend(found.evidence.iter().map(|shown| match shown {
        Shown::Printed(line) => Evidence::of(Kind::Log, None, Some(name), line),
        Shown::Seen(line) => Evidence::seen(name, line),
    }));
    evidence.extend(said.map(|(at, line)| Evidence::of(Kind::Log, at, Some(name), line.trim())));
    evidence.extend(last_event(facts, name));
    if evidence.is_empty() {
        let (ready, wanted) = (known.status.ready, known.status.wanted);
        evidence.push(Evidence::seen(name, format!("{ready} of {wanted} replicas are ready")));
    }
    Some(Suspect {
        text,
        fix: found.fix.clone(),
        service: Some(name.clone()),
        evidence,
        weight: if serves { weight.saturating_sub(8) } else { weight },
        is_symptom,
        topic: topic(found.code),
        felt_by: BTreeSet::new(),
    })
}

fn most_telling<'a>(lines: &[&'a str]) -> Option<&'a str> {
    lines.iter().copied().max_by_key(|line| line::telling(line)).filter(|line| line::telling(line) > 0)
}

/// The weight of a diagnosis, and whether it is only a symptom. `None` if it is not a problem.
fn weigh(known: &Known, found: &Diagnosis) -> Option<(u32, bool)> {
    let symptom = |weight| Some((weight, true));
    let cause = |weight| Some((weight, false));
    match found.code {
        Code::Starting => symptom(10),
        Code::Nearsighted => cause(20),
        Code::Dependency => symptom(30),
        Code::Exited | Code::CrashLooping => match known.status.state {
            // It serves again.
            ServiceState::Running => symptom(42),
            _ => symptom(55),
        },
        Code::Errors => symptom(45),
        Code::Late | Code::NotListening | Code::ProbeFailing | Code::ProbeTimeout | Code::ProbeExit => symptom(50),
        Code::ProbeStatus if answers_5xx(known) => symptom(48),
        Code::CertificateNotRenewed | Code::CpuThrottled | Code::RequestsRejected | Code::AutoscaleLimited => cause(60),
        Code::LinkBlocked | Code::DnsFailing | Code::CallDenied => cause(85),
        Code::JobFailed | Code::ScheduleFailed => symptom(65),
        Code::NotAlive | Code::BadResponse | Code::PortLimited | Code::EndedWithEngine => cause(78),
        Code::RolledBack | Code::Removing | Code::RemovedOutside | Code::Refused => cause(80),
        Code::ProbeStatus
        | Code::ProbeCommand
        | Code::ProbeGrpc
        | Code::RouteHeld
        | Code::CertificateMissing
        | Code::PortClosed
        | Code::VolumeMissing
        | Code::VolumeBusy => cause(84),
        Code::TooLong
        | Code::GoalNotTaken
        | Code::EngineAway
        | Code::PermissionDenied
        | Code::ReadOnly
        | Code::ModuleMemory
        | Code::NodeDrained
        | Code::NoRoom
        | Code::NoNode
        | Code::NoSuchNode
        | Code::NoSuchLabel
        | Code::VolumeElsewhere
        | Code::PortTaken
        | Code::Disconnected => cause(88),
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
        | Code::NotProcessOne
        | Code::ListensOnLoopback
        | Code::ListensElsewhere
        | Code::CertificateExpired
        | Code::ReleaseFailed => cause(90),
        Code::NodeSilent | Code::OutOfMemory | Code::DiskFull | Code::DiskHangs => cause(93),
    }
}

/// Whether the probe gets a server error, which suggests that the service is running but a dependency is not.
fn answers_5xx(known: &Known) -> bool {
    let troubles = known.status.replicas.iter().filter_map(|replica| replica.trouble.as_ref());
    let mut saw = troubles.filter_map(|trouble| match &trouble.cause {
        Trouble::ProbeFailing { saw: ProbeFailure::Status(status), .. } => Some(*status),
        _ => None,
    });
    saw.any(|status| status >= 500)
}

fn topic(code: Code) -> Option<Topic> {
    Some(match code {
        Code::CertificateExpired | Code::CertificateMissing | Code::CertificateNotRenewed => Topic::Certificate,
        Code::RolledBack | Code::ReleaseFailed | Code::GoalNotTaken | Code::Late => Topic::Deploy,
        Code::DiskFull | Code::DiskHangs => Topic::Disk,
        Code::Errors | Code::BadResponse => Topic::Errors,
        Code::ImageMissing
        | Code::ImageGone
        | Code::ImageDenied
        | Code::RegistryUnreachable
        | Code::PullFailed
        | Code::WrongArchitecture
        | Code::NoEngine
        | Code::EngineAway => Topic::Image,
        Code::JobFailed | Code::ScheduleFailed => Topic::Job,
        Code::OutOfMemory | Code::NoRoom | Code::ModuleMemory => Topic::Memory,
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
fn waits(name: &ServiceName, waiting: &Waiting) -> Option<Suspect> {
    let (text, fix) = match waiting {
        Waiting::ForPromotion { revision, weight } => (
            format!("{name}: its canary {revision} gets {weight} % of the requests until it is promoted"),
            format!("orca promote {name}, or orca rollback {name}"),
        ),
        Waiting::ForMeasurement { revision, weight, until, requests, requests_min } => (
            format!(
                "{name}: its canary {revision} gets {weight} % of the requests and is being measured until {}, or until \
                 it has served {requests_min} requests (now {requests})",
                until.to_minute()
            ),
            format!("wait, or decide it yourself: orca promote {name}, or orca rollback {name}"),
        ),
        _ => return None,
    };
    let evidence = Evidence::seen(name, "it runs two revisions at the same time");
    Some(Suspect::new(name, 86, text, fix).resting_on([evidence]).about(Topic::Deploy))
}

/// Evidence of who stopped the service.
fn stopped_by(facts: &Facts, name: &ServiceName) -> impl Iterator<Item = Evidence> {
    let is_stop = |kind| matches!(kind, event::EventKind::Stopped | event::EventKind::Scaled);
    let stops = facts.events.iter().rev().filter(move |event| is_stop(event.kind));
    stops.filter(|event| event.service.as_ref() == Some(name)).take(1).map(|event| told(event))
}

/// The service's latest failure event.
fn last_event(facts: &Facts, name: &ServiceName) -> Option<Evidence> {
    let is_bad = |kind| {
        use event::EventKind;
        matches!(
            kind,
            EventKind::ReplicaExited | EventKind::RolloutFailed | EventKind::RunFailed | EventKind::ScheduleFailed
        )
    };
    let mut of_service = facts.events.iter().rev().filter(|event| event.service.as_ref() == Some(name));
    of_service.find(|event| is_bad(event.kind)).map(|event| told(event))
}

/// Converts an event into evidence, including its actor.
fn told(event: &event::Event) -> Evidence {
    let by = match &event.actor {
        event::Actor::Orca => String::new(),
        actor @ (event::Actor::Token { .. } | event::Actor::Push { .. }) => format!(", by {actor}"),
    };
    Evidence::of(Kind::Event, Some(event.at), event.service.as_ref(), format!("{}{by}", event.text))
}
