//! Sample clusters for tests and benchmarks: a small one with a failing service, and one of the maximum size.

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

/// The time `seconds` ago.
pub fn seconds_ago(seconds: u64) -> Timestamp {
    Timestamp(NOW.0 - 1000 * seconds)
}

/// Formats a time on the day of [`NOW`]. Uses UTC, the only time zone that every machine has.
pub fn date(time: Timestamp) -> String {
    let seconds = time.0 / 1000 % 86_400;
    format!("2026-01-31 {:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60)
}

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

pub fn service(name: &str, source: &str, revision: u64, replicas: Vec<ReplicaStatus>) -> ServiceStatus {
    let ready = replicas.iter().filter(|replica| replica.phase == Phase::Ready && !replica.leaving).count();
    ServiceStatus {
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

pub fn window(requests: u64, errors: u64) -> Window {
    Window { from: seconds_ago(60), to: NOW, requests, errors, p99_us: Some(41_000), ..Window::default() }
}

fn node(id: u64, condition: NodeCondition) -> NodeStatus {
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
        last_contact_at: Some(seconds_ago(if condition == NodeCondition::Alive { 0 } else { 12 })),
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
        public_dns: Vec::new(),
        services,
        health: None,
    })
}

/// A shop: an API with traffic, a web page that is being updated, and a worker that crashes.
pub fn shop() -> Box<Status> {
    let mut api = service(
        "shop/api",
        "docker.io/myorg/api:1.4.3",
        5,
        (1..=3).map(|id| replica(id, id, 5, Phase::Ready)).collect(),
    );
    api.recent_traffic = window(744, 2);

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

    let mut crashing = replica(9, 1, 2, Phase::BackOff);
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

    let mut worker = service("shop/worker", "myorg/worker:2", 2, vec![crashing]);
    worker.state = ServiceState::CrashLooping;
    worker.diagnosis = Some(Diagnosis {
        code: Code::CrashLooping,
        cause: "it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)".to_owned(),
        evidence: vec![Evidence::LogLine("no DATABASE_URL".to_owned())],
        fix: Some("read its last lines for the reason; more with `orca logs shop/worker`".to_owned()),
        replica: Some(ReplicaId(9)),
    });

    let mut old = replica(4, 2, 1, Phase::Ready);
    old.leaving = true;
    let starting = replica(6, 3, 2, Phase::Starting);
    let mut web = service("shop/web", "./web.wasm", 2, vec![old, replica(5, 1, 2, Phase::Ready), starting]);
    web.state = ServiceState::Updating;
    web.desired_replicas = 2;

    web.rollout = Some(RolloutStatus {
        to: Revision(2),
        from: Some(Revision(1)),
        started: seconds_ago(4),
        is_rollback: false,
        reason: None,
        ready_timeout_secs: 120,
    });

    let nodes = vec![node(1, NodeCondition::Alive), node(2, NodeCondition::Suspect), node(3, NodeCondition::Alive)];
    let blog = service("blog/front", "ghcr.io/org/blog@sha256:0123456789abcdef0123", 1, Vec::new());
    status(nodes, vec![blog, api, web, worker])
}

/// A cluster of 20 nodes with this many services, and this many replicas of each.
pub fn large(service_count: u64, replica_count: u64) -> Box<Status> {
    let mut services: Vec<ServiceStatus> =
        (0..service_count).map(|index| numbered_service(index, replica_count)).collect();
    services.sort_by(|left, right| left.name.cmp(&right.name));
    status((1..=20).map(|id| node(id, NodeCondition::Alive)).collect(), services)
}

fn numbered_service(index: u64, replica_count: u64) -> ServiceStatus {
    let replicas = (0..replica_count)
        .map(|number| replica(index * replica_count + number, number % 20 + 1, 3, Phase::Ready))
        .collect();
    let name = format!("project-{}/service-{index:03}", index % 25);
    let mut service = service(&name, "ghcr.io/org/service:1.4.2", 3, replicas);
    service.recent_traffic = window(index * 7 % 1_000, index % 3);
    service
}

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
