//! Runs the simulator on a range of seeds, or replays a single seed.

use std::path::Path;

use anyhow::Result;
use clap::Args;

use crate::cargo::{cargo, run};

/// The workload and the seeds to run.
#[derive(Debug, Args)]
pub struct Arguments {
    /// `general`: random commands and faults; `rollouts`: a single rollout with faults, which is much shorter;
    /// `links`: a cut link between the leader and a node;
    /// `hang`: a node on which only Orca hangs;
    /// `floating`: faults and drains of the nodes that hold a floating address;
    /// `gpus`: updates without a spare GPU; `autoscale`: a tenfold load step;
    /// `exclusive`: commands and partitions of a service that must never run twice;
    /// `operations`: concurrent backups, restores and moves;
    /// `standby`: deploys, drains and faults of a database with a standby;
    /// `failover`: combined faults of such a database in a smaller model, which is much faster
    #[arg(long, default_value = "general", value_parser = ["general", "rollouts", "links", "hang", "floating", "gpus", "exclusive", "autoscale", "operations", "standby", "failover"])]
    workload: String,
    /// Number of seeds
    #[arg(long, default_value_t = 1_000, conflicts_with = "seed")]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 0, conflicts_with = "seed")]
    from: u64,
    /// Run only this seed, in decimal or hexadecimal (0x2a)
    #[arg(long)]
    seed: Option<String>,
    /// Print the events of that seed
    #[arg(long, requires = "seed")]
    story: bool,
    /// Remove a rule of the `failover` workload, such as `barrier`, which must cause failures
    #[arg(long, value_name = "RULE")]
    without: Option<String>,
}

/// Runs `seeds` seeds, starting with `from`.
pub fn run_range(root: &Path, from: u64, seeds: u64) -> Result<()> {
    run_seeds(root, &Arguments { workload: "general".to_owned(), seeds, from, seed: None, story: false, without: None })
}

pub fn run_seeds(root: &Path, arguments: &Arguments) -> Result<()> {
    let Arguments { workload, seeds, from, seed, story, without } = arguments;
    let mut sim = cargo(root, &["run", "--quiet", "--profile", "sim", "--package", "orca-tests", "--bin", "sim", "--"]);
    sim.args(["--workload", workload]);
    match seed {
        Some(seed) => sim.args(["--seed", seed]),
        None => sim.args(["--seeds", &seeds.to_string(), "--from", &from.to_string()]),
    };
    if let Some(rule) = without {
        sim.args(["--without", rule]);
    }
    if *story {
        sim.arg("--story");
    }
    run(&mut sim)
}
