//! Backs the application up to an S3 server, and destroys its machines and its source directory. One command must then bring
//! it back on new machines that have none of its images: first as a rehearsal, and then permanently.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use orca_test_bed::{Init, MachinePart};

use super::shop::{Shop, start_socket_io_client};
use super::versions;
use crate::acceptance::clients::http;
use crate::backup::outside::{Outside, modification_times};
use crate::source::workstation::{REMOVE_ORCA, Workstation};
use crate::support::{Cluster, RunningCommand, WAIT_TIMEOUT, orca_binary, wait_until};

/// Backup workers have a low priority, so the images take minutes on a busy host.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const OLD_MACHINES: [u8; 3] = [1, 2, 3];
const NEW_MACHINES: [u8; 3] = [4, 5, 6];
const SPARE_MACHINE: u8 = 7;
const SECRET_KEY: &str = "secret-key-of-the-bucket";
const NEW_SECRET_KEY: &str = "secret-key-of-the-bucket-after-the-incident";
const RECOVER: &str = "backup recover -y --timeout 600s --recovery-file recovery.toml";
/// The first machine gets the binary over SSH. Sending a debug binary to each would only take longer.
const BARE_MACHINE: u8 = 4;

pub fn run(mut shop: Shop, rclone: &Path) {
    let bucket = shop.machines.directory().join("s3/backups");
    let server = SocketAddr::from((shop.machines.testbed().host(), free_port(&shop.machines)));
    let old_server = start_s3_server(rclone, &bucket, server, SECRET_KEY);

    shop.traffic.stop();
    assert_eq!(shop.traffic.check_rows(&shop.project()), Vec::<String>::new());
    let recovery_file = back_up(&shop.machines, server);
    fs::remove_dir_all(shop.machines.shared_directory().join("shop")).unwrap();
    for number in OLD_MACHINES {
        shop.machines.machine(number).remove().unwrap();
    }

    // The bucket gets another address and another key.
    let moved = SocketAddr::new(server.ip(), free_port(&shop.machines));
    drop(old_server);
    let _new_server = start_s3_server(rclone, &bucket, moved, NEW_SECRET_KEY);
    let recovery_file =
        recovery_file.replace(&server.to_string(), &moved.to_string()).replace(SECRET_KEY, NEW_SECRET_KEY);

    for number in NEW_MACHINES.into_iter().chain([SPARE_MACHINE]) {
        create_machine(&shop.machines, number);
    }
    let workstation = Workstation { command_timeout: Some(COMMAND_TIMEOUT), ..Workstation::connect(&shop.machines) };
    fs::write(workstation.project().join("recovery.toml"), recovery_file).unwrap();

    rehearse(&shop.machines, &workstation, &bucket);
    recover(&mut shop, &workstation);

    let ssh_arguments = fs::read_to_string(workstation.home.join("ssh.log")).unwrap();
    assert!(!ssh_arguments.contains(SECRET_KEY) && !ssh_arguments.contains("orca1."), "{ssh_arguments}");
}

fn free_port(machines: &Cluster) -> u16 {
    TcpListener::bind((machines.testbed().host(), 0)).unwrap().local_addr().unwrap().port()
}

fn start_s3_server(rclone: &Path, bucket: &Path, address: SocketAddr, key: &str) -> RunningCommand {
    fs::create_dir_all(bucket).unwrap();
    let mut command = Command::new(rclone);
    command.args(["serve", "s3", "--config", "/dev/null", "--addr", &address.to_string()]);
    command.args(["--auth-key", &format!("orca,{key}")]).arg(bucket.parent().unwrap());

    let server = RunningCommand::start(command, b"");
    wait_until("the S3 server", WAIT_TIMEOUT, || TcpStream::connect(address).is_ok());
    server
}

/// Returns the recovery file. It comes from a server that has joined, and so has no unseal key.
fn back_up(machines: &Cluster, server: SocketAddr) -> String {
    let settings = format!(
        "[backup]\nrepository = \"s3:http://{server}/backups/orca\"\nkeep = {{ last = 1 }}\n\
         access_key = \"${{secrets.ACCESS_KEY}}\"\nsecret_key = \"${{secrets.SECRET_KEY}}\"\n"
    );
    machines.write(1, "/root/cluster.toml", settings);
    machines.shell(1, "printf orca | orca secrets set ACCESS_KEY --settings");
    machines.shell(1, &format!("printf {SECRET_KEY} | orca secrets set SECRET_KEY --settings"));
    machines.shell(1, "orca deploy -y -f cluster.toml");

    let mut create = machines.machine(1).command("orca").unwrap();
    create.args(["backup", "create"]);
    eprintln!("{}", RunningCommand::start(create, b"").wait_with_timeout(COMMAND_TIMEOUT).assert_success());

    machines.shell(2, "orca backup key --recovery-file recovery.toml >&2; cat recovery.toml")
}

fn create_machine(machines: &Cluster, number: u8) {
    let machine = machines.machine(number);
    machine.create(Init::Systemd, &orca_binary()).unwrap();
    machine.boot().unwrap();

    // Lookups of registries must not leave the machine.
    machines.shell(number, "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf");
}

/// One machine replaces three, and stays isolated after a reboot.
fn rehearse(machines: &Cluster, workstation: &Workstation, bucket: &Path) {
    let spare = machines.machine(SPARE_MACHINE);
    let outside = Outside::listen(machines);
    spare.load_images(&machines.directory().join("images.tar")).unwrap();
    assert_eq!(outside.count_arrivals(machines, SPARE_MACHINE), 4);

    let times = modification_times(bucket);
    workstation.orca(&format!("{RECOVER} --rehearsal host{SPARE_MACHINE}")).assert_success();
    http(spare.address(), 80, "shop.test", "POST /api/orders/999999999").unwrap();
    assert_eq!(outside.count_arrivals(machines, SPARE_MACHINE), 0);

    // Docker loads the rules even if Orca does not start.
    machines.shell(SPARE_MACHINE, "systemctl disable orca");
    spare.kill(MachinePart::Machine).unwrap();
    spare.boot().unwrap();
    assert_eq!(outside.count_arrivals(machines, SPARE_MACHINE), 0);

    assert_eq!(modification_times(bucket), times);
    spare.remove().unwrap();
}

fn recover(shop: &mut Shop, workstation: &Workstation) {
    let addresses = NEW_MACHINES.map(|number| shop.machines.machine(number).address());
    let command = format!("{RECOVER} host4 host5 host6");
    shop.machines.shell(BARE_MACHINE, REMOVE_ORCA);

    workstation.orca(&command).assert_success();
    let recovered_rows = shop.traffic.row_count();
    shop.traffic.resume(addresses);
    workstation.orca("nodes").assert_stdout_contains(&["n1", "n2", "n3"]);

    shop.machines.load_images(&["orca-test/node:1"]);
    start_socket_io_client(&shop.machines, NEW_MACHINES[0]);
    assert_eq!(versions::check(&shop.project(), &addresses), Vec::<String>::new());

    // A repeated command under traffic fails no request, and keeps the new rows.
    workstation.orca(&command).assert_success();
    assert_eq!(shop.traffic.check_requests(&[]), Vec::<String>::new());
    assert_eq!(shop.traffic.check_rows(&shop.project()), Vec::<String>::new());
    assert!(shop.traffic.row_count() > recovered_rows && recovered_rows > 0);

    // The retention of the recovered cluster keeps the backups of the lost one.
    let before = workstation.orca("backup list --all --json").assert_success().json();
    workstation.orca("backup create").assert_success();
    let old_id = before["volumes"][0]["snapshots"][0]["id"].as_str().unwrap();
    workstation.orca("backup list --all --json").assert_stdout_contains(&[old_id, "n1+recovered-1-"]);
}
