//! Gives mounted files and directories the owner and mode that [`access`](super::access) chooses. They are part of the
//! specification for an embedded file or directory, and of the upload for a volume.

use std::collections::VecDeque;

use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::project::mounts::{FilePermissions, MountRecord, PathPermissions};
use orca_model::spec::container::{File, Owner};
use orca_rules::check::VOLUMES_MAX;

use super::access::{Candidates, DEFAULT_EXECUTABLE, User, default_permissions, is_default};
use super::bind::BindMount;
use super::content::PLACEHOLDERS;
use super::tables::{has_tmpfs, internal_path, set_permissions};
use super::{Mounts, ServiceContext};
use crate::load::{format_path, join};
use crate::problem::printable;
use crate::reader::NoteSeverity;
use crate::write::Table;
use crate::yaml::{Entry, Node, Value};
use crate::{SeedSource, label, overrides};

/// The entries of a read-only volume whose permissions are recorded, and those of all mounts together, which take a
/// quarter of the size limit of a project's record.
const MOUNT_ENTRIES_MAX: usize = 256;
const PROJECT_ENTRIES_MAX: usize = 2048;
/// The subdirectories of a service that get a tmpfs of their own. The other half of its limit is left for its mounts.
const SUBDIRECTORIES_MAX: usize = VOLUMES_MAX / 2;

/// The keys of a service that affect the permissions of its files.
#[derive(Debug)]
pub struct FileSettings {
    user: Option<User>,
    /// The paths in `x-orca.file`.
    overridden: SortedSet<String>,
}

/// A file of the project that becomes a `[[service.file]]`.
#[derive(Debug, Clone, Copy)]
pub struct EmbeddedFile<'a> {
    pub service: &'a str,
    pub source: &'a str,
    pub target: &'a str,
    /// `None` for a missing file, and for a config or a secret, which is not executable by default.
    pub is_executable: Option<bool>,
    /// The deployed content of a secret is unknown, so an edit cannot be detected.
    pub is_secret: bool,
}

impl Mounts<'_> {
    pub(super) fn read_file_settings(&mut self, service: &Entry) {
        let user = overrides::get(&service.node, "user").or(service.node.get("user"));
        let user = user.and_then(Node::text).and_then(|text| User::parse(&text.expanded()));

        let files = match overrides::get(&service.node, "file") {
            Some(Node { value: Value::List(items), .. }) => items.as_slice(),
            Some(node) => std::slice::from_ref(node),
            None => &[],
        };
        let overridden = files.iter().filter_map(|file| file.get_string("path")).collect();
        self.file_settings.insert(label(&service.key), FileSettings { user, overridden });
    }

    /// Sets `mode` and `owner` in the table of a file. Returns a note if the user may not expect them.
    pub(super) fn set_file_permissions(
        &self,
        file: EmbeddedFile<'_>,
        table: &mut Table,
    ) -> Option<(NoteSeverity, String)> {
        let EmbeddedFile { service, source, target, is_executable, is_secret: _ } = file;
        let mut candidates = self.candidates(service, source, target);
        if let Some(is_executable) = is_executable {
            candidates.deployed = candidates.deployed.map(|deployed| match is_default(deployed) {
                true => default_permissions(is_executable),
                false => deployed.with_execute(is_executable),
            });
        }

        let was_executable = candidates.deployed.is_some_and(FilePermissions::is_executable);
        let default = default_permissions(is_executable.unwrap_or(was_executable));
        let is_overridden = self.file_settings.get(service).is_some_and(|keys| keys.overridden.contains(target));
        if is_overridden || target.starts_with(&internal_path("")) {
            set_permissions(table, default);
            return None;
        }

        let may_change = candidates.local.is_some() && candidates.local != candidates.deployed;
        let chosen = candidates.choose(may_change && self.is_edited(file)).unwrap_or(default);
        set_permissions(table, chosen);

        let FilePermissions { owner, mode } = candidates.local?;
        let path = printable(target);
        let fix = format!("set `x-orca: {{file: [{{path: {path}, owner: \"{owner}\", mode: \"{mode:04o}\"}}]}}`");
        describe(source, candidates, chosen, &fix)
    }

    /// The options of the tmpfs that stands for an embedded directory.
    pub(super) fn tmpfs_options(&self, mount: &BindMount, service: &mut ServiceContext<'_>) -> String {
        let candidates = self.candidates(&mount.service, &mount.source, &mount.target);
        let chosen = candidates.choose(false).unwrap_or(DEFAULT_EXECUTABLE);
        service.add_note(describe(&mount.source, candidates, chosen, "mount it at another path"));
        format_tmpfs_options(chosen)
    }

    /// Adds a tmpfs for each subdirectory of an embedded directory that needs other permissions than the engine gives
    /// it. `names` are the relative paths of the directory's files.
    pub(super) fn set_subdirectory_permissions(
        &self,
        mount: &BindMount,
        names: &[String],
        service: &mut ServiceContext<'_>,
    ) {
        let directories: SortedSet<&str> =
            names.iter().flat_map(|name| name.match_indices('/').map(move |(slash, _)| &name[..slash])).collect();

        let mut mounted = Vec::new();
        for directory in directories {
            let (source, target) = (join_entry(&mount.source, directory), join_entry(&mount.target, directory));
            let is_hidden = mount.hidden.iter().any(|hidden| relative_path(directory, hidden).is_some());
            // A colon would start the options of the tmpfs.
            if is_hidden || directory.contains(':') || has_tmpfs(service.table, &target) {
                continue;
            }

            let candidates = self.candidates(&mount.service, &source, &target);
            let chosen = candidates.choose(false).unwrap_or(DEFAULT_EXECUTABLE);
            service.add_note(describe(&source, candidates, chosen, "rename it in the container"));
            if chosen != DEFAULT_EXECUTABLE {
                mounted.push((target, chosen));
            }
        }

        // Private directories come first, because the others are readable either way.
        mounted.stable_sort_by_key(|(_, permissions)| !permissions.is_restricted());
        let mounts = self.bind_mounts.by_source.values().flatten();
        let mount_count = mounts.filter(|other| other.service == mount.service && !other.is_file).count();
        for (target, permissions) in mounted.into_iter().take(SUBDIRECTORIES_MAX / mount_count.max(1)) {
            service.table.push("tmpfs", format!("{target}:{}", format_tmpfs_options(permissions)));
        }
    }

    /// Records the permissions of a read-only volume's entries, and adds them to its seed.
    pub(super) fn set_version_permissions(
        &mut self,
        volume: &str,
        mount: &BindMount,
        record: &mut MountRecord,
        service: &mut ServiceContext<'_>,
    ) {
        let mount_count: usize = self.bind_mounts.by_source.values().map(Vec::len).sum();
        let entries_max = MOUNT_ENTRIES_MAX.min(PROJECT_ENTRIES_MAX / mount_count.max(1));
        let mut chosen = PathPermissions::new();
        let mut first_note = None;
        for path in self.list_entries(&mount.source, entries_max) {
            let source = join_entry(&mount.source, &path);
            let candidates = self.shared_candidates(&mount.source, &path);
            let Some(permissions) = candidates.choose(false) else { continue };

            first_note =
                first_note.or_else(|| describe(&source, candidates, permissions, "rename it in the container"));
            chosen.insert(path, permissions);
        }
        service.add_note(first_note);

        // A clone lacks the paths that Git ignores.
        for (path, permissions) in &record.permissions {
            if chosen.len() < entries_max {
                chosen.entry(path.clone()).or_insert(*permissions);
            }
        }

        if let Some(SeedSource::Directory { permissions, .. }) = self.seeds.get_mut(volume) {
            permissions.clone_from(&chosen);
        }
        record.permissions = chosen;
    }

    /// Seeds the volume of a new writable mount that needs no content, so that it has the owner and mode of `source`.
    pub(super) fn seed_permissions(&mut self, volume: &str, source: &str) {
        let mounts = self.bind_mounts.of_source(source);
        let is_deployed = mounts.iter().any(|mount| {
            (mount.recorded.is_some() || mount.is_legacy) && self.request.deployed.service(&mount.service).is_some()
        });
        if is_deployed || self.seeds.contains_key(volume) {
            return;
        }

        let Some(local) = self.shared_candidates(source, "").local else { return };

        // A database refuses to initialize a directory that has any file.
        let excluded = PLACEHOLDERS.into_iter().map(str::to_owned).collect();
        let permissions = PathPermissions::from([(String::new(), local)]);
        let seed = SeedSource::Directory { path: self.files.absolute(source), is_data: true, excluded, permissions };
        self.seeds.insert(volume.to_owned(), seed);
    }

    fn candidates(&self, service: &str, source: &str, target: &str) -> Candidates {
        let user = self.user(service);
        Candidates {
            local: self.local_permissions(source, user),
            deployed: self.deployed_permissions(service, target),
            user,
        }
    }

    /// The candidates for an entry of a source whose volume all its mounts share.
    fn shared_candidates(&self, source: &str, path: &str) -> Candidates {
        let mounts = self.bind_mounts.of_source(source);
        let user = if let [only] = mounts { self.user(&only.service) } else { None };
        let deployed =
            mounts.iter().find_map(|mount| self.deployed_permissions(&mount.service, &join_entry(&mount.target, path)));
        Candidates { local: self.local_permissions(&join_entry(source, path), user), deployed, user }
    }

    fn user(&self, service: &str) -> Option<User> {
        self.file_settings.get(service)?.user
    }

    fn local_permissions(&self, path: &str, user: Option<User>) -> Option<FilePermissions> {
        let permissions = self.files.permissions(path)?;
        if cfg!(target_os = "macos") {
            // Docker Desktop lets any user of a container access a file like its owner.
            let User { id, group } = user?;
            return Some(FilePermissions { owner: Owner { user: id, group: group.unwrap_or(id) }, ..permissions });
        }
        Some(permissions)
    }

    /// The permissions of a path in the deployed container, whether it is embedded or in a read-only volume.
    fn deployed_permissions(&self, service: &str, target: &str) -> Option<FilePermissions> {
        let container = &self.request.deployed.service(service)?.container;
        if let Some(file) = self.deployed_file(service, target) {
            return Some(FilePermissions { owner: file.owner, mode: file.mode });
        }
        if let Some(options) = container.tmpfs.get(target) {
            return Some(parse_tmpfs_options(options).unwrap_or(DEFAULT_EXECUTABLE));
        }

        let records =
            self.request.deployed.service_record(service).into_iter().flat_map(|record| &record.mounts.targets);
        for (root, record) in records {
            if let Some(permissions) = relative_path(target, root).and_then(|path| record.permissions.get(path)) {
                return Some(*permissions);
            }
        }

        // The engine creates the directories between a tmpfs and the files in it.
        let is_in_tmpfs = container.tmpfs.keys().any(|root| relative_path(target, root).is_some());
        let has_files = container.files.iter().any(|file| relative_path(&file.path, target).is_some());
        (is_in_tmpfs && has_files).then_some(DEFAULT_EXECUTABLE)
    }

    fn deployed_file(&self, service: &str, target: &str) -> Option<&File> {
        self.request.deployed.service(service)?.container.files.iter().find(|file| file.path == target)
    }

    fn is_edited(&self, file: EmbeddedFile<'_>) -> bool {
        let Some(deployed) = self.deployed_file(file.service, file.target) else { return false };
        // The content is also empty if the caller may not read it.
        let is_known = !file.is_secret && !deployed.content.is_empty();
        is_known && self.files.read(file.source).is_ok_and(|local| local.text != deployed.content)
    }

    /// The relative paths of a source and of the entries nearest to its top.
    fn list_entries(&self, source: &str, entries_max: usize) -> Vec<String> {
        let mut entries = Vec::new();
        let mut pending = VecDeque::from([String::new()]);
        while entries.len() < entries_max
            && let Some(path) = pending.pop_front()
        {
            let mut names = self.files.list(&join_entry(source, &path)).unwrap_or_default();
            names.retain(|name| name != ".git");
            names.stable_sort();
            pending.extend(names.iter().take(entries_max).map(|name| join_entry(&path, name)));
            entries.push(path);
        }
        entries
    }
}

/// A note about a path that some users cannot read, or whose local permissions are not applied. `fix` applies them.
fn describe(
    source: &str,
    candidates: Candidates,
    chosen: FilePermissions,
    fix: &str,
) -> Option<(NoteSeverity, String)> {
    let local = candidates.local?;
    if !local.is_restricted() && !chosen.is_restricted() {
        return None;
    }

    let path = printable(&format_path(source));
    let permissions = format!("the owner {} and the mode {:04o}", chosen.owner, chosen.mode);
    if chosen == local {
        let is_readable = candidates.user.is_some_and(|user| user.can_read(chosen));
        let text = format!("{path} has {permissions}, so a container that runs as another user cannot read it");
        return (!is_readable).then_some((NoteSeverity::Changed, text));
    }

    // A deployed default says nothing about whether the user has changed the local ones.
    let is_changed = local.is_restricted() && !is_default(chosen);
    let severity = if is_changed { NoteSeverity::ToDo } else { NoteSeverity::Changed };
    let text = format!("{path} keeps {permissions}, with which it is deployed; to apply those of this machine, {fix}");
    Some((severity, text))
}

fn format_tmpfs_options(permissions: FilePermissions) -> String {
    if permissions == DEFAULT_EXECUTABLE {
        return "ro".to_owned();
    }

    let FilePermissions { owner, mode } = permissions;
    format!("ro,mode={mode:04o},uid={},gid={}", owner.user, owner.group)
}

/// Parses the options that [`format_tmpfs_options`] has written.
fn parse_tmpfs_options(options: &str) -> Option<FilePermissions> {
    let (mode, owner) = options.strip_prefix("ro,mode=")?.split_once(",uid=")?;
    let owner = owner.replace(",gid=", ":").parse().ok()?;
    Some(FilePermissions { owner, mode: u32::from_str_radix(mode, 8).ok()? })
}

/// The prefix keeps a name that starts with `~` from meaning the home directory.
fn join_entry(directory: &str, path: &str) -> String {
    join(directory, &format!("./{path}"))
}

/// The part of a path below `root`, which is empty for `root` itself.
fn relative_path<'a>(path: &'a str, root: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(root)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_prefix('/') }
}
