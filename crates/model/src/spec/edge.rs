//! Optional per-service proxy settings. Changing them updates the routing tables and replaces no replicas. If the same
//! deploy replaces the replicas for another reason, the old ones keep their `protocol` and the settings in
//! [`RevisionOverrides`](crate::route::RevisionOverrides).

use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::collections::{SortedMap, SortedSet};
use crate::id::{Label, ServiceName};
use crate::resource::Memory;
use crate::template::Template;

/// The rules that the HTTP proxy applies to the requests of one service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Edge {
    /// The protocol of the replicas.
    #[serde(skip_serializing_if = "is_default")]
    pub protocol: Protocol,
    #[serde(skip_serializing_if = "is_default")]
    pub tls: Tls,
    /// The HSTS duration (RFC 6797). The header is sent only with a certificate that clients trust.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hsts: Option<Duration>,
    /// The first match applies, before any other rule.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub redirects: Vec<Redirect>,
    /// Removed from the path before forwarding. Stored in the same form as [`Route::path`](super::Route::path).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strip_prefix: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub headers: Headers,
    #[serde(skip_serializing_if = "is_default")]
    pub compress: bool,
    /// `name:hash` of each allowed user (RFC 7617), with a bcrypt or argon2 hash. If empty, no login is required.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub basic_auth: Vec<Template>,
    /// Allowed client addresses. If empty, all that are not denied are allowed.
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub allow: SortedSet<IpNet>,
    /// Denied client addresses. They take precedence over `allow`.
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub deny: SortedSet<IpNet>,
    /// The maximum size of a request body. Larger requests get 413.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_body: Option<Memory>,
    #[serde(skip_serializing_if = "is_default")]
    pub sticky: Sticky,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit: Option<RateLimit>,
    /// The path prefixes to which `rate_limit` applies, in the form of [`Route::path`](super::Route::path). If empty, it
    /// applies to all requests.
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub rate_limit_paths: SortedSet<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ban: Option<Box<BanRule>>,
    /// Restores `strip_prefix` in the `Location` header of responses.
    #[serde(skip_serializing_if = "is_default")]
    pub rewrite_location: bool,
    /// CORS preflight requests, which never have credentials, bypass `basic_auth` and `forward_auth`.
    #[serde(skip_serializing_if = "is_default")]
    pub allow_preflight: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forward_auth: Option<Box<ForwardAuth>>,
    /// HTML that replaces the proxy's own pages, by status code or [`Edge::MAINTENANCE_PAGE`].
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub error_pages: SortedMap<String, String>,
    /// The requests that go to another port than `port`. The first match applies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub port_routes: Vec<PortRoute>,
    /// The replicas' port to which TLS connections for the service's domains are relayed without being decrypted. The
    /// proxy itself then serves only plain HTTP, so `tls` is [`Tls::Off`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_passthrough: Option<u16>,
    /// The proxy receives up to this much of a request body before it contacts a replica. The rest is streamed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_buffering: Option<Memory>,
}

/// A service that authorizes each request before it is forwarded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardAuth {
    /// Absent for a service of the same project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Label>,
    pub service: Label,
    /// The target of the authorization request, with an optional query.
    pub path: String,
    /// The lowercase names of the headers that are copied from its response to the request.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub copy_headers: SortedSet<String>,
}

/// Sends some of a service's requests to another port of its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRoute {
    /// Absent for all hosts of the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// Stored in the same form as [`Route::path`](super::Route::path).
    pub path: String,
    pub port: u16,
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: Protocol,
}

/// The protocol in which the proxy forwards requests to replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    #[default]
    Http1,
    /// HTTP/2 without TLS, with prior knowledge (RFC 9113, section 3.3), as used by gRPC servers.
    H2c,
    /// HTTP/1.1 over TLS. The replica's certificate is not verified.
    Https,
}

/// The source of the certificate for a service's domains.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tls {
    /// From the ACME CA. The proxies' internal CA is used until a certificate is issued, and for local names.
    #[default]
    Auto,
    /// Plain HTTP only: no certificate is ordered, and no request is redirected to HTTPS.
    Off,
    /// A user-provided chain and its key, both PEM.
    #[serde(rename = "own")]
    Custom { certificate: Template, key: Template },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redirect {
    pub from: RedirectFrom,
    /// A path or a URL. A trailing `*` is replaced by the text that the `*` of `from` matched. A URL without a path
    /// gets the request's path.
    pub to: String,
    /// 301, 302, 307 or 308.
    pub status: u16,
}

/// The requests that a redirect applies to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RedirectFrom {
    /// All paths on this host, which is added to the service's hosts.
    Host(String),
    /// This path and no other.
    Path(String),
    /// All paths below a prefix, written `/old/*`. Stored in the same form as [`Route::path`](super::Route::path).
    Prefix(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Headers {
    #[serde(skip_serializing_if = "is_default")]
    pub request: HeaderRules,
    #[serde(skip_serializing_if = "is_default")]
    pub response: HeaderRules,
}

/// Header modifications, applied in field order. Names are lowercase.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HeaderRules {
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub remove: SortedSet<String>,
    /// Replaces any existing value.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub set: SortedMap<String, String>,
    /// Applies only if the header is absent.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub add: SortedMap<String, String>,
}

/// The session affinity mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sticky {
    #[default]
    Off,
    /// Affinity by a cookie that the proxy sets for every client.
    Cookie,
    /// Affinity by client address.
    SourceIp,
}

/// A rate limit per client: an IPv4 address or an IPv6 /64 network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateLimit {
    pub requests_per_second: u32,
    /// The number of requests allowed in a burst after an idle period.
    pub burst: u32,
}

/// Bans a client whose requests fail too often. The ban applies to all services on the node that saw the requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BanRule {
    /// The path prefixes whose requests count, in the form of [`Route::path`](super::Route::path). If empty, all do.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub paths: SortedSet<String>,
    /// The statuses that count as failures. If empty, only the proxy's own rate limits and wrong `basic_auth` credentials
    /// count.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub statuses: SortedSet<u16>,
    /// The number of failures in a burst that causes a ban. The count decreases by as many in a minute.
    pub per_minute: u32,
    pub duration: Duration,
}

impl BanRule {
    /// The default statuses of a rule that has paths.
    pub const PATH_STATUSES: [u16; 3] = [401, 403, 429];
}

impl Default for BanRule {
    fn default() -> BanRule {
        BanRule {
            paths: SortedSet::new(),
            statuses: SortedSet::new(),
            per_minute: 10,
            duration: Duration::from_secs(15 * 60),
        }
    }
}

impl Redirect {
    /// Redirects are temporary by default, because browsers cache permanent ones, including mistakes.
    pub const DEFAULT_STATUS: u16 = 307;
    pub const STATUSES: [u16; 4] = [301, 302, 307, 308];
}

impl ForwardAuth {
    /// The authorization service of a service in `project`.
    pub fn service_name(&self, project: &Label) -> ServiceName {
        ServiceName::new(self.project.as_ref().unwrap_or(project).clone(), self.service.clone())
    }
}

impl Protocol {
    /// The value in `service.toml`.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Http1 => "http1",
            Protocol::H2c => "h2c",
            Protocol::Https => "https",
        }
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it")]
    pub(crate) fn is_default(&self) -> bool {
        *self == Protocol::default()
    }
}

impl Edge {
    /// The key in `error_pages` of the page for `orca maintenance on`.
    pub const MAINTENANCE_PAGE: &str = "maintenance";
    /// The size for `request_buffering = true`. It holds a form with a photo.
    pub const REQUEST_BUFFER: Memory = Memory(8 << 20);
    /// The largest size for `request_buffering`: a quarter of the memory that a node uses for all buffered bodies.
    pub const REQUEST_BUFFER_MAX: Memory = Memory(32 << 20);

    /// Whether every request for this host is redirected.
    pub fn redirects_host(&self, host: &str) -> bool {
        self.redirects.iter().any(|redirect| matches!(&redirect.from, RedirectFrom::Host(from) if from == host))
    }

    /// The secrets that it refers to.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let tls_templates = match &self.tls {
            Tls::Custom { certificate, key } => vec![certificate, key],
            Tls::Auto | Tls::Off => Vec::new(),
        };
        tls_templates.into_iter().chain(&self.basic_auth).flat_map(Template::secrets)
    }

    pub fn is_default(&self) -> bool {
        *self == Edge::default()
    }
}

const BCRYPT_COST_MAX: u32 = 16;
const ARGON2_KIB_MAX: u32 = 256 << 10;
const ARGON2_PASSES_MAX: u32 = 16;

/// Why a password hash is rejected. Each message continues a sentence whose subject is the password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PasswordHashError {
    #[error("has a hash with cost {0}; the allowed range is 4 to {BCRYPT_COST_MAX}")]
    BcryptCost(String),
    #[error(
        "has a hash that is too expensive to verify: m can be at most {ARGON2_KIB_MAX}, t and p at most \
         {ARGON2_PASSES_MAX}"
    )]
    Argon2Cost,
    #[error("is not hashed with bcrypt or argon2")]
    Format,
}

/// Checks that the proxy can verify passwords with this hash: bcrypt, or argon2 in the PHC string format. Parameters
/// that need more than a few seconds or a quarter of a gigabyte per request are rejected, because they would allow
/// denial of service.
pub fn password_hash(text: &str) -> Result<(), PasswordHashError> {
    let parts: Vec<&str> = text.split('$').collect();
    match parts.as_slice() {
        ["", "2a" | "2b" | "2y", cost, hash] if cost.len() == 2 && hash.len() == 53 && is_base64(hash) => {
            match cost.parse::<u32>() {
                Ok(4..=BCRYPT_COST_MAX) => Ok(()),
                _ => Err(PasswordHashError::BcryptCost((*cost).to_owned())),
            }
        }
        ["", "argon2id" | "argon2i" | "argon2d", "v=19", costs, salt, hash]
            if !salt.is_empty() && !hash.is_empty() && is_base64(salt) && is_base64(hash) =>
        {
            match (argon2_parameter(costs, "m="), argon2_parameter(costs, "t="), argon2_parameter(costs, "p=")) {
                (Some(8..=ARGON2_KIB_MAX), Some(1..=ARGON2_PASSES_MAX), Some(1..=ARGON2_PASSES_MAX)) => Ok(()),
                _ => Err(PasswordHashError::Argon2Cost),
            }
        }
        _ => Err(PasswordHashError::Format),
    }
}

fn is_base64(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"./+".contains(&byte))
}

/// The number after `prefix` in a list such as `m=65536,t=3,p=4`.
fn argon2_parameter(parameters: &str, prefix: &str) -> Option<u32> {
    parameters.split(',').find_map(|parameter| parameter.strip_prefix(prefix)?.parse().ok())
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
