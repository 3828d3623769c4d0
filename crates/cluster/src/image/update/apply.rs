//! Applies an [update of several services](crate::image::update), and rolls them back together.

use orca_model::collections::SortedMap;
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::{Revision, ServiceName};
use orca_model::image::command::{ImageUpdate, ResolvedImage};
use orca_model::state::image::auto_update::UpdateMember;
use orca_model::state::{Direction, RevisionRecord, RolloutFailure};

use crate::state_change::{StateChange, busy_refusal};

impl StateChange<'_> {
    pub(crate) fn update_image(&mut self, update: ImageUpdate) -> Result<Option<CommandDetail>, Refusal> {
        if !self.is_update_current(&update) {
            return Ok(None);
        }
        for name in update.service_names() {
            if let Some(rollout) = &self.active_service(&name)?.rollout {
                return Err(busy_refusal(&name, rollout));
            }
        }

        let mut detail = None;
        let mut group = SortedMap::new();
        for name in update.service_names() {
            detail = self.restart(&name, /* pull */ true)?;
            self.set_updated_image(&name, update.image.clone());
            self.record_automatic_update(&name, &update);

            // A stopped service verifies the image when it starts, which must not roll back the others days later.
            let deployed = &self.state.services[&name];
            if !deployed.stopped {
                group.insert(name.service, UpdateMember { template: deployed.target, previous: deployed.settled });
            }
        }

        for (label, member) in group.iter().filter(|_| group.len() > 1) {
            let deployed = self.active_service(&ServiceName::new(update.project.clone(), label.clone()))?;
            let record = deployed.revisions.get_mut(&member.template).expect("the target is kept");
            let awaited = update.services[label].iter();
            record
                .awaited_dependencies
                .extend(awaited.filter_map(|other| Some((other.clone(), group.get(other)?.template))));
            record.update_group = group.clone();
        }
        Ok(detail)
    }

    fn set_updated_image(&mut self, name: &ServiceName, image: Option<ResolvedImage>) {
        if matches!(image, Some(ResolvedImage::Pinned(_))) {
            let text = "its image was pushed or built on a node, so it was not pulled".to_owned();
            self.emit(EventKind::Restarted, Some(name), text);
        }
        let Some(ResolvedImage::Registry(digest)) = image else { return self.set_image(name, image, None) };

        // The tag is not resolved again, because it may have moved to a digest that is too young.
        let deployed = self.state.services.get_mut(name).expect("it was just restarted");
        let target = deployed.revisions.get_mut(&deployed.target).expect("the target is kept");
        target.digest = Some(digest);
        target.pull = false;
    }

    /// The other services of the update that has created this revision, unless they have been replaced since.
    pub(crate) fn other_update_members(
        &self,
        name: &ServiceName,
        revision: Revision,
    ) -> Vec<(ServiceName, UpdateMember)> {
        let record = self.state.services.get(name).and_then(|deployed| deployed.revisions.get(&revision));
        let mut members = Vec::new();
        for (label, member) in record.into_iter().flat_map(|record| &record.update_group) {
            let other = ServiceName::new(name.project.clone(), label.clone());
            let deployed = self.state.services.get(&other).filter(|deployed| deployed.removal.is_none());
            if other != *name && deployed.is_some_and(|deployed| deployed.template() == member.template) {
                members.push((other, *member));
            }
        }
        members
    }

    /// Returns the other services of an update to their previous image, because the rollout of `failed` has failed.
    pub(crate) fn roll_back_update_group(&mut self, failed: &ServiceName, failure: &RolloutFailure) {
        // A failed change of the replica count says nothing about the image.
        let deployed = &self.state.services[failed];
        if deployed.target_uses_settled_template() {
            return;
        }

        let failure = RolloutFailure {
            cause: format!(
                "it was updated together with `{}`, which was rolled back: {}",
                failed.service, failure.cause
            ),
            evidence: Vec::new(),
            fix: failure.fix.clone(),
            is_user_requested: failure.is_user_requested,
        };
        for (name, member) in self.other_update_members(failed, deployed.target) {
            let Some(previous) = member.previous else { continue };
            let deployed = &self.state.services[&name];
            let is_rolling_out =
                deployed.rollout.as_ref().is_some_and(|rollout| rollout.direction == Direction::Forward);

            if is_rolling_out && !deployed.target_uses_settled_template() {
                self.reverse_rollout(&name, failure.clone());
                self.emit(EventKind::RolledBack, Some(&name), failure.cause.clone());
            } else if deployed.spec().job.is_some() {
                self.revert_job(&name, previous);
            } else if let Err(refusal) = self.return_to_revision(&name, previous) {
                self.emit(EventKind::RolloutFailed, Some(&name), format!("cannot return to {previous}: {refusal}"));
            }
        }
    }

    /// Returns a job to its earlier template, which does not run again. The earlier migration could fail on the migrated
    /// data, and the services that wait for it could then not start.
    fn revert_job(&mut self, name: &ServiceName, previous: Revision) {
        let deployed = self.state.services.get_mut(name).expect("the caller has looked it up");
        let Some(record) = deployed.revisions.get(&previous).cloned() else { return };
        if deployed.is_completed() {
            deployed.attempts.completed = Some(record.template);
        }

        let note = RevisionRecord::rollback_note(previous);
        let record =
            RevisionRecord { note, awaited_dependencies: SortedMap::new(), update_group: SortedMap::new(), ..record };
        let revision = self.add_revision(name, record);
        self.emit(EventKind::RolledBack, Some(name), format!("rolled back to {previous}, as {revision}"));
    }
}
