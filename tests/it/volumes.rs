//! Users' data through restarts, removals and the loss of a volume: with a real engine, and in the simulator, whose
//! invariants must detect a loss of data.

use std::fs;
use std::panic::catch_unwind;

use orca_tests::script;

use crate::support::{Node, WAIT_TIMEOUT, container_ids, container_toml, docker, requires_docker, wait_until};

/// Asserts that the scenario violates this invariant with the fault between its two parts, and none without it.
#[track_caller]
fn assert_caught([before, fault, after]: [&str; 3], invariant: &str) {
    let faulty = format!("nodes 1\n{before}\nsettle\n{fault}\n{after}\nsettle\n");
    let panic = catch_unwind(|| script::run(&faulty)).expect_err("the fault is noticed");
    let message = panic.downcast_ref::<String>().expect("a message");
    assert!(message.lines().next().is_some_and(|line| line.contains(invariant)), "{message}");
    script::run(&faulty.replace(&format!("{fault}\n"), ""));
}

#[test]
fn the_simulator_notices_a_start_without_data() {
    for mount in ["volume=data", "host_path=/srv/db"] {
        let deploy = format!("deploy db image=ok:1 {mount}\nsettle\nwrite db");
        assert_caught([&deploy, "empty-volumes", "restart db"], "starts without row");
    }
}

#[test]
fn the_simulator_notices_two_writers() {
    let [db, pg] = ["db", "pg"].map(|name| format!("deploy {name} image=ok:1 host_path=/srv/{name}"));
    assert_caught([&db, "link-directories", &pg], "both write to");
}

#[test]
fn the_simulator_notices_an_unannounced_deletion() {
    let deploy = "deploy web image=ok:1-volume replicas=2\nsettle\nwrite web";
    assert_caught([deploy, "delete-anonymous-volumes", "restart web"], "is deleted with");
}

fn write(node: &Node, service: &str, path: &str) {
    node.orca(&["exec", &node.qualified_name(service), "--", "/orca-test-app", "write", path]).assert_success();
}

/// The name of the Docker volume of a service's only container.
fn volume_of(node: &Node, service: &str) -> String {
    docker(&["inspect", "--format", "{{range .Mounts}}{{.Name}}{{end}}", &container_ids(node, service)[0]])
}

fn exists(volume: &str) -> bool {
    docker(&["volume", "ls", "--quiet"]).lines().any(|name| name == volume)
}

#[test]
fn an_image_volume_is_kept_from_its_first_file_until_a_command_deletes_it() {
    requires_docker!();
    let node = Node::start();
    let base = format!("orca-{}-base", node.project());
    let tag = format!("volume-{}", node.project());
    docker(&["create", "--name", &base, "orca-test/app:1"]);
    docker(&["commit", "--change", "VOLUME /store", &base, &format!("orca-test/app:{tag}")]);
    let name = node.qualified_name("db");
    let file = container_toml("db", &tag, "pull_policy = \"never\"\nuser = \"0\"");
    node.deploy(&file).assert_success();

    let empty = volume_of(&node, "db");
    node.orca(&["restart", &name]).assert_success();
    assert!(node.last_receipt("db")["gap_ms"].is_null(), "an empty volume does not stop the old replica first");
    assert!(!exists(&empty));

    write(&node, "db", "/store/row");
    node.orca(&["scale", "-y", &name, "2"])
        .assert_exit_code(6)
        .assert_stderr_contains(&["/store", "--allow-empty-volumes"]);
    node.orca(&["restart", &name]).assert_success();
    assert_eq!(node.get_body("db", "/file?/store/row"), "a line\n");
    node.orca(&["status", &name])
        .assert_success()
        .assert_stdout_contains(&["pinned", "ephemeral_paths = [\"/store\"]"]);
    node.orca(&["plan", "--exit-code", "-f", node.write(&file).to_str().unwrap()]).assert_success();

    node.orca(&["rm", "-y", &name]).assert_success();
    node.deploy(&file).assert_success();
    assert_eq!(node.get_body("db", "/file?/store/row"), "a line\n");
    let kept = volume_of(&node, "db");

    let image_volume = node.json(&["volume", "ls"])["volumes"][0]["name"].as_str().unwrap().to_owned();
    let named = format!("{file}\nvolume = {{ name = \"store\", path = \"/store\" }}");
    node.deploy(&named).assert_exit_code(6).assert_stderr_contains(&[&image_volume]);
    node.orca(&["volume", "rename", &image_volume, "store"]).assert_success();

    let moved = format!("moved-{}", node.project());
    docker(&["commit", "--change", "VOLUME /moved", &base, &format!("orca-test/app:{moved}")]);
    node.deploy(&named).assert_success();
    let serving = container_ids(&node, "db");
    let update = named.replace(&tag, &moved);
    node.deploy(&update).assert_exit_code(6).assert_stderr_contains(&["VOLUME /moved instead of /store"]);
    assert_eq!(container_ids(&node, "db"), serving);
    node.deploy_with(&update, &["--allow-empty-volumes"]).assert_success();
    assert_eq!(node.get_body("db", "/file?/store/row"), "a line\n");

    node.orca(&["rm", "-y", "--volumes", &name]).assert_success();
    assert!(!exists(&kept));
    docker(&["rmi", &format!("orca-test/app:{tag}"), &format!("orca-test/app:{moved}")]);
}

#[test]
fn a_host_directory_has_one_writer_and_is_never_deleted() {
    requires_docker!();
    let node = Node::start();
    let host = tempfile::tempdir().unwrap();
    let path = host.path().to_str().unwrap();
    let settings = node.directory().join("cluster.toml");
    fs::write(&settings, format!("[policy]\nallow_host = [\"{path}\"]\n")).unwrap();
    node.orca(&["deploy", "-y", "-f", settings.to_str().unwrap()]).assert_success();
    let mount = format!("user = \"0\"\nvolume = {{ host = \"{path}\", path = \"/store\" }}");
    node.deploy(&container_toml("db", "1", &mount)).assert_success();
    write(&node, "db", "/store/row");

    let since = engine_time();
    node.deploy(&container_toml("db", "2", &mount)).assert_success();
    let label = format!("label=orca.service={}", node.qualified_name("db"));
    let filters = ["--filter", &label, "--filter", "event=die", "--filter", "event=start"];
    let events = docker(
        &[&["events", "--since", &since, "--until", &engine_time(), "--format", "{{.Action}}"][..], &filters].concat(),
    );
    assert_eq!(events, "die\nstart");

    node.orca(&["rm", "-y", "--volumes", &node.qualified_name("db")]).assert_success();
    assert!(host.path().join("row").exists());
}

fn engine_time() -> String {
    docker(&["info", "--format", "{{.SystemTime}}"])
}

#[test]
#[ignore = "full tier"]
fn a_service_waits_for_a_missing_volume_until_it_is_removed() {
    requires_docker!();
    let node = Node::start();
    let name = node.qualified_name("db");
    node.deploy(&container_toml("db", "1", "volume = { name = \"data\", path = \"/data\" }")).assert_success();
    let volume = volume_of(&node, "db");
    node.orca(&["stop", &name]).assert_success();
    wait_until("the container to go", WAIT_TIMEOUT, || {
        node.status("db")["replicas"].as_array().is_some_and(Vec::is_empty)
    });
    docker(&["volume", "rm", &volume]);

    let remove = format!("orca volume rm {}/data", node.project());
    node.orca(&["start", &name]).assert_exit_code(8).assert_stderr_contains(&["is missing", &remove]);
    wait_until("the waiting replica to go", WAIT_TIMEOUT, || {
        node.status("db")["replicas"].as_array().is_some_and(Vec::is_empty)
    });
    assert!(!exists(&volume));

    node.orca(&["volume", "rm", "-y", &format!("{}/data", node.project())]).assert_success();
    wait_until("the service to start", WAIT_TIMEOUT, || node.status("db")["ready"] == 1);
}
