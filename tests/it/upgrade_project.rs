//! Upgrades three machines of the last release with `orca update --ssh`, while clients write to the Compose project in
//! `tests/programs/source/shop` through every node and through a floating address. Its database has a standby. `cargo
//! xtask long upgrade` runs this test.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

#[expect(dead_code, reason = "it is shared with the normal suite, which uses all of it")]
#[path = "acceptance/clients.rs"]
mod clients;
#[expect(dead_code, reason = "it is shared with the normal suite, which uses all of it")]
#[path = "source/workstation.rs"]
mod workstation;

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::SortedSet;
use orca_model::version::ClusterVersion;
use orca_test_bed::Init;

use crate::clients::{Clients, Request, http};
use crate::support::{Cluster, WAIT_TIMEOUT, wait_for, wait_until};
use crate::workstation::{REMOVE_ORCA, Workstation};

const NODES: [u8; 3] = [1, 2, 3];
const API: &str = "api.example.test";
const CONTAINERS: &str =
    "docker ps --quiet --filter label=orca.service | sort | xargs -r docker inspect -f '{{.Id}} {{.State.StartedAt}}'";
const STANDBY: &str = "services: {db: {x-orca: {port: 5432, standby: true}}}\n";

#[test]
fn a_project_with_volumes_backups_and_a_standby_loses_no_request_and_no_row() {
    let released = std::env::var_os("ORCA_TEST_RELEASED_BINARY").expect("run this with `cargo xtask long upgrade`");
    let machines = Cluster::create_machines(3, Init::Systemd);
    machines.load_images(&["orca-test/busybox:1", "orca-test/node:1", "orca-test/postgres:15"]);
    for node in NODES {
        machines.shell(node, REMOVE_ORCA);
    }

    let mut workstation = Workstation::connect(&machines);
    workstation.command_timeout = Some(Duration::from_secs(900));
    let run = |program: &dyn AsRef<Path>, line: &str| {
        let mut command = Command::new(program.as_ref());
        command.args(line.split(' '));
        workstation.run(command, "").assert_success()
    };

    let project = workstation.project();
    run(&"cp", &format!("-RT {}/programs/source/shop .", env!("CARGO_MANIFEST_DIR")));
    fs::write(project.join(".env"), "DB_PASSWORD=database-password\nLICENCE_KEY=licence-key\nRELEASE=1\n").unwrap();
    fs::write(project.join("compose.override.yaml"), STANDBY).unwrap();
    let floating = Ipv4Addr::new(10, 77, machines.testbed().slot(), 100);
    let settings = format!("backup.repository = '/srv/shared/backups'\nfloating_address.addresses = ['{floating}']\n");
    fs::write(workstation.home.join("cluster.toml"), settings).unwrap();
    run(&released, "node add -y host1 host2 host3");
    machines.wait_for_voters(1, NODES.len());
    run(&released, "deploy");
    run(&released, "deploy -f ../cluster.toml");

    let addresses = Vec::from_iter(NODES.map(|node| machines.machine(node).address()).into_iter().chain([floating]));
    wait_until("the floating address", WAIT_TIMEOUT, || http(floating, 80, API, "GET /").is_ok());
    let primary = wait_for_standby(&machines);
    let get = |line: &str| http(addresses[0], 80, API, line).unwrap();
    let rows = || get("GET /orders").lines().map(|id| id.parse().unwrap()).collect::<SortedSet<u64>>();
    get("PUT /uploads/photo.txt?before");
    get("POST /orders/999999");
    run(&released, "backup create");
    let backed_up = rows();

    let write: Arc<Request> = Arc::new(|node, order| http(node, 80, API, &format!("POST /orders/{order}")));
    let writers = Clients::start(&addresses, &write);
    writers.check("the start");
    let containers = || NODES.map(|node| machines.shell(node, CONTAINERS));
    let before = containers();

    let orca = |line: &str| workstation.orca(line).assert_success();
    orca("update -y --snapshot ../before.snapshot --ssh host1 host2 host3")
        .assert_stdout_contains(&["runs on 3 nodes"]);
    writers.check("the update");
    // The version is raised only if the release has an older one.
    wait_until("the newest cluster version", WAIT_TIMEOUT, || {
        orca("nodes --json").json()["cluster_version"] == ClusterVersion::NEWEST.0
    });
    writers.check("the newest cluster version");

    orca("deploy");
    run(&released, "status");
    assert_eq!(containers(), before, "an unchanged project restarts nothing");
    assert_eq!(wait_for_standby(&machines), primary);

    let acknowledged = writers.stop().acknowledged;
    eprintln!("{} writes were acknowledged", acknowledged.len());
    assert_eq!(rows(), &acknowledged | &backed_up);

    // The standby that the release created has every row too.
    orca("standby switchover -y shop/db");
    assert_ne!(wait_for_standby(&machines), primary);
    assert_eq!(rows(), &acknowledged | &backed_up);
    assert_eq!(get("GET /uploads/photo.txt"), "before");

    // The backup of the release is restored, and the repository accepts new ones.
    get("PUT /uploads/photo.txt?after");
    for service in ["shop/db", "shop/uploads"] {
        orca(&format!("backup restore -y {service}"));
    }
    wait_until("the restored database", WAIT_TIMEOUT, || http(addresses[0], 80, API, "GET /orders").is_ok());
    assert_eq!((rows(), get("GET /uploads/photo.txt")), (backed_up, "before".to_owned()));
    orca("backup create");
    orca("backup drill");
}

/// Waits until the standby has every commit, and returns the node of the primary.
fn wait_for_standby(machines: &Cluster) -> String {
    let primary = wait_for("the state `protected`", WAIT_TIMEOUT, || {
        let status = machines.orca(1, &["status", "--json"]).json();
        let standby = &status["services"].as_array()?.iter().find(|service| service["name"] == "shop/db")?["standby"];
        (standby["state"] == "protected").then(|| standby["primary_node"].to_string())
    });
    primary.0
}
