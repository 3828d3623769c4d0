//! Decides whether the services of a recovered cluster work, by the conditions of a deploy. Their replicas start without a
//! rollout, so the leader does not enforce `min_healthy_secs`, and it is checked here.

use std::time::Duration;

use orca_cluster::reconciler::backoff::RESET_FAILURES_AFTER;
use orca_cluster::verdict::{AwaitedChange, Verdict};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::diagnosis::health::VOLUME_DIVERGED;
use orca_model::human::age;
use orca_model::id::ServiceName;
use orca_model::report::replica::Phase;
use orca_model::report::waiting::WaitReason;
use orca_model::spec::Deploy;
use orca_model::status::{NodeCondition, ReplicaStatus, ServiceState, ServiceStatus, Status};

use crate::exit::{Exit, Failure};

/// The conditions for the services of one cluster.
#[derive(Debug, Clone, Copy)]
pub struct Readiness<'a> {
    /// The `min_healthy_secs` of the services that set it.
    pub min_healthy: &'a SortedMap<ServiceName, Duration>,
    /// If present, only these services are judged, and no nodes or volumes.
    pub only: Option<&'a SortedSet<ServiceName>>,
}

impl Readiness<'_> {
    /// The longest time for which a working service can appear not ready.
    pub fn longest_period(self) -> Duration {
        self.min_healthy.values().copied().fold(RESET_FAILURES_AFTER, Duration::max)
    }

    /// A failure for each service, node and volume that does not work yet.
    pub fn find_problems(self, status: &Status, ignored: &SortedSet<ServiceName>) -> Vec<Failure> {
        let services = status.services.iter().filter(|service| !ignored.contains(&service.name));
        let services = services.filter(|service| self.only.is_none_or(|only| only.contains(&service.name)));
        let services = services.filter_map(|service| {
            let name = &service.name;
            let message = format!("{name} is not ready: {}", self.find_unready_reason(status, service)?);
            Some(Failure::new(Exit::Degraded, message).with_fix(format!("`orca why {name}` shows the cause")))
        });

        if self.only.is_some() {
            return services.collect();
        }

        let nodes = status.nodes.iter().filter(|node| node.condition != NodeCondition::Alive);
        let nodes = nodes.map(|node| {
            Failure::new(Exit::Degraded, format!("node {} does not report", node.name))
                .with_fix("check `journalctl -u orca` on it")
        });

        let findings = status.health.iter().flat_map(|health| &health.findings);
        let volumes = findings
            .filter(|finding| finding.code == VOLUME_DIVERGED)
            .map(|finding| finding.fix.iter().fold(Failure::new(Exit::Degraded, &finding.cause), Failure::with_fix));
        services.chain(nodes).chain(volumes).collect()
    }

    pub fn is_ready(self, status: &Status, service: &ServiceStatus) -> bool {
        self.find_unready_reason(status, service).is_none()
    }

    fn find_unready_reason(self, status: &Status, service: &ServiceStatus) -> Option<String> {
        let ServiceStatus { state, ready, desired_replicas, waiting, .. } = service;
        if matches!(state, ServiceState::Stopped | ServiceState::Removing) {
            return None;
        }

        // The state of a job reflects its last run, which may predate the backup.
        if service.job {
            return (!waiting.is_empty()).then(|| "it cannot run yet".to_owned());
        }

        let is_settled = matches!(AwaitedChange::Settled.verdict(Some(service)), Verdict::Done | Verdict::Canary);
        if !is_settled || ready < desired_replicas {
            return Some(format!("{ready} of {desired_replicas} replicas serve"));
        }
        if waiting.contains(&WaitReason::ForProxies) {
            return Some("a proxy has not applied its routes".to_owned());
        }

        let mut serving = service
            .replicas
            .iter()
            .filter(|replica| !replica.leaving && !replica.is_standby() && replica.phase == Phase::Ready);
        serving.find_map(|replica| {
            let period = self.required_period(&service.name, replica);
            let is_too_short = confirmed_ready_time(status, replica) < period;
            is_too_short.then(|| format!("a replica has not stayed healthy for {}", age(period)))
        })
    }

    /// A crash-looping replica is ready for a while after each restart. Its node considers it repaired only after
    /// [`RESET_FAILURES_AFTER`].
    fn required_period(self, service: &ServiceName, replica: &ReplicaStatus) -> Duration {
        let minimum = if replica.failures == 0 { Deploy::MIN_HEALTHY } else { RESET_FAILURES_AFTER };
        self.min_healthy.get(service).map_or(minimum, |configured| minimum.max(*configured))
    }
}

/// Ends at the last contact with the replica's node, because a node that has just become unreachable cannot report a crash.
fn confirmed_ready_time(status: &Status, replica: &ReplicaStatus) -> Duration {
    let node = status.nodes.iter().find(|node| node.id == replica.node);
    node.and_then(|node| node.last_contact_at).map_or(Duration::ZERO, |at| at.since(replica.since))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::sample;

    /// The replica of `shop/db`, whose `min_healthy_secs` is 30, or of another service has been ready for this long.
    fn status(service: &str, ready_seconds: u64) -> Status {
        let since = sample::seconds_ago(ready_seconds);
        let replicas = vec![ReplicaStatus { since, ..sample::replica(1, 1, Phase::Ready) }];
        Status {
            services: vec![ServiceStatus { replicas, ..sample::service(service, "app:1", 1) }],
            ..sample::status()
        }
    }

    fn problems(status: &Status) -> String {
        let min_healthy = SortedMap::from([(sample::service_name("shop/db"), Duration::from_secs(30))]);
        let problems = Readiness { min_healthy: &min_healthy, only: None }.find_problems(status, &SortedSet::new());
        problems.iter().map(|failure| failure.message.as_str()).collect()
    }

    #[test]
    fn a_replica_must_be_reported_healthy_for_the_period_of_its_service() {
        assert_eq!(problems(&status("shop/web", 5)), "");
        assert_eq!(problems(&status("shop/db", 29)), "shop/db is not ready: a replica has not stayed healthy for 30s");

        let mut status = status("shop/db", 30);
        assert_eq!(problems(&status), "");
        status.nodes[0].last_contact_at = Some(sample::seconds_ago(1));
        assert!(problems(&status).ends_with("healthy for 30s"));
    }

    #[test]
    fn a_replica_that_is_ready_between_two_crashes_does_not_count() {
        let mut status = status("shop/web", 8);
        status.services[0].replicas[0].failures = 1;
        assert_eq!(problems(&status), "shop/web is not ready: a replica has not stayed healthy for 10s");
    }

    #[test]
    fn a_service_is_not_ready_before_the_proxies_have_its_routes() {
        let mut status = status("shop/web", 60);
        status.services[0].waiting.push(WaitReason::ForProxies);
        assert_eq!(problems(&status), "shop/web is not ready: a proxy has not applied its routes");
    }
}
