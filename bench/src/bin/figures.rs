//! Measures Orca's user-visible memory use, size and latencies from outside. Drives a private `orca server` through the
//! real CLI, observes it with plain sockets, and prints a table.
//!
//! `figures ORCA [RUNS]`; `bench/figures.sh` builds its prerequisites.

#![expect(clippy::print_stdout, reason = "printing figures is what it does")]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, io};

use orca_bench::{Client, Memory, Result, Server, hello_module, wait_until, with_unique_digest};

const RUNS: usize = 5;
/// A server counts as idle after this long without work. It trims its heap within 15 s.
const SETTLED_AFTER: Duration = Duration::from_secs(20);
/// The number of sequential requests whose median time is reported.
const REQUESTS: usize = 4_000;
/// Responds to `/` with one line; built by `cargo xtask images`.
const IMAGE: &str = "orca-test/app:1";

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let orca = fs::canonicalize(arguments.next().ok_or("usage: figures ORCA [RUNS]")?)?;
    let runs = arguments.next().map_or(Ok(RUNS), |text| text.parse())?;
    let has_docker =
        Command::new("docker").args(["image", "inspect", IMAGE]).output().is_ok_and(|output| output.status.success());
    let module = hello_module()?;

    let mut table = Table::default();
    table.add_row("stripped binary", megabytes(fs::metadata(&orca)?.len()), "≤ 35 MB");
    let node = Node::start(orca)?;
    std::thread::sleep(SETTLED_AFTER);
    let memory = Memory::of(node.server.process.id())?;
    table.add_row("idle server, resident", megabytes(memory.resident), "≤ 40 MB");
    table.add_row("idle server, proportional", megabytes(memory.proportional), "–");
    table.add_row("of it, private and written to", megabytes(memory.anonymous), "–");

    let mut uncached_times = Vec::new();
    let mut cached_times = Vec::new();
    for run in 0..runs {
        // Each run has a different digest, so that the module is compiled each time.
        let file = node.server.write(&format!("{run}.wasm"), &with_unique_digest(&module, run))?;
        uncached_times.push(node.time_deploy(&format!("fresh{run}"), &module_keys(&file))?);
        cached_times.push(node.time_deploy(&format!("known{run}"), &module_keys(&file))?);
    }
    table.add_times("deploy a module never seen, to its first 200", uncached_times, "–");
    table.add_times("deploy a module compiled before, to its first 200", cached_times, "≤ 150 ms");

    if has_docker {
        let mut containers = Vec::new();
        for run in 0..runs {
            containers.push(node.time_deploy(&format!("box{run}"), &container_keys())?);
        }
        table.add_times("deploy a container whose image is here, to its first 200", containers, "≤ 1.5 s");
    }

    let mut unchanged_times = Vec::new();
    for _ in 0..runs {
        let started = Instant::now();
        node.deploy("known0")?;
        unchanged_times.push(started.elapsed());
    }
    table.add_times("deploy that changes nothing", unchanged_times, "< 200 ms");

    table.add_times("a request to the module, one at a time", node.time_requests("known0")?, "–");
    if has_docker {
        table.add_times("a request to the container, one at a time", node.time_requests("box0")?, "–");
        let mut failovers = Vec::new();
        for run in 0..runs {
            failovers.push(node.time_failover(&format!("box{run}"))?);
        }
        table.add_times("a killed container's service answers again", failovers, "≤ 1 s + its start");
    }

    std::thread::sleep(SETTLED_AFTER);
    let memory = Memory::of(node.server.process.id())?;
    table.add_row("after all that, resident", megabytes(memory.resident), "–");
    drop(node);
    print!("{}", table.0);
    Ok(())
}

/// The rows of a Markdown table.
#[derive(Default)]
struct Table(String);

impl Table {
    fn add_row(&mut self, label: &str, figure: String, target: &str) {
        self.0.push_str(&format!("| {label} | {figure} | {target} |\n"));
    }

    /// Reports the median and the range.
    fn add_times(&mut self, label: &str, mut times: Vec<Duration>, target: &str) {
        times.sort();
        let best = times[0];
        let median = times[times.len() / 2];
        let worst = times[times.len() - 1];
        self.add_row(label, format!("{median:.1?} ({best:.1?} – {worst:.1?})"), target);
    }
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1e6)
}

fn module_keys(file: &Path) -> String {
    format!("module = {:?}\n", file.display().to_string())
}

fn container_keys() -> String {
    format!("image = {IMAGE:?}\nport = 8080\nreadiness = {{ path = \"/healthz\", interval_secs = 1 }}\n")
}

/// A server and its Docker resources. Dropping it removes everything it started.
struct Node {
    server: Server,
    /// A prefix for the names of projects, because the names of Docker resources do not include the cluster.
    prefix: String,
}

impl Node {
    fn start(orca: PathBuf) -> Result<Node> {
        let prefix = format!("figures{}", std::process::id());
        Ok(Node { server: Server::start(orca, &prefix)?, prefix })
    }

    fn project(&self, name: &str) -> String {
        format!("{}-{name}", self.prefix)
    }

    fn deploy(&self, name: &str) -> Result<()> {
        let file = self.server.directory.join(format!("{name}.toml")).display().to_string();
        self.server.orca(&["deploy", "--yes", "--file", &file])
    }

    /// The time from the start of `orca deploy` to the end of the first response.
    fn time_deploy(&self, name: &str, service: &str) -> Result<Duration> {
        let project = self.project(name);
        let definition = format!("[[service]]\nname = \"web\"\ndomain = \"{name}.test\"\nroutes = [\"/*\"]\n{service}");
        self.server.write(&format!("{name}.toml"), format!("project = {project:?}\n{definition}").as_bytes())?;

        std::thread::scope(|scope| {
            let started = Instant::now();
            let deploy_thread = scope.spawn(move || self.deploy(name).map_err(|error| error.to_string()));
            let elapsed = wait_until("the service", || self.responds(name)).map(|()| started.elapsed());
            deploy_thread.join().expect("it does not panic")?;
            elapsed
        })
    }

    fn responds(&self, name: &str) -> bool {
        self.client(name).and_then(|mut client| client.get("/")).is_ok_and(|status| status == 200)
    }

    fn client(&self, name: &str) -> io::Result<Client> {
        Client::connect(self.server.proxy, &format!("{name}.test"))
    }

    fn time_requests(&self, name: &str) -> Result<Vec<Duration>> {
        let mut client = self.client(name)?;
        let mut times = Vec::with_capacity(REQUESTS);
        for _ in 0..REQUESTS {
            let started = Instant::now();
            if client.get("/")? != 200 {
                return Err("a request was not answered with 200".into());
            }
            times.push(started.elapsed());
        }
        Ok(times)
    }

    /// The time from killing a service's only container to the next complete response.
    fn time_failover(&self, name: &str) -> Result<Duration> {
        let filter = format!("name=orca-{}-web-", self.project(name));
        let listing = Command::new("docker").args(["ps", "--quiet", "--filter", &filter]).output()?;
        let id = String::from_utf8(listing.stdout)?.trim().to_owned();
        let inspected = Command::new("docker").args(["inspect", "--format", "{{.State.Pid}}", &id]).output()?;
        let process = String::from_utf8(inspected.stdout)?.trim().to_owned();

        // Bypass Docker, which is slow to report completion.
        let killed = Command::new("kill").args(["-KILL", &process]).status()?;
        if !killed.success() {
            return Err(format!("the container {id} of {name} could not be killed").into());
        }

        let started = Instant::now();
        // Killing a container's first process kills the others, and it disappears last.
        let status = PathBuf::from(format!("/proc/{process}"));
        wait_until("the container's end", || !status.exists())?;
        wait_until("the service", || self.responds(name))?;
        Ok(started.elapsed())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.server.process.kill();
        let _ = self.server.process.wait();
        let filter = format!("name=orca-{}", self.prefix);
        // Removal errors cannot be reported here; leftovers show up in `docker ps`.
        for (list, remove) in [(["ps", "--all"], &["rm", "--force"][..]), (["network", "ls"], &["network", "rm"])] {
            let listing = Command::new("docker").args(list).args(["--quiet", "--filter", &filter]).output();
            let listing =
                listing.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
            for id in listing.lines() {
                let _ = Command::new("docker").args(remove).arg(id).output();
            }
        }
    }
}
