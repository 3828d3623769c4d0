//! The effects of a PostgreSQL server's role on its replica. For a switchover, the node stops the primary without
//! counting an exit, and keeps it stopped for as long as it has that role.

use orca_model::desired::DesiredPhase;
use orca_model::postgres::standby::report::{PostgresReport, Problem, ServerState};
use orca_model::postgres::standby::role::{DesiredPostgres, DesiredRole};
use orca_model::report::replica::{Cause, Exit};

use super::{Replica, Stage};
use crate::reconciler::start_script;

impl Replica {
    fn desired_postgres(&self) -> Option<&DesiredPostgres> {
        self.container()?.postgres.as_deref()
    }

    /// Whether a switchover needs the server to be stopped. A running one first completes its checkpoint.
    pub fn is_demoted(&self) -> bool {
        let Some(DesiredPostgres { epoch, role: DesiredRole::Demoting { .. }, .. }) = self.desired_postgres() else {
            return false;
        };

        let may_run = matches!(self.stage, Stage::Running(_) | Stage::Unknown | Stage::Unreadable(_));
        !may_run || self.postgres.as_ref().is_some_and(|report| report.epoch == *epoch && !report.accepts_clients())
    }

    /// Whether the end of a switchover can start the server again before the exit of its stop is reported.
    pub fn may_start_after_stop(&self) -> bool {
        self.desired_postgres().is_some()
            && self.desired.as_ref().is_some_and(|desired| desired.phase == DesiredPhase::Run)
    }

    /// The server's report, with the reason for which its container does not start.
    pub(super) fn postgres_report(&self) -> Option<Box<PostgresReport>> {
        let mut report = self.desired_postgres().and(self.postgres.as_ref())?.clone();
        if report.state == ServerState::Down && report.problem.is_none() {
            report.problem = match self.error.as_ref().map(|error| &error.cause) {
                Some(Cause::VolumeMissing { .. }) => Some(Problem::DataMissing),
                Some(_) => self.last_exit.as_ref().and_then(start_problem),
                None => None,
            };
        }
        Some(report)
    }
}

fn start_problem(exit: &Exit) -> Option<Problem> {
    match exit.code {
        start_script::DATA_MISSING => Some(Problem::DataMissing),
        start_script::OTHER_DATABASE => Some(Problem::OtherDatabase),
        start_script::UNSUITABLE => {
            let reason = exit.last_lines.iter().rev().find_map(|line| line.strip_prefix("orca: "));
            Some(Problem::Unsuitable { reason: reason.unwrap_or("the image does not support a standby").to_owned() })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use orca_model::desired::Workload;
    use orca_model::id::ReplicaId;
    use orca_model::postgres::standby::StandbyName;
    use orca_model::postgres::standby::report::Link;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::reconciler::replica::{NextOperation, PendingOperation};
    use crate::reconciler::tests::container;
    use crate::reconciler::{ActionId, ActionResult, Exited};

    const NOW: Timestamp = Timestamp(1_000);

    fn assign(replica: &mut Replica, epoch: u64, role: DesiredRole) {
        let mut desired = container();
        let Workload::Container(workload) = &mut desired.workload else { unreachable!() };
        workload.postgres = Some(Box::new(DesiredPostgres { epoch, system_id: None, role, password_test: None }));
        replica.desired = Some(Arc::new(desired));
    }

    fn report(replica: &mut Replica, epoch: u64, state: ServerState) {
        replica.postgres = Some(Box::new(PostgresReport { epoch, state, ..PostgresReport::default() }));
    }

    fn running_primary() -> Replica {
        let desired = container();
        let mut replica = Replica::new(ReplicaId(1), desired.service, desired.revision, Stage::Stopped, NOW);
        assign(&mut replica, 1, DesiredRole::Primary { standby: None, waits: false });
        replica.mark_running(None, NOW, NOW);
        replica
    }

    #[test]
    fn a_demoted_primary_stops_after_its_checkpoint_and_starts_only_with_another_role() {
        let mut replica = running_primary();
        assign(&mut replica, 2, DesiredRole::Demoting { standby: StandbyName("a".to_owned()) });
        for (epoch, accepts_clients, stops) in [(1, false, false), (2, true, false), (2, false, true)] {
            let state = ServerState::Primary { accepts_clients, link: Link::CaughtUp, has_passed_barrier: false };
            report(&mut replica, epoch, state);
            assert_eq!(replica.next_operation(NOW) == Some(NextOperation::Stop), stops);
        }

        replica.start_operation(ActionId(1), NextOperation::Stop, Some(PendingOperation::Stopping), NOW);
        replica.handle_result(ActionId(1), ActionResult::Stopped, NOW);
        replica.postgres = None;
        assert_eq!((replica.next_operation(NOW), replica.failures), (None, 0));

        assign(&mut replica, 3, DesiredRole::Primary { standby: None, waits: false });
        assert_eq!(replica.next_operation(NOW), Some(NextOperation::Start));
        assert!(replica.consume_expected_exit(&Exited::default()));
    }

    #[test]
    fn a_refusal_of_the_start_script_is_reported_as_a_problem() {
        let mut replica = running_primary();
        report(&mut replica, 1, ServerState::Down);
        let last_lines = vec!["orca: the image is too old".to_owned()];
        replica.handle_exit(Exited { code: start_script::UNSUITABLE, last_lines, ..Exited::default() }, NOW);

        let problem = replica.report().postgres.unwrap().problem;
        assert_eq!(problem, Some(Problem::Unsuitable { reason: "the image is too old".to_owned() }));
    }
}
