//! Orca's resource use at scale: hundreds of idle services, changes to one of them, and hundreds of modules deployed
//! together. Drives a private `orca server` through the real CLI and prints a table. CPU-seconds are reliable on a busy
//! machine; elapsed times are not.
//!
//! `weight ORCA [SERVICES] [MODULES] [MINUTES] [DEPLOYS]`: 500 services, 300 distinct modules, 2 minutes of memory
//! sampling, and 1,000 consecutive deploys among the services; 0 skips a part.

#![expect(clippy::print_stdout, reason = "printing figures is what it does")]

use std::collections::HashMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use orca_bench::{Client, Memory, Result, Server, hello_module, with_unique_digest};

/// The delay between a deploy and the idle measurement: the server finalizes a rollout's record ten seconds after the
/// deploy, and trims its heap within fifteen.
const SETTLED_AFTER: Duration = Duration::from_secs(20);
/// The pause before a measured deploy, in which the record of the previous one is finalized.
const CHANGE_INTERVAL: Duration = Duration::from_secs(12);
/// The duration of the idle measurement.
const IDLE_PERIOD: Duration = Duration::from_secs(30);
/// Deploys that change one service, of which the median is taken.
const CHANGES: usize = 5;
/// The interval between background requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);
/// How long background traffic is measured while nothing else happens.
const BASELINE_PERIOD: Duration = Duration::from_secs(5);

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let orca =
        fs::canonicalize(arguments.next().ok_or("usage: weight ORCA [SERVICES] [MODULES] [MINUTES] [DEPLOYS]")?)?;
    let mut number = |default| arguments.next().map_or(Ok(default), |text| text.parse());
    let services = number(500)?;
    let modules = number(300)?;
    let minutes = number(2)?;
    let deploys = number(1_000)?;

    let server = Server::start(orca, &format!("weight{}", std::process::id()))?;
    let module = server.write("hello.wasm", &hello_module()?)?;

    std::thread::sleep(SETTLED_AFTER);
    print_row("idle server, CPU", &format_cpu_share(idle_cpu_share(&server)?), "–");
    if services > 0 {
        let mut project = Project { server: &server, module: &module, services: 1, value: 0 };
        project.deploy(Listing::All)?;
        let alone = project.median_change(Listing::All)?;
        print_row("one changed service alone", &alone.to_string(), "≤ 0.15 s");

        project.services = services;
        measure_many_services(&mut project, minutes, alone)?;
        if deploys > 0 {
            measure_memory_growth(&mut project, deploys)?;
        }
    }
    if modules > 0 {
        measure_distinct_modules(&server, modules)?;
    }
    Ok(())
}

/// A project whose services share one module. A change modifies the environment of the first.
struct Project<'a> {
    server: &'a Server,
    module: &'a Path,
    services: usize,
    value: usize,
}

/// The services that the deployed file contains.
#[derive(Clone, Copy)]
enum Listing {
    All,
    ChangedOnly,
}

impl Project<'_> {
    fn deploy(&self, listing: Listing) -> Result<DeployCost> {
        let module = self.module;
        let listed = match listing {
            Listing::All => self.services,
            Listing::ChangedOnly => 1,
        };

        let mut text = "project = \"many\"\n".to_owned();
        for index in 0..listed {
            let value = if index == 0 { self.value } else { 0 };
            let _ = write!(
                text,
                "[[service]]\nname = \"s{index}\"\nmodule = {module:?}\ndomain = \"s{index}.many.test\"\n\
                 routes = [\"/*\"]\n[service.env]\nVALUE = \"{value}\"\n"
            );
        }
        self.server.write("many.toml", text.as_bytes())?;
        deploy(self.server, "many.toml")
    }

    fn change(&mut self, listing: Listing) -> Result<DeployCost> {
        self.value += 1;
        self.deploy(listing)
    }

    fn median_change(&mut self, listing: Listing) -> Result<DeployCost> {
        let mut costs = Vec::new();
        for _ in 0..CHANGES {
            std::thread::sleep(CHANGE_INTERVAL);
            costs.push(self.change(listing)?);
        }
        Ok(median(costs))
    }
}

fn measure_many_services(project: &mut Project<'_>, minutes: usize, alone: DeployCost) -> Result<()> {
    let Project { server, services, .. } = *project;
    let cost = project.deploy(Listing::All)?;
    print_row(&format!("deploy {services} services of one module"), &cost.to_string(), "–");

    std::thread::sleep(SETTLED_AFTER);
    print_row(&format!("idle with {services} services, CPU"), &format_cpu_share(idle_cpu_share(server)?), "≤ 0.5 %");
    print_row("then resident", &format_memory(Memory::of(server.process.id())?), "≤ 80 MB");
    for minute in 1..=minutes {
        std::thread::sleep(Duration::from_secs(60));
        print_row(&format!("{minute} min later"), &format_memory(Memory::of(server.process.id())?), "level");
    }

    for (listing, file) in [(Listing::All, "all in one file"), (Listing::ChangedOnly, "in a file of its own")] {
        let cost = project.median_change(listing)?;
        print_row(&format!("one changed service among {services}, {file}"), &cost.to_string(), "–");
        print_row("compared with alone", &format!("{:.2} x", cost.time.div_duration_f64(alone.time)), "≤ 2 x");
    }
    std::thread::sleep(SETTLED_AFTER);
    print_row("after that, resident", &format_memory(Memory::of(server.process.id())?), "≤ 80 MB");
    Ok(())
}

/// Compares the memory after consecutive deploys with that after the first tenth of them.
fn measure_memory_growth(project: &mut Project<'_>, deploys: usize) -> Result<()> {
    let mut memory_after = |count: usize| {
        for _ in 0..count {
            project.change(Listing::All)?;
        }
        std::thread::sleep(SETTLED_AFTER);
        Memory::of(project.server.process.id())
    };

    let first = deploys.div_ceil(10);
    let before = memory_after(first)?;
    print_row(&format!("resident after {first} consecutive deploys"), &format_memory(before), "–");
    let after = memory_after(deploys - first)?;
    print_row(&format!("after {deploys}"), &format_memory(after), "–");
    let growth = (after.resident as f64 / before.resident as f64 - 1.0) * 100.0;
    print_row("growth", &format!("{growth:+.1} %"), "≤ 10 %");
    Ok(())
}

/// Deploys many new modules together while another service serves requests.
fn measure_distinct_modules(server: &Server, modules: usize) -> Result<()> {
    let bytes = hello_module()?;
    server.write("other.toml", b"project = \"other\"\n[[service]]\nname = \"web\"\nmodule = \"hello.wasm\"\ndomain = \"other.test\"\nroutes = [\"/*\"]\n")?;
    deploy(server, "other.toml")?;

    let mut text = "project = \"distinct\"\n".to_owned();
    for index in 0..modules {
        server.write(&format!("m{index}.wasm"), &with_unique_digest(&bytes, index))?;
        let _ = write!(
            text,
            "[[service]]\nname = \"m{index}\"\nmodule = \"m{index}.wasm\"\ndomain = \"m{index}.distinct.test\"\nroutes = [\"/*\"]\n"
        );
    }
    server.write("distinct.toml", text.as_bytes())?;

    let baseline_finished = AtomicBool::new(false);
    let p99_before = std::thread::scope(|scope| {
        let traffic = scope.spawn(|| measure_p99(server, &baseline_finished).map_err(|error| error.to_string()));
        std::thread::sleep(BASELINE_PERIOD);
        baseline_finished.store(true, Ordering::Relaxed);
        traffic.join().expect("it does not panic")
    })?;

    let is_finished = AtomicBool::new(false);
    let (cost, p99_during) = std::thread::scope(|scope| {
        let traffic = scope.spawn(|| measure_p99(server, &is_finished).map_err(|error| error.to_string()));
        let cost = deploy(server, "distinct.toml");
        is_finished.store(true, Ordering::Relaxed);
        Ok::<_, Box<dyn std::error::Error>>((cost?, traffic.join().expect("it does not panic")?))
    })?;

    print_row(&format!("deploy {modules} distinct modules"), &cost.to_string(), "≤ 30 s");
    let cpu_per_module = cost.server.as_secs_f64() / modules as f64;
    print_row("CPU of the server for each", &format!("{cpu_per_module:.3} s"), "≤ 0.12 s");
    print_row("other traffic's p99 before", &format!("{p99_before:.1?}"), "–");
    print_row("meanwhile", &format!("{p99_during:.1?}"), "≤ 3 x");
    Ok(())
}

/// The 99th percentile of requests to another service, one after another at a steady pace.
fn measure_p99(server: &Server, is_finished: &AtomicBool) -> Result<Duration> {
    let mut client = Client::connect(server.proxy, "other.test")?;
    let mut times = Vec::new();
    while !is_finished.load(Ordering::Relaxed) {
        let started = Instant::now();
        if client.get("/")? != 200 {
            return Err("the other service did not answer with 200".into());
        }
        times.push(started.elapsed());
        std::thread::sleep(REQUEST_INTERVAL);
    }
    times.sort();
    Ok(times.get(times.len() * 99 / 100).copied().unwrap_or_default())
}

/// The cost of a deploy: elapsed time, and CPU time of the client and the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DeployCost {
    time: Duration,
    server: Duration,
    client: Duration,
}

impl std::fmt::Display for DeployCost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let DeployCost { time, server, client } = self;
        let [time, server, client] = [time, server, client].map(Duration::as_secs_f64);
        write!(f, "{time:.3} s; CPU {server:.2} s in the server, {client:.2} s in the client")
    }
}

fn deploy(server: &Server, file: &str) -> Result<DeployCost> {
    let file = server.directory.join(file).display().to_string();
    let server_before = process_tree_cpu(server.process.id())?;
    let client_before = children_cpu()?;
    let started = Instant::now();
    server.orca(&["deploy", "--yes", "--timeout", "10m", "--file", &file])?;
    let time = started.elapsed();

    Ok(DeployCost {
        time,
        server: process_tree_cpu(server.process.id())?.saturating_sub(server_before),
        client: children_cpu()?.saturating_sub(client_before),
    })
}

fn median(mut costs: Vec<DeployCost>) -> DeployCost {
    costs.sort();
    costs[costs.len() / 2]
}

/// The share of a core that the server uses.
fn idle_cpu_share(server: &Server) -> Result<f64> {
    let before = process_tree_cpu(server.process.id())?;
    std::thread::sleep(IDLE_PERIOD);
    Ok(process_tree_cpu(server.process.id())?.saturating_sub(before).as_secs_f64() / IDLE_PERIOD.as_secs_f64())
}

/// The CPU time of a process and its descendants, running or exited.
fn process_tree_cpu(process: u32) -> Result<Duration> {
    let mut stats = HashMap::new();
    for entry in fs::read_dir("/proc")? {
        let Some(id) = entry?.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
        // A process that is gone was reaped by its parent, whose total includes it.
        if let Ok(stat) = Stat::of(&id.to_string()) {
            stats.insert(id, stat);
        }
    }

    let tree = stats.iter().filter(|(id, _)| is_in_tree(**id, process, &stats));
    Ok(tree.map(|(_, stat)| stat.own_cpu + stat.children_cpu).sum())
}

/// Whether the process `id` is `root` or one of its descendants.
fn is_in_tree(mut id: u32, root: u32, stats: &HashMap<u32, Stat>) -> bool {
    loop {
        if id == root {
            return true;
        }
        match stats.get(&id) {
            Some(stat) if stat.parent != 0 => id = stat.parent,
            Some(_) | None => return false,
        }
    }
}

/// The CPU time of this process's exited children.
fn children_cpu() -> Result<Duration> {
    Ok(Stat::of("self")?.children_cpu)
}

/// A process's parent, its own CPU time and that of its reaped children, from `/proc/PID/stat`.
struct Stat {
    parent: u32,
    own_cpu: Duration,
    children_cpu: Duration,
}

impl Stat {
    fn of(process: &str) -> Result<Stat> {
        let text = fs::read_to_string(format!("/proc/{process}/stat"))?;
        // The name in parentheses may hold spaces; what follows it does not.
        let (_, text) = text.rsplit_once(") ").ok_or("no name in stat")?;
        let fields: Vec<&str> = text.split(' ').collect();

        let parent = fields.get(1).ok_or("a field of stat is missing")?.parse()?;
        let own_cpu = cpu_time(&fields, 11)? + cpu_time(&fields, 12)?;
        let children_cpu = cpu_time(&fields, 13)? + cpu_time(&fields, 14)?;
        Ok(Stat { parent, own_cpu, children_cpu })
    }
}

/// Parses a time in `/proc/PID/stat`. Its unit is a hundredth of a second on every architecture.
fn cpu_time(fields: &[&str], index: usize) -> Result<Duration> {
    let ticks: u64 = fields.get(index).ok_or("a field of stat is missing")?.parse()?;
    Ok(Duration::from_millis(ticks * 10))
}

fn print_row(label: &str, figure: &str, target: &str) {
    println!("| {label} | {figure} | {target} |");
}

fn format_cpu_share(share: f64) -> String {
    format!("{:.2} % of a core", share * 100.0)
}

fn format_memory(memory: Memory) -> String {
    format!("{}, {} of it anonymous", megabytes(memory.resident), megabytes(memory.anonymous))
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1e6)
}
