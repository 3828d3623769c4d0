//! Commands about one service. Most of them create a *revision*, which is a numbered version of its specification, or
//! change the *rollout* that replaces its replicas with those of a revision.
//!
//! The *settled* revision is the last one whose rollout succeeded. A *template* is the revision from which
//! containers are created; later revisions that need no new containers share it. The *target* is the revision that
//! the service should run. A *canary* is a target that runs beside the old replicas until it is *promoted*. A *release
//! command*, such as a database migration, must succeed once for a template before its replicas are created.
//!
//! Replaying an old log must produce the same state as before. Behaviour that was added later therefore depends on the
//! cluster version, and newer checks, such as [`check_scale`], run before a command is proposed.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::{Generation, Revision, ServiceName};
use orca_model::spec::{Service, Strategy, VolumeSource};
use orca_model::state::{
    DeployedService, Direction, PlacementState, REVISIONS_KEPT, Removal, RevisionRecord, Rollout, RolloutFailure, State,
};
use orca_model::version::ClusterVersion;
use orca_rules::check;

use crate::state_change::{StateChange, busy_refusal};

/// Why `orca scale` is refused for an autoscaled service.
const AUTOSCALED: &str = "the autoscaler sets its count; change `min` and `max` in [service.autoscale], and deploy it";

impl StateChange<'_> {
    pub(super) fn scale(&mut self, name: &ServiceName, replicas: u32) -> Result<Option<CommandDetail>, Refusal> {
        // From cluster version 2, the revision is marked as `scaled`, which makes its count survive a rollback.
        let survives_rollback = !self.state.version.is_replay_before(ClusterVersion::V2);
        let deployed = self.active_service(name)?;
        let record = deployed.target_record();
        let before = record.spec.replicas;
        if before == replicas {
            return Ok(None);
        }

        let mut spec = record.spec.clone();
        spec.replicas = replicas;
        if let Some(reason) = scale_refusal_reason(&spec) {
            return Err(Refusal::CannotScale { service: name.clone(), replicas, reason });
        }
        let record =
            RevisionRecord { spec, note: format!("scale to {replicas}"), scaled: survives_rollback, ..record.clone() };

        let revision = self.add_revision(name, record);
        if survives_rollback {
            self.scale_settled(name, replicas);
        }
        self.emit(EventKind::Scaled, Some(name), format!("scaled from {before} to {replicas} replicas"));
        Ok(Some(CommandDetail::Revision(revision)))
    }

    /// Gives the settled revision the new count too, because it serves until the rollout completes, and again if the
    /// rollout fails.
    fn scale_settled(&mut self, name: &ServiceName, replicas: u32) {
        let Some(deployed) = self.state.services.get_mut(name) else { return };

        // If the rollout needs no new containers, the settled revision keeps its count. A count that the cluster cannot
        // reach is then rolled back.
        if deployed.target_uses_settled_template() {
            return;
        }

        if let Some(record) = deployed.settled.and_then(|settled| deployed.revisions.get_mut(&settled)) {
            apply_scaled_count(record, replicas);
        }
    }

    /// Stops the service, or starts it again. A start also resumes or starts the rollout of a target that has not run.
    pub(crate) fn set_stopped(&mut self, name: &ServiceName, stopped: bool) -> Result<Option<CommandDetail>, Refusal> {
        let at = self.at;
        let had_no_replicas = self.starts_from_zero(name);
        let deployed = self.active_service(name)?;
        if deployed.stopped == stopped {
            return Ok(None);
        }

        deployed.stopped = stopped;
        if stopped {
            // A deliberate stop is not an outage. Clearing the flag also lets a failure to start again be reported.
            deployed.is_down = false;
            deployed.sleep = None;
            self.emit(EventKind::Stopped, Some(name), "stopped".to_owned());
            return Ok(Some(CommandDetail::None));
        }

        let target = deployed.target;
        let has_been_ready = deployed.target_uses_settled_template();
        match &mut deployed.rollout {
            // The rollout could not progress while the service was stopped, so its time counts from now.
            Some(rollout) if rollout.direction == Direction::Forward => {
                rollout.started = at;
                rollout.had_no_replicas = had_no_replicas;
            }
            // The service was deployed while stopped, so its readiness can only be verified now.
            None if !has_been_ready => self.start_rollout(name, target),
            Some(_) | None => {}
        }

        self.emit(EventKind::Started, Some(name), "started".to_owned());
        Ok(Some(CommandDetail::None))
    }

    pub(super) fn set_maintenance(
        &mut self,
        name: &ServiceName,
        enabled: bool,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let deployed = self.active_service(name)?;
        if deployed.maintenance == enabled {
            return Ok(None);
        }

        deployed.maintenance = enabled;
        let message = if enabled { "maintenance mode turned on" } else { "maintenance mode turned off" };
        self.emit(EventKind::SettingsChanged, Some(name), message.to_owned());
        Ok(Some(CommandDetail::None))
    }

    /// Replaces the replicas by adding a copy of the target that is its own template. With `pull`, which is a redeploy,
    /// the image is resolved again.
    pub(crate) fn restart(&mut self, name: &ServiceName, pull: bool) -> Result<Option<CommandDetail>, Refusal> {
        let records_promotions = !self.state.version.is_replay_before(ClusterVersion::V2);
        let predecessor = self.predecessor(name);
        let deployed = self.active_service(name)?;
        if let Some(rollout) = &deployed.rollout {
            return Err(busy_refusal(name, rollout));
        }
        let record = deployed.target_record();

        // A restart normally skips the canary phase. But a canary that was stopped before its promotion still needs
        // that promotion after the restart. Cluster version 1 does not record promotions, so it cannot tell.
        let stays_canary = records_promotions
            && deployed.settled.is_some()
            && !deployed.target_uses_settled_template()
            && deployed.is_unpromoted_canary(record);

        let record = RevisionRecord {
            template: next_revision(deployed),
            // A target that has never been ready still waits for the revisions of its dependencies.
            awaited_dependencies: if deployed.target_uses_settled_template() {
                SortedMap::new()
            } else {
                record.awaited_dependencies.clone()
            },
            update_group: SortedMap::new(),
            promoted: false,
            digest: if pull { None } else { record.digest.clone() },
            predecessor,
            pull,
            note: if pull { "redeploy" } else { "restart" }.to_owned(),
            // A pull may fetch a different image, so the release command runs again. After a plain restart, it runs
            // only if it has not succeeded yet.
            awaits_release_command: record.spec.release.is_some() && (pull || deployed.is_release_pending()),
            ..record.clone()
        };

        let revision = self.add_revision(name, record);
        if !stays_canary {
            self.set_promoted(name);
        }
        let verb = if pull { "redeployed" } else { "restarted" };
        self.emit(EventKind::Restarted, Some(name), format!("{verb} as {revision}"));
        Ok(Some(CommandDetail::Revision(revision)))
    }

    pub(crate) fn remove(&mut self, name: &ServiceName, removal: Removal) -> Result<Option<CommandDetail>, Refusal> {
        let deployed = self.state.services.get_mut(name).ok_or_else(|| Refusal::NoService(name.clone()))?;
        if deployed.removal == Some(removal) {
            return Ok(None);
        }
        deployed.removal = Some(removal);
        deployed.rollout = None;
        self.end_secret_rollouts(name);
        let text = if removal.volumes { "removed, with its volumes" } else { "removed" };
        self.emit(EventKind::ServiceRemoved, Some(name), text.to_owned());
        Ok(Some(CommandDetail::None))
    }

    pub(super) fn promote(
        &mut self,
        name: &ServiceName,
        revision: Option<Revision>,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let deployed = self.active_service(name)?;
        let canary = matches!(deployed.spec().deploy.strategy, Strategy::Canary { .. });
        match deployed.rollout.as_ref().filter(|rollout| revision.is_none_or(|revision| revision == rollout.to)) {
            Some(rollout) if canary && rollout.direction == Direction::Forward && !rollout.promoted => {
                let to = rollout.to;
                self.set_promoted(name);
                self.emit(EventKind::Promoted, Some(name), format!("{to} promoted"));
                Ok(Some(CommandDetail::None))
            }
            _ => Err(Refusal::NothingToPromote(name.clone())),
        }
    }

    /// Adds a copy of the revision `to` as the new target. Without `to`, this cancels the active rollout, or returns to
    /// the previous revision if there is no rollout.
    pub(super) fn rollback(
        &mut self,
        name: &ServiceName,
        to: Option<Revision>,
        if_generation: Option<Generation>,
    ) -> Result<Option<CommandDetail>, Refusal> {
        if let Some(planned) = if_generation.filter(|planned| *planned != self.state.generation) {
            return Err(Refusal::StalePlan { planned, current: self.state.generation });
        }

        let version = self.state.version;
        let deployed = self.active_service(name)?;

        if let (Some(rollout), None) = (&deployed.rollout, to) {
            if deployed.settled.is_none() {
                return Err(Refusal::NoEarlierRevision(name.clone()));
            }
            let is_already_rolling_back = rollout.direction != Direction::Forward;
            if is_already_rolling_back {
                return Ok(None);
            }

            let cancelled = rollout.to;
            self.cancel_rollout(name, cancelled);
            return Ok(Some(CommandDetail::None));
        }

        // The proposer normally chooses the revision. `to` is still absent here if there was none to return to, if the
        // rollout to cancel has finished since the proposal, or if an earlier release of Orca wrote the entry.
        let previous = || {
            if version.is_replay_before(ClusterVersion::V2) {
                previous_template(deployed)
            } else {
                deployed.previous_revision()
            }
        };
        let to = to.or_else(previous).ok_or_else(|| Refusal::NoEarlierRevision(name.clone()))?;
        self.return_to_revision(name, to)
    }

    /// Reverses the rollout of `cancelled`, which then returns to the settled revision. This adds no revision.
    fn cancel_rollout(&mut self, name: &ServiceName, cancelled: Revision) {
        let mut failure = RolloutFailure {
            cause: format!("{} asked for a rollback", self.actor),
            evidence: Vec::new(),
            fix: None,
            is_user_requested: true,
        };
        self.restore_secrets_of_rollout(name, &mut failure);
        self.start_rollback(name, failure);
        self.emit(EventKind::RolledBack, Some(name), format!("rollout of {cancelled} cancelled"));
    }

    /// Adds a copy of the revision `to` as the new target, which skips the canary phase.
    pub(crate) fn return_to_revision(
        &mut self,
        name: &ServiceName,
        to: Revision,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let deployed = self.active_service(name)?;
        let Some(record) = deployed.revisions.get(&to) else {
            return Err(Refusal::NoRevision { service: name.clone(), revision: to });
        };
        if deployed.target == to {
            return Ok(None);
        }

        // If the revision's release command has never succeeded, it must still run.
        let awaits_release_command =
            deployed.revisions.get(&record.template).is_some_and(|template| template.awaits_release_command);
        let new_template = next_revision(deployed);
        let mut record = record.clone();

        // A count that `orca scale` has set survives the rollback. The exception is a rollback to a revision that
        // differs only in its count, because its purpose is to undo the `scale`.
        let target = deployed.target_record();
        let keeps_scaled_count = target.scaled && !record.has_configuration_of(target);
        let scaled_count = keeps_scaled_count.then_some(target.spec.replicas);
        if let Some(replicas) = scaled_count {
            apply_scaled_count(&mut record, replicas);
        }

        // If the revision's replicas still exist, they are reused without a restart.
        let has_replicas = self
            .state
            .placements_of(name)
            .any(|(_, placement)| placement.revision == record.template && placement.state == PlacementState::Serve);
        let record = RevisionRecord {
            template: if has_replicas { record.template } else { new_template },
            awaits_release_command,
            predecessor: None,
            pull: false,
            awaited_dependencies: SortedMap::new(),
            update_group: SortedMap::new(),
            note: RevisionRecord::rollback_note(to),
            ..record.clone()
        };
        check_routes_and_ports(self.state, name, &record.spec)?;

        self.active_service(name)?.reject_target_image(to);
        let revision = self.add_revision(name, record);
        if let Some(replicas) = scaled_count {
            self.scale_settled(name, replicas);
        }
        self.set_promoted(name);
        self.emit(EventKind::RolledBack, Some(name), format!("rolled back to {to}, as {revision}"));
        Ok(Some(CommandDetail::Revision(revision)))
    }

    /// Lets the target revision replace all replicas, skipping any remaining canary phase.
    pub(super) fn set_promoted(&mut self, name: &ServiceName) {
        let records_promotions = !self.state.version.is_replay_before(ClusterVersion::V2);
        let Some(deployed) = self.state.services.get_mut(name) else { return };
        let template = deployed.template();
        if let Some(rollout) = &mut deployed.rollout {
            rollout.promoted = true;
        }

        // From cluster version 2, the template also records the promotion, so that it outlasts this rollout.
        if let Some(record) = deployed.revisions.get_mut(&template) {
            record.promoted = records_promotions;
        }
    }

    /// A service that exists and is not being removed.
    pub(crate) fn active_service(&mut self, name: &ServiceName) -> Result<&mut DeployedService, Refusal> {
        let deployed = self.state.services.get_mut(name).ok_or_else(|| Refusal::NoService(name.clone()))?;
        match deployed.removal {
            Some(_) => Err(Refusal::Removing(name.clone())),
            None => Ok(deployed),
        }
    }

    /// The [predecessor](RevisionRecord::predecessor) of a new template.
    pub(super) fn predecessor(&self, name: &ServiceName) -> Option<Revision> {
        self.state.services.get(name)?.template_of_data().filter(|_| self.state.version >= ClusterVersion::V5)
    }

    /// Makes this the service's newest revision and its target, and starts the rollout to it.
    pub(crate) fn add_revision(&mut self, name: &ServiceName, record: RevisionRecord) -> Revision {
        let record = RevisionRecord { at: self.wall_time(), by: self.actor.clone(), ..record };
        let deployed = self.state.services.get_mut(name).expect("the caller has looked it up");
        let revision = next_revision(deployed);
        let has_same_template = record.template == deployed.template();
        if record.spec.autoscale.is_some() {
            // The autoscaler continues from the count in effect, also if the previous revision had a fixed one.
            let replicas = deployed.replicas_of(deployed.spec());
            deployed.autoscaled.get_or_insert_default().replicas = replicas;
        }

        deployed.revisions.insert(revision, record);
        deployed.target = revision;
        match &mut deployed.rollout {
            // The same replicas are already rolling out, so retarget the rollout to this revision.
            Some(rollout) if has_same_template && rollout.direction == Direction::Forward => rollout.to = revision,
            Some(_) | None => self.start_rollout(name, revision),
        }

        self.forget_old_revisions(name);
        revision
    }

    /// Starts the rollout of the target, replacing any active rollout.
    pub(super) fn start_rollout(&mut self, name: &ServiceName, to: Revision) {
        let at = self.at;
        let had_no_replicas = self.starts_from_zero(name);
        let deployed = self.state.services.get_mut(name).expect("the caller has looked it up");
        let from = deployed.settled;
        let promoted = deployed.is_promoted(deployed.template());
        deployed.rollout = Some(Rollout {
            to,
            from,
            started: at,
            direction: Direction::Forward,
            promoted,
            had_no_replicas,
            baseline: None,
            replaced: 0,
            interrupted: 0,
            downtime_start: None,
            trial: None,
            verification: None,
        });
    }

    /// Whether a rollout would start with no serving replica. See [`Rollout::had_no_replicas`].
    fn starts_from_zero(&self, name: &ServiceName) -> bool {
        !self.state.version.is_replay_before(ClusterVersion::V2)
            && self.state.placements_of(name).all(|(_, placement)| placement.state != PlacementState::Serve)
    }

    /// Makes the settled revision the target again. The other services of the same update return too.
    pub(super) fn start_rollback(&mut self, name: &ServiceName, failure: RolloutFailure) {
        self.roll_back_update_group(name, &failure);
        self.reverse_rollout(name, failure);
    }

    pub(crate) fn reverse_rollout(&mut self, name: &ServiceName, failure: RolloutFailure) {
        let deployed = self.state.services.get_mut(name).expect("the caller has looked it up");
        if let (Some(settled), Some(rollout)) = (deployed.settled, &mut deployed.rollout) {
            rollout.direction = Direction::Back { reason: failure };
            deployed.reject_target_image(settled);
            deployed.target = settled;
        }
    }

    /// Deletes all revisions except the newest ones, those that are in use, and the templates of both.
    pub(super) fn forget_old_revisions(&mut self, service: &ServiceName) {
        let mut needed: Vec<Revision> =
            self.state.placements_of(service).map(|(_, placement)| placement.revision).collect();
        let Some(deployed) = self.state.services.get_mut(service) else { return };

        needed.extend(deployed.revisions.keys().rev().take(REVISIONS_KEPT).copied());
        needed.push(deployed.target);
        needed.extend(deployed.settled);
        if let Some(rollout) = &deployed.rollout {
            needed.push(rollout.to);
            needed.extend(rollout.from);
        }

        let mut kept: SortedSet<Revision> = SortedSet::new();
        for revision in needed {
            if let Some(record) = deployed.revisions.get(&revision) {
                kept.insert(revision);
                kept.insert(record.template);
            }
        }

        deployed.revisions.retain(|revision, _| kept.contains(revision));
        deployed.finished.retain(|template, _| kept.contains(template));
    }
}

/// Refuses an earlier specification of a service if another service has since taken one of its routes or ports.
fn check_routes_and_ports(state: &State, name: &ServiceName, spec: &Service) -> Result<(), Refusal> {
    let route_owners = state.claimed_routes(&[spec]);
    for route in &spec.routes {
        if let Some(owner) = route_owners.owner(route, name) {
            return Err(Refusal::RouteTaken { service: name.clone(), route: route.clone(), owner: owner.clone() });
        }
    }

    for port in spec.expose.keys() {
        if let Some(owner) = state.port_owner(*port, name) {
            return Err(Refusal::PortTaken { service: name.clone(), port: *port, owner: owner.clone() });
        }
    }
    Ok(())
}

pub(super) fn next_revision(deployed: &DeployedService) -> Revision {
    let last = deployed.revisions.keys().next_back().copied().unwrap_or_default();
    Revision(last.0 + 1)
}

/// Checks a replica count against the rules of this version, before the command is proposed.
pub fn check_scale(state: &State, service: &ServiceName, replicas: u32) -> Result<(), Refusal> {
    // The command itself reports a missing service.
    let Some(deployed) = state.services.get(service) else { return Ok(()) };
    if deployed.spec().autoscale.is_some() {
        return Err(Refusal::CannotScale { service: service.clone(), replicas, reason: AUTOSCALED.to_owned() });
    }
    let spec = Service { replicas, ..deployed.spec().clone() };
    match check::service(&spec).into_iter().next() {
        Some(error) => Err(Refusal::CannotScale { service: service.clone(), replicas, reason: error.message }),
        None => Ok(()),
    }
}

/// Checks by the rules of this version that everything the revision refers to still exists, so that no replica is
/// stopped for one that cannot start. Runs before the command is proposed.
pub fn check_rollback(state: &State, service: &ServiceName, to: Option<Revision>) -> Result<(), Refusal> {
    // The command itself reports a missing service or revision.
    let Some(deployed) = state.services.get(service) else { return Ok(()) };
    let Some(to) = to else {
        let needs_previous_revision = deployed.rollout.is_none() && deployed.removal.is_none();
        if needs_previous_revision && deployed.previous_revision().is_none() {
            return Err(Refusal::NoEarlierRevision(service.clone()));
        }
        return Ok(());
    };
    let Some(record) = deployed.revisions.get(&to) else { return Ok(()) };

    let missing = record.spec.secrets().into_iter().filter(|secret| state.secret(&service.project, secret).is_none());
    let missing: Vec<_> = missing.map(|secret| (service.clone(), secret.to_owned())).collect();
    if missing.is_empty() { Ok(()) } else { Err(Refusal::SecretsMissing { missing }) }
}

/// Why `spec` cannot run its number of replicas, by the rules of Orca's first release. These rules must never change or
/// follow those of [`check`], because a log would then replay differently after an upgrade.
fn scale_refusal_reason(spec: &Service) -> Option<String> {
    if spec.job.is_some() {
        return Some("a job has no replicas".to_owned());
    }
    if spec.autoscale.is_some() {
        return Some(AUTOSCALED.to_owned());
    }

    const REPLICAS_MAX: u32 = 500;
    let replicas = spec.replicas;
    if replicas > REPLICAS_MAX {
        return Some(format!("a service can have at most {REPLICAS_MAX} replicas, not {replicas}"));
    }

    if replicas <= 1 {
        return None;
    }
    if spec.exclusive {
        return Some(
            "an exclusive service has at most one replica; to run more, deploy it without `exclusive`".to_owned(),
        );
    }
    let written_volume = spec.volumes.iter().find_map(|volume| match &volume.source {
        VolumeSource::Named(name) if !volume.read_only && !volume.shared => Some(name),
        VolumeSource::Named(_) | VolumeSource::Host(_) | VolumeSource::Nfs(_) => None,
    });
    written_volume.map(|volume| format!("{replicas} replicas cannot all use the volume `{volume}`"))
}

/// Gives a revision the count that `orca scale` set, unless it cannot run that many replicas.
fn apply_scaled_count(record: &mut RevisionRecord, replicas: u32) {
    let spec = Service { replicas, ..record.spec.clone() };
    if scale_refusal_reason(&spec).is_none() {
        record.spec = spec;
        record.scaled = true;
    }
}

/// The default revision for a rollback in cluster version 1: the newest one before the target that has a different
/// template and has served.
fn previous_template(deployed: &DeployedService) -> Option<Revision> {
    let template = deployed.template();
    deployed
        .revisions
        .range(..deployed.target)
        .rev()
        .find(|(revision, record)| record.template != template && has_served(deployed, **revision))
        .map(|(revision, _)| *revision)
}

fn has_served(deployed: &DeployedService, revision: Revision) -> bool {
    deployed.has_settled(revision) || deployed.is_done(revision)
}

#[cfg(test)]
pub(crate) mod tests {
    use orca_model::command::{Command, CommandResult, Entry};
    use orca_model::event::Actor;
    use orca_model::spec::Source;
    use orca_model::state::{Outcome, Receipt};
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::Apply as _;
    use crate::apply::put::tests::put;

    pub(crate) fn deploy(state: &mut State, project: &str, text: &str) -> CommandResult {
        apply(state, Command::PutServices(put(project, text)))
    }

    pub(crate) fn apply(state: &mut State, command: Command) -> CommandResult {
        let index = state.generation.0 + 1;
        state.apply(index, Entry { at: Timestamp(index), actor: Actor::Orca, source: None, command })
    }

    pub(crate) fn web() -> ServiceName {
        "shop/web".parse().unwrap()
    }

    pub(crate) fn deployed(state: &mut State) -> &mut DeployedService {
        state.services.get_mut(&web()).unwrap()
    }

    /// Completes the rollout of the target successfully.
    pub(in crate::apply) fn settle(state: &mut State) {
        let deployed = deployed(state);
        deployed.rollout = None;
        deployed.settled = Some(deployed.target);
    }

    fn service_file(image: u32, path: &str, replicas: u32) -> String {
        format!(
            "[[service]]\nname = \"web\"\nimage = \"web:{image}\"\nport = 80\nreplicas = {replicas}\n\
                 domain = \"a.test\"\nroutes = [\"{path}\"]\n"
        )
    }

    #[test]
    fn a_rollback_returns_to_the_previous_configuration_and_skips_count_changes() {
        let mut state = State::default();
        // Revision 2 changes the image, revision 3 the route, and revision 4 only the count.
        for (image, path, replicas) in [(1, "/*", 1), (2, "/*", 1), (2, "/x", 1), (2, "/x", 3)] {
            deploy(&mut state, "shop", &service_file(image, path, replicas));
            settle(&mut state);
            let revision = deployed(&mut state).target;
            deployed(&mut state).receipts.push_back(successful_receipt(revision));
        }
        assert_eq!(deployed(&mut state).previous_revision(), Some(Revision(2)), "only the route differs");

        apply(&mut state, Command::Rollback { service: web(), to: Some(Revision(2)), if_generation: None });
        // The route `/*` is stored as the path `/`.
        let target = deployed(&mut state).target_record().clone();
        assert_eq!((target.spec.routes.first().unwrap().path.as_str(), target.spec.replicas), ("/", 1));
    }

    #[test]
    fn a_rollback_applies_only_at_the_generation_for_which_it_was_authorized() {
        let mut state = State::default();
        for path in ["/old", "/new"] {
            deploy(&mut state, "shop", &service_file(1, path, 1));
            settle(&mut state);
        }
        let stale = Command::Rollback { service: web(), to: Some(Revision(1)), if_generation: Some(state.generation) };
        // Any change of the cluster, even in another project, starts a new generation.
        deploy(&mut state, "blog", &service_file(1, "/blog", 1));

        assert!(matches!(apply(&mut state, stale), CommandResult::Refused(Refusal::StalePlan { .. })));
        assert_eq!(deployed(&mut state).target, Revision(2));

        let fresh = Command::Rollback { service: web(), to: Some(Revision(1)), if_generation: Some(state.generation) };
        apply(&mut state, fresh);
        assert_eq!(deployed(&mut state).target, Revision(3));
    }

    /// Applies the command, completes its rollout with this digest, and returns the service's rollback target.
    fn complete_rollout(state: &mut State, command: Command, digest: &str) -> Option<Revision> {
        apply(state, command);
        settle(state);
        let deployed = deployed(state);
        deployed.revisions.get_mut(&deployed.target).unwrap().digest = Some(digest.to_owned());
        deployed.receipts.push_back(successful_receipt(deployed.target));
        deployed.rollback_target()
    }

    #[test]
    fn a_redeploy_is_another_configuration_only_if_the_image_has_changed() {
        // Revision 3 redeploys revision 2. If it pulls the same image, a rollback skips revision 2.
        for (pulled, expected) in [("sha256:2", Revision(1)), ("sha256:3", Revision(2))] {
            let mut state = State::default();
            for tag in 1..=2 {
                let text = format!("[[service]]\nname = \"web\"\nimage = \"web:{tag}\"\n");
                complete_rollout(&mut state, Command::PutServices(put("shop", &text)), &format!("sha256:{tag}"));
            }
            assert_eq!(
                complete_rollout(&mut state, Command::Restart { service: web(), pull: true }, pulled),
                Some(expected)
            );
        }
    }

    #[test]
    fn a_cluster_of_any_version_refuses_a_rollback_to_the_same_configuration() {
        for version in [ClusterVersion::V1, ClusterVersion::V2] {
            let mut state = State { version, ..State::default() };
            deploy(&mut state, "shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n");
            settle(&mut state);
            deployed(&mut state).receipts.push_back(successful_receipt(Revision(1)));
            apply(&mut state, Command::Restart { service: web(), pull: false });
            settle(&mut state);
            assert_eq!(check_rollback(&state, &web(), None), Err(Refusal::NoEarlierRevision(web())));
        }
    }

    #[test]
    fn a_rollback_keeps_the_scaled_count_unless_the_cluster_or_the_revision_cannot() {
        const VOLUME: &str = "volume = [{ name = \"data\", path = \"/data\" }]\n";
        // Three replicas cannot share the volume, and cluster version 1 does not keep the count.
        for (version, keys, expected) in
            [(ClusterVersion::V2, "", 3), (ClusterVersion::V2, VOLUME, 1), (ClusterVersion::V1, "", 1)]
        {
            let mut state = State { version, ..State::default() };
            deploy(&mut state, "shop", &format!("[[service]]\nname = \"web\"\nimage = \"web:1\"\n{keys}"));
            settle(&mut state);
            deploy(&mut state, "shop", "[[service]]\nname = \"web\"\nimage = \"web:2\"\n");
            apply(&mut state, Command::Scale { service: web(), replicas: 3 });
            apply(&mut state, Command::Rollback { service: web(), to: None, if_generation: None });
            assert_eq!((deployed(&mut state).target, deployed(&mut state).desired_replicas()), (Revision(1), expected));
        }
    }

    #[test]
    fn a_rollback_to_a_revision_with_a_missing_secret_is_refused() {
        let mut state = State::default();
        deploy(&mut state, "shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n");
        let first = deployed(&mut state).target;
        let spec = &mut deployed(&mut state).revisions.get_mut(&first).unwrap().spec;
        spec.env.insert("KEY".to_owned(), "${secrets.KEY}".parse().unwrap());
        deploy(&mut state, "shop", "[[service]]\nname = \"web\"\nimage = \"web:2\"\n");
        let refused = check_rollback(&state, &web(), Some(first)).unwrap_err();
        assert!(refused.to_string().contains("shop/web needs secret KEY, which is not set"), "{refused}");

        // Revision 9 does not exist, which the command itself reports.
        for to in [None, Some(deployed(&mut state).target), Some(Revision(9))] {
            assert_eq!(check_rollback(&state, &web(), to), Ok(()));
        }
    }

    /// Completes a deploy and returns the desired number of replicas.
    fn deploy_and_count(state: &mut State, tag: u32, keys: &str) -> u32 {
        deploy(state, "shop", &format!("[[service]]\nname = \"web\"\nimage = \"web:{tag}\"\n{keys}\n"));
        settle(state);
        deployed(state).desired_replicas()
    }

    #[test]
    fn deploys_and_rollbacks_keep_the_autoscaled_count_within_their_bounds() {
        let mut state = State { version: ClusterVersion::V2, ..State::default() };

        // The autoscaler starts from the count of 8. A lower `max` reduces it, and a higher one does not restore it.
        assert_eq!(deploy_and_count(&mut state, 1, "replicas = 8"), 8);
        assert_eq!(deploy_and_count(&mut state, 2, "autoscale = { max = 10, cpu = 70 }"), 8);
        assert_eq!(deploy_and_count(&mut state, 3, "autoscale = { max = 5, cpu = 70 }"), 5);
        assert_eq!(deploy_and_count(&mut state, 4, "autoscale = { min = 2, max = 20, cpu = 70 }"), 5);
        apply(&mut state, Command::Rollback { service: web(), to: Some(Revision(2)), if_generation: None });
        settle(&mut state);
        assert_eq!(deployed(&mut state).desired_replicas(), 5);

        // `orca scale` is refused, but a deploy can return to a fixed count.
        assert!(check_scale(&state, &web(), 3).unwrap_err().to_string().contains("[service.autoscale]"));
        let scaled = apply(&mut state, Command::Scale { service: web(), replicas: 3 });
        assert!(matches!(scaled, CommandResult::Refused(Refusal::CannotScale { .. })), "{scaled:?}");
        assert_eq!(deploy_and_count(&mut state, 5, "replicas = 2"), 2);
    }

    fn successful_receipt(revision: Revision) -> Receipt {
        Receipt {
            revision,
            from: None,
            outcome: Outcome::Done,
            started: Timestamp(1),
            ended: Timestamp(2),
            replaced: 0,
            before: Default::default(),
            during: Default::default(),
            after: None,
            failure: None,
            downtime_ms: None,
            was_ready: false,
            proxy_counters: Default::default(),
        }
    }

    /// Deploys this image, and records that its rollout has returned to the settled revision.
    fn fail_update(state: &mut State, image: u32) {
        deploy(state, "shop", &service_file(image, "/", 1));
        let deployed = deployed(state);
        let failure =
            RolloutFailure { cause: "exited".to_owned(), evidence: Vec::new(), fix: None, is_user_requested: false };
        let receipt = successful_receipt(deployed.target);
        deployed.receipts.push_back(Receipt { outcome: Outcome::RolledBack, failure: Some(failure), ..receipt });
        deployed.target = deployed.settled.unwrap();
        deployed.rollout = None;
    }

    #[test]
    fn a_deploy_of_the_serving_configuration_withdraws_a_failed_update() {
        for (version, remains_reported) in [(ClusterVersion::V2, true), (ClusterVersion::V3, false)] {
            let mut state = State { version, ..State::default() };
            deploy(&mut state, "shop", &service_file(1, "/", 1));
            settle(&mut state);

            for image in [2, 3] {
                fail_update(&mut state, image);
                // A deploy that does not list the service withdraws nothing.
                deploy(&mut state, "shop", "[[service]]\nname = 'other'\nimage = 'other'\n");
                assert!(deployed(&mut state).abandoned_update().is_some());

                deploy(&mut state, "shop", &service_file(1, "/", 1));
                assert_eq!(deployed(&mut state).abandoned_update().is_some(), remains_reported, "{version}");
                assert_eq!(deployed(&mut state).target, Revision(1));
            }
        }
    }

    fn scale(replicas: u32) -> Command {
        Command::Scale { service: web(), replicas }
    }

    #[test]
    fn applying_a_scale_uses_the_rules_of_the_first_version() {
        let mut state = State::default();
        deploy(&mut state, "shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n");

        // The current rules reject this image name, but the first ones check only the count, which is limited to 500.
        let target = deployed(&mut state).target;
        deployed(&mut state).revisions.get_mut(&target).unwrap().spec.source = Source::Image("NOT/an image".to_owned());
        assert!(matches!(check_scale(&state, &web(), 2), Err(Refusal::CannotScale { .. })));
        assert!(matches!(apply(&mut state, scale(2)), CommandResult::Done { .. }));
        assert!(matches!(apply(&mut state, scale(501)), CommandResult::Refused(Refusal::CannotScale { .. })));
    }
}
