//! Runs the fault-injection tests for many rounds. The normal suite runs one round of each.

use std::path::Path;

use anyhow::Result;
use clap::Args;

use crate::cargo::{cargo, run};
use crate::{docker, test};

#[derive(Debug, Args)]
pub struct Arguments {
    /// Number of times to inject each fault
    #[arg(long, default_value_t = 10)]
    rounds: u32,
    /// Inject only the faults whose name contains this text, such as `leader` or `leader-killed`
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

pub fn rounds(root: &Path, arguments: &Arguments) -> Result<()> {
    let variables = [("ORCA_TEST_ROUNDS", arguments.rounds.to_string()), ("ORCA_TEST_FAULT", arguments.only.clone())];
    long_form(root, "machines_that_break", &variables)
}

pub fn churn(root: &Path, arguments: &Churn) -> Result<()> {
    let variables = [
        ("ORCA_TEST_ROUNDS", arguments.rounds.to_string()),
        ("ORCA_TEST_CONNECTIONS", arguments.connections.to_string()),
    ];
    long_form(root, "clients_of_an_exposed_port", &variables)
}

/// Runs one test of the whole system with more of everything.
fn long_form(root: &Path, name: &str, variables: &[(&str, String)]) -> Result<()> {
    docker::ensure_bed_programs()?;
    docker::ensure_engine()?;
    docker::build_app(root)?;
    // As for all tests: the binary alone would have its dependencies built again.
    run(&mut cargo(root, &["build", "--workspace", "--bins", "--tests"]))?;
    let mut tests = cargo(root, &["test", "--workspace", "--test", "it", "--", "--nocapture", name]);
    tests.env(test::ORCA, test::target(root).join("debug/orca"));
    tests.envs(variables.iter().map(|(name, value)| (name, value)));
    run(&mut tests)
}
