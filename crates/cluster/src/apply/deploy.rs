//! Applies the commands of a deploy together with its [record](orca_model::operation::deploy), and stores its result.

use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::command::{Command, CommandDetail, Refusal};
use orca_model::id::{Generation, Label, OperationId};
use orca_model::operation::deploy::{DeployRecord, DeployResult, DeployStart, ServiceChange};
use orca_model::state::State;

use crate::deploy::work_of;
use crate::state_change::StateChange;

impl StateChange<'_> {
    /// Applies all commands or none. A deploy that changes no service and no setting gets no record.
    pub(super) fn start_deploy(
        &mut self,
        start: DeployStart,
        commands: Vec<Command>,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let before = self.state.clone();
        let mut last_detail = None;
        for command in commands {
            match self.execute(command) {
                Ok(detail) => last_detail = detail.or(last_detail),
                Err(refusal) => {
                    *self.state = before;
                    return Err(refusal);
                }
            }
        }

        let Some(detail) = last_detail else { return Ok(None) };
        let mut outcome = if let CommandDetail::Put(outcome) = detail {
            outcome
        } else {
            Box::new(new_revisions(&before, self.state, &start.project))
        };
        if outcome.changes_anything() {
            outcome.operation = Some(self.record_deploy(start, &outcome));
        }
        Ok(Some(CommandDetail::Put(outcome)))
    }

    fn record_deploy(&mut self, start: DeployStart, outcome: &PutOutcome) -> OperationId {
        let work = work_of(self.state, &start.project, outcome);

        // A rollback restores revisions together with their commits.
        for (name, change) in work.services.iter().filter(|_| !start.is_rollback) {
            if let ServiceChange::Revised { revision, .. } = change
                && let Some(deployed) = self.state.services.get_mut(name)
                && let Some(record) = deployed.revisions.get_mut(revision)
            {
                record.commit.clone_from(&start.commit);
            }
        }

        let id = OperationId(self.state.operations.last_id.0 + 1);
        let record = DeployRecord {
            id,
            start,
            caller: self.actor.clone(),
            generation: Generation(self.state.generation.0 + 1),
            work,
            created_at: self.wall_time(),
            finished_at: None,
            result: None,
        };
        self.state.operations.last_id = id;
        self.state.operations.deploys.insert(id, record);
        id
    }

    /// The first result of a deploy is final.
    pub(super) fn finish_deploy(&mut self, id: OperationId, result: DeployResult) -> Option<CommandDetail> {
        let now = self.wall_time();
        let record = self.state.operations.deploys.get_mut(&id).filter(|record| record.result.is_none())?;
        record.result = Some(result);
        record.finished_at = Some(now);

        let projects = self.state.services.keys().map(|name| &name.project).collect();
        self.state.operations.forget_old_deploys(&projects);
        Some(CommandDetail::None)
    }
}

/// The outcome of commands that add revisions to existing services, such as redeploys and rollbacks.
fn new_revisions(before: &State, after: &State, project: &Label) -> PutOutcome {
    let mut outcome = PutOutcome::default();
    for (name, deployed) in after.services.iter().filter(|(name, _)| name.project == *project) {
        let Some(earlier) = before.services.get(name).filter(|earlier| earlier.target < deployed.target) else {
            continue;
        };
        let change = ServiceOutcome::Changed {
            from: earlier.target,
            revision: deployed.target,
            replaces: deployed.template() != earlier.template(),
            differences: vec![deployed.target_record().note.clone()],
            stopped: deployed.stopped,
            downtime_ms: None,
            pinned: false,
        };
        outcome.services.insert(name.clone(), change);
    }
    outcome
}
