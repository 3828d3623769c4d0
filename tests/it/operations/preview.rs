//! Previews from a project's directory and from a pull request.

use serde_json::{Value, json};

use super::install::{Installation, json_array};
use super::project::{NOTE_PATH, Project};
use crate::support::{RunningCommand, WAIT_TIMEOUT, signature, wait_for, wait_until};

fn has_preview(install: &Installation, project: &str) -> bool {
    json_array(&install.json(&["env", "list"])["previews"]).iter().any(|preview| preview["from"] == project)
}

/// The number that the application has written to a file of its volume.
fn read_number(install: &Installation, host: &str, file: &str) -> u64 {
    let (number, _) = wait_for(&format!("a number in the file {file} of {host}"), WAIT_TIMEOUT, || {
        install.get(host, &format!("/file?/data/{file}"))?.parse::<u64>().ok()
    });
    number
}

/// The fields that change if the project's volume or replica is replaced, moved or restarted.
fn identity(project: &Project<'_>) -> Value {
    let volume = project.volume();
    let status = project.status();
    let replica = &status["replicas"][0];
    json!([volume["id"], volume["location"], volume["generation"], replica["id"], replica["restarts"]])
}

/// Asserts that the source of a preview still receives writes, and has its original data and identity.
fn assert_undisturbed(install: &Installation, source: &Project<'_>, original_identity: &Value) {
    let written = read_number(install, &source.host, "z");
    wait_until("further writes to the source", WAIT_TIMEOUT, || read_number(install, &source.host, "z") > written);
    source.wait_for_note("original");
    assert_eq!(identity(source), *original_identity);
}

pub fn with_data(install: &Installation) {
    const COPY: &str = "pr-1.shop.test";
    let shop = Project::with_volume(install, "shop", "");

    // The writer keeps writing the next number to `a`, and then to `z`.
    let mut writer_command = install.client(1);
    writer_command.args(["exec", &shop.service, "--", "/orca-test-app", "step", "/data"]);
    let _writer = RunningCommand::start(writer_command, b"");
    let original_identity = identity(&shop);
    let earlier = read_number(install, &shop.host, "z");

    shop.in_directory("orca env create pr-1 --with-data")
        .assert_success()
        .assert_stdout_contains(&[COPY])
        .assert_stderr_contains(&["/data is a copy of"]);
    install.wait_for_body(COPY, NOTE_PATH, "original");
    let first = read_number(install, COPY, "a");
    let last = read_number(install, COPY, "z");
    assert!(first == last || first == last + 1, "the files are from different instants: {first} and {last}");
    assert!(last >= earlier, "the copy ends at {last}, but {earlier} was written before it");

    let write = ["exec", "shop-pr-1/shop", "--", "/orca-test-app", "write", "/data/note"];
    install.cluster.orca(1, &write).assert_success();
    install.wait_for_body(COPY, NOTE_PATH, "a line");
    assert_undisturbed(install, &shop, &original_identity);
    assert_eq!(read_number(install, COPY, "a"), first, "a write to the source reached the copy");

    shop.in_directory("orca env rm pr-1 -y").assert_success();
    wait_until("the removal of the preview and its volume", WAIT_TIMEOUT, || {
        !has_preview(install, "shop") && install.volumes().iter().all(|volume| volume["name"] != "shop-pr-1/data")
    });
    assert_undisturbed(install, &shop, &original_identity);

    // The writer may outlive its client.
    install.cluster.orca(1, &["stop", "-y", &shop.service]).assert_success();
}

pub fn of_pull_request(install: &Installation) {
    const PREVIEW: &str = "pr-2.site.test";
    let site = Project::stateless(install, "site");
    let image = "site=orca-test/app:{number}";
    let webhook = install.json(&["webhooks", "add", "myorg/site", "--previews", "site", "--image", image]);
    let (_, path) = webhook["url"].as_str().unwrap().split_once("/api/v1/").unwrap();
    let secret = webhook["secret"].as_str().unwrap();

    deliver_pull_request_event(install, path, secret, "opened", 1);
    install.wait_for_body(PREVIEW, "/version", "2");
    assert!(has_preview(install, "site"));

    deliver_pull_request_event(install, path, secret, "closed", 2);
    wait_until("the removal of the preview", WAIT_TIMEOUT, || {
        !has_preview(install, "site") && install.get(PREVIEW, "/version").is_none()
    });
    install.wait_for_body(&site.host, "/version", "1");
}

/// Sends a signed GitHub event to the webhook at `path`. `second` is the last digit of its timestamp.
fn deliver_pull_request_event(install: &Installation, path: &str, secret: &str, action: &str, second: u8) {
    let repo = json!({"id": 1, "full_name": "myorg/site"});
    let pull_request = json!({
        "number": 2, "updated_at": format!("2026-01-02T03:04:0{second}Z"),
        "head": {"ref": "fix", "sha": "2".repeat(40), "repo": repo},
        "base": {"ref": "main", "repo": repo},
    });
    let body = json!({"action": action, "pull_request": pull_request}).to_string();

    let signature = format!("X-Hub-Signature-256: {}", signature(secret, body.as_bytes()));
    let headers = ["X-GitHub-Event: pull_request", "Content-Type: application/json", signature.as_str()];
    let mut options = vec!["--data-binary", body.as_str(), "--write-out", "%{stderr}status %{http_code}"];
    options.extend(headers.into_iter().flat_map(|header| ["--header", header]));

    // The follower may learn of the webhook slightly later than the leader.
    let (response, _) = wait_for("a server that accepts the signature", WAIT_TIMEOUT, || {
        Some(install.curl(path, &options)).filter(|output| !output.stderr.contains("status 401"))
    });
    response.assert_success().assert_stderr_contains(&["status 202"]);
}
