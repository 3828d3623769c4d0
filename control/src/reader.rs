//! Reads Git checkouts in a child process. Anyone who can push chooses the input, and the server is also the proxy, so
//! no parser of that input may exhaust its memory or abort it. The child is this binary running [`read_checkout`]. It
//! has memory and time limits, runs one job, and returns a result of limited size.
//!
//! The child is called a *reader*. It receives its job as JSON on its standard input, and writes one line of JSON to
//! its standard output, followed by the bytes of any WebAssembly modules.
//!
//! Each Docker Compose project of a repository takes another job. The first only finds its name. The second
//! *converts* its files to an Orca project, for which it needs what the cluster has deployed under that name.
//!
//! In the results, a *module* is a WebAssembly file that a service runs, and a *seed* is the initial data of a volume.

mod job;

use std::io::{self, BufWriter, Write as _};
use std::path::PathBuf;
use std::process::{ExitCode, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use orca_compose::SeedSource;
use orca_config::toml::EXPANDED_BYTES_MAX;
use orca_model::collections::SortedMap;
use orca_model::id::{Label, ServiceName};
use orca_model::project::{DeployInputs, DeployedProject};
use orca_model::spec::{BuildSpec, Project, Settings};
use orca_rules::check::ValidProject;
use orca_source::Context;
use orca_source::process_limits::{Termination, limit_cpu_time, limit_memory, lower_priority};
use orca_task::spawn_blocking;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::timeout;

pub use self::job::{ComposeSource, InvalidFiles};
use self::job::{ComposeSummary, ConfigSummary, Job};

/// The argument that runs the binary as a reader.
pub const READER_ARGUMENT: &str = "read-checkout";

/// Enough for the modules of the largest checkout, and for the parse trees of the largest configuration.
const MEMORY_BYTES_MAX: u64 = 512 << 20;
/// The largest valid input takes a few seconds.
const CPU_TIME_MAX: Duration = Duration::from_secs(60);
/// The child has a low priority, and may wait for two runs of `nixpacks`.
const READ_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Bounds the memory of all readers together. With two, one slow repository does not delay the others.
const CONCURRENCY_MAX: usize = 2;
/// Maximum bytes read from the standard error of a failed reader.
const STDERR_BYTES_MAX: u64 = 1 << 10;
/// The child finds `nixpacks` in `PATH`, and runs it in `TMPDIR`. It gets no other variables, which may hold secrets.
const INHERITED_VARIABLES: [&str; 2] = ["PATH", "TMPDIR"];

/// Where checkouts are read.
#[derive(Debug, Clone)]
pub enum ReaderProcess {
    /// In this process, without limits: for tests.
    Current,
    /// In a child process: this program with [`READER_ARGUMENT`].
    Child(PathBuf),
}

#[derive(Debug)]
pub struct CheckoutReader {
    process: ReaderProcess,
    permits: Arc<Semaphore>,
}

/// The files of a commit. They exist until this value is dropped.
pub trait CheckoutFiles: std::fmt::Debug + Send + Sync + 'static {
    fn root(&self) -> PathBuf;
}

/// The configuration in a repository.
#[derive(Debug)]
pub struct RepositoryConfig {
    pub projects: Vec<Project>,
    /// The files of the projects, in the same order.
    pub service_files: Vec<PathBuf>,
    pub settings: Option<Settings>,
    /// The bytes of the modules, by hex SHA-256.
    pub modules: SortedMap<String, Bytes>,
    /// The Compose projects that are not in `projects` yet; see [`CheckoutReader::convert_compose`].
    pub compose_sources: Vec<ComposeSource>,
    /// The projects that were converted from Compose files.
    pub compose: SortedMap<Label, ComposeConversion>,
    /// The errors of the projects that were left out, by the name of their directory.
    pub invalid_files: SortedMap<Label, String>,
}

impl RepositoryConfig {
    pub fn add_converted(&mut self, project: Project, conversion: ComposeConversion) {
        self.service_files.push(conversion.directory.join(orca_config::files::SERVICE_FILE));
        self.compose.insert(project.name.clone(), conversion);
        self.projects.push(project);
    }
}

/// What the deploy of a Compose project needs besides its services.
#[derive(Debug)]
pub struct ComposeConversion {
    /// What the deploy states about the project's files, such as the warnings from reading them.
    pub inputs: DeployInputs,
    /// The existing data with which each new volume is filled.
    pub seeds: SortedMap<String, SeedSource>,
    /// The directory to which the paths of its builds are relative.
    directory: PathBuf,
    /// Keeps the directories of the seeds on disk.
    _checkout: Arc<dyn CheckoutFiles>,
}

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Invalid(InvalidFiles),
    #[error("reading the files needs more than the limit of {} MiB of memory; {SIMPLIFY}", MEMORY_BYTES_MAX >> 20)]
    MemoryExceeded,
    #[error("reading the files needs more than the limit of {} s of CPU time; {SIMPLIFY}", CPU_TIME_MAX.as_secs())]
    CpuTimeExceeded,
    #[error("the result of reading the files exceeds the limit of {} MiB; {SIMPLIFY}", EXPANDED_BYTES_MAX >> 20)]
    ResultTooLarge,
    #[error("reading the files took longer than {} s; reduce the load on the leader, and try again", READ_TIMEOUT.as_secs())]
    TimedOut,
    #[error("the process that read the files was killed; check that the leader has free memory, and try again")]
    Killed,
    #[error(
        "the process that read the files failed ({status}: {error_output}); this is a bug in Orca, please report it"
    )]
    Crashed { status: ExitStatus, error_output: String },
    #[error("cannot run the process that reads the files")]
    Io(#[from] io::Error),
}

const SIMPLIFY: &str = "make the configuration, the modules or the build context smaller";

/// The line of JSON that a job has written, and the bytes after it.
#[derive(Debug)]
struct JobOutput {
    line: Vec<u8>,
    modules: Bytes,
}

impl CheckoutReader {
    pub fn new(process: ReaderProcess) -> CheckoutReader {
        CheckoutReader { process, permits: Arc::new(Semaphore::new(CONCURRENCY_MAX)) }
    }

    /// Reads the projects in this directory of the checkout, or in its root, as `orca deploy` would.
    pub async fn read_config(
        &self,
        checkout: Arc<dyn CheckoutFiles>,
        path: Option<String>,
    ) -> Result<RepositoryConfig, ReadError> {
        let job = Job::Config { root: checkout.root(), path };
        let JobOutput { line, modules: mut remaining } = self.run(job, checkout).await?;
        let summary: ConfigSummary = decode_result(line).await?;

        // The bytes of the modules are concatenated in the order in which the summary lists them.
        let mut modules = SortedMap::new();
        for (digest, size) in summary.modules {
            if size > remaining.len() {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
            modules.insert(digest, remaining.split_to(size));
        }

        let ConfigSummary { projects, service_files, settings, compose_sources, invalid_files, .. } = summary;
        Ok(RepositoryConfig {
            projects: projects.into_iter().map(|ValidProject(project)| project).collect(),
            service_files,
            settings,
            modules,
            compose_sources,
            compose: SortedMap::new(),
            invalid_files,
        })
    }

    /// Converts a Compose project that [`read_config`](Self::read_config) has found.
    pub async fn convert_compose(
        &self,
        checkout: Arc<dyn CheckoutFiles>,
        path: Option<String>,
        deployed: DeployedProject,
    ) -> Result<(Project, ComposeConversion), ReadError> {
        let job = Job::Compose { root: checkout.root(), path, deployed: Box::new(deployed) };
        let output = self.run(job, Arc::clone(&checkout)).await?;
        let ComposeSummary { project: ValidProject(project), directory, inputs, seeds } =
            decode_result(output.line).await?;
        Ok((project, ComposeConversion { inputs, seeds, directory, _checkout: checkout }))
    }

    /// Lists and hashes a build context. The `path` of the build is relative to `directory`.
    pub async fn read_build_context(
        &self,
        checkout: Arc<dyn CheckoutFiles>,
        directory: PathBuf,
        service: ServiceName,
        build: BuildSpec,
    ) -> Result<Context, ReadError> {
        let job = Job::BuildContext { root: checkout.root(), directory, service, build: Box::new(build) };
        decode_result(self.run(job, checkout).await?.line).await
    }

    async fn run(&self, job: Job, checkout: Arc<dyn CheckoutFiles>) -> Result<JobOutput, ReadError> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.expect("the semaphore is never closed");
        let process = self.process.clone();

        // The job runs in a task, so that it continues if the caller is cancelled: a child that is killed would leave
        // its temporary files behind. The task holds the permit and the checkout until the job has ended.
        let task = orca_task::spawn(async move {
            let output = match process {
                ReaderProcess::Current => run_in_process(job).await,
                ReaderProcess::Child(program) => {
                    let mut command = Command::new(program);
                    command.arg(READER_ARGUMENT);
                    run_in_child(command, &job, READ_TIMEOUT).await
                }
            };
            drop((permit, checkout));
            output
        });
        task.await.map_err(io::Error::other)?
    }
}

async fn run_in_process(job: Job) -> Result<JobOutput, ReadError> {
    let running = spawn_blocking(move || {
        let mut output = Vec::new();
        job.run(&mut output).map(|()| output)
    });
    let job_result = running.await.map_err(io::Error::other)?;
    let output = job_result?;
    read_output(output.as_slice()).await
}

async fn run_in_child(mut command: Command, job: &Job, time_max: Duration) -> Result<JobOutput, ReadError> {
    let input = serde_json::to_vec(job).map_err(io::Error::from)?;
    let variables = INHERITED_VARIABLES.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
    command.env_clear().envs(variables).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

    let mut child = command.kill_on_drop(true).spawn()?;
    let mut stdin = child.stdin.take().expect("piped");
    let stdout = child.stdout.take().expect("piped");
    let stderr = child.stderr.take().expect("piped");

    let exchange = async {
        // A child that exits before it has read its job is explained by its exit status.
        let _ = stdin.write_all(&input).await;
        drop(stdin);

        let output = read_output(BufReader::new(stdout)).await?;
        let mut error_output = Vec::new();
        stderr.take(STDERR_BYTES_MAX).read_to_end(&mut error_output).await?;

        let status = child.wait().await?;
        if status.success() { Ok(output) } else { Err(classify_failure(status, &error_output)) }
    };
    timeout(time_max, exchange).await.unwrap_or(Err(ReadError::TimedOut))
}

async fn read_output(mut output: impl AsyncBufRead + Unpin) -> Result<JobOutput, ReadError> {
    let mut line = Vec::new();
    // One byte more than the limit is read, to detect a line that exceeds it.
    (&mut output).take(EXPANDED_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line).await?;
    if line.len() > EXPANDED_BYTES_MAX {
        return Err(ReadError::ResultTooLarge);
    }

    // This read needs no limit: the modules are distinct files of the checkout, whose total size is limited.
    let mut modules = Vec::new();
    output.read_to_end(&mut modules).await?;
    Ok(JobOutput { line, modules: modules.into() })
}

fn classify_failure(status: ExitStatus, error_output: &[u8]) -> ReadError {
    let error_output = String::from_utf8_lossy(error_output).trim().replace(char::is_control, " ");
    match Termination::classify(status, &error_output) {
        Some(Termination::MemoryExceeded) => ReadError::MemoryExceeded,
        Some(Termination::CpuTimeExceeded) => ReadError::CpuTimeExceeded,
        Some(Termination::Killed) => ReadError::Killed,
        None => ReadError::Crashed { status, error_output },
    }
}

/// Decodes the result of a job on a blocking thread, because decoding validates every service, which can take long.
async fn decode_result<T: DeserializeOwned + Send + 'static>(line: Vec<u8>) -> Result<T, ReadError> {
    let decoding = spawn_blocking(move || serde_json::from_slice::<Result<T, InvalidFiles>>(&line));
    let decoded = decoding.await.map_err(io::Error::other)?;
    let job_result = decoded.map_err(io::Error::from)?;
    job_result.map_err(ReadError::Invalid)
}

/// Runs a reader: reads one job from standard input, and writes its result to standard output.
pub fn read_checkout() -> ExitCode {
    match run_limited_job() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The server that started this process reads its standard error.
            let _ = writeln!(io::stderr(), "{error}");
            ExitCode::FAILURE
        }
    }
}

fn run_limited_job() -> io::Result<()> {
    lower_priority();
    limit_memory(MEMORY_BYTES_MAX)?;
    limit_cpu_time(CPU_TIME_MAX)?;

    // `serde_json::from_reader` would add a second copy of the job's deserializers to the binary.
    let job: Job = serde_json::from_slice(io::read_to_string(io::stdin())?.as_bytes())?;
    let mut output = BufWriter::new(io::stdout().lock());
    job.run(&mut output)?;
    output.flush()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;

    impl CheckoutFiles for TempDir {
        fn root(&self) -> PathBuf {
            self.path().to_owned()
        }
    }

    async fn read_files(files: &[(&str, &str)]) -> Result<RepositoryConfig, ReadError> {
        let checkout = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::write(checkout.path().join(name), text).unwrap();
        }
        CheckoutReader::new(ReaderProcess::Current).read_config(Arc::new(checkout), None).await
    }

    /// Runs a shell script in place of a reader, without core dumps, and returns the error. The job is a placeholder.
    async fn run_script(script: &str, time_max: Duration) -> ReadError {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &format!("ulimit -c 0; {script}")]);
        run_in_child(command, &Job::Config { root: PathBuf::new(), path: None }, time_max).await.unwrap_err()
    }

    #[tokio::test]
    async fn projects_and_their_modules_arrive_unchanged() {
        let services = "[[service]]\nname = 'a'\nmodule = 'a.wasm'\nroutes = ['/a/*']\n\
                        [[service]]\nname = 'b'\nmodule = 'b.wasm'\nroutes = ['/b/*']\n";
        let files = [("service.toml", services), ("a.wasm", "\0asm\none"), ("b.wasm", "\0asm two\n")];
        let config = read_files(&files).await.unwrap();

        let digests =
            config.projects[0].services.values().map(|service| service.source.module_digests().next().unwrap());
        let modules: Vec<&[u8]> = digests.map(|digest| &config.modules[digest][..]).collect();
        assert_eq!(modules.concat(), b"\0asm\none\0asm two\n");
        assert!(config.service_files[0].ends_with("service.toml"));
    }

    #[tokio::test]
    async fn a_mistake_is_reported_with_its_path_in_the_repository() {
        let error = read_files(&[("service.toml", "[[service]]\nname = 'a'\n")]).await.unwrap_err();
        assert!(error.to_string().starts_with("1 problem in service.toml: service.toml:1: "), "{error}");
    }

    #[tokio::test]
    async fn every_failure_of_the_child_has_its_own_explanation() {
        for (script, expected) in [
            ("echo 'memory allocation of 9 bytes failed' >&2; kill -ABRT $$", "the limit of 512 MiB of memory"),
            ("kill -XCPU $$", "the limit of 60 s of CPU time"),
            ("kill -KILL $$", "was killed"),
            ("echo panicked >&2; exit 101", "(exit status: 101: panicked)"),
            ("exec cat /dev/zero", "exceeds the limit of 32 MiB"),
        ] {
            let error = run_script(script, READ_TIMEOUT).await;
            assert!(error.to_string().contains(expected), "{script}: {error}");
        }

        // A stopped child never exits.
        let error = run_script("kill -STOP $$", Duration::from_millis(10)).await;
        assert!(matches!(error, ReadError::TimedOut), "{error}");
    }
}
