//! A stand-in GPU: a script takes the place of `nvidia-smi`, and a CDI specification gives its device a copy of `/dev/null`.

use std::path::Path;

use orca_test_bed::{Init, MachinePart};
use serde_json::json;

use crate::support::{Cluster, Load, Rates, WAIT_TIMEOUT, container_toml, request, wait_until};

/// The directory with the unpacked Debian packages of Docker and containerd.
const DOCKER_ROOT_VARIABLE: &str = "ORCA_TEST_DOCKER_ROOT";
const DOCKER_PROGRAMS: [&str; 4] =
    ["usr/sbin/dockerd", "usr/sbin/docker-proxy", "usr/bin/containerd", "usr/bin/containerd-shim-runc-v2"];
const UUID: &str = "GPU-0a1b2c3d-1111-2222-3333-444455556666";
const DEVICE: &str = "/dev/stand-in-gpu";

#[test]
fn the_only_gpu_reaches_its_container_through_cdi_and_passes_to_the_successor() {
    let cluster = start();
    let device = format!("/file?{DEVICE}");
    cluster.deploy(1, &services("1")).assert_success();
    assert_eq!((response_status(&cluster, "model", &device), response_status(&cluster, "web", &device)), (200, 404));
    cluster.orca(1, &["nodes"]).assert_success().assert_stdout_contains(&["NVIDIA L4 (23034Mi)", "assigned to r"]);

    let load = Load::start(
        cluster.target(1, "model"),
        Rates { keep_alive_rps: 10, new_connection_rps: 5, ..Rates::http_only() },
    );
    load.wait_for_responses(20);
    cluster.deploy(1, &services("2")).assert_success();
    load.wait_for_responses(20);
    let tally = load.stop();
    assert_eq!(tally.failure_count(), 0, "{tally}");
    assert_eq!(response_status(&cluster, "model", &device), 200);
}

fn services(version: &str) -> String {
    container_toml("model", version, "resources.gpu.count = 1") + &container_toml("web", "1", "")
}

fn response_status(cluster: &Cluster, service: &str, path: &str) -> u16 {
    let host = format!("{service}.test");
    request(cluster.target(1, service).address, "GET", path, &[("host", &host)], b"").unwrap().status
}

fn start() -> Cluster {
    let packages = std::env::var(DOCKER_ROOT_VARIABLE).expect("`cargo xtask long scheduling` sets the variable");
    let cluster = Cluster::create_machines(1, Init::Systemd);
    cluster.write(1, "/usr/bin/nvidia-smi", format!("#!/bin/sh\necho '{UUID}, 23034, NVIDIA L4'\n"));
    cluster.run(1, &["chmod", "755", "/usr/bin/nvidia-smi"]).assert_success();
    let edits = json!({"deviceNodes": [{"path": DEVICE, "hostPath": "/dev/null"}]});
    let devices = json!([{"name": UUID, "containerEdits": edits}]);
    let specification = json!({"cdiVersion": "0.5.0", "kind": "nvidia.com/gpu", "devices": devices});
    cluster.write(1, "/etc/cdi/nvidia.json", specification.to_string());

    let machine = cluster.machine(1);
    machine.run("systemctl", &["stop", "docker.socket", "docker", "containerd"]).unwrap();
    machine.kill(MachinePart::Machine).unwrap();
    for program in DOCKER_PROGRAMS {
        machine.replace_file(program, &Path::new(&packages).join(program)).unwrap();
    }

    machine.boot().unwrap();
    cluster.install(1, &[]);
    wait_until("the GPU in `orca nodes`", WAIT_TIMEOUT, || cluster.orca(1, &["nodes"]).stdout.contains(UUID));
    cluster
}
