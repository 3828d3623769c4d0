//! Finds the rollout that decides a change that a client waits for, if the service has changed again since. A *receipt*
//! is the stored summary of a finished rollout.
//!
//! A status shows only the current rollout and the last receipt. A later `restart` hides the awaited receipt, and a `scale`
//! during the rollout continues it under a new revision number. Neither undoes the awaited change.

use orca_model::id::Revision;
use orca_model::spec::Service;
use orca_model::spec::change::change;
use orca_model::state::{DeployedService, Receipt, RevisionRecord};
use orca_model::status::ServiceStatus;

use super::AwaitedChange;

/// The rollout that decides an awaited change.
#[derive(Debug, Clone, PartialEq)]
pub struct Trace {
    pub awaited: AwaitedChange,
    /// Absent if the rollout is still running or was replaced.
    receipt: Option<Receipt>,
}

impl Trace {
    /// Makes the status show the receipt of this rollout in place of a later one.
    pub fn apply(&self, service: &mut ServiceStatus) {
        if self.receipt.is_some() {
            service.last_receipt.clone_from(&self.receipt);
        }
    }
}

impl AwaitedChange {
    /// Whether a later revision hides the awaited one from this status.
    pub fn needs_history(self, service: &ServiceStatus) -> bool {
        self.revision().is_some_and(|revision| {
            let is_running = service.rollout.as_ref().is_some_and(|rollout| rollout.to == revision);
            !is_running && service.receipt_of(revision).is_none() && newest_revision(service) > revision
        })
    }

    /// `rescales` has a pair `(earlier, later)` for each revision with a [`rescale_of`]. The history can be newer than the
    /// status; revisions that the status does not show yet are ignored.
    pub fn trace(self, service: &ServiceStatus, rescales: &[(Revision, Revision)], receipts: &[Receipt]) -> Trace {
        let mut awaited = self;
        loop {
            let revision = awaited.revision();
            let receipt = receipts.iter().rev().find(|receipt| Some(receipt.revision) == revision);
            let next = rescales.iter().find(|(earlier, later)| {
                receipt.is_none() && Some(*earlier) == revision && earlier < later && *later <= newest_revision(service)
            });
            awaited = match (awaited, next) {
                (AwaitedChange::Revision(_), Some((_, later))) => AwaitedChange::Revision(*later),
                (AwaitedChange::Restarted(_), Some((_, later))) => AwaitedChange::Restarted(*later),
                (AwaitedChange::Promoted(_), Some((_, later))) => AwaitedChange::Promoted(*later),
                // A later `scale` supersedes an awaited one instead of continuing it.
                (
                    AwaitedChange::Scaled(..)
                    | AwaitedChange::Settled
                    | AwaitedChange::Started
                    | AwaitedChange::Stopped
                    | AwaitedChange::Removed,
                    _,
                )
                | (AwaitedChange::Revision(_) | AwaitedChange::Restarted(_) | AwaitedChange::Promoted(_), None) => {
                    return Trace { awaited, receipt: receipt.cloned() };
                }
            };
        }
    }
}

/// The newest revision that a status mentions.
fn newest_revision(service: &ServiceStatus) -> Revision {
    let rolling_out = service.rollout.as_ref().map(|rollout| rollout.to);
    let ended = service.last_receipt.as_ref().map(|receipt| receipt.revision);
    rolling_out.into_iter().chain(ended).fold(service.revision, Ord::max)
}

/// The newest earlier revision from which this one differs at most in the number of replicas.
pub fn rescale_of(deployed: &DeployedService, revision: Revision) -> Option<Revision> {
    let record = deployed.revisions.get(&revision)?;
    deployed
        .revisions
        .range(..revision)
        .rev()
        .find(|(_, earlier)| differs_only_in_replicas(earlier, record))
        .map(|(earlier, _)| *earlier)
}

fn differs_only_in_replicas(earlier: &RevisionRecord, record: &RevisionRecord) -> bool {
    earlier.template == record.template
        && change(&with_replicas(&earlier.spec, record.spec.replicas), &record.spec).is_empty()
}

fn with_replicas(spec: &Service, replicas: u32) -> Service {
    Service { replicas, ..spec.clone() }
}

#[cfg(test)]
mod tests {
    use orca_model::command::{Command, Entry};
    use orca_model::event::Actor;
    use orca_model::id::ServiceName;
    use orca_model::state::{Outcome, State};
    use orca_model::status::ServiceState;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::Apply as _;
    use crate::apply::service::tests::deploy;
    use crate::verdict::Verdict;
    use crate::verdict::tests::{receipt, rollout, service};

    const DEPLOY: AwaitedChange = AwaitedChange::Revision(Revision(5));
    const SCALES: [(Revision, Revision); 2] = [(Revision(5), Revision(6)), (Revision(6), Revision(7))];

    /// `rolling_out` is the revision of the running rollout.
    fn verdict(
        awaited: AwaitedChange,
        (target, rolling_out): (u64, Option<u64>),
        rescales: &[(Revision, Revision)],
        ended: &[(u64, Outcome)],
    ) -> Verdict {
        let receipts: Vec<Receipt> = ended.iter().map(|(revision, outcome)| receipt(*revision, *outcome)).collect();
        let state = if rolling_out.is_some() { ServiceState::Updating } else { ServiceState::Running };
        let mut status = service("shop/api", target, state);
        status.rollout = rolling_out.map(|to| rollout(to, 4));
        status.last_receipt = receipts.last().cloned();
        assert!(awaited.needs_history(&status));
        let trace = awaited.trace(&status, rescales, &receipts);
        trace.apply(&mut status);
        trace.awaited.verdict(Some(&status))
    }

    #[test]
    fn a_deploy_gets_the_verdict_of_its_rollout_after_scaling_changed_the_revision_number() {
        assert_eq!(
            verdict(DEPLOY, (6, Some(6)), &SCALES, &[]),
            Verdict::InProgress,
            "the history is ahead of the status"
        );
        assert_eq!(verdict(DEPLOY, (7, None), &SCALES, &[(7, Outcome::Done)]), Verdict::Done);
        assert_eq!(verdict(DEPLOY, (4, None), &SCALES, &[(7, Outcome::RolledBack)]), Verdict::RolledBack);
    }

    #[test]
    fn a_later_rollout_does_not_change_the_outcome_of_a_finished_one() {
        assert_eq!(verdict(DEPLOY, (6, None), &[], &[(5, Outcome::Done), (6, Outcome::Done)]), Verdict::Done);
        assert_eq!(verdict(DEPLOY, (5, None), &SCALES, &[(5, Outcome::Done), (6, Outcome::RolledBack)]), Verdict::Done);
        assert_eq!(
            verdict(DEPLOY, (6, None), &[], &[(5, Outcome::RolledBack), (6, Outcome::Done)]),
            Verdict::RolledBack
        );
    }

    #[test]
    fn a_change_that_replaces_the_awaited_one_is_a_conflict() {
        assert_eq!(verdict(DEPLOY, (6, Some(6)), &[], &[]), Verdict::Superseded);
        assert_eq!(verdict(AwaitedChange::Scaled(Revision(5), 3), (6, Some(6)), &SCALES, &[]), Verdict::Superseded);
    }

    #[test]
    fn a_revision_that_changes_only_the_count_is_a_rescale_of_its_predecessor() {
        let mut state = State::default();
        deploy(&mut state, "shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n");
        let web: ServiceName = "shop/web".parse().unwrap();
        let command = Command::Scale { service: web.clone(), replicas: 3 };
        state.apply(2, Entry { at: Timestamp(2), actor: Actor::Orca, source: None, command });
        let deployed = state.services.get_mut(&web).unwrap();
        assert_eq!(rescale_of(deployed, Revision(1)), None);
        assert_eq!(rescale_of(deployed, Revision(2)), Some(Revision(1)));
        deployed.revisions.get_mut(&Revision(2)).unwrap().template = Revision(2);
        assert_eq!(rescale_of(deployed, Revision(2)), None, "a restart has new replicas");
    }
}
