//! Builds the images of the services with `[service.build]`, in two steps. The first determines the image names, which the
//! plan needs, and builds nothing. The second runs once the plan is accepted and before the deploy is sent, so a failed
//! build creates no revision.

use std::io::{self, Read as _};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use orca_model::collections::SortedSet;
use orca_model::id::{Label, ServiceName};
use orca_model::image::build::Entry;
use orca_model::spec::{BuildSpec, Placement};
use orca_source::{Context, SourceError};
use orca_wire::Stream;
use orca_wire::message::build::{BuildMessage, BuildOutcome, BuildRequest, BuildResult};
use orca_wire::message::client::{Deploy, Request};
use orca_wire::stream::StreamError;
use serde::Serialize;

use crate::exit::Failure;
use crate::files::ProjectFiles;
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::Session;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long a server that stopped reading may take to send the reason.
const ERROR_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Small files are combined into writes of this size.
const CHUNK_BYTES: usize = 256 << 10;

/// The builds of one deploy, each with the result of its dry run.
#[derive(Default)]
pub struct Builds(Vec<(Build, BuildResult)>);

struct Build {
    service: ServiceName,
    spec: BuildSpec,
    placement: Placement,
    /// The path of the component in the last stage, if the service is a module.
    module: Option<String>,
    /// Absent for a repository, which a server checks out.
    context: Option<Context>,
    rebuild: bool,
    /// The Git hosts that the settings of this deploy allow.
    allow_hosts: SortedSet<String>,
}

#[derive(Serialize)]
struct BuildOutput<'a> {
    service: &'a ServiceName,
    image: &'a str,
    #[serde(rename = "built")]
    was_built: bool,
    bytes_sent: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    commit: Option<&'a str>,
}

#[derive(Serialize)]
struct LogOutput<'a> {
    service: &'a ServiceName,
    line: &'a str,
}

enum UploadError {
    Source(Failure),
    Stream(StreamError),
}

impl Builds {
    /// Reads the source of each selected service, and sets its image in `files`. Changes nothing in the cluster.
    pub async fn resolve(
        session: &Session,
        output: &Output,
        files: &mut ProjectFiles,
        deploys: &[Deploy],
        rebuild: bool,
    ) -> Result<Builds, Failure> {
        let mut builds = Vec::new();
        let gitops = deploys.iter().find_map(|deploy| deploy.settings.as_ref()?.gitops.as_ref());
        let allow_hosts = gitops.map(|gitops| gitops.allow_hosts.clone()).unwrap_or_default();
        for Deploy { project, only, .. } in deploys {
            for service in project.services.values().filter(|service| only.is_empty() || only.contains(&service.name)) {
                let Some(spec) = service.build.as_deref() else { continue };
                let name = project.service_name(&service.name);
                let context = match spec.repo {
                    Some(_) => None,
                    None => Some(read_context(name.clone(), spec.clone(), files.directory(&project.name)).await?),
                };

                let build = Build {
                    service: name,
                    spec: spec.clone(),
                    placement: service.placement.clone(),
                    module: service.source.module_path().map(str::to_owned),
                    context,
                    rebuild,
                    allow_hosts: allow_hosts.clone(),
                };
                let (built, _) = Box::pin(build.request(session, output, true)).await?;
                if let Some(context) = build.context.as_ref().filter(|context| !context.copied_secrets.is_empty())
                    && built.outcome == BuildOutcome::Needed
                {
                    let failure = Failure::invalid_input(format!("{} is not built", build.service));
                    return Err(context.copied_secrets.iter().fold(failure, Failure::with_cause));
                }
                files.set_build_result(&build.service, &built);
                builds.push((build, built));
            }
        }

        if rebuild && builds.is_empty() {
            return Err(Failure::invalid_input("--rebuild has no effect, because none of these services has a build")
                .with_fix("to pull an image again, run `orca redeploy SERVICE`"));
        }
        Ok(Builds(builds))
    }

    /// The warnings about the sources of one project, or of all. Services with the same source have the same ones.
    pub fn warnings(&self, project: Option<&Label>) -> SortedSet<String> {
        let builds = self.0.iter().filter(|(build, _)| project.is_none_or(|project| build.service.project == *project));
        builds.flat_map(|(_, planned)| planned.warnings.clone()).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the cluster lacks an image.
    pub fn is_needed(&self) -> bool {
        self.needed().next().is_some()
    }

    fn needed(&self) -> impl Iterator<Item = &(Build, BuildResult)> {
        self.0.iter().filter(|(_, built)| built.outcome == BuildOutcome::Needed)
    }

    /// Lists the images that a deploy would build, with the plans that nixpacks generated.
    pub fn show(&self, output: &Output) {
        for (Build { service, spec, context, .. }, planned) in self.needed() {
            if let Some((first, _)) = self.needed().find(|(_, other)| other.image == planned.image)
                && first.service != *service
            {
                output.print_notice(&Text::plain(format!("{service} will use the image of {}", first.service)));
                continue;
            }

            let source = match &spec.repo {
                Some(repo) => format!("{} ({})", repo.url, repo.branch),
                None => spec.path.clone(),
            };
            output.print_notice(&Text::plain(format!("{service} will be built from {source}")));
            if let Some(plan) = context.as_ref().and_then(|context| context.generated.as_deref()) {
                output.print_notice(&Text::plain("There is no Dockerfile. To change this plan, add a nixpacks.toml:"));
                plan.lines().for_each(|line| output.print_notice(&Text::styled(TextStyle::Dim, line)));
            }
        }
    }

    /// Builds the missing images. The image of a repository is set again, because its branch may have moved.
    pub async fn run(self, session: &Session, output: &Output, files: &mut ProjectFiles) -> Result<(), Failure> {
        let mut finished: Vec<(BuildResult, Placement)> = Vec::new();
        for (build, planned) in self.0 {
            let service = &build.service;
            let started = Instant::now();
            let earlier = finished
                .iter()
                .find(|(built, placement)| built.image == planned.image && *placement == build.placement);
            let (built, bytes_sent) = match (planned.outcome, earlier) {
                (BuildOutcome::Needed, Some((earlier, _))) => {
                    (BuildResult { outcome: BuildOutcome::Unchanged, module: earlier.module.clone(), ..planned }, 0)
                }
                (BuildOutcome::Needed, None) => Box::pin(build.request(session, output, false)).await?,
                (BuildOutcome::Built | BuildOutcome::Unchanged, _) => (planned, 0),
            };
            files.set_build_result(service, &built);
            // In the other cases, the server finds the image that was built for an earlier service.
            if build.rebuild || built.module.is_some() {
                finished.push((built.clone(), build.placement.clone()));
            }

            let is_new = built.outcome == BuildOutcome::Built;
            if output.json {
                let image = built.image.as_str();
                let commit = built.commit.as_deref();
                output.print_json("build", &BuildOutput { service, image, was_built: is_new, bytes_sent, commit });
            } else if is_new {
                let seconds = started.elapsed().as_secs_f64();
                let sent = output.size(bytes_sent);
                output.print_notice(&Text::plain(format!("Built {service} in {seconds:.1}s, {sent} sent")));
            }
        }
        Ok(())
    }
}

impl Build {
    /// Returns the result and the number of bytes of files that were sent. The server enforces the time limit.
    async fn request(&self, session: &Session, output: &Output, dry_run: bool) -> Result<(BuildResult, u64), Failure> {
        let service = &self.service;
        let request = BuildRequest {
            service: service.clone(),
            spec: self.spec.clone(),
            placement: self.placement.clone(),
            manifest: self.context.as_ref().map(|context| context.manifest.clone()),
            dry_run,
            rebuild: self.rebuild,
            allow_hosts: self.allow_hosts.clone(),
            module: self.module.clone(),
        };
        let mut stream = session.stream(&Request::Build(Box::new(request))).await?;
        stream.allow_long_pauses();

        let mut bytes_sent = 0;
        loop {
            let message = stream.next::<BuildMessage>().await.and_then(|message| message.ok_or(StreamError::Ended));
            match message.map_err(|error| self.interruption_failure(session, &error))? {
                BuildMessage::Started { node } => {
                    output.print_notice(&Text::plain(format!("Building {service} on {node}")))
                }
                BuildMessage::Missing { paths } => match self.upload(&paths, &mut stream, output).await {
                    Ok(bytes) => bytes_sent += bytes,
                    Err(UploadError::Source(failure)) => return Err(failure),
                    Err(UploadError::Stream(error)) => {
                        return Err(match stream.next_with_timeout::<BuildMessage>(ERROR_RESPONSE_TIMEOUT).await {
                            Ok(BuildMessage::Refused(refused)) => (*refused).into(),
                            Ok(_) | Err(_) => self.interruption_failure(session, &error),
                        });
                    }
                },
                BuildMessage::Log { line } if !output.json => {
                    output.print_notice(&Text::styled(TextStyle::Dim, format!("  {line}")));
                }
                // The output of `orca plan --json` is one object.
                BuildMessage::Log { .. } if dry_run || output.quiet => {}
                BuildMessage::Log { line } => output.print_json("build_log", &LogOutput { service, line: &line }),
                BuildMessage::Done(built) => return Ok((built, bytes_sent)),
                BuildMessage::Refused(refused) => {
                    return Err(extract_build_log((*refused).into(), output.json || output.quiet));
                }
            }
        }
    }

    /// Sends the contents of these files, and returns their total size.
    async fn upload(&self, paths: &[String], stream: &mut Stream, output: &Output) -> Result<u64, UploadError> {
        let context = self.context.as_ref().ok_or_else(|| self.source_error("it has no local files".to_owned()))?;
        let total = context.manifest.size_of(paths);

        let mut chunk = Vec::new();
        let mut sent = 0;
        let mut last_progress = Instant::now();
        for path in paths {
            let Some(Entry::File { size, .. }) = context.manifest.entries.get(path) else {
                return Err(self.source_error(format!("the server requested {path}, which is not one of its files")));
            };
            let mut file = context.open(path).map_err(|error| self.source_error(error.message))?.take(*size);
            while file.limit() > 0 {
                let length = file.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
                if length.map_err(|error: io::Error| self.source_error(format!("{path} cannot be read: {error}")))? == 0
                {
                    return Err(self.source_error(format!("{path} changed during the deploy")));
                }
                if chunk.len() >= CHUNK_BYTES {
                    stream.send_bytes(&chunk).await.map_err(UploadError::Stream)?;
                    sent += chunk.len() as u64;
                    chunk.clear();
                }
                if last_progress.elapsed() >= PROGRESS_INTERVAL {
                    last_progress = Instant::now();
                    output.print_notice(&Text::plain(format!(
                        "  Sent {} of {}",
                        output.size(sent),
                        output.size(total)
                    )));
                }
            }
        }
        stream.send_bytes(&chunk).await.map_err(UploadError::Stream)?;
        Ok(total)
    }

    fn source_error(&self, reason: String) -> UploadError {
        let failure = Failure::general(format!("cannot send the source of {}", self.service));
        UploadError::Source(failure.with_cause(reason).with_fix("run the deploy again"))
    }

    fn interruption_failure(&self, session: &Session, error: &StreamError) -> Failure {
        let cause = session.stream_failure(error);
        Failure::new(cause.exit, format!("the build of {} was interrupted; nothing was deployed", self.service))
            .with_cause(cause.message.clone())
            .with_fix("run the command again")
    }
}

/// Hashes on another thread, so that a large context does not stall the connection.
async fn read_context(service: ServiceName, build: BuildSpec, directory: PathBuf) -> Result<Context, Failure> {
    let reading = orca_task::spawn_blocking(move || {
        let request =
            orca_source::Request { service: &service, build: &build, directory: &directory, checkout_root: None };
        orca_source::read(request).map_err(|SourceError { message, why, fix }| {
            let mut failure = Failure::invalid_input(format!("{service}: {message}"));
            failure.causes = why;
            failure.fixes = fix;
            failure
        })
    });
    reading.await.map_err(|error| Failure::general(format!("reading the source failed: {error}")))?
}

/// The message of a failed build ends with the last lines of its output. They are omitted if they were just printed.
fn extract_build_log(mut failure: Failure, keeps_logs: bool) -> Failure {
    let message = std::mem::take(&mut failure.message);
    let mut lines = message.lines().map(str::to_owned);
    failure.message = lines.next().unwrap_or_default();
    failure.logs.extend(lines.filter(|_| keeps_logs));
    failure
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_a_failed_build_is_shown_once() {
        for (keeps_logs, lines) in [(true, 2), (false, 0)] {
            let failure = extract_build_log(Failure::general("it failed\none\ntwo"), keeps_logs);
            assert_eq!((failure.message.as_str(), failure.logs.len()), ("it failed", lines));
        }
    }
}
