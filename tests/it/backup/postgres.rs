//! Backups of a real PostgreSQL server under writes. `cargo xtask long postgres-backup` runs the first test with a large
//! database, and also limits the longest stall of its writes.

mod database;
mod disk_use;

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use self::database::{Database, IMAGE, START_SCRIPT, service_toml, wait_for_exit};
use self::disk_use::DiskUse;
use super::BackupFixture;
use super::consistency::assert_warning_before_prompt;
use crate::support::{Node, WAIT_TIMEOUT, container_ids, docker, requires_docker, wait_until};

/// The size of the database in the normal suite.
const SMALL_MEGABYTES: u64 = 10;
const STALL_MAX: Duration = Duration::from_secs(1);
/// A backup may retain this much WAL, and a fifth of the size of the database.
const WAL_MEGABYTES_MAX: u64 = 64;
const SLOT_COUNT: &str = "SELECT count(*) FROM pg_replication_slots";

/// A container that runs a server on restored files, without Orca.
struct StandaloneServer(Database);

impl Drop for StandaloneServer {
    fn drop(&mut self) {
        docker(&["rm", "--force", &self.0.container]);
    }
}

fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

fn running_database(node: &Node) -> Database {
    Database { container: container_ids(node, "db").pop().unwrap() }
}

/// The `copied` value of each snapshot in the output of `orca backup create --json`.
fn consistencies(steps: &[Value]) -> Vec<&str> {
    steps.iter().filter_map(|step| step["made"]["copied"].as_str()).collect()
}

#[test]
#[ignore = "full tier"]
fn a_database_under_writes_is_backed_up_consistently_without_a_second_copy() {
    requires_docker!();
    let large_megabytes = number_from_env("ORCA_TEST_MEGABYTES");
    let megabytes = large_megabytes.unwrap_or(SMALL_MEGABYTES);
    let rounds = number_from_env("ORCA_TEST_ROUNDS").unwrap_or(1);

    let fixture = BackupFixture::start("images = false\n");
    let node = &fixture.node;
    let service = node.qualified_name("db");
    node.deploy(&service_toml(&["data"], "")).assert_success();
    running_database(node).fill(megabytes);

    for round in 1..=rounds {
        let database = running_database(node);
        let _writer = database.start_transfers("");
        let transfers_before = database.wait_for_transfers();

        let mut disk_use = DiskUse::start(node.pid(), fixture.volume());
        let created = wait_for_exit(node.start_orca(&["backup", "create", &service, "--json"]), || disk_use.sample());
        database.wait_for_transfers();
        let stall = database.longest_stall_since(transfers_before);
        let wal_megabytes = disk_use.volume_growth_max / 1_000_000;
        eprintln!(
            "round {round}: {megabytes} MB in {:.1?}, longest stall {stall:.0?}, {} bytes of copies, {wal_megabytes} MB \
             more in the volume",
            created.elapsed, disk_use.copied_bytes_max
        );

        let steps = created.assert_success().json_lines();
        assert_eq!(consistencies(&steps), ["frozen"], "{steps:?}");
        assert_eq!(disk_use.copied_bytes_max, 0);
        assert!(wal_megabytes <= WAL_MEGABYTES_MAX + megabytes / 5);
        assert!(large_megabytes.is_none() || stall <= STALL_MAX);
        wait_until("no replication slot", WAIT_TIMEOUT, || database.number(SLOT_COUNT) == 0);

        wait_for_exit(node.start_orca(&["backup", "restore", &service, "-y"]), || {}).assert_success();
        node.orca(&["volume", "rm", "data", "--retained", "-y"]).assert_success();
        assert!(fixture.volume().join("18/docker/backup_label.old").exists(), "it was not a base backup");
        let transfers = running_database(node).verify(megabytes);
        assert!(transfers >= transfers_before, "{transfers} of at least {transfers_before} transfers");
    }
}

#[test]
#[ignore = "full tier"]
fn wal_tablespaces_and_files_in_other_volumes_are_from_one_instant_after_a_restic_restore() {
    requires_docker!();
    let fixture = BackupFixture::start("pause_secs = 60\nimages = false\n");
    let node = &fixture.node;
    node.deploy(&service_toml(&["data", "wal", "files"], "--waldir=/wal")).assert_success();

    let database = running_database(node);
    database.query("CREATE TABLESPACE elsewhere LOCATION '/files'");
    database.query("ALTER ROLE shop SET default_tablespace = elsewhere");
    database.fill(1);
    let _writer = database.start_transfers("EXECUTE format('COPY (SELECT 1) TO ''/files/receipt-%s''', number);");
    database.wait_for_transfers();

    let steps = node.json_lines(&["backup", "create", &node.qualified_name("db")]);
    assert_eq!(consistencies(&steps), ["frozen"; 3], "{steps:?}");

    let target = node.directory().join("by-restic");
    for id in steps.iter().filter_map(|step| step["made"]["id"].as_str()) {
        fixture.restic(&["restore", id, "--target", target.to_str().unwrap()]).assert_success();
    }
    let volumes = target.join(node.project());
    assert!(volumes.join("data/18/docker/backup_label").exists(), "it is not a base backup: {steps:?}");

    // Each receipt is written after the commit of its transfer.
    let names = fs::read_dir(volumes.join("files")).unwrap().map(|entry| entry.unwrap().file_name());
    let receipts = names.filter(|name| name.to_string_lossy().starts_with("receipt-")).count() as u64;
    let transfers = start_standalone(&volumes).0.verify(1);
    assert!(transfers == receipts || transfers == receipts + 1, "{transfers} transfers and {receipts} receipts");

    let service = node.qualified_name("db");
    node.orca(&["backup", "create", &service, "--exclude", "wal"])
        .assert_exit_code(1)
        .assert_stdout_contains(&["`pg_wal` is in no volume of the backup"]);
    assert_warning_before_prompt(node, &service, "because the newer one");
}

fn start_standalone(volumes: &Path) -> StandaloneServer {
    let mounts = ["data", "wal", "files"].map(|name| format!("--volume={}:/{name}", volumes.join(name).display()));
    let mut arguments = vec!["run", "--detach", "--network=none", "--env=PGDATA=/data/18/docker"];
    arguments.extend(mounts.iter().map(String::as_str));
    arguments.extend([IMAGE, "sh", "-c", START_SCRIPT]);

    let server = StandaloneServer(Database { container: docker(&arguments) });
    server.0.wait_until_ready();
    server
}

#[test]
#[ignore = "full tier"]
fn a_killed_backup_leaves_nothing_in_the_server_and_a_fallback_is_explained() {
    requires_docker!();
    let mut fixture = BackupFixture::start("pause_secs = 60\nimages = false\n");
    let node = &mut fixture.node;
    let service = node.qualified_name("db");
    node.deploy(&service_toml(&["data"], "")).assert_success();
    let database = running_database(node);

    database.query("ALTER ROLE shop PASSWORD 'changed'");
    let created = node.orca(&["backup", "create", &service]).assert_success();
    assert!(!created.stdout.contains("not a point-in-time copy"), "{created}");
    created.assert_stderr_contains(&["backup mode is unavailable", "password authentication failed"]);
    database.run_script("PGPASSWORD=changed psql -Xc \"ALTER ROLE shop PASSWORD 'test'\"");

    // Backup mode cannot start before its checkpoint, so the session is open when Orca is killed.
    let checkpointer = database.number("SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'");
    database.run_script(&format!("kill -STOP {checkpointer}"));
    let backup = node.start_orca(&["backup", "create", &service]);
    wait_until("a replication slot", WAIT_TIMEOUT, || database.number(SLOT_COUNT) == 1);
    drop(backup);
    node.kill9();
    database.run_script(&format!("kill -CONT {checkpointer}"));

    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'orca-backup'";
    wait_until("no slot and no session", WAIT_TIMEOUT, || database.number(SLOT_COUNT) + database.number(sessions) == 0);
}
