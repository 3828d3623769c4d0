//! Gives a mirror the object format of its repository, SHA-1 or SHA-256. Git fetches only between repositories of one
//! format, and cannot convert a repository, so a mirror with the wrong format is created again.

use super::{GitError, Mirror};

/// The number of digits in a commit ID of each format.
const SHA1_ID_LENGTH: usize = 40;
const SHA256_ID_LENGTH: usize = 64;

/// Parts of Git's errors for a repository of the other format.
const MISMATCH_ERRORS: [&str; 4] = [
    // Versions 2 and 0 of Git's protocol.
    "mismatched algorithms",
    "does not support this repository's object format",
    // A plain web server announces no format, so Git fails when it reads an ID of the other length.
    "bad revision",
    "expected sha/ref",
];

/// Whether the cause of a failed fetch suggests that the repository has the other format.
pub fn is_mismatch(reason: &str) -> bool {
    MISMATCH_ERRORS.iter().any(|text| reason.contains(text))
}

/// Whether this name has the form of a full commit ID.
pub fn spells_commit(name: &str) -> bool {
    matches!(name.len(), SHA1_ID_LENGTH | SHA256_ID_LENGTH) && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl Mirror {
    /// Must precede the fetch of a commit by its ID. Git takes an ID of the other format for the name of a ref.
    pub(super) async fn adopt_format_of(&self, commit: &str) -> Result<(), GitError> {
        if self.uses_sha256().await? == (commit.len() == SHA256_ID_LENGTH) {
            return Ok(());
        }
        self.switch_format().await
    }

    /// Replaces the mirror with an empty one of the other format.
    pub(super) async fn switch_format(&self) -> Result<(), GitError> {
        let format = if self.uses_sha256().await? { "--object-format=sha1" } else { "--object-format=sha256" };
        tokio::fs::remove_dir_all(&self.directory).await?;
        tokio::fs::create_dir_all(&self.directory).await?;
        self.run(&["init", "--quiet", "--bare", "--template=", format]).await?;
        Ok(())
    }

    async fn uses_sha256(&self) -> Result<bool, GitError> {
        Ok(self.run(&["rev-parse", "--show-object-format"]).await?.starts_with(b"sha256"))
    }
}

#[cfg(test)]
mod tests {
    use orca_model::git::gitops::GitOps;
    use orca_model::git::repo::{Branch, Repo};

    use super::super::FetchRequest;
    use super::super::test_host::TestHost;
    use super::*;

    #[test]
    fn a_mismatch_is_recognized_with_each_protocol() {
        assert!(is_mismatch("mismatched algorithms: client sha1; server sha256"));
        assert!(is_mismatch("Server does not support this repository's object format"));
        assert!(!is_mismatch("couldn't find remote ref refs/heads/main"));
    }

    #[tokio::test]
    async fn a_sha256_repository_is_checked_out_by_its_branch_and_by_its_commit() {
        let host = TestHost::start().await;
        host.git(".", &["init", "--quiet", "--initial-branch=main", "--object-format=sha256", "app"]);
        let id = host.commit("app", &[("index.html", "hello")], &[]);
        assert_eq!(id.len(), SHA256_ID_LENGTH);

        let repo: Repo = host.url("app").parse().unwrap();
        let rules = GitOps { allow_hosts: ["127.0.0.1".to_owned()].into(), ..GitOps::default() };
        for name in ["main", id.as_str()] {
            let directory = tempfile::tempdir().unwrap();
            let mirror = Mirror::new(directory.path().join("mirror"));
            let branch: Branch = name.parse().unwrap();
            let request = FetchRequest { repo: &repo, branch: &branch, credential: None, rules: &rules };

            let commit = Box::pin(mirror.fetch(request, None, None)).await.unwrap().commit;
            assert_eq!(commit.id, id);
            let tree = Box::pin(mirror.check_out(&commit, &repo)).await.unwrap();
            assert_eq!(std::fs::read_to_string(tree.root.join("index.html")).unwrap(), "hello");
        }
    }
}
