//! Checks the verdicts of `orca why` on services that stay up. The harness and its sets are in `tests/symptoms`.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::cluster::run_script;
use crate::image;
use crate::packages::ensure_machine_programs;
use crate::test::{ORCA_BINARY_VARIABLE, target};

pub fn test(root: &Path, set: &str, only: &str) -> Result<()> {
    ensure_machine_programs()?;
    image::build(root)?;
    let orca = super::orca_under_test(root, "it")?;

    let mut test = Command::new("python3");
    test.arg("-B").arg(root.join("tests/symptoms/run.py")).args([set, "--only", only]);
    test.arg("--xtask").arg(std::env::current_exe()?);
    test.arg("--output").arg(root.join(target(root)).join("symptoms").join(set));
    run_script(root, test.env(ORCA_BINARY_VARIABLE, orca))
}
