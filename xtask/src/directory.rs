//! Prepares the working directories of tasks.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

/// Creates an empty directory, and removes any earlier contents.
pub fn recreate_directory(directory: &Path) -> Result<()> {
    if directory.exists() {
        fs::remove_dir_all(directory).with_context(|| format!("cannot clear {}", directory.display()))?;
    }
    fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))
}
