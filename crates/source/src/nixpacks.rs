//! Generates a Dockerfile with the `nixpacks` program.
//!
//! The program works on a temporary copy of the context, so it sees exactly the files that are built and changes none of
//! the user's. Its configuration can name any path, for reading and for writing. A server therefore runs it as `nobody`.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, lchown, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use orca_model::collections::SortedMap;
use orca_model::image::build::Entry;
use serde::Deserialize;

use crate::error::SourceError;
use crate::ignore::Ignore;
use crate::tree::{self, Entries, PermissionSource};

/// The directory of the context in which the generated Dockerfile expects its files.
pub const DIRECTORY: &str = ".nixpacks";
/// The timeout of one `nixpacks` run. A run only reads a few files, which takes milliseconds.
const RUN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Larger files are empty in the temporary copy. `nixpacks` reads only source files, manifests and lock files.
const COPIED_BYTES_MAX: u64 = 16 << 20;
/// The limit on the program's output, and on the total size of the files that it generates.
const OUTPUT_BYTES_MAX: usize = 4 << 20;
/// The user and group ID of `nobody`.
const UNPRIVILEGED_ID: u32 = 65534;
const OVERRIDE_HINT: &str = "add a Dockerfile, or describe the build in nixpacks.toml";

#[derive(Debug)]
pub struct Input<'a> {
    pub root: &'a Path,
    pub entries: &'a Entries,
    pub args: &'a SortedMap<String, String>,
    /// Names BuildKit's cache directories. The default depends on the temporary path.
    pub cache_key: String,
    pub is_untrusted: bool,
}

#[derive(Debug)]
pub struct Generated {
    pub dockerfile: String,
    /// The files that the Dockerfile copies, by their paths in the context.
    pub files: SortedMap<String, Vec<u8>>,
    /// The plan as the program displays it.
    pub summary: String,
}

/// The part of the output of `nixpacks plan` that is needed here.
#[derive(Debug, Deserialize)]
struct Plan {
    #[serde(default)]
    variables: SortedMap<String, String>,
    #[serde(default)]
    phases: SortedMap<String, serde::de::IgnoredAny>,
    #[serde(default, rename = "staticAssets")]
    assets: SortedMap<String, String>,
}

struct Runner<'a> {
    program: &'a Path,
    directory: &'a Path,
    args: &'a SortedMap<String, String>,
    user: Option<u32>,
}

/// Finds the program in a list of directories such as `PATH`.
pub fn find(search_path: &OsStr) -> Result<PathBuf, SourceError> {
    let mut candidates = std::env::split_paths(search_path).map(|directory| directory.join("nixpacks"));
    candidates.find(|path| path.is_absolute() && path.is_file()).ok_or_else(|| {
        SourceError::new("there is no Dockerfile, and `nixpacks`, which generates one, is not installed")
            .fix("add a Dockerfile, or install the program: cargo install nixpacks --version 1.41.0 --locked")
    })
}

pub fn generate(program: &Path, input: &Input<'_>) -> Result<Generated, SourceError> {
    let user = (input.is_untrusted && rustix::process::geteuid().is_root()).then_some(UNPRIVILEGED_ID);
    let temporary = copy_context(input, user)
        .map_err(|error| SourceError::new("the source cannot be copied for nixpacks").why(error.to_string()))?;

    let runner = Runner { program, directory: temporary.path(), args: input.args, user };
    let plan: Plan = serde_json::from_str(&runner.run(&["plan", "app"])?)
        .map_err(|error| SourceError::new("nixpacks printed an invalid plan").why(error.to_string()))?;
    if plan.phases.is_empty() {
        return Err(SourceError::new("there is no Dockerfile, and nixpacks detected no language").fix(OVERRIDE_HINT));
    }

    if let Some(name) = plan.assets.keys().find(|name| name.split('/').any(|part| matches!(part, "" | ".."))) {
        return Err(SourceError::new(format!("the static asset `{name}` is outside the build context"))
            .fix("give it a relative name in nixpacks.toml"));
    }

    let output = runner.run(&["build", "app", "--out", "out", "--cache-key", &input.cache_key])?;
    // In this case the generated Dockerfile expects the subdirectory as its build context.
    if let Some(directory) = output.lines().find_map(|line| line.strip_prefix("Using subdirectory ")) {
        return Err(SourceError::new(format!("nixpacks found the application in the subdirectory {directory}"))
            .fix("set `path` in `[service.build]` to that directory"));
    }

    let mut files = read_generated_files(&temporary.path().join("out"))?;
    // This script has a random image name, which would make every build context look changed.
    files.remove(&format!("{DIRECTORY}/build.sh"));
    let dockerfile = files.remove(&format!("{DIRECTORY}/Dockerfile"));
    let dockerfile =
        dockerfile.ok_or_else(|| SourceError::new("nixpacks generated no Dockerfile").fix(OVERRIDE_HINT))?;
    let dockerfile = with_arg_defaults(&String::from_utf8_lossy(&dockerfile), &plan.variables, input.args)?;
    let summary = output.split("Saved output to:").next().unwrap_or_default().trim().to_owned();
    Ok(Generated { dockerfile, files, summary })
}

/// Copies the context to `app` in a new temporary directory, without the links that lead out of it.
fn copy_context(input: &Input<'_>, user: Option<u32>) -> io::Result<tempfile::TempDir> {
    let private = fs::Permissions::from_mode(0o700);
    let temporary = tempfile::Builder::new().prefix("orca-nixpacks-").permissions(private).tempdir()?;
    let app = temporary.path().join("app");
    fs::create_dir(&app)?;

    for (path, entry) in input.entries {
        let original = input.root.join(path);
        let copy = app.join(path);

        match entry {
            Entry::Directory { .. } => fs::create_dir(&copy)?,
            Entry::File { mode, size, .. } => {
                let mut file = File::create(&copy)?;
                if *size <= COPIED_BYTES_MAX {
                    io::copy(&mut tree::open(&original)?, &mut file)?;
                }
                file.set_permissions(fs::Permissions::from_mode(*mode))?;
            }
            Entry::Link { target } if !target.starts_with('/') && resolves_within(&original, input.root) => {
                symlink(target, &copy)?
            }
            Entry::Link { .. } => continue,
        }

        lchown(&copy, user, user)?;
    }

    lchown(&app, user, user)?;
    lchown(temporary.path(), user, user)?;
    Ok(temporary)
}

fn resolves_within(link: &Path, root: &Path) -> bool {
    fs::canonicalize(link).is_ok_and(|resolved| resolved.starts_with(root))
}

impl Runner<'_> {
    /// Returns the standard output of a successful run.
    fn run(&self, arguments: &[&str]) -> Result<String, SourceError> {
        let (succeeded, output, errors) = self.execute(arguments).map_err(|error| {
            let failure = SourceError::new(format!("cannot run {}", self.program.display())).why(error.to_string());
            match self.user {
                Some(_) => failure.fix("install it in /usr/local/bin, where the user `nobody` can run it"),
                None => failure,
            }
        })?;

        if succeeded {
            return Ok(output);
        }

        let causes = errors.lines().map(str::trim).filter(|line| !line.is_empty()).take(10);
        Err(causes.fold(SourceError::new("nixpacks cannot generate a Dockerfile"), SourceError::why).fix(OVERRIDE_HINT))
    }

    /// Returns whether the program succeeded, its standard output and its standard error.
    fn execute(&self, arguments: &[&str]) -> io::Result<(bool, String, String)> {
        let output = tempfile::NamedTempFile::new()?;
        let errors = tempfile::NamedTempFile::new()?;

        let mut command = Command::new(self.program);
        command.args(arguments).current_dir(self.directory).env_clear().env("NO_COLOR", "1");
        command.args(self.args.iter().map(|(name, value)| format!("--env={name}={value}")));
        command.stdin(Stdio::null()).stdout(output.reopen()?).stderr(errors.reopen()?);
        if let Some(user) = self.user {
            command.uid(user).gid(user);
        }

        let mut child = command.spawn()?;
        let deadline = Instant::now() + RUN_TIMEOUT;

        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }
            if Instant::now() >= deadline {
                child.kill()?;
                child.wait()?;
                return Err(io::Error::other(format!("it did not finish within {} s", RUN_TIMEOUT.as_secs())));
            }
            std::thread::sleep(POLL_INTERVAL);
        };

        Ok((status.success(), read_output(output.path())?, read_output(errors.path())?))
    }
}

/// Reads the generated files.
fn read_generated_files(directory: &Path) -> Result<SortedMap<String, Vec<u8>>, SourceError> {
    let mut files = SortedMap::new();
    let mut remaining = OUTPUT_BYTES_MAX;
    for (path, entry) in tree::list(directory, &Ignore::default(), PermissionSource::Git)? {
        if matches!(entry, Entry::File { .. }) && Path::new(&path).starts_with(DIRECTORY) {
            let bytes = tree::read(&directory.join(&path), remaining)
                .map_err(|error| SourceError::unreadable(&path, &error))?;
            remaining -= bytes.len();
            files.insert(path, bytes);
        }
    }

    Ok(files)
}

fn read_output(path: &Path) -> io::Result<String> {
    tree::read(path, OUTPUT_BYTES_MAX).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// `nixpacks` would pass its variables to `docker build` as arguments. This writes them into the Dockerfile instead,
/// except for those that the build passes anyway.
fn with_arg_defaults(
    dockerfile: &str,
    variables: &SortedMap<String, String>,
    args: &SortedMap<String, String>,
) -> Result<String, SourceError> {
    if variables.is_empty() {
        return Ok(dockerfile.to_owned());
    }

    let mut declaration = "\nARG".to_owned();
    let mut defaults = String::new();
    for (name, value) in variables {
        declaration.extend([" ", name.as_str()]);
        defaults.extend(["\nARG ", name.as_str()]);
        if args.contains_key(name) {
            continue;
        }
        if value.contains(['\n', '\r']) {
            return Err(SourceError::new(format!("the nixpacks variable `{name}` contains a line break"))
                .fix("move it to `args` in `[service.build]`"));
        }
        let escaped = value.replace('\\', "\\\\").replace('"', "\\\"").replace('$', "\\$");
        defaults.extend(["=\"", escaped.as_str(), "\""]);
    }

    if !dockerfile.contains(&declaration) {
        return Err(SourceError::new("this version of nixpacks is not supported").fix("install nixpacks 1.41.0"));
    }

    Ok(dockerfile.replacen(&declaration, &defaults, 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn string_map(pairs: &[(&str, &str)]) -> SortedMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn variables_become_defaults_unless_the_build_passes_them() {
        let variables = string_map(&[("A", r#"$x "y" \"#), ("B", "one\ntwo")]);
        let dockerfile = "FROM base\nARG A B\nENV A=$A B=$B\n";
        let expected = "FROM base\nARG A=\"\\$x \\\"y\\\" \\\\\"\nARG B\nENV A=$A B=$B\n";
        assert_eq!(with_arg_defaults(dockerfile, &variables, &string_map(&[("B", "")])).unwrap(), expected);
        assert!(with_arg_defaults(dockerfile, &variables, &string_map(&[])).unwrap_err().message.contains("`B`"));
    }

    #[test]
    fn a_missing_program_is_an_error_with_the_next_step() {
        let empty = tempfile::tempdir().unwrap();
        let error = find(empty.path().as_os_str()).unwrap_err();
        assert!(error.message.contains("not installed") && error.fix[0].contains("cargo install"), "{error:?}");
    }
}
