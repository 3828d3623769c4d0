//! The result of `orca why`. Its codes are stable, so that scripts can match them.

pub mod ask;
pub mod finding;
pub mod health;

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::ReplicaId;
use crate::report::replica::Phase;
use crate::state::Evidence;

/// The reason why a service does not run as deployed, with evidence and a fix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Diagnosis {
    pub code: Code,
    /// The cause, as one sentence without a final period.
    pub cause: String,
    /// The parts of `cause`, if it states a symptom and then its explanation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(skip))]
    pub explained: Option<ExplainedSymptom>,
    /// Supporting observations, most relevant first.
    pub evidence: Vec<Evidence>,
    pub fix: Option<String>,
    pub replica: Option<ReplicaId>,
}

/// A symptom of a service and its deeper cause. Neither text starts with the name of the service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedSymptom {
    pub symptom: String,
    pub explanation: String,
}

/// The machine-readable kind of a problem, such as `probe-status` or `out-of-memory`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Code {
    // Requested states and operations in progress.
    Starting,
    Stopped,
    Removing,
    // Placement failures.
    NoNode,
    #[serde(rename = "no-room")]
    NoCapacity,
    NoSuchNode,
    NoSuchLabel,
    #[serde(rename = "node-silent")]
    NodeUnreachable,
    NodeDrained,
    VolumeElsewhere,
    Dependency,
    // Start failures.
    NoEngine,
    #[serde(rename = "engine-away")]
    EngineUnreachable,
    ImageMissing,
    ImageGone,
    ImageDenied,
    RegistryUnreachable,
    PullFailed,
    WrongArchitecture,
    NoSuchCommand,
    SecretMissing,
    TooLong,
    PortTaken,
    VolumeBusy,
    VolumeMissing,
    DiskFull,
    DiskHangs,
    Refused,
    ModuleInvalid,
    ModuleMissing,
    /// The service's node has not applied its latest desired state.
    #[serde(rename = "goal-not-taken")]
    DesiredStateNotApplied,
    /// Another service serves one of the service's routes.
    RouteHeld,
    // Exits.
    Exited,
    CrashLooping,
    OutOfMemory,
    NotAlive,
    RemovedOutside,
    EndedWithEngine,
    ExecFailed,
    MissingLibrary,
    /// The program, such as an init system, refuses to run unless it is PID 1.
    #[serde(rename = "not-process-one")]
    NotPidOne,
    ReadOnly,
    PermissionDenied,
    // Readiness failures.
    Disconnected,
    Late,
    ListensOnLoopback,
    ListensElsewhere,
    NotListening,
    ProbeStatus,
    ProbeTimeout,
    ProbeFailing,
    ProbeExit,
    ProbeCommand,
    ProbeGrpc,
    // Problems of a service that is serving.
    /// Requests are refused, because a node's memory budget for modules is exhausted.
    ModuleMemory,
    /// Many requests to the service fail.
    Errors,
    /// The proxy cannot forward the service's responses.
    BadResponse,
    CertificateExpired,
    CertificateMissing,
    CertificateNotRenewed,
    RolledBack,
    ScheduleFailed,
    /// The release command, which runs before new replicas start, has failed.
    ReleaseFailed,
    /// The last run of a job has failed.
    JobFailed,
    /// The service's containers can resolve only the names of services on their own node.
    #[serde(rename = "nearsighted")]
    LocalOnlyDns,
    /// An exposed port of the service is not open on some node.
    PortClosed,
    /// Clients of an exposed port exceed the service's rate limits.
    PortLimited,
    /// The mesh link between two nodes fails.
    LinkBlocked,
    /// Its containers cannot reach their node's resolver.
    DnsFailing,
    CpuThrottled,
    /// The proxy rejects many of its requests because of its own rules, or refuses clients at a connection limit.
    RequestsRejected,
    /// It calls a service of another project that is not `internal`.
    CallDenied,
    /// Its load needs more replicas than `autoscale.max` or the nodes allow.
    AutoscaleLimited,
    /// It responds much more slowly than before, or its clients stop waiting.
    Slow,
    /// Its replicas are ready, but log errors continuously.
    ErrorsLogged,
    // Problems of a database with a standby.
    /// Only the primary is known to have every commit.
    Unprotected,
    /// No second node can run the standby.
    NoStandbyNode,
    /// The image or its configuration does not support a standby.
    StandbyUnsuitable,
    /// A setting of the server lets commits finish without the standby.
    StandbyBypassed,
    /// The primary is down, and the standby cannot safely replace it.
    PromotionBlocked,
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl Diagnosis {
    pub fn new(code: Code, cause: impl Into<String>, fix: impl Into<String>) -> Diagnosis {
        Diagnosis {
            code,
            cause: cause.into(),
            explained: None,
            evidence: Vec::new(),
            fix: Some(fix.into()),
            replica: None,
        }
    }
}

/// The phase as it is shown to users.
pub fn phase_label(phase: Phase) -> &'static str {
    match phase {
        Phase::Pending => "pending",
        Phase::Pulling => "pulling",
        Phase::Creating => "being created",
        Phase::Prepared => "ready to start",
        Phase::Starting => "starting",
        Phase::Ready => "ready",
        Phase::Unready => "unready",
        Phase::BackOff => "backing off",
        Phase::Ended => "ended",
        Phase::Stopping => "stopping",
        Phase::Gone => "gone",
        Phase::Unknown => "unknown",
    }
}
