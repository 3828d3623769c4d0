//! Converts the mount of one project file. A short text file is part of the specification, any other is uploaded to a
//! volume for each version, and a file that containers write to is stored in a volume of its own.

use orca_model::collections::SortedSet;
use orca_model::project::mounts::{MountContent, MountRecord};
use orca_model::spec::VolumeSource;
use orca_model::spec::merge::Merge;

use super::bind::{Access, BindMount};
use super::content::is_data_file;
use super::directory::volume_name;
use super::tables::has_mount;
use super::version::{LocalVersion, ScanOptions};
use super::{Mounts, ServiceContext};
use crate::PathKind;
use crate::problem::printable;

impl Mounts<'_> {
    pub(super) fn mount_project_file(
        &mut self,
        mount: &BindMount,
        record: &mut MountRecord,
        service: &mut ServiceContext<'_>,
    ) {
        let kind = self.files.kind(&mount.source);
        let is_read_only = mount.access == Access::ReadOnly;
        if let Some(host) = self.legacy_host_path(mount, kind) {
            let setting = mount.setting_text("code");
            service.inform(format!("{} is a path on the node; to upload it, set {setting}", mount.display_source()));
            return self.mount_host_path(host, mount.target.clone(), is_read_only, false, service);
        }

        let is_written = self.bind_mounts.of_source(&mount.source).iter().any(|other| other.access == Access::Writable);
        if kind == PathKind::Other && !self.is_regular_file(&mount.source) {
            let host = self.files.absolute(&mount.source);
            return self.mount_host_path(host, mount.target.clone(), is_read_only, false, service);
        }
        if is_written && !mount.is_legacy {
            return self.mount_writable_file(mount, kind, record, service);
        }

        if kind == PathKind::Missing && self.add_secret_file(&mount.source, &mount.target, service) {
            return;
        }

        if !is_read_only {
            let setting = mount.setting_text("code");
            service
                .inform(format!("{} is read-only; if the container saves it, set {setting}", mount.display_source()));
        }
        match kind {
            PathKind::Missing => self.mount_missing_file(mount, service),
            PathKind::Other => {
                if let Some(name) = self.upload_file(&mount.source) {
                    self.set_version_permissions(&name, mount, record, service);
                    service.mount_volume_file(&name, &mount.target, true);
                }
            }
            PathKind::File | PathKind::Executable | PathKind::Directory => {
                self.add_file(&mount.source, mount.target.clone(), service);
            }
        }
    }

    /// The path on the node that a binary or large file became before such files were uploaded. It may have data.
    fn legacy_host_path(&self, mount: &BindMount, kind: PathKind) -> Option<String> {
        if !mount.is_legacy || !matches!(kind, PathKind::Other | PathKind::Missing) {
            return None;
        }

        let deployed =
            self.request.deployed.service(&mount.service).and_then(|spec| spec.volume_at_path(&mount.target));
        let VolumeSource::Host(host) = &deployed?.source else { return None };
        host.ends_with(mount.source.trim_start_matches("../")).then(|| host.clone())
    }

    /// Whether a path is a file that can be read, unlike a socket.
    fn is_regular_file(&mut self, path: &str) -> bool {
        self.scan_file(path).is_some()
    }

    fn scan_file(&mut self, path: &str) -> Option<LocalVersion> {
        self.scan(path, &ScanOptions { skipped: SortedSet::new(), skips_data: false, bytes_max: u64::MAX })
    }

    /// Returns the name of the volume for the file's version.
    fn upload_file(&mut self, path: &str) -> Option<String> {
        let name = format!("{}-{}", volume_name(path), self.scan_file(path)?.id());
        self.record_seed(&name, path, false, SortedSet::new());
        Some(name)
    }

    fn mount_writable_file(
        &mut self,
        mount: &BindMount,
        kind: PathKind,
        record: &mut MountRecord,
        service: &mut ServiceContext<'_>,
    ) {
        let source = &mount.source;
        let name = volume_name(source);
        let into = service.mount_volume_file(&name, &mount.target, mount.access == Access::ReadOnly);

        let has_data_name =
            is_data_file(source) || self.bind_mounts.of_source(source).iter().any(|other| is_data_file(&other.target));
        let is_data = self.bind_mounts.setting(source).map_or(has_data_name, |content| content == MountContent::Data);
        let is_empty = self.files.read(source).is_ok_and(|file| file.text.is_empty());
        if kind == PathKind::Other || is_data && !is_empty {
            self.record_seed(&name, source, true, SortedSet::new());
        }

        // Traefik refuses a certificate store that others can read, so the node creates a private one instead.
        let is_open_store = mount.target.ends_with("acme.json")
            && self.files.permissions(source).is_some_and(|local| !local.is_restricted());
        if !is_open_store {
            self.seed_permissions(&name, source);
        }

        let result = if is_data { "which is filled only once" } else { "and is updated unless a container changed it" };
        service.inform(format!(
            "{} is stored in the volume `{name}`, {result}. If containers only read it, add `:ro`",
            mount.display_source()
        ));
        if is_data {
            if !self.is_certainly_data(mount, source) {
                self.warn_of_edits(mount, record, service);
            }
            return;
        }

        let from = match kind {
            PathKind::Missing => {
                let deployed = self.request.deployed.service(&mount.service);
                if !self.request.drop_missing_inputs && service.keep_merge(deployed, &into) {
                    service.warn_of_missing_content(&mount.display_source());
                }
                return;
            }
            PathKind::Other => {
                let Some(version) = self.upload_file(source) else { return };
                service.mount_internally(&version, true)
            }
            PathKind::File | PathKind::Executable | PathKind::Directory => {
                let from = format!("{into}.deployed");
                if !has_mount(service.table, &from) {
                    self.add_file(source, from.clone(), service);
                }
                from
            }
        };
        service.add_merge(Merge {
            from,
            into,
            subpath: String::new(),
            keep: SortedSet::new(),
            replace: SortedSet::new(),
        });
    }

    fn mount_missing_file(&mut self, mount: &BindMount, service: &mut ServiceContext<'_>) {
        let target = &mount.target;
        if self.request.drop_missing_inputs {
            return service.inform(format!("{} is not mounted, because it does not exist", mount.display_source()));
        }

        let deployed = self.request.deployed.service(&mount.service);
        let file = deployed.and_then(|spec| spec.container.files.iter().find(|file| file.path == *target));
        let volume = deployed.and_then(|spec| spec.volume_at_path(spec.container.volume_files.get(target)?)?.name());
        if let Some(file) = file {
            service.kept_files.push(file.clone());
        } else if let Some(name) = volume {
            service.mount_volume_file(name.as_str(), target, true);
        } else {
            service.warn(format!("{} does not exist yet; `orca deploy` reads it", printable(&mount.source)));
            return self.add_file(&mount.source, target.clone(), service);
        }
        service.warn_of_missing_content(&mount.display_source());
    }
}
