//! Reads the submodules that a commit declares, and fetches their commits.

use std::path::Path;

use orca_model::collections::SortedMap;

use super::{BRANCH_REF, FetchRequest, GitError, Mirror};

/// The keys and values of a file in Git's configuration format.
#[derive(Debug, Default)]
pub struct ConfigFile(SortedMap<String, String>);

impl ConfigFile {
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// The value of a key such as `url` for the submodule at this path.
    pub fn get_submodule_key(&self, path: &Path, key: &str) -> Option<&str> {
        let mut matching = self.0.iter().filter(|(_, value)| Path::new(value) == path);
        let section = matching.find_map(|(name, _)| name.strip_suffix(".path"))?;
        self.get(&format!("{section}.{key}"))
    }
}

impl Mirror {
    /// Reads a file of a commit. A missing or invalid file has no keys.
    pub(super) async fn read_config_file(&self, commit: &str, name: &str) -> Result<ConfigFile, GitError> {
        let blob = format!("{commit}:{name}");
        let output = self.output(&["config", "--no-includes", "--null", "--list", "--blob", &blob]).await?;
        let text = String::from_utf8_lossy(&output.stdout);
        let entries = text.split('\0').filter_map(|entry| entry.split_once('\n'));
        Ok(ConfigFile(entries.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()))
    }

    /// Fetches one commit in place of the request's branch.
    pub(super) async fn fetch_commit(&self, request: FetchRequest<'_>, commit: &str) -> Result<(), GitError> {
        if let Some(reason) = request.rules.rejection_reason(request.repo) {
            return Err(GitError::Refused(reason));
        }

        let version = self.prepare().await?;
        Box::pin(self.adopt_format_of(commit)).await?;
        match self.fetch_refs(request, version, &[format!("+{commit}:{BRANCH_REF}")], Some(1)).await {
            // Some hosts serve only the commits that a ref points to.
            Err(GitError::Fetch { .. }) => {}
            result => return result,
        }

        let refspecs = ["heads", "tags"].map(|kind| format!("+refs/{kind}/*:refs/{kind}/*"));
        self.fetch_refs(request, version, &refspecs, None).await?;
        if self.output(&["cat-file", "-e", commit]).await?.status.success() {
            return Ok(());
        }
        let reason = format!("it does not have the commit {commit}; push that commit");
        Err(GitError::Fetch { repo: request.repo.clone(), reason })
    }
}
