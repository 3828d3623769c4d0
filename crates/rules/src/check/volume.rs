//! Validation of volumes and host mounts.
//!
//! The source of a volume is a named volume that Orca manages, a path on the node (a *host mount*), or an NFS export.

use orca_model::paths::{check_file_path, is_within};
use orca_model::spec::host::{check_mountable, is_monitoring_mount};
use orca_model::spec::{NfsExport, SecretsAs, Volume, VolumeSource};
use orca_model::volume::nfs::is_export_address;

use super::{KeyPath, SECRETS_PATH, SpecValidator, VOLUMES_MAX};

impl SpecValidator {
    pub(super) fn check_volumes(&mut self, volumes: &[Volume], secrets_as: SecretsAs) {
        self.check_count("volume", volumes.len(), VOLUMES_MAX, "volumes");
        for (index, volume) in volumes.iter().enumerate().take(VOLUMES_MAX) {
            let Volume { source, path, subpath, backup, read_only, shared } = volume;
            let key_path = KeyPath::of("volume").index(index);
            if *read_only && *backup == Some(true) {
                self.add_at(key_path.key("backup"), "a read-only volume is not backed up with this service".to_owned())
                    .with_hint("set `backup` in the service that writes to it");
            }

            if let Some(subpath) = subpath {
                self.check_volume_subpath(&key_path, source, subpath);
            }
            if let VolumeSource::Host(host) = source {
                self.check_volume_host_path(&key_path, host, *read_only);
            }
            if let VolumeSource::Nfs(export) = source {
                self.check_nfs_export(&key_path, export, *backup);
            }
            if *shared && !matches!(source, VolumeSource::Named(_)) {
                self.add_at(key_path.key("shared"), "only a named volume can have `shared`".to_owned())
                    .with_hint("list a host mount in `shared_paths`; an NFS export is always shared");
            }

            let path_key = key_path.key("path");
            let overlaps_secrets = is_within(path, SECRETS_PATH) || is_within(SECRETS_PATH, path);
            if let Err(problem) = check_file_path(path) {
                self.add_at(path_key, problem.to_string())
                    .with_hint("use an absolute path inside the container: \"/data\"");
            } else if has_reserved_mount_point(volume) {
                self.add_at(path_key, format!("a volume cannot be mounted at `{path}`"))
                    .with_hint("for example \"/data\"");
            } else if secrets_as == SecretsAs::Files && overlaps_secrets {
                self.add_at(path_key, format!("a volume at `{path}` would hide the secrets in `{SECRETS_PATH}`"))
                    .related_to(&["secrets_as"]);
            } else if volumes[..index].iter().any(|earlier| earlier.path == *path) {
                self.add_at(path_key, format!("there is already a volume at `{path}`"));
            }
        }
    }

    fn check_volume_subpath(&mut self, key_path: &KeyPath, source: &VolumeSource, subpath: &str) {
        if !matches!(source, VolumeSource::Named(_)) {
            let is_host_mount = matches!(source, VolumeSource::Host(_));
            let hint = if is_host_mount { "append it to `host`" } else { "append it to `nfs`" };
            self.add_at(key_path.key("subpath"), "only a named volume can have a `subpath`".to_owned()).with_hint(hint);
        } else if subpath.is_empty() || check_file_path(&format!("/{subpath}")).is_err() {
            self.add_at(key_path.key("subpath"), "this is not a directory inside the volume".to_owned())
                .with_hint("use a relative path without `.` or `..`: \"uploads/images\"");
        }
    }

    fn check_volume_host_path(&mut self, key_path: &KeyPath, host: &str, read_only: bool) {
        if let Err(problem) = check_file_path(host) {
            self.add_at(key_path.key("host"), problem.to_string())
                .with_hint("use an absolute host path: \"/srv/media\"");
            return;
        }

        // `check_mountable` refuses the paths that monitoring agents need, but they may be mounted read-only.
        let as_read_only = true;
        let is_mountable_if_read_only = is_monitoring_mount(host, as_read_only);
        if is_mountable_if_read_only {
            if !read_only {
                self.add_at(key_path.key("host"), format!("`{host}` can only be mounted read-only")).with_hint(
                    "add `read_only = true`, or `:ro` in a Compose file; that still gives the container root access \
                     to its node",
                );
            }
        } else if let Err(unmountable) = check_mountable(host, read_only) {
            self.add_at(key_path.key("host"), format!("`{host}` cannot be mounted: {unmountable}"))
                .with_hint(unmountable.advice());
        }
    }

    fn check_nfs_export(&mut self, key_path: &KeyPath, export: &NfsExport, backup: Option<bool>) {
        if !is_export_address(&export.address) {
            self.add_at(key_path.key("nfs"), "this is not the address of an NFS export".to_owned())
                .with_hint("write the server and an absolute path: \"nas.example.com:/srv/media\"");
        }
        if let Err(problem) = export.check_options() {
            self.add_at(key_path.key("nfs_options"), problem.to_string())
                .with_hint("use options of nfs(5), such as \"nfsvers=4.1,soft\"; the server is part of `nfs`");
        }
        if backup == Some(true) {
            self.add_at(key_path.key("backup"), "Orca does not back up an NFS export".to_owned())
                .with_hint("remove `backup`, and back up the data on the NFS server");
        }
    }
}

/// Whether the container engine itself uses this mount point. As an exception for monitoring agents, a path in `/sys`
/// or `/dev/disk` may be replaced with the same path of the host, read-only.
fn has_reserved_mount_point(volume: &Volume) -> bool {
    let path = volume.path.as_str();
    let is_host_copy = volume.read_only && matches!(&volume.source, VolumeSource::Host(host) if host == path);
    if is_host_copy && (is_within(path, "/sys") || is_within(path, "/dev/disk")) {
        return false;
    }

    path == "/" || ["/proc", "/sys", "/dev"].iter().any(|directory| is_within(path, directory))
}
