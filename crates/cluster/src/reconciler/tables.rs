//! Applies the leader's routing tables, corrected with the container addresses that this node observes. A restarting
//! node holds back its first tables until its modules are loaded and its containers' addresses are known.

use std::sync::Arc;

use orca_model::route::{BackendLocation, Tables};
use orca_model::time::Timestamp;

use super::replica::{Replica, Stage};
use super::{MODULE_WAIT_MAX, ORIENTATION_MAX, Reconciler, Rerouted, Task};

impl Reconciler {
    /// Applies the desired tables unless they are already in use.
    pub(super) fn apply_tables(&mut self, now: Timestamp) {
        self.apply_after = self.apply_after.filter(|at| now < *at);
        let may_apply = self.applying.is_none() && self.apply_after.is_none();
        let may_route = now >= self.tables_deadline() || !(self.waits_for_modules() || self.waits_for_addresses());
        if !may_apply || !may_route {
            return;
        }

        let rerouted = self.address_corrections();
        let has_path_changed = std::mem::take(&mut self.has_path_changed);
        if self.desired.tables.number > self.applied.0 || rerouted != self.rerouted || has_path_changed {
            let tables = Arc::new(rerouted_tables(&self.desired.tables, &rerouted));
            let generation = self.desired.generation;
            self.rerouting = rerouted;
            let secrets = Arc::clone(&self.secrets);
            let keys = Arc::new(self.desired.keys.clone());
            self.applying = Some(self.queue_action(None, |_| Task::Apply { tables, generation, secrets, keys }));
        }
    }

    /// Whether this process has not yet tried to apply any tables.
    fn awaits_first_tables(&self) -> bool {
        self.applied == Default::default() && self.applying.is_none() && self.apply_after.is_none()
    }

    /// Whether pending tables are held back. A restarting node's first tables refer to modules, which run in this
    /// process and must be loaded first.
    pub(super) fn waits_for_modules(&self) -> bool {
        let mut modules = self.replicas.values().filter(|replica| !replica.is_container());
        self.awaits_first_tables()
            && self.desired.tables.number > self.applied.0
            && !modules.all(Replica::is_state_known)
    }

    /// Tables also wait until the containers' addresses are known, because an address may have been reassigned while
    /// the node was down.
    pub(super) fn waits_for_addresses(&self) -> bool {
        let is_unknown = |id| self.replicas.get(id).is_none_or(|replica| matches!(replica.stage, Stage::Unknown));
        self.awaits_first_tables() && !self.has_replica_list && self.table_addresses.keys().any(is_unknown)
    }

    /// The deadline for holding back tables. Running containers do not wait for modules, unless a predecessor routes to
    /// both.
    pub(super) fn tables_deadline(&self) -> Timestamp {
        let containers_are_unrouted = !self.predecessor_chooses() && self.replicas.values().any(Replica::is_container);
        self.started_at + if containers_are_unrouted { ORIENTATION_MAX } else { MODULE_WAIT_MAX }
    }

    /// The differences between the observed container addresses and the desired state's tables. Until a leader sends
    /// corrected tables, these keep requests from going to an address that another container may have.
    fn address_corrections(&self) -> Rerouted {
        self.table_addresses
            .iter()
            .filter_map(|(id, listed)| {
                let actual = self.replicas.get(id)?.routable_address(*listed);
                (actual != Some(*listed)).then_some((*id, actual))
            })
            .collect()
    }
}

/// The leader's tables, with the actual addresses of these replicas.
fn rerouted_tables(tables: &Tables, rerouted: &Rerouted) -> Tables {
    let mut tables = tables.clone();
    if rerouted.is_empty() {
        return tables;
    }

    for upstream in tables.services.values_mut() {
        if !upstream.replicas().any(|backend| rerouted.contains_key(&backend.replica)) {
            continue;
        }
        Arc::make_mut(upstream).unready.retain(|backend| !rerouted.contains_key(&backend.replica));
        Arc::make_mut(upstream).backends.retain_mut(|backend| match rerouted.get(&backend.replica) {
            None => true,
            Some(Some(address)) => {
                backend.reach = BackendLocation::Local(*address);
                true
            }
            Some(None) => false,
        });
    }

    tables
}
