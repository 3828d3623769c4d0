//! Container options other than the image and command. The keys have the same meaning as in Compose. Unset options take
//! the default of the image or the engine.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::merge::Merge;
use super::restart::RestartPolicy;
use crate::collections::{SortedMap, SortedSet};
use crate::resource::Memory;
use crate::template::{Template, argument_secrets};

/// The directories of installed packages, which Compose projects keep in a volume inside their mounted code.
const PACKAGE_DIRECTORIES: [&str; 5] = [".venv", "deps", "node_modules", "vendor", "venv"];

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerOptions {
    /// Overrides the image's entry point, and the image's arguments no longer apply. An empty list runs the command
    /// directly.
    pub entrypoint: Option<Vec<String>>,
    /// `1000`, `1000:1000` or names defined in the image.
    pub user: Option<String>,
    /// An absolute path inside the container.
    pub working_dir: Option<String>,
    pub hostname: Option<String>,
    /// The signal that stops the process: `SIGINT`, `SIGRTMIN+3`.
    pub stop_signal: Option<String>,
    /// Whether the root file system is read-only. Volumes stay writable.
    pub read_only: bool,
    /// Directories in memory, each with its mount options: `size=64m,mode=1777`.
    pub tmpfs: SortedMap<String, String>,
    /// The size of `/dev/shm`.
    pub shm_size: Option<Memory>,
    /// Resource limits, by their names in `setrlimit(2)` in lower case and without `RLIMIT_`.
    pub ulimits: SortedMap<String, Ulimit>,
    /// Names of `capabilities(7)` without `CAP_`, or `ALL`.
    pub cap_add: SortedSet<String>,
    pub cap_drop: SortedSet<String>,
    /// Names that the container finds in its `/etc/hosts`, each with an address or [`HOST_GATEWAY`].
    pub extra_hosts: SortedMap<String, String>,
    /// `internet = false`: the container can open connections only to services.
    #[serde(rename = "internet_blocked", skip_serializing_if = "std::ops::Not::not")]
    pub is_internet_blocked: bool,
    /// Labels for tools that inspect containers.
    pub labels: SortedMap<String, String>,
    pub pull_policy: PullPolicy,
    pub log: LogLimits,
    pub files: Vec<File>,
    /// Paths of host mounts and image volumes that several containers may write to at the same time.
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub shared_paths: SortedSet<String>,
    /// Paths of host mounts and image volumes whose content is not data.
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub ephemeral_paths: SortedSet<String>,
    /// Paths of host mounts whose directory the node creates if it is missing.
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub create_paths: SortedSet<String>,
    /// The label that each host mount gets on a node with SELinux, by its path in the container. From cluster version 5.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub selinux_labels: SortedMap<String, SelinuxLabel>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub merges: Vec<Merge>,
    /// Files that are stored in named volumes. Each is the [`CONTENT_FILE`](super::merge::CONTENT_FILE) of the volume
    /// at the given path.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub volume_files: SortedMap<String, String>,
    /// Where the socket of the node's engine is mounted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub docker_socket: Option<String>,
    /// Host devices, in the syntax of [`Device`](super::device::Device).
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub devices: SortedSet<String>,
    /// Kernel parameters of the container's namespaces.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub sysctls: SortedMap<String, String>,
    #[serde(skip_serializing_if = "RestartPolicy::is_always")]
    pub restart: RestartPolicy,
    /// Whether the container runs in the host's PID namespace.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub host_pid: bool,
    /// Whether standard input stays open, so that a process that reads it does not exit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stdin_open: bool,
}

/// The address of the node, as its containers see it.
pub const HOST_GATEWAY: &str = "host-gateway";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    pub soft: u64,
    pub hard: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PullPolicy {
    /// Pull only if the node does not have the image.
    #[default]
    Missing,
    /// Pull for each new revision.
    Always,
    Never,
}

/// Log retention for a replica on its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLimits {
    pub max_size: Memory,
    pub max_files: u32,
}

impl Default for LogLimits {
    fn default() -> LogLimits {
        LogLimits { max_size: Memory(10 << 20), max_files: 3 }
    }
}

/// A file that Orca puts into the container. It is kept in memory on the node, because there may be secrets in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// The absolute path inside the container.
    pub path: String,
    /// As in an argument, only `${secrets.NAME}` is a reference, because configuration files use `${…}` for their own
    /// purposes.
    pub content: String,
    pub mode: u32,
    pub owner: Owner,
}

impl File {
    /// World-readable, because the process can run as any user.
    pub const DEFAULT_MODE: u32 = 0o444;

    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        argument_secrets(&self.content)
    }

    pub fn template(&self) -> Template {
        Template::parse_stored_argument(&self.content)
    }
}

/// A numeric user and group, because the node cannot resolve the image's user names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Owner {
    pub user: u32,
    pub group: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("an owner must be a numeric user ID and group ID")]
pub struct OwnerError;

impl FromStr for Owner {
    type Err = OwnerError;

    /// Parses `USER:GROUP`. A single number is both the user and the group.
    fn from_str(text: &str) -> Result<Owner, OwnerError> {
        let (user, group) = text.split_once(':').unwrap_or((text, text));
        let user = user.parse().map_err(|_| OwnerError)?;
        let group = group.parse().map_err(|_| OwnerError)?;
        Ok(Owner { user, group })
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.user, self.group)
    }
}

/// The containers that may use a host path after it was labelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SelinuxLabel {
    /// All containers, as with Docker's option `z`.
    Shared,
    /// Only those of the service, as with `Z`.
    Private,
}

impl SelinuxLabel {
    pub fn as_str(self) -> &'static str {
        match self {
            SelinuxLabel::Shared => "shared",
            SelinuxLabel::Private => "private",
        }
    }
}

impl ContainerOptions {
    /// Whether the volume at this path holds deployed files, or the packages that are installed among them.
    pub fn has_code_at(&self, path: &str) -> bool {
        let has_packages = path.rsplit_once('/').is_some_and(|(_, name)| PACKAGE_DIRECTORIES.contains(&name));
        self.merges.iter().any(|merge| match path.strip_prefix(merge.into.as_str()) {
            Some("") => true,
            Some(below) => has_packages && below.starts_with('/'),
            None => false,
        })
    }

    pub fn is_default(&self) -> bool {
        *self == ContainerOptions::default()
    }

    /// The names of the keys that do not have their default value.
    pub fn configured_keys(&self) -> impl Iterator<Item = &'static str> {
        let ContainerOptions {
            entrypoint,
            user,
            working_dir,
            hostname,
            stop_signal,
            read_only,
            tmpfs,
            shm_size,
            ulimits,
            cap_add,
            cap_drop,
            extra_hosts,
            is_internet_blocked,
            labels,
            pull_policy,
            log,
            files,
            shared_paths,
            ephemeral_paths,
            create_paths,
            selinux_labels,
            merges,
            volume_files,
            docker_socket,
            devices,
            sysctls,
            restart,
            host_pid,
            stdin_open,
        } = self;

        let keys = [
            (entrypoint.is_some(), "entrypoint"),
            (user.is_some(), "user"),
            (working_dir.is_some(), "working_dir"),
            (hostname.is_some(), "hostname"),
            (stop_signal.is_some(), "stop_signal"),
            (*read_only, "read_only"),
            (!tmpfs.is_empty(), "tmpfs"),
            (shm_size.is_some(), "shm_size"),
            (!ulimits.is_empty(), "ulimits"),
            (!cap_add.is_empty(), "cap_add"),
            (!cap_drop.is_empty(), "cap_drop"),
            (!extra_hosts.is_empty(), "extra_hosts"),
            (*is_internet_blocked, "internet"),
            (!labels.is_empty(), "labels"),
            (*pull_policy != PullPolicy::default(), "pull_policy"),
            (*log != LogLimits::default(), "log"),
            (!files.is_empty(), "file"),
            (!shared_paths.is_empty(), "shared_paths"),
            (!ephemeral_paths.is_empty(), "ephemeral_paths"),
            (!create_paths.is_empty(), "create_paths"),
            (!selinux_labels.is_empty(), "selinux_labels"),
            (!merges.is_empty(), "merge"),
            (!volume_files.is_empty(), "volume_files"),
            (docker_socket.is_some(), "docker_socket"),
            (!devices.is_empty(), "devices"),
            (!sysctls.is_empty(), "sysctls"),
            (!restart.is_always(), "restart"),
            (*host_pid, "pid"),
            (*stdin_open, "stdin_open"),
        ];

        keys.into_iter().filter(|(is_set, _)| *is_set).map(|(_, key)| key)
    }

    /// The secrets that it refers to.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let arguments = self.entrypoint.iter().flatten().flat_map(|argument| argument_secrets(argument));
        arguments.chain(self.files.iter().flat_map(File::secrets))
    }

    /// The capabilities beyond the engine's default set.
    pub fn non_default_capabilities(&self) -> impl Iterator<Item = &str> {
        self.cap_add.iter().map(String::as_str).filter(|name| is_non_default_capability(name))
    }
}

/// Docker's default capabilities.
const DEFAULT_CAPABILITIES: [&str; 14] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Every capability of Linux 6 that is not in [`DEFAULT_CAPABILITIES`], plus `ALL`.
const OTHER_CAPABILITIES: [&str; 28] = [
    "ALL",
    "AUDIT_CONTROL",
    "AUDIT_READ",
    "BLOCK_SUSPEND",
    "BPF",
    "CHECKPOINT_RESTORE",
    "DAC_READ_SEARCH",
    "IPC_LOCK",
    "IPC_OWNER",
    "LEASE",
    "LINUX_IMMUTABLE",
    "MAC_ADMIN",
    "MAC_OVERRIDE",
    "NET_ADMIN",
    "NET_BROADCAST",
    "PERFMON",
    "SYSLOG",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_MODULE",
    "SYS_NICE",
    "SYS_PACCT",
    "SYS_PTRACE",
    "SYS_RAWIO",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "WAKE_ALARM",
];

/// Whether this capability is outside the engine's default set.
pub fn is_non_default_capability(capability: &str) -> bool {
    !DEFAULT_CAPABILITIES.contains(&capability)
}

pub fn capabilities() -> impl Iterator<Item = &'static str> {
    DEFAULT_CAPABILITIES.into_iter().chain(OTHER_CAPABILITIES)
}

/// The limits that an engine can set.
pub const ULIMITS: [&str; 16] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];
