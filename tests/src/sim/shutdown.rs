//! The orderly shutdown of a machine: its agent stops the replicas and announces a restart, and then the machine is off.

use std::time::Duration;

use orca_model::id::NodeId;
use orca_model::route::Tables;

use super::World;

#[derive(Debug)]
pub(super) struct Shutdown {
    pub(super) tables_before: Tables,
    downtime: Duration,
}

impl World {
    /// Shuts the machine down, and boots it when it has been off for `downtime`.
    pub fn reboot(&mut self, id: NodeId, downtime: Duration) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.shutdown.is_none()) else { return };
        let Some(reconciler) = &node.reconciler else { return };
        node.shutdown = Some(Shutdown { tables_before: reconciler.desired().tables.clone(), downtime });

        let incarnation = node.incarnation;
        self.record(format!("{id} shuts down"));
        self.with_reconciler(id, incarnation, |reconciler, now| {
            reconciler.handle_shutdown(now);
            false
        });
    }

    /// Advances the shutdown of this node, if there is one.
    pub(super) fn advance_shutdown(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(downtime) = node.shutdown.as_ref().map(|shutdown| shutdown.downtime) else { return };
        let now = node.local_time(self.now);
        let Some(reconciler) = &mut node.reconciler else { return };

        let has_leader = self.leader.is_some() && !node.cut_off;
        reconciler.handle_shutdown_progress(has_leader, &node.runtime.in_flight(), now);
        if reconciler.is_shutdown_complete() {
            node.runtime.cut_power(now);
            self.restart_agent(id, downtime, None, false);
        }
    }
}
