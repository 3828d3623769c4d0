//! Decides which services get a new image together, and in which order. `orca redeploy`, a webhook and an automatic
//! update all make the same [`ImageUpdate`].
//!
//! The services of an update have one project and one image name. Its jobs run first, and each other service waits for
//! those that it depends on.

pub(crate) mod apply;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{Label, ServiceName};
use orca_model::image::command::{ImageUpdate, ResolvedImage};
use orca_model::image::is_mutable_tag;
use orca_model::spec::job::Condition;
use orca_model::spec::{Service, Source};
use orca_model::state::{DeployedService, State};

/// The services of one project that are not being removed.
#[derive(Debug)]
pub struct ProjectServices<'a> {
    pub project: &'a Label,
    services: SortedMap<&'a Label, &'a DeployedService>,
}

impl<'a> ProjectServices<'a> {
    pub fn of(state: &'a State, project: &'a Label) -> ProjectServices<'a> {
        let all =
            state.services.iter().filter(|(name, deployed)| name.project == *project && deployed.removal.is_none());
        ProjectServices { project, services: all.map(|(name, deployed)| (&name.service, deployed)).collect() }
    }

    pub fn name(&self, label: &Label) -> ServiceName {
        ServiceName::new(self.project.clone(), label.clone())
    }

    pub fn iter(&self) -> impl Iterator<Item = (&'a Label, &'a DeployedService)> {
        self.services.iter().map(|(label, deployed)| (*label, *deployed))
    }

    /// The services that have the same image name as this specification, if that is a tag.
    pub fn with_tag_of(&self, spec: &Service) -> impl Iterator<Item = (&'a Label, &'a DeployedService)> {
        let is_tag = matches!(&spec.source, Source::Image(image) if is_mutable_tag(image));
        self.iter().filter(move |(_, other)| is_tag && other.spec().source == spec.source)
    }

    /// The direct and indirect dependencies of a service.
    pub fn dependencies(&self, label: &Label) -> SortedMap<&'a Label, &'a DeployedService> {
        let mut found = SortedMap::new();
        let mut unvisited = Vec::from_iter(self.services.get(label).copied());
        while let Some(deployed) = unvisited.pop() {
            for label in &deployed.spec().depends_on {
                if let Some(dependency) = self.services.get(label).copied()
                    && found.insert(label, dependency).is_none()
                {
                    unvisited.push(dependency);
                }
            }
        }
        found
    }

    /// The update of these services, which have the image name of `spec`, and of the jobs that belong to them.
    pub fn update(&self, spec: &Service, mut members: SortedSet<Label>, image: Option<ResolvedImage>) -> ImageUpdate {
        let dependencies: SortedMap<_, _> = members.iter().flat_map(|label| self.dependencies(label)).collect();
        let is_awaited = |label: &Label| {
            let mut dependants = members.iter().filter_map(|member| self.services.get(member));
            dependants.any(|dependant| dependant.spec().conditions.get(label) == Some(&Condition::Completed))
        };

        let mut jobs = Vec::new();
        for (label, other) in self.with_tag_of(spec).filter(|(_, other)| !other.stopped) {
            let belongs = match &other.spec().job {
                Some(job) if job.run_on_deploy || dependencies.contains_key(label) => true,
                // A scheduled job cannot have `auto_update`, and would keep the old image forever.
                Some(_) => spec.auto_update.is_some() && !self.has_dependants(label),
                None => is_awaited(label),
            };
            if belongs {
                jobs.push(label.clone());
            }
        }
        members.extend(jobs);

        let services = members.iter().map(|label| (label.clone(), self.awaited_members(label, &members))).collect();
        ImageUpdate { project: self.project.clone(), services, image, automatic: None }
    }

    fn has_dependants(&self, label: &Label) -> bool {
        self.iter().any(|(_, other)| other.spec().depends_on.contains(label))
    }

    fn awaited_members(&self, label: &Label, members: &SortedSet<Label>) -> SortedSet<Label> {
        let dependencies = self.dependencies(label);
        let is_job = |label: &Label| self.services.get(label).is_some_and(|deployed| deployed.spec().job.is_some());
        let runs_first = |other: &Label| {
            let job = self.services.get(other).and_then(|deployed| deployed.spec().job.as_ref());
            // A job that needs one of the other services runs after it.
            job.is_some_and(|job| job.run_on_deploy)
                && self.dependencies(other).keys().all(|needed| is_job(needed) || !members.contains(*needed))
        };

        let awaited =
            members.iter().filter(|other| dependencies.contains_key(other) || !is_job(label) && runs_first(other));
        awaited.filter(|other| *other != label).cloned().collect()
    }
}

/// The update for `orca redeploy`. It includes those of the `requested` services that have the same tag, and for a
/// service with `auto_update` the others that have it for this tag.
pub fn redeploy(state: &State, service: &ServiceName, requested: &SortedSet<Label>) -> ImageUpdate {
    let project = ProjectServices::of(state, &service.project);
    let mut members = SortedSet::from([service.service.clone()]);
    let Some(spec) = state.services.get(service).map(DeployedService::spec) else {
        // The command itself reports the missing service.
        let services = [(service.service.clone(), SortedSet::new())].into();
        return ImageUpdate { project: service.project.clone(), services, image: None, automatic: None };
    };

    for (label, other) in project.with_tag_of(spec) {
        let follows_tag = spec.auto_update.is_some() && other.spec().auto_update.is_some() && !other.stopped;
        if follows_tag || requested.contains(label) {
            members.insert(label.clone());
        }
    }
    project.update(spec, members, None)
}
