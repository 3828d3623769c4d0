//! The diagnosis engine. [`evaluate`] turns the state, the latest measurements and recent log lines into findings, and
//! records which checks ran. Every command, the dashboards and the monitor show its result. Most child modules check
//! one kind of symptom, and `ranking` selects the one finding of each service.

mod clocks;
mod connections;
mod credentials;
mod denied;
mod dependency;
mod dns;
mod evaluation;
mod firewall;
mod floating_address;
mod hosts;
mod links;
mod load;
mod logs;
mod nodes;
mod notifications;
pub mod present;
mod public_dns;
mod ranking;
mod rejections;
pub mod replication;
mod requests;
mod resources;
mod revision;
mod services;
mod spread;
#[cfg(test)]
mod tests;

use orca_model::diagnosis::health::{CheckOutcome, HealthCheck};

pub use self::evaluation::Evaluation;
pub use self::logs::LogSource;
use crate::check::Check;
pub use crate::check::{DiskProbe, Inputs, Scope};
use crate::finding::Finding;
pub use crate::log::history::{TimedLine, condense, remember};
use crate::{backup, certificate, git, image, postgres, volume};

/// The findings and checks within the scope of the inputs.
pub fn evaluate(inputs: &Inputs<'_>) -> Evaluation {
    let mut evaluation = Evaluation::default();
    // Causes come first.
    record(&mut evaluation, Some(hosts::leader_disk(inputs)));

    record_in_scope(&mut evaluation, inputs, Some(nodes::check(inputs)));
    record_in_scope(&mut evaluation, inputs, links::check(inputs));
    record_in_scope(&mut evaluation, inputs, Some(dns::check(inputs)));
    record_in_scope(&mut evaluation, inputs, firewall::check(inputs));
    if matches!(inputs.scope, Scope::Cluster) {
        record_in_scope(&mut evaluation, inputs, Some(replication::check(inputs)));
        record_in_scope(&mut evaluation, inputs, Some(hosts::check(inputs)));
        record_in_scope(&mut evaluation, inputs, floating_address::check(inputs));
        record_in_scope(&mut evaluation, inputs, load::check(inputs));
        record_in_scope(&mut evaluation, inputs, Some(clocks::check(inputs)));
        record_in_scope(&mut evaluation, inputs, notifications::check(inputs));
        record_in_scope(&mut evaluation, inputs, public_dns::check(inputs));
    }

    record_in_scope(&mut evaluation, inputs, volume::health::check(inputs));
    let position = evaluation.findings.len();
    let (services, problems) = services::check(inputs, &mut evaluation.own_codes);
    record_in_scope(&mut evaluation, inputs, Some(services));
    record_in_scope(&mut evaluation, inputs, Some(resources::check(inputs)));
    record_in_scope(&mut evaluation, inputs, Some(denied::check(inputs)));
    record_in_scope(&mut evaluation, inputs, Some(connections::check(inputs)));
    record_in_scope(&mut evaluation, inputs, Some(rejections::check(inputs)));

    record_in_scope(&mut evaluation, inputs, Some(requests::check(inputs)));
    record_in_scope(&mut evaluation, inputs, Some(certificate::expiry::check(inputs)));
    record_in_scope(&mut evaluation, inputs, postgres::standby::check(inputs));
    record_in_scope(&mut evaluation, inputs, postgres::settings::check(inputs));
    record_in_scope(&mut evaluation, inputs, postgres::collations::check(inputs));
    record_in_scope(&mut evaluation, inputs, backup::health::check(inputs));
    record_in_scope(&mut evaluation, inputs, postgres::wal::check(inputs));
    record_in_scope(&mut evaluation, inputs, git::check(inputs));
    record_in_scope(&mut evaluation, inputs, image::registries::check(inputs));
    record_in_scope(&mut evaluation, inputs, spread::check(inputs));

    evaluation.rank(inputs, problems, position);
    evaluation
}

fn record_in_scope(evaluation: &mut Evaluation, inputs: &Inputs<'_>, check: Option<Check>) {
    record(evaluation, check.map(|check| check.restrict_to_scope(inputs)));
}

/// `None` is a check that does not apply, such as backups in a cluster without a repository.
fn record(evaluation: &mut Evaluation, check: Option<Check>) {
    let Some(Check { name, success_text, unknown_reason, findings }) = check else { return };
    let (outcome, detail) = match (findings.first().map(Finding::headline), unknown_reason) {
        (Some(problem), _) => (CheckOutcome::Failed, problem),
        (None, Some(reason)) => (CheckOutcome::Unknown, reason),
        (None, None) => (CheckOutcome::Passed, success_text.to_owned()),
    };
    evaluation.health.checks.push(HealthCheck { name: name.to_owned(), outcome, detail });
    evaluation.findings.extend(findings);
}
