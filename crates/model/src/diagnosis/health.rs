//! The result of the diagnosis engine: the problems that it found, and the checks that it ran.

use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};

use super::Code;
use crate::id::ServiceName;

// Codes that several modules match on, and that are not a service's `Code`.
pub const NODE_UNREACHABLE: &str = "node-unreachable";
pub const NODE_CUT_OFF: &str = "node-cut-off";
pub const NODE_OVERLOADED: &str = "node-overloaded";
pub const REPLICATION: &str = "replication";
pub const HOST: &str = "host";
pub const HOST_UNWRITABLE: &str = "host-unwritable";
pub const CLOCK_SKEW: &str = "clock-skew";
pub const BACKUP_FAILED: &str = "backup-failed";
pub const BACKUP_OVERDUE: &str = "backup-overdue";
pub const WAL_ARCHIVE_STALLED: &str = "wal-archive-stalled";
pub const WAL_ARCHIVE_INCOMPLETE: &str = "wal-archive-incomplete";
pub const MERGE_CONFLICT: &str = "merge-conflict";
pub const SETTING_NOT_APPLIED: &str = "setting-not-applied";
pub const STANDBY_CONFIGURATION: &str = "standby-configuration";
pub const PASSWORD_REJECTED: &str = "password-rejected";
pub const COLLATION_MISMATCH: &str = "collation-mismatch";
pub const NOT_SPREAD: &str = "not-spread";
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
    pub evidence: Vec<String>,
    pub fix: Option<String>,
    /// The key of the finding whose effect this one is. Only that finding is notified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caused_by: Option<String>,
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

    /// The code with which `orca why` reports it, if it does.
    pub fn diagnosis_code(&self) -> Option<Code> {
        Code::deserialize(StrDeserializer::<Error>::new(&self.code)).ok()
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
