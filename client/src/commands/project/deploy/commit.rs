//! Finds the Git commit of a project's files, which the cluster records with the deploy.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use orca_model::operation::deploy::SourceCommit;
use tokio::process::Command;
use tokio::time::timeout;

/// The commit is only a note, so a slow file system must not delay the deploy for long.
const GIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns `None` if the directory is not in a Git tree with a commit, or if Git is not installed. The tree is dirty if
/// the directory has changed or untracked files that are not ignored.
pub async fn find(directory: &Path) -> Option<SourceCommit> {
    let directory = Path::new(".").join(directory).canonicalize().ok()?;
    if !directory.ancestors().any(|ancestor| ancestor.join(".git").exists()) {
        return None;
    }

    let mut git = Command::new("git");
    // The repository's configuration must not start a file system monitor, which can be any program.
    git.args(["--no-optional-locks", "-c", "core.fsmonitor=false"]);
    git.args(["status", "--porcelain=v2", "--branch", "--no-ahead-behind", "--untracked-files=normal", "--", "."]);
    git.current_dir(directory).stdin(Stdio::null()).kill_on_drop(true);

    let output = timeout(GIT_TIMEOUT, git.output()).await.ok()?.ok()?;
    parse_status(&String::from_utf8_lossy(&output.stdout)).filter(|_| output.status.success())
}

/// Header lines start with `#`, and every other line is a changed file.
fn parse_status(status: &str) -> Option<SourceCommit> {
    let id = status.lines().find_map(|line| line.strip_prefix("# branch.oid "))?;
    let is_dirty = status.lines().any(|line| !line.starts_with('#'));
    Some(SourceCommit { id: id.to_owned(), is_dirty }).filter(SourceCommit::is_valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_or_untracked_file_makes_the_tree_dirty() {
        let clean = format!("# branch.oid {}\n# branch.head main\n", "1a".repeat(20));
        assert_eq!(parse_status(&clean).unwrap().to_string(), "1a1a1a1");
        assert_eq!(parse_status(&format!("{clean}? app.py\n")).unwrap().to_string(), "1a1a1a1-dirty");
        assert_eq!(parse_status("# branch.oid (initial)\n# branch.head main\n? app.py\n"), None);
    }
}
