//! Converts the Compose project in a checkout of a repository, on a server. Anyone who can push chooses the files, so
//! the conversion sees nothing else: every path outside the checkout is missing, as it would be in a clone on another
//! machine, and no variable is set.

use std::cell::RefCell;
use std::fs;
use std::path::{Path, PathBuf};

use orca_config::toml::{FileReadError, Problem, SourceFile, generated_projects};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::project::{ComposeFiles, DeployedProject};
use orca_model::spec::Project;

use crate::directory::choice::{self, ChoiceError, FoundFiles, Origin};
use crate::directory::{COMPOSE_FILES, OVERRIDE_FILES, ProjectDirectory, project_directory};
use crate::{EntryFilter, FileDigest, Files, ImportResult, PathKind, Request, SeedSource, listed_files};

const NOT_IN_REPOSITORY: &str = "it is not in the repository";

/// A Compose project in a checkout.
#[expect(missing_debug_implementations, reason = "the files contain secret values")]
pub struct CheckoutProject {
    request: Request,
    files: CheckoutDirectory,
    /// The absolute paths of the request's sources.
    paths: Vec<PathBuf>,
    /// The directory in which the files were found, unless the webhook lists them.
    searched: Option<CheckoutDirectory>,
}

/// A converted and parsed project. The directories in its seeds are inside the checkout.
#[expect(missing_debug_implementations, reason = "the files contain secret values")]
pub struct ConvertedCheckout {
    pub project: Project,
    pub imported: ImportResult,
}

#[derive(Debug, thiserror::Error)]
pub enum CheckoutError {
    #[error("the Compose project is invalid")]
    Invalid(Vec<Problem>),
    #[error("{path} cannot be read: {reason}")]
    Unreadable { path: String, reason: String },
    #[error("a push has no home directory for `{0}`; use an absolute path, or a path in the repository")]
    HomeDirectory(String),
    #[error("a path of the repository would be used as a path on a node; mount a directory of the repository instead")]
    CheckoutAsHostPath,
    #[error("{0} is a symbolic link that is broken or leaves the repository; remove it, or create it in the container")]
    ExternalLink(String),
    #[error("{0}; list the files in the `path` of the webhook, separated by colons, or deploy once with `-f`")]
    OtherFiles(#[from] ChoiceError),
}

/// The files of a checkout, relative to one of its directories.
struct CheckoutDirectory {
    /// Has no symbolic links, and neither has the directory in `unconfined`.
    root: PathBuf,
    unconfined: ProjectDirectory,
    /// The first path for which the conversion needed `~` to be expanded.
    home_path: RefCell<Option<String>>,
}

impl CheckoutProject {
    /// Finds the files that Compose would read in this directory of the checkout.
    pub fn find(root: &Path, directory: &Path) -> Result<Option<CheckoutProject>, CheckoutError> {
        let files = CheckoutDirectory::new(root, directory)?;
        let found = CheckoutProject::read(&files, &files.compose_file_names())?;
        Ok(found.map(|project| CheckoutProject { searched: Some(files), ..project }))
    }

    /// Reads these files, whose paths are relative to the root of the checkout. `None` if there are no names.
    pub fn of_files(root: &Path, names: &[String]) -> Result<Option<CheckoutProject>, CheckoutError> {
        CheckoutProject::read(&CheckoutDirectory::new(root, root)?, names)
    }

    fn read(files: &CheckoutDirectory, names: &[String]) -> Result<Option<CheckoutProject>, CheckoutError> {
        let Some(first) = names.first() else { return Ok(None) };

        let mut sources = Vec::new();
        for name in names {
            let source =
                files.read_decoded(name).map_err(|reason| CheckoutError::Unreadable { path: name.clone(), reason })?;
            sources.push(SourceFile { name: name.clone(), ..source });
        }

        let first = files.unconfined.directory.join(first);
        let default_name = orca_config::files::default_name(&first)
            .map_err(|error| CheckoutError::Unreadable { path: names[0].clone(), reason: error.why.join("; ") })?;
        let request = Request { sources, default_name: default_name.to_string(), ..Request::default() };
        let paths = names.iter().map(|name| files.unconfined.directory.join(name)).collect();
        let files = CheckoutDirectory::new(&files.root, project_directory(&first))?;
        Ok(Some(CheckoutProject { request, files, paths, searched: None }))
    }

    /// The directory to which the project's paths are relative.
    pub fn directory(&self) -> &Path {
        &self.files.unconfined.directory
    }

    pub fn name(&self) -> Result<String, CheckoutError> {
        crate::project_name(&self.request, &self.files).map_err(CheckoutError::Invalid)
    }

    /// Replaces the files that were found with those of the last deploy, if it has listed others.
    fn choose_files(&mut self, deployed: &DeployedProject) -> Result<ComposeFiles, CheckoutError> {
        let origin = match &self.searched {
            Some(directory) if !choice::has_variable(directory, &[], deployed) => Origin::Default,
            Some(_) | None => Origin::Listed,
        };
        let found = FoundFiles::new(&self.paths, Some(self.files.root.as_path()), origin);
        let chosen = found.choose(deployed, &|path| self.files.contains(path))?;

        if chosen.paths != found.files.paths
            && let Some(recorded) = CheckoutProject::read(&self.files, &chosen.paths)?
        {
            choice::check_name(&chosen, &self.name()?, &recorded.name()?)?;
            self.request = recorded.request;
        }
        Ok(chosen)
    }

    pub fn convert(mut self, deployed: DeployedProject) -> Result<ConvertedCheckout, CheckoutError> {
        let chosen = self.choose_files(&deployed)?;
        self.request.deployed = deployed;
        let files = &self.files;
        let mut imported = crate::import(&self.request, files).map_err(CheckoutError::Invalid)?;
        imported.record.selection.compose_files = Some(chosen);

        if let Some(path) = files.home_path.take() {
            return Err(CheckoutError::HomeDirectory(path));
        }
        if imported.text.contains(&*files.root.to_string_lossy()) {
            return Err(CheckoutError::CheckoutAsHostPath);
        }
        for source in imported.seeds.values() {
            if let SeedSource::Directory { path, excluded, .. } = source {
                files.check_links(Path::new(path), excluded)?;
            }
        }

        let name = format!("{} (converted)", self.request.sources[0].name);
        let source = SourceFile { name, text: imported.text.clone() };
        let mut projects = generated_projects(&[source], &|_, path| files.read_referenced_file(path))
            .map_err(CheckoutError::Invalid)?;
        Ok(ConvertedCheckout { project: projects.remove(0), imported })
    }
}

impl CheckoutDirectory {
    fn new(root: &Path, directory: &Path) -> Result<CheckoutDirectory, CheckoutError> {
        let root = fs::canonicalize(root).map_err(|error| unreadable(root, &error))?;
        let resolved = fs::canonicalize(directory).ok().filter(|resolved| resolved.starts_with(&root));
        let directory = resolved.ok_or_else(|| unreadable(directory, &NOT_IN_REPOSITORY))?;
        Ok(CheckoutDirectory { root, unconfined: ProjectDirectory { directory }, home_path: RefCell::default() })
    }

    fn compose_file_names(&self) -> Vec<String> {
        let listed = listed_files(self, &[]);
        if !listed.is_empty() {
            return listed;
        }

        let Some(main_file) = self.first_existing(&COMPOSE_FILES) else { return Vec::new() };
        std::iter::once(main_file).chain(self.first_existing(&OVERRIDE_FILES)).collect()
    }

    fn first_existing(&self, names: &[&str]) -> Option<String> {
        names.iter().find(|name| self.contains(name)).map(|name| (*name).to_owned())
    }

    /// Whether the path exists, and no part of it leaves the checkout. A path that leaves and returns would reveal
    /// which directories the server has.
    fn contains(&self, path: &str) -> bool {
        let mut resolved = self.unconfined.directory.clone();
        for component in Path::new(path).components() {
            match fs::canonicalize(resolved.join(component)) {
                Ok(next) if next.starts_with(&self.root) => resolved = next,
                Ok(_) | Err(_) => return false,
            }
        }
        !path.starts_with('~')
    }

    fn read_confined(
        &self,
        path: &str,
        read: fn(&ProjectDirectory, &str) -> Result<SourceFile, String>,
    ) -> Result<SourceFile, String> {
        if !self.contains(path) {
            return Err(NOT_IN_REPOSITORY.to_owned());
        }
        // The name is the one that `orca deploy` shows in the project's directory.
        Ok(SourceFile { name: format!("./{path}"), ..read(&self.unconfined, path)? })
    }

    fn read_referenced_file(&self, path: &str) -> Result<Vec<u8>, FileReadError> {
        match self.contains(path) {
            true => self.unconfined.bytes(path).map_err(FileReadError::Failed),
            false => Err(FileReadError::Absent),
        }
    }

    /// A checkout does not keep the target of a link that leaves it, so a copy of the link would differ from a clone's.
    fn check_links(&self, directory: &Path, excluded: &SortedSet<String>) -> Result<(), CheckoutError> {
        let directory = self.resolve_link(directory)?;
        let excluded: SortedSet<PathBuf> = excluded.iter().map(|path| directory.join(path)).collect();

        let mut pending = vec![directory];
        while let Some(path) = pending.pop() {
            if excluded.contains(&path) {
                continue;
            }
            if path.is_symlink() {
                self.resolve_link(&path)?;
            } else if path.is_dir() {
                for entry in fs::read_dir(&path).map_err(|error| unreadable(&path, &error))? {
                    pending.push(entry.map_err(|error| unreadable(&path, &error))?.path());
                }
            }
        }
        Ok(())
    }

    fn resolve_link(&self, path: &Path) -> Result<PathBuf, CheckoutError> {
        let resolved = fs::canonicalize(path).ok().filter(|resolved| resolved.starts_with(&self.root));
        let shown = path.strip_prefix(&self.root).unwrap_or(path);
        resolved.ok_or_else(|| CheckoutError::ExternalLink(shown.display().to_string()))
    }
}

impl Files for CheckoutDirectory {
    fn read(&self, path: &str) -> Result<SourceFile, String> {
        self.read_confined(path, ProjectDirectory::read)
    }

    fn read_decoded(&self, path: &str) -> Result<SourceFile, String> {
        self.read_confined(path, ProjectDirectory::read_decoded)
    }

    fn kind(&self, path: &str) -> PathKind {
        if self.contains(path) { self.unconfined.kind(path) } else { PathKind::Missing }
    }

    fn list(&self, path: &str) -> Option<Vec<String>> {
        self.contains(path).then(|| self.unconfined.list(path))?
    }

    fn fingerprint(&self, path: &str) -> Option<String> {
        self.contains(path).then(|| self.unconfined.fingerprint(path))?
    }

    fn digest_files(
        &self,
        path: &str,
        bytes_max: u64,
        filter: EntryFilter<'_>,
    ) -> Option<SortedMap<String, FileDigest>> {
        self.contains(path).then(|| self.unconfined.digest_files(path, bytes_max, filter))?
    }

    fn absolute(&self, path: &str) -> String {
        if path.starts_with('~') {
            self.home_path.borrow_mut().get_or_insert_with(|| path.to_owned());
            return format!("/{path}");
        }
        self.unconfined.absolute(path)
    }

    fn directory_name(&self) -> Option<String> {
        self.unconfined.directory_name()
    }

    fn variable(&self, _name: &str) -> Option<String> {
        None
    }
}

fn unreadable(path: &Path, reason: &dyn std::fmt::Display) -> CheckoutError {
    CheckoutError::Unreadable { path: path.display().to_string(), reason: reason.to_string() }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use tempfile::TempDir;

    use super::*;

    const PRIVATE_FILE: &str = "services: {private: {image: server-only}}\n";

    /// A checkout named `My.Shop`, beside files of the server.
    fn create_checkout() -> TempDir {
        let server = tempfile::tempdir().unwrap();
        let root = server.path().join("My.Shop");
        fs::create_dir_all(root.join("site")).unwrap();
        fs::create_dir(server.path().join("private")).unwrap();
        fs::write(server.path().join("private/compose.yaml"), PRIVATE_FILE).unwrap();
        fs::write(server.path().join("private/app.env"), "NAME=server-only\n").unwrap();
        fs::write(root.join("site/logo.png"), [0xff, 0xfe]).unwrap();
        fs::write(root.join("app.conf"), "committed").unwrap();
        symlink("../private", root.join("link")).unwrap();
        server
    }

    fn convert(server: &TempDir, text: &str) -> Result<ConvertedCheckout, CheckoutError> {
        let root = server.path().join("My.Shop");
        fs::write(root.join("compose.yaml"), text).unwrap();
        CheckoutProject::find(&root, &root)?.unwrap().convert(DeployedProject::default())
    }

    fn service_with(keys: &str) -> String {
        format!("services: {{web: {{image: web, {keys}}}}}\n")
    }

    #[test]
    fn a_checkout_converts_like_a_clone_and_keeps_its_permissions() {
        let server = create_checkout();
        let directory = fs::canonicalize(server.path().join("My.Shop")).unwrap();
        for name in ["app.conf", "site/logo.png"] {
            fs::set_permissions(directory.join(name), fs::Permissions::from_mode(0o600)).unwrap();
        }

        let text = service_with("volumes: ['./site:/site:ro', './app.conf:/app.conf:ro', 'db:/db', '/srv/a:/a']")
            + "volumes: {db: {}}\n";
        fs::write(directory.join("compose.yaml"), &text).unwrap();
        let sources = vec![SourceFile { name: "compose.yaml".to_owned(), text }];
        let mut request = Request { sources, default_name: "my-shop".to_owned(), ..Request::default() };
        let clone = ProjectDirectory { directory: directory.clone() };

        let first = crate::import(&request, &clone).unwrap();
        let source = SourceFile { name: "service.toml".to_owned(), text: first.text };
        let mut projects = generated_projects(&[source], &|_, _| Ok("committed".into())).unwrap();
        request.deployed.services = projects.remove(0).services;
        request.deployed.record = first.record;

        let checkout = CheckoutProject::find(&directory, &directory).unwrap().unwrap();
        let converted = checkout.convert(request.deployed.clone()).unwrap();
        let mut cloned = crate::import(&request, &clone).unwrap();
        let files = ComposeFiles { paths: vec!["compose.yaml".to_owned()], ..ComposeFiles::default() };
        cloned.record.selection.compose_files = Some(files);

        assert_eq!(converted.project.name.as_str(), "my-shop");
        assert_eq!(converted.imported.text, cloned.text);
        assert_eq!(converted.imported.seeds, cloned.seeds);
        assert_eq!(converted.imported.seeds, first.seeds);
        assert_eq!(converted.imported.record, cloned.record);
        assert!(serde_json::to_string(&converted.project).unwrap().contains("committed"));
    }

    #[test]
    fn a_push_uses_the_files_that_the_last_deploy_listed() {
        let server = create_checkout();
        let root = server.path().join("My.Shop");
        fs::write(root.join("compose.yaml"), service_with("command: [base]")).unwrap();
        fs::write(root.join("compose.override.yaml"), service_with("command: [debug]")).unwrap();
        fs::write(root.join("prod.yaml"), service_with("command: [production]")).unwrap();

        let names = ["compose.yaml".to_owned(), "prod.yaml".to_owned()];
        let listed = CheckoutProject::of_files(&root, &names).unwrap().unwrap();
        let first = listed.convert(DeployedProject::default()).unwrap().imported;
        let deployed = DeployedProject { record: first.record.clone(), ..DeployedProject::default() };
        let push = || CheckoutProject::find(&root, &root).unwrap().unwrap().convert(deployed.clone());

        let second = push().unwrap().imported;
        assert!(second.text.contains("production") && !second.text.contains("debug"), "{}", second.text);
        assert_eq!(second.record.selection, first.record.selection);

        fs::remove_file(root.join("prod.yaml")).unwrap();
        assert!(matches!(push(), Err(CheckoutError::OtherFiles(ChoiceError::Missing { .. }))));
    }

    #[test]
    fn no_key_reads_a_file_outside_the_checkout() {
        let server = create_checkout();
        let absolute = server.path().join("private").display().to_string();

        for directory in ["../private", "./link", "./site/../../private", absolute.as_str()] {
            for text in [
                format!("include: ['{directory}/compose.yaml']\n"),
                format!("services: {{web: {{extends: {{file: '{directory}/compose.yaml', service: private}}}}}}\n"),
                service_with(&format!("env_file: '{directory}/app.env'")),
                service_with(&format!("volumes: ['{directory}/app.env:/app.env:ro']")),
                service_with(&format!("volumes: ['{directory}:/a:ro']")),
                service_with(&format!("volumes: ['{directory}:/a']")),
                service_with("secrets: [a]") + &format!("secrets: {{a: {{file: '{directory}/app.env'}}}}\n"),
                service_with("configs: [a]") + &format!("configs: {{a: {{file: '{directory}/app.env'}}}}\n"),
            ] {
                let result = match convert(&server, &text) {
                    Ok(ConvertedCheckout { project, imported }) => {
                        assert!(imported.seeds.is_empty(), "{text}");
                        format!("{} {:?}", serde_json::to_string(&project).unwrap(), imported.secrets)
                    }
                    Err(error) => format!("{error:?}"),
                };
                assert!(!result.contains("server-only"), "{text}: {result}");
            }
        }
    }

    #[test]
    fn the_environment_and_the_home_directory_of_the_server_are_not_used() {
        let server = create_checkout();
        let converted = convert(&server, &service_with("command: ['${PATH:-unset}']")).unwrap();
        assert!(converted.imported.text.contains("[\"unset\"]"), "{}", converted.imported.text);

        let result = convert(&server, &service_with("volumes: ['~/data:/data']"));
        assert!(matches!(result, Err(CheckoutError::HomeDirectory(path)) if path == "~/data"));
    }

    #[test]
    fn a_copied_directory_must_not_have_a_link_that_leaves_the_checkout() {
        let server = create_checkout();
        symlink("../../private", server.path().join("My.Shop/site/more")).unwrap();

        let result = convert(&server, &service_with("volumes: ['./site:/site']"));
        assert!(matches!(result, Err(CheckoutError::ExternalLink(path)) if path == "site/more"));
    }

    #[test]
    fn utf_16_files_are_read_like_plain_ones_but_a_mounted_file_keeps_its_bytes() {
        let files = [
            (
                "compose.yaml",
                "name: shop\ninclude: [db.yaml]\nservices: {a: {image: 'a:${TAG}', env_file: a.env, \
                              volumes: ['./a.conf:/a.conf:ro']}}\n",
            ),
            ("db.yaml", "services: {db: {image: db}}\n"),
            (".env", "TAG=7\n"),
            ("a.env", "COLOUR=gr\u{fc}n\n"),
        ];
        let convert = |encode: fn(String) -> Vec<u8>| {
            let root = tempfile::tempdir().unwrap();
            for (name, text) in files {
                fs::write(root.path().join(name), encode(text.to_owned())).unwrap();
            }
            fs::write(root.path().join("a.conf"), "\u{feff}mounted").unwrap();
            let checkout = CheckoutProject::find(root.path(), root.path()).unwrap().unwrap();
            checkout.convert(DeployedProject::default()).unwrap().project
        };

        let plain = convert(String::into_bytes);
        let service = plain.services.values().next().unwrap();
        assert_eq!(service.env["COLOUR"].to_string(), "gr\u{fc}n");
        assert_eq!(service.container.files[0].content, "\u{feff}mounted");

        assert_eq!(convert(|text| format!("\u{feff}{text}").into_bytes()), plain);
        assert_eq!(
            convert(|text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()),
            plain
        );
    }
}
