//! Checks out the repository of a build. Each build fetches one commit into its own directory, so concurrent builds share
//! nothing, and no project can read a repository that another project's credential fetched.

use std::sync::Arc;

use orca_model::git::gitops::GitOps;
use orca_model::git::repo::Scheme;
use orca_model::git::webhook::Progress;
use orca_model::git::webhook::delivery::Commit;
use orca_model::id::Label;
use orca_model::image::build::spec::BuildRepo;
use orca_wire::cause::error_chain;
use orca_wire::message::client::Refused;

use crate::checkout::{FetchRequest, GitError, Mirror, ScratchDir, Tree, mirrors_directory};
use crate::core::Core;
use crate::refusal::{invalid_request, operation_failed};
use crate::secret;

/// The files of one commit. They are deleted on drop.
#[derive(Debug)]
pub struct Checkout {
    pub commit: Commit,
    /// An announced commit that the branch does not have. `commit` was checked out instead.
    pub missing_commit: Option<Commit>,
    pub(super) tree: Arc<Tree>,
    _mirror: ScratchDir,
}

/// Selects a commit of the branch. The default is its head.
#[derive(Debug, Clone, Copy, Default)]
pub struct CommitSelector<'a> {
    /// The commit that the branch must have, and the delivery history of the webhook that accepted it.
    pub pushed: Option<(&'a Commit, &'a Progress)>,
    /// Whether this is the last attempt to fetch that commit from the Git host.
    pub is_last_attempt: bool,
}

impl Checkout {
    /// Fetches and checks out the selected commit. An error that may be temporary has the reason `Failed`.
    pub(super) async fn fetch(
        core: &Core,
        project: &Label,
        repo: &BuildRepo,
        rules: &GitOps,
        selector: CommitSelector<'_>,
        has_host_access: bool,
    ) -> Result<Checkout, Refused> {
        let BuildRepo { url, branch, credential } = repo;
        // Without a key, ssh uses those of the server's user.
        if url.scheme() == Scheme::Ssh && credential.is_none() && !has_host_access {
            return Err(invalid_request(format!("{url} needs an SSH key"), Some("set `credential` in the build")));
        }

        let state = core.read().await?;
        let credential =
            credential.as_ref().map(|name| secret::open_project_secret(core, &state, project, name)).transpose()?;
        let scratch = ScratchDir(mirrors_directory(core).join(format!("build-{:x}", rand::random::<u64>())));
        let mirror = Mirror::new(scratch.0.clone());

        let request = FetchRequest { repo: url, branch, credential: credential.as_ref(), rules };
        let pushed_id = selector.pushed.map(|(pushed, _)| pushed.id.as_str());
        let fetched = Box::pin(mirror.fetch(request, None, pushed_id)).await.map_err(git_refusal)?;

        let mut commit = fetched.commit;
        let mut missing_commit = None;
        if let Some((pushed, progress)) = selector.pushed {
            let history = Box::pin(mirror.history()).await.map_err(git_refusal)?;
            commit = match choose_commit(&history, progress, fetched.contains_pushed_commit, selector.is_last_attempt) {
                Some(id) if id == pushed.id => pushed.clone(),
                Some(id) => Box::pin(mirror.commit(id)).await.map_err(git_refusal)?,
                None => {
                    let short = pushed.short();
                    return Err(operation_failed(format!(
                        "the branch {branch} of {url} does not have the commit {short}"
                    )));
                }
            };
            missing_commit = (!fetched.contains_pushed_commit).then(|| pushed.clone());
        }

        let tree = Arc::new(Box::pin(mirror.check_out(&commit, url)).await.map_err(git_refusal)?);
        Ok(Checkout { commit, missing_commit, tree, _mirror: scratch })
    }
}

/// The latest commit of the branch that was announced to the webhook. Each delivery replaces the pending one, and
/// neither their order nor commit times show which commit is later, so only this choice includes every accepted push.
///
/// If the branch lacks the pushed commit, the Git host does not serve it yet or a force push has removed it. The last
/// attempt then builds the push that its delivery may have replaced, unless that one was built already.
fn choose_commit<'a>(
    history: &'a [String],
    progress: &Progress,
    contains_pushed_commit: bool,
    is_last_attempt: bool,
) -> Option<&'a str> {
    let latest = history.iter().find(|id| progress.commits.contains(id))?;
    let is_due = contains_pushed_commit || (is_last_attempt && progress.head.as_ref() != Some(latest));
    is_due.then_some(latest.as_str())
}

fn git_refusal(error: GitError) -> Refused {
    match error {
        GitError::Refused(_) | GitError::PrivateAddress { .. } | GitError::Redirected { .. } | GitError::TooLarge => {
            invalid_request(error_chain(&error), None)
        }
        GitError::NotInstalled
        | GitError::TooOld
        | GitError::Unresolved { .. }
        | GitError::Fetch { .. }
        | GitError::HostKeyChanged { .. }
        | GitError::TimedOut { .. }
        | GitError::Failed(_)
        | GitError::Write(_) => operation_failed(error_chain(&error)),
    }
}

#[cfg(test)]
mod tests {
    use orca_model::git::repo::Branch;
    use orca_model::git::webhook::delivery::Push;
    use orca_model::time::Timestamp;

    use super::*;

    /// Commit 4 is the head, and no delivery announces it.
    fn history() -> [String; 4] {
        ["4", "3", "2", "1"].map(|digit| digit.repeat(40))
    }

    /// The webhook's state after a delivery for each of these commits, which all have the same time.
    fn progress_after(digits: &str) -> Progress {
        let mut progress = Progress::default();
        for digit in digits.chars() {
            let commit = Commit::new(&digit.to_string().repeat(40), "", "", Timestamp(1)).unwrap();
            let push = Push { branch: Branch::default(), repo: None, before: None, commit, commit_ids: Vec::new() };
            progress.accept(None, push, Timestamp(2));
        }
        progress
    }

    #[test]
    fn the_latest_announced_commit_is_built_in_any_order_of_deliveries() {
        let history = history();
        for order in ["123", "132", "213", "231", "312", "321", "232", "3121"] {
            assert_eq!(
                choose_commit(&history, &progress_after(order), true, false),
                Some(history[1].as_str()),
                "{order}"
            );
        }
        assert_eq!(
            choose_commit(&history[2..], &progress_after("232"), true, false),
            Some(history[2].as_str()),
            "after a reset"
        );
    }

    #[test]
    fn a_commit_that_is_not_on_the_branch_does_not_discard_the_push_before_it() {
        let history = history();
        let mut progress = progress_after("39");
        assert_eq!(choose_commit(&history, &progress, false, false), None, "the host may be late");
        assert_eq!(choose_commit(&history, &progress, false, true), Some(history[1].as_str()));

        progress.head = Some(history[1].clone());
        assert_eq!(choose_commit(&history, &progress, false, true), None);
    }
}
