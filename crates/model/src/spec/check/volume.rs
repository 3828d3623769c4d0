//! Validation of volumes and host mounts.

use super::{KeyPath, SECRETS_PATH, SpecValidator, VOLUMES_MAX};
use crate::spec::host::check_mountable;
use crate::spec::paths::{check_file_path, is_within};
use crate::spec::{SecretsAs, Volume, VolumeSource};

impl SpecValidator {
    pub(super) fn check_volumes(&mut self, volumes: &[Volume], secrets_as: SecretsAs) {
        self.check_count("volume", volumes.len(), VOLUMES_MAX, "volumes");
        for (index, volume) in volumes.iter().enumerate().take(VOLUMES_MAX) {
            let Volume { source, path, subpath, backup, read_only } = volume;
            let key_path = KeyPath::of("volume").index(index);
            if *read_only && *backup == Some(true) {
                self.add_at(key_path.key("backup"), "a read-only volume is not backed up with this service".to_owned())
                    .with_hint("set `backup` in the service that writes to it");
            }

            if let Some(subpath) = subpath {
                if matches!(source, VolumeSource::Host(_)) {
                    self.add_at(key_path.key("subpath"), "only a named volume can have a `subpath`".to_owned())
                        .with_hint("append it to `host`");
                } else if subpath.is_empty() || check_file_path(&format!("/{subpath}")).is_err() {
                    self.add_at(key_path.key("subpath"), "this is not a directory inside the volume".to_owned())
                        .with_hint("use a relative path without `.` or `..`: \"uploads/images\"");
                }
            }

            if let VolumeSource::Host(host) = source {
                if let Err(problem) = check_file_path(host) {
                    self.add_at(key_path.key("host"), problem.to_string())
                        .with_hint("use an absolute host path: \"/srv/media\"");
                } else if let Err(unmountable) = check_mountable(host, *read_only) {
                    self.add_at(key_path.key("host"), format!("`{host}` cannot be mounted: {unmountable}"))
                        .with_hint(unmountable.advice());
                }
            }

            let path_key = key_path.key("path");
            if let Err(problem) = check_file_path(path) {
                self.add_at(path_key, problem.to_string())
                    .with_hint("use an absolute path inside the container: \"/data\"");
            } else if path == "/" || ["/proc", "/sys", "/dev"].iter().any(|directory| is_within(path, directory)) {
                self.add_at(path_key, format!("a volume cannot be mounted at `{path}`"))
                    .with_hint("for example \"/data\"");
            } else if secrets_as == SecretsAs::Files && (is_within(path, SECRETS_PATH) || is_within(SECRETS_PATH, path))
            {
                self.add_at(path_key, format!("a volume at `{path}` would hide the secrets in `{SECRETS_PATH}`"))
                    .related_to(&["secrets_as"]);
            } else if volumes[..index].iter().any(|earlier| earlier.path == *path) {
                self.add_at(path_key, format!("there is already a volume at `{path}`"));
            }
        }
    }
}
