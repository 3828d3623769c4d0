//! A step that destroys a machine with three volumes, repairs the loss with one command, and adds a replacement.
//!
//! The volumes are those of both stores, and that of a temporary service which is pinned to the machine. The clients pause
//! from the backup until the repair, because writes after a backup are lost by design.

use std::time::Duration;

use orca_test_bed::Init;

use super::project::Role::{self, Db, Queue};
use super::shop::{IMAGES, NODES, Outcome, Shop, install_node};
use super::versions;
use crate::support::{CommandOutput, RunningCommand, WAIT_TIMEOUT, orca_binary, wait_until};

/// The commands run on the first machine, and the Socket.IO client connects through the second.
const LOST_MACHINE: u8 = 3;
const LOST_NODE: &str = "n3";
const REPAIR: [&str; 6] = ["backup", "restore", "--lost-node", LOST_NODE, "-y", "--json"];
/// Backup workers have a low priority, so the images take minutes on a busy host.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20 * 60);

pub fn lose_node(shop: &mut Shop, _: Role) {
    configure_repository(shop);
    let files_service = deploy_files_service(shop);
    for store in [Db, Queue] {
        move_volume(shop, store);
    }

    shop.traffic.stop();
    assert_eq!(shop.traffic.check_rows(&shop.project()), Vec::<String>::new());
    run_slow(shop, &["backup", "create"]).assert_success();

    // A running node is never removed. If it is a replacement, the command repeats the repair of its predecessor.
    if shop.has_replacement {
        assert_eq!(repair(shop), 0);
    } else {
        shop.machines.orca(1, &REPAIR).assert_exit_code(6);
    }
    shop.machines.wait_for_voters(1, NODES.len());

    shop.machines.machine(LOST_MACHINE).remove().unwrap();
    wait_until("`orca why` to name the command", WAIT_TIMEOUT, || {
        shop.machines.orca(1, &["why", &files_service]).stdout.contains("orca backup restore --lost-node n3")
    });

    assert_eq!(repair(shop), 3);
    let survivors = [1, 2].map(|machine| shop.machines.machine(machine).address());
    assert_eq!(versions::check(&shop.project(), &survivors), Vec::<String>::new());
    assert_eq!(shop.traffic.check_rows(&shop.project()), Vec::<String>::new());
    run_python(shop, &files_service, "print(open('/data/note').read())").assert_stdout_contains(&["kept"]);
    shop.machines.orca(1, &["rm", "-y", "--volumes", &files_service]).assert_success();

    add_replacement(shop);
    shop.has_replacement = true;
    shop.traffic.resume(NODES.map(|machine| shop.machines.machine(machine).address()));
    shop.check_after_host_change(&[]);

    // A repeated command keeps the new rows, and the replacement that has the name of the lost node.
    assert_eq!(repair(shop), 0);
    shop.machines.wait_for_voters(1, NODES.len());
    shop.check_after_host_change(&[]);
}

/// The file replaces all settings, so it also has the one that Git pushes need.
pub fn configure_repository(shop: &Shop) {
    let host = shop.machines.testbed().host();
    let settings = format!("[backup]\nrepository = \"/srv/shared/backups\"\n[gitops]\nallow_hosts = [\"{host}\"]\n");

    shop.machines.write(1, "/root/backup/cluster.toml", settings);
    shop.machines.orca(1, &["deploy", "-y", "-f", "/root/backup/cluster.toml"]).assert_success();
}

/// Returns the name of the service, which has one file in its volume.
fn deploy_files_service(shop: &mut Shop) -> String {
    let project = format!("notes-{}", shop.next_number());
    let toml = format!(
        r#"project = "{project}"
[[service]]
name = "files"
image = "orca-test/gunicorn:1"
command = ["python3", "-m", "http.server", "8000"]
stop_signal = "SIGINT"
port = 8000
volume = {{ name = "data", path = "/data" }}
placement = {{ node = "{LOST_NODE}" }}
"#
    );
    shop.machines.write(1, "/root/notes/service.toml", toml);
    shop.machines.orca(1, &["deploy", "-y", "-f", "/root/notes"]).assert_success();

    let service = format!("{project}/files");
    run_python(shop, &service, "open('/data/note', 'w').write('kept')").assert_success();
    service
}

/// The image of the service has no shell.
fn run_python(shop: &Shop, service: &str, code: &str) -> CommandOutput {
    shop.machines.orca(1, &["exec", service, "--", "python3", "-c", code])
}

fn move_volume(shop: &mut Shop, store: Role) {
    let project = shop.project();
    let name = format!("shop/{}", project[store].volume);
    let listed = shop.machines.orca(1, &["volume", "ls", "--json"]).assert_success().json();
    let volume = listed["volumes"].as_array().unwrap().iter().find(|volume| volume["name"] == name).unwrap();

    if volume["node"] != LOST_NODE {
        shop.run(&["volume", "move", &name, "--to", LOST_NODE], &project, Outcome::COMPLETE.allow_failures_of(store));
    }
}

/// Returns the number of restored volumes.
fn repair(shop: &Shop) -> usize {
    run_slow(shop, &REPAIR).assert_success().json()["restored"].as_array().unwrap().len()
}

fn run_slow(shop: &Shop, arguments: &[&str]) -> CommandOutput {
    let mut command = shop.machines.machine(1).command("orca").unwrap();
    command.args(arguments);
    RunningCommand::start(command, b"").wait_with_timeout(COMMAND_TIMEOUT)
}

fn add_replacement(shop: &Shop) {
    let machine = shop.machines.machine(LOST_MACHINE);
    machine.create(Init::Systemd, &orca_binary()).unwrap();
    machine.boot().unwrap();

    shop.machines.load_images(&IMAGES);
    install_node(&shop.machines, LOST_MACHINE);
    shop.machines.wait_for_voters(1, NODES.len());
}
