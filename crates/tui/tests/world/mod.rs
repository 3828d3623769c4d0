//! Sample clusters for the tests and the benchmark of the dashboard, which need a [`Status`] without running a server.
//! [`shop`] is small and has a failing service. [`large`] has any number of services, all healthy.
//!
//! All times are relative to [`NOW`], so the ages in a snapshot never change.

#![allow(dead_code, reason = "the tests and the benchmark each use only some of these fixtures")]

pub mod resources;

use orca_model::collections::SortedMap;
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::event::{Actor, Event, EventKind};
use orca_model::id::{Generation, NodeId, ReplicaId, Revision};
use orca_model::report::load::NodeLoad;
use orca_model::report::replica::{Engine, Exit, ExitReason, HostFacts, Phase, ReplicaUsage};
use orca_model::report::traffic::{InFlight, TrafficBaseline};
use orca_model::resource::{Cpu, Memory};
use orca_model::spec::Strategy;
use orca_model::state::{Availability, Evidence, NodeRole, Outcome, Receipt, Window};
use orca_model::status::{
    NodeCondition, NodeStatus, ReplicaStatus, RolloutStatus, ServiceState, ServiceStatus, Status,
};
use orca_model::time::Timestamp;

/// 2026-01-31T14:02:11Z.
pub const NOW: Timestamp = Timestamp(1_769_868_131_000);
const LARGE_NODE_COUNT: u64 = 20;

/// The time `seconds` before [`NOW`].
pub fn seconds_ago(seconds: u64) -> Timestamp {
    Timestamp(NOW.0 - 1000 * seconds)
}

/// Formats a time on the day of [`NOW`]. Uses UTC, the only time zone that every machine has.
pub fn date(time: Timestamp) -> String {
    let seconds = time.0 / 1000 % 86_400;
    format!("2026-01-31 {:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60)
}

/// A replica that has been in its phase for 700 seconds, which the dashboard shows as `11m`.
pub fn replica(id: u64, node: u64, revision: u64, phase: Phase) -> ReplicaStatus {
    ReplicaStatus {
        id: ReplicaId(id),
        node: NodeId(node),
        node_name: format!("n{node}"),
        revision: Revision(revision),
        phase,
        leaving: false,
        since: seconds_ago(700),
        placed: seconds_ago(702),
        address: Some("172.18.0.4:8080".parse().unwrap()),
        restarts: 0,
        failures: 0,
        last_exit: None,
        current_error: None,
        usage: ReplicaUsage { memory: Memory(48 << 20), cpu: Cpu(120) },
        in_flight: InFlight::default(),
        pulled: None,
        pulling: None,
        registry_error: None,
        ready_after_ms: None,
        is_one_off: false,
        role: None,
    }
}

/// A running service whose desired number of replicas is the length of `replicas`.
pub fn service(name: &str, source: &str, revision: u64, replicas: Vec<ReplicaStatus>) -> ServiceStatus {
    let ready = replicas.iter().filter(|replica| replica.phase == Phase::Ready && !replica.leaving).count();
    ServiceStatus {
        is_sleeping: false,
        name: name.parse().unwrap(),
        state: ServiceState::Running,
        source: source.to_owned(),
        module: false,
        job: false,
        revision: Revision(revision),
        digest: None,
        strategy: Strategy::Rolling,
        desired_replicas: u32::try_from(replicas.len()).unwrap(),
        completed_replicas: 0,
        ready: u32::try_from(ready).unwrap(),
        replicas,
        routes: Vec::new(),
        https_routes: Vec::new(),
        ports: SortedMap::new(),
        schedules: SortedMap::new(),
        rollout: None,
        waiting: Vec::new(),
        pinned_by: Vec::new(),
        standby: None,
        autoscale: None,
        source_commit: None,
        outdated_secrets: Vec::new(),
        backups: Vec::new(),
        unprotected_volumes: Vec::new(),
        diagnosis: None,
        severity: None,
        recent_traffic: Window::default(),
        requests: None,
        last_receipt: None,
    }
}

/// The traffic of the last minute.
pub fn window(requests: u64, errors: u64) -> Window {
    Window { from: seconds_ago(60), to: NOW, requests, errors, p99_us: Some(41_000), ..Window::default() }
}

/// A server named `n1`, `n2` and so on, of which `n1` is the leader.
fn node(id: u64, condition: NodeCondition) -> NodeStatus {
    let seconds_since_contact = if condition == NodeCondition::Alive { 0 } else { 12 };

    NodeStatus {
        id: NodeId(id),
        name: format!("n{id}"),
        address: format!("10.0.0.{id}:6880"),
        public_address: format!("10.0.0.{id}"),
        floating_addresses: Vec::new(),
        role: NodeRole::Server,
        witness: false,
        availability: Availability::Serve,
        votes: true,
        is_leader: id == 1,
        condition,
        restarting: false,
        cut_off: false,
        tunnel_responds: false,
        last_contact_at: Some(seconds_ago(seconds_since_contact)),
        replicas: 4,
        pinned_services: Vec::new(),
        assigned_gpus: SortedMap::new(),
        cluster_version: Default::default(),
        paths: Default::default(),
        facts: Some(HostFacts {
            cpu: Cpu(8_000),
            memory: Memory(16 << 30),
            memory_available: Memory(9 << 30),
            disk_available: Memory(120 << 30),
            load: Some(NodeLoad { cpu: Cpu(3_000), ..NodeLoad::default() }),
            container_engine: Engine::Ready { version: "29.1".to_owned() },
            version: "0.1.0".to_owned(),
            labels: SortedMap::from([("zone".to_owned(), format!("eu-{id}"))]),
            ..HostFacts::default()
        }),
    }
}

fn status(nodes: Vec<NodeStatus>, services: Vec<ServiceStatus>) -> Box<Status> {
    Box::new(Status {
        cluster: "main".to_owned(),
        cluster_id: "0".repeat(32),
        rehearsal: false,
        generation: Generation(4182),
        at: NOW,
        nodes,
        removed_nodes: Vec::new(),
        public_dns: Vec::new(),
        services,
        health: None,
    })
}

/// Three nodes, of which `n2` is unreachable, and four services in different states.
pub fn shop() -> Box<Status> {
    let nodes = vec![node(1, NodeCondition::Alive), node(2, NodeCondition::Suspect), node(3, NodeCondition::Alive)];
    let blog = service("blog/front", "ghcr.io/org/blog@sha256:0123456789abcdef0123", 1, Vec::new());

    status(nodes, vec![blog, healthy_api(), updating_web(), crashing_worker()])
}

/// `shop/api` has one ready replica on each node, and serves requests. Its last rollout ended ten minutes ago.
fn healthy_api() -> ServiceStatus {
    let revision = 5;
    // Each replica has the same number as its node.
    let replicas = (1..=3).map(|number| replica(number, number, revision, Phase::Ready)).collect();
    let mut api = service("shop/api", "docker.io/myorg/api:1.4.3", revision, replicas);
    api.recent_traffic = window(744, 2);

    // A receipt summarizes a finished rollout. This one took 11.6 seconds, and no request failed.
    api.last_receipt = Some(Receipt {
        revision: Revision(5),
        from: Some(Revision(4)),
        outcome: Outcome::Done,
        started: Timestamp(seconds_ago(600).0 - 11_600),
        ended: seconds_ago(600),
        replaced: 3,
        before: window(700, 0),
        during: window(48_211, 0),
        after: None,
        failure: None,
        downtime_ms: None,
        was_ready: false,
        proxy_counters: TrafficBaseline::default(),
    });

    api
}

/// The only replica of `shop/worker` has exited four times, and is waiting for its next restart.
fn crashing_worker() -> ServiceStatus {
    let revision = 2;
    let mut crashing = replica(9, 1, revision, Phase::BackOff);
    crashing.restarts = 4;
    crashing.failures = 4;
    crashing.usage = ReplicaUsage::default();
    crashing.address = None;
    crashing.since = seconds_ago(12);

    crashing.last_exit = Some(Exit {
        at: seconds_ago(12),
        code: 1,
        out_of_memory: false,
        after_ms: 300,
        last_lines: vec!["no DATABASE_URL".to_owned()],
        end_reason: ExitReason::ProcessExited,
        ended_by_reboot: false,
    });

    let mut worker = service("shop/worker", "myorg/worker:2", revision, vec![crashing]);
    worker.state = ServiceState::CrashLooping;
    worker.diagnosis = Some(Diagnosis {
        code: Code::CrashLooping,
        cause: "it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)".to_owned(),
        evidence: vec![Evidence::LogLine("no DATABASE_URL".to_owned())],
        fix: Some("read its last lines for the reason; more with `orca logs shop/worker`".to_owned()),
        replica: Some(ReplicaId(9)),
        explained: None,
    });

    worker
}

/// `shop/web` is halfway through a rollout: an old replica is draining, a new one is ready, and another is starting.
fn updating_web() -> ServiceStatus {
    let (old_revision, new_revision) = (1, 2);
    let draining = ReplicaStatus { leaving: true, ..replica(4, 2, old_revision, Phase::Ready) };
    let ready = replica(5, 1, new_revision, Phase::Ready);
    let starting = replica(6, 3, new_revision, Phase::Starting);

    let mut web = service("shop/web", "./web.wasm", new_revision, vec![draining, ready, starting]);
    web.state = ServiceState::Updating;
    web.desired_replicas = 2;

    web.rollout = Some(RolloutStatus {
        to: Revision(new_revision),
        from: Some(Revision(old_revision)),
        started: seconds_ago(4),
        is_rollback: false,
        reason: None,
        ready_timeout_secs: 120,
    });

    web
}

/// A cluster of 20 nodes with this many services, and this many replicas of each.
pub fn large(service_count: u64, replica_count: u64) -> Box<Status> {
    let mut services: Vec<ServiceStatus> =
        (0..service_count).map(|index| numbered_service(index, replica_count)).collect();
    services.sort_by(|left, right| left.name.cmp(&right.name));

    let nodes = (1..=LARGE_NODE_COUNT).map(|id| node(id, NodeCondition::Alive)).collect();
    status(nodes, services)
}

/// A service of [`large`]. Its traffic depends on `index`, so that sorting by traffic reorders the services.
fn numbered_service(index: u64, replica_count: u64) -> ServiceStatus {
    let revision = 3;
    let mut replicas = Vec::new();
    for number in 0..replica_count {
        let id = index * replica_count + number;
        let node = number % LARGE_NODE_COUNT + 1;
        replicas.push(replica(id, node, revision, Phase::Ready));
    }

    // The services are spread over 25 projects.
    let name = format!("project-{}/service-{index:03}", index % 25);
    let mut service = service(&name, "ghcr.io/org/service:1.4.2", revision, replicas);
    service.recent_traffic = window(index * 7 % 1_000, index % 3);
    service
}

/// The event of the log entry `index`, which must be at most 100. It occurred `100 - index` seconds ago, so a higher
/// index is newer. A deploy is by alice, and any other event by Orca itself.
pub fn event(index: u64, kind: EventKind, service: Option<&str>, text: &str) -> Event {
    let alice = Actor::Token { id: "abcd2345".to_owned(), name: "alice".to_owned() };
    Event {
        index: (index, 0),
        at: seconds_ago(100 - index),
        actor: if kind == EventKind::Deployed { alice } else { Actor::Orca },
        source: None,
        kind,
        service: service.map(|name| name.parse().unwrap()),
        replica: None,
        text: text.to_owned(),
    }
}
