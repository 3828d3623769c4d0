//! Tests the pages of `orca web` in Chromium, and saves screenshots of them.

use std::path::Path;
use std::{env, fs};

use anyhow::{Context as _, Result};

use crate::cargo::{cargo, run};
use crate::lint;
use crate::packages::ensure_package;
use crate::test::{ORCA_BINARY_VARIABLE, target};

pub fn test(root: &Path) -> Result<()> {
    lint::ensure_web_tools(root)?;
    ensure_package("chromium", "chromium")?;

    let screenshots = root.join(target(root)).join("web-screenshots");
    if screenshots.exists() {
        fs::remove_dir_all(&screenshots).with_context(|| format!("cannot remove {}", screenshots.display()))?;
    }
    fs::create_dir_all(&screenshots).with_context(|| format!("cannot create {}", screenshots.display()))?;

    run(&mut cargo(root, &["build", "--workspace", "--bin", "orca", "--test", "web_browser"]))?;
    // One test at a time, because one of them measures the load time.
    let mut test = cargo(root, &["test", "--workspace", "--test", "web_browser", "--", "--test-threads=1"]);
    let orca = env::var_os(ORCA_BINARY_VARIABLE).unwrap_or_else(|| target(root).join("debug/orca").into());
    let result = run(test.env(ORCA_BINARY_VARIABLE, orca).env("ORCA_TEST_SCREENSHOTS", &screenshots));
    eprintln!("the screenshots are in {}", screenshots.display());
    result
}
