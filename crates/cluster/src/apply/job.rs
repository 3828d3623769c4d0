//! Commands and planner steps for attempts: single executions of a job, a release command or an `orca run` command. An
//! attempt is marked `ended` only when its container is known to have stopped, so it is always safe to start the next
//! attempt after that.

use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::{NodeId, ServiceName};
use orca_model::input::InputMode;
use orca_model::state::PlacementState;
use orca_model::state::attempt::{Attempt, AttemptEnd, AttemptPurpose, AttemptResult, CancelReason};
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

use crate::attempts::has_unfinished_run;
use crate::state_change::StateChange;

/// The limit on pending or running attempts of one service. More indicate a runaway client loop.
const ACTIVE_ATTEMPTS_MAX: usize = 20;

impl StateChange<'_> {
    /// Runs a job now, or runs the given command in a separate container with the service's image and settings.
    pub(super) fn run_once(
        &mut self,
        name: &ServiceName,
        command: Vec<String>,
        attached: bool,
        input: Option<InputMode>,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let at = self.at;
        let shares_code = !self.state.version.is_replay_before(ClusterVersion::V4);
        let mounts_image_volumes = self.state.version >= ClusterVersion::V5;
        let may_run_module = command.is_empty() && !self.state.version.is_replay_before(ClusterVersion::V3);
        if may_run_module && self.active_service(name)?.spec().is_module() {
            return self.request_module_run(name);
        }

        let deployed = self.active_service(name)?;
        let refuse = |reason: String| Err(Refusal::CannotRun { service: name.clone(), reason });

        let is_job = deployed.spec().job.is_some();
        if deployed.spec().is_module() {
            return refuse("it is a Wasm module and cannot run commands".to_owned());
        }
        if !is_job && command.is_empty() {
            return refuse(format!(
                "it is a service, not a job; to run a command with its image: orca run {name} -- CMD"
            ));
        }
        if is_job && deployed.stopped {
            return refuse(format!("it is stopped; start it first: orca start {name}"));
        }
        if is_job && let Some(active) = deployed.attempts.active().next() {
            return refuse(format!("attempt {} is still active; follow it: orca job logs {name}", active.number));
        }
        if is_job && has_unfinished_run(deployed) {
            return refuse("its last run failed and is about to be retried".to_owned());
        }

        let has_exclusive_replica = !is_job && deployed.spec().has_exclusive_resource() && deployed.runs_or_sleeps();
        let has_host_port = deployed.spec().host.network && deployed.spec().port.is_some();
        // Only a client that attaches can explain a failure to write to a read-only volume.
        if has_exclusive_replica && (has_host_port || !attached) {
            let conflict = "its replica has a volume or a host port that two containers cannot use at the same time";
            return refuse(format!("{conflict}; run the command in it: orca exec {name} -- CMD"));
        }
        if deployed.attempts.active().count() >= ACTIVE_ATTEMPTS_MAX {
            return refuse(format!("{ACTIVE_ATTEMPTS_MAX} one-off commands are still active, which is the limit"));
        }

        // A revision that is still rolling out may never serve.
        let settled = deployed.settled_record().filter(|_| !is_job).map(|record| record.template);
        let template = settled.unwrap_or_else(|| deployed.template());
        let purpose =
            if command.is_empty() { AttemptPurpose::Job { due: None } } else { AttemptPurpose::Command { command } };
        let description = match &purpose {
            AttemptPurpose::Job { .. } => "run requested".to_owned(),
            AttemptPurpose::Release | AttemptPurpose::Command { .. } => "command requested".to_owned(),
        };
        let spec = deployed.revisions.get(&template).map_or(deployed.spec(), |record| &record.spec);
        let in_use = spec.written_volumes().filter(|_| has_exclusive_replica && attached);
        let read_only_volumes = in_use.filter(|volume| !shares_code || spec.writes_data_to(volume)).cloned().collect();

        let may_write_image_volumes = mounts_image_volumes && !deployed.runs_or_sleeps();
        let attempt = deployed.attempts.add(purpose, template, 1, at);
        attempt.may_write_image_volumes = may_write_image_volumes;
        attempt.attached = attached;
        attempt.input = input;
        attempt.read_only_volumes = read_only_volumes;
        let number = attempt.number;
        self.emit(EventKind::RunRequested, Some(name), format!("{description} as attempt {number}"));
        Ok(Some(CommandDetail::Attempt(number)))
    }

    /// Adds a run to the first schedule of a module. A run has no attempt number, so its due time is returned instead.
    fn request_module_run(&mut self, name: &ServiceName) -> Result<Option<CommandDetail>, Refusal> {
        let due = Timestamp(self.at.0.saturating_add_signed(self.state.wall_clock_offset_ms));
        let deployed = self.active_service(name)?;
        let refuse = |reason: String| Err(Refusal::CannotRun { service: name.clone(), reason });

        let Some(cron) = deployed.spec().schedules.first().map(|schedule| schedule.cron.clone()) else {
            return refuse("it is a Wasm module without a schedule; add the trigger \"cron:…\"".to_owned());
        };
        if !deployed.is_scheduled() {
            return refuse(format!("it is stopped; start it first: orca start {name}"));
        }
        if deployed.schedules.values().any(|record| record.run.is_some() || record.requested.is_some()) {
            return refuse(format!("its previous run has not finished; follow it: orca logs {name} -f"));
        }
        let Some(record) = deployed.schedules.get_mut(&cron) else {
            return refuse(format!("its schedule is not active; check it: orca status {name}"));
        };

        record.requested = Some(due);
        self.emit(EventKind::RunRequested, Some(name), "run requested".to_owned());
        Ok(Some(CommandDetail::Attempt(due.0)))
    }

    pub(super) fn stop_attempt(&mut self, name: &ServiceName, number: u64) -> Result<Option<CommandDetail>, Refusal> {
        let attempt = self.active_service(name)?.attempts.get(number);
        let is_active = attempt.is_some_and(|attempt| attempt.ended.is_none() && attempt.cancelled.is_none());
        if !is_active {
            return Ok(None);
        }
        let reason = format!("{} asked for it", self.actor);
        self.cancel_attempt(name, number, CancelReason::Aborted { reason });
        Ok(Some(CommandDetail::None))
    }

    pub(super) fn add_attempt(&mut self, name: &ServiceName, purpose: AttemptPurpose, tries: u32) -> Option<()> {
        let at = self.at;
        let deployed = self.state.services.get_mut(name)?;
        let template = deployed.template();
        // A retry stays attached, because the client streams the output of a run until its last attempt.
        let is_retry = tries > 1 && matches!(purpose, AttemptPurpose::Job { .. });
        let attached = is_retry && deployed.attempts.last_run().is_some_and(|last| last.attached);
        deployed.attempts.add(purpose, template, tries, at).attached = attached;
        Some(())
    }

    /// Adds an attempt for a job's scheduled run, and records when the next run is due.
    pub(super) fn add_scheduled_run(
        &mut self,
        name: &ServiceName,
        cron: &str,
        due: Timestamp,
        next: Option<Timestamp>,
    ) -> Option<()> {
        self.state.services.get_mut(name)?.schedules.get_mut(cron)?.next = next;
        self.add_attempt(name, AttemptPurpose::Job { due: Some(due) }, 1)
    }

    pub(super) fn place_attempt(&mut self, name: &ServiceName, number: u64, node: NodeId) -> Option<()> {
        let deployed = self.state.services.get_mut(name)?;
        let revision = deployed.attempts.get(number).filter(|attempt| attempt.replica.is_none())?.revision;
        if deployed.revisions.get(&revision)?.spec.writes_named_volume() {
            deployed.data_node = Some(node);
        }
        self.assign_volumes(name, revision, node);
        let replica = self.new_replica(name, revision, node, PlacementState::RunOnce { stop: false });
        self.state.services.get_mut(name)?.attempts.get_mut(number)?.replica = Some(replica);
        let node = self.state.node_name(node);
        let description = self.describe_attempt(name, number)?;
        self.emit(EventKind::RunStarted, Some(name), format!("{description} is running as {replica} on {node}"));
        Some(())
    }

    /// Requests that the attempt stop. It counts as ended only when its node reports that.
    pub(super) fn cancel_attempt(&mut self, name: &ServiceName, number: u64, cancelled: CancelReason) -> Option<()> {
        let attempt = self.state.services.get_mut(name)?.attempts.get_mut(number)?;
        attempt.cancelled = Some(cancelled.clone());
        match attempt.replica {
            Some(replica) => {
                self.state.placements.get_mut(&replica)?.state = PlacementState::RunOnce { stop: true };
                Some(())
            }
            None => self.end_attempt(name, number, AttemptResult::Cancelled(cancelled)),
        }
    }

    pub(super) fn end_attempt(&mut self, name: &ServiceName, number: u64, result: AttemptResult) -> Option<()> {
        let at = self.at;
        let keeps_completion = self.state.version >= ClusterVersion::V5;
        let deployed = self.state.services.get_mut(name)?;
        let attempt = deployed.attempts.get_mut(number).filter(|attempt| attempt.ended.is_none())?;
        let text = result.to_string();
        attempt.ended = Some(AttemptEnd { at, result });
        let attempt = attempt.clone();
        if attempt.has_succeeded() {
            match attempt.purpose {
                AttemptPurpose::Release => {
                    deployed.revisions.get_mut(&attempt.revision)?.awaits_release_command = false
                }
                // The job may have returned to an earlier template during this run, and would not run again.
                AttemptPurpose::Job { .. } if keeps_completion && deployed.is_completed() => {}
                AttemptPurpose::Job { .. } => deployed.attempts.completed = Some(attempt.revision),
                AttemptPurpose::Command { .. } => {}
            }
        }

        // The container has stopped and is removed like any other.
        if let Some(placement) = attempt.replica.and_then(|replica| self.state.placements.get_mut(&replica)) {
            placement.state = PlacementState::Stop { erase: false };
        }

        let description = self.describe_attempt(name, number)?;
        let kind = if attempt.has_succeeded() { EventKind::RunDone } else { EventKind::RunFailed };
        self.emit(kind, Some(name), format!("{description} {text}"));
        Some(())
    }

    /// The name of an attempt in events, such as `attempt 7` or `the release command of v3 (attempt 8)`.
    fn describe_attempt(&self, name: &ServiceName, number: u64) -> Option<String> {
        self.state.services.get(name)?.attempts.get(number).map(Attempt::describe)
    }
}

#[cfg(test)]
mod tests {
    use orca_model::command::Command;
    use orca_model::state::State;

    use super::*;
    use crate::apply::service::tests::{apply, deploy, deployed, settle, web};

    const MOUNTED_CODE: &str = r#"
[[service]]
name = "web"
image = "web:1"
volume = [
    { name = "code", path = "/app" },
    { name = "packages", path = "/app/node_modules" },
    { name = "media", path = "/app/media" },
    { name = "version", path = "/.orca/version", read_only = true },
]
merge = [{ from = "/.orca/version", into = "/app" }]
"#;

    fn read_only_volumes(version: ClusterVersion) -> Vec<String> {
        let mut state = State { version, ..State::default() };
        deploy(&mut state, "shop", MOUNTED_CODE);
        settle(&mut state);
        apply(&mut state, Command::RunAttached { service: web(), command: vec!["ls".to_owned()], input: None });

        let attempt = deployed(&mut state).attempts.active().next().unwrap();
        let mut names: Vec<String> = attempt.read_only_volumes.iter().map(ToString::to_string).collect();
        names.sort();
        names
    }

    #[test]
    fn a_command_beside_a_replica_can_write_to_its_code_but_not_to_its_data() {
        assert_eq!(read_only_volumes(ClusterVersion::V4), ["media"]);
        assert_eq!(read_only_volumes(ClusterVersion::V3), ["code", "media", "packages"]);
    }
}
