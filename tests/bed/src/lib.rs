//! Simulated machines on one host, for cluster tests and manual experiments. Each has its own address, host name, root
//! file system, disk, processes and Docker engine, and can be killed, paused and partitioned like a real one.
//!
//! A [`Testbed`] is a switch in a network namespace, with the host at one port. A [`Machine`] is a network namespace at
//! another port, and an init process whose exit stops everything in the machine. All state is read from the kernel and
//! the testbed's directory, never cached, so another process can continue to use a testbed, or clean up after a crash.
//!
//! ```text
//!   host 10.77.SLOT.1 ──┐
//!                    switch ── n1 10.77.SLOT.11 ── orca, dockerd, containers
//!                       └───── n2 10.77.SLOT.12 ── …
//! ```
//!
//! It needs root, and Debian's `iproute2`, `nftables` and `docker.io`.

mod cluster;
mod machine;

use std::fs::{self, File, TryLockError};
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

pub use self::cluster::ClusterSpec;
pub use self::machine::{Init, Machine, MachinePart};

/// The awaited operations take a second or two, and a few more on a loaded machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Most conditions start several processes. The interval grows with the wait, so that polling does not slow a boot.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_millis(200);
/// The directory of named network namespaces.
const NAMESPACES: &str = "/run/netns";
/// Each switch drops the traffic between the listed pairs of ports.
const RULES: &str = "table bridge part {
  set cut { typeof iifname . oifname; }
  chain forward { type filter hook forward priority 0; policy accept; iifname . oifname @cut counter drop; }
}";

/// A switch and the machines connected to it.
#[derive(Debug)]
pub struct Testbed {
    /// Distinguishes the testbeds of a host: the third number of their addresses.
    slot: u8,
    directory: PathBuf,
    /// `NAME=VALUE` pairs for the Orca processes that are started without systemd.
    pub orca_environment: Vec<String>,
    /// Reserves the slot.
    _lock: Option<File>,
}

/// In which direction machines cannot reach each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Both,
    /// The machine's outgoing packets are dropped; incoming ones arrive.
    Out,
}

impl Testbed {
    /// The testbed of this slot, whether it exists or not. The directory is on a real disk.
    pub fn at(slot: u8, directory: &Path) -> Testbed {
        Testbed { slot, directory: directory.to_owned(), orca_environment: Vec::new(), _lock: None }
    }

    /// Reserves a testbed for this process until the value is dropped. Slot 0 is for manual use.
    pub fn reserve(directory: &Path) -> Result<Testbed> {
        for slot in 1..=u8::MAX {
            let path = format!("/run/lock/orca-test-bed-{slot}");
            let lock = File::create(&path).with_context(|| format!("cannot write {path}"))?;
            match lock.try_lock() {
                Ok(()) => {
                    let testbed = Testbed {
                        slot,
                        directory: directory.to_owned(),
                        orca_environment: Vec::new(),
                        _lock: Some(lock),
                    };
                    // Clean up after a killed process.
                    testbed.down()?;
                    return Ok(testbed);
                }
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(error).with_context(|| format!("cannot lock {path}")),
            }
        }

        bail!("all beds of this host are in use")
    }

    /// The host's address as seen from the machines.
    pub fn host(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, self.slot, 1)
    }

    pub fn slot(&self) -> u8 {
        self.slot
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The machine of this number, from 1, whether it exists or not.
    pub fn machine(&self, number: u8) -> Machine<'_> {
        Machine::new(self, number)
    }

    /// All machines that were created.
    pub fn machines(&self) -> Vec<Machine<'_>> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.strip_prefix('n')?.parse().ok());
        let mut numbers: Vec<u8> = numbers.collect();
        numbers.sort_unstable();
        numbers.into_iter().map(|number| self.machine(number)).collect()
    }

    /// Creates the switch.
    pub fn up(&self) -> Result<()> {
        ensure!(!namespace(&self.switch()).exists(), "there is a bed already");
        let switch = self.switch();
        let host = self.name("");
        let port = format!("{host}p");
        run("ip", &["netns", "add", &switch])?;

        for line in [
            format!("-n {switch} link set lo up"),
            format!("-n {switch} link add br0 type bridge"),
            format!("-n {switch} link set br0 up"),
            format!("link add {host} type veth peer name {port} netns {switch}"),
            format!("-n {switch} link set {port} master br0 up"),
            format!("addr add {}/24 dev {host}", self.host()),
            format!("link set {host} up"),
        ] {
            run("ip", &line.split(' ').collect::<Vec<_>>())?;
        }

        self.apply_filter_rules(RULES)
    }

    /// Kills all machines and removes any remaining parts of the testbed.
    pub fn down(&self) -> Result<()> {
        let pattern = self.name("n");
        let leftovers = fs::read_dir(NAMESPACES).into_iter().flatten().flatten();
        let leftovers = leftovers.filter_map(|entry| entry.file_name().to_str()?.strip_prefix(&pattern)?.parse().ok());
        let mut numbers: Vec<u8> = leftovers.chain(self.machines().iter().map(Machine::number)).collect();
        numbers.sort_unstable();
        numbers.dedup();

        for number in numbers {
            self.machine(number).remove()?;
        }

        let switch = self.switch();
        let host = self.name("");
        if Path::new("/sys/class/net").join(&host).exists() {
            run("ip", &["link", "del", &host])?;
        }

        if namespace(&switch).exists() {
            run("ip", &["netns", "del", &switch])?;
        }

        if self.directory.exists() {
            fs::remove_dir_all(&self.directory)
                .with_context(|| format!("cannot remove {}", self.directory.display()))?;
        }

        Ok(())
    }

    /// Cuts a machine off from these others; the host still reaches it.
    pub fn partition(&self, number: u8, from: &[u8], direction: Direction) -> Result<()> {
        self.change_partitions("add", number, from, direction)
    }

    /// Undoes every cut of a machine.
    pub fn heal(&self, number: u8) -> Result<()> {
        let others: Vec<u8> = self.machines().iter().map(Machine::number).filter(|other| *other != number).collect();
        // Removing an element that is not in the set would fail.
        self.change_partitions("add", number, &others, Direction::Both)?;
        self.change_partitions("delete", number, &others, Direction::Both)
    }

    fn change_partitions(&self, change: &str, number: u8, others: &[u8], direction: Direction) -> Result<()> {
        let pairs = others.iter().filter(|other| **other != number).flat_map(|other| {
            let outgoing = format!("\"p{number}\" . \"p{other}\"");
            let incoming = (direction == Direction::Both).then(|| format!("\"p{other}\" . \"p{number}\""));
            std::iter::once(outgoing).chain(incoming)
        });
        let pairs: Vec<String> = pairs.collect();
        if pairs.is_empty() {
            return Ok(());
        }

        self.apply_filter_rules(&format!("{change} element bridge part cut {{ {} }}", pairs.join(", ")))
    }

    /// Drops this percentage of the UDP packets between machines; 0 drops none.
    pub fn set_packet_loss(&self, percent: u8) -> Result<()> {
        self.apply_filter_rules(&format!(
            "add chain bridge part loss {{ type filter hook forward priority 1; }}\nflush chain bridge part loss\n{}",
            match percent {
                0 => String::new(),
                _ =>
                    format!("add rule bridge part loss ip protocol udp numgen random mod 100 < {percent} counter drop"),
            }
        ))
    }

    /// Drops the UDP packets between machines that are sent to this port; `None` drops none.
    pub fn block_udp(&self, port: Option<u16>) -> Result<()> {
        let rule = port.map(|port| format!("add rule bridge part ports udp dport {port} counter drop"));
        self.apply_filter_rules(&format!(
            "add chain bridge part ports {{ type filter hook forward priority 2; }}\nflush chain bridge part ports\n{}",
            rule.unwrap_or_default()
        ))
    }

    /// Applies these commands atomically to the switch's packet filter.
    fn apply_filter_rules(&self, commands: &str) -> Result<()> {
        let mut nft = Command::new("nsenter");
        nft.arg(format!("--net={}", namespace(&self.switch()).display())).args(["nft", "-f", "-"]);
        run_with_input(&mut nft, commands.as_bytes()).map(drop)
    }

    fn switch(&self) -> String {
        self.name("sw")
    }

    /// The name of an interface or namespace. Interface names are limited to 15 bytes.
    fn name(&self, suffix: &str) -> String {
        format!("orca{}{suffix}", self.slot)
    }
}

fn namespace(name: &str) -> PathBuf {
    Path::new(NAMESPACES).join(name)
}

/// Runs a command with captured output, which becomes the error if it fails.
fn run(program: &str, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(program);
    command.args(arguments);
    run_with_input(&mut command, b"")
}

fn run_with_input(command: &mut Command, input: &[u8]) -> Result<String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let name = command.get_program().to_string_lossy().into_owned();
    let mut child = command.spawn().with_context(|| format!("cannot run {name}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A process that does not read its input exits with its own error.
        let _ = stdin.write_all(input);
    }
    stdout_if_successful(command, &child.wait_with_output()?)
}

fn stdout_if_successful(command: &Command, output: &Output) -> Result<String> {
    if !output.status.success() {
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        let words: Vec<_> = words.map(|word| word.to_string_lossy()).collect();
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("`{}` failed ({}): {}", words.join(" "), output.status, stderr.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Waits until the condition returns a value; `description` completes "not within 60s: …".
fn wait_for<T>(description: &str, condition: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    wait_for_up_to(WAIT_TIMEOUT, description, condition)
}

fn wait_for_up_to<T>(
    timeout: Duration,
    description: &str,
    mut condition: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let started = Instant::now();
    loop {
        if let Some(value) = condition()? {
            return Ok(value);
        }
        ensure!(started.elapsed() < timeout, "not within {timeout:?}: {description}");
        thread::sleep((started.elapsed() / 10).clamp(INTERVAL_MIN, INTERVAL_MAX));
    }
}
