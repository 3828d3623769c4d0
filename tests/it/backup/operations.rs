//! Concurrent operations on one node, and their cancellation.

use std::fs;

use super::{BackupFixture, VOLUME};
use crate::support::{WAIT_TIMEOUT, container_toml, docker, requires_docker, wait_until};

#[test]
#[ignore = "full tier"]
fn a_restore_finishes_while_another_projects_backup_hangs_and_that_backup_can_be_cancelled() {
    requires_docker!();
    let fixture = BackupFixture::start("");
    let node = &fixture.node;
    let web = node.qualified_name("web");
    let project = format!("{}-other", node.project());
    let slow = format!("{project}/slow");

    let before = "[service.backup]\nbefore = [\"/orca-test-app\", \"sleep\", \"600000\"]\n";
    let service = container_toml("slow", "1", &format!("{VOLUME}{before}"));
    let deploy = node.start_deploy(&format!("project = \"{project}\"\n{service}"), &[]);
    node.deploy(&container_toml("web", "1", VOLUME)).assert_success();
    deploy.wait().assert_success();

    let row = fixture.volume().join("row");
    fs::write(&row, "saved").unwrap();
    node.orca(&["backup", "create", &web]).assert_success();
    fs::write(&row, "overwritten").unwrap();

    let container = docker(&["ps", "--quiet", "--filter", &format!("label=orca.service={slow}")]);
    let backup = node.start_orca(&["backup", "create", &slow]);
    wait_until("the `before` command", WAIT_TIMEOUT, || is_sleeping(&container));
    node.orca(&["backup", "restore", &web, "-y"]).assert_success();
    assert_eq!(fs::read_to_string(&row).unwrap(), "saved");

    let listed = node.json(&["operation", "ls"]);
    let mut operations = listed["operations"].as_array().unwrap().iter();
    let hanging = operations.find(|operation| operation["is_cancellable"] == true).unwrap();
    node.orca(&["operation", "cancel", &hanging["id"].to_string(), "-y"]).assert_success();
    backup.wait().assert_exit_code(1).assert_stderr_contains(&[&format!("the backup of {slow} was cancelled")]);
    wait_until("the end of the `before` command", WAIT_TIMEOUT, || !is_sleeping(&container));
}

fn is_sleeping(container: &str) -> bool {
    docker(&["top", container]).contains("sleep 600000")
}
