//! The diagnosis engine. [`evaluate`] turns the state and the latest measurements into findings, and records which
//! checks ran. `status`, `why`, `ask`, `doctor` and the monitor all read its result. Each child module checks one kind
//! of symptom.

mod backups;
mod certificates;
mod check;
mod clocks;
mod connections;
mod denied;
mod dns;
mod firewall;
mod hosts;
mod links;
mod nodes;
mod notifications;
pub mod present;
mod pushes;
mod rejections;
pub mod replication;
mod requests;
mod resources;
mod services;
mod spread;
#[cfg(test)]
mod tests;
mod volumes;

use orca_model::diagnosis::health::{CheckOutcome, Health, HealthCheck};

use self::check::Check;
pub use self::check::{DiskProbe, Inputs, Scope};

/// The findings and checks within the scope of the inputs.
pub fn evaluate(inputs: &Inputs<'_>) -> Health {
    let mut health = Health::default();
    // Causes come first: later checks omit the effects that an earlier finding explains.
    record(&mut health, Some(hosts::leader_disk(inputs)));

    record_in_scope(&mut health, inputs, Some(nodes::check(inputs)));
    record_in_scope(&mut health, inputs, links::check(inputs));
    record_in_scope(&mut health, inputs, Some(dns::check(inputs)));
    record_in_scope(&mut health, inputs, firewall::check(inputs));
    if matches!(inputs.scope, Scope::Cluster) {
        record_in_scope(&mut health, inputs, Some(replication::check(inputs)));
        record_in_scope(&mut health, inputs, Some(hosts::check(inputs)));
        record_in_scope(&mut health, inputs, Some(clocks::check(inputs)));
        record_in_scope(&mut health, inputs, notifications::check(inputs));
    }

    record_in_scope(&mut health, inputs, volumes::check(inputs));
    let services = services::check(inputs, &health.findings);
    record_in_scope(&mut health, inputs, Some(services));
    record_in_scope(&mut health, inputs, Some(resources::check(inputs)));
    record_in_scope(&mut health, inputs, Some(denied::check(inputs)));
    record_in_scope(&mut health, inputs, Some(connections::check(inputs)));
    record_in_scope(&mut health, inputs, Some(rejections::check(inputs)));

    let requests = requests::check(inputs, &health.findings);
    record_in_scope(&mut health, inputs, Some(requests));
    record_in_scope(&mut health, inputs, Some(certificates::check(inputs)));
    record_in_scope(&mut health, inputs, backups::check(inputs));
    record_in_scope(&mut health, inputs, pushes::check(inputs));
    record_in_scope(&mut health, inputs, spread::check(inputs));

    health.findings.sort_by_key(|finding| finding.severity);
    health
}

fn record_in_scope(health: &mut Health, inputs: &Inputs<'_>, check: Option<Check>) {
    record(health, check.map(|check| check.restrict_to_scope(inputs)));
}

/// `None` is a check that does not apply, such as backups in a cluster without a repository.
fn record(health: &mut Health, check: Option<Check>) {
    let Some(Check { name, success_text, unknown_reason, explained_symptom, findings }) = check else { return };
    let (outcome, detail) =
        match (findings.first().map(|first| first.cause.clone()).or(explained_symptom), unknown_reason) {
            (Some(problem), _) => (CheckOutcome::Failed, problem),
            (None, Some(reason)) => (CheckOutcome::Unknown, reason),
            (None, None) => (CheckOutcome::Passed, success_text.to_owned()),
        };
    health.checks.push(HealthCheck { name: name.to_owned(), outcome, detail });
    health.findings.extend(findings);
}
