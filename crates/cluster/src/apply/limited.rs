//! Enforces the cluster's limits on the number and size of its objects, both when a command is applied and before it
//! is proposed.

use orca_model::command::{Command, CommandDetail, CommandResult, Entry, Refusal};
use orca_model::event::Actor;
use orca_model::limit::Limits;
use orca_model::state::State;
use orca_model::time::Timestamp;

use crate::apply::Apply as _;
use crate::limit::ServiceSizes;
use crate::state_change::StateChange;

impl StateChange<'_> {
    /// Applies the command to a copy, which replaces the state if it is within the limits.
    pub(super) fn execute_within_limits(
        &mut self,
        limits: &Limits,
        command: Command,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let mut candidate = self.state.clone();
        let mut change = StateChange {
            state: &mut candidate,
            index: self.index,
            at: self.at,
            actor: self.actor.clone(),
            source: self.source.clone(),
            events: self.events,
        };

        let detail = change.execute(command)?;
        let events = change.events;
        crate::limit::check(limits, self.state, &candidate).map_err(Refusal::LimitExceeded)?;
        *self.state = candidate;
        self.events = events;
        Ok(detail)
    }
}

/// Tries a user's command on a copy of the state, and returns the refusal if it would exceed a limit.
pub fn exceeded_limit(limits: &Limits, state: &State, command: &Command, sizes: &mut ServiceSizes) -> Option<Refusal> {
    // The size of the desired state is checked below, where the sizes of unchanged services are known.
    let command = Limits { desired_state_bytes: u64::MAX, ..*limits }.wrap_command(command.clone());
    if !matches!(command, Command::Limited { .. }) {
        return None;
    }

    let entry = Entry { at: Timestamp::default(), actor: Actor::Orca, source: None, command };
    let mut candidate = state.clone();
    match candidate.apply(0, entry) {
        CommandResult::Refused(refusal) => Some(refusal),
        CommandResult::Done { .. } => {
            let checked = crate::limit::check_expanded_sizes(state, &candidate)
                .and_then(|()| crate::limit::check_desired_state(limits, state, &candidate, sizes));
            checked.err().map(Refusal::LimitExceeded)
        }
        CommandResult::Unchanged { .. } => None,
    }
}
