//! Records the progress of [automatic image updates](crate::image::auto_update). The leader may have decided a step long ago,
//! for example before a backup, so a step that no longer fits the service changes nothing.

use orca_model::collections::SortedSet;
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::{Revision, ServiceName};
use orca_model::image::command::{AutoUpdateStep, AutomaticUpdate, ImageUpdate, ResolvedImage};
use orca_model::image::{is_rate_limit, short_digest};
use orca_model::state::Outcome;
use orca_model::state::image::auto_update::{CheckFailure, StartedUpdate, UpdateStage};
use orca_model::time::Timestamp;

use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(crate) fn apply_auto_update(
        &mut self,
        name: &ServiceName,
        step: AutoUpdateStep,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let applied = match step {
            AutoUpdateStep::Found { image, digest, at } => self.record_check(name, image, Ok(digest), at),
            AutoUpdateStep::CheckFailed { image, reason, at } => self.record_check(name, image, Err(reason), at),
            AutoUpdateStep::Cancel { digest, reason, is_final, at } => {
                self.cancel_update(name, digest, reason, is_final, at)
            }
            AutoUpdateStep::Start { from, digest, backup, earlier_fault } => {
                return self.replay_start(name, from, digest, backup, earlier_fault);
            }
            AutoUpdateStep::Finish { watch_until } => self.finish_update(name, watch_until),
            AutoUpdateStep::EndWatch { revision, finding } => self.end_watch(name, revision, finding),
        };
        Ok(applied.map(|()| CommandDetail::None))
    }

    fn record_check(
        &mut self,
        name: &ServiceName,
        image: String,
        result: Result<String, String>,
        at: Timestamp,
    ) -> Option<()> {
        let deployed = self.state.services.get_mut(name)?;
        let applies = deployed.spec().auto_update.as_ref()?.apply;
        let running = deployed.followed_image().filter(|(followed, _)| *followed == image)?.1.to_owned();

        let record = deployed.updates.get_or_insert_default();
        record.set_running(image, running);
        record.checked_at = at;
        record.may_start = applies && result.is_ok() && !deployed.stopped;
        record.limited_at = result.as_ref().is_err_and(|reason| is_rate_limit(reason)).then_some(at);

        let earlier_failures = record.failure.take().map_or(0, |failure| failure.count);
        match result {
            Err(reason) => record.failure = Some(CheckFailure { count: earlier_failures.saturating_add(1), reason }),
            Ok(digest) => {
                let is_new = record.discover(&digest, at);
                if is_new && !applies && !record.is_rejected(&digest) {
                    let (image, digest) = (&record.image, short_digest(&digest));
                    let text = format!("{image} has the new digest {digest}; to deploy it: orca redeploy {name}");
                    self.emit(EventKind::UpdateAvailable, Some(name), text);
                }
            }
        }
        Some(())
    }

    /// The attempts after later checks are not reported again, unless they have a new digest.
    fn cancel_update(
        &mut self,
        name: &ServiceName,
        digest: String,
        reason: String,
        is_final: bool,
        at: Timestamp,
    ) -> Option<()> {
        let record = self.state.services.get_mut(name)?.updates.as_mut()?;
        let outlook = if is_final { "is not tried again" } else { "is tried again after the next check" };
        let text = format!("the update to {} was cancelled, and {outlook}: {reason}", short_digest(&digest));

        record.may_start = false;
        record.limited_at = is_rate_limit(&reason).then_some(at);
        let is_reported = record.cancellation.replace(reason).is_some();
        if is_final {
            record.reject(digest);
        }

        if is_final || !is_reported {
            self.emit(EventKind::RolloutFailed, Some(name), text);
        }
        Some(())
    }

    /// Applies the start of an update from a log of cluster version 4.
    fn replay_start(
        &mut self,
        name: &ServiceName,
        from: Revision,
        digest: String,
        backup: Option<String>,
        earlier_fault: Option<String>,
    ) -> Result<Option<CommandDetail>, Refusal> {
        if !self.active_service(name)?.updates.as_ref().is_some_and(|record| record.may_start) {
            return Ok(None);
        }

        let label = &name.service;
        let automatic = AutomaticUpdate {
            from: [(label.clone(), from)].into(),
            backups: backup.map(|id| (label.clone(), id)).into_iter().collect(),
            earlier_faults: earlier_fault.map(|code| (label.clone(), code)).into_iter().collect(),
        };
        self.update_image(ImageUpdate {
            project: name.project.clone(),
            services: [(label.clone(), SortedSet::new())].into(),
            image: Some(ResolvedImage::Registry(digest)),
            automatic: Some(automatic),
        })
    }

    /// Whether the services are as they were when an automatic update was decided.
    pub(crate) fn is_update_current(&self, update: &ImageUpdate) -> bool {
        let (Some(automatic), Some(ResolvedImage::Registry(digest))) = (&update.automatic, &update.image) else {
            return true;
        };

        // A service that was removed and deployed again can have the same revision number, but has no record.
        let mut is_allowed = false;
        for name in update.service_names() {
            let Some(deployed) = self.state.services.get(&name) else { return false };
            let record = deployed.updates.as_deref();
            let is_unchanged = automatic.from.get(&name.service) == Some(&deployed.target);
            let is_rejected = record.is_some_and(|record| record.is_rejected(digest));
            if !is_unchanged || deployed.stopped || deployed.maintenance || is_rejected {
                return false;
            }
            is_allowed |= record.is_some();
        }
        is_allowed
    }

    /// Describes the revision that an automatic update has just created.
    pub(crate) fn record_automatic_update(&mut self, name: &ServiceName, update: &ImageUpdate) {
        let (Some(automatic), Some(ResolvedImage::Registry(digest))) = (&update.automatic, &update.image) else {
            return;
        };

        let started_at = self.wall_time();
        let deployed = self.state.services.get_mut(name).expect("it was just restarted");
        let revision = deployed.target;
        let mut other_backups = automatic.backups.clone();
        let started = StartedUpdate {
            revision,
            previous: automatic.from[&name.service],
            digest: digest.clone(),
            backup: other_backups.remove(&name.service),
            other_backups,
            earlier_fault: automatic.earlier_faults.get(&name.service).cloned(),
            started_at,
            stage: UpdateStage::RollingOut,
        };

        let backups = started.describe_backups();
        deployed.revisions.get_mut(&revision).expect("the target is kept").note = format!("auto-update{backups}");
        // A job has no checks, and the services that wait for it report its failure.
        if deployed.spec().job.is_none() {
            let record = deployed.updates.get_or_insert_default();
            record.last_update = Some(started);
            record.may_start = false;
            record.cancellation = None;
        }

        let text = format!("{revision}: automatic update to {}{backups}", short_digest(digest));
        self.emit(EventKind::Deployed, Some(name), text);
    }

    fn finish_update(&mut self, name: &ServiceName, watch_until: Timestamp) -> Option<()> {
        let deployed = self.state.services.get_mut(name)?;
        let revision = deployed.last_update().filter(|update| update.stage == UpdateStage::RollingOut)?.revision;
        let has_succeeded = deployed.target_update().is_some() && deployed.target_uses_settled_template();

        // The failure has been reported, and no file asks for this revision, so it does not remain as a problem.
        let last_result = deployed.receipts.back().map(|receipt| (receipt.revision, receipt.outcome));
        if last_result == Some((revision, Outcome::RolledBack)) {
            deployed.withdrawn = Some(revision);
        }

        let update = deployed.updates.as_mut()?.last_update.as_mut()?;
        update.stage = if has_succeeded { UpdateStage::Watched { until: watch_until } } else { UpdateStage::Ended };
        Some(())
    }

    fn end_watch(&mut self, name: &ServiceName, revision: Revision, finding: Option<String>) -> Option<()> {
        // A job has no replicas to roll back.
        let mut others = self.other_update_members(name, revision);
        others.retain(|(other, _)| self.state.services[other].spec().job.is_none());
        let other_rollbacks: String = others
            .iter()
            .filter_map(|(other, member)| Some(format!(" && orca rollback {other} --to {}", member.previous?)))
            .collect();

        let update = self.state.services.get_mut(name)?.updates.as_mut()?.last_update.as_mut()?;
        if update.revision != revision || !matches!(update.stage, UpdateStage::Watched { .. }) {
            return None;
        }
        update.stage = UpdateStage::Ended;

        if let Some(cause) = finding {
            let text = format!(
                "critical after the automatic update to {revision}: {cause}; to undo the update: orca rollback {name} \
                 --to {}{other_rollbacks}{}",
                update.previous,
                update.backup_advice(name)
            );
            self.emit(EventKind::RolloutFailed, Some(name), text);
        }
        Some(())
    }
}
