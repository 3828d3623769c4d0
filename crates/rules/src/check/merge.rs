//! Validation of `merge` and `volume_files`. A [`Merge`] copies deployed files into a volume that containers also write
//! to. Both keys refer to the service's files and volumes by their paths in the container.

use orca_model::paths::check_file_path;
use orca_model::spec::merge::{KEPT_PATHS_MAX, Merge, REPLACED_FILES_MAX, ROOT_PATH, VERSION_DIGITS, is_hexadecimal};
use orca_model::spec::{Service, Volume};

use super::{KeyPath, SpecValidator, VOLUMES_MAX};

impl SpecValidator {
    pub(super) fn check_merges(&mut self, service: &Service, merges: &[Merge]) {
        self.check_count("merge", merges.len(), VOLUMES_MAX, "merges");
        for (index, Merge { from, into, subpath, keep, replace }) in merges.iter().enumerate().take(VOLUMES_MAX) {
            let key_path = KeyPath::of("merge").index(index);

            let is_file = service.container.files.iter().any(|file| file.path == *from);
            let is_read_only_volume = named_volume(service, from).is_some_and(|volume| volume.read_only);
            if !is_file && !is_read_only_volume {
                self.add_at(key_path.key("from"), format!("`{from}` is neither a file nor a read-only named volume"))
                    .with_hint("write the `path` of one of them");
            }

            if named_volume(service, into).is_none() || from == into {
                self.add_at(key_path.key("into"), format!("there is no other named volume at `{into}`"))
                    .with_hint("write the `path` of the volume that is updated");
            }
            if !subpath.is_empty() && !is_relative_path(subpath) {
                self.add_at(key_path.key("subpath"), "this is not a directory inside the volume".to_owned())
                    .with_hint("use a relative path without `.` or `..`: \"themes/shop\"");
            }
            if keep.len() > KEPT_PATHS_MAX || !keep.iter().all(|path| path == ROOT_PATH || is_relative_path(path)) {
                self.add_at(key_path.key("keep"), format!("expected at most {KEPT_PATHS_MAX} relative paths"))
                    .with_hint("for example [\"vendor\", \".env\"]");
            }
            if replace.len() > REPLACED_FILES_MAX || !replace.iter().all(|text| is_hexadecimal(text, VERSION_DIGITS)) {
                let message = format!("expected at most {REPLACED_FILES_MAX} digests of {VERSION_DIGITS} digits");
                self.add_at(key_path.key("replace"), message)
                    .with_hint("remove the key; only Compose projects need it");
            }
        }
    }

    pub(super) fn check_volume_files(&mut self, service: &Service) {
        let volume_files = &service.container.volume_files;
        self.check_count("volume_files", volume_files.len(), VOLUMES_MAX, "files");
        for (path, volume_path) in volume_files.iter().take(VOLUMES_MAX) {
            let key_path = KeyPath::of("volume_files").key(path.clone());
            let is_taken = service.container.tmpfs.contains_key(path)
                || service.container.files.iter().any(|file| file.path == *path);

            if named_volume(service, volume_path).is_none_or(|volume| volume.subpath.is_some()) {
                self.add_at(key_path, format!("there is no named volume at `{volume_path}`"))
                    .with_hint("write the `path` of a volume that has `name` and no `subpath`");
            } else if is_taken {
                self.add_at(key_path, format!("there is already a mount at `{path}`"));
            } else {
                self.check_mount(key_path, path, service, None);
            }
        }
    }
}

fn named_volume<'a>(service: &'a Service, path: &str) -> Option<&'a Volume> {
    service.volume_at_path(path).filter(|volume| volume.name().is_some())
}

/// Whether a path is relative, canonical and not empty.
pub fn is_relative_path(path: &str) -> bool {
    !path.is_empty() && check_file_path(&format!("/{path}")).is_ok()
}
