//! Finds the Git commit of a project's files, which the cluster records with the deploy.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use orca_model::collections::SortedSet;
use orca_model::operation::deploy::SourceCommit;
use orca_model::spec::Project;
use tokio::process::Command;
use tokio::time::timeout;

/// The commit is only a note, so a slow file system must not delay the deploy for long.
const GIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The commit of a project's directory. It is dirty too if one of the project's local build contexts, or the directory
/// of a file that it extends, differs from that commit.
pub async fn find(directory: &Path, bases: &[&Path], project: &Project) -> Option<SourceCommit> {
    let mut commit = find_in(directory).await?;
    let builds = project.services.values().filter_map(|service| service.build.as_ref());
    let contexts = builds.filter(|build| build.repo.is_none()).map(|build| &build.path);
    let outside = contexts.filter(|path| path.starts_with('/') || path.contains("..")).map(|path| directory.join(path));

    let others: SortedSet<PathBuf> = outside.chain(bases.iter().map(|base| base.to_path_buf())).collect();
    for other in others {
        commit.is_dirty |= find_in(&other).await.is_none_or(|other| other.is_dirty);
    }
    Some(commit)
}

/// Returns `None` if Git tracks no file in the directory, has no commit, or is not installed. The tree is dirty if the
/// directory has changed or untracked files that are not ignored.
async fn find_in(directory: &Path) -> Option<SourceCommit> {
    let directory = Path::new(".").join(directory).canonicalize().ok()?;
    if !directory.ancestors().any(|ancestor| ancestor.join(".git").exists()) {
        return None;
    }

    // An ignored directory has no changes, although the commit has none of its files.
    run_git(&directory, &["ls-files", "--error-unmatch"]).await?;

    let status = ["status", "--porcelain=v2", "--branch", "--no-ahead-behind", "--untracked-files=normal"];
    parse_status(&run_git(&directory, &status).await?)
}

/// Runs a command on the files of the directory, and returns its output if it succeeds.
async fn run_git(directory: &Path, arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    // The repository's configuration must not start a file system monitor, which can be any program.
    git.args(["--no-optional-locks", "-c", "core.fsmonitor=false"]);
    git.args(arguments).args(["--", "."]);
    git.current_dir(directory).stdin(Stdio::null()).kill_on_drop(true);

    let output = timeout(GIT_TIMEOUT, git.output()).await.ok()?.ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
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

    #[tokio::test]
    async fn an_ignored_directory_has_no_commit_and_an_edited_build_context_or_base_is_dirty() {
        let tree = tempfile::tempdir().unwrap();
        let ignored = tree.path().join("scratch");
        std::fs::create_dir(&ignored).unwrap();
        std::fs::write(ignored.join("service.toml"), "").unwrap();
        std::fs::write(tree.path().join(".gitignore"), "scratch\n").unwrap();
        for name in ["deploy", "app", "base"] {
            std::fs::create_dir(tree.path().join(name)).unwrap();
            std::fs::write(tree.path().join(name).join("file"), "").unwrap();
        }

        for arguments in [&["init"][..], &["add", "."], &["commit", "--no-gpg-sign", "--message", "First"]] {
            let mut git = Command::new("git");
            git.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
            git.args(["-c", "user.name=Test", "-c", "user.email=test@example.com"]).args(arguments);
            let output = git.current_dir(tree.path()).output().await.unwrap();
            assert!(output.status.success(), "{output:?}");
        }

        let text = "[[service]]\nname = 'web'\nbuild = '../app'".to_owned();
        let file = orca_config::toml::SourceFile { name: "service.toml".to_owned(), text };
        let project = orca_config::toml::project(&file, &"shop".parse().unwrap()).unwrap();
        let directory = tree.path().join("deploy");
        let base = tree.path().join("base");
        assert!(!find(&directory, &[&base], &project).await.unwrap().is_dirty);
        assert_eq!(find(&ignored, &[], &project).await, None);

        std::fs::write(base.join("file"), "edited").unwrap();
        assert!(find(&directory, &[&base], &project).await.unwrap().is_dirty);
        assert!(!find(&directory, &[], &project).await.unwrap().is_dirty);

        std::fs::write(tree.path().join("app/file"), "edited").unwrap();
        assert!(find(&directory, &[], &project).await.unwrap().is_dirty);
    }

    #[test]
    fn a_changed_or_untracked_file_makes_the_tree_dirty() {
        let clean = format!("# branch.oid {}\n# branch.head main\n", "1a".repeat(20));
        assert_eq!(parse_status(&clean).unwrap().to_string(), "1a1a1a1");
        assert_eq!(parse_status(&format!("{clean}? app.py\n")).unwrap().to_string(), "1a1a1a1-dirty");
        assert_eq!(parse_status("# branch.oid (initial)\n# branch.head main\n? app.py\n"), None);
    }
}
