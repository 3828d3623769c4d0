//! The effect of a rollback, for `--dry-run`. The real command is applied to a copy of the state, so the preview has
//! the same changes and refusals.

use orca_model::command::{Command, CommandResult, Entry, Refusal};
use orca_model::event::Actor;
use orca_model::id::{Revision, ServiceName};
use orca_model::state::State;
use orca_model::status::rollback::{RollbackPreview, ServiceRollback};
use orca_model::time::Timestamp;

use super::Apply as _;

/// Applies [`Command::Rollback`]s to a copy of the state, and returns their effect or the first refusal.
pub fn preview_rollback(state: &State, commands: &[Command]) -> Result<RollbackPreview, Refusal> {
    let mut after = state.clone();
    let mut preview = RollbackPreview::default();

    for command in commands {
        let Command::Rollback { service, to, if_generation: _ } = command else { continue };
        // The copy has no concurrent changes, and each command advances its generation.
        let command = Command::Rollback { service: service.clone(), to: *to, if_generation: None };
        let entry = Entry { at: Timestamp::default(), actor: Actor::Orca, source: None, command };

        match after.apply(0, entry) {
            CommandResult::Refused(refusal) => return Err(refusal),
            CommandResult::Unchanged { .. } => preview.unchanged.push(service.clone()),
            CommandResult::Done { .. } => preview.services.extend(describe_rollback(state, &after, service, *to)),
        }
    }
    Ok(preview)
}

fn describe_rollback(
    before: &State,
    after: &State,
    service: &ServiceName,
    requested: Option<Revision>,
) -> Option<ServiceRollback> {
    let current = before.services.get(service)?;
    let restored = after.services.get(service)?;

    Some(ServiceRollback {
        service: service.clone(),
        from: current.target,
        to: requested.unwrap_or(restored.target),
        cancels_rollout: restored.target < current.target,
        replaces: restored.template() != current.template(),
        changes: restored.target_record().changes_since(current.target_record()),
    })
}
