//! Runs the first test of `tests/it/backup/postgres.rs` with a large database. It needs free disk space for two copies of
//! the database, because it restores each backup.

use std::path::Path;

use anyhow::Result;
use clap::Args;

use crate::cargo::{cargo, run};
use crate::image;
use crate::test::ORCA_BINARY_VARIABLE;

const TEST: &str = "backup::postgres::a_database_under_writes";

#[derive(Debug, Clone, Args)]
pub struct Arguments {
    /// Size of the database
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    megabytes: u32,
    /// Number of backups
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

pub fn test(root: &Path, arguments: &Arguments) -> Result<()> {
    image::build(root)?;

    let orca = super::orca_under_test(root, "it")?;

    let mut test =
        cargo(root, &["test", "--workspace", "--test", "it", TEST, "--", "--nocapture", "--include-ignored"]);
    test.env("ORCA_TEST_MEGABYTES", arguments.megabytes.to_string());
    test.env("ORCA_TEST_ROUNDS", arguments.rounds.to_string());
    run(test.env(ORCA_BINARY_VARIABLE, orca))
}
