//! Tests with an engine that becomes unavailable and returns, refuses a request, or stops mid-response.

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use orca_agent::docker::{ContainerEvent, Docker};
use orca_cluster::reconciler::{ActionResult, Condition, DiscoveredReplica, Exited, RuntimeEvent};
use orca_model::id::ReplicaId;
use orca_model::report::replica::{Cause, Engine, ProbeFailure};
use orca_model::resource::Memory;
use tokio::net::UnixListener;

use super::bed::{Bed, Relay, eventually, get, open, run, wait, wait_seen};

#[tokio::test]
async fn without_an_engine_everything_says_what_to_do() {
    requires_docker!();
    let bed = Bed::new("none");
    let place = tempfile::tempdir().unwrap();
    let mut config = bed.config.clone();
    config.socket = place.path().join("docker.sock");
    let docker = Docker::new(config);
    let reason = |engine: Engine| match engine {
        Engine::Unreachable { reason } => reason,
        other => panic!("{other:?}"),
    };
    assert!(reason(docker.engine().await).contains("apt-get install docker.io"));
    let failed = docker.fetch(&bed.desired(), &open, |_| {}).await;
    assert!(matches!(failed, ActionResult::Failed(Cause::NoEngine { .. })), "{failed:?}");
    // A socket that no longer has a listener.
    drop(UnixListener::bind(place.path().join("docker.sock")).unwrap());
    assert!(reason(docker.engine().await).contains("systemctl start docker"));
}

#[tokio::test]
async fn after_every_gap_everything_is_listed() {
    requires_docker!();
    let bed = Bed::new("gap");
    let place = tempfile::tempdir().unwrap();
    let mut config = bed.config.clone();
    config.socket = place.path().join("docker.sock");
    let docker = Docker::new(config.clone());
    let mut events = docker.events();
    let engine = |notice| match notice {
        ContainerEvent::Engine(engine) => Some(engine),
        ContainerEvent::Seen(_) => None,
    };
    assert!(matches!(wait(&mut events, engine).await, Engine::Unreachable { .. }));

    let relay = Relay::start(&config.socket, &bed.config.socket, |_| None);
    assert!(matches!(wait(&mut events, engine).await, Engine::Ready { version } if !version.is_empty()));
    assert_eq!(wait_seen(&mut events, |_| true).await, RuntimeEvent::All(vec![]));
    let replica = ReplicaId(1);
    bed.up(replica, &bed.desired()).await;
    wait_seen(&mut events, |seen| matches!(seen, RuntimeEvent::Running { .. })).await;

    drop(relay);
    assert!(matches!(wait(&mut events, engine).await, Engine::Unreachable { .. }));
    run("docker", &["kill", &bed.container(replica)]).unwrap();
    let _relay = Relay::start(&config.socket, &bed.config.socket, |_| None);
    let all = wait_seen(&mut events, |seen| !matches!(seen, RuntimeEvent::Exiting { .. })).await;
    let RuntimeEvent::All(found) = all else { panic!("{all:?}") };
    assert!(matches!(&found[..], [found] if found.replica == replica));
}

#[tokio::test]
async fn a_container_that_cannot_be_looked_into_hides_no_other() {
    requires_docker!();
    let bed = Bed::new("unreadable");
    let (broken, whole) = (ReplicaId(1), ReplicaId(2));
    for replica in [broken, whole] {
        bed.up(replica, &bed.desired()).await;
    }
    let (path, answer) = unreadable(&bed, broken);
    let (docker, _relay) = bed.relayed(move |request| request.contains(&path).then(|| answer.clone()));
    let mut events = docker.events();

    let all = wait_seen(&mut events, |_| true).await;
    let RuntimeEvent::All(mut found) = all else { panic!("{all:?}") };
    found.sort_by_key(|found| found.replica);
    let [first, second] = &found[..] else { panic!("{found:?}") };
    assert_eq!((first.replica, &first.service), (broken, &bed.desired().service));
    let Condition::Unreadable { container, reason } = &first.condition else { panic!("{first:?}") };
    assert!(reason.contains("unexpectedly nil") && reason.contains(container.as_str()), "{reason}");
    assert_eq!(second.replica, whole);
    assert!(matches!(second.condition, Condition::Running { .. }), "{second:?}");
    // The exit is still reported, but without details.
    run("docker", &["kill", &bed.container(broken)]).unwrap();
    let exited = wait_seen(&mut events, |seen| matches!(seen, RuntimeEvent::Exited { .. })).await;
    assert_eq!(exited, RuntimeEvent::Exited { replica: broken, exited: killed() });
    run("docker", &["kill", &bed.container(whole)]).unwrap();
    let exited = wait_seen(&mut events, |seen| matches!(seen, RuntimeEvent::Exited { .. })).await;
    let RuntimeEvent::Exited { replica, exited } = exited else { panic!("{exited:?}") };
    assert_eq!((replica, exited.code), (whole, 137));
}

#[tokio::test]
async fn what_could_not_be_looked_into_is_told_as_soon_as_it_can() {
    requires_docker!();
    let bed = Bed::new("momentary");
    let replica = ReplicaId(1);
    let address = bed.up(replica, &bed.desired()).await;
    let (path, answer) = unreadable(&bed, replica);
    let fails = Arc::new(AtomicBool::new(true));
    let failing = Arc::clone(&fails);
    // Each failure occurs once; the next request succeeds.
    let (docker, _relay) = bed.relayed(move |request| {
        let fails = request.contains(&path) && failing.swap(false, Ordering::SeqCst);
        fails.then(|| answer.clone())
    });
    let mut events = docker.events();
    let RuntimeEvent::All(found) = wait_seen(&mut events, |_| true).await else { panic!("the list comes first") };
    assert!(matches!(&found[..], [DiscoveredReplica { condition: Condition::Unreadable { .. }, .. }]), "{found:?}");
    let is_it = |seen: &RuntimeEvent| match seen {
        // The container's start event, if it started very recently.
        RuntimeEvent::Found(DiscoveredReplica { condition: Condition::Running { address: at, .. }, .. })
        | RuntimeEvent::Running { address: at, .. } => *at == Some(address),
        _ => false,
    };
    wait_seen(&mut events, is_it).await;

    // A start by another client is not missed either.
    run("docker", &["stop", "--time", "0", &bed.container(replica)]).unwrap();
    wait_seen(&mut events, |seen| matches!(seen, RuntimeEvent::Exited { .. })).await;
    fails.store(true, Ordering::SeqCst);
    run("docker", &["start", &bed.container(replica)]).unwrap();
    // The failed inspection may have been for the network join that accompanies a start.
    wait_seen(&mut events, is_it).await;
}

#[tokio::test]
async fn an_exit_is_detected_and_fails_a_running_probe_without_an_event_from_docker() {
    requires_docker!();
    let bed = Bed::new("late");
    let replica = ReplicaId(1);
    let address = bed.up(replica, &bed.desired()).await;
    let silent = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n";
    let (docker, _relay) = bed.relayed(move |request| request.contains("/events?").then(|| silent.to_owned()));
    let mut events = docker.events();
    wait_seen(&mut events, |seen| matches!(seen, RuntimeEvent::All(_))).await;
    assert_eq!(docker.confirm_probe(replica, Some(address), async { Some(Ok(())) }).await, Some(Ok(())));

    let answered_by_another_container = async {
        run("docker", &["kill", &bed.container(replica)]).unwrap();
        run("docker", &["wait", &bed.container(replica)]).unwrap();
        Some(Ok(()))
    };
    let result = docker.confirm_probe(replica, Some(address), answered_by_another_container).await;
    assert!(matches!(&result, Some(Err(ProbeFailure::Error(text))) if text.contains("has exited")), "{result:?}");
    assert_eq!(wait_seen(&mut events, |_| true).await, RuntimeEvent::Exiting { replica });
    let refused = Some(Err(ProbeFailure::Refused));
    assert_eq!(docker.confirm_probe(replica, Some(address), async { refused.clone() }).await, refused);

    // A client without a pidfd for the process inspects the container instead.
    let other = Docker::new(bed.config.clone());
    assert_eq!(other.confirm_probe(replica, Some(address), async { Some(Ok(())) }).await, result);
}

#[tokio::test]
async fn an_oom_kill_is_detected_when_the_engine_has_missed_it() {
    requires_docker!();
    let bed = Bed::new("missed");
    let replica = ReplicaId(1);
    let desired = bed.desired_with(|desired, _| desired.resources.memory = Some(Memory(32 << 20)));
    let address = bed.up(replica, &desired).await;
    eventually(async || get(address, "/healthz").await).await;
    let id = run("docker", &["inspect", "--format", "{{.Id}}", &bed.container(replica)]).unwrap().trim().to_owned();
    let inspection: OnceLock<String> = OnceLock::new();
    // Events are requested after the listing. The kernel kills the container then, and the engine reports only an exit.
    let (docker, _relay) = bed.relayed(move |request| {
        let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n";
        if request.contains(&format!("/containers/{id}/json")) {
            return inspection.get().map(|body| format!("{head}content-length: {}\r\n\r\n{body}", body.len()));
        }
        request.contains("/events?").then(|| {
            let mut connection = std::net::TcpStream::connect(address).unwrap();
            connection.write_all(b"GET /eat HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
            let code = run("docker", &["wait", &id]).unwrap();
            let inspected: serde_json::Value =
                serde_json::from_str(&run("docker", &["inspect", &id]).unwrap()).unwrap();
            let mut inspected = inspected[0].clone();
            inspected["State"]["OOMKilled"] = false.into();
            let mut attributes = inspected["Config"]["Labels"].clone();
            attributes["exitCode"] = code.trim().into();
            inspection.set(inspected.to_string()).unwrap();
            let event = serde_json::json!({ "Action": "die", "Actor": { "ID": id, "Attributes": attributes } });
            let line = format!("{event}\n");
            format!("{head}transfer-encoding: chunked\r\n\r\n{:x}\r\n{line}\r\n", line.len())
        })
    });
    let mut events = docker.events();
    let exited = wait_seen(&mut events, |seen| matches!(seen, RuntimeEvent::Exited { .. })).await;
    let is_oom_kill = |exited: &Exited| exited.code == 137 && exited.out_of_memory;
    assert!(matches!(&exited, RuntimeEvent::Exited { exited, .. } if is_oom_kill(exited)), "{exited:?}");
}

/// The exit of a container that was killed by SIGKILL and wrote no output.
fn killed() -> Exited {
    Exited { code: 137, ..Exited::default() }
}

/// The inspect request for this replica's container, and an engine's response for a container whose removal was
/// interrupted by a full disk.
fn unreadable(bed: &Bed, replica: ReplicaId) -> (String, String) {
    let id = run("docker", &["inspect", "--format", "{{.Id}}", &bed.container(replica)]).unwrap();
    let body = format!("{{\"message\":\"RWLayer of container {} is unexpectedly nil\"}}", id.trim());
    let head = "HTTP/1.1 500 Internal Server Error\r\ncontent-type: application/json\r\n";
    let answer = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
    (format!("/containers/{}/json", id.trim()), answer)
}

#[tokio::test]
async fn an_exit_is_told_also_when_the_engine_never_ends_its_last_lines() {
    requires_docker!();
    let bed = Bed::new("stalled");
    let replica = ReplicaId(1);
    bed.up(replica, &bed.desired()).await;
    let (asked, mut was_asked) = tokio::sync::watch::channel(false);
    let (docker, _relay) = bed.relayed(move |request| {
        request.contains("/logs?").then(|| {
            asked.send_replace(true);
            "HTTP/1.1 200 OK\r\ncontent-type: application/octet-stream\r\ntransfer-encoding: chunked\r\n\r\n".to_owned()
        })
    });
    let mut events = docker.events();
    wait_seen(&mut events, |seen| matches!(seen, RuntimeEvent::All(_))).await;
    run("docker", &["kill", &bed.container(replica)]).unwrap();
    was_asked.wait_for(|asked| *asked).await.unwrap();
    // Only timers remain from here on, so the clock can advance instantly.
    tokio::time::pause();
    let exited = wait_seen(&mut events, |seen| matches!(seen, RuntimeEvent::Exited { .. })).await;
    assert_eq!(exited, RuntimeEvent::Exited { replica, exited: killed() });
}
