//! Queries on a service's revisions: which have served, which have the same configuration, and which one a rollback
//! returns to.
//!
//! The *target* is the desired revision. The *settled* revision of a service is the newest one whose rollout succeeded.
//! A *template* is the revision from which replicas are created; later revisions that need no new replicas share it. A
//! *receipt* is the record of a finished rollout.

use super::{DeployedService, Direction, Receipt, RevisionRecord};
use crate::id::Revision;
use crate::image::short_digest;
use crate::spec::change::change;
use crate::spec::{Service, Strategy};

impl DeployedService {
    /// The revision that `orca rollback` returns to without `--to`. [`None`] if it only cancels the current rollout, or
    /// if there is nothing to return to.
    pub fn rollback_target(&self) -> Option<Revision> {
        let Some(rollout) = &self.rollout else { return self.previous_revision() };
        let target = self.target_record();
        let settled = self.settled_record()?;

        // Cancelling a restart or a `scale` would leave the same configuration.
        let changes_nothing = rollout.direction == Direction::Forward
            && settled.has_configuration_of(target)
            && (target.scaled || settled.spec.replicas == target.spec.replicas);
        self.previous_revision().filter(|_| changes_nothing)
    }

    /// The newest revision before the target that has another configuration and was rolled out completely.
    pub fn previous_revision(&self) -> Option<Revision> {
        let target = self.target_record();
        let mut before = self.revisions.range(..self.target).rev();
        let found = before.find(|(revision, record)| {
            // The rollout of a stopped service completes without a replica, and so without a promotion.
            let is_accepted = self.is_done(**revision) && !self.is_unpromoted_canary(record);
            !record.has_configuration_of(target) && (self.has_settled(**revision) || is_accepted)
        });
        found.map(|(revision, _)| *revision)
    }

    /// The revision that this one replaced: the one that was serving when its rollout started, so that a failed deploy
    /// in between does not count. Otherwise its predecessor. [`None`] if there is none, or it is no longer stored.
    pub fn replaced_revision(&self, revision: Revision) -> Option<Revision> {
        let finished = self.receipts.iter().filter(|receipt| receipt.revision == revision).map(|receipt| receipt.from);
        let active = self.rollout.iter().filter(|rollout| rollout.to == revision).map(|rollout| rollout.from);
        let serving = finished.chain(active).flatten().find(|from| *from < revision);

        let replaced = serving.unwrap_or(Revision(revision.0.saturating_sub(1)));
        self.revisions.contains_key(&replaced).then_some(replaced)
    }

    /// Describes the differences between a revision and the [one that it replaced](Self::replaced_revision).
    pub fn changes_of(&self, revision: Revision) -> Vec<String> {
        let replaced = self.replaced_revision(revision).and_then(|replaced| self.revisions.get(&replaced));
        let records = self.revisions.get(&revision).zip(replaced);
        records.map(|(record, replaced)| record.changes_since(replaced)).unwrap_or_default()
    }

    /// Whether this revision is or was the settled one. Every rollout starts from the settled revision, so receipts
    /// record the earlier ones.
    pub fn has_settled(&self, revision: Revision) -> bool {
        self.settled == Some(revision) || self.receipts.iter().any(|receipt| receipt.from == Some(revision))
    }

    /// The receipt of an update that failed and was rolled back, until another deploy replaces or withdraws it.
    pub fn abandoned_update(&self) -> Option<&Receipt> {
        let last = self.receipts.back().filter(|last| !last.outcome.is_done() && self.rollout.is_none())?;
        let has_failed = last.failure.as_ref().is_some_and(|failure| !failure.is_user_requested);
        // A first deploy remains the target, and may have recovered.
        (has_failed && self.target != last.revision && self.withdrawn != Some(last.revision)).then_some(last)
    }

    /// Whether the last rollout of this revision succeeded.
    pub fn is_done(&self, revision: Revision) -> bool {
        let last = self.receipts.iter().rev().find(|receipt| receipt.revision == revision);
        last.is_some_and(|receipt| receipt.outcome.is_done())
    }

    pub fn is_promoted(&self, template: Revision) -> bool {
        self.revisions.get(&template).is_some_and(|record| record.promoted)
    }

    /// Whether the revision is a canary that has not been promoted. This is only meaningful for a revision that has not
    /// settled, because a first deploy settles without a promotion.
    pub fn is_unpromoted_canary(&self, record: &RevisionRecord) -> bool {
        matches!(record.spec.deploy.strategy, Strategy::Canary { .. }) && !self.is_promoted(record.template)
    }
}

/// A stored revision has no field for a rollback, so the start of its note identifies one.
const ROLLBACK_NOTE_PREFIX: &str = "rollback to ";

impl RevisionRecord {
    pub fn rollback_note(to: Revision) -> String {
        format!("{ROLLBACK_NOTE_PREFIX}{to}")
    }

    pub fn is_rollback(&self) -> bool {
        self.note.starts_with(ROLLBACK_NOTE_PREFIX)
    }

    /// Whether no registry has its image.
    pub fn has_local_image(&self) -> bool {
        self.local_image.is_some() || !self.built_on.is_empty()
    }

    /// Describes each difference from another revision, including a tag that resolved to another image. The values of
    /// variables and secrets are never included.
    pub fn changes_since(&self, earlier: &RevisionRecord) -> Vec<String> {
        let mut changes = change(&earlier.spec, &self.spec).describe();
        if earlier.spec.source == self.spec.source
            && let (Some(old), Some(new)) = (&earlier.digest, &self.digest)
            && old != new
        {
            changes.insert(0, format!("image digest {} -> {}", short_digest(old), short_digest(new)));
        }
        changes
    }

    /// Whether a later revision differs from this one only by restarts and the replica count. An image that was pulled
    /// again is a difference, unless it has resolved to the same digest.
    pub fn has_configuration_of(&self, later: &RevisionRecord) -> bool {
        let rescaled = Service { replicas: later.spec.replicas, ..self.spec.clone() };
        let is_same_image = self.template == later.template || self.digest.is_none() || self.digest == later.digest;
        is_same_image && change(&rescaled, &later.spec).is_empty()
    }
}
