//! Assembles a build context from a directory, its ignore file and a Dockerfile.
//!
//! The Dockerfile may be ignored, outside the context or generated. It is therefore always added as a copy in a reserved
//! directory, with an ignore file of its own. That file hides the copy from `COPY`, and keeps Docker from applying the
//! context's `.dockerignore` to files that have been filtered already.

use std::fs;
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};

use orca_model::collections::SortedMap;
use orca_model::id::ServiceName;
use orca_model::image::build::{Entry, Manifest};
use orca_model::spec::BuildSpec;
use serde::{Deserialize, Serialize};

use crate::error::SourceError;
use crate::ignore::{Ignore, IgnoreFile};
use crate::tree::{self, PermissionSource};
use crate::{copied, nixpacks, sensitive};

const DOCKERFILE: &str = "Dockerfile";
/// The limit for a Dockerfile and for an ignore file.
pub const DOCKERFILE_BYTES_MAX: usize = 256 << 10;
pub(crate) const RESERVED_DIRECTORY: &str = ".orca-build";
/// Files that describe the deployment. Changing the number of replicas must not rebuild the image.
const PROJECT_FILES: [&str; 10] = [
    "service.toml",
    "cluster.toml",
    "compose.yaml",
    "compose.yml",
    "compose.override.yaml",
    "compose.override.yml",
    "docker-compose.yaml",
    "docker-compose.yml",
    "docker-compose.override.yaml",
    "docker-compose.override.yml",
];
/// A generated Dockerfile copies the whole context, and installs the dependencies itself.
const IGNORED_WITH_NIXPACKS: &str = "**/node_modules\n**/__pycache__\n.venv\ntarget\n.env\n.env.local\n.env.*.local";

/// The source code of one service.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    pub service: &'a ServiceName,
    pub build: &'a BuildSpec,
    /// The directory to which the build's `path` is relative.
    pub directory: &'a Path,
    /// The root of an untrusted Git checkout. Nothing outside it is read.
    pub checkout_root: Option<&'a Path>,
}

/// Everything that a build reads, except for its arguments and secrets.
#[derive(Debug, Serialize, Deserialize)]
pub struct Context {
    pub manifest: Manifest,
    /// The build plan that nixpacks printed, if it generated the Dockerfile.
    pub generated: Option<String>,
    /// A description of each env file and private key that the image would contain.
    pub copied_secrets: Vec<String>,
    root: PathBuf,
    /// The files of the manifest that are not on disk.
    in_memory_files: SortedMap<String, Vec<u8>>,
}

impl Context {
    /// Whether the context has this file or directory, given by its canonical path.
    pub fn contains(&self, path: &Path) -> bool {
        let inner = path.strip_prefix(&self.root).ok().and_then(Path::to_str);
        inner.is_some_and(|inner| inner.is_empty() || self.manifest.entries.contains_key(inner))
    }

    /// Opens a file of the manifest. Its content may have changed since, so the receiver must verify it.
    pub fn open(&self, path: &str) -> Result<Box<dyn Read + Send>, SourceError> {
        if !matches!(self.manifest.entries.get(path), Some(Entry::File { .. })) {
            return Err(SourceError::new(format!("{path} is not a file of the build context")));
        }
        if let Some(bytes) = self.in_memory_files.get(path) {
            return Ok(Box::new(Cursor::new(bytes.clone())));
        }
        Ok(Box::new(tree::open(&self.root.join(path)).map_err(|error| SourceError::unreadable(path, &error))?))
    }
}

/// Lists and hashes the context, and generates a Dockerfile if it has none.
pub fn read(request: Request<'_>) -> Result<Context, SourceError> {
    let Request { service, build, directory, checkout_root } = request;
    let root = request.resolve(&directory.join(&build.path)).map_err(|error| {
        SourceError::unreadable(&build.path, &error).fix("correct `path` in `[service.build]`; it names a directory")
    })?;

    let name = build.dockerfile.as_deref().unwrap_or_else(|| default_dockerfile(&root));
    let dockerfile = match &build.dockerfile_inline {
        Some(text) => Some(text.clone()),
        None => request.read_text(&root, name)?,
    };
    if dockerfile.is_none() && (build.dockerfile.is_some() || build.target.is_some()) {
        return Err(SourceError::new(format!("there is no {name} in {}", build.path))
            .fix("correct `dockerfile` in `[service.build]`; it is relative to the build's `path`"));
    }

    if dockerfile.is_none() && !build.secrets.is_empty() {
        return Err(SourceError::new(format!("the build has secrets, but there is no {name} in {}", build.path))
            .why("a generated Dockerfile cannot read them")
            .fix("add a Dockerfile with `RUN --mount=type=secret,id=ID`, or remove `secrets`"));
    }

    // Docker reads only the paths that are copied, so an unreadable or huge directory beside them is not an error.
    let mut entries = request.list_entries(&root, name, dockerfile.as_deref(), "").or_else(|error| {
        let Some(ignore_patterns) = dockerfile.as_deref().and_then(copied::ignore_patterns) else { return Err(error) };
        request.list_entries(&root, name, dockerfile.as_deref(), &ignore_patterns)
    })?;

    let (dockerfile, mut in_memory_files, generated) = match dockerfile {
        Some(text) => (text, SortedMap::new(), None),
        None => {
            let program = nixpacks::find(&std::env::var_os("PATH").unwrap_or_default())?;
            let cache_key = format!("{}_{}", service.project, service.service);
            let is_untrusted = checkout_root.is_some();
            let input = nixpacks::Input { root: &root, entries: &entries, args: &build.args, cache_key, is_untrusted };
            let nixpacks::Generated { dockerfile, files, summary } = nixpacks::generate(&program, &input)?;
            (dockerfile, files, Some(summary))
        }
    };

    let ignore_file = request.read_ignore_file(&root, name)?;
    let input =
        sensitive::Input { root: &root, entries: &entries, build, dockerfile: &dockerfile, ignore_file: &ignore_file };
    let copied_secrets = sensitive::describe_copied_secrets(&input);

    let copy = format!("{RESERVED_DIRECTORY}/{DOCKERFILE}");
    in_memory_files.insert(format!("{copy}.dockerignore"), format!("{RESERVED_DIRECTORY}\n").into_bytes());
    in_memory_files.insert(copy.clone(), dockerfile.into_bytes());

    for (path, bytes) in &in_memory_files {
        for (end, _) in path.match_indices('/') {
            entries.insert(path[..end].to_owned(), Entry::Directory { mode: 0o755 });
        }
        entries.insert(path.clone(), tree::in_memory_entry(bytes));
    }

    let manifest = Manifest { dockerfile: copy, entries: entries.into_iter().collect() };
    manifest.check().map_err(SourceError::new)?;
    Ok(Context { manifest, generated, copied_secrets, root, in_memory_files })
}

/// Docker also accepts the name in lower case.
pub fn default_dockerfile(directory: &Path) -> &'static str {
    [DOCKERFILE, "dockerfile"].into_iter().find(|name| directory.join(name).is_file()).unwrap_or(DOCKERFILE)
}

impl Request<'_> {
    /// Resolves the links in a path. Git's own files are not part of a checkout, because they may contain credentials.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let resolved = fs::canonicalize(path)?;
        if let Some(checkout) = self.checkout_root {
            let inner = resolved.strip_prefix(fs::canonicalize(checkout)?);
            if !inner.is_ok_and(|inner| inner.iter().all(|part| part != ".git")) {
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, "it is outside the repository"));
            }
        }
        Ok(resolved)
    }

    /// Reads a Dockerfile or an ignore file, if it exists.
    fn read_text(&self, root: &Path, name: &str) -> Result<Option<String>, SourceError> {
        match self.resolve(&root.join(name)).and_then(|path| tree::read(&path, DOCKERFILE_BYTES_MAX)) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(SourceError::unreadable(name, &error)),
        }
    }

    /// The ignore file that applies to the Dockerfile `name`. One that does not exist is empty.
    fn read_ignore_file(&self, root: &Path, name: &str) -> Result<IgnoreFile, SourceError> {
        let name = format!("{name}.dockerignore");
        if let Some(text) = self.read_text(root, &name)? {
            return Ok(IgnoreFile { name, text });
        }

        let name = ".dockerignore".to_owned();
        let text = self.read_text(root, &name)?.unwrap_or_default();
        Ok(IgnoreFile { name, text })
    }

    /// Lists the entries of the context that are not ignored. `name` and `dockerfile` are the Dockerfile's name and text.
    fn list_entries(
        &self,
        root: &Path,
        name: &str,
        dockerfile: Option<&str>,
        initial_patterns: &str,
    ) -> Result<tree::Entries, SourceError> {
        let permission_source =
            if self.checkout_root.is_some() { PermissionSource::Git } else { PermissionSource::OnDisk };
        tree::list(root, &self.ignore_rules(root, name, dockerfile, initial_patterns)?, permission_source)
    }

    /// Combines `initial_patterns`, Orca's defaults, the user's patterns and the paths that are never included, in this
    /// order. Later patterns override earlier ones.
    fn ignore_rules(
        &self,
        root: &Path,
        name: &str,
        dockerfile: Option<&str>,
        initial_patterns: &str,
    ) -> Result<Ignore, SourceError> {
        let instructions = dockerfile.unwrap_or_default();
        let mut ignore = Ignore::default();
        ignore.extend(initial_patterns).map_err(|error| SourceError::new(error.to_string()))?;
        if !instructions.split(|c: char| !c.is_ascii_alphanumeric()).any(|word| word == "git") {
            ignore.exclude(".git");
        }

        if let Ok(directory) = fs::canonicalize(self.directory)
            && let Ok(inner) = directory.strip_prefix(root)
        {
            for file in PROJECT_FILES.into_iter().filter(|file| !instructions.contains(*file)) {
                ignore.exclude(&inner.join(file).to_string_lossy());
            }
        }

        if dockerfile.is_none() {
            ignore.extend(IGNORED_WITH_NIXPACKS).map_err(|error| SourceError::new(error.to_string()))?;
        }

        let file = self.read_ignore_file(root, name)?;
        ignore
            .extend(&file.text)
            .map_err(|error| SourceError::new(format!("{} is not valid", file.name)).why(error.to_string()))?;

        ignore.exclude(RESERVED_DIRECTORY);
        if dockerfile.is_none() {
            ignore.exclude(nixpacks::DIRECTORY);
        }
        if self.checkout_root.is_some() {
            ignore.exclude(".git");
        }

        Ok(ignore)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use orca_model::image::build::BYTES_MAX;

    use super::*;

    fn write(root: &Path, files: &[(&str, &str)]) {
        for (path, text) in files {
            let path = root.join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
    }

    fn read_at(directory: &Path, build: &BuildSpec, checkout_root: Option<&Path>) -> Result<Context, SourceError> {
        read(Request { service: &"shop/web".parse().unwrap(), build, directory, checkout_root })
    }

    fn paths(context: &Context) -> String {
        let paths = context.manifest.entries.keys().filter(|path| !path.starts_with(RESERVED_DIRECTORY));
        paths.cloned().collect::<Vec<_>>().join(" ")
    }

    fn build_with_dockerfile(name: &str) -> BuildSpec {
        BuildSpec { path: "app".to_owned(), dockerfile: Some(name.to_owned()), ..BuildSpec::default() }
    }

    fn read_content(context: &Context, path: &str) -> String {
        io::read_to_string(context.open(path).unwrap()).unwrap()
    }

    fn read_manifest(directory: &Path) -> Manifest {
        read_at(directory, &BuildSpec::default(), None).unwrap().manifest
    }

    #[test]
    fn the_manifest_has_the_included_files_their_parents_and_links() {
        let tree = tempfile::tempdir().unwrap();
        let ignore = "Dockerfile\n.dockerignore\nlogs\ndata\n!data/keep/*.txt";
        write(tree.path(), &[("Dockerfile", "FROM a"), (".dockerignore", ignore), ("run", "abc"), ("logs/a", "")]);
        write(tree.path(), &[("data/keep/a.txt", ""), ("data/keep/b.db", ""), ("data/other/c.txt", "")]);
        fs::set_permissions(tree.path().join("run"), fs::Permissions::from_mode(0o750)).unwrap();
        symlink("logs", tree.path().join("link")).unwrap();
        let context = read_at(tree.path(), &BuildSpec::default(), None).unwrap();
        assert_eq!(paths(&context), "data data/keep data/keep/a.txt link run");
        let sha256 = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad".to_owned();
        assert_eq!(context.manifest.entries["run"], Entry::File { mode: 0o750, size: 3, sha256 });
        assert_eq!(context.manifest.entries["link"], Entry::Link { target: "logs".to_owned() });

        assert_eq!(read_content(&context, &context.manifest.dockerfile), "FROM a");
        assert_eq!(read_content(&context, "run"), "abc");
        assert!(["logs/a", "link", "link/a"].iter().all(|path| context.open(path).is_err()));
    }

    #[test]
    fn the_manifest_changes_with_every_input_and_with_nothing_else() {
        let tree = tempfile::tempdir().unwrap();

        write(tree.path(), &[("Dockerfile", "FROM a"), (".dockerignore", "Dockerfile\n*.log"), ("a", "1")]);
        let first = read_manifest(tree.path());
        write(tree.path(), &[("a", "1"), ("a.log", ""), ("service.toml", ""), (".git/HEAD", "")]);
        assert_eq!(read_manifest(tree.path()), first);

        for file in [("a", "2"), ("Dockerfile", "FROM b"), ("b", "")] {
            let before = read_manifest(tree.path());
            write(tree.path(), &[file]);
            assert_ne!(read_manifest(tree.path()), before, "{file:?}");
        }
    }

    #[test]
    fn project_files_and_git_are_included_only_on_request() {
        let tree = tempfile::tempdir().unwrap();
        write(tree.path(), &[("service.toml", ""), (".git/HEAD", ""), ("app/service.toml", "")]);

        for (dockerfile, ignore, expected) in [
            ("COPY . .", "", "app app/service.toml"),
            ("COPY service.toml .", "", "app app/service.toml service.toml"),
            ("RUN git describe", "", ".git .git/HEAD app app/service.toml"),
            ("COPY . .", "!.git", ".git .git/HEAD app app/service.toml"),
        ] {
            write(
                tree.path(),
                &[("Dockerfile", dockerfile), (".dockerignore", &format!("Docker*\n.docker*\n{ignore}"))],
            );
            assert_eq!(paths(&read_at(tree.path(), &BuildSpec::default(), None).unwrap()), expected, "{dockerfile}");
        }
    }

    #[test]
    fn a_dockerfile_outside_the_context_brings_its_own_ignore_file() {
        let tree = tempfile::tempdir().unwrap();
        write(tree.path(), &[("web.docker", "FROM a"), ("web.docker.dockerignore", "a")]);
        write(tree.path(), &[("app/.dockerignore", "b"), ("app/a", ""), ("app/b", "")]);

        assert_eq!(
            paths(&read_at(tree.path(), &build_with_dockerfile("../web.docker"), None).unwrap()),
            ".dockerignore b"
        );

        assert_eq!(
            read_at(tree.path(), &build_with_dockerfile("web.docker"), None).unwrap_err().message,
            "there is no web.docker in app"
        );
    }

    #[test]
    fn nothing_outside_a_checkout_is_read() {
        let tree = tempfile::tempdir().unwrap();
        write(
            tree.path(),
            &[("outside/Dockerfile", "FROM a"), ("repo/Dockerfile", "RUN git"), ("repo/.git/config", "")],
        );

        let repo = tree.path().join("repo");
        symlink("../outside", repo.join("link")).unwrap();
        fs::set_permissions(repo.join("Dockerfile"), fs::Permissions::from_mode(0o600)).unwrap();
        let context = read_at(&repo, &BuildSpec::default(), Some(&repo)).unwrap();
        assert_eq!(paths(&context), "Dockerfile link");
        assert!(matches!(context.manifest.entries["Dockerfile"], Entry::File { mode: 0o644, .. }));
        let contexts = ["..", "link", ".git"].map(|path| BuildSpec { path: path.to_owned(), ..BuildSpec::default() });
        let dockerfiles = ["link/Dockerfile", ".git/config"]
            .map(|name| BuildSpec { dockerfile: Some(name.to_owned()), ..BuildSpec::default() });
        for build in contexts.iter().chain(&dockerfiles) {
            assert_eq!(read_at(&repo, build, Some(&repo)).unwrap_err().why, ["it is outside the repository"]);
        }
    }

    #[test]
    fn files_from_windows_and_a_lower_case_dockerfile_are_read() {
        let tree = tempfile::tempdir().unwrap();
        write(tree.path(), &[("dockerfile", "\u{feff}FROM a\r\n"), (".dockerignore", "\u{feff}a b\r\n*ocker*\r\n")]);
        write(tree.path(), &[("a b", ""), ("c d", "")]);
        assert_eq!(paths(&read_at(tree.path(), &BuildSpec::default(), None).unwrap()), "c d");
    }

    #[test]
    fn an_inline_dockerfile_replaces_the_file() {
        let tree = tempfile::tempdir().unwrap();
        write(tree.path(), &[("Dockerfile", "FROM a")]);
        let build = BuildSpec { dockerfile_inline: Some("FROM b".to_owned()), ..BuildSpec::default() };
        let context = read_at(tree.path(), &build, None).unwrap();
        assert_eq!(read_content(&context, &context.manifest.dockerfile), "FROM b");
    }

    #[test]
    fn env_files_and_private_keys_in_the_image_are_named_with_their_ignore_line() {
        let tree = tempfile::tempdir().unwrap();
        let key = format!("-----BEGIN {0}-----\nAAAA\n-----END {0}-----\n", "EC PRIVATE KEY");
        write(tree.path(), &[("Dockerfile", "FROM a\nCOPY . ."), (".env", "API_KEY=1"), (".env.example", "A=")]);
        write(tree.path(), &[(".env.production", "PUBLIC_URL=https://example.com")]);
        write(tree.path(), &[("tls/site.pem", &key), ("tls/ca.pem", "-----BEGIN CERTIFICATE-----")]);

        let copied_secrets = read_at(tree.path(), &BuildSpec::default(), None).unwrap().copied_secrets;
        assert_eq!(copied_secrets.len(), 2, "{copied_secrets:?}");
        assert!(copied_secrets[0].contains("add the line `.env` to .dockerignore"), "{copied_secrets:?}");
        assert!(copied_secrets[1].contains("the private key tls/site.pem"), "{copied_secrets:?}");

        write(tree.path(), &[(".dockerignore", ".env\n!tls/site.pem\n")]);
        assert_eq!(read_at(tree.path(), &BuildSpec::default(), None).unwrap().copied_secrets, Vec::<String>::new());
    }

    #[test]
    fn build_secrets_need_a_dockerfile() {
        let tree = tempfile::tempdir().unwrap();
        let build = BuildSpec { secrets: [("id".to_owned(), "KEY".to_owned())].into(), ..BuildSpec::default() };
        assert!(read_at(tree.path(), &build, None).unwrap_err().message.contains("has secrets"));
    }

    #[test]
    fn a_directory_that_is_not_copied_cannot_fail_the_build() {
        let tree = tempfile::tempdir().unwrap();
        write(tree.path(), &[("Dockerfile", "FROM a\nCOPY src/ *.json /app/"), (".dockerignore", "src/b")]);
        write(tree.path(), &[("src/a", ""), ("src/b", ""), ("package.json", ""), ("data/c", "")]);
        fs::File::create(tree.path().join("data/disk.img")).unwrap().set_len(BYTES_MAX + 1).unwrap();
        assert_eq!(paths(&read_at(tree.path(), &BuildSpec::default(), None).unwrap()), "package.json src src/a");
    }

    #[test]
    fn an_oversized_context_is_refused_before_it_is_read() {
        let tree = tempfile::tempdir().unwrap();
        write(tree.path(), &[("Dockerfile", "FROM a")]);
        fs::File::create(tree.path().join("disk.img")).unwrap().set_len(BYTES_MAX + 1).unwrap();
        let error = read_at(tree.path(), &BuildSpec::default(), None).unwrap_err();
        assert!(error.message.contains("4 GiB") && error.why[0].contains("disk.img"), "{error:?}");
    }
}
