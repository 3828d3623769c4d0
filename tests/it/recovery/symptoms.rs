//! Faults that leave every process running, and a power cut: the diagnosis must name each cause.

use std::net::SocketAddr;

use orca_test_bed::MachinePart;

use crate::support::{
    Cluster, Collector, DiagnosisChecker, ExpectedCause, Load, Rates, WAIT_TIMEOUT, container_toml, requires_machines,
    wait_until,
};

const SERVERS: [u8; 2] = [1, 2];
const AGENT: u8 = 3;
/// The causes that the diagnosis is allowed to miss, as [`DiagnosisChecker::finish`] names them.
const KNOWN_MISSES: [&str; 0] = [];
/// The commands of [`repeat`] run while this file exists.
const REPEAT_MARKER: &str = "/root/repeating";
const SETTINGS: &str = "[backup]\nrepository = \"/root/backups/orca\"\n\
                        [[notify]]\nwebhook = \"${secrets.HOOK}\"\nevents = [\"secret_set\"]\n";
/// The dynamic loader expands `$LIB`.
const AGENT_WITH_SKEW: &str = "env 'LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1' FAKETIME=+120 \
                               FAKETIME_DONT_FAKE_MONOTONIC=1 orca server";

#[track_caller]
fn shell(cluster: &Cluster, machine: u8, script: &str) -> String {
    cluster.run(machine, &["sh", "-ec", script]).assert_success().stdout
}

#[track_caller]
fn spawn(cluster: &Cluster, machine: u8, command: &str) {
    shell(cluster, machine, &format!("setsid --fork {command} </dev/null >>/root/spawned.log 2>&1"));
}

/// Runs a script on the second machine every few seconds, so that its symptom stays recent.
#[track_caller]
fn repeat(cluster: &Cluster, script: &str) {
    cluster.write(2, REPEAT_MARKER, "");
    spawn(cluster, 2, &format!("sh -c 'while [ -e {REPEAT_MARKER} ]; do {script}; sleep 2; done'"));
}

/// A command that runs the test application in a service's container on the second machine.
#[track_caller]
fn app_command(cluster: &Cluster, service: &str, options: &str) -> String {
    let id = shell(cluster, 2, &format!("docker ps --quiet --filter label=orca.service={service}"));
    format!("docker exec {options} {} /orca-test-app", id.trim())
}

#[track_caller]
fn deploy_file(cluster: &Cluster, path: &str, content: &str) {
    cluster.write(1, path, content);
    cluster.orca(1, &["deploy", "-y", "-f", path]).assert_success();
}

fn set_secret(cluster: &Cluster, name: &str, value: &str) {
    cluster.orca_on_host(&["secrets", "set", name, "--settings"], value).assert_success();
}

fn pinned_service_toml(name: &str, machine: u8, extra_toml: &str) -> String {
    container_toml(name, "1", &format!("placement = {{ node = \"n{machine}\" }}\n{extra_toml}"))
}

#[test]
fn every_symptom_is_reported_with_its_cause_and_clears_after_the_repair() {
    requires_machines!();
    let cluster = Cluster::start(2, 1);
    cluster.wait_for_voters(1, 2);
    let services = [
        pinned_service_toml("db", AGENT, "volume = [{ name = \"data\", path = \"/data\" }]"),
        pinned_service_toml("busy", 2, "resources = { cpu = 0.1 }"),
        pinned_service_toml("large", 2, "resources = { memory = \"64Mi\" }"),
        pinned_service_toml("popular", 2, "rate_limit = { requests_per_second = 1, burst = 1 }"),
        pinned_service_toml("private", 2, ""),
    ];
    cluster.deploy(1, &services.concat()).assert_success();
    let caller = format!("project = \"other\"\n{}", pinned_service_toml("client", 2, ""));
    deploy_file(&cluster, "/root/other/service.toml", &caller);
    let mut diagnosis = DiagnosisChecker::default();
    diagnosis.check_healthy(&cluster, "new cluster", &SERVERS);

    let firewalls = [
        ("blocked mesh ports", "6881:6884", ExpectedCause::new("link-blocked", "n3 mesh 6881").affecting("db")),
        ("blocked DNS", "53", ExpectedCause::new("dns-failing", "n3 resolve")),
    ];
    for (state, ports, cause) in firewalls {
        let rule = format!("INPUT -p udp --dport {ports} -j DROP");
        shell(&cluster, AGENT, &format!("iptables -I {rule}"));
        diagnosis.check_broken(&cluster, state, &SERVERS, &[cause]);
        shell(&cluster, AGENT, &format!("iptables -D {rule}"));
        diagnosis.check_healthy(&cluster, &format!("after {state}"), &SERVERS);
    }

    test_independent_faults(&cluster, &mut diagnosis);

    // This is last, because `why` shows the restart for ten minutes.
    cluster.machine(AGENT).kill(MachinePart::Machine).unwrap();
    diagnosis.check_broken(&cluster, "power cut", &SERVERS, &[ExpectedCause::unreachable_node(AGENT).affecting("db")]);
    cluster.machine(AGENT).restart().unwrap();
    diagnosis.check_healthy(&cluster, "after the power cut", &SERVERS);
    diagnosis.finish(&KNOWN_MISSES);
}

/// These faults do not cause each other, so they share the time to be detected and to clear.
fn test_independent_faults(cluster: &Cluster, diagnosis: &mut DiagnosisChecker) {
    let webhook_receiver = Collector::at(SocketAddr::from((cluster.testbed().host(), 0)));
    set_secret(cluster, "HOOK", &format!("http://{}/hook", webhook_receiver.address));
    deploy_file(cluster, "/root/settings/cluster.toml", SETTINGS);
    set_secret(cluster, "EVENT", "first");
    wait_until("the first notification", WAIT_TIMEOUT, || !webhook_receiver.requests().is_empty());
    webhook_receiver.set_rejection_status(503);
    set_secret(cluster, "EVENT", "refused");

    // A file is in the place of the repository's parent directory.
    for machine in 1..=AGENT {
        shell(cluster, machine, "rm -rf /root/backups; touch /root/backups");
    }
    let backup = cluster.orca(1, &["backup", "create"]);
    assert_ne!(backup.code, 0, "{backup}");

    cluster.machine(AGENT).kill(MachinePart::Orca).unwrap();
    spawn(cluster, AGENT, AGENT_WITH_SKEW);

    shell(cluster, 2, &format!("{} spin", app_command(cluster, "it/busy", "--detach")));
    // A second process in the container exceeds the limit, and the main process survives.
    let child = app_command(cluster, "it/large", "--detach --env PORT=9000");
    let client = app_command(cluster, "it/large", "");
    repeat(cluster, &format!("{child}; sleep 1; {client} fetch 127.0.0.1:9000 /eat?512"));
    repeat(cluster, &format!("{} fetch private.it:8080 /version", app_command(cluster, "other/client", "")));
    let load = Load::start(
        cluster.target(2, "popular"),
        Rates { keep_alive_rps: 5, new_connection_rps: 5, ..Rates::http_only() },
    );

    let causes = [
        ExpectedCause::new("notification-failed", "sent 503"),
        ExpectedCause::new("backup-failed", "backup failed"),
        ExpectedCause::new("clock-skew", "n3 clock"),
        ExpectedCause::new("cpu-throttled", "cpu limit").affecting("busy"),
        ExpectedCause::new("out-of-memory", "killed memory").affecting("large"),
        ExpectedCause::new("call-denied", "it/private denied"),
        ExpectedCause::new("requests-rejected", "429 rate_limit").affecting("popular"),
    ];
    diagnosis.check_broken(cluster, "independent faults", &SERVERS, &causes);

    webhook_receiver.set_rejection_status(0);
    load.stop();
    shell(cluster, 2, &format!("rm {REPEAT_MARKER}"));
    cluster.machine(AGENT).kill(MachinePart::Orca).unwrap();
    cluster.machine(AGENT).restart().unwrap();
    for service in ["it/busy", "it/large"] {
        cluster.orca(1, &["restart", service, "-y"]).assert_success();
    }
    for machine in 1..=AGENT {
        shell(cluster, machine, "rm /root/backups; mkdir /root/backups");
    }
    wait_until("a successful backup", WAIT_TIMEOUT, || cluster.orca(1, &["backup", "create"]).code == 0);
    // Once the backlog is delivered, the check of notifications has the outcome `unknown`, and suggests `orca notify
    // test`.
    wait_until("a passed check of notifications", WAIT_TIMEOUT, || {
        cluster.orca(1, &["notify", "test"]).assert_success();
        let status = cluster.orca(1, &["status", "--json"]).json();
        let mut checks = status["health"]["checks"].as_array().into_iter().flatten();
        checks.any(|check| check["name"] == "notifications" && check["outcome"] == "passed")
    });
    diagnosis.check_healthy(cluster, "after independent faults", &SERVERS);
}
