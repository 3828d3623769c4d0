//! Isolates the machine of a rehearsal with the nftables table of [`rules`]. A file in the data directory marks it.
//!
//! Neither Orca nor Docker starts unless the table is loaded, so no container runs without it after a reboot. The server
//! also reloads it regularly, because other programs flush the rules, and a restarted service has a new control group.

mod docker_dns;
mod rules;

use std::fs;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use orca_client::exit::{Exit, Failure};
use orca_client::options::GlobalOptions;
use orca_client::output::Output;
use orca_control::Layout;
use serde::{Deserialize, Serialize};
use tracing::error;

use self::rules::{Exceptions, TABLE};
use super::general_failure;

/// The internal command that loads the rules. Its argument is the data directory.
pub const ARGUMENT: &str = "isolate-rehearsal";
const MARKER_FILE: &str = "rehearsal.json";
const DOCKER_DROP_IN: &str = "/etc/systemd/system/docker.service.d/orca-rehearsal.conf";
const ORCA_UNIT: &str = "/etc/systemd/system/orca.service";
const SYSTEMD_RUNTIME_DIR: &str = "/run/systemd/system";
const CGROUP_MOUNT: &str = "/sys/fs/cgroup";
/// The control group of the processes that read the backup repository.
const WORKER_CGROUP: &str = "orca-rehearsal";
/// Docker pulls images; see also [`docker_dns`]. The others provide the machine's addresses, names and time.
const ALLOWED_SERVICES: [&str; 8] = [
    "docker",
    "systemd-resolved",
    "systemd-networkd",
    "NetworkManager",
    "systemd-timesyncd",
    "chrony",
    "chronyd",
    "tailscaled",
];
/// Limits how long a machine whose rules were flushed can reach the network.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
const PROGRAM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin";

#[derive(Debug, Serialize, Deserialize)]
struct Marker {
    /// The addresses of all machines of the rehearsal.
    peers: Vec<IpAddr>,
}

pub fn is_isolated(data_dir: &Path) -> bool {
    data_dir.join(MARKER_FILE).exists()
}

/// Refuses a machine that is in use, because the rules apply to all of it.
pub fn check_spare_machine(data_dir: &Path) -> Result<(), Failure> {
    if is_isolated(data_dir) {
        return Ok(());
    }

    let cause = if Layout::new(data_dir).node_dir().exists() || Path::new(ORCA_UNIT).exists() {
        "Orca is installed on it"
    } else if has_running_containers() {
        "it runs containers"
    } else {
        return Ok(());
    };
    Err(Failure::new(Exit::Conflict, "a rehearsal would cut this machine off from the network")
        .with_cause(cause)
        .with_fix("use a spare machine"))
}

/// Isolates the machine until [`remove`], or changes its peers. The data directory must exist.
pub fn install(data_dir: &Path, peers: Vec<IpAddr>) -> Result<(), Failure> {
    let data_dir = std::path::absolute(data_dir).map_err(|error| general_failure(&error))?;
    load_rules(&peers)?;

    let marker = serde_json::to_vec(&Marker { peers }).map_err(|error| general_failure(&error))?;
    write_file(&data_dir.join(MARKER_FILE), orca_files::PUBLIC, &marker)?;
    if !Path::new(SYSTEMD_RUNTIME_DIR).exists() {
        return Ok(());
    }

    let program = std::env::current_exe().map_err(|error| general_failure(&error))?;
    let drop_in = format!(
        "# Written by Orca for a rehearsal. `orca uninstall --purge` removes it.\n[Service]\nExecStartPre={} {ARGUMENT} {}\n",
        quote_for_unit(&program),
        quote_for_unit(&data_dir)
    );
    write_file(Path::new(DOCKER_DROP_IN), orca_files::PUBLIC, drop_in.as_bytes())?;
    run("systemctl", &["daemon-reload"], "")?;

    // A node is created only after this step, and a restart of Docker would interrupt its work.
    if Layout::new(&data_dir).node_dir().exists() { Ok(()) } else { docker_dns::block() }
}

/// Ends the isolation. Running containers could then reach the network, so there must be none.
pub fn remove(data_dir: &Path) -> Result<(), Failure> {
    if has_running_containers() {
        return Err(Failure::new(Exit::Conflict, "the containers of the rehearsal would reach the network")
            .with_fix("remove them with `docker ps -aq | xargs docker rm -f`, and repeat this command"));
    }

    if Path::new(DOCKER_DROP_IN).exists() {
        fs::remove_file(DOCKER_DROP_IN).map_err(|error| general_failure(&error))?;
        run("systemctl", &["daemon-reload"], "")?;
    }
    if Path::new(SYSTEMD_RUNTIME_DIR).exists() {
        docker_dns::unblock()?;
    }

    // Deleting a missing table would fail.
    run("nft", &["-f", "-"], &format!("add table {TABLE}\ndelete table {TABLE}\n"))?;
    // An empty control group that remains is harmless.
    let _ = fs::remove_dir(cgroup_root().join(WORKER_CGROUP));

    fs::remove_file(data_dir.join(MARKER_FILE)).map_err(|error| general_failure(&error))
}

/// Loads the rules of an isolated machine, and lets the backup workers of this process read the repository, and only that.
pub fn enter(data_dir: &Path) -> Result<(), Failure> {
    reload(data_dir)?;
    orca_backup::make_workers_read_only(Some(cgroup_root().join(WORKER_CGROUP)));
    Ok(())
}

/// Runs for the lifetime of the process.
pub async fn reload_periodically(data_dir: PathBuf) {
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;

        let data_dir = data_dir.clone();
        if let Ok(Err(failure)) = orca_task::spawn_blocking(move || reload(&data_dir)).await {
            error!(error = failure.message, causes = ?failure.causes, "cannot reload the firewall rules of the rehearsal");
        }
    }
}

/// The entry point of [`ARGUMENT`].
pub fn run_command() -> ExitCode {
    let data_dir = PathBuf::from(std::env::args_os().nth(2).unwrap_or_default());
    let Err(failure) = reload(&data_dir) else { return ExitCode::SUCCESS };

    let failure = failure.with_fix(format!("if the rehearsal and its containers are gone, delete {DOCKER_DROP_IN}"));
    Output::new(&GlobalOptions::default()).print_failure(&failure);
    ExitCode::FAILURE
}

fn reload(data_dir: &Path) -> Result<(), Failure> {
    let path = data_dir.join(MARKER_FILE);
    let marker = fs::read(&path).and_then(|text| serde_json::from_slice::<Marker>(&text).map_err(io::Error::other));
    let marker = marker
        .map_err(|error| Failure::general(format!("cannot read {}", path.display())).with_cause(error.to_string()))?;
    load_rules(&marker.peers)
}

fn load_rules(peers: &[IpAddr]) -> Result<(), Failure> {
    let root = cgroup_root();
    fs::create_dir_all(root.join(WORKER_CGROUP)).map_err(|error| {
        Failure::general(format!("cannot create a control group in {}", root.display()))
            .with_cause(error.to_string())
            .with_fix("a rehearsal needs root, and version 2 of control groups")
    })?;

    let services = ALLOWED_SERVICES.map(|service| format!("system.slice/{service}.service"));
    let mut cgroups: Vec<String> = services.into_iter().filter(|cgroup| root.join(cgroup).is_dir()).collect();
    cgroups.push(WORKER_CGROUP.to_owned());

    let devices = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let exceptions = Exceptions {
        peers: peers.to_vec(),
        cgroups,
        cgroup_prefix: if root == Path::new(CGROUP_MOUNT) { "" } else { "unified/" },
        devices: devices.filter_map(|device| device.file_name().into_string().ok()).collect(),
    };
    run("nft", &["-f", "-"], &rules::render(&exceptions))
        .map(drop)
        .map_err(|failure| failure.with_fix("a rehearsal needs root, the package `nftables` 1.0 and Linux 5.13"))
}

/// The mount point of version 2 of control groups.
fn cgroup_root() -> PathBuf {
    let mount = Path::new(CGROUP_MOUNT);
    if mount.join("cgroup.controllers").exists() { mount.to_owned() } else { mount.join("unified") }
}

/// A stopped or missing engine has none.
fn has_running_containers() -> bool {
    run("docker", &["ps", "--quiet"], "").is_ok_and(|containers| !containers.trim().is_empty())
}

fn quote_for_unit(path: &Path) -> String {
    let text = path.display().to_string();
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%").replace('$', "$$"))
}

fn write_file(path: &Path, mode: u32, content: &[u8]) -> Result<(), Failure> {
    fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))
        .and_then(|()| orca_files::replace(path, mode, content))
        .map_err(|error| Failure::general(format!("cannot write {}", path.display())).with_cause(error.to_string()))
}

/// Returns the program's standard output.
fn run(program: &str, arguments: &[&str], input: &str) -> Result<String, Failure> {
    let mut command = Command::new(program);
    command.args(arguments).env("PATH", PROGRAM_PATH);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

    let output = run_with_input(command, input)
        .map_err(|error| Failure::general(format!("cannot run `{program}`")).with_cause(error.to_string()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }

    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    Err(errors.trim().lines().fold(Failure::general(format!("`{program}` failed")), Failure::with_cause))
}

fn run_with_input(mut command: Command, input: &str) -> io::Result<std::process::Output> {
    let mut child = command.spawn()?;
    let written = child.stdin.take().expect("standard input is piped").write_all(input.as_bytes());

    let output = child.wait_with_output()?;
    // The message of a program that has failed explains why it stopped reading.
    if output.status.success() { written.map(|()| output) } else { Ok(output) }
}
