//! The operations of the client API, one function each. The QUIC client plane and the HTTP API call the same functions,
//! so they behave identically (`exec` is available over QUIC only). Each function checks authorization first, leaves
//! decisions about the cluster to [`State::apply`](orca_model::state::State::apply), and returns a [`Response`] or a
//! [`Refused`] error.

pub mod ask;
pub mod backup;
pub mod build;
pub mod certificate;
pub mod deploy;
pub mod doctor;
pub mod exec;
pub mod forward;
pub(crate) mod git;
pub mod health;
pub mod image;
pub mod logs;
pub mod metrics;
pub mod node;
pub mod notify;
pub mod preview;
pub mod secret;
pub mod service;
pub mod stale;
pub mod status;
pub mod token;
pub mod update;
pub mod version;
pub mod volume;
pub mod webhook;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use orca_cluster::apply::limited::exceeded_limit;
use orca_cluster::apply::put::{allow, conflicts_of};
use orca_cluster::limit::ServiceSizes;
use orca_cluster::metrics::MetricRecorder;
use orca_model::command::volume::VolumeRefusal;
use orca_model::command::{Applied, Command, Detail, Entry, Refusal};
use orca_model::event::Actor;
use orca_model::id::{ClusterId, Generation, NodeId, ServiceName};
use orca_model::limit::Limits;
use orca_model::secret::TokenId;
use orca_model::state::State;
use orca_model::state::preview::PreviewError;
use orca_model::version::ClusterVersion;
use orca_wire::cause::chain;
use orca_wire::identity::Fingerprint;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::client::{Reason, Refused, Request, Response};
use orca_wire::message::downgrade::Downgrade;
use orca_wire::message::volume::VolumeRequest;
use orca_wire::stream::StreamError;
use orca_wire::{Connection, Peer, Stream};
use serde::Serialize;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use crate::auth::{self, Caller, Object, Refusals, Verb};
use crate::clock::{now, steady};
use crate::leader::Overview;
use crate::pki::vault::{Origin, Vault};
use crate::raft::peers::Peers;
use crate::raft::{Fatal, LeaderLocation, ProposeError, Raft, ReadError, UnknownOutcome};
use crate::session::inbox::Inbox;
use crate::session::{AgentRpcError, Sessions};
use crate::store::blob::{BlobError, Blobs};
use crate::store::disk::Disk;

/// How long a request waits for this node to become the leader, just after a start or during an election.
const LEADER_DEADLINE: Duration = Duration::from_secs(3);

/// How long a proposal is awaited after this node has lost leadership.
const GIVEN_UP: Duration = Duration::from_millis(500);

/// The number of attempts for a change that conflicts with another.
const TRIES_MAX: usize = 5;

/// The number of messages queued for a stream's reader.
const STREAM_QUEUE: usize = 256;

/// The longest interval between checks of a token's expiry, however distant it is.
const EXPIRY_CHECK: Duration = Duration::from_secs(60 * 60);

pub type ApiResult = Result<Response, Refused>;

/// The items of a stream. A final error explains why the stream is incomplete.
pub type Items<T> = mpsc::Receiver<Result<T, Refused>>;

/// The shared state that request handlers use.
#[derive(Debug)]
pub struct Core {
    pub raft: Raft,
    pub peers: Peers,
    pub vault: Arc<Vault>,
    pub cluster: ClusterId,
    pub authority: Fingerprint,
    pub blobs: Blobs,
    pub sessions: Sessions,
    pub inbox: Arc<Inbox>,
    pub overview: watch::Receiver<Arc<Overview>>,
    pub metrics: std::sync::Mutex<MetricRecorder>,
    pub service_sizes: std::sync::Mutex<ServiceSizes>,
    pub refusals: Arc<Refusals>,
    pub data_dir: PathBuf,
    pub disk: Disk,
    pub unseal: Origin,
    /// The number of changes proposed so far.
    pub proposals: AtomicU64,
    /// Held while a backup is created, restored or tested.
    pub backups: tokio::sync::Mutex<()>,
    /// A description of the lock holder's operation, for waiting callers.
    pub backup_work: std::sync::Mutex<String>,
    /// Held by the task that runs a volume move.
    pub volume_move: tokio::sync::Mutex<()>,
    /// Held from the check of a change to mounts until the change is applied.
    pub mount_changes: tokio::sync::Mutex<()>,
    /// The requests that are awaited when the control plane shuts down.
    pub under_way: TaskTracker,
}

/// A change that was applied, or was already in effect.
#[derive(Debug)]
pub struct Changed {
    pub generation: Generation,
    /// Absent if nothing had to change.
    pub detail: Option<Detail>,
}

impl Changed {
    /// The response for a change that has no further details.
    pub fn response(self) -> Response {
        let generation = self.generation;
        match self.detail {
            None => Response::Unchanged { generation },
            Some(Detail::Revision(revision)) => Response::Revised { generation, revision },
            Some(Detail::Attempt(attempt)) => Response::Asked { generation, attempt },
            Some(Detail::None | Detail::Node(_) | Detail::Put(_)) => Response::Done { generation },
        }
    }
}

impl Core {
    /// Opens an RPC stream to the agent of a node.
    pub async fn call_agent(&self, node: NodeId, request: &AgentRpc) -> Result<Stream, AgentRpcError> {
        let name = self.raft.state().node_name(node);
        self.sessions.rpc(node, &name, request).await
    }

    /// Checks the caller's permission. A denial is also reported to others.
    pub fn authorise(&self, caller: &Caller, verb: Verb, object: Object<'_>) -> Result<(), Refused> {
        let state = self.raft.state();
        // A preview requires the same permissions as its original project, because it has that project's secrets.
        let object = match object {
            Object::Project(project) => Object::Project(state.owner(project)),
            Object::Cluster => object,
        };
        self.authorise_name(caller, verb, object)
    }

    /// As [`authorise`](Core::authorise), without the rights of a preview's original: for credentials, which outlive a
    /// preview and then apply to the next project of its name.
    pub fn authorise_name(&self, caller: &Caller, verb: Verb, object: Object<'_>) -> Result<(), Refused> {
        auth::authorise(caller, verb, object).map_err(|denied| {
            self.refusals.denied(caller, &denied, now());
            Refused {
                reason: Reason::Unauthorised,
                message: denied.to_string(),
                hint: Some("`orca token create` creates a token with another role or project".to_owned()),
                unfit: Vec::new(),
            }
        })
    }

    /// The current overview, for which only the leader has enough information. A [stale] read gets the local state
    /// without reports.
    pub async fn overview(&self) -> Result<Overview, Refused> {
        if stale::is_active() {
            return Ok(stale::overview(self));
        }
        let mut overviews = self.overview.clone();
        let led = timeout(LEADER_DEADLINE, overviews.wait_for(|overview| overview.term.is_some())).await;
        let overview = match led {
            Ok(Ok(overview)) => Overview::clone(&overview),
            Ok(Err(_)) | Err(_) => return Err(self.nobody_leads()),
        };
        // The overview dates from the last decision; a change that was just acknowledged may be newer.
        Ok(Overview { state: self.raft.state(), ..overview })
    }

    /// The state, including every change acknowledged before this call. A [stale] read gets the local state.
    pub async fn read(&self) -> Result<Arc<State>, Refused> {
        if stale::is_active() {
            return Ok(self.raft.state());
        }
        self.led().await?;
        let mut leadership = self.raft.leadership();
        let state = tokio::select! {
            biased;
            state = self.raft.read() => state,
            // The other servers have probably elected a leader by now. The refusal sends the client to them.
            Ok(_) = leadership.wait_for(Option::is_none) => return Err(self.nobody_leads()),
        };
        state.map_err(|error| match error {
            ReadError::NotLeader { .. } | ReadError::NoQuorum => no_quorum(error.to_string()),
            ReadError::Fatal(fatal) => ended(&fatal),
        })
    }

    pub async fn propose(&self, caller: &Caller, command: Command) -> Result<Changed, Refused> {
        let applied = self.apply(caller, command).await?;
        applied.map_err(refused)
    }

    /// As [`propose`](Core::propose), for callers that act on some refusals.
    pub async fn apply(&self, caller: &Caller, command: Command) -> Result<Result<Changed, Refusal>, Refused> {
        self.led().await?;
        self.proposals.fetch_add(1, Ordering::Relaxed);
        // For a push, the commit is the relevant source.
        let source = caller.push.is_none().then(|| caller.source.to_string());
        // All other refusals are decided when the command is applied from the log.
        if let Err(refusal) = self.check_limits(&self.raft.state(), &command) {
            return Ok(Err(refusal));
        }
        let command = Limits::IN_ENTRIES.hold(command);
        let entry = Entry { at: steady(), actor: caller.actor(), source, command };
        let proposed = tokio::select! {
            proposed = self.raft.propose(entry) => proposed,
            () = self.given_up() => Err(ProposeError::Unknown(UnknownOutcome::LeaderChanged)),
        };
        let committed = proposed.map_err(|error| match &error {
            ProposeError::NotLeader { .. } | ProposeError::NoQuorum => no_quorum(error.to_string()),
            ProposeError::Unknown(_) => plain(Reason::TimedOut, error.to_string(), None),
            ProposeError::TooLarge { .. } => invalid(error.to_string(), Some("deploy fewer services at a time")),
            ProposeError::Unsupported(error) => version::unsupported(self, *error),
            ProposeError::Fatal(fatal) => ended(fatal),
        })?;
        Ok(match committed.applied {
            Applied::Done { generation, detail } => Ok(Changed { generation, detail: Some(detail) }),
            Applied::Unchanged { generation } => Ok(Changed { generation, detail: None }),
            Applied::Refused(refusal) => Err(refusal),
        })
    }

    /// Refuses a command that would exceed one of the cluster's limits.
    pub fn check_limits(&self, state: &State, command: &Command) -> Result<(), Refusal> {
        let mut sizes = self.service_sizes.lock().unwrap_or_else(PoisonError::into_inner);
        match exceeded_limit(&Limits::OURS, state, command, &mut sizes) {
            Some(refusal @ Refusal::TooMuch(_)) => Err(refusal),
            Some(_) | None => Ok(()),
        }
    }

    /// Resolves shortly after this node has lost leadership. The next leader then commits or discards its proposals.
    pub async fn given_up(&self) {
        let mut leadership = self.raft.leadership();
        loop {
            // If Raft stops, the proposal reports the error.
            if leadership.wait_for(Option::is_none).await.is_err() {
                std::future::pending::<()>().await;
            }
            if timeout(GIVEN_UP, leadership.wait_for(Option::is_some)).await.is_err() {
                return;
            }
        }
    }

    /// The location of the leader; waits briefly for one.
    pub async fn leader(&self) -> Result<LeaderLocation, Refused> {
        let leader = timeout(LEADER_DEADLINE, self.raft.leader()).await;
        leader.ok().flatten().ok_or_else(|| self.nobody_leads())
    }

    /// Waits briefly for this node to become the leader.
    pub async fn led(&self) -> Result<(), Refused> {
        let mut leadership = self.raft.leadership();
        match timeout(LEADER_DEADLINE, leadership.wait_for(Option::is_some)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(self.nobody_leads()),
        }
    }

    fn nobody_leads(&self) -> Refused {
        if let Some(fatal) = self.raft.failed() {
            return ended(&fatal);
        }
        let leader = self.raft.metrics().leader;
        let elsewhere = self.raft.members().into_iter().find(|member| Some(member.id) == leader);
        match elsewhere {
            Some(leader) if leader.id != self.raft.id() => no_quorum(format!(
                "this node is not the leader; send the request to {} at {}",
                leader.name, leader.address
            )),
            Some(_) | None => no_quorum("the control nodes currently have no leader; try again".to_owned()),
        }
    }

    /// Resolves when the caller's token is no longer valid.
    pub async fn revoked(&self, token: &TokenId) {
        let mut states = self.raft.watch();
        loop {
            let expires = {
                let state = states.borrow_and_update();
                let joins = state.join_tokens.get(token).map(|record| Some(record.expires));
                let good = state.tokens.get(token).filter(|record| auth::is_good(record, now()));
                match joins.or(good.map(|record| record.expires)) {
                    Some(expires) => expires,
                    None => return,
                }
            };
            let check = expires.map_or(EXPIRY_CHECK, |at| at.since(now()).min(EXPIRY_CHECK));
            tokio::select! {
                changed = states.changed() => if changed.is_err() {
                    // Raft has stopped, which does not invalidate the token.
                    std::future::pending::<()>().await;
                },
                () = tokio::time::sleep(check) => {}
            }
        }
    }
}

/// The token that authenticated a connection of the client plane.
pub fn shown(connection: &Connection) -> Option<&TokenId> {
    match (connection.peer(), connection.token()) {
        (Peer::User { token }, _) | (Peer::Anonymous, Some(token)) => Some(token),
        (Peer::Anonymous, None) | (Peer::Node { .. }, _) => None,
    }
}

/// Serves one connection of the client plane until it closes or its token becomes invalid.
pub async fn serve(core: Arc<Core>, token: TokenId, connection: Connection) {
    let (source, client_version) = (connection.remote_address(), connection.agreed().cluster_version());
    let (asked, id, ours) = (core.clone(), token.clone(), connection.clone());
    let serving = connection.serve(move |request: Request, stream| {
        let (core, token) = (asked.clone(), id.clone());
        let admitted = version::admit(&core, &ours, &request);
        async move {
            let answered = match admitted {
                Ok(()) => forward::answer(&core, &token, source, client_version, request, stream).await,
                Err(refused) => reply(stream, Err(refused)).await,
            };
            if let Err(error) = answered {
                debug!(%source, error = chain(&error), "request aborted");
            }
        }
    });
    tokio::select! {
        end = serving => debug!(%source, %end, "client connection closed"),
        () = core.revoked(&token) => connection.close("the token was revoked or has expired"),
    }
}

/// Executes one request for the holder of a token. The token's current permissions are looked up here for every caller.
pub async fn answer_shown(
    core: &Arc<Core>,
    token: &TokenId,
    source: SocketAddr,
    client_version: ClusterVersion,
    request: Request,
    mut stream: Stream,
) -> Result<(), StreamError> {
    let state = core.raft.state();
    if state.join_tokens.contains_key(token) {
        let answer = match request {
            Request::Join(join) => node::join(core, token, source, *join).await,
            _ => Err(plain(
                Reason::Unauthorised,
                "a join token can only be used to join a machine to the cluster".to_owned(),
                None,
            )),
        };
        return reply(stream, answer).await;
    }
    let caller = match auth::identify(&state, token, source, now()) {
        Ok(caller) => caller,
        Err(nobody) => return stream.answer(&Response::Refused(unauthenticated(nobody))).await,
    };
    match request {
        Request::Stale(read) if read.allows_stale() => {
            stream.send(&Response::Stale(stale::staleness(core))).await?;
            stale::scope(Box::pin(answer(core, &caller, client_version, *read, stream))).await
        }
        request => Box::pin(answer(core, &caller, client_version, request, stream)).await,
    }
}

/// Sends the only response and waits for its delivery, because closing the connection earlier would discard it.
async fn reply(stream: Stream, answer: ApiResult) -> Result<(), StreamError> {
    let received = stream.closed();
    stream.answer(&answer.unwrap_or_else(Response::Refused)).await?;
    received.await;
    Ok(())
}

/// Executes one request.
async fn answer(
    core: &Arc<Core>,
    caller: &Caller,
    client_version: ClusterVersion,
    request: Request,
    stream: Stream,
) -> Result<(), StreamError> {
    // Shutdown does not wait for requests that run until the client disconnects.
    let _under_way = (!request.is_lasting()).then(|| core.under_way.token());
    let answer = match request {
        Request::Plan(deploy) => deploy::plan(core, caller, deploy).await,
        Request::Deploy(deploy) => deploy::deploy(core, caller, deploy).await,
        Request::MissingModules { digests } => deploy::missing_modules(core, caller, digests),
        Request::PutModule { digest, size } => return receive_module(core, caller, &digest, size, stream).await,
        Request::PushImage { name } => return Box::pin(image::push(core, caller, &name, stream)).await,
        Request::Build(request) => return Box::pin(build::serve(core, caller, *request, stream)).await,
        Request::Cleanup { dry_run, recent } => {
            return follow(stream, image::cleanup(core, caller, dry_run, recent).await).await;
        }
        Request::PlanSettings(settings) => service::plan_settings(core, caller, settings).await,
        Request::SetSettings(settings) => service::set_settings(core, caller, settings).await,
        Request::Status { service } => status::status(core, caller, service).await,
        Request::Watch { services, changes } => {
            let progress = status::watch(core, caller, services, changes).await;
            return follow_mapped(stream, progress, move |progress| progress.for_client(client_version)).await;
        }
        Request::Why { service } => status::why(core, caller, service).await,
        Request::History { service } => status::history(core, caller, service).await,
        Request::Metrics { subject } => metrics::history(core, caller, subject).await,
        Request::Nodes => status::nodes(core, caller).await,
        Request::Events(query) => {
            let events = status::events::events(core, caller, query).await;
            return follow_mapped(stream, events, move |event| event.for_client(client_version)).await;
        }
        Request::Logs(query) => return follow(stream, logs::logs(core, caller, query).await).await,
        Request::Exec(exec) => return exec::exec(core, caller, exec, stream).await,
        Request::Connect(connect) => return exec::connect(core, caller, connect, stream).await,
        Request::Scale { service, replicas, allow_empty_volumes } => {
            service::scale(core, caller, service, replicas, allow_empty_volumes).await
        }
        Request::Stop { service } => service::stop(core, caller, service).await,
        Request::Start { service } => service::start(core, caller, service).await,
        Request::SetMaintenance { service, enabled } => service::set_maintenance(core, caller, service, enabled).await,
        Request::Restart { service } => service::restart(core, caller, service).await,
        Request::Redeploy { service } => service::redeploy(core, caller, service).await,
        Request::Remove { service, volumes } => service::remove(core, caller, service, volumes).await,
        Request::RunOnce { service, command, attach, input } => {
            service::run_once(core, caller, service, command, attach, input).await
        }
        Request::Attach { service, attempt, resume } => {
            return exec::attach::attach(core, caller, &service, attempt, resume, stream).await;
        }
        Request::StopAttempt { service, attempt } => service::stop_attempt(core, caller, service, attempt).await,
        Request::Attempts { service } => status::attempts(core, caller, service).await,
        Request::Promote { service } => service::promote(core, caller, service).await,
        Request::Rollback { service, to, allow_empty_volumes } => {
            service::rollback(core, caller, service, to, allow_empty_volumes).await
        }
        Request::SetSecrets { secrets } => secret::set(core, caller, secrets).await,
        Request::SetBinarySecret { name, value } => secret::set_bytes(core, caller, name, value.0).await,
        Request::ListSecrets { project } => secret::list(core, caller, project).await,
        Request::RemoveSecret { name } => secret::remove(core, caller, name).await,
        Request::RotateSecrets { project } => secret::rotate(core, caller, project).await,
        Request::CreateToken(create) => token::create(core, caller, create).await,
        Request::ListTokens => token::list(core, caller).await,
        Request::RevokeToken { id } => token::revoke(core, caller, id).await,
        Request::Join(_) => Err(invalid("joining a machine requires a join token".to_owned(), None)),
        Request::CreateJoinToken { role, expires } => node::create_join_token(core, caller, role, expires).await,
        Request::SetNodeDuty { node, duty } => node::set_duty(core, caller, &node, duty).await,
        Request::PlanRebalance => node::rebalance::plan(core, caller).await,
        Request::Rebalance { targets } => node::rebalance::start(core, caller, targets).await,
        Request::Moves => node::rebalance::progress(core, caller).await,
        Request::TurnDataPlane { node, on } => node::turn_dataplane(core, caller, &node, on).await,
        Request::RemoveNode { node } => node::remove(core, caller, &node).await,
        Request::SaveSnapshot => return backup::snapshot::save(core, caller, stream).await,
        Request::ReadStateBackup { backup } => {
            return backup::snapshot::read_backup(core, caller, backup, stream).await;
        }
        Request::Certificates => certificate::list(core, caller).await,
        Request::RetryCertificates { host } => certificate::retry(core, caller, host).await,
        Request::AddWebhook(new) => webhook::add(core, caller, *new).await,
        Request::ListWebhooks => webhook::list(core, caller).await,
        Request::EditWebhook { webhook, settings } => webhook::edit::edit(core, caller, &webhook, *settings).await,
        Request::RemoveWebhook { webhook } => webhook::remove(core, caller, &webhook).await,
        Request::TestWebhook { webhook, deploy } => webhook::test(core, caller, &webhook, deploy).await,
        Request::Update(request) => {
            let mut stream = stream;
            let response = Box::pin(update::handle(core, caller, request, &mut stream)).await;
            return reply(stream, response).await;
        }
        Request::UpdateSource => status::update_source(core, caller),
        Request::Previews => preview::list(core, caller).await,
        Request::PutPreview(request) => preview::put(core, caller, request).await,
        Request::RemovePreview { project } => preview::remove(core, caller, project).await,
        Request::TestNotify => notify::test(core, caller).await,
        Request::Stale(_) => {
            Err(invalid("this request needs a leader".to_owned(), Some("send it as an ordinary request")))
        }
        Request::Whoami => token::whoami(core, caller),
        Request::Doctor => doctor::doctor(core, caller).await,
        Request::Spec { service } => status::spec(core, caller, service).await,
        Request::Ask(question) => ask::ask(core, caller, *question).await,
        Request::Generate(wanted) => ask::generate(core, caller, wanted).await,
        Request::Volume(VolumeRequest::List) => volume::list(core, caller).await,
        Request::Volume(VolumeRequest::Remove(deletion)) => volume::remove(core, caller, deletion).await,
        Request::Volume(VolumeRequest::Rename { volume, to }) => volume::rename(core, caller, volume, to).await,
        Request::Volume(VolumeRequest::PlanMove { volume, to }) => {
            volume::plan_move(core, caller, &volume, to.as_deref()).await
        }
        Request::Volume(VolumeRequest::Find { names }) => {
            return follow(stream, Box::pin(volume::seed::find(core, caller, &names)).await).await;
        }
        Request::Volume(VolumeRequest::Seed(seed)) => {
            return Box::pin(volume::seed::run(core, caller, &seed, stream)).await;
        }
        Request::Volume(VolumeRequest::Move { volume, to }) => {
            return follow(stream, volume::start_move(core, caller, volume, to)).await;
        }
        Request::Backups => backup::list(core, caller).await,
        Request::CreateBackup { service, exclude } => {
            return follow(stream, backup::create(core, caller, service, exclude)).await;
        }
        Request::RestoreBackup { service, snapshot, target } => {
            return follow(stream, backup::restore(core, caller, service, snapshot, target)).await;
        }
        Request::DrillBackups { service } => return follow(stream, backup::drill(core, caller, service)).await,
        Request::BackupKey { set } => backup::key(core, caller, set).await,
    };
    reply(stream, answer.map(|response| response.for_client(client_version))).await
}

/// Forwards items until they end or the client closes the stream.
async fn follow<T: Serialize>(stream: Stream, opened: Result<Items<T>, Refused>) -> Result<(), StreamError> {
    follow_mapped(stream, opened, std::convert::identity).await
}

/// As [`follow`], and converts each item before it is sent.
async fn follow_mapped<T: Serialize>(
    mut stream: Stream,
    opened: Result<Items<T>, Refused>,
    convert: impl Fn(T) -> T,
) -> Result<(), StreamError> {
    // The client may pause reading, for example in a pager.
    stream.may_rest();
    let mut items = match opened {
        Ok(items) => items,
        Err(refused) => return stream.answer(&Response::Refused(refused)).await,
    };
    let closed = stream.closed();
    let mut closed = std::pin::pin!(closed);
    loop {
        tokio::select! {
            () = &mut closed => return Ok(()),
            item = items.recv() => match item {
                Some(Ok(item)) => stream.send(&convert(item)).await?,
                Some(Err(refused)) => return stream.answer(&Response::Refused(refused)).await,
                None => return stream.finish().await,
            },
        }
    }
}

async fn receive_module(
    core: &Core,
    caller: &Caller,
    digest: &str,
    size: u64,
    mut stream: Stream,
) -> Result<(), StreamError> {
    let mut upload = match deploy::receive_module(core, caller, digest, size).await {
        Ok(upload) => upload,
        Err(refused) => return stream.answer(&Response::Refused(refused)).await,
    };
    while !upload.is_complete() {
        let Some(bytes) = stream.next_bytes().await? else { break };
        if let Err(error) = upload.push(&bytes).await {
            return stream.answer(&Response::Refused(blob(error))).await;
        }
    }
    let answer = deploy::keep_module(core, upload).await;
    stream.answer(&answer.unwrap_or_else(Response::Refused)).await
}

/// The display name of an actor in the state.
fn actor_name(actor: &Actor) -> String {
    actor.to_string()
}

pub fn invalid(message: String, hint: Option<&str>) -> Refused {
    plain(Reason::Invalid, message, hint)
}

pub fn not_found(message: String, hint: Option<&str>) -> Refused {
    plain(Reason::NotFound, message, hint)
}

pub fn conflict(message: String, hint: &str) -> Refused {
    plain(Reason::Conflict, message, Some(hint))
}

pub fn failed(message: String) -> Refused {
    plain(Reason::Failed, message, None)
}

fn plain(reason: Reason, message: String, hint: Option<&str>) -> Refused {
    Refused { reason, message, hint: hint.map(str::to_owned), unfit: Vec::new() }
}

/// The control plane failed during the request. The message names the cause; the change may still be in the log.
fn ended(fatal: &Fatal) -> Refused {
    let hint = "the request was not acknowledged: when the server has recovered, check with `orca status` before \
                you repeat it";
    plain(Reason::Failed, format!("the control plane has stopped: {fatal}"), Some(hint))
}

fn no_quorum(message: String) -> Refused {
    plain(Reason::NoQuorum, message, Some("`orca doctor` shows which control nodes are reachable"))
}

pub fn unauthenticated(nobody: auth::Unauthenticated) -> Refused {
    let hint = "ask an administrator for a token (`orca token create`)";
    plain(Reason::Unauthorised, nobody.to_string(), Some(hint))
}

fn no_service(name: &ServiceName) -> Refused {
    refused(Refusal::NoService(name.clone()))
}

pub fn blob(error: BlobError) -> Refused {
    match error {
        BlobError::Digest(_) | BlobError::TooLarge(_) | BlobError::Short { .. } | BlobError::Other { .. } => {
            invalid(error.to_string(), None)
        }
        BlobError::Full(_) => plain(Reason::Conflict, error.to_string(), None),
        BlobError::Write { source, .. } if source.kind() == io::ErrorKind::StorageFull => {
            let message = "no space left on the control node's disk; the module was not saved".to_owned();
            plain(Reason::Failed, message, Some("free some space there, and deploy again"))
        }
        BlobError::Write { .. } | BlobError::Read { .. } => {
            let error = chain(&error);
            warn!(error, "the module store failed");
            failed(error)
        }
    }
}

/// Converts a state refusal to the form that the CLI needs for its exit code. Most messages already name the next step.
pub fn refused(refusal: Refusal) -> Refused {
    let allowing;
    let (reason, hint) = match &refusal {
        Refusal::HostForbidden { wanted, .. } => {
            allowing = allow(wanted);
            (Reason::Unauthorised, Some(allowing.as_str()))
        }
        // If any refusal requires an administrator, that determines the reason, regardless of the others.
        Refusal::Several(all) if all.iter().any(|one| matches!(one, Refusal::HostForbidden { .. })) => {
            (Reason::Unauthorised, None)
        }
        Refusal::NoService(_) => (Reason::NotFound, Some("`orca status` lists all services")),
        Refusal::NoRevision { .. } => (Reason::NotFound, None),
        Refusal::NoSecret(_) => (Reason::NotFound, Some("`orca secrets list` lists all secrets")),
        Refusal::NoToken(_) => (Reason::NotFound, Some("`orca token list` lists all tokens")),
        Refusal::NoWebhook(_) => (Reason::NotFound, Some("`orca webhooks list` lists all webhooks")),
        // A service's webhook has the same name as the service.
        Refusal::WebhookTaken(name) if name.contains('/') => {
            let hint = "a service can have only one webhook; for another repository or branch, run `orca \
                        redeploy` in its pipeline";
            (Reason::Conflict, Some(hint))
        }
        Refusal::WebhookTaken(_) => {
            (Reason::Conflict, Some("or give the new webhook another name: orca webhooks add REPO NAME --infra"))
        }
        Refusal::TooManyWebhooks => (Reason::Conflict, None),
        Refusal::Volume(VolumeRefusal::NoVolume(_)) => (Reason::NotFound, None),
        Refusal::Volume(_) => (Reason::Conflict, None),
        Refusal::NoNode(_) => (Reason::NotFound, Some("`orca nodes` lists all nodes")),
        Refusal::NodeNameTaken { .. }
        | Refusal::JoinTokenUsed { .. }
        | Refusal::JoinTokenExpired
        | Refusal::LastServer(_) => (Reason::Conflict, None),
        Refusal::Preview(PreviewError::Absent(_) | PreviewError::NoProject(_) | PreviewError::NoService(_)) => {
            (Reason::NotFound, None)
        }
        Refusal::Preview(
            PreviewError::Taken(_)
            | PreviewError::TooMany { .. }
            | PreviewError::NameInUse { .. }
            | PreviewError::IsPreview { .. },
        ) => (Reason::Conflict, None),
        Refusal::Preview(_) => (Reason::Invalid, None),
        Refusal::NothingBefore(_) => (Reason::Conflict, Some("`orca history` shows its revisions")),
        Refusal::Moved { .. } => (Reason::Conflict, Some("plan again")),
        Refusal::NothingToPromote(_) => (Reason::Conflict, Some("`orca status` shows its current state")),
        Refusal::Busy { .. }
        | Refusal::Removing(_)
        | Refusal::SecretMoved { .. }
        | Refusal::SecretInUse { .. }
        | Refusal::DataKeyTaken(_)
        | Refusal::NoOrder { .. }
        | Refusal::Founded
        | Refusal::LastAdmin => (Reason::Conflict, None),
        Refusal::RouteTaken { .. }
        | Refusal::PortTaken { .. }
        | Refusal::SecretsMissing { .. }
        | Refusal::CannotScale { .. }
        | Refusal::CannotRun { .. }
        | Refusal::Several(_)
        | Refusal::TooMuch(_) => (Reason::Invalid, None),
        Refusal::HostTaken { .. } | Refusal::HostOfCluster { .. } => {
            (Reason::Invalid, Some("or deploy it with a token that is not limited to a project"))
        }
        Refusal::TooLong { .. } | Refusal::NoCertificate { .. } => (Reason::Invalid, None),
        Refusal::NoDependency { .. } => (Reason::Invalid, Some("add it to the project, or correct `depends_on`")),
        Refusal::NoDataKey(_) => (Reason::Failed, Some("try again")),
    };
    Refused { unfit: conflicts_of(&refusal).to_vec(), ..plain(reason, refusal.to_string(), hint) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::tests::{SOON, connections};

    #[tokio::test]
    async fn a_person_who_rests_gets_every_line_and_then_why_there_are_no_more() {
        // In total, more than can be in transit without being read.
        const LINES: usize = 80;
        let (person, ours, _endpoints) = connections().await;
        let mut reading = person.open(&()).await.unwrap();
        let mut stream = ours.accept().await.unwrap();
        stream.next_within::<()>(SOON).await.unwrap();
        stream.sender.set_stall(Duration::from_millis(1));
        let (send, lines) = mpsc::channel(LINES + 1);
        for _ in 0..LINES {
            send.send(Ok("x".repeat(64 << 10))).await.unwrap();
        }
        send.send(Err(failed("n2 is away".to_owned()))).await.unwrap();

        let mut following = tokio::spawn(follow(stream, Ok(lines)));
        let early = timeout(Duration::from_millis(500), &mut following).await;
        assert!(early.is_err(), "it gave up on somebody who rests: {early:?}");
        for _ in 0..LINES {
            reading.next_within::<String>(SOON).await.unwrap();
        }
        let last: Response = reading.next_within(SOON).await.unwrap();
        assert!(matches!(&last, Response::Refused(refused) if refused.message == "n2 is away"), "{last:?}");
        following.await.unwrap().unwrap();
    }
}
