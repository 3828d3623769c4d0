//! Services with several volumes: exclusions, warnings, check commands and restores.

use std::fs;
use std::path::PathBuf;

use serde_json::Value;

use super::{BackupFixture, VOLUME};
use crate::support::{Node, WAIT_TIMEOUT, container_toml, docker, requires_docker, wait_until};

const WAL: &str = "[[service.volume]]\nname = \"wal\"\npath = \"/wal\"\n";
const CACHE: &str = "[[service.volume]]\nname = \"cache\"\npath = \"/cache\"\nbackup = false\n";

fn mount_point(docker_volume: &str) -> PathBuf {
    docker(&["volume", "inspect", "--format", "{{.Mountpoint}}", docker_volume]).trim().into()
}

/// The snapshots that `orca backup create` reports.
fn create_backup(fixture: &BackupFixture, extra: &[&str]) -> Vec<Value> {
    let output = fixture
        .node
        .orca(&[&["backup", "create", &fixture.node.qualified_name("web"), "--json"], extra].concat())
        .assert_success();
    let steps = output.stdout.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    steps.filter_map(|step| step.get("made").cloned()).collect()
}

#[test]
#[ignore = "full tier"]
fn all_volumes_are_restored_from_one_instant_and_the_replaced_data_is_kept() {
    requires_docker!();
    let fixture = BackupFixture::start("pause_secs = 60\n");
    let node = &fixture.node;
    let web = fixture.node.qualified_name("web");
    let before = "[service.backup]\nbefore = [\"/orca-test-app\", \"write\", \"/data/dump\"]\n";

    node.deploy(&container_toml("web", "1", &format!("{VOLUME}{WAL}{CACHE}{before}"))).assert_success();
    let rows =
        [fixture.volume(), mount_point(&format!("orca-{}.wal", node.project()))].map(|volume| volume.join("row"));
    write_all_files(&rows, "first");
    let set = create_backup(&fixture, &[]);
    assert_eq!((set.len(), &set[0]["at"]), (2, &set[1]["at"]), "{set:?}");
    assert!(set.iter().all(|snapshot| snapshot["copied"] == "frozen"), "{set:?}");
    node.orca(&["status", &web]).assert_success().assert_stdout_contains(&["cache: not backed up"]);

    write_all_files(&rows, "second");
    assert_eq!(create_backup(&fixture, &["--exclude", "wal"]).len(), 1);
    node.orca(&["backup", "create", &web, "--exclude", "wall"])
        .assert_exit_code(2)
        .assert_stderr_contains(&["no volume `wall`"]);

    let restored =
        node.orca(&["backup", "restore", &web, "-y", "--snapshot", set[1]["id"].as_str().unwrap()]).assert_success();
    assert_eq!(node.status("web")["ready"], 1);
    assert_eq!(rows.each_ref().map(|row| fs::read_to_string(row).unwrap()), ["first", "first"]);

    let kept = restored.stderr.split("is kept in the Docker volume ").skip(1);
    let kept =
        kept.map(|rest| fs::read_to_string(mount_point(rest.split_whitespace().next().unwrap()).join("row")).unwrap());
    assert_eq!(Vec::from_iter(kept), ["second", "second"], "{restored}");

    let undo = restored.stderr.lines().find_map(|line| line.split_once("to undo the restore: orca ")).unwrap().1;
    node.orca(&undo.split_whitespace().chain(["-y"]).collect::<Vec<_>>()).assert_success();
    assert_eq!(node.status("web")["ready"], 1);
    let listed = node.orca(&["volume", "ls", "--json"]).json();
    let current = listed["volumes"].as_array().unwrap().iter().map(|volume| &volume["location"]["docker"]);
    // The cache volume has no row.
    let current = current.filter_map(|name| fs::read_to_string(mount_point(name.as_str()?).join("row")).ok());
    assert_eq!(Vec::from_iter(current), ["second", "second"], "{listed}");
}

fn write_all_files(rows: &[PathBuf], text: &str) {
    rows.iter().for_each(|row| fs::write(row, text).unwrap());
}

#[test]
#[ignore = "full tier"]
fn a_missing_volume_is_not_backed_up_and_can_be_restored_after_a_rename() {
    requires_docker!();
    let fixture = BackupFixture::start("keep = { last = 1 }\n");
    let node = &fixture.node;
    let web = fixture.node.qualified_name("web");
    node.deploy(&container_toml("web", "1", VOLUME)).assert_success();
    fs::write(fixture.volume().join("row"), "precious").unwrap();
    create_backup(&fixture, &[]);

    let renamed = container_toml("web", "1", &VOLUME.replace("\"data\"", "\"store\""));
    node.deploy(&renamed).assert_exit_code(6).assert_stderr_contains(&["orca volume rename", "--allow-empty-volumes"]);
    node.orca(&["volume", "rename", "data", "store"]).assert_success();
    node.deploy(&renamed).assert_success();

    node.orca(&["stop", &web]).assert_success();
    docker(&["volume", "rm", &format!("orca-{}.data", node.project())]);
    let _starting = node.start_orca(&["start", &web]);
    wait_until("a missing volume", WAIT_TIMEOUT, || {
        node.orca(&["volume", "ls"]).assert_success().stdout.contains("missing")
    });

    node.orca(&["backup", "create", &web]).assert_exit_code(1).assert_stdout_contains(&["it is missing on its node"]);
    node.orca(&["backup", "restore", &web, "-y"]).assert_success();
    assert_eq!(node.get_body("web", "/file?/data/row"), "precious");
}

#[test]
#[ignore = "full tier"]
fn a_drill_runs_the_check_on_a_copy_and_a_copy_without_a_pause_is_a_warning() {
    requires_docker!();
    let fixture = BackupFixture::start("");
    let node = &fixture.node;
    let web = fixture.node.qualified_name("web");
    deploy_with_check(node, "\"write\", \"/data/checked\"");
    node.orca(&["backup", "create", &web])
        .assert_success()
        .assert_stdout_contains(&["warning: not a point-in-time copy"]);
    node.orca(&["status", &web]).assert_success().assert_stdout_contains(&["warning: not a point-in-time copy"]);
    node.orca(&["events", &web]).assert_success().assert_stdout_contains(&["not a point-in-time copy"]);

    node.orca(&["backup", "drill", &web]).assert_success().assert_stdout_contains(&["restorable as of"]);
    assert!(!fixture.volume().join("checked").exists());
    deploy_with_check(node, "\"exit\", \"3\"");
    node.orca(&["backup", "drill", &web])
        .assert_exit_code(1)
        .assert_stdout_contains(&["the check command exited with 3"]);
    let filter = format!("name=orca-{}.", node.project());
    assert_eq!(docker(&["volume", "ls", "--quiet", "--filter", &filter]).lines().count(), 1);
}

fn deploy_with_check(node: &Node, check: &str) {
    let backup = format!("[service.backup]\npause_secs = 0\ncheck = [\"/orca-test-app\", {check}]\n");
    node.deploy(&container_toml("web", "1", &format!("{VOLUME}{backup}"))).assert_success();
}

#[test]
#[ignore = "full tier"]
fn a_host_directory_and_an_image_volume_are_restored_together() {
    requires_docker!();
    let temporary = tempfile::tempdir().unwrap();
    let host = temporary.path().join("db");
    fs::create_dir(&host).unwrap();
    let fixture = BackupFixture::start(&format!("[policy]\nallow_host = [\"{}\"]\n", host.display()));
    let node = &fixture.node;
    let web = fixture.node.qualified_name("web");
    let base = format!("orca-{}-base", node.project());
    let tag = format!("volume-{}", node.project());
    docker(&["create", "--name", &base, "orca-test/app:1"]);
    docker(&["commit", "--change", "VOLUME /store", &base, &format!("orca-test/app:{tag}")]);
    docker(&["rm", &base]);
    let mount = format!("volume = {{ host = \"{}\", path = \"/host\", backup = true }}", host.display());
    node.deploy(&container_toml("web", &tag, &format!("pull_policy = \"never\"\nuser = \"0\"\n{mount}")))
        .assert_success();
    node.orca(&["exec", &web, "--", "/orca-test-app", "write", "/store/row"]).assert_success();
    wait_until("the records of both volumes", WAIT_TIMEOUT, || list_volumes(node).len() == 2);

    let image =
        list_volumes(node).iter().find_map(|volume| volume["location"]["docker"].as_str().map(mount_point)).unwrap();
    let rows = [host.join("row"), image.join("row")];
    write_all_files(&rows, "first");
    assert_eq!(create_backup(&fixture, &[]).len(), 2);

    write_all_files(&rows, "second");
    node.orca(&["backup", "restore", &web, "-y"]).assert_success();
    assert_eq!([node.get_body("web", "/file?/host/row"), node.get_body("web", "/file?/store/row")], ["first", "first"]);
    for volume in list_volumes(node) {
        let copy = &volume["retained"][0];
        let on_host = copy["location"]["host"].as_str().map(PathBuf::from);
        assert_eq!(copy["expires"].is_null(), on_host.is_some(), "{volume}");
        let kept = on_host.unwrap_or_else(|| mount_point(copy["location"]["docker"].as_str().unwrap()));
        assert_eq!(fs::read_to_string(kept.join("row")).unwrap(), "second");
    }

    node.orca(&["rm", "-y", "--volumes", &web]).assert_success();
    docker(&["rmi", &format!("orca-test/app:{tag}")]);
}

fn list_volumes(node: &Node) -> Vec<Value> {
    node.json(&["volume", "ls"])["volumes"].as_array().unwrap().clone()
}
