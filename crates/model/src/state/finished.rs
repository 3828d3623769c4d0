//! The replicas that have exited and that their restart policy does not restart. Their containers are removed, so only this
//! record prevents another run after a reboot, a drain or the loss of a node.
//!
//! A *template* is the revision from which replicas are created. A restart or a changed container has a new one, and so
//! runs again.

use serde::{Deserialize, Serialize};

use super::{DeployedService, RolloutFailure};
use crate::id::Revision;

/// The finished replicas of one template.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FinishedReplicas {
    /// The number that exited with code 0.
    pub completed_count: u32,
    pub failed_count: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<RolloutFailure>,
}

impl DeployedService {
    /// The number of replicas of a template that have completed or failed.
    pub fn finished_replicas(&self, template: Revision) -> u32 {
        self.finished.get(&template).map_or(0, |finished| finished.completed_count + finished.failed_count)
    }

    /// The number of the target's replicas that have completed.
    pub fn completed_replicas(&self) -> u32 {
        self.finished_target().map_or(0, |finished| finished.completed_count)
    }

    /// Whether all replicas of the target have completed.
    pub fn has_completed_replicas(&self) -> bool {
        self.completed_replicas() >= self.replicas_of(self.spec()).max(1)
    }

    /// The desired replicas, except those that have failed and are not replaced.
    pub fn runnable_replicas(&self) -> u32 {
        self.desired_replicas().saturating_sub(self.finished_target().map_or(0, |finished| finished.failed_count))
    }

    /// The last failure of a desired replica that is not restarted.
    pub fn final_failure(&self) -> Option<&RolloutFailure> {
        self.finished_target()?.last_failure.as_ref().filter(|_| self.desired_replicas() > 0)
    }

    fn finished_target(&self) -> Option<&FinishedReplicas> {
        if self.finished.is_empty() { None } else { self.finished.get(&self.template()) }
    }
}
