//! This build's binary, started on the data directories that releases wrote.
//!
//! The directories are moved to new paths and addresses. The clock of every process is set to shortly after they were
//! written, so certificates, tokens and previews have the same age in every run.

use std::fs::{self, File};
use std::time::SystemTime;

use orca_model::collections::SortedSet;
use orca_model::version::ClusterVersion;
use serde_json::{Map, Value, json};

use super::compare::walk;
use super::release::{FORMAT_1, FORMAT_2, FORMAT_3, FORMAT_4, FORMAT_5, PREVIOUS_RELEASE, Release, fixtures};
use crate::support::{HttpResponse, Node, NodeSetup, WAIT_TIMEOUT, docker, requires_docker, wait_for, wait_until};

/// The project that `write-cluster.sh` leaves running.
const PROJECT: &str = "compat";
/// The value of its secret `WORD`.
const SECRET: &str = "written by the release";
/// The address of the first server when it wrote its directory.
const RELEASED_ADDRESS: &str = "127.0.0.1:6880";
/// The dynamic loader expands `$LIB`. The `faketime` command is not used: it fails if a killed process with the same id has
/// left its semaphore behind.
const FAKETIME_LIBRARY: &str = "/usr/$LIB/faketime/libfaketimeMT.so.1";
/// The content of these keys depends on the machine or on timing. The serialization samples in the `formats` module
/// cover their types.
const VOLATILE_KEYS: [&str; 7] = ["facts", "details", "trouble", "waiting", "why", "pulled", "pulling"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Engine {
    Absent,
    Docker,
}

/// Extracts the files of a node. Nothing is started.
fn extract(release: Release, name: &str, engine: Engine) -> Node {
    let written: i64 = release.read("written-at").trim().parse().unwrap();
    let now = i64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
    let mut env = vec![
        ("LD_PRELOAD", FAKETIME_LIBRARY.to_owned()),
        ("FAKETIME", format!("{:+}", written + 600 - now)),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ("NO_FAKE_STAT", "1".to_owned()),
    ];
    if engine == Engine::Absent {
        env.push(("DOCKER_HOST", "unix:///nonexistent/docker.sock".to_owned()));
    }

    let env = env.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    let setup = NodeSetup { env, name: Some(name.to_owned()), ..NodeSetup::default() };
    // On port 8080 the proxy also serves HTTPS, and redirects requests for the fixture's hosts that have certificates.
    let node = std::iter::repeat_with(|| Node::prepare(setup.clone()))
        .find(|node| node.proxy_address().port() != 8080)
        .unwrap();
    release.extract(name, node.directory());

    node
}

/// Points the contexts or the server list of `node` to the new address of the first server.
fn redirect(node: &Node, file: &str, server: &Node) {
    let file = node.directory().join(file);
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.contains(RELEASED_ADDRESS), "{text}");
    fs::write(file, text.replace(RELEASED_ADDRESS, &server.control_address().to_string())).unwrap();
}

fn start_server(release: Release, engine: Engine) -> Node {
    let mut node = extract(release, "n1", engine);
    redirect(&node, "contexts.toml", &node);
    node.boot();
    node
}

/// An agent that is not started blocks a new cluster version, and delays the first rollout by 30 seconds.
fn remove_agent(server: &Node) {
    server.orca(&["node", "rm", "n3", "--force", "--yes"]).assert_success();
}

/// The module `on-NAME` runs only on the node with that name, and responds with the secret.
#[track_caller]
fn wait_for_secret(node: &Node, name: &str) {
    wait_until(&format!("the secret from the module on {name}"), WAIT_TIMEOUT, || {
        node.get(&format!("on-{name}"), "/version").is_ok_and(|response| response.body.trim() == SECRET)
    });
}

/// Runs each line of a list of commands with `--json`. Returns the line and its exit code and last JSON value.
fn run_commands(release: Release, node: &Node, file: &str) -> Vec<(String, i32, Value)> {
    release
        .read(file)
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| run_command(node, line))
        .collect()
}

fn run_command(node: &Node, line: &str) -> (String, i32, Value) {
    let line = line.to_owned();
    let expanded = line.replace("$ADDRESS", &node.control_address().to_string());
    let (command, input) = expanded.split_once(" < ").unwrap_or((&expanded, ""));
    let input = if input.is_empty() { Vec::new() } else { fs::read(node.directory().join(input)).unwrap() };
    let arguments: Vec<&str> = std::iter::once("--json").chain(command.split(' ')).collect();
    let output = node.orca_with_input(&arguments, &String::from_utf8(input).unwrap());

    // Shown when the test fails.
    eprintln!("{output}");
    (line, output.code, output.json_lines().pop().unwrap_or_default())
}

/// Requires the commands in `NAME.commands` to print the values in `NAME.json`.
fn check_values(release: Release, node: &Node, name: &str) {
    let results = run_commands(release, node, &format!("{name}.commands")).into_iter().map(|(line, code, value)| {
        assert_eq!(code, 0, "{line}");
        (line, value)
    });
    release.check_value(&format!("{name}.json"), &Value::Object(results.collect::<Map<_, _>>()));
}

/// Requires the commands in `NAME.commands` to have the exit codes, fields and types in `NAME.txt`.
fn check_shapes(release: Release, node: &Node, name: &str) {
    let mut lines = SortedSet::new();
    for (line, code, value) in run_commands(release, node, &format!("{name}.commands")) {
        lines.insert(format!("{line}: exits {code}"));
        walk("", &value, &VOLATILE_KEYS, &mut |path, value| {
            let kind = match value {
                Value::Null => None,
                Value::Bool(_) => Some("boolean"),
                Value::Number(_) => Some("number"),
                Value::String(_) => Some("string"),
                Value::Array(_) => Some("array"),
                Value::Object(_) => Some("object"),
            };

            lines.insert(format!("{line}: ${path}"));
            lines.extend(kind.map(|kind| format!("{line}: ${path} {kind}")));
        });
    }

    release.check_lines(&format!("{name}.txt.zst"), &lines);
}

/// The type of each metric, and the labels of those that have samples.
fn metrics(node: &Node) -> SortedSet<String> {
    let mut lines = SortedSet::new();
    for line in node.api("GET", "/metrics", "").body.lines() {
        if let Some(declaration) = line.strip_prefix("# TYPE ") {
            lines.insert(declaration.to_owned());
        } else if let Some((name, labels)) = line.split_once('{').filter(|_| !line.starts_with('#')) {
            let labels = labels.split("\",").filter_map(|label| label.split_once('='));
            lines.extend(labels.map(|(label, _)| format!("{name} has the label {label}")));
        }
    }

    lines
}

fn check_stored_data(release: Release) -> Node {
    let node = start_server(release, Engine::Absent);
    wait_for_secret(&node, "n1");
    check_values(release, &node, "stored");
    assert_eq!((status_with_token(&node, "viewer.token"), status_with_token(&node, "revoked.token")), (200, 401));
    if release != FORMAT_1 {
        remove_agent(&node);
    }

    // Rotation decrypts every secret of the project, and a restart needs the result.
    node.orca(&["secrets", "rotate", "--project", PROJECT]).assert_success();
    node.orca(&["restart", "compat/on-n1"]).assert_success();
    wait_for_secret(&node, "n1");
    node
}

/// The HTTP status of an API request with the token in this file.
fn status_with_token(node: &Node, token_file: &str) -> u16 {
    let token = fs::read_to_string(node.directory().join(token_file)).unwrap();
    node.api_as(token.trim(), "GET", "/api/v1/status", "").status
}

/// Without its Raft store a server has only the agent's state file to start replicas from.
fn check_agent_state(release: Release) {
    let mut node = extract(release, "n1", Engine::Absent);
    fs::remove_dir_all(node.data_dir().join("raft")).unwrap();
    node.spawn();
    wait_for_secret(&node, "n1");
}

#[test]
fn a_server_of_format_1_keeps_its_services_secrets_and_tokens() {
    check_stored_data(FORMAT_1);
    check_agent_state(FORMAT_1);
}

/// Declares the tests of a release that supports clusters.
macro_rules! release_tests {
    ($module:ident, $release:ident) => {
        mod $module {
            use super::*;

            #[test]
            fn a_server_keeps_its_services_secrets_and_tokens() {
                check_stored_data($release);
                check_agent_state($release);
            }

            #[test]
            fn a_joined_server_decrypts_secrets_without_an_unseal_key() {
                check_joined_server($release);
            }

            #[test]
            fn a_stopped_cluster_starts_with_this_build_and_reaches_the_newest_version() {
                let (server, _agent) = start_cluster($release);
                wait_for_newest_version(&server);
            }

            #[test]
            fn a_snapshot_restores_a_cluster() {
                check_snapshot_restore($release);
            }

            #[test]
            fn a_backup_restores_a_volume_and_the_cluster_state() {
                requires_docker!();
                check_backup_restore($release);
            }
        }
    };
}

release_tests!(format_2, FORMAT_2);
release_tests!(format_3, FORMAT_3);
release_tests!(format_4, FORMAT_4);
release_tests!(format_5, FORMAT_5);

#[test]
fn a_compose_project_of_format_3_is_unchanged_after_the_version_is_raised() {
    check_compose_project(FORMAT_3);
}

#[test]
fn a_compose_project_of_format_4_is_unchanged_at_the_newest_version() {
    check_compose_project(FORMAT_4);
}

#[test]
fn a_compose_project_of_format_5_is_unchanged_at_the_newest_version() {
    check_compose_project(FORMAT_5);
}

#[test]
fn a_ban_of_format_5_is_in_force_at_the_newest_version() {
    let node = start_server(FORMAT_5, Engine::Absent);
    raise_version(&node);
    wait_until("the ban", WAIT_TIMEOUT, || node.orca(&["bans", "ls"]).stdout.contains("203.0.113.7"));
}

/// Removes the agent, which blocks a raise, and waits until the cluster has the newest version.
fn raise_version(server: &Node) {
    remove_agent(server);
    wait_for_newest_version(server);
}

fn wait_for_newest_version(server: &Node) {
    wait_until("the newest cluster version", WAIT_TIMEOUT, || {
        server.json(&["nodes"])["cluster_version"] == ClusterVersion::NEWEST.0
    });
}

fn check_compose_project(release: Release) {
    let node = start_server(release, Engine::Absent);
    raise_version(&node);

    let plan = node.json(&["plan", "--file", "compose/compose.yaml"]);
    release.check_value("compose-plan.json", &json!({ "changes": plan["changes"], "services": plan["services"] }));
    let volumes = node.json(&["volume", "ls"]);
    release.check_value("volumes.json", &volumes);
}

#[test]
fn an_old_state_is_raised_before_the_first_request_although_a_node_is_absent() {
    for (release, version) in [(FORMAT_2, 1), (FORMAT_3, 2), (FORMAT_4, 3)] {
        let node = start_server(release, Engine::Absent);
        assert_eq!(node.json(&["nodes"])["cluster_version"], ClusterVersion::OLDEST.0);
        let event = format!("cluster version raised from {version} to {}", ClusterVersion::OLDEST);
        node.orca(&["events"]).assert_success().assert_stdout_contains(&[&event]);
    }
}

#[test]
fn a_new_key_is_refused_until_the_version_is_raised() {
    let node = start_server(PREVIOUS_RELEASE, Engine::Absent);
    let new_key = "[[service]]\nname = \"api\"\nimage = \"api:1\"\nreplicas = 0\n\
                   volume = { name = \"data\", path = \"/data\" }\nbackup.allow_inconsistent = true\n";
    let deploy_new_key = || node.deploy_with(new_key, &["--json", "--detach"]);

    let refused = deploy_new_key();
    assert_ne!(refused.code, 0, "{refused}");
    assert!(["needs cluster version 5", "n3"].iter().all(|part| refused.stderr.contains(part)), "{refused}");

    raise_version(&node);
    deploy_new_key().assert_success();
}

fn check_joined_server(release: Release) {
    let mut node = extract(release, "n2", Engine::Absent);
    redirect(&node, "contexts.toml", &node);
    node.spawn();
    wait_until("a healthy server", WAIT_TIMEOUT, || node.is_healthy());
    node.orca(&["secrets", "rotate", "--project", PROJECT]).assert_success();
    node.orca(&["restart", "compat/on-n2"]).assert_success();
    wait_for_secret(&node, "n2");
}

/// Starts the first server and its agent.
fn start_cluster(release: Release) -> (Node, Node) {
    let server = start_server(release, Engine::Absent);
    wait_for_secret(&server, "n1");
    let mut agent = extract(release, "n3", Engine::Absent);
    redirect(&agent, "data/servers", &server);
    agent.spawn();
    wait_for_secret(&agent, "n3");
    (server, agent)
}

#[test]
fn commands_and_metrics_keep_their_fields() {
    let release = PREVIOUS_RELEASE;
    let (server, _agent) = start_cluster(release);
    wait_until("a report of every node and of the requests", WAIT_TIMEOUT, || {
        let nodes = server.json(&["nodes"]);
        nodes["nodes"].as_array().unwrap().iter().all(|node| node["condition"] == "alive")
            && metrics(&server).contains("orca_requests_total has the label service")
    });

    release.check_lines("metrics.txt", &metrics(&server));
    let files = server.directory().join("files");
    fs::create_dir(&files).unwrap();

    let inputs = fs::read_dir(release.path("files")).unwrap().map(|entry| entry.unwrap().path());
    for input in inputs.chain([fixtures().join("../probe.wasm")]) {
        fs::copy(&input, files.join(input.file_name().unwrap())).unwrap();
    }
    check_shapes(release, &server, "json");
}

fn check_snapshot_restore(release: Release) {
    let mut node = extract(release, "n1", Engine::Absent);
    let token = node.directory().join("admin.token");
    let modules = node.directory().join("modules");
    fs::rename(node.token_file(), &token).unwrap();
    fs::rename(node.data_dir().join("modules"), &modules).unwrap();
    fs::remove_dir_all(node.data_dir()).unwrap();

    let control = node.control_address().to_string();
    let mut restore =
        vec!["snapshot", "restore", "final.orca", "--data-dir", "data", "--name", "n1", "--listen", &control];
    // From format 4, the archive has a recovery file, which replaces the unseal key.
    if node.directory().join("recovery.toml").exists() {
        fs::remove_file(node.unseal_key()).unwrap();
        restore.extend(["--recovery-file", "recovery.toml"]);
    }

    node.orca(&restore).assert_success();
    if release == FORMAT_2 {
        // Its snapshots contain no modules.
        fs::rename(modules, node.data_dir().join("modules")).unwrap();
    }

    node.boot();
    wait_for_secret(&node, "n1");
    let token = fs::read_to_string(token).unwrap();
    assert_eq!(node.api_as(token.trim(), "GET", "/api/v1/tokens", "").status, 200);
}

/// Exclusive use of the fixture's project in the Docker engine, whose name is the same in every run.
struct DockerProject {
    _lock: File,
}

impl DockerProject {
    fn claim() -> DockerProject {
        let lock = File::open(std::env::temp_dir()).unwrap();
        lock.lock().unwrap();
        DockerProject::clean();
        DockerProject { _lock: lock }
    }

    fn clean() {
        let filter = format!("name=orca-{PROJECT}[.-]|orca-{PROJECT}$");
        for (kind, list, remove) in [
            ("container", &["ls", "--all"][..], &["rm", "--force", "--volumes"][..]),
            ("network", &["ls"], &["rm"]),
            ("volume", &["ls"], &["rm", "--force"]),
        ] {
            for id in docker(&[&[kind], list, &["--quiet", "--filter", &filter]].concat()).lines() {
                docker(&[&[kind], remove, &[id]].concat());
            }
        }
    }
}

impl Drop for DockerProject {
    fn drop(&mut self) {
        DockerProject::clean();
    }
}

fn check_backup_restore(release: Release) {
    let _project = DockerProject::claim();
    let node = start_server(release, Engine::Docker);
    remove_agent(&node);

    let settings = format!("[backup]\nrepository = \"{}\"\n", node.directory().join("backups").display());
    fs::write(node.directory().join("cluster.toml"), settings).unwrap();
    node.orca(&["deploy", "--yes", "--file", "cluster.toml"]).assert_success();

    node.orca(&["backup", "restore", "--state", "restored.orca"]).assert_success();
    let read = |file: &str| fs::read(node.directory().join(file)).unwrap();
    assert!(read("restored.orca") == read("backed-up.orca"), "the state differs from the one that was backed up");

    node.orca(&["backup", "restore", "compat/db", "--yes"]).assert_success();

    // The fixture pins the id that the test image had when it was written. Every build of the image has another one.
    for service in ["compat/db", "compat/task"] {
        node.orca(&["redeploy", service]).assert_success();
    }

    node.orca(&["start", "compat/db"]).assert_success();
    assert_eq!(read_row(&node).body, SECRET);
    if release == PREVIOUS_RELEASE {
        check_shapes(release, &node, "json-docker");
    }
}

/// Requests the file that the release wrote to the volume of `db`, as soon as that service is ready.
fn read_row(node: &Node) -> HttpResponse {
    wait_for("a ready replica of db", WAIT_TIMEOUT, || {
        node.get("db", "/file?/data/row").ok().filter(|response| response.status != 503)
    })
    .0
}
