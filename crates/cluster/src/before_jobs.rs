//! Decides which images are checked before a deploy or a redeploy is committed.
//!
//! A node can compare an image with a service's data only after the pull, and a rollout pulls it only after the jobs of
//! the deploy have run. A migration would then have run for an image that the node refuses.

use orca_model::collections::SortedSet;
use orca_model::command::put::PutServices;
use orca_model::command::{Command, Entry};
use orca_model::event::Actor;
use orca_model::id::{Label, ServiceName};
use orca_model::image::command::{ImageCommand, ImageUpdate};
use orca_model::spec::Service;
use orca_model::spec::job::Condition;
use orca_model::state::{DeployedService, State};
use orca_model::time::Timestamp;

use crate::image::update::ProjectServices;
use crate::postgres::upgrade::{ImageChange, image_changes, state_after};
use crate::state_change::Apply as _;

/// The services with data that get another image from a command that also runs a job.
#[derive(Debug)]
pub struct UncheckedImages {
    pub changes: Vec<ImageChange>,
    /// It has the registry credentials that the command stores.
    pub state_after: State,
}

impl UncheckedImages {
    pub fn of_deploy(state: &State, put: &PutServices) -> Option<UncheckedImages> {
        let project = ProjectServices::of(state, &put.project);
        let others = project.iter().filter(|(label, _)| !put.services.contains_key(*label));
        let specs = Vec::from_iter(put.services.values().chain(others.map(|(_, deployed)| deployed.spec())));
        let mut jobs = deploy_jobs(&put.project, &specs);
        jobs.retain(|job| put.services.contains_key(&job.service));
        if jobs.is_empty() {
            return None;
        }

        UncheckedImages::between(state, state_after(state, &Command::PutServices(put.clone()))?, &jobs)
    }

    /// An update whose image is already resolved has been checked with that image.
    pub fn of_update(state: &State, update: &ImageUpdate) -> Option<UncheckedImages> {
        let project = ProjectServices::of(state, &update.project);
        let specs = Vec::from_iter(project.iter().map(|(_, deployed)| deployed.spec()));
        let mut jobs = deploy_jobs(&update.project, &specs);
        jobs.retain(|job| update.services.contains_key(&job.service));
        if update.image.is_some() || jobs.is_empty() {
            return None;
        }

        let command = Command::Image(ImageCommand::Update(Box::new(update.clone())));
        let mut after = state.clone();
        after.apply(0, Entry { at: Timestamp::default(), actor: Actor::Orca, source: None, command });
        UncheckedImages::between(state, after, &jobs)
    }

    fn between(before: &State, after: State, jobs: &[ServiceName]) -> Option<UncheckedImages> {
        // A job runs once for each template.
        let template = |state: &State, job: &ServiceName| state.services.get(job).map(DeployedService::template);
        let runs_job = jobs.iter().any(|job| template(before, job) != template(&after, job));
        if !runs_job {
            return None;
        }

        let changes = image_changes(before, &after);
        (!changes.is_empty()).then_some(UncheckedImages { changes, state_after: after })
    }
}

/// The jobs that run after each change of their own, and the services whose completion another one awaits.
fn deploy_jobs(project: &Label, specs: &[&Service]) -> Vec<ServiceName> {
    let dependencies = SortedSet::from_iter(specs.iter().flat_map(|spec| &spec.depends_on));
    let conditions = specs.iter().flat_map(|spec| &spec.conditions);
    let awaited = conditions.filter(|(_, condition)| **condition == Condition::Completed);
    let awaited = SortedSet::from_iter(awaited.map(|(label, _)| label));

    let jobs = specs.iter().filter(|spec| match &spec.job {
        Some(job) => job.run_on_deploy || dependencies.contains(&&spec.name),
        None => awaited.contains(&&spec.name),
    });
    jobs.map(|spec| ServiceName::new(project.clone(), spec.name.clone())).collect()
}

#[cfg(test)]
mod tests {
    use orca_model::command::NewNode;
    use orca_model::id::NodeId;
    use orca_model::secret::{OpaqueBytes, SealingPublicKey};
    use orca_model::version::ClusterVersion;
    use orca_model::volume::{Location, VolumeKind, VolumeStatus};

    use super::*;
    use crate::apply::put::tests::put;
    use crate::apply::service::tests::{apply, deploy};
    use crate::image::update::redeploy;

    const ON_DEPLOY: &str = "run_on_deploy = true";
    const SCHEDULED: &str = "schedule = '0 3 * * *'";

    fn files(web_tag: &str, job_tag: &str, trigger: &str) -> String {
        format!(
            "[[service]]\nname = 'web'\nimage = 'app:{web_tag}'\nvolume = {{ name = 'data', path = '/data' }}\n\
             [[job]]\nname = 'migrate'\nimage = 'app:{job_tag}'\n{trigger}\n"
        )
    }

    fn state_with_data(trigger: &str) -> State {
        let mut state = State { version: ClusterVersion::NEWEST, ..State::default() };
        apply(&mut state, Command::Admit(NewNode::server("n1", "", SealingPublicKey(OpaqueBytes(Vec::new())))));
        deploy(&mut state, "shop", &files("1", "1", trigger));

        let volume = "shop/data".parse().unwrap();
        let copy = (NodeId(1), Location::of_named_volume(&volume));
        state.put_volume(&volume, copy, VolumeKind::Named, VolumeStatus::Ready, Timestamp(1));
        state
    }

    fn services(images: Option<UncheckedImages>) -> Vec<String> {
        let changes = images.into_iter().flat_map(|images| images.changes);
        changes.map(|change| change.replica.service.to_string()).collect()
    }

    #[test]
    fn a_deploy_waits_for_a_pull_only_if_it_runs_a_job_and_changes_an_image_with_data() {
        let checked = |web_tag, job_tag, trigger| {
            let put = put("shop", &files(web_tag, job_tag, trigger));
            services(UncheckedImages::of_deploy(&state_with_data(trigger), &put))
        };

        assert_eq!(checked("2", "2", ON_DEPLOY), ["shop/web"]);
        assert_eq!(checked("1", "2", ON_DEPLOY), [""; 0], "the service with data keeps its image");
        assert_eq!(checked("2", "1", ON_DEPLOY), [""; 0], "the job does not run again");
        assert_eq!(checked("2", "2", SCHEDULED), [""; 0]);
    }

    #[test]
    fn a_redeploy_waits_for_a_pull_only_if_it_runs_a_job() {
        let checked = |trigger| {
            let mut state = state_with_data(trigger);
            for name in ["shop/web", "shop/migrate"] {
                state.services.get_mut(&name.parse().unwrap()).unwrap().rollout = None;
            }
            let web = "shop/web".parse().unwrap();
            let deployed = state.services.get_mut(&web).unwrap();
            deployed.revisions.get_mut(&deployed.target).unwrap().digest = Some("sha256:1".to_owned());
            let update = redeploy(&state, &web, &SortedSet::new());
            services(UncheckedImages::of_update(&state, &update))
        };

        assert_eq!(checked(ON_DEPLOY), ["shop/web"]);
        assert_eq!(checked(SCHEDULED), [""; 0]);
    }
}
