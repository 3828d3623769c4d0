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
#[cfg(test)]
mod tests;

use orca_model::diagnosis::health::{CheckOutcome, Health, HealthCheck, HealthFinding};

use self::check::Check;
pub use self::check::{DiskProbe, Inputs, Scope};

/// The findings and checks within the scope of the inputs.
pub fn evaluate(inputs: &Inputs<'_>) -> Health {
    let mut health = Health::default();
    // Causes come first: later checks omit the effects that an earlier finding explains.
    record(&mut health, Some(hosts::leader_disk(inputs)));

    let mut add = |check: &dyn Fn(&[HealthFinding]) -> Option<Check>| {
        let check = check(&health.findings).map(|check| check.within(inputs));
        record(&mut health, check);
    };

    add(&|_| Some(nodes::check(inputs)));
    add(&|_| links::check(inputs));
    add(&|_| Some(dns::check(inputs)));
    if matches!(inputs.scope, Scope::Cluster) {
        add(&|_| Some(replication::check(inputs)));
        add(&|_| Some(hosts::check(inputs)));
        add(&|_| Some(clocks::check(inputs)));
        add(&|_| notifications::check(inputs));
    }

    add(&|causes| Some(services::check(inputs, causes)));
    add(&|_| Some(resources::check(inputs)));
    add(&|_| Some(denied::check(inputs)));
    add(&|_| Some(connections::check(inputs)));
    add(&|_| Some(rejections::check(inputs)));
    add(&|causes| Some(requests::check(inputs, causes)));
    add(&|_| Some(certificates::check(inputs)));
    add(&|_| backups::check(inputs));
    add(&|_| pushes::check(inputs));

    health.findings.sort_by_key(|finding| finding.severity);
    health
}

/// `None` is a check that does not apply, such as backups in a cluster without a repository.
fn record(health: &mut Health, check: Option<Check>) {
    let Some(Check { name, passed, unknown, failed, findings }) = check else { return };
    let (outcome, detail) = match (findings.first().map(|first| first.cause.clone()).or(failed), unknown) {
        (Some(problem), _) => (CheckOutcome::Failed, problem),
        (None, Some(reason)) => (CheckOutcome::Unknown, reason),
        (None, None) => (CheckOutcome::Passed, passed.to_owned()),
    };
    health.checks.push(HealthCheck { name: name.to_owned(), outcome, detail });
    health.findings.extend(findings);
}
