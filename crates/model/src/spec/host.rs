//! The host resources that a service can request, and the cluster policy that allows them.
//!
//! Each [`HostAccessRequest`] of a service needs an [`Allowance`], which is an entry of `[policy] allow_host` in
//! `cluster.toml`. For example, the entry `/srv` allows a mount of `/srv/media`. No path entry allows a mount of a
//! *protected* path, such as `/proc`, because it would give the container control of the host. The entry
//! `monitoring` allows read-only mounts of some protected paths, for agents that collect the host's metrics.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::device::{Device, is_device_path};
use super::{Service, VolumeSource};
use crate::paths::{check_file_path, is_within};
use crate::volume::nfs::is_within_export;

/// A container's access to the host. Any non-default value requires `admin` and `[policy] allow_host`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HostAccess {
    pub privileged: bool,
    pub network: bool,
}

/// One kind of host access that a service requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostAccessRequest<'a> {
    Privileged,
    Network,
    Path(&'a str),
    /// A capability outside the engine's default set.
    Capability(&'a str),
    /// A path below `/dev`.
    Device(&'a str),
    DockerSocket,
    Sysctl(&'a str),
    /// A read-only [system path](is_monitoring_mount), or the host's PID namespace.
    Monitoring,
    /// The address of an NFS export.
    Nfs(&'a str),
}

/// One entry of `[policy] allow_host`. It is validated by `orca_rules::check::settings`, not when it is
/// decoded, so that stored values can always be read.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Allowance {
    // The variants are declared in the order of their text, so that entries sort as their stored strings do. Each
    // `String` is the whole entry, including a prefix such as `cap:`.
    /// This path of the host and all below it.
    PathTree(String),
    /// `cap:NET_ADMIN`.
    Capability(String),
    /// `device:/dev/dri`: this device, or those in this directory.
    Device(String),
    DockerSocket,
    /// Read-only system paths and the host's PID namespace. They expose the engine's socket and Orca's secrets, so they
    /// amount to root access, and no other entry grants them.
    Monitoring,
    Network,
    /// `nfs:nas:/srv`: this export and the directories in it.
    Nfs(String),
    Privileged,
    /// `sysctl:net.ipv4.ip_forward`.
    Sysctl(String),
}

/// The prefix of a capability allowance.
const CAPABILITY_PREFIX: &str = "cap:";
pub const DEVICE_PREFIX: &str = "device:";
pub const NFS_PREFIX: &str = "nfs:";
pub const SYSCTL_PREFIX: &str = "sysctl:";

impl Service {
    /// The host access that this service requests. Empty for nearly all services.
    pub fn requested_host_access(&self) -> Vec<HostAccessRequest<'_>> {
        let mut requests = Vec::new();
        if self.host.privileged {
            requests.push(HostAccessRequest::Privileged);
        }
        if self.host.network {
            requests.push(HostAccessRequest::Network);
        }

        let mut needs_monitoring = self.container.host_pid;
        for volume in &self.volumes {
            match &volume.source {
                VolumeSource::Host(path) if is_monitoring_mount(path, volume.read_only) => needs_monitoring = true,
                // With `create_paths` or a label, the mount could change the host.
                VolumeSource::Host(path)
                    if is_time_zone_mount(path, volume.read_only)
                        && !self.container.selinux_labels.contains_key(&volume.path)
                        && !self.container.create_paths.contains(&volume.path) => {}
                VolumeSource::Host(path) => requests.push(HostAccessRequest::Path(path)),
                VolumeSource::Nfs(export) => requests.push(HostAccessRequest::Nfs(&export.address)),
                VolumeSource::Named(_) => {}
            }
        }
        if needs_monitoring {
            requests.push(HostAccessRequest::Monitoring);
        }

        requests.extend(self.container.non_default_capabilities().map(HostAccessRequest::Capability));
        requests.extend(self.container.devices.iter().map(|device| HostAccessRequest::Device(Device::of(device).host)));
        if self.container.docker_socket.is_some() {
            requests.push(HostAccessRequest::DockerSocket);
        }
        requests.extend(self.container.sysctls.keys().map(|name| HostAccessRequest::Sysctl(name)));
        requests
    }
}

/// Mounting these paths, their descendants or their ancestors would give a container control of the host or access to
/// Orca's secrets. Each socket grants root: those of the engine and containerd create containers, and that of systemd
/// starts processes.
const PROTECTED_PATHS: [&str; 13] = [
    "/proc",
    "/sys",
    "/etc",
    "/boot",
    "/var/lib/docker",
    "/var/lib/containerd",
    "/var/lib/orca",
    "/var/run/docker.sock",
    "/run/docker.sock",
    "/run/containerd",
    "/run/systemd",
    "/run/dbus",
    "/run/orca",
];

/// Non-secret paths in `/etc` that applications need. They may be mounted read-only.
const READ_ONLY_PATHS: [&str; 11] = [
    "/etc/ca-certificates",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/pki/ca-trust",
    "/etc/pki/tls/certs",
    "/etc/resolv.conf",
    "/etc/ssl/certs",
    "/etc/timezone",
];

/// The protected directories that monitoring agents read, together with everything in them.
const MONITORING_TREES: [&str; 7] =
    ["/proc", "/sys", "/var/lib/docker", "/var/lib/containerd", "/run/containerd", "/run/systemd", "/run/dbus"];
/// The ancestors of protected paths that monitoring agents read. Only these exact paths match, not those below them.
const MONITORING_PARENTS: [&str; 3] = ["/", "/run", "/var/run"];

/// The reason why no path entry of the cluster's policy can allow a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnmountableReason {
    #[error("it is the host's root directory")]
    RootDirectory,
    #[error("it would expose {0} to the container")]
    Exposes(&'static str),
    #[error("it can only be mounted with `read_only = true`")]
    Writable,
}

/// Checks that a mount of this host path exposes no protected path. The rule is applied when a deploy is planned, and
/// again on the node, which also knows about symlinks, its engine's socket path, and other locations of Orca's state.
pub fn check_mountable(path: &str, read_only: bool) -> Result<(), UnmountableReason> {
    if path == "/" {
        return Err(UnmountableReason::RootDirectory);
    }
    if READ_ONLY_PATHS.iter().any(|readable| is_within(path, readable)) {
        return if read_only { Ok(()) } else { Err(UnmountableReason::Writable) };
    }

    // The mount must neither be inside a protected path nor contain one.
    match PROTECTED_PATHS.iter().find(|protected| is_within(path, protected) || is_within(protected, path)) {
        Some(protected) => Err(UnmountableReason::Exposes(protected)),
        None => Ok(()),
    }
}

/// Whether [`Allowance::Monitoring`] permits this mount, which [`check_mountable`] refuses.
pub fn is_monitoring_mount(path: &str, read_only: bool) -> bool {
    read_only && (MONITORING_PARENTS.contains(&path) || MONITORING_TREES.iter().any(|tree| is_within(path, tree)))
}

/// Whether this mount only reads the host's time zone or its time zone database, which needs no permission.
pub fn is_time_zone_mount(path: &str, read_only: bool) -> bool {
    let is_in_database = is_within(path, "/usr/share/zoneinfo") && check_file_path(path).is_ok();
    read_only && (is_in_database || matches!(path, "/etc/localtime" | "/etc/timezone"))
}

/// Checks that an `allow_host` entry for this path would have an effect. It has none if neither the path nor anything
/// below it can be mounted.
pub fn check_allowable(path: &str) -> Result<(), UnmountableReason> {
    let read_only = true;
    match check_mountable(path, read_only) {
        // The path is protected. It is useful only if it contains a read-only exception, as `/etc` does.
        Err(UnmountableReason::Exposes(protected)) if is_within(path, protected) => {
            let has_readable = READ_ONLY_PATHS.iter().any(|readable| is_within(readable, path));
            if has_readable { Ok(()) } else { Err(UnmountableReason::Exposes(protected)) }
        }
        // The path only contains a protected path, as `/var` does. Other paths below it can be mounted.
        Err(UnmountableReason::Exposes(_)) => Ok(()),
        Ok(()) => Ok(()),
        Err(unmountable @ (UnmountableReason::RootDirectory | UnmountableReason::Writable)) => Err(unmountable),
    }
}

impl UnmountableReason {
    /// The hint that accompanies the error message.
    pub fn advice(self) -> String {
        match self {
            UnmountableReason::RootDirectory => {
                "specify only the directory that the service needs, such as \"/srv/media\"".to_owned()
            }
            UnmountableReason::Writable => "add `read_only = true`".to_owned(),
            UnmountableReason::Exposes("/etc") => {
                "copy the required files into a separate directory, such as \"/srv/NAME\"; from \
                     /etc, only files without secrets can be mounted, read-only: /etc/ssl/certs, \
                     /etc/localtime, /etc/hosts and similar"
                    .to_owned()
            }
            UnmountableReason::Exposes("/var/run/docker.sock" | "/run/docker.sock") => {
                "mount a separate directory, such as \"/srv/NAME\"; for the socket itself, set `docker_socket`"
                    .to_owned()
            }
            UnmountableReason::Exposes(_) => {
                "put the required files into a separate directory, such as \"/srv/NAME\", and \
                     mount that directory"
                    .to_owned()
            }
        }
    }
}

impl Allowance {
    pub(super) fn allows(&self, request: HostAccessRequest<'_>) -> bool {
        match (self, request) {
            // Compares whole components of canonical paths, so that `/data` allows neither `/database` nor
            // `/data/../etc`.
            (Allowance::PathTree(directory), HostAccessRequest::Path(path)) => {
                check_file_path(directory).is_ok() && check_file_path(path).is_ok() && is_within(path, directory)
            }
            (Allowance::Capability(allowed), HostAccessRequest::Capability(requested)) => {
                allowed.strip_prefix(CAPABILITY_PREFIX) == Some(requested)
            }
            (Allowance::Device(allowed), HostAccessRequest::Device(path)) => allowed
                .strip_prefix(DEVICE_PREFIX)
                .is_some_and(|allowed| is_device_path(allowed) && is_device_path(path) && is_within(path, allowed)),
            (Allowance::Sysctl(allowed), HostAccessRequest::Sysctl(name)) => {
                allowed.strip_prefix(SYSCTL_PREFIX) == Some(name)
            }
            (Allowance::Nfs(allowed), HostAccessRequest::Nfs(address)) => {
                allowed.strip_prefix(NFS_PREFIX).is_some_and(|allowed| is_within_export(address, allowed))
            }
            (Allowance::Monitoring, request) => request == HostAccessRequest::Monitoring,
            (Allowance::Network, request) => request == HostAccessRequest::Network,
            (Allowance::DockerSocket, request) => request == HostAccessRequest::DockerSocket,
            // A privileged container has every capability, so this entry allows single capabilities too.
            (Allowance::Privileged, request) => {
                matches!(request, HostAccessRequest::Privileged | HostAccessRequest::Capability(_))
            }
            (
                Allowance::PathTree(_)
                | Allowance::Capability(_)
                | Allowance::Device(_)
                | Allowance::Sysctl(_)
                | Allowance::Nfs(_),
                _,
            ) => false,
        }
    }

    /// Whether a container with this access can take control of its node.
    pub fn is_root_access(&self) -> bool {
        matches!(self, Allowance::DockerSocket | Allowance::Monitoring | Allowance::Privileged)
    }

    /// Describes the access as what a service requests, such as "the Docker socket" or "to be privileged".
    pub fn describe(&self) -> String {
        match self {
            Allowance::Privileged => "to be privileged".to_owned(),
            Allowance::Network => "the host's network".to_owned(),
            Allowance::DockerSocket => "the Docker socket".to_owned(),
            Allowance::Monitoring => "root access to monitor its node".to_owned(),
            Allowance::Nfs(text) => format!("the NFS export {}", text.strip_prefix(NFS_PREFIX).unwrap_or(text)),
            Allowance::Device(text) => format!("the device {}", text.strip_prefix(DEVICE_PREFIX).unwrap_or(text)),
            Allowance::Sysctl(text) => {
                format!("the kernel parameter {}", text.strip_prefix(SYSCTL_PREFIX).unwrap_or(text))
            }
            Allowance::PathTree(path) => format!("the host's {path}"),
            Allowance::Capability(text) => {
                format!("the capability {}", text.strip_prefix(CAPABILITY_PREFIX).unwrap_or(text))
            }
        }
    }

    pub fn as_str(&self) -> &str {
        match self {
            Allowance::PathTree(text)
            | Allowance::Capability(text)
            | Allowance::Device(text)
            | Allowance::Nfs(text)
            | Allowance::Sysctl(text) => text,
            Allowance::Monitoring => "monitoring",
            Allowance::DockerSocket => "docker-socket",
            Allowance::Network => "network",
            Allowance::Privileged => "privileged",
        }
    }
}

/// The narrowest allowance that permits the request.
impl From<HostAccessRequest<'_>> for Allowance {
    fn from(request: HostAccessRequest<'_>) -> Allowance {
        match request {
            HostAccessRequest::Privileged => Allowance::Privileged,
            HostAccessRequest::Network => Allowance::Network,
            HostAccessRequest::DockerSocket => Allowance::DockerSocket,
            HostAccessRequest::Monitoring => Allowance::Monitoring,
            HostAccessRequest::Nfs(address) => Allowance::Nfs(format!("{NFS_PREFIX}{address}")),
            HostAccessRequest::Device(path) => Allowance::Device(format!("{DEVICE_PREFIX}{path}")),
            HostAccessRequest::Sysctl(name) => Allowance::Sysctl(format!("{SYSCTL_PREFIX}{name}")),
            HostAccessRequest::Path(path) => Allowance::PathTree(path.to_owned()),
            HostAccessRequest::Capability(name) => Allowance::Capability(format!("{CAPABILITY_PREFIX}{name}")),
        }
    }
}

impl From<String> for Allowance {
    fn from(text: String) -> Allowance {
        match text.as_str() {
            "network" => Allowance::Network,
            "privileged" => Allowance::Privileged,
            name if name.starts_with(CAPABILITY_PREFIX) => Allowance::Capability(text),
            "docker-socket" => Allowance::DockerSocket,
            "monitoring" => Allowance::Monitoring,
            name if name.starts_with(NFS_PREFIX) => Allowance::Nfs(text),
            name if name.starts_with(DEVICE_PREFIX) => Allowance::Device(text),
            name if name.starts_with(SYSCTL_PREFIX) => Allowance::Sysctl(text),
            _ => Allowance::PathTree(text),
        }
    }
}

impl From<Allowance> for String {
    fn from(allowance: Allowance) -> String {
        allowance.as_str().to_owned()
    }
}

impl fmt::Display for Allowance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for Allowance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}
