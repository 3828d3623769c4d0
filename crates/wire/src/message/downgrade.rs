//! Responses for older clients. A client ignores unknown fields, but cannot decode a message that has an unknown enum
//! variant. The server therefore replaces each newer variant with the closest one that the client knows. Texts are not
//! changed, so the client still shows the cause and the next step.
//!
//! "Version" means the [cluster version](orca_model::version) that the client supports. For example, version 2 has no
//! diagnosis code `Slow`, so such a client receives `Errors` with the same explanation. A value without any suitable
//! substitute is left out.

use orca_model::command::Refusal;
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::event::{Event, EventKind};
use orca_model::operation::deploy::DeployOrigin;
use orca_model::report::replica::{Cause, ReplicaError};
use orca_model::report::waiting::{NodeRejection, WaitReason};
use orca_model::spec::VolumeSource;
use orca_model::status::ServiceStatus;
use orca_model::status::operation::OperationSummary;
use orca_model::version::ClusterVersion;

use super::backup::BackupStep;
use super::client::{Progress, Response};

/// A message that can contain variants of a newer [cluster version](orca_model::version).
pub trait Downgrade: Sized {
    /// Replaces the variants that version 1 lacks.
    fn downgrade_to_v1(&mut self);

    /// Replaces the variants that version 2 lacks. The default suits a type that version 3 has not extended.
    fn downgrade_to_v2(&mut self) {}

    /// Replaces the variants that version 3 lacks.
    fn downgrade_to_v3(&mut self) {}

    /// Replaces the variants that version 4 lacks.
    fn downgrade_to_v4(&mut self) {}

    /// The message for a client that supports this version. The downgrade goes one version at a time, so a substitute
    /// from version 2 is replaced again if version 1 lacks it.
    #[must_use]
    fn for_client(mut self, version: ClusterVersion) -> Self {
        if version < ClusterVersion::V5 {
            self.downgrade_to_v4();
        }
        if version < ClusterVersion::V4 {
            self.downgrade_to_v3();
        }
        if version < ClusterVersion::V3 {
            self.downgrade_to_v2();
        }
        if version < ClusterVersion::V2 {
            self.downgrade_to_v1();
        }
        self
    }
}

impl Downgrade for Response {
    fn downgrade_to_v4(&mut self) {
        if let Response::Operations { operations } = self {
            operations.iter_mut().for_each(Downgrade::downgrade_to_v4);
        }
    }

    fn downgrade_to_v2(&mut self) {
        match self {
            Response::Status(status) => status.services.iter_mut().for_each(Downgrade::downgrade_to_v2),
            Response::Why { service, diagnosis, .. } => {
                service.downgrade_to_v2();
                diagnosis.iter_mut().for_each(Downgrade::downgrade_to_v2);
            }
            Response::Spec { spec, .. } => {
                for volume in &mut spec.volumes {
                    // Version 2 has no NFS volumes. The address of the export is not a valid host path, so the client
                    // cannot deploy the substitute by mistake.
                    if let VolumeSource::Nfs(export) = &volume.source {
                        volume.source = VolumeSource::Host(export.address.clone());
                    }
                }
            }
            Response::Refused(refused) => {
                // `conflicts` lists the reasons for a refusal. Version 2 cannot decode `ClaimRefused`, which says that
                // a service may not use a domain or node port. The whole list is dropped, because a client that
                // receives an empty list shows `message` instead, which describes all the reasons.
                let has_refused_claim =
                    refused.conflicts.iter().any(|conflict| matches!(conflict, Refusal::ClaimRefused(_)));
                if has_refused_claim {
                    refused.conflicts.clear();
                }
            }
            _ => {}
        }
    }

    fn downgrade_to_v1(&mut self) {
        match self {
            Response::Status(status) => status.services.iter_mut().for_each(Downgrade::downgrade_to_v1),
            Response::Why { service, diagnosis, .. } => {
                service.downgrade_to_v1();
                diagnosis.iter_mut().for_each(Downgrade::downgrade_to_v1);
            }
            // Version 1 has no webhooks for preview environments, and any substitute would misdescribe them.
            Response::Webhooks { webhooks } => webhooks.retain(|webhook| !webhook.target.targets_previews()),
            _ => {}
        }
    }
}

impl Downgrade for Progress {
    fn downgrade_to_v3(&mut self) {
        self.events.iter_mut().for_each(Downgrade::downgrade_to_v3);
    }

    fn downgrade_to_v2(&mut self) {
        self.events.iter_mut().for_each(Downgrade::downgrade_to_v2);
        self.services.iter_mut().for_each(Downgrade::downgrade_to_v2);
    }

    fn downgrade_to_v1(&mut self) {
        self.services.iter_mut().for_each(Downgrade::downgrade_to_v1);
        self.events.iter_mut().for_each(Downgrade::downgrade_to_v1);
    }
}

impl Downgrade for OperationSummary {
    fn downgrade_to_v4(&mut self) {
        // Its caller still shows that no user has requested it.
        if let Some(deploy) = self.deploy.as_mut().filter(|deploy| deploy.origin == DeployOrigin::AutoUpdate) {
            deploy.origin = DeployOrigin::Cli;
        }
    }

    fn downgrade_to_v1(&mut self) {}
}

impl Downgrade for BackupStep {
    fn downgrade_to_v2(&mut self) {
        // Version 2 has no steps for the backup of an image, so they become notes and failures without a volume.
        *self = match &*self {
            BackupStep::ImageCreated(backup) => {
                BackupStep::Note(format!("image {} is backed up as {}", backup.image, backup.short_id()))
            }
            BackupStep::ImageFailed { image, reason } => {
                BackupStep::Failed { volume: None, reason: format!("image {image}: {reason}") }
            }
            // A drill is a test restore. It has a `reason` only if it failed.
            BackupStep::ImageDrilled { image, drill } => match &drill.reason {
                Some(reason) => BackupStep::Failed { volume: None, reason: format!("image {image}: {reason}") },
                None => BackupStep::Note(format!("image {image} can be restored")),
            },
            _ => return,
        };
    }

    fn downgrade_to_v1(&mut self) {}
}

// The kind of an event only classifies it, and its text says what happened. A general kind such as `SettingsChanged`
// can therefore replace a specific one.
impl Downgrade for Event {
    fn downgrade_to_v3(&mut self) {
        self.kind = match self.kind {
            EventKind::ClientBanned => EventKind::Refused,
            EventKind::ClientUnbanned | EventKind::UpdateAvailable => EventKind::SettingsChanged,
            known => known,
        };
    }

    fn downgrade_to_v2(&mut self) {
        self.kind = match self.kind {
            EventKind::HostRepaired
            | EventKind::PublicAddressChanged
            | EventKind::StandbyProtected
            | EventKind::StandbyLost
            | EventKind::StandbyChanged
            | EventKind::PrimaryChanged => EventKind::SettingsChanged,
            EventKind::BackupDeleted
            | EventKind::BackupRepaired
            | EventKind::PortForwarded
            | EventKind::BackupRequested
            | EventKind::OperationCancelled => EventKind::Executed,
            known => known,
        };
    }

    fn downgrade_to_v1(&mut self) {
        self.kind = match self.kind {
            EventKind::BackupWarning => EventKind::BackupCreated,
            EventKind::ClusterRecovered => EventKind::ClusterBootstrapped,
            EventKind::Rebalanced
            | EventKind::VolumePinned
            | EventKind::VolumeAdopted
            | EventKind::VolumeRetained
            | EventKind::VolumeMoved
            | EventKind::VolumeRemoved
            | EventKind::ProblemCleared => EventKind::SettingsChanged,
            EventKind::VolumeMissing
            | EventKind::VolumeMoveFailed
            | EventKind::NodeCloned
            | EventKind::ProblemFound => EventKind::Refused,
            known => known,
        };
    }
}

impl Downgrade for ServiceStatus {
    fn downgrade_to_v2(&mut self) {
        // Version 2 has no equivalent of these wait reasons.
        self.waiting
            .retain(|waiting| !matches!(waiting, WaitReason::ForMinHealthy { .. } | WaitReason::ForStandby { .. }));
        self.diagnosis.iter_mut().for_each(Downgrade::downgrade_to_v2);
    }

    fn downgrade_to_v1(&mut self) {
        // Version 1 has no equivalent of these wait reasons. The service's diagnosis still explains the wait.
        self.waiting
            .retain(|waiting| !matches!(waiting, WaitReason::ForVolume { .. } | WaitReason::ForImageCopy { .. }));

        for waiting in &mut self.waiting {
            match waiting {
                WaitReason::ForReady { current_error: Some(error), .. } => error.downgrade_to_v1(),
                WaitReason::ForCapacity { refused } => refused.values_mut().for_each(Downgrade::downgrade_to_v1),
                _ => {}
            }
        }

        for replica in &mut self.replicas {
            if let Some(error) = &mut replica.current_error {
                error.downgrade_to_v1();
            }
        }

        self.diagnosis.iter_mut().for_each(Downgrade::downgrade_to_v1);
    }
}

impl Downgrade for NodeRejection {
    fn downgrade_to_v1(&mut self) {
        // Version 1 knows neither architectures nor GPUs, so they are described as labels that the node lacks.
        *self = match &*self {
            NodeRejection::Architecture { required, has } => {
                NodeRejection::Label { key: "arch".to_owned(), required: required.clone(), has: Some(has.clone()) }
            }
            NodeRejection::Gpu(shortage) => {
                NodeRejection::Label { key: "gpu".to_owned(), required: shortage.required.to_string(), has: None }
            }
            _ => return,
        };
    }
}

impl Downgrade for ReplicaError {
    fn downgrade_to_v1(&mut self) {
        if let Cause::VolumeMissing { location } = &self.cause {
            self.cause = Cause::Refused { reason: format!("{location} is missing") };
        }
    }
}

impl Downgrade for Diagnosis {
    fn downgrade_to_v2(&mut self) {
        self.code = match self.code {
            Code::Slow | Code::ErrorsLogged => Code::Errors,
            Code::Unprotected | Code::NoStandbyNode => Code::NoNode,
            Code::StandbyUnsuitable | Code::StandbyBypassed => Code::Refused,
            Code::PromotionBlocked => Code::NodeUnreachable,
            other => other,
        };
    }

    fn downgrade_to_v1(&mut self) {
        self.code = match self.code {
            Code::VolumeMissing => Code::VolumeElsewhere,
            Code::LinkBlocked | Code::DnsFailing | Code::CallDenied => Code::Disconnected,
            Code::AutoscaleLimited => Code::NoCapacity,
            Code::CpuThrottled => Code::Late,
            Code::RequestsRejected => Code::Errors,
            other => other,
        };
    }
}

#[cfg(test)]
mod tests {
    use orca_model::command::claim::{ClaimConflict, RefusedClaim, SharedName};
    use orca_model::event::Actor;
    use orca_model::id::{Generation, ReplicaId};
    use orca_model::time::Timestamp;
    use orca_model::volume::Location;

    use super::*;
    use crate::message::client::{Reason, Refused};
    use crate::message::response::tests::service;

    fn event(kind: EventKind, at: Timestamp) -> Event {
        Event {
            index: (1, 0),
            at,
            actor: Actor::Orca,
            source: None,
            kind,
            service: None,
            replica: None,
            text: "text".to_owned(),
        }
    }

    #[test]
    fn a_client_of_version_2_receives_a_refused_claim_as_text() {
        let claim = RefusedClaim {
            service: "blog/web".parse().unwrap(),
            project: "blog".parse().unwrap(),
            name: SharedName::Domain("*.com".parse().unwrap()),
            conflict: ClaimConflict::PublicSuffix,
            missing_grants: vec!["*.com".to_owned()],
        };
        let without_conflicts =
            Refused { reason: Reason::Invalid, message: claim.to_string(), hint: None, conflicts: Vec::new() };
        let conflicts = vec![Refusal::ClaimRefused(Box::new(claim))];
        let response = Response::Refused(Refused { conflicts, ..without_conflicts.clone() });

        let current = response.clone().for_client(ClusterVersion::V3);
        let older = response.for_client(ClusterVersion::V2);

        assert!(matches!(current, Response::Refused(refused) if refused.conflicts.len() == 1));
        let Response::Refused(older) = older else { panic!("the response is no longer a refusal") };
        assert!(older.conflicts.is_empty());
        assert_eq!(older.message, without_conflicts.message);
    }

    #[test]
    fn a_client_of_version_2_does_not_receive_the_wait_for_min_healthy_secs() {
        let at = Timestamp(1);
        let mut web = service("shop/web", 1);
        web.waiting = vec![WaitReason::ForMinHealthy { revision: web.revision, until: at }];
        let progress =
            Progress { generation: Generation(1), at, services: vec![web], events: Vec::new(), removed: None };

        assert_eq!(progress.clone().for_client(ClusterVersion::V3), progress);
        assert_eq!(progress.for_client(ClusterVersion::V2).services[0].waiting, []);
    }

    #[test]
    fn a_client_of_version_2_receives_audit_events_as_executed_commands() {
        for kind in [EventKind::PortForwarded, EventKind::BackupRequested, EventKind::OperationCancelled] {
            assert_eq!(event(kind, Timestamp(1)).for_client(ClusterVersion::V3).kind, kind);
            assert_eq!(event(kind, Timestamp(1)).for_client(ClusterVersion::V2).kind, EventKind::Executed);
        }
    }

    #[test]
    fn newer_variants_are_replaced_only_for_a_version_1_client_and_texts_are_kept() {
        // A service whose wait reasons, replica error and diagnosis all have variants that version 1 lacks.
        let at = Timestamp(1);
        let cause = Cause::VolumeMissing { location: Location::Docker("data".to_owned()) };
        let current_error = Some(ReplicaError { at, cause, retry_at: None });
        let mut db = service("shop/db", 0);
        db.waiting = vec![
            WaitReason::ForVolume { volume: "shop/data".parse().unwrap() },
            WaitReason::ForReady { replica: ReplicaId(1), since: at, current_error },
        ];

        let cause = "its volume is gone".to_owned();
        db.diagnosis =
            Some(Diagnosis { code: Code::VolumeMissing, cause, evidence: Vec::new(), fix: None, replica: None });

        // Of these kinds, version 1 knows only `Deployed`.
        let events = [EventKind::VolumeMissing, EventKind::BackupWarning, EventKind::Rebalanced, EventKind::Deployed]
            .map(|kind| event(kind, at))
            .to_vec();
        let response =
            Response::Why { diagnosis: db.diagnosis.clone(), service: Box::new(db.clone()), checks: Vec::new() };
        let progress = Progress { generation: Generation(1), at, services: vec![db], events, removed: None };

        // Version 2 knows all of these variants.
        assert_eq!(progress.clone().for_client(ClusterVersion::V2), progress);

        let old = progress.for_client(ClusterVersion::V1);
        let kinds: Vec<EventKind> = old.events.iter().map(|event| event.kind).collect();
        assert_eq!(
            kinds,
            [EventKind::Refused, EventKind::BackupCreated, EventKind::SettingsChanged, EventKind::Deployed]
        );

        // Neither message names a newer variant, and both still have the texts of the diagnosis and the replica error.
        for json in [serde_json::to_string(&old), serde_json::to_string(&response.for_client(ClusterVersion::V1))] {
            let json = json.unwrap();
            assert!(
                ["for_volume", "volume_missing", "volume-missing"].iter().all(|variant| !json.contains(variant)),
                "{json}"
            );
            assert!(json.contains("its volume is gone") && json.contains("Docker volume data is missing"), "{json}");
        }
    }
}
