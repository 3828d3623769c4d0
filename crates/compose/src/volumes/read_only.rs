//! Converts the mount of a project directory that containers only read: to files of the specification if it is small,
//! and otherwise to a volume for each version.

use orca_config::toml::Kind;
use orca_model::collections::SortedSet;
use orca_model::project::mounts::{MountContent, MountMode, MountRecord};
use orca_model::spec::container::File;

use super::bind::BindMount;
use super::content::has_content;
use super::directory::volume_name;
use super::gitignore::GitIgnore;
use super::{Mounts, ServiceContext};
use crate::load::join;
use crate::problem::printable;

impl Mounts<'_> {
    /// `names` are the files of a directory that is small enough to be part of the specification.
    pub(super) fn mount_read_only_directory(
        &mut self,
        mount: &BindMount,
        names: Option<Vec<String>>,
        record: &mut MountRecord,
        service: &mut ServiceContext<'_>,
    ) {
        if record.content.take().is_some() {
            record.fingerprint = None;
            record.volume = None;
        }

        let is_missing = !has_content(&mount.source, self.files);
        if let Some(name) = self.deployed_volume(mount).filter(|_| !self.request.drop_missing_inputs) {
            if is_missing {
                service.warn_of_missing_content(&mount.display_source());
                return service.mount(("name", name), "", mount.target.clone(), true);
            }

            // The directory may only be small because a clone lacks a part of it.
            if record.fingerprint.as_ref().is_some_and(|recorded| !recorded.ignored.is_empty()) {
                return self.mount_version(mount, record, service);
            }
        }

        match names {
            Some(names) => {
                record.fingerprint = None;
                record.volume = None;
                record.permissions.clear();
                self.embed_directory(mount, &names, is_missing, service);
            }
            None => self.mount_version(mount, record, service),
        }
    }

    /// The read-only volume that the deployed service has at the target.
    fn deployed_volume(&self, mount: &BindMount) -> Option<String> {
        let volume = self.request.deployed.service(&mount.service)?.volume_at_path(&mount.target)?;
        let name = volume.name()?.to_string();
        (volume.read_only && name.starts_with(&volume_name(&mount.source))).then_some(name)
    }

    fn embed_directory(&self, mount: &BindMount, names: &[String], is_missing: bool, service: &mut ServiceContext<'_>) {
        let BindMount { source, target, .. } = mount;
        let display_path = mount.display_source();
        for name in names {
            self.add_file(&join(source, name), join(target, name), service);
        }

        let mut missing_files = self.missing_files(mount, names, is_missing);
        if !mount.is_legacy {
            let missing_names = missing_files.iter().map(|file| file.path[target.len() + 1..].to_owned());
            let all_names: Vec<String> = names.iter().cloned().chain(missing_names).collect();
            self.set_subdirectory_permissions(mount, &all_names, service);
        }

        // The conversion of secrets keeps and reports those that are missing.
        missing_files.retain(|file| {
            let path = join(source, &format!(".{}", &file.path[target.len()..]));
            !self.add_secret_file(&path, &file.path, service)
        });
        if !missing_files.is_empty() {
            let paths: Vec<String> = missing_files.iter().map(|file| printable(&file.path[target.len()..])).collect();
            let missing = if is_missing { String::new() } else { paths.join(", ") };
            service.warn_of_missing_content(&format!("{display_path}{missing}"));
            service.kept_files.extend(missing_files);
        }

        // Like the original bind mount, a tmpfs hides the image's files in this directory.
        let tmpfs =
            if mount.is_legacy { target.clone() } else { format!("{target}:{}", self.tmpfs_options(mount, service)) };
        service.table.push("tmpfs", tmpfs);

        let setting = mount.setting_text("code");
        let text = format!("the files in {display_path} are part of the deploy, and read-only");
        match mount.mode {
            MountMode::ReadOnly => service.inform(text),
            MountMode::Unspecified if !mount.is_legacy => {
                service.inform(format!("{text}; if the container writes there, add `:rw`"));
            }
            MountMode::Unspecified | MountMode::ReadWrite => service.warn(format!(
                "writes to {display_path} are lost at a restart. To keep them, set {setting}; if there are none, add `:ro`"
            )),
        }
    }

    /// The deployed files of a directory that this machine lacks, although the user has not deleted them.
    fn missing_files(&self, mount: &BindMount, names: &[String], is_missing: bool) -> Vec<File> {
        let Some(deployed) = self.request.deployed.service(&mount.service) else { return Vec::new() };
        if self.request.drop_missing_inputs || !deployed.container.tmpfs.contains_key(&mount.target) {
            return Vec::new();
        }

        let ignore = GitIgnore::of_directory(&mount.source, self.files);
        let prefix = format!("{}/", mount.target);
        let mut missing = Vec::new();
        for file in &deployed.container.files {
            let Some(name) = file.path.strip_prefix(&prefix) else { continue };
            let is_other_mount =
                mount.hidden.iter().any(|hidden| format!("{name}/").starts_with(&format!("{hidden}/")));
            let is_replaced = names.iter().any(|present| present == name);
            if !is_other_mount && !is_replaced && (is_missing || self.is_ignored_and_missing(mount, name, &ignore)) {
                missing.push(file.clone());
            }
        }
        missing
    }

    /// Whether a file is or is inside an entry that Git ignores, and that is missing entirely.
    fn is_ignored_and_missing(&self, mount: &BindMount, name: &str, ignore: &GitIgnore) -> bool {
        let mut prefixes = name.match_indices('/').map(|(slash, _)| &name[..slash]).chain([name]);
        prefixes.any(|prefix| {
            let path = join(&mount.source, &format!("./{prefix}"));
            ignore.is_ignored(&path, prefix != name) && !has_content(&path, self.files)
        })
    }

    fn mount_version(&mut self, mount: &BindMount, record: &mut MountRecord, service: &mut ServiceContext<'_>) {
        let display_path = mount.display_source();
        let stem = volume_name(&mount.source);
        let is_data = mount.setting == Some(MountContent::Data);

        let version = if is_data { None } else { self.version_name(mount, record, service) };
        let name = version.unwrap_or_else(|| stem.clone());
        let text = format!("{display_path} is copied to the read-only volume `{name}`, on one node");
        if name != stem {
            // The name of the version is omitted, because it would make the note new after each edit.
            service.inform(format!(
                "{display_path} is copied to a read-only volume, on one node; each change creates another"
            ));
        } else if is_data {
            service.inform(format!("{text}, only once"));
        } else {
            service.warn_of_unapplied_edit(format!(
                "{text}, only once, because it is too large or partly unreadable. To deploy its edits, set {}; to accept \
                 this, set `data`",
                mount.setting_text("code")
            ));
        }

        self.record_seed(&name, &mount.source, false, SortedSet::new());
        self.set_version_permissions(&name, mount, record, service);
        service.mount(("name", name), "", mount.target.clone(), true);
    }

    /// The name of the volume for the directory's content, unless that cannot be determined.
    fn version_name(
        &mut self,
        mount: &BindMount,
        record: &mut MountRecord,
        service: &mut ServiceContext<'_>,
    ) -> Option<String> {
        let source = &mount.source;
        let stem = volume_name(source);
        let deployed = self.deployed_volume(mount);

        // The first conversion with a record must find the deployed name, which has the fingerprint of that time.
        let mut legacy_name = None;
        if mount.is_legacy && record.volume.is_none() {
            let name = self.files.fingerprint(source).map_or_else(|| stem.clone(), |digest| format!("{stem}-{digest}"));
            if name == stem && deployed.as_ref() == Some(&stem) {
                return Some(name);
            }
            legacy_name = deployed.filter(|deployed| *deployed == name);
        }

        let options = self.scan_options(source, false);
        let mut version = self.scan(source, &options)?;
        let recorded = record.fingerprint.as_ref().filter(|_| !self.request.drop_missing_inputs);
        let missing =
            recorded.map(|recorded| version.add_missing_paths(source, recorded, self.files)).unwrap_or_default();
        let is_unchanged = record.fingerprint.as_ref() == Some(&version.fingerprint);

        if !missing.is_empty() {
            let paths = format!("{} in {}", printable(&missing.join(", ")), mount.display_source());
            if is_unchanged {
                service.warn_of_missing_content(&paths);
            } else {
                let message = format!("{paths} is missing, and cannot be kept because other files have changed");
                let hint = "create the missing files, or pass --drop-missing to deploy without them";
                service.report.error(service.span, Kind::Missing, message, Some(hint));
            }
        }

        let recorded_name = record.volume.take().filter(|_| is_unchanged);
        let name = legacy_name.or(recorded_name).unwrap_or_else(|| format!("{stem}-{}", version.id()));
        record.fingerprint = Some(version.fingerprint);
        record.volume = Some(name.clone());
        Some(name)
    }
}
