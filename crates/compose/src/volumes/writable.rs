//! Converts the mount of a project directory that containers may write to. Its volume is filled once. If it holds code,
//! each later version is uploaded and [merged](orca_model::spec::merge) into that volume.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::project::mounts::{MountContent, MountFingerprint, MountRecord};
use orca_model::spec::merge::Merge;

use super::bind::{Access, BindMount};
use super::content::{has_content, has_data_name, is_server_data};
use super::directory::volume_name;
use super::gitignore::GitIgnore;
use super::kept_paths::Comparison;
use super::tables::internal_path;
use super::version::LocalVersion;
use super::{Mounts, ServiceContext};
use crate::load::format_path;
use crate::problem::printable;

/// The digits that are recorded for a directory of unknown content. More would confirm a guess of a secret file in it.
const UNKNOWN_DIGEST_DIGITS: usize = 4;
/// The number of paths that a message lists.
const LISTED_PATHS_MAX: usize = 5;

impl Mounts<'_> {
    /// `root` is the directory whose volume contains the source.
    pub(super) fn mount_writable_directory(
        &mut self,
        mount: &BindMount,
        root: &str,
        record: &mut MountRecord,
        service: &mut ServiceContext<'_>,
    ) {
        let name = volume_name(root);
        self.record_seed(&name, root, true, SortedSet::new());
        self.seed_permissions(&name, root);
        let subpath = relative_path(&mount.source, root);
        service.mount(("name", name.clone()), subpath, mount.target.clone(), mount.access == Access::ReadOnly);

        let text = format!("{} is stored in the volume `{name}`", mount.display_source());
        let content = self.bind_mounts.contents.get(&mount.source).copied().unwrap_or(MountContent::Unknown);
        if record.content.is_some_and(|recorded| recorded != content) {
            record.fingerprint = None;
        }
        record.content = Some(content);

        if let Some(code) = self.code_directory(&mount.source, root) {
            service.inform(format!("{text}. Edits are deployed, except to files that a container has changed"));
            return self.merge_code(mount, &code, root, record, service);
        }

        service.inform(format!("{text}, which is filled only once"));
        if content == MountContent::Unknown || !self.is_certainly_data(mount, root) {
            self.warn_of_edits(mount, record, service);
        }
    }

    /// Whether a local change of data is no edit: the user has declared it, a server owns it, or Git ignores it.
    pub(super) fn is_certainly_data(&self, mount: &BindMount, root: &str) -> bool {
        let source = mount.source.as_str();
        let ignore = GitIgnore::of_directory(source, self.files);

        [source, root].into_iter().any(|path| self.bind_mounts.setting(path) == Some(MountContent::Data))
            || is_server_data(source, &[mount.target.as_str()], self.files)
            || ignore.is_ignored(source, !mount.is_file)
            || source.match_indices('/').any(|(slash, _)| ignore.is_ignored(&source[..slash], true))
    }

    /// The outermost directory of code in the volume that is or contains the source, with no data in between.
    fn code_directory(&self, source: &str, root: &str) -> Option<String> {
        let mut code = None;
        for path in self.bind_mounts.parents(source).filter(|parent| parent.len() >= root.len()).chain([source]) {
            match self.bind_mounts.contents.get(path) {
                Some(MountContent::Code) => code = code.or(Some(path)),
                Some(MountContent::Data) => code = None,
                Some(MountContent::Unknown) | None => {}
            }
        }
        code.map(str::to_owned)
    }

    fn merge_code(
        &mut self,
        mount: &BindMount,
        code: &str,
        root: &str,
        record: &mut MountRecord,
        service: &mut ServiceContext<'_>,
    ) {
        let request = self.request;
        let deployed = request.deployed.service(&mount.service);
        let display_path = printable(&format_path(code));
        if !has_content(code, self.files) {
            if !request.drop_missing_inputs && service.keep_merge(deployed, &mount.target) {
                service.warn_of_missing_content(&display_path);
            }
            return;
        }

        let options = self.scan_options(code, true);
        let Some(mut version) = self.scan(code, &options) else {
            service.keep_merge(deployed, &mount.target);
            return service.warn_of_unapplied_edit(format!(
                "edits of {display_path} are not deployed, because it is too large or partly unreadable. To deploy them \
                 at any size, set {}; to accept this, set `data`",
                mount.setting_text("code")
            ));
        };

        if let Some(recorded) = record.fingerprint.as_ref().filter(|_| !request.drop_missing_inputs) {
            let missing = version.add_missing_paths(code, recorded, self.files);
            if !missing.is_empty() {
                service.warn_of_missing_content(&format!("{} in {display_path}", list_paths(missing.iter())));
            }
        }
        if !version.data_paths.is_empty() {
            let paths = list_paths(version.data_paths.iter());
            service.inform(format!("these paths in {display_path} look like data, and are copied only once: {paths}"));
        }

        // A service from before the record keeps its specification until the first edit.
        let recorded = record.fingerprint.replace(version.fingerprint.clone());
        let is_unedited = recorded.is_none_or(|recorded| recorded == version.fingerprint);
        let is_legacy = mount.is_legacy && record.volume.is_none() && is_unedited;

        let name = format!("{}-{}", volume_name(code), version.id());
        let last_merge = self.last_merge(mount, code);
        let same_merge = last_merge.filter(|last| last.from == internal_path(&name));
        let comparison = self.compare_version(code, &version, last_merge, same_merge.is_none());
        let is_update = last_merge.is_some() && same_merge.is_none();
        let keeps_data = is_update && !request.drop_missing_inputs;
        let kept = comparison.select_kept_paths(required_paths(code, &version, options.skipped, keeps_data));
        record.untracked = kept.untracked;
        if is_legacy {
            return self.record_baseline(mount, code, &version, record);
        }

        if !kept.missing.is_empty() {
            service.warn_of_unapplied_edit(format!(
                "another directory has deployed files at {} in {display_path} that are not in Git, so nothing is deleted \
                 there; commit them, or pass --drop-missing to delete those that this directory lacks",
                list_paths(kept.missing.iter())
            ));
        }

        // The baseline stays until the next version, because this rollout may fail before its merge.
        let replace =
            same_merge.map_or_else(|| self.edited_baseline_files(code, &version), |same| same.replace.clone());
        if is_update {
            record.baseline.clear();
        }

        self.record_seed(&name, code, false, version.excluded);
        let from = service.mount_internally(&name, true);
        service.add_merge(Merge {
            from,
            into: mount.target.clone(),
            subpath: relative_path(code, root).to_owned(),
            keep: kept.paths,
            replace,
        });
        record.volume = Some(name);
    }

    /// The deployed merge of a directory. A new or renamed service continues that of another, because they share the volume.
    fn last_merge(&self, mount: &BindMount, code: &str) -> Option<&Merge> {
        let project = &self.request.deployed;
        let prefix = internal_path(&format!("{}-", volume_name(code)));
        let services = project.service(&mount.service).into_iter().chain(project.services.values());
        services.flat_map(|spec| &spec.container.merges).find(|merge| merge.from.starts_with(&prefix))
    }

    fn compare_version<'a>(
        &'a self,
        code: &'a str,
        version: &'a LocalVersion,
        last_merge: Option<&Merge>,
        is_new_version: bool,
    ) -> Comparison<'a> {
        let mut recorded = SortedMap::new();
        let mut last_kept = SortedSet::new();
        if !self.request.drop_missing_inputs {
            last_kept.extend(last_merge.iter().flat_map(|last| last.keep.iter().cloned()));
            for (path, sender) in self.records_of_code(code).flat_map(|record| &record.untracked) {
                let known: &mut String = recorded.entry(path.clone()).or_insert_with(|| sender.clone());
                if *known != *sender {
                    known.clear();
                }
            }
        }
        Comparison { code, files: self.files, version, is_new_version, recorded, last_kept }
    }

    /// The record keeps the first fingerprint, so the warning is repeated until the user decides.
    pub(super) fn warn_of_edits(
        &mut self,
        mount: &BindMount,
        record: &mut MountRecord,
        service: &mut ServiceContext<'_>,
    ) {
        let mut tracked = String::new();
        if has_content(&mount.source, self.files) {
            let options = self.scan_options(&mount.source, true);
            let Some(version) = self.scan(&mount.source, &options) else { return };
            tracked = version.fingerprint.tracked;
            tracked.truncate(UNKNOWN_DIGEST_DIGITS);
        }

        let first = MountFingerprint { tracked: tracked.clone(), ..MountFingerprint::default() };
        if record.fingerprint.get_or_insert(first).tracked != tracked && !tracked.is_empty() {
            service.warn_of_unapplied_edit(format!(
                "{} has changed, but is not deployed because it may be data. To deploy its edits, set {}; if it is \
                 data, set `data`",
                mount.display_source(),
                mount.setting_text("code")
            ));
        }
    }
}

/// The ignored paths of a version, and those that it omits. `keeps_data` adds the data directories that the last version
/// may have had as code. Only a new version does that, so that local data alone restarts nothing.
fn required_paths(
    code: &str,
    version: &LocalVersion,
    skipped: SortedSet<String>,
    keeps_data: bool,
) -> SortedSet<String> {
    let mut paths = skipped;
    paths.extend(code.is_empty().then(|| ".env".to_owned()));
    paths.extend(version.fingerprint.ignored.keys().chain(&version.partly_ignored).cloned());
    paths.extend(version.data_paths.iter().filter(|path| keeps_data && has_data_name(path)).cloned());
    paths
}

fn relative_path<'a>(path: &'a str, root: &str) -> &'a str {
    path[root.len()..].trim_start_matches('/')
}

fn list_paths<'a>(paths: impl ExactSizeIterator<Item = &'a String>) -> String {
    let ellipsis = if paths.len() > LISTED_PATHS_MAX { ", …" } else { "" };
    let listed: Vec<String> = paths.take(LISTED_PATHS_MAX).map(|path| printable(path)).collect();
    format!("{}{ellipsis}", listed.join(", "))
}
