//! Converts mounts: volumes, host directories, project files, configs and secrets.

mod access;
mod baseline;
mod bind;
mod content;
mod directory;
mod file;
mod gitignore;
mod kept_paths;
mod permissions;
mod read_only;
mod syntax;
mod tables;
mod version;
mod writable;

use orca_config::toml::Kind;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::project::mounts::{MountContent, MountMode, MountRecord, PathPermissions, ServiceMounts};
use orca_model::spec::container::File;
use orca_model::spec::device::Device;
use orca_model::spec::host::{UnmountableReason, check_mountable, is_time_zone_mount};

use self::bind::Access;
pub use self::bind::BindMounts;
use self::bind::normalize_target;
use self::content::is_configuration_directory;
use self::content::{has_content, has_file_extension};
use self::directory::text_files;
use self::permissions::{EmbeddedFile, FileSettings};
use self::syntax::{Mount, MountKind, parse_long_syntax, parse_mode, parse_short_syntax};
use self::tables::add_kept_files;
use self::version::{LocalVersion, ScanOptions};
use crate::directory::FINGERPRINTED_BYTES_MAX;
use crate::keys::Section;
use crate::load::{format_path, join};
use crate::monitoring::{self, HostMount};
use crate::nfs::{self, NfsVolume};
use crate::problem::{LoadedFile, SourceSpan, printable};
use crate::reader::{Fields, NoteSeverity, Report};
use crate::secret::Secrets;
use crate::secret::file::MountedFile;
use crate::write::{Item, Table};
use crate::yaml::{Entry, Node, Part, Text, Value};
use crate::{Files, PathKind, SeedSource};

const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// The storage of a volume that is declared in the top-level `volumes`.
#[derive(Debug, Clone)]
pub enum Storage {
    /// A named Docker volume.
    Volume { docker_name: String, is_external: bool },
    /// A directory of the server that is bound by `driver_opts`.
    Host(String),
}

/// The content of a top-level config or secret.
#[derive(Debug, Clone)]
pub enum Source {
    /// Relative to the project's directory.
    File(String),
    Text(Text),
    /// The name of the cluster's secret, and its value if it is known.
    Secret(String, Option<String>),
    /// The declaration is invalid or unsupported, which has been reported already.
    Unknown,
}

/// The mount sources shared by all services.
pub struct Mounts<'a> {
    pub request: &'a crate::Request,
    pub files: &'a dyn Files,
    pub loaded_files: &'a [LoadedFile],
    /// The project's name in Compose.
    pub project: String,
    pub volumes: SortedMap<String, Storage>,
    /// The entries of `volumes` that describe an NFS export.
    pub nfs_volumes: SortedMap<String, NfsVolume>,
    pub configs: SortedMap<String, Source>,
    pub secrets: SortedMap<String, Source>,
    /// The host paths and privileges that an admin has to list in `allow_host`.
    pub required_host_access: SortedSet<String>,
    /// The initial content of the volumes that services use, by their names in Orca.
    pub seeds: SortedMap<String, SeedSource>,
    /// Declarations that have not been mounted yet, by their key in the file.
    pub unused_declarations: SortedMap<String, SourceSpan>,
    pub bind_mounts: BindMounts,
    /// The mounted parts of each volume, each ending in a slash. The whole volume is `/`.
    pub subpaths: SortedMap<String, SortedSet<String>>,
    /// By the service's name in Orca.
    pub file_settings: SortedMap<String, FileSettings>,
}

/// The service that something is mounted into.
struct ServiceContext<'a> {
    name: &'a str,
    /// The key path of the service's `volumes`, for notes.
    key: &'a str,
    span: SourceSpan,
    table: &'a mut Table,
    secrets: &'a mut Secrets,
    report: &'a mut Report,
    record: &'a mut ServiceMounts,
    /// The deployed files whose sources are missing.
    kept_files: &'a mut Vec<File>,
}

impl Mounts<'_> {
    /// Reads `volumes`, `configs` and `secrets` of the file.
    pub fn read_declarations(
        &mut self,
        root: &mut Fields<'_>,
        lookup_variable: &dyn Fn(&str) -> Option<String>,
        report: &mut Report,
    ) {
        if let Some(entry) = root.take("volumes") {
            let path = root.key("volumes");
            for Entry { key, key_span, node } in entries(&entry.node, report) {
                self.unused_declarations.insert(format!("{path}.{key}"), *key_span);
                let storage = self.read_storage(node, key, &format!("{path}.{key}"), report);
                self.volumes.insert(key.clone(), storage);
            }
        }

        for (name, section) in [("configs", Section::Config), ("secrets", Section::Secret)] {
            let Some(entry) = root.take(name) else { continue };
            let path = root.key(name);
            for Entry { key, key_span, node } in entries(&entry.node, report) {
                self.unused_declarations.insert(format!("{path}.{key}"), *key_span);
                let content = self.read_source(node, key, section, &format!("{path}.{key}"), lookup_variable, report);
                let declared = if section == Section::Config { &mut self.configs } else { &mut self.secrets };
                declared.insert(key.clone(), content);
            }
        }
    }

    fn read_storage(&mut self, node: &Node, name: &str, path: &str, report: &mut Report) -> Storage {
        let mut fields = Fields::new(node, Section::Volume, path, report);
        let external = fields.take("external").map(|entry| &entry.node);
        let is_external = external.is_some_and(|node| node.text().is_none_or(|text| text.expanded() == "true"));

        // Older files have the name below `external`.
        let declared_name = fields.string("name", report).or_else(|| external?.get("name")?.text().map(Text::expanded));
        let driver = fields.string("driver", report);
        let options = fields.take("driver_opts");
        let docker_name = declared_name.unwrap_or_else(|| match is_external {
            true => name.to_owned(),
            false => format!("{}_{name}", self.project),
        });

        if let Some(driver) = driver.filter(|driver| driver != "local") {
            let remark = Section::Volume.key("driver").map_or("", |key| key.remark);
            report.note(
                NoteSeverity::ToDo,
                &fields.key("driver"),
                node.span,
                format!("`{}`: {remark}", printable(&driver)),
            );
        }

        let mut storage = Storage::Volume { docker_name, is_external };
        if let Some(options) = options {
            let option = |name: &str| options.node.get_string(name).unwrap_or_default();
            let is_bound = option("type") == "none" || option("o").split(',').any(|word| word == "bind");
            if is_bound && option("device").starts_with('/') {
                storage = Storage::Host(option("device"));
            } else if let Some(volume) = NfsVolume::read(node, path, report) {
                self.nfs_volumes.insert(name.to_owned(), volume);
            } else {
                let text = "not imported: mount this storage on the host, and specify its directory with `host`";
                report.note(NoteSeverity::ToDo, &fields.key("driver_opts"), options.key_span, text);
            }
        }

        fields.finish(report);
        storage
    }

    fn read_source(
        &mut self,
        node: &Node,
        name: &str,
        section: Section,
        path: &str,
        lookup_variable: &dyn Fn(&str) -> Option<String>,
        report: &mut Report,
    ) -> Source {
        let is_secret = section == Section::Secret;
        let mut fields = Fields::new(node, section, path, report);
        let file = fields.string("file", report).map(|file| join(self.directory(node.span), &file));
        let variable = fields.string("environment", report);
        let text = if is_secret { None } else { fields.text("content", report).cloned() };
        let external = fields.take("external").is_some();

        if is_secret && file.is_none() && variable.is_none() && !external {
            report.error(node.span, Kind::Missing, "this secret has no `file` and no `environment`", None);
        }

        let declared_name = if is_secret { fields.string("name", report) } else { None };
        fields.finish(report);
        if is_secret {
            let value = match (&file, &variable) {
                (Some(file), _) => self.files.read(file).ok().map(|source| source.text),
                (None, Some(variable)) => lookup_variable(variable),
                (None, None) => None,
            };
            let name = declared_name.as_deref().unwrap_or(name);
            Source::Secret(variable.unwrap_or_else(|| name.to_ascii_uppercase()), value)
        } else {
            match (file, text, variable) {
                (Some(file), ..) => Source::File(file),
                (None, Some(text), _) => Source::Text(text),
                (None, None, Some(name)) => {
                    let value = lookup_variable(&name);
                    Source::Text(Text { parts: vec![Part::Variable { name, value }] })
                }
                (None, None, None) => {
                    if external {
                        let remark = Section::Config.key("external").map_or("", |key| key.remark);
                        report.note(NoteSeverity::ToDo, &format!("{path}.external"), node.span, remark);
                    } else {
                        report.error(node.span, Kind::Missing, "this config has no `file` and no `content`", None);
                    }
                    Source::Unknown
                }
            }
        }
    }

    /// The base directory for relative paths in the file that contains this span.
    pub fn directory(&self, span: SourceSpan) -> &str {
        self.loaded_files.get(span.file).map_or("", |loaded| &loaded.directory)
    }

    pub fn declares_secret(&self, name: &str) -> bool {
        self.secrets
            .values()
            .any(|source| matches!(source, Source::Secret(declared_name, _) if declared_name.replace(['-', '.'], "_") == name))
    }

    /// Converts the `volumes` of a service, and returns their record.
    pub fn convert_volumes(
        &mut self,
        fields: &mut Fields<'_>,
        service_name: &str,
        table: &mut Table,
        secrets: &mut Secrets,
        report: &mut Report,
    ) -> ServiceMounts {
        let mut record = ServiceMounts::default();
        let Some(entry) = fields.take("volumes") else { return record };
        let key = fields.key("volumes");
        let Value::List(items) = &entry.node.value else {
            report.expected(&entry.node, "a list of volumes");
            return record;
        };

        let mut kept_files = Vec::new();
        for item in items {
            let mount = match &item.value {
                Value::Text(text) => parse_short_syntax(&text.expanded(), item.span),
                Value::Map(_) => parse_long_syntax(item, &key, report),
                Value::Null | Value::List(_) => {
                    report.expected(item, "a volume");
                    None
                }
            };

            let Some(Mount { span, kind, target, mode, subpath, selinux: _ }) = mount else { continue };
            let read_only = mode == MountMode::ReadOnly;
            let target = normalize_target(&target);
            if !target.starts_with('/') {
                let message = format!("`{}` is not an absolute path in the container", printable(&target));
                report.error(item.span, Kind::Value, message, Some("for example \"data:/var/lib/data\""));
                continue;
            }

            let mut service = ServiceContext {
                name: service_name,
                key: &key,
                span,
                table,
                secrets,
                report,
                record: &mut record,
                kept_files: &mut kept_files,
            };
            match kind {
                MountKind::Tmpfs(options) => service.table.push("tmpfs", format!("{target}{options}")),
                MountKind::Volume(name) => self.mount_volume(name, subpath.as_deref(), target, read_only, &mut service),
                MountKind::Bind(source) => self.mount_bind(&source, target, read_only, &mut service),
            }
        }

        add_kept_files(table, kept_files);
        record
    }

    fn mount_volume(
        &mut self,
        name: Option<String>,
        subpath: Option<&str>,
        target: String,
        read_only: bool,
        service: &mut ServiceContext<'_>,
    ) {
        if let Some(name) = &name {
            self.unused_declarations.remove(&format!("volumes.{name}"));
        }

        let subpath = join("", subpath.unwrap_or_default());
        if subpath.starts_with(['/', '~']) || subpath.split('/').any(|part| part == "..") {
            return service.report.error(service.span, Kind::Value, "a `subpath` must stay inside its volume", None);
        }

        let Some(name) = name else {
            let orca_name = crate::label(&format!("{}{}", service.name, target.replace(['/', '.'], "-")));
            let text = format!("this anonymous volume is now named `{orca_name}`, and keeps its data across deploys");
            service.report.note(NoteSeverity::Changed, service.key, service.span, text);
            return service.mount(("name", orca_name), "", target, read_only);
        };

        let (docker_name, is_external) = match self.volumes.get(&name) {
            Some(Storage::Host(path)) => {
                return self.mount_host_path(join(path, &subpath), target, read_only, false, service);
            }
            Some(Storage::Volume { docker_name, is_external }) => (docker_name.clone(), *is_external),
            None => {
                let message = format!("there is no volume `{}` in this file", printable(&name));
                let hint = "add it to the top-level `volumes`, or prefix a path with `./`";
                return service.report.error(service.span, Kind::Missing, message, Some(hint));
            }
        };

        // Parts that do not overlap are separate volumes, which every engine can mount.
        let overlaps = self.subpaths.get(&name).is_some_and(has_nested_paths);
        let (separate_subpath, mounted_subpath) =
            if overlaps { ("", subpath.as_str()) } else { (subpath.as_str(), "") };
        let orca_name = crate::label(&format!("{name}-{separate_subpath}"));

        if let Some(volume) = self.nfs_volumes.get(&name)
            && let Some(export) = volume.select_export(&subpath, &orca_name, &self.request.deployed, service.report)
        {
            self.required_host_access.insert(format!("nfs:{export}"));
            return service.table.tables.push(("volume", true, nfs::volume_table(export, target, read_only)));
        }

        if !separate_subpath.is_empty() {
            let text = format!("this `subpath` is the separate volume `{orca_name}`");
            service.report.note(NoteSeverity::Changed, service.key, service.span, text);
        }

        let seed = SeedSource::Docker { name: docker_name, subpath: separate_subpath.to_owned(), is_external };

        if self.seeds.iter().any(|(existing_name, other)| {
            *other != seed && existing_name.replace('_', "-") == orca_name.replace('_', "-")
        }) {
            let message = format!("two volumes would both be named `{orca_name}`");
            return service.report.error(service.span, Kind::Conflict, message, Some("rename one of them"));
        }

        self.seeds.insert(orca_name.clone(), seed);
        service.mount(("name", orca_name), mounted_subpath, target, read_only);
    }

    fn mount_bind(&mut self, source: &str, target: String, read_only: bool, service: &mut ServiceContext<'_>) {
        let path = join(self.directory(service.span), source);
        if path.starts_with(['/', '~']) {
            let create_path = !has_file_extension(&path);
            return self.mount_host_path(self.files.absolute(&path), target, read_only, create_path, service);
        }

        let Some(mount) = self.bind_mounts.find(service.name, &path, &target).cloned() else { return };
        let recorded = mount.recorded.clone().unwrap_or_default();
        let is_filled_by_container = mount.access == Access::Writable
            && is_configuration_directory(&target)
            && self.is_filled_by_container(&mount);
        let mut record = MountRecord {
            is_filled_by_container,
            source: path,
            legacy_mode: mount.is_legacy.then_some(mount.mode),
            ..recorded
        };

        if mount.is_file {
            self.mount_project_file(&mount, &mut record, service);
        } else if let Some(root) = self.bind_mounts.writable_root(&mount.source) {
            self.mount_writable_directory(&mount, root, &mut record, service);
        } else {
            self.mount_read_only_directory(&mount, text_files(&mount.source, self.files), &mut record, service);
        }
        service.record.targets.insert(target, record);
    }

    /// Records a path as the initial content of a volume, if it has any.
    fn record_seed(&mut self, volume: &str, path: &str, is_data: bool, excluded: SortedSet<String>) {
        if has_content(path, self.files) {
            let permissions = PathPermissions::new();
            let seed = SeedSource::Directory { path: self.files.absolute(path), is_data, excluded, permissions };
            self.seeds.insert(volume.to_owned(), seed);
        }
    }

    fn scan_options(&self, source: &str, skips_data: bool) -> ScanOptions {
        let is_unlimited = self.bind_mounts.setting(source) == Some(MountContent::Code);
        let bytes_max = if is_unlimited { u64::MAX } else { FINGERPRINTED_BYTES_MAX };
        ScanOptions { skipped: self.bind_mounts.skipped_paths(source), skips_data, bytes_max }
    }

    /// Each source is read once, so all its services get the same version.
    fn scan(&mut self, source: &str, options: &ScanOptions) -> Option<LocalVersion> {
        let files = self.files;
        let version = self.bind_mounts.versions.entry(source.to_owned());
        version.or_insert_with(|| LocalVersion::scan(source, options, files)).clone()
    }

    /// Adds a project file that is a secret, or that is missing and was deployed as one. Returns whether it is one.
    fn add_secret_file(&self, path: &str, target: &str, service: &mut ServiceContext<'_>) -> bool {
        let mounted = MountedFile { request: self.request, files: self.files, service: service.name, path, target };
        let Some(file) = mounted.convert_secret(service.secrets) else { return false };
        self.push_file(file, path, target, true, service);
        true
    }

    /// Adds the table of a mounted file to its service, with its permissions.
    fn push_file(
        &self,
        mut table: Table,
        source: &str,
        target: &str,
        is_secret: bool,
        service: &mut ServiceContext<'_>,
    ) {
        let kind = self.files.kind(source);
        let is_executable = (kind != PathKind::Missing).then_some(kind == PathKind::Executable);
        let file = EmbeddedFile { service: service.name, source, target, is_executable, is_secret };
        service.add_note(self.set_file_permissions(file, &mut table));
        service.table.tables.push(("file", true, table));
    }

    /// Adds a project file to the deploy. One that contains secrets is stored as a secret.
    fn add_file(&self, path: &str, target: String, service: &mut ServiceContext<'_>) {
        if self.add_secret_file(path, &target, service) {
            return;
        }

        let mut file = Table::default();
        file.set("path", Item::text(&target));
        file.set("source", Item::text(format_path(path)));
        self.push_file(file, path, &target, false, service);
    }

    /// Mounts a host path. The Docker socket and devices have their own keys.
    fn mount_host_path(
        &mut self,
        host: String,
        target: String,
        read_only: bool,
        create_path: bool,
        service: &mut ServiceContext<'_>,
    ) {
        if DOCKER_SOCKETS.contains(&host.as_str()) && service.table.lines.iter().all(|line| line.key != "docker_socket")
        {
            let text = "the Docker socket gives this container root access to its node, even if it is read-only";
            service.report.note(NoteSeverity::Changed, service.key, service.span, text);
            service.table.set("docker_socket", Item::text(target));
            self.required_host_access.insert("docker-socket".to_owned());
            return;
        }

        let mount = HostMount {
            service: service.name,
            key: service.key,
            span: service.span,
            host: &host,
            target: &target,
            read_only,
        };
        if let Some(allowance) = monitoring::required_allowance(&mount, &self.request.deployed, service.report) {
            self.required_host_access.insert(allowance.into());
            return service.mount(("host", host), "", target, true);
        }

        if Device::of(&host).is_valid() && target.starts_with("/dev/") && !["/dev/log", "/dev/shm"].contains(&&*host) {
            service.table.push("devices", format!("{host}:{target}{}", if read_only { ":r" } else { "" }));
            self.required_host_access.insert(format!("device:{host}"));
            return;
        }

        let is_protected = check_mountable(&host, read_only) == Err(UnmountableReason::Writable);
        if is_protected {
            service.report.note(
                NoteSeverity::Changed,
                service.key,
                service.span,
                format!("{} is mounted read-only", printable(&host)),
            );
        }

        // A deployed service keeps its `create_paths`, so that its specification does not change.
        let deployed = self.request.deployed.service(service.name);
        let is_created = deployed.is_some_and(|spec| spec.container.create_paths.contains(&target));
        if is_time_zone_mount(&host, read_only || is_protected) && !is_created {
            return service.mount(("host", host), "", target, true);
        }

        // System directories exist on every node.
        let is_system_path =
            ["/etc/", "/run/", "/var/run/", "/dev/", "/proc/", "/sys/"].iter().any(|common| host.starts_with(common));
        if create_path && !is_system_path {
            service.table.push("create_paths", target.clone());
        }

        service.mount(("host", host.clone()), "", target, read_only || is_protected);
        self.required_host_access.insert(host);
    }

    /// Converts the `configs` and `secrets` of a service to `[[service.file]]`.
    pub fn convert_configs_and_secrets(
        &mut self,
        fields: &mut Fields<'_>,
        service_name: &str,
        table: &mut Table,
        secrets: &mut Secrets,
        report: &mut Report,
    ) {
        for (name, directory) in [("configs", "/"), ("secrets", "/run/secrets/")] {
            let Some(entry) = fields.take(name) else { continue };
            let key = fields.key(name);
            let Value::List(items) = &entry.node.value else {
                report.expected(&entry.node, "a list");
                continue;
            };

            for item in items {
                let (source, target, owner, mode) = match &item.value {
                    Value::Text(text) => (Some(text.expanded()), None, None, None),
                    _ => {
                        let mut fields = Fields::new(item, Section::FileMount, &key, report);
                        let source = fields.string("source", report);
                        let target = fields.string("target", report);
                        let user = fields.parse("uid", report, "a numeric user ID", |text| text.parse::<u32>().ok());
                        let group = fields.parse("gid", report, "a numeric group ID", |text| text.parse::<u32>().ok());
                        let mode = fields.parse("mode", report, "a mode such as 0440", parse_mode);
                        fields.finish(report);
                        let owner = user.or(group).map(|_| format!("{}:{}", user.unwrap_or(0), group.unwrap_or(0)));
                        (source, target, owner, mode)
                    }
                };

                let declared = if name == "configs" { &self.configs } else { &self.secrets };
                let Some(content) = source.as_ref().and_then(|source| declared.get(source)) else {
                    let message = format!("this name is not defined in the top-level `{name}`");
                    report.error(item.span, Kind::Missing, message, Some("define it there"));
                    continue;
                };

                let source = source.unwrap_or_default();
                self.unused_declarations.remove(&format!("{name}.{source}"));
                let target = target.unwrap_or(source);
                let target = if target.starts_with('/') { target } else { format!("{directory}{target}") };
                let mut file = Table::default();
                file.set("path", Item::text(&target));

                match content {
                    Source::File(path) => file.set("source", Item::text(format_path(path))),
                    Source::Text(text) => file.set("content", Item::text(secrets.convert_argument(text, service_name))),
                    Source::Secret(name, value) => {
                        file.set("content", Item::text(secrets.reference(name, value.as_deref(), service_name)));
                    }
                    Source::Unknown => continue,
                }

                let path = content.file_path(secrets).filter(|_| mode.is_none() && owner.is_none());
                if let Some(source) = path {
                    let is_secret = name == "secrets";
                    let embedded =
                        EmbeddedFile { service: service_name, source, target: &target, is_executable: None, is_secret };
                    if let Some((severity, text)) = self.set_file_permissions(embedded, &mut file) {
                        report.difference(severity, &key, item.span, text);
                    }
                }

                if let Some(mode) = mode {
                    file.set("mode", Item::text(mode));
                }
                if let Some(owner) = owner {
                    file.set("owner", Item::text(owner));
                }

                table.tables.push(("file", true, file));
            }
        }
    }
}

impl Source {
    /// The file of the project that has this content, if there is one.
    fn file_path<'a>(&'a self, secrets: &'a Secrets) -> Option<&'a str> {
        match self {
            Source::File(path) => Some(path.as_str()),
            Source::Secret(name, _) => secrets.declared_files.get(name).map(String::as_str),
            Source::Text(_) | Source::Unknown => None,
        }
    }
}

impl ServiceContext<'_> {
    /// Adds a `[[service.volume]]` whose source is under this key.
    fn mount(&mut self, (key, source): (&str, String), subpath: &str, target: String, read_only: bool) {
        let mut volume = Table::default();
        volume.set(key, Item::text(source));
        if !subpath.is_empty() {
            volume.set("subpath", Item::text(subpath));
            self.report.note(
                NoteSeverity::Changed,
                self.key,
                self.span,
                "mounting a part of a volume needs Docker 26 or newer",
            );
        }

        volume.set("path", Item::text(target));
        if read_only {
            volume.set("read_only", Item::Bool(true));
        }

        self.table.tables.push(("volume", true, volume));
    }
}

/// Whether one of these paths, which all end in a slash, is inside another.
fn has_nested_paths(paths: &SortedSet<String>) -> bool {
    paths.iter().any(|parent| paths.iter().any(|child| child != parent && child.starts_with(parent.as_str())))
}

fn entries<'a>(node: &'a Node, report: &mut Report) -> &'a [Entry] {
    match &node.value {
        Value::Map(entries) => entries,
        _ => {
            report.expected(node, "a mapping");
            &[]
        }
    }
}
