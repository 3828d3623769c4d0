//! Samples the node's [`Symptoms`] for its reports: recent requests, error lines, throttling and OOM kills, and the
//! state of its DNS, certificate and clock. It runs outside the agent's event loop, which must not wait for Docker.

mod error_lines;
mod replicas;
mod request_file;
mod requests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::error_lines::{ErrorLineHistory, ReplicaOutput};
use orca_dataplane::DataPlane;
use orca_dataplane::symptoms::{Observation, Observations, Window};
use orca_model::collections::SortedMap;
use orca_model::id::ReplicaId;
use orca_model::report::error_lines::LineCounts;
use orca_model::report::replica::NodeReport;
use orca_model::report::symptoms::{NodeCertificate, RECONNECT_PERIOD, Symptoms};
use orca_model::report::traffic::Traffic;
use orca_model::shared::changed_keys;
use orca_model::time::Timestamp;
use orca_wire::identity::Identity;
use tokio::sync::watch;

pub use self::error_lines::LineCounter;
use self::replicas::{ReplicaMeter, is_running};
use self::request_file::RequestFile;
use self::requests::RequestMeter;
use crate::clock::{monotonic_now, now};
use crate::docker::Docker;
use crate::network::discovery::Discovery;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The wall clock and the monotonic clock are not read at the same instant. Without rounding, the jitter of their
/// difference would change every report.
const CLOCK_RESOLUTION_MS: i128 = 100;

#[derive(Debug)]
pub struct Sampler {
    /// The agent's directory.
    pub directory: PathBuf,
    pub dataplane: DataPlane,
    pub docker: Docker,
    pub discovery: Discovery,
    pub lines: Arc<LineCounter>,
    pub identity: watch::Receiver<Identity>,
    /// The node's reports, which list the running replicas.
    pub reports: watch::Receiver<Option<Arc<NodeReport>>>,
    pub symptoms: watch::Sender<Option<Arc<Symptoms>>>,
}

impl Sampler {
    /// Runs until it is dropped.
    pub async fn run(self) {
        let mut window = Window::new(monotonic_now());
        let mut replica_meter = ReplicaMeter::default();
        let mut request_file = RequestFile::in_directory(&self.directory);
        let mut request_meter = RequestMeter::new(request_file.read());
        let mut error_lines = ErrorLineHistory::default();
        let mut previous = Traffic::default();
        let mut idle_connections = SortedMap::new();
        loop {
            // The proxy provides counts of all requests and a sample of individual ones. The reader of the report
            // subtracts the sampled requests from the counts. Both get the same time, so that they expire together.
            let sampled_at = monotonic_now();
            let mut observations = self.dataplane.take_observations();
            let current = self.dataplane.traffic(sampled_at);
            add_increases(&previous, &current, &mut observations);
            let requests = request_meter.sample(&self.dataplane, &previous, &current, sampled_at);
            request_file.update(&requests);
            previous = current;

            // The log lines and the cgroup counters are sampled for the replicas that the last report lists as running.
            let report = self.reports.borrow().clone();
            let lines = self.lines.take(now());
            let series = error_lines.advance(&replica_outputs(report.as_deref(), &lines), sampled_at);
            if let Some(report) = &report {
                replica_meter.sample(&self.docker, report, &mut observations).await;
            }
            self.update_idle_connections(&mut idle_connections, &series.idle_since, sampled_at).await;

            // The window turns the observations of the recent samples into symptoms. The other fields are added here.
            let mut symptoms = window.advance(observations, sampled_at);
            replica_meter.mark_measured(&mut symptoms.replicas);
            symptoms.requests = requests;
            symptoms.error_lines = series.errors;
            symptoms.warning_lines = series.warnings;
            symptoms.idle_since = series.idle_since;
            symptoms.idle_connections = idle_connections.clone();
            symptoms.error_line_totals = Some(error_lines.totals());
            symptoms.resolver = self.discovery.resolver_checks();
            symptoms.host_network = self.docker.networks().host_state().report();
            symptoms.bans = self.dataplane.bans().report(now());
            symptoms.certificate = Some(self.certificate());
            symptoms.wall_ahead_ms = wall_ahead_ms(now(), monotonic_now());
            self.symptoms.send_replace(Some(Arc::new(symptoms)));
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    async fn update_idle_connections(
        &self,
        connections: &mut SortedMap<ReplicaId, Vec<u16>>,
        idle_since: &SortedMap<ReplicaId, Timestamp>,
        now: Timestamp,
    ) {
        connections.retain(|replica, _| idle_since.contains_key(replica));
        for (replica, _) in idle_since.iter().filter(|(_, since)| now.since(**since) <= RECONNECT_PERIOD) {
            connections.insert(*replica, self.docker.containers().connected_ports(*replica).await);
        }
    }

    fn certificate(&self) -> NodeCertificate {
        let identity = self.identity.borrow();
        NodeCertificate { renew_at: identity.renew_at(), not_after: identity.not_after() }
    }
}

/// The output of the running replicas.
fn replica_outputs<'a>(
    report: Option<&'a NodeReport>,
    lines: &SortedMap<ReplicaId, LineCounts>,
) -> Vec<ReplicaOutput<'a>> {
    let replicas = report.into_iter().flat_map(|report| &report.replicas);
    let outputs = replicas.filter(|(_, replica)| is_running(replica)).map(|(id, replica)| ReplicaOutput {
        replica: *id,
        service: &replica.service,
        revision: replica.revision,
        counts: lines.get(id).copied().unwrap_or_default(),
    });
    outputs.collect()
}

/// Adds the increases of the proxy's counters between two readings.
fn add_increases(previous: &Traffic, current: &Traffic, observations: &mut Observations) {
    for name in changed_keys(&previous.services, &current.services) {
        let before = previous.total(name);
        let after = current.total(name);
        observations.add(Observation::Request(name.clone()), after.requests.saturating_sub(before.requests));
        observations.add(Observation::FailedRequest(name.clone()), after.failures().saturating_sub(before.failures()));
    }

    for (reason, count) in &current.refused {
        let before = previous.refused.get(reason).copied().unwrap_or(0);
        observations.add(Observation::Refused(reason.clone()), count.saturating_sub(before));
    }
}

/// How far the wall clock is ahead of the monotonic clock, rounded to [`CLOCK_RESOLUTION_MS`].
fn wall_ahead_ms(wall: Timestamp, monotonic: Timestamp) -> i64 {
    let ahead = i128::from(wall.0) - i128::from(monotonic.0);
    let rounded = (ahead + CLOCK_RESOLUTION_MS / 2).div_euclid(CLOCK_RESOLUTION_MS) * CLOCK_RESOLUTION_MS;
    i64::try_from(rounded).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use orca_model::id::ServiceName;
    use orca_model::report::traffic::{Counters, ServiceTraffic};

    use super::*;

    #[test]
    fn a_sample_has_the_requests_since_the_previous_one() {
        let web: ServiceName = "shop/web".parse().unwrap();
        let totals_of = |ok, failed| {
            // `statuses` counts the responses from 1xx to 5xx. The total of a service includes its `retired` counters.
            let retired = Counters { requests: ok + failed, statuses: [0, ok, 0, 0, failed], ..Counters::default() };
            let service = Arc::new(ServiceTraffic { retired, ..ServiceTraffic::default() });
            Traffic { services: [(web.clone(), service)].into(), ..Traffic::default() }
        };
        let mut observations = Observations::default();
        add_increases(&totals_of(100, 5), &totals_of(110, 65), &mut observations);
        // Between the readings, 10 requests succeeded and 60 failed.
        assert_eq!(observations.count(&Observation::Request(web.clone())), 70);
        assert_eq!(observations.count(&Observation::FailedRequest(web)), 60);
    }

    #[test]
    fn jitter_between_the_clocks_does_not_change_the_report() {
        let ahead = [99_999, 100_001, 40_001].map(|wall| wall_ahead_ms(Timestamp(wall), Timestamp(100_000)));
        assert_eq!(ahead, [0, 0, -60_000]);
    }
}
