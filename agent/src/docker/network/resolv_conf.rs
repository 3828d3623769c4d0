//! The `/etc/resolv.conf` of containers. Docker's own file names only its embedded DNS server, which stops with dockerd
//! although `live-restore` keeps the containers running. This file names Orca's resolver first, and Docker's as a
//! fallback.
//!
//! Each container has its own file, because some images edit it. The files are in the data directory, so that a
//! container also starts after a downgrade and a reboot. Where Docker cannot mount them, containers use Docker's file.

use std::net::Ipv4Addr;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use bollard::models::{ContainerCreateBody, ContainerInspectResponse, Mount, MountType};
use orca_model::id::ReplicaId;
use tokio::sync::watch;
use tracing::warn;

use super::{Networks, RESOLVER_OPTION};
use crate::docker::LABEL_NAMESERVER;
use crate::host::resolv_conf::RESOLV_CONF_PATH;

pub(crate) const FILE_SUFFIX: &str = ".resolv.conf";
const EMBEDDED_SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// With these, a container is not permitted to read a file in the data directory.
const INCOMPATIBLE_SECURITY_OPTIONS: [&str; 2] = ["name=selinux", "name=userns"];

#[derive(Debug, Default)]
pub(super) struct Settings {
    directory: watch::Sender<Option<PathBuf>>,
    nameserver: watch::Sender<Option<Ipv4Addr>>,
}

impl Networks<'_> {
    /// Sets the directory of the files.
    pub(crate) fn set_resolv_conf_directory(self, directory: &Path) {
        self.state.resolv_conf.directory.send_replace(std::path::absolute(directory).ok());
    }

    /// Sets the first server for containers created from now on.
    pub(crate) fn set_nameserver(self, nameserver: Ipv4Addr) {
        self.state.resolv_conf.nameserver.send_replace(Some(nameserver));
    }

    /// Writes a container's file and returns its configuration with the mount. Returns `None` if the container does not
    /// use Orca's resolver, mounts its own file, or cannot have this one.
    pub(crate) async fn with_resolv_conf(
        self,
        replica: ReplicaId,
        body: &ContainerCreateBody,
    ) -> Option<ContainerCreateBody> {
        let path = self.resolv_conf_path(replica)?;
        let nameserver = (*self.state.resolv_conf.nameserver.borrow())?;
        let host = body.host_config.as_ref()?;
        // Only a container that uses Orca's resolver has search domains.
        let search = host.dns_search.as_ref()?;
        if host.mounts.iter().flatten().any(is_resolv_conf) || !self.supports_resolv_conf().await {
            return None;
        }

        if let Err(error) = write(&path, &contents(nameserver, search)) {
            warn!(%replica, %error, "cannot write resolv.conf; the container resolves names only while Docker runs");
            return None;
        }

        let mount = Mount {
            target: Some(RESOLV_CONF_PATH.to_owned()),
            source: Some(path.to_str()?.to_owned()),
            typ: Some(MountType::BIND),
            read_only: host.readonly_rootfs,
            ..Mount::default()
        };
        let mut body = body.clone();
        body.host_config.as_mut()?.mounts.get_or_insert_default().push(mount);
        body.labels.get_or_insert_default().insert(LABEL_NAMESERVER.to_owned(), nameserver.to_string());

        Some(body)
    }

    pub(crate) fn remove_resolv_conf(self, replica: ReplicaId) {
        if let Some(path) = self.resolv_conf_path(replica)
            && let Err(error) = fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            warn!(path = %path.display(), %error, "cannot remove the resolv.conf of a removed container");
        }
    }

    fn resolv_conf_path(self, replica: ReplicaId) -> Option<PathBuf> {
        Some(self.state.resolv_conf.directory.borrow().as_ref()?.join(file_name(replica)))
    }

    /// Whether the engine's containers can read the file. A failed request counts as no, and is repeated next time.
    async fn supports_resolv_conf(self) -> bool {
        let is_compatible = |option: &String| !INCOMPATIBLE_SECURITY_OPTIONS.contains(&option.as_str());
        self.docker.security_options().await.is_ok_and(|options| options.iter().all(is_compatible))
    }
}

/// Restores the file of a stopped container. It may have been edited, or lost in a power failure.
pub(crate) fn restore(replica: ReplicaId, container: &ContainerInspectResponse) {
    if let Some((path, contents)) = mounted_file(container)
        && path.ends_with(file_name(replica))
        && let Err(error) = write(path, &contents)
    {
        warn!(path = %path.display(), %error, "cannot restore the resolv.conf of a container");
    }
}

/// The path on the host of the container's file, and the contents that it should have.
fn mounted_file(container: &ContainerInspectResponse) -> Option<(&Path, String)> {
    let nameserver = container.config.as_ref()?.labels.as_ref()?.get(LABEL_NAMESERVER)?.parse().ok()?;
    let host = container.host_config.as_ref()?;
    let mount = host.mounts.iter().flatten().find(|mount| is_resolv_conf(mount))?;

    Some((Path::new(mount.source.as_ref()?), contents(nameserver, host.dns_search.as_ref()?)))
}

fn file_name(replica: ReplicaId) -> String {
    format!("{replica}{FILE_SUFFIX}")
}

fn is_resolv_conf(mount: &Mount) -> bool {
    mount.target.as_deref().map(Path::new) == Some(Path::new(RESOLV_CONF_PATH))
}

/// `ndots:0` is Docker's setting: a service's name is tried before the search domains.
fn contents(nameserver: Ipv4Addr, search: &[String]) -> String {
    let search = search.join(" ");
    format!(
        "nameserver {nameserver}\nnameserver {EMBEDDED_SERVER}\nsearch {search}\noptions {RESOLVER_OPTION} ndots:0\n"
    )
}

fn write(path: &Path, contents: &str) -> io::Result<()> {
    // A correct file is kept, so that containers also restart on a full disk.
    let has_same_length = fs::metadata(path).is_ok_and(|metadata| metadata.len() == contents.len() as u64);
    if has_same_length && fs::read(path)? == contents.as_bytes() {
        return Ok(());
    }

    if let Some(directory) = path.parent() {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }
    fs::write(path, contents)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o644))
}
