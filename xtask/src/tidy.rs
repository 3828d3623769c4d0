//! Checks the repository conventions that the compiler and clippy do not enforce.

mod cycles;
mod edges;
mod features;
mod licences;
mod map;
mod source;
mod untested;

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};

use crate::metadata;

/// A violation of a convention, with its location.
#[derive(Debug)]
struct Finding {
    file: PathBuf,
    /// Starts at 1; 0 refers to the whole file.
    line: usize,
    message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Finding { file, line, message } = self;
        match line {
            0 => write!(f, "{}: {message}", file.display()),
            _ => write!(f, "{}:{line}: {message}", file.display()),
        }
    }
}

pub fn run(root: &Path) -> Result<()> {
    let files = files(root)?;
    let mut findings = edges::check(root)?;
    let packages = metadata::packages(root)?;
    findings.extend(cycles::check(root, &packages)?);
    findings.extend(features::check(&files));
    findings.extend(source::check(root, &files)?);
    findings.extend(untested::check(root, &packages, &files)?);
    findings.extend(map::check(root, &files));
    findings.extend(licences::check(&packages));

    for finding in &findings {
        eprintln!("{finding}");
    }
    match findings.len() {
        0 => Ok(()),
        1 => bail!("tidy found 1 problem"),
        count => bail!("tidy found {count} problems"),
    }
}

/// Tracked files and untracked files that are not ignored, relative to the root.
pub fn files(root: &Path) -> Result<Vec<PathBuf>> {
    let mut git = Command::new("git");
    git.current_dir(root).args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]);
    let output = git.output().context("cannot run git")?;

    ensure!(output.status.success(), "git ls-files failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    let text = String::from_utf8(output.stdout).context("a file name is not valid UTF-8")?;
    let mut files: Vec<PathBuf> = text.split_terminator('\0').map(PathBuf::from).collect();
    // Git still lists a file whose deletion is not committed.
    files.retain(|file| root.join(file).is_file());
    files.sort();
    Ok(files)
}
