//! Applies a `PutServices` command (a "put"): creates, updates and removes the services exactly as its dry run
//! describes.
//!
//! A *template* is the revision from which containers are created; later revisions that need no new containers share
//! it.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::{PutOutcome, PutServices, ServiceOutcome};
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::{Label, NodeId, Revision, ServiceName};
use orca_model::rights::Rights;
use orca_model::spec::{Service, Source};
use orca_model::state::{DeployedService, Removal, RevisionRecord};
use orca_model::version::ClusterVersion;

use super::conflict::ConflictRules;
use super::dry_run_with_rules;
use super::renewals::renew_certificates;
use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(crate) fn put_services(&mut self, put: PutServices) -> Result<Option<CommandDetail>, Refusal> {
        // The caller's rights were already checked against this state, because a project-scoped put sets `if_generation`.
        let outcome = dry_run_with_rules(ConflictRules::FirstRelease, self.state, &put, &Rights::CLUSTER_ADMIN)?;
        if !outcome.needs_applying() && put.record.is_none() {
            return Ok(None);
        }

        let mut kept_images = self.find_kept_images(&put);
        let PutServices {
            project,
            mut services,
            settings,
            prune: _,
            replace: _,
            if_generation: _,
            cancels_removal: _,
            images: _,
            built_images: built,
            resolved_images: resolved,
            allocates_addresses: addresses,
            record,
            secrets,
            may_move_data,
            mut host_nodes,
        } = put;

        let mut restorable_secrets = SortedSet::new();
        if let Some(secrets) = secrets {
            restorable_secrets = secrets.restorable;
            if let Some(key) = secrets.new_key {
                self.new_data_key(key, false)?;
            }
            self.set_secrets(secrets.values)?;
        }

        if let Some(settings) = settings {
            self.set_settings(*settings)?;
        }

        if !services.is_empty() {
            let now = self.wall_time();
            self.state.record_project_start(&project, now);
        }

        for (name, service_outcome) in &outcome.services {
            match service_outcome {
                ServiceOutcome::Unchanged { .. } => {}
                ServiceOutcome::Removed => {
                    self.remove(name, Removal { volumes: false, awaits_route_handover: true })?;
                }
                ServiceOutcome::Created { revision, .. } => {
                    let spec = services.remove(&name.service).expect("previewed from this map");
                    let built_on = for_image(&built, &spec).unwrap_or_default();
                    let image = for_image(&resolved, &spec);
                    self.create(name, *revision, spec, built_on);
                    self.set_image(name, image, kept_images.remove(&name.service));
                    self.emit(EventKind::Deployed, Some(name), format!("created as {revision}"));
                }
                ServiceOutcome::Changed { revision, replaces, differences, .. } => {
                    let spec = services.remove(&name.service).expect("previewed from this map");
                    let built_on = for_image(&built, &spec).unwrap_or_default();
                    let image = for_image(&resolved, &spec);
                    let predecessor = self.predecessor(name).filter(|_| *replaces && !may_move_data);
                    self.update(name, *revision, *replaces, spec, built_on, predecessor);
                    self.set_image(name, image.filter(|_| *replaces), kept_images.remove(&name.service));
                    self.emit(EventKind::Deployed, Some(name), format!("{revision}: {}", differences.join(", ")));
                }
            }
        }

        for (name, service_outcome) in &outcome.services {
            if matches!(service_outcome, ServiceOutcome::Created { .. } | ServiceOutcome::Changed { .. }) {
                restorable_secrets.iter().for_each(|secret| self.add_secret_rollout(secret, name));
                let deployed = self.state.services.get_mut(name).expect("it was just deployed");
                let record = deployed.revisions.get_mut(&deployed.target).expect("the target is kept");
                record.host_nodes = host_nodes.remove(&name.service);
            }
        }

        for name in &outcome.withdrawn_updates {
            let deployed = self.state.services.get_mut(name).expect("it is unchanged");
            deployed.withdrawn = deployed.abandoned_update().map(|receipt| receipt.revision);
        }
        if !self.state.version.is_replay_before(ClusterVersion::V2) {
            self.record_awaited_dependencies(&outcome);
        }
        if addresses {
            self.state.allocate_addresses();
        }
        if let Some(record) = record {
            self.state.projects.insert(project.clone(), *record);
            self.prune_project_record(&project);
        }
        if !self.state.version.is_replay_before(ClusterVersion::V3) {
            outcome.services.keys().for_each(|name| renew_certificates(self.state, name));
        }

        debug_assert!(outcome.services.keys().all(|name| name.project == project));
        Ok(Some(CommandDetail::Put(Box::new(outcome))))
    }

    /// Removes the entries of services that do not exist, and the whole record if the project has no service.
    pub(in crate::apply) fn prune_project_record(&mut self, project: &Label) {
        let Some(mut record) = self.state.projects.get(project).cloned() else { return };
        let services = &self.state.services;
        record.services.retain(|label, _| services.contains_key(&ServiceName::new(project.clone(), label.clone())));

        if services.keys().any(|name| name.project == *project) {
            self.state.projects.insert(project.clone(), record);
        } else {
            self.state.projects.remove(project);
        }
    }

    /// Records the dependencies whose rollouts each new template waits for. See
    /// [`dependencies`](orca_model::state::dependencies).
    fn record_awaited_dependencies(&mut self, outcome: &PutOutcome) {
        for (name, service_outcome) in &outcome.services {
            if !matches!(
                service_outcome,
                ServiceOutcome::Created { .. } | ServiceOutcome::Changed { replaces: true, .. }
            ) {
                continue;
            }
            let awaits = self.state.updated_dependencies(name, |other| outcome.services.contains_key(other));
            let deployed = self.state.services.get_mut(name).expect("it was just deployed");
            deployed.revisions.get_mut(&deployed.target).expect("the target is kept").awaited_dependencies = awaits;
        }
    }

    fn create(&mut self, name: &ServiceName, revision: Revision, spec: Service, built_on: SortedSet<NodeId>) {
        let awaits_release_command = spec.release.is_some();
        let record = RevisionRecord {
            spec,
            template: revision,
            digest: None,
            local_image: None,
            built_on,
            host_nodes: None,
            predecessor: None,
            pull: false,
            at: self.wall_time(),
            by: self.actor.clone(),
            note: "deploy".to_owned(),
            awaits_release_command,
            scaled: false,
            promoted: false,
            commit: None,
            awaited_dependencies: SortedMap::new(),
            update_group: SortedMap::new(),
        };

        let deployed = DeployedService {
            revisions: [(revision, record)].into(),
            target: revision,
            settled: None,
            rollout: None,
            stopped: false,
            removal: None,
            receipts: Default::default(),
            data_node: None,
            address_index: None,
            schedules: SortedMap::new(),
            attempts: Default::default(),
            is_down: false,
            maintenance: false,
            autoscaled: None,
            finished: SortedMap::new(),
            withdrawn: None,
            updates: None,
            sleep: None,
        };

        self.state.services.insert(name.clone(), deployed);
        self.start_rollout(name, revision);
    }

    fn update(
        &mut self,
        name: &ServiceName,
        revision: Revision,
        replaces: bool,
        spec: Service,
        built_on: SortedSet<NodeId>,
        predecessor: Option<Revision>,
    ) {
        let at = self.wall_time();
        let deployed = self.state.services.get_mut(name).expect("previewed from this state");
        deployed.removal = None;
        let previous = deployed.target_record();
        let awaits_release_command = replaces && spec.release.is_some();

        // A local image stays available by its content ID even if no node has it under its name any more.
        let local = previous.local_image.clone().filter(|_| previous.spec.source == spec.source);
        let record = RevisionRecord {
            spec,
            template: if replaces { revision } else { previous.template },
            digest: if replaces { None } else { previous.digest.clone() },
            local_image: local,
            built_on,
            host_nodes: None,
            predecessor,
            pull: !replaces && previous.pull,
            at,
            by: self.actor.clone(),
            note: "deploy".to_owned(),
            awaits_release_command,
            scaled: false,
            promoted: false,
            commit: None,
            awaited_dependencies: if replaces || deployed.target_uses_settled_template() {
                SortedMap::new()
            } else {
                previous.awaited_dependencies.clone()
            },
            update_group: if replaces { SortedMap::new() } else { previous.update_group.clone() },
        };

        self.add_revision(name, record);
    }
}

/// The entry for the service's image. A Wasm module has none.
fn for_image<T: Clone>(by_image: &SortedMap<String, T>, spec: &Service) -> Option<T> {
    match &spec.source {
        Source::Image(image) => by_image.get(image).cloned(),
        Source::Module(_) => None,
    }
}
