//! The decisions about container images. An [`update`] gives services the image that their tag has now, whether a
//! redeploy, a webhook or an [automatic update](auto_update) has requested it.
//!
//! This module selects the image that a name refers to in one project, from the *copies* that the nodes have under that
//! name. All projects share the tags of a node, and an agent is less trusted than a server. A copy is therefore ignored if
//! it belongs to another project, if it was pulled for another project while this one runs the name, or if only an agent
//! has it under the name of a registry image. The newest of the other copies is selected. Without one, services keep the
//! image that they run.

pub(crate) mod apply;
pub mod auto_update;
pub mod deleted;
pub mod identical;
pub mod prefetch;
pub mod record;
pub mod tagged;
#[cfg(test)]
mod tests;
pub mod update;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::Container;
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::image::access::{ImageUser, foreign_image_message, is_docker_hub_name, is_engine_reference};
use orca_model::image::build::is_built_image;
use orca_model::image::command::{ResolvedImage, newest, resolve};
use orca_model::image::registry::RegistryLogin;
use orca_model::image::{LocalImage, LocalSource, is_mutable_tag};
use orca_model::spec::container::PullPolicy;
use orca_model::spec::{Service, Source};
use orca_model::state::image::PushedImage;
use orca_model::state::{DeployedService, NodeRole, State};
use orca_model::time::Timestamp;

use crate::warning::Warning;

/// The image that each node has under one name.
pub type Copies = SortedMap<NodeId, LocalImage>;

/// The selection of an image for one name in one project.
#[derive(Debug)]
pub struct Selector<'a> {
    state: &'a State,
    project: &'a Label,
    user: &'a ImageUser,
    name: &'a str,
    /// The services of the request that have this name.
    services: Vec<&'a Service>,
    /// See [`running_service`].
    running: Option<&'a DeployedService>,
    pushed: Option<&'a PushedImage>,
}

/// The answers to the questions of a [`Selector`] that need a request to a node.
#[derive(Debug, Clone, Copy, Default)]
pub struct Findings {
    /// A node that has the image of [`Selector::untagged_push`].
    pub push_holder: Option<NodeId>,
    /// A registry serves the name without credentials. Needed only if [`Selector::needs_registry`].
    pub is_public: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selection {
    /// The copies that were not ignored.
    pub copies: Copies,
    /// [`None`] if the first replica resolves the name.
    pub image: Option<ResolvedImage>,
    pub warnings: Vec<Warning>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectionError {
    #[error("{}", foreign_image_message(.name))]
    Foreign { name: String },
    #[error("{name} is an image in a registry, and also the name of another image on the agent {node}")]
    Ambiguous { name: String, node: String },
}

/// The reason to ignore a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exclusion {
    /// It belongs to another project.
    Foreign,
    /// Orca pulled it, but not for the newest redeploy of this project.
    PulledForOthers,
    /// Only an agent has it, and the name is that of a registry image.
    TaggedOnAgent,
    /// An automatic update has replaced it. That pulls by digest, so the tag stays on the old image.
    Superseded,
}

impl SelectionError {
    pub fn hint(&self) -> &'static str {
        match self {
            SelectionError::Foreign { .. } => {
                "give the service its own [service.build], or ask an admin to run `orca push --project` for this project"
            }
            SelectionError::Ambiguous { .. } => {
                "to run the agent's image, `orca push` it; to run the registry's, remove that tag from the agent"
            }
        }
    }
}

impl<'a> Selector<'a> {
    /// `user` is the project, or the original of a preview. `services` are those of the request.
    pub fn new(
        state: &'a State,
        project: &'a Label,
        user: &'a ImageUser,
        name: &'a str,
        services: impl IntoIterator<Item = &'a Service>,
    ) -> Selector<'a> {
        Selector {
            state,
            project,
            user,
            name,
            services: services.into_iter().filter(|service| has_image_name(service, name)).collect(),
            running: running_service(state, project, &user.project, name),
            pushed: state.pushed_image(name, &user.project),
        }
    }

    /// The content ID of an image that was pushed under this name and has lost it since, if it may be selected.
    pub fn untagged_push(&self, copies: &Copies) -> Option<&'a str> {
        let pushed = self.pushed?;
        let is_tagged = copies.values().any(|copy| self.is_pushed(copy));
        let is_superseded = self.running_since().is_some_and(|since| pushed.at <= since);
        (!is_tagged && !is_superseded).then_some(pushed.content.as_str())
    }

    /// The IDs of the copies that no pull would replace, although they may have come from the registry. Before a pull,
    /// the registry must be asked for them.
    pub fn unconfirmed_ids(&self, copies: &Copies) -> SortedSet<String> {
        if !self.may_pull() || !is_mutable_tag(self.name) || !self.may_be_local_name() {
            return SortedSet::new();
        }

        let unconfirmed = copies.values().filter(|copy| copy.has_unknown_origin && !self.is_pushed(copy));
        unconfirmed.map(|copy| copy.id.clone()).collect()
    }

    /// Whether a service with this name has `pull_policy = "always"`.
    pub fn pulls_always(&self) -> bool {
        self.services.iter().any(|service| service.container.pull_policy == PullPolicy::Always)
    }

    /// The project's `[[registry]]` login for this name.
    pub fn granted_login(&self) -> Option<&'a RegistryLogin> {
        self.state.registry_login(&self.user.project, self.name)
    }

    /// Whether the result depends on [`Findings::is_public`].
    pub fn needs_registry(&self, copies: &Copies) -> bool {
        let public = Findings { is_public: true, ..Findings::default() };
        self.select(copies, public) != self.select(copies, Findings::default())
    }

    pub fn select(&self, reported: &Copies, findings: Findings) -> Result<Selection, SelectionError> {
        let mut copies = Copies::new();
        let mut excluded = Vec::new();
        for (node, copy) in reported {
            match self.find_exclusion(*node, copy, reported, findings) {
                Some(exclusion) => excluded.push((*node, copy, exclusion)),
                // A pushed image is local even if the engine that pushed it knows a registry for it.
                None if self.is_pushed(copy) => {
                    copies.insert(*node, LocalImage { digests: Vec::new(), ..copy.clone() });
                }
                None => {
                    copies.insert(*node, copy.clone());
                }
            }
        }

        let mut warnings = Vec::new();
        let mut must_pull = false;
        for (node, copy, exclusion) in &excluded {
            if *exclusion == Exclusion::TaggedOnAgent && !self.is_outdated(copy) {
                warnings.extend(self.check_agent_copy(*node, copy)?);
                must_pull = true;
            }
        }

        // An ignored copy may have taken the name from the running image, which must not make an older one the newest.
        if !excluded.is_empty() {
            copies.retain(|_, copy| !self.is_outdated(copy));
        }
        if must_pull && self.running.is_none() {
            copies.retain(|_, copy| copy.digests.is_empty());
        }
        if let (Some(node), Some(pushed)) = (findings.push_holder, self.pushed)
            && copies.values().all(|copy| copy.changed_at < Some(pushed.at))
        {
            copies.insert(node, copy_of_push(pushed));
        }

        let has_foreign_build =
            excluded.iter().any(|(_, copy, exclusion)| *exclusion == Exclusion::Foreign && copy.digests.is_empty());
        // The same refusal for an ID that does not exist keeps a caller from guessing IDs digit by digit.
        let is_unavailable = has_foreign_build || is_engine_reference(self.name);
        if copies.is_empty() && is_unavailable && !self.is_deployed() && !self.has_registry(findings) {
            return Err(SelectionError::Foreign { name: self.name.to_owned() });
        }

        let keeps_image = copies.is_empty() && (self.running.is_some() || must_pull);
        let image = if keeps_image { Some(ResolvedImage::Current) } else { self.resolve_copies(&copies, reported) };
        warnings.extend(self.ignored_policy_warning(image.as_ref()));
        Ok(Selection { copies, image, warnings })
    }

    /// The resolution of a name that refers to this local image. A pull may replace the image only if it was not pushed,
    /// and the service names its registry or has credentials, or a node has the same image from the registry.
    pub fn resolve_local(&self, local: LocalSource, reported: &Copies) -> ResolvedImage {
        let is_pushed = self.pushed.is_some_and(|pushed| pushed.content == local.content);
        let is_from_registry =
            reported.values().any(|copy| copy.content.as_ref() == Some(&local.content) && !copy.digests.is_empty());
        let has_no_registry = is_engine_reference(self.name) || self.may_be_local_name() && !is_from_registry;
        if is_pushed || has_no_registry { ResolvedImage::Pinned(local) } else { ResolvedImage::Local(local) }
    }

    fn find_exclusion(&self, node: NodeId, copy: &LocalImage, all: &Copies, findings: Findings) -> Option<Exclusion> {
        if self.is_pushed(copy) {
            return None;
        }
        if !self.is_accessible(copy) {
            return Some(Exclusion::Foreign);
        }
        if !is_mutable_tag(self.name) {
            return None;
        }
        if self.is_superseded(copy) {
            return Some(Exclusion::Superseded);
        }

        let is_from_registry = !copy.digests.is_empty();
        if is_from_registry && copy.is_pulled && (self.running.is_some() || self.pushed.is_some()) {
            return (!self.is_last_pull(copy)).then_some(Exclusion::PulledForOthers);
        }

        let is_on_server = all.iter().any(|(other, image)| self.is_server(*other) && image.is_same_as(copy));
        let is_trusted = match self.running.map(DeployedService::target_record) {
            // The tag's time matters too, so the copy of a server does not vouch for that of an agent.
            Some(record) => self.is_server(node) || record.has_local_image() && !is_from_registry,
            None if is_on_server => true,
            None if is_from_registry => !self.has_registry(findings),
            None => !self.has_registry(findings) && !self.is_known_from_registry(all),
        };
        (!is_trusted).then_some(Exclusion::TaggedOnAgent)
    }

    fn is_accessible(&self, copy: &LocalImage) -> bool {
        // The name of a built image contains its project, and is checked against the caller's rights.
        let is_build_name = is_built_image(self.name) && is_mutable_tag(self.name);
        is_build_name || self.user.may_use(copy) || copy.access.is_unrecorded() && self.was_pulled_anonymously(copy)
    }

    /// Whether revisions run this image from a registry, and none of them has credentials.
    fn was_pulled_anonymously(&self, copy: &LocalImage) -> bool {
        let mut is_used = false;
        for (service, deployed) in &self.state.services {
            let has_login = self.state.registry_login(&service.project, self.name).is_some();
            for record in deployed.revisions.values() {
                if record.digest.as_ref().is_some_and(|digest| copy.digests.contains(digest)) {
                    if has_login || record.spec.registry.is_some() || record.has_local_image() {
                        return false;
                    }
                    is_used = true;
                }
            }
        }
        is_used
    }

    /// Whether a server or a revision has an image of this name from a registry.
    fn is_known_from_registry(&self, copies: &Copies) -> bool {
        let is_on_server = copies.iter().any(|(node, copy)| self.is_server(*node) && !copy.digests.is_empty());
        let records = self.state.services.values().flat_map(|deployed| deployed.revisions.values());
        let mut records = records.filter(|record| has_image_name(&record.spec, self.name));
        self.may_pull() && (is_on_server || records.any(|record| record.digest.is_some() && !record.has_local_image()))
    }

    /// Whether deploying the copy would undo the automatic update of a service in the project or its original.
    fn is_superseded(&self, copy: &LocalImage) -> bool {
        let projects = [self.project, &self.user.project];
        let mut services = self.state.services.iter().filter(|(name, _)| projects.contains(&&name.project));

        services.any(|(_, deployed)| {
            let Some((update, (image, running))) = deployed.last_update().zip(deployed.followed_image()) else {
                return false;
            };
            // Orca's own tags can make an old image appear changed, so the history is consulted too.
            let mut digests = deployed.revisions.values().filter_map(|record| record.digest.as_ref());
            let is_older =
                copy.changed_at < Some(update.started_at) || digests.any(|digest| copy.digests.contains(digest));
            image == self.name && is_older && !copy.has_digest(running)
        })
    }

    /// Whether the newest redeploy in the project or its original pulled this image, and no other image has followed it.
    fn is_last_pull(&self, copy: &LocalImage) -> bool {
        let Some(since) = self.running_since() else { return false };
        let projects = [self.project, &self.user.project];
        let services = self.state.services.iter().filter(|(name, _)| projects.contains(&&name.project));
        let records = services.flat_map(|(_, deployed)| deployed.revisions.values());
        let pulls =
            records.filter(|record| record.pull && record.at >= since && has_image_name(&record.spec, self.name));
        let last = pulls.filter(|record| record.digest.is_some()).max_by_key(|record| record.at);
        last.and_then(|record| record.digest.as_ref()).is_some_and(|digest| copy.digests.contains(digest))
    }

    /// Whether the copy is another image than the running one, and got the name before that was deployed.
    fn is_outdated(&self, copy: &LocalImage) -> bool {
        !self.is_running(copy) && self.running_since().is_some_and(|since| copy.changed_at < Some(since))
    }

    /// The warning about an agent's copy that is ignored. A new name on Docker Hub is refused instead, because the
    /// registry's image may be a stranger's.
    fn check_agent_copy(&self, node: NodeId, copy: &LocalImage) -> Result<Option<Warning>, SelectionError> {
        let name = self.name;
        let node = self.state.node_name(node);
        let is_local = copy.digests.is_empty();
        if is_local && self.may_be_local_name() && !self.is_deployed() {
            return Err(SelectionError::Ambiguous { name: name.to_owned(), node });
        }

        let is_unexpected = (is_local || self.running.is_some()) && !self.is_running(copy);
        Ok(is_unexpected.then(|| Warning::IgnoredAgentImage { node, image: name.to_owned() }))
    }

    fn resolve_copies(&self, copies: &Copies, reported: &Copies) -> Option<ResolvedImage> {
        let copies: Vec<&LocalImage> = copies.values().collect();
        let chosen = newest(&copies)?;
        let named_digest = self.name.split_once('@').map(|(_, digest)| digest);
        if let Some(digest) = named_digest.or(chosen.digests.first().map(String::as_str)) {
            return Some(ResolvedImage::Registry(digest.to_owned()));
        }

        let ResolvedImage::Local(mut local) = resolve(&copies)? else { return None };
        local.is_replicated |= self.state.nodes.values().filter(|node| !node.witness).count() < 2;
        Some(self.resolve_local(local, reported))
    }

    fn ignored_policy_warning(&self, image: Option<&ResolvedImage>) -> Option<Warning> {
        (self.pulls_always() && matches!(image, Some(ResolvedImage::Pinned(_))))
            .then(|| Warning::LocalImageNotPulled { image: self.name.to_owned() })
    }

    /// When the project first ran the image that it runs now.
    fn running_since(&self) -> Option<Timestamp> {
        let deployed = self.running?;
        let digest = deployed.target_record().image_digest();
        deployed.revisions.values().find(|record| record.image_digest() == digest).map(|record| record.at)
    }

    fn is_running(&self, copy: &LocalImage) -> bool {
        let digest = self.running.and_then(|deployed| deployed.target_record().image_digest());
        digest.is_some_and(|digest| copy.has_digest(digest))
    }

    fn is_pushed(&self, copy: &LocalImage) -> bool {
        self.pushed.is_some_and(|pushed| copy.content.as_ref() == Some(&pushed.content))
    }

    /// Whether the project has a service with this name. Its deploy is never refused.
    fn is_deployed(&self) -> bool {
        self.running.is_some() || has_service_with_image(self.state, self.project, self.name)
    }

    fn has_registry(&self, findings: Findings) -> bool {
        self.may_pull() && (findings.is_public || self.has_credentials())
    }

    fn may_pull(&self) -> bool {
        let is_allowed = self.services.iter().all(|service| service.container.pull_policy != PullPolicy::Never);
        is_allowed && !is_built_image(self.name) && !is_engine_reference(self.name)
    }

    /// Whether the name may be meant for a local image only, so that the registry's image may be a stranger's.
    fn may_be_local_name(&self) -> bool {
        is_docker_hub_name(self.name) && !self.has_credentials()
    }

    /// A login for all of Docker Hub does not show that a name is meant to be there.
    fn has_credentials(&self) -> bool {
        let has_own_login = self.services.iter().any(|service| service.registry.is_some());
        has_own_login || self.granted_login().is_some() && !is_docker_hub_name(self.name)
    }

    fn is_server(&self, node: NodeId) -> bool {
        self.state.nodes.get(&node).is_some_and(|node| node.role == NodeRole::Server)
    }
}

/// The last deployed service of the project that runs an image of this name, or else that of the preview's `original`.
pub fn running_service<'a>(
    state: &'a State,
    project: &Label,
    original: &Label,
    name: &str,
) -> Option<&'a DeployedService> {
    let candidates = state.services.iter().filter(|(service, deployed)| {
        [project, original].contains(&&service.project)
            && deployed.removal.is_none()
            && has_image_name(deployed.spec(), name)
            && deployed.target_record().image_digest().is_some()
    });
    let newest =
        candidates.max_by_key(|(service, deployed)| (service.project == *project, deployed.target_record().at));
    newest.map(|(_, deployed)| deployed)
}

/// Whether a service of the project has this image name.
pub fn has_service_with_image(state: &State, project: &Label, name: &str) -> bool {
    state
        .services
        .iter()
        .any(|(service, deployed)| service.project == *project && has_image_name(deployed.spec(), name))
}

/// Sets the project for which a node fetches the container's image. Until its name is resolved, the node may use the
/// image that the service runs under that name.
pub(crate) fn set_image_user(container: &mut Container, state: &State, service: &ServiceName) {
    let settled = state.services.get(service).and_then(DeployedService::settled_record);
    let settled = settled.filter(|record| container.digest.is_none() && has_image_name(&record.spec, &container.image));
    let digests = settled.and_then(|record| record.digest.clone()).into_iter().collect();
    container.image_user = Some(Box::new(ImageUser { project: state.owner(&service.project).clone(), digests }));
}

fn has_image_name(service: &Service, name: &str) -> bool {
    matches!(&service.source, Source::Image(image) if image == name)
}

fn copy_of_push(pushed: &PushedImage) -> LocalImage {
    LocalImage {
        id: pushed.content.clone(),
        content: Some(pushed.content.clone()),
        architecture: Some(pushed.architecture.clone()),
        changed_at: Some(pushed.at),
        ..LocalImage::default()
    }
}
