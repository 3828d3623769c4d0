//! The prompts, roles and failures of `orca node add`. `cargo xtask long node-add` runs this test.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

#[path = "source/workstation.rs"]
mod workstation;

use std::fs;
use std::process::Command;

use orca_test_bed::Init;
use serde_json::{Value, json};

use crate::support::{Cluster, CommandOutput, orca_binary};
use crate::workstation::{BARE_MACHINE, REMOVE_ORCA, Workstation};

#[test]
fn the_command_prompts_assigns_roles_and_continues_after_failures() {
    let machines = Cluster::create_machines(3, Init::Systemd);
    let workstation = Workstation::connect(&machines);
    machines.shell(1, REMOVE_ORCA);
    machines.shell(2, REMOVE_ORCA);
    machines.shell(2, BARE_MACHINE);

    node_add(&workstation, "-y -o UserKnownHostsFile=/dev/null host1")
        .assert_exit_code(10)
        .assert_stderr_contains(&["Host key verification failed"]);
    node_add(&workstation, "-y --acme-email ops host1")
        .assert_exit_code(2)
        .assert_stderr_contains(&["invalid --acme-email"]);
    let plan = ["create the cluster", "Docker packages", "in ufw", "join the cluster", "confirmation is required"];
    node_add(&workstation, "host1 anna@host2").assert_exit_code(2).assert_stderr_contains(&plan);
    machines.shell(1, "test ! -e /usr/local/bin/orca");

    // No service has a domain, so the cluster does not contact the CA.
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &format!("'{}' node add host1", orca_binary().display()), "/dev/null"]);
    let prompts = ["E-mail address", "not an e-mail address", "Apply the plan?"];
    workstation.run(terminal, "ops\nops@example.test\ny\n").assert_success().assert_stdout_contains(&prompts);
    fs::write(workstation.project().join("cluster.toml"), "[cluster]\nacme_email = \"ops@example.test\"\n").unwrap();
    workstation.orca("plan --exit-code -f cluster.toml").assert_success();

    let both = "-y host1 anna@host2";
    node_add(&workstation, both)
        .assert_exit_code(1)
        .assert_stderr_contains(&["E: Failed to fetch", "repeat this command"]);
    machines.shell(2, "rm /root/offline && mkdir /var/lib/orca/raft");
    node_add(&workstation, both)
        .assert_exit_code(1)
        .assert_stderr_contains(&["cannot join the cluster on host2", "the data of another cluster"]);
    machines.shell(2, "rmdir /var/lib/orca/raft");
    let added = node_add(&workstation, &format!("{both} --json")).assert_success().json();
    assert_eq!(column(&added["nodes"], "name"), json!(["n1", "n2"]));
    assert_eq!(column(&added["nodes"], "changed"), json!([false, true]));
    assert!(machines.shell(2, "ufw status").contains("6880:6884/udp"));
    assert_eq!(machines.shell(2, "ls -A /usr/local/bin | grep orca"), "orca\n");

    // The current context selects the cluster, whose settings are kept. This machine already has the binary, and an
    // engine without `live-restore`.
    machines.shell(3, r#"echo '{"log-level":"warn"}' > /etc/docker/daemon.json && systemctl restart docker"#);
    let third = node_add(&workstation, "-y --agent --label zone=b --acme-email other@example.test worker=host3")
        .assert_success();
    let third = third
        .assert_stdout_contains(&["worker", "agent"])
        .assert_stderr_contains(&["the cluster already has settings"]);
    assert!(!third.stderr.contains("copy the binary"), "{third}");
    machines.shell(3, "docker info | grep 'Live Restore Enabled: true' && grep log-level /etc/docker/daemon.json");

    workstation.orca("plan --exit-code -f cluster.toml").assert_success();
    let nodes = workstation.orca("nodes --json").assert_success().json()["nodes"].take();
    assert_eq!(column(&nodes, "name"), json!(["n1", "n2", "worker"]));
    assert_eq!(nodes[2]["facts"]["labels"], json!({ "zone": "b" }));

    // Without a change, no confirmation is needed.
    let all = "host1 anna@host2 host3 --json";
    let repeated = node_add(&workstation, all).assert_success().json();
    assert_eq!(column(&repeated["nodes"], "changed"), json!([false, false, false]));
    assert_eq!(repeated["context"], added["context"]);
    let tokens = workstation.orca("token list --json").assert_success().json()["tokens"].take();
    assert_eq!(tokens.as_array().unwrap().len(), 2, "the first admin and one for the context: {tokens}");

    // A stopped node is started, and a lost context is replaced.
    machines.shell(3, "systemctl stop orca");
    fs::remove_dir_all(workstation.home.join(".config")).unwrap();
    let planned = node_add(&workstation, &format!("{all} --dry-run")).assert_success().json();
    assert_eq!(column(&planned["hosts"], "steps"), json!([[], [], ["start Orca"]]));

    node_add(&workstation, &format!("{all} -y --context prod")).assert_success();
    workstation.orca("--context prod nodes").assert_success().assert_stdout_contains(&["worker"]);
    workstation.check_tokens_not_logged(&machines, 2);
}

fn node_add(workstation: &Workstation, line: &str) -> CommandOutput {
    workstation.orca(&format!("node add {line}"))
}

fn column(rows: &Value, key: &str) -> Value {
    rows.as_array().unwrap().iter().map(|row| row[key].clone()).collect()
}
