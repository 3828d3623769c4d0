//! Collects the project paths that all services mount, before any service is converted. Services that share a path
//! must keep sharing it, so its storage and its content are decided once.
//!
//! In the mount `./uploads:/data`, `uploads` is the *source* and `/data` is the *target*. Any node may run the service,
//! so the source is uploaded, and each distinct upload of it is a *version*. The *content* of a directory decides what
//! a deploy does with local edits: those of *code* are deployed, *data* only fills its volume once, and edits of
//! *unknown* content or uncertain data cause a warning. The content is guessed, unless the user has chosen it with a
//! *setting* in `x-orca.mounts`.
//!
//! The cluster stores a *record* of how each mount was converted, so that a later deploy does not guess differently. A
//! *legacy* mount was deployed before its project had records, and is still converted as Orca did then.
//!
//! Three properties of a mount concern writing. Its *mode* is what the file states, such as `:ro`. Its *access* is
//! whether containers are expected to write to it, and the content of its source is what a deploy does with edits.

use orca_config::env_file::contains_secrets;
use orca_config::toml::Kind;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::project::mounts::{MountContent, MountMode, MountRecord};
use orca_model::spec::container::SelinuxLabel;
use orca_model::spec::{Service, VolumeSource};
use orca_model::version::ClusterVersion;
use orca_rules::check::{FILES_MAX, VOLUMES_MAX};

use super::Mounts;
use super::content::{
    classify_directory, has_content, has_data_name, has_file_extension, is_configuration_directory, is_data_file,
    is_only_read,
};
use super::directory::{can_be_volume_root, volume_name};
use super::syntax::{Mount, MountKind, parse_long_syntax, parse_short_syntax};
use super::version::LocalVersion;
use crate::load::join;
use crate::problem::SourceSpan;
use crate::problem::printable;
use crate::reader::Report;
use crate::yaml::{Entry, Node, Value};
use crate::{PathKind, label, overrides};

/// The image of nginx writes the result of these templates to its configuration directory.
const NGINX_TEMPLATES: &str = "/etc/nginx/templates";
const SETTING_HINT: &str = "for example `mounts: {/code: code, /uploads: data}`";

/// One service's mount of a project path.
#[derive(Debug, Clone)]
pub struct BindMount {
    pub service: String,
    /// Relative to the project's directory.
    pub source: String,
    pub target: String,
    pub mode: MountMode,
    pub access: Access,
    pub is_file: bool,
    /// Its entry in `x-orca.mounts`.
    pub setting: Option<MountContent>,
    /// It is converted as it was before projects had records.
    pub is_legacy: bool,
    /// Its record from the last deploy, if that had the same source.
    pub recorded: Option<MountRecord>,
    /// The paths below it that other mounts of the service hide. For a mount at `/app`, another one at
    /// `/app/node_modules` hides `node_modules`.
    pub hidden: SortedSet<String>,
}

/// Whether containers are expected to write to a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    ReadOnly,
    /// It lacks `:ro`, but containers are assumed to only read it.
    Configuration,
    Writable,
}

/// What a deployed service mounts at a target.
enum DeployedKind {
    File,
    Directory,
}

#[derive(Debug, Default)]
pub struct BindMounts {
    /// The mounts of all services, by their source.
    pub by_source: SortedMap<String, Vec<BindMount>>,
    /// The content of each mounted directory.
    pub contents: SortedMap<String, MountContent>,
    /// Caches the version of each source that has been scanned. It is `None` if the source is too large or unreadable.
    pub versions: SortedMap<String, Option<LocalVersion>>,
}

impl BindMounts {
    pub fn of_source(&self, source: &str) -> &[BindMount] {
        self.by_source.get(source).map_or(&[], Vec::as_slice)
    }

    pub fn find(&self, service: &str, source: &str, target: &str) -> Option<&BindMount> {
        self.of_source(source).iter().find(|mount| mount.service == service && mount.target == target)
    }

    /// The setting of a source. If services disagree, `data` takes precedence over `code`.
    pub fn setting(&self, source: &str) -> Option<MountContent> {
        self.of_source(source).iter().filter_map(|mount| mount.setting).max()
    }

    /// The mounted directories that contain a path and can share their volume with it, outermost first. If `./data` and
    /// `./data/db` are both mounted, the second is stored inside the volume of the first, so both see the same files.
    pub fn parents<'a>(&self, path: &'a str) -> impl Iterator<Item = &'a str> {
        let parents = path.match_indices('/').map(|(slash, _)| &path[..slash]);
        let mounted: Vec<&str> =
            parents.filter(|parent| can_be_volume_root(parent) && self.by_source.contains_key(*parent)).collect();
        mounted.into_iter()
    }

    /// The directory whose writable volume contains `path`: the outermost of its parents and itself that containers may
    /// write to. This depends only on the Compose file, so no deploy hides what containers have written.
    pub fn writable_root<'a>(&self, path: &'a str) -> Option<&'a str> {
        self.parents(path).chain([path]).find(|root| self.has_writable_mount_within(root))
    }

    /// Whether containers may write to this directory, or to a mounted one below it that would share its volume.
    fn has_writable_mount_within(&self, root: &str) -> bool {
        self.by_source.iter().any(|(source, mounts)| {
            let is_below = can_be_volume_root(root) && source.starts_with(&format!("{root}/"));
            (source == root || is_below) && may_be_written(mounts)
        })
    }

    /// The paths below a directory that are not part of its versions: those that other mounts hide in all its
    /// containers, and the sources of mounted data.
    pub fn skipped_paths(&self, source: &str) -> SortedSet<String> {
        let mounts = self.of_source(source);

        // The intersection of the hidden paths of all mounts.
        let mut skipped = mounts.first().map(|mount| mount.hidden.clone()).unwrap_or_default();
        skipped.retain(|path| mounts.iter().all(|mount| mount.hidden.contains(path)));

        let prefix = if source.is_empty() { String::new() } else { format!("{source}/") };
        for (other_source, other_mounts) in &self.by_source {
            let Some(relative_path) = other_source.strip_prefix(&prefix) else { continue };

            let content = self.setting(other_source).or_else(|| self.contents.get(other_source).copied());
            let is_written = other_mounts.iter().any(|mount| mount.access == Access::Writable);
            if content == Some(MountContent::Data) && is_written {
                skipped.insert(relative_path.to_owned());
            }
        }
        skipped
    }
}

impl Mounts<'_> {
    /// The records of the mounts that deploy the code in this directory, also those of services that were renamed. A
    /// record is matched by the name of its uploaded volume, which is derived from the directory, or else by its
    /// source.
    pub(super) fn records_of_code<'a>(&'a self, code: &'a str) -> impl Iterator<Item = &'a MountRecord> {
        let prefix = format!("{}-", volume_name(code));
        let records =
            self.request.deployed.record.services.values().flat_map(|service| service.mounts.targets.values());
        records.filter(move |record| match &record.volume {
            Some(name) => name.starts_with(&prefix),
            None => record.source == code,
        })
    }

    /// Collects the project paths and the parts of named volumes that any service mounts, and decides the content of
    /// each directory. Errors in `volumes` are reported when the service is converted.
    pub fn record_mounts(&mut self, services: &[&Entry], report: &mut Report) {
        let mut build_contexts = SortedSet::new();
        for service in services {
            build_contexts.extend(self.build_context(&service.node));
            self.collect_service_mounts(service, report);
            self.read_file_settings(service);
        }

        // The content of a directory depends on that of its parent. A parent sorts first, so it is already decided.
        for source in Vec::from_iter(self.bind_mounts.by_source.keys().cloned()) {
            let is_directory = self.bind_mounts.of_source(&source).iter().all(|mount| !mount.is_file);
            if is_directory {
                let content = self.decide_content(&source, build_contexts.contains(&source));
                self.bind_mounts.contents.insert(source, content);
            }
        }
    }

    /// The directory from which the service's image is built. `build` is either that path or a mapping with `context`.
    fn build_context(&self, service: &Node) -> Option<String> {
        let build = service.get("build")?;
        let context = service.get_string("build").or_else(|| build.get_string("context")).unwrap_or_default();
        Some(join(self.directory(build.span), &context))
    }

    /// Adds a service's mounts of project paths to `bind_mounts`, and its mounts of named volumes to `subpaths`.
    fn collect_service_mounts(&mut self, service: &Entry, report: &mut Report) {
        let mounts = parse_mounts(&service.node);

        // Each mount is compared with all targets, so their number is limited to what a valid service can have.
        let targets: Vec<String> =
            mounts.iter().take(VOLUMES_MAX + FILES_MAX).map(|mount| mount.target.clone()).collect();

        // The settings are checked against the project paths, so those are collected first.
        let mut sources = SortedMap::new();
        for mount in &mounts {
            match &mount.kind {
                MountKind::Bind(source) => {
                    if let Some(path) = self.bind_source_in_project(mount, source) {
                        sources.insert(mount.target.clone(), path);
                    }
                }
                MountKind::Volume(Some(name)) => {
                    // The normalized subpath, with a slash at both ends.
                    let part = join("/", &format!("./{}", mount.subpath.as_deref().unwrap_or_default()));
                    self.subpaths.entry(name.clone()).or_default().insert(format!("{}/", part.trim_end_matches('/')));
                }
                MountKind::Volume(None) | MountKind::Tmpfs(_) => {}
            }
        }

        let settings = self.read_settings(service, &sources, report);
        for mount in &mounts {
            let MountKind::Bind(source) = &mount.kind else { continue };
            let Some(source) = self.bind_source_in_project(mount, source) else { continue };

            let mut bind_mount = self.describe_mount(&label(&service.key), source, mount, &settings);
            let prefix = format!("{}/", mount.target);
            bind_mount.hidden =
                targets.iter().filter_map(|other| other.strip_prefix(&prefix)).map(str::to_owned).collect();

            // A setting implies that the mount is written. Without one, the access is guessed.
            bind_mount.access = match bind_mount.mode {
                MountMode::ReadOnly => Access::ReadOnly,
                _ if bind_mount.setting.is_some() => Access::Writable,
                _ if bind_mount.is_file => self.file_access(&bind_mount, &service.node),
                MountMode::Unspecified | MountMode::ReadWrite => {
                    directory_access(&bind_mount, &targets, self.is_filled_by_container(&bind_mount))
                }
            };
            self.bind_mounts.by_source.entry(bind_mount.source.clone()).or_default().push(bind_mount);
        }
    }

    /// The source of a bind mount, relative to the project's directory. Returns `None` for an absolute path or one in
    /// the home directory, which refers to the host instead.
    fn bind_source_in_project(&self, mount: &Mount, source: &str) -> Option<String> {
        let path = join(self.directory(mount.span), source);
        if path.starts_with(['/', '~']) { None } else { Some(path) }
    }

    /// The paths of the static configuration files that a Traefik container gets from its bind mounts.
    pub fn traefik_files(&self, service: &Node) -> Vec<(String, SourceSpan)> {
        const NAMES: [&str; 3] = ["traefik.yml", "traefik.yaml", "traefik.toml"];
        let command = service.get("command").map(Node::strings).unwrap_or_default().join(" ").to_ascii_lowercase();

        let mut found = Vec::new();
        for mount in parse_mounts(service) {
            let MountKind::Bind(source) = &mount.kind else { continue };
            let path = join(self.directory(mount.span), source);
            let is_named = command.contains(&format!("--configfile={}", mount.target.to_ascii_lowercase()));
            if NAMES.iter().any(|name| mount.target.ends_with(name)) || is_named && has_file_extension(&path) {
                found.push((path, mount.span));
            } else {
                let inner = NAMES.iter().map(|name| format!("{path}/{name}"));
                found.extend(
                    inner.filter(|path| self.files.kind(path) != PathKind::Missing).map(|path| (path, mount.span)),
                );
            }
        }
        found
    }

    /// The SELinux label that each mount of a host path requests, by its target. Uploaded files need none.
    pub fn selinux_labels(&self, service: &Node) -> Vec<(String, SelinuxLabel)> {
        let labels = parse_mounts(service).into_iter().filter_map(|mount| {
            let MountKind::Bind(source) = &mount.kind else { return None };
            let is_host_path = self.bind_source_in_project(&mount, source).is_none();
            Some((mount.target, mount.selinux.filter(|_| is_host_path)?))
        });
        labels.collect()
    }

    /// Reads `x-orca.mounts`. `sources` has the service's project paths, by their targets.
    fn read_settings(
        &self,
        service: &Entry,
        sources: &SortedMap<String, String>,
        report: &mut Report,
    ) -> SortedMap<String, MountContent> {
        let mut settings = SortedMap::new();
        let Some(node) = overrides::get(&service.node, "mounts") else { return settings };
        let Some(entries) = node.map() else {
            report.error(node.span, Kind::Type, "expected a mapping of mount points", Some(SETTING_HINT));
            return settings;
        };

        for Entry { key, key_span, node } in entries {
            let target = normalize_target(key);
            if !sources.contains_key(&target) {
                let message = format!("this service mounts no path of the project at `{}`", printable(key));
                report.error(*key_span, Kind::Missing, message, Some("write the path inside the container"));
            }
            match node.strings().concat().as_str() {
                "code" => _ = settings.insert(target, MountContent::Code),
                "data" => _ = settings.insert(target, MountContent::Data),
                _ => report.error(node.span, Kind::Value, "expected `code` or `data`", Some(SETTING_HINT)),
            }
        }
        settings
    }

    /// Builds a [`BindMount`] from the mount and the deployed service. Its `access` and `hidden` are placeholders,
    /// which the caller replaces.
    fn describe_mount(
        &self,
        service: &str,
        source: String,
        mount: &Mount,
        settings: &SortedMap<String, MountContent>,
    ) -> BindMount {
        let project = &self.request.deployed;
        let target = mount.target.clone();
        let setting = settings.get(&target).copied();
        let deployed = project.service(service);
        let service_record = project.service_record(service);
        let record = service_record.and_then(|record| record.mounts.targets.get(&target));

        // A legacy mount that has since been recorded stays legacy until the user changes its mode. Without a record of
        // the service, every deployed mount is legacy.
        let was_deployed_as_legacy = match service_record {
            Some(_) => record.is_some_and(|record| record.legacy_mode == Some(mount.mode)),
            None => deployed.is_some_and(|spec| has_mount(spec, &target)),
        };
        // By adding a setting, the user asks to end the legacy conversion.
        let is_legacy = was_deployed_as_legacy && setting.is_none();

        // A source that this machine lacks keeps the kind with which it was deployed. If it is new, its name decides.
        let is_file = match self.files.kind(&source) {
            PathKind::Missing => match deployed.and_then(|spec| deployed_kind(spec, &target)) {
                Some(DeployedKind::File) => true,
                Some(DeployedKind::Directory) => false,
                None => has_file_extension(&source),
            },
            PathKind::Directory => false,
            PathKind::File | PathKind::Executable | PathKind::Other => true,
        };

        BindMount {
            service: service.to_owned(),
            recorded: record.filter(|record| record.source == source).cloned(),
            is_legacy,
            mode: mount.mode,
            access: Access::ReadOnly,
            hidden: SortedSet::new(),
            source,
            target,
            is_file,
            setting,
        }
    }

    /// Whether a directory was missing or empty at its first deploy, so that only a container can have a use for it.
    pub(super) fn is_filled_by_container(&self, mount: &BindMount) -> bool {
        match &mount.recorded {
            Some(record) => record.is_filled_by_container,
            None => {
                self.request.deployed.cluster_version >= ClusterVersion::V5 && !has_content(&mount.source, self.files)
            }
        }
    }

    /// Guesses whether containers write to a file that is mounted without `:ro`. A writable file pins its service to a
    /// node, so a file that is unlikely to be saved stays read-only.
    fn file_access(&self, mount: &BindMount, service: &Node) -> Access {
        if mount.is_legacy {
            return Access::Configuration;
        }

        let deployed = self.request.deployed.service(&mount.service);
        // `volume_files` maps the target of a file that is stored in a volume to the path of that volume.
        let deployed_volume =
            deployed.and_then(|spec| spec.volume_at_path(spec.container.volume_files.get(&mount.target)?));
        let was_writable = deployed_volume.is_some_and(|volume| !volume.read_only);
        if was_writable || is_data_file(&mount.source) || is_data_file(&mount.target) {
            return Access::Writable;
        }

        let kind = self.files.kind(&mount.source);
        let is_assumed_read_only = mount.mode == MountMode::Unspecified && self.is_unlikely_to_be_written(mount, kind);
        // A missing file keeps its deployed storage, which is read-only because the writable case has returned above.
        let was_read_only = kind == PathKind::Missing && deployed.is_some_and(|spec| has_mount(spec, &mount.target));
        if is_assumed_read_only || was_read_only || has_several_replicas(service) {
            Access::Configuration
        } else {
            Access::Writable
        }
    }

    /// Whether a file is one that programs usually only read, judging by its name, its type or the secrets in it.
    fn is_unlikely_to_be_written(&self, mount: &BindMount, kind: PathKind) -> bool {
        if is_only_read(&mount.source, &mount.target) || kind == PathKind::Executable {
            return true;
        }

        kind == PathKind::File && self.files.read(&mount.source).is_ok_and(|source| contains_secrets(&source.text))
    }

    /// The content of a directory: its setting, or else the content that the last deploy recorded, or else a guess.
    fn decide_content(&self, source: &str, is_build_context: bool) -> MountContent {
        let mounts = self.bind_mounts.of_source(source);
        let recorded = mounts.iter().filter_map(|mount| mount.recorded.as_ref()?.content).max();
        if let Some(content) = self.bind_mounts.setting(source).or(recorded) {
            return content;
        }

        let targets: Vec<&str> = mounts.iter().map(|mount| mount.target.as_str()).collect();
        let guess = classify_directory(source, &targets, is_build_context, self.files);
        let parent_content =
            self.bind_mounts.parents(source).last().and_then(|parent| self.bind_mounts.contents.get(parent));
        let are_all_read_only = mounts.iter().all(|mount| mount.access == Access::ReadOnly);

        match guess {
            // A directory inside a data directory is data unless it looks like code, which leaves it unknown.
            MountContent::Code if parent_content == Some(&MountContent::Data) => MountContent::Unknown,
            MountContent::Unknown if parent_content == Some(&MountContent::Data) => MountContent::Data,
            // No container writes to it, so deploying its edits loses nothing.
            MountContent::Unknown if parent_content.is_none() && are_all_read_only => MountContent::Code,
            MountContent::Code | MountContent::Data | MountContent::Unknown => guess,
        }
    }
}

/// Whether containers may write to a directory with these mounts. A configuration directory counts as written if it is
/// mounted more than once, because one service may generate the configuration of another.
fn may_be_written(mounts: &[BindMount]) -> bool {
    let accesses: Vec<Access> = mounts.iter().filter(|mount| !mount.is_file).map(|mount| mount.access).collect();
    if accesses == [Access::Configuration] {
        return false;
    }

    accesses.iter().any(|access| *access != Access::ReadOnly)
}

/// The valid entries of a service's `volumes`. Errors are discarded here, because the conversion reports them.
fn parse_mounts(service: &Node) -> Vec<Mount> {
    let Some(Value::List(items)) = service.get("volumes").map(|node| &node.value) else { return Vec::new() };
    let mounts = items.iter().filter_map(|item| match item.text() {
        Some(text) => parse_short_syntax(&text.expanded(), item.span),
        None => parse_long_syntax(item, "", &mut Report::default()),
    });
    mounts.map(|mount| Mount { target: normalize_target(&mount.target), ..mount }).collect()
}

/// service.toml requires a canonical path, and `/data/` is not one.
pub fn normalize_target(target: &str) -> String {
    if target.starts_with('/') { join("/", &format!(".{target}")) } else { target.to_owned() }
}

/// Guesses whether containers write to a directory that is mounted without `:ro`. `targets` are those of its service.
fn directory_access(mount: &BindMount, targets: &[String], is_filled_by_container: bool) -> Access {
    let is_generated =
        mount.target == "/etc/nginx/conf.d" && targets.iter().any(|other| other.starts_with(NGINX_TEMPLATES));
    let is_written =
        mount.mode == MountMode::ReadWrite || is_generated || is_filled_by_container || has_data_name(&mount.target);

    if is_configuration_directory(&mount.target) && (mount.is_legacy || !is_written) {
        Access::Configuration
    } else {
        Access::Writable
    }
}

/// Whether the deployed service mounts anything at this path.
fn has_mount(spec: &Service, target: &str) -> bool {
    deployed_kind(spec, target).is_some()
}

/// What the deployed service mounts at this path, or `None` if it mounts nothing there.
fn deployed_kind(spec: &Service, target: &str) -> Option<DeployedKind> {
    if spec.container.volume_files.contains_key(target) || spec.container.files.iter().any(|file| file.path == target) {
        return Some(DeployedKind::File);
    }

    match spec.volume_at_path(target) {
        // Orca has never converted a directory of the project to a host path, so this must be a file.
        Some(volume) if matches!(volume.source, VolumeSource::Host(_)) => Some(DeployedKind::File),
        Some(_) => Some(DeployedKind::Directory),
        None => spec.container.tmpfs.contains_key(target).then_some(DeployedKind::Directory),
    }
}

fn has_several_replicas(service: &Node) -> bool {
    let blocks = [service.get(overrides::BLOCK), service.get("deploy")];
    let replicas = blocks.into_iter().flatten().find_map(|block| block.get_string("replicas"));
    let count = replicas.or_else(|| service.get_string("scale")).and_then(|text| text.parse::<u32>().ok());
    count.is_some_and(|count| count > 1) || overrides::get(service, "autoscale").is_some()
}
