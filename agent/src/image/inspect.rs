//! Reads the command line of an image, also of an incomplete one.
//!
//! The containerd store does not download a layer that it has already unpacked from another compression. Such an image
//! runs, but its inspection has an empty `RootFS`, no architecture and no configuration.

use std::collections::HashMap;

use bollard::models::{ContainerCreateBody, HostConfig};
use bollard::query_parameters::{CreateContainerOptions, RemoveContainerOptionsBuilder};
use orca_model::report::replica::Cause;
use tracing::warn;

use super::Images;
use crate::docker::error;
use crate::in_span;

/// Marks a container that exists only to be inspected. Its value is the cluster's ID.
const LABEL_INSPECTION: &str = "orca.inspection";

impl Images<'_> {
    /// The image's entry point, followed by `command`, or by the image's command if that is empty. [`None`] if the
    /// image is missing.
    pub(crate) async fn command_line(self, name: &str, command: &[String]) -> Result<Option<Vec<String>>, Cause> {
        let Some(image) = self.docker.api().inspect_image(name).await? else { return Ok(None) };
        let command = (!command.is_empty()).then(|| command.to_vec());
        if image.root_fs.is_some() {
            let config = image.config.unwrap_or_default();
            return Ok(Some(config.entrypoint.into_iter().chain(command.or(config.cmd)).flatten().collect()));
        }

        // The image is incomplete, so its command line is read from a temporary container. A separate task does that,
        // so that the container is removed even if the caller is cancelled.
        let docker = self.docker.clone();
        let name = name.to_owned();
        let task = in_span::spawn(async move { docker.images().container_command_line(name, command).await });
        task.await.map_err(|error| Cause::Refused { reason: format!("cannot read the image's command: {error}") })?
    }

    /// Reads the command line from a temporary container, which is never started.
    async fn container_command_line(
        self,
        image: String,
        command: Option<Vec<String>>,
    ) -> Result<Option<Vec<String>>, Cause> {
        let body = ContainerCreateBody {
            image: Some(image),
            cmd: command,
            labels: Some(HashMap::from([(LABEL_INSPECTION.to_owned(), self.docker.config().cluster.clone())])),
            host_config: Some(HostConfig { network_mode: Some("none".to_owned()), ..Default::default() }),
            ..Default::default()
        };

        let client = self.docker.client()?;
        let id = match Box::pin(client.create_container(None::<CreateContainerOptions>, body)).await {
            Ok(created) => created.id,
            Err(error) if error::status(&error) == Some(404) => return Ok(None),
            Err(error) => return Err(self.docker.cause(error)),
        };

        let config = self.docker.inspect(&id).await.map(|inspected| inspected.and_then(|inspected| inspected.config));
        let options = RemoveContainerOptionsBuilder::default().v(true).build();
        if let Err(error) = client.remove_container(&id, Some(options)).await {
            warn!(container = id, error = error::message(&error), "cannot remove a temporary container");
        }

        let config = config?.ok_or(Cause::RemovedExternally)?;
        Ok(Some(config.entrypoint.into_iter().chain(config.cmd).flatten().collect()))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use http::{Method, Request, Response};
    use http_body_util::BodyExt as _;
    use hyper::body::Incoming;
    use hyper::server::conn::http1;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::net::UnixListener;
    use tokio::sync::mpsc;

    use crate::docker::{Config, Docker};

    const INCOMPLETE: &str = r#"{"Id": "sha256:1", "RepoTags": ["web:1"], "RepoDigests": ["web@sha256:1"],
        "Config": null, "Architecture": "", "Os": "", "Size": 1024, "GraphDriver": {"Data": null, "Name": "overlayfs"},
        "RootFS": {}, "Metadata": {"LastTagTime": "2026-01-01T00:00:00Z"}}"#;
    const COMPLETE: &str = r#"{"Id": "sha256:2", "Config": {"Entrypoint": ["tini"], "Cmd": ["app"]},
        "RootFS": {"Type": "layers", "Layers": ["sha256:3"]}}"#;

    /// A client of a mock engine, and the method of each request other than `GET`.
    fn engine(directory: &Path) -> (Docker, mpsc::UnboundedReceiver<Method>) {
        let socket = directory.join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let (sender, changes) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let sender = sender.clone();
                let service = service_fn(move |request| respond(request, sender.clone()));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });

        let config = Config {
            socket,
            cluster: "c".to_owned(),
            runtime_directory: directory.to_owned(),
            state_directories: Vec::new(),
            restore_journal: directory.join("journal"),
        };
        (Docker::new(config), changes)
    }

    async fn respond(
        request: Request<Incoming>,
        changes: mpsc::UnboundedSender<Method>,
    ) -> Result<Response<String>, hyper::Error> {
        let (head, body) = request.into_parts();
        body.collect().await?;
        if head.method != Method::GET {
            changes.send(head.method.clone()).unwrap();
        }

        let responses = [
            ("/images/web:1/json", 200_u16, INCOMPLETE),
            ("/images/web:2/json", 200, COMPLETE),
            ("/containers/create", 201, r#"{"Id": "c1", "Warnings": []}"#),
            ("/containers/c1/json", 200, r#"{"Config": {"Entrypoint": ["/init"], "Cmd": ["app"]}}"#),
            ("/containers/c1", 204, ""),
        ];
        let found = responses.into_iter().find(|(path, ..)| head.uri.path().ends_with(*path));
        let (_, status, body) = found.unwrap_or(("", 404, r#"{"message": "not found"}"#));
        Ok(Response::builder().status(status).body(body.to_owned()).unwrap())
    }

    #[tokio::test]
    async fn an_image_with_an_empty_root_file_system_is_found() {
        let directory = tempfile::tempdir().unwrap();
        let (docker, _changes) = engine(directory.path());
        let image = docker.api().inspect_image("web:1").await.unwrap().unwrap();
        assert_eq!(image.id.as_deref(), Some("sha256:1"));
        assert_eq!(image.repo_digests.unwrap(), ["web@sha256:1"]);
        assert_eq!(image.root_fs, None);
        assert_eq!(docker.api().inspect_image("web:3").await.unwrap(), None);
    }

    #[tokio::test]
    async fn only_an_incomplete_image_needs_a_temporary_container_for_its_command_line() {
        let directory = tempfile::tempdir().unwrap();
        let (docker, mut changes) = engine(directory.path());
        assert_eq!(docker.images().command_line("web:2", &[]).await.unwrap().unwrap(), ["tini", "app"]);
        assert_eq!(
            docker.images().command_line("web:2", &["other".to_owned()]).await.unwrap().unwrap(),
            ["tini", "other"]
        );
        assert_eq!(docker.images().command_line("web:3", &[]).await.unwrap(), None);
        assert!(changes.try_recv().is_err());

        assert_eq!(docker.images().command_line("web:1", &[]).await.unwrap().unwrap(), ["/init", "app"]);
        assert_eq!([changes.try_recv().unwrap(), changes.try_recv().unwrap()], [Method::POST, Method::DELETE]);
    }
}
