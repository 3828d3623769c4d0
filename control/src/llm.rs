//! The client for the optional language model in the cluster settings. The model only receives and returns text: it has
//! no tools and cannot change anything. Secrets are redacted from the whole request, regardless of its source.

mod context;
mod redact;
mod retry;

use std::time::Duration;

use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::{Request, Response, StatusCode};
use orca_model::spec::ai::Ai;
use orca_model::state::State;
use orca_model::template::ResolveError;
use orca_outbound::{Client, Limits, RequestError};
use orca_wire::cause::error_chain;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

pub use self::context::{ContextTooSmall, Message, Prompt, estimate_tokens};
pub use self::redact::Redactor;
use self::retry::retry_delay;
use crate::pki::vault::{Vault, VaultError};

/// Much more than any explanation or service file needs.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The maximum length quoted from an endpoint's error message.
const QUOTED_LENGTH_MAX: usize = 300;

#[derive(Debug, thiserror::Error)]
pub enum ModelError {
    #[error("this cluster is a rehearsal, which contacts no external service")]
    Rehearsal,
    #[error("its API key, secret {0}, is not set: orca secrets set {0} --settings")]
    NoKey(String),
    #[error("its API key contains characters that are invalid in an HTTP header")]
    InvalidKey,
    #[error("secret {0}, which its headers need, is not set: orca secrets set {0} --settings")]
    NoHeaderSecret(String),
    #[error("its header {0} is too long, or contains characters that are invalid in an HTTP header")]
    InvalidHeader(String),
    #[error(transparent)]
    Context(#[from] ContextTooSmall),
    #[error("{host} did not finish within {} s; raise `timeout_secs` under [ai] in cluster.toml", .timeout.as_secs())]
    TimedOut { host: String, timeout: Duration },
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

/// A client for a language model.
pub struct Model {
    client: Client,
    url: String,
    host: String,
    /// The name of the model, as the endpoint knows it.
    name: String,
    headers: HeaderMap,
    context_tokens: usize,
    /// The time for all requests of this client, counted from `opened_at`.
    timeout: Duration,
    opened_at: Instant,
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
        if state.recovery.is_rehearsal {
            return Err(ModelError::Rehearsal);
        }

        let redactor = Redactor::for_cluster(state, vault)?;
        let headers = request_headers(ai, state, vault)?;

        // Creating the client reads this machine's trusted certificates.
        let client =
            orca_task::spawn_blocking(|| Client::new(None)).await.expect("reading certificates does not panic");

        let url = ai.url();
        let address: hyper::Uri = url.parse().map_err(|_| ModelError::InvalidUrl(url.clone()))?;
        let host = address.authority().map(ToString::to_string).ok_or_else(|| ModelError::InvalidUrl(url.clone()))?;
        Ok(Model {
            client,
            url,
            host,
            name: ai.model.clone(),
            headers,
            context_tokens: ai.context_tokens() as usize,
            timeout: ai.timeout(),
            opened_at: Instant::now(),
            redactor,
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn context_tokens(&self) -> usize {
        self.context_tokens
    }

    /// Returns the model's next message. All redaction happens here, so that no message is missed.
    pub async fn complete(&self, mut prompt: Prompt) -> Result<String, ModelError> {
        for message in &mut prompt.messages {
            message.content = self.redactor.redact(&message.content);
        }
        let prompt = prompt.fit(self.context_tokens)?;
        let body = serde_json::to_vec(&CompletionRequest { model: &self.name, messages: &prompt.messages })
            .expect("strings can be encoded as JSON");

        let response = Box::pin(self.send_with_retries(Bytes::from(body))).await?;

        let completion: Option<CompletionResponse> = serde_json::from_slice(&response).ok();
        let text = completion.and_then(|completion| completion.choices.into_iter().next()?.message.content);
        let text = text.filter(|text| !text.trim().is_empty());
        text.ok_or_else(|| ModelError::InvalidResponse { host: self.host.clone(), body: self.excerpt(&response) })
    }

    /// Returns the body of a successful response. A retry that could not start before the deadline is not awaited.
    async fn send_with_retries(&self, body: Bytes) -> Result<Bytes, ModelError> {
        let mut failures = 0;
        loop {
            let response = self.send(body.clone()).await?;
            let status = response.status();
            if status == StatusCode::OK {
                return Ok(response.into_body());
            }

            failures += 1;
            let Some(delay) = retry_delay(&response, failures).filter(|delay| *delay < self.remaining_time()) else {
                return Err(ModelError::Refused {
                    host: self.host.clone(),
                    status,
                    body: self.excerpt(response.body()),
                });
            };
            sleep(delay).await;
        }
    }

    async fn send(&self, body: Bytes) -> Result<Response<Bytes>, ModelError> {
        let mut request = Request::post(&self.url).body(body).map_err(|_| ModelError::InvalidUrl(self.url.clone()))?;
        *request.headers_mut() = self.headers.clone();

        match self.client.send(request, Limits { timeout: self.remaining_time(), bytes: RESPONSE_BYTES_MAX }).await {
            Ok(response) => Ok(response),
            Err(RequestError::Timeout { host, .. }) => Err(ModelError::TimedOut { host, timeout: self.timeout }),
            Err(error) => Err(error.into()),
        }
    }

    fn remaining_time(&self) -> Duration {
        self.timeout.saturating_sub(self.opened_at.elapsed())
    }

    /// The start of a response body, without secrets, for an error message.
    fn excerpt(&self, body: &[u8]) -> String {
        let text = String::from_utf8_lossy(body);
        let text = self.redactor.redact(text.trim());
        text[..text.floor_char_boundary(QUOTED_LENGTH_MAX)].to_owned()
    }
}

/// The headers of every request. They contain secrets, and are never logged.
fn request_headers(ai: &Ai, state: &State, vault: &Vault) -> Result<HeaderMap, ModelError> {
    let mut headers = HeaderMap::new();
    for (name, template) in &ai.headers {
        let value = template.resolve(|secret| open_secret(secret, state, vault));
        let value = Zeroizing::new(value.map_err(|error| match error {
            ResolveError::Missing(secret) => ModelError::NoHeaderSecret(secret),
            ResolveError::TooLarge(_) => ModelError::InvalidHeader(name.clone()),
        })?);
        let header = HeaderName::from_bytes(name.as_bytes()).ok().zip(sensitive_value(&value));
        headers.extend([header.ok_or_else(|| ModelError::InvalidHeader(name.clone()))?]);
    }

    if let Some(secret) = ai.key.as_ref().and_then(|key| key.as_secret()) {
        let key =
            Zeroizing::new(open_secret(secret, state, vault).ok_or_else(|| ModelError::NoKey(secret.to_owned()))?);
        let value = Zeroizing::new(format!("Bearer {}", key.as_str()));
        headers.insert(AUTHORIZATION, sensitive_value(&value).ok_or(ModelError::InvalidKey)?);
    }

    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(headers)
}

/// The value without surrounding white space. The redactor has already reported any secret that cannot be decrypted.
fn open_secret(name: &str, state: &State, vault: &Vault) -> Option<String> {
    let (full_name, _) = state.settings_secret(name)?;
    let opened = vault.open_secret(state, full_name).ok()??;
    Some(String::from_utf8_lossy(opened.expose().trim_ascii()).into_owned())
}

fn sensitive_value(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(text).ok()?;
    value.set_sensitive(true);
    Some(value)
}
