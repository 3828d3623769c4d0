//! Compares an incremental decision with the one for all services. The simulator enables this, so that it finds an input
//! that [`changes`](crate::plan::changes) does not compare, or a service that is wrongly [steady](crate::plan::steady).

use orca_model::collections::SortedMap;
use orca_model::desired::DesiredState;
use orca_model::id::NodeId;
use orca_model::time::Timestamp;

use super::Leader;
use super::desired_state::copy_versions;
use crate::plan::steady::is_steady;
use crate::plan::{self, Plan, route};

impl Leader {
    /// Debug builds always check this, so that tests with real agents cover it too.
    pub(super) fn assert_matches_full_tables(&self, now: Timestamp) {
        let tables = route::tables(self.view(now));
        assert_eq!(*self.table_cache.tables(), tables, "the incremental tables differ from the full ones");
    }

    /// The desired states that the current decision must produce. Call it before they are sent, because the steps of a
    /// shutdown depend on the previous ones.
    pub(super) fn full_desired_states(&self, now: Timestamp) -> SortedMap<NodeId, DesiredState> {
        let tables = self.table_cache.tables();
        let services: Vec<_> = self.state.services.iter().collect();
        let instructions = self.instructions(&services, tables, now);
        let nodes = self.state.nodes.keys().filter(|node| self.inventory.last_report_at(**node).is_some());
        nodes.map(|node| (*node, self.full_desired_state(*node, tables, &instructions, now))).collect()
    }

    /// The active services are planned as in a full plan. The two plans are therefore equal if the other services add
    /// nothing, in which case they also reserve no capacity.
    pub(super) fn assert_matches_full_plan(&self, expected: SortedMap<NodeId, DesiredState>, now: Timestamp) {
        for (node, mut expected) in expected {
            let sent = &self.desired_states[&node];
            copy_versions(sent, &mut expected);
            assert_eq!(*sent, expected, "the incremental desired state of {node} differs from the full one");
            assert_eq!(self.secrets_sent[&node], self.secret_versions(sent), "{node} has outdated secrets");
        }

        let view = self.view(now);
        let skipped: Vec<_> = self.state.services.iter().filter(|(name, _)| !self.active.contains(*name)).collect();
        for &(name, deployed) in &skipped {
            assert!(is_steady(view, name, deployed), "{name} is not planned, although it is not steady");
            assert!(!self.has_unannounced_changes(name), "{name} is not planned, although it has events to announce");
        }

        let mut omitted = Plan::default();
        omitted.update_services(view, &skipped, self.table_cache.tables(), self.explain, self.default_min_healthy);
        assert_eq!(omitted.converged.len(), skipped.len(), "the full plan also has {omitted:?}");
        assert_eq!(plan::deadline(view, &skipped), None, "the full plan has another deadline");
    }
}
