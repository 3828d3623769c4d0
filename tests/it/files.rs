//! Auxiliary files that the server cannot write: serving does not depend on them, and each failure is reported.

use std::fs;
use std::process::Command;

use crate::support::{
    CommandOutput, Node, NodeSetup, WAIT_TIMEOUT, container_toml, probe_module_toml, requires_docker, wait_until,
};

/// Blocks the path of a file or directory, so that even root cannot write to it.
fn make_unwritable(path: &std::path::Path) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, "in the way").unwrap();
}

#[test]
#[ignore = "full tier"]
fn modules_are_served_although_logs_and_caches_cannot_be_written() {
    let directory = tempfile::tempdir().unwrap();
    // A directory in the place of the log.
    let access_log = directory.path().join("access.log");
    fs::create_dir(&access_log).unwrap();
    let arguments = vec!["--access-log".to_owned(), access_log.display().to_string()];
    let mut node = Node::prepare(NodeSetup { arguments, ..NodeSetup::default() });

    // Files in the place of directories.
    let agent = node.data_dir().join("agent");
    for name in ["logs", "compiled"] {
        make_unwritable(&agent.join(name));
    }

    node.boot();
    node.deploy(&probe_module_toml("web", "env = { VERSION = \"1\" }")).assert_success();
    assert_eq!(node.get_body("web", "/version").trim(), "1");
    wait_until("the unwritable paths in the status", WAIT_TIMEOUT, || {
        let status = node.orca(&["status"]).stdout;
        ["access.log", "agent/logs", "agent/compiled"].iter().all(|path| status.contains(path))
    });
    let doctor = node.orca(&["doctor"]);
    assert!(doctor.stdout.contains("it cannot write the access log"), "{doctor}");

    // Writing resumes without a restart once the paths are writable.
    fs::remove_dir(&access_log).unwrap();
    for name in ["logs", "compiled"] {
        fs::remove_file(agent.join(name)).unwrap();
    }
    wait_until("the access log to be written", WAIT_TIMEOUT, || {
        node.get_body("web", "/version");
        fs::metadata(&access_log).is_ok_and(|log| log.len() > 0)
    });
}

#[test]
#[ignore = "full tier"]
fn logs_of_replaced_and_failed_replicas_remain_readable() {
    requires_docker!();
    let node = Node::start();
    let web = node.qualified_name("web");
    node.deploy(&container_toml("web", "1", "")).assert_success();
    node.deploy(&container_toml("web", "2", "")).assert_success();
    let failed = node.deploy(&container_toml("web", "2", "env = { EXIT_AT_START = \"7\" }"));
    assert!(failed.code != 0, "{failed}");

    let fatal_line = "fatal: told to exit with 7 at start";
    wait_until("the failed replica to be removed", WAIT_TIMEOUT, || {
        node.status("web")["replicas"].as_array().is_some_and(|replicas| replicas.len() == 1)
    });

    let logs = node.orca(&["logs", &web, "--since", "1h"]);
    let [first, second, third] =
        ["version 1 listening on", "version 2 listening on", fatal_line].map(|words| position_in_output(&logs, words));
    assert!(first < second && second < third, "{logs}");

    let line = logs.stdout.lines().find(|line| line.contains("version 1 listening")).unwrap();
    assert!(line.contains("r1"), "the line names its replica: {line}");
    let first_replica_logs = node.orca(&["logs", &web, "--replica", "r1"]);
    assert!(first_replica_logs.stdout.contains("version 1 listening on"), "{first_replica_logs}");
    assert!(!first_replica_logs.stdout.contains("version 2"), "{first_replica_logs}");

    // The same applies to a module.
    node.deploy(&probe_module_toml("mod", "env = { VERSION = \"1\" }")).assert_success();
    node.deploy(&probe_module_toml("mod", "env = { VERSION = \"2\" }")).assert_success();
    let logs = node.orca(&["logs", &node.qualified_name("mod"), "--since", "1h"]);
    let starts = logs.stdout.lines().filter(|line| line.contains(" starts")).count();
    assert_eq!(starts, 2, "{logs}");
}

fn position_in_output(logs: &CommandOutput, words: &str) -> usize {
    logs.stdout.find(words).unwrap_or_else(|| panic!("{words:?} is missing: {logs}"))
}

#[test]
#[ignore = "full tier"]
fn a_hung_disk_is_reported_by_health_and_why() {
    let node = Node::start();
    node.deploy(&probe_module_toml("web", "env = { VERSION = \"1\" }")).assert_success();
    // A write to a pipe without a reader blocks, as on a hung disk.
    let check = node.data_dir().join("disk-check");
    drop(fs::remove_file(&check));
    assert!(Command::new("mkfifo").arg(&check).status().unwrap().success());
    wait_until("the health check to fail", WAIT_TIMEOUT, || !node.is_healthy());

    let why = node.orca(&["why", &node.qualified_name("web")]);
    assert!(why.stdout.contains("has not answered for"), "{why}");
    assert_eq!(node.get_body("web", "/version").trim(), "1", "running services are still served");
    drop(fs::read(&check).unwrap());
    fs::remove_file(&check).unwrap();
    wait_until("the health check to pass again", WAIT_TIMEOUT, || node.is_healthy());
}
