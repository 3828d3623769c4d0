//! Name lookups with the resolvers of musl and Go, under systemd.

use std::thread;
use std::time::{Duration, Instant};

use orca_test_bed::Init;

use crate::support::{Cluster, ExecSession, WAIT_TIMEOUT, wait_for, wait_until};

const IMAGE: &str = "orca-test/lookup:1";
const PROGRAMS: [&str; 2] = ["/lookup-musl", "/lookup-go"];
/// Makes Orca absent for at least one second in each restart.
const DELAYED_START: &str = "[Service]\nExecStartPre=/bin/sleep 1\n";
/// A lookup that takes this long has waited for the next process.
const DELAYED_LOOKUP_TIME_MIN: Duration = Duration::from_millis(300);

#[test]
fn musl_and_go_resolve_services_during_restarts_and_slow_external_names() {
    let machine = Cluster::create_machines(1, Init::Systemd);
    machine.load_images(&[IMAGE]);
    // A query that falls back to this resolver receives NXDOMAIN.
    let address = machine.machine(1).address();
    let resolver = format!("docker run --detach --network host orca-test/app:1 resolver {address}:53");
    machine.run(1, &["sh", "-c", &resolver]).assert_success();
    machine.write(1, "/etc/resolv.conf", format!("nameserver {address}\n"));
    machine.write(1, "/etc/systemd/system/orca.service.d/delay.conf", DELAYED_START);
    machine.install(1, &[]);

    // Only Orca's resolver can resolve a service of another project.
    let api =
        "project = \"other\"\n[[service]]\nname = \"api\"\nimage = \"orca-test/app:1\"\nport = 8080\ninternal = true\n";
    machine.write(1, "/root/service.toml", api);
    machine.orca(1, &["deploy", "-y", "-f", "/root/service.toml"]).assert_success();
    machine.deploy(1, &format!("[[service]]\nname = \"web\"\nimage = \"{IMAGE}\"\nport = 8080\n")).assert_success();
    let web = machine.container(1, "it/web");
    let mut clients = PROGRAMS.map(|program| ExecSession::start(&machine, 1, &web, &[program]));
    let (expected, _) = wait_for("the service's address", WAIT_TIMEOUT, || {
        Some(look_up(&mut clients, "api.other").0)
            .filter(|found| found.iter().all(|address| address.starts_with("10.212.")))
    });

    let (found, elapsed) = look_up(&mut clients, "slow.example.test");
    assert_eq!(found, ["192.0.2.7"; 2], "from {PROGRAMS:?}");
    assert!(elapsed >= Duration::from_millis(2500), "the response took only {elapsed:?}");

    for operation in ["reload", "restart"] {
        let mut slowest = Duration::ZERO;
        thread::scope(|scope| {
            let running = scope.spawn(|| machine.run(1, &["systemctl", operation, "orca"]).assert_success());
            wait_until(&format!("the end of the {operation}"), WAIT_TIMEOUT, || {
                let (found, elapsed) = look_up(&mut clients, "api.other");
                assert_eq!(found, expected, "from {PROGRAMS:?} during a {operation}, after {elapsed:?}");
                slowest = slowest.max(elapsed);
                running.is_finished()
            });
        });
        eprintln!("the slowest lookup during a {operation} took {slowest:.1?}");
        assert!(
            operation == "reload" || slowest >= DELAYED_LOOKUP_TIME_MIN,
            "no lookup was made while Orca was absent"
        );
    }

    machine.run(1, &["systemctl", "kill", "--signal=KILL", "orca"]).assert_success();
    let (found, elapsed) = look_up(&mut clients, "api.other");
    assert_eq!(found, expected, "from {PROGRAMS:?} after a crash, after {elapsed:?}");
    eprintln!("a lookup after a crash took {elapsed:.1?}");
    assert!(elapsed >= DELAYED_LOOKUP_TIME_MIN, "the lookup was not made while Orca was absent");
}

/// Resolves a name with both programs, and returns their results and the elapsed time.
fn look_up(clients: &mut [ExecSession; 2], name: &str) -> ([String; 2], Duration) {
    let start_time = Instant::now();
    clients.iter_mut().for_each(|client| client.send(name));
    (clients.each_mut().map(ExecSession::receive), start_time.elapsed())
}
