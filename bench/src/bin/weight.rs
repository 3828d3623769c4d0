//! Orca's resource use at scale: hundreds of idle services, a change to one of them, and hundreds of modules deployed
//! together. Drives a private `orca server` through the real CLI and prints a table. CPU-seconds are reliable on a busy
//! machine; elapsed times are not.
//!
//! `weight ORCA [SERVICES] [MODULES] [MINUTES]`: 500 services, 300 distinct modules, 2 minutes of memory; 0 skips a
//! part.

#![expect(clippy::print_stdout, reason = "printing figures is what it does")]

use std::collections::HashMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use orca_bench::{Client, Memory, Result, Server, distinct, hello};

/// The delay between a deploy and the idle measurement: receipts are completed ten seconds after a deploy.
const SETTLED_AFTER: Duration = Duration::from_secs(20);
/// The duration of the idle measurement.
const IDLE_LOOK: Duration = Duration::from_secs(30);
/// Deploys that change one service, of which the median is taken.
const CHANGES: usize = 5;
/// The interval between background requests.
const REQUEST_EVERY: Duration = Duration::from_millis(5);
/// How long background traffic is measured while nothing else happens.
const QUIET_LOOK: Duration = Duration::from_secs(5);

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let orca = fs::canonicalize(arguments.next().ok_or("usage: weight ORCA [SERVICES] [MODULES] [MINUTES]")?)?;
    let mut number = |default| arguments.next().map_or(Ok(default), |text| text.parse());
    let (services, modules, minutes) = (number(500)?, number(300)?, number(2)?);
    let server = Server::start(orca, &format!("weight{}", std::process::id()))?;
    let module = server.write("hello.wasm", &hello()?)?;

    std::thread::sleep(SETTLED_AFTER);
    row("idle server, CPU", &share(idle(&server)?), "–");
    if services > 0 {
        many(&server, &module, services, minutes)?;
    }
    if modules > 0 {
        distinct_modules(&server, modules)?;
    }
    Ok(())
}

/// One project with many services that share one module.
fn many(server: &Server, module: &Path, services: usize, minutes: usize) -> Result<()> {
    let text = |changed: Option<usize>, value: usize| {
        let mut text = "project = \"many\"\n".to_owned();
        for index in 0..services {
            let value = if changed == Some(index) { value } else { 0 };
            let _ = write!(
                text,
                "[[service]]\nname = \"s{index}\"\nmodule = {module:?}\ndomain = \"s{index}.many.test\"\n\
                 routes = [\"/*\"]\n[service.env]\nVALUE = \"{value}\"\n"
            );
        }
        text
    };
    server.write("many.toml", text(None, 0).as_bytes())?;
    let deploy = || deploy(server, "many.toml");
    let all = deploy()?;
    row(&format!("deploy {services} services of one module"), &all.to_string(), "–");
    std::thread::sleep(SETTLED_AFTER);
    row(&format!("idle with {services} services, CPU"), &share(idle(server)?), "≤ 0.5 %");
    let memory = || Memory::of(server.process.id());
    row("then resident", &megabytes(memory()?.resident), "≤ 80 MB");
    for minute in 1..=minutes {
        std::thread::sleep(Duration::from_secs(60));
        let Memory { resident, anonymous, .. } = memory()?;
        let figure = format!("{}, {} of it written to", megabytes(resident), megabytes(anonymous));
        row(&format!("{minute} min later"), &figure, "level");
    }
    let mut changes = Vec::new();
    for value in 1..=CHANGES {
        server.write("many.toml", text(Some(services / 2), value).as_bytes())?;
        changes.push(deploy()?);
        // The receipt of each is completed before the next.
        std::thread::sleep(SETTLED_AFTER);
    }
    row(&format!("one changed service among {services}"), &median(changes).to_string(), "≤ 0.15 s");
    row("after that, resident", &megabytes(memory()?.resident), "≤ 80 MB");
    Ok(())
}

/// Deploys many new modules together while another service serves requests.
fn distinct_modules(server: &Server, modules: usize) -> Result<()> {
    let bytes = hello()?;
    server.write("other.toml", b"project = \"other\"\n[[service]]\nname = \"web\"\nmodule = \"hello.wasm\"\ndomain = \"other.test\"\nroutes = [\"/*\"]\n")?;
    deploy(server, "other.toml")?;
    let mut text = "project = \"distinct\"\n".to_owned();
    for index in 0..modules {
        server.write(&format!("m{index}.wasm"), &distinct(&bytes, index))?;
        let _ = write!(
            text,
            "[[service]]\nname = \"m{index}\"\nmodule = \"m{index}.wasm\"\ndomain = \"m{index}.distinct.test\"\nroutes = [\"/*\"]\n"
        );
    }
    server.write("distinct.toml", text.as_bytes())?;
    let quiet = AtomicBool::new(false);
    let before = std::thread::scope(|scope| {
        let looking = scope.spawn(|| ask(server, &quiet).map_err(|error| error.to_string()));
        std::thread::sleep(QUIET_LOOK);
        quiet.store(true, Ordering::Relaxed);
        looking.join().expect("it does not panic")
    })?;
    let over = AtomicBool::new(false);
    let (took, meanwhile) = std::thread::scope(|scope| {
        let looking = scope.spawn(|| ask(server, &over).map_err(|error| error.to_string()));
        let took = deploy(server, "distinct.toml");
        over.store(true, Ordering::Relaxed);
        Ok::<_, Box<dyn std::error::Error>>((took?, looking.join().expect("it does not panic")?))
    })?;
    row(&format!("deploy {modules} distinct modules"), &took.to_string(), "≤ 30 s");
    let each = took.server.as_secs_f64() / modules as f64;
    row("CPU of the server for each", &format!("{each:.3} s"), "≤ 0.12 s");
    row("other traffic's p99 before", &format!("{before:.1?}"), "–");
    row("meanwhile", &format!("{meanwhile:.1?}"), "≤ 3 x");
    Ok(())
}

/// The 99th percentile of requests to another service, one after another at a steady pace.
fn ask(server: &Server, over: &AtomicBool) -> Result<Duration> {
    let mut client = Client::connect(server.proxy, "other.test")?;
    let mut times = Vec::new();
    while !over.load(Ordering::Relaxed) {
        let begin = Instant::now();
        if client.get("/")? != 200 {
            return Err("the other service did not answer with 200".into());
        }
        times.push(begin.elapsed());
        std::thread::sleep(REQUEST_EVERY);
    }
    times.sort();
    Ok(times.get(times.len() * 99 / 100).copied().unwrap_or_default())
}

/// The cost of a deploy: elapsed time, and CPU time of the client and the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Took {
    time: Duration,
    server: Duration,
    client: Duration,
}

impl std::fmt::Display for Took {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Took { time, server, client } = self;
        let [time, server, client] = [time, server, client].map(Duration::as_secs_f64);
        write!(f, "{time:.3} s; CPU {server:.2} s in the server, {client:.2} s in the client")
    }
}

fn deploy(server: &Server, file: &str) -> Result<Took> {
    let file = server.directory.join(file).display().to_string();
    let (of_server, of_client) = (used(server.process.id())?, waited_for()?);
    let begin = Instant::now();
    server.orca(&["deploy", "--yes", "--timeout", "10m", "--file", &file])?;
    let time = begin.elapsed();
    Ok(Took {
        time,
        server: used(server.process.id())?.saturating_sub(of_server),
        client: waited_for()?.saturating_sub(of_client),
    })
}

fn median(mut all: Vec<Took>) -> Took {
    all.sort();
    all[all.len() / 2]
}

/// The share of a core that the server uses.
fn idle(server: &Server) -> Result<f64> {
    let before = used(server.process.id())?;
    std::thread::sleep(IDLE_LOOK);
    Ok(used(server.process.id())?.saturating_sub(before).as_secs_f64() / IDLE_LOOK.as_secs_f64())
}

/// The CPU time of a process and its descendants, running or exited.
fn used(process: u32) -> Result<Duration> {
    let mut parents = HashMap::new();
    for entry in fs::read_dir("/proc")? {
        let Some(id) = entry?.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
        // A process that is gone was reaped by its parent, whose total includes it.
        if let Ok(stat) = Stat::of(&id.to_string()) {
            parents.insert(id, stat);
        }
    }
    let is_ours = |mut id: u32| loop {
        if id == process {
            return true;
        }
        match parents.get(&id) {
            Some(stat) if stat.parent != 0 => id = stat.parent,
            Some(_) | None => return false,
        }
    };
    Ok(parents.iter().filter(|(id, _)| is_ours(**id)).map(|(_, stat)| stat.own + stat.waited_for).sum())
}

/// The CPU time of this process's exited children.
fn waited_for() -> Result<Duration> {
    Ok(Stat::of("self")?.waited_for)
}

struct Stat {
    parent: u32,
    own: Duration,
    waited_for: Duration,
}

impl Stat {
    fn of(process: &str) -> Result<Stat> {
        let text = fs::read_to_string(format!("/proc/{process}/stat"))?;
        // The name in parentheses may hold spaces; what follows it does not.
        let (_, text) = text.rsplit_once(") ").ok_or("no name in stat")?;
        let fields: Vec<&str> = text.split(' ').collect();
        // Ticks of a hundredth of a second, on every architecture.
        let ticks = |at: usize| -> Result<Duration> {
            let ticks: u64 = fields.get(at).ok_or("a field of stat is missing")?.parse()?;
            Ok(Duration::from_millis(ticks * 10))
        };
        let parent = fields.get(1).ok_or("a field of stat is missing")?.parse()?;
        Ok(Stat { parent, own: ticks(11)? + ticks(12)?, waited_for: ticks(13)? + ticks(14)? })
    }
}

fn row(what: &str, figure: &str, goal: &str) {
    println!("| {what} | {figure} | {goal} |");
}

fn share(share: f64) -> String {
    format!("{:.2} % of a core", share * 100.0)
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1e6)
}
