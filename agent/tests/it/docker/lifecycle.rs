//! The container lifecycle: create, start, kill, stop, remove and rediscover.
//!
//! The containers run the test application, which variables such as `EXIT_AT_START` and requests control: `/eat`
//! allocates memory without limit, `/env?NAME` returns a variable, and `/file?PATH` returns a file. Exit code 137 means
//! SIGKILL. An event stream starts with a `ReplicaList` of the existing containers, so a test that waits for the list
//! gets every later change as an event.
//!
//! The value of a test secret is `ORCA-CANARY-` followed by its name. `unseal` provides it, but fails for the
//! names ABSENT and DAMAGED.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use orca_agent::docker::{ContainerEvent, Docker};
use orca_agent::health::{HttpGet, ProbeRequest, probe};
use orca_cluster::reconciler::{ActionResult, Condition, Exited, RuntimeEvent};
use orca_model::desired::Workload;
use orca_model::id::{Label, ReplicaId};
use orca_model::report::replica::{Cause, Engine, ProbeFailure};
use orca_model::resource::{Cpu, Memory};
use orca_model::spec::{Protocol, Scheme, SecretsAs, Volume, VolumeSource};

use super::bed::{TestBed, WAIT_TIMEOUT, eventually, get, run, unseal, wait_for_event, wait_for_runtime_event};

const R1: ReplicaId = ReplicaId(1);
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The timeout of a probe or a command that is expected to finish.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The values of the `erase` argument of `remove`.
const KEEP_VOLUMES: bool = false;
const ERASE_VOLUMES: bool = true;

fn container(desired: &mut orca_model::desired::DesiredReplica) -> &mut orca_model::desired::Container {
    match &mut desired.workload {
        Workload::Container(container) => container,
        Workload::Module(_) => unreachable!("the test workload is a container"),
    }
}

/// A replica that mounts the named volume `data`.
fn with_data_volume(bed: &TestBed) -> orca_model::desired::DesiredReplica {
    let source = VolumeSource::Named(Label::new("data").unwrap());
    let volume =
        Volume { source, path: "/data".to_owned(), subpath: None, backup: None, read_only: false, shared: false };
    bed.desired_with(|desired, _| container(desired).volumes.push(volume))
}

/// A replica that mounts a host path read-only at `/mnt`.
fn with_host_mount(bed: &TestBed, source: &str) -> orca_model::desired::DesiredReplica {
    bed.desired_with(|desired, _| {
        let source = VolumeSource::Host(source.to_owned());
        container(desired).volumes.push(Volume {
            source,
            path: "/mnt".to_owned(),
            subpath: None,
            backup: None,
            read_only: true,
            shared: false,
        });
    })
}

/// The host path of the first mount in the output of `docker inspect`.
fn first_mount_source(inspected: &str) -> String {
    let source = inspected.lines().find_map(|line| line.trim().strip_prefix("\"Source\": \"")).unwrap();
    source.trim_end_matches(['"', ',']).to_owned()
}

#[tokio::test]
async fn create_start_stop_and_remove_are_idempotent() {
    requires_docker!();
    let bed = TestBed::new("life");
    let desired = bed.desired();
    let mut events = bed.docker.containers().events();
    wait_for_event(&mut events, |event| (matches!(event, ContainerEvent::Engine(Engine::Ready { .. }))).then_some(()))
        .await;
    assert_eq!(wait_for_runtime_event(&mut events, |_| true).await, RuntimeEvent::ReplicaList(vec![]));

    // Each operation is performed twice, and must have the same result both times.
    for _ in 0..2 {
        assert_eq!(bed.create(R1, &desired).await, ActionResult::Created);
    }
    let first = bed.start(R1, &desired).await;
    assert_eq!(bed.start(R1, &desired).await, first);
    let ActionResult::Started { address: Some(address), has_healthcheck: false } = first else { panic!("{first:?}") };
    let running = wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::Running { .. })).await;
    assert_eq!(running, RuntimeEvent::Running { replica: R1, address: Some(address), has_healthcheck: false });
    assert_eq!(eventually(async || get(address, "/version").await).await, "1\n");

    let started_at = Instant::now();
    for _ in 0..2 {
        assert_eq!(bed.docker.containers().stop(R1, STOP_GRACE_PERIOD).await, ActionResult::Stopped);
    }
    assert!(started_at.elapsed() < STOP_GRACE_PERIOD, "the container exits on SIGTERM");
    let exited = wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::Exited { .. })).await;
    let RuntimeEvent::Exited { exited: Exited { code: 0, out_of_memory: false, last_lines, .. }, .. } = exited else {
        panic!("{exited:?}")
    };
    assert_eq!(last_lines.last().map(String::as_str), Some("stopped, 0 connections unfinished"));

    for _ in 0..2 {
        assert_eq!(bed.docker.containers().remove(R1, &desired, KEEP_VOLUMES).await, ActionResult::Removed);
    }
    wait_for_runtime_event(&mut events, |event| *event == RuntimeEvent::Vanished { replica: R1 }).await;
    assert!(!bed.network_exists());
    assert_eq!(bed.docker.containers().stop(R1, STOP_GRACE_PERIOD).await, ActionResult::Stopped);
}

#[tokio::test]
async fn a_container_that_ignores_sigterm_is_killed_after_the_grace_period() {
    requires_docker!();
    let bed = TestBed::new("grace");
    let desired = bed.desired_with(|_, env| env.extend([("IGNORE_SIGTERM", "1")]));
    let address = bed.create_and_start(R1, &desired).await;
    eventually(async || get(address, "/healthz").await).await;
    let mut events = bed.docker.containers().events();

    let started_at = Instant::now();
    assert_eq!(bed.docker.containers().stop(R1, Duration::from_secs(1)).await, ActionResult::Stopped);
    assert!(started_at.elapsed() >= Duration::from_secs(1));
    let exited = wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::Exited { .. })).await;
    let RuntimeEvent::Exited { exited, .. } = exited else { panic!("{exited:?}") };
    assert_eq!((exited.code, exited.out_of_memory), (137, false));
}

#[tokio::test]
async fn an_externally_killed_container_is_reported_with_its_last_log_lines() {
    requires_docker!();
    let bed = TestBed::new("killed");
    let desired = bed.desired();
    let address = bed.create_and_start(R1, &desired).await;
    eventually(async || get(address, "/healthz").await).await;
    let mut events = bed.docker.containers().events();
    wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::ReplicaList(_))).await;

    run("docker", &["kill", &bed.container(R1)]).unwrap();
    let exited = wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::Exited { .. })).await;
    let last_lines = vec!["version 1 listening on http://0.0.0.0:8080".to_owned()];
    let killed = Exited { code: 137, last_lines, ..Exited::default() };
    assert_eq!(exited, RuntimeEvent::Exited { replica: R1, exited: killed });

    // The container can be started again, and its removal by another client is reported too.
    assert!(matches!(bed.start(R1, &desired).await, ActionResult::Started { address: Some(_), .. }));
    run("docker", &["rm", "--force", &bed.container(R1)]).unwrap();
    wait_for_runtime_event(&mut events, |event| *event == RuntimeEvent::Vanished { replica: R1 }).await;
}

#[tokio::test]
async fn exceeding_the_memory_limit_is_reported_as_an_oom_kill() {
    requires_docker!();
    let bed = TestBed::new("oom");
    let desired = bed.desired_with(|desired, _| desired.resources.memory = Some(Memory(32 << 20)));
    let address = bed.create_and_start(R1, &desired).await;
    let mut events = bed.docker.containers().events();
    // An exit before the listing would be reported as part of the list.
    wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::ReplicaList(_))).await;
    eventually(async || get(address, "/healthz").await).await;

    let _interrupted_response = get(address, "/eat").await;
    let exited = wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::Exited { .. })).await;
    let RuntimeEvent::Exited { exited: Exited { code: 137, out_of_memory: true, last_lines, .. }, .. } = exited else {
        panic!("{exited:?}")
    };
    assert_eq!(last_lines.last().map(String::as_str), Some("told to eat memory"));
}

#[tokio::test]
async fn an_immediate_exit_reports_its_code_and_only_the_logs_of_that_start() {
    requires_docker!();
    let bed = TestBed::new("exits");
    let desired = bed.desired_with(|_, env| env.extend([("EXIT_AT_START", "3")]));
    assert_eq!(bed.create(R1, &desired).await, ActionResult::Created);
    let mut events = bed.docker.containers().events();
    wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::ReplicaList(_))).await;

    for _ in 0..3 {
        let started = bed.start(R1, &desired).await;
        assert!(matches!(started, ActionResult::Started { .. } | ActionResult::Failed(Cause::Exited)), "{started:?}");
        let exited = wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::Exited { .. })).await;
        let RuntimeEvent::Exited { exited, .. } = exited else { panic!("{exited:?}") };
        assert_eq!((exited.code, exited.last_lines), (3, vec!["fatal: told to exit with 3 at start".to_owned()]));
    }
}

#[tokio::test]
async fn a_new_client_discovers_all_existing_replicas() {
    requires_docker!();
    let bed = TestBed::new("adopt");
    let desired = bed.desired();
    let exiting = bed.desired_with(|_, env| env.extend([("EXIT_AT_START", "4")]));

    // R1 is running, r2 has exited, and r3 was created but never started.
    let r2 = ReplicaId(2);
    let r3 = ReplicaId(3);
    let address = bed.create_and_start(R1, &desired).await;
    assert_eq!(bed.create(r2, &exiting).await, ActionResult::Created);
    bed.start(r2, &exiting).await;
    assert_eq!(bed.create(r3, &desired).await, ActionResult::Created);
    run("docker", &["wait", &bed.container(r2)]).unwrap();

    let new_client = Docker::new(bed.config.clone());
    let mut events = new_client.containers().events();
    let RuntimeEvent::ReplicaList(mut replicas) = wait_for_runtime_event(&mut events, |_| true).await else {
        panic!("the list comes first")
    };
    replicas.sort_by_key(|discovered| discovered.replica);
    let (_, digest, _) = bed.fetch(&desired).await.unwrap();
    for discovered in &replicas {
        assert_eq!((&discovered.service, discovered.revision), (&desired.service, desired.revision));
        assert_eq!(discovered.digest, digest);
    }

    let [running, exited, created] = &replicas[..] else { panic!("{replicas:?}") };
    assert!(
        matches!(running.condition, Condition::Running { address: Some(at), since, .. } if at == address && since.0 > 0)
    );
    let last_lines = vec!["fatal: told to exit with 4 at start".to_owned()];
    assert_eq!(exited.condition, Condition::Exited(Exited { code: 4, last_lines, ..Exited::default() }));
    assert_eq!(created.condition, Condition::Created);

    // The exit of r2 was in the list, so it is not reported again as an event. The next exit is that of R1.
    run("docker", &["kill", &bed.container(R1)]).unwrap();
    let next = wait_for_runtime_event(&mut events, |event| {
        !matches!(event, RuntimeEvent::Running { .. } | RuntimeEvent::Exiting { .. })
    })
    .await;
    assert!(matches!(next, RuntimeEvent::Exited { replica: R1, .. }), "{next:?}");
}

#[tokio::test]
async fn a_container_has_the_desired_limits_and_the_default_confinement() {
    requires_docker!();
    let bed = TestBed::new("limits");
    let desired = bed.desired_with(|desired, _| {
        desired.resources.memory = Some(Memory(64 << 20));
        desired.resources.cpu = Some(Cpu(500));
    });
    let hosts = [("db".to_owned(), "10.1.2.3".parse().unwrap())];
    let (image, _, _) = bed.fetch(&desired).await.unwrap();
    assert_eq!(bed.docker.containers().create(R1, &desired, &image, &hosts, &unseal).await, ActionResult::Created);

    let inspected = bed.inspect(R1).replace(char::is_whitespace, "");
    for expected in [
        // The limits above: 64 MiB, and 500 thousandths of a CPU.
        "\"Memory\":67108864",
        "\"NanoCpus\":500000000",
        "\"OomScoreAdj\":400",
        // The defaults.
        "\"PidsLimit\":4096",
        "\"CapDrop\":[\"NET_RAW\"]",
        "\"SecurityOpt\":[\"no-new-privileges:true\"]",
        "\"RestartPolicy\":{\"Name\":\"no\"",
        "\"max-size\":\"10485760\"",
        "\"Init\":true",
        "\"StopTimeout\":10",
        "\"Privileged\":false",
        // The entry of `hosts`.
        "\"ExtraHosts\":[\"db:10.1.2.3\"]",
    ] {
        assert!(inspected.contains(expected), "{expected} is not in {inspected}");
    }
}

#[tokio::test]
async fn services_of_a_project_find_each_other_by_name() {
    requires_docker!();
    let bed = TestBed::new("names");
    let desired = bed.desired();
    bed.create_and_start(R1, &desired).await;
    let other = bed.desired_with(|desired, _| desired.service.service = Label::new("other").unwrap());
    bed.create_and_start(ReplicaId(2), &other).await;

    // `other` requests the version of `web`, whose name Docker's resolver serves as a network alias.
    let argv = ["/orca-test-app", "fetch", "web:8080", "/version"].map(str::to_owned);
    let lookup = eventually(async || {
        let result = bed.docker.containers().run(ReplicaId(2), &argv, PROBE_TIMEOUT).await.unwrap();
        if result.code == 0 { Ok(result) } else { Err(result) }
    });
    assert_eq!(lookup.await.output, "1");
}

#[tokio::test]
async fn a_pruned_network_is_recreated() {
    requires_docker!();
    let bed = TestBed::new("pruned");
    let desired = bed.desired();
    bed.create_and_start(R1, &desired).await;
    bed.docker.containers().stop(R1, STOP_GRACE_PERIOD).await;
    run("docker", &["network", "rm", &format!("orca-{}", bed.project)]).unwrap();
    assert!(matches!(bed.start(R1, &desired).await, ActionResult::Started { address: Some(_), .. }));
}

#[tokio::test]
async fn a_replica_on_the_host_network_is_reached_at_a_host_address() {
    requires_docker!();
    let bed = TestBed::new("host");
    // The port must be free on every address of the host, on some of which other tests listen.
    let port = std::net::TcpListener::bind("0.0.0.0:0").unwrap().local_addr().unwrap().port();
    let port_text = port.to_string();
    let desired = bed.desired_with(|desired, env| {
        container(desired).host.network = true;
        desired.port = Some(port);
        env.extend([("PORT", port_text.as_str()), ("BIND", "127.0.0.1")]);
    });

    let address = bed.create_and_start(R1, &desired).await;
    assert_eq!(address, SocketAddr::from(([127, 0, 0, 1], port)));
    assert_eq!(eventually(async || get(address, "/version").await).await, "1\n");
    assert_eq!(
        bed.docker.containers().listening_addresses(R1).await,
        None,
        "the host's sockets do not belong to the replica"
    );
    assert!(!bed.network_exists());
}

#[tokio::test]
async fn secrets_as_files_are_in_memory_and_nowhere_in_docker() {
    requires_docker!();
    let bed = TestBed::new("files");
    let mut desired = bed.desired_with(|desired, env| {
        container(desired).secrets_as = SecretsAs::Files;
        desired.secrets = [("PASSWORD", "PASSWORD")].map(|(key, name)| (key.to_owned(), name.parse().unwrap())).into();
        env.insert("DATABASE", "postgres://app:${secrets.PASSWORD}@db/app");
        env.insert("PLAIN", "shown");
    });

    let address = bed.create_and_start(R1, &desired).await;
    let text = eventually(async || get(address, "/file?/run/secrets/DATABASE").await).await;
    assert_eq!(text, "postgres://app:ORCA-CANARY-PASSWORD@db/app");
    assert_eq!(get(address, "/env?DATABASE_FILE").await.unwrap(), "/run/secrets/DATABASE");
    assert_eq!(get(address, "/env?PLAIN").await.unwrap(), "shown");
    assert_eq!(get(address, "/env?DATABASE").await.unwrap(), "absent\n");
    let inspected = bed.inspect(R1);
    assert!(!inspected.contains("ORCA-CANARY"));

    let source = first_mount_source(&inspected);
    let kind = run("stat", &["--file-system", "--format", "%T", &source]).unwrap();
    assert_eq!(kind.trim(), "tmpfs");

    // A reboot deletes the files, and a start recreates them.
    bed.docker.containers().stop(R1, STOP_GRACE_PERIOD).await;
    std::fs::remove_dir_all(&source).unwrap();
    assert!(matches!(bed.start(R1, &desired).await, ActionResult::Started { .. }));
    assert!(std::fs::read_to_string(format!("{source}/DATABASE")).unwrap().contains("ORCA-CANARY"));
    assert_eq!(bed.docker.containers().remove(R1, &desired, KEEP_VOLUMES).await, ActionResult::Removed);
    assert!(!std::path::Path::new(&source).exists());

    // `unseal` fails for ABSENT and DAMAGED, and UNKNOWN is not among the secrets of the replica.
    for (name, expected) in [
        ("ABSENT", Cause::SecretMissing { name: "ABSENT".to_owned() }),
        (
            "DAMAGED",
            Cause::Refused { reason: "secret `DAMAGED` cannot be decrypted: it was sealed to another node".to_owned() },
        ),
        ("UNKNOWN", Cause::SecretMissing { name: "UNKNOWN".to_owned() }),
    ] {
        desired.env = [("X".to_owned(), format!("${{secrets.{name}}}").parse().unwrap())].into();
        desired.secrets = ["ABSENT", "DAMAGED"].map(|name| (name.to_owned(), name.parse().unwrap())).into();
        assert_eq!(bed.create(R1, &desired).await, ActionResult::Failed(expected));
    }
}

#[tokio::test]
async fn the_secrets_of_a_replica_are_limited_in_total() {
    requires_docker!();
    let bed = TestBed::new("expansion");
    let mut desired = bed.desired();
    desired.secrets.insert("PASSWORD".to_owned(), "PASSWORD".parse().unwrap());
    // The secret has 20 bytes, so each variable expands to 100 kB, which is allowed. Together they have 10 MB.
    let value = "${secrets.PASSWORD}".repeat(5000);
    desired.env = (0..100).map(|number| (format!("A{number}"), value.parse().unwrap())).collect();

    let reason = "the size of the substituted secrets exceeds the limit of 8Mi after expansion; every reference to a secret \
                  counts";
    assert_eq!(bed.create(R1, &desired).await, ActionResult::Failed(Cause::Refused { reason: reason.to_owned() }));
}

#[tokio::test]
async fn secret_files_use_a_fallback_directory_if_the_preferred_one_is_unusable() {
    requires_docker!();
    let mut bed = TestBed::new("elsewhere");
    // A memory-backed location that is unusable, like `/run/orca` for an ordinary user.
    let blocking_file = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
    bed.config.runtime_directory = blocking_file.path().join("orca");
    bed.docker = Docker::new(bed.config.clone());
    let desired = bed.desired_with(|desired, env| {
        container(desired).secrets_as = SecretsAs::Files;
        desired.secrets = [("PASSWORD".to_owned(), "PASSWORD".parse().unwrap())].into();
        env.insert("PASSWORD", "${secrets.PASSWORD}");
    });

    let address = bed.create_and_start(R1, &desired).await;
    let text = eventually(async || get(address, "/file?/run/secrets/PASSWORD").await).await;
    assert_eq!(text, "ORCA-CANARY-PASSWORD");
    let source = first_mount_source(&bed.inspect(R1));

    // An Orca process started with a different preferred location also finds the files.
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    bed.config.runtime_directory = directory.path().join("orca");
    bed.docker = Docker::new(bed.config.clone());
    assert_eq!(bed.docker.containers().remove(R1, &desired, KEEP_VOLUMES).await, ActionResult::Removed);
    assert!(!std::path::Path::new(&source).exists());
}

#[tokio::test]
async fn a_container_is_paused_and_resumed_while_commands_start_in_it() {
    requires_docker!();
    let bed = TestBed::new("pause");
    let desired = with_data_volume(&bed);
    bed.create_and_start(R1, &desired).await;
    let volume = orca_model::backup::VolumeName { project: bed.project.clone(), volume: Label::new("data").unwrap() };
    let locations = [orca_model::volume::Location::of_named_volume(&volume)];
    let probe = ["/orca-test-app", "exit", "0"].map(str::to_owned);

    // The pause races with the start of a command, so the test makes several attempts.
    let mut has_paused = false;
    for _ in 0..6 {
        let run_two_commands = async {
            for _ in 0..2 {
                // A command that is created during the pause is refused.
                let _ = bed.docker.containers().run(R1, &probe, WAIT_TIMEOUT).await;
            }
        };
        let pause_and_resume = async {
            // Running one command first delays the pause until about when the second command above is starting.
            bed.docker.containers().run(R1, &probe, WAIT_TIMEOUT).await.unwrap();

            // This pauses every container that can write to the volume. A busy engine may be too slow to pause, which
            // is not a failure.
            let Ok(paused) = bed.docker.containers().pause_writers(&locations, WAIT_TIMEOUT).await else {
                return false;
            };
            assert!(bed.inspect(R1).contains("\"Paused\": true"));
            paused.resume().await.unwrap();
            true
        };

        let attempt = async { tokio::join!(run_two_commands, pause_and_resume) };
        let ((), was_paused) = tokio::time::timeout(WAIT_TIMEOUT, attempt).await.unwrap();
        has_paused |= was_paused;
    }

    assert!(has_paused);
    assert_eq!(bed.docker.containers().run(R1, &probe, WAIT_TIMEOUT).await.unwrap().code, 0);
}

#[tokio::test]
async fn named_volumes_outlive_the_container_and_are_deleted_only_on_request() {
    requires_docker!();
    let bed = TestBed::new("volumes");
    let desired = with_data_volume(&bed);
    let volume = format!("orca-{}.data", bed.project);
    let exists = || run("docker", &["volume", "inspect", &volume]).is_ok();

    bed.create_and_start(R1, &desired).await;

    // The volume cannot be erased while another replica mounts it.
    let r2 = ReplicaId(2);
    assert_eq!(bed.create(r2, &desired).await, ActionResult::Created);
    let busy = Cause::VolumeBusy { volume: volume.clone(), by: r2 };
    assert_eq!(bed.docker.containers().remove(R1, &desired, ERASE_VOLUMES).await, ActionResult::Failed(busy));
    assert_eq!(bed.docker.containers().remove(r2, &desired, KEEP_VOLUMES).await, ActionResult::Removed);
    assert!(exists());

    for _ in 0..2 {
        assert_eq!(bed.docker.containers().remove(R1, &desired, ERASE_VOLUMES).await, ActionResult::Removed);
    }
    assert!(!exists());

    // A container that is in no desired state is removed, but its data is kept.
    bed.create_and_start(R1, &desired).await;
    assert_eq!(bed.docker.containers().remove_orphan(R1, &desired.service).await, ActionResult::Removed);
    assert!(exists() && !bed.network_exists());
}

#[tokio::test]
async fn sensitive_host_paths_are_not_mounted_under_any_name() {
    requires_docker!();
    let mut bed = TestBed::new("mounts");
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    for directory in ["ok", "state"] {
        std::fs::create_dir(path(directory)).unwrap();
    }
    std::os::unix::fs::symlink(&bed.config.socket, path("innocent")).unwrap();
    std::fs::write(path("ok/file"), "from the host").unwrap();
    bed.config.state_directories.push(path("state").into());
    bed.docker = Docker::new(bed.config.clone());

    // Besides system paths, these are a link to Docker's socket, a state directory of Orca, and its parent.
    for forbidden in
        ["/", "/etc", "/proc/1", "/var/run/docker.sock", "/run", &path("innocent"), &path("state"), &path("")]
    {
        // Some of these paths may be mounted read-only for monitoring, so those are mounted writable to be refused.
        let read_only = true;
        let is_allowed_read_only = orca_model::spec::host::is_monitoring_mount(forbidden, read_only);
        let mut desired = with_host_mount(&bed, forbidden);
        container(&mut desired).volumes[0].read_only = !is_allowed_read_only;
        let refused = bed.create(R1, &desired).await;
        assert!(
            matches!(&refused, ActionResult::Failed(Cause::Refused { reason }) if reason.contains(forbidden)),
            "{forbidden}: {refused:?}"
        );
    }

    // An ordinary directory is mounted.
    let address = bed.create_and_start(R1, &with_host_mount(&bed, &path("ok"))).await;
    assert_eq!(eventually(async || get(address, "/file?/mnt/file").await).await, "from the host");

    // A directory may be replaced by a link before the next start.
    run("docker", &["stop", "--time", "0", &bed.container(R1)]).unwrap();
    std::fs::rename(path("ok"), path("was-ok")).unwrap();
    std::os::unix::fs::symlink("/etc", path("ok")).unwrap();
    let refused = bed.start(R1, &with_host_mount(&bed, &path("ok"))).await;
    assert!(matches!(&refused, ActionResult::Failed(Cause::Refused { .. })), "{refused:?}");

    // A link to a harmless directory is refused too, and the error suggests mounting its target.
    std::fs::remove_file(path("ok")).unwrap();
    std::os::unix::fs::symlink(path("was-ok"), path("ok")).unwrap();
    let refused = bed.start(R1, &with_host_mount(&bed, &path("ok"))).await;
    let hint = format!("set `host = \"{}\"`", path("was-ok"));
    assert!(
        matches!(&refused, ActionResult::Failed(Cause::Refused { reason }) if reason.contains(&hint)),
        "{refused:?}"
    );
}

#[tokio::test]
async fn the_error_for_a_missing_command_names_the_command() {
    requires_docker!();
    let bed = TestBed::new("command");
    for (number, command) in ["/nope", "nope", "/tmp"].into_iter().enumerate() {
        let replica = ReplicaId(10 + number as u64);
        let desired = bed.desired_with(|desired, _| {
            container(desired).image = "orca-test/bare:1".to_owned();
            container(desired).command = vec![command.to_owned(), "argument".to_owned()];
        });
        assert_eq!(bed.create(replica, &desired).await, ActionResult::Created);
        let failed = bed.start(replica, &desired).await;
        let ActionResult::Failed(Cause::NoSuchCommand { command: reported, .. }) = failed else { panic!("{failed:?}") };
        assert_eq!(reported, command);
    }

    // The same image starts with its own command.
    let desired = bed.desired_with(|desired, _| container(desired).image = "orca-test/bare:1".to_owned());
    bed.create_and_start(R1, &desired).await;
}

#[tokio::test]
async fn a_foreign_container_with_the_same_name_is_reported_and_not_removed() {
    requires_docker!();
    let bed = TestBed::new("foreign");
    let desired = bed.desired();
    let name = bed.container(R1);
    run("docker", &["create", "--name", &name, "orca-test/app:1"]).unwrap();
    let refused = bed.create(R1, &desired).await;
    run("docker", &["rm", &name]).unwrap();
    assert!(
        matches!(&refused, ActionResult::Failed(Cause::Refused { reason }) if reason.contains("docker rm")),
        "{refused:?}"
    );
}

fn http_probe(path: &str) -> ProbeRequest {
    let scheme = Scheme::Http;
    let protocol = Protocol::Http1;
    ProbeRequest::Http(HttpGet { path: path.to_owned(), host: None, headers: vec![], scheme, protocol })
}

#[tokio::test]
async fn a_listener_on_loopback_is_reported_for_a_failing_probe() {
    requires_docker!();
    let bed = TestBed::new("loopback");
    let desired = bed.desired_with(|_, env| env.extend([("BIND", "127.0.0.1")]));
    let address = bed.create_and_start(R1, &desired).await;

    let expected: SocketAddr = "127.0.0.1:8080".parse().unwrap();
    eventually(async || match bed.docker.containers().listening_addresses(R1).await.unwrap() {
        sockets if sockets == [expected] => Ok(()),
        other => Err(other),
    })
    .await;
    let result = probe(&http_probe("/healthz"), Some(address), PROBE_TIMEOUT).await;
    assert_eq!(result, Err(ProbeFailure::Refused));

    // A replica without a container has no addresses.
    assert_eq!(bed.docker.containers().listening_addresses(ReplicaId(99)).await, None);
}

#[tokio::test]
async fn probes_check_a_real_replica() {
    requires_docker!();
    let bed = TestBed::new("probes");
    let desired = bed.desired();
    let address = bed.create_and_start(R1, &desired).await;

    let run_probe = async |request: ProbeRequest, timeout: Duration| probe(&request, Some(address), timeout).await;
    eventually(async || run_probe(ProbeRequest::Tcp, PROBE_TIMEOUT).await).await;
    assert_eq!(run_probe(http_probe("/healthz"), PROBE_TIMEOUT).await, Ok(()));
    assert_eq!(run_probe(http_probe("/nothing"), PROBE_TIMEOUT).await, Err(ProbeFailure::Status(404)));
    assert_eq!(run_probe(http_probe("/hang"), Duration::from_millis(100)).await, Err(ProbeFailure::TimedOut));
    // An HTTP/1.1 server fails a gRPC probe.
    assert!(matches!(run_probe(ProbeRequest::Grpc, PROBE_TIMEOUT).await, Err(ProbeFailure::Error(_))));
    get(address, "/unready").await.unwrap();
    assert_eq!(run_probe(http_probe("/healthz"), PROBE_TIMEOUT).await, Err(ProbeFailure::Status(503)));
}

/// Matches the event that reports this address for a running replica. `None` means that it has no address.
fn has_address(replica: ReplicaId, address: Option<SocketAddr>) -> impl Fn(&RuntimeEvent) -> bool {
    move |event: &RuntimeEvent| *event == RuntimeEvent::Running { replica, address, has_healthcheck: false }
}

#[tokio::test]
async fn address_changes_on_the_project_network_are_tracked() {
    requires_docker!();
    const R2: ReplicaId = ReplicaId(2);
    let bed = TestBed::new("moves");
    let desired = bed.desired();
    let first = bed.create_and_start(R1, &desired).await;
    let second = bed.create_and_start(R2, &desired).await;
    let mut events = bed.docker.containers().events();
    wait_for_runtime_event(&mut events, |event| matches!(event, RuntimeEvent::ReplicaList(_))).await;
    let network = desired.network();

    // Both containers are disconnected, and reconnected in reverse order, so each gets the other one's address.
    for replica in [R1, R2] {
        run("docker", &["network", "disconnect", "--force", &network, &bed.container(replica)]).unwrap();
        wait_for_runtime_event(&mut events, has_address(replica, None)).await;
    }
    for (replica, address) in [(R2, first), (R1, second)] {
        run("docker", &["network", "connect", &network, &bed.container(replica)]).unwrap();
        wait_for_runtime_event(&mut events, has_address(replica, Some(address))).await;
    }

    // The container's address on another network is ignored.
    let other = format!("{network}-other");
    let label = format!("orca.cluster={}", bed.config.cluster);
    run("docker", &["network", "create", "--label", &label, &other]).unwrap();
    run("docker", &["network", "connect", &other, &bed.container(R1)]).unwrap();
    wait_for_runtime_event(&mut events, has_address(R1, Some(second))).await;
    run("docker", &["network", "disconnect", &network, &bed.container(R1)]).unwrap();
    wait_for_runtime_event(&mut events, has_address(R1, None)).await;

    // A restarted container is reconnected to its network.
    assert_eq!(bed.docker.containers().stop(R1, STOP_GRACE_PERIOD).await, ActionResult::Stopped);
    let ActionResult::Started { address: Some(address), .. } = bed.start(R1, &desired).await else {
        panic!("it has no address")
    };
    assert_eq!(address, second);
    assert_eq!(eventually(async || get(address, "/version").await).await, "1\n");
}
