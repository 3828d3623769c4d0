//! Requests whose responses do not fit bollard's models.

use std::time::Duration;

use bollard::errors::Error as EngineError;
use bytes::Bytes;
use http::{Request, header};
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::DockerApi;

impl DockerApi {
    pub async fn get_json(&self, path: &str, limit: Duration) -> Result<Value, EngineError> {
        let exchange = async {
            let request = Request::get(path).header(header::HOST, "docker").body(Empty::<Bytes>::new())?;
            let stream = UnixStream::connect(&self.socket).await?;
            let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
            // The task exits when the sender is dropped.
            orca_task::spawn(connection);

            let response = sender.send_request(self.request_version.apply(request)).await?;
            let status = response.status();
            let body = response.into_body().collect().await?.to_bytes();
            let json = serde_json::from_slice::<Value>(&body);

            if !status.is_success() {
                let message = json.ok().and_then(|json| json["message"].as_str().map(str::to_owned));
                let message = message.unwrap_or_else(|| format!("the engine responded with {status}"));
                return Err(EngineError::DockerResponseServerError { status_code: status.as_u16(), message });
            }
            json.map_err(EngineError::from)
        };
        timeout(limit, Box::pin(exchange)).await.map_err(|_| EngineError::RequestTimeoutError)?
    }
}
