//! Runs the checks that are too slow for the normal test suite, or need extra tools. Each [`Task`] prepares the
//! binaries and tools for one check, and then runs it.
//!
//! A test here is either a Cargo target with `test = false`, which the suite neither builds nor lists, or a longer form
//! of a test in the suite.
//!
//! Builds pass `--workspace` and name the test target beside the binary. The dependencies then have the same features
//! as in the normal test build, so Cargo reuses them. `image::build` builds the Docker image of the test application.

mod ai;
mod arm64;
mod availability;
mod compose;
mod fuzz;
mod lifecycle;
mod macos;
mod mcp;
mod network;
mod nfs;
mod nixpacks;
mod operations;
mod package;
mod postgres_backup;
mod proxy;
mod script;
mod symptoms;
mod templates;
mod tutorial;
mod vm;
mod wasm;
mod web;
mod year;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;

use crate::cargo::{cargo, run};
use crate::packages::ensure_machine_programs;
use crate::test::{ORCA_BINARY_VARIABLE, target};
use crate::{image, sshd, workflows};

/// The commit of the release from which the upgrade is tested.
const RELEASE_COMMIT: &str = "fd4ac447";
/// The path of an `orca` built from that commit, to use instead of building one.
const RELEASED_BINARY_VARIABLE: &str = "ORCA_TEST_RELEASED_BINARY";

#[derive(Debug, Clone, Subcommand)]
pub enum Task {
    /// Upgrade, downgrade and upgrade a cluster of the last release, node by node. Then upgrade a Compose project with
    /// volumes, backups, a standby and a floating address under load, with `orca update --ssh`. Builds that release
    /// from the Git history unless ORCA_TEST_RELEASED_BINARY is set
    Upgrade,
    /// Send 1 GiB through `orca run`, compare every byte, and check that no Orca process grows by more than 32 MB
    Stream,
    /// Apply random operations to PostgreSQL and SQLite under writes, including renames, recoveries, repository
    /// corruption and cancellations. Then check every row and restore every backup
    Data {
        /// Seed for the random operations
        #[arg(long, default_value_t = 1)]
        seed: u32,
        /// Number of operations
        #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(9..))]
        operations: u32,
    },
    /// Apply ordinary changes to a real application under traffic, and check each result as a client. See
    /// tests/long/lifecycle/README.md
    Lifecycle(lifecycle::Arguments),
    /// Back the lifecycle application up to `rclone serve s3`, destroy its machines, and rehearse and perform `orca
    /// backup recover` on new ones. Needs micromamba
    Recovery,
    /// Back up a large PostgreSQL database under writes, measure the longest stall and the extra disk use, and restore
    /// and verify each backup. Needs about 13 GB of disk at the default size
    PostgresBackup(postgres_backup::Arguments),
    /// Build the applications in tests/long/wasm with jco and componentize-py, and update them under load on two
    /// machines with PostgreSQL. Needs python3-venv and micromamba
    Wasm,
    /// Run the scripts in tests/long/availability/cases: point-in-time recovery, the standby and major upgrades with
    /// PostgreSQL 15 and 18, DNS records and the floating address. Needs micromamba. See
    /// tests/long/availability/README.md
    Availability {
        /// Run only the cases whose name contains this, such as postgres, dns or floating
        #[arg(long, default_value = "", value_name = "NAME")]
        only: String,
        /// Number of cases that run concurrently. More than one per core needs an optimized `orca`
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
        jobs: u8,
    },
    /// Fill disks, exhaust memory and set clocks wrong on three machines, under requests and database writes, and repair
    /// each fault with Orca's commands
    Year {
        /// Seed for the order of the faults
        #[arg(long, default_value_t = 1)]
        seed: u32,
        /// Apply only the faults that this regular expression matches, such as volume, memory or clock
        #[arg(long, default_value = "", value_name = "PATTERN")]
        only: String,
    },
    /// Test the prompts and roles of `orca node add`, and repeat it after failures. Set up, use and update a cluster
    /// with the client alone, through SSH
    NodeAdd,
    /// Run the commands of the tutorial and the guides on one cluster, and compare their output with the pages. Needs
    /// micromamba
    Tutorial {
        /// After the tutorial, run only the guides whose name contains one of these
        #[arg(long, default_value = "", value_name = "NAME,...")]
        only: String,
    },
    /// Build the Rust project that `orca init wasm` writes. Needs `rustup target add wasm32-wasip2`
    Init,
    /// Deploy the templates of `orca init` on three machines, and restart, back up and restore them. The group `debian`
    /// builds its images with mmdebstrap, and `n8n` needs micromamba
    Templates {
        /// Run only this group; n8n needs micromamba
        #[arg(long, value_parser = templates::GROUPS, value_name = "NAME")]
        only: Option<String>,
    },
    /// Let services on three machines fall asleep 200 times, and wake them with requests, WebSockets and connections
    Sleep,
    /// Check the GitHub workflows with actionlint, which needs micromamba if it is not installed. Then push a good, a
    /// broken and an unchanged project to three machines, and restart and kill the leader during the build
    Workflows,
    /// Cause faults in real containers, apply the advice of `orca why` to each, and check that the service works
    Advice {
        /// Run only the cases whose name contains this
        #[arg(long, default_value = "", value_name = "NAME")]
        only: String,
    },
    /// Check the verdicts of `orca why` on faulty services that stay up, and on healthy but noisy ones. See
    /// tests/long/symptoms/README.md
    Symptoms {
        /// A set in tests/long/symptoms
        #[arg(default_value = "reported_faults")]
        set: String,
        /// Run only these scenarios
        #[arg(long, default_value = "", value_name = "NAME,...")]
        only: String,
        /// Run only the faults, and log a harmless error throughout each
        #[arg(long)]
        noise: bool,
    },
    /// Test `orca ask` and the monitor against a llama.cpp server with a small model. Needs python3-venv and micromamba
    Ai,
    /// Test `orca mcp` with the Python SDK of the Model Context Protocol. Needs python3-venv
    Mcp,
    /// Build for ARM64, and test the release under qemu-user. Needs Linux 6.7. ORCA_TEST_ARM64_BINARY replaces the
    /// build
    Arm64,
    /// Cross-compile and link the client for macOS, and check its tests. Needs micromamba, and downloads Zig with pip
    Macos,
    /// Install Orca from the Debian package, the archive and `cargo install --git`, and serve an application with each.
    /// The last method always builds the last commit
    Package {
        /// Test only these methods
        #[arg(long, value_name = "METHOD,...", value_delimiter = ',')]
        only: Vec<package::Method>,
    },
    /// Run the projects in tests/long/compose under Orca and under Docker Compose. Also compare dotenv parsing,
    /// substitution, commands, ports, volumes and merging with `docker-compose config`. Needs micromamba. See
    /// tests/long/compose/README.md
    Compose {
        /// Run only these projects
        #[arg(long, value_name = "NAME,...", conflicts_with = "corpus")]
        only: Option<String>,
        /// Instead, measure how many Compose files below these directories pass `orca plan`, such as clones of
        /// docker/awesome-compose and Haxxnet/Compose-Examples
        corpus: Vec<PathBuf>,
    },
    /// Test NFS volumes with Docker and an NFS server under qemu
    Nfs,
    /// Restart host services, reboot and cut the power of two Debian 13 guests with WireGuard, under requests and
    /// writes. See tests/long/vm/README.md
    Vm {
        /// After the installation and the deploy, run only the steps whose name contains this, such as standby
        #[arg(long, default_value = "", value_name = "NAME")]
        only: String,
    },
    /// Test builds without a Dockerfile with the real `nixpacks`, which is compiled once with `cargo install`. Needs
    /// micromamba
    Nixpacks,
    /// Fuzz the eBPF packet parser, HTTP/1 framing, wire frames and the expansion of TOML, dotenv and Compose files, in
    /// 1 GiB of memory. The corpus and failing inputs are kept in target/fuzz. Needs libfuzzer-14-dev and g++
    Fuzz {
        /// Run only this target
        #[arg(value_parser = fuzz::TARGETS)]
        target: Option<String>,
        /// Duration for each target
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
        seconds: u32,
    },
    /// Push, copy, pull, build and remove images on two machines, one with Docker's classic store and one with Docker
    /// 28, its containerd store and buildx
    Images,
    /// Pass a stand-in GPU to a container through CDI with Docker 28, and test autoscaling and bin-packing on three
    /// machines
    Scheduling,
    /// Test previews, `orca run`, the HTTP API, `orca tui` and `orca web` on three machines. Every step runs even if
    /// another fails
    Operations {
        /// Run only the steps whose name contains this, such as preview, run, api, tui or web
        #[arg(long, default_value = "", value_name = "NAME")]
        only: String,
    },
    /// Test the tunnel with Docker 28 from Debian unstable (docker_28) and behind ufw (ufw), nodes behind NAT (nat),
    /// name lookups by musl and Go during restarts (lookups), `internet = false` (egress), IPv6 with router
    /// advertisements (ipv6), hanging and isolated nodes (reachability), and 250 projects on one node (projects)
    Network {
        /// Run only the tests whose name contains this, such as nat or ipv6
        #[arg(long, default_value = "", value_name = "NAME")]
        only: String,
    },
    /// Test the proxy on two machines with Caddy as an HTTPS replica, oauth2-proxy, HAProxy and gunicorn. Then repeat
    /// the proxy, reload and restart tests with ORCA_PROXY_IO=epoll, which test nodes and machines inherit. Needs
    /// micromamba
    Proxy,
    /// Use every page of `orca web` in Chromium, measure the load time with 500 services, and save screenshots in
    /// target/web-screenshots
    Web,
}

pub fn run_task(root: &Path, task: Task) -> Result<()> {
    match task {
        Task::Upgrade => test_upgrade(root),
        Task::Stream => test_stream(root),
        Task::Data { seed, operations } => test_data(root, seed, operations),
        Task::Lifecycle(arguments) => lifecycle::test(root, &arguments),
        Task::Recovery => lifecycle::test_recovery(root),
        Task::PostgresBackup(arguments) => postgres_backup::test(root, &arguments),
        Task::Availability { only, jobs } => availability::test(root, &only, jobs),
        Task::Year { seed, only } => year::test(root, seed, &only),
        Task::Wasm => wasm::test(root),
        Task::NodeAdd => test_node_add(root),
        Task::Tutorial { only } => tutorial::test(root, &only),
        Task::Init => test_init(root),
        Task::Templates { only } => templates::test(root, only.as_deref()),
        Task::Advice { only } => test_advice(root, &only),
        Task::Symptoms { set, only, noise } => symptoms::test(root, &set, &only, noise),
        Task::Ai => ai::test(root),
        Task::Mcp => mcp::test(root),
        Task::Arm64 => arm64::test(root),
        Task::Macos => macos::test(root),
        Task::Package { only } => package::test(root, &only),
        Task::Compose { only, corpus } => compose::test(root, only.as_deref(), &corpus),
        Task::Nfs => nfs::test(root),
        Task::Vm { only } => vm::test(root, &only),
        Task::Nixpacks => nixpacks::test(root),
        Task::Fuzz { target, seconds } => fuzz::test(root, target.as_deref(), seconds),
        // These two need the same preparation as the network tests. The empty filter selects all their tests.
        Task::Images => network::test(root, "images", ""),
        Task::Scheduling => network::test(root, "scheduling", ""),
        Task::Operations { only } => operations::test(root, &only),
        Task::Network { only } => network::test(root, "network", &only),
        Task::Proxy => proxy::test(root),
        Task::Web => web::test(root),
        Task::Sleep => test_on_machines(root, "sleep"),
        Task::Workflows => workflows::check(root).and_then(|()| test_on_machines(root, "workflows")),
    }
}

/// The absolute path of the `orca` that [`ORCA_BINARY_VARIABLE`] names. If it is not set, builds a debug binary
/// together with this test target.
fn orca_under_test(root: &Path, test_target: &str) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(ORCA_BINARY_VARIABLE) {
        return Ok(std::path::absolute(path)?);
    }

    run(&mut cargo(root, &["build", "--workspace", "--bin", "orca", "--test", test_target]))?;
    Ok(std::path::absolute(root.join(target(root)).join("debug/orca"))?)
}

/// The absolute path of the `orca` that [`ORCA_BINARY_VARIABLE`] names. If it is not set, builds a release binary.
fn optimized_orca(root: &Path) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(ORCA_BINARY_VARIABLE) {
        return Ok(std::path::absolute(path)?);
    }

    run(&mut cargo(root, &["build", "--release", "--locked", "--package", "orca"]))?;
    Ok(std::path::absolute(root.join(target(root)).join("release/orca"))?)
}

fn test_advice(root: &Path, only: &str) -> Result<()> {
    image::build(root)?;
    let orca = orca_under_test(root, "it")?;

    let mut test =
        cargo(root, &["test", "--workspace", "--test", "it", "advice::", "--", "--nocapture", "--include-ignored"]);
    run(test.env(ORCA_BINARY_VARIABLE, orca).env("ORCA_TEST_ADVICE", only))
}

/// Prepares machines that a test reaches through `ssh`.
fn prepare_ssh_machines(root: &Path) -> Result<()> {
    ensure_machine_programs()?;
    image::build(root)?;
    sshd::ensure_unpacked(&target(root))
}

fn test_node_add(root: &Path) -> Result<()> {
    prepare_ssh_machines(root)?;

    run(&mut cargo(root, &["build", "--workspace", "--bin", "orca", "--bin", "orca-client", "--test", "node_add"]))?;
    let mut test = cargo(root, &["test", "--workspace", "--test", "node_add", "--", "--test-threads=1"]);
    run(test.env(ORCA_BINARY_VARIABLE, target(root).join("debug/orca")))
}

/// Runs the test of this name in `tests/it`.
fn test_on_machines(root: &Path, name: &str) -> Result<()> {
    ensure_machine_programs()?;
    image::build(root)?;
    let orca = orca_under_test(root, name)?;

    let mut test = cargo(root, &["test", "--workspace", "--test", name, "--", "--nocapture"]);
    run(test.env(ORCA_BINARY_VARIABLE, orca))
}

fn test_init(root: &Path) -> Result<()> {
    const MODULE: &str = "./target/wasm32-wasip2/release/web.wasm";
    /// The magic number, version and layer of a component. A core module has a different version and layer.
    const COMPONENT_HEADER: &[u8] = b"\0asm\x0d\0\x01\0";

    run(&mut cargo(root, &["build", "--workspace", "--bin", "orca", "--test", "it"]))?;
    let target_directory = root.join(target(root));
    let project = target_directory.join("init");
    if project.exists() {
        fs::remove_dir_all(&project).with_context(|| format!("cannot remove {}", project.display()))?;
    }

    let service = project.join("service.toml");
    run(Command::new(target_directory.join("debug/orca")).args(["init", "wasm", "--file"]).arg(&service))?;

    let text = fs::read_to_string(&service).with_context(|| format!("cannot read {}", service.display()))?;
    ensure!(text.contains(MODULE), "{} does not refer to {MODULE}", service.display());

    // The service expects the module in the project's own `target`, so an inherited target directory must not apply.
    let mut build = cargo(&project, &["build", "--release", "--target", "wasm32-wasip2"]);
    build.env_remove("CARGO_TARGET_DIR");
    run(&mut build)
        .context("cannot build the project; if the target is missing, run `rustup target add wasm32-wasip2`")?;

    let module = fs::read(project.join(MODULE)).with_context(|| format!("the build did not write {MODULE}"))?;
    ensure!(module.starts_with(COMPONENT_HEADER), "{MODULE} is not a component");
    Ok(())
}

fn test_stream(root: &Path) -> Result<()> {
    image::build(root)?;
    run(&mut cargo(root, &["build", "--workspace", "--bin", "orca", "--test", "it"]))?;

    let mut test = cargo(
        root,
        &["test", "--workspace", "--test", "it", "attach::a_binary_stream", "--", "--nocapture", "--include-ignored"],
    );
    test.env("ORCA_TEST_STREAM_BYTES", (1_u64 << 30).to_string());
    run(test.env(ORCA_BINARY_VARIABLE, target(root).join("debug/orca")))
}

fn test_data(root: &Path, seed: u32, operations: u32) -> Result<()> {
    image::build(root)?;
    ensure_machine_programs()?;
    let orca = orca_under_test(root, "data")?;

    let mut test = cargo(root, &["test", "--workspace", "--test", "data", "random_operations", "--", "--nocapture"]);
    test.env("ORCA_TEST_SEED", seed.to_string()).env("ORCA_TEST_OPERATIONS", operations.to_string());
    run(test.env(ORCA_BINARY_VARIABLE, orca))
}

fn test_upgrade(root: &Path) -> Result<()> {
    let released = match std::env::var_os(RELEASED_BINARY_VARIABLE) {
        Some(path) => PathBuf::from(path),
        None => build_last_release(root)?,
    };
    ensure!(released.is_file(), "{} is not a file; correct or unset {RELEASED_BINARY_VARIABLE}", released.display());

    run(&mut cargo(
        root,
        &["build", "--workspace", "--bin", "orca", "--test", "upgrade", "--test", "upgrade_project"],
    ))?;
    prepare_ssh_machines(root)?;

    let mut test =
        cargo(root, &["test", "--workspace", "--test", "upgrade", "--test", "upgrade_project", "--", "--nocapture"]);
    test.env(ORCA_BINARY_VARIABLE, target(root).join("debug/orca"));
    test.env(RELEASED_BINARY_VARIABLE, std::path::absolute(released)?);
    run(&mut test)
}

/// Builds [`RELEASE_COMMIT`] from the Git history, unless an earlier run has done so. Only the binary is kept.
fn build_last_release(root: &Path) -> Result<PathBuf> {
    let directory = root.join(target(root)).join("released");
    let binary = directory.join(format!("orca-{RELEASE_COMMIT}"));
    if binary.is_file() {
        return Ok(binary);
    }

    let source = directory.join(RELEASE_COMMIT);
    fs::create_dir_all(&source).with_context(|| format!("cannot create {}", source.display()))?;

    // A shallow clone may lack the commit.
    let archive = source.join("source.tar");
    let mut export = Command::new("git");
    export.current_dir(root).args(["archive", RELEASE_COMMIT, "--output"]).arg(&archive);
    run(&mut export).with_context(|| {
        format!(
            "commit {RELEASE_COMMIT} is needed; run `git fetch --unshallow`, or set {RELEASED_BINARY_VARIABLE} to a \
             build of it"
        )
    })?;
    run(Command::new("tar").current_dir(&source).arg("-xf").arg(&archive))?;

    let mut build = cargo(&source, &["build", "--locked", "--package", "orca"]);
    build.env("CARGO_TARGET_DIR", source.join("target"));
    run(&mut build)?;

    fs::rename(source.join("target/debug/orca"), &binary).context("cannot save the release binary")?;
    fs::remove_dir_all(&source).with_context(|| format!("cannot remove {}", source.display()))?;
    Ok(binary)
}
