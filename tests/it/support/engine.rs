//! A private Docker engine that a test can kill and restart. It shares the host's network with the default engine and
//! does not touch the packet filter, but has its own directories, socket and addresses.

use std::fs::{self, File};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use super::node::signal;
use super::process::RunningCommand;
use super::wait::{WAIT_TIMEOUT, wait_until};

/// Addresses outside Docker's default pools that no other test engine uses. Two engines with one pool can choose the
/// same subnet at the same moment, and the containers of one of them are then unreachable.
#[derive(Debug)]
struct AddressPool {
    /// The value for `--default-address-pool`.
    option: String,
    /// The kernel releases its name when the process exits.
    _lock: UnixListener,
}

impl AddressPool {
    fn claim() -> AddressPool {
        (0..16).find_map(try_claim).expect("fewer than 16 test engines run")
    }
}

/// Returns `None` if another engine uses the pool with this index.
fn try_claim(index: u8) -> Option<AddressPool> {
    let name = SocketAddr::from_abstract_name(format!("orca-test-engine-{index}")).unwrap();
    let lock = UnixListener::bind_addr(&name).ok()?;
    Some(AddressPool { option: format!("base=10.213.{}.0/20,size=24", index * 16), _lock: lock })
}

#[derive(Debug)]
pub struct Engine {
    /// Its path must be short, because a socket's path has at most 107 bytes.
    directory: TempDir,
    addresses: AddressPool,
    keeps_containers: bool,
    process: Option<Child>,
}

impl Engine {
    /// Starts an engine with the test images. `keeps_containers` is Docker's `live-restore`: containers keep running
    /// without their engine instead of stopping with it.
    #[track_caller]
    pub fn start(keeps_containers: bool) -> Engine {
        let directory = tempfile::Builder::new().prefix("engine-").tempdir().unwrap();
        let mut engine = Engine { directory, addresses: AddressPool::claim(), keeps_containers, process: None };
        // Without its own key, the engine would have the identity of the default one.
        let key = engine.path("key.json");
        fs::write(engine.path("daemon.json"), format!("{{\"deprecated-key-path\":{key:?}}}")).unwrap();
        engine.boot();

        let archive = engine.path("images.tar");
        super::docker(&["save", "--output", archive.to_str().unwrap(), "orca-test/app:1", "orca-test/app:2"]);
        engine.docker(&["load", "--quiet", "--input", archive.to_str().unwrap()]);
        engine
    }

    /// The value for `DOCKER_HOST`.
    pub fn host(&self) -> String {
        format!("unix://{}", self.path("docker.sock").display())
    }

    /// Starts the engine and waits until it responds.
    #[track_caller]
    pub fn boot(&mut self) {
        // With these files of a killed engine, the new one would wait for a containerd that is gone.
        for leftover in ["docker.pid", "exec/containerd/containerd.pid"] {
            drop(fs::remove_file(self.path(leftover)));
        }

        let log = File::options().create(true).append(true).open(self.path("log")).unwrap();
        let mut command = Command::new("dockerd");
        command.arg("--config-file").arg(self.path("daemon.json"));
        command.arg("--data-root").arg(self.path("data")).arg("--exec-root").arg(self.path("exec"));
        command.arg("--pidfile").arg(self.path("docker.pid")).args(["--host", &self.host()]);
        command.args(["--bridge", "none", "--default-address-pool", &self.addresses.option]);
        command.args(["--iptables=false", "--ip6tables=false", "--ip-forward=false"]);
        command.arg(format!("--live-restore={}", self.keeps_containers));

        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).process_group(0);
        self.process = Some(command.spawn().unwrap());
        wait_until("an answer of the test's own engine", WAIT_TIMEOUT, || self.is_responding());
    }

    fn is_responding(&self) -> bool {
        let mut command = self.command();
        command.args(["version"]).stdout(Stdio::null()).stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    }

    /// Sends SIGKILL to the engine. Its containers keep running.
    pub fn kill9(&mut self) {
        let mut process = self.process.take().expect("the engine runs");
        process.kill().unwrap();
        process.wait().unwrap();
    }

    /// Sends SIGTERM, as the service manager does, and waits for the exit.
    #[track_caller]
    pub fn terminate(&mut self) {
        let mut process = self.process.take().expect("the engine runs");
        signal(process.id(), "TERM");
        wait_until("the end of the test's own engine", WAIT_TIMEOUT, || process.try_wait().unwrap().is_some());
    }

    fn command(&self) -> Command {
        let mut command = Command::new("docker");
        command.env("DOCKER_HOST", self.host());
        command
    }

    /// Runs `docker` against this engine and returns its output. The command must succeed.
    #[track_caller]
    pub fn docker(&self, arguments: &[&str]) -> String {
        let mut command = self.command();
        command.args(arguments);
        RunningCommand::start(command, b"").wait().assert_success().stdout.trim_end().to_owned()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if self.process.is_none() && !std::thread::panicking() {
            self.boot();
        }

        if let Some(mut process) = self.process.take() {
            // Remove the containers first, because they would outlive the engine.
            let list = self.command().args(["ps", "--all", "--quiet"]).output();
            let list = list.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
            let ids: Vec<&str> = list.split_whitespace().collect();
            if !ids.is_empty() {
                drop(self.command().args(["rm", "--force", "--volumes"]).args(ids).output());
            }

            drop(self.command().args(["network", "prune", "--force"]).output());
            signal(process.id(), "TERM");
            drop(process.wait());
        }

        if std::thread::panicking() {
            eprintln!("--- the log of the test's own engine\n{}", tail(&self.path("log")));
        }
        unmount_below(self.directory.path());
    }
}

/// Removes the mounts left by a killed engine, which would prevent removing the directory.
fn unmount_below(directory: &Path) {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    let mut nested_mount_points: Vec<&str> = points.filter(|point| Path::new(point).starts_with(directory)).collect();
    nested_mount_points.reverse();
    for point in nested_mount_points {
        drop(Command::new("umount").args(["--lazy", point]).stderr(Stdio::null()).status());
    }
}

fn tail(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(60)..].join("\n")
}

#[test]
fn concurrent_engines_have_different_address_pools() {
    let first = AddressPool::claim();
    let second = AddressPool::claim();
    assert_ne!(first.option, second.option);
}
