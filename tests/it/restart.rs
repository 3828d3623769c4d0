//! `systemctl restart`, `reload` and `stop`, and a crash, under load.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use orca_test_bed::Init;

use crate::support::{Cluster, Load, Rates, WAIT_TIMEOUT, container_toml, request, requires_machines, wait_until};

/// The installed binary is a mount point, which cannot be replaced by a rename. This script turns it into a symbolic
/// link.
const MAKE_REPLACEABLE: &str = "touch /opt/orca && mount --bind /usr/local/bin/orca /opt/orca && \
                                umount /usr/local/bin/orca && ln -sf /opt/orca /usr/local/bin/orca";

/// These rates are low enough for a busy machine to catch up with the requests that waited during a pause.
fn rates() -> Rates {
    Rates { keep_alive_rps: 10, new_connection_rps: 10, ..Rates::http_only() }
}

#[track_caller]
fn sh(machines: &Cluster, script: &str) -> String {
    machines.run(1, &["sh", "-ec", script]).assert_success().stdout.trim().to_owned()
}

#[track_caller]
fn property(machines: &Cluster, name: &str) -> String {
    sh(machines, &format!("systemctl show --value --property={name} orca"))
}

/// Requests a streamed response that does not end during a test.
fn open_stream(machines: &Cluster) -> TcpStream {
    let mut stream = TcpStream::connect(machines.target(1, "web").address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(b"GET /stream?100000,50 HTTP/1.1\r\nhost: web.test\r\n\r\n").unwrap();
    assert!(is_flowing(&mut stream));
    stream
}

/// Whether more arrives than has been buffered so far.
fn is_flowing(stream: &mut TcpStream) -> bool {
    let mut buffer = [0; 4096];
    stream.set_nonblocking(true).unwrap();
    while stream.read(&mut buffer).is_ok_and(|length| length > 0) {}
    stream.set_nonblocking(false).unwrap();
    stream.read(&mut buffer).is_ok_and(|length| length > 0)
}

#[test]
#[ignore = "full tier"]
fn no_request_is_lost_by_a_reload_or_a_restart_and_no_connection_is_refused_after_a_crash() {
    requires_machines!();
    let machines = Cluster::create_machines(1, Init::Systemd);
    sh(&machines, &format!("orca install-service; systemctl stop orca; {MAKE_REPLACEABLE}; systemctl start orca"));
    machines.deploy(1, &container_toml("web", "1", "")).assert_success();
    let target = || machines.target(1, "web");
    let load = Load::start(target(), rates());

    let mut streams = Vec::new();
    for _ in 0..2 {
        streams.push(open_stream(&machines));
        let before = property(&machines, "MainPID");
        sh(&machines, "systemctl reload orca");
        assert_ne!(property(&machines, "MainPID"), before);
        load.wait_for_responses(10);
    }

    // A reload to a binary that is not Orca fails, whatever the exit code of that binary.
    let main = property(&machines, "MainPID");
    for program in ["/bin/false", "/bin/true"] {
        sh(&machines, &format!("ln -sf {program} /usr/local/bin/orca"));
        machines.run(1, &["systemctl", "reload", "orca"]).assert_exit_code(1);
        assert_eq!(property(&machines, "MainPID"), main);
    }

    // This time the new process fails after the running process has stopped its control plane.
    sh(&machines, "ln -sf /opt/orca /usr/local/bin/orca; mv /etc/orca/unseal.key /etc/orca/away");
    machines.run(1, &["systemctl", "reload", "orca"]).assert_exit_code(1);
    sh(&machines, "mv /etc/orca/away /etc/orca/unseal.key");
    wait_until("the control plane", WAIT_TIMEOUT, || machines.machine(1).is_healthy());
    assert!(streams.iter_mut().all(is_flowing), "a reload closes no stream");

    streams.push(open_stream(&machines));
    sh(&machines, "systemctl restart orca");
    assert!(!streams.iter_mut().any(is_flowing));
    load.wait_for_responses(10);
    let tally = load.stop();
    assert_eq!(tally.failure_count(), 0, "{tally}");
    eprintln!(
        "slowest request: {:.2?}",
        tally.records.iter().map(|record| record.ended - record.started).max().unwrap()
    );
    wait_until("the count", WAIT_TIMEOUT, || {
        property(&machines, "StatusText") == "Streams closed by the previous stop: 3"
    });
    assert_eq!(property(&machines, "NRestarts"), "0");

    let load = Load::start(target(), rates());
    sh(&machines, "systemctl kill --signal=KILL orca");
    wait_until("a start after the kill", WAIT_TIMEOUT, || property(&machines, "NRestarts") == "1");
    load.wait_for_responses(10);
    let tally = load.stop();
    assert!(!tally.failures().any(|record| record.is_refused()), "{tally}");

    let headers = request(target().address, "GET", "/headers", &[("host", "web.test")], b"").unwrap().body;
    assert!(headers.contains(&format!("x-forwarded-for: {}\r\n", machines.testbed().host())), "{headers}");
    if Path::new("/proc/net/if_inet6").exists() {
        sh(&machines, "ip -6 address replace ::1/128 dev lo");
        let script = r"exec 3<>/dev/tcp/::1/443 3<>/dev/tcp/::1/80
                       printf 'GET /headers HTTP/1.0\r\nhost: web.test\r\n\r\n' >&3; cat <&3";
        machines
            .run(1, &["bash", "-ec", script])
            .assert_success()
            .assert_stdout_contains(&["x-forwarded-for: ::1\r\n"]);
    } else {
        eprintln!("skipped the IPv6 client: this kernel has no IPv6");
    }

    sh(&machines, "systemctl stop orca");
    wait_until("the port to close", WAIT_TIMEOUT, || is_port_closed(&machines));
}

fn is_port_closed(machines: &Cluster) -> bool {
    TcpStream::connect(machines.target(1, "web").address)
        .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

#[test]
#[ignore = "full tier"]
fn requests_through_another_node_wait_for_the_node_with_the_only_replica() {
    requires_machines!();
    let machines = Cluster::create_machines(2, Init::Systemd);
    machines.machine(1).bootstrap().unwrap();
    machines.machine(2).join(&machines.machine(1), "--agent").unwrap();
    machines.deploy(1, &(service_pinned_to("n1") + &service_pinned_to("n2"))).assert_success();
    let targets = || [machines.target(1, "n2"), machines.target(2, "n1")];
    for target in targets() {
        wait_until("the route", WAIT_TIMEOUT, || {
            request(target.address, "GET", "/", &[("host", &target.host)], b"")
                .is_ok_and(|response| response.status == 200)
        });
    }

    let loads = targets().map(|target| Load::start(target, rates()));
    for (machine, unit) in [(2, "orca-agent"), (1, "orca")] {
        for command in ["restart", "reload"] {
            machines.run(machine, &["systemctl", command, unit]).assert_success();
            loads.iter().for_each(|load| load.wait_for_responses(20));
        }
    }

    for machine in [1, 2] {
        wait_until("the previous process to exit", WAIT_TIMEOUT, || orca_process_count(&machines, machine) == 1);
    }
    for tally in loads.map(Load::stop) {
        assert_eq!(tally.failure_count(), 0, "{tally}");
    }
}

fn orca_process_count(machines: &Cluster, machine: u8) -> usize {
    machines.run(machine, &["ps", "-o", "pid=", "-C", "orca"]).stdout.lines().count()
}

fn service_pinned_to(node: &str) -> String {
    container_toml(node, "1", &format!("[service.placement]\nnode = \"{node}\""))
}
