//! Applies the leader's routing tables, corrected with the container addresses that this node observes. A restarting
//! node holds back its first tables until its modules are loaded and its containers' addresses are known.

use std::sync::Arc;

use orca_model::route::{BackendLocation, Tables};
use orca_model::time::Timestamp;

use super::replica::{Replica, Stage};
use super::{AddressCorrections, DISCOVERY_WAIT_MAX, MODULE_WAIT_MAX, Reconciler, Task};

impl Reconciler {
    /// Applies the desired tables unless they are already in use.
    pub(super) fn apply_tables(&mut self, now: Timestamp) {
        self.apply_after = self.apply_after.filter(|at| now < *at);
        let may_apply = self.apply_action.is_none() && self.apply_after.is_none();
        let may_route = !(self.waits_for_modules() || self.waits_for_addresses()) || now >= self.tables_deadline();
        if !may_apply || !may_route {
            return;
        }

        let corrections = self.address_corrections();
        let has_path_changed = std::mem::take(&mut self.has_path_changed);
        if self.desired.tables.number > self.applied_tables.0 || corrections != self.corrections || has_path_changed {
            let tables = Arc::new(corrected_tables(&self.desired.tables, &corrections));
            let generation = self.desired.generation;
            self.pending_corrections = corrections;
            let secrets = Arc::clone(&self.secrets);
            let keys = Arc::new(self.desired.keys.clone());
            self.apply_action = Some(self.queue_action(None, |_| Task::Apply { tables, generation, secrets, keys }));
        }
    }

    /// Whether this process has not yet tried to apply any tables.
    fn awaits_first_tables(&self) -> bool {
        self.applied_tables == Default::default() && self.apply_action.is_none() && self.apply_after.is_none()
    }

    /// Whether pending tables are held back. A restarting node's first tables refer to modules, which run in this
    /// process and must be loaded first.
    pub(super) fn waits_for_modules(&self) -> bool {
        let mut modules = self.replicas.values().filter(|replica| !replica.is_container());
        self.awaits_first_tables()
            && self.desired.tables.number > self.applied_tables.0
            && !modules.all(Replica::is_state_known)
    }

    /// Tables also wait until the containers' addresses are known, because an address may have been reassigned while
    /// the node was down.
    pub(super) fn waits_for_addresses(&self) -> bool {
        self.awaits_first_tables()
            && !self.has_replica_list
            && self
                .table_addresses
                .keys()
                .any(|id| self.replicas.get(id).is_none_or(|replica| matches!(replica.stage, Stage::Unknown)))
    }

    /// The deadline for holding back tables. Running containers do not wait for modules, unless the previous Orca
    /// process still routes to both during a handover.
    pub(super) fn tables_deadline(&self) -> Timestamp {
        let containers_are_unrouted =
            !self.is_predecessor_routing() && self.replicas.values().any(Replica::is_container);
        self.started_at + if containers_are_unrouted { DISCOVERY_WAIT_MAX } else { MODULE_WAIT_MAX }
    }

    /// The differences between the observed container addresses and the desired state's tables. Until a leader sends
    /// corrected tables, these keep requests from going to an address that another container may have.
    fn address_corrections(&self) -> AddressCorrections {
        self.table_addresses
            .iter()
            .filter_map(|(id, listed)| {
                let actual =
                    self.replicas.get(id)?.routable_address(*listed).filter(|_| !self.is_unrouted_locally(*id));
                (actual != Some(*listed)).then_some((*id, actual))
            })
            .collect()
    }
}

/// The leader's tables, with the actual addresses of these replicas.
fn corrected_tables(tables: &Tables, corrections: &AddressCorrections) -> Tables {
    let mut tables = tables.clone();
    if corrections.is_empty() {
        return tables;
    }

    for upstream in tables.services.values_mut() {
        if !upstream.replicas().any(|backend| corrections.contains_key(&backend.replica)) {
            continue;
        }
        Arc::make_mut(upstream).unready.retain(|backend| !corrections.contains_key(&backend.replica));
        Arc::make_mut(upstream).backends.retain_mut(|backend| match corrections.get(&backend.replica) {
            None => true,
            Some(Some(address)) => {
                backend.location = BackendLocation::Local(*address);
                true
            }
            Some(None) => false,
        });
    }

    tables
}
