//! The cluster's own state among its backups: a single server, restored in place.

use std::fs;

use super::{BackupFixture, VOLUME};
use crate::support::{WAIT_TIMEOUT, container_toml, docker, requires_docker, wait_until};

#[test]
fn a_new_server_is_restored_from_the_backups_after_all_servers_are_lost() {
    requires_docker!();
    let mut fixture = BackupFixture::start("");
    let node = &fixture.node;
    let web = node.qualified_name("web");
    let environment = "[service.env]\nWORD = \"${secrets.TOKEN}\"\n";
    node.set_secret("TOKEN", "as it was");
    node.deploy(&container_toml("web", "1", &format!("{VOLUME}{environment}"))).assert_success();
    fs::write(fixture.volume().join("file"), "precious").unwrap();

    // With a service name, only that service's volumes are backed up.
    node.orca(&["backup", "create", &web]).assert_success();
    assert_eq!(node.json(&["backup", "list"])["states"][0]["backups"], serde_json::json!([]));

    let unseal_key = node.unseal_key();
    let key_path = unseal_key.to_str().unwrap();
    node.orca(&["backup", "create"])
        .assert_success()
        .assert_stdout_contains(&["cluster state"])
        .assert_stderr_contains(&["orca backup key", key_path]);
    node.orca(&["backup", "drill"]).assert_success().assert_stdout_contains(&["cluster state  restorable as of"]);
    node.orca(&["backup", "list"]).assert_success().assert_stdout_contains(&["cluster state", "1 backup"]);
    let file = node.directory().join("cluster.orca");
    let to_file = ["backup", "restore", "--state", file.to_str().unwrap()];
    node.orca(&to_file).assert_success().assert_stderr_contains(&["orca snapshot restore", key_path]);

    // Keep what an operator stores elsewhere: the repository, its key and the unseal key. Everything else is deleted.
    let elsewhere = node.directory().join("elsewhere");
    fixture
        .restic(&["restore", "latest", "--path", "/cluster.orca", "--target", elsewhere.to_str().unwrap()])
        .assert_success();
    let saved = elsewhere.join("cluster.orca");
    assert!(fs::read(&saved).unwrap() == fs::read(&file).unwrap(), "Orca and restic read the same");

    fixture.node.kill9();
    let node = &fixture.node;
    let label = format!("label=orca.service={web}");
    for id in docker(&["ps", "--all", "--quiet", "--filter", &label]).lines() {
        docker(&["rm", "--force", "--volumes", id]);
    }

    docker(&["volume", "rm", &format!("orca-{}.data", node.project())]);
    fs::remove_dir_all(node.data_dir()).unwrap();
    fs::remove_dir_all(node.directory().join("identities")).unwrap();
    fs::remove_file(node.contexts_file()).unwrap();

    let data = node.data_dir();
    let proxy = node.proxy_address().to_string();
    let control = node.control_address().to_string();
    let server = ["--data-dir", data.to_str().unwrap(), "--name", "n1", "--http", &proxy, "--listen", &control];
    let restore = [&["snapshot", "restore", saved.to_str().unwrap()], server.as_slice()].concat();
    let restore_hint = format!("orca backup restore {web}");
    node.orca(&restore).assert_success().assert_stderr_contains(&[&restore_hint]);
    fixture.node.boot();

    let node = &fixture.node;
    wait_until("the server to report", WAIT_TIMEOUT, || node.orca(&["why", &web]).stdout.contains(&restore_hint));
    assert!(crate::support::container_ids(node, "web").is_empty(), "the service waits for its data");
    node.orca(&["backup", "create"]).assert_exit_code(1).assert_stdout_contains(&[&restore_hint]);
    node.orca(&["backup", "restore", &web, "-y"]).assert_success();
    wait_until("the service to run again", WAIT_TIMEOUT, || {
        node.get("web", "/version").is_ok_and(|response| response.status == 200)
    });
    assert_eq!(node.get_body("web", "/env?WORD"), "as it was");

    // A lost volume is restored into a Docker volume with a new name.
    assert_eq!(node.get_body("web", "/file?/data/file"), "precious");
    node.orca(&["backup", "create"]).assert_success();
}
