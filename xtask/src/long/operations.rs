//! Tests previews, `orca run`, the HTTP API and both dashboards on three systemd machines.

use std::path::Path;

use anyhow::Result;

use crate::cargo::{cargo, run};
use crate::docker;
use crate::packages::{ensure_machine_programs, ensure_package};
use crate::test::{ORCA_BINARY_VARIABLE, target};

pub fn test(root: &Path, only: &str) -> Result<()> {
    ensure_machine_programs()?;
    ensure_package("tmux", "tmux")?;
    docker::ensure_engine()?;
    docker::build_app(root)?;

    let orca = match std::env::var_os(ORCA_BINARY_VARIABLE) {
        Some(path) => path.into(),
        None => {
            run(&mut cargo(root, &["build", "--workspace", "--bin", "orca", "--test", "operations"]))?;
            root.join(target(root)).join("debug/orca")
        }
    };

    let mut test = cargo(root, &["test", "--workspace", "--test", "operations", "--", "--nocapture"]);
    run(test.env(ORCA_BINARY_VARIABLE, std::path::absolute(orca)?).env("ORCA_TEST_STEPS", only))
}
