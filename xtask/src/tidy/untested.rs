//! Finds tests that never run. A package without tests sets `test = false`, so that it is not compiled a second time,
//! and Cargo then ignores a test that someone adds to it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::Finding;
use crate::metadata::Package;

pub fn check(root: &Path, packages: &[Package], files: &[PathBuf]) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for package in packages.iter().filter(|package| package.source.is_none() && !package.has_test_target) {
        let paths = files.iter().filter(|file| root.join(file).starts_with(&package.directory));
        for file in paths.filter(|file| file.extension().is_some_and(|extension| extension == "rs")) {
            let text =
                fs::read_to_string(root.join(file)).with_context(|| format!("cannot read {}", file.display()))?;
            let Some(index) = text.lines().position(|line| line.trim() == "#[cfg(test)]") else { continue };

            let message =
                format!("these tests never run; remove `test = false` from the manifest of `{}`", package.name);
            findings.push(Finding { file: file.clone(), line: index + 1, message });
        }
    }
    Ok(findings)
}
