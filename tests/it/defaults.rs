//! Commands that could lose or expose data, or report a false success, either do the right thing or change nothing.

use std::fs;
use std::path::Path;

use crate::support::{
    CommandOutput, Node, RunningCommand, WAIT_TIMEOUT, container_ids, container_toml, docker, probe_module_toml,
    requires_docker, wait_until,
};

const EXIT_NOT_FOUND: i32 = 5;
const EXIT_CONFLICT: i32 = 6;
const USES_KEY: &str = "env.KEY = \"${secrets.KEY}\"";

fn orca_in(node: &Node, directory: &Path, arguments: &[&str], input: &str) -> CommandOutput {
    let mut command = node.command();
    command.current_dir(directory).args(arguments);
    RunningCommand::start(command, input.as_bytes()).wait()
}

fn deploy_settings(node: &Node, text: &str, options: &[&str]) -> CommandOutput {
    let file = node.directory().join("settings.d/cluster.toml");
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(&file, text).unwrap();
    node.orca(&[&["deploy", "-y", "-f", file.to_str().unwrap()], options].concat())
}

fn deploy_compose(node: &Node, services: &str) -> CommandOutput {
    let file = node.directory().join("compose.d/compose.yaml");
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(&file, format!("name: {}\nservices: {{{services}}}", node.project())).unwrap();
    node.orca(&["deploy", "-y", "-f", file.to_str().unwrap()])
}

#[test]
fn a_short_name_and_a_secret_stay_in_the_project_of_the_directory() {
    let node = Node::start();
    node.deploy(&probe_module_toml("db", "")).assert_success();
    let staging = node.write(&format!("project = 'staging'\n{}", probe_module_toml("web", "")));
    node.orca(&["deploy", "-y", "-f", staging.to_str().unwrap()]).assert_success();
    let directory = staging.parent().unwrap();

    orca_in(&node, directory, &["rm", "db", "--volumes", "-y"], "")
        .assert_exit_code(EXIT_NOT_FOUND)
        .assert_stderr_contains(&[&node.qualified_name("db")]);
    assert_eq!(node.get_body("db", "/"), "probe\n");

    orca_in(&node, directory, &["secrets", "set", "KEY"], "value").assert_success();
    node.orca(&["secrets", "list", "--project", "staging"]).assert_success().assert_stdout_contains(&["KEY"]);
    assert!(!node.orca(&["secrets", "list", "--global"]).assert_success().stdout.contains("KEY"));
}

#[test]
fn a_replaced_secret_can_be_restored_until_it_is_removed() {
    let node = Node::start();
    node.set_secret("KEY", "old");
    node.deploy(&probe_module_toml("web", USES_KEY)).assert_success();
    let scope = ["KEY", "--project", node.project()];
    node.orca_with_input(&[&["secrets", "set", "--restart"], &scope[..]].concat(), "new").assert_success();
    assert_eq!(node.get_body("web", "/env?KEY"), "new");

    node.orca(&[&["secrets", "restore", "--restart"], &scope[..]].concat()).assert_success();
    assert_eq!(node.get_body("web", "/env?KEY"), "old");

    node.orca(&["rm", "-y", &node.qualified_name("web")]).assert_success();
    node.orca(&[&["secrets", "rm", "-y"], &scope[..]].concat()).assert_success();
    assert_ne!(node.orca(&[&["secrets", "restore"], &scope[..]].concat()).code, 0);
}

#[test]
fn backups_need_an_exported_key_and_a_flag_to_be_removed() {
    let node = Node::start();
    let repository = tempfile::tempdir().unwrap();
    deploy_settings(&node, &format!("[backup]\nrepository = {:?}", repository.path()), &[]).assert_success();
    let names_recovery_file = || node.orca(&["doctor"]).to_string().contains("--recovery-file");
    assert!(names_recovery_file());

    let file = node.directory().join("recovery.toml");
    node.orca(&["backup", "key", "--recovery-file", file.to_str().unwrap()]).assert_success();
    assert!(names_recovery_file(), "a file on a node is lost with the cluster");
    node.orca(&["backup", "key", "--recovery-file", "-"]).assert_success();
    assert!(!names_recovery_file());

    deploy_settings(&node, "", &[]).assert_exit_code(EXIT_CONFLICT).assert_stderr_contains(&["[backup]"]);
    deploy_settings(&node, "", &["--remove-settings"]).assert_success();
}

#[test]
#[ignore = "full tier"]
fn a_one_off_command_reads_the_data_of_its_service_and_leaves_no_log() {
    requires_docker!();
    let node = Node::start();
    let base = format!("orca-{}-base", node.project());
    let image = format!("orca-test/busybox:volume-{}", node.project());
    docker(&["create", "--name", &base, "orca-test/busybox:1", "true"]);
    docker(&["commit", "--change", "VOLUME /store", &base, &image]);
    let keys = "command = ['httpd', '-f']\npull_policy = 'never'\nvolume = { name = 'data', path = '/data' }";
    node.deploy(&format!("[[service]]\nname = 'db'\nimage = '{image}'\n{keys}"))
        .assert_success()
        .assert_stderr_contains(&["no backups are taken"]);
    let name = node.qualified_name("db");
    let shell = |verb: &str, script: &str| node.orca(&[verb, &name, "--", "sh", "-c", script]);

    shell("exec", "echo card-1 >/data/row; echo card-2 >/store/row").assert_success();
    assert_eq!(shell("run", "cat /data/row /store/row").assert_success().stdout, "card-1\ncard-2\n");
    for path in ["/data/new", "/store/new"] {
        shell("run", &format!("touch {path}")).assert_exit_code(1).assert_stderr_contains(&["orca exec"]);
    }
    for command in [&["logs"][..], &["job", "logs"], &["job", "history"]] {
        let shown = node.orca(&[command, &[&name]].concat());
        assert!(!shown.to_string().contains("card-"), "{shown}");
    }

    node.orca(&["stop", "-y", &name]).assert_success();
    shell("run", "touch /data/new /store/new").assert_success();
    node.orca(&["rm", "-y", "--volumes", &name]).assert_success();
    docker(&["rmi", &image]);
}

#[test]
#[ignore = "full tier"]
fn a_failed_deploy_has_an_error_status_and_a_failed_restart_restores_the_secret() {
    requires_docker!();
    let node = Node::start();
    node.set_secret("CODE", "none");
    let file = container_toml("web", "1", "env.EXIT_AT_START = \"${secrets.CODE}\"");
    let deploy = |file: &str| node.api("PUT", &format!("/api/v1/projects/{}?wait=true", node.project()), file);
    assert_eq!(deploy(&file).status, 200);

    let failed = deploy(&container_toml("web", "1", "env.EXIT_AT_START = \"3\""));
    assert_eq!((failed.status, failed.json()["result"]["status"].as_str()), (422, Some("failed")));

    wait_until("the rollback", WAIT_TIMEOUT, || node.status("web")["rollout"].is_null());
    assert_ne!(
        node.orca_with_input(&["secrets", "set", "CODE", "--project", node.project(), "--restart"], "3").code,
        0
    );
    wait_until("the rollback", WAIT_TIMEOUT, || node.status("web")["rollout"].is_null());
    node.orca(&["restart", &node.qualified_name("web")]).assert_success();
}

#[test]
#[ignore = "full tier"]
fn a_compose_server_that_exits_with_0_is_a_finding_and_replaces_no_other() {
    requires_docker!();
    let node = Node::start();
    let server =
        |variables: &str| format!("web: {{image: 'orca-test/app:1', expose: [8080], environment: {{{variables}}}}}");
    deploy_compose(&node, &server("")).assert_success();
    let serving = container_ids(&node, "web");

    let update = deploy_compose(&node, &server("EXIT_AT_START: 0"));
    assert!(update.code != 0 && update.to_string().contains("exited with code 0"), "{update}");
    wait_until("the rollback", WAIT_TIMEOUT, || container_ids(&node, "web") == serving);

    node.orca(&["rm", "-y", &node.qualified_name("web")]).assert_success();
    deploy_compose(&node, &server("EXIT_AT_START: 0"));
    wait_until("a failed check", WAIT_TIMEOUT, || {
        let doctor = node.orca(&["doctor"]);
        doctor.code == 1 && doctor.to_string().contains("nothing serves its port")
    });
}

#[test]
#[ignore = "full tier"]
fn an_empty_directory_in_place_of_a_disk_is_not_mounted() {
    requires_docker!();
    let node = Node::start();
    let root = tempfile::tempdir().unwrap();
    let (data, disk) = (root.path().join("data"), root.path().join("disk"));
    fs::create_dir(&data).unwrap();
    fs::write(data.join("row"), "a line\n").unwrap();
    deploy_settings(&node, &format!("policy.allow_host = [{data:?}]"), &[]).assert_success();
    let mount = format!("volume = {{ host = {data:?}, path = '/store' }}");
    node.deploy(&container_toml("db", "1", &mount)).assert_success();
    let has_status = |status: &str| node.json(&["volume", "ls"])["volumes"][0]["status"] == status;
    wait_until("a record", WAIT_TIMEOUT, || has_status("ready"));

    let name = node.qualified_name("db");
    node.orca(&["stop", "-y", &name]).assert_success();
    fs::rename(&data, &disk).unwrap();
    fs::create_dir(&data).unwrap();
    node.orca(&["start", "--detach", &name]);
    wait_until("a missing volume", WAIT_TIMEOUT, || has_status("missing"));
    assert_ne!(node.status("db")["ready"], 1);

    fs::rename(&disk, &data).unwrap();
    wait_until("the data", WAIT_TIMEOUT, || node.get("db", "/file?/store/row").is_ok_and(|got| got.body == "a line\n"));
}
