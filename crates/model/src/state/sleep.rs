//! The sleep of a service with `sleep_after`. `orca_cluster::plan::sleep` decides its phases.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::DeployedService;
use crate::id::{Generation, NodeId};
use crate::time::Timestamp;

/// Present from the decision to sleep until a replica is ready again.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Sleep {
    pub phase: SleepPhase,
    /// The start of the phase.
    pub since: Timestamp,
    /// The generation that started the phase.
    pub generation: Generation,
    /// The node of each replica that was stopped. It has the image, and the replica's resources stay reserved there.
    pub nodes: Vec<NodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SleepPhase {
    /// The replicas run, but the routing tables omit them, so that no new connection reaches one that is about to stop.
    Pending,
    Asleep,
    Waking,
}

impl DeployedService {
    /// The phase that is in effect. A rollout wakes the service, so that the new revision is verified.
    pub fn sleep_phase(&self) -> Option<SleepPhase> {
        let phase = self.sleep.as_ref().filter(|_| !self.is_stopped_or_being_removed())?.phase;
        let must_wake = self.rollout.is_some() || self.spec().sleep_after.is_none();
        Some(if must_wake { SleepPhase::Waking } else { phase })
    }

    pub fn is_asleep(&self) -> bool {
        self.sleep_phase() == Some(SleepPhase::Asleep)
    }

    /// Whether it should have replicas now, or as soon as a request arrives.
    pub fn runs_or_sleeps(&self) -> bool {
        self.desired_replicas() > 0 || self.is_asleep()
    }

    /// How long a request waits for a sleeping service, whose last replica may still be stopping.
    pub fn wake_timeout(&self) -> Duration {
        let deploy = &self.spec().deploy;
        deploy.ready_timeout + deploy.stop_grace
    }
}
