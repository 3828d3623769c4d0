//! Builds the mounts of a container from its specification.
//!
//! A *recorded* volume is one whose location on this node the cluster has stored; `Container::mounts` lists them by
//! their path in the container. Any other named volume is found or created by its name.

use bollard::models::{Mount, MountType, MountVolumeOptions};
use orca_model::desired::{Container, DesiredReplica};
use orca_model::id::Label;
use orca_model::report::replica::Cause;
use orca_model::spec::VolumeSource;

use super::docker_volume::docker_volume_name;
use super::{Storage, nfs};

impl Storage<'_> {
    /// The volumes in the service's configuration, and the image's `VOLUME` paths whose location the cluster has
    /// recorded.
    pub(crate) async fn volume_mounts(
        self,
        desired: &DesiredReplica,
        container: &Container,
    ) -> Result<Vec<Mount>, Cause> {
        let mut mounts = Vec::new();
        for volume in &container.volumes {
            let (typ, source) = match (&volume.source, container.mounts.get(&volume.path)) {
                (VolumeSource::Named(_), Some(recorded)) => {
                    (MountType::VOLUME, self.recorded_volume(desired, recorded).await?)
                }
                (VolumeSource::Named(name), None) => {
                    (MountType::VOLUME, self.ensure_volume(desired, volume_name(desired, name)).await?)
                }
                (VolumeSource::Host(path), _) => (MountType::BIND, path.clone()),
                (VolumeSource::Nfs(export), _) => {
                    mounts.push(nfs::mount(export, volume));
                    continue;
                }
            };

            if let Some(subpath) = &volume.subpath {
                self.prepare_subpath(&source, subpath).await?;
            }
            let keeps_owner = Box::pin(self.is_copied_directory(volume, &source)).await?;
            let mut volume_mount = mount(typ, source, &volume.path, volume.read_only);
            if let Some(options) = &mut volume_mount.volume_options {
                options.subpath.clone_from(&volume.subpath);
                // A merge copies files of a deploy into a volume, and keeps those that a container wrote. Docker must
                // not fill such a volume with the image's files, because the merge would keep them too. Docker would
                // also give an empty volume the owner of the image's directory.
                let is_merged = container.options.merges.iter().any(|merge| merge.into == volume.path);
                options.no_copy = Some(is_merged || keeps_owner);
            }
            mounts.push(volume_mount);
        }

        // The remaining recorded volumes are those of the image's `VOLUME` paths.
        for (path, recorded) in &container.mounts {
            if container.volumes.iter().all(|volume| volume.path != *path) {
                let name = self.recorded_volume(desired, recorded).await?;
                mounts.push(mount(MountType::VOLUME, name, path, false));
            }
        }

        if let Some(path) = &container.options.docker_socket {
            // A read-only mount would not restrict requests to a socket.
            mounts.push(mount(MountType::BIND, self.docker.socket().to_string_lossy().into_owned(), path, false));
        }

        Ok(mounts)
    }
}

fn mount(typ: MountType, source: String, path: &str, read_only: bool) -> Mount {
    Mount {
        target: Some(path.to_owned()),
        source: Some(source),
        // Docker fills an empty volume with the image's files at that path, which users expect.
        volume_options: (typ == MountType::VOLUME)
            .then(|| MountVolumeOptions { no_copy: Some(false), ..Default::default() }),
        typ: Some(typ),
        read_only: Some(read_only),
        ..Default::default()
    }
}

pub(crate) fn volume_name(desired: &DesiredReplica, volume: &Label) -> String {
    docker_volume_name(&desired.service.project, volume)
}
