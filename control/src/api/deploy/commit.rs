//! The last stage of a deploy, which proposes the checked command to the Raft log.

use orca_model::collections::SortedMap;
use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::command::{Command, CommandDetail};
use orca_model::id::Generation;
use orca_model::state::State;
use orca_wire::message::client::{Reason, Refused};

use super::check::Checked;
use super::parse::Deployment;
use crate::operation::deploy::{describe_start, with_record};
use crate::refusal::operation_failed;
use crate::volume::guard;

pub enum Commit {
    /// The command is in effect in this generation of the state, or had nothing to change.
    Applied { generation: Generation, outcome: Box<PutOutcome> },
    /// Another change was applied after the checks, so they must be repeated.
    StateChanged(Refused),
}

/// `state` is the one in which the command was checked. `preceding` is applied first, in the same log entry.
pub async fn commit(
    deployment: &Deployment<'_>,
    state: &State,
    checked: Checked,
    preceding: Option<&Command>,
) -> Result<Commit, Refused> {
    let Deployment { core, caller, context, intent, .. } = deployment;
    let needs_same_state = is_authorized_only_in_checked_state(deployment, &checked);
    let Checked { mut put, outcome: planned, .. } = checked;

    if preceding.is_some() && !planned.needs_applying() {
        return Err(operation_failed("another deploy has applied the same change in the meantime".to_owned()));
    }

    // `record` is present if the stored description of the project's files changes, which also needs a log entry.
    if !planned.needs_applying() && put.record.is_none() {
        return Ok(Commit::Applied { generation: state.generation, outcome: Box::new(planned) });
    }

    // `if_generation` makes the proposal fail with a conflict if the state has changed since the checks, and the deploy
    // then repeats them. But if the caller has set that condition itself, it expects the conflict to be reported.
    let repeats_on_conflict = needs_same_state && put.if_generation != Some(state.generation);
    if needs_same_state {
        put.if_generation = Some(state.generation);
    }

    // The log entry also adds the deploy to the project's history. The mount lock is held until the entry is applied.
    let start = describe_start(caller, &put.project, context, &planned.warnings);
    let command = Command::PutServices(put);
    let _mount_lock = guard::check_and_lock(core, &command, intent).await?;
    let entry = match preceding {
        Some(preceding) => Command::StartDeploy { start: Box::new(start), commands: vec![preceding.clone(), command] },
        None => with_record(start, command),
    };
    let changed = match core.propose(caller, entry).await {
        Ok(changed) => changed,
        Err(refused) if repeats_on_conflict && refused.reason == Reason::Conflict => {
            return Ok(Commit::StateChanged(refused));
        }
        Err(refused) => return Err(refused),
    };

    let outcome = match changed.detail {
        Some(CommandDetail::Put(applied)) => PutOutcome { warnings: planned.warnings, ..*applied },
        // Another caller deployed the same change between the read and the proposal.
        None => mark_unchanged(planned),
        Some(CommandDetail::None | CommandDetail::Node(_) | CommandDetail::Revision(_) | CommandDetail::Attempt(_)) => {
            return Err(operation_failed("the deploy returned an unexpected result; this is a bug in Orca".to_owned()));
        }
    };
    Ok(Commit::Applied { generation: changed.generation, outcome: Box::new(outcome) })
}

/// Whether the checks relied on parts of the state that applying the command does not check again, such as the owner
/// of a domain or the version of a secret.
fn is_authorized_only_in_checked_state(deployment: &Deployment<'_>, checked: &Checked) -> bool {
    let has_routes = checked.put.services.values().any(|service| !service.routes.is_empty());
    let claims_domains_for_project = has_routes && deployment.caller.rights().is_limited();
    let extends_policy = !deployment.allow_host.is_empty();
    let stores_secrets = checked.put.secrets.is_some();
    let confirms_removals = checked.put.prune && deployment.planned_removals.is_some();

    checked.has_host_access || claims_domains_for_project || extends_policy || stores_secrets || confirms_removals
}

/// Converts a planned outcome to that of a deploy whose changes were already in effect.
fn mark_unchanged(planned: PutOutcome) -> PutOutcome {
    let mut services = SortedMap::new();
    for (name, outcome) in planned.services {
        let outcome = match outcome {
            ServiceOutcome::Created { revision, .. } | ServiceOutcome::Changed { revision, .. } => {
                ServiceOutcome::Unchanged { revision, rolling_out: true, is_known_to_become_ready: false }
            }
            ServiceOutcome::Unchanged { .. } => outcome,
            ServiceOutcome::Removed => continue,
        };
        services.insert(name, outcome);
    }

    // The other fields describe changes, and this deploy has made none.
    PutOutcome { services, unlisted: planned.unlisted, warnings: planned.warnings, ..PutOutcome::default() }
}
