//! The limits on the size of a cluster, which keep the log, its snapshots and the desired state of a node transmittable.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::certificate::CHAIN_BYTES_MAX;
use crate::domain::DOMAINS_MAX;
use crate::id::{LABEL_LENGTH_MAX, ServiceName};
use crate::resource::Memory;
use crate::secret::Scope;
use crate::spec::size::ExpandedPart;
use crate::template::SECRET_NAME_LENGTH_MAX;

/// The maximum module size in bytes: twice that of the largest components that embed an interpreter. The CLI enforces
/// it before sending, as do the control node and the node that runs the module.
pub const MODULE_BYTES_MAX: u64 = 64 << 20;

/// The maximum secret size in bytes: ample for a certificate chain with its key, but not for files that belong in a volume.
pub const SECRET_LENGTH_MAX: usize = 64 << 10;

/// The maximum usage; see [`Limits::CURRENT`]. A limit that an entry omits does not apply to that entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// Project names that have services or secrets.
    pub projects: u64,
    /// Services of all projects.
    pub services: u64,
    pub tokens: u64,
    /// Secrets of all projects, plus the global ones.
    pub secrets: u64,
    /// The total size of the sealed secret values.
    pub secret_bytes: u64,
    /// Secrets of one project, or of the global scope.
    pub scope_secrets: u64,
    pub scope_secret_bytes: u64,
    /// The size of a node's desired state if it ran every replica of every service, including certificates but not
    /// secrets.
    #[serde(rename = "goal_bytes")]
    pub desired_state_bytes: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        let unlimited = u64::MAX;
        Limits {
            projects: unlimited,
            services: unlimited,
            tokens: unlimited,
            secrets: unlimited,
            secret_bytes: unlimited,
            scope_secrets: unlimited,
            scope_secret_bytes: unlimited,
            desired_state_bytes: unlimited,
        }
    }
}

impl Limits {
    /// The limits that this version applies to new changes. They far exceed the workload of 20 servers. The desired
    /// state and all secrets together must fit into one message, because any service may use any secret and any node
    /// may end up with every replica.
    pub const CURRENT: Limits = Limits {
        projects: 500,
        services: 2_000,
        tokens: 1_000,
        secrets: 2_000,
        secret_bytes: 5 << 20,
        scope_secrets: 500,
        scope_secret_bytes: 2 << 20,
        desired_state_bytes: 8 << 20,
    };

    /// The limits as written into log entries. The size of a desired state depends on the version's encoding, but an
    /// entry must have the same effect in every version, so that limit is checked before the entry is created.
    pub const IN_ENTRIES: Limits = Limits { desired_state_bytes: u64::MAX, ..Limits::CURRENT };

    /// The maximum JSON message size of a desired state within these limits.
    pub const fn message_bytes(&self) -> u64 {
        // Base64 has four characters for three bytes.
        let values = (self.secret_bytes + self.secrets * SEAL_BYTES) / 3 * 4;
        ENVELOPE_BYTES + self.desired_state_bytes + values + self.secrets * SECRET_NAME_BYTES
    }
}

/// The maximum size of the attached domains in a desired state, which [`Limits::message_bytes`] does not include. Twice
/// as many hosts as the limit allow for the certificates of removed ones.
pub const DOMAIN_TABLES_BYTES_MAX: usize = 2 * DOMAINS_MAX * CHAIN_BYTES_MAX;

/// The fixed overhead of a desired state: the JSON object that wraps it in a message, its numbers and field names, and
/// the proxies' own CA and two keys.
pub const ENVELOPE_BYTES: u64 = 5 << 10;

/// The overhead of sealing a value to a node, plus Base64 padding.
const SEAL_BYTES: u64 = 32 + 16 + 3;

/// The size of a secret's name in a desired state, including its project and JSON punctuation.
const SECRET_NAME_BYTES: u64 = (LABEL_LENGTH_MAX + 1 + SECRET_NAME_LENGTH_MAX + 6) as u64;

/// One limit that a change would exceed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitExcess {
    #[serde(rename = "what")]
    pub kind: Limit,
    pub limit: u64,
    /// The usage after the change.
    #[serde(rename = "wanted")]
    pub requested: u64,
}

/// Identifies one of the [`Limits`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Limit {
    Projects,
    Services,
    Tokens,
    Secrets,
    SecretBytes,
    ScopeSecrets(Scope),
    ScopeSecretBytes(Scope),
    #[serde(rename = "goal_bytes")]
    DesiredStateBytes,
    /// The size of a service after its secrets are substituted. It is checked only before an entry is created.
    Expanded(Box<ServiceName>, ExpandedPart),
}

impl fmt::Display for LimitExcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LimitExcess { kind, limit, requested } = self;
        // The size is rounded up, so that it is never displayed as equal to the limit.
        let kib = requested.div_ceil(1 << 10);
        let max = Memory(*limit);

        match kind {
            Limit::Projects => write!(
                f,
                "the cluster would have {requested} projects, and the limit is {limit}; remove the services and secrets \
                 of a project that you no longer need"
            ),
            Limit::Services => write!(
                f,
                "the cluster would have {requested} services, and the limit is {limit}; remove some with `orca rm`"
            ),
            Limit::Tokens => write!(
                f,
                "the cluster would have {requested} tokens, and the limit is {limit}; revoke some with `orca token revoke`"
            ),
            Limit::Secrets => write!(
                f,
                "the cluster would have {requested} secrets, and the limit is {limit}; remove some with `orca secrets rm`"
            ),
            Limit::SecretBytes => write!(
                f,
                "the secrets of all projects would take {kib} KiB in total, and the limit is {max}; remove some with \
                 `orca secrets rm`, and keep large files in a volume"
            ),
            Limit::ScopeSecrets(scope) => write!(
                f,
                "{} would have {requested} secrets, and the limit is {limit}; remove some with `orca secrets rm`",
                ScopeDescription(scope)
            ),
            Limit::ScopeSecretBytes(scope) => write!(
                f,
                "the secrets of {} would take {kib} KiB in total, and the limit is {max}; remove some with `orca \
                 secrets rm`, and keep large files in a volume",
                ScopeDescription(scope)
            ),
            Limit::DesiredStateBytes => write!(
                f,
                "the desired state sent to each node would take {kib} KiB, and the limit is {max}; use fewer \
                 replicas, smaller environments and commands, or fewer routes and domains"
            ),
            Limit::Expanded(service, part) => write!(
                f,
                "{part} of {service} would take {requested} bytes after secrets are substituted, and the limit is \
                 {limit}; use smaller secrets or fewer references to them, and keep large files in a volume"
            ),
        }
    }
}

/// Formats a scope of secrets for use in a sentence.
struct ScopeDescription<'a>(&'a Scope);

impl fmt::Display for ScopeDescription<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Scope::Project(project) => write!(f, "project {project}"),
            Scope::Global => f.write_str("the global scope"),
            Scope::Settings => f.write_str("the settings scope"),
            Scope::Cluster => f.write_str("the cluster itself"),
        }
    }
}
