//! Containers that call each other by name through the kernel. The tests use their own machine, because they query the
//! sockets of all its processes.

use std::fs;

use orca_test_bed::{Init, MachinePart};

use crate::support::{Cluster, CommandOutput, ExecSession, WAIT_TIMEOUT, requires_machines, wait_for, wait_until};

fn service(name: &str, version: &str) -> String {
    format!(
        "[[service]]\nname = \"{name}\"\nimage = \"orca-test/app:{version}\"\nport = 8080\nhealth = \"/healthz\"\n\
         deploy.drain_timeout_secs = 600\n"
    )
}

#[test]
fn containers_are_connected_by_the_kernel_also_while_orca_is_dead() {
    requires_machines!();
    let machine = Cluster::start(1, 0);
    deploy_db_and_web(&machine, "1").assert_success();
    let other = machine.machine(1).directory().join("orca/other.toml");
    fs::write(other, format!("project = \"other\"\n{}", service("web", "1"))).unwrap();
    machine.orca(1, &["deploy", "-y", "-f", "/var/lib/orca/other.toml"]).assert_success();
    let web = machine.container(1, "it/web");
    let other_project_web = machine.container(1, "other/web");
    let address = machine.container_address(1, &web).to_string();

    // With a busy engine, the forwarder may serve the first connections.
    let ((mut old, db), _) = wait_for("the kernel to connect them", WAIT_TIMEOUT, || {
        let mut connection = ExecSession::connect(&machine, 1, &web, "db:8080");
        let peer = connection.receive();
        assert!(peer.starts_with("10.212."), "{peer}");
        (connection.request("/peer") == address).then_some((connection, peer))
    });
    assert_eq!((old.request("/version"), old.request("/peer")), ("1".to_owned(), address.clone()));
    wait_until("the doctor to report eBPF", WAIT_TIMEOUT, || {
        machine.orca(1, &["doctor"]).stdout.contains("eBPF connects containers")
    });
    let refused = fetch_from_db(&machine, &db, &other_project_web, "/version").assert_exit_code(1).stdout;
    assert!(refused.contains("reset"), "{refused}");

    std::thread::scope(|scope| {
        let deployed = scope.spawn(|| deploy_db_and_web(&machine, "2"));
        wait_until("new connections at the new replica", WAIT_TIMEOUT, || {
            fetch_from_db(&machine, &db, &web, "/version").stdout.trim() == "2"
        });
        // The old replica is not stopped while it is in use.
        assert_eq!(old.request("/version"), "1");
        drop(old);
        deployed.join().unwrap().assert_success();
    });

    let mut persistent = ExecSession::connect(&machine, 1, &web, &db);
    assert_eq!(persistent.receive(), db);
    machine.machine(1).kill(MachinePart::Orca).unwrap();
    assert_eq!(
        (persistent.request("/version"), fetch_from_db(&machine, &db, &web, "/peer").stdout.trim().to_owned()),
        ("2".to_owned(), address)
    );

    machine.machine(1).restart().unwrap();
    wait_until("Orca to be back", WAIT_TIMEOUT, || machine.machine(1).is_healthy());
    assert_eq!(
        (persistent.request("/version"), fetch_from_db(&machine, &db, &web, "/version").stdout.trim()),
        ("2".to_owned(), "2")
    );
}

fn fetch_from_db(machine: &Cluster, db: &str, from: &str, path: &str) -> CommandOutput {
    machine.run(1, &["docker", "exec", from, "/orca-test-app", "fetch", db, path])
}

fn deploy_db_and_web(machine: &Cluster, version: &str) -> CommandOutput {
    machine.deploy(1, &(service("db", version) + &service("web", "1")))
}

#[test]
#[ignore = "full tier"]
fn a_service_and_a_host_process_use_the_same_port() {
    requires_machines!();
    let machine = Cluster::start(1, 0);
    // Version 2 is the host process, on 0.0.0.0:8080. Version 1 is the service.
    start_host_process(&machine);

    // The caller is in another project, so its connections pass through the forwarder.
    machine.deploy(1, &(service("api", "1") + "internal = true\n")).assert_success();
    let other = machine.machine(1).directory().join("orca/other.toml");
    fs::write(other, format!("project = \"other\"\n{}", service("web", "1"))).unwrap();
    machine.orca(1, &["deploy", "-y", "-f", "/var/lib/orca/other.toml"]).assert_success();
    let web = machine.container(1, "other/web");
    let api = ExecSession::connect(&machine, 1, &web, "api.it:8080").receive();
    assert!(api.starts_with("10.212."), "{api}");
    assert_eq!(version(&machine, &web, &api), "1");

    machine.run(1, &["docker", "rm", "--force", "host"]).assert_success();
    start_host_process(&machine);
    assert_eq!((version(&machine, &web, &api), version(&machine, "host", &api)), ("1".to_owned(), "1".to_owned()));

    let control = machine.machine(1).control_address();
    machine.machine(1).start_orca(&["server", "--listen", &control, "--take-over"]).unwrap();
    wait_until("the previous process to exit", WAIT_TIMEOUT, || {
        let log = fs::read_to_string(machine.machine(1).orca_log()).unwrap();
        assert_eq!(version(&machine, &web, &api), "1", "a connection failed during the hand-over");
        log.contains("all connections of the previous server process have closed")
    });

    machine.machine(1).kill(MachinePart::Orca).unwrap();
    let refused = version(&machine, &web, &api);
    assert!(refused.contains("refused"), "{refused}");
    machine.machine(1).restart().unwrap();
    wait_until("the service", WAIT_TIMEOUT, || {
        let version = version(&machine, &web, &api);
        assert_ne!(version, "2", "the host process received a connection for the service");
        version == "1"
    });

    machine.orca(1, &["dataplane", "off"]).assert_success();
    wait_until("the reason in `orca doctor`", WAIT_TIMEOUT, || {
        machine.orca(1, &["doctor"]).stdout.contains("eBPF is disabled on this node")
    });
}

fn start_host_process(machine: &Cluster) {
    machine
        .run(1, &["docker", "run", "--detach", "--name", "host", "--network", "host", "orca-test/app:2"])
        .assert_success();
    wait_until("the host process", WAIT_TIMEOUT, || version(machine, "host", "127.0.0.1:8080") == "2");
}

/// The version of the test application that a container reaches at an address, or the error.
fn version(machine: &Cluster, container: &str, address: &str) -> String {
    machine
        .run(1, &["docker", "exec", container, "/orca-test-app", "fetch", address, "/version"])
        .stdout
        .trim()
        .to_owned()
}

#[test]
#[ignore = "full tier"]
fn aliases_and_services_without_a_port_are_reached_from_another_node() {
    requires_machines!();
    let machines = Cluster::start(1, 1);
    let web = service("web", "1") + "placement.node = \"n1\"\n";
    let worker = "[[service]]\nname = \"worker\"\nimage = \"orca-test/app:2\"\naliases = [\"queue\", \"dev.queue\"]\n\
                  placement.node = \"n2\"\n";
    let peers = peer("left", "n1", "right") + &peer("right", "n2", "tasks.left");
    machines.deploy(1, &(web + worker + &peers)).assert_success();

    let web = machines.container(1, "it/web");
    for address in ["worker:8080", "queue:8080", "dev.queue:8080", "tasks.worker:8080"] {
        wait_until(address, WAIT_TIMEOUT, || version(&machines, &web, address) == "2");
    }
}

/// A service without a port that becomes ready only when it reaches `other`.
fn peer(name: &str, node: &str, other: &str) -> String {
    format!(
        "[[service]]\nname = \"{name}\"\nimage = \"orca-test/app:1\"\nplacement.node = \"{node}\"\n\
         readiness.exec = [\"/orca-test-app\", \"fetch\", \"{other}:8080\", \"/version\"]\n"
    )
}

#[test]
#[ignore = "full tier"]
fn names_survive_a_reload_a_crash_a_deploy_and_a_stop_of_docker() {
    requires_machines!();
    let machine = Cluster::create_machines(1, Init::Systemd);
    machine.install(1, &[]);
    machine.deploy(1, &(service("api", "1") + "internal = true\n")).assert_success();

    // Only Orca's resolver can resolve a service of another project.
    let other = machine.machine(1).directory().join("orca/other.toml");
    fs::write(other, format!("project = \"other\"\n{}", service("web", "1"))).unwrap();
    machine.orca(1, &["deploy", "-y", "-f", "/var/lib/orca/other.toml"]).assert_success();
    let web = machine.container(1, "other/web");
    for command in ["systemctl reload orca", "systemctl kill --signal=KILL orca"] {
        machine.run(1, &["sh", "-c", command]).assert_success();
        assert_eq!(version(&machine, &web, "api.it:8080"), "1", "after `{command}`");
    }

    check_stable_names(&machine);
}

/// A resolved address stays valid after a deploy and without eBPF, and names resolve without dockerd.
fn check_stable_names(machine: &Cluster) {
    machine.deploy(1, &front_and_back("1")).assert_success();
    let front = machine.container(1, "it/front");
    let back = ExecSession::connect(machine, 1, &front, "back:8080").receive();
    assert!(back.starts_with("10.212."), "{back}");

    let container = machine.container(1, "it/back");
    assert_eq!(version(machine, &front, &format!("{container}:8080")), "1", "Docker's names still resolve");

    machine.orca(1, &["dataplane", "off"]).assert_success();
    machine.deploy(1, &front_and_back("2")).assert_success();
    assert_eq!(version(machine, &front, &back), "2");

    let pid = machine.shell(1, &format!("docker inspect --format '{{{{.State.Pid}}}}' {front}"));
    machine.shell(1, "systemctl stop docker.socket docker.service");
    let fetch = format!("nsenter --target {} --net --mount /orca-test-app fetch back:8080 /version", pid.trim());
    assert_eq!(machine.shell(1, &fetch).trim(), "2");
    machine.shell(1, "systemctl start docker.service");
}

/// `front` binds to its own name. `back` has no port, and its probe calls its own name.
fn front_and_back(back_version: &str) -> String {
    let front = service("front", "1") + "env.BIND = \"front\"\n";
    front + &peer("back", "n1", "back").replace("app:1", &format!("app:{back_version}"))
}
