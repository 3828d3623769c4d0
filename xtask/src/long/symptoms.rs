//! Checks the verdicts of `orca why` on services that stay up. The harness and its sets are in `tests/long/symptoms`.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::cluster::run_script;
use crate::image;
use crate::packages::ensure_machine_programs;
use crate::test::{ORCA_BINARY_VARIABLE, target};

pub fn test(root: &Path, set: &str, only: &str, has_noise: bool) -> Result<()> {
    ensure_machine_programs()?;
    image::build(root)?;
    let orca = super::orca_under_test(root, "it")?;

    let mut test = Command::new("python3");
    test.arg("-B").arg(root.join("tests/long/symptoms/run.py")).args([set, "--only", only]);
    test.arg("--xtask").arg(std::env::current_exe()?);
    test.args(has_noise.then_some("--noise"));

    let directory = if has_noise { format!("{set}-noise") } else { set.to_owned() };
    test.arg("--output").arg(root.join(target(root)).join("symptoms").join(directory));
    run_script(root, test.env(ORCA_BINARY_VARIABLE, orca))
}
