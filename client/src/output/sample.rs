//! Sample data for tests: a shop with an API that is being updated and a worker that crashes.

use jiff::tz::TimeZone;
use orca_model::backup;
use orca_model::backup::status::{VolumeBackup, VolumeBackups};
use orca_model::collections::SortedMap;
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::id::{Generation, NodeId, ReplicaId, Revision, ServiceName};
use orca_model::postgres::standby::Mode;
use orca_model::postgres::status::{DatabaseRole, StandbyStatus};
use orca_model::report::replica::{Cause, Engine, Exit, HostFacts, Phase, PullSummary, ReplicaError, ReplicaUsage};
use orca_model::report::traffic::{InFlight, TrafficBaseline};
use orca_model::resource::{Cpu, Memory};
use orca_model::spec::Strategy;
use orca_model::state::{Availability, Evidence, NodeRole, Outcome, Receipt, RolloutFailure, Window};
use orca_model::status::{
    NodeCondition, NodeStatus, ReplicaStatus, RolloutStatus, ServiceState, ServiceStatus, Status,
};
use orca_model::time::Timestamp;
use orca_wire::message::client::Progress;

use super::Screen;
use super::text::Text;

/// 2026-01-31T14:02:11Z.
pub const NOW: Timestamp = Timestamp(1_769_868_131_000);

pub fn screen() -> Screen {
    Screen { width: 100, colour: false, is_piped: true, now: NOW, zone: TimeZone::UTC }
}

pub fn terminal() -> Screen {
    Screen { is_piped: false, ..screen() }
}

pub fn seconds_ago(seconds: u64) -> Timestamp {
    Timestamp(NOW.0 - 1000 * seconds)
}

pub fn to_plain_text(lines: &[Text]) -> String {
    lines.iter().map(|line| line.render(false).trim_end().to_owned() + "\n").collect()
}

pub fn service_name(text: &str) -> ServiceName {
    text.parse().unwrap()
}

pub fn replica(id: u64, revision: u64, phase: Phase) -> ReplicaStatus {
    ReplicaStatus {
        id: ReplicaId(id),
        node: NodeId(1),
        node_name: "n1".to_owned(),
        revision: Revision(revision),
        phase,
        leaving: false,
        since: seconds_ago(1),
        placed: seconds_ago(1),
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

pub fn service(text: &str, source: &str, revision: u64) -> ServiceStatus {
    ServiceStatus {
        is_sleeping: false,
        name: service_name(text),
        state: ServiceState::Running,
        source: source.to_owned(),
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
        schedules: SortedMap::new(),
        backups: Vec::new(),
        unprotected_volumes: Vec::new(),
    }
}

/// A protected database whose primary is on n1.
pub fn database() -> ServiceStatus {
    let primary = ReplicaStatus { role: Some(DatabaseRole::Primary), ..replica(1, 1, Phase::Ready) };
    let role = Some(DatabaseRole::Standby);
    let standby = ReplicaStatus { node: NodeId(2), node_name: "n2".to_owned(), role, ..replica(2, 1, Phase::Ready) };
    let status = StandbyStatus {
        state: Mode::Protected,
        protected: true,
        failover_possible: Some(true),
        serving: true,
        epoch: 3,
        primary_node: "n1".to_owned(),
        standby_node: Some("n2".to_owned()),
        lag_bytes: Some(64 << 10),
        copied_bytes: None,
        switchover_warning: None,
        reason: None,
    };

    ServiceStatus {
        replicas: vec![primary, standby],
        standby: Some(Box::new(status)),
        ..service("shop/db", "postgres:18", 1)
    }
}

pub fn snapshot(volume: &str) -> backup::Snapshot {
    let text = format!(r#"{{"id":"01","volume":"{volume}","at":1,"bytes":1,"added":1,"copied":"frozen"}}"#);
    serde_json::from_str(&text).unwrap()
}

pub fn volume_backups(volume: &str, snapshots: &[backup::Snapshot]) -> VolumeBackups {
    VolumeBackups {
        backup: failing_backup(volume),
        services: Vec::new(),
        node: None,
        snapshots: snapshots.to_vec(),
        recoverable: backup::point_in_time::recoverable_periods(snapshots),
    }
}

/// A volume whose last backup failed.
pub fn failing_backup(volume: &str) -> VolumeBackup {
    let failure =
        Some(backup::BackupFailure { at: seconds_ago(60), reason: "no space is left on the device".to_owned() });
    let record = backup::Record { failure, ..backup::Record::default() };
    VolumeBackup { volume: volume.parse().unwrap(), has_pre_backup_command: false, skip_reason: None, record }
}

pub fn window(requests: u64, errors: u64, p99_us: u64) -> Window {
    Window { from: seconds_ago(60), to: NOW, requests, errors, p99_us: Some(p99_us), ..Window::default() }
}

pub fn receipt(revision: u64, outcome: Outcome, failure: Option<RolloutFailure>) -> Receipt {
    Receipt {
        revision: Revision(revision),
        from: Some(Revision(revision - 1)),
        outcome,
        started: Timestamp(seconds_ago(7_200).0 - 11_600),
        ended: seconds_ago(7_200),
        replaced: if outcome.is_done() { 3 } else { 0 },
        before: window(700, 0, 40_000),
        during: window(48_211, 0, 41_000),
        after: None,
        failure,
        downtime_ms: None,
        was_ready: false,
        proxy_counters: TrafficBaseline::default(),
    }
}

pub fn loopback_failure() -> RolloutFailure {
    RolloutFailure {
        cause: "the process listens on 127.0.0.1:8080, but the proxy connects to the container's address".to_owned(),
        evidence: vec![
            Evidence::Observation("GET /healthz -> connection refused, 14 tries in 10.0 s".to_owned()),
            Evidence::LogLine("listening on http://127.0.0.1:8080".to_owned()),
        ],
        fix: Some("bind to 0.0.0.0, or the port of all addresses".to_owned()),
        is_user_requested: false,
    }
}

pub fn rollout(to: u64, from: u64) -> RolloutStatus {
    RolloutStatus {
        to: Revision(to),
        from: Some(Revision(from)),
        started: seconds_ago(4),
        is_rollback: false,
        reason: None,
        ready_timeout_secs: 120,
    }
}

pub fn node() -> NodeStatus {
    NodeStatus {
        id: NodeId(1),
        name: "n1".to_owned(),
        address: "127.0.0.1:6880".to_owned(),
        public_address: String::new(),
        floating_addresses: Vec::new(),
        role: NodeRole::Server,
        witness: false,
        availability: Availability::Serve,
        votes: true,
        is_leader: true,
        condition: NodeCondition::Alive,
        restarting: false,
        cut_off: false,
        tunnel_responds: false,
        last_contact_at: Some(seconds_ago(0)),
        replicas: 4,
        pinned_services: Vec::new(),
        cluster_version: Default::default(),
        paths: Default::default(),
        assigned_gpus: Default::default(),
        facts: Some(HostFacts {
            cpu: Cpu(8000),
            memory: Memory(16 << 30),
            memory_available: Memory(9 << 30),
            disk_available: Memory(120 << 30),
            container_engine: Engine::Ready { version: "29.1".to_owned() },
            http_addresses: vec!["0.0.0.0:8080".parse().unwrap()],
            ..HostFacts::default()
        }),
    }
}

/// A worker that repeatedly exits right after starting.
pub fn worker() -> ServiceStatus {
    let mut crashing = replica(9, 2, Phase::BackOff);
    crashing.restarts = 4;
    crashing.failures = 4;
    crashing.usage = ReplicaUsage::default();
    crashing.address = None;
    crashing.since = seconds_ago(12);
    crashing.placed = seconds_ago(41);
    crashing.last_exit = Some(Exit {
        at: seconds_ago(12),
        code: 1,
        out_of_memory: false,
        after_ms: 300,
        last_lines: vec!["no DATABASE_URL".to_owned()],
        end_reason: orca_model::report::replica::ExitReason::ProcessExited,
        ended_by_reboot: false,
    });
    crashing.current_error = Some(ReplicaError { at: seconds_ago(12), cause: Cause::Exited, retry_at: None });

    let mut worker = service("shop/worker", "myorg/worker:2", 2);
    worker.state = ServiceState::CrashLooping;
    worker.ready = 0;
    worker.replicas = vec![crashing];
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

pub fn api() -> ServiceStatus {
    let mut api = service("shop/api", "docker.io/myorg/api:1.4.3", 5);
    api.desired_replicas = 3;
    api.ready = 3;
    api.routes = vec!["shop.example.com/api/*".to_owned(), "/*".to_owned()];
    api.recent_traffic = window(744, 2, 41_000);
    api.last_receipt = Some(receipt(5, Outcome::Done, None));
    api.replicas = (1..=3).map(|id| replica(id, 5, Phase::Ready)).collect();
    api
}

pub fn status() -> Status {
    Status {
        cluster: "main".to_owned(),
        cluster_id: "0".repeat(32),
        rehearsal: false,
        generation: Generation(4182),
        at: NOW,
        nodes: vec![node()],
        removed_nodes: Vec::new(),
        public_dns: Vec::new(),
        services: vec![service("blog/web", "./web.wasm", 1), api(), worker()],
        health: None,
    }
}

/// Successive progress reports of the API's update from v4 to v5.
pub fn update_reports() -> Vec<Progress> {
    let mut service = service("shop/api", "myorg/api:1.4.3", 5);
    service.desired_replicas = 2;
    service.state = ServiceState::Updating;
    service.rollout = Some(rollout(5, 4));

    let mut old_replicas: Vec<ReplicaStatus> = [1, 2].map(|id| replica(id, 4, Phase::Ready)).to_vec();
    old_replicas[0].in_flight = InFlight { requests: 200, upgraded: 14, ..InFlight::default() };
    old_replicas[1].in_flight = InFlight { requests: 31, ..InFlight::default() };
    let started = ServiceStatus { replicas: old_replicas.clone(), ..service.clone() };

    let mut new = replica(3, 5, Phase::Ready);
    new.pulled = Some(PullSummary { bytes: 12_400_000, millis: 1_100 });
    new.ready_after_ms = Some(800);
    let mut leaving = old_replicas[0].clone();
    leaving.leaving = true;
    let first = ServiceStatus { replicas: vec![leaving, old_replicas[1].clone(), new.clone()], ..service.clone() };

    let mut second_new = replica(4, 5, Phase::Ready);
    second_new.ready_after_ms = Some(700);
    let mut second_leaving = old_replicas[1].clone();
    second_leaving.leaving = true;
    let last = ServiceStatus { replicas: vec![second_leaving, new.clone(), second_new.clone()], ..service.clone() };

    let mut done = ServiceStatus { replicas: vec![new, second_new], rollout: None, ..service };
    done.state = ServiceState::Running;
    done.last_receipt = Some(receipt(5, Outcome::Done, None));
    vec![progress(0, started), progress(1, first), progress(3, last), progress(4, done)]
}

fn progress(second: u64, service: ServiceStatus) -> Progress {
    Progress {
        generation: Generation(4190 + second),
        at: seconds_ago(4 - second),
        services: vec![service],
        events: Vec::new(),
        removed: None,
    }
}
