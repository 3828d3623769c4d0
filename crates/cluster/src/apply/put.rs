//! The `PutServices` command (a "put"), which checks a project's services against the cluster and stores them.
//! `orca deploy` proposes this command, and `orca plan` shows its effect without proposing it. All conflicts are
//! reported together, so that the CLI can show each at its position in the file.
//!
//! This file computes the effect of a put without changing the state: whether each service is created, changed,
//! unchanged or removed. The `store` module applies that effect.
//!
//! A service's *target* is the revision that it should run, and its *settled* revision is the last one whose rollout
//! succeeded. A revision's *template* is the revision from which its containers are created.

mod conflict;
mod host_access;
mod locate;
mod passthrough;
mod published;
mod renewals;
pub mod replacement;
mod secrets;
mod store;
#[cfg(test)]
pub(crate) mod tests;
mod variables;

use orca_model::collections::SortedMap;
use orca_model::command::put::{PutOutcome, PutServices, ServiceOutcome};
use orca_model::command::{Command, Refusal};
use orca_model::id::{Revision, ServiceName};
use orca_model::image::short_digest;
use orca_model::limit::Limits;
use orca_model::rights::Rights;
use orca_model::spec::change::{Change, Effect, change};
use orca_model::spec::{ExposedPort, Service};
use orca_model::state::{Direction, Removal, State};
use orca_model::version::ClusterVersion;
use orca_rules::settings_change;

pub use self::conflict::conflicts_of;
use self::conflict::{ConflictRules, find_conflicts};
pub use self::host_access::{forbidden_host_access, revoked_host_access};
pub use self::locate::{allowance_hint, validation_errors_of};
pub use self::published::omit_unavailable_claims;
pub use self::variables::find_undefined_variable;
use super::service::next_revision;
use crate::attempts;
pub use crate::certificate::deploy::find_untrusted_hosts;
use crate::limit::ServiceSizes;
use crate::state_change::busy_refusal;

/// Computes the effect of `put` on this state. The outcome also lists the hosts that would get no trusted certificate,
/// and the ports that would be opened.
pub fn dry_run(state: &State, put: &PutServices, rights: &Rights) -> Result<PutOutcome, Refusal> {
    let outcome = dry_run_with_rules(ConflictRules::Current, state, put, rights)?;
    let untrusted = find_untrusted_hosts(state, put.settings.as_deref(), Some(put));
    Ok(PutOutcome { untrusted, opened_ports: find_opened_ports(state, put), ..outcome })
}

/// The ports that each service exposes for the first time, or exposes differently than before.
fn find_opened_ports(state: &State, put: &PutServices) -> SortedMap<ServiceName, Vec<ExposedPort>> {
    let mut opened: SortedMap<ServiceName, Vec<ExposedPort>> = SortedMap::new();
    for (label, spec) in put.services.iter().filter(|(_, spec)| !spec.expose.is_empty()) {
        let name = ServiceName::new(put.project.clone(), label.clone());
        let deployed = state.services.get(&name);
        for (port, exposure) in &spec.expose {
            if deployed.and_then(|deployed| deployed.spec().expose.get(port)) != Some(exposure) {
                opened.entry(name.clone()).or_default().push(*port);
            }
        }
    }
    opened
}

/// Computes the effect of `put`, or the reason why it is refused under these rules.
fn dry_run_with_rules(
    rules: ConflictRules,
    state: &State,
    put: &PutServices,
    rights: &Rights,
) -> Result<PutOutcome, Refusal> {
    if let Some(planned) = put.if_generation
        && planned != state.generation
    {
        return Err(Refusal::StalePlan { planned, current: state.generation });
    }

    let mut conflicts = find_conflicts(rules, state, put, rights);
    match conflicts.len() {
        0 => {}
        1 => return Err(conflicts.remove(0)),
        _ => return Err(Refusal::Several(conflicts)),
    }

    let mut outcome = PutOutcome::default();
    if let Some(settings) = &put.settings {
        outcome.settings = settings_change::describe(&state.settings, settings);
        outcome.revoked_host_access = revoked_host_access(state, settings, Some(put));
    }

    for (label, spec) in &put.services {
        let name = ServiceName::new(put.project.clone(), label.clone());
        let service_outcome = dry_run_service(state, put, &name, spec)?;

        // An update that failed and was rolled back is reported as abandoned. Deploying the configuration that is
        // serving shows that the user no longer wants that update, so it is withdrawn and no longer reported.
        if !state.version.is_replay_before(ClusterVersion::V3)
            && service_outcome.is_settled()
            && state.services[&name].abandoned_update().is_some()
        {
            outcome.withdrawn_updates.insert(name.clone());
        }
        outcome.services.insert(name, service_outcome);
    }

    // The project's services that the put does not list are removed with `prune`, and otherwise only reported.
    for (name, deployed) in &state.services {
        let is_unlisted = name.project == put.project && !put.services.contains_key(&name.service);
        if !is_unlisted || deployed.removal.is_some() {
            continue;
        }
        if put.prune {
            outcome.services.insert(name.clone(), ServiceOutcome::Removed);
        } else {
            outcome.unlisted.insert(name.clone());
        }
    }

    Ok(outcome)
}

/// Computes the effect of `put`, subject to these limits.
pub fn dry_run_with_limits(
    state: &State,
    put: &PutServices,
    rights: &Rights,
    limits: &Limits,
) -> Result<PutOutcome, Refusal> {
    let outcome = dry_run(state, put, rights)?;

    let command = Command::PutServices(put.clone());
    match super::limited::exceeded_limit(limits, state, &command, &mut ServiceSizes::default()) {
        // The services of a preview are put by another command, whose limits are checked when it is proposed.
        None | Some(Refusal::Preview(_)) => Ok(outcome),
        Some(refusal) => Err(refusal),
    }
}

/// Compares one service of the put with the deployed service of that name.
fn dry_run_service(
    state: &State,
    put: &PutServices,
    name: &ServiceName,
    spec: &Service,
) -> Result<ServiceOutcome, Refusal> {
    let Some(deployed) = state.services.get(name) else {
        return Ok(ServiceOutcome::Created { revision: Revision(1), replicas: spec.replicas });
    };

    // A service that is being removed can be deployed again only if its removal waits for another service to take over
    // its routes, and keeps its volumes.
    let cancels_removal = match deployed.removal {
        Some(Removal { awaits_route_handover: true, volumes: false }) if put.cancels_removal => true,
        Some(_) => return Err(Refusal::Removing(name.clone())),
        None => false,
    };

    // Besides a different specification, a new image, a changed secret or an earlier failure can require a rollout.
    let mut difference = compare_specs(deployed.spec(), spec);
    if let Some((_, old_digest, new_image)) = put.find_changed_image(state, name, deployed, spec) {
        let description =
            format!("image changed: {} -> {}", short_digest(&old_digest), short_digest(new_image.digest()));
        difference.note(Effect::Replace, description);
    }
    for (secret, effect) in secrets::changed_secrets(state, put, name, spec) {
        difference.note(effect, format!("secret {secret} changed"));
    }
    if attempts::awaits_release(deployed) {
        difference.note(Effect::Replace, "its release command failed and will run again");
    }
    if state.awaits_rolled_back_revision(name, deployed) {
        difference.note(Effect::Replace, "its dependency was rolled back, so it is deployed again");
    }

    // During a rollback, `deployed.spec()` is that of the revision to which the service returns. A put is then a change
    // even if it has the same specification.
    let is_rolling_back = deployed.rollout.as_ref().is_some_and(|rollout| rollout.direction != Direction::Forward);
    if difference.is_empty() && !is_rolling_back && !cancels_removal {
        let rolling_out = deployed.rollout.is_some();
        let is_known_to_become_ready = deployed.target_uses_settled_template() && !state.lacks_volume(name);
        return Ok(ServiceOutcome::Unchanged { revision: deployed.target, rolling_out, is_known_to_become_ready });
    }

    // A change interrupts a rollout in progress only if the put allows it with `replace`.
    if let Some(rollout) = &deployed.rollout
        && !put.replace
    {
        return Err(busy_refusal(name, rollout));
    }

    let mut differences = Vec::new();
    if cancels_removal {
        differences.push("removal cancelled".to_owned());
    }
    differences.extend(difference.describe());

    Ok(ServiceOutcome::Changed {
        from: deployed.target,
        revision: next_revision(deployed),
        replaces: difference.needs_new_replicas() || deployed.settled.is_none(),
        differences,
        stopped: deployed.stopped,
        // The downtime of the last rollout that had one serves as an estimate.
        downtime_ms: deployed.receipts.iter().rev().find_map(|receipt| receipt.downtime_ms),
        // Data that only one replica may use, or `exclusive`, makes the old replica stop first, whatever the strategy is.
        pinned: state.detected_volumes(name, spec).any(|(_, record)| record.kind.is_exclusive(spec))
            || state.is_declared_exclusive(name),
    })
}

/// Most services of a deploy are unchanged, and a test for equality is much cheaper than a list of differences.
fn compare_specs(old: &Service, new: &Service) -> Change {
    if old == new {
        debug_assert_eq!(change(old, new), Change::default());
        return Change::default();
    }
    change(old, new)
}
