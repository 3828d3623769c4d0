//! Collects the inputs of the [diagnosis engine](orca_diagnose::health) on the leader.

mod logs;

use std::time::Duration;

use orca_diagnose::health::{self, DiskProbe, Evaluation, Inputs, Scope};
use orca_diagnose::why::hung_disk_diagnosis;
use orca_model::collections::SortedMap;
use orca_model::diagnosis::health::{CheckOutcome, Health, HealthCheck, HealthFinding, HealthSeverity};
use orca_model::id::ServiceName;
use orca_model::replication::ReplicationReport;
use orca_model::spec::edge::Tls;
use orca_model::time::Timestamp;
use orca_wire::message::client::Refused;
use tokio::time::timeout;

pub use self::logs::LogWait;
use crate::auth::Caller;
use crate::clock::monotonic_now;
use crate::core::{Core, stale};
use crate::leader::Overview;
use crate::{certificate, raft};

/// How long `status` waits for the disk probe. It is polled, so a later call gets the result of a slow probe.
const BRIEF_DISK_WAIT: Duration = Duration::from_millis(100);

/// The inputs that are collected once, although an evaluation is repeated after logs have been read.
struct Measurements {
    replication: Option<ReplicationReport>,
    disk: DiskProbe,
    expiries: SortedMap<ServiceName, Option<Timestamp>>,
    /// With a later time, the nodes in the overview would appear unreachable after a wait for logs.
    at: Timestamp,
}

impl Measurements {
    fn evaluate(&self, core: &Core, overview: &Overview, scope: Scope<'_>) -> Evaluation {
        let logs = core.caches.logs.lock().lines(self.at);
        health::evaluate(&Inputs {
            view: overview.view(self.at),
            waiting: &overview.waiting,
            scope,
            replication: self.replication.as_ref(),
            disk: &self.disk,
            supplied_certificates: &self.expiries,
            logs: &logs,
        })
    }
}

/// The health of the whole cluster. It fails on a server that is not the leader.
pub async fn evaluate(core: &Core, wait: LogWait) -> Result<Health, Refused> {
    let disk = probe_disk(core).await;
    let overview = core.overview().await?;
    Ok(evaluate_scope(core, &overview, Scope::Cluster, disk, wait).await.health)
}

/// The part of the cluster that a caller may see.
pub fn visible_scope(caller: &Caller) -> Scope<'_> {
    caller.projects.as_ref().map_or(Scope::Cluster, Scope::Projects)
}

/// Call this before reading the overview, which would otherwise age while the disk is slow.
pub async fn probe_disk(core: &Core) -> DiskProbe {
    match core.disk.hang_duration().await {
        Some(duration) => DiskProbe::Hangs(hung_disk_diagnosis(core.disk.directory(), duration)),
        None => DiskProbe::Responds,
    }
}

pub async fn probe_disk_briefly(core: &Core) -> DiskProbe {
    timeout(BRIEF_DISK_WAIT, probe_disk(core)).await.unwrap_or(DiskProbe::Pending)
}

/// The health of a part of the cluster. It quotes the logs of the projects in the scope, which every role may read.
pub async fn evaluate_scope(
    core: &Core,
    overview: &Overview,
    scope: Scope<'_>,
    disk: DiskProbe,
    wait: LogWait,
) -> Evaluation {
    if stale::is_active() {
        return Evaluation { health: health_without_quorum(core), ..Evaluation::default() };
    }

    let replication = Box::pin(raft::health::replication_report(&core.raft, &core.peers)).await;
    let state = &*overview.state;
    let services = state.services.iter().filter(|(_, deployed)| deployed.removal.is_none());
    let with_own_certificate = services.filter(|(_, deployed)| matches!(deployed.spec().edge.tls, Tls::Custom { .. }));
    let expiries = with_own_certificate.map(|(name, deployed)| {
        (name.clone(), certificate::custom_certificate_expiry(core, state, &name.project, deployed.spec()))
    });

    let measurements = Measurements { replication, disk, expiries: expiries.collect(), at: monotonic_now() };

    let mut evaluation = measurements.evaluate(core, overview, scope);
    let sources = std::mem::take(&mut evaluation.log_sources);
    if Box::pin(logs::refresh(core, &overview.state, sources, wait)).await {
        evaluation = measurements.evaluate(core, overview, scope);
    }
    evaluation
}

/// Only the leader receives measurements, so the missing quorum is the only possible finding.
fn health_without_quorum(core: &Core) -> Health {
    const CODE: &str = "no-quorum";
    let diagnosis = stale::diagnosis(core);
    let check = |name: &str, outcome| HealthCheck { name: name.to_owned(), outcome, detail: diagnosis.summary.clone() };
    let checks = vec![
        check("quorum", CheckOutcome::Failed),
        check("nodes", CheckOutcome::Unknown),
        check("services", CheckOutcome::Unknown),
    ];

    let finding = HealthFinding {
        key: CODE.to_owned(),
        code: CODE.to_owned(),
        severity: HealthSeverity::Critical,
        services: Vec::new(),
        nodes: Vec::new(),
        cause: diagnosis.summary,
        evidence: diagnosis.evidence.into_iter().map(|evidence| evidence.text).collect(),
        fix: Some(stale::RESTORE_QUORUM_HINT.to_owned()),
        caused_by: None,
        explained: None,
    };
    Health { findings: vec![finding], checks }
}
