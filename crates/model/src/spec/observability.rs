//! `[observability]` in cluster.toml: export destinations for service logs and cluster events.

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::template::Template;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Observability {
    /// The base URL for OTLP over HTTP. It omits `/v1/logs`, like OpenTelemetry's own variable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub otlp_endpoint: Option<String>,
    /// The base URL of Loki, without `/loki/api/v1/push`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loki_endpoint: Option<String>,
    /// Headers for every request to either endpoint, such as a token or a tenant ID.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub headers: SortedMap<String, Template>,
}

/// The protocol of a log collector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Collector {
    Otlp,
    Loki,
}

impl Observability {
    /// The configured endpoints.
    pub fn collectors(&self) -> impl Iterator<Item = (Collector, &str)> {
        let endpoints = [(Collector::Otlp, &self.otlp_endpoint), (Collector::Loki, &self.loki_endpoint)];
        endpoints.into_iter().filter_map(|(collector, address)| Some((collector, address.as_deref()?)))
    }
}
