//! Relates a service's log lines to the cluster: whether an unresolved host is another service, or whether a rejected
//! password was changed.

use std::time::Duration;

use orca_model::diagnosis::ask::{Evidence, Kind};
use orca_model::diagnosis::cause::{CauseSentence, ServiceCause};

use super::{CandidateCause, LINES_MAX, lines};
use crate::ask::facts::{Facts, ServiceFacts};
use crate::ask::question::Topic;
use crate::line::{self, LineError, ReachableService};

/// An older change to a secret does not explain a current login failure.
const SECRET_CHANGE_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Occasional errors that a healthy service logs are not treated as a cause.
const HEALTHY_PENALTY: u32 = 45;

/// Returns a possible cause for the latest recognized log line of each kind.
pub fn log_causes(facts: &Facts, service: &ServiceFacts) -> Vec<CandidateCause> {
    let mut candidates: Vec<(std::mem::Discriminant<LineError>, CandidateCause)> = Vec::new();
    for (at, line) in lines(facts, service).take(LINES_MAX) {
        let Some(error) = line::classify(line) else { continue };
        let kind = std::mem::discriminant(&error);
        if candidates.iter().any(|(seen, _)| *seen == kind) {
            continue;
        }

        let Some(mut candidate) = interpret(facts, service, &error, line) else { continue };
        if !service.is_unhealthy() {
            candidate.weight = candidate.weight.saturating_sub(HEALTHY_PENALTY);
        }
        candidate
            .evidence
            .insert(0, Evidence::of(Kind::Log, at, Some(&service.status.name), line::sanitize(line).trim()));
        candidates.push((kind, candidate));
    }
    candidates.into_iter().map(|(_, candidate)| candidate).collect()
}

fn interpret(facts: &Facts, service: &ServiceFacts, error: &LineError, line: &str) -> Option<CandidateCause> {
    let name = &service.status.name;
    if *error == LineError::LoginRefused {
        return Some(login_failure(service).with_topic(Topic::Secret));
    }

    let advice = line::advice(name, &reachable_services(facts, service), error, line);
    let weight = advice.weight?;
    // `why` has already reported this line under its own code.
    if service.diagnoses.iter().any(|diagnosis| Some(diagnosis.code) == advice.code) {
        return None;
    }
    if *error == LineError::TooManyClients {
        // Either a client or the server logs this.
        let server = service
            .dependencies
            .iter()
            .filter_map(|dependency| facts.services.get(dependency))
            .find(|dependency| dependency.port.is_some());
        let server = database(facts, service).or(server).map_or(name, |server| &server.status.name);
        return Some(CandidateCause::new(server, weight, format!("{server}: {}", advice.cause), advice.fix));
    }

    let text = match CauseSentence::decode(&advice.cause) {
        sentence @ CauseSentence::Predicate(_) => sentence.with_service(name),
        // The sentence may start with the name of another service, so the prefix is always added.
        CauseSentence::Complete(cause) => ServiceCause { service: name, cause }.to_string(),
    };
    let candidate = CandidateCause::new(name, weight, text, advice.fix);
    let is_network = matches!(error, LineError::Unreachable(_) | LineError::NoSuchHost(_));
    Some(if is_network { candidate.with_topic(Topic::Network) } else { candidate })
}

/// The other services of its project, and those of other projects that it uses.
fn reachable_services(facts: &Facts, from: &ServiceFacts) -> Vec<ReachableService> {
    let own_name = &from.status.name;
    let others = facts.services.iter().filter(|(name, _)| *name != own_name);
    let others = others.filter(|(name, _)| name.project == own_name.project || from.dependencies.contains(*name));
    let described = others.map(|(name, service)| ReachableService {
        name: name.clone(),
        image: service.status.source.clone(),
        port: service.port,
        is_ready: service.status.ready > 0,
    });
    described.collect()
}

/// The dependency that is a database, judging by its image name.
fn database<'a>(facts: &'a Facts, service: &ServiceFacts) -> Option<&'a ServiceFacts> {
    const IMAGES: [&str; 5] = ["postgres", "mysql", "mariadb", "mongo", "mssql"];
    let mut dependencies = service.dependencies.iter().filter_map(|dependency| facts.services.get(dependency));
    dependencies.find(|dependency| IMAGES.iter().any(|image| dependency.status.source.contains(image)))
}

/// Identifies the secret behind a rejected login, and whether it was changed.
fn login_failure(service: &ServiceFacts) -> CandidateCause {
    const DATABASE_HINT: &str = "a database image takes its password from the variables only while its volume is empty";
    let name = &service.status.name;
    let changed =
        service.secrets.iter().filter(|(_, version)| version.is_changed).max_by_key(|(_, version)| version.at);
    let last_placed_at = service.status.replicas.iter().map(|replica| replica.placed).max().unwrap_or_default();
    let Some((secret, version)) =
        changed.filter(|(_, version)| last_placed_at.since(version.at) < SECRET_CHANGE_AGE_MAX)
    else {
        let text = format!("{name}: its user name or password is refused by a service that it uses");
        let fix = format!("compare the password in its secrets with that of the other side; {DATABASE_HINT}");
        return CandidateCause::new(name, 82, text, fix);
    };

    let evidence =
        Evidence::of(Kind::Event, Some(version.at), None, format!("secret {secret} was set by {}", version.by));
    // A later rollout used the new value and may have failed because of it.
    let was_rolled_out = service.status.last_receipt.as_ref().is_some_and(|receipt| receipt.started >= version.at);
    let uses_old_value = !was_rolled_out
        && service.status.replicas.iter().any(|replica| !replica.leaving && replica.placed < version.at);

    let (text, fix) = match uses_old_value {
        true => (
            format!(
                "{name} still uses the old value of {secret}, which was changed {}",
                version.at.format_utc_minute()
            ),
            format!("orca restart {name}"),
        ),
        false => (
            format!("{name}: its password is refused since {secret} was changed {}", version.at.format_utc_minute()),
            format!(
                "change the password in the database too, or set the old value again: orca secrets set {}; \
                 {DATABASE_HINT}",
                secret.name()
            ),
        ),
    };
    CandidateCause::new(name, 93, text, fix).with_evidence([evidence])
}
