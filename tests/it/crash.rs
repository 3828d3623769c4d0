//! Failures of the server and its environment: workloads keep running, acknowledged writes survive, and impossible
//! operations are refused with a reason.
//!
//! A new server process *adopts* the containers that it finds running, without restarting them. In a *handover*, the
//! old process (the predecessor) passes its sockets to a new one (the successor), and exits when its requests have
//! finished. A *receipt* is Orca's count of the requests before, during and after a rollout.

use std::io::Write as _;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use crate::deploy::assert_request_counts_match;
use crate::support::{
    Load, Node, NodeSetup, Rates, RunningCommand, WAIT_TIMEOUT, container_ids, container_toml, docker,
    probe_module_toml, request, requires_docker, scratch_directory, shell_quote, signal, started_at, wait_for,
    wait_until,
};

// The exit codes of `orca`.
const EXIT_GENERAL: i32 = 1;
const EXIT_DEGRADED: i32 = 8;
const EXIT_UNREACHABLE: i32 = 10;

/// The product promises one second and the container's own start; a loaded machine gets more.
const REPLICA_RESTART_TIME_MAX: Duration = Duration::from_secs(5);
/// From the start of a server with running replicas to the first response.
const SERVER_RESTART_TIME_MAX: Duration = Duration::from_secs(8);
/// Adoption is complete after the server's first reconciliation.
const ADOPTION_TIME_MAX: Duration = Duration::from_secs(20);

#[track_caller]
fn wait_for_ready(node: &Node, service: &str, replicas: u64) -> Duration {
    wait_until(&format!("{replicas} ready replicas of {service}"), WAIT_TIMEOUT, || {
        let status = node.status(service);
        status["state"] == "running" && status["ready"] == replicas
    })
}

#[test]
#[ignore = "full tier"]
fn a_container_that_is_killed_externally_is_restarted_promptly() {
    requires_docker!();
    let mut node = Node::start();
    node.deploy(&container_toml("web", "1", "")).assert_success();
    let killed = container_ids(&node, "web");
    let first_start = started_at(&killed);

    let load = Load::start(node.target("web"), Rates { web_sockets: 0, ..Rates::default() });
    load.wait_for_responses(100);
    let killed_at = Instant::now();
    docker(&["kill", &killed[0]]);
    wait_until("another start", WAIT_TIMEOUT, || {
        let running = container_ids(&node, "web");
        !running.is_empty() && (running != killed || started_at(&running) != first_start)
    });

    wait_for_ready(&node, "web", 1);
    load.wait_for_responses(200);
    let tally = load.stop();

    // While a service has no replica, the proxy holds its requests for a moment. The outage can therefore appear as
    // slow responses or as failures, and both must end in time.
    let slowest = tally
        .records
        .iter()
        .filter(|record| record.is_success())
        .map(|record| record.ended - record.started)
        .max()
        .unwrap();
    let last_failure = tally.failures().map(|record| record.ended - killed_at).max().unwrap_or_default();
    eprintln!(
        "{} failed, the last {last_failure:.1?} after the kill; the longest wait was {slowest:.1?}",
        tally.failure_count()
    );
    assert!(last_failure < REPLICA_RESTART_TIME_MAX && slowest < REPLICA_RESTART_TIME_MAX, "{tally}");

    // 137 is the exit code after SIGKILL.
    let status = node.status("web");
    assert_eq!(status["replicas"][0]["last_exit"]["code"], 137, "{status}");
    let events = node.orca(&["events", &node.qualified_name("web")]).assert_success().stdout;
    assert!(events.contains("exited with code 137"), "{events}");

    check_history_survives_restart(&mut node);
}

/// The replica of `web`, which has restarted once, keeps its restart count and its age when the server is killed.
fn check_history_survives_restart(node: &mut Node) {
    // Wait until the agent has written the restart to its file, and no field there is still unset.
    wait_until("the stored history", WAIT_TIMEOUT, || {
        let text = fs::read_to_string(node.data_dir().join("agent/replica-history.json")).unwrap_or_default();
        text.contains("\"restarts\":1") && !text.contains("null")
    });
    let before = node.status("web")["replicas"][0]["since"].as_u64().unwrap();

    node.kill9();
    node.boot();
    wait_for_ready(node, "web", 1);

    let replica = node.status("web")["replicas"][0].take();
    assert_eq!(replica["restarts"], 1);
    // `since` is in milliseconds. Each process derives it from its own clock readings, so it can differ slightly.
    assert!(replica["since"].as_u64().unwrap().abs_diff(before) < 1_000, "{before} {replica}");
}

/// Stops the server with `stop_server` and restarts it while three containers serve.
fn restart_under_load(stop_server: impl FnOnce(&mut Node)) {
    let mut node = Node::start();
    let web = container_toml("web", "1", "replicas = 2");
    node.deploy(&format!("{web}{}", container_toml("other", "2", ""))).assert_success();
    let ids = [container_ids(&node, "web"), container_ids(&node, "other")].concat();
    assert_eq!(ids.len(), 3);

    let started = started_at(&ids);
    let load = Load::start(node.target("web"), Rates::default());
    load.wait_for_responses(300);

    let stop_requested_at = Instant::now();
    stop_server(&mut node);
    let stopped_at = Instant::now();
    node.spawn();
    let ((listening_at, first_response), _) = wait_for("the proxy to listen", SERVER_RESTART_TIME_MAX, || {
        node.get("web", "/version").ok().map(|response| (Instant::now(), response))
    });
    wait_until("health", WAIT_TIMEOUT, || node.is_healthy());

    wait_for_ready(&node, "web", 2);
    load.wait_for_responses(400);
    let tally = load.stop();
    let last_failure = tally.failures().map(|record| record.started).max().unwrap_or(stop_requested_at);
    eprintln!(
        "went in {:?}; listened {:?} after its start and answered {}; no failures {:?} after its start\n{tally}",
        stopped_at - stop_requested_at,
        listening_at - stopped_at,
        first_response.status,
        last_failure.saturating_duration_since(stopped_at),
    );
    assert!(tally.failures().any(|record| record.is_refused()), "the server was down: {tally}");
    assert_eq!(first_response.status, 200, "the first request that finds the listener is served: {first_response:?}");

    // Only requests on new connections must succeed. Earlier connections died with the server, which a client notices
    // only on their next use.
    let after = tally.records.iter().filter(|record| record.started > listening_at && record.connected > stopped_at);
    let bad: Vec<_> = after.filter(|record| !record.is_success()).collect();
    assert!(bad.is_empty(), "failed although the listener was back: {bad:?}");

    wait_until("everything to be adopted", ADOPTION_TIME_MAX, || {
        node.status("web")["state"] == "running" && node.status("other")["state"] == "running"
    });
    assert_eq!(started_at(&ids), started, "nothing was restarted");
    assert_eq!(
        [container_ids(&node, "web"), container_ids(&node, "other")].concat(),
        ids,
        "no container was recreated"
    );

    for service in ["web", "other"] {
        assert_eq!(node.status(service)["replicas"][0]["restarts"], 0);
    }

    // An update replaces adopted replicas without loss, like any others.
    let load = Load::start(node.target("web"), Rates::default());
    node.deploy(&container_toml("web", "2", "replicas = 2")).assert_success();
    let tally = load.stop();
    assert_eq!(tally.failure_count(), 0, "{tally}");
    assert_eq!(node.get_body("web", "/version").trim(), "2");
    assert!(container_ids(&node, "web").iter().all(|id| !ids.contains(id)));
}

#[test]
fn containers_outlive_a_server_that_is_killed_and_are_adopted() {
    requires_docker!();
    restart_under_load(Node::kill9);
}

#[test]
#[ignore = "full tier"]
fn containers_outlive_a_server_that_is_stopped_and_are_adopted() {
    requires_docker!();
    restart_under_load(|node| {
        let elapsed = node.terminate();
        eprintln!("stopped in {elapsed:?}");
    });
}

#[test]
fn a_server_hands_over_to_its_successor_without_losing_a_request() {
    requires_docker!();
    let mut node = Node::start();
    let web = container_toml("web", "1", "replicas = 2");
    node.deploy(&format!("{web}{}", probe_module_toml("wasm", ""))).assert_success();
    let ids = container_ids(&node, "web");
    let started = started_at(&ids);

    let loads =
        [Load::start(node.target("web"), Rates::default()), Load::start(node.target("wasm"), Rates::http_only())];
    for _ in 0..2 {
        loads.iter().for_each(|load| load.wait_for_responses(200));
        let pid = node.pid();
        let elapsed = node.hand_over();
        assert_ne!(node.pid(), pid);
        eprintln!("the predecessor ended {elapsed:?} after its successor was started");
    }

    loads.iter().for_each(|load| load.wait_for_responses(200));
    for tally in loads.map(Load::stop) {
        eprintln!("{tally}");
        assert_eq!(tally.failure_count(), 0, "{tally}");
    }

    wait_for_ready(&node, "web", 2);
    assert_eq!((container_ids(&node, "web"), started_at(&ids)), (ids, started), "nothing was restarted");
    node.deploy(&container_toml("web", "2", "replicas = 2")).assert_success();
    assert_eq!(node.get_body("web", "/version").trim(), "2");
}

#[test]
#[ignore = "full tier"]
fn a_replica_is_not_stopped_during_a_request_from_the_predecessor() {
    requires_docker!();
    let mut node = Node::start();
    node.deploy(&container_toml("web", "1", "")).assert_success();
    let proxy = node.proxy_address();
    let slow_request = thread::spawn(move || request(proxy, "GET", "/slow?12000", &[("host", "web.test")], b""));
    wait_until("the request to be in flight", WAIT_TIMEOUT, || node.metric("orca_requests_in_flight", "web") == 1);

    let mut predecessor = node.start_successor();
    node.deploy(&container_toml("web", "2", "")).assert_success();
    let response = slow_request.join().unwrap().unwrap_or_else(|error| panic!("the request was cut: {error}"));
    assert_eq!(response.status, 200, "{}", response.body);

    wait_for("the end of the predecessor", WAIT_TIMEOUT, || predecessor.try_wait().unwrap());
    assert_eq!(node.get_body("web", "/version").trim(), "2");
}

/// Starts an update of `web` to version 2 and returns midway: the new revision already serves, and an old replica
/// drains for as long as it has a `/slow` request.
fn start_update_until_draining(node: &Node, load: &Load) -> RunningCommand {
    wait_until("slow requests", WAIT_TIMEOUT, || node.metric("orca_requests_in_flight", "web") > 0);
    let deploying = node.start_deploy(&container_toml("web", "2", ""), &[]);
    wait_until("the new version", WAIT_TIMEOUT, || load.snapshot().counts_by_body().contains_key("2"));
    assert!(!node.status("web")["rollout"].is_null(), "the old replica still has requests");
    deploying
}

#[test]
#[ignore = "full tier"]
fn a_rollout_that_spans_a_handover_counts_every_request() {
    requires_docker!();
    let mut node = Node::start();
    node.deploy(&container_toml("web", "1", "")).assert_success();
    let load = Load::start(node.target("web"), Rates::default());

    // Requests of three seconds keep the old replica draining during the handover.
    let slow = Load::start(
        node.target("web").with_path("/slow?3000"),
        Rates { keep_alive_rps: 4, new_connection_rps: 0, ..Rates::http_only() },
    );
    load.wait_for_responses(100);
    let deploying = start_update_until_draining(&node, &load);
    let elapsed = node.hand_over();
    deploying.wait().assert_success();
    load.wait_for_responses(200);
    let mut tally = load.stop();
    tally.records.extend(slow.stop().records);
    eprintln!("the predecessor ended {elapsed:?} after its successor was started\n{tally}");
    assert_eq!(tally.failure_count(), 0, "{tally}");
    assert_request_counts_match(&node, "web", &tally);

    let receipt = node.last_receipt("web");
    for window in ["before", "during", "after"] {
        assert!(receipt[window].get("at_least").is_none(), "no proxy has lost anything: {receipt}");
    }
}

#[test]
#[ignore = "full tier"]
fn a_receipt_is_a_lower_bound_if_the_predecessor_is_killed() {
    requires_docker!();
    let mut node = Node::start();
    node.deploy(&container_toml("web", "1", "")).assert_success();
    let load = Load::start(node.target("web"), Rates::http_only());
    let slow = Load::start(
        node.target("web").with_path("/slow?10000"),
        Rates { keep_alive_rps: 4, new_connection_rps: 0, ..Rates::http_only() },
    );
    let deploying = start_update_until_draining(&node, &load);
    let mut predecessor = node.start_successor();
    predecessor.kill().unwrap();
    predecessor.wait().unwrap();
    deploying.wait().assert_success();
    drop((load.stop(), slow.stop()));
    let receipt = node.last_receipt("web");
    assert_eq!(receipt["during"]["at_least"], true, "the last counts of the predecessor are lost: {receipt}");
}

#[test]
#[ignore = "full tier"]
fn a_successor_that_cannot_start_does_not_take_over() {
    let mut node = Node::start();
    node.deploy(&probe_module_toml("web", "")).assert_success();
    let load = Load::start(node.target("web"), Rates::http_only());
    load.wait_for_responses(100);
    // The successor fails because its unseal key is wrong.
    let mut successor = node.server_command();
    successor.arg("--take-over").env("ORCA_UNSEAL_KEY", "00".repeat(32));
    RunningCommand::start(successor, b"").wait().assert_exit_code(EXIT_GENERAL);
    load.wait_for_responses(200);
    let tally = load.stop();
    assert_eq!(tally.failure_count(), 0, "{tally}");
    assert!(node.is_running(), "the predecessor keeps running");
}

#[test]
fn a_stopping_server_lets_requests_finish() {
    let mut node = Node::start();
    node.deploy(&probe_module_toml("web", "")).assert_success();
    let slow = Load::start(
        node.target("web").with_path("/sleep?1000"),
        Rates { keep_alive_rps: 10, new_connection_rps: 10, ..Rates::http_only() },
    );
    wait_until("requests under way", WAIT_TIMEOUT, || slow.success_count() > 5);
    node.terminate();
    let tally = slow.stop();
    // New connections are refused once the server stops, but no accepted request may fail.
    let cut: Vec<_> = tally.failures().filter(|record| !record.is_refused()).collect();
    assert!(cut.is_empty(), "{cut:?}");
}

#[test]
#[ignore = "full tier"]
fn all_services_recover_after_a_reboot() {
    requires_docker!();
    let mut node = Node::start();
    node.set_secret("GREETING", "still here");
    let web = container_toml("web", "1", "replicas = 2\n[service.env]\nGREETING = \"${secrets.GREETING}\"\n");
    node.deploy(&format!("{web}{}", probe_module_toml("wasm", ""))).assert_success();
    let before = container_ids(&node, "web");
    node.kill9();

    // Simulate a power cut: the containers are killed, and no engine event is observed.
    docker(&[&["kill"], before.iter().map(String::as_str).collect::<Vec<_>>().as_slice()].concat());
    assert_eq!(container_ids(&node, "web"), [""; 0]);
    node.boot();
    let elapsed = wait_for_ready(&node, "web", 2);
    eprintln!("all back {elapsed:?} after the server was healthy");
    assert_eq!(node.get_body("web", "/env?GREETING"), "still here");
    assert_eq!(node.get_body("wasm", "/"), "probe\n");
    assert_eq!(container_ids(&node, "web").len(), 2);

    let all =
        docker(&["ps", "--all", "--quiet", "--filter", &format!("label=orca.service={}", node.qualified_name("web"))]);
    assert_eq!(all.lines().count(), 2, "the old containers were removed");
}

/// One requested change.
#[derive(Debug, Clone)]
enum Write {
    Deploy { service: String },
    Secret { name: String },
    Scale { replicas: u64 },
}

/// A write and whether it was acknowledged. An unacknowledged write may or may not have been applied.
#[derive(Debug, Clone)]
struct WriteAttempt {
    write: Write,
    acknowledged: bool,
}

impl Write {
    /// Cycles through the kinds of write. Names are unique, and successive replica counts differ, from 1 to 7.
    fn choose(round: usize, number: usize) -> Write {
        let name = format!("r{round}n{number}");
        match number % 3 {
            0 => Write::Deploy { service: name },
            1 => Write::Secret { name },
            _ => Write::Scale { replicas: ((round * 3 + number) % 7 + 1) as u64 },
        }
    }

    fn start(&self, node: &Node) -> RunningCommand {
        match self {
            Write::Deploy { service } => node.start_deploy(&probe_module_toml(service, ""), &["--detach"]),
            Write::Secret { name } => {
                node.start_orca_with_input(&["secrets", "set", name, "--project", node.project()], name)
            }
            Write::Scale { replicas } => {
                node.start_orca(&["scale", "--detach", &node.qualified_name("counter"), &replicas.to_string()])
            }
        }
    }
}

/// Asserts that every acknowledged write is present.
#[track_caller]
fn assert_kept(node: &Node, attempts: &[WriteAttempt]) {
    let status = node.json(&["status"]);
    let services = status["services"].as_array().unwrap();
    let secrets = node.json(&["secrets", "list", "--project", node.project()]);

    // `counter` starts with one replica. Its count must be the last acknowledged one, or any that was requested later.
    let mut replicas_possible = vec![1];
    for WriteAttempt { write, acknowledged } in attempts {
        match write {
            Write::Deploy { service } if *acknowledged => {
                let name = node.qualified_name(service);
                assert!(
                    services.iter().any(|listed_service| listed_service["name"] == *name),
                    "{service} is lost: {status}"
                );
            }
            Write::Secret { name } if *acknowledged => {
                let listed = secrets["secrets"].as_array().unwrap();
                let full = node.qualified_name(name);
                assert!(listed.iter().any(|secret| secret["name"] == *full), "secret {full} is lost: {secrets}");
            }
            Write::Deploy { .. } | Write::Secret { .. } => {}
            Write::Scale { replicas } => {
                if *acknowledged {
                    replicas_possible.clear();
                }
                replicas_possible.push(*replicas);
            }
        }
    }

    let desired = node.status("counter")["wanted"].as_u64().unwrap();
    assert!(
        replicas_possible.contains(&desired),
        "{desired} replicas, but the last acknowledged and later requested counts are: {replicas_possible:?}"
    );
}

#[test]
fn acknowledged_writes_survive_kills_at_any_moment() {
    check_writes_survive_kills(4);
}

#[test]
#[ignore = "full tier"]
fn acknowledged_writes_survive_many_kills() {
    check_writes_survive_kills(12);
}

/// In each round, one thread sends writes continuously while the other kills the server. After the restart, every
/// write that was acknowledged in any round must be present.
fn check_writes_survive_kills(kill_count: usize) {
    let mut node = Node::start();
    node.deploy(&probe_module_toml("counter", "")).assert_success();
    let attempts = Mutex::new(Vec::<WriteAttempt>::new());
    let acknowledged_count = || attempts.lock().unwrap().iter().filter(|attempt| attempt.acknowledged).count();
    let start_time = Instant::now();
    for round in 0..kill_count {
        let killed = AtomicBool::new(false);
        let before = acknowledged_count();
        thread::scope(|scope| {
            scope.spawn(|| {
                for number in 0.. {
                    if killed.load(Ordering::SeqCst) {
                        return;
                    }
                    let write = Write::choose(round, number);
                    let mut command = write.start(&node);
                    wait_until("a response", WAIT_TIMEOUT, || !command.is_running() || killed.load(Ordering::SeqCst));
                    // There is no need to wait for a command whose server is dead.
                    command.kill();
                    let acknowledged = command.wait().code == 0;
                    attempts.lock().unwrap().push(WriteAttempt { write, acknowledged });
                }
            });
            // Vary the timing: after a different number of acknowledged writes, in the middle of the next.
            wait_until("acknowledged writes", WAIT_TIMEOUT, || acknowledged_count() > before + round % 5);
            signal(node.pid(), "KILL");
            killed.store(true, Ordering::SeqCst);
        });

        // The threads share `node`, so they could only send the signal. This waits for the process to exit.
        node.kill9();
        node.boot();
        assert_kept(&node, &attempts.lock().unwrap());
    }

    let attempts = attempts.into_inner().unwrap();
    let unacknowledged = attempts.iter().filter(|attempt| !attempt.acknowledged).count();
    eprintln!(
        "{kill_count} kills in {:.1?}: {} writes, {unacknowledged} of them unanswered",
        start_time.elapsed(),
        attempts.len()
    );
    assert!(unacknowledged > 0, "no kill interrupted a write");
    wait_until("all services to run", WAIT_TIMEOUT, || {
        let status = node.json(&["status"]);
        status["services"].as_array().unwrap().iter().all(|service| service["state"] == "running")
    });

    // The cluster still works.
    node.deploy(&probe_module_toml("counter", "replicas = 2\n[service.env]\nVERSION = \"new\"\n")).assert_success();
    assert_eq!(node.get_body("counter", "/version").trim(), "new");
}

/// The message for a full disk, in responses and in the log.
const NO_SPACE: &str = "no space left on the control node's disk";

/// A small file system for the data of a server.
#[derive(Debug)]
struct SmallDisk {
    mount_point: PathBuf,
}

impl SmallDisk {
    /// Returns `None` if mounting is not permitted.
    fn mount(mount_point: &Path, size: &str) -> Option<SmallDisk> {
        fs::create_dir_all(mount_point).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={size},mode=755"), "orca-test"]).arg(mount_point);
        let mounted = mount.stderr(Stdio::null()).status().is_ok_and(|status| status.success());
        mounted.then(|| SmallDisk { mount_point: mount_point.to_owned() })
    }

    /// Leaves no byte free.
    fn fill(&self) {
        let mut file = fs::File::create(self.mount_point.join("filler")).unwrap();
        for size in [1 << 20, 1 << 12, 1] {
            let block = vec![b'x'; size];
            while file.write_all(&block).is_ok() {}
        }
    }

    fn free(&self) {
        fs::remove_file(self.mount_point.join("filler")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily: a server of a failed test may still have files open.
        drop(Command::new("umount").arg("--lazy").arg(&self.mount_point).status());
    }
}

#[test]
#[ignore = "full tier"]
fn a_full_disk_is_reported_and_no_data_is_lost() {
    let mount_point = scratch_directory("orca-test-disk-");
    let Some((disk, mut node)) = start_on_small_disk(mount_point.path()) else { return };

    node.deploy(&probe_module_toml("web", "")).assert_success();
    node.set_secret("BEFORE", "before");
    let load = Load::start(node.target("web"), Rates::http_only());
    load.wait_for_responses(100);
    disk.fill();

    // The reserves are kept for the commands that operate existing services, and hold many of those.
    let refused = node.deploy(&probe_module_toml("web", "env.TEXT = \"new\"\n"));
    refused.assert_exit_code(EXIT_GENERAL).assert_stderr_contains(&[NO_SPACE, "orca df"]);
    assert_write_refused(&node);
    for _ in 0..20 {
        node.orca(&["restart", &node.qualified_name("web")]).assert_success();
    }
    load.wait_for_responses(200);
    disk.free();
    wait_until("writes to work again", WAIT_TIMEOUT, || {
        node.orca_with_input(&["secrets", "set", "AFTER", "--project", node.project()], "after").code == 0
    });

    let listed = node.orca(&["secrets", "list", "--json", "--project", node.project()]).assert_success().stdout;
    for name in ["BEFORE", "AFTER"] {
        assert!(listed.contains(name), "{name} is lost: {listed}");
    }
    load.wait_for_responses(200);
    assert!(node.is_running(), "it needed no restart");
    let tally = load.stop();
    assert_eq!(tally.failure_count(), 0, "running services do not need the disk: {tally}");

    node.kill9();
    node.boot();
    let again = node.orca(&["secrets", "list", "--json", "--project", node.project()]).assert_success().stdout;
    assert_eq!(again, listed);
}

/// Asserts that clients receive the reason why there is no control plane.
#[track_caller]
fn assert_cause_reported(node: &Node, parts: &[&str]) {
    wait_until("the log to name the cause", WAIT_TIMEOUT, || parts.iter().all(|part| node.log().contains(part)));
    wait_until("the API to name the cause", WAIT_TIMEOUT, || {
        let response = request(node.control_address(), "GET", "/api/v1/health", &[], b"");
        response.is_ok_and(|response| response.status == 503 && parts.iter().all(|part| response.body.contains(part)))
    });

    let (status, _) = wait_for("the command line to name the cause", WAIT_TIMEOUT, || {
        let status = node.orca(&["status"]);
        parts.iter().all(|part| status.stderr.contains(part)).then_some(status)
    });
    eprintln!("{status}");
    status.assert_exit_code(EXIT_UNREACHABLE);
    assert!(node.orca(&["doctor"]).stdout.contains(parts[0]), "the doctor also reports the cause");
}

/// `break_control_plane` kills the server and prevents the control plane from opening. Existing services are still
/// served, and after `repair` everything works without a restart.
fn check_without_control_plane(
    node: &mut Node,
    break_control_plane: impl FnOnce(&mut Node),
    expected: &[&str],
    repair: impl FnOnce(&Node),
) {
    node.deploy(&probe_module_toml("web", "")).assert_success();
    break_control_plane(node);
    node.spawn();
    wait_until("the existing service to be served", WAIT_TIMEOUT, || {
        node.get("web", "/").is_ok_and(|response| response.status == 200)
    });

    let load = Load::start(node.target("web"), Rates::http_only());
    assert_cause_reported(node, expected);
    load.wait_for_responses(100);
    repair(node);
    wait_until("the control plane to open", WAIT_TIMEOUT, || node.is_healthy());
    assert!(node.is_running(), "it needed no restart");

    node.deploy(&probe_module_toml("web", "[service.env]\nVERSION = \"2\"\n")).assert_success();
    let tally = load.stop();
    assert_eq!(tally.failure_count(), 0, "running services do not need the control plane: {tally}");
    assert_eq!(node.get_body("web", "/version").trim(), "2");
}

#[test]
#[ignore = "full tier"]
fn services_are_served_although_the_disk_is_full_at_boot() {
    let mount_point = scratch_directory("orca-test-disk-");
    let Some((disk, mut node)) = start_on_small_disk(mount_point.path()) else { return };

    node.deploy(&probe_module_toml("web", "")).assert_success();
    // Whether the store opens depends on its internal free space, so check both before and after the start.
    disk.fill();
    assert_write_refused(&node);
    node.kill9();
    node.spawn();
    wait_until("the existing service to be served", WAIT_TIMEOUT, || {
        node.get("web", "/").is_ok_and(|response| response.status == 200)
    });

    let load = Load::start(node.target("web"), Rates::http_only());
    assert_write_refused(&node);
    load.wait_for_responses(100);
    disk.free();
    wait_until("writes to work again", WAIT_TIMEOUT, || {
        node.orca_with_input(&["secrets", "set", "AFTER", "--project", node.project()], "after").code == 0
    });
    assert!(node.is_running(), "it needed no restart");

    node.deploy(&probe_module_toml("web", "[service.env]\nVERSION = \"2\"\n")).assert_success();
    let tally = load.stop();
    assert_eq!(tally.failure_count(), 0, "running services do not need the disk: {tally}");
    assert_eq!(node.get_body("web", "/version").trim(), "2");
}

#[test]
#[ignore = "full tier"]
fn a_full_server_without_space_for_a_checkpoint_serves_and_accepts_the_commands_that_free_space() {
    let mount_point = scratch_directory("orca-test-disk-");
    let Some((disk, mut node)) = start_on_small_disk(mount_point.path()) else { return };
    node.deploy(&probe_module_toml("web", "")).assert_success();

    node.kill9();
    fs::remove_file(node.data_dir().join("agent/ledger")).unwrap();
    disk.fill();
    node.spawn();
    wait_until("the service to be served", WAIT_TIMEOUT, || {
        node.get("web", "/").is_ok_and(|response| response.status == 200)
    });

    assert_write_refused(&node);
    let web = node.qualified_name("web");
    for command in [&["df"][..], &["logs", &web], &["cleanup"], &["stop", &web], &["rm", "-y", &web]] {
        node.orca(command).assert_success();
    }
}

/// Returns `None` if the test is skipped.
fn start_on_small_disk(mount_point: &Path) -> Option<(SmallDisk, Node)> {
    let Some(disk) = SmallDisk::mount(mount_point, "64m") else {
        orca_tests::docker::record_skip("mounting a file system requires root");
        return None;
    };
    Some((disk, Node::start_with(NodeSetup { data_dir: Some(mount_point.join("data")), ..NodeSetup::default() })))
}

fn assert_write_refused(node: &Node) {
    // A server that has just started is not reachable yet.
    let (output, _) = wait_for("a write to be refused with the reason", WAIT_TIMEOUT, || {
        let output = node.orca_with_input(&["secrets", "set", "REFUSED", "--project", node.project()], "value");
        output.stderr.contains(NO_SPACE).then_some(output)
    });
    assert!(matches!(output.code, EXIT_GENERAL | EXIT_UNREACHABLE), "{output}");
}

#[test]
#[ignore = "full tier"]
fn a_change_does_not_start_until_the_checkpoint_can_be_written() {
    let node = Node::start();
    node.deploy(&web_service(1)).assert_success();

    // The checkpoint is the file in which the agent stores its desired state. A directory in its place makes every
    // write fail. The replacement is retried, because the agent may create the file again between the two steps.
    let blocking_directory = node.data_dir().join("agent/ledger");
    wait_until("a directory to replace the checkpoint", WAIT_TIMEOUT, || {
        fs::remove_file(&blocking_directory).and_then(|()| fs::create_dir(&blocking_directory)).is_ok()
    });

    let deploying = node.start_deploy(&web_service(2), &[]);
    wait_until("the checkpoint error in the log", WAIT_TIMEOUT, || {
        node.log().contains("cannot write the local state file")
    });

    let load = Load::start(node.target("web"), Rates::http_only());
    load.wait_for_responses(300);
    assert_eq!(node.get_body("web", "/version").trim(), "1", "the next server process would undo the change");
    fs::remove_dir(&blocking_directory).unwrap();
    deploying.wait().assert_success();
    assert_eq!(node.get_body("web", "/version").trim(), "2");

    let tally = load.stop();
    assert_eq!(tally.failure_count(), 0, "{tally}");
}

fn web_service(version: u32) -> String {
    probe_module_toml("web", &format!("[service.env]\nVERSION = \"{version}\"\n"))
}

#[test]
#[ignore = "full tier"]
fn services_are_served_although_the_store_is_corrupt_or_missing() {
    let mut node = Node::start();
    let store = node.data_dir().join("raft");
    let moved_store = node.directory().join("away");
    let move_store = |node: &mut Node| {
        node.kill9();
        fs::rename(&store, &moved_store).unwrap();
    };
    let move_store_back = |_: &Node| fs::rename(&moved_store, &store).unwrap();
    check_without_control_plane(&mut node, move_store, &["raft is missing", "mount its disk"], move_store_back);
    // A server that bootstraps a new cluster builds its store in this directory.
    assert!(!node.data_dir().join("raft.founding").exists(), "no other cluster was bootstrapped");

    let file = store.join("raft.redb");
    let store_copy = node.directory().join("kept");
    let corrupt_store = |node: &mut Node| {
        node.kill9();
        fs::copy(&file, &store_copy).unwrap();
        fs::write(&file, "not a store").unwrap();
    };
    let restore = |_: &Node| fs::write(&file, fs::read(&store_copy).unwrap()).unwrap();
    check_without_control_plane(&mut node, corrupt_store, &["raft.redb is corrupt", "restore"], restore);
}

#[test]
#[ignore = "full tier"]
fn services_are_served_although_the_unseal_key_is_missing() {
    let mut node = Node::start();
    let key = node.unseal_key();
    let moved_key = node.directory().join("kept.key");
    let move_key = |node: &mut Node| {
        node.kill9();
        fs::rename(&key, &moved_key).unwrap();
    };
    let move_key_back = |_: &Node| {
        assert!(!key.exists(), "no new key is made for an old cluster");
        fs::rename(&moved_key, &key).unwrap();
    };
    check_without_control_plane(&mut node, move_key, &["unseal key", "is missing", "restore it"], move_key_back);
}

#[test]
fn a_missing_data_directory_is_not_mistaken_for_a_new_one() {
    let mut node = Node::start();
    node.deploy(&probe_module_toml("web", "")).assert_success();
    node.terminate();
    let data = node.data_dir();
    let moved_data = node.directory().join("away");
    fs::rename(&data, &moved_data).unwrap();

    // The mount point of a missing disk.
    fs::create_dir(&data).unwrap();
    let refused = node.run_server_until_exit().assert_exit_code(EXIT_GENERAL);
    eprintln!("{refused}");
    let key = node.unseal_key();
    refused.assert_stderr_contains(&[
        data.to_str().unwrap(),
        key.to_str().unwrap(),
        "mount the disk",
        "move that key away",
    ]);
    assert!(!data.join("raft").exists() && !data.join("node").exists(), "no cluster was bootstrapped");

    fs::remove_dir_all(&data).unwrap();
    fs::rename(&moved_data, &data).unwrap();
    node.boot();
    wait_until("the existing service to be served", WAIT_TIMEOUT, || {
        node.get("web", "/").is_ok_and(|response| response.status == 200)
    });
}

#[test]
fn the_first_token_is_written_to_a_private_file_and_not_to_the_log() {
    let node = Node::start();
    assert_eq!(fs::metadata(node.token_file()).unwrap().permissions().mode() & 0o777, 0o600);
    // The server is already working when it prints the token's location.
    let file = node.token_file();
    wait_until("where the token is", WAIT_TIMEOUT, || node.log().contains(file.to_str().unwrap()));
    let log = node.log();
    assert!(!log.contains(node.token()) && !log.contains("orca1."), "{log}");
    assert_eq!(node.api("GET", "/api/v1/status", "").status, 200, "it is the token");
}

#[test]
fn the_first_token_is_printed_to_a_terminal() {
    let node = Node::prepare(NodeSetup::default());
    let server = node.server_command();
    let words = std::iter::once(server.get_program()).chain(server.get_args());
    let words: Vec<_> = words.map(shell_quote).collect();
    // Under `nohup`, the server would inherit an ignored SIGHUP.
    let line = format!("exec env --default-signal=HUP {}", words.join(" "));

    // `script` provides the terminal. It gets the same environment as the node's own commands.
    let orca = node.command();
    let mut script = Command::new("script");
    script.env_clear().envs(orca.get_envs().filter_map(|(name, value)| Some((name, value?))));
    script.args(["--quiet", "--command", &line, "/dev/null"]);
    let mut terminal = RunningCommand::start(script, b"");
    wait_until("the token", WAIT_TIMEOUT, || terminal.stdout().contains("orca1."));
    assert!(!node.token_file().exists(), "the token is not also written to a file");

    // The server exits when it loses its terminal.
    terminal.kill();
    terminal.wait();
    wait_until("the server's end", WAIT_TIMEOUT, || TcpListener::bind(node.control_address()).is_ok());
}

#[test]
fn a_second_signal_stops_the_server_immediately() {
    let mut node = Node::start();
    node.deploy(&probe_module_toml("web", "")).assert_success();
    // These requests take longer than a stopping server waits for them.
    let slow =
        Load::start(node.target("web").with_path("/sleep?20000"), Rates { keep_alive_rps: 10, ..Rates::http_only() });

    // The slow requests produce no responses to wait for, so a second load gives them time to arrive.
    let fast = Load::start(node.target("web"), Rates::http_only());
    fast.wait_for_responses(50);
    signal(node.pid(), "TERM");
    wait_until("the stop to begin", WAIT_TIMEOUT, || node.log().contains("stopping: waiting for requests"));
    assert!(node.is_running(), "it waits for the requests under way");

    // This sends the second SIGTERM.
    let elapsed = node.terminate();
    eprintln!("ended {elapsed:?} after it was told again");
    assert!(elapsed < Duration::from_secs(5), "{elapsed:?}");
    drop((slow.stop(), fast.stop()));
}

#[test]
fn a_wrong_unseal_key_is_refused() {
    let mut node = Node::start();
    node.set_secret("KEPT", "kept");
    node.deploy(&probe_module_toml("web", "[service.env]\nKEPT = \"${secrets.KEPT}\"\n")).assert_success();
    let other_cluster = Node::start();
    node.terminate();
    let correct_key = fs::read(node.unseal_key()).unwrap();
    assert_eq!(fs::metadata(node.unseal_key()).unwrap().permissions().mode() & 0o777, 0o600);

    fs::write(node.unseal_key(), fs::read(other_cluster.unseal_key()).unwrap()).unwrap();
    let refused = node.run_server_until_exit();
    eprintln!("{refused}");
    assert_ne!(refused.code, 0);
    refused.assert_stderr_contains(&["unseal key"]);
    fs::write(node.unseal_key(), "not a key").unwrap();
    let refused = node.run_server_until_exit();
    eprintln!("{refused}");
    assert_ne!(refused.code, 0);

    fs::write(node.unseal_key(), correct_key).unwrap();
    fs::set_permissions(node.unseal_key(), fs::Permissions::from_mode(0o600)).unwrap();
    node.boot();
    wait_until("the secret in its workload", WAIT_TIMEOUT, || {
        node.get("web", "/env?KEPT").is_ok_and(|response| response.body == "kept")
    });
}

#[test]
fn a_port_in_use_is_reported_and_no_cluster_is_bootstrapped() {
    let mut node = Node::prepare(NodeSetup::default());
    let taken = TcpListener::bind(node.proxy_address()).unwrap();
    let refused = node.run_server_until_exit();
    eprintln!("{refused}");
    assert_ne!(refused.code, 0);
    refused.assert_stderr_contains(&[&node.proxy_address().to_string(), "--http"]);
    drop(taken);

    let taken = TcpListener::bind(node.control_address()).unwrap();
    let refused = node.run_server_until_exit();
    eprintln!("{refused}");
    assert_ne!(refused.code, 0);
    refused.assert_stderr_contains(&[&node.control_address().to_string(), "--listen"]);
    drop(taken);

    // Neither failure left anything that prevents the next start from bootstrapping.
    node.boot();
    node.deploy(&probe_module_toml("web", "")).assert_success();
}

#[test]
fn two_servers_never_share_a_data_directory() {
    let node = Node::start();
    node.deploy(&probe_module_toml("web", "")).assert_success();
    let second = Node::prepare(NodeSetup { data_dir: Some(node.data_dir()), ..NodeSetup::default() });
    let refused = second.run_server_until_exit();
    eprintln!("{refused}");
    assert_ne!(refused.code, 0);
    refused.assert_stderr_contains(&[node.data_dir().to_str().unwrap()]);
    assert_eq!(node.get_body("web", "/"), "probe\n");
    node.deploy(&probe_module_toml("web", "[service.env]\nVERSION = \"2\"\n")).assert_success();
}

#[test]
#[ignore = "full tier"]
fn without_an_engine_modules_run_and_containers_report_the_missing_engine() {
    let missing_engine = ("DOCKER_HOST".to_owned(), "unix:///nonexistent/docker.sock".to_owned());
    let node = Node::start_with(NodeSetup { env: vec![missing_engine], ..NodeSetup::default() });
    node.deploy(&probe_module_toml("wasm", "")).assert_success();
    let refused = node.deploy(&container_toml("web", "1", "[service.deploy]\nready_timeout_secs = 6\n"));
    eprintln!("{refused}");
    let output = refused.assert_exit_code(EXIT_DEGRADED).assert_stderr_contains(&[
        "Docker",
        "/nonexistent/docker.sock",
        "apt-get install docker.io",
    ]);
    assert!(output.elapsed < WAIT_TIMEOUT);

    let why = node.orca(&["why", &node.qualified_name("web")]);
    eprintln!("{why}");
    assert!(why.stdout.contains("Docker"), "{why}");
    assert_eq!(node.get_body("wasm", "/"), "probe\n");
}
