//! Updates the desired state of each node, and sends it when it has changed.
//!
//! A *decision* is one round in which the leader plans and updates the nodes. It usually affects few services, so
//! rebuilding every desired state would be wasteful. The leader keeps the last one that it sent to each node and
//! updates it in place: only the replicas and routing table entries of changed services are built and compared.
//!
//! The leader has three entries for each node: `desired_states` has that last desired state, `secrets_sent` the
//! versions of its secrets, and `sent` its version and generation. When a node reconnects, its entry in
//! `desired_states` is dropped, so that it receives a newly built one. The entry in `sent` remains.
//!
//! A *template* is the revision from which containers are created; later revisions that need no new containers share
//! it. A *witness* is a server that only votes in Raft.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::collections::SortedMap;
use orca_model::desired::{
    Container, DesiredPhase, DesiredReplica, DesiredState, LogDestinations, ProbeTimeoutPolicy, ShutdownStep, Workload,
    copies_on, labels_on,
};
use orca_model::id::{DesiredStateVersion, NodeId, ReplicaId, ServiceName};
use orca_model::image::is_mutable_tag;
use orca_model::postgres::standby::password::PasswordTest;
use orca_model::postgres::standby::role::DesiredPostgres;
use orca_model::route::Tables;
use orca_model::secret::SecretName;
use orca_model::spec::{Service, VolumeSource};
use orca_model::state::attempt::AttemptPurpose;
use orca_model::state::{DeployedService, Placement, PlacementState, RevisionRecord};
use orca_model::time::Timestamp;
use orca_model::volume::Location;
use orca_model::volume::scan::DesiredVolumes;

use super::{Leader, LeaderAction, drains};
use crate::desired::{add_cluster_login, attach_timeout, desired_attempt, desired_replica};
use crate::plan::changes::Changes;
use crate::plan::rollout::shutdown;
use crate::plan::{ServiceList, probe_timeouts, route};
use crate::{image, volume};

/// The settings of replicas that depend on traffic and acknowledgements. [`Changes`] does not track those inputs, so
/// every decision computes these settings again.
#[derive(Debug)]
pub(super) struct Instructions {
    timeout_policies: SortedMap<ReplicaId, ProbeTimeoutPolicy>,
    shutdown_steps: SortedMap<ReplicaId, ShutdownStep>,
}

impl Leader {
    /// Sends a new desired state to every node that has reported and whose desired state has changed. `changes`
    /// are those since the previous decision, and `active` are the services that this decision has planned.
    pub(super) fn send_desired_states(&mut self, changes: &Changes, active: &ServiceList<'_>, now: Timestamp) {
        let state = Arc::clone(&self.state);
        let instructions = self.instructions(active, self.table_cache.tables(), now);
        let stale_replicas = self.stale_replicas(changes, active, &instructions);
        let newest_drain_generation = drains(&state, active).into_iter().map(|(_, generation)| generation).max();

        // Forget the desired states of removed nodes, which the loop below would never update again.
        self.desired_states.retain(|node, _| state.nodes.contains_key(node));

        for &node in state.nodes.keys() {
            if self.inventory.last_report_at(node).is_none() {
                continue;
            }

            let (mut desired, mut has_changed) = match self.desired_states.remove(&node) {
                Some(mut desired) => {
                    let settings_changed = self.update_settings_and_tables(&mut desired, node, changes, now);
                    let replicas_changed = self.update_replicas(&mut desired, node, &stale_replicas, &instructions);
                    (desired, settings_changed || replicas_changed)
                }
                None => (self.full_desired_state(node, self.table_cache.tables(), &instructions, now), true),
            };

            // The values of secrets are added only when the desired state is sent, so compare their versions instead.
            // A change of a secret counts as one that affects all services.
            if has_changed || changes.affects_all {
                let secrets = self.secret_versions(&desired);
                has_changed |= self.secrets_sent.get(&node) != Some(&secrets);
                self.secrets_sent.insert(node, secrets);
            }

            // A drain is confirmed only when the nodes acknowledge the generation that started it. A node must
            // therefore receive that generation even if its tables are unchanged.
            let sent_generation = self.sent.get(&node).map(|(_, generation)| *generation);
            let has_unsent_drain = newest_drain_generation > sent_generation;
            if has_changed || has_unsent_drain {
                self.send_new_version(node, &mut desired);
            }

            self.desired_states.insert(node, desired);
        }
    }

    /// Gives a desired state the next version number and the current generation, and queues it for its node.
    fn send_new_version(&mut self, node: NodeId, desired: &mut DesiredState) {
        self.desired_state_count += 1;
        desired.number = DesiredStateVersion { term: self.term, count: self.desired_state_count };
        desired.generation = self.state.generation;
        desired.tables.number = desired.number;
        desired.tables.generation = desired.generation;

        self.sent.insert(node, (desired.number, desired.generation));
        self.actions.push_back(LeaderAction::SendDesiredState(node, Box::new(desired.clone())));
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
        let of_changed_services = changes.services.iter().flat_map(|name| state.placements_of(name));

        // A replica that is being removed erases only the volumes that no other service mounts. It can therefore become
        // stale without a change of its own service.
        let of_active_services = active.iter().flat_map(|(name, _)| state.placements_of(name));
        let erasing =
            of_active_services.filter(|(_, placement)| placement.state == PlacementState::Stop { erase: true });
        let placed = of_changed_services.chain(erasing).map(|(id, placement)| (id, Some(placement.node)));

        // Add the replicas that have instructions or a changed placement. The latter may no longer exist.
        let Instructions { timeout_policies, shutdown_steps } = instructions;
        let other_ids = changes.placements.iter().chain(timeout_policies.keys()).chain(shutdown_steps.keys());
        let others = other_ids.map(|id| (*id, state.placements.get(id).map(|placement| placement.node)));

        placed.chain(others).collect()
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
        let rescan = volume::plan::rescans(self.view(now), node);
        DesiredState {
            log_destinations: LogDestinations::of(state, node),
            allow_outbound: state.settings.allow_outbound.clone(),
            volumes: DesiredVolumes { copies: copies_on(state, node), labels: labels_on(state, node), rescan },
            ..DesiredState::default()
        }
    }

    /// Updates everything in a desired state except the replicas. Returns whether any of it has changed.
    fn update_settings_and_tables(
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

        // The two large maps are updated entry by entry. They are moved out here, so that the comparison below covers
        // only the remaining fields.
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

    /// Rebuilds the stale replicas that are placed on this node, and removes the other stale ones. Returns whether a
    /// replica has changed.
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

    /// The versions of the secrets that a desired state refers to. Encrypting a value with a new key keeps its version.
    pub(super) fn secret_versions(&self, desired: &DesiredState) -> SortedMap<SecretName, u32> {
        let names = desired.secret_names().into_iter();
        names.filter_map(|name| Some((name.clone(), self.state.secrets.get(name)?.version))).collect()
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

    /// Whether a new replica starts only after its predecessor has stopped, and finds its volumes initialized. An early
    /// probe does no harm then, and waiting for one would be downtime.
    fn succeeds_stopped_replica(&self, placement: &Placement, deployed: &DeployedService) -> bool {
        let Some(settled) = deployed.settled_record() else { return false };
        let name = &placement.service;
        let spec = deployed.spec();

        let stops_first = spec.stops_before_replacement() || self.state.has_exclusive_data(name);
        let has_predecessor = deployed.rollout.as_ref().is_none_or(|rollout| !rollout.had_no_replicas);
        let has_new_volume = spec.written_volumes().any(|new| settled.spec.written_volumes().all(|old| old != new));
        // A volume that was deleted while the service was stopped is created again, empty, for this replica.
        // Volumes record the time of their creation by the wall clock.
        let placed_ms = placement.since.0.saturating_add_signed(self.state.wall_clock_offset_ms);
        let has_recreated_volume =
            self.state.mounted_volumes(name, spec).any(|(_, record)| record.created.0 >= placed_ms);

        stops_first && has_predecessor && !has_new_volume && !has_recreated_volume
    }

    /// Combines the settings of a replica's revisions with those that depend on its placement and on the cluster state.
    /// The container is created from `template`, and `newest` is the latest revision that shares that template.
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

        let resolve_secret =
            |name: &str| self.state.secret(&placement.service.project, name).map(|(full_name, _)| full_name);

        // The scheduled runs that are assigned to this replica. This includes removed schedules: a started run is
        // tracked to completion, so that it is not repeated if the schedule is added again.
        let assigned = deployed.schedules.iter().filter_map(|(cron, record)| Some((cron, record.run?)));
        let runs = assigned.filter(|(_, run)| run.replica == id).map(|(cron, run)| (cron.clone(), run.due)).collect();

        let mut desired =
            desired_replica(&placement.service, placement.revision, phase, template, newest, resolve_secret, runs);
        add_cluster_login(&mut desired, &self.state);
        if self.succeeds_stopped_replica(placement, deployed) {
            desired.deploy.start_interval = Some(Duration::ZERO);
        }

        // An attempt is one execution of a job, a release command or a one-off command. Other replicas have none.
        let attempt = deployed.attempts.of(id);
        let purpose = attempt.map(|attempt| &attempt.purpose);
        if let Some(attempt) = attempt {
            desired.attach_timeout = attempt.attached.then(|| attach_timeout(&template.spec));
            desired.input = attempt.input;
            desired.has_private_output = attempt.attached && attempt.is_command();
        }

        if let Workload::Container(container) = &mut desired.workload {
            // The node erases the named volumes that the replica lists, so omit those that must survive it.
            if phase == DesiredPhase::StopAndErase {
                container.volumes.retain(|volume| !self.is_exempt_from_erase(&placement.service, &volume.source));
            }

            container.awaits_digest = self.awaits_digest(container, deployed, placement);
            image::set_image_user(container, &self.state, &placement.service);
            container.gpus.clone_from(&placement.gpus);
            container.options.ephemeral_paths.clone_from(&newest.spec.container.ephemeral_paths);

            if let Some(attempt) = attempt {
                container.make_read_only(&attempt.read_only_volumes);
            }

            // Whether this is a one-off command for a long-running service, as opposed to a job.
            let is_command = matches!(purpose, Some(AttemptPurpose::Command { .. })) && deployed.spec().job.is_none();
            container.mount_volumes(&self.state, &placement.service, deployed.spec(), is_command);
            if let Some(attempt) = attempt.filter(|_| is_command) {
                let is_writable = attempt.may_write_image_volumes;
                container.mount_image_volumes_for_command(
                    &self.state,
                    &placement.service,
                    deployed.spec(),
                    is_writable,
                );
            } else {
                container.previous_image = deployed.previous_image(template).filter(|_| container.has_data());
            }
            if is_command {
                container.share_code(deployed.settled.is_some() && deployed.runs_or_sleeps());
            }

            // Only a long-running replica archives its PostgreSQL WAL, or acts as a primary or a standby.
            if attempt.is_none() {
                container.wal = self.state.wal_archiving(&placement.service, &template.spec).map(Box::new);
                self.set_postgres_role(container, placement, &template.spec);
            }

            // An attempt may run beside the replica, so it does not get the replica's host name.
            if attempt.is_none()
                && let Some(host_name) = self.state.host_name(&placement.service, &newest.spec)
            {
                container.options.hostname = Some(host_name);
            }
        }

        // An attempt is neither probed nor routed to, and may replace the service's command.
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

    /// Whether this is a named volume that a replica of `service` must not erase when it is removed, because another
    /// service shares it or the cluster manages it with a record in `State::volumes`.
    fn is_exempt_from_erase(&self, service: &ServiceName, source: &VolumeSource) -> bool {
        let label = match source {
            VolumeSource::Named(label) => label,
            VolumeSource::Host(_) | VolumeSource::Nfs(_) => return false,
        };
        if self.state.is_volume_shared(service, label) {
            return true;
        }

        // A volume with a record is deleted through that record, which may have another name for the same storage.
        let name = VolumeName::of(service, label);
        self.state.volumes.contains_key(&name) || self.state.volume_at(&Location::of_named_volume(&name)).is_some()
    }

    /// Whether the node must not create the container until the planner has pinned the digest of its image. Two nodes
    /// could otherwise resolve a tag such as `latest` to different images.
    fn awaits_digest(&self, container: &Container, deployed: &DeployedService, placement: &Placement) -> bool {
        let has_unresolved_tag = container.digest.is_none() && is_mutable_tag(&container.image);
        let uses_local_image = container.content.is_some() && !container.pull;
        if !has_unresolved_tag || uses_local_image {
            return false;
        }

        // Wait only if the planner will pin a digest. It does so for the current template.
        placement.revision == deployed.template()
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
                let password_test = PasswordTest::current(&self.state, &placement.service).map(Box::new);
                Some(DesiredPostgres { password_test, ..record.desired_primary() })
            }
            PlacementState::Stop { .. } | PlacementState::RunOnce { .. } => None,
        };
        container.postgres = role.map(Box::new);
    }
}

/// Gives `to` the versions of `from`, so that a comparison of the two covers only their content.
pub(super) fn copy_versions(from: &DesiredState, to: &mut DesiredState) {
    to.number = from.number;
    to.generation = from.generation;
    to.tables.number = from.tables.number;
    to.tables.generation = from.tables.generation;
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
