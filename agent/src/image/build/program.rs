//! Runs `docker build` with BuildKit. The process gets its own environment and client configuration, so a build has none
//! of the variables of the Orca process, and only an admin's build has the node's registry logins. No entitlement is
//! requested, so the engine refuses host networking and privileged steps. Secrets are passed as environment variables.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{env, io};

use aws_lc_rs::digest::{Context, SHA256};
use orca_wire::Stream;
use orca_wire::message::build::{Job, NodeMessage};
use tokio::fs;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::error::BuildError;
use super::module::RESULT_FILE;
use crate::docker::redact_secrets;
use crate::image::login::config_file;
use crate::process_group::ProcessGroup;

const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The client needs these to request registry tokens. They do not reach the build's steps.
const INHERITED_VARIABLES: [&str; 6] =
    ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy"];
/// The first client with `--secret id=ID,env=NAME`.
const VERSION_MIN: u32 = 20;
/// From this version, the client needs the buildx plugin for BuildKit.
const VERSION_BUILDX: u32 = 23;
/// How long the client may take to print a version.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer lines are split.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// A Docker client that can build with BuildKit.
#[derive(Debug)]
pub struct DockerCli(PathBuf);

/// Why the node has no suitable Docker client. Each message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    #[error("the `docker` program is not installed; install the Docker client (docker-ce-cli or docker.io)")]
    NotInstalled,
    #[error("{} is version {major}, which needs buildx; install docker-buildx-plugin or docker-buildx", path.display())]
    BuildxMissing { path: PathBuf, major: u32 },
    #[error("{} is not Docker 20.10 or later; install a current Docker client", .0.display())]
    TooOld(PathBuf),
}

impl DockerCli {
    /// The first suitable `docker` in `PATH`.
    pub async fn find() -> Result<DockerCli, CliError> {
        let candidates: Vec<PathBuf> =
            env::split_paths(&search_path()).map(|directory| directory.join("docker")).collect();
        let mut first_error = None;
        for candidate in candidates {
            if !candidate.is_absolute() || !candidate.is_file() {
                continue;
            }
            let program = DockerCli(candidate);
            match program.check().await {
                Ok(()) => return Ok(program),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }

        Err(first_error.unwrap_or(CliError::NotInstalled))
    }

    async fn check(&self) -> Result<(), CliError> {
        match self.query(&["--version"]).await.as_deref().and_then(major_version) {
            Some(VERSION_MIN..VERSION_BUILDX) => Ok(()),
            Some(major @ VERSION_BUILDX..) => match self.query(&["buildx", "version"]).await {
                Some(_) => Ok(()),
                None => Err(CliError::BuildxMissing { path: self.0.clone(), major }),
            },
            Some(_) | None => Err(CliError::TooOld(self.0.clone())),
        }
    }

    /// The output of a command that succeeds.
    async fn query(&self, arguments: &[&str]) -> Option<String> {
        let mut command = self.command();
        command.args(arguments).env("DOCKER_CONFIG", config_file::directory());
        let output = timeout(QUERY_TIMEOUT, command.output()).await.ok()?.ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.0);
        command.env_clear().env("PATH", search_path()).stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Builds the context in a service's directory, and sends the output.
    pub async fn build(
        &self,
        job: &Job,
        directory: &Path,
        config_path: Option<&Path>,
        socket: &Path,
        stream: &mut Stream,
    ) -> Result<(), BuildError> {
        let run_error = |source: io::Error| BuildError::Run { program: self.0.clone(), source };
        let directory = std::path::absolute(directory).map_err(run_error)?;
        prepare_home(&directory.join("home"), config_path).await.map_err(run_error)?;

        let mut command = self.command();
        configure(&mut command, job, &directory, socket)?;
        let mut child =
            command.stdout(Stdio::null()).stderr(Stdio::piped()).process_group(0).spawn().map_err(run_error)?;
        // If the client and its plugin are killed, the engine cancels the build.
        let group = ProcessGroup::of(&child);

        let mut output = BufReader::new(child.stderr.take().expect("standard error is piped"));
        let secrets = secret_lines(job);
        let mut bytes = Vec::new();
        while (&mut output).take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes).await.map_err(run_error)? > 0 {
            if let Some(line) = sanitize_line(&bytes, &secrets) {
                stream.send(&NodeMessage::Log { line }).await?;
            }
            bytes.clear();
        }

        let status = child.wait().await.map_err(run_error)?;
        group.release();
        if status.success() { Ok(()) } else { Err(BuildError::Exited(status)) }
    }
}

fn search_path() -> OsString {
    env::var_os("PATH").unwrap_or_else(|| PATH_DEFAULT.into())
}

/// Parses `Docker version 20.10.24+dfsg1, build 297e128`.
fn major_version(text: &str) -> Option<u32> {
    text.strip_prefix("Docker version ")?.split('.').next()?.parse().ok()
}

/// Links to the user's plugins, and to the configuration with the build's logins. A link to a missing file has no effect.
async fn prepare_home(home: &Path, config_path: Option<&Path>) -> io::Result<()> {
    fs::create_dir_all(home).await?;
    let plugins = config_file::directory().join("cli-plugins");
    for (name, target) in [("cli-plugins", Some(plugins.as_path())), ("config.json", config_path)] {
        match fs::remove_file(home.join(name)).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        if let Some(target) = target {
            fs::symlink(target, home.join(name)).await?;
        }
    }
    Ok(())
}

fn configure(command: &mut Command, job: &Job, directory: &Path, socket: &Path) -> Result<(), BuildError> {
    let home = directory.join("home");
    let context = directory.join("context");

    command.current_dir(&home).env("HOME", &home).env("DOCKER_CONFIG", &home);
    command.env("DOCKER_HOST", format!("unix://{}", socket.display())).env("DOCKER_BUILDKIT", "1");
    command.envs(INHERITED_VARIABLES.into_iter().filter_map(|name| Some((name, env::var_os(name)?))));
    // Otherwise buildx runs Git in the context, whose `.git/config` can name a program.
    command.env("BUILDX_GIT_INFO", "false").env("GIT_DIR", "/dev/null");
    // Attestations turn the image into an index.
    command.env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1");

    command.args(["build", "--progress=plain"]).arg(match job.module {
        // The path is relative to the working directory, because the option cannot contain every character.
        Some(_) => format!("--output=type=tar,dest=../{RESULT_FILE}"),
        None => format!("--tag={}", job.image),
    });
    command.args(job.rebuild.then_some("--no-cache"));
    command.arg("--file").arg(context.join(&job.manifest.dockerfile));
    command.args(job.spec.target.iter().map(|target| format!("--target={target}")));
    command.args(job.spec.args.iter().map(|(name, value)| format!("--build-arg={name}={value}")));
    command.arg(format!("--build-arg=BUILDKIT_CACHE_MOUNT_NS=orca/{}", job.service.project));

    command.args(cache_scope(job).map(|scope| format!("--build-arg=BUILDKIT_SANDBOX_HOSTNAME={scope}")));

    for (index, (id, value)) in job.secrets.iter().enumerate() {
        if value.0.contains(&0) {
            return Err(BuildError::NulInSecret(id.clone()));
        }
        let variable = format!("ORCA_BUILD_SECRET_{index}");
        command.arg(format!("--secret=id={id},env={variable}")).env(variable, OsStr::from_bytes(&value.0));
    }

    command.arg(context);
    Ok(())
}

/// The host name of the steps of a build with secrets. BuildKit's cache ignores the values of secrets, but not that name,
/// so only a build of the same project with the same values finds the layers that were made with them.
fn cache_scope(job: &Job) -> Option<String> {
    let mut digest = Context::new(&SHA256);
    digest.update(job.service.project.as_str().as_bytes());
    for value in job.secrets.values() {
        digest.update(b"\0");
        digest.update(&value.0);
    }
    (!job.secrets.is_empty()).then(|| format!("build-{}", hex::encode(&digest.finish().as_ref()[..16])))
}

/// Each line of each secret, with the secret's name, because output is concealed one line at a time.
fn secret_lines(job: &Job) -> Vec<(String, Zeroizing<Vec<u8>>)> {
    let mut lines = Vec::new();
    for (id, value) in &job.secrets {
        let name = job.spec.secrets.get(id).unwrap_or(id);
        for line in value.0.split(|byte| *byte == b'\n') {
            lines.push((name.clone(), Zeroizing::new(line.trim_ascii().to_vec())));
        }
    }
    lines
}

/// A line without secrets and control characters. [`None`] if it is empty or has only the digest of a step.
fn sanitize_line(bytes: &[u8], secrets: &[(String, Zeroizing<Vec<u8>>)]) -> Option<String> {
    let text = redact_secrets(String::from_utf8_lossy(bytes).into_owned(), secrets);
    let line = text.replace(char::is_control, " ").trim_end().to_owned();
    let is_digest = line.split_once(' ').is_some_and(|(_, rest)| rest.starts_with("sha256:") && !rest.contains(' '));
    (!line.is_empty() && !is_digest).then_some(line)
}

#[cfg(test)]
mod tests {
    use orca_model::image::build::Manifest;
    use orca_model::secret::OpaqueBytes;
    use orca_model::spec::BuildSpec;

    use super::*;

    fn job() -> Job {
        let spec = BuildSpec {
            target: Some("production".to_owned()),
            args: [("PATH".to_owned(), String::new())].into(),
            secrets: [("npmrc".to_owned(), "NPMRC".to_owned())].into(),
            ..BuildSpec::default()
        };
        Job {
            module: None,
            service: "shop/api".parse().unwrap(),
            image: "api:1".to_owned(),
            spec,
            manifest: Manifest { dockerfile: "Dockerfile".to_owned(), entries: Default::default() },
            secrets: [("npmrc".to_owned(), OpaqueBytes(b"first line\nhunter2\n".to_vec()))].into(),
            logins: Default::default(),
            login_passwords: Default::default(),
            may_reach_host: false,
            rebuild: false,
            image_user: None,
        }
    }

    #[test]
    fn secrets_are_not_arguments_and_arguments_never_read_the_environment() {
        let mut command = Command::new("docker");
        configure(&mut command, &job(), Path::new("/b"), Path::new("/run/d.sock")).unwrap();
        let arguments: Vec<_> = command.as_std().get_args().map(OsStr::to_string_lossy).collect();
        assert_eq!(
            arguments.join(" "),
            "build --progress=plain --tag=api:1 --file /b/context/Dockerfile --target=production --build-arg=PATH= \
             --build-arg=BUILDKIT_CACHE_MOUNT_NS=orca/shop --build-arg=BUILDKIT_SANDBOX_HOSTNAME=build-6ef9451b9d507a4e330f6859f91c29e2 --secret=id=npmrc,env=ORCA_BUILD_SECRET_0 /b/context"
        );
    }

    #[test]
    fn a_rebuild_does_not_use_the_cache() {
        let mut command = Command::new("docker");
        let job = Job { rebuild: true, ..job() };
        configure(&mut command, &job, Path::new("/b"), Path::new("/run/d.sock")).unwrap();
        assert!(command.as_std().get_args().any(|argument| argument == "--no-cache"));
    }

    #[test]
    fn output_has_no_secrets_or_control_characters() {
        let secrets = secret_lines(&job());
        let line = |text: &str| sanitize_line(text.as_bytes(), &secrets);
        assert_eq!(line("#4 0.4 hunter2\x1b!\r\n").as_deref(), Some("#4 0.4 ${secrets.NPMRC} !"));
        assert_eq!((line("\n"), line("#4 sha256:a648\n")), (None, None));
    }

    #[test]
    fn the_version_of_docker_is_parsed_and_that_of_podman_is_not() {
        assert_eq!(major_version("Docker version 20.10.24+dfsg1, build 297e128\n"), Some(20));
        assert_eq!(major_version("Docker version 28.2.2, build e6534b4\n"), Some(28));
        assert_eq!(major_version("podman version 4.3.1\n"), None);
    }

    #[test]
    fn layers_made_with_a_secret_are_cached_only_for_its_project_and_its_value() {
        let other_project = Job { service: "blog/api".parse().unwrap(), ..job() };
        let mut other_value = job();
        other_value.secrets.values_mut().for_each(|value| value.0.push(b'x'));

        assert_ne!(cache_scope(&job()), cache_scope(&other_project));
        assert_ne!(cache_scope(&job()), cache_scope(&other_value));
        assert_eq!(cache_scope(&Job { secrets: Default::default(), ..job() }), None);
    }
}
