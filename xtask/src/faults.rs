//! Runs the fault-injection tests for many rounds. The full tier runs one round of each, and no recovery
//! scenario.

use std::path::Path;

use anyhow::Result;
use clap::Args;

use crate::cargo::{cargo, run};
use crate::packages::ensure_machine_programs;
use crate::{docker, test};

#[derive(Debug, Args)]
pub struct Arguments {
    /// Number of times to inject each fault
    #[arg(long, default_value_t = 10)]
    rounds: u32,
    /// Inject only the faults and run only the scenarios whose name contains this text, such as `leader-killed` or `voter`
    #[arg(long, default_value = "")]
    only: String,
}

#[derive(Debug, Args)]
pub struct Churn {
    /// Number of rounds, each with a rolling update, a kill and a handover
    #[arg(long, default_value_t = 20)]
    rounds: u32,
    /// Number of connections to keep open for the whole test
    #[arg(long, default_value_t = 1000)]
    connections: u32,
}

pub fn run_rounds(root: &Path, arguments: &Arguments) -> Result<()> {
    let variables = [("ORCA_TEST_ROUNDS", arguments.rounds.to_string()), ("ORCA_TEST_FAULT", arguments.only.clone())];
    prepare(root)?;

    let machines = run_tests(root, "it", "machines_that_break", &variables);
    // The scenarios run even after a failure, so that one run reports all failures.
    let scenarios = run_tests(root, "recovery", &arguments.only.replace('-', "_"), &[]);
    machines.and(scenarios)
}

pub fn run_churn(root: &Path, arguments: &Churn) -> Result<()> {
    let variables = [
        ("ORCA_TEST_ROUNDS", arguments.rounds.to_string()),
        ("ORCA_TEST_CONNECTIONS", arguments.connections.to_string()),
    ];
    prepare(root)?;
    run_tests(root, "it", "clients_of_an_exposed_port", &variables)
}

fn prepare(root: &Path) -> Result<()> {
    ensure_machine_programs()?;
    docker::ensure_engine()?;
    docker::build_app(root)?;
    test::start_build(root)?.wait()
}

/// Runs the tests of a target whose name contains the filter. Each needs several machines, so they run one at a time.
fn run_tests(root: &Path, target: &str, filter: &str, variables: &[(&str, String)]) -> Result<()> {
    let mut tests = cargo(root, &["test", "--workspace", "--test", target, "--", "--nocapture", "--test-threads=1"]);
    tests.args(["--include-ignored", filter]);
    tests.env(test::ORCA_BINARY_VARIABLE, test::orca_binary(root));
    tests.envs(variables.iter().map(|(name, value)| (name, value)));
    run(&mut tests)
}
