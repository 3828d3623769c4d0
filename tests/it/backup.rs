//! Backups of real volumes: Debian's `restic` can read them, and a corrupt backup never replaces a volume.

mod consistency;
mod files;
mod operations;
pub mod outside;
mod postgres;
mod recovery;
mod rehearsal;
mod sets;
mod state;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::support::{
    CommandOutput, Load, Node, Rates, RunningCommand, WAIT_TIMEOUT, container_ids, container_toml, docker, orca_binary,
    requires_docker, wait_until,
};

const VOLUME: &str = "[[service.volume]]\nname = \"data\"\npath = \"/data\"\n";

/// A node, and the local repository that it writes its backups to.
struct BackupFixture {
    node: Node,
    repository: PathBuf,
}

impl BackupFixture {
    fn start(extra: &str) -> BackupFixture {
        let node = Node::start();
        let repository = node.directory().join("backups");
        let settings = node.directory().join("cluster.toml");
        fs::write(&settings, format!("[backup]\nrepository = \"{}\"\n{extra}", repository.display())).unwrap();
        node.orca(&["deploy", "-y", "-f", settings.to_str().unwrap()]).assert_success();
        BackupFixture { node, repository }
    }

    fn volume(&self) -> PathBuf {
        let name = format!("orca-{}.data", self.node.project());
        docker(&["volume", "inspect", "--format", "{{.Mountpoint}}", &name]).trim().into()
    }

    fn restic(&self, arguments: &[&str]) -> CommandOutput {
        let key = self.node.orca(&["backup", "key"]).assert_success();
        let mut command = Command::new("restic");
        command.args(["--no-cache", "--repo"]).arg(&self.repository).args(arguments);
        command.env("RESTIC_PASSWORD", key.stdout.trim()).env("HOME", self.node.directory());
        RunningCommand::start(command, b"").wait()
    }

    fn corrupt_repository(&self) {
        for directory in fs::read_dir(self.repository.join("data")).unwrap() {
            for pack in fs::read_dir(directory.unwrap().path()).unwrap() {
                let pack = pack.unwrap().path();
                let mut bytes = fs::read(&pack).unwrap();
                let middle = bytes.len() / 2;
                bytes[middle] ^= 1;
                fs::write(&pack, bytes).unwrap();
            }
        }
    }
}

fn assert_same_files(left: &Path, right: &Path) {
    let diff = Command::new("diff").args(["--recursive", "--no-dereference"]).arg(left).arg(right).output().unwrap();
    assert!(diff.status.success(), "{}", String::from_utf8_lossy(&diff.stdout));
}

#[test]
fn orca_and_restic_restore_a_volume_and_a_corrupt_repository_is_never_restored() {
    requires_docker!();
    let fixture = BackupFixture::start("keep = { last = 5 }\n");
    let node = &fixture.node;
    let web = node.qualified_name("web");
    let dump = "[service.backup]\nbefore = [\"/orca-test-app\", \"write\", \"/data/dump\"]\n";

    node.deploy(&container_toml("web", "1", &format!("{VOLUME}{dump}"))).assert_success();
    let volume = fixture.volume();
    let random: Vec<u8> = (0..20_000_000_u32).map(|index| (index.wrapping_mul(2_654_435_761) >> 11) as u8).collect();
    fs::write(volume.join("random"), &random).unwrap();
    let created = node.orca(&["backup", "create", &web]).assert_success();
    for expected in ["orca backup key", "/data"] {
        assert!(
            created.stdout.contains(expected) || created.stderr.contains(expected),
            "the output lacks `{expected}`: {created}"
        );
    }
    assert!(volume.join("dump").exists(), "the backup command ran before the copy");

    fixture.restic(&["check", "--read-data"]).assert_success();
    let by_restic = node.directory().join("by-restic");
    fixture.restic(&["restore", "latest", "--target", by_restic.to_str().unwrap()]).assert_success();
    assert_same_files(&by_restic.join(node.project()).join("data"), &volume);

    fs::write(volume.join("random"), "overwritten by mistake").unwrap();
    fs::write(volume.join("later"), "").unwrap();
    node.orca(&["backup", "restore", &web, "-y"]).assert_success();
    assert_same_files(&by_restic.join(node.project()).join("data"), &volume);
    node.orca(&["status", &web])
        .assert_success()
        .assert_stdout_contains(&["copied after the service's backup command"]);

    let before = node.status("web")["replicas"].clone();
    fixture.corrupt_repository();
    fs::write(volume.join("later"), "what is there now").unwrap();
    node.orca(&["backup", "restore", &web, "-y"]).assert_exit_code(1).assert_stderr_contains(&["nothing was changed"]);
    assert_eq!(fs::read_to_string(volume.join("later")).unwrap(), "what is there now");
    assert_eq!(node.status("web")["replicas"][0]["id"], before[0]["id"], "the failed restore stopped no replica");

    node.orca(&["backup", "drill"]).assert_exit_code(1);
    node.orca(&["backup", "list"]).assert_success().assert_stdout_contains(&["cannot be restored"]);
    node.orca(&["status", &web]).assert_success().assert_stdout_contains(&["cannot be restored"]);
    node.orca(&["events", &web]).assert_success();

    node.orca(&["backup", "repair"]).assert_exit_code(1).assert_stdout_contains(&["is corrupt", "cannot be restored"]);
    node.orca(&["backup", "create", &web]).assert_success();
    fixture.restic(&["check", "--read-data"]).assert_success();
    node.orca(&["backup", "drill", &web]).assert_success();
}

#[test]
#[ignore = "full tier"]
fn retention_reports_what_it_deletes_and_a_corrupt_newest_snapshot_is_not_replaced_by_an_older_one() {
    requires_docker!();
    let fixture = BackupFixture::start("keep = { last = 2 }\n");
    let node = &fixture.node;
    let web = node.qualified_name("web");
    node.deploy(&container_toml("web", "1", VOLUME)).assert_success();
    for _ in 0..2 {
        node.orca(&["backup", "create", &web]).assert_success();
    }
    node.orca(&["backup", "create", &web]).assert_success().assert_stderr_contains(&["retention deleted backup"]);
    node.orca(&["events"]).assert_success().assert_stdout_contains(&["retention deleted"]);

    let snapshots = fs::read_dir(fixture.repository.join("snapshots")).unwrap().map(|entry| entry.unwrap());
    let newest = snapshots.max_by_key(|entry| entry.metadata().unwrap().modified().unwrap()).unwrap();
    fs::write(newest.path(), "").unwrap();

    let file = format!("snapshots/{} is corrupt", newest.file_name().display());
    node.orca(&["backup", "list"]).assert_success().assert_stdout_contains(&[file.as_str()]);
    node.orca(&["backup", "restore", &web, "-y"])
        .assert_exit_code(1)
        .assert_stderr_contains(&[file.as_str(), "orca backup repair"]);
}

#[test]
#[ignore = "full tier"]
fn backup_status_and_failures_are_reported() {
    requires_docker!();
    let fixture = BackupFixture::start("");
    let node = &fixture.node;
    let web = node.qualified_name("web");
    node.deploy(&container_toml("web", "1", VOLUME)).assert_success();
    node.orca(&["status", &web]).assert_success().assert_stdout_contains(&["never backed up"]);
    fs::write(fixture.volume().join("file"), "text").unwrap();
    back_up_frozen(node, &web);
    node.orca(&["backup", "drill"]).assert_success().assert_stdout_contains(&["restorable as of"]);
    let listed = node.json(&["backup", "list"]);
    let volume: &Value = &listed["volumes"][0];
    assert!(!volume["snapshots"].as_array().unwrap().is_empty(), "{listed}");
    assert_eq!(volume["drill"]["why"], Value::Null, "{listed}");

    node.orca(&["stop", &web]).assert_success();
    node.orca(&["backup", "create"]).assert_success();
    node.orca(&["backup", "restore", &web, "-y", "--snapshot", "ffffffff"])
        .assert_exit_code(5)
        .assert_stderr_contains(&["no backup ffffffff"]);
    node.orca(&["backup", "restore", &web, "-y", "--snapshot", "latest"])
        .assert_exit_code(2)
        .assert_stderr_contains(&["`latest` is not"]);

    // An unmounted disk leaves an empty mount point.
    fs::rename(&fixture.repository, node.directory().join("elsewhere")).unwrap();
    fs::create_dir(&fixture.repository).unwrap();
    node.orca(&["backup", "create"]).assert_exit_code(1).assert_stdout_contains(&["check that its disk is mounted"]);
    node.orca(&["status"]).assert_success().assert_stdout_contains(&["backups are failing for 1 volume"]);
    node.orca(&["why", &web]).assert_success().assert_stdout_contains(&["check that its disk is mounted"]);
}

/// On a busy machine, a copy may outlast the pause of the service. It is then reported as a copy of a volume in use.
fn back_up_frozen(node: &Node, service: &str) {
    wait_until("a point-in-time backup", 2 * WAIT_TIMEOUT, || {
        node.orca(&["backup", "create"]).assert_success();
        node.orca(&["status", service]).assert_success().stdout.contains("copied at a single point in time")
    });
}

/// Reads, from this directory, the two files that a process in a replica writes in lockstep.
fn read_counters(directory: &Path) -> (u64, u64) {
    let [first, last] = ["a", "z"].map(|name| fs::read_to_string(directory.join(name)).unwrap().parse().unwrap());
    (first, last)
}

#[test]
#[ignore = "full tier"]
fn a_backup_of_a_volume_in_use_is_point_in_time_and_fails_no_request() {
    requires_docker!();
    let fixture = BackupFixture::start("");
    let node = &fixture.node;
    let web = node.qualified_name("web");
    node.deploy(&container_toml("web", "1", VOLUME)).assert_success();
    let volume = fixture.volume();

    // A large file between the two, so that reading takes time.
    fs::write(volume.join("large"), vec![7; 20_000_000]).unwrap();
    let _stepping = node.start_orca(&["exec", &web, "--", "/orca-test-app", "step", "/data"]);
    wait_until("files that are written in step", WAIT_TIMEOUT, || {
        fs::read_to_string(volume.join("z")).is_ok_and(|text| text.parse::<u64>().is_ok_and(|number| number > 0))
    });

    // The rates are low enough for the requests to fit in the listen backlog of a paused process.
    let load =
        Load::start(node.target("web"), Rates { keep_alive_rps: 20, new_connection_rps: 20, ..Rates::default() });
    back_up_frozen(node, &web);
    let tally = load.stop();
    assert_eq!(tally.failure_count(), 0, "{tally}");

    let restored = node.directory().join("restored");
    let data = format!("/{}/data", node.project());
    fixture.restic(&["restore", "latest", "--path", &data, "--target", restored.to_str().unwrap()]).assert_success();
    let (first, last) = read_counters(&restored.join(node.project()).join("data"));
    assert!(first == last || first == last + 1, "the files are from different instants: {first} and {last}");

    fixture.restic(&["check", "--read-data"]).assert_success();
    // The process has resumed.
    wait_until("the next number", WAIT_TIMEOUT, || read_counters(&volume).0 > first);
}

#[test]
#[ignore = "full tier"]
fn a_killed_server_leaves_no_container_paused() {
    requires_docker!();
    let mut node = Node::start();
    let web = node.qualified_name("web");
    let other = node.qualified_name("other");
    node.deploy(&format!("{}{}", container_toml("web", "1", ""), container_toml("other", "1", ""))).assert_success();
    let [paused_by_orca, paused_by_user] = ["web", "other"].map(|service| container_ids(&node, service).pop().unwrap());
    node.kill9();

    // The state left by a server that is killed during a volume copy. The other container was paused by a user.
    docker(&["pause", &paused_by_orca, &paused_by_user]);
    let cluster = docker(&["inspect", "--format", "{{index .Config.Labels \"orca.cluster\"}}", &paused_by_orca]);
    let runtime_directory = Path::new("/run/orca").join(cluster);
    fs::create_dir_all(&runtime_directory).unwrap();
    fs::write(runtime_directory.join("paused"), &paused_by_orca).unwrap();
    node.boot();
    wait_until("an unpaused container", WAIT_TIMEOUT, || !is_paused(&paused_by_orca));
    assert!(is_paused(&paused_by_user), "{other} was not paused by Orca, as {web} was");
    docker(&["unpause", &paused_by_user]);
}

fn is_paused(id: &str) -> bool {
    docker(&["inspect", "--format", "{{.State.Paused}}", id]) == "true"
}

#[test]
#[ignore = "full tier"]
fn the_guard_of_a_killed_server_resumes_the_paused_containers() {
    requires_docker!();
    let mut node = Node::start();
    node.deploy(&container_toml("web", "1", "")).assert_success();
    let id = container_ids(&node, "web").pop().unwrap();
    node.kill9();
    let runtime = node.directory().join("runtime");
    fs::create_dir_all(runtime.join("c")).unwrap();
    fs::write(runtime.join("c/paused"), &id).unwrap();
    docker(&["pause", &id]);
    let host = std::env::var("DOCKER_HOST").unwrap_or_default();
    let socket = host.strip_prefix("unix://").unwrap_or("/var/run/docker.sock");
    let mut guard = Command::new(orca_binary());
    guard.args(["--resume-containers", socket, "c"]).arg(&runtime);

    // Its standard input is closed, as after the death of its server.
    RunningCommand::start(guard, b"").wait().assert_success();
    assert_eq!(docker(&["inspect", "--format", "{{.State.Paused}}", &id]), "false");
}
