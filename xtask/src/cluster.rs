//! A local multi-node cluster. It keeps running after `up` exits, and later commands locate it by its slot.

use std::fs;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use orca_test_bed::{ClusterSpec, Direction, Init, Machine, MachinePart, Testbed};

use crate::cargo::{cargo, run as run_cargo};
use crate::docker;
use crate::packages::ensure_machine_programs;
use crate::process::run_quietly;

/// The third octet of the cluster's addresses, 0 by default. Two checkouts need different values. Tests reserve theirs
/// from 1 upwards.
const SLOT_VARIABLE: &str = "ORCA_BED_SLOT";
/// The name of the cluster's directory is `cluster`, followed by this suffix. Two clusters of one checkout need different
/// values.
const SUFFIX_VARIABLE: &str = "ORCA_BED_SUFFIX";
/// The `orca` to install, instead of a build of this repository.
const ORCA_BINARY_VARIABLE: &str = "ORCA_TEST_BINARY";
const IMAGES: [&str; 4] = ["orca-test/app:1", "orca-test/app:2", "orca-test/app:3", "orca-test/bare:1"];
/// The name of the cluster's CLI context, which is stored in a separate file.
const CONTEXT: &str = "cluster";

#[derive(Debug, Subcommand)]
pub enum Task {
    /// Create the machines, bootstrap a cluster on the first and join the others to it
    Up(Up),
    /// Remove the machines and their data, including any incomplete set-up
    Down,
    /// Send SIGKILL to all processes on a machine to simulate a power failure
    Kill(FaultTarget),
    /// Restart a killed machine, or the killed processes on it
    Start { machine: u8 },
    /// Send SIGSTOP to all processes on a machine
    Pause(FaultTarget),
    /// Resume a paused machine
    Resume(FaultTarget),
    /// Partition a machine from the others; it remains reachable from the host
    Cut {
        machine: u8,
        /// Partition it from these machines only
        #[arg(long, value_delimiter = ',')]
        from: Vec<u8>,
        /// Drop only the machine's outgoing packets
        #[arg(long)]
        one_way: bool,
    },
    /// Remove the partitions of one machine, or of all machines
    Heal { machine: Option<u8> },
    /// Drop a percentage of the UDP packets between machines; 0 disables packet loss
    Lose { percent: u8 },
    /// Show the Orca log of a machine
    Logs {
        machine: u8,
        /// Show the log of its Docker engine instead
        #[arg(long)]
        engine: bool,
        /// Follow the log
        #[arg(short, long)]
        follow: bool,
    },
    /// Open a shell or run a command on a machine
    Sh {
        machine: u8,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct Up {
    /// Number of servers
    #[arg(long, default_value_t = 3)]
    servers: u8,
    /// Number of agents
    #[arg(long, default_value_t = 2)]
    agents: u8,
    /// Run systemd on the machines and install Orca as a service
    #[arg(long)]
    systemd: bool,
    /// Install Docker and `orca` on the machines without creating a cluster
    #[arg(long)]
    bare: bool,
}

#[derive(Debug, Args)]
pub struct FaultTarget {
    machine: u8,
    /// Affect only this process
    #[arg(long, value_enum)]
    only: Option<Process>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Process {
    Orca,
    Engine,
}

impl FaultTarget {
    fn part(&self) -> MachinePart {
        match self.only {
            None => MachinePart::Machine,
            Some(Process::Orca) => MachinePart::Orca,
            Some(Process::Engine) => MachinePart::Engine,
        }
    }
}

/// Runs a test script whose `xtask cluster` and `orca` commands refer to machines that no concurrent test uses.
pub fn run_script(root: &Path, script: &mut Command) -> Result<()> {
    static COUNT: AtomicU32 = AtomicU32::new(0);

    let suffix = format!("-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let directory = std::path::absolute(directory(root, &suffix))?;
    let testbed = Testbed::reserve(&directory)?;
    let slot = testbed.slot().to_string();

    script.env(SLOT_VARIABLE, &slot).env(SUFFIX_VARIABLE, suffix);
    script.env("SLOT", &slot).env("BED_DIR", &directory).env("ORCA_CONTEXT", directory.join("contexts.toml"));
    run_cargo(script).and(testbed.down())
}

fn directory(root: &Path, suffix: &str) -> PathBuf {
    root.join(format!("target/cluster{suffix}"))
}

pub fn run(root: &Path, task: Task) -> Result<()> {
    ensure_machine_programs()?;

    let slot = std::env::var(SLOT_VARIABLE).map_or(Ok(0), |slot| slot.parse());
    let slot = slot.with_context(|| format!("{SLOT_VARIABLE} must be a number from 0 to 255"))?;
    let testbed = Testbed::at(slot, &directory(root, &std::env::var(SUFFIX_VARIABLE).unwrap_or_default()));
    let machine = |number| existing_machine(&testbed, number);

    match task {
        Task::Up(args) => up(root, &testbed, &args),
        Task::Down => testbed.down(),
        Task::Kill(target) => machine(target.machine)?.kill(target.part()),
        Task::Start { machine: number } => machine(number)?.restart(),
        Task::Pause(target) => machine(target.machine)?.pause(target.part()),
        Task::Resume(target) => machine(target.machine)?.resume(target.part()),
        Task::Cut { machine: number, from, one_way } => {
            let from: Vec<u8> =
                if from.is_empty() { testbed.machines().iter().map(Machine::number).collect() } else { from };
            testbed.partition(machine(number)?.number(), &from, if one_way { Direction::Out } else { Direction::Both })
        }
        Task::Heal { machine: Some(number) } => testbed.heal(machine(number)?.number()),
        Task::Heal { machine: None } => {
            testbed.machines().iter().try_for_each(|machine| testbed.heal(machine.number()))
        }
        Task::Lose { percent } => testbed.set_packet_loss(percent),
        Task::Logs { machine: number, engine, follow } => show_logs(&machine(number)?, engine, follow),
        Task::Sh { machine: number, command } => {
            let (program, arguments) = match command.split_first() {
                Some((program, arguments)) => (program.as_str(), arguments),
                None => ("bash", &[][..]),
            };
            // Replace this process, so that the command receives signals and sets the exit code.
            Err(machine(number)?.command(program)?.args(arguments).exec()).context("cannot run sh")
        }
    }
}

fn existing_machine(testbed: &Testbed, number: u8) -> Result<Machine<'_>> {
    let machine = testbed.machine(number);
    ensure!(
        machine.directory().exists(),
        "machine {number} does not exist; create the machines with `cargo xtask cluster up`"
    );
    Ok(machine)
}

fn up(root: &Path, testbed: &Testbed, args: &Up) -> Result<()> {
    ensure!(args.servers > 0, "a cluster needs at least one server");
    ensure!(testbed.machines().is_empty(), "the machines already exist; remove them with `cargo xtask cluster down`");

    // Clean up after an interrupted command.
    testbed.down()?;
    docker::ensure_engine()?;

    let orca = match std::env::var_os(ORCA_BINARY_VARIABLE) {
        // No build is needed if a binary is given and the images exist.
        Some(orca) if docker::image_inputs(IMAGES[0]).is_some() => orca.into(),
        orca => {
            docker::build_app(root)?;
            orca.map_or_else(|| build_orca(root), |orca| Ok(orca.into()))?
        }
    };

    fs::create_dir_all(testbed.directory())?;
    let images = testbed.directory().join("images.tar");
    docker::save_images(&IMAGES, &images)?;

    let spec = ClusterSpec {
        servers: args.servers,
        agents: args.agents,
        init: if args.systemd { Init::Systemd } else { Init::Idle },
        orca: orca.clone(),
        images: Some(images),
    };
    if args.bare {
        testbed.create_machines(&spec)?;
        return print(&format!(
            "Created {} machines with Docker and `orca`. Run `cargo xtask cluster sh 1` for a shell on the first ({}).\n",
            spec.servers + spec.agents,
            testbed.machine(1).address()
        ));
    }

    testbed.create_cluster(&spec)?;
    print_instructions(testbed, &spec, &orca)
}

fn build_orca(root: &Path) -> Result<PathBuf> {
    run_cargo(&mut cargo(root, &["build", "--package", "orca"]))?;
    Ok(root.join("target/debug/orca"))
}

/// Creates a CLI context on the host and prints example commands.
fn print_instructions(testbed: &Testbed, spec: &ClusterSpec, orca: &Path) -> Result<()> {
    let first = testbed.machine(1);
    let token = first.orca(&["--quiet", "token", "create", "host", "--role", "admin"])?;

    let contexts = testbed.directory().join("contexts.toml");
    let mut add = Command::new(orca);
    add.args(["--quiet", "context", "add", CONTEXT, "--address", &first.control_address()]);
    add.env("ORCA_CONTEXT", &contexts).env("ORCA_TOKEN", token.trim()).env_remove("ORCA_ADDRESS");
    run_quietly(&mut add)?;

    let file = contexts.display();
    let orca = orca.display();
    let servers = describe_machines(testbed, 1, spec.servers);
    let agents = describe_machines(testbed, spec.servers + 1, spec.servers + spec.agents);
    print(&format!(
        "\nservers  {}\nagents   {}\n
Use the CLI from the host:
  export ORCA_CONTEXT={file}
  {orca} nodes
Send a request to any machine:
  curl -H 'Host: web.test' http://{}/
Run commands as root on a machine:
  cargo xtask cluster sh 1
  cargo xtask cluster sh 1 orca nodes
Inject faults:
  cargo xtask cluster kill 2; cargo xtask cluster start 2
  cargo xtask cluster cut 3; cargo xtask cluster heal 3\n",
        servers.join(", "),
        if agents.is_empty() { "none".to_owned() } else { agents.join(", ") },
        first.address(),
    ))
}

/// The name and address of each machine from `first` to `last`.
fn describe_machines(testbed: &Testbed, first: u8, last: u8) -> Vec<String> {
    let machines = (first..=last).map(|number| testbed.machine(number));
    machines.map(|machine| format!("{} {}", machine.name(), machine.address())).collect()
}

fn print(text: &str) -> Result<()> {
    // Standard output may be a closed pipe.
    std::io::stdout().write_all(text.as_bytes()).context("cannot write to standard output")
}

fn show_logs(machine: &Machine<'_>, engine: bool, follow: bool) -> Result<()> {
    let follow_flag: &[&str] = if follow { &["--follow"] } else { &[] };
    let mut command = if machine.has_systemd()? {
        let units: &[&str] = if engine { &["docker"] } else { &["orca", "orca-agent"] };
        let mut journal = machine.command("journalctl")?;
        journal.args(["--no-pager", "--output=cat"]).args(units.iter().flat_map(|unit| ["--unit", unit]));
        journal
    } else {
        let mut tail = Command::new("tail");
        tail.arg("--lines=+1").arg(if engine { machine.engine_log() } else { machine.orca_log() });
        tail
    };

    let status = command.args(follow_flag).stdin(Stdio::null()).status()?;
    ensure!(status.success(), "cannot show the log: {status}");
    Ok(())
}
