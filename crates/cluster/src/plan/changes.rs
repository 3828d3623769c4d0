//! Finds the services whose inputs differ between two decisions, so that only their plans, table entries and replicas
//! are computed again.
//!
//! The inputs are compared instead of being marked when they are written, so no writer can omit a mark. The patterns
//! below name every field, and a new one does not compile until it is classified. A change that cannot be attributed
//! to single services affects all of them.

use std::net::SocketAddr;
use std::sync::Arc;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::NodeReport;
use orca_model::shared::changed_keys;
use orca_model::state::State;
use orca_model::volume::scan::VolumeReport;

use crate::view::View;

/// The differences since the previous decision.
#[derive(Debug, Default)]
pub struct Changes {
    /// An input of every service has changed, or there was no previous decision. `services` then lists all of them.
    pub affects_all: bool,
    /// Includes the services that no longer exist.
    pub services: SortedSet<ServiceName>,
    /// The replicas whose placements have changed or no longer exist.
    pub placements: SortedSet<ReplicaId>,
    /// A route has another holder.
    pub has_route_changes: bool,
}

/// The inputs of the previous decision.
#[derive(Debug, Default)]
pub struct ChangeTracker {
    state: Option<Arc<State>>,
    nodes: SortedMap<NodeId, NodeInputs>,
}

/// The inputs that come from one node, and those that change with the time since its last contact.
#[derive(Debug)]
struct NodeInputs {
    report: Option<Arc<NodeReport>>,
    is_unreachable: bool,
    is_suspect: bool,
    inherited_addresses: Option<SortedMap<ReplicaId, SocketAddr>>,
}

impl ChangeTracker {
    /// Returns the changes since the last call. `state` is the state of the view.
    pub fn advance(&mut self, state: &Arc<State>, view: View<'_>) -> Changes {
        let mut changes = Changes::default();
        match self.state.replace(Arc::clone(state)) {
            Some(before) if Arc::ptr_eq(&before, state) => {}
            Some(before) => changes.compare_states(&before, state),
            None => changes.affects_all = true,
        }

        // A removed node keeps its report, and may still have placements.
        let nodes: SortedSet<NodeId> =
            view.inventory.all().map(|(node, _)| node).chain(state.nodes.keys().copied()).collect();
        let nodes = nodes.into_iter().map(|node| (node, NodeInputs::of(view, node))).collect();
        let previous_nodes = std::mem::replace(&mut self.nodes, nodes);
        for (node, inputs) in &self.nodes {
            match previous_nodes.get(node) {
                Some(before) => changes.compare_nodes(state, before, inputs),
                None => changes.affects_all = true,
            }
        }

        if changes.affects_all {
            changes.services.extend(state.services.keys().cloned());
        }
        changes
    }
}

impl NodeInputs {
    fn of(view: View<'_>, node: NodeId) -> NodeInputs {
        NodeInputs {
            report: view.inventory.shared_report(node).cloned(),
            is_unreachable: view.inventory.is_unreachable(node, view.now),
            is_suspect: view.is_suspect(node),
            inherited_addresses: view.inventory.inherited_addresses(node).cloned(),
        }
    }
}

impl Changes {
    fn compare_states(&mut self, before: &State, after: &State) {
        let State {
            services,
            placements,
            routes,
            moves,

            version,
            cluster,
            settings,
            nodes,
            removed_nodes,
            overlay,
            secrets,
            previews,
            ended_previews,
            volumes,
            volume_move,
            volume_history,
            recovery,

            // Table entries, desired replicas and the plans of steady services do not depend on these.
            generation: _,
            floating_address: _,
            spread_records: _,
            data_keys: _,
            tokens: _,
            join_tokens: _,
            certificates: _,
            domains: _,
            public_dns: _,
            webhooks: _,
            projects_with_kept_volumes: _,
            removed_projects: _,
            volumes_created: _,
            pushed_images: _,
            backups: _,
            events: _,
            notified: _,
            problems: _,
            started_work: _,
            operations: _,
            projects: _,
            replicas_created: _,
            wall_clock_offset_ms: _,
        } = after;

        self.affects_all |= (version, cluster, settings, nodes)
            != (&before.version, &before.cluster, &before.settings, &before.nodes)
            || (removed_nodes, overlay, secrets) != (&before.removed_nodes, &before.overlay, &before.secrets)
            || (previews, ended_previews, recovery) != (&before.previews, &before.ended_previews, &before.recovery)
            || (volumes, volume_move, volume_history) != (&before.volumes, &before.volume_move, &before.volume_history);

        self.services.extend(services.changed_since(&before.services).into_iter().cloned());
        self.services.extend(changed_keys(&before.moves, moves).into_iter().cloned());

        for replica in placements.changed_since(&before.placements) {
            let versions = before.placements.get(replica).into_iter().chain(placements.get(replica));
            self.services.extend(versions.map(|placement| placement.service.clone()));
            self.placements.insert(*replica);
        }

        for route in changed_keys(&before.routes, routes) {
            self.services.extend(before.routes.get(route).into_iter().chain(routes.get(route)).cloned());
            self.has_route_changes = true;
        }
    }

    fn compare_nodes(&mut self, state: &State, before: &NodeInputs, after: &NodeInputs) {
        let NodeInputs { report, is_unreachable, is_suspect, inherited_addresses } = after;
        self.affects_all |= (is_unreachable, is_suspect, inherited_addresses)
            != (&before.is_unreachable, &before.is_suspect, &before.inherited_addresses);

        match (&before.report, report) {
            (Some(before), Some(after)) if Arc::ptr_eq(before, after) => {}
            (Some(before), Some(after)) => self.compare_reports(state, before, after),
            (None, None) => {}
            (Some(_), None) | (None, Some(_)) => self.affects_all = true,
        }
    }

    fn compare_reports(&mut self, state: &State, before: &NodeReport, after: &NodeReport) {
        // Only services that are not steady wait for acknowledgements and counters, and those are always planned.
        let NodeReport { at: _, acknowledged: _, traffic: _, symptoms: _, replicas: _, disk_usage: _, facts, volumes } =
            after;
        // Every plan reads the host names, whichever services are active.
        let VolumeReport {
            paths,
            rescan,
            unscanned,
            copies,
            leftovers,
            unrecorded,
            found,
            merge_conflicts,
            collation_mismatches: _,
            host_names: _,
        } = volumes;
        let previous = &before.volumes;

        self.affects_all |= facts.differs_for_planning(&before.facts)
            || (copies, leftovers, unrecorded) != (&previous.copies, &previous.leftovers, &previous.unrecorded)
            || (found, merge_conflicts) != (&previous.found, &previous.merge_conflicts);

        let mut replicas = after.replicas_changed_for_planning(before);
        replicas.extend(changed_keys(&previous.paths, paths));
        replicas.extend(changed_keys(&previous.rescan, rescan));
        replicas.extend(unscanned.symmetric_difference(&previous.unscanned));

        let placements = replicas.iter().filter_map(|replica| state.placements.get(replica));
        self.services.extend(placements.map(|placement| placement.service.clone()));
    }
}
