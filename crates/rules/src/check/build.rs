//! Validation of builds. Targets, argument names and secret IDs become arguments of `docker build`, so none of them may
//! resemble an option or contain one of its separators.

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::git::gitops;
use orca_model::image::build::spec::{BuildRepo, BuildSpec};
use orca_model::paths::FILE_PATH_LENGTH_MAX;
use orca_model::secret::is_secret_name;
use orca_model::spec::Service;
use orca_model::template::SECRET_REFERENCE_PREFIX;

use super::process::is_env_name;
use super::{KeyPath, SpecValidator};

/// The limits of `args`, which are stored with every revision and passed on one command line.
const ARGS_MAX: usize = 256;
const ARGS_BYTES_MAX: usize = 64 << 10;
/// The limit of `dockerfile_inline`, which is stored with every revision.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// The limit of `secrets`, each of which is an in-memory file on the build node.
const SECRETS_MAX: usize = 32;
/// Maximum length of a target or a secret ID.
const NAME_LENGTH_MAX: usize = 128;
const NAME_HINT: &str = "use letters, digits, `_`, `.` and `-`, and do not start with `.` or `-`";

/// Validates a build that arrives without its project. The error describes the first problem.
pub fn build(build: &BuildSpec) -> Result<(), String> {
    let mut validator = SpecValidator::default();
    validator.check_build_keys(build);
    validator.errors.first().map_or(Ok(()), |error| Err(error.to_string()))
}

impl SpecValidator {
    pub(super) fn check_build(&mut self, service: &Service, build: &BuildSpec) {
        if service.registry.is_some() && !service.is_module() {
            self.add("registry", "`registry` has no effect with `build`")
                .with_hint("remove it; for a private base image, pull it on the nodes first")
                .point_at_key()
                .related_to(&["build"]);
        }
        self.check_build_keys(build);
    }

    fn check_build_keys(&mut self, build: &BuildSpec) {
        let BuildSpec { path, repo, dockerfile, dockerfile_inline, target, args, secrets, timeout } = build;
        for (key, path) in [("build.path", Some(path)), ("build.dockerfile", dockerfile.as_ref())] {
            if path.is_some_and(|path| !is_path(path)) {
                self.add(key, "this is not a valid file path");
            }
        }

        if let Some(text) = dockerfile_inline {
            self.check_count("build.dockerfile_inline", text.len(), INLINE_BYTES_MAX, "bytes in `dockerfile_inline`");
            if dockerfile.is_some() {
                self.add("build.dockerfile_inline", "a build can have `dockerfile` or `dockerfile_inline`, not both")
                    .with_hint("remove one of them")
                    .point_at_key();
            }
        }

        if let Some(BuildRepo { url: _, branch: _, credential }) = repo {
            if gitops::normalize_directory(path).is_some_and(|path| gitops::check_directory(path).is_err()) {
                self.add("build.path", "this is not a directory within the repository")
                    .with_hint("for example \"services/api\"");
            }
            if credential.as_deref().is_some_and(|name| !is_secret_name(name)) {
                self.add("build.credential", "this is not a valid secret name");
            }
        }

        if let Some(target) = target.as_deref().filter(|target| !is_name(target)) {
            self.add("build.target", format!("`{target}` is not a valid stage name")).with_hint(NAME_HINT);
        }

        self.check_build_arguments(args);
        self.check_build_secrets(secrets);
        self.check_duration(
            KeyPath::of("build.timeout_secs"),
            *timeout,
            Duration::from_secs(1),
            BuildSpec::TIMEOUT_MAX,
        );
    }

    fn check_build_arguments(&mut self, args: &SortedMap<String, String>) {
        self.check_count("build.args", args.len(), ARGS_MAX, "build arguments");
        let bytes = args.iter().map(|(name, value)| name.len() + value.len()).sum();
        self.check_count("build.args", bytes, ARGS_BYTES_MAX, "bytes of build arguments");
        for (name, value) in args.iter().take(ARGS_MAX) {
            let at = KeyPath::of("build.args").key(name.clone());
            if !is_env_name(name) {
                self.add_at(at, format!("`{name}` is not a valid argument name")).point_at_key();
            } else if value.contains('\0') {
                self.add_at(at, "a build argument cannot contain a NUL character");
            } else if value.contains(SECRET_REFERENCE_PREFIX) {
                self.add_at(at, "a secret cannot be a build argument, because the image records its arguments")
                    .with_hint(
                        "move it to `secrets`, and read it with `RUN --mount=type=secret,id=ID` in the Dockerfile",
                    );
            }
        }
    }

    /// Checks the map from the IDs that the Dockerfile uses to the names of secrets.
    fn check_build_secrets(&mut self, secrets: &SortedMap<String, String>) {
        self.check_count("build.secrets", secrets.len(), SECRETS_MAX, "build secrets");
        for (id, name) in secrets.iter().take(SECRETS_MAX) {
            let at = KeyPath::of("build.secrets").key(id.clone());
            if !is_name(id) {
                self.add_at(at, format!("`{id}` is not a valid secret ID")).with_hint(NAME_HINT).point_at_key();
            } else if !is_secret_name(name) {
                self.add_at(at, "this is not a valid secret name");
            }
        }
    }
}

fn is_path(text: &str) -> bool {
    (1..=FILE_PATH_LENGTH_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

fn is_name(text: &str) -> bool {
    text.len() <= NAME_LENGTH_MAX
        && text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}
