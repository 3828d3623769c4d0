//! The result of the diagnosis engine: the problems that it found, and the checks that it ran.

use std::fmt;

use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};

use super::{Code, ExplainedSymptom};
use crate::id::ServiceName;

// The texts of the codes that clients match on.
pub const HOST_UNWRITABLE: &str = "host-unwritable";
pub const BACKUP_FAILED: &str = "backup-failed";
pub const BACKUP_OVERDUE: &str = "backup-overdue";
pub const VOLUME_DIVERGED: &str = "volume-diverged";

const SERVICE_KEY: &str = "service:";

/// The health of the cluster. It is healthy only if there is no problem and every check has passed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "ClusterHealth"))]
pub struct Health {
    /// Most severe first. A cause precedes its effects.
    pub findings: Vec<HealthFinding>,
    pub checks: Vec<HealthCheck>,
}

/// One problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct HealthFinding {
    /// Identifies the problem for as long as it lasts, on any server. For example, `link-blocked:n1:n2`.
    pub key: String,
    /// The kind of problem, for programs. Later releases add codes.
    pub code: String,
    pub severity: HealthSeverity,
    /// The affected services.
    pub services: Vec<ServiceName>,
    /// The names of the affected nodes.
    pub nodes: Vec<String>,
    /// One sentence without a full stop. If the cause is unknown, it describes the symptom and says so.
    pub cause: String,
    /// The parts of `cause`, if it states a symptom and then its explanation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(skip))]
    pub explained: Option<ExplainedSymptom>,
    pub evidence: Vec<String>,
    pub fix: Option<String>,
    /// The key of the finding whose effect this one is. Only that finding is notified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caused_by: Option<String>,
}

/// The kind of a finding. It is sent as text, because a client must accept the codes of later releases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HealthCode {
    // Nodes.
    NodeUnreachable,
    NodeCutOff,
    NodeOverloaded,
    NodeCertificateExpiring,
    Replication,
    Host,
    HostUnwritable,
    ClockSkew,
    // The network.
    NamesUnstable,
    UpstreamDnsFailing,
    OutboundBlocked,
    OutboundIpv6Blocked,
    FirewallRulesMissing,
    FloatingAddress,
    PublicDnsFailing,
    PublicDnsUnserved,
    PublicAddressMissing,
    PublicAddressUnused,
    // Data.
    VolumeDiverged,
    MergeConflict,
    BackupFailed,
    BackupOverdue,
    WalArchiveStalled,
    WalArchiveIncomplete,
    SettingNotApplied,
    StandbyConfiguration,
    PasswordRejected,
    CollationMismatch,
    // Deploys and notifications.
    NotSpread,
    PushFailed,
    ServiceUndefined,
    RegistryFailing,
    NotificationFailed,
    /// A problem that `orca why` reports for a service.
    #[serde(skip)]
    Service(Code),
}

impl From<Code> for HealthCode {
    fn from(code: Code) -> HealthCode {
        HealthCode::Service(code)
    }
}

impl PartialEq<Code> for HealthCode {
    fn eq(&self, code: &Code) -> bool {
        *self == HealthCode::Service(*code)
    }
}

impl fmt::Display for HealthCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let HealthCode::Service(code) = self { code.serialize(f) } else { self.serialize(f) }
    }
}

impl Health {
    /// The names of the checks with this outcome, separated by commas.
    pub fn check_names_with_outcome(&self, outcome: CheckOutcome) -> String {
        let checks = self.checks.iter().filter(|check| check.outcome == outcome);
        checks.map(|check| check.name.as_str()).collect::<Vec<_>>().join(", ")
    }
}

impl HealthFinding {
    /// The key of a service's own diagnosis. It omits the code, which may change while the service stays unhealthy.
    pub fn service_key(service: &ServiceName) -> String {
        format!("{SERVICE_KEY}{service}")
    }

    /// Whether this repeats the diagnosis in a service's status.
    pub fn is_service_diagnosis(&self) -> bool {
        self.key.starts_with(SERVICE_KEY)
    }

    /// `None` if this release does not know the code.
    pub fn known_code(&self) -> Option<HealthCode> {
        let text = StrDeserializer::<Error>::new(&self.code);
        HealthCode::deserialize(text).or_else(|_| Code::deserialize(text).map(HealthCode::Service)).ok()
    }
}

/// The impact of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum HealthSeverity {
    /// Requests or changes fail now.
    Critical,
    /// Requests succeed, but something needs attention.
    Warning,
}

/// One kind of symptom that the engine looks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct HealthCheck {
    pub name: String,
    pub outcome: CheckOutcome,
    /// The measurement, or the reason why there is none.
    pub detail: String,
}

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum CheckOutcome {
    Passed,
    Failed,
    /// The check could not run.
    Unknown,
}
