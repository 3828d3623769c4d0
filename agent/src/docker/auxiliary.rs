//! Runs *auxiliary* containers, which do one task on a service's image or data and are not replicas: the check of a
//! drill, a WAL replay, and the steps of a PostgreSQL upgrade.
//!
//! They lack the labels of replicas, so the reconciler ignores them. Each user has labels of its own, and decides when
//! its containers are removed.

use std::time::Duration;

use bollard::models::MountType;
use bollard::models::{ContainerCreateBody, HostConfig, Mount};
use bollard::query_parameters::{
    CreateContainerOptions, RemoveContainerOptionsBuilder, StartContainerOptions, WaitContainerOptions,
};
use futures_util::StreamExt as _;
use orca_model::desired::Container;
use orca_model::report::replica::Cause;
use orca_model::resource::Resources;
use tokio::time::timeout;

use super::spec::{PIDS_MAX, saturating_i64};
use super::{Docker, error};

/// The result of waiting for an auxiliary container.
#[derive(Debug)]
pub(crate) enum Outcome {
    Exited {
        code: i64,
        last_lines: Vec<String>,
    },
    /// The container may still be running.
    TimedOut,
    /// The wait has ended, but Docker reports no exit code.
    Unknown,
}

impl Docker {
    /// Returns the ID of the container. Unless the description says otherwise, it has no network and no raw sockets.
    pub(crate) async fn create_auxiliary(
        &self,
        labels: &[(&str, String)],
        mut body: ContainerCreateBody,
    ) -> Result<String, Cause> {
        body.labels = Some(labels.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect());
        let host_config = body.host_config.get_or_insert_default();
        host_config.network_mode.get_or_insert_with(|| "none".to_owned());
        host_config.cap_drop.get_or_insert_with(|| vec!["NET_RAW".to_owned()]);
        host_config.init = Some(true);
        host_config.pids_limit = Some(PIDS_MAX);
        // It may mount the private directories of a service, and directories of a restore that have no label.
        let has_bind = host_config.mounts.iter().flatten().any(|mount| mount.typ == Some(MountType::BIND));
        let unconfined = (has_bind && self.has_selinux().await?).then(|| "label=disable".to_owned());
        host_config.security_opt = Some(["no-new-privileges:true".to_owned()].into_iter().chain(unconfined).collect());

        let created = self.client()?.create_container(None::<CreateContainerOptions>, body).await;
        Ok(created.map_err(|error| self.cause(error))?.id)
    }

    pub(crate) async fn start_auxiliary(&self, id: &str) -> Result<(), Cause> {
        self.client()?.start_container(id, None::<StartContainerOptions>).await.map_err(|error| self.cause(error))
    }

    pub(crate) async fn wait_for_auxiliary(&self, id: &str, limit: Duration) -> Result<Outcome, Cause> {
        // The client's own timeout is longer, so that the one below expires first.
        let client = self.client_with_timeout(limit * 2)?;
        let mut exits = Box::pin(client.wait_container(id, None::<WaitContainerOptions>));
        if timeout(limit, exits.next()).await.is_err() {
            return Ok(Outcome::TimedOut);
        }

        // The exit code is read from the container, because the client reports a failed command as an error.
        let inspected = self.inspect(id).await?.ok_or(Cause::RemovedExternally)?;
        let state = inspected.state.as_ref().filter(|state| state.running == Some(false));
        let Some(code) = state.and_then(|state| state.exit_code) else { return Ok(Outcome::Unknown) };
        Ok(Outcome::Exited { code, last_lines: self.containers().last_lines(&inspected, None).await })
    }

    /// Kills the container if it is running, and removes it with its anonymous volumes.
    pub(crate) async fn remove_auxiliary(&self, id: &str) -> Result<(), Cause> {
        let options = RemoveContainerOptionsBuilder::default().force(true).v(true).build();
        match self.client()?.remove_container(id, Some(options)).await {
            // With these statuses, another task has removed it, or is removing it.
            Err(error) if !matches!(error::status(&error), Some(404 | 409)) => Err(self.cause(error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

/// The configuration of a container that has these mounts and the limits of a service.
pub(crate) fn limited_host_config(container: &Container, resources: &Resources, mounts: Vec<Mount>) -> HostConfig {
    let memory = resources.memory.map(|memory| saturating_i64(memory.0));
    HostConfig {
        mounts: Some(mounts),
        memory,
        memory_swap: memory,
        nano_cpus: resources.cpu.map(|cpu| i64::from(cpu.0) * 1_000_000),
        shm_size: container.options.shm_size.map(|size| saturating_i64(size.0)),
        ..Default::default()
    }
}
