//! The client for the optional language model in the cluster settings. The model only receives and returns text: it has
//! no tools and cannot change anything. Secrets are redacted from the whole request, regardless of its source.

mod redact;

use std::time::Duration;

use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{Request, StatusCode};
use orca_model::spec::ai::Ai;
use orca_model::state::State;
use orca_outbound::{Client, Limits, RequestError};
use orca_wire::cause::error_chain;
use serde::{Deserialize, Serialize};

pub use self::redact::Redactor;
use crate::pki::vault::{Vault, VaultError};

/// The limits for one model response. The CLI waits slightly longer than the total for one request.
const RESPONSE_LIMITS: Limits = Limits { timeout: Duration::from_secs(45), bytes: 1 << 20 };
/// The maximum length quoted from an endpoint's error message.
const QUOTED_LENGTH_MAX: usize = 300;

#[derive(Debug, thiserror::Error)]
pub enum ModelError {
    #[error("its API key, secret {0}, is not set: orca secrets set {0} --settings")]
    NoKey(String),
    #[error("its API key contains characters that are invalid in an HTTP header")]
    InvalidKey,
    #[error("cannot redact secrets from the log lines, so nothing was sent: {0}")]
    Sealed(#[from] VaultError),
    #[error("{}", error_chain(.0))]
    Transport(#[from] RequestError),
    #[error("{host} responded with {status}: {body}")]
    Refused { host: String, status: StatusCode, body: String },
    #[error("the response from {host} is not a chat completion: {body}")]
    InvalidResponse { host: String, body: String },
    #[error("the endpoint `{0}` is not a valid URL")]
    InvalidUrl(String),
}

/// One message of a conversation.
#[derive(Debug, Clone, Serialize)]
pub struct Message {
    pub role: &'static str,
    pub content: String,
    #[serde(skip)]
    length_max: usize,
}

impl Message {
    fn new(role: &'static str, content: impl Into<String>) -> Message {
        Message { role, content: content.into(), length_max: usize::MAX }
    }

    /// Limits the message to this many bytes. It is truncated after redaction, because a partial secret would not be
    /// detected.
    pub fn with_length_max(self, length_max: usize) -> Message {
        Message { length_max, ..self }
    }

    pub fn system(content: impl Into<String>) -> Message {
        Message::new("system", content)
    }

    pub fn user(content: impl Into<String>) -> Message {
        Message::new("user", content)
    }

    pub fn assistant(content: impl Into<String>) -> Message {
        Message::new("assistant", content)
    }
}

/// A client for a language model.
pub struct Model {
    client: Client,
    url: String,
    host: String,
    /// The name of the model, as the endpoint knows it.
    name: String,
    /// The `Authorization` header with the API key.
    key: Option<HeaderValue>,
    redactor: Redactor,
}

impl std::fmt::Debug for Model {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Model").field("url", &self.url).field("name", &self.name).finish_non_exhaustive()
    }
}

#[derive(Serialize)]
struct CompletionRequest<'a> {
    model: &'a str,
    messages: &'a [Message],
}

#[derive(Deserialize)]
struct CompletionResponse {
    choices: Vec<Choice>,
}

#[derive(Deserialize)]
struct Choice {
    message: ChoiceMessage,
}

#[derive(Deserialize)]
struct ChoiceMessage {
    content: Option<String>,
}

impl Model {
    /// Decrypts every secret and holds it for this value's lifetime, so that it can be redacted from requests.
    pub async fn open(ai: &Ai, state: &State, vault: &Vault) -> Result<Model, ModelError> {
        let redactor = Redactor::for_cluster(state, vault)?;
        let key = match ai.key.as_ref().and_then(|key| key.as_secret()) {
            Some(name) => Some(authorization_header(name, state, vault)?),
            None => None,
        };

        // Creating the client reads this machine's trusted certificates.
        let client =
            tokio::task::spawn_blocking(|| Client::new(None)).await.expect("reading certificates does not panic");

        let url = ai.url();
        let address: hyper::Uri = url.parse().map_err(|_| ModelError::InvalidUrl(url.clone()))?;
        let host = address.authority().map(ToString::to_string).ok_or_else(|| ModelError::InvalidUrl(url.clone()))?;
        Ok(Model { client, url, host, name: ai.model.clone(), key, redactor })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the model's next message. All redaction happens here, so that no message is missed.
    pub async fn complete(&self, messages: &[Message]) -> Result<String, ModelError> {
        let messages: Vec<Message> = messages.iter().map(|message| self.redact(message)).collect();
        let body = serde_json::to_vec(&CompletionRequest { model: &self.name, messages: &messages })
            .expect("strings can be encoded as JSON");

        let mut request = Request::post(&self.url).header(CONTENT_TYPE, "application/json");
        if let Some(key) = &self.key {
            request = request.header(AUTHORIZATION, key);
        }
        let request = request.body(Bytes::from(body)).map_err(|_| ModelError::InvalidUrl(self.url.clone()))?;

        let response = self.client.send(request, RESPONSE_LIMITS).await?;
        if response.status() != StatusCode::OK {
            return Err(ModelError::Refused {
                host: self.host.clone(),
                status: response.status(),
                body: self.excerpt(response.body()),
            });
        }

        let completion: Option<CompletionResponse> = serde_json::from_slice(response.body()).ok();
        let text = completion.and_then(|completion| completion.choices.into_iter().next()?.message.content);
        let text = text.filter(|text| !text.trim().is_empty());
        text.ok_or_else(|| ModelError::InvalidResponse { host: self.host.clone(), body: self.excerpt(response.body()) })
    }

    /// The message without secrets, truncated to its limit.
    fn redact(&self, message: &Message) -> Message {
        let mut content = self.redactor.redact(&message.content);
        content.truncate(content.floor_char_boundary(message.length_max));
        Message::new(message.role, content)
    }

    /// The start of a response body, without secrets, for an error message.
    fn excerpt(&self, body: &[u8]) -> String {
        let text = String::from_utf8_lossy(body);
        let text = self.redactor.redact(text.trim());
        text[..text.floor_char_boundary(QUOTED_LENGTH_MAX)].to_owned()
    }
}

/// The header that carries the key. It is never logged.
fn authorization_header(name: &str, state: &State, vault: &Vault) -> Result<HeaderValue, ModelError> {
    let opened = match state.settings_secret(name) {
        Some((full_name, _)) => vault.open_secret(state, full_name)?,
        None => None,
    };
    let opened = opened.ok_or_else(|| ModelError::NoKey(name.to_owned()))?;

    let header = zeroize::Zeroizing::new([b"Bearer ", opened.expose().trim_ascii()].concat());
    let mut header = HeaderValue::from_bytes(&header).map_err(|_| ModelError::InvalidKey)?;
    header.set_sensitive(true);
    Ok(header)
}
