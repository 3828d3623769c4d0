//! Read-only commands on the survivor of two servers.

use orca_test_bed::MachinePart;
use serde_json::Value;

use crate::support::{
    Cluster, DiagnosisChecker, ExpectedCause, LinearizabilityRecorder, WAIT_TIMEOUT, container_toml, requires_machines,
    wait_until,
};

#[test]
fn the_survivor_of_two_servers_serves_stale_reads() {
    requires_machines!();
    let cluster = Cluster::start(2, 0);
    cluster.wait_for_voters(2, 2);
    cluster.deploy(2, &container_toml("web", "1", "")).assert_success();
    let current = cluster.orca(2, &["status", "--json"]).assert_success().json();
    assert_eq!(current["stale"], Value::Null);
    let recorder = LinearizabilityRecorder::start(&cluster, &[1, 2]);
    let mut diagnosis = DiagnosisChecker::default();

    cluster.machine(1).kill(MachinePart::Machine).unwrap();
    wait_until("the lost server to be unknown", WAIT_TIMEOUT, || {
        let listing = cluster.orca(2, &["nodes", "--json"]);
        listing.code == 11 && listing.stdout.contains(r#""condition":"unknown""#)
    });
    let status = cluster
        .orca(2, &["status", "--json"])
        .assert_exit_code(11)
        .assert_stderr_contains(&["stale", "n2", "log index"])
        .json();
    assert_eq!(status["stale"], true);
    assert_eq!(status["nodes"][0]["condition"], "unknown");
    assert_eq!(status["nodes"][1]["condition"], "alive");
    assert_eq!(status["services"][0]["state"], "unknown");
    assert_eq!(status["services"][0]["replicas"][0]["phase"], "unknown");

    for read in ["why web", "ask", "history web", "token list", "volume ls", "backup list", "job ls"] {
        let arguments: Vec<&str> = read.split(' ').chain(["--json"]).collect();
        assert_eq!(cluster.orca(2, &arguments).assert_exit_code(11).json()["stale"], true, "{read}");
    }

    let events = cluster.orca(2, &["events", "--json"]).assert_exit_code(11).json_lines();
    assert!(events.iter().all(|line| line["stale"] == true), "{events:?}");
    assert_eq!(events.last().unwrap()["exit_code"], 11);

    assert_eq!(cluster.orca(2, &["stop", "web", "--json"]).assert_exit_code(11).stdout, "");
    cluster.orca(2, &["doctor"]).assert_exit_code(1).assert_stdout_contains(&["✖ quorum"]);
    cluster
        .orca(2, &["snapshot", "save", "/var/lib/orca/state"])
        .assert_success()
        .assert_stderr_contains(&["log index"]);
    diagnosis.check_broken(&cluster, "no quorum", &[2], &[ExpectedCause::no_quorum().affecting("web")]);

    cluster.machine(2).kill(MachinePart::Orca).unwrap();
    cluster.machine(2).restart().unwrap();
    wait_until("stale reads after a restart", WAIT_TIMEOUT, || {
        cluster.orca(2, &["status", "--json"]).stdout.contains(r#""stale":true"#)
    });
    cluster.orca(2, &["history", "web"]).assert_exit_code(11).assert_stdout_contains(&["v1"]);
    cluster
        .orca(2, &["snapshot", "save", "--force", "/var/lib/orca/state"])
        .assert_success()
        .assert_stderr_contains(&["log index"]);

    cluster.machine(1).restart().unwrap();
    recorder.finish();
    diagnosis.check_healthy(&cluster, "quorum restored", &[1, 2]);
    diagnosis.finish(&[]);
}
