//! The command that records [started work](orca_model::state::work).

use orca_model::command::CommandDetail;
use orca_model::state::work::{WorkSource, WorkUpdate};

use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(super) fn update_work(&mut self, update: WorkUpdate) -> Option<CommandDetail> {
        let mut work = self.state.started_work.clone();
        work.apply(update);
        // The record of work that was set aside stays until its source has other work, which a removed webhook never has.
        work.retain(|source| match source {
            WorkSource::Webhook(id) => self.state.webhooks.hooks.contains_key(id),
            WorkSource::PolledRepo | WorkSource::Schedule(_) => true,
        });

        if work == self.state.started_work {
            return None;
        }
        self.state.started_work = work;
        Some(CommandDetail::None)
    }
}
