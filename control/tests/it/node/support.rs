//! Fixtures for the tests of one server: a real control plane ([`Node`]), clients for QUIC ([`Client`]) and for HTTP
//! ([`http`]), and a fake [`Agent`].
//!
//! The agent runs no containers. It receives the *desired state*, which lists the replicas that its machine should run,
//! and reports them as ready at once. A test selects other behaviour through the name of a service, such as `leaky` or
//! `torn`; see [`handle_rpc`].

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use orca_config::toml::{SourceFile, project};
use orca_control::{BootstrapInfo, Config, Control, Handle, Layout, RunError, StartError, UnsealSource};
use orca_model::collections::SortedMap;
use orca_model::desired::{DesiredPhase, DesiredState, Workload};
use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::report::error_lines::{ErrorLines, LineCounts};
use orca_model::report::replica::{HostFacts, NodeReport, Phase, ReplicaReport, ReplicaUsage};
use orca_model::report::requests::ServiceRequests;
use orca_model::report::symptoms::Symptoms;
use orca_model::state::{Role, State};
use orca_model::time::Timestamp;
use orca_model::volume::Location;
use orca_model::volume::scan::{Content, DataPath, VolumeReport};
use orca_wire::endpoint::DialError;
use orca_wire::identity::{Identity, Token};
use orca_wire::message::agent::{
    AgentRequest, AgentRpc, Attach, DataPlaneSwitched, ExecOutput, FromAgent, Images, LogLine, LogStream, PastLogs,
    ToAgent,
};
use orca_wire::message::backup::{BackupStep, BackupTask};
use orca_wire::message::client::{CreateToken, Deploy, Exec, Request, Response};
use orca_wire::message::logs::{LogRecord, NodeLogItem, NodeLogSearch, NodeLogSource, RecordRole};
use orca_wire::message::volume::{TransferReply, TransferRpc};
use orca_wire::{Access, Connection, Endpoint, ExpectedPeer, Plane, Stream};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// A timeout that is long enough for a shared two-core machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// An image with a volume at `/data`. The agent's periodic report calls that volume empty, but a request to measure it
/// finds one byte, as if it had been written to since.
pub const IMAGE_WITH_VOLUME: &str = "with-volume:1";

/// The file with the root certificate of an ACME CA. It exists once a test trusts that CA.
const ACME_ROOT: &str = "acme-root.pem";

pub fn now() -> Timestamp {
    Timestamp(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() as u64)
}

pub fn config(root: &Path) -> Config {
    Config {
        data_dir: root.join("data"),
        listen_quic: ANY_PORT,
        listen_http: ANY_PORT,
        listen_https: None,
        node_name: "one".to_owned(),
        cluster_name: Label::new("test").unwrap(),
        unseal: UnsealSource::File(root.join("unseal.key")),
        advertise: ANY_PORT.to_string(),
        names: Vec::new(),
        acme_root: Some(root.join(ACME_ROOT)),
        acme_check_address: None,
        // Many tests have no agent.
        reconnect_wait: Duration::ZERO,
        default_min_healthy: Duration::ZERO,
        reader_process: orca_control::reader::ReaderProcess::Current,
        process_id: orca_control::config::new_process_id(),
    }
}

/// A running control node with its own data directory.
pub struct Node {
    pub handle: Handle,
    pub root: Arc<TempDir>,
    pub bootstrap_info: Option<BootstrapInfo>,
    running: JoinHandle<Result<(), RunError>>,
}

impl Node {
    pub async fn bootstrap() -> Node {
        Node::open(Arc::new(tempfile::tempdir().unwrap())).await.unwrap()
    }

    pub async fn open(root: Arc<TempDir>) -> Result<Node, StartError> {
        let config = config(root.path());
        Node::with_config(root, config).await
    }

    pub async fn with_config(root: Arc<TempDir>, config: Config) -> Result<Node, StartError> {
        let (mut control, handle) = Control::start(config).await?;
        let bootstrap_info = control.take_bootstrap_info();
        if let Some(info) = &bootstrap_info {
            info.mark_displayed().unwrap();
        }

        let node = Node { bootstrap_info, ..Node::run(root, control, handle) };
        let mut overviews = node.handle.overview();
        let elected = timeout(WAIT_TIMEOUT, overviews.wait_for(|overview| overview.term.is_some())).await;
        elected.expect("a single node elects itself").unwrap();
        Ok(node)
    }

    pub fn run(root: Arc<TempDir>, control: Control, handle: Handle) -> Node {
        Node { handle, root, bootstrap_info: None, running: tokio::spawn(control.run()) }
    }

    /// Shuts the node down, and returns its directory, with which [`Node::open`] restarts it.
    pub async fn stop(self) -> Arc<TempDir> {
        self.handle.shutdown();
        timeout(WAIT_TIMEOUT, self.running).await.unwrap().unwrap().unwrap();
        self.root
    }

    pub fn data_dir(&self) -> PathBuf {
        self.root.path().join("data")
    }

    /// Makes the node trust an ACME server whose certificate was issued by this root.
    pub fn trust(&self, root: &Path) {
        std::fs::copy(root, self.root.path().join(ACME_ROOT)).unwrap();
    }

    /// The admin token that bootstrapping created.
    pub fn token(&self) -> Token {
        self.bootstrap_info.as_ref().unwrap().token.parse().unwrap()
    }

    pub async fn admin(&self) -> Client {
        let identity = Identity::load(&Layout::new(&self.data_dir()).admin_dir(), None, now()).unwrap();
        Client::dial(self, Access::Certificate(identity)).await.unwrap()
    }

    /// A client with a new token.
    pub async fn create_user(&self, role: Role, project: Option<&str>) -> (Client, Token) {
        let projects = project.map(|name| Label::new(name).unwrap().into());
        static TOKEN_COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("somebody-{}", TOKEN_COUNT.fetch_add(1, Ordering::Relaxed));
        let create = CreateToken { name, role, projects, expires: None };
        let Response::Token { text, .. } = self.admin().await.request(Request::CreateToken(create)).await else {
            panic!("no token");
        };
        let token: Token = text.parse().unwrap();
        (Client::dial(self, Access::Token(token.clone())).await.unwrap(), token)
    }

    pub async fn agent(&self) -> Agent {
        Agent::attach(self, AgentOptions::default()).await
    }

    /// An agent that kept running during a leader change, so its first report has the replicas of this desired state.
    pub async fn reconnected_agent(&self, desired: &DesiredState) -> Agent {
        let first_report = build_report(desired, &NodeReport::default());
        Agent::attach(self, AgentOptions { first_report, ..AgentOptions::default() }).await
    }

    /// An agent that reports an HTTP listener, so that the node can serve a public address.
    pub async fn agent_with_proxy(&self) -> Agent {
        let http_addresses = vec![SocketAddr::from((Ipv4Addr::UNSPECIFIED, 80))];
        Agent::attach(self, AgentOptions { http_addresses, ..AgentOptions::default() }).await
    }

    /// An agent that responds to a log search with one line, whose text is the request.
    pub async fn echoing_agent(&self) -> Agent {
        Agent::attach(self, AgentOptions { echoes_searches: true, ..AgentOptions::default() }).await
    }

    pub async fn wait_until(&self, description: &str, condition: impl Fn(&State) -> bool) -> Arc<State> {
        let mut states = self.handle.state();
        let result = timeout(WAIT_TIMEOUT, states.wait_for(|state| condition(state))).await;
        match result {
            Ok(state) => state.unwrap().clone(),
            Err(_) => panic!("timed out waiting for {description}; {:#?}", self.handle.state().borrow().services),
        }
    }

    /// Waits until the service's rollout has finished.
    pub async fn wait_settled(&self, service: &str) -> Arc<State> {
        let name: ServiceName = service.parse().unwrap();
        self.wait_until(&format!("{service} settled"), |state| {
            state
                .services
                .get(&name)
                .is_some_and(|deployed| deployed.rollout.is_none() && deployed.settled == Some(deployed.target))
        })
        .await
    }
}

/// A QUIC client.
pub struct Client {
    pub connection: Connection,
    _endpoint: Endpoint,
}

impl Client {
    pub async fn dial(node: &Node, access: Access) -> Result<Client, DialError> {
        let endpoint = Endpoint::client(access).unwrap();
        let dialed = endpoint.dial(node.handle.quic_address(), Plane::Client, ExpectedPeer::AnyNode).await;
        Ok(Client { connection: dialed?, _endpoint: endpoint })
    }

    pub async fn request(&self, request: Request) -> Response {
        self.connection.request(&request, WAIT_TIMEOUT).await.unwrap()
    }

    pub async fn open(&self, request: Request) -> Stream {
        self.connection.open(&request).await.unwrap()
    }

    pub async fn deploy(&self, text: &str) -> Response {
        self.request(Request::Deploy(deploy_request(text))).await
    }
}

/// The deploy request that the CLI would send for this `service.toml`.
pub fn deploy_request(text: &str) -> Deploy {
    let file = SourceFile { name: "service.toml".to_owned(), text: text.to_owned() };
    let project = project(&file, &Label::new("shop").unwrap()).unwrap();
    Deploy {
        project,
        only: Vec::new(),
        prune: false,
        replace: false,
        if_generation: None,
        settings: None,
        allow_host: Default::default(),
        allow_empty_volumes: false,
        upgrade_postgres: false,
        context: Box::default(),
        omitted: None,
        inputs: None,
        planned_removals: None,
        remove_settings: false,
    }
}

pub fn exec_request(service: ServiceName, command: &[&str]) -> Request {
    Request::Exec(Exec {
        service,
        replica: None,
        command: command.iter().map(|argument| (*argument).to_owned()).collect(),
        terminal: None,
        stdin: false,
        user: None,
        environment: Default::default(),
    })
}

/// A `service.toml` with two replicas of `web`.
pub fn web_service_file(image: &str) -> String {
    format!("[[service]]\nname = \"web\"\nimage = \"{image}\"\nport = 80\nreplicas = 2\n")
}

/// A fake agent whose replicas all become ready immediately.
pub struct Agent {
    pub desired_states: watch::Receiver<DesiredState>,
    /// While this is true, the agent reports every replica as unscanned: its volumes have not been examined yet.
    pub is_scanning: watch::Sender<bool>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct AgentOptions {
    echoes_searches: bool,
    /// The addresses on which the agent claims that its proxy listens.
    http_addresses: Vec<SocketAddr>,
    /// What the agent reports until it receives a desired state.
    first_report: NodeReport,
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Agent {
    async fn attach(node: &Node, options: AgentOptions) -> Agent {
        let AgentOptions { echoes_searches, http_addresses, first_report } = options;
        let identity = Identity::load(&Layout::new(&node.data_dir()).node_dir(), None, now()).unwrap();
        let endpoint = Endpoint::client(Access::Certificate(identity)).unwrap();
        let connection = endpoint.dial(node.handle.quic_address(), Plane::Agent, ExpectedPeer::AnyNode).await.unwrap();
        let attach = AgentRequest::Attach(Attach {
            version: "test".to_owned(),
            address: None,
            instance: None,
            is_clone: false,
            searches_logs: true,
        });
        let stream = connection.open(&attach).await.unwrap();

        let (desired_sender, desired_states) = watch::channel(DesiredState::default());
        let (is_scanning, scanning_receiver) = watch::channel(false);
        let task = tokio::spawn(async move {
            let rpc_connection = connection.clone();
            tokio::select! {
                () = run_session(stream, desired_sender, scanning_receiver, http_addresses, first_report) => {}
                _ = rpc_connection.serve(move |rpc, stream| handle_rpc(rpc, stream, echoes_searches)) => {}
            }
            // This moves the endpoint into the task, so that it stays open as long as the agent runs.
            drop(endpoint);
        });
        Agent { desired_states, is_scanning, task }
    }

    /// Waits for a desired state with `count` replicas whose image digests are all known, so that they no longer
    /// change.
    pub async fn wait_for_pinned_images(&mut self, count: usize) -> DesiredState {
        self.wait_until("pinned replicas", |desired| {
            desired.replicas.len() == count && desired.replicas.values().all(|replica| is_pinned(&replica.workload))
        })
        .await
    }

    pub async fn wait_until(&mut self, description: &str, condition: impl Fn(&DesiredState) -> bool) -> DesiredState {
        let found = timeout(WAIT_TIMEOUT, self.desired_states.wait_for(|desired| condition(desired))).await;
        found.unwrap_or_else(|_| panic!("no desired state with {description}")).unwrap().clone()
    }
}

fn is_pinned(workload: &Workload) -> bool {
    match workload {
        Workload::Container(container) => container.digest.is_some(),
        Workload::Module(_) => true,
    }
}

/// Publishes each desired state that the node sends, and reports it as reached. The last report is repeated every
/// 100 ms with the current time.
async fn run_session(
    mut stream: Stream,
    desired_sender: watch::Sender<DesiredState>,
    is_scanning: watch::Receiver<bool>,
    http_addresses: Vec<SocketAddr>,
    mut last_report: NodeReport,
) {
    let mut interval = tokio::time::interval(Duration::from_millis(100));
    let mut current_desired = DesiredState::default();
    loop {
        tokio::select! {
            message = stream.receiver.next::<ToAgent>() => {
                match message {
                    Ok(Some(ToAgent::DesiredState(desired))) => current_desired = *desired,
                    Ok(Some(ToAgent::DesiredStateDelta(changes))) => {
                        assert!(changes.apply_to(&mut current_desired), "the changes are for another desired state");
                    }
                    Ok(Some(ToAgent::Large { .. } | ToAgent::BecameLeader | ToAgent::BecameFollower | ToAgent::Servers(_))) => continue,
                    Ok(None) | Err(_) => return,
                }
                last_report = build_report(&current_desired, &last_report);
                desired_sender.send_replace(current_desired.clone());
            }
            _ = interval.tick() => {}
        }

        last_report.at = now();
        last_report.traffic.at = now();
        last_report.facts.http_addresses.clone_from(&http_addresses);
        let mut report = last_report.clone();
        if *is_scanning.borrow() {
            report.volumes = VolumeReport {
                unscanned: current_desired.replicas.keys().copied().collect(),
                ..VolumeReport::default()
            };
        }
        if stream.sender.send(&FromAgent::Report(Box::new(report))).await.is_err() {
            return;
        }
    }
}

/// The report of a node on which every replica has reached its desired phase. A replica whose phase is the same as in
/// the `last` report keeps the time at which it entered that phase.
fn build_report(desired: &DesiredState, last: &NodeReport) -> NodeReport {
    let replicas = desired.replicas.iter().map(|(id, replica)| {
        let phase = match replica.phase {
            DesiredPhase::Run => Phase::Ready,
            DesiredPhase::Prepare => Phase::Prepared,
            DesiredPhase::RunOnce => Phase::Ended,
            DesiredPhase::Stop | DesiredPhase::StopAndErase => Phase::Gone,
        };
        let previous = last.replicas.get(id).filter(|previous| previous.phase == phase);
        let report = ReplicaReport {
            service: replica.service.clone(),
            revision: replica.revision,
            phase,
            since: previous.map_or(now(), |previous| previous.since),
            address: Some(SocketAddr::from(([127, 0, 0, 1], 80))),
            digest: match &replica.workload {
                Workload::Container(container) => Some(format!("sha256:of {}", container.image)),
                Workload::Module(_) => None,
            },
            restarts: 0,
            failures: 0,
            last_exit: None,
            current_error: None,
            usage: ReplicaUsage::default(),
            pulled: None,
            pulling: None,
            registry_error: None,
            ready_after_ms: Some(1),
            start_period_ms: None,
            is_probe_unconfirmed: false,
            postgres: None,
            runs: SortedMap::new(),
            has_confirmed_port: false,
        };
        (*id, Arc::new(report))
    });

    NodeReport {
        at: now(),
        replicas: replicas.collect(),
        acknowledged: (desired.tables.number, desired.tables.generation),
        traffic: Default::default(),
        symptoms: leaky_symptoms(desired),
        volumes: image_volumes(desired),
        facts: HostFacts { host_name: "one".to_owned(), version: "test".to_owned(), ..HostFacts::default() },
        disk_usage: Default::default(),
    }
}

/// Reports an empty anonymous volume at `/data` for each replica of [`IMAGE_WITH_VOLUME`].
fn image_volumes(desired: &DesiredState) -> VolumeReport {
    let mut report = VolumeReport::default();
    for (id, replica) in &desired.replicas {
        if matches!(&replica.workload, Workload::Container(container) if container.image == IMAGE_WITH_VOLUME) {
            let path = DataPath { location: Location::Docker(format!("anonymous-{id}")), content: Content::Empty };
            report.paths.insert(*id, [("/data".to_owned(), path)].into());
        }
    }
    report
}

/// `shop/leaky` has logged errors for a minute, which makes the diagnosis read its log. The numbers are arbitrary, but
/// tests of the metrics expect them: for example, 2 + 1 abandoned requests.
fn leaky_symptoms(desired: &DesiredState) -> Option<Arc<Symptoms>> {
    let (id, replica) = desired.replicas.iter().find(|(_, replica)| replica.service.service.as_str() == "leaky")?;
    let since = now() - Duration::from_secs(60);
    let counts = LineCounts { lines: 5, errors: 5, system_errors: 5, ..LineCounts::default() };

    let mut symptoms = Symptoms { error_line_totals: Some([(*id, 7)].into()), ..Symptoms::default() };
    symptoms.error_lines.insert(*id, ErrorLines { counts, since, first: since, last: now(), ..ErrorLines::default() });

    let mut requests = ServiceRequests::default();
    requests.replicas.entry(*id).or_default().last_minute.abandoned = 2;
    requests.unserved.last_minute.abandoned = 1;
    symptoms.requests.insert(replica.service.clone(), Arc::new(requests));
    Some(Arc::new(symptoms))
}

/// The secret that `shop/leaky` prints in a diagnostic line.
pub const LEAKED_SECRET: &str = "ORCA-CANARY-9c2e";

/// Simulates an agent's RPCs. A command prints its arguments and exits with code 3, and every backup fails.
///
/// Each replica's log has three lines, whose times interleave with those of the other replicas. These services differ:
///
/// - `leaky` prints [`LEAKED_SECRET`].
/// - `cut`: a search ends with a message that cannot be decoded.
/// - `torn`: a search ends with a read error.
/// - `busy` has the logs of more replicas than a node lists, the newest from 1000 on.
/// - `former` has the log of replica 900, which no longer exists.
async fn handle_rpc(rpc: AgentRpc, mut stream: Stream, echoes_searches: bool) {
    match rpc {
        AgentRpc::Logs(rpc) if rpc.service.service.as_str() == "leaky" => {
            let text = format!("FATAL: password authentication failed for user \"app\" with {LEAKED_SECRET}");
            let replica = rpc.replica;
            let node = orca_model::id::NodeId(2);
            // The diagnosis ignores lines from before the replica became ready. A delayed report makes that time later,
            // so the line is dated in the future.
            let at = now() + WAIT_TIMEOUT;
            stream.send(&LogLine { at, replica, node, stream: LogStream::Stderr, text }).await.unwrap();
            stream.finish().await.unwrap();
        }
        AgentRpc::Logs(rpc) => {
            for line in log_lines(rpc.replica).filter(|line| rpc.since.is_none_or(|since| line.at >= since)) {
                stream.send(&line).await.unwrap();
            }
            stream.finish().await.unwrap();
        }
        AgentRpc::SearchLogs(request) if !echoes_searches => search_logs(*request, stream).await,
        AgentRpc::SearchLogs(request) => {
            let text = serde_json::to_string(&request).unwrap();
            // The notice only supplies the remaining fields of the record.
            let notice = LogRecord::notice(now(), orca_model::id::NodeId(2), "");
            let record = LogRecord { text, role: RecordRole::Match, ..notice };
            stream.respond(&NodeLogItem::Records(vec![record])).await.unwrap();
        }
        AgentRpc::PastLogs(service) if service.service.as_str() == "former" => {
            stream.respond(&PastLogs::Found([ReplicaId(900)].into())).await.unwrap();
        }
        AgentRpc::PastLogs(service) if service.service.as_str() == "busy" => {
            let newest = (1000..).map(ReplicaId).take(PastLogs::REPLICAS_MAX);
            stream.respond(&PastLogs::Found(newest.collect())).await.unwrap();
        }
        AgentRpc::PastLogs(_) => stream.respond(&PastLogs::Found(Default::default())).await.unwrap(),
        AgentRpc::ListBans => stream.respond(&Vec::<orca_model::ban::Ban>::new()).await.unwrap(),
        AgentRpc::ChangeBans(_) => stream.respond(&Ok::<usize, String>(0)).await.unwrap(),
        AgentRpc::SetDataPlane { on } => {
            let description = Some(if on { "by the kernel" } else { "switched off" }.to_owned());
            stream.respond(&DataPlaneSwitched::Done { description }).await.unwrap();
        }
        AgentRpc::Backup(rpc) => {
            let mut reason = "this node keeps no volumes".to_owned();
            if let BackupTask::Create { pre_backup_command: Some((_, command)), .. } = &rpc.task {
                reason = format!("the agent ran {}, but {reason}", command.join(" "));
            }
            let failed = BackupStep::Failed { volume: None, reason };
            stream.respond(&failed).await.unwrap();
        }
        AgentRpc::Transfer(rpc) => handle_transfer(*rpc, stream).await,
        AgentRpc::DiskUsage(_)
        | AgentRpc::Update(_)
        | AgentRpc::CopyFiles { .. }
        | AgentRpc::Build(_)
        | AgentRpc::Image(_)
        | AgentRpc::Attach { .. } => stream.finish().await.unwrap(),
        AgentRpc::Images(_) => stream.respond(&Images::Found(Default::default())).await.unwrap(),
        AgentRpc::Exec(rpc) => {
            let text = rpc.command.join(" ").into_bytes();
            stream.send(&ExecOutput::Stdout(orca_model::secret::OpaqueBytes(text))).await.unwrap();
            stream.send(&ExecOutput::Exit { code: 3 }).await.unwrap();
            stream.finish().await.unwrap();
        }
        AgentRpc::Connect { port, .. } => {
            let text = format!("port {port}").into_bytes();
            stream.send(&ExecOutput::Stdout(orca_model::secret::OpaqueBytes(text))).await.unwrap();
            stream.send(&ExecOutput::Exit { code: 0 }).await.unwrap();
            stream.finish().await.unwrap();
        }
    }
}

/// A replica's lines are 10 ms apart, and are offset by the last digit of its ID.
fn log_lines(replica: ReplicaId) -> impl Iterator<Item = LogLine> {
    (0..3).map(move |index| LogLine {
        at: Timestamp(1_000 + index * 10 + replica.0 % 10),
        replica,
        node: orca_model::id::NodeId(2),
        stream: LogStream::Stdout,
        text: format!("line {index}"),
    })
}

/// Sends the output of the first service's current replicas. Only `since` and a literal pattern are applied.
async fn search_logs(NodeLogSearch { source, selection }: NodeLogSearch, mut stream: Stream) {
    let NodeLogSource::Output(services) = source else { return stream.finish().await.unwrap() };
    let Some(scope) = services.first() else { return stream.finish().await.unwrap() };

    let mut lines = Vec::from_iter(scope.current.iter().copied().flat_map(log_lines));
    lines.retain(|line| selection.pattern.as_ref().is_none_or(|pattern| line.text.contains(&pattern.text)));
    lines.retain(|line| selection.since.is_none_or(|since| line.at >= since));
    lines.sort_by_key(|line| line.at);
    let records = Vec::from_iter(lines.into_iter().map(|LogLine { at, replica, node, stream, text }| LogRecord {
        at,
        service: Some(scope.service.clone()),
        replica: Some(replica),
        node,
        stream,
        text,
        role: RecordRole::Match,
        starts_group: false,
        request: None,
    }));
    stream.send(&NodeLogItem::Records(records)).await.unwrap();

    match scope.service.service.as_str() {
        "cut" => stream.respond(&"not an item").await.unwrap(),
        "torn" => stream.respond(&NodeLogItem::Failed { reason: "too many open files".to_owned() }).await.unwrap(),
        _ => stream.finish().await.unwrap(),
    }
}

/// Accepts the transfer of a volume to this node, but never completes it. Every volume measures one byte.
async fn handle_transfer(rpc: TransferRpc, mut stream: Stream) {
    if matches!(rpc, TransferRpc::Prepare { .. }) {
        stream.respond(&TransferReply::Prepared { locations: SortedMap::new(), free_bytes: 1 << 40 }).await.unwrap();
    } else if matches!(rpc, TransferRpc::Measure(_)) {
        stream.respond(&TransferReply::Measured { bytes: 1 }).await.unwrap();
    } else if matches!(rpc, TransferRpc::Receive(_)) {
        stream.closed().await;
    } else {
        stream.finish().await.unwrap();
    }
}

/// An HTTP response.
pub struct HttpResponse {
    pub status: u16,
    pub body: String,
}

impl HttpResponse {
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|_| panic!("no JSON: {}", self.body))
    }
}

pub async fn http(node: &Node, token: Option<&Token>, method: &str, path: &str, body: &str) -> HttpResponse {
    http_with(node, token, method, path, body, None).await
}

/// Like [`http`], but sends `media` as both the `Content-Type` and the `Accept` header.
pub async fn http_with(
    node: &Node,
    token: Option<&Token>,
    method: &str,
    path: &str,
    body: &str,
    media: Option<&str>,
) -> HttpResponse {
    let (response, is_complete) = http_allow_incomplete(node, token, method, path, body, media).await;
    assert!(is_complete, "the body is incomplete: {}", response.body);
    response
}

/// Like [`http_with`], but the server may abort the body. Also returns whether the body was complete.
pub async fn http_allow_incomplete(
    node: &Node,
    token: Option<&Token>,
    method: &str,
    path: &str,
    body: &str,
    media: Option<&str>,
) -> (HttpResponse, bool) {
    let exchange = async { read_http(send_http(node, token, method, path, body, media).await).await };
    timeout(WAIT_TIMEOUT, exchange).await.unwrap()
}

/// Like [`http`], but reads the body only if the request fails. A successful response may be a stream that never ends.
pub async fn http_head(node: &Node, token: &Token, method: &str, path: &str, body: &str) -> HttpResponse {
    let response = timeout(WAIT_TIMEOUT, send_http(node, Some(token), method, path, body, None)).await.unwrap();
    if response.status().is_success() {
        return HttpResponse { status: response.status().as_u16(), body: String::new() };
    }
    timeout(WAIT_TIMEOUT, read_http(response)).await.unwrap().0
}

async fn send_http(
    node: &Node,
    token: Option<&Token>,
    method: &str,
    path: &str,
    body: &str,
    media: Option<&str>,
) -> hyper::Response<Incoming> {
    let socket = tokio::net::TcpStream::connect(node.handle.http_address()).await.unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await.unwrap();
    // The connection closes when the response is dropped.
    tokio::spawn(connection);

    let mut request = hyper::Request::builder().method(method).uri(path).header("host", "localhost");
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {}", token.reveal().as_str()));
    }
    if let Some(media) = media {
        request = request.header("content-type", media).header("accept", media);
    }
    let request = request.body(Full::new(Bytes::from(body.to_owned()))).unwrap();
    sender.send_request(request).await.unwrap()
}

/// Returns the response, and whether its body was complete.
async fn read_http(response: hyper::Response<Incoming>) -> (HttpResponse, bool) {
    let status = response.status().as_u16();
    let mut body = response.into_body();
    let mut bytes = Vec::new();
    let is_complete = loop {
        match body.frame().await {
            Some(Ok(frame)) => bytes.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Some(Err(_)) => break false,
            None => break true,
        }
    };
    (HttpResponse { status, body: String::from_utf8(bytes).unwrap() }, is_complete)
}

/// The path and content of every file under a directory.
pub fn read_files(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => files.extend(read_files(&path)),
            false => files.push((path.clone(), std::fs::read(&path).unwrap())),
        }
    }
    files
}

/// Asserts that the response has this status, and that its body contains the text.
#[track_caller]
pub fn expect_response(response: &HttpResponse, status: u16, text: &str) {
    assert!(response.status == status && response.body.contains(text), "{}: {}", response.status, response.body);
}
