//! The diagnosis engine. [`evaluate`] turns the state, the latest measurements and recent log lines into findings, and
//! records which checks ran. Every command, the dashboards and the monitor show its result. Most child modules check
//! one kind of symptom, and `ranking` selects the one finding of each service.

mod backups;
mod certificates;
mod check;
mod clocks;
mod collations;
mod connections;
mod credentials;
mod database_settings;
mod denied;
mod dependency;
mod dns;
mod evaluation;
mod firewall;
mod floating_address;
mod history;
mod hosts;
mod links;
mod load;
mod logs;
mod nodes;
mod notifications;
pub mod present;
mod public_dns;
mod pushes;
mod ranking;
mod registries;
mod rejections;
pub mod replication;
mod requests;
mod resources;
mod revision;
mod services;
mod spread;
mod standby;
#[cfg(test)]
mod tests;
mod volumes;
mod wal;

use orca_model::diagnosis::health::{CheckOutcome, Health, HealthCheck};

use self::check::Check;
pub use self::check::{DiskProbe, Inputs, Scope};
pub use self::evaluation::Evaluation;
pub use self::history::{TimedLine, condense, remember};
pub use self::logs::LogSource;
pub use self::ranking::{Origin, ServiceFinding};

/// The findings and checks within the scope of the inputs.
pub fn evaluate(inputs: &Inputs<'_>) -> Evaluation {
    let mut health = Health::default();
    // Causes come first.
    record(&mut health, Some(hosts::leader_disk(inputs)));

    record_in_scope(&mut health, inputs, Some(nodes::check(inputs)));
    record_in_scope(&mut health, inputs, links::check(inputs));
    record_in_scope(&mut health, inputs, Some(dns::check(inputs)));
    record_in_scope(&mut health, inputs, firewall::check(inputs));
    if matches!(inputs.scope, Scope::Cluster) {
        record_in_scope(&mut health, inputs, Some(replication::check(inputs)));
        record_in_scope(&mut health, inputs, Some(hosts::check(inputs)));
        record_in_scope(&mut health, inputs, floating_address::check(inputs));
        record_in_scope(&mut health, inputs, load::check(inputs));
        record_in_scope(&mut health, inputs, Some(clocks::check(inputs)));
        record_in_scope(&mut health, inputs, notifications::check(inputs));
        record_in_scope(&mut health, inputs, public_dns::check(inputs));
    }

    record_in_scope(&mut health, inputs, volumes::check(inputs));
    let position = health.findings.len();
    let (services, problems) = services::check(inputs);
    record_in_scope(&mut health, inputs, Some(services));
    record_in_scope(&mut health, inputs, Some(resources::check(inputs)));
    record_in_scope(&mut health, inputs, Some(denied::check(inputs)));
    record_in_scope(&mut health, inputs, Some(connections::check(inputs)));
    record_in_scope(&mut health, inputs, Some(rejections::check(inputs)));

    record_in_scope(&mut health, inputs, Some(requests::check(inputs)));
    record_in_scope(&mut health, inputs, Some(certificates::check(inputs)));
    record_in_scope(&mut health, inputs, standby::check(inputs));
    record_in_scope(&mut health, inputs, database_settings::check(inputs));
    record_in_scope(&mut health, inputs, collations::check(inputs));
    record_in_scope(&mut health, inputs, backups::check(inputs));
    record_in_scope(&mut health, inputs, wal::check(inputs));
    record_in_scope(&mut health, inputs, pushes::check(inputs));
    record_in_scope(&mut health, inputs, registries::check(inputs));
    record_in_scope(&mut health, inputs, spread::check(inputs));

    Evaluation::new(inputs, health, &problems, position)
}

fn record_in_scope(health: &mut Health, inputs: &Inputs<'_>, check: Option<Check>) {
    record(health, check.map(|check| check.restrict_to_scope(inputs)));
}

/// `None` is a check that does not apply, such as backups in a cluster without a repository.
fn record(health: &mut Health, check: Option<Check>) {
    let Some(Check { name, success_text, unknown_reason, findings }) = check else { return };
    let (outcome, detail) = match (findings.first().map(|first| first.cause.clone()), unknown_reason) {
        (Some(problem), _) => (CheckOutcome::Failed, problem),
        (None, Some(reason)) => (CheckOutcome::Unknown, reason),
        (None, None) => (CheckOutcome::Passed, success_text.to_owned()),
    };
    health.checks.push(HealthCheck { name: name.to_owned(), outcome, detail });
    health.findings.extend(findings);
}
