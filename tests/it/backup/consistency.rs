//! Point-in-time copies on a file system with reflinks, and the reports about backups that are incomplete.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{BackupFixture, VOLUME, assert_same_files};
use crate::support::{
    Node, RunningCommand, WAIT_TIMEOUT, container_toml, requires_docker, requires_machines, wait_until,
};

/// The smallest size that `mkfs.xfs` accepts. About 220 MB of it are free.
const XFS_BYTES: u64 = 300 << 20;
/// More than half of the free space, and not a whole number of blocks.
const LARGE_FILE_BYTES: usize = (130 << 20) + 1_234;

/// A mounted XFS image.
struct XfsMount(PathBuf);

impl XfsMount {
    fn create(directory: &Path) -> XfsMount {
        let image = directory.join("xfs.img");
        let mount_point = directory.join("xfs");
        File::create(&image).unwrap().set_len(XFS_BYTES).unwrap();
        fs::create_dir(&mount_point).unwrap();

        run(Command::new("mkfs.xfs").args(["-q", "-m", "reflink=1"]).arg(&image));
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&mount_point));
        XfsMount(mount_point)
    }
}

impl Drop for XfsMount {
    fn drop(&mut self) {
        run(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Rewrites the last byte of the file with the same value until the command exits, so that the file counts as changed.
fn touch_until_exit(file: &File, command: &mut RunningCommand) {
    wait_until("the end of the backup", 4 * WAIT_TIMEOUT, || {
        file.write_all_at(b"z", LARGE_FILE_BYTES as u64 - 1).unwrap();
        !command.is_running()
    });
}

#[test]
#[ignore = "full tier"]
fn with_reflinks_a_changing_file_is_captured_without_space_for_a_copy() {
    // Mounting a file system needs root, as the machines do.
    requires_machines!();
    let temporary = tempfile::tempdir().unwrap();
    let xfs = XfsMount::create(temporary.path());
    let host = xfs.0.join("data");
    fs::create_dir(&host).unwrap();

    let large = File::create(host.join("large")).unwrap();
    large.write_all_at(&vec![7; LARGE_FILE_BYTES], 0).unwrap();
    for offset in (0..LARGE_FILE_BYTES as u64).step_by(40_000_000) {
        large.write_all_at(&offset.to_le_bytes(), offset).unwrap();
    }

    let fixture = BackupFixture::start(&format!("pause_secs = 60\n[policy]\nallow_host = [\"{}\"]\n", host.display()));
    let node = &fixture.node;
    let mount = format!("volume = {{ host = \"{}\", path = \"/host\", backup = true }}", host.display());
    node.deploy(&container_toml("web", "1", &mount)).assert_success();

    let mut backup = node.start_orca(&["backup", "create", &node.qualified_name("web"), "--json"]);
    touch_until_exit(&large, &mut backup);
    let steps = backup.wait().assert_success().json_lines();
    let snapshot = steps.iter().find_map(|step| step.get("made")).unwrap();
    assert_eq!(snapshot["copied"], "frozen", "{snapshot}");

    let target = node.directory().join("by-restic");
    let id = snapshot["id"].as_str().unwrap();
    fixture.restic(&["restore", id, "--target", target.to_str().unwrap()]).assert_success();
    let restored = fs::read_dir(target.join(node.project())).unwrap().next().unwrap().unwrap().path();
    assert_same_files(&restored, &host);
}

#[test]
#[ignore = "full tier"]
fn a_failed_command_still_stores_the_files_and_a_restore_warns_before_its_prompt() {
    requires_docker!();
    let fixture = BackupFixture::start("pause_secs = 0\n");
    let node = &fixture.node;
    let web = node.qualified_name("web");
    let before = "[service.backup]\nbefore = [\"/orca-test-app\", \"exit\", \"3\"]\n";
    node.deploy(&container_toml("web", "1", &format!("{VOLUME}{before}"))).assert_success();
    fs::write(fixture.volume().join("row"), "first").unwrap();

    node.orca(&["backup", "create", &web])
        .assert_exit_code(1)
        .assert_stdout_contains(&["exited with 3", "has the files"]);
    node.orca(&["status"]).assert_success().assert_stdout_contains(&["backups are failing for 1 volume"]);
    fixture
        .restic(&["dump", "--tag", "in-use,before-failed", "latest", &format!("/{}/data/row", node.project())])
        .assert_success()
        .assert_stdout_contains(&["first"]);

    assert_warning_before_prompt(node, &web, "this backup is not consistent");

    // With a pause, the files are a point-in-time copy.
    node.deploy(&container_toml("web", "1", &format!("{VOLUME}{before}pause_secs = 60\n"))).assert_success();
    node.orca(&["backup", "create", &web]).assert_exit_code(1);
    assert_warning_before_prompt(node, &web, "is incomplete: its pre-backup command failed");
}

/// Without a terminal, the prompt of a restore is an error.
pub(super) fn assert_warning_before_prompt(node: &Node, service: &str, warning: &str) {
    let refused = node.orca(&["backup", "restore", service]).assert_exit_code(2);
    let (before_prompt, _) = refused.stderr.split_once("confirmation is required").unwrap();
    assert!(before_prompt.contains(warning), "{refused}");
}
