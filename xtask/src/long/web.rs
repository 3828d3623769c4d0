//! Tests the pages of `orca web` in Chromium, and saves screenshots of them.

use std::fs;
use std::path::Path;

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

    let orca = super::optimized_orca(root)?;
    // One test at a time, because one of them measures the load time.
    let mut test = cargo(root, &["test", "--workspace", "--test", "web_browser", "--", "--test-threads=1"]);
    let result = run(test.env(ORCA_BINARY_VARIABLE, orca).env("ORCA_TEST_SCREENSHOTS", &screenshots));
    eprintln!("the screenshots are in {}", screenshots.display());
    result
}
