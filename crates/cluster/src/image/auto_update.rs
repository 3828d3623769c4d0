//! Decides the automatic image updates. On a service's schedule, a *check* asks the registry for the digest of its tag.
//! An *update* then pulls a digest that is old enough, backs up the data that it may change, and deploys it to all
//! [services that belong together](super::update). Updates that do not depend on each other run concurrently.
//!
//! All progress is in the [replicated state](orca_model::state::image::auto_update), so a new leader continues with the same
//! decisions. It repeats an interrupted query, pull or backup, none of which changes a service. All times are
//! wall-clock times.

pub(crate) mod apply;
pub mod data;
pub mod query;
pub mod start;
#[cfg(test)]
mod tests;

use std::time::Duration;

use orca_model::backoff::Backoff;
use orca_model::collections::SortedSet;
use orca_model::command::Command;
use orca_model::diagnosis::health::{Health, HealthFinding, HealthSeverity};
use orca_model::id::ServiceName;
use orca_model::image::command::{AutoUpdateStep, ImageCommand};
use orca_model::operation::deploy::bounded_line;
use orca_model::spec::cron::next_after;
use orca_model::state::image::auto_update::{StartedUpdate, UpdateStage};
use orca_model::state::{DeployedService, State};
use orca_model::time::{CLOCK_STEP_MIN, Timestamp};

use self::query::Query;
use self::start::Update;

/// How long after its rollout a critical finding is attributed to an update.
const WATCH_PERIOD: Duration = Duration::from_secs(10 * 60);
/// The retries of a failed check, which end after about two hours.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(60 * 60));
const RETRIES_MAX: u32 = 8;

/// The leader's next task.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Update(Box<Update>),
    Propose(ServiceName, Box<Command>),
}

/// One query, whose result applies to all of these services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    pub query: Query,
    pub services: Vec<ServiceName>,
}

impl Action {
    pub fn services(&self) -> Vec<ServiceName> {
        match self {
            Action::Update(update) => update.services().collect(),
            Action::Propose(service, _) => vec![service.clone()],
        }
    }
}

impl Check {
    /// The commands that record the digest, or the registry's error.
    pub fn record(&self, result: &Result<String, String>, at: Timestamp) -> Vec<Command> {
        let image = self.query.image.clone();
        let step = match result {
            Ok(digest) => AutoUpdateStep::Found { image, digest: digest.clone(), at },
            Err(reason) => AutoUpdateStep::CheckFailed { image, reason: bounded_line(reason), at },
        };
        self.services.iter().map(|service| command(service, step.clone())).collect()
    }
}

/// Whether [`next`] can return an action without a change of the state.
pub fn is_in_use(state: &State) -> bool {
    state.services.values().any(|deployed| deployed.spec().auto_update.is_some() || rolling_update(deployed).is_some())
}

/// `busy` has the services of the actions that are in progress.
pub fn next(state: &State, now: Timestamp, busy: &SortedSet<ServiceName>) -> Option<Action> {
    let mut idle = state.services.iter().filter(|(name, _)| !busy.contains(*name));
    let finished = idle
        .clone()
        .find(|(_, deployed)| rolling_update(deployed).is_some_and(|update| !has_rollout_of(deployed, &update.digest)));
    if let Some((name, _)) = finished {
        let step = AutoUpdateStep::Finish { watch_until: now + WATCH_PERIOD };
        return Some(Action::Propose(name.clone(), Box::new(command(name, step))));
    }

    let update = idle.find_map(|(name, deployed)| Update::due(state, name, deployed, now, busy))?;
    Some(Action::Update(Box::new(update)))
}

/// The commands that report the critical findings of recently updated services, and that end the other watches.
pub fn review(state: &State, health: &Health, now: Timestamp) -> Vec<Command> {
    let mut commands = Vec::new();
    for (name, deployed) in &state.services {
        let Some(update) = deployed.last_update() else { continue };
        let UpdateStage::Watched { until } = update.stage else { continue };

        let is_watched = now <= until && deployed.target_record().digest.as_ref() == Some(&update.digest);
        let finding = critical_finding(health, name)
            .filter(|finding| is_watched && update.earlier_fault.as_ref() != Some(&finding.code))
            .map(|finding| bounded_line(&finding.cause));
        if finding.is_some() || !is_watched {
            commands.push(command(name, AutoUpdateStep::EndWatch { revision: update.revision, finding }));
        }
    }
    commands
}

/// Describes what happens next to a service whose tag has this other digest.
pub fn outlook(state: &State, name: &ServiceName, deployed: &DeployedService, digest: &str) -> String {
    let record = deployed.updates.as_deref().filter(|record| record.describes(deployed));
    let applies = deployed.spec().auto_update.as_ref().filter(|settings| settings.apply);

    if let Some(reason) = record.and_then(|record| record.cancellation.as_ref()).filter(|_| applies.is_some()) {
        return format!("its automatic update was cancelled: {reason}");
    }
    if start::is_rejected(state, name, deployed, digest) {
        return format!("this digest was rolled back; to try it again: orca redeploy {name}");
    }

    match applies {
        Some(_) if !start::is_running(deployed) => format!("auto_update waits until it runs; or: orca redeploy {name}"),
        Some(settings) => format!("auto_update: {settings}"),
        None => format!("to update it: orca redeploy {name}"),
    }
}

fn command(service: &ServiceName, step: AutoUpdateStep) -> Command {
    Command::Image(ImageCommand::AutoUpdate { service: service.clone(), step })
}

/// The service's update, until its end is recorded.
fn rolling_update(deployed: &DeployedService) -> Option<&StartedUpdate> {
    deployed.last_update().filter(|update| update.stage == UpdateStage::RollingOut)
}

/// Whether this image is being rolled out or back. A deploy during an update keeps its image, and so continues it.
fn has_rollout_of(deployed: &DeployedService, digest: &str) -> bool {
    let record = deployed.rollout.as_ref().and_then(|rollout| deployed.revisions.get(&rollout.to));
    record.is_some_and(|record| record.digest.as_deref() == Some(digest))
}

/// The service that has waited longest comes first, so that a frequent schedule does not exclude the others.
pub fn next_check(state: &State, now: Timestamp) -> Option<Check> {
    let mut due = Vec::new();
    for (name, deployed) in &state.services {
        let checked_at = deployed.updates.as_ref().map(|record| record.checked_at);
        due.extend(due_query(state, name, deployed, now).map(|query| (checked_at, name, query)));
    }

    let (_, _, query) = due.iter().min_by_key(|(checked_at, _, _)| *checked_at)?;
    let sharing = due.iter().filter(|(_, _, other)| other == query);
    Some(Check { query: query.clone(), services: sharing.map(|(_, name, _)| (*name).clone()).collect() })
}

/// The service's query, if it is due. A check that was missed during a rollout or without a leader is caught up once.
fn due_query(state: &State, name: &ServiceName, deployed: &DeployedService, now: Timestamp) -> Option<Query> {
    let settings = deployed.spec().auto_update.as_ref()?;
    if deployed.rollout.is_some() || deployed.removal.is_some() {
        return None;
    }

    // After the clock was set back, a time in the future must not suppress the schedule.
    let record = deployed.updates.as_deref();
    let times = record.map(|record| record.checked_at).into_iter().chain([deployed.target_record().at]);
    let since = times.filter(|at| *at <= now + CLOCK_STEP_MIN).max().unwrap_or_default();
    let scheduled_at = next_after(&settings.schedule, since);

    let failure = record.and_then(|record| record.failure.as_ref()).filter(|failure| failure.count <= RETRIES_MAX);
    let retry_at = failure.map(|failure| since + RETRY_BACKOFF.delay_after(failure.count));
    if !scheduled_at.into_iter().chain(retry_at).any(|at| at <= now) {
        return None;
    }

    Query::of(state, name, deployed).filter(|query| !query.is_limited(state, now))
}

/// A finding that another one causes, such as the loss of a node, is no reason to undo an update.
fn critical_finding<'a>(health: &'a Health, name: &ServiceName) -> Option<&'a HealthFinding> {
    let key = HealthFinding::service_key(name);
    let finding = health.findings.iter().find(|finding| finding.key == key && finding.caused_by.is_none())?;
    (finding.severity == HealthSeverity::Critical).then_some(finding)
}
