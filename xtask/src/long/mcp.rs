//! Tests `orca mcp` with the protocol's Python SDK, which is cached in the target directory.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::cargo::{cargo, run};
use crate::test::{ORCA_BINARY_VARIABLE, target};

const SDK: &str = "mcp==2.4.1";

pub fn test(root: &Path) -> Result<()> {
    let output = std::path::absolute(root.join(target(root)))?;
    let venv = output.join("long-mcp");
    run(Command::new("python3").args(["-m", "venv"]).arg(&venv))
        .context("cannot create a Python environment; install python3-venv")?;
    run(Command::new(venv.join("bin/pip")).args(["install", "--quiet", SDK]))?;

    run(&mut cargo(root, &["build", "--workspace", "--bin", "orca", "--test", "mcp_sdk"]))?;
    let mut test = cargo(root, &["test", "--workspace", "--test", "mcp_sdk", "--", "--nocapture"]);
    test.env("ORCA_TEST_PYTHON", venv.join("bin/python"));
    run(test.env(ORCA_BINARY_VARIABLE, output.join("debug/orca")))
}
