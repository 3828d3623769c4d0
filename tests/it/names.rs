//! Containers that call each other by name through the kernel. The tests use their own machine, because they query the
//! sockets of all its processes.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout, Stdio};

use orca_test_bed::{Init, Part};

use crate::support::{Cluster, WAIT_TIMEOUT, requires_machines, wait_for, wait_until};

/// A process in a container that keeps one connection open.
struct Talk {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl Talk {
    fn start(machine: &Cluster, container: &str, to: &str) -> Talk {
        let mut command = machine.machine(1).command("docker").unwrap();
        command.args(["exec", "-i", container, "/orca-test-app", "talk", to]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let answers = BufReader::new(child.stdout.take().unwrap());
        Talk { child, answers }
    }

    fn hear(&mut self) -> String {
        let mut line = String::new();
        self.answers.read_line(&mut line).unwrap();
        line.trim().to_owned()
    }

    fn ask(&mut self, path: &str) -> String {
        writeln!(self.child.stdin.as_mut().unwrap(), "{path}").unwrap();
        self.hear()
    }
}

impl Drop for Talk {
    /// The process exits when its input closes, also inside the container.
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        drop(self.child.wait());
    }
}

fn service(name: &str, version: &str) -> String {
    format!(
        "[[service]]\nname = \"{name}\"\nimage = \"orca-test/app:{version}\"\nport = 8080\nhealth = \"/healthz\"\n\
         deploy.drain_timeout_secs = 600\n"
    )
}

/// The only container of a service.
fn container(machine: &Cluster, service: &str) -> String {
    let filter = format!("label=orca.service={service}");
    machine.run(1, &["docker", "ps", "--quiet", "--filter", &filter]).succeeded().stdout.trim().to_owned()
}

#[test]
fn containers_are_connected_by_the_kernel_also_while_orca_is_dead() {
    requires_machines!();
    let machine = Cluster::start(1, 0);
    let deploy = |version: &str| machine.deploy(1, &(service("db", version) + &service("web", "1")));
    deploy("1").succeeded();
    let other = machine.machine(1).directory().join("orca/other.toml");
    fs::write(other, format!("project = \"other\"\n{}", service("web", "1"))).unwrap();
    machine.orca(1, &["deploy", "-y", "-f", "/var/lib/orca/other.toml"]).succeeded();
    let (web, stranger) = (container(&machine, "it/web"), container(&machine, "other/web"));
    let of = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address = machine.run(1, &["docker", "inspect", "--format", of, &web]).succeeded().stdout.trim().to_owned();

    // A busy engine may not identify the first caller in time.
    let ((mut old, db), _) = wait_for("the kernel to connect them", WAIT_TIMEOUT, || {
        let mut talk = Talk::start(&machine, &web, "db:8080");
        let peer = talk.hear();
        peer.starts_with("10.212.").then_some((talk, peer))
    });
    assert_eq!((old.ask("/version"), old.ask("/peer")), ("1".to_owned(), address.clone()));
    wait_until("the doctor to know", WAIT_TIMEOUT, || {
        machine.orca(1, &["doctor"]).stdout.contains("eBPF connects containers")
    });
    let fetch =
        |from: &str, path: &str| machine.run(1, &["docker", "exec", from, "/orca-test-app", "fetch", &db, path]);
    let refused = fetch(&stranger, "/version").exited(1).stdout;
    assert!(refused.contains("reset"), "{refused}");

    std::thread::scope(|scope| {
        let deployed = scope.spawn(|| deploy("2"));
        wait_until("new connections at the new replica", WAIT_TIMEOUT, || fetch(&web, "/version").stdout.trim() == "2");
        // The old replica is not stopped while it is in use.
        assert_eq!(old.ask("/version"), "1");
        drop(old);
        deployed.join().unwrap().succeeded();
    });

    let mut kept = Talk::start(&machine, &web, &db);
    assert_eq!(kept.hear(), db);
    machine.machine(1).kill(Part::Orca).unwrap();
    assert_eq!((kept.ask("/version"), fetch(&web, "/peer").stdout.trim().to_owned()), ("2".to_owned(), address));
    machine.machine(1).restart().unwrap();
    wait_until("Orca to be back", WAIT_TIMEOUT, || machine.machine(1).is_healthy());
    assert_eq!((kept.ask("/version"), fetch(&web, "/version").stdout.trim()), ("2".to_owned(), "2"));
}

#[test]
fn a_service_and_a_host_process_use_the_same_port() {
    requires_machines!();
    let machine = Cluster::start(1, 0);
    // Version 2 is the host process, on 0.0.0.0:8080. Version 1 is the service.
    let start_host_process = || {
        machine
            .run(1, &["docker", "run", "--detach", "--name", "host", "--network", "host", "orca-test/app:2"])
            .succeeded();
        wait_until("the host process", WAIT_TIMEOUT, || version(&machine, "host", "127.0.0.1:8080") == "2");
    };
    start_host_process();
    // The caller is in another project, so its connections pass through the forwarder.
    machine.deploy(1, &(service("api", "1") + "internal = true\n")).succeeded();
    let other = machine.machine(1).directory().join("orca/other.toml");
    fs::write(other, format!("project = \"other\"\n{}", service("web", "1"))).unwrap();
    machine.orca(1, &["deploy", "-y", "-f", "/var/lib/orca/other.toml"]).succeeded();
    let web = container(&machine, "other/web");
    let api = Talk::start(&machine, &web, "api.it:8080").hear();
    assert!(api.starts_with("10.212."), "{api}");
    assert_eq!(version(&machine, &web, &api), "1");

    machine.run(1, &["docker", "rm", "--force", "host"]).succeeded();
    start_host_process();
    assert_eq!((version(&machine, &web, &api), version(&machine, "host", &api)), ("1".to_owned(), "1".to_owned()));

    let control = machine.machine(1).control();
    machine.machine(1).start_orca(&["server", "--listen", &control, "--take-over"]).unwrap();
    wait_until("the previous process to exit", WAIT_TIMEOUT, || {
        let log = fs::read_to_string(machine.machine(1).orca_log()).unwrap();
        assert_eq!(version(&machine, &web, &api), "1", "a connection failed during the hand-over");
        log.contains("all connections of the previous server process have closed")
    });

    machine.machine(1).kill(Part::Orca).unwrap();
    let refused = version(&machine, &web, &api);
    assert!(refused.contains("refused"), "{refused}");
    machine.machine(1).restart().unwrap();
    wait_until("the service", WAIT_TIMEOUT, || {
        let version = version(&machine, &web, &api);
        assert_ne!(version, "2", "the host process received a connection for the service");
        version == "1"
    });

    machine.orca(1, &["dataplane", "off"]).succeeded();
    wait_until("the reason in `orca doctor`", WAIT_TIMEOUT, || {
        machine.orca(1, &["doctor"]).stdout.contains("eBPF is disabled on this node")
    });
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
fn aliases_and_services_without_a_port_are_reached_from_another_node() {
    requires_machines!();
    let machines = Cluster::start(1, 1);
    let web = service("web", "1") + "placement.node = \"n1\"\n";
    let worker = "[[service]]\nname = \"worker\"\nimage = \"orca-test/app:2\"\naliases = [\"queue\"]\n\
                  placement.node = \"n2\"\n";
    machines.deploy(1, &(web + worker)).succeeded();
    let web = container(&machines, "it/web");
    for address in ["worker:8080", "queue:8080"] {
        wait_until(address, WAIT_TIMEOUT, || version(&machines, &web, address) == "2");
    }
}

#[test]
fn a_lookup_waits_for_orca_after_a_reload_and_a_crash() {
    requires_machines!();
    let machine = Cluster::machines(1, Init::Systemd);
    machine.install(1, &[]);
    machine.deploy(1, &(service("api", "1") + "internal = true\n")).succeeded();
    // Only Orca's resolver knows a service of another project.
    let other = machine.machine(1).directory().join("orca/other.toml");
    fs::write(other, format!("project = \"other\"\n{}", service("web", "1"))).unwrap();
    machine.orca(1, &["deploy", "-y", "-f", "/var/lib/orca/other.toml"]).succeeded();
    let web = container(&machine, "other/web");
    for command in ["systemctl reload orca", "systemctl kill --signal=KILL orca"] {
        machine.run(1, &["sh", "-c", command]).succeeded();
        assert_eq!(version(&machine, &web, "api.it:8080"), "1", "after `{command}`");
    }
}
