//! Tests with an engine that becomes unavailable and returns, refuses a request, or stops mid-response.
//!
//! A [`Relay`] between the client and the real engine simulates these faults. The closure of `with_relay` returns a raw
//! HTTP response for a request, or `None` to forward it to the engine.
//!
//! After each connection, the client first reports a `ReplicaList` of the existing containers, and then their events.
//! `Exiting` announces an exit before `Exited` provides its details. Exit code 137 means SIGKILL.

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use orca_agent::docker::{ContainerEvent, Docker};
use orca_cluster::reconciler::{ActionResult, Condition, DiscoveredReplica, Exited, RuntimeEvent};
use orca_model::id::ReplicaId;
use orca_model::report::replica::{Cause, Engine, ProbeFailure};
use orca_model::resource::Memory;
use tokio::net::UnixListener;

use super::bed::{Relay, TestBed, eventually, get, run, unseal, wait_for_event, wait_for_runtime_event};

#[tokio::test]
async fn errors_without_an_engine_name_the_remedy() {
    requires_docker!();
    let bed = TestBed::new("none");
    let directory = tempfile::tempdir().unwrap();
    let mut config = bed.config.clone();
    config.socket = directory.path().join("docker.sock");
    let docker = Docker::new(config);

    assert!(unreachable_reason(docker.engine().await).contains("apt-get install docker.io"));
    let failed = docker.images().fetch(&bed.desired(), &unseal, |_| {}).await;
    assert!(matches!(failed, ActionResult::Failed(Cause::NoEngine { .. })), "{failed:?}");

    // A socket that no longer has a listener.
    drop(UnixListener::bind(directory.path().join("docker.sock")).unwrap());
    assert!(unreachable_reason(docker.engine().await).contains("systemctl start docker"));
}

#[tokio::test]
async fn all_containers_are_listed_after_every_reconnection() {
    requires_docker!();
    let bed = TestBed::new("gap");
    let directory = tempfile::tempdir().unwrap();
    let mut config = bed.config.clone();
    config.socket = directory.path().join("docker.sock");
    let docker = Docker::new(config.clone());
    let mut events = docker.containers().events();
    assert!(matches!(wait_for_event(&mut events, engine_status).await, Engine::Unreachable { .. }));

    // The engine becomes reachable.
    let relay = Relay::start(&config.socket, &bed.config.socket, |_| None);
    assert!(
        matches!(wait_for_event(&mut events, engine_status).await, Engine::Ready { version } if !version.is_empty())
    );
    assert_eq!(wait_for_runtime_event(&mut events, |_| true).await, RuntimeEvent::ReplicaList(vec![]));
    let replica = ReplicaId(1);
    bed.create_and_start(replica, &bed.desired()).await;
    wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::Running { .. })).await;

    // The container exits while the engine is unreachable, so only a new listing can report it.
    drop(relay);
    assert!(matches!(wait_for_event(&mut events, engine_status).await, Engine::Unreachable { .. }));
    run("docker", &["kill", &bed.container(replica)]).unwrap();
    let _relay = Relay::start(&config.socket, &bed.config.socket, |_| None);
    let listing = wait_for_runtime_event(&mut events, |event| !matches!(event, RuntimeEvent::Exiting { .. })).await;
    let RuntimeEvent::ReplicaList(replicas) = listing else { panic!("{listing:?}") };
    assert!(matches!(&replicas[..], [discovered] if discovered.replica == replica));
}

#[tokio::test]
async fn a_container_that_cannot_be_inspected_does_not_hide_the_others() {
    requires_docker!();
    let bed = TestBed::new("unreadable");
    let broken = ReplicaId(1);
    let intact = ReplicaId(2);
    for replica in [broken, intact] {
        bed.create_and_start(replica, &bed.desired()).await;
    }

    let (path, response) = failed_inspection(&bed, broken);
    let (docker, _relay) = bed.with_relay(move |request| request.contains(&path).then(|| response.clone()));
    let mut events = docker.containers().events();

    let listing = wait_for_runtime_event(&mut events, |_| true).await;
    let RuntimeEvent::ReplicaList(mut replicas) = listing else { panic!("{listing:?}") };
    replicas.sort_by_key(|discovered| discovered.replica);
    let [first, second] = &replicas[..] else { panic!("{replicas:?}") };
    assert_eq!((first.replica, &first.service), (broken, &bed.desired().service));
    let Condition::Unreadable { container, reason } = &first.condition else { panic!("{first:?}") };
    assert!(reason.contains("unexpectedly nil") && reason.contains(container.as_str()), "{reason}");
    assert_eq!(second.replica, intact);
    assert!(matches!(second.condition, Condition::Running { .. }), "{second:?}");

    // The exit is still reported, but without details.
    run("docker", &["kill", &bed.container(broken)]).unwrap();
    let exited = wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::Exited { .. })).await;
    assert_eq!(exited, RuntimeEvent::Exited { replica: broken, exited: killed() });

    run("docker", &["kill", &bed.container(intact)]).unwrap();
    let exited = wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::Exited { .. })).await;
    let RuntimeEvent::Exited { replica, exited } = exited else { panic!("{exited:?}") };
    assert_eq!((replica, exited.code), (intact, 137));
}

#[tokio::test]
async fn a_container_is_reported_as_soon_as_its_inspection_succeeds_again() {
    requires_docker!();
    let bed = TestBed::new("momentary");
    let replica = ReplicaId(1);
    let address = bed.create_and_start(replica, &bed.desired()).await;

    let (path, response) = failed_inspection(&bed, replica);
    let fail_next = Arc::new(AtomicBool::new(true));
    let relay_fail_next = Arc::clone(&fail_next);
    // Each failure occurs once; the next request succeeds.
    let (docker, _relay) = bed.with_relay(move |request| {
        if !request.contains(&path) {
            return None;
        }
        let fails = relay_fail_next.swap(false, Ordering::SeqCst);
        fails.then(|| response.clone())
    });

    let mut events = docker.containers().events();
    let RuntimeEvent::ReplicaList(replicas) = wait_for_runtime_event(&mut events, |_| true).await else {
        panic!("the list comes first")
    };
    assert!(
        matches!(&replicas[..], [DiscoveredReplica { condition: Condition::Unreadable { .. }, .. }]),
        "{replicas:?}"
    );
    let is_running = |event: &RuntimeEvent| match event {
        // The container is reported by a repeated inspection or, if it started very recently, by its start event.
        RuntimeEvent::Found(DiscoveredReplica { condition: Condition::Running { address: actual, .. }, .. })
        | RuntimeEvent::Running { address: actual, .. } => *actual == Some(address),
        _ => false,
    };
    wait_for_runtime_event(&mut events, is_running).await;

    // A start by another client is reported too, although the next inspection fails.
    run("docker", &["stop", "--time", "0", &bed.container(replica)]).unwrap();
    wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::Exited { .. })).await;
    fail_next.store(true, Ordering::SeqCst);
    run("docker", &["start", &bed.container(replica)]).unwrap();
    // A start also joins a network. The inspection for either event may be the one that fails.
    wait_for_runtime_event(&mut events, is_running).await;
}

#[tokio::test]
async fn an_exit_is_detected_and_fails_a_running_probe_without_an_event_from_docker() {
    requires_docker!();
    let bed = TestBed::new("late");
    let replica = ReplicaId(1);
    let address = bed.create_and_start(replica, &bed.desired()).await;

    // The event stream stays open, but never has an event.
    let empty_stream = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n";
    let (docker, _relay) = bed.with_relay(move |request| request.contains("/events?").then(|| empty_stream.to_owned()));
    let mut events = docker.containers().events();
    wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::ReplicaList(_))).await;

    // `confirm_probe` runs a probe, and accepts its success only if the container's process still exists afterwards.
    assert_eq!(docker.containers().confirm_probe(replica, Some(address), async { Some(Ok(())) }).await, Some(Ok(())));

    // The probe succeeds although the container exits during it, as if another container had taken its address.
    let probe_served_by_another_container = async {
        run("docker", &["kill", &bed.container(replica)]).unwrap();
        run("docker", &["wait", &bed.container(replica)]).unwrap();
        Some(Ok(()))
    };
    let result = docker.containers().confirm_probe(replica, Some(address), probe_served_by_another_container).await;
    assert!(matches!(&result, Some(Err(ProbeFailure::Error(text))) if text.contains("has exited")), "{result:?}");
    assert_eq!(wait_for_runtime_event(&mut events, |_| true).await, RuntimeEvent::Exiting { replica });

    // A probe that has failed keeps its own error.
    let refused = Some(Err(ProbeFailure::Refused));
    assert_eq!(docker.containers().confirm_probe(replica, Some(address), async { refused.clone() }).await, refused);

    // A client without a pidfd for the process inspects the container instead.
    let other = Docker::new(bed.config.clone());
    assert_eq!(other.containers().confirm_probe(replica, Some(address), async { Some(Ok(())) }).await, result);
}

#[tokio::test]
async fn an_oom_kill_is_detected_when_the_engine_has_missed_it() {
    requires_docker!();
    let bed = TestBed::new("missed");
    let replica = ReplicaId(1);
    let desired = bed.desired_with(|desired, _| desired.resources.memory = Some(Memory(32 << 20)));
    let address = bed.create_and_start(replica, &desired).await;
    eventually(async || get(address, "/healthz").await).await;

    let id = run("docker", &["inspect", "--format", "{{.Id}}", &bed.container(replica)]).unwrap().trim().to_owned();
    let inspection: OnceLock<String> = OnceLock::new();
    // The client requests events after its listing. At that request, the relay makes the container exceed its memory
    // limit. It then imitates an engine that has missed the OOM kill: the only event is `die`, and later inspections
    // have `OOMKilled: false`.
    let (docker, _relay) = bed.with_relay(move |request| {
        let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n";
        if request.contains(&format!("/containers/{id}/json")) {
            return inspection.get().map(|body| format!("{head}content-length: {}\r\n\r\n{body}", body.len()));
        }
        if !request.contains("/events?") {
            return None;
        }

        // `/eat` makes the application allocate memory until it is killed.
        let mut connection = std::net::TcpStream::connect(address).unwrap();
        connection.write_all(b"GET /eat HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
        let code = run("docker", &["wait", &id]).unwrap();

        // Store the response to later inspections. Until now, they were forwarded to the engine.
        let listed: serde_json::Value = serde_json::from_str(&run("docker", &["inspect", &id]).unwrap()).unwrap();
        let mut inspected = listed[0].clone();
        inspected["State"]["OOMKilled"] = false.into();
        inspection.set(inspected.to_string()).unwrap();

        // Respond with the `die` event, as one chunk of a stream that stays open.
        let mut attributes = inspected["Config"]["Labels"].clone();
        attributes["exitCode"] = code.trim().into();
        let event = serde_json::json!({ "Action": "die", "Actor": { "ID": id, "Attributes": attributes } });
        let line = format!("{event}\n");
        Some(format!("{head}transfer-encoding: chunked\r\n\r\n{:x}\r\n{line}\r\n", line.len()))
    });

    let mut events = docker.containers().events();
    let exited = wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::Exited { .. })).await;
    assert!(matches!(&exited, RuntimeEvent::Exited { exited, .. } if is_oom_kill(exited)), "{exited:?}");
}

fn unreachable_reason(engine: Engine) -> String {
    match engine {
        Engine::Unreachable { reason } => reason,
        other => panic!("{other:?}"),
    }
}

fn is_oom_kill(exited: &Exited) -> bool {
    exited.code == 137 && exited.out_of_memory
}

fn engine_status(event: ContainerEvent) -> Option<Engine> {
    match event {
        ContainerEvent::Engine(engine) => Some(engine),
        ContainerEvent::Runtime(_) => None,
    }
}

/// An exit by SIGKILL that is reported without log lines or other details.
fn killed() -> Exited {
    Exited { code: 137, ..Exited::default() }
}

/// The inspect request for this replica's container, and an engine's response for a container whose removal was
/// interrupted by a full disk.
fn failed_inspection(bed: &TestBed, replica: ReplicaId) -> (String, String) {
    let id = run("docker", &["inspect", "--format", "{{.Id}}", &bed.container(replica)]).unwrap();
    let body = format!("{{\"message\":\"RWLayer of container {} is unexpectedly nil\"}}", id.trim());
    let head = "HTTP/1.1 500 Internal Server Error\r\ncontent-type: application/json\r\n";
    let response = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
    (format!("/containers/{}/json", id.trim()), response)
}

#[tokio::test]
async fn an_exit_is_reported_even_if_the_log_response_never_finishes() {
    requires_docker!();
    let bed = TestBed::new("stalled");
    let replica = ReplicaId(1);
    bed.create_and_start(replica, &bed.desired()).await;

    // After an exit, the client requests the last log lines. The relay sends only the head of that response.
    let (logs_requested, mut logs_requested_receiver) = tokio::sync::watch::channel(false);
    let (docker, _relay) = bed.with_relay(move |request| {
        request.contains("/logs?").then(|| {
            logs_requested.send_replace(true);
            "HTTP/1.1 200 OK\r\ncontent-type: application/octet-stream\r\ntransfer-encoding: chunked\r\n\r\n".to_owned()
        })
    });

    let mut events = docker.containers().events();
    wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::ReplicaList(_))).await;
    run("docker", &["kill", &bed.container(replica)]).unwrap();
    logs_requested_receiver.wait_for(|is_requested| *is_requested).await.unwrap();

    // Only timers remain from here on, so the clock can advance instantly.
    tokio::time::pause();
    let exited = wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::Exited { .. })).await;
    assert_eq!(exited, RuntimeEvent::Exited { replica, exited: killed() });
}
