//! One machine of a testbed.

use std::fs::{self, File};
use std::io::Read as _;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::{Testbed, namespace, run, run_with_input, stdout_if_successful, wait_for, wait_for_up_to};

/// The script that prepares a machine and becomes its init process.
const SCRIPT: &str = include_str!("machine.sh");
/// The steps of `orca node add`, which configure Docker as it does on a real machine.
const INSTALLER_SCRIPT: &str = include_str!("../../../client/src/commands/node/add/host.sh");
const CONTROL_GROUPS: &str = "/sys/fs/cgroup";
/// Enters the control groups of a machine, then the machine.
const ENTER_SCRIPT: &str = "group=$1; shift
for procs in /sys/fs/cgroup/$group/init/cgroup.procs /sys/fs/cgroup/*/$group/cgroup.procs; do
    [ ! -e \"$procs\" ] || echo $$ >\"$procs\"
done
exec nsenter \"$@\"";
/// Units that only a real machine has a use for.
const MASKED_UNITS: [&str; 3] = ["getty.target", "systemd-logind.service", "systemd-udevd.service"];
/// Orca may wait two minutes for successors and requests before it stops its replicas.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(240);
/// The installation path of the binary under test.
const ORCA: &str = "/usr/local/bin/orca";

/// The init process of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Init {
    /// An init that starts nothing, so that only the processes started by a test run.
    Idle,
    /// Debian's systemd, which starts Docker.
    Systemd,
}

/// The target of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachinePart {
    Machine,
    Orca,
    Engine,
}

/// A machine by its number, whether it exists or not.
#[derive(Debug, Clone, Copy)]
pub struct Machine<'a> {
    testbed: &'a Testbed,
    number: u8,
}

struct Process {
    id: u32,
    name: String,
}

impl<'a> Machine<'a> {
    pub(super) fn new(testbed: &'a Testbed, number: u8) -> Machine<'a> {
        Machine { testbed, number }
    }

    pub fn number(&self) -> u8 {
        self.number
    }

    pub fn name(&self) -> String {
        format!("n{}", self.number)
    }

    pub fn address(&self) -> Ipv4Addr {
        let [a, b, c, _] = self.testbed.host().octets();
        Ipv4Addr::new(a, b, c, 10 + self.number)
    }

    pub fn directory(&self) -> PathBuf {
        self.testbed.directory().join(self.name())
    }

    /// The file with Orca's terminal output. With systemd, the output is in the machine's journal.
    pub fn orca_log(&self) -> PathBuf {
        self.directory().join("orca.log")
    }

    pub fn engine_log(&self) -> PathBuf {
        self.directory().join("engine.log")
    }

    /// Creates the machine's disks, with this `orca` installed.
    pub fn create(&self, init: Init, orca: &Path) -> Result<()> {
        ensure!(self.number > 0 && self.number < 200, "a machine's number is from 1 to 199");
        let directory = self.directory();
        ensure!(!directory.exists(), "{} exists already", self.name());
        for disk in ["root", "docker", "containerd", "orca"] {
            fs::create_dir_all(directory.join(disk))?;
        }

        let orca = fs::canonicalize(orca).with_context(|| format!("there is no {}", orca.display()))?;
        fs::write(directory.join("setup"), format!("{}\n{}\n", init.as_str(), orca.display()))?;
        fs::write(directory.join("machine.sh"), SCRIPT)?;

        // The upper layer of an overlay cannot be inside its lower layer.
        let root = directory.join("root");
        run("mount", &["-t", "tmpfs", "-o", "mode=755", "orca-test-bed", path_as_str(&root)?])?;
        for layer in ["up", "work", "merged"] {
            fs::create_dir(root.join(layer))?;
        }

        let layers = format!("lowerdir=/,upperdir={0}/up,workdir={0}/work", root.display());
        run("mount", &["-t", "overlay", "-o", &layers, "orca-test-bed", path_as_str(&root.join("merged"))?])?;
        self.prepare_root(&root.join("merged"), init == Init::Systemd)
    }

    /// Removes host-specific files and the services that the host starts.
    fn prepare_root(&self, root: &Path, systemd: bool) -> Result<()> {
        let units = root.join("etc/systemd/system");
        for entry in fs::read_dir(&units).into_iter().flatten().flatten() {
            if entry.path().extension().is_some_and(|extension| extension == "wants") {
                fs::remove_dir_all(entry.path())?;
            }
        }

        for leftover in ["etc/orca", "root/.config/orca", "root/.local/share/orca"] {
            if root.join(leftover).exists() {
                fs::remove_dir_all(root.join(leftover))?;
            }
        }

        if systemd {
            for unit in MASKED_UNITS {
                let link = units.join(unit);
                if fs::symlink_metadata(&link).is_err() {
                    std::os::unix::fs::symlink("/dev/null", link)?;
                }
            }

            let wants_directory = units.join("multi-user.target.wants");
            fs::create_dir_all(&wants_directory)?;
            std::os::unix::fs::symlink("/lib/systemd/system/docker.service", wants_directory.join("docker.service"))?;
        }

        configure_docker(&root.join("etc/docker/daemon.json"))?;

        let name = self.name();
        for (file, text) in [
            ("etc/machine-id", String::new()),
            ("etc/fstab", String::new()),
            ("etc/hostname", format!("{name}\n")),
            ("etc/hosts", format!("127.0.0.1 localhost\n::1 localhost\n{} {name}\n", self.address())),
        ] {
            fs::write(root.join(file), text).with_context(|| format!("cannot write the machine's /{file}"))?;
        }

        Ok(())
    }

    /// Replaces a file of a machine that is off. `path` is relative to its root directory.
    pub fn replace_file(&self, path: &str, from: &Path) -> Result<()> {
        ensure!(!self.is_on(), "{} is on", self.name());
        let to = self.directory().join("root/merged").join(path);
        // It may be a link to a file of the host.
        if to.is_symlink() || to.exists() {
            fs::remove_file(&to).with_context(|| format!("cannot remove {}", to.display()))?;
        }
        fs::copy(from, &to).with_context(|| format!("cannot copy {}", from.display()))?;
        Ok(())
    }

    /// Boots the machine, and waits until its engine responds.
    pub fn boot(&self) -> Result<()> {
        ensure!(self.init_pid().is_none(), "{} runs already", self.name());
        let (init, orca) = self.setup()?;
        self.connect_network()?;

        let directory = self.directory();
        let log = File::create(directory.join("boot.log"))?;
        let mut command = Command::new("setsid");
        command.arg("--fork").arg("nsenter").arg(format!("--net={}", namespace(&self.id()).display()));
        command.arg("sh").arg(directory.join("machine.sh")).arg(&directory).args([
            &self.id(),
            &self.name(),
            init.as_str(),
        ]);

        command.arg(format!("{}:{ORCA}", orca.display()));
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).current_dir("/");
        ensure!(command.status().context("cannot run setsid")?.success(), "setsid failed");
        wait_for(&format!("the start of {}", self.name()), || {
            let boot_log = fs::read_to_string(directory.join("boot.log")).unwrap_or_default();
            ensure!(boot_log.is_empty() || !self.processes().is_empty(), "{} does not start: {boot_log}", self.name());
            Ok(self.init_pid().filter(|init| is_booted(*init)))
        })?;

        match init {
            Init::Systemd => self.wait_for_engine(),
            Init::Idle => self.start_engine(),
        }
    }

    /// Shuts the machine down in an orderly way and boots it again. It needs systemd.
    pub fn reboot(&self) -> Result<()> {
        self.shut_down()?;
        self.boot()
    }

    /// Lets systemd stop the machine's services, and waits until the machine is off.
    pub fn shut_down(&self) -> Result<()> {
        ensure!(self.has_systemd()?, "{} has no systemd", self.name());
        let init = self.init_pid().with_context(|| format!("{} is off", self.name()))?;

        // systemd starts `poweroff.target` at this signal. `systemctl` could be killed before it reports its success.
        run("kill", &["-s", "RTMIN+4", &init.to_string()])?;
        wait_for_up_to(SHUTDOWN_TIMEOUT, &format!("the shutdown of {}", self.name()), || {
            Ok((!self.is_on()).then_some(()))
        })?;
        self.kill(MachinePart::Machine)
    }

    /// Creates the network namespace and its link to the switch.
    fn connect_network(&self) -> Result<()> {
        let id = self.id();
        let switch = self.testbed.switch();
        let port = self.port();
        if namespace(&id).exists() {
            self.disconnect_network()?;
        }

        run("ip", &["netns", "add", &id])?;
        // A fixed MAC address, as on a real NIC, makes a restarted machine reachable immediately.
        let [_, _, slot, last] = self.address().octets();
        let mac_address = format!("02:0a:4d:00:{slot:02x}:{last:02x}");
        for line in [
            format!("-n {id} link add eth0 address {mac_address} type veth peer name {port} netns {switch}"),
            format!("-n {switch} link set {port} master br0 up"),
            format!("-n {id} link set lo up"),
            format!("-n {id} addr add {}/24 dev eth0", self.address()),
            format!("-n {id} link set eth0 up"),
            format!("-n {id} route add default via {}", self.testbed.host()),
        ] {
            run("ip", &line.split(' ').collect::<Vec<_>>())?;
        }

        Ok(())
    }

    fn disconnect_network(&self) -> Result<()> {
        // The link may have been removed with its peer.
        let _ = run("ip", &["-n", &self.testbed.switch(), "link", "del", &self.port()]);
        if namespace(&self.id()).exists() {
            run("ip", &["netns", "del", &self.id()])?;
        }
        Ok(())
    }

    /// Starts the engine of a machine without a service manager, also after it was killed.
    pub fn start_engine(&self) -> Result<()> {
        // A new engine would wait for the containerd that these files name.
        self.run("rm", &["-f", "/run/docker.pid", "/run/docker/containerd/containerd.pid"])?;
        self.spawn("dockerd", &[], &self.engine_log())?;
        self.wait_for_engine()
    }

    fn wait_for_engine(&self) -> Result<()> {
        let description = format!("an answer of the engine on {}; see {}", self.name(), self.engine_log().display());
        wait_for(&description, || Ok(self.run("docker", &["version"]).ok())).map(drop)
    }

    /// Gives the engine the images that `docker save` wrote.
    pub fn load_images(&self, archive: &Path) -> Result<()> {
        let mut load = self.command("docker")?;
        load.args(["load", "--quiet"]).stdin(File::open(archive)?);
        let output = load.output()?;
        stdout_if_successful(&load, &output).map(drop)
    }

    /// Runs `orca …` to completion and returns its output.
    pub fn orca(&self, arguments: &[&str]) -> Result<String> {
        self.run("orca", arguments)
    }

    /// Starts `orca …` in the background.
    pub fn start_orca(&self, arguments: &[&str]) -> Result<()> {
        let variables: Vec<&str> = self.testbed.orca_environment.iter().map(String::as_str).collect();
        self.spawn("env", &[&variables[..], &["orca"], arguments].concat(), &self.orca_log())
    }

    /// Whether the machine's control plane responds.
    pub fn is_healthy(&self) -> bool {
        self.run("curl", &["-sf", "-m", "2", "http://127.0.0.1:6880/api/v1/health"]).is_ok()
    }

    /// Runs a command in the machine to completion and returns its output.
    pub fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let mut command = self.command(program)?;
        run_with_input(command.args(arguments), b"")
    }

    /// Starts a background process.
    fn spawn(&self, program: &str, arguments: &[&str], log: &Path) -> Result<()> {
        let log = File::options().create(true).append(true).open(log)?;
        let mut command = self.command("setsid")?;
        command.arg("--fork").arg(program).args(arguments);
        let status = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).status()?;
        ensure!(status.success(), "cannot start {program} on {}: {status}", self.name());
        Ok(())
    }

    /// A command that runs in the machine as its root.
    pub fn command(&self, program: &str) -> Result<Command> {
        let init = self.init_pid().with_context(|| format!("{} is off", self.name()))?;
        let mut command = Command::new("sh");
        command.args(["-c", ENTER_SCRIPT, "sh", &self.id(), "--target", &init.to_string()]);
        command.args(["--mount", "--pid", "--uts", "--ipc", "--net", "--cgroup", "env", "-i", "-C", "/root"]);
        command.args(["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root"]);
        command.arg("LC_ALL=C.UTF-8");
        command.arg(format!("TERM={}", std::env::var("TERM").unwrap_or_else(|_| "dumb".to_owned())));
        command.arg(program);

        Ok(command)
    }

    pub fn is_on(&self) -> bool {
        self.init_pid().is_some()
    }

    /// Whether any process of this part is running.
    pub fn runs(&self, part: MachinePart) -> bool {
        self.processes().iter().any(|process| part.contains(process))
    }

    /// Whether systemd starts the machine's services.
    pub fn has_systemd(&self) -> Result<bool> {
        Ok(self.setup()?.0 == Init::Systemd)
    }

    /// The settings that the machine was created with.
    fn setup(&self) -> Result<(Init, PathBuf)> {
        let text = fs::read_to_string(self.directory().join("setup"));
        let text = text.with_context(|| format!("there is no machine {}", self.name()))?;
        match text.trim().split_once('\n') {
            Some(("systemd", orca)) => Ok((Init::Systemd, orca.into())),
            Some(("idle", orca)) => Ok((Init::Idle, orca.into())),
            _ => bail!("the setup of {} is damaged", self.name()),
        }
    }

    /// Sends SIGKILL. A whole machine becomes unreachable immediately, as in a power cut, but its disks keep the
    /// written data.
    pub fn kill(&self, part: MachinePart) -> Result<()> {
        let killed: Vec<Process> = self.processes().into_iter().filter(|process| part.contains(process)).collect();
        if part == MachinePart::Machine {
            // Remove the link, so that the kernel's final packets reach no peer.
            let _ = run("ip", &["-n", &self.testbed.switch(), "link", "del", &self.port()]);
            if let Some(init) = self.init_pid() {
                run("kill", &["-s", "KILL", &init.to_string()])?;
                // With cgroup v1, a process of a paused container cannot exit.
                thaw(&Path::new(CONTROL_GROUPS).join("freezer").join(self.id()));
            }
        } else {
            self.signal(part, "KILL")?;
        }

        wait_for(&format!("the end of {part:?} on {}", self.name()), || {
            let is_stopped = self.processes().iter().all(|process| !part.contains(process));
            Ok((is_stopped && (part == MachinePart::Machine || killed.iter().all(Process::has_exited))).then_some(()))
        })?;

        if part == MachinePart::Machine { self.disconnect_network() } else { Ok(()) }
    }

    /// Sends SIGSTOP. The processes pause while their clocks keep running.
    pub fn pause(&self, part: MachinePart) -> Result<()> {
        self.signal(part, "STOP")
    }

    pub fn resume(&self, part: MachinePart) -> Result<()> {
        self.signal(part, "CONT")
    }

    fn signal(&self, part: MachinePart, signal: &str) -> Result<()> {
        let targets: Vec<Process> = self.processes().into_iter().filter(|process| part.contains(process)).collect();
        ensure!(!targets.is_empty(), "nothing of it runs on {}", self.name());
        if part == MachinePart::Machine {
            // Init is signalled first, or a parent would notice that its children have stopped. Containers have their own
            // networks, but a signal from inside reaches every process of the machine.
            let mut shell = self.command("sh")?;
            let init = self.init_pid().with_context(|| format!("{} is off", self.name()))?.to_string();
            run("kill", &["-s", signal, &init])?;
            return run_with_input(shell.args(["-c", &format!("kill -{signal} -1")]), b"").map(drop);
        }

        let ids: Vec<String> = targets.iter().map(|process| process.id.to_string()).collect();
        let arguments: Vec<&str> = ["-s", signal].into_iter().chain(ids.iter().map(String::as_str)).collect();
        // A child can exit with its parent before its own signal is sent. `kill` still signals the others.
        run("kill", &arguments)
            .map(drop)
            .or_else(|error| if targets.iter().any(Process::has_exited) { Ok(()) } else { Err(error) })
    }

    /// Kills the machine and removes all its remaining resources.
    pub fn remove(&self) -> Result<()> {
        self.kill(MachinePart::Machine)?;
        // The kernel lists mount points without symbolic links.
        let directory = fs::canonicalize(self.directory()).unwrap_or_else(|_| self.directory());
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let mount_points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
        // The kernel writes a space in a path as an octal escape.
        let mount_points = mount_points.map(|mount_point| mount_point.replace(r"\040", " "));
        let mut nested_mount_points: Vec<String> =
            mount_points.filter(|mount_point| Path::new(mount_point).starts_with(&directory)).collect();
        nested_mount_points.reverse();

        for mount_point in nested_mount_points {
            run("umount", &["--lazy", &mount_point])?;
        }

        if directory.exists() {
            fs::remove_dir_all(&directory).with_context(|| format!("cannot remove {}", directory.display()))?;
        }

        let hierarchies = fs::read_dir(CONTROL_GROUPS).into_iter().flatten().flatten().map(|entry| entry.path());
        for hierarchy in hierarchies.chain([CONTROL_GROUPS.into()]) {
            remove_groups(&hierarchy.join(self.id()));
        }
        Ok(())
    }

    /// The name of its namespace and control groups.
    fn id(&self) -> String {
        self.testbed.name(&self.name())
    }

    /// Its port on the switch.
    fn port(&self) -> String {
        format!("p{}", self.number)
    }

    /// The host PID of its init process.
    fn init_pid(&self) -> Option<u32> {
        self.processes().iter().map(|process| process.id).find(|id| is_machine_init(*id))
    }

    /// All processes in its network namespace, which excludes those in containers.
    fn processes(&self) -> Vec<Process> {
        let Ok(network) = fs::metadata(namespace(&self.id())) else { return Vec::new() };
        let ids = fs::read_dir("/proc").into_iter().flatten().flatten();
        let ids = ids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        let members = ids.filter(|id| {
            let metadata = fs::metadata(format!("/proc/{id}/ns/net"));
            metadata.is_ok_and(|metadata| (metadata.dev(), metadata.ino()) == (network.dev(), network.ino()))
        });
        let named = members.filter_map(|id| {
            let name = fs::read_to_string(format!("/proc/{id}/comm")).ok()?.trim().to_owned();
            Some(Process { id, name })
        });

        named.collect()
    }
}

/// Whether this host process is process 1 of a machine.
fn is_machine_init(id: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
    // One PID on the host and one in the machine. A container on the machine's network would have a third.
    let numbers: Vec<&str> = numbers.split_whitespace().collect();
    matches!(numbers.as_slice(), [_, "1"])
}

impl Process {
    /// Whether all its threads have exited. It leaves its network namespace earlier, while it still holds its file locks.
    fn has_exited(&self) -> bool {
        let Ok(status) = fs::read_to_string(format!("/proc/{}/status", self.id)) else { return true };
        status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n")
    }
}

impl Init {
    /// The name used by the script and the setup.
    fn as_str(self) -> &'static str {
        match self {
            Init::Idle => "idle",
            Init::Systemd => "systemd",
        }
    }
}

impl MachinePart {
    fn contains(self, process: &Process) -> bool {
        match self {
            MachinePart::Machine => true,
            MachinePart::Orca => process.name == "orca",
            MachinePart::Engine => matches!(process.name.as_str(), "dockerd" | "containerd"),
        }
    }
}

/// Replaces the host's settings with those that `orca node add` gives to a new engine.
fn configure_docker(file: &Path) -> Result<()> {
    if file.exists() {
        fs::remove_file(file)?;
    }

    let script = format!("{INSTALLER_SCRIPT}\nadd_live_restore_setting \"$1\"");
    run("sh", &["-c", &script, "sh", path_as_str(file)?]).map(drop)
}

/// Whether the init process has finished its preparation. Until then, a command in the machine would see the host's files
/// and use the host's engine.
fn is_booted(init: u32) -> bool {
    // A read of several parts could span the start of a program, and so lack the script's name.
    let mut buffer = [0; 4096];
    let length = File::open(format!("/proc/{init}/cmdline")).and_then(|mut file| file.read(&mut buffer));
    let words = String::from_utf8_lossy(&buffer[..length.unwrap_or_default()]);
    !words.is_empty() && !words.contains("machine.sh")
}

/// Thaws a freezer group and all groups below it.
fn thaw(group: &Path) {
    // The group may not exist, or may have just been removed.
    let _ = fs::write(group.join("freezer.state"), "THAWED");
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).for_each(|entry| thaw(&entry.path()));
}

/// Removes empty control groups, bottom-up. A group that cannot be removed is harmless.
fn remove_groups(group: &Path) {
    for entry in fs::read_dir(group).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_groups(&entry.path());
        }
    }
    let _ = fs::remove_dir(group);
}

fn path_as_str(path: &Path) -> Result<&str> {
    path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))
}
