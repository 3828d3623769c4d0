//! Writes the files of a commit, with its submodules and LFS files. All of them share the limits of one repository.
//!
//! A submodule or an LFS file that cannot be fetched is recorded with the cause, and fails only the builds that include
//! it. Symbolic links are restored last, so that nothing is written through one.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs, io};

use orca_model::collections::StableSort as _;
use orca_model::git::repo::{Branch, Repo};
use orca_model::git::webhook::delivery::Commit;
use orca_task::spawn_blocking;
use orca_wire::cause::error_chain;
use tokio::time::{Instant, timeout_at};

use super::lfs::{BATCH_OBJECTS_MAX, LfsError, LfsServer, POINTER_BYTES_MAX, Pointer};
use super::remote::{has_same_origin, resolve_submodule_url};
use super::{Access, BYTES_MAX, ERROR_LENGTH_MAX, FILES_MAX, FetchRequest, GitError, Mirror, ScratchDir, links};
use crate::reader::CheckoutFiles;

/// The limit for the submodules at all levels, which also ends a cycle.
const SUBMODULES_MAX: usize = 64;
/// The time limit for all submodules and LFS files.
const DOWNLOADS_TIMEOUT: Duration = Duration::from_secs(600);
/// The modes in the output of `git ls-tree`.
const LINK_MODE: &str = "120000";
const SUBMODULE_MODE: &str = "160000";

/// The files of one commit. They are deleted on drop.
#[derive(Debug)]
pub struct Tree {
    /// The directory that contains `root`.
    parent: PathBuf,
    pub root: PathBuf,
    pub missing: Vec<MissingPath>,
}

/// A submodule that is still an empty directory, or an LFS file that is still a pointer.
#[derive(Debug)]
pub struct MissingPath {
    /// The canonical path.
    pub absolute_path: PathBuf,
    description: String,
}

/// A repository and the directory that receives its commit.
struct Worktree {
    repo: Repo,
    commit: String,
    /// Relative to the root of the checkout.
    directory: PathBuf,
}

/// One line of `git ls-tree`.
struct TreeEntry {
    mode: String,
    object: String,
    size: u64,
    path: PathBuf,
}

struct LfsFile {
    /// Relative to the root of the checkout.
    path: PathBuf,
    pointer: Pointer,
}

/// A checkout in progress.
struct Writer<'a> {
    root: PathBuf,
    repo: &'a Repo,
    access: &'a Access,
    /// Fetches need a branch in their request, but submodules and LFS files do not use it.
    branch: &'a Branch,
    deadline: Instant,
    file_count: usize,
    bytes: u64,
    submodule_count: usize,
    pending_submodules: VecDeque<Worktree>,
    links: Vec<PathBuf>,
    missing: Vec<MissingPath>,
}

impl Tree {
    /// The missing submodule that is or contains this path.
    pub fn find_missing_parent(&self, path: &Path) -> Option<&MissingPath> {
        let existing = path.ancestors().find_map(|ancestor| fs::canonicalize(ancestor).ok())?;
        self.missing.iter().find(|missing| existing.starts_with(&missing.absolute_path))
    }

    /// The missing LFS file whose pointer has this text.
    pub fn find_pointer(&self, text: &str) -> Option<&MissingPath> {
        Pointer::parse(text.as_bytes())?;
        self.missing.iter().find(|missing| fs::read(&missing.absolute_path).is_ok_and(|bytes| bytes == text.as_bytes()))
    }
}

impl CheckoutFiles for Tree {
    fn root(&self) -> PathBuf {
        self.root.clone()
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        // Any leftovers are removed with the mirror.
        let _ = fs::remove_dir_all(&self.parent);
    }
}

impl fmt::Display for MissingPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.description)
    }
}

impl Mirror {
    /// Writes the commit's files into a directory named after the repository.
    pub async fn check_out(&self, commit: &Commit, repo: &Repo) -> Result<Tree, GitError> {
        let parent = self.directory.join("files");
        // It exists only after an interrupted checkout.
        let _ = tokio::fs::remove_dir_all(&parent).await;
        let mut tree = Tree { root: parent.join(directory_name(repo)), parent, missing: Vec::new() };
        tokio::fs::create_dir_all(&tree.root).await?;
        tokio::fs::set_permissions(&tree.root, fs::Permissions::from_mode(0o755)).await?;

        let access = Arc::clone(&self.access.lock());
        let branch = Branch::default();
        let mut writer = Writer {
            root: tokio::fs::canonicalize(&tree.root).await?,
            repo,
            access: &access,
            branch: &branch,
            deadline: Instant::now() + DOWNLOADS_TIMEOUT,
            file_count: 0,
            bytes: 0,
            submodule_count: 0,
            pending_submodules: VecDeque::new(),
            links: Vec::new(),
            missing: Vec::new(),
        };

        let worktree = Worktree { repo: repo.clone(), commit: commit.id.clone(), directory: PathBuf::new() };
        Box::pin(writer.write_commit(self, &worktree)).await?;
        while let Some(submodule) = writer.pending_submodules.pop_front() {
            if let Err(error) = Box::pin(writer.write_submodule(self, &submodule)).await {
                writer.record_missing("submodule", &submodule.directory, &error_chain(&error));
            }
        }

        let Writer { root, links: link_paths, missing, .. } = writer;
        tree.missing = missing;
        // The name of the root never starts with a dot.
        let outside = tree.parent.join(".outside");
        spawn_blocking(move || links::restore(&root, &link_paths, &outside)).await.map_err(io::Error::other)??;
        Ok(tree)
    }

    async fn list_entries(&self, commit: &str) -> Result<Vec<TreeEntry>, GitError> {
        let output = self.run(&["ls-tree", "-r", "-l", "-z", commit]).await?;
        let lines = output.split(|byte| *byte == 0).filter(|line| !line.is_empty());
        let entries: Option<Vec<TreeEntry>> = lines.map(parse_entry).collect();
        entries.ok_or_else(|| GitError::Failed("the commit has an invalid path".to_owned()))
    }
}

impl<'a> Writer<'a> {
    async fn write_submodule(&mut self, parent: &Mirror, worktree: &Worktree) -> Result<(), GitError> {
        let scratch = ScratchDir(parent.directory.with_file_name(format!("submodule-{:x}", rand::random::<u64>())));
        let mirror = Mirror::new(scratch.0.clone());

        let fetching = Box::pin(mirror.fetch_commit(self.request(&worktree.repo), &worktree.commit));
        timeout_at(self.deadline, fetching).await.map_err(|_| timeout_error())??;
        Box::pin(self.write_commit(&mirror, worktree)).await
    }

    async fn write_commit(&mut self, mirror: &Mirror, worktree: &Worktree) -> Result<(), GitError> {
        let entries = mirror.list_entries(&worktree.commit).await?;
        self.reserve(entries.len(), entries.iter().map(|entry| entry.size).fold(0, u64::saturating_add))?;
        if entries.is_empty() {
            return Ok(());
        }

        let work_tree = format!("--work-tree={}", self.root.join(&worktree.directory).display());
        mirror.run(&[&work_tree, "checkout", "--quiet", "--force", &worktree.commit, "--", "."]).await?;

        let mut submodules = Vec::new();
        let mut small_files = Vec::new();
        for entry in entries {
            match entry.mode.as_str() {
                LINK_MODE => self.links.push(worktree.directory.join(entry.path)),
                SUBMODULE_MODE => submodules.push(entry),
                _ if entry.size < POINTER_BYTES_MAX => small_files.push(worktree.directory.join(entry.path)),
                _ => {}
            }
        }

        if !submodules.is_empty() {
            self.queue_submodules(mirror, worktree, submodules).await?;
        }

        let root = self.root.clone();
        let files = spawn_blocking(move || find_pointers(&root, small_files)).await.map_err(io::Error::other)?;
        if !files.is_empty() {
            Box::pin(self.write_lfs_files(mirror, worktree, files)).await;
        }
        Ok(())
    }

    async fn queue_submodules(
        &mut self,
        mirror: &Mirror,
        parent: &Worktree,
        entries: Vec<TreeEntry>,
    ) -> Result<(), GitError> {
        let config = mirror.read_config_file(&parent.commit, ".gitmodules").await?;
        for (index, TreeEntry { object: commit, path, .. }) in entries.into_iter().enumerate() {
            let directory = parent.directory.join(&path);
            if index < SUBMODULES_MAX && config.get_submodule_key(&path, "update") == Some("none") {
                continue;
            }

            self.submodule_count += 1;
            if self.submodule_count > SUBMODULES_MAX {
                self.record_missing("submodule", &directory, &format!("the limit is {SUBMODULES_MAX} submodules"));
                continue;
            }

            let url = config.get_submodule_key(&path, "url");
            match url.map(|url| resolve_submodule_url(self.repo, &parent.repo, url)) {
                Some(Ok(repo)) => self.pending_submodules.push_back(Worktree { repo, commit, directory }),
                Some(Err(error)) => self.record_missing("submodule", &directory, &error.to_string()),
                None => self.record_missing("submodule", &directory, ".gitmodules has no URL for it"),
            }
        }
        Ok(())
    }

    /// Replaces the pointers with their files, starting with the smallest, so that a large one cannot displace them.
    async fn write_lfs_files(&mut self, mirror: &Mirror, worktree: &Worktree, mut files: Vec<LfsFile>) {
        files.stable_sort_by_key(|file| file.pointer.size);
        let mut pending = VecDeque::new();
        for file in files {
            match self.reserve(0, file.pointer.size) {
                Ok(()) => pending.push_back(file),
                Err(error) => self.record_missing("LFS file", &file.path, &error_chain(&error)),
            }
        }

        let deadline = self.deadline;
        // Without `dyn`, the futures of the callers exceed the compiler's recursion limit.
        let download: Pin<Box<dyn Future<Output = Result<(), LfsError>> + Send + '_>> =
            Box::pin(self.download_lfs_files(mirror, worktree, &mut pending));
        let result = timeout_at(deadline, download).await;
        if let Err(error) = result.unwrap_or_else(|_| Err(timeout_error().into())) {
            let cause = error_chain(&error);
            pending.iter().for_each(|file| self.record_missing("LFS file", &file.path, &cause));
        }
    }

    /// Removes each file from `pending` once it is written or recorded as missing. An error applies to the rest.
    async fn download_lfs_files(
        &mut self,
        mirror: &Mirror,
        worktree: &Worktree,
        pending: &mut VecDeque<LfsFile>,
    ) -> Result<(), LfsError> {
        let config = mirror.read_config_file(&worktree.commit, ".lfsconfig").await?;
        let mut server = LfsServer::discover(mirror, self.request(&worktree.repo), config.get("lfs.url")).await?;

        while !pending.is_empty() {
            let count = pending.len().min(BATCH_OBJECTS_MAX);
            let pointers: Vec<&Pointer> = pending.iter().take(count).map(|file| &file.pointer).collect();
            let batch = server.request_batch(&pointers).await?;

            for _ in 0..count {
                let path = pending[0].path.clone();
                match server.download(&batch, &pending[0].pointer).await {
                    // The file keeps its mode.
                    Ok(content) => tokio::fs::write(self.root.join(&path), content).await.map_err(GitError::Write)?,
                    Err(error) => self.record_missing("LFS file", &path, &error_chain(&error)),
                }
                pending.pop_front();
            }
        }
        Ok(())
    }

    fn request<'r>(&self, repo: &'r Repo) -> FetchRequest<'r>
    where
        'a: 'r,
    {
        let credential = self.access.credential.as_ref().filter(|_| has_same_origin(self.repo, repo));
        FetchRequest { repo, branch: self.branch, credential, rules: &self.access.rules }
    }

    fn reserve(&mut self, file_count: usize, bytes: u64) -> Result<(), GitError> {
        if self.file_count + file_count > FILES_MAX || self.bytes.saturating_add(bytes) > BYTES_MAX {
            return Err(GitError::TooLarge);
        }
        self.file_count += file_count;
        self.bytes += bytes;
        Ok(())
    }

    fn record_missing(&mut self, kind: &str, path: &Path, cause: &str) {
        let description = format!("the {kind} {} cannot be checked out: {cause}", path.display());
        let description = description.chars().filter(|c| !c.is_control()).take(2 * ERROR_LENGTH_MAX).collect();
        self.missing.push(MissingPath { absolute_path: self.root.join(path), description });
    }
}

/// The name of the checkout directory, from which the project may take its name. A name that starts with a dot could
/// refer to another directory, such as Git's own.
fn directory_name(repo: &Repo) -> &str {
    let name = repo.as_str().rsplit(['/', ':']).next().unwrap_or_default().trim_end_matches(".git");
    if name.is_empty() || name.starts_with('.') { "repository" } else { name }
}

/// Parses `MODE TYPE OBJECT SIZE<tab>PATH`. Returns `None` for a path that leaves its directory.
fn parse_entry(line: &[u8]) -> Option<TreeEntry> {
    let tab = line.iter().position(|byte| *byte == b'\t')?;
    let path = PathBuf::from(OsStr::from_bytes(&line[tab + 1..]));
    let fields: Vec<&str> = str::from_utf8(&line[..tab]).ok()?.split_whitespace().collect();
    let [mode, _, object, size] = fields[..] else { return None };

    let is_inside = path.components().all(|part| matches!(part, Component::Normal(_)));
    // A submodule has no size.
    let size = size.parse().unwrap_or_default();
    is_inside.then(|| TreeEntry { mode: mode.to_owned(), object: object.to_owned(), size, path })
}

fn find_pointers(root: &Path, paths: Vec<PathBuf>) -> Vec<LfsFile> {
    let files = paths.into_iter().filter_map(|path| {
        let pointer = Pointer::parse(&fs::read(root.join(&path)).ok()?)?;
        Some(LfsFile { path, pointer })
    });
    files.collect()
}

fn timeout_error() -> GitError {
    GitError::Refused(format!("the submodules and LFS files took longer than {} s", DOWNLOADS_TIMEOUT.as_secs()))
}

#[cfg(test)]
mod tests {
    use orca_model::git::gitops::GitOps;

    use super::super::test_host::TestHost;
    use super::*;
    use crate::pki::vault::Secret;

    #[test]
    fn the_checkout_directory_never_starts_with_a_dot() {
        for (repo, name) in [
            ("myorg/infra", "infra"),
            ("git@git.example.com:ops/shop.git", "shop"),
            ("https://git.example.com/ops/...git", "repository"),
            ("https://git.example.com/ops/.git", "repository"),
        ] {
            assert_eq!(directory_name(&repo.parse().expect("an address")), name, "{repo}");
        }
    }

    #[tokio::test]
    async fn a_tag_is_checked_out_with_its_submodules_and_lfs_files_and_the_credential_stays_with_its_host() {
        let host = TestHost::start().await;
        let other_host = TestHost::start().await;

        let logo = other_host.store_object("the logo");
        let icons = other_host.commit("icons", &[("logo.svg", &logo)], &[]);
        let theme = host.commit("theme", &[("site.css", "old")], &[("icons", &other_host.url("icons"), &icons)]);
        host.commit("theme", &[("site.css", "new")], &[]);

        let photo = host.store_object("the photo");
        let lost = other_host.store_object("never pushed to the first host");
        // This name of the same test host is not allowed.
        let unlisted = host.url("theme").replace("127.0.0.1", "localhost");
        let submodules = [("web/theme", "../theme.git", theme.as_str()), ("private", &unlisted, &theme)];
        host.commit("app", &[("photo.jpg", &photo), ("lost.jpg", &lost)], &submodules);
        host.git("app", &["tag", "--annotate", "--message=v1", "v1"]);
        host.commit("app", &[("photo.jpg", "after the tag")], &[]);

        let directory = tempfile::tempdir().unwrap();
        let mirror = Mirror::new(directory.path().join("mirror"));
        let repo: Repo = host.url("app").parse().unwrap();
        let rules = GitOps { allow_hosts: ["127.0.0.1".to_owned()].into(), ..GitOps::default() };
        let credential = Secret::new(b"token".to_vec());
        let branch = "v1".parse().unwrap();
        let request = FetchRequest { repo: &repo, branch: &branch, credential: Some(&credential), rules: &rules };
        let commit = Box::pin(mirror.fetch(request, None, None)).await.unwrap().commit;
        let tree = Box::pin(mirror.check_out(&commit, &repo)).await.unwrap();

        for (path, content) in
            [("photo.jpg", "the photo"), ("web/theme/site.css", "old"), ("web/theme/icons/logo.svg", "the logo")]
        {
            assert_eq!(fs::read_to_string(tree.root.join(path)).unwrap(), content, "{:?}", tree.missing);
        }
        assert_eq!(host.authorization_states(), [true]);
        assert_eq!(other_host.authorization_states(), [false]);

        assert_eq!(tree.missing.len(), 2, "{:?}", tree.missing);
        assert!(tree.find_pointer(&lost).unwrap().to_string().contains("lost.jpg"));
        assert!(tree.find_missing_parent(&tree.root.join("private/src")).unwrap().to_string().contains("allow_hosts"));
    }
}
