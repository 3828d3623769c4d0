//! Creates, updates and removes the preview of a pull request.
//!
//! A pull request chooses only the code. The configuration is the deployed project's, and the source is fetched from a branch
//! of the webhook's own repository, whatever the delivery claims.

pub(super) mod dry_run;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::preview::copy;
use orca_model::collections::SortedMap;
use orca_model::command::Refusal;
use orca_model::git::repo::Repo;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::pull_request::{Head, PreviewRules};
use orca_model::git::webhook::{PushOutcome, Webhook, WebhookTarget, WebhookUpdate};
use orca_model::id::Label;
use orca_model::secret::TokenId;
use orca_model::spec::Service;
use orca_model::state::State;
use orca_model::state::preview::{LIFETIME, PreviewError, PreviewParams};
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use orca_wire::message::client::{PreviewRequest, Refused, Response};
use tokio::time::sleep;
use tracing::info;

use super::record::propose_until_committed;
use super::{READ_PAUSES, error_on_one_line, open_credential, push_result, retry_while_unavailable};
use crate::auth::Caller;
use crate::checkout::{FetchRequest, GitError, Mirror, ScratchDir, Tree, mirrors_directory};
use crate::core::Core;
use crate::git::{check_encryption, webhook_caller};
use crate::image::build::Build;
use crate::preview;
use crate::refusal::{invalid_request, operation_failed, refusal_to_error};

/// The name of each service's image.
type ServiceImages = SortedMap<Label, String>;

/// The work for one pull request.
struct PreviewUpdate<'a> {
    core: &'a Arc<Core>,
    caller: &'a Caller,
    webhook: &'a Webhook,
    project: &'a Label,
    path: Option<&'a str>,
    rules: &'a PreviewRules,
    number: u64,
}

/// Checks that the rules give a pull request a preview that differs from the project, and describes the differences.
pub fn check(state: &State, project: &Label, repo: &Repo, rules: &PreviewRules) -> Result<Vec<String>, Refused> {
    let params = sample_params(project, rules)?;
    let copied = match copy(state, &params) {
        Ok(copied) => Some(copied.project.services),
        // These errors depend on the pull request's number, or on the previews that exist at the time.
        Err(PreviewError::Taken(_) | PreviewError::NameInUse { .. } | PreviewError::TooMany { .. }) => None,
        Err(error) => return Err(refusal_to_error(Refusal::Preview(error))),
    };

    let mut built = built_services(state, project, repo, rules);
    built.retain(|service| copied.as_ref().is_none_or(|copied| copied.contains_key(&service.name)));
    if !built.is_empty() {
        check_encryption(state, repo)?;
    }

    let built = built.iter().map(|service| format!("{project}/{}: builds the pull request's commit", service.name));
    let pulled = rules.images.iter().map(|(service, image)| format!("{project}/{service}: runs {image}"));
    let lines: Vec<String> = built.chain(pulled).collect();
    if lines.is_empty() {
        let message = format!("no service of {project} is built from {repo}, so a pull request would change nothing");
        return Err(invalid_request(
            message,
            Some("name the images that CI publishes: --image 'api=myorg/api:{commit}'"),
        ));
    }
    Ok(lines)
}

/// The parameters for a pull request that stands for any other.
fn sample_params(project: &Label, rules: &PreviewRules) -> Result<PreviewParams, Refused> {
    let commit = Commit::new(&"1".repeat(40), "", "", Timestamp::default()).expect("this is a commit ID");
    preview_params(project, rules, 1, &commit)
}

fn preview_request(params: PreviewParams, rules: &PreviewRules) -> PreviewRequest {
    PreviewRequest { params, secrets: Vec::new(), inherit: rules.inherit.clone(), with_data: rules.with_data }
}

/// The directory of the checkout to which the path of the service's build is relative.
fn build_base(tree: &Tree, path: Option<&str>, service: &Service) -> PathBuf {
    let is_local = service.build.as_ref().is_some_and(|spec| spec.repo.is_none());
    path.filter(|_| is_local).map_or_else(|| tree.root.clone(), |path| tree.root.join(path))
}

fn preview_name(rules: &PreviewRules, number: u64) -> Result<Label, Refused> {
    rules.preview_name(number).map_err(|error| invalid_request(format!("the preview's name is invalid: {error}"), None))
}

fn preview_params(
    project: &Label,
    rules: &PreviewRules,
    number: u64,
    commit: &Commit,
) -> Result<PreviewParams, Refused> {
    Ok(PreviewParams {
        from: project.clone(),
        name: preview_name(rules, number)?,
        lifetime: rules.lifetime_secs.map_or(LIFETIME, Duration::from_secs),
        images: rules.images_for(number, commit),
        schedules: false,
        sleep_after: None,
    })
}

/// The services of the project whose source is in the repository, and that have no image in the rules. A build from a
/// directory is taken to be of this repository.
pub fn built_services(state: &State, project: &Label, repo: &Repo, rules: &PreviewRules) -> Vec<Service> {
    let project_services =
        state.services.iter().filter(|(name, deployed)| name.project == *project && deployed.removal.is_none());
    let specs =
        project_services.map(|(_, deployed)| deployed.settled_record().map_or(deployed.spec(), |record| &record.spec));
    specs.filter(|spec| is_built_from(spec, repo, rules)).map(Service::clone).collect()
}

fn is_built_from(spec: &Service, repo: &Repo, rules: &PreviewRules) -> bool {
    let build = spec.build.as_ref().filter(|_| !rules.images.contains_key(&spec.name));
    build.is_some_and(|build| build.repo.as_ref().is_none_or(|source| source.url.is_same(repo)))
}

/// Processes the pull request that has waited longest, and records the result.
pub async fn update_next(core: &Arc<Core>, id: &TokenId, webhook: &Webhook) {
    let WebhookTarget::Previews { project, path, rules } = &webhook.target else { return };
    let Some((since, request)) = webhook.progress.pull_requests.next_pending() else { return };
    let number = request.number;
    let commit = request.head.as_ref().map(|head| &head.commit);
    let caller = webhook_caller(id, webhook, commit);

    let update = PreviewUpdate { core, caller: &caller, webhook, project, path: path.as_deref(), rules, number };
    let result = match &request.head {
        Some(head) => Box::pin(update.deploy(head)).await,
        None => Box::pin(update.remove()).await,
    };

    let (status, outcome) = match result {
        Ok(outcome) => (PushOutcome::Done, outcome),
        Err(error) => (PushOutcome::Failed, error_on_one_line(&error)),
    };
    info!(webhook = %id, number, outcome, "pull request processed");
    let handled = push_result(commit, status, format!("pull request {number}: {outcome}"));
    propose_until_committed(core, &caller, WebhookUpdate::FinishPullRequest { id: id.clone(), number, since, handled })
        .await;
}

impl PreviewUpdate<'_> {
    async fn deploy(&self, head: &Head) -> Result<String, Refused> {
        let core = self.core;
        let rules = self.rules;
        let mut params = preview_params(self.project, rules, self.number, &head.commit)?;
        preview::wait_for_removal(core, self.project, &params.name).await?;

        let state = core.raft.state();
        // Nothing is built for a preview that would be refused, or for a service that it omits.
        let copied = copy(&state, &params).map_err(|error| refusal_to_error(Refusal::Preview(error)))?.project.services;
        let mut services = built_services(&state, self.project, &self.webhook.repo, rules);
        services.retain(|service| copied.contains_key(&service.name));
        params.images.extend(Box::pin(self.build(&services, head)).await?);

        let request = preview_request(params, rules);
        let Response::Previewed { preview: info, .. } =
            Box::pin(retry_while_unavailable(|| preview::put(core, self.caller, request.clone()))).await?
        else {
            return Err(operation_failed(
                "creating the preview returned an unexpected result; this is a bug in Orca".to_owned(),
            ));
        };

        let hosts = if info.hosts.is_empty() { String::new() } else { format!(" ({})", info.hosts.join(", ")) };
        Ok(format!("deployed {} to {}{hosts}", head.commit.short(), info.project))
    }

    async fn remove(&self) -> Result<String, Refused> {
        let state = self.core.raft.state();
        let name = preview_name(self.rules, self.number)?;
        let found = preview::find(&state, self.project, &name).map(|(project, _)| project);
        let Some(project) = found.filter(|project| !state.is_permanent_preview(project)) else {
            return Ok("closed; it has no preview".to_owned());
        };

        Box::pin(retry_while_unavailable(|| preview::remove(self.core, self.caller, project.clone()))).await?;
        Ok(format!("closed; removed {project}"))
    }

    /// Builds these services from the head of the pull request.
    async fn build(&self, services: &[Service], head: &Head) -> Result<ServiceImages, Refused> {
        let mut images = SortedMap::new();
        if services.is_empty() {
            return Ok(images);
        }

        let scratch = ScratchDir(mirrors_directory(self.core).join(format!("preview-{:x}", rand::random::<u64>())));
        let tree = Arc::new(Box::pin(self.check_out(&Mirror::new(scratch.0.clone()), head)).await?);

        for service in services {
            let Some(mut build) = Build::for_service(self.core, self.caller, self.project, service, false).await?
            else {
                continue;
            };
            let base = build_base(&tree, self.path, service);
            images.insert(service.name.clone(), Box::pin(build.build_directory(&tree, base)).await?.image);
        }
        Ok(images)
    }

    /// Fetches with retries: a host may not serve a commit that it has just announced yet, or may be briefly unreachable.
    async fn check_out(&self, mirror: &Mirror, head: &Head) -> Result<Tree, Refused> {
        let state = self.core.raft.state();
        let repo = &self.webhook.repo;
        let branch = &head.branch;
        let rules = state.settings.gitops.clone().unwrap_or_default();
        let credential = self.webhook.credential.as_ref().map(|name| open_credential(self.core, &state, name));
        let credential = credential.transpose().map_err(git_failure)?;
        let request = FetchRequest { repo, branch, credential: credential.as_ref(), rules: &rules };

        let mut pauses = READ_PAUSES.into_iter();
        loop {
            match (Box::pin(mirror.fetch(request, None, Some(head.commit.id.as_str()))).await, pauses.next()) {
                (Ok(fetched), _) if fetched.contains_pushed_commit => break,
                (Ok(_) | Err(GitError::Fetch { .. } | GitError::Unresolved { .. }), Some(pause)) => sleep(pause).await,
                (Ok(_), None) => {
                    let short = head.commit.short();
                    return Err(operation_failed(format!(
                        "the branch {branch} of {repo} does not have the commit {short}"
                    )));
                }
                (Err(error), _) => return Err(git_failure(error)),
            }
        }

        Box::pin(mirror.check_out(&head.commit, repo)).await.map_err(git_failure)
    }
}

fn git_failure(error: GitError) -> Refused {
    operation_failed(error_chain(&error))
}

#[cfg(test)]
mod tests {
    use orca_cluster::apply::Apply as _;
    use orca_config::toml::{SourceFile, project};
    use orca_model::command::put::PutServices;
    use orca_model::command::{Command, CommandResult, Entry};
    use orca_model::event::Actor;
    use orca_model::version::ClusterVersion;

    use super::*;

    #[test]
    fn an_unencrypted_repository_is_refused_only_if_it_would_be_fetched() {
        let shop = Label::new("shop").unwrap();
        let text = "[[service]]\nname = \"web\"\nimage = \"web:1\"\n".to_owned();
        let project = project(&SourceFile { name: "service.toml".to_owned(), text }, &shop).unwrap();
        let command = Command::PutServices(PutServices::replacing_project(project));
        let mut state = State { version: ClusterVersion::NEWEST, ..State::default() };
        let applied = state.apply(1, Entry { at: Timestamp::default(), actor: Actor::Orca, source: None, command });
        assert!(matches!(applied, CommandResult::Done { .. }), "{applied:?}");
        let deployed = state.services.get_mut(&"shop/web".parse().unwrap()).unwrap();
        deployed.revisions.values_mut().for_each(|record| record.spec.build = Some(Box::default()));

        let check = |url: &str, rules| check(&state, &shop, &url.parse().unwrap(), rules);
        let built = PreviewRules::default();
        let images = [(Label::new("web").unwrap(), "web:{commit}".to_owned())].into();
        let pulled = PreviewRules { images, ..PreviewRules::default() };
        let refused = check("http://git.example.com/a/b", &built).unwrap_err();
        assert!(refused.message.contains("is not encrypted"), "{refused:?}");
        assert!(check("https://git.example.com/a/b", &built).is_ok());
        assert!(check("http://git.example.com/a/b", &pulled).is_ok());
    }
}
