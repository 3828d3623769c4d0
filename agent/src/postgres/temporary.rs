//! Containers that have the configuration of a service, but are not its replicas and have no network. A major upgrade of
//! PostgreSQL runs its servers in them.
//!
//! Such a server must never run beside a replica on the same data. The containers are therefore removed when their work
//! ends or is cancelled, before a replica of their service starts, and when the agent starts.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, HostConfig};
use bollard::query_parameters::StopContainerOptionsBuilder;
use orca_model::desired::DesiredReplica;
use orca_model::id::ServiceName;
use orca_model::report::replica::Cause;
use tokio::time::timeout;
use tracing::warn;

use crate::docker::auxiliary::{Outcome, limited_host_config};
use crate::docker::container::secrets::{Environment, UnsealSecret, create_directory};
use crate::docker::spec::{bind_mount, container_spec, grace_seconds};
use crate::docker::{Containers, Docker, RESPONSE_TIMEOUT, cause_message};
use crate::in_span;
use crate::volume::Storage;

/// The value of the first is the cluster's ID, and that of the second is the name of the service.
const LABEL_CLUSTER: &str = "orca.temporary";
const LABEL_SERVICE: &str = "orca.temporary.service";
/// The directory on tmpfs that has a directory of files for each service.
const FILES_DIRECTORY: &str = "temporary";
const STOP_GRACE: Duration = Duration::from_secs(60);
/// Converting a large database takes hours. A user can cancel it earlier.
const RUN_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// The limit for a script that only examines an image.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(60);

/// The temporary containers of one service. Dropping it removes them in the background.
pub(super) struct TemporaryContainers {
    docker: Docker,
    service: ServiceName,
    is_removed: bool,
}

impl TemporaryContainers {
    pub fn new(docker: &Docker, service: &ServiceName) -> TemporaryContainers {
        TemporaryContainers { docker: docker.clone(), service: service.clone(), is_removed: false }
    }

    /// A container with the replica's variables, files, volumes and limits. Its whole command line is the entry point.
    /// `name` separates its files from those of the service's other temporary containers.
    pub async fn describe(
        &self,
        name: &str,
        desired: &DesiredReplica,
        image: &str,
        unseal: UnsealSecret<'_>,
    ) -> Result<ContainerCreateBody, Cause> {
        let containers = self.docker.containers();
        let container = container_spec(desired)?;
        self.docker.storage().check_mounts(container)?;
        let environment = Environment::resolve(desired, container, unseal)?;

        let mut mounts = self.docker.storage().volume_mounts(desired, container).await?;
        mounts.extend(Box::pin(self.docker.storage().volume_file_mounts(container, &mounts)).await?);
        let files = containers.write_files(&format!("{}/{name}", files_directory(&self.service)), &environment)?;
        mounts.extend(files.iter().map(|(path, source)| bind_mount(source, path, true)));

        let arguments = Vec::from_iter(environment.arguments.iter().map(|argument| argument.to_string()));
        let command_line = match &environment.entrypoint {
            Some(entrypoint) => Some(entrypoint.iter().map(|word| word.to_string()).chain(arguments).collect()),
            None => self.docker.images().command_line(image, &arguments).await?,
        };

        Ok(ContainerCreateBody {
            image: Some(image.to_owned()),
            entrypoint: command_line,
            user: container.options.user.clone(),
            env: Some(environment.variables.iter().map(|variable| variable.to_string()).collect()),
            host_config: Some(limited_host_config(container, &desired.resources, mounts)),
            ..Default::default()
        })
    }

    /// Writes a public file that the containers can mount, and returns its path.
    pub fn write_file(&self, name: &str, text: &str) -> Result<PathBuf, Cause> {
        let directory = self.docker.containers().create_secrets_directory()?.join(files_directory(&self.service));
        create_directory(&directory, 0o755).map_err(refusal)?;
        let path = directory.join(name);
        orca_files::replace(&path, orca_files::PUBLIC, text.as_bytes()).map_err(refusal)?;
        Ok(path)
    }

    /// Returns the ID of the container. Unless the description says otherwise, it has no network and is stopped by a kill.
    pub async fn create(&self, mut body: ContainerCreateBody) -> Result<String, Cause> {
        body.stop_signal.get_or_insert_with(|| "SIGKILL".to_owned());
        self.docker.create_auxiliary(&labels(&self.docker, Some(&self.service)), body).await
    }

    /// `desired` is the replica from which the container was [described](Self::describe), if it was.
    pub async fn start(&self, id: &str, desired: Option<&DesiredReplica>) -> Result<(), Cause> {
        if let Some(desired) = desired {
            let inspected = self.docker.inspect(id).await?.ok_or(Cause::RemovedExternally)?;
            // This links the single files of volumes. Only a new replica merges deployed files into a volume.
            let is_new_replica = false;
            Storage::update_volumes(container_spec(desired)?, &inspected, is_new_replica).await?;
        }

        self.docker.start_auxiliary(id).await
    }

    /// Returns the last lines of a container's output when it has exited. If it has failed, they are the error.
    pub async fn wait(&self, id: &str) -> Result<Vec<String>, Cause> {
        match self.docker.wait_for_auxiliary(id, RUN_TIMEOUT).await? {
            Outcome::Exited { code: 0, last_lines } => Ok(last_lines),
            Outcome::Exited { code, last_lines } if last_lines.is_empty() => {
                Err(refusal(format!("a temporary container exited with {code}")))
            }
            Outcome::Exited { last_lines, .. } => Err(refusal(last_lines.join("\n"))),
            Outcome::TimedOut | Outcome::Unknown => Err(refusal("Docker reported no exit code")),
        }
    }

    pub async fn remove(mut self) -> Result<(), Cause> {
        let result = self.docker.containers().remove_temporary_containers(Some(&self.service)).await;
        self.is_removed = result.is_ok();
        result
    }
}

impl Drop for TemporaryContainers {
    fn drop(&mut self) {
        if !self.is_removed {
            in_span::spawn(remove_temporary_containers(self.docker.clone(), Some(self.service.clone())));
        }
    }
}

impl Containers<'_> {
    /// Runs a shell script in an image, without volumes, and returns the last lines of its output.
    pub(super) async fn run_script_in_image(
        self,
        service: &ServiceName,
        image: &str,
        script: &str,
    ) -> Result<Vec<String>, Cause> {
        // A plan can run this during an upgrade, whose containers must stay. Only this container is therefore removed.
        let temporary = TemporaryContainers { docker: self.docker.clone(), service: service.clone(), is_removed: true };
        let entrypoint = Some(["/bin/sh", "-c", script].map(str::to_owned).to_vec());
        let body = ContainerCreateBody { image: Some(image.to_owned()), entrypoint, ..Default::default() };

        // A separate task removes the container even if the caller is cancelled.
        let task = in_span::spawn(async move {
            let id = temporary.create(body).await?;
            let run = async {
                temporary.start(&id, None).await?;
                temporary.wait(&id).await
            };
            let output = timeout(SCRIPT_TIMEOUT, Box::pin(run)).await;
            temporary.docker.containers().stop_and_remove(&id).await?;
            output.map_err(refusal)?
        });
        task.await.map_err(refusal)?
    }

    /// Removes the temporary containers of one service or of all, and their files.
    pub(crate) async fn remove_temporary_containers(self, service: Option<&ServiceName>) -> Result<(), Cause> {
        let listed = self.docker.list_labelled(&labels(self.docker, service)).await?;

        // The newest is listed first, so a client is removed before the server whose network it uses.
        for id in listed.into_iter().filter_map(|container| container.id) {
            self.stop_and_remove(&id).await?;
        }
        self.remove_files(&service.map_or_else(|| FILES_DIRECTORY.to_owned(), files_directory))
    }

    async fn stop_and_remove(self, id: &str) -> Result<(), Cause> {
        let client = self.docker.client_with_timeout(RESPONSE_TIMEOUT + STOP_GRACE)?;
        let stop = StopContainerOptionsBuilder::default().t(grace_seconds(STOP_GRACE)).build();
        // If this fails, the removal kills the container.
        let _ = client.stop_container(id, Some(stop)).await;
        self.docker.remove_auxiliary(id).await
    }
}

/// Removes the temporary containers of one service or of all, and only logs a failure.
pub async fn remove_temporary_containers(docker: Docker, service: Option<ServiceName>) {
    match Box::pin(docker.containers().remove_temporary_containers(service.as_ref())).await {
        // A node without Docker has no containers.
        Ok(()) | Err(Cause::NoEngine { .. }) => {}
        Err(cause) => warn!(why = cause_message(&cause), "cannot remove temporary containers"),
    }
}

pub(super) fn host_config_of(body: &mut ContainerCreateBody) -> &mut HostConfig {
    body.host_config.get_or_insert_default()
}

pub(super) fn refusal(reason: impl Display) -> Cause {
    Cause::Refused { reason: reason.to_string() }
}

/// The labels of the temporary containers of one service, or those that all have in common.
fn labels(docker: &Docker, service: Option<&ServiceName>) -> Vec<(&'static str, String)> {
    let mut labels = vec![(LABEL_CLUSTER, docker.config().cluster.clone())];
    labels.extend(service.map(|service| (LABEL_SERVICE, service.to_string())));
    labels
}

fn files_directory(service: &ServiceName) -> String {
    format!("{FILES_DIRECTORY}/{service}")
}
