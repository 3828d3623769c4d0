//! Each test starts from a healthy cluster, adds one symptom, and compares the findings.
//!
//! A *finding* is a problem that the health evaluation reports. Its key names the kind of problem and its subject, such
//! as `node-overloaded:n1`. The key `service:shop/db` stands for a problem of that service itself. A *check* is a group
//! of related conditions, such as "DNS", and is unknown if its measurements are missing.
//!
//! Some tests also check the *diagnosis* that `orca why` prints for `shop/db`, or the output of `orca doctor`. The
//! *mesh* is the encrypted network between the nodes.

mod standby;

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::apply::Apply as _;
use orca_cluster::inventory::Inventory;
use orca_cluster::notify::targets;
use orca_cluster::view::View;
use orca_config::toml::{self, SourceFile};
use orca_model::backup::state::StateBackup;
use orca_model::backup::{BackupFailure, BackupUpdate};
use orca_model::collections::SortedMap;
use orca_model::command::put::PutServices;
use orca_model::command::{Command, Entry, NewNode};
use orca_model::diagnosis::health::{CheckOutcome, Health, HealthSeverity};
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::event::{Actor, Event, EventKind};
use orca_model::git::webhook::{PolledRepo, PushOutcome, PushResult};
use orca_model::id::{Label, NodeId, ReplicaId, ServiceName};
use orca_model::postgres::wal::{WalProblemKind, WalUpdate};
use orca_model::replication::{ReplicationReport, ServerReplication};
use orca_model::report::disk::{Consumer, Disk, Size, Subject};
use orca_model::report::error_lines::{ErrorLines, LineCounts};
use orca_model::report::host_network::Firewall;
use orca_model::report::load::{NodeLoad, Pressure};
use orca_model::report::network::{PeerPath, PeerPathKind};
use orca_model::report::peers::{LinkFailure, LinkStatus, PeerLink};
use orca_model::report::replica::{
    Cause, Engine, Exit, ExitReason, NodeReport, Phase, ProbeFailure, ProbeKind, ReplicaError, ReplicaReport,
};
use orca_model::report::requests::{PathCounts, PathProblems, RequestPath, ServiceRequests};
use orca_model::report::symptoms::{
    Count, NodeCertificate, Rejection, ReplicaSymptoms, ResolverCheck, ServiceSymptoms, Symptoms, Throttling,
    UpstreamResult,
};
use orca_model::resource::Memory;
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::state::{Placement, PlacementState, State, Window};
use orca_model::status::ServiceStatus;
use orca_model::time::Timestamp;

use super::{DiskProbe, Inputs, Scope, TimedLine, condense, evaluate, present};
use crate::why::hung_disk_diagnosis;

const NOW: Timestamp = Timestamp(1_797_627_600_000);
const HOUR: Duration = Duration::from_secs(3600);
const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
/// The only replica of `shop/db`.
const DB: ReplicaId = ReplicaId(1);

fn ago(seconds: u64) -> Timestamp {
    NOW - Duration::from_secs(seconds)
}

fn name(text: &str) -> ServiceName {
    text.parse().unwrap()
}

/// A counter whose events all occurred in the last minute.
fn count(count: u64) -> Count {
    Count { last_minute: count, last_5_minutes: count }
}

/// A healthy cluster of two servers, led by n1. `shop/db` runs on n2, and `blog/web` on n1.
struct TestCluster {
    state: State,
    reports: SortedMap<NodeId, NodeReport>,
    /// The traffic of the last minute.
    recent: SortedMap<ServiceName, Window>,
    /// The seconds since the last report of n2.
    unreported_secs: u64,
    /// The Raft voters, if the leader knows them.
    voters: Option<Vec<NodeId>>,
    /// For how long the nodes have sent the same reports.
    unchanged_secs: u64,
    replication: ReplicationReport,
    disk: DiskProbe,
    /// The expiry of the certificates that services supply themselves.
    certificates: SortedMap<ServiceName, Option<Timestamp>>,
    logs: SortedMap<ReplicaId, Arc<[TimedLine]>>,
}

impl TestCluster {
    fn new() -> TestCluster {
        let mut cluster = TestCluster {
            state: State::default(),
            reports: SortedMap::new(),
            recent: SortedMap::new(),
            unreported_secs: 0,
            voters: None,
            unchanged_secs: 0,
            replication: ReplicationReport { leader: N1, term: 1, voters: 2, servers: Vec::new() },
            disk: DiskProbe::Responds,
            certificates: SortedMap::new(),
            logs: SortedMap::new(),
        };

        cluster.add_server(N1, "n1", N2);
        cluster.add_server(N2, "n2", N1);

        cluster.deploy(&name("shop/db"), DB, N2);
        cluster.deploy(&name("blog/web"), ReplicaId(2), N1);
        cluster
    }

    /// Adds a healthy server that reaches `peer` through the mesh.
    fn add_server(&mut self, node: NodeId, name: &str, peer: NodeId) {
        self.apply(Command::Admit(NewNode::server(name, "", SealingPublicKey(OpaqueBytes(vec![])))));

        let certificate = Some(NodeCertificate { renew_at: NOW + HOUR, not_after: NOW + HOUR * 9 });
        let symptoms = Symptoms { observed_secs: 300, certificate, ..Symptoms::default() };
        let address = "10.0.0.9:6881".parse().unwrap();
        let link = PeerLink { node: peer, address, relay: None, local_port: 6881, status: LinkStatus::Reachable };

        let mut report = NodeReport { at: NOW, symptoms: Some(Arc::new(symptoms)), ..NodeReport::default() };
        report.facts.disk_available = Memory(100 << 30);
        report.facts.container_engine = Engine::Ready { version: "28".to_owned() };
        report.facts.peers = vec![link];
        self.reports.insert(node, report);

        self.replication.servers.push(ServerReplication {
            node,
            name: name.to_owned(),
            votes: true,
            lag: 0,
            since_last_response: Some(Duration::ZERO),
            is_rejoining: false,
            state_mismatch: None,
        });
    }

    /// Applies a command to the state, as if it had been committed an hour ago.
    fn apply(&mut self, command: Command) {
        let index = self.state.generation.0 + 1;
        self.state.apply(index, Entry { at: ago(3600), actor: Actor::Orca, source: None, command });
    }

    fn deploy(&mut self, name: &ServiceName, replica: ReplicaId, node: NodeId) {
        self.deploy_with(name, replica, node, "");
    }

    /// Deploys a service with one replica that has been ready for 10 minutes. `keys` is appended to its definition.
    fn deploy_with(&mut self, name: &ServiceName, replica: ReplicaId, node: NodeId, keys: &str) {
        let text = format!("[[service]]\nname = \"{}\"\nimage = \"app:1\"\nport = 80\n{keys}", name.service);
        let parsed = toml::project(&SourceFile { name: "service.toml".to_owned(), text }, &name.project).unwrap();
        self.apply(Command::PutServices(PutServices::replacing_project(parsed)));

        // No planner runs in these tests, so the rollout is completed here.
        let deployed = self.state.services.get_mut(name).unwrap();
        let revision = deployed.target;
        deployed.rollout = None;
        deployed.settled = Some(revision);

        let since = ago(600);
        let placement =
            Placement { service: name.clone(), revision, node, since, state: PlacementState::Serve, gpus: Vec::new() };
        self.state.placements.insert(replica, placement);

        let report = ReplicaReport::minimal(name.clone(), revision, Phase::Ready, since);
        self.report(node).replicas.insert(replica, Arc::new(report));

        // Without these measurements, the checks of resource limits and of DNS would be unknown.
        let counters = ReplicaSymptoms { throttling: Some(Throttling::default()), oom_kills: Some(count(0)) };
        self.symptoms(node).replicas.insert(replica, counters);
        self.symptoms(node).resolver.insert(name.project.clone(), ResolverCheck::Resolved);
    }

    /// Replaces the settings of the cluster with this `cluster.toml`.
    fn configure(&mut self, text: &str) {
        let file = SourceFile { name: "cluster.toml".to_owned(), text: text.to_owned() };
        self.state.settings = toml::settings(&file).unwrap();
    }

    fn report(&mut self, node: NodeId) -> &mut NodeReport {
        self.reports.get_mut(&node).unwrap()
    }

    /// The report of the replica of `shop/db`.
    fn db(&mut self) -> &mut ReplicaReport {
        Arc::make_mut(self.report(N2).replicas.get_mut(&DB).unwrap())
    }

    fn symptoms(&mut self, node: NodeId) -> &mut Symptoms {
        Arc::make_mut(self.report(node).symptoms.as_mut().unwrap())
    }

    /// Sets the number of requests to `shop/db` through n1 in the last minute, and how many of them failed. They are
    /// recorded both in `recent` and in the report of n1, whose counters are returned for further changes.
    fn traffic(&mut self, requests: u64, failures: u64) -> &mut ServiceSymptoms {
        self.recent.insert(name("shop/db"), Window { requests, errors: failures, ..Window::default() });
        let symptoms = self.symptoms(N1).services.entry(name("shop/db")).or_default();
        symptoms.requests = count(requests);
        symptoms.failures = count(failures);
        symptoms
    }

    /// Makes `from` report that it has not reached the other node for this long.
    fn block_link(&mut self, from: NodeId, seconds: u64) {
        let status = LinkStatus::Unreachable { since: ago(seconds), failure: LinkFailure::Timeout };
        self.report(from).facts.peers[0].status = status;
    }

    /// The health, and the diagnosis of `shop/db`.
    fn evaluate(&self, scope: Scope<'_>) -> (Health, Option<Diagnosis>) {
        let (health, status) = self.evaluate_with_status(scope);
        (health, status.diagnosis)
    }

    fn db_status(&self) -> ServiceStatus {
        self.evaluate_with_status(Scope::Cluster).1
    }

    /// Evaluates the health as the leader would, and returns it with the resulting status of `shop/db`.
    fn evaluate_with_status(&self, scope: Scope<'_>) -> (Health, ServiceStatus) {
        let mut inventory = Inventory::new(ago(600)).with_leader(self.replication.leader);
        inventory.record_clock(NOW, NOW);
        if let Some(voters) = &self.voters {
            inventory.record_voters(voters.iter().copied().collect());
        }
        for (node, report) in &self.reports {
            if self.unchanged_secs > 0 {
                inventory.record(
                    *node,
                    NodeReport { at: ago(self.unchanged_secs), ..report.clone() },
                    ago(self.unchanged_secs),
                );
            }
            let age_secs = if *node == N2 { self.unreported_secs } else { 0 };
            inventory.record(*node, report.clone(), ago(age_secs));
        }

        let sent = SortedMap::new();
        let view = View {
            state: &self.state,
            inventory: &inventory,
            sent_versions: &sent,
            recent_traffic: &self.recent,
            now: NOW,
        };

        let evaluation = evaluate(&Inputs {
            view,
            waiting: &SortedMap::new(),
            scope,
            replication: Some(&self.replication),
            disk: &self.disk,
            supplied_certificates: &self.certificates,
            logs: &self.logs,
        });

        let db = name("shop/db");
        let mut status = crate::status::service(view, &db, &self.state.services[&db], &[]);
        evaluation.apply(&mut status);
        (evaluation.health, status)
    }

    fn health(&self) -> Health {
        self.evaluate(Scope::Cluster).0
    }

    /// The diagnosis of `shop/db`, which must have one.
    fn why(&self) -> Diagnosis {
        let (_, diagnosis) = self.evaluate(Scope::Service(&name("shop/db")));
        diagnosis.unwrap()
    }

    #[track_caller]
    fn assert_findings(&self, expected: &[&str]) {
        let findings = self.health().findings;
        let keys: Vec<&str> = findings.iter().map(|finding| finding.key.as_str()).collect();
        assert_eq!(keys, expected, "{findings:#?}");
    }
}

#[test]
fn only_a_sustained_overload_is_a_finding() {
    // The I/O pressure of the last minute is 90% in both cases. Only the second also has a 15-minute average.
    for (sustained_percent, expected) in [(None, &[][..]), (Some(70), &["node-overloaded:n1"])] {
        let mut cluster = TestCluster::new();
        let io_pressure = Some(Pressure { minute_percent: Some(90), sustained_percent, ..Pressure::default() });
        cluster.report(N1).facts.load = Some(NodeLoad { io_pressure, ..NodeLoad::default() });
        cluster.assert_findings(expected);
    }
}

#[test]
fn a_healthy_cluster_passes_every_check_and_a_missing_measurement_is_unknown() {
    let mut cluster = TestCluster::new();
    let health = cluster.health();
    assert!(health.checks.iter().all(|check| check.outcome == CheckOutcome::Passed), "{health:#?}");

    cluster.report(N2).symptoms = None;
    let health = cluster.health();
    assert_eq!(
        health.check_names_with_outcome(CheckOutcome::Unknown),
        "DNS, resource limits, calls between projects, proxy connections, proxy rules, requests, certificates"
    );

    // `orca doctor` shows these seven checks as unknown, but not as failed.
    let doctor = present::doctor(&health);
    assert!(doctor.iter().all(|finding| finding.ok != finding.unknown));
    assert_eq!(doctor.iter().filter(|finding| finding.unknown).count(), 7);
}

#[test]
fn a_newer_copy_beside_a_serving_volume_is_critical_and_why_names_both() {
    use orca_model::volume::label::{CopyId, CopyLabel, Epoch, LabelledCopy};
    use orca_model::volume::{Location, VolumeKind, VolumeStatus};

    let mut cluster = TestCluster::new();
    cluster.deploy_with(&name("shop/db"), DB, N2, "volume = { name = \"data\", path = \"/data\" }");
    let volume = "shop/data".parse().unwrap();
    let location = Location::of_named_volume(&volume);
    cluster.state.put_volume(&volume, (N2, location.clone()), VolumeKind::Named, VolumeStatus::Ready, ago(600));

    // The service uses the copy on n2, but n1 has a copy of a later generation.
    let record = cluster.state.volumes.get_mut(&volume).unwrap();
    let epochs = vec![Epoch { generation: 2, since: ago(60), node: "n1".to_owned() }];
    let label = CopyLabel { generation: 2, epochs, ..record.current_label(&volume) };
    record.copy_history.conflicts.push(LabelledCopy { node: N1, location: location.clone(), label });

    cluster.assert_findings(&["volume-diverged:shop/data"]);
    let health = cluster.health();
    assert_eq!(health.findings[0].severity, HealthSeverity::Critical);
    assert!(present::doctor(&health).iter().any(|finding| finding.is_failed()));

    let commands =
        format!("orca volume use {}; or orca volume use {}", CopyId::new(N1, &location), CopyId::new(N2, &location));
    assert!(cluster.why().fix.unwrap().ends_with(&commands), "{:?}", cluster.why());
}

#[test]
fn why_names_the_copies_of_a_service_whose_volumes_are_on_two_nodes() {
    use orca_model::volume::{Location, VolumeKind, VolumeStatus};

    let mut cluster = TestCluster::new();
    let volumes = "volume = [{ name = \"data\", path = \"/data\" }, { name = \"wal\", path = \"/wal\" }]";
    cluster.deploy_with(&name("shop/db"), DB, N2, volumes);
    for (volume, node) in [("shop/data", N2), ("shop/wal", N1)] {
        let volume = volume.parse().unwrap();
        let copy = (node, Location::of_named_volume(&volume));
        cluster.state.put_volume(&volume, copy, VolumeKind::Named, VolumeStatus::Ready, ago(600));
    }

    let diagnosis = cluster.why();
    assert!(diagnosis.cause.contains("orca-shop.data on n2), and shop/wal is copy-"), "{diagnosis:?}");
    assert!(diagnosis.fix.unwrap().contains("then orca volume move shop/wal --to n2;"));
}

#[test]
fn the_mesh_fallback_is_no_finding_and_the_status_shows_it_by_node_name() {
    let mut cluster = TestCluster::new();
    let path = PeerPath { kind: PeerPathKind::Mesh, reason: Some("UDP port 6885 is blocked".to_owned()) };
    // Node 99 is not in the cluster, so the status must omit it.
    cluster.report(N2).facts.network.peers = [(N1, path.clone()), (NodeId(99), path.clone())].into();
    // A container without a port reports its address with port 0.
    cluster.db().address = "10.225.1.2:0".parse().ok();
    cluster.assert_findings(&[]);

    // Compute the status of the whole cluster. It is sorted, so n2 and `shop/db` are both at index 1.
    let mut inventory = Inventory::new(NOW);
    inventory.record(N2, cluster.reports[&N2].clone(), NOW);
    let sent = SortedMap::new();
    let view = View {
        state: &cluster.state,
        inventory: &inventory,
        sent_versions: &sent,
        recent_traffic: &cluster.recent,
        now: NOW,
    };
    let status = crate::status::status(view, &SortedMap::new());
    assert_eq!(status.nodes[1].paths.peers, SortedMap::from([("n1".to_owned(), path)]));
    assert!(status.nodes[1].facts.as_ref().unwrap().network.is_empty());
    assert_eq!(status.services[1].replicas[0].address, None, "port 0 is not an address to show");
}

#[test]
fn a_blocked_link_and_its_errors_are_one_finding_that_only_the_affected_project_sees() {
    let mut cluster = TestCluster::new();

    // A link that has failed for only 3 s is not reported yet.
    cluster.block_link(N1, 3);
    cluster.assert_findings(&[]);

    cluster.block_link(N1, 20);
    cluster.traffic(60, 60);
    cluster.assert_findings(&["link-blocked:n1:n2"]);
    let diagnosis = cluster.why();
    assert_eq!(diagnosis.code, Code::LinkBlocked);
    assert_eq!(diagnosis.cause, "n1 and n2 are running, but the mesh link between them fails on UDP port 6881");
    assert_eq!(cluster.health().findings[0].severity, HealthSeverity::Critical);
    assert!(present::doctor(&cluster.health()).iter().any(|finding| finding.is_failed()));

    let visible = |project: &str| cluster.evaluate(Scope::Projects(&Label::new(project).unwrap().into())).0;
    assert_eq!(visible("shop").findings.len(), 1);
    assert!(visible("blog").findings.is_empty() && !format!("{:?}", visible("blog")).contains("shop"));

    // If both nodes report the failed link, it is still one finding.
    cluster.block_link(N2, 20);
    cluster.assert_findings(&["link-blocked:n1:n2"]);
}

#[test]
fn a_failing_link_of_a_node_behind_nat_is_fixed_on_the_servers() {
    let mut cluster = TestCluster::new();

    // The cluster knows n2 by another address than n2 has itself, which indicates NAT.
    let agent = cluster.state.nodes.get_mut(&N2).unwrap();
    agent.role = orca_model::state::NodeRole::Agent;
    agent.address = "192.0.2.2".to_owned();
    cluster.report(N2).facts.mesh_address = "192.168.1.2:6881".parse().ok();
    cluster.block_link(N1, 20);
    cluster.traffic(60, 60);

    assert_eq!(cluster.why().cause, "n2 is behind NAT, and n1 and n2 have no mesh link, directly or through a server");
}

#[test]
fn a_node_is_unreachable_after_a_delay_and_cut_off_if_a_peer_reaches_it() {
    let mut cluster = TestCluster::new();
    cluster.unreported_secs = 3;
    cluster.assert_findings(&[]);

    // The leader receives no reports from n2, but the probes of n1 still reach it.
    cluster.unreported_secs = 30;
    cluster.assert_findings(&["node-cut-off:n2"]);
    assert!(cluster.why().cause.starts_with("n2 is running but has no connection to the leader"));

    // The probes of n1 fail too.
    cluster.block_link(N1, 30);
    cluster.assert_findings(&["node-unreachable:n2"]);
}

#[test]
fn missing_reports_of_the_leader_are_not_attributed_to_the_network() {
    let mut cluster = TestCluster::new();
    cluster.replication.leader = N2;
    cluster.unreported_secs = 30;

    for (is_reached_by_peer, expected) in [(true, "node-cut-off:n2"), (false, "node-unreachable:n2")] {
        if !is_reached_by_peer {
            cluster.block_link(N1, 30);
        }
        cluster.assert_findings(&[expected]);

        let finding = cluster.health().findings.remove(0);
        let diagnosis = cluster.why();
        for (cause, fix) in [(finding.cause, finding.fix.unwrap()), (diagnosis.cause, diagnosis.fix.unwrap())] {
            assert!(cause.contains("n2 is the leader, but its agent does not report"), "{cause}");
            assert!(fix.starts_with("check the CPU, memory and disk load of n2"), "{fix}");
        }
    }
}

#[test]
fn errors_without_a_known_cause_are_reported_with_evidence() {
    let mut cluster = TestCluster::new();

    // A failure rate of 1.2% is not a finding, but 20% is.
    cluster.traffic(1000, 12);
    cluster.assert_findings(&[]);
    cluster.traffic(100, 20);
    cluster.assert_findings(&["service:shop/db"]);
    assert_eq!(cluster.why().cause, "it is ready, but 20 of 100 requests and connections failed in the last minute");
    assert_eq!(cluster.health().findings[0].evidence, ["20 of 100 failed through n1"]);

    // A near-total failure is still the same single finding.
    cluster.traffic(100, 90);
    cluster.assert_findings(&["service:shop/db"]);
}

#[test]
fn a_starting_replica_and_errors_from_a_past_outage_are_not_findings() {
    let mut cluster = TestCluster::new();

    // The requests failed because there was no replica, and the current one has been ready for only 5 s.
    cluster.traffic(50, 50).rejections.insert(Rejection::NoReplica, count(50));
    cluster.recent.clear(); // Only the counters in the report of n1 still show the failures.
    cluster.db().since = ago(5);
    cluster.assert_findings(&[]);
    cluster.db().phase = Phase::Starting;
    cluster.assert_findings(&[]);
}

#[test]
fn a_denied_call_explains_the_errors_of_its_caller() {
    let mut cluster = TestCluster::new();
    cluster.traffic(100, 90);
    // The 90 failed requests match 90 denied calls from the project `shop` to `blog/web`.
    let callers = &mut cluster.symptoms(N2).callers;
    callers.entry(Label::new("shop").unwrap()).or_default().denied.insert(name("blog/web"), count(90));

    cluster.assert_findings(&["call-denied:shop:blog/web"]);
    assert_eq!(cluster.health().findings[0].severity, HealthSeverity::Critical);
    assert!(cluster.why().fix.unwrap().contains("`internal = true`"));
}

#[test]
fn error_lines_are_a_finding_unless_the_log_shows_that_they_are_harmless() {
    for (text, cause) in [
        (
            "error: connect ECONNREFUSED 127.0.0.1:6379",
            Some("it connects to 127.0.0.1:6379, which is its own container"),
        ),
        ("error: statsd: connect ECONNREFUSED 127.0.0.1:8125", None),
    ] {
        let mut cluster = TestCluster::new();
        let counts = LineCounts { lines: 30, errors: 30, system_errors: 30, ..LineCounts::default() };
        let series = ErrorLines { counts, since: ago(60), first: ago(60), last: NOW, ..ErrorLines::default() };

        // The node has counted error lines, and their text is not known yet.
        cluster.symptoms(N2).error_lines.insert(DB, series);
        cluster.assert_findings(&["service:shop/db"]);

        // The text either provides the cause, or removes both the finding and the diagnosis.
        cluster.logs.insert(DB, condense(vec![TimedLine::new(NOW, text.to_owned())]).into());
        match cause {
            Some(cause) => assert!(cluster.why().cause.contains(cause), "{:?}", cluster.why()),
            None => assert_eq!((cluster.health().findings, cluster.evaluate(Scope::Cluster).1), (Vec::new(), None)),
        }
    }
}

#[test]
fn warnings_are_a_finding_only_if_the_log_confirms_them() {
    for (text, expected) in [("WARN accept: too many open files", &["service:shop/db"][..]), ("WARN slow client", &[])]
    {
        let mut cluster = TestCluster::new();
        let counts = LineCounts { lines: 900, errors: 30, warnings: 30, ..LineCounts::default() };
        let series = ErrorLines { counts, since: ago(60), first: ago(60), last: NOW, ..ErrorLines::default() };

        // Counted warnings are no finding until their text is known.
        cluster.symptoms(N2).warning_lines.insert(DB, series);
        cluster.assert_findings(&[]);

        cluster.logs.insert(DB, condense(vec![TimedLine::new(NOW, text.to_owned()); 30]).into());
        cluster.assert_findings(expected);
    }
}

#[test]
fn a_back_end_has_a_finding_for_continuous_exceptions_but_not_for_the_mistakes_of_its_clients() {
    for (text, expected) in [("KeyError: 'price'", &["service:shop/db"][..]), ("ERROR:  duplicate key value", &[])] {
        let mut cluster = TestCluster::new();
        let counts = LineCounts { lines: 42, errors: 42, ..LineCounts::default() };
        let series = ErrorLines { counts, since: ago(60), first: ago(60), last: NOW, ..ErrorLines::default() };
        cluster.symptoms(N2).error_lines.insert(DB, series);

        cluster.logs.insert(DB, condense(vec![TimedLine::new(NOW, text.to_owned()); 42]).into());
        cluster.assert_findings(expected);
    }
}

#[test]
fn an_error_that_was_as_frequent_before_the_symptom_is_only_evidence() {
    for (worked_at, last_line, expected) in [
        (Some(ago(35)), "", "; the cause is unknown"),
        (Some(ago(35)), "ERROR the cart is gone", "the cart is gone"),
        (None, "", "; the cause is unknown"),
        (None, "ERROR the cart is gone", "the cart is gone"),
        (None, "ERROR no such table: carts", "does not have the tables"),
    ] {
        let mut cluster = TestCluster::new();
        let failing = PathProblems {
            path: RequestPath::new(b"/cart"),
            revision: cluster.db().revision,
            counts: PathCounts { requests: 30, failures: 30, status: 500, ..PathCounts::default() },
            since: ago(30),
            first: ago(30),
            last: NOW,
            worked_at,
            ..PathProblems::default()
        };
        let requests = ServiceRequests { paths: vec![failing], ..ServiceRequests::default() };
        cluster.symptoms(N1).requests.insert(name("shop/db"), Arc::new(requests));

        let old_error = "Error: connect ECONNREFUSED 127.0.0.1:7700";
        let old_lines = (1..200).rev().map(|number| TimedLine::new(ago(number * 3), old_error.to_owned()));
        let lines = old_lines.chain([TimedLine::new(NOW, last_line.to_owned())]);
        cluster.logs.insert(DB, condense(lines.collect()).into());

        let diagnosis = cluster.why();
        assert!(diagnosis.cause.contains(expected), "{diagnosis:?}");
        assert!(format!("{:?}", diagnosis.evidence).contains(old_error), "{diagnosis:?}");
    }
}

#[test]
fn an_overloaded_node_is_the_cause_of_slowness_and_is_notified_once() {
    let mut cluster = TestCluster::new();
    // The probes of `shop/db` time out. While its node has no load, the diagnosis does not name the node.
    let cause = Cause::ProbeFailing {
        purpose: ProbeKind::Readiness,
        check: "GET /".to_owned(),
        probe_failure: ProbeFailure::TimedOut,
        tries: 5,
        for_ms: 20_000,
        listening: None,
    };
    cluster.db().current_error = Some(ReplicaError { at: NOW, cause, retry_at: None });
    assert!(!cluster.why().cause.contains("node n2"));

    let pressure = Pressure { percent: 90, minute_percent: Some(90), sustained_percent: Some(90), is_estimate: false };
    cluster.report(N2).facts.load = Some(NodeLoad { io_pressure: Some(pressure), ..NodeLoad::default() });
    assert!(cluster.why().cause.contains("node n2 is overloaded"));

    // The finding of the service refers to that of its node, so only the latter is notified.
    let causes: Vec<_> = cluster.health().findings.into_iter().map(|finding| finding.caused_by).collect();
    assert_eq!(causes, [None, Some("node-overloaded:n2".to_owned())]);
}

#[test]
fn a_worker_that_recycles_itself_is_no_finding_unless_it_exits_at_once() {
    // A worker "recycles" itself by exiting with code 0 after some work. `after_ms` is the time for which it ran.
    for (after_ms, expected) in [(25_000, &[][..]), (500, &["service:shop/db"])] {
        let mut cluster = TestCluster::new();
        let replica = cluster.db();
        replica.phase = Phase::Starting;
        replica.restarts = 5;
        replica.failures = 1;
        replica.current_error = Some(ReplicaError { at: ago(1), cause: Cause::Exited, retry_at: None });
        replica.last_exit = Some(Exit {
            at: ago(1),
            code: 0,
            out_of_memory: false,
            after_ms,
            last_lines: vec!["processed 100 tasks".to_owned()],
            end_reason: ExitReason::ProcessExited,
            ended_by_reboot: false,
        });

        cluster.assert_findings(expected);
    }
}

#[test]
fn a_clean_exit_at_a_shutdown_is_attributed_to_the_reboot() {
    let mut cluster = TestCluster::new();
    cluster.db().last_exit = Some(Exit {
        at: ago(60),
        code: 0,
        out_of_memory: false,
        after_ms: 7_200_000,
        last_lines: Vec::new(),
        end_reason: ExitReason::WithEngine,
        ended_by_reboot: true,
    });

    let cause = cluster.why().cause;
    assert!(cause.ends_with("it had run for 2h when n2 was rebooted or lost power"), "{cause}");
    cluster.assert_findings(&[]);
}

#[test]
fn replicas_that_share_a_node_are_reported_unless_their_placement_requires_it() {
    for (placement, is_reported) in [("", true), ("placement = { node = \"n1\" }", false)] {
        let mut cluster = TestCluster::new();
        for replica in [ReplicaId(3), ReplicaId(4)] {
            cluster.deploy_with(&name("wiki/web"), replica, N1, &format!("replicas = 2\n{placement}"));
        }

        let findings = cluster.health().findings;
        assert_eq!(findings.iter().any(|finding| finding.key == "not-spread:wiki/web"), is_reported, "{findings:?}");
    }
}

#[test]
fn the_doctor_names_the_docker_snap() {
    let mut cluster = TestCluster::new();
    cluster.report(N2).facts.has_docker_snap = true;

    let mut inventory = Inventory::new(ago(600));
    inventory.record(N2, cluster.report(N2).clone(), NOW);
    let results = crate::doctor::nodes(&cluster.state, &inventory, NOW);
    assert!(results.iter().any(|result| result.subject == "node n2 snap" && !result.ok));
}

#[test]
fn a_missing_live_restore_is_a_note_of_the_doctor_and_no_finding() {
    let mut cluster = TestCluster::new();
    cluster.report(N2).facts.lacks_live_restore = true;
    cluster.assert_findings(&[]);

    let mut inventory = Inventory::new(ago(600));
    inventory.record(N2, cluster.report(N2).clone(), NOW);
    let results = crate::doctor::nodes(&cluster.state, &inventory, NOW);
    let note = results.iter().find(|result| result.subject == "node n2 live-restore").unwrap();
    assert!(note.ok && note.fix.as_ref().unwrap().contains("orca install-service --live-restore"));
}

#[test]
fn a_power_failure_is_not_blamed_on_the_application() {
    let mut cluster = TestCluster::new();
    cluster.db().last_exit = Some(Exit {
        at: ago(60),
        code: 255,
        out_of_memory: false,
        after_ms: 1,
        last_lines: Vec::new(),
        end_reason: ExitReason::ProcessExited,
        ended_by_reboot: false,
    });

    // The node's proxy started 2 s after the exit, which indicates that the whole machine restarted.
    cluster.report(N2).traffic.started = ago(58);
    assert_eq!(cluster.why().code, Code::EndedWithEngine);
    cluster.assert_findings(&[]);

    // The proxy ran throughout, so only the application exited.
    cluster.report(N2).traffic.started = ago(600);
    assert_eq!(cluster.why().code, Code::Exited);

    // The same applies while the replica is starting again.
    cluster.report(N2).traffic.started = ago(58);
    cluster.db().phase = Phase::Starting;
    cluster.db().failures = 1;
    cluster.db().current_error = Some(ReplicaError { at: ago(60), cause: Cause::Exited, retry_at: None });
    assert_eq!(cluster.why().code, Code::EndedWithEngine);

    // A second failure in a row cannot be explained by the restart of the machine.
    cluster.db().failures = 2;
    assert_eq!(cluster.why().code, Code::Exited);
}

#[test]
fn rejections_throttling_and_denied_calls_are_findings_only_above_their_thresholds() {
    // `amount` is the number of rejected requests (of 500), of throttled CPU periods (of 600), and of denied calls.
    for (amount, expected) in [(1, &[][..]), (400, &["service:shop/db", "call-denied:shop:blog/web"])] {
        let mut cluster = TestCluster::new();
        cluster.traffic(500, 0).rejections.insert(Rejection::RateLimited, count(amount));
        let symptoms = cluster.symptoms(N2);
        let throttling = Some(Throttling { periods: count(600), throttled: count(amount) });
        symptoms.replicas.get_mut(&DB).unwrap().throttling = throttling;
        symptoms.callers.entry(Label::new("shop").unwrap()).or_default().denied.insert(name("blog/web"), count(amount));
        cluster.assert_findings(expected);

        if !expected.is_empty() {
            let diagnosis = cluster.why();
            assert_eq!(diagnosis.code, Code::CpuThrottled);
            assert!(format!("{:?}", diagnosis.evidence).contains("also: the proxy rejects requests with status 429"));
        }
    }
}

#[test]
fn missing_measurements_make_a_check_unknown_only_for_a_running_replica() {
    for (phase, expected) in [(Phase::Ready, CheckOutcome::Unknown), (Phase::BackOff, CheckOutcome::Passed)] {
        let mut cluster = TestCluster::new();
        cluster.db().phase = phase;
        cluster.symptoms(N2).replicas.clear();
        cluster.symptoms(N2).resolver.clear();

        let (health, _) = cluster.evaluate(Scope::Cluster);
        for name in ["DNS", "resource limits"] {
            let check = health.checks.iter().find(|check| check.name == name).unwrap();
            assert_eq!(check.outcome, expected, "{name}, {phase:?}");
        }
    }
}

#[test]
fn refusals_at_a_proxy_limit_are_a_finding_for_routed_services() {
    for (reason, severity) in [
        ("node_connection_limit", HealthSeverity::Critical),
        ("address_connection_limit", HealthSeverity::Warning),
        ("http2_cancellation_limit", HealthSeverity::Warning),
        ("http2_flood_limit", HealthSeverity::Warning),
        ("http2_upload_buffer_limit", HealthSeverity::Warning),
        ("replica_stream_limit", HealthSeverity::Warning),
        ("hold_limit", HealthSeverity::Warning),
    ] {
        let mut cluster = TestCluster::new();
        cluster.deploy_with(&name("site/web"), ReplicaId(3), N2, "domain = 'site.test'");
        cluster.symptoms(N1).refused.insert(reason.to_owned(), count(1));

        cluster.assert_findings(&[&format!("requests-rejected:n1:{reason}")]);
        let health = cluster.health();
        assert_eq!(health.findings[0].severity, severity);
        assert_eq!(health.findings[0].services, [name("site/web")]);
        assert!(health.findings[0].cause.contains(" limit"));

        // The finding ends when the last refusal is more than a minute old.
        cluster.symptoms(N1).refused.insert(reason.to_owned(), Count { last_minute: 0, last_5_minutes: 1 });
        cluster.assert_findings(&[]);
    }
}

#[test]
fn failed_handshakes_with_replicas_are_named() {
    for (reason, cause) in [
        (Rejection::TlsNameRejected, "rejects the server name"),
        (Rejection::TlsNotSpoken, "does not speak TLS"),
        (Rejection::TlsCertificateRequired, "client certificate"),
        (Rejection::TlsHandshakeFailed, "not supported"),
    ] {
        let mut cluster = TestCluster::new();
        // One failed handshake in 100 requests is tolerated, but 20 are not.
        cluster.traffic(100, 1).rejections.insert(reason, count(1));
        cluster.assert_findings(&[]);

        cluster.traffic(100, 20).rejections.insert(reason, count(20));
        cluster.assert_findings(&["service:shop/db"]);
        assert!(cluster.why().cause.contains(cause), "{}", cluster.why().cause);
    }
}

#[test]
fn repeated_redirect_loops_are_a_finding() {
    // `amount` is the number of redirect loops among 500 requests.
    for (amount, expected) in [(1, &[][..]), (3, &["service:shop/db"])] {
        let mut cluster = TestCluster::new();
        cluster.traffic(500, 0).rejections.insert(Rejection::RedirectLoop, count(amount));
        cluster.assert_findings(expected);
    }
}

#[test]
fn unstable_dns_names_are_reported_if_services_of_a_project_share_a_node() {
    let mut cluster = TestCluster::new();
    cluster.report(N2).facts.network.virtual_address_error = Some("cannot add the nftables rules".to_owned());
    cluster.assert_findings(&[]);

    cluster.deploy(&name("shop/web"), ReplicaId(3), N2);
    cluster.assert_findings(&["names-unstable:n2"]);
}

#[test]
fn a_finding_about_a_firewall_prints_its_command() {
    // The chain's name has shell syntax, which the printed command must replace with `?`.
    let nftables =
        Firewall::Nftables { family: "inet".to_owned(), table: "filter".to_owned(), chain: "x'; y".to_owned() };

    for (firewall, command) in [
        (Firewall::Iptables, "`iptables -I INPUT -d 10.212.0.0/16 -j ACCEPT`"),
        (Firewall::Ufw, "`ufw prepend allow to 10.212.0.0/16`"),
        (
            Firewall::Firewalld,
            "--permanent --add-rich-rule='rule family=ipv4 destination address=10.212.0.0/16 accept'`",
        ),
        (nftables.clone(), "`nft 'insert rule inet filter x???y ip daddr 10.212.0.0/16 accept'`"),
    ] {
        // DNS queries time out on a node whose firewall filters incoming packets.
        let mut cluster = TestCluster::new();
        cluster.symptoms(N2).resolver.values_mut().for_each(|check| *check = ResolverCheck::TimedOut);
        cluster.symptoms(N2).host_network.input_firewalls = vec![firewall];

        let fix = cluster.health().findings[0].fix.clone().unwrap();
        assert!(fix.contains(command), "{fix}");
    }

    // Outbound IPv4 traffic is blocked by a kernel setting on n1, and by a firewall on n2.
    let mut cluster = TestCluster::new();
    cluster.symptoms(N1).host_network.is_forwarding_disabled = true;
    cluster.symptoms(N2).host_network.outbound_blocked_by = vec![nftables];
    cluster.assert_findings(&["outbound-blocked:n1", "outbound-blocked:n2"]);

    let fixes: Vec<String> = cluster.health().findings.into_iter().filter_map(|finding| finding.fix).collect();
    assert!(fixes[0].contains("`sysctl -w net.ipv4.ip_forward=1`") && fixes[1].contains("iifname \"br-*\" accept"));

    // Only outbound IPv6 traffic is blocked.
    let mut cluster = TestCluster::new();
    cluster.symptoms(N1).host_network.ipv6_blocked_by = vec![Firewall::Ufw];
    cluster.assert_findings(&["outbound-ipv6-blocked:n1"]);
    assert!(cluster.health().findings[0].fix.as_ref().unwrap().contains("`ufw route allow from fd4f:9c2a:71e3::/96`"));
}

#[test]
fn each_symptom_of_a_node_has_its_finding() {
    assert_change_causes_finding(
        |cluster| cluster.symptoms(N2).resolver.values_mut().for_each(|check| *check = ResolverCheck::TimedOut),
        "dns-failing:n2",
    );
    assert_change_causes_finding(
        |cluster| cluster.symptoms(N2).upstream_dns = [(UpstreamResult::Unreachable, count(10))].into(),
        "upstream-dns-failing:n2",
    );
    assert_change_causes_finding(
        |cluster| cluster.symptoms(N2).replicas.get_mut(&DB).unwrap().oom_kills = Some(count(1)),
        "service:shop/db",
    );
    assert_change_causes_finding(|cluster| cluster.symptoms(N2).wall_ahead_ms = -90_000, "clock-skew:n2");
    assert_change_causes_finding(
        |cluster| {
            cluster.symptoms(N2).certificate = Some(NodeCertificate { renew_at: NOW - HOUR, not_after: NOW + HOUR })
        },
        "node-certificate-expiring:n2",
    );
    assert_change_causes_finding(
        |cluster| cluster.certificates = [(name("shop/db"), Some(NOW + HOUR))].into(),
        "own-certificate:shop/db",
    );
    assert_change_causes_finding(|cluster| cluster.replication.servers[1].lag = 500, "replication:n2");
    assert_change_causes_finding(|cluster| cluster.report(N2).facts.disks = vec![disk(99, 1)], "host:node n2 disk");
    assert_change_causes_finding(
        |cluster| cluster.disk = DiskProbe::Hangs(hung_disk_diagnosis("/data".as_ref(), HOUR)),
        "disk-hangs:leader",
    );
}

/// Applies `change` to a healthy cluster, which must then have only the finding with this key.
fn assert_change_causes_finding(change: fn(&mut TestCluster), key: &str) {
    let mut cluster = TestCluster::new();
    change(&mut cluster);
    cluster.assert_findings(&[key]);
}

#[test]
fn an_oom_kill_without_a_limit_names_the_largest_consumer_of_the_node() {
    let mut cluster = TestCluster::new();
    cluster.deploy(&name("blog/pool"), ReplicaId(3), N2);
    Arc::make_mut(cluster.report(N2).replicas.get_mut(&ReplicaId(3)).unwrap()).usage.memory = Memory(3 << 30);
    cluster.symptoms(N2).replicas.get_mut(&DB).unwrap().oom_kills = Some(count(1));

    let findings = format!("{:?}", cluster.health().findings);
    assert!(findings.contains("their node ran out of memory"), "{findings}");
    assert!(findings.contains("blog/pool now uses the most memory on n2: 3Gi"), "{findings}");

    let (limited, _) = cluster.evaluate(Scope::Projects(&name("shop/db").project.into()));
    assert!(!format!("{:?}", limited.findings).contains("blog"), "{limited:?}");
}

#[test]
fn a_backup_is_reported_when_it_fails_or_misses_two_runs() {
    let mut cluster = TestCluster::new();
    cluster.configure("[backup]\nrepository = \"/backups\"\nschedule = \"0 3 * * *\"\n");
    assert_eq!(cluster.health().check_names_with_outcome(CheckOutcome::Unknown), "backups");

    // The schedule is daily, so a backup of 20 hours ago is recent, and one of 72 hours ago has missed at least two
    // runs.
    cluster.state.backups.state.last = state_backup_at(NOW - HOUR * 20);
    cluster.assert_findings(&[]);
    cluster.state.backups.state.last = state_backup_at(NOW - HOUR * 72);
    cluster.assert_findings(&["backup-overdue:the cluster's state"]);
    cluster.state.backups.state.failure = Some(BackupFailure { at: NOW, reason: "no space".to_owned() });
    cluster.assert_findings(&["backup-failed:the cluster's state"]);
}

#[test]
fn a_problem_of_a_wal_archive_is_reported_until_it_ends_and_notified_once() {
    let mut cluster = TestCluster::new();
    let keys = "volume = { name = \"wal\", path = \"/data\" }\nbackup.archive_wal = true";
    cluster.deploy_with(&name("ledger/db"), ReplicaId(90), N1, keys);
    assert_eq!(wal_findings(&cluster), ["wal-archive-stalled:ledger/wal"], "there is no repository");

    cluster.configure("[backup]\nrepository = \"/backups\"\n");
    let event_count = cluster.state.events.len();
    for (update, expected) in [
        (wal_problem(WalProblemKind::Stalled, "refused"), vec!["wal-archive-stalled:ledger/wal"]),
        (wal_problem(WalProblemKind::Stalled, "timed out"), vec!["wal-archive-stalled:ledger/wal"]),
        (wal_problem(WalProblemKind::Gap, "discarded"), vec!["wal-archive-incomplete:ledger/wal"]),
        (WalUpdate::Healthy, vec![]),
    ] {
        cluster.apply(Command::Backup(Box::new(BackupUpdate::Wal { volume: "ledger/wal".parse().unwrap(), update })));
        assert_eq!(wal_findings(&cluster), expected);
    }

    // The four updates cause only two events, one for each kind of problem. A changed reason causes none.
    assert_eq!(cluster.state.events.len() - event_count, 2);
}

fn wal_problem(kind: WalProblemKind, reason: &str) -> WalUpdate {
    WalUpdate::Problem { kind, reason: reason.to_owned() }
}

fn wal_findings(cluster: &TestCluster) -> Vec<String> {
    cluster.health().findings.into_iter().map(|finding| finding.key).filter(|key| key.starts_with("wal-")).collect()
}

fn state_backup_at(at: Timestamp) -> Option<StateBackup> {
    Some(StateBackup { id: String::new(), cluster: String::new(), at, bytes: 0, added_bytes: 0 })
}

#[test]
fn a_failed_push_is_reported_until_one_succeeds() {
    let mut cluster = TestCluster::new();
    cluster.configure("[gitops]\nrepo = \"https://git.example.com/infra.git\"\n");
    // A push is the deployment of a commit of the polled repository. Only the result of the last one is stored.
    cluster.state.webhooks.polled = cluster.state.settings.gitops.as_ref().and_then(PolledRepo::from_settings);
    for (outcome, expected) in [(PushOutcome::Failed, &["push-failed:gitops"][..]), (PushOutcome::Done, &[])] {
        let last = Some(PushResult {
            at: NOW,
            commit: None,
            status: outcome,
            failed_after_apply: false,
            summary: String::new(),
        });
        cluster.state.webhooks.polled.as_mut().unwrap().progress.last = last;
        cluster.assert_findings(expected);
    }
}

#[test]
fn a_receiver_is_reported_until_its_backlog_is_delivered() {
    let mut cluster = TestCluster::new();
    cluster.configure("[observability]\nloki_endpoint = \"http://127.0.0.1:3100\"\n");

    // A receiver is a destination for the cluster's events. This Loki server is the only one.
    let (key, label) =
        targets(&cluster.state.settings).map(|target| (target.key(), target.to_string())).next().unwrap();

    // An event's index is that of its log entry, and its position in that entry. Entry 99 is after all of the set-up.
    let failure_index = (99, 0);
    let failure = Event {
        index: failure_index,
        at: NOW,
        actor: Actor::Orca,
        source: None,
        kind: EventKind::NotifyFailed,
        service: None,
        replica: None,
        text: format!("events cannot be sent to {label}: connection refused"),
    };

    cluster.state.events.push_back(Arc::new(failure));

    // `notified` has the index of the last event that each receiver has accepted.
    cluster.state.notified.insert(key.clone(), (0, 0));
    cluster.assert_findings(&[&format!("notification-failed:{label}")]);

    cluster.state.notified.insert(key, failure_index);
    cluster.assert_findings(&[]);
}

/// The disk of Docker's data, with these numbers of used and of free GiB.
fn disk(used: u64, available: u64) -> Disk {
    let [used, available] = [used, available].map(|amount| Memory(amount << 30));
    Disk { path: "/var/lib/docker".to_owned(), used, available, has_containers: true, ..Disk::default() }
}

#[test]
fn a_disk_is_reported_by_its_share_its_inodes_or_its_forecast_with_what_is_growing() {
    let consumer = |subject, bytes, growth| Consumer {
        subject,
        disk: "/var/lib/docker".to_owned(),
        size: Size { bytes, files: growth >> 10, is_partial: false },
        growth: Size::of_bytes(growth),
        reclaimable_bytes: 0,
    };
    let usage =
        vec![consumer(Subject::Containers(name("shop/db")), 5 << 30, 1 << 30), consumer(Subject::Images, 9 << 30, 0)];

    let mut reports = String::new();
    for disk in [
        disk(440, 60),
        disk(460, 40),
        Disk { full_in_secs: Some(500), ..disk(100, 400) },
        Disk { inodes_used: 2_000_000, inodes_available: Some(3_000), ..disk(100, 400) },
    ] {
        let mut cluster = TestCluster::new();
        cluster.report(N2).facts.disks = vec![disk];
        cluster.report(N2).disk_usage = Arc::new(usage.clone());
        for finding in cluster.health().findings {
            reports += &format!("{}\n  {}\n", finding.cause, finding.fix.unwrap_or_default());
        }
    }
    expect_test::expect![[r#"
        node n2 disk: only 40Gi free on /var/lib/docker (92% used); growing: container layers of shop/db, 5Gi; largest: images, 9Gi
          `orca stop shop/db` and `orca start shop/db` discard what its containers have written; `orca df n2` shows what uses the disk
        node n2 disk: 400Gi free on /var/lib/docker (20% used), which will be full in about 9m; growing: container layers of shop/db, 5Gi; largest: images, 9Gi
          `orca stop shop/db` and `orca start shop/db` discard what its containers have written; `orca df n2` shows what uses the disk
        node n2 disk: only 3,000 more files (inodes) fit on /var/lib/docker; largest: container layers of shop/db, 1,048,576 files
          `orca stop shop/db` and `orca start shop/db` discard what its containers have written; `orca df n2` shows what uses the disk
    "#]].assert_eq(&reports);
}

#[test]
fn a_replica_that_was_killed_below_its_limit_on_a_node_without_memory_is_not_blamed() {
    let mut cluster = TestCluster::new();
    let victim = ReplicaId(3);
    cluster.deploy_with(&name("wiki/web"), victim, N2, "resources = { memory = \"512Mi\" }");
    cluster.db().usage.memory = Memory(3 << 30);
    cluster.report(N2).facts.memory = Memory(4 << 30);

    let report = Arc::make_mut(cluster.report(N2).replicas.get_mut(&victim).unwrap());
    report.phase = Phase::BackOff;
    report.current_error = Some(ReplicaError { at: ago(5), cause: Cause::Exited, retry_at: None });
    report.last_exit = Some(Exit {
        at: ago(5),
        code: 137,
        out_of_memory: true,
        after_ms: 60_000,
        last_lines: Vec::new(),
        end_reason: ExitReason::ProcessExited,
        ended_by_reboot: false,
    });

    let findings = format!("{:?}", cluster.health().findings);
    assert!(findings.contains("n2 ran out of memory; shop/db now uses the most memory on n2: 3Gi"), "{findings}");
    cluster.db().usage.memory = Memory(40 << 20);
    assert!(format!("{:?}", cluster.health().findings).contains("its limit of 512Mi"));
}

#[test]
fn the_codes_that_clients_match_on_are_those_of_the_checks() {
    use orca_model::diagnosis::health::{BACKUP_FAILED, BACKUP_OVERDUE, HOST_UNWRITABLE, HealthCode, VOLUME_DIVERGED};

    let codes =
        [HealthCode::BackupFailed, HealthCode::BackupOverdue, HealthCode::HostUnwritable, HealthCode::VolumeDiverged];
    assert_eq!(codes.map(|code| code.to_string()), [BACKUP_FAILED, BACKUP_OVERDUE, HOST_UNWRITABLE, VOLUME_DIVERGED]);
}
