//! Fetches a branch with the `git` binary. The content of the repository and its URL are both untrusted, so Git runs
//! with fixed options: no external configuration, hooks, recursion, filters or symbolic links, only the protocol of
//! the URL, and no private addresses unless an administrator has allowed the host. Git is given the IP address that was
//! checked, so a second DNS lookup cannot bypass the check.
//!
//! Fetches are shallow. The history is deepened only until it contains the last deployed commit.

mod lfs;
mod links;
mod object_format;
mod output;
mod remote;
mod submodule;
#[cfg(test)]
mod test_host;
mod tree;
mod tunnel;

use std::ffi::OsString;
use std::fmt::{self, Write as _};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use orca_model::collections::StableSort as _;
use orca_model::git::gitops::GitOps;
use orca_model::git::repo::{Branch, Repo, Scheme};
use orca_model::git::webhook::CommitRelation;
use orca_model::git::webhook::delivery::Commit;
use orca_model::time::Timestamp;
use orca_outbound::is_public;
use parking_lot::Mutex;
use tokio::process::Command;
use tokio::time::timeout;
use tracing::debug;
use zeroize::Zeroizing;

use self::output::read_limited_output;
pub use self::tree::Tree;
use self::tunnel::Tunnel;
use crate::core::Core;
use crate::pki::vault::Secret;

/// The timeout for a fetch.
const FETCH_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for local Git commands.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The size limit for one fetch, and for the files of one commit.
const BYTES_MAX: u64 = 200 << 20;
/// The memory limit of Git. A small pack can contain objects of gigabytes.
const MEMORY_BYTES_MAX: u64 = 1 << 30;
const FILES_MAX: usize = 50_000;
/// The maximum length of a quoted Git error.
const ERROR_LENGTH_MAX: usize = 300;
/// The oldest supported Git version, which is the one in Ubuntu 22.04.
const VERSION_MIN: (u32, u32) = (2, 34);
/// The first version with `http.curloptResolve`. Older ones connect through a [`Tunnel`].
const CURLOPT_RESOLVE_VERSION: (u32, u32) = (2, 37);
/// The depths at which the last deployed commit is searched. After the last one, the branch counts as rewritten.
const SEARCH_DEPTHS: [u32; 5] = [4, 32, 256, 2_048, 16_384];
/// The depth to which a pushed commit is searched. Only pushes that arrive concurrently separate it from the head.
const PUSHED_DEPTH_MAX: u32 = 256;
/// A file in the mirror with the two commits of the last unsuccessful search, so that polls do not repeat it.
const REWRITTEN_FILE: &str = "rewritten";
/// The file in the mirror that has the SSH key while a connection uses it.
const KEY_FILE: &str = "identity";
/// The user name for a credential that has none.
const USER_DEFAULT: &[u8] = b"x-access-token";
/// The ref under which the mirror stores the branch. A ref below `refs/heads` could not store an annotated tag.
const BRANCH_REF: &str = "refs/orca/followed";
/// The start of Git's error for a ref that the host does not have.
const MISSING_REF: &str = "couldn't find remote ref";

#[derive(Debug, thiserror::Error)]
pub enum GitError {
    #[error("`git` cannot be run on this server; install it (Debian: apt-get install git)")]
    NotInstalled,
    #[error("git on this server is older than {}.{}; update it", VERSION_MIN.0, VERSION_MIN.1)]
    TooOld,
    #[error("{0}")]
    Refused(String),
    #[error("{host} cannot be resolved")]
    Unresolved {
        host: String,
        #[source]
        source: io::Error,
    },
    #[error(
        "{host} has no public address; if it is your own Git host, an administrator can add it to `allow_hosts` \
         under [gitops] in cluster.toml"
    )]
    PrivateAddress { host: String },
    #[error("{repo} cannot be fetched: {reason}")]
    Fetch { repo: Repo, reason: String },
    #[error("{repo} cannot be fetched: its host redirects to another address; use the clone URL that the host shows")]
    Redirected { repo: Repo },
    #[error(
        "the SSH host key of {host} has changed, so another machine may be impersonating it; if the key was changed \
         on purpose, run this on each server: ssh-keygen -R {host} -f {}",
        .known_hosts.display()
    )]
    HostKeyChanged { host: String, known_hosts: PathBuf },
    #[error("fetching {repo} took longer than {} s", FETCH_TIMEOUT.as_secs())]
    TimedOut { repo: Repo },
    #[error("the repository has more than {FILES_MAX} files or is larger than {} MiB", BYTES_MAX >> 20)]
    TooLarge,
    #[error("git failed: {0}")]
    Failed(String),
    #[error("cannot write the repository mirror")]
    Write(#[from] io::Error),
}

/// The source to fetch and the credential to use.
#[derive(Clone, Copy)]
pub struct FetchRequest<'a> {
    pub repo: &'a Repo,
    pub branch: &'a Branch,
    pub credential: Option<&'a Secret>,
    /// The `[gitops]` settings, which restrict the hosts and protocols.
    pub rules: &'a GitOps,
}

/// The head of a branch, and its place in the history.
#[derive(Debug)]
pub struct FetchedHead {
    pub commit: Commit,
    /// The relation to the last deployed commit.
    pub relation: CommitRelation,
    /// False if a commit was announced, and is neither the head nor one of its ancestors.
    pub contains_pushed_commit: bool,
}

/// A local copy of a repository's branch, which makes later fetches incremental.
#[derive(Debug)]
pub struct Mirror {
    directory: PathBuf,
    /// That of the last fetch. A checkout fetches submodules and LFS files with it.
    access: Mutex<Arc<Access>>,
}

/// The credential and the host rules of a fetch.
#[derive(Default)]
struct Access {
    credential: Option<Secret>,
    rules: GitOps,
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").field("rules", &self.rules).finish_non_exhaustive()
    }
}

/// A temporary directory that is deleted on drop.
#[derive(Debug)]
pub struct ScratchDir(pub PathBuf);

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            debug!(%error, "cannot remove a repository mirror");
        }
    }
}

/// The directory that contains all mirrors.
pub fn mirrors_directory(core: &Core) -> PathBuf {
    core.disk.directory().join("git")
}

impl Mirror {
    pub fn new(directory: PathBuf) -> Mirror {
        Mirror { directory, access: Mutex::default() }
    }

    /// Fetches the branch, and locates the last deployed commit and the pushed one in its history.
    pub async fn fetch(
        &self,
        request: FetchRequest<'_>,
        last: Option<&str>,
        pushed: Option<&str>,
    ) -> Result<FetchedHead, GitError> {
        if let Some(reason) = request.rules.rejection_reason(request.repo) {
            return Err(GitError::Refused(reason));
        }

        let credential = request.credential.map(|secret| Secret::new(secret.expose().to_vec()));
        *self.access.lock() = Arc::new(Access { credential, rules: request.rules.clone() });

        let fetched = self.search(request, last, pushed).await;
        if fetched.is_err() {
            // Leftovers of an interrupted fetch would block the next one.
            let _ = tokio::fs::remove_dir_all(&self.directory).await;
        }
        fetched
    }

    async fn search(
        &self,
        request: FetchRequest<'_>,
        last: Option<&str>,
        pushed: Option<&str>,
    ) -> Result<FetchedHead, GitError> {
        let version = self.prepare().await?;
        self.fetch_to_depth(request, version, 1).await?;
        let mut fetched = self.locate(last, pushed).await?;

        let marker = self.directory.join(REWRITTEN_FILE);
        let searched = tokio::fs::read_to_string(&marker).await.unwrap_or_default();
        let search_key = |head: &Commit| format!("{} {}", last.unwrap_or_default(), head.id);
        for depth in SEARCH_DEPTHS {
            let lacks_last = fetched.relation == CommitRelation::Rewritten && searched != search_key(&fetched.commit);
            let lacks_pushed = !fetched.contains_pushed_commit && depth <= PUSHED_DEPTH_MAX;
            let is_complete = !self.directory.join("shallow").exists();
            if is_complete || !(lacks_last || lacks_pushed) {
                break;
            }
            match self.fetch_to_depth(request, version, depth).await {
                Ok(()) => fetched = self.locate(last, pushed).await?,
                Err(GitError::TooLarge) => break,
                Err(error) => return Err(error),
            }
        }

        if fetched.relation == CommitRelation::Rewritten {
            tokio::fs::write(&marker, search_key(&fetched.commit)).await?;
        }
        Ok(fetched)
    }

    async fn locate(&self, last: Option<&str>, pushed: Option<&str>) -> Result<FetchedHead, GitError> {
        let commit = self.commit(BRANCH_REF).await?;
        let relation = self.relation(last, &commit.id).await?;
        let contains_pushed_commit = match self.relation(pushed, &commit.id).await? {
            CommitRelation::First | CommitRelation::Same | CommitRelation::Follows => true,
            CommitRelation::Precedes | CommitRelation::Rewritten => false,
        };
        Ok(FetchedHead { commit, relation, contains_pushed_commit })
    }

    /// Fetches the branch. Without a branch of that name, it fetches the tag, or the ref or commit that the name spells.
    async fn fetch_to_depth(&self, request: FetchRequest<'_>, version: (u32, u32), depth: u32) -> Result<(), GitError> {
        let name = request.branch.as_str();
        let is_commit = object_format::spells_commit(name);
        let mut sources = vec![format!("refs/heads/{name}"), format!("refs/tags/{name}")];
        sources.extend((is_commit || name.starts_with("refs/")).then(|| name.to_owned()));

        for source in sources {
            if is_commit && source == name {
                Box::pin(self.adopt_format_of(name)).await?;
            }
            match self.fetch_refs(request, version, &[format!("+{source}:{BRANCH_REF}")], Some(depth)).await {
                Err(GitError::Fetch { reason, .. }) if reason.starts_with(MISSING_REF) => {}
                result => return result,
            }
        }
        Err(GitError::Fetch { repo: request.repo.clone(), reason: format!("it has no branch or tag {name}") })
    }

    /// Fetches these refspecs in place of the request's branch.
    async fn fetch_refs(
        &self,
        request: FetchRequest<'_>,
        version: (u32, u32),
        refspecs: &[String],
        mut depth: Option<u32>,
    ) -> Result<(), GitError> {
        let mut repo = request.repo.clone();
        let mut has_switched_format = false;

        // Each of the three retries removes its own condition, so the loop ends.
        loop {
            let request = FetchRequest { repo: &repo, ..request };
            let result = Box::pin(self.fetch_once(request, version, refspecs, depth)).await;
            match result {
                // GitLab redirects URLs without the `.git` suffix.
                Err(error @ GitError::Redirected { .. }) if !repo.as_str().ends_with(".git") => {
                    repo = format!("{}.git", repo.as_str().trim_end_matches('/')).parse::<Repo>().map_err(|_| error)?;
                }
                // A plain web server can send only the whole history.
                Err(GitError::Fetch { reason, .. })
                    if depth.is_some() && reason.contains("does not support shallow") =>
                {
                    depth = None;
                }
                Err(GitError::Fetch { reason, .. }) if !has_switched_format && object_format::is_mismatch(&reason) => {
                    Box::pin(self.switch_format()).await?;
                    has_switched_format = true;
                }
                result => return result,
            }
        }
    }

    /// Creates the mirror if necessary, and returns Git's version.
    async fn prepare(&self) -> Result<(u32, u32), GitError> {
        let version = String::from_utf8_lossy(&self.run(&["version"]).await?).into_owned();
        let mut numbers = version.split([' ', '.']).filter_map(|part| part.parse::<u32>().ok());
        let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
        if version < VERSION_MIN {
            return Err(GitError::TooOld);
        }

        // The mirror is never garbage-collected. It is re-created when it grows too large.
        if self.size().await > 2 * BYTES_MAX {
            tokio::fs::remove_dir_all(&self.directory).await?;
        }
        if !self.directory.join("HEAD").exists() {
            tokio::fs::create_dir_all(&self.directory).await?;
            self.run(&["init", "--quiet", "--bare", "--template="]).await?;
        }
        Ok(version)
    }

    async fn size(&self) -> u64 {
        let directory = self.directory.clone();
        orca_task::spawn_blocking(move || directory_size(&directory)).await.unwrap_or_default()
    }

    /// The fetch command, without the arguments that select the source, and the tunnel that must run beside it.
    async fn fetch_command(
        &self,
        request: FetchRequest<'_>,
        version: (u32, u32),
    ) -> Result<(Command, Option<Tunnel>), GitError> {
        let FetchRequest { repo, credential, rules, .. } = request;
        let address = resolve_allowed_address(repo.host(), repo.port(), rules).await?;

        let mut options = Vec::new();
        let mut environment = Vec::new();
        let mut tunnel = None;
        match repo.scheme() {
            Scheme::Https | Scheme::Http => {
                let is_name = repo.host().parse::<IpAddr>().is_err();
                if is_name && version >= CURLOPT_RESOLVE_VERSION {
                    let address = if address.is_ipv6() { format!("[{address}]") } else { address.to_string() };
                    options.push(format!("http.curloptResolve={}:{}:{address}", repo.host(), repo.port()));
                } else if is_name && repo.scheme() == Scheme::Https {
                    // Plain HTTP needs no tunnel: it requires an allowed host, which may have any address.
                    let opened = Tunnel::open(SocketAddr::new(address, repo.port())).await?;
                    options.push(format!("http.proxy=http://{}", opened.address()?));
                    tunnel = Some(opened);
                }
                if let Some(credential) = credential {
                    let login = Zeroizing::new(STANDARD.encode(&*basic_credentials(credential.expose())));
                    // The header is not passed as an argument, because every user of the machine can read those.
                    environment.push(("GIT_CONFIG_COUNT", "1".to_owned()));
                    environment.push(("GIT_CONFIG_KEY_0", "http.extraHeader".to_owned()));
                    environment.push(("GIT_CONFIG_VALUE_0", format!("Authorization: Basic {}", &*login)));
                }
            }
            Scheme::Ssh => {
                environment.push(("GIT_SSH_COMMAND", self.ssh_command(repo, address, credential).await?));
            }
        }

        let mut command = self.command(&options);
        let protocol = match repo.scheme() {
            Scheme::Https => "https",
            Scheme::Http => "http",
            Scheme::Ssh => "ssh",
        };
        command.env("GIT_ALLOW_PROTOCOL", protocol).envs(environment);
        Ok((command, tunnel))
    }

    /// The shell command that connects to the host at this address. The caller removes the key file after it has run.
    async fn ssh_command(&self, repo: &Repo, address: IpAddr, key: Option<&Secret>) -> Result<String, GitError> {
        let mut ssh = format!(
            "ssh -F /dev/null -o BatchMode=yes -o ProxyCommand=none -o HostName={address} -o HostKeyAlias={} \
             -o StrictHostKeyChecking=accept-new -o ConnectTimeout=20 '-oUserKnownHostsFile=\"{}\"'",
            repo.host(),
            self.known_hosts().display(),
        );
        if let Some(key) = key {
            self.remove_key_file().await;
            let path = self.directory.join(KEY_FILE);
            let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
            io::Write::write_all(&mut file, &[key.expose().trim_ascii(), b"\n"].concat())?;
            let _ = write!(ssh, " -o IdentitiesOnly=yes -i '{}'", path.display()); // Writing to a String cannot fail.
        }
        Ok(ssh)
    }

    async fn remove_key_file(&self) {
        // Only a connection with an SSH key has the file.
        let _ = tokio::fs::remove_file(self.directory.join(KEY_FILE)).await;
    }

    async fn fetch_once(
        &self,
        request: FetchRequest<'_>,
        version: (u32, u32),
        refspecs: &[String],
        depth: Option<u32>,
    ) -> Result<(), GitError> {
        let repo = request.repo;
        let size = self.size().await;
        let (mut command, tunnel) = self.fetch_command(request, version).await?;
        command.args(["fetch", "--quiet", "--force", "--no-tags", "--no-recurse-submodules", "--no-auto-maintenance"]);
        command.args(depth.map(|depth| format!("--depth={depth}")));
        command.args(["--", repo.as_str()]).args(refspecs);

        let tunnelling = async {
            match tunnel {
                Some(tunnel) => tunnel.run().await,
                None => std::future::pending().await,
            }
        };
        let result = tokio::select! {
            biased;
            error = tunnelling => {
                let reason = format!("cannot connect to {} port {}: {error}", repo.host(), repo.port());
                Err(GitError::Fetch { repo: repo.clone(), reason })
            }
            result = timeout(FETCH_TIMEOUT, read_limited_output(&mut command)) => result.map_err(|_| GitError::TimedOut { repo: repo.clone() }),
        };
        self.remove_key_file().await;
        let output = result??.ok_or(GitError::TooLarge)?;

        if output.status.success() {
            return Ok(());
        }
        // Git does not report that a file has reached the size limit, but leaves the file behind.
        if self.size().await >= size + BYTES_MAX {
            return Err(GitError::TooLarge);
        }
        Err(classify_fetch_error(repo, &String::from_utf8_lossy(&output.stderr), &self.known_hosts()))
    }

    /// The keys of all hosts ever contacted over SSH.
    fn known_hosts(&self) -> PathBuf {
        self.directory.with_file_name("known_hosts")
    }

    /// The IDs of the branch's latest fetched commits. Each precedes its ancestors, whatever the commit times.
    pub async fn history(&self) -> Result<Vec<String>, GitError> {
        let count = format!("--max-count={}", SEARCH_DEPTHS[SEARCH_DEPTHS.len() - 1]);
        let output = self.run(&["rev-list", "--topo-order", &count, BRANCH_REF, "--"]).await?;
        Ok(String::from_utf8_lossy(&output).lines().map(str::to_owned).collect())
    }

    /// The details of a fetched commit, given its ID or a ref.
    pub async fn commit(&self, revision: &str) -> Result<Commit, GitError> {
        let format = "--format=%H%x00%an%x00%s%x00%ct";
        let output = self.run(&["log", "-1", "--no-show-signature", format, revision, "--"]).await?;
        let output = String::from_utf8_lossy(&output).into_owned();
        let mut fields = output.trim_end().split('\0');
        let id = fields.next().unwrap_or_default();
        let author = fields.next().unwrap_or_default();
        let subject = fields.next().unwrap_or_default();
        let seconds = fields.next().unwrap_or_default();

        let at = Timestamp(seconds.parse::<u64>().unwrap_or(0).saturating_mul(1_000));
        Commit::new(id, author, subject, at).ok_or_else(|| GitError::Failed("the branch has no commit".to_owned()))
    }

    /// The relation of `head` to `last` in the part of the history that was fetched.
    async fn relation(&self, last: Option<&str>, head: &str) -> Result<CommitRelation, GitError> {
        let Some(last) = last else { return Ok(CommitRelation::First) };
        if last == head {
            return Ok(CommitRelation::Same);
        }
        // A commit that is no longer in the mirror is not an ancestor of any commit.
        for (old, new, relation) in [(last, head, CommitRelation::Follows), (head, last, CommitRelation::Precedes)] {
            if self.output(&["merge-base", "--is-ancestor", old, new]).await?.status.success() {
                return Ok(relation);
            }
        }
        Ok(CommitRelation::Rewritten)
    }

    /// Runs a Git command that must succeed, and returns its standard output.
    async fn run(&self, arguments: &[&str]) -> Result<Vec<u8>, GitError> {
        let output = self.output(arguments).await?;
        match output.status.code() {
            Some(0) => Ok(output.stdout),
            // The shell's exit code for a command that is not found.
            Some(127) => Err(GitError::NotInstalled),
            Some(_) | None => Err(GitError::Failed(error_line(&String::from_utf8_lossy(&output.stderr)))),
        }
    }

    async fn output(&self, arguments: &[&str]) -> Result<Output, GitError> {
        let result = timeout(LOCAL_TIMEOUT, read_limited_output(self.command(&[]).args(arguments))).await;
        let output =
            result.map_err(|_| GitError::Failed(format!("timed out after {} s", LOCAL_TIMEOUT.as_secs())))??;
        output.ok_or(GitError::TooLarge)
    }

    fn command(&self, options: &[String]) -> Command {
        const OPTIONS: [&str; 9] = [
            "core.hooksPath=/dev/null",
            "core.symlinks=false",
            // Older versions would run `false` as a hook.
            "core.fsmonitor=",
            "core.attributesFile=/dev/null",
            "credential.helper=",
            "http.followRedirects=false",
            "http.lowSpeedLimit=1000",
            "http.lowSpeedTime=20",
            "gc.auto=0",
        ];

        let mut command = Command::new("/bin/sh");
        // `ulimit -f` counts blocks of 512 bytes. A larger pack aborts the fetch.
        // Containers read copies of checked-out directories, so their modes must not depend on the server's umask.
        // The memory limit may already be lower. The OOM killer chooses Git before the server and its containers.
        let limited = format!(
            "umask 022; ulimit -f {}; {{ ulimit -d {}; echo 1000 >/proc/self/oom_score_adj; }} 2>/dev/null; exec git \"$@\"",
            BYTES_MAX / 512,
            MEMORY_BYTES_MAX >> 10
        );
        command.args(["-c", &limited, "git"]).arg("--git-dir").arg(&self.directory);
        for option in OPTIONS.into_iter().chain(options.iter().map(String::as_str)) {
            command.args(["-c", option]);
        }

        command
            .env_clear()
            .env("PATH", search_path())
            .env("HOME", &self.directory)
            .env("LC_ALL", "C")
            .env("GIT_CONFIG_NOSYSTEM", "1")
            .env("GIT_CONFIG_GLOBAL", "/dev/null")
            .env("GIT_ATTR_NOSYSTEM", "1")
            .env("GIT_TERMINAL_PROMPT", "0")
            .env("GIT_ALLOW_PROTOCOL", "")
            .current_dir("/")
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }
}

fn search_path() -> OsString {
    std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into())
}

/// The `USER:TOKEN` of Basic authentication, from a credential in that form or a token alone.
fn basic_credentials(credential: &[u8]) -> Zeroizing<Vec<u8>> {
    let credential = credential.trim_ascii();
    Zeroizing::new(match credential.contains(&b':') {
        true => credential.to_vec(),
        false => [USER_DEFAULT, b":".as_slice(), credential].concat(),
    })
}

/// An address of the host that may be connected to.
pub async fn resolve_allowed_address(name: &str, port: u16, rules: &GitOps) -> Result<IpAddr, GitError> {
    let host = name.to_owned();
    let resolved = timeout(FETCH_TIMEOUT, tokio::net::lookup_host((name, port))).await;
    let resolved = resolved.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let resolved: Vec<SocketAddr> = match resolved {
        Ok(resolved) => resolved.collect(),
        Err(source) => return Err(GitError::Unresolved { host, source }),
    };

    let is_listed = rules.allows(&host);
    // Many servers have no IPv6 route, and Git is given only one address.
    let mut allowed: Vec<IpAddr> =
        resolved.iter().map(SocketAddr::ip).filter(|address| is_listed || is_public(*address)).collect();
    allowed.stable_sort_by_key(IpAddr::is_ipv6);
    allowed.first().copied().ok_or(GitError::PrivateAddress { host })
}

/// Classifies a failed fetch by the output of Git and SSH.
fn classify_fetch_error(repo: &Repo, stderr: &str, known_hosts: &Path) -> GitError {
    const AUTHENTICATION_HINT: &str = "it does not exist, or its host requires authentication; for a private repository, set \
                         `credential` to a secret that contains a token, USER:TOKEN or an SSH key";

    if stderr.contains("HOST IDENTIFICATION HAS CHANGED") {
        return GitError::HostKeyChanged { host: repo.host().to_owned(), known_hosts: known_hosts.to_owned() };
    }
    if ["301", "302", "307", "308"].iter().any(|status| stderr.contains(&format!("returned error: {status}"))) {
        return GitError::Redirected { repo: repo.clone() };
    }

    let needs_login = ["could not read Username", "Authentication failed", "Permission denied"]
        .iter()
        .any(|text| stderr.contains(text));
    GitError::Fetch {
        repo: repo.clone(),
        reason: if needs_login { AUTHENTICATION_HINT.to_owned() } else { error_line(stderr) },
    }
}

/// Extracts the line with the cause from Git's output. The elapsed time is removed, so that the same failure always has
/// the same text.
fn error_line(text: &str) -> String {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let fatal = lines.clone().find_map(|line| line.strip_prefix("fatal: "));
    // After this message of Git, the cause is in SSH's own line.
    let fatal = fatal.filter(|line| !line.starts_with("Could not read from remote repository"));
    let line = fatal.or_else(|| lines.next()).unwrap_or("no error output");

    let timed = line.split_once(" after ").and_then(|(before, rest)| Some((before, rest.split_once(" ms")?)));
    let line = match timed {
        Some((before, (time, after))) if time.parse::<u64>().is_ok() => format!("{before}{after}"),
        Some(_) | None => line.to_owned(),
    };
    line.chars().filter(|c| !c.is_control()).take(ERROR_LENGTH_MAX).collect()
}

fn directory_size(directory: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(directory) else { return 0 };
    entries.flatten().map(entry_size).sum()
}

fn entry_size(entry: std::fs::DirEntry) -> u64 {
    match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => directory_size(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_may_specify_the_user_name() {
        assert_eq!(basic_credentials(b"abc\n").as_slice(), b"x-access-token:abc");
        assert_eq!(basic_credentials(b"x-token-auth:abc\n").as_slice(), b"x-token-auth:abc");
    }

    #[test]
    fn git_errors_are_reported_with_a_cause_and_a_next_step() {
        let url = "https://git.example.com/ops/shop";
        let repo: Repo = url.parse().expect("an address");
        let message = |stderr: &str| classify_fetch_error(&repo, stderr, Path::new("/git/known_hosts")).to_string();
        let prefix = format!("fatal: unable to access '{url}/': ");

        assert!(message(&format!("{prefix}The requested URL returned error: 301")).contains("use the clone URL"));
        let key = "@@@@@@@@@@\n@    WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED!     @\n@@@@@@@@@@\n";
        assert!(message(key).ends_with("ssh-keygen -R git.example.com -f /git/known_hosts"), "{}", message(key));
        assert!(message("fatal: Authentication failed for 'x'").contains("`credential`"));

        let unreachable =
            |ms| message(&format!("{prefix}Failed to connect to git.example.com port 443 after {ms} ms: Refused"));
        assert_eq!(unreachable(2), unreachable(31));
        assert!(unreachable(2).ends_with("port 443: Refused"), "{}", unreachable(2));
    }
}
