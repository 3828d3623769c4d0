//! Rehearses `orca backup recover` on a spare machine while the original cluster runs. `cargo xtask long recovery` tests the
//! recovery of a real application on several machines.

use std::fs;

use orca_test_bed::Init;

use super::outside::{Outside, USE_LOCAL_RESOLVER, modification_times, start_local_resolver};
use crate::source::workstation::Workstation;
use crate::support::{Cluster, container_toml, request, requires_machines};

const SERVICE_KEYS: &str = r#"
volume = { name = "data", path = "/data" }
env = { WORD = "${secrets.WORD}" }
placement = { node = "n1", labels = { disk = "ssd" } }
"#;
const SETTINGS: &str = "[backup]\nrepository = \"/srv/shared/backups\"\n";
const RECOVER: &str = "backup recover -y --recovery-file recovery.toml";

#[test]
#[ignore = "full tier"]
fn one_command_restores_an_isolated_copy_and_can_be_repeated() {
    requires_machines!();
    let machines = Cluster::create_machines(2, Init::Systemd).without_min_healthy();
    machines.shell(2, USE_LOCAL_RESOLVER);
    machines.install(1, &["--label", "disk=ssd"]);
    machines.write(1, "/root/shop/cluster.toml", SETTINGS);
    machines.write(1, "/root/shop/service.toml", container_toml("db", "1", SERVICE_KEYS));
    machines.shell(1, "printf kept | orca secrets set WORD --project shop; orca deploy -y -f /root/shop");
    machines.shell(1, "orca exec shop/db -- /orca-test-app write /data/old; orca backup create");

    machines.shell(1, "orca backup key --recovery-file recovery.toml; test $(stat -c %a recovery.toml) = 600");
    machines.orca(1, &["events"]).assert_stdout_contains(&["recovery file exported"]);
    let workstation = Workstation::connect(&machines);
    let windows_text = format!("\u{feff}{}", machines.shell(1, "cat recovery.toml").replace('\n', "\r\n"));
    fs::write(workstation.project().join("recovery.toml"), windows_text).unwrap();

    let repository = machines.shared_directory().join("backups");
    let times = modification_times(&repository);
    workstation
        .orca(&format!("{RECOVER} host2 host1"))
        .assert_exit_code(6)
        .assert_stderr_contains(&["host1 is a node"]);
    workstation
        .orca(&format!("{RECOVER} host2"))
        .assert_exit_code(6)
        .assert_stderr_contains(&["its server n1 responds", "--rehearsal"]);
    workstation.orca(&format!("{RECOVER} --rehearsal host2")).assert_success();
    assert_eq!(get(&machines, "/file?/data/old"), "a line\n");
    assert_eq!(get(&machines, "/env?WORD").trim(), "kept");

    machines.shell(2, "orca exec shop/db -- /orca-test-app write /data/new");
    let repeated = workstation.orca(&format!("{RECOVER} --rehearsal --json host2")).assert_success().json();
    assert_eq!(repeated["restored"], serde_json::json!([]));
    workstation.orca("backup restore shop/db --if-lost").assert_success();
    assert_eq!(get(&machines, "/file?/data/new"), "a line\n");

    workstation.orca("status").assert_stdout_contains(&["is a rehearsal"]);
    workstation.orca("backup create").assert_exit_code(6);
    assert_eq!(modification_times(&repository), times);

    let outside = Outside::listen(&machines);
    assert_eq!(outside.count_arrivals(&machines, 1), 4);
    assert_eq!(outside.count_arrivals(&machines, 2), 0);
    check_lookups_are_refused(&machines);
}

/// Docker's resolver serves the container that Orca has not created, and Orca's serves the replica.
fn check_lookups_are_refused(machines: &Cluster) {
    start_local_resolver(machines, 2);
    machines.shell(2, "docker network create lookups");

    for program in ["docker run --rm --network=lookups orca-test/app:1", "orca exec shop/db -- /orca-test-app"] {
        let result = machines.shell(2, &format!("{program} reach tcp:outside.example.test.:80"));
        assert!(result.contains("Temporary failure in name resolution"), "{program}: {result}");
    }
}

fn get(machines: &Cluster, path: &str) -> String {
    let target = machines.target(2, "db");
    request(target.address, "GET", path, &[("host", &target.host)], b"").unwrap().body
}
