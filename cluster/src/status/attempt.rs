//! The status of jobs and one-off attempts, with wall-clock times.

use serde::{Deserialize, Serialize};

use crate::attempts::next_try;
use crate::id::{Label, ReplicaId, Revision, ServiceName};
use crate::state::Deployed;
use crate::state::attempt::AttemptResult;
use crate::state::attempt::AttemptPurpose;
use crate::time::Timestamp;
use crate::view::View;

/// A job, or a service with attempts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServiceAttempts {
    pub service: ServiceName,
    pub job: bool,
    /// Of a job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// When its last run, which failed, is tried again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<Timestamp>,
    /// When it runs next by its schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Timestamp>,
    /// Oldest first.
    pub attempts: Vec<AttemptStatus>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AttemptStatus {
    pub number: u64,
    pub purpose: AttemptPurpose,
    pub revision: Revision,
    pub tries: u32,
    pub asked: Timestamp,
    /// Its node waits for a client that receives the output directly.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub attached: bool,
    /// The named volumes that it does not get, because a replica writes to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted_volumes: Vec<Label>,
    /// Its container, once a node has room for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaId>,
    /// As long as it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<AttemptResult>,
}

pub fn attempts(view: View<'_>, name: &ServiceName, deployed: &Deployed) -> ServiceAttempts {
    let clock = view.inventory.clock();
    let spec = deployed.spec();
    let due = deployed.schedules.values().filter_map(|record| record.next).min();
    let attempt = |attempt: &crate::state::attempt::Attempt| AttemptStatus {
        number: attempt.number,
        purpose: attempt.purpose.clone(),
        revision: attempt.revision,
        tries: attempt.tries,
        asked: clock.at(attempt.asked),
        attached: attempt.attached,
        omitted_volumes: attempt.omitted_volumes.clone(),
        replica: attempt.replica,
        node: attempt.replica.filter(|_| attempt.ended.is_none()).and_then(|replica| {
            let placement = view.state.placements.get(&replica)?;
            Some(view.state.node_name(placement.node))
        }),
        ended: attempt.ended.as_ref().map(|ended| clock.at(ended.at)),
        result: attempt.ended.as_ref().map(|ended| ended.result.clone()),
    };
    ServiceAttempts {
        service: name.clone(),
        job: spec.job.is_some(),
        schedule: spec.schedules.first().filter(|_| spec.job.is_some()).map(|schedule| schedule.cron.clone()),
        retry: next_try(deployed).map(|at| clock.at(at)),
        next: due.filter(|_| spec.job.is_some()),
        attempts: deployed.attempts.all.iter().map(attempt).collect(),
    }
}
