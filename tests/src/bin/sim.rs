//! Runs the simulator on a number of seeds, or replays one.
//!
//! `sim [--workload rollouts] --seeds 1000 [--from N]`, `sim --seed 0x2a [--story]`, `sim --tell scenarios/canary.txt`

#![expect(clippy::print_stdout, reason = "a program that reports what it did")]

use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use orca_tests::sim::{self, World, autoscale, floating, gpus, hang, links, operations, rollouts};

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    let mut seeds = 1_000;
    let mut first_seed = 0;
    let mut single_seed = None;
    let mut print_trace = false;
    let mut run_seed: fn(u64) -> World = sim::run_seed;

    while let Some(argument) = arguments.next() {
        let mut next_number = || arguments.next().as_deref().and_then(parse_number);
        match argument.as_str() {
            "--seeds" => seeds = next_number().unwrap_or(seeds),
            "--from" => first_seed = next_number().unwrap_or(first_seed),
            "--seed" => single_seed = next_number(),
            "--story" => print_trace = true,
            "--workload" => match arguments.next().as_deref() {
                Some("general") => run_seed = sim::run_seed,
                Some("rollouts") => run_seed = rollouts::run_seed,
                Some("hang") => run_seed = hang::run_seed,
                Some("links") => run_seed = links::run_seed,
                Some("floating") => run_seed = floating::run_seed,
                Some("gpus") => run_seed = gpus::run_seed,
                Some("autoscale") => run_seed = autoscale::run_seed,
                Some("operations") => run_seed = operations::run_seed,
                Some(_) | None => {
                    println!(
                        "--workload must be `general`, `rollouts`, `links`, `hang`, `floating`, `gpus`, `autoscale` or `operations`"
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
                    "`{other}` is not known; --workload NAME, --seeds N, --from N, --seed N, --story, --tell FILE are"
                );
                return ExitCode::from(2);
            }
        }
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
    let entries = run_seeds(first_seed..first_seed + seeds, run_seed);
    println!(
        "{seeds} seeds from {first_seed}, {entries} log entries, {:.1} s: every promise held",
        started.elapsed().as_secs_f64()
    );

    ExitCode::SUCCESS
}

/// Runs the seeds on all cores in numerical order, and returns the total length of the logs.
fn run_seeds(seeds: Range<u64>, run_seed: fn(u64) -> World) -> u64 {
    let next = AtomicU64::new(seeds.start);
    let entries = AtomicU64::new(0);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    entries.fetch_add(run_seed(seed).log.len() as u64, Relaxed);
                }
            });
        }
    });

    entries.into_inner()
}

/// Parses a decimal number, or a hexadecimal one with the prefix `0x`.
fn parse_number(text: &str) -> Option<u64> {
    match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16).ok(),
        None => text.parse().ok(),
    }
}
