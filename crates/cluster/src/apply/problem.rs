//! Records the problems that the monitor reports, with one event for each change.

use orca_model::command::CommandDetail;
use orca_model::command::problem::ProblemChange;
use orca_model::event::EventKind;

use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(super) fn update_problems(&mut self, changes: Vec<ProblemChange>) -> Option<CommandDetail> {
        let mut detail = None;
        for change in changes {
            match change {
                ProblemChange::Found { key, problem, text } => {
                    if self.state.problems.contains_key(&key) {
                        continue;
                    }
                    self.emit(EventKind::ProblemFound, problem.service.as_ref(), text);
                    self.state.problems.insert(key, problem);
                }
                ProblemChange::Cleared { key } => {
                    let Some(problem) = self.state.problems.remove(&key) else { continue };
                    let text = format!("resolved: {}", problem.cause);
                    self.emit(EventKind::ProblemCleared, problem.service.as_ref(), text);
                }
            }
            detail = Some(CommandDetail::None);
        }

        detail
    }
}
