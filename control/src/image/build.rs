//! Builds the image or [`module`] of a service that has `[service.build]`. The build runs before the deploy is proposed
//! and changes no state: if it fails, there is no deploy.
//!
//! The name of an image is derived from its source. If the cluster already has an image of that name, nothing is built.
//! Otherwise, the leader chooses a node, and [relays](orca_wire::message::build) the files to it and its output back.
//! The files come from the client or from a Git checkout on the leader. A hash of the service's name selects the node, so
//! that its build cache is reused.
//!
//! The *context* of a build is the set of files that it can read, and the *manifest* lists those files with their
//! digests. The node requests only the files that it lacks. A service that is a Wasm *module* is built in the same way,
//! but its result, a WebAssembly *component*, is returned to the leader.
//!
//! One source can have several [`ImageNames`]. The cluster may already have its image under any of the `reusable` names.
//! A new image normally gets the `preferred` name, which is the same for all services of the project with this source.

mod checkout;
mod checks;
mod module;
mod name;
mod node;
pub mod repository;
mod request;

use std::collections::VecDeque;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use orca_cluster::image::{has_service_with_image, running_service};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::PutServices;
use orca_model::id::{Label, ServiceName};
use orca_model::image::LocalImage;
use orca_model::image::build::{Manifest, is_built_for, is_built_image};
use orca_model::image::command::newest;
use orca_model::image::registry::RegistryLogin;
use orca_model::secret::OpaqueBytes;
use orca_model::spec::{Service, Settings, Source};
use orca_model::state::{DeployedService, RevisionRecord, State};
use orca_source::Context;
use orca_task::spawn_blocking;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::build::{
    BuildMessage, BuildOutcome, BuildRequest, BuildResult, BuildRpc, Job, NodeMessage, TRANSFER_PAUSE_MAX,
};
use orca_wire::message::client::{Reason, Refused};
use orca_wire::stream::StreamError;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio::task::JoinError;
use tokio::time::sleep;
use tracing::instrument;

pub use self::checkout::{Checkout, CommitSelector};
pub use self::checks::authorize_settings;
use self::name::{ImageNames, needs_build};
use self::node::Candidate;
use crate::auth::{self, Caller, Object, Verb};
use crate::checkout::Tree;
use crate::clock::monotonic_now;
use crate::core::Core;
use crate::reader::ReadError;
use crate::refusal::{conflict, invalid_request, new_refusal, operation_failed};
use crate::{image, secret};

/// How long to wait for the node's own error message after sending files to it has failed.
const REASON_WAIT_MAX: Duration = Duration::from_secs(2);
/// The number of output lines that an error includes. It is small, because a webhook stores its error in the state.
const ERROR_LINES_MAX: usize = 15;
/// The number of characters that an error includes of each line.
const LAST_LINE_LENGTH_MAX: usize = 200;
/// How often a build without a client starts if its node loses its connection, for example because Orca restarts there.
const BUILD_ATTEMPTS_MAX: u32 = 3;
/// The pause before the next attempt. A leader that is stepping down has done so by then, and its successor builds.
const BUILD_RETRY_PAUSE: Duration = Duration::from_secs(5);
const CHUNK_BYTES: usize = 64 << 10;
const CHUNK_QUEUE_CAPACITY: usize = 4;

/// One authorized build.
#[derive(Debug)]
pub struct Build<'a> {
    core: &'a Core,
    caller: &'a Caller,
    request: BuildRequest,
    /// Receives the output. `None` for a webhook and for the HTTP API.
    client: Option<&'a mut Stream>,
    log: Option<&'a dyn BuildLog>,
}

/// Receives the output of the builds of a push.
pub trait BuildLog: std::fmt::Debug + Sync {
    fn add(&self, service: &ServiceName, message: &BuildMessage);
}

/// Whether the cluster has an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Usable,
    /// The service cannot run on the architecture of the image.
    OtherArchitecture,
    Absent,
}

/// The failure of a build that has started on a node.
#[derive(Debug, thiserror::Error)]
enum BuildError {
    /// The node's own error message.
    #[error("{0}")]
    Failed(String),
    #[error("the connection to the node was interrupted")]
    ConnectionLost(#[source] StreamError),
    #[error("{}", .0.message)]
    Client(Refused),
    #[error("the upload was interrupted")]
    UploadInterrupted(#[source] StreamError),
    #[error("the client sent more than the size of the files")]
    UploadTooLong,
    /// The error message of the build context.
    #[error("{0}")]
    OpenFile(String),
    #[error("cannot read {path}: {error}")]
    ReadFile { path: String, error: io::Error },
    #[error("{0}")]
    ReaderPanicked(JoinError),
}

/// Serves [`Request::Build`](orca_wire::message::client::Request::Build). The build is cancelled if the client leaves.
pub async fn serve(core: &Core, caller: &Caller, request: BuildRequest, mut client: Stream) -> Result<(), StreamError> {
    client.allow_long_pauses();
    let closed = client.closed();
    let building = Box::pin(async {
        let mut build = Build::new(core, caller, request, Some(&mut client)).await?;
        // A client sends a manifest if the files are on its machine.
        match build.request.manifest.take() {
            Some(manifest) => build.build_context(&manifest, None).await,
            None => build.build_repository().await,
        }
    });

    let result = tokio::select! {
        result = building => result,
        () = closed => return Err(StreamError::Cancelled),
    };

    let response = match result {
        Ok(built) => BuildMessage::Done(built),
        Err(refused) => BuildMessage::Refused(Box::new(refused)),
    };
    client.respond(&response).await
}

/// Builds the images and modules that a deploy needs and the cluster lacks, and sets them in `put`. `settings` are
/// those of the same deploy. Returns the warnings of the builds.
///
/// There is no client to upload files, so only a service with a repository can be built here.
pub async fn build_missing_images(
    core: &Core,
    caller: &Caller,
    put: &mut PutServices,
    settings: Option<&Settings>,
) -> Result<Vec<String>, Refused> {
    let mut warnings = SortedSet::new();
    for service in put.services.values_mut() {
        let dry_run = false;
        let Some(mut build) = Build::for_service(core, caller, &put.project, service, dry_run).await? else { continue };
        let state = core.raft.state();
        let name = build.request.service.clone();
        let is_built = build.has_current_image(&state, service).await? || module::is_built(&state, &name, service);
        if is_built {
            continue;
        }

        if build.request.spec.repo.is_none() {
            let missing = if service.is_module() { "its module is missing" } else { "no reachable node has its image" };
            let message = format!("{name} is built from a directory, and {missing}");
            let hint = "run `orca deploy` in that directory, or set `repo` in its build";
            return Err(invalid_request(message, Some(hint)));
        }

        build.use_settings(settings);
        let built = Box::pin(build.build_repository()).await?;
        built.apply_to(&mut service.source);
        warnings.extend(built.warnings);
    }
    Ok(warnings.into_iter().collect())
}

/// Refuses a deploy of an image that was built for another project, if the caller is limited to a project. Such an
/// image contains the other project's source code. [`image::selection`] checks the other names of the image.
pub fn check_images(caller: &Caller, state: &State, put: &PutServices) -> Result<(), Refused> {
    if caller.projects.is_none() {
        return Ok(());
    }

    // For a preview, `owner` is the project that it was copied from, whose images it may use too. For any other
    // project, both entries are the same.
    let own_projects = [&put.project, state.owner(&put.project)];
    for (label, service) in &put.services {
        let Source::Image(image) = &service.source else { continue };
        if !is_built_image(image) {
            continue;
        }

        let is_own_image = own_projects.iter().any(|project| is_built_for(image, project));
        if is_own_image {
            continue;
        }

        // If the project already runs the image, deploying it again reveals nothing new.
        let is_already_deployed = own_projects.iter().any(|project| has_service_with_image(state, project, image));
        if !is_already_deployed {
            let message = format!("service {label}: {image} was built for another project");
            return Err(new_refusal(Reason::Unauthorised, message, Some("give the service its own [service.build]")));
        }
    }
    Ok(())
}

/// The service's current revision, if it has this image.
fn current_record<'a>(state: &'a State, service: &ServiceName, image: &str) -> Option<&'a RevisionRecord> {
    let record = state.services.get(service)?.target_record();
    matches!(&record.spec.source, Source::Image(name) if name == image).then_some(record)
}

impl<'a> Build<'a> {
    /// Authorizes a build that has no client. Returns `None` if the service has no `[service.build]`.
    pub async fn for_service(
        core: &'a Core,
        caller: &'a Caller,
        project: &Label,
        service: &Service,
        dry_run: bool,
    ) -> Result<Option<Build<'a>>, Refused> {
        let Some(spec) = service.build.as_deref() else { return Ok(None) };
        let request = BuildRequest {
            service: ServiceName::new(project.clone(), service.name.clone()),
            spec: spec.clone(),
            placement: service.placement.clone(),
            manifest: None,
            dry_run,
            rebuild: false,
            allow_hosts: SortedSet::new(),
            module: service.source.module_path().map(str::to_owned),
        };
        Build::new(core, caller, request, None).await.map(Some)
    }

    async fn new(
        core: &'a Core,
        caller: &'a Caller,
        request: BuildRequest,
        client: Option<&'a mut Stream>,
    ) -> Result<Build<'a>, Refused> {
        // Even a dry run fetches the repository, and so sends its credential to a host of the caller's choice. It then
        // requires the same permission as a deploy.
        let has_credential = request.spec.repo.as_ref().is_some_and(|repo| repo.credential.is_some());
        let verb = if request.dry_run && !has_credential { Verb::Plan } else { Verb::Deploy };
        core.authorize(caller, verb, Object::Project(&request.service.project))?;

        orca_rules::check::build(&request.spec)
            .map_err(|reason| invalid_request(format!("{}: {reason}", request.service), None))?;
        Ok(Build { core, caller, request, client, log: None })
    }

    pub fn log_to(&mut self, log: &'a dyn BuildLog) {
        self.log = Some(log);
    }

    /// Lets the build fetch from the Git hosts that these settings allow. One deploy can both allow a host and add a
    /// service that is built from it, and the build runs before the settings are stored.
    pub fn use_settings(&mut self, settings: Option<&Settings>) {
        let gitops = settings.and_then(|settings| settings.gitops.as_ref());
        self.request.allow_hosts = gitops.map(|gitops| gitops.allow_hosts.clone()).unwrap_or_default();
    }

    /// Builds the head of the repository's branch.
    pub async fn build_repository(&mut self) -> Result<BuildResult, Refused> {
        let checkout = Box::pin(self.check_out(CommitSelector::default())).await?;
        Box::pin(self.build_commit(&checkout)).await
    }

    /// Fetches a commit of the repository's branch, or its head.
    pub async fn check_out(&self, selector: CommitSelector<'_>) -> Result<Checkout, Refused> {
        let BuildRequest { service, spec, allow_hosts, .. } = &self.request;
        let Some(repo) = &spec.repo else {
            return Err(invalid_request(format!("{service} is built from a directory, not from a repository"), None));
        };

        let mut rules = self.core.read().await?.settings.gitops.clone().unwrap_or_default();
        // The hosts in the request are not in the settings yet, so they count only if the caller could add them.
        let may_change_settings = auth::authorize(self.caller, Verb::ChangeSettings, Object::Cluster).is_ok();
        if may_change_settings {
            rules.allow_hosts.extend(allow_hosts.iter().cloned());
        }

        Box::pin(Checkout::fetch(self.core, &service.project, repo, &rules, selector, self.may_reach_host())).await
    }

    /// Builds a commit that is checked out.
    pub async fn build_commit(&mut self, checkout: &Checkout) -> Result<BuildResult, Refused> {
        self.log(format!("Commit {}: {}", checkout.commit.short(), checkout.commit.subject)).await?;
        let built = Box::pin(self.build_directory(&checkout.tree, checkout.tree.root.clone())).await?;
        Ok(BuildResult { commit: Some(checkout.commit.id.clone()), ..built })
    }

    /// Builds from a checkout. The build's `path` is relative to `directory`.
    pub async fn build_directory(&mut self, tree: &Arc<Tree>, directory: PathBuf) -> Result<BuildResult, Refused> {
        let service = self.request.service.clone();
        let spec = self.request.spec.clone();
        let context_path = directory.join(&spec.path);
        let reading = self.core.checkout_reader.read_build_context(tree.clone(), directory, service.clone(), spec);

        let context = reading.await.map_err(|error| context_refusal(&service, tree, &context_path, error))?;
        let context = Arc::new(context);

        if !context.copied_secrets.is_empty() {
            let names = ImageNames::new(&*self.core.read().await?, &service, &self.request.spec, &context.manifest);
            if self.request.rebuild || self.find_usable_image(&names).await?.is_none() {
                return Err(invalid_request(
                    format!("{service} is not built: {}", context.copied_secrets.join("; ")),
                    None,
                ));
            }
        }

        // The checkout may lack a submodule or an LFS file of the context, so that a new image would be incomplete.
        // That is an error, unless the service keeps a deployed image that was built without the file.
        let mut warnings = Vec::new();
        if let Some(missing) = tree.missing.iter().find(|missing| context.contains(&missing.absolute_path)) {
            let state = self.core.read().await?;
            let names = ImageNames::new(&state, &service, &self.request.spec, &context.manifest);
            let is_deployed = names.reusable.iter().any(|image| current_record(&state, &service, image).is_some());
            let keeps_image = is_deployed && !self.request.rebuild && self.find_usable_image(&names).await?.is_some();
            if !keeps_image {
                let hint = "if the build does not need it, list it in .dockerignore";
                return Err(new_refusal(Reason::Failed, format!("{service}: {missing}"), Some(hint)));
            }

            warnings.push(format!("the image of {service} is incomplete: {missing}"));
        }

        let built = Box::pin(self.build_context(&context.manifest, Some(&context))).await?;
        Ok(BuildResult { warnings, ..built })
    }

    /// Builds a context, unless the cluster has its image. If `files` is `None`, the client uploads them. The name is
    /// always computed here, and the node verifies each file, so a caller cannot choose the name of an image.
    #[instrument(name = "operation", skip_all, fields(kind = "build", service = %self.request.service))]
    async fn build_context(
        &mut self,
        manifest: &Manifest,
        files: Option<&Arc<Context>>,
    ) -> Result<BuildResult, Refused> {
        manifest.check().map_err(|reason| invalid_request(format!("{}: {reason}", self.request.service), None))?;
        if let Some(path) = self.request.module.clone() {
            return Box::pin(self.build_module(&path, manifest, files)).await;
        }

        let state = self.core.read().await?;
        let names = ImageNames::new(&state, &self.request.service, &self.request.spec, manifest);

        // If two builds of one source run concurrently, the second waits here, and then finds the image of the first.
        let _guard = if self.request.dry_run { None } else { Some(self.lock_image(&names.preferred).await?) };

        if !self.request.rebuild
            && let Some(image) = self.find_usable_image(&names).await?
        {
            return Ok(BuildResult {
                image,
                module: None,
                outcome: BuildOutcome::Unchanged,
                commit: None,
                warnings: Vec::new(),
            });
        }

        // An image for another architecture may have the preferred name. Other services can still use that image, so the
        // new one gets the `service_specific` name.
        let image = match self.find_image(&names.preferred).await? {
            Presence::OtherArchitecture => names.service_specific,
            Presence::Usable | Presence::Absent => names.preferred,
        };
        let (outcome, _component) = Box::pin(self.check_or_run(image.clone(), names.manifest, files)).await?;
        Ok(BuildResult { image, module: None, outcome, commit: None, warnings: Vec::new() })
    }

    /// Runs a build that is needed, or only checks it in a dry run. Also returns the component, if one was built.
    /// `files` is `None` if the client has the files.
    async fn check_or_run(
        &mut self,
        name: String,
        manifest: Manifest,
        files: Option<&Arc<Context>>,
    ) -> Result<(BuildOutcome, Option<Bytes>), Refused> {
        if self.request.dry_run {
            // Whether a Dockerfile is allowed depends on the caller's permissions, so it is checked only if the build
            // has no client. A client's plan may come from a viewer, and then be deployed by an admin.
            if let Some(files) = files
                && self.client.is_none()
            {
                self.check_dockerfile(Arc::clone(files)).await?;
            }
            return Ok((BuildOutcome::Needed, None));
        }

        // A rehearsal, which is a restored copy of a cluster, refuses all builds.
        crate::rehearsal::check_build(&self.core.raft.state())?;

        // Nixpacks can generate the Dockerfile of a source that has none. The output then starts with its build plan.
        let build_plan = files.and_then(|files| files.generated.as_deref()).unwrap_or_default();
        for line in build_plan.lines() {
            self.log(line.replace(char::is_control, " ")).await?;
        }

        let component = Box::pin(self.run(name, manifest, files)).await?;
        Ok((BuildOutcome::Built, component))
    }

    /// Waits until no other build of this image is running.
    async fn lock_image(&mut self, image: &str) -> Result<OwnedMutexGuard<()>, Refused> {
        let lock = self.core.locks.build(image);
        if let Ok(guard) = Arc::clone(&lock).try_lock_owned() {
            return Ok(guard);
        }

        self.log("Waiting for another build of the same source".to_owned()).await?;
        Ok(lock.lock_owned().await)
    }

    /// Whether the service already names a built image that it can be deployed with.
    async fn has_current_image(&self, state: &State, service: &Service) -> Result<bool, Refused> {
        let Source::Image(image) = &service.source else { return Ok(false) };
        if !is_built_image(image) {
            return Ok(false);
        }

        if let Some(record) = current_record(state, &self.request.service, image) {
            // The deploy keeps the image, but may change how it is built, for example with another build argument.
            let is_outdated = record.spec.build.as_deref().is_some_and(|old| needs_build(old, &self.request.spec));
            if is_outdated {
                return Ok(false);
            }

            // The revision has recorded its image, so the nodes are not asked. Deploying an unchanged service must
            // succeed even while those that have the image are unreachable.
            if record.local_image.is_some() {
                return Ok(true);
            }
        }

        let presence = self.find_image(image).await?;
        Ok(presence == Presence::Usable)
    }

    /// The first of the names under which the cluster has an image that the service can run.
    async fn find_usable_image(&self, names: &ImageNames) -> Result<Option<String>, Refused> {
        for image in &names.reusable {
            if self.find_image(image).await? == Presence::Usable {
                return Ok(Some(image.clone()));
            }
        }
        Ok(None)
    }

    /// Whether a node has this image, and whether the service can run on its architecture.
    async fn find_image(&self, image: &str) -> Result<Presence, Refused> {
        let (state, candidates) = self.candidates().await?;
        let architecture = Box::pin(self.find_architecture(&state, image)).await;

        Ok(match architecture {
            Some(architecture) if node::accepts(&candidates, &architecture) => Presence::Usable,
            Some(_) => Presence::OtherArchitecture,
            None => Presence::Absent,
        })
    }

    /// The architecture of the image, if a node has it.
    async fn find_architecture(&self, state: &State, image: &str) -> Option<String> {
        // First, ask the nodes for an image of this name.
        let node_images = image::look_up(self.core, state, &SortedSet::from([image.to_owned()])).await;
        let copies: Vec<&LocalImage> = node_images.values().filter_map(|images| images.get(image)).collect();
        if let Some(copy) = newest(&copies).filter(|copy| copy.content.is_some()) {
            return Some(copy.architecture.clone().unwrap_or_default());
        }

        // Only the node that built an image knows it by name, and that node may be gone. Other nodes may have copies,
        // which are found by the content ID that a deployed revision has recorded.
        let service = &self.request.service;
        // `running_service` can also search the original of a preview. Here, only the service's own project is
        // searched.
        let original_project = &service.project;
        let running = running_service(state, &service.project, original_project, image);
        let record = current_record(state, service, image).or(running.map(DeployedService::target_record))?;
        let local = record.local_image.as_ref()?;

        let holders_max = 1;
        let holders = self.core.sessions.find_holders(state, &local.content, holders_max).await.ok()?;
        (!holders.is_empty()).then(|| local.architecture.clone())
    }

    /// The nodes that are considered for this build, and the state from which they were derived.
    async fn candidates(&self) -> Result<(Arc<State>, Vec<Candidate>), Refused> {
        let overview = self.core.overview_after_reports().await?;
        let BuildRequest { service, placement, .. } = &self.request;
        let candidates =
            node::candidates((&*overview.state, &*overview.inventory), service, placement, monotonic_now());
        Ok((Arc::clone(&overview.state), candidates))
    }

    /// Builds on a node. Returns the WebAssembly component if the service is a module; an image stays on the node.
    async fn run(
        &mut self,
        image: String,
        manifest: Manifest,
        files: Option<&Arc<Context>>,
    ) -> Result<Option<Bytes>, Refused> {
        let service = self.request.service.clone();
        let state = self.core.read().await?;
        let job = self.create_job(&state, image, manifest)?;

        let mut attempts = 0;
        loop {
            attempts += 1;
            let (node_name, mut node) = self.open_node().await?;
            self.send(BuildMessage::Started { node: node_name.clone() }).await?;

            // An error consists of a summary, followed by the last lines of the output.
            let mut last_lines = VecDeque::new();
            match Box::pin(self.relay(&job, files, &mut node, &mut last_lines)).await {
                Ok(component) => return Ok(component),
                // No user is waiting who could repeat the build.
                Err(BuildError::ConnectionLost(_)) if self.client.is_none() && attempts < BUILD_ATTEMPTS_MAX => {
                    self.log(format!("The connection to {node_name} was interrupted; the build starts again")).await?;
                    sleep(BUILD_RETRY_PAUSE).await;
                }
                Err(error) => {
                    last_lines
                        .push_front(format!("the build of {service} failed on {node_name}: {}", error_chain(&error)));
                    return Err(operation_failed(Vec::from(last_lines).join("\n")));
                }
            }
        }
    }

    /// Assembles the request to the node, with the decrypted build secrets and registry passwords.
    fn create_job(&self, state: &State, image: String, manifest: Manifest) -> Result<Job, Refused> {
        let project = &self.request.service.project;

        let mut secrets = SortedMap::new();
        for (id, name) in &self.request.spec.secrets {
            let value = secret::open_project_secret(self.core, state, project, name)?;
            secrets.insert(id.clone(), OpaqueBytes(value.expose().to_vec()));
        }

        let logins = state.registry_logins(project);
        let mut login_passwords = SortedMap::new();
        for name in logins.values().filter_map(RegistryLogin::secret) {
            let opened = self.core.vault.open_secret(state, name);
            let password = opened.map_err(|error| operation_failed(error_chain(&error)))?;

            // A missing password is no error here. The node reports it in the output of the build.
            if let Some(password) = password {
                login_passwords.insert(name.clone(), OpaqueBytes(password.expose().to_vec()));
            }
        }

        Ok(Job {
            service: self.request.service.clone(),
            image,
            spec: self.request.spec.clone(),
            manifest,
            secrets,
            logins,
            login_passwords,
            may_reach_host: self.may_reach_host(),
            rebuild: self.request.rebuild,
            image_user: Some(image::selection::image_user(state, state.owner(project))),
            module: self.request.module.clone(),
        })
    }

    /// Opens a build on the first suitable node that has a usable `docker` program.
    async fn open_node(&self) -> Result<(String, Stream), Refused> {
        let service = &self.request.service;
        let (state, candidates) = self.candidates().await?;
        let ranked = node::rank(&candidates, service).map_err(|error| no_builder(service, &error.to_string()))?;

        let mut reasons = Vec::new();
        for node in ranked {
            match self.core.sessions.open_builder(&state, node, BuildRpc::Run).await {
                Ok(stream) => return Ok((state.node_name(node), stream)),
                Err(reason) => reasons.push(format!("{}: {reason}", state.node_name(node))),
            }
        }

        Err(no_builder(service, &reasons.join("; ")))
    }

    /// Sends the job to the node, then relays the files that it lacks and its output until the build finishes.
    /// Returns the component of a module, and leaves the end of the output in `last_lines`.
    async fn relay(
        &mut self,
        job: &Job,
        files: Option<&Arc<Context>>,
        node: &mut Stream,
        last_lines: &mut VecDeque<String>,
    ) -> Result<Option<Bytes>, BuildError> {
        node.send(job).await.map_err(BuildError::ConnectionLost)?;

        loop {
            // This needs no timeout, because the node enforces the time limit of the build.
            let next = node.next::<NodeMessage>().await.map_err(BuildError::ConnectionLost)?;
            let Some(message) = next else { return Err(BuildError::ConnectionLost(StreamError::Ended)) };

            match message {
                NodeMessage::Ready => {}
                NodeMessage::Missing { paths } => {
                    let sent = match files {
                        Some(files) => send_files(Arc::clone(files), paths, node).await,
                        None => self.relay_files(&job.manifest, paths, node).await,
                    };

                    // A node that fails stops reading, which makes the transfer fail. Its own message is more useful.
                    if let Err(error) = sent {
                        return Err(match node.next_with_timeout::<NodeMessage>(REASON_WAIT_MAX).await {
                            Ok(NodeMessage::Failed { reason }) => BuildError::Failed(reason),
                            Ok(_) | Err(_) => error,
                        });
                    }
                }
                NodeMessage::Log { line } => {
                    if last_lines.len() == ERROR_LINES_MAX {
                        last_lines.pop_front();
                    }
                    last_lines.push_back(line.chars().take(LAST_LINE_LENGTH_MAX).collect());
                    self.log(line).await.map_err(BuildError::Client)?;
                }
                NodeMessage::Done => return Ok(None),
                NodeMessage::Module { size } => {
                    return module::receive(node, size).await.map(Some).map_err(BuildError::ConnectionLost);
                }
                NodeMessage::Failed { reason } => return Err(BuildError::Failed(reason)),
            }
        }
    }

    /// Requests these files from the client, and forwards their contents to the node.
    async fn relay_files(
        &mut self,
        manifest: &Manifest,
        paths: Vec<String>,
        node: &mut Stream,
    ) -> Result<(), BuildError> {
        let mut remaining_bytes = manifest.size_of(&paths);
        self.send(BuildMessage::Missing { paths }).await.map_err(BuildError::Client)?;
        let client = self.client().map_err(BuildError::Client)?;

        while remaining_bytes > 0 {
            let chunk = client.next_bytes_with_timeout(TRANSFER_PAUSE_MAX).await;
            let chunk = chunk.map_err(BuildError::UploadInterrupted)?;
            remaining_bytes = remaining_bytes.checked_sub(chunk.len() as u64).ok_or(BuildError::UploadTooLong)?;
            node.send_bytes(&chunk).await.map_err(BuildError::ConnectionLost)?;
        }
        Ok(())
    }

    /// Whether the caller may use the host's own access, for example to fetch a repository with the server's SSH key.
    fn may_reach_host(&self) -> bool {
        auth::authorize(self.caller, Verb::ReachHost, Object::Cluster).is_ok()
    }

    fn client(&mut self) -> Result<&mut Stream, Refused> {
        self.client.as_deref_mut().ok_or_else(|| operation_failed("the build has no client".to_owned()))
    }

    async fn log(&mut self, line: String) -> Result<(), Refused> {
        self.send(BuildMessage::Log { line }).await
    }

    /// Sends a message to the log or the client, if the build has one.
    async fn send(&mut self, message: BuildMessage) -> Result<(), Refused> {
        if let Some(log) = self.log {
            log.add(&self.request.service, &message);
        }
        let Some(client) = self.client.as_deref_mut() else { return Ok(()) };
        let sent = client.send(&message).await;
        sent.map_err(|error| operation_failed(format!("the client disconnected: {}", error_chain(&error))))
    }
}

/// Explains why the build context at `path` in a checkout could not be read.
fn context_refusal(service: &ServiceName, tree: &Tree, path: &Path, error: ReadError) -> Refused {
    // If the path is in a submodule that was not checked out, that is the cause of the error.
    if let Some(missing) = tree.find_missing_parent(path) {
        return operation_failed(format!("{service}: {missing}"));
    }

    match error {
        ReadError::Invalid(invalid) => invalid_request(format!("{service}: {invalid}"), invalid.fix.as_deref()),
        error => operation_failed(format!("{service}: {}", error_chain(&error))),
    }
}

fn no_builder(service: &ServiceName, reason: &str) -> Refused {
    conflict(format!("no node can build {service}: {reason}"), "`orca doctor` checks the nodes")
}

/// Sends the contents of these files of a checkout.
async fn send_files(context: Arc<Context>, paths: Vec<String>, node: &mut Stream) -> Result<(), BuildError> {
    let (sender, mut chunks) = mpsc::channel::<Vec<u8>>(CHUNK_QUEUE_CAPACITY);
    let reading = spawn_blocking(move || read_chunks(&context, &paths, &sender));

    while let Some(chunk) = chunks.recv().await {
        node.send_bytes(&chunk).await.map_err(BuildError::ConnectionLost)?;
    }
    reading.await.map_err(BuildError::ReaderPanicked)?
}

/// Reads the files in order, until they end or the receiver is dropped.
fn read_chunks(context: &Context, paths: &[String], sender: &mpsc::Sender<Vec<u8>>) -> Result<(), BuildError> {
    let mut buffer = vec![0; CHUNK_BYTES];
    for path in paths {
        let mut file = context.open(path).map_err(|error| BuildError::OpenFile(error.message))?;
        loop {
            let length = file.read(&mut buffer).map_err(|error| BuildError::ReadFile { path: path.clone(), error })?;
            if length == 0 {
                break;
            }
            if sender.blocking_send(buffer[..length].to_vec()).is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}
