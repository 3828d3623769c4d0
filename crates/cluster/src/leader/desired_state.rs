//! Updates the desired state of each node, and sends it when it has changed. The last one that was sent is updated in
//! place, so only the replicas and table entries of changed services are built and compared.
//!
//! A *template* is the revision from which containers are created; later revisions that need no new containers share
//! it.

use std::mem::take;
use std::sync::Arc;

use orca_model::backup::VolumeName;
use orca_model::collections::SortedMap;
use orca_model::desired::{
    Container, DesiredPhase, DesiredReplica, DesiredState, LogDestinations, ProbeTimeoutPolicy, ShutdownStep, Workload,
    copies_on, labels_on,
};
use orca_model::id::{DesiredStateVersion, NodeId, ReplicaId};
use orca_model::route::Tables;
use orca_model::secret::SecretName;
use orca_model::spec::image::is_mutable_tag;
use orca_model::spec::{Service, VolumeSource};
use orca_model::state::attempt::AttemptPurpose;
use orca_model::state::{DeployedService, Placement, PlacementState, RevisionRecord};
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use orca_model::volume::Location;
use orca_model::volume::scan::DesiredVolumes;

use super::{Leader, LeaderAction, drains};
use crate::desired::{add_cluster_login, attach_timeout, desired_attempt, desired_replica};
use crate::image;
use crate::plan::changes::Changes;
use crate::plan::rollout::shutdown;
use crate::plan::{ServiceList, probe_timeouts, route, volume};

/// The settings of replicas that depend on traffic and acknowledgements, so that every decision computes them.
#[derive(Debug)]
pub(super) struct Instructions {
    timeout_policies: SortedMap<ReplicaId, ProbeTimeoutPolicy>,
    shutdown_steps: SortedMap<ReplicaId, ShutdownStep>,
}

impl Leader {
    /// Sends a new desired state to every node that has reported and whose desired state has changed.
    pub(super) fn send_desired_states(&mut self, changes: &Changes, active: &ServiceList<'_>, now: Timestamp) {
        let state = Arc::clone(&self.state);
        let instructions = self.instructions(active, self.table_cache.tables(), now);
        let stale_replicas = self.stale_replicas(changes, active, &instructions);
        let newest_drain = drains(&state, active).into_iter().map(|(_, since)| since).max();
        // The desired state of a removed node would miss the changes from now on.
        self.desired_states.retain(|node, _| state.nodes.contains_key(node));

        for &node in state.nodes.keys() {
            if self.inventory.last_report_at(node).is_none() {
                continue;
            }

            let (mut desired, mut has_changed) = match self.desired_states.remove(&node) {
                Some(mut desired) => {
                    let has_changed = self.update_desired_state(&mut desired, node, changes, now)
                        | self.update_replicas(&mut desired, node, &stale_replicas, &instructions);
                    (desired, has_changed)
                }
                None => (self.full_desired_state(node, self.table_cache.tables(), &instructions, now), true),
            };

            if has_changed || changes.affects_all {
                let secrets = self.secret_versions(&desired);
                has_changed |= self.secrets_sent.get(&node) != Some(&secrets);
                self.secrets_sent.insert(node, secrets);
            }

            // Even if the tables are unchanged, only an acknowledgement of its generation confirms a drain.
            if has_changed || newest_drain > self.sent.get(&node).map(|(_, generation)| *generation) {
                self.desired_state_count += 1;
                desired.number = DesiredStateVersion { term: self.term, count: self.desired_state_count };
                desired.generation = state.generation;
                desired.tables.number = desired.number;
                desired.tables.generation = desired.generation;
                self.sent.insert(node, (desired.number, desired.generation));
                self.actions.push_back(LeaderAction::SendDesiredState(node, Box::new(desired.clone())));
            }
            self.desired_states.insert(node, desired);
        }
    }

    pub(super) fn instructions(&self, services: &ServiceList<'_>, tables: &Tables, now: Timestamp) -> Instructions {
        let view = self.view(now);
        Instructions {
            timeout_policies: probe_timeouts::policies(view, services, tables, |name| self.latest_traffic(name, now)),
            shutdown_steps: shutdown::steps(view, tables, &self.desired_states),
        }
    }

    /// The replicas whose part of a desired state may have changed, with their nodes. A removed one has no node.
    fn stale_replicas(
        &self,
        changes: &Changes,
        active: &ServiceList<'_>,
        instructions: &Instructions,
    ) -> SortedMap<ReplicaId, Option<NodeId>> {
        let state = &*self.state;
        let changed = changes.services.iter().flat_map(|name| state.placements_of(name));
        // The volumes that a replica erases depend on the other services that mount them.
        let erasing = active.iter().flat_map(|(name, _)| state.placements_of(name));
        let erasing = erasing.filter(|(_, placement)| placement.state == PlacementState::Stop { erase: true });

        let Instructions { timeout_policies, shutdown_steps } = instructions;
        let others = changes.placements.iter().chain(timeout_policies.keys()).chain(shutdown_steps.keys());
        let others = others.map(|id| (*id, state.placements.get(id).map(|placement| placement.node)));
        changed.chain(erasing).map(|(id, placement)| (id, Some(placement.node))).chain(others).collect()
    }

    /// Builds a node's desired state without reference to an earlier one. `tables` are the [`route::tables`].
    pub(super) fn full_desired_state(
        &self,
        node: NodeId,
        tables: &Tables,
        instructions: &Instructions,
        now: Timestamp,
    ) -> DesiredState {
        // A witness receives no routes, certificates or secrets.
        if self.state.is_witness(node) {
            return DesiredState::default();
        }

        let placements = self.state.placements.iter().filter(|(_, placement)| placement.node == node);
        let replicas = placements.filter_map(|(id, _)| Some((*id, Arc::new(self.build_replica(*id, instructions)?))));
        DesiredState {
            replicas: replicas.collect(),
            tables: route::tables_for_node(self.view(now), tables, node),
            ..self.node_settings(node, now)
        }
    }

    /// A node's desired state without replicas and tables.
    fn node_settings(&self, node: NodeId, now: Timestamp) -> DesiredState {
        let state = &*self.state;
        let rescan = volume::rescans(self.view(now), node);
        DesiredState {
            log_destinations: LogDestinations::of(state, node),
            allow_outbound: state.settings.allow_outbound.clone(),
            volumes: DesiredVolumes { copies: copies_on(state, node), labels: labels_on(state, node), rescan },
            ..DesiredState::default()
        }
    }

    /// Updates everything except the replicas. Returns whether it has changed.
    fn update_desired_state(
        &self,
        desired: &mut DesiredState,
        node: NodeId,
        changes: &Changes,
        now: Timestamp,
    ) -> bool {
        let view = self.view(now);
        let tables = self.table_cache.tables();
        let mut updated = DesiredState::default();
        let mut has_changed = false;

        let mut replicas = take(&mut desired.replicas);
        let mut services = take(&mut desired.tables.services);
        if self.state.is_witness(node) {
            replicas.clear();
            services.clear();
        } else {
            updated = DesiredState { tables: route::node_fields(view, tables, node), ..self.node_settings(node, now) };
            for name in &changes.services {
                let entry = tables.services.get(name).map(|shared| route::upstream_for_node(view, name, shared, node));
                has_changed |= set_entry(&mut services, name, entry);
            }
        }

        copy_versions(desired, &mut updated);
        has_changed |= updated != *desired;
        updated.replicas = replicas;
        updated.tables.services = services;
        *desired = updated;
        has_changed
    }

    /// Returns whether a replica has changed.
    fn update_replicas(
        &self,
        desired: &mut DesiredState,
        node: NodeId,
        stale_replicas: &SortedMap<ReplicaId, Option<NodeId>>,
        instructions: &Instructions,
    ) -> bool {
        let runs_replicas = !self.state.is_witness(node);
        let mut has_changed = false;
        for (id, placed_on) in stale_replicas {
            let is_local = runs_replicas && *placed_on == Some(node);
            let replica = if is_local { self.build_replica(*id, instructions) } else { None };
            has_changed |= set_entry(&mut desired.replicas, id, replica.map(Arc::new));
        }
        has_changed
    }

    /// The versions of the secrets that a desired state refers to. Resealing does not change a version.
    pub(super) fn secret_versions(&self, desired: &DesiredState) -> SortedMap<SecretName, u32> {
        desired
            .secret_names()
            .into_iter()
            .filter_map(|name| Some((name.clone(), self.state.secrets.get(name)?.version)))
            .collect()
    }

    /// A replica's part of its node's desired state. Apart from the instructions, it may depend only on the inputs that
    /// [`changes`](crate::plan::changes) compares.
    fn build_replica(&self, id: ReplicaId, instructions: &Instructions) -> Option<DesiredReplica> {
        let placement = self.state.placements.get(&id)?;
        let deployed = self.state.services.get(&placement.service)?;
        let template = deployed.revisions.get(&placement.revision)?;
        let newest = deployed.revision_for_template(placement.revision).unwrap_or(template);

        Some(DesiredReplica {
            probe_timeouts: instructions.timeout_policies.get(&id).copied().unwrap_or_default(),
            shutdown_step: instructions.shutdown_steps.get(&id).copied(),
            ..self.desired_replica(id, deployed, placement, template, newest)
        })
    }

    fn desired_replica(
        &self,
        id: ReplicaId,
        deployed: &DeployedService,
        placement: &Placement,
        template: &RevisionRecord,
        newest: &RevisionRecord,
    ) -> DesiredReplica {
        let phase = match placement.state {
            PlacementState::Serve | PlacementState::Standby | PlacementState::Drain { .. } => DesiredPhase::Run,
            PlacementState::Prepare => DesiredPhase::Prepare,
            PlacementState::RunOnce { stop: false } => DesiredPhase::RunOnce,
            PlacementState::Stop { erase: false } | PlacementState::RunOnce { stop: true } => DesiredPhase::Stop,
            PlacementState::Stop { erase: true } => DesiredPhase::StopAndErase,
        };

        let resolve_secret = |name: &str| self.state.secret(&placement.service.project, name).map(|(full, _)| full);
        // Includes removed schedules: a started run is tracked to completion, so that it is not repeated if the
        // schedule is added again.
        let assigned = deployed.schedules.iter().filter_map(|(cron, record)| Some((cron, record.run?)));
        let runs = assigned.filter(|(_, run)| run.replica == id).map(|(cron, run)| (cron.clone(), run.due)).collect();
        let mut desired =
            desired_replica(&placement.service, placement.revision, phase, template, newest, resolve_secret, runs);
        add_cluster_login(&mut desired, &self.state);

        if let (DesiredPhase::StopAndErase, Workload::Container(container)) = (phase, &mut desired.workload) {
            container.volumes.retain(|volume| match &volume.source {
                // A volume with a record is deleted through its record.
                VolumeSource::Named(name) => {
                    !self.state.is_volume_shared(&placement.service, name)
                        && !self.state.volumes.contains_key(&VolumeName::of(&placement.service, name))
                        && self
                            .state
                            .volume_at(&Location::of_named_volume(&VolumeName::of(&placement.service, name)))
                            .is_none()
                }
                VolumeSource::Host(_) | VolumeSource::Nfs(_) => true,
            });
        }

        if let Workload::Container(container) = &mut desired.workload {
            // The planner pins a digest only for the current template. Before version 2, nodes cannot copy that image.
            container.awaits_digest = container.digest.is_none()
                && is_mutable_tag(&container.image)
                && (container.content.is_none() || container.pull)
                && placement.revision == deployed.template()
                && self.state.version >= ClusterVersion::V2;
            image::set_image_user(container, &self.state, &placement.service);
        }

        let attempt = deployed.attempts.of(id);
        let purpose = attempt.map(|attempt| &attempt.purpose);
        desired.attach_timeout = attempt.filter(|attempt| attempt.attached).map(|_| attach_timeout(&template.spec));
        desired.input = attempt.and_then(|attempt| attempt.input);

        if let Workload::Container(container) = &mut desired.workload {
            if let Some(attempt) = attempt {
                container.omit_volumes(&attempt.omitted_volumes);
            }
            container.gpus.clone_from(&placement.gpus);
            container.options.ephemeral_paths.clone_from(&newest.spec.container.ephemeral_paths);
            let is_command = matches!(purpose, Some(AttemptPurpose::Command { .. })) && deployed.spec().job.is_none();
            container.mount_volumes(&self.state, &placement.service, deployed.spec(), is_command);
            if attempt.is_none() {
                container.wal = self.state.wal_archiving(&placement.service, &template.spec).map(Box::new);
                self.set_postgres_role(container, placement, &template.spec);
            }
        }

        match purpose {
            None => desired,
            Some(AttemptPurpose::Job { .. }) => desired_attempt(desired, None),
            Some(AttemptPurpose::Command { command }) => desired_attempt(desired, Some(command)),
            Some(AttemptPurpose::Release) => {
                let release = template.spec.release.as_ref();
                desired_attempt(desired, release.map(|release| release.command.as_slice()))
            }
        }
    }

    /// Gives a primary or a standby its role. A replica that stops gets none, because it may be a replaced primary.
    fn set_postgres_role(&self, container: &mut Container, placement: &Placement, spec: &Service) {
        let volume = self.state.standby_volume_in(&placement.service, spec);
        let Some(record) = volume.and_then(|volume| self.state.current_volume(&volume)) else { return };

        let role = match placement.state {
            PlacementState::Standby => {
                container.mount_standby_copy(record);
                record.desired_standby()
            }
            PlacementState::Serve | PlacementState::Prepare | PlacementState::Drain { .. } => {
                Some(record.desired_primary())
            }
            PlacementState::Stop { .. } | PlacementState::RunOnce { .. } => None,
        };
        container.postgres = role.map(Box::new);
    }
}

/// Gives `to` the versions of `from`, so that a comparison of the two covers only their content.
pub(super) fn copy_versions(from: &DesiredState, to: &mut DesiredState) {
    (to.number, to.generation) = (from.number, from.generation);
    (to.tables.number, to.tables.generation) = (from.tables.number, from.tables.generation);
}

/// Sets or removes an entry, and returns whether it has changed. An equal value keeps its pointer.
fn set_entry<K: Ord + Clone, V: Eq>(map: &mut SortedMap<K, Arc<V>>, key: &K, value: Option<Arc<V>>) -> bool {
    if map.get(key) == value.as_ref() {
        return false;
    }

    match value {
        Some(value) => map.insert(key.clone(), value),
        None => map.remove(key),
    };
    true
}
