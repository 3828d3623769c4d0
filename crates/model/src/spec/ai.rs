//! `[ai]` in cluster.toml: an optional language model. Without it, `orca ask` and `orca generate` use built-in rules.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Host;
use crate::collections::SortedMap;
use crate::template::Template;

/// The connection settings of a language model.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Ai {
    /// The base address of an API that is compatible with OpenAI's: `/chat/completions` is added to it. Only an
    /// administrator sets it, so it may be on a private network.
    pub endpoint: String,
    pub model: String,
    /// Exactly one secret reference. Absent if the endpoint requires no key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<Template>,
    /// Additional headers for every request, such as the ID of a workspace.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub headers: SortedMap<String, Template>,
    /// The configured value, if any; see [`Ai::timeout`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Duration>,
    /// The configured value, if any; see [`Ai::context_tokens`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub context_tokens: Option<u32>,
}

impl Ai {
    pub const ENDPOINT_HINT: &str = "for example \"https://models.example.com/v1\"";
    pub const MODEL_HINT: &str = "use the model name that the provider specifies";
    pub const NOT_A_SECRET_REFERENCE: &str = "use a secret reference here, not the key itself";
    pub const KEY_HINT: &str = "write \"${secrets.AI_KEY}\"";

    /// Shorter than the 100 s for which the CLI of earlier releases waits.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(90);
    pub const TIMEOUT_MIN: Duration = Duration::from_secs(1);
    /// The CLI, and the proxy in front of the HTTP API, wait longer than this.
    pub const TIMEOUT_MAX: Duration = Duration::from_secs(600);
    /// The default and the minimum. It fits the context that Ollama uses on small machines.
    pub const CONTEXT_TOKENS_MIN: u32 = 4_000;

    /// The time for all model requests of one command, including retries.
    pub fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(Ai::DEFAULT_TIMEOUT)
    }

    /// The limit on the size of a request and its response together.
    pub fn context_tokens(&self) -> u32 {
        self.context_tokens.unwrap_or(Ai::CONTEXT_TOKENS_MIN)
    }

    /// The secrets that it refers to.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.key.iter().chain(self.headers.values()).flat_map(Template::secrets)
    }

    /// The URL to which requests are sent.
    pub fn url(&self) -> String {
        let base = self.endpoint.trim_end_matches('/');
        if base.ends_with("/chat/completions") { base.to_owned() } else { format!("{base}/chat/completions") }
    }

    /// The path of each invalid setting, with the reason and a hint.
    pub fn validation_errors(&self) -> Vec<(&'static str, &'static str, &'static str)> {
        let mut errors = Vec::new();
        if !is_http_url(&self.endpoint) {
            errors.push(("ai.endpoint", "this is not an http:// or https:// URL", Ai::ENDPOINT_HINT));
        }
        if self.model.trim().is_empty() {
            errors.push(("ai.model", "the model name is empty", Ai::MODEL_HINT));
        }
        if self.key.as_ref().is_some_and(|key| key.as_secret().is_none()) {
            errors.push(("ai.key", Ai::NOT_A_SECRET_REFERENCE, Ai::KEY_HINT));
        }

        errors
    }
}

fn is_http_url(text: &str) -> bool {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let host = rest.and_then(|rest| rest.split(['/', ':']).next()).map(str::parse::<Host>);
    matches!(host, Some(Ok(Host::Exact(_))))
        && !text.contains(|c: char| c.is_whitespace() || matches!(c, '@' | '?' | '#'))
}
