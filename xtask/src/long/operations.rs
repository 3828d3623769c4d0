//! Tests previews, `orca run`, the HTTP API and both dashboards on three systemd machines.

use std::path::Path;

use anyhow::Result;

use crate::cargo::{cargo, run};
use crate::docker;
use crate::packages::{ensure_machine_programs, ensure_package};
use crate::test::ORCA_BINARY_VARIABLE;

pub fn test(root: &Path, only: &str) -> Result<()> {
    ensure_machine_programs()?;
    ensure_package("tmux", "tmux")?;
    docker::ensure_engine()?;
    docker::build_app(root)?;

    let orca = super::orca_under_test(root, "operations")?;

    let mut test = cargo(root, &["test", "--workspace", "--test", "operations", "--", "--nocapture"]);
    run(test.env(ORCA_BINARY_VARIABLE, orca).env("ORCA_TEST_STEPS", only))
}
