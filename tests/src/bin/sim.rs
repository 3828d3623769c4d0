//! Runs the simulator on a number of seeds, or replays one.
//!
//! `sim [--workload rollouts] --seeds 1000 [--from N]`, `sim --seed 0x2a [--story]`, `sim --tell scenarios/canary.txt`

#![expect(clippy::print_stdout, reason = "a program that reports what it did")]

use std::ops::Range;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use orca_model::collections::SortedSet;
use orca_tests::sim::counts::Counts;
use orca_tests::sim::postgres::rule::Rule;
use orca_tests::sim::{
    self, World, autoscale, exclusive, failover, floating, gpus, hang, links, operations, rollouts, sleep, standby,
};

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    let mut seeds = 1_000;
    let mut first_seed = 0;
    let mut single_seed = None;
    let mut print_trace = false;
    let mut is_failover = false;
    let mut removed_rule = None;
    let mut run_seed: fn(u64) -> World = sim::run_seed;

    while let Some(argument) = arguments.next() {
        let mut next_number = || arguments.next().as_deref().and_then(parse_number);
        match argument.as_str() {
            "--seeds" => seeds = next_number().unwrap_or(seeds),
            "--from" => first_seed = next_number().unwrap_or(first_seed),
            "--seed" => single_seed = next_number(),
            "--story" => print_trace = true,
            "--without" => {
                let name = arguments.next();
                removed_rule = Rule::ALL.into_iter().find(|rule| Some(rule.name()) == name.as_deref());
                if removed_rule.is_none() {
                    println!("--without must be one of {}", Rule::ALL.map(Rule::name).join(", "));
                    return ExitCode::from(2);
                }
            }
            "--workload" => match arguments.next().as_deref() {
                Some("general") => run_seed = sim::run_seed,
                Some("rollouts") => run_seed = rollouts::run_seed,
                Some("hang") => run_seed = hang::run_seed,
                Some("links") => run_seed = links::run_seed,
                Some("floating") => run_seed = floating::run_seed,
                Some("gpus") => run_seed = gpus::run_seed,
                Some("exclusive") => run_seed = exclusive::run_seed,
                Some("sleep") => run_seed = sleep::run_seed,
                Some("autoscale") => run_seed = autoscale::run_seed,
                Some("operations") => run_seed = operations::run_seed,
                Some("standby") => run_seed = standby::run_seed,
                Some("failover") => is_failover = true,
                Some(_) | None => {
                    println!(
                        "--workload must be `general`, `rollouts`, `links`, `hang`, `floating`, `gpus`, `exclusive`, `autoscale`, `sleep`, `operations`, `standby` or `failover`"
                    );
                    return ExitCode::from(2);
                }
            },
            "--tell" => {
                let scenario = arguments.next().and_then(|file| std::fs::read_to_string(file).ok());
                let Some(scenario) = scenario else {
                    println!("--tell wants a story's file");
                    return ExitCode::from(2);
                };
                print!("{}", orca_tests::script::run(&scenario));
                return ExitCode::SUCCESS;
            }
            other => {
                println!(
                    "`{other}` is not known; --workload NAME, --seeds N, --from N, --seed N, --story, --without RULE, --tell FILE are"
                );
                return ExitCode::from(2);
            }
        }
    }

    if is_failover {
        let seeds = single_seed.map_or(first_seed..first_seed + seeds, |seed| seed..seed + 1);
        return run_failover(seeds, removed_rule, print_trace);
    }
    if removed_rule.is_some() {
        println!("--without needs --workload failover");
        return ExitCode::from(2);
    }

    if let Some(seed) = single_seed {
        let world = run_seed(seed);
        if print_trace {
            println!("{}", world.trace.join("\n"));
        }
        println!("seed {seed:#x}: {} entries in the log, settled\n{}", world.log.len(), world.describe());
        return ExitCode::SUCCESS;
    }

    let started = std::time::Instant::now();
    let counts = run_seeds(first_seed..first_seed + seeds, |seed| run_seed(seed).counts);
    println!("{seeds} seeds from {first_seed}, {counts}, {:.1} s: every promise held", started.elapsed().as_secs_f64());

    ExitCode::SUCCESS
}

/// Runs all seeds even if some fail, and prints the events of the first failure.
fn run_failover(seeds: Range<u64>, removed_rule: Option<Rule>, print_trace: bool) -> ExitCode {
    let started = std::time::Instant::now();
    let failed = Mutex::new(SortedSet::new());
    let counts = run_seeds(seeds.clone(), |seed| {
        let outcome = failover::run_seed(seed, removed_rule);
        if outcome.violation.is_some() {
            failed.lock().expect("no thread panics with the lock").insert(seed);
        }
        outcome.counts
    });

    let failed = failed.into_inner().expect("no thread panics with the lock");
    if let Some(seed) = failed.first().copied().or(print_trace.then_some(seeds.start)) {
        println!("{}", failover::run_seed(seed, removed_rule));
    }
    println!(
        "{} seeds from {}, {counts}, {:.1} s: {} failed",
        seeds.end - seeds.start,
        seeds.start,
        started.elapsed().as_secs_f64(),
        failed.len()
    );

    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the seeds on all cores in numerical order, and returns the sum of their counts.
fn run_seeds(seeds: Range<u64>, run_seed: impl Fn(u64) -> Counts + Sync) -> Counts {
    let next = AtomicU64::new(seeds.start);
    let total = Mutex::new(Counts::default());
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    let counts = run_seed(seed);
                    *total.lock().expect("no thread panics with the lock") += counts;
                }
            });
        }
    });

    total.into_inner().expect("no thread panics with the lock")
}

/// Parses a decimal number, or a hexadecimal one with the prefix `0x`.
fn parse_number(text: &str) -> Option<u64> {
    match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16).ok(),
        None => text.parse().ok(),
    }
}
