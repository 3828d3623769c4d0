//! Provides secrets to a container as environment variables or as files on tmpfs. Docker stores variables on disk and
//! shows them in `inspect`; it never reads the files.
//!
//! The files are in a host directory for each replica, because a container's own tmpfs is empty until it runs. Only the
//! owner can enter the parent directory. The files are world-readable, because the container's process may run as any
//! user. Secrets are never written to disk: without a tmpfs, the operation fails. Root uses `/run`; other users use
//! their runtime directory or `/dev/shm`.
//!
//! A replica has two kinds of files. *Secret files* replace the variables that contain a secret, and are in
//! `ROOT/CLUSTER/secrets/REPLICA`. *Specified files* come from `[[service.file]]`, may also contain secrets, and are in
//! `ROOT/CLUSTER/secrets/REPLICA-files`. The *root* is one of the locations on tmpfs above.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use orca_model::collections::SortedMap;
use orca_model::desired::{Container, DesiredReplica};
use orca_model::expansion::Budget;
use orca_model::report::replica::Cause;
use orca_model::secret::SecretName;
use orca_model::spec::SecretsAs;
use orca_model::spec::container::{File, Owner};
use orca_model::spec::size::{OversizedPart, TooLong};
use orca_model::template::{ResolveError, Template, url_encoded};
use orca_rules::size::{REPLICA_SECRET_BYTES_MAX, first_too_long};
use zeroize::Zeroizing;

use super::Containers;

/// The secrets directory inside the container.
pub const SECRETS_PATH: &str = "/run/secrets";

const SECRET_FILE_MODE: u32 = 0o444;

/// `TMPFS_MAGIC` and `RAMFS_MAGIC` of statfs(2).
const MEMORY_FILE_SYSTEMS: [i64; 2] = [0x0102_1994, 0x8584_58f6];

/// Decrypts one sealed secret of the desired state.
pub type UnsealSecret<'a> = &'a (dyn Fn(&SecretName) -> Result<Zeroizing<Vec<u8>>, UnsealError> + Send + Sync);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnsealError {
    #[error("it is not in the node's desired state")]
    Absent,
    #[error("{0}")]
    Undecryptable(String),
}

/// A container's `NAME=value` variables, secret files and command arguments.
pub struct Environment {
    pub variables: Vec<Zeroizing<String>>,
    /// With `secrets_as = "files"`, the name and value of each variable that contains a secret. Each becomes a file.
    pub secrets: Vec<(String, Zeroizing<Vec<u8>>)>,
    pub arguments: Vec<Zeroizing<String>>,
    pub entrypoint: Option<Vec<Zeroizing<String>>>,
    /// The specified files, with their content.
    pub files: Vec<(File, Zeroizing<Vec<u8>>)>,
}

/// Replaces the references to a replica's secrets with their values. All results are in memory together, so they share
/// one size limit, `budget`.
struct Resolver<'a> {
    desired: &'a DesiredReplica,
    unseal: UnsealSecret<'a>,
    budget: Budget,
}

impl Environment {
    pub fn resolve(
        desired: &DesiredReplica,
        container: &Container,
        unseal: UnsealSecret<'_>,
    ) -> Result<Environment, Cause> {
        let resolver = Resolver::new(desired, unseal);
        let options = &container.options;
        let mut environment = Environment {
            variables: Vec::new(),
            secrets: Vec::new(),
            arguments: resolver.resolve_arguments(&container.command)?,
            entrypoint: options.entrypoint.as_ref().map(|command| resolver.resolve_arguments(command)).transpose()?,
            files: Vec::new(),
        };

        for file in &options.files {
            environment.files.push((file.clone(), resolver.resolve_bytes(&file.template())?));
        }

        for (name, template) in &desired.env {
            let is_secret = template.secrets().next().is_some();
            if is_secret && container.secrets_as == SecretsAs::Files {
                if name.contains('/') || name.starts_with('.') {
                    return Err(Cause::Refused { reason: format!("`{name}` is not a valid name for a secret file") });
                }
                let file_variable = format!("{name}_FILE={SECRETS_PATH}/{name}");
                environment.variables.push(file_variable.into());
                environment.secrets.push((name.clone(), resolver.resolve_bytes(template)?));
            } else {
                environment.variables.push(format!("{name}={}", *resolver.resolve_process_text(template)?).into());
            }
        }

        match environment.too_long() {
            Some(too_long) => Err(Cause::TooLong(too_long)),
            None => Ok(environment),
        }
    }

    /// The first value that is too long for the kernel to pass to a process.
    fn too_long(&self) -> Option<TooLong> {
        let name = |variable: &str| variable.split_once('=').map_or("", |(name, _)| name).to_owned();
        let variables = self.variables.iter().map(|variable| (OversizedPart::Variable(name(variable)), variable.len()));
        let arguments = self
            .entrypoint
            .iter()
            .flatten()
            .chain(&self.arguments)
            .enumerate()
            .map(|(index, argument)| (OversizedPart::Argument(index), argument.len()));
        first_too_long(variables.chain(arguments))
    }
}

impl<'a> Resolver<'a> {
    fn new(desired: &'a DesiredReplica, unseal: UnsealSecret<'a>) -> Resolver<'a> {
        Resolver { desired, unseal, budget: Budget::new(REPLICA_SECRET_BYTES_MAX) }
    }

    fn resolve_arguments(&self, command: &[String]) -> Result<Vec<Zeroizing<String>>, Cause> {
        command.iter().map(|argument| self.resolve_process_text(&Template::parse_stored_argument(argument))).collect()
    }

    /// Resolves a variable or an argument. A NUL byte in one that contains a secret is refused here, because the engine
    /// would refuse it with an error that can quote the value.
    fn resolve_process_text(&self, template: &Template) -> Result<Zeroizing<String>, Cause> {
        let text = self.resolve_text(template)?;
        if text.contains('\0') && template.secrets().next().is_some() {
            Err(binary_secret_error(template))
        } else {
            Ok(text)
        }
    }

    fn resolve_text(&self, template: &Template) -> Result<Zeroizing<String>, Cause> {
        let bytes = self.resolve_bytes(template)?;
        str::from_utf8(&bytes).map(|text| Zeroizing::new(text.to_owned())).map_err(|_| binary_secret_error(template))
    }

    fn resolve_bytes(&self, template: &Template) -> Result<Zeroizing<Vec<u8>>, Cause> {
        // The callback can only report a secret as missing, so the reason for a failed decryption is kept separately.
        let mut decryption_error = None;
        let resolved = template.resolve_bytes(&self.budget, |name| {
            // A template uses a secret's plain name, which the desired state maps to the secret to unseal.
            let secret_name = self.desired.secrets.get(name)?;
            match (self.unseal)(secret_name) {
                Ok(value) => Some(value),
                Err(UnsealError::Absent) => None,
                Err(UnsealError::Undecryptable(reason)) => {
                    decryption_error = Some(format!("secret `{name}` cannot be decrypted: {reason}"));
                    None
                }
            }
        });

        match (resolved, decryption_error) {
            (Ok(bytes), _) => Ok(Zeroizing::new(bytes)),
            (Err(_), Some(reason)) => Err(Cause::Refused { reason }),
            (Err(ResolveError::Missing(name)), None) => Err(Cause::SecretMissing { name }),
            (Err(error @ ResolveError::TooLarge(_)), None) => Err(Cause::Refused { reason: error.to_string() }),
        }
    }
}

/// The arguments of a command with secrets substituted.
pub fn arguments(
    command: &[String],
    desired: &DesiredReplica,
    unseal: UnsealSecret<'_>,
) -> Result<Vec<Zeroizing<String>>, Cause> {
    Resolver::new(desired, unseal).resolve_arguments(command)
}

/// Replaces each substituted secret with its reference, in a command's output or an engine message about it. Probe
/// output is stored and shown to users.
pub fn redact_secrets(text: String, secret_values: &[(String, Zeroizing<Vec<u8>>)]) -> String {
    /// Shorter values would match everywhere and are not meaningful secrets.
    const SECRET_LENGTH_MIN: usize = 4;
    let secrets = secret_values.iter().filter(|(_, value)| value.len() >= SECRET_LENGTH_MIN);
    secrets.fold(text, |text, (name, value)| {
        let reference = format!("${{secrets.{name}}}");
        let exact = String::from_utf8_lossy(value);
        let encoded = url_encoded(value);
        let text = text.replace(&*exact, &reference);
        // A secret may also appear URL-encoded. If that form is the same, a second pass could match inside the
        // reference that the first has inserted.
        if encoded == *exact { text } else { text.replace(&encoded, &reference) }
    })
}

/// The text of a template with secrets substituted.
pub fn resolve(
    template: &Template,
    desired: &DesiredReplica,
    unseal: UnsealSecret<'_>,
) -> Result<Zeroizing<String>, Cause> {
    Resolver::new(desired, unseal).resolve_text(template)
}

/// Named values, such as variables or headers, with secrets substituted.
pub fn resolve_all(
    templates: &SortedMap<String, Template>,
    desired: &DesiredReplica,
    unseal: UnsealSecret<'_>,
) -> Result<Vec<(String, Zeroizing<String>)>, Cause> {
    let resolver = Resolver::new(desired, unseal);
    templates.iter().map(|(name, template)| Ok((name.clone(), resolver.resolve_text(template)?))).collect()
}

fn binary_secret_error(template: &Template) -> Cause {
    let names = template.secrets().collect::<Vec<_>>().join(" or ");
    let reason = format!(
        "secret {names} is binary, so it can only be a file; use `secrets_as = \"files\"` or a mounted file, or \
         store it in base64"
    );
    Cause::Refused { reason }
}

impl Containers<'_> {
    /// Writes a container's files and returns the mounts, each as a container path and its source. `owner` names their
    /// directory, and is the ID of a replica unless the container is temporary.
    pub(crate) fn write_files(self, owner: &str, environment: &Environment) -> Result<Vec<(String, PathBuf)>, Cause> {
        let Environment { secrets, files, .. } = environment;
        if secrets.is_empty() && files.is_empty() {
            return Ok(Vec::new());
        }

        let secrets_root = self.create_secrets_directory()?;

        let mut mounts = Vec::new();
        if !secrets.is_empty() {
            let directory = secrets_root.join(owner);
            create_directory(&directory, 0o755).map_err(write_error)?;
            for (name, value) in secrets {
                orca_files::replace(&directory.join(name), SECRET_FILE_MODE, value).map_err(write_error)?;
            }
            mounts.push((SECRETS_PATH.to_owned(), directory));
        }

        // The secret files share one mount, but each specified file has its own, and is named by its index.
        let directory = secrets_root.join(files_directory_name(owner));
        for (number, (file, content)) in files.iter().enumerate() {
            create_directory(&directory, 0o755).map_err(write_error)?;
            let name = number.to_string();
            write_specified_file(&directory.join(&name), content, file).map_err(|error| {
                let File { path, owner, .. } = file;
                Cause::Refused { reason: format!("cannot write {path} for {owner}: {error}") }
            })?;
            mounts.push((file.path.clone(), directory.join(name)));
        }

        Ok(mounts)
    }

    /// Removes the files that were [written](Self::write_files) for this owner.
    pub(crate) fn remove_files(self, owner: &str) -> Result<(), Cause> {
        // All roots are searched, because an earlier Orca process may have chosen another one. Orca never writes to a
        // root that belongs to another user, so those are skipped.
        for root in self.candidate_roots().filter(|root| is_own_directory(root)) {
            for directory in [owner.to_owned(), files_directory_name(owner)] {
                match fs::remove_dir_all(self.secrets_directory(&root).join(directory)) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        return Err(Cause::Refused { reason: format!("cannot remove files from tmpfs: {error}") });
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// The directory on tmpfs that only Orca's user can enter, and that no container can mount.
    pub(crate) fn create_secrets_directory(self) -> Result<PathBuf, Cause> {
        let directory = self.secrets_directory(&self.private_tmpfs_directory()?);
        create_directory(&directory, 0o700).map_err(write_error)?;
        Ok(directory)
    }

    /// The first memory-backed location that Orca can own exclusively.
    fn private_tmpfs_directory(self) -> Result<PathBuf, Cause> {
        let mut problems = Vec::new();
        for root in self.candidate_roots().filter(|root| is_memory_backed(root)) {
            match create_private_directory(&root) {
                Ok(()) => return Ok(root),
                Err(error) => problems.push(format!("{}: {error}", root.display())),
            }
        }

        let reason = if problems.is_empty() {
            "secret files require a tmpfs, but neither the runtime directory nor /dev/shm is one; mount a tmpfs on \
             /run, or set secrets_as = \"env\""
                .to_owned()
        } else {
            format!("cannot create a private directory for secret files: {}", problems.join("; "))
        };
        Err(Cause::Refused { reason })
    }

    /// The candidate locations for secret files: the runtime directory, the user's runtime directory, and shared
    /// memory.
    fn candidate_roots(self) -> impl Iterator<Item = PathBuf> + use<> {
        let configured = self.docker.config().runtime_directory.clone();
        let user_runtime = std::env::var_os("XDG_RUNTIME_DIR").map(|directory| PathBuf::from(directory).join("orca"));
        let shared = PathBuf::from(format!("/dev/shm/orca-{}", rustix::process::getuid().as_raw()));
        [Some(configured), user_runtime, Some(shared)].into_iter().flatten()
    }

    /// The paths that no container may mount: Orca's state and other replicas' secret files.
    pub(crate) fn protected_paths(self) -> Vec<PathBuf> {
        let state = self.docker.config().state_directories.iter().cloned();
        // The current location, even if it is still empty, and the locations of earlier processes.
        let current = self.private_tmpfs_directory().ok();
        let earlier = self.candidate_roots().filter(|root| is_own_directory(root));
        let secrets = current.into_iter().chain(earlier).map(|root| self.secrets_directory(&root));
        state.chain(secrets).collect()
    }

    fn secrets_directory(self, root: &Path) -> PathBuf {
        root.join(&self.docker.config().cluster).join("secrets")
    }
}

fn write_error(error: io::Error) -> Cause {
    Cause::Refused { reason: format!("cannot write files to tmpfs: {error}") }
}

/// Whether a path, or the nearest directory above it that exists, is in memory.
fn is_memory_backed(path: &Path) -> bool {
    let existing = path.ancestors().find(|path| path.exists());
    let kind = existing.and_then(|path| rustix::fs::statfs(path).ok());
    kind.is_some_and(|kind| MEMORY_FILE_SYSTEMS.contains(&kind.f_type))
}

/// Creates a root, and fails unless it belongs to this user. In `/dev/shm`, another user could have created it first.
fn create_private_directory(root: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(root)?;
    if is_own_directory(root) { Ok(()) } else { Err(io::Error::other("it belongs to another user")) }
}

/// Whether a directory exists and belongs to this user. Symbolic links are rejected, because any user could have
/// created them.
fn is_own_directory(root: &Path) -> bool {
    fs::symlink_metadata(root)
        .is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == rustix::process::getuid().as_raw())
}

/// Creates a directory with this mode, regardless of the umask.
pub(crate) fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

/// The directory for the specified files of a replica.
fn files_directory_name(owner: &str) -> String {
    format!("{owner}-files")
}

/// Writes a file with its specified mode and owner. Only root can change the owner, so on other nodes, a file that
/// everyone can read keeps that of the node.
fn write_specified_file(path: &Path, content: &[u8], File { mode, owner, .. }: &File) -> io::Result<()> {
    orca_files::replace_with(path, *mode, |written| {
        written.write_all(content)?;
        let needs_owner = rustix::process::geteuid().is_root() || *mode & 0o444 != 0o444;
        if *owner != Owner::default() && needs_owner {
            std::os::unix::fs::fchown(&*written, Some(owner.user), Some(owner.group))?;
        }
        Ok(())
    })
}
