//! Turns a replica's next operation into an action, unless it must wait for a volume or for the replica's removal from
//! the routing tables.

use std::sync::Arc;
use std::time::Duration;

use orca_model::desired::DesiredPhase;
use orca_model::id::ReplicaId;
use orca_model::time::Timestamp;

use super::replica::{NextOperation, PendingOperation, Stage};
use super::{Reconciler, Task};

/// The time between SIGTERM and SIGKILL for a replica that is no longer in the desired state.
const ORPHAN_GRACE: Duration = Duration::from_secs(10);

impl Reconciler {
    /// Turns an operation into an action. Returns false if it has to wait.
    pub(super) fn dispatch(&mut self, id: ReplicaId, operation: NextOperation, now: Timestamp) -> bool {
        if operation == NextOperation::Start
            && let Some((volume, by)) = self.volume_holder(id)
        {
            return self.replicas.get_mut(&id).is_some_and(|replica| replica.wait_for_volume(volume, by, now));
        }

        let Some(replica) = self.replicas.get(&id) else { return false };
        // A replica that was abandoned or drained while this node was unreachable stays in use here until the current
        // tables are applied.
        let may_serve = matches!(replica.stage, Stage::Running(_) | Stage::Unreadable(_));
        let leaves_service =
            operation == NextOperation::Stop && replica.desired_phase() != DesiredPhase::Run && may_serve;
        // During a handover, the previous Orca process (the predecessor) still routes by its own tables.
        let may_be_routed = self.applied_tables.0 < self.desired.tables.number || self.is_predecessor_routing();
        if leaves_service && may_be_routed {
            return false;
        }

        let desired = replica.desired.clone();
        let secrets = Arc::clone(&self.secrets);
        let (task, pending): (Task, Option<PendingOperation>) = match (operation, desired) {
            (NextOperation::Fetch, Some(desired)) => {
                (Task::Fetch { replica: id, desired, secrets }, Some(PendingOperation::Fetching))
            }
            (NextOperation::Create, Some(desired)) => {
                let image = replica.image.clone().unwrap_or_default();
                (Task::Create { replica: id, desired, image, secrets }, Some(PendingOperation::Creating))
            }
            (NextOperation::Start, Some(desired)) => {
                (Task::Start { replica: id, desired, secrets }, Some(PendingOperation::Starting))
            }
            (NextOperation::Restart, Some(desired)) => {
                let grace = desired.deploy.stop_grace;
                (Task::Stop { replica: id, grace }, Some(PendingOperation::Restarting))
            }
            (NextOperation::Probe(purpose), Some(desired)) => match replica.probe(purpose, desired, secrets, now) {
                Some(task) => (task, None),
                None => return false,
            },
            (NextOperation::Inspect, _) => (Task::Inspect { replica: id }, None),
            (NextOperation::Stop, desired) => {
                let grace = desired.map_or(ORPHAN_GRACE, |desired| desired.deploy.stop_grace);
                (Task::Stop { replica: id, grace }, Some(PendingOperation::Stopping))
            }
            (NextOperation::Remove { erase }, desired) => {
                let service = replica.service.clone();
                (Task::Remove { replica: id, service, desired, erase }, Some(PendingOperation::Removing))
            }
            (
                NextOperation::Fetch
                | NextOperation::Create
                | NextOperation::Start
                | NextOperation::Restart
                | NextOperation::Probe(_),
                None,
            ) => return false,
        };

        let action = self.queue_action(Some(id), |_| task);
        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.start_operation(action, operation, pending, now);
        }

        self.changed |= pending.is_some();
        true
    }

    /// A volume that this replica needs, and the other replica that holds it.
    fn volume_holder(&self, id: ReplicaId) -> Option<(String, ReplicaId)> {
        let replica = self.replicas.get(&id)?;
        let mut others = self.replicas.values().filter(|other| other.id != id && other.holds_volumes());
        others.find_map(|other| {
            let mut volume = replica.contended_volume(other).or_else(|| replica.contended_mount(other));
            // The leader forgets the replicas of an unreachable node, so only the node knows that this one still runs.
            if volume.is_none() && !self.desired.replicas.contains_key(&other.id) {
                volume = replica.common_storage(other).or_else(|| replica.storage_shared_with_orphan(other));
            }
            Some((volume?, other.id))
        })
    }
}
