//! The connection to a Docker engine, and the read-only requests that a transfer needs. The agent builds its container
//! operations on it.

pub mod error;
mod raw;
pub mod reference;
mod version;
mod volume;

use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::errors::Error as EngineError;
use bollard::models::{ContainerSummary, ImageInspect, VolumeListResponse};
use orca_model::json::{Codec, decoder};
use orca_model::report::replica::Cause;

pub use self::error::Error;
pub use self::version::RequestVersion;
pub use self::volume::docker_name;

const SOCKET_DEFAULT: &str = "/var/run/docker.sock";

/// The timeout for the start of a response. Under load, creating a container takes seconds, not minutes.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// A client of the engine at one socket. Creating it does not connect.
#[derive(Debug, Clone)]
pub struct DockerApi {
    socket: PathBuf,
    request_version: RequestVersion,
}

impl DockerApi {
    pub fn new(socket: PathBuf) -> DockerApi {
        DockerApi { socket, request_version: RequestVersion::default() }
    }

    /// The engine of this machine.
    pub fn from_environment() -> DockerApi {
        DockerApi::new(socket_from_environment())
    }

    /// Each request opens a new connection, so there is nothing to cache or become stale.
    pub fn client(&self) -> Result<bollard::Docker, Cause> {
        self.client_with_timeout(RESPONSE_TIMEOUT)
    }

    pub fn client_with_timeout(&self, timeout: Duration) -> Result<bollard::Docker, Cause> {
        let socket = self.socket.to_string_lossy();
        let client =
            bollard::Docker::connect_with_unix(&socket, timeout.as_secs().max(1), bollard::API_DEFAULT_VERSION)
                .map_err(|error| self.cause(error))?;

        let version = self.request_version.clone();
        Ok(client.with_request_modifier(move |request| version.apply(request)))
    }

    pub fn request_version(&self) -> &RequestVersion {
        &self.request_version
    }

    /// Translates an error of this engine.
    pub fn cause(&self, error: EngineError) -> Cause {
        error::cause(error, &self.socket)
    }

    /// [`None`] if the image is missing or the name is invalid.
    pub async fn inspect_image(&self, name: &str) -> Result<Option<ImageInspect>, Cause> {
        match self.request_image(&self.client()?, name).await {
            Ok(image) => Ok(Some(image)),
            Err(error) if matches!(error::status(&error), Some(400 | 404)) => Ok(None),
            Err(error) => Err(self.cause(error)),
        }
    }

    /// Every inspection must use this function, because bollard rejects an empty `RootFS`. The containerd store reports
    /// one for an image with a layer that it had already unpacked from another compression.
    pub async fn request_image(&self, client: &bollard::Docker, name: &str) -> Result<ImageInspect, EngineError> {
        match client.inspect_image(name).await {
            // The error does not contain the response.
            Err(EngineError::JsonDataError { .. }) => {}
            result => return result,
        }

        let mut image = self.get_json(&format!("/images/{name}/json"), RESPONSE_TIMEOUT).await?;
        if !image["RootFS"]["Type"].is_string()
            && let Some(fields) = image.as_object_mut()
        {
            fields.remove("RootFS");
        }
        // `from_value` would compile the deserializers again for its own format.
        serde_json::from_slice(image.to_string().as_bytes()).map_err(EngineError::from)
    }
}

/// The responses of the engine that both the client and the agent decode; see [`orca_model::json`].
#[inline(never)]
pub fn shared_codecs() -> &'static [Codec] {
    &[decoder::<ContainerSummary>, decoder::<ImageInspect>, decoder::<VolumeListResponse>]
}

/// `DOCKER_HOST` if it names a Unix socket, else Docker's default.
pub fn socket_from_environment() -> PathBuf {
    let host = std::env::var("DOCKER_HOST").unwrap_or_default();
    host.strip_prefix("unix://").map_or_else(default_socket, PathBuf::from)
}

/// On macOS, Docker Desktop links the usual path to its socket only if an administrator allows it.
fn default_socket() -> PathBuf {
    let desktop_socket = std::env::home_dir().map(|home| home.join(".docker/run/docker.sock"));
    desktop_socket
        .filter(|socket| cfg!(target_os = "macos") && !Path::new(SOCKET_DEFAULT).exists() && socket.exists())
        .unwrap_or_else(|| SOCKET_DEFAULT.into())
}
