//! The command that deploys services, and its result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::image::{ResolvedImage, newest, resolve};
use crate::certificate::Untrusted;
use crate::id::{Generation, Label, NodeId, Revision, ServiceName};
use crate::spec::image::{LocalImage, can_move};
use crate::spec::{Allowance, Project, Service, Settings, Source};
use crate::state::{Deployed, RolloutFailure, State};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PutServices {
    pub project: Label,
    pub services: BTreeMap<Label, Service>,
    /// Remove services of the project that are not among these.
    pub prune: bool,
    /// Take the place of a rollout that runs instead of being refused.
    pub replace: bool,
    /// Refuse if the state is not at this generation any more.
    pub if_generation: Option<Generation>,
    /// The cluster's settings from now on, for these services already; entries of earlier versions have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<Box<Settings>>,
    /// Cancels the removal of a pruned service that is among these and is still handing over its routes. Entries of
    /// earlier versions refuse such a service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub recalls: bool,
    /// The images to which the names of these services resolve on each node, where relevant. A name that resolves to
    /// another image counts as a change.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<NodeId, BTreeMap<String, LocalImage>>,
    /// The nodes that have an image which no registry has: it was built or loaded there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub built: BTreeMap<String, BTreeSet<NodeId>>,
    /// The images that new templates run, by name. From cluster version 2.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resolved: BTreeMap<String, ResolvedImage>,
    /// Services without a virtual address get one. Entries of earlier versions give none, also when they are read again:
    /// servers that begin at different places of the log must agree.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub addresses: bool,
}

impl PutServices {
    /// The command of `orca deploy --replace` for this project, without settings or image lookups.
    pub fn replacing(project: Project) -> PutServices {
        PutServices {
            project: project.name,
            services: project.services,
            prune: false,
            replace: true,
            if_generation: None,
            settings: None,
            recalls: true,
            images: BTreeMap::new(),
            built: BTreeMap::new(),
            resolved: BTreeMap::new(),
            addresses: true,
        }
    }

    /// Notes which of the images that were asked about are in no registry, as far as their nodes know.
    pub fn note_built(&mut self) {
        let mut there: BTreeMap<&String, (bool, BTreeSet<NodeId>)> = BTreeMap::new();
        for (node, images) in &self.images {
            for (name, image) in images {
                let (known, nodes) = there.entry(name).or_default();
                *known |= !image.digests.is_empty();
                nodes.insert(*node);
            }
        }
        let built = there.into_iter().filter(|(_, (known, _))| !known);
        self.built = built.map(|(name, (_, nodes))| (name.clone(), nodes)).collect();
    }

    /// Chooses one image for each name, and drops the others from `images`: an outdated copy on one node would otherwise
    /// make every deploy a change.
    pub fn resolve_images(&mut self, state: &State) {
        self.resolved.clear();
        let names: BTreeSet<String> = self.images.values().flat_map(BTreeMap::keys).cloned().collect();
        for name in names.into_iter().filter(|name| can_move(name)) {
            let copies: Vec<&LocalImage> = self.images.values().filter_map(|images| images.get(&name)).collect();
            let Some(chosen) = newest(&copies).cloned() else { continue };
            // A revision inherits the local image of the one before it, unless the name is resolved.
            let was_local = state.services.values().map(Deployed::target_record).any(|record| {
                record.local.is_some() && matches!(&record.spec.source, Source::Image(image) if *image == name)
            });
            let pulled = chosen.digests.first().filter(|_| was_local).cloned().map(ResolvedImage::Registry);
            let Some(mut resolved) = resolve(&copies).or(pulled) else { continue };
            for images in self.images.values_mut() {
                images.retain(|other, image| *other != name || image.is_same_as(&chosen));
            }
            if let ResolvedImage::Local(local) = &mut resolved {
                local.is_replicated |= state.nodes.values().filter(|node| !node.witness).count() < 2;
                // Every node can copy it, so it is a change wherever the replicas are.
                for node in state.nodes.keys() {
                    self.images.entry(*node).or_default().entry(name.clone()).or_insert_with(|| chosen.clone());
                }
            }
            self.resolved.insert(name, resolved);
        }
    }

    /// The images whose names may mean another image by now than what runs: those that are deployed as they are written.
    pub fn images_that_may_have_moved<'a>(&'a self, state: &'a State) -> BTreeSet<&'a str> {
        let images = self.services.iter().filter_map(|(label, spec)| {
            let deployed = state.services.get(&ServiceName::new(self.project.clone(), label.clone()))?;
            pinned(deployed, spec).map(|(image, _)| image)
        });
        images.collect()
    }

    /// Leaves out what was asked and makes no difference.
    pub fn forget_images_that_stayed(&mut self, state: &State) {
        let mut moved = BTreeSet::new();
        for (label, spec) in &self.services {
            let name = ServiceName::new(self.project.clone(), label.clone());
            let Some(deployed) = state.services.get(&name) else { continue };
            if let (Some((node, _, _)), Some((image, _))) =
                (self.moved(state, &name, deployed, spec), pinned(deployed, spec))
            {
                moved.insert((node, image.to_owned()));
            }
        }
        for (node, images) in &mut self.images {
            images.retain(|image, _| moved.contains(&(*node, image.clone())));
        }
        self.images.retain(|_, images| !images.is_empty());
    }

    /// Where the name of a service's image means another one than what the service runs; what it ran, and the other one.
    pub fn moved(
        &self,
        state: &State,
        name: &ServiceName,
        deployed: &Deployed,
        spec: &Service,
    ) -> Option<(NodeId, String, &LocalImage)> {
        let (image, digest) = pinned(deployed, spec)?;
        let placed: BTreeSet<NodeId> = state.placements_of(name).map(|(_, placement)| placement.node).collect();
        // One that has no replicas may get them anywhere.
        let counts = |node: &NodeId| placed.is_empty() || placed.contains(node);
        let there = self.images.iter().filter(|(node, _)| counts(node));
        let mut there = there.filter_map(|(node, images)| Some((*node, images.get(image)?)));
        let (node, local) = there.find(|(_, local)| !local.is(digest))?;
        Some((node, digest.to_owned(), local))
    }
}

/// The image of a service that is to be deployed as it is, under a name that can move, and what it was found to be.
pub fn pinned<'a>(deployed: &'a Deployed, spec: &'a Service) -> Option<(&'a str, &'a str)> {
    let Source::Image(image) = &spec.source else { return None };
    let is_same = matches!(&deployed.spec().source, Source::Image(before) if before == image);
    let digest = deployed.revisions.get(&deployed.template())?.digest.as_deref()?;
    (is_same && can_move(image)).then_some((image, digest))
}

/// The effect of the command on each service and on the cluster settings.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Outcome"))]
pub struct PutOutcome {
    pub services: BTreeMap<ServiceName, ServiceOutcome>,
    /// The changes to the settings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<String>,
    /// Services of the project that were omitted from the request and kept, because pruning was not requested.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<String>"))]
    pub unlisted: BTreeSet<ServiceName>,
    /// Host access that existing services use and the new settings forbid. They keep running, but their next deploy is
    /// refused.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub taken_away: BTreeMap<ServiceName, BTreeSet<Allowance>>,
    /// Hosts of changed services that will not have a trusted certificate.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub untrusted: BTreeMap<String, Untrusted>,
    /// Services with too few eligible nodes, and the reason. Only present in a plan.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unplaced: BTreeMap<ServiceName, RolloutFailure>,
    /// Changes that put data at risk. Only present in a plan.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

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
        gap_ms: Option<u64>,
        /// Data in an image volume or a host directory makes the old replica stop first, whatever the strategy is.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pinned: bool,
    },
    /// The service already has this specification.
    Unchanged {
        revision: Revision,
        rolling_out: bool,
        /// Whether the revision is known to become ready. False after a failed first deploy.
        #[serde(default)]
        proven: bool,
    },
    Removed,
}

impl ServiceOutcome {
    /// Whether the service is unchanged, and its rollout has succeeded.
    pub fn is_settled(&self) -> bool {
        matches!(self, ServiceOutcome::Unchanged { rolling_out: false, proven: true, .. })
    }
}

impl PutOutcome {
    /// Of services that were picked from their files: whether those list the others too is not known from these.
    #[must_use]
    pub fn of_picked(self) -> PutOutcome {
        PutOutcome { unlisted: BTreeSet::new(), ..self }
    }

    pub fn changes_anything(&self) -> bool {
        !self.settings.is_empty()
            || self.services.values().any(|outcome| !matches!(outcome, ServiceOutcome::Unchanged { .. }))
    }
}

use crate::secret::{SealedValue, SecretName};

/// A preview's services and its link to the original project.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PutPreview {
    pub name: Label,
    pub from: Label,
    pub lifetime: Duration,
    /// How many previews `from` may have.
    pub limit: u64,
    /// All of them: others that the preview has are removed.
    pub put: PutServices,
    /// The preview's own secrets. They are set in the same entry, so that no replica starts with an inherited value.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<SecretName, SealedValue>,
    /// Copies of the original's volumes. They become the preview's in the same entry, so that no replica starts without them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<crate::backup::VolumeName, crate::volume::CopiedVolume>,
}
