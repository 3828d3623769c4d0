//! Builds the desired state of each node, and sends it when it has changed.
//!
//! A *template* is the revision from which containers are created; later revisions that need no new containers share
//! it.

use std::collections::BTreeMap;
use std::sync::Arc;

use orca_model::backup::VolumeName;
use orca_model::desired::{
    DesiredPhase, DesiredReplica, DesiredState, LogDestinations, Workload, copies_on, labels_on,
};
use orca_model::id::{DesiredStateVersion, NodeId, ReplicaId};
use orca_model::route::Tables;
use orca_model::secret::SecretName;
use orca_model::spec::VolumeSource;
use orca_model::spec::image::is_mutable_tag;
use orca_model::state::attempt::AttemptPurpose;
use orca_model::state::{DeployedService, Placement, PlacementState, RevisionRecord};
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use orca_model::volume::Location;
use orca_model::volume::scan::DesiredVolumes;

use super::{Leader, LeaderAction};
use crate::desired::{add_cluster_login, attach_timeout, desired_attempt, desired_replica};
use crate::image;
use crate::plan::rollout::shutdown;
use crate::plan::{probe_timeouts, volume};

/// A replica's part of its node's desired state, and the inputs it was built from.
#[derive(Debug)]
pub(super) struct CachedReplica {
    deployed: Arc<DeployedService>,
    placement: Placement,
    desired: Arc<DesiredReplica>,
}

impl Leader {
    /// Sends a new desired state to every reachable node whose desired state has changed.
    pub(super) fn send_desired_states(&mut self, tables: &Tables, now: Timestamp) {
        let mut changed = Vec::new();
        self.refresh_replica_cache();
        let timeout_policies =
            probe_timeouts::policies(self.view(&self.recent, now), tables, |name| self.latest_traffic(name, now));
        let shutdown_steps = shutdown::steps(self.view(&self.recent, now), tables, &self.desired_states);

        for node in self.state.nodes.keys() {
            if self.inventory.last_report_at(*node).is_none() {
                continue;
            }

            let mut replicas = self.desired_replicas(*node);
            for (id, policy) in &timeout_policies {
                if let Some(replica) = replicas.get_mut(id) {
                    Arc::make_mut(replica).probe_timeouts = *policy;
                }
            }

            for (id, step) in &shutdown_steps {
                if let Some(replica) = replicas.get_mut(id) {
                    Arc::make_mut(replica).shutdown_step = Some(*step);
                }
            }

            let tables = self.table_cache.tables_for_node(self.view(&BTreeMap::new(), now), tables, *node);
            let forwarding = LogDestinations::of(&self.state, *node);
            let rescan = volume::rescans(self.view(&BTreeMap::new(), now), *node);
            let volumes =
                DesiredVolumes { copies: copies_on(&self.state, *node), labels: labels_on(&self.state, *node), rescan };
            let allow_outbound = self.state.settings.allow_outbound.clone();
            let desired = DesiredState {
                replicas,
                tables,
                log_destinations: forwarding,
                allow_outbound,
                volumes,
                ..DesiredState::default()
            };
            // A witness receives no routes, certificates or secrets.
            let desired = if self.state.is_witness(*node) { DesiredState::default() } else { desired };

            let secrets = self.secret_versions(&desired);
            let is_unchanged = self.desired_states.get(node).is_some_and(|last| {
                last.replicas == desired.replicas
                    && last.tables.has_same_content(&desired.tables)
                    && last.log_destinations == desired.log_destinations
                    && last.allow_outbound == desired.allow_outbound
                    && last.volumes == desired.volumes
                    && self.secrets_sent.get(node) == Some(&secrets)
                    && !self.needs_newer_generation(*node)
            });
            if !is_unchanged {
                changed.push((*node, desired, secrets));
            }
        }

        for (node, mut desired, secrets) in changed {
            self.desired_state_count += 1;
            desired.number = DesiredStateVersion { term: self.term, count: self.desired_state_count };
            desired.generation = self.state.generation;
            desired.tables.number = desired.number;
            desired.tables.generation = desired.generation;
            self.sent.insert(node, (desired.number, desired.generation));
            self.secrets_sent.insert(node, secrets);
            self.desired_states.insert(node, desired.clone());
            self.actions.push_back(LeaderAction::SendDesiredState(node, Box::new(desired)));
        }
    }

    /// The versions of the secrets that a desired state refers to. Resealing does not change a version.
    fn secret_versions(&self, desired: &DesiredState) -> BTreeMap<SecretName, u32> {
        desired
            .secret_names()
            .into_iter()
            .filter_map(|name| Some((name.clone(), self.state.secrets.get(name)?.version)))
            .collect()
    }

    /// Whether a replica waits for this node to acknowledge a generation that its last desired state was not built
    /// from. Even if the tables are unchanged, only an acknowledgement of that generation confirms it.
    fn needs_newer_generation(&self, node: NodeId) -> bool {
        let Some((_, sent)) = self.sent.get(&node) else { return true };
        self.state.placements.values().any(|placement| match placement.state {
            PlacementState::Drain { since, .. } => since > *sent,
            PlacementState::Serve
            | PlacementState::Prepare
            | PlacementState::Stop { .. }
            | PlacementState::RunOnce { .. } => false,
        })
    }

    fn desired_replicas(&self, node: NodeId) -> BTreeMap<ReplicaId, Arc<DesiredReplica>> {
        let on_node = self.replica_cache.iter().filter(|(_, cached)| cached.placement.node == node);
        on_node.map(|(id, cached)| (*id, Arc::clone(&cached.desired))).collect()
    }

    /// Builds every replica's part of a desired state. A part is reused if its service and placement are unchanged,
    /// since most state changes affect one service.
    fn refresh_replica_cache(&mut self) {
        let mut before = std::mem::take(&mut self.replica_cache);
        if !self.state.secrets.keys().eq(&self.cached_secrets) {
            before.clear();
            self.cached_secrets = self.state.secrets.keys().cloned().collect();
        }
        if self.state.settings.registries != self.cached_registries {
            before.clear();
            self.cached_registries.clone_from(&self.state.settings.registries);
        }
        let volumes_changed = *self.state.volumes != self.cached_volumes;
        if volumes_changed {
            self.cached_volumes.clone_from(&self.state.volumes);
        }

        for (id, placement) in &self.state.placements {
            let Some(deployed) = self.state.services.shared(&placement.service) else { continue };
            let before = before.remove(id);
            if !volumes_changed
                && before
                    .as_ref()
                    .is_some_and(|cached| Arc::ptr_eq(&cached.deployed, deployed) && cached.placement == *placement)
            {
                self.replica_cache.extend(before.map(|cached| (*id, cached)));
                continue;
            }

            let Some(template) = deployed.revisions.get(&placement.revision) else { continue };
            let newest = deployed.revision_for_template(placement.revision).unwrap_or(template);
            let rebuilt = self.desired_replica(*id, deployed, placement, template, newest);
            let desired = before
                .map(|cached| cached.desired)
                .filter(|desired| **desired == rebuilt)
                .unwrap_or_else(|| Arc::new(rebuilt));
            self.replica_cache
                .insert(*id, CachedReplica { deployed: Arc::clone(deployed), placement: placement.clone(), desired });
        }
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
            PlacementState::Serve | PlacementState::Drain { .. } => DesiredPhase::Run,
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
}
