//! Decides whether a change of a service is complete. All waiting clients use this verdict, which depends only on the
//! status, and it determines the exit code of a command.

pub mod trace;

use orca_model::collections::SortedMap;
use orca_model::id::{Revision, ServiceName};
use orca_model::report::waiting::WaitReason;
use orca_model::state::Outcome;
use orca_model::status::{ServiceState, ServiceStatus};
use serde::{Deserialize, Serialize};

/// The change that a client waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AwaitedChange {
    /// The rollout of this revision finishes.
    Revision(Revision),
    /// The rollout of this revision finishes. A restart created it, so it has the configuration of its predecessor.
    Restarted(Revision),
    /// The rollout of this promoted canary finishes.
    Promoted(Revision),
    /// This many replicas run. The revision is the one that `scale` created.
    Scaled(Revision, u32),
    /// No rollout runs, and the service runs as deployed.
    Settled,
    /// Like `Settled`, and the service is not stopped.
    Started,
    /// None of its replicas is left.
    Stopped,
    Removed,
}

/// The progress of an awaited change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    #[serde(rename = "still_going")]
    InProgress,
    Done,
    /// The canary awaits manual promotion.
    Canary,
    /// The rollout was aborted, and the previous revision serves again.
    RolledBack,
    /// The rollout failed, and the service does not run as deployed.
    Degraded,
    /// Another change superseded this one, or the service was removed.
    #[serde(rename = "overtaken")]
    Superseded,
}

impl Verdict {
    pub fn is_failure(self) -> bool {
        match self {
            Verdict::InProgress | Verdict::Done | Verdict::Canary => false,
            Verdict::RolledBack | Verdict::Degraded | Verdict::Superseded => true,
        }
    }
}

impl AwaitedChange {
    /// The revision whose receipt (the summary of its finished rollout) records the outcome.
    pub fn revision(self) -> Option<Revision> {
        match self {
            AwaitedChange::Revision(revision)
            | AwaitedChange::Restarted(revision)
            | AwaitedChange::Promoted(revision)
            | AwaitedChange::Scaled(revision, _) => Some(revision),
            AwaitedChange::Settled | AwaitedChange::Started | AwaitedChange::Stopped | AwaitedChange::Removed => None,
        }
    }

    /// The verdict for this service alone. See [`verdicts`].
    pub fn verdict(self, service: Option<&ServiceStatus>) -> Verdict {
        let Some(service) = service else {
            return if self == AwaitedChange::Removed { Verdict::Done } else { Verdict::Superseded };
        };

        // Another command has removed the service, or a deploy has cancelled its removal.
        if (service.state == ServiceState::Removing) != (self == AwaitedChange::Removed) {
            return Verdict::Superseded;
        }

        let is_stopped = service.state == ServiceState::Stopped;
        let needs_promotion = service.waiting.iter().any(|waiting| matches!(waiting, WaitReason::ForPromotion { .. }));
        match self {
            AwaitedChange::Removed => Verdict::InProgress,
            AwaitedChange::Stopped if !is_stopped => Verdict::Superseded,
            AwaitedChange::Stopped if service.replicas.is_empty() => Verdict::Done,
            AwaitedChange::Stopped => Verdict::InProgress,
            AwaitedChange::Started if is_stopped => Verdict::Superseded,
            AwaitedChange::Settled | AwaitedChange::Started => settled_verdict(service),
            AwaitedChange::Scaled(revision, replicas) => scale_verdict(revision, replicas, service),
            AwaitedChange::Revision(revision) | AwaitedChange::Restarted(revision) => {
                match rollout_verdict(revision, service) {
                    // `auto_promote` has not decided yet.
                    Verdict::Canary if !needs_promotion => Verdict::InProgress,
                    verdict => verdict,
                }
            }
            AwaitedChange::Promoted(revision) => match rollout_verdict(revision, service) {
                // The leader has not processed the promotion yet.
                Verdict::Canary => Verdict::InProgress,
                verdict => verdict,
            },
        }
    }
}

/// The verdict for each service. A service without a rollout waits for its dependencies indefinitely, so the wait ends
/// if one of them has failed.
pub fn verdicts<'a>(
    awaited: impl IntoIterator<Item = (&'a ServiceName, AwaitedChange)>,
    services: &[ServiceStatus],
) -> SortedMap<ServiceName, Verdict> {
    let services: SortedMap<&ServiceName, &ServiceStatus> =
        services.iter().map(|service| (&service.name, service)).collect();
    let mut verdicts = SortedMap::new();
    let mut settling = Vec::new();
    for (name, awaited) in awaited {
        let service = services.get(name).copied();
        verdicts.insert(name.clone(), awaited.verdict(service));
        settling.extend(service.filter(|_| matches!(awaited, AwaitedChange::Settled | AwaitedChange::Started)));
    }

    // Each iteration propagates a failure to one more dependent service.
    while let Some(service) = settling.iter().find(|service| waits_for_failed_dependency(service, &verdicts)) {
        verdicts.insert(service.name.clone(), Verdict::Degraded);
    }

    while let Some(service) = services.values().find(|service| waits_for_canary(service, &verdicts)) {
        verdicts.insert(service.name.clone(), Verdict::Canary);
    }

    verdicts
}

/// Whether a rollout continues only after a user has promoted the canary of a dependency.
fn waits_for_canary(service: &ServiceStatus, verdicts: &SortedMap<ServiceName, Verdict>) -> bool {
    let is_rolling_out = verdicts.get(&service.name) == Some(&Verdict::InProgress) && service.rollout.is_some();
    is_rolling_out
        && service.waiting.iter().any(|waiting| dependency_verdict(service, waiting, verdicts) == Some(Verdict::Canary))
}

/// The verdict of the dependency that `waiting` names, if it names one.
fn dependency_verdict(
    service: &ServiceStatus,
    waiting: &WaitReason,
    verdicts: &SortedMap<ServiceName, Verdict>,
) -> Option<Verdict> {
    let WaitReason::ForDependency { service: needed } = waiting else { return None };
    verdicts.get(&ServiceName::new(service.name.project.clone(), needed.clone())).copied()
}

fn waits_for_failed_dependency(service: &ServiceStatus, verdicts: &SortedMap<ServiceName, Verdict>) -> bool {
    let is_waiting = verdicts.get(&service.name) == Some(&Verdict::InProgress) && service.rollout.is_none();
    is_waiting
        && service
            .waiting
            .iter()
            .any(|waiting| dependency_verdict(service, waiting, verdicts).is_some_and(Verdict::is_failure))
}

fn settled_verdict(service: &ServiceStatus) -> Verdict {
    let has_failed = service.receipt_of(service.revision).is_some_and(|receipt| receipt.outcome == Outcome::Failed);
    match (&service.rollout, service.state) {
        (_, ServiceState::Canary) => Verdict::Canary,
        (Some(_), _) => Verdict::InProgress,
        (None, ServiceState::Running | ServiceState::Stopped) => Verdict::Done,
        (None, ServiceState::CrashLooping | ServiceState::Failing) => Verdict::Degraded,
        (None, ServiceState::Degraded) if has_failed => Verdict::Degraded,
        (
            None,
            ServiceState::Starting
            | ServiceState::Updating
            | ServiceState::RollingBack
            | ServiceState::Degraded
            | ServiceState::Removing
            | ServiceState::Unknown,
        ) => Verdict::InProgress,
    }
}

/// The verdict for a `scale`. Only the count matters: a rollout that the command joined can fail or be replaced without
/// undoing it.
fn scale_verdict(revision: Revision, replicas: u32, service: &ServiceStatus) -> Verdict {
    let verdict = match rollout_verdict(revision, service) {
        Verdict::RolledBack | Verdict::Superseded if service.desired_replicas == replicas => settled_verdict(service),
        verdict => verdict,
    };
    if verdict == Verdict::Canary && service.ready < replicas { Verdict::InProgress } else { verdict }
}

fn rollout_verdict(revision: Revision, service: &ServiceStatus) -> Verdict {
    let last_outcome = service.receipt_of(revision).map(|receipt| receipt.outcome);
    let runs_as_deployed = matches!(service.state, ServiceState::Running | ServiceState::Stopped);
    match (&service.rollout, last_outcome) {
        (Some(rollout), _) if rollout.to == revision => {
            if service.state == ServiceState::Canary {
                Verdict::Canary
            } else {
                Verdict::InProgress
            }
        }
        (_, Some(Outcome::Done)) => Verdict::Done,
        (None, Some(Outcome::RolledBack)) if runs_as_deployed => Verdict::RolledBack,
        // A later rollout does not change how this one ended.
        (Some(_), Some(Outcome::RolledBack)) => Verdict::RolledBack,
        (None, Some(Outcome::RolledBack)) | (_, Some(Outcome::Failed)) => Verdict::Degraded,
        (Some(_), None) => Verdict::Superseded,
        (None, None) if service.revision == revision => {
            if runs_as_deployed {
                Verdict::Done
            } else {
                Verdict::InProgress
            }
        }
        (None, None) if service.revision > revision => Verdict::Superseded,
        (None, None) => Verdict::RolledBack,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use orca_model::report::traffic::TrafficBaseline;
    use orca_model::spec::Strategy;
    use orca_model::state::{Receipt, Window};
    use orca_model::status::RolloutStatus;
    use orca_model::time::Timestamp;

    use super::*;

    pub fn service(name: &str, revision: u64, state: ServiceState) -> ServiceStatus {
        ServiceStatus {
            is_sleeping: false,
            name: name.parse().unwrap(),
            state,
            source: "myorg/api:1".to_owned(),
            module: false,
            job: false,
            revision: Revision(revision),
            digest: None,
            strategy: Strategy::Rolling,
            desired_replicas: 1,
            completed_replicas: 0,
            ready: 1,
            replicas: Vec::new(),
            routes: Vec::new(),
            https_routes: Vec::new(),
            ports: SortedMap::new(),
            schedules: SortedMap::new(),
            backups: Vec::new(),
            unprotected_volumes: Vec::new(),
            rollout: None,
            waiting: Vec::new(),
            pinned_by: Vec::new(),
            standby: None,
            autoscale: None,
            source_commit: None,
            outdated_secrets: Vec::new(),
            diagnosis: None,
            severity: None,
            recent_traffic: Window::default(),
            requests: None,
            last_receipt: None,
        }
    }

    pub fn rollout(to: u64, from: u64) -> RolloutStatus {
        RolloutStatus {
            to: Revision(to),
            from: Some(Revision(from)),
            started: Timestamp(0),
            is_rollback: false,
            reason: None,
            ready_timeout_secs: 120,
        }
    }

    pub fn receipt(revision: u64, outcome: Outcome) -> Receipt {
        Receipt {
            revision: Revision(revision),
            from: None,
            outcome,
            started: Timestamp(0),
            ended: Timestamp(1),
            replaced: 0,
            before: Window::default(),
            during: Window::default(),
            after: None,
            failure: None,
            downtime_ms: None,
            was_ready: false,
            proxy_counters: TrafficBaseline::default(),
        }
    }

    /// The verdict for the rollout of revision 5, given the status of its service.
    fn revision_5_verdict(
        revision: u64,
        state: ServiceState,
        rollout: Option<RolloutStatus>,
        last_receipt: Option<(u64, Outcome)>,
    ) -> Verdict {
        let mut service = service("shop/api", revision, state);
        service.rollout = rollout;
        if state == ServiceState::Canary {
            service.waiting = vec![WaitReason::ForPromotion { revision: Revision(revision), weight: 10 }];
        }
        service.last_receipt = last_receipt.map(|(revision, outcome)| receipt(revision, outcome));
        AwaitedChange::Revision(Revision(5)).verdict(Some(&service))
    }

    #[test]
    fn each_outcome_of_a_rollout_has_its_own_verdict() {
        let awaited = AwaitedChange::Revision(Revision(5));

        let running = ServiceState::Running;
        let updating = ServiceState::Updating;
        assert_eq!(awaited.verdict(None), Verdict::Superseded);
        assert_eq!(AwaitedChange::Removed.verdict(None), Verdict::Done);
        assert_eq!(revision_5_verdict(5, updating, Some(rollout(5, 4)), Some((4, Outcome::Done))), Verdict::InProgress);
        assert_eq!(revision_5_verdict(4, ServiceState::RollingBack, Some(rollout(5, 4)), None), Verdict::InProgress);
        assert_eq!(revision_5_verdict(5, ServiceState::Canary, Some(rollout(5, 4)), None), Verdict::Canary);
        assert_eq!(
            revision_5_verdict(6, updating, Some(rollout(6, 4)), Some((5, Outcome::RolledBack))),
            Verdict::RolledBack
        );
        assert_eq!(revision_5_verdict(5, running, None, Some((5, Outcome::Done))), Verdict::Done);
        assert_eq!(revision_5_verdict(6, updating, Some(rollout(6, 5)), Some((5, Outcome::Done))), Verdict::Done);
        assert_eq!(revision_5_verdict(4, running, None, Some((5, Outcome::RolledBack))), Verdict::RolledBack);
        assert_eq!(
            revision_5_verdict(4, ServiceState::Degraded, None, Some((5, Outcome::RolledBack))),
            Verdict::Degraded
        );
        assert_eq!(revision_5_verdict(5, ServiceState::Failing, None, Some((5, Outcome::Failed))), Verdict::Degraded);
        assert_eq!(revision_5_verdict(6, updating, Some(rollout(6, 4)), None), Verdict::Superseded);
        assert_eq!(revision_5_verdict(5, ServiceState::Removing, None, None), Verdict::Superseded);
    }

    #[test]
    fn a_deploy_does_not_wait_for_the_dependant_of_a_canary() {
        let mut services =
            [service("shop/api", 5, ServiceState::Canary), service("shop/worker", 5, ServiceState::Updating)];
        services.iter_mut().for_each(|service| service.rollout = Some(rollout(5, 4)));
        services[0].waiting = vec![WaitReason::ForPromotion { revision: Revision(5), weight: 10 }];
        services[1].waiting = vec![WaitReason::ForDependency { service: "api".parse().unwrap() }];
        let awaited = services.iter().map(|service| (&service.name, AwaitedChange::Revision(Revision(5))));
        assert!(verdicts(awaited, &services).values().all(|verdict| *verdict == Verdict::Canary));
    }

    fn all_have_verdict(services: &[ServiceStatus], verdict: Verdict) -> bool {
        let awaited = services.iter().map(|service| (&service.name, AwaitedChange::Settled));
        verdicts(awaited, services).values().all(|actual| *actual == verdict)
    }

    #[test]
    fn the_wait_ends_for_a_service_whose_dependency_has_failed() {
        let mut services = ["shop/api", "shop/db", "shop/worker"].map(|name| service(name, 1, ServiceState::Starting));
        for (at, needs) in [(0, "db"), (2, "api")] {
            services[at].waiting = vec![WaitReason::ForDependency { service: needs.parse().unwrap() }];
        }
        services[1].state = ServiceState::Failing;
        assert!(all_have_verdict(&services, Verdict::Degraded));
        // The wait continues if the dependency is starting again.
        services[1].state = ServiceState::Starting;
        assert!(all_have_verdict(&services, Verdict::InProgress));
    }

    #[test]
    fn a_deploy_waits_for_the_verdict_of_auto_promote_and_a_scale_only_for_its_replicas() {
        let revision = Revision(5);
        let until = Timestamp(1);
        let mut canary = service("shop/api", 5, ServiceState::Canary);
        canary.rollout = Some(rollout(5, 4));
        canary.waiting =
            vec![WaitReason::ForMeasurement { revision, weight: 10, until, requests: 0, requests_min: 20 }];
        assert_eq!(AwaitedChange::Revision(revision).verdict(Some(&canary)), Verdict::InProgress);
        assert_eq!(AwaitedChange::Scaled(revision, 3).verdict(Some(&canary)), Verdict::InProgress);
        canary.ready = 3;
        assert_eq!(AwaitedChange::Scaled(revision, 3).verdict(Some(&canary)), Verdict::Canary);
    }

    #[test]
    fn scaling_succeeds_if_the_new_count_survives_a_rollback() {
        let mut api = service("shop/api", 4, ServiceState::Running);
        api.last_receipt = Some(receipt(6, Outcome::RolledBack));
        assert_eq!(AwaitedChange::Scaled(Revision(6), 3).verdict(Some(&api)), Verdict::RolledBack);
        api.desired_replicas = 3;
        assert_eq!(AwaitedChange::Scaled(Revision(6), 3).verdict(Some(&api)), Verdict::Done);
    }

    fn verdict_in_state(awaited: AwaitedChange, state: ServiceState) -> Verdict {
        awaited.verdict(Some(&service("shop/api", 1, state)))
    }

    #[test]
    fn the_opposite_command_ends_the_wait_with_a_conflict() {
        assert_eq!(verdict_in_state(AwaitedChange::Stopped, ServiceState::Starting), Verdict::Superseded);
        assert_eq!(verdict_in_state(AwaitedChange::Stopped, ServiceState::Stopped), Verdict::Done);
        assert_eq!(verdict_in_state(AwaitedChange::Started, ServiceState::Stopped), Verdict::Superseded);
        assert_eq!(verdict_in_state(AwaitedChange::Started, ServiceState::Running), Verdict::Done);
        assert_eq!(verdict_in_state(AwaitedChange::Removed, ServiceState::Updating), Verdict::Superseded);
        assert_eq!(verdict_in_state(AwaitedChange::Removed, ServiceState::Removing), Verdict::InProgress);
    }

    #[test]
    fn a_canary_that_was_promoted_is_waited_for() {
        let mut canary = service("shop/api", 5, ServiceState::Canary);
        canary.rollout = Some(rollout(5, 4));
        canary.waiting = vec![WaitReason::ForPromotion { revision: Revision(5), weight: 10 }];
        assert_eq!(AwaitedChange::Settled.verdict(Some(&canary)), Verdict::Canary);
        assert_eq!(AwaitedChange::Revision(Revision(5)).verdict(Some(&canary)), Verdict::Canary);
        assert_eq!(AwaitedChange::Promoted(Revision(5)).verdict(Some(&canary)), Verdict::InProgress);
    }
}
