//! The command that deploys services, and its result.
//!
//! A *template* is the revision from which replicas are created; later revisions that need no new replicas share it.
//!
//! An image name such as `web:latest` can refer to different images over time, and on different nodes. The command
//! therefore lists the nodes' *copies*, which are the images that they have under each name. A deploy of an unchanged
//! file still changes a service if a copy differs from the image that the service runs. A *local* image is one that no
//! registry has, because it was built or loaded on a node.
//!
//! "Entries of earlier versions" are entries of the Raft log that an older version of Orca wrote. A *plan* is the
//! [`PutOutcome`] of a deploy that is only computed, and not applied.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::certificate::UntrustedReason;
use crate::collections::{SortedMap, SortedSet};
use crate::id::{Generation, Label, NodeId, Revision, ServiceName};
use crate::image::command::ResolvedImage;
use crate::image::{LocalImage, is_mutable_tag};
use crate::project::ProjectRecord;
use crate::secret::{SealedDataKey, SealedValue, SecretName};
use crate::spec::{Allowance, ExposedPort, Project, Service, Settings, Source};
use crate::state::{DeployedService, RolloutFailure, State};
use crate::volume::host_directory::HostNodes;

/// Creates or updates the services of one project.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PutServices {
    pub project: Label,
    pub services: SortedMap<Label, Service>,
    /// Removes the project's services that are not in `services`.
    pub prune: bool,
    /// Replaces a running rollout. Otherwise, a running rollout causes a refusal.
    pub replace: bool,
    /// The command is refused if the state is no longer at this generation.
    pub if_generation: Option<Generation>,
    /// New cluster settings, which already apply to these services. Entries of earlier versions have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<Box<Settings>>,
    /// Cancels the removal of a pruned service that is in `services` and is still handing over its routes. Entries of
    /// earlier versions refuse such a service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "recalls")]
    pub cancels_removal: bool,
    /// The images to which the names of these services resolve on each node, where relevant. A name that resolves to
    /// another image counts as a change.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub images: SortedMap<NodeId, SortedMap<String, LocalImage>>,
    /// The nodes that have each image that is in no registry, because it was built or loaded on them.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    #[serde(rename = "built")]
    pub built_images: SortedMap<String, SortedSet<NodeId>>,
    /// The images that new templates run, by name.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    #[serde(rename = "resolved")]
    pub resolved_images: SortedMap<String, ResolvedImage>,
    /// Allocates a virtual address to each service without one. Entries of earlier versions allocate none, even when
    /// they are replayed, because servers that start from different positions in the log must reach the same state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "addresses")]
    pub allocates_addresses: bool,
    /// The description of the files from which the project is deployed, if it differs from the stored one. It is stored
    /// even if no service changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub record: Option<Box<ProjectRecord>>,
    /// New values of secrets that these services use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secrets: Option<Box<PutSecrets>>,
    /// The new images may keep their data at other paths than the previous ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_move_data: bool,
    /// The nodes that have the host directories of each service.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub host_nodes: SortedMap<Label, HostNodes>,
}

/// Secrets that are set in the same entry as their services, so that no replica starts with only one of the two
/// changes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PutSecrets {
    /// The key that seals the values, unless the project has it already.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_key: Option<SealedDataKey>,
    pub values: SortedMap<SecretName, SealedValue>,
    /// The secrets that get their previous values again if a rollout of the deploy fails.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub restorable: SortedSet<SecretName>,
}

impl PutServices {
    /// The command of `orca deploy` for this project, without options, settings or image lookups.
    pub fn new(project: Project) -> PutServices {
        PutServices {
            project: project.name,
            services: project.services,
            prune: false,
            replace: false,
            if_generation: None,
            settings: None,
            cancels_removal: true,
            images: SortedMap::new(),
            built_images: SortedMap::new(),
            resolved_images: SortedMap::new(),
            allocates_addresses: true,
            record: None,
            secrets: None,
            may_move_data: false,
            host_nodes: SortedMap::new(),
        }
    }

    /// The command of `orca deploy --replace`.
    pub fn replacing_project(project: Project) -> PutServices {
        PutServices { replace: true, ..PutServices::new(project) }
    }

    /// The names, such as `web:latest`, that must be looked up to tell whether this deploy changes an image. These are
    /// the mutable tags that a service already runs and keeps. A different name is a change in any case.
    pub fn mutable_image_names<'a>(&'a self, state: &'a State) -> SortedSet<&'a str> {
        let images = self.services.iter().filter_map(|(label, spec)| {
            let deployed = state.services.get(&ServiceName::new(self.project.clone(), label.clone()))?;
            pinned_image(deployed, spec).map(|(image, _)| image)
        });
        images.collect()
    }

    /// Finds a node on which the service's image name resolves to another image than the one that the service runs.
    /// Returns the node, the running digest and the node's image.
    pub fn find_changed_image(
        &self,
        state: &State,
        name: &ServiceName,
        deployed: &DeployedService,
        spec: &Service,
    ) -> Option<(NodeId, String, &LocalImage)> {
        let (image, digest) = pinned_image(deployed, spec)?;
        let placed: SortedSet<NodeId> = state.placements_of(name).map(|(_, placement)| placement.node).collect();
        // A service without replicas may be placed on any node.
        let relevant = self.images.iter().filter(|(node, _)| placed.is_empty() || placed.contains(*node));
        let mut copies = relevant.filter_map(|(node, images)| Some((*node, images.get(image)?)));
        let (node, local) = copies.find(|(_, local)| !local.has_digest(digest))?;

        Some((node, digest.to_owned(), local))
    }
}

/// The image name of a deployed service, and the digest to which its template is pinned. Returns `None` unless the new
/// `spec` keeps that name, the name is a mutable tag, and the digest is known.
pub fn pinned_image<'a>(deployed: &'a DeployedService, spec: &'a Service) -> Option<(&'a str, &'a str)> {
    let Source::Image(image) = &spec.source else { return None };
    let keeps_name = matches!(&deployed.spec().source, Source::Image(before) if before == image);
    let digest = deployed.revisions.get(&deployed.template())?.digest.as_deref()?;
    (keeps_name && is_mutable_tag(image)).then_some((image, digest))
}

/// The effect of the command on each service and on the cluster settings.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Outcome"))]
pub struct PutOutcome {
    pub services: SortedMap<ServiceName, ServiceOutcome>,
    /// The changes to the settings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<String>,
    /// Services of the project that were omitted from the request and kept, because pruning was not requested.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<String>"))]
    pub unlisted: SortedSet<ServiceName>,
    /// The host access that the new `[policy] allow_host` revokes, by service. Each entry lists the permissions that an
    /// existing service uses and that the new settings no longer allow. The service keeps running, but its next deploy
    /// is refused. Absent if nothing is revoked.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    #[serde(rename = "taken_away")]
    pub revoked_host_access: SortedMap<ServiceName, SortedSet<Allowance>>,
    /// Hosts of changed services that will not have a trusted certificate.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub untrusted: SortedMap<String, UntrustedReason>,
    /// The node ports that the deploy opens, or whose target or clients it changes. Only present in a plan.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(with = "SortedMap<String, Vec<String>>"))]
    pub opened_ports: SortedMap<ServiceName, Vec<ExposedPort>>,
    /// Services with too few eligible nodes, and the reason. Only present in a plan.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub unplaced: SortedMap<ServiceName, RolloutFailure>,
    /// The secrets whose passwords changed in the files, and that keep their stored values. Only present in a plan.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub changed_secrets: SortedSet<String>,
    /// The secrets that get a new value from the files. Only present in a plan.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub updated_secrets: SortedSet<String>,
    /// The new settings have backups, and their keys have not been saved outside the cluster. Only present in a plan.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_recovery_file: bool,
    /// Unchanged services whose last update failed. The deploy withdraws that update, so it is no longer reported as a
    /// problem.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<String>"))]
    pub withdrawn_updates: SortedSet<ServiceName>,
    /// Changes that put data at risk, and values that have no effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Those of the `warnings` that name an edit which the deploy does not apply, or a service that stays stopped. Only
    /// reliable in a plan.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unapplied: Vec<String>,
    /// The operation that records the deploy. Absent in a plan, and if nothing changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<crate::id::OperationId>,
}

/// The effect of a deploy on one service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ServiceOutcome {
    Created {
        revision: Revision,
        replicas: u32,
    },
    /// The service changed. If `replaces` is false, replicas are started or stopped only to change their number.
    Changed {
        from: Revision,
        revision: Revision,
        replaces: bool,
        differences: Vec<String>,
        /// The service remains stopped until it is started explicitly.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        stopped: bool,
        /// The downtime of the last rollout that stopped the old replica before starting the new one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "gap_ms")]
        downtime_ms: Option<u64>,
        /// The old replica stops first, whatever the strategy is: it has data in an image volume or a host directory, or
        /// it is `exclusive`.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pinned: bool,
    },
    /// The service already has this specification.
    Unchanged {
        revision: Revision,
        rolling_out: bool,
        /// Whether the revision is known to become ready. False after a failed first deploy, and while a volume is
        /// unavailable.
        #[serde(default)]
        #[serde(rename = "proven")]
        is_known_to_become_ready: bool,
    },
    Removed,
}

impl ServiceOutcome {
    /// Whether the service is unchanged, and its rollout has succeeded.
    pub fn is_settled(&self) -> bool {
        matches!(self, ServiceOutcome::Unchanged { rolling_out: false, is_known_to_become_ready: true, .. })
    }
}

impl PutOutcome {
    /// The outcome of a deploy of selected services. `unlisted` is cleared, because the request does not show whether
    /// the project's files list the other services.
    #[must_use]
    pub fn without_unlisted(self) -> PutOutcome {
        PutOutcome { unlisted: SortedSet::new(), ..self }
    }

    /// Whether the deploy must be applied: it changes a service or a setting, or it withdraws a failed update.
    pub fn needs_applying(&self) -> bool {
        self.changes_anything() || !self.withdrawn_updates.is_empty()
    }

    /// Whether the cluster will still differ from the files after the deploy.
    pub fn leaves_differences(&self) -> bool {
        !self.unapplied.is_empty() || !self.unlisted.is_empty()
    }

    pub fn changes_anything(&self) -> bool {
        !self.settings.is_empty()
            || self.services.values().any(|outcome| !matches!(outcome, ServiceOutcome::Unchanged { .. }))
    }
}

/// A preview's services and its link to the original project.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PutPreview {
    pub name: Label,
    pub from: Label,
    pub lifetime: Duration,
    /// The maximum number of previews of the project `from`.
    pub limit: u64,
    /// All services of the preview. Any others that it has are removed.
    pub put: PutServices,
    /// The preview's own secrets. They are set in the same entry, so that no replica starts with an inherited value.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub secrets: SortedMap<SecretName, SealedValue>,
    /// Copies of the original's volumes. They become the preview's in the same entry, so that no replica starts without
    /// them.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub volumes: SortedMap<crate::backup::VolumeName, crate::volume::CopiedVolume>,
}
