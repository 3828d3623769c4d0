//! Converts the mount of a project directory that containers may write to. Its volume is filled once. If it holds code,
//! each later version is uploaded and [merged](orca_model::spec::merge) into that volume.

use std::collections::BTreeSet;

use orca_model::project::mounts::{MountContent, MountFingerprint, MountRecord};
use orca_model::spec::check::is_relative_path;
use orca_model::spec::merge::{KEPT_PATHS_MAX, Merge};

use super::bind::{Access, BindMount};
use super::content::{has_content, has_data_name};
use super::directory::volume_name;
use super::tables::internal_path;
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
        self.record_seed(&name, root, true, BTreeSet::new());
        let subpath = relative_path(&mount.source, root);
        service.mount(("name", name.clone()), subpath, mount.target.clone(), mount.access == Access::ReadOnly);

        let text = format!("{} is stored in the volume `{name}`", mount.display_source());
        if !self.request.deployed.supports_records() {
            return service.inform(format!("{text}, which is filled only once; edits need cluster version 3"));
        }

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
        if content == MountContent::Unknown {
            self.warn_of_edits(mount, record, service);
        }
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
            return service.warn(format!(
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
        if mount.is_legacy && record.volume.is_none() && is_unedited {
            return;
        }

        let name = format!("{}-{}", volume_name(code), version.id());
        let env_file = code.is_empty().then(|| ".env".to_owned());
        let keep = env_file.into_iter().chain(version.fingerprint.ignored.into_keys()).chain(options.skipped);
        let last_merge = deployed.and_then(|spec| spec.container.merges.iter().find(|last| last.into == mount.target));
        let earlier =
            earlier_kept_paths(last_merge.filter(|_| !request.drop_missing_inputs), &name, &version.data_paths);
        let keep = limit_kept_paths(keep.chain(version.partly_ignored).chain(earlier));

        self.record_seed(&name, code, false, version.excluded);
        let from = service.mount_internally(&name, true);
        service.add_merge(Merge {
            from,
            into: mount.target.clone(),
            subpath: relative_path(code, root).to_owned(),
            keep,
        });
        record.volume = Some(name);
    }

    /// The record keeps the first fingerprint, so the warning is repeated until the user decides.
    fn warn_of_edits(&mut self, mount: &BindMount, record: &mut MountRecord, service: &mut ServiceContext<'_>) {
        let mut tracked = String::new();
        if has_content(&mount.source, self.files) {
            let options = self.scan_options(&mount.source, true);
            let Some(version) = self.scan(&mount.source, &options) else { return };
            tracked = version.fingerprint.tracked;
            tracked.truncate(UNKNOWN_DIGEST_DIGITS);
        }

        let first = MountFingerprint { tracked: tracked.clone(), ..MountFingerprint::default() };
        if record.fingerprint.get_or_insert(first).tracked != tracked && !tracked.is_empty() {
            service.warn(format!(
                "{} has changed, but is not deployed because it may be data. To deploy its edits, set {}; if it is \
                 data, set `data`",
                mount.display_source(),
                mount.setting_text("code")
            ));
        }
    }
}

/// The paths that the last merge kept, which this clone may lack, and the data directories that its version may have had
/// as code. Only a new version adds the latter, so that local data alone restarts nothing.
fn earlier_kept_paths(last_merge: Option<&Merge>, volume: &str, data_paths: &BTreeSet<String>) -> BTreeSet<String> {
    let Some(last_merge) = last_merge else { return BTreeSet::new() };

    let mut paths = last_merge.keep.clone();
    if last_merge.from != internal_path(volume) {
        paths.extend(data_paths.iter().filter(|path| has_data_name(path)).cloned());
    }
    paths
}

/// The first valid paths, up to the limit.
fn limit_kept_paths(paths: impl Iterator<Item = String>) -> BTreeSet<String> {
    let mut kept = BTreeSet::new();
    for path in paths.filter(|path| is_relative_path(path)) {
        if kept.len() < KEPT_PATHS_MAX {
            kept.insert(path);
        }
    }
    kept
}

fn relative_path<'a>(path: &'a str, root: &str) -> &'a str {
    path[root.len()..].trim_start_matches('/')
}

fn list_paths<'a>(paths: impl ExactSizeIterator<Item = &'a String>) -> String {
    let ellipsis = if paths.len() > LISTED_PATHS_MAX { ", …" } else { "" };
    let listed: Vec<String> = paths.take(LISTED_PATHS_MAX).map(|path| printable(path)).collect();
    format!("{}{ellipsis}", listed.join(", "))
}
