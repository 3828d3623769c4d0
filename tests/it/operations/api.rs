//! Jobs, backups, volumes and drain over the HTTP API.

use serde_json::{Value, json};

use super::install::{Installation, json_array, machine_number};
use super::project::Project;
use crate::support::{CommandOutput, WAIT_TIMEOUT, wait_for, wait_until};

/// Fails unless the response of a long operation has a step of this kind.
#[track_caller]
fn assert_step(response: &CommandOutput, kind: &str) {
    assert!(response.json_lines().iter().any(|step| step[kind].is_object()), "no step `{kind}`: {response}");
}

pub fn job(install: &Installation) {
    let toml = "[[job]]\nname = \"report\"\nimage = \"orca-test/app:1\"\ncommand = [\"echo\", \"job-output\"]\n";
    let path = format!("services/{}", Project::from_toml(install, "report", toml).service);
    install.api("GET", "jobs", None).assert_stdout_contains(&["report/report"]);

    let started = install.api("POST", &format!("{path}/run"), None).json();
    let (attempt, _) = wait_for(&format!("the result of {started}"), WAIT_TIMEOUT, || {
        let attempts = json_array(&install.api("GET", &format!("{path}/attempts"), None).json()["attempts"]);
        attempts.into_iter().find(|attempt| attempt["number"] == started["attempt"] && !attempt["result"].is_null())
    });
    assert_eq!(attempt["result"]["exited"]["code"], 0, "{attempt}");

    let logs = format!("{path}/logs?replica={}", attempt["replica"]);
    wait_until("the job's output", WAIT_TIMEOUT, || install.api("GET", &logs, None).stdout.contains("job-output"));
}

pub fn backup_and_restore(install: &Installation) {
    let project = Project::with_volume(install, "store", "");
    let path = format!("services/{}/backups", project.service);
    assert_step(&install.api("POST", &path, None), "made");
    let listing = install.api("GET", "backups", None).json();
    let volume = json_array(&listing["volumes"]).into_iter().find(|volume| volume["volume"] == "store/data");
    assert_eq!(volume.map(|volume| json_array(&volume["snapshots"]).len()), Some(1), "{listing}");

    project.write_note("overwritten");
    assert_step(&install.api("POST", &format!("{path}/restore"), None), "restored");
    project.wait_for_note("original");
}

pub fn volume_move(install: &Installation) {
    let project = Project::with_volume(install, "files", "");
    let target = project.machine() % 3 + 1;
    let body = json!({ "to": format!("n{target}") });
    assert_step(&install.api("POST", "volumes/files/data/move", Some(&body)), "moved");

    let listing = install.api("GET", "volumes", None).json();
    let volume = json_array(&listing["volumes"]).into_iter().find(|volume| volume["name"] == "files/data");
    assert_eq!(volume.map(|volume| machine_number(&volume["node"])), Some(target), "{listing}");
    project.wait_for_note("original");
    assert_eq!(project.machine(), target);
}

pub fn drain(install: &Installation) {
    let project = Project::stateless(install, "front");
    let machine = project.machine();

    install.api("POST", &format!("nodes/n{machine}/drain"), None);
    assert_eq!(availability(install, machine), "drain");
    project.wait_until_moved_from(machine);
    install.wait_for_body(&project.host, "/version", "1");

    install.api("POST", &format!("nodes/n{machine}/undrain"), None);
    assert_eq!(availability(install, machine), "serve");
    assert_eq!(Project::pinned(install, "back", machine).machine(), machine);
}

/// Whether the node on this machine serves or is drained, according to the API.
fn availability(install: &Installation, machine: u8) -> Value {
    let nodes = json_array(&install.api("GET", "nodes", None).json()["nodes"]);
    nodes.iter().find(|node| machine_number(&node["name"]) == machine).unwrap()["duty"].clone()
}
