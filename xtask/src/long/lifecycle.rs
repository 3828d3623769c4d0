//! Runs the end-to-end test `tests/it/lifecycle.rs` with more steps than the full tier does. Each step changes a
//! deployed application under traffic.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::Args;

use crate::cargo::{cargo, run};
use crate::packages::{ensure_machine_programs, ensure_package};
use crate::test::{ORCA_BINARY_VARIABLE, target};
use crate::{conda, image, sshd};

const DEFAULT_STEPS: u32 = 60;

#[derive(Debug, Clone, Args)]
pub struct Arguments {
    /// Seed for the sequence of steps
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of steps [default: 60, or each step of --only once]
    #[arg(long)]
    steps: Option<u32>,
    /// Run only these steps, in this order, such as `scale,code:php`
    #[arg(long, value_name = "STEP[:SERVICE],...")]
    only: Option<String>,
}

pub fn test(root: &Path, arguments: &Arguments) -> Result<()> {
    run(&mut test_command(root, arguments)?)
}

/// After a new build of the API, loses all machines and recovers the application from `rclone serve s3`.
pub fn test_recovery(root: &Path) -> Result<()> {
    let target = root.join(target(root));
    let rclone = conda::program(&target.join("rclone"), "rclone", "rclone")?;
    sshd::ensure_unpacked(&target)?;

    let arguments = Arguments { seed: 1, steps: None, only: Some("code:api".to_owned()) };
    run(test_command(root, &arguments)?.env("ORCA_TEST_RCLONE", rclone))
}

fn test_command(root: &Path, arguments: &Arguments) -> Result<Command> {
    image::build(root)?;
    ensure_machine_programs()?;
    ensure_package("docker-registry", "docker-registry")?;

    let orca = super::orca_under_test(root, "it")?;

    let name = "lifecycle::ordinary_changes_leave_the_application_working";
    let mut test =
        cargo(root, &["test", "--workspace", "--test", "it", name, "--", "--nocapture", "--include-ignored"]);
    test.env(ORCA_BINARY_VARIABLE, orca).env("ORCA_TEST_SEED", arguments.seed.to_string());
    if let Some(selection) = &arguments.only {
        test.env("ORCA_TEST_STEPS", selection);
    }
    if let Some(count) = arguments.steps.or(arguments.only.is_none().then_some(DEFAULT_STEPS)) {
        test.env("ORCA_TEST_OPERATIONS", count.to_string());
    }

    Ok(test)
}
