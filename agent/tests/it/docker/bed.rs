//! An isolated test environment in the real engine: a private cluster label and project, removed afterwards.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use orca_agent::docker::{Config, ContainerEvent, Docker, Events, UnsealError, socket_from_environment};
use orca_cluster::reconciler::{ActionResult, RuntimeEvent};
use orca_model::collections::SortedMap;
use orca_model::desired::{Container, DesiredPhase, DesiredReplica, Workload};
use orca_model::id::{Label, ReplicaId, Revision, ServiceName};
use orca_model::report::replica::Cause;
use orca_model::resource::Resources;
use orca_model::secret::SecretName;
use orca_model::spec::{Deploy, HostAccess, SecretsAs, Strategy};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::{JoinHandle, JoinSet};
use zeroize::Zeroizing;

/// The timeout for any wait in a test, allowing for a machine under load.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub struct TestBed {
    pub docker: Docker,
    pub config: Config,
    pub project: Label,
}

impl TestBed {
    pub fn new(name: &str) -> TestBed {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let cluster = format!("test-{name}-{}-{number}", std::process::id());
        let project = Label::new(&cluster).unwrap();
        let config = Config {
            socket: socket_from_environment(),
            cluster,
            runtime_directory: "/run/orca-test".into(),
            state_directories: vec![],
            restore_journal: Default::default(),
        };

        assert!(
            run("docker", &["version", "--format", "{{.Server.Version}}"]).is_ok(),
            "cannot reach a Docker engine; `cargo xtask test` starts one and builds the images"
        );
        TestBed { docker: Docker::new(config.clone()), config, project }
    }

    /// A replica of the test service with default settings.
    pub fn desired(&self) -> DesiredReplica {
        DesiredReplica {
            is_udp_only: false,
            service: ServiceName::new(self.project.clone(), Label::new("web").unwrap()),
            revision: Revision(1),
            phase: DesiredPhase::Run,
            attach_timeout: None,
            has_private_output: false,
            input: None,
            workload: Workload::Container(Container {
                image: "orca-test/app:1".to_owned(),
                digest: None,
                pull: false,
                previous_image: None,
                image_user: None,
                registry: None,
                cluster_login: None,
                command: vec![],
                content: None,
                awaits_digest: false,
                secrets_as: SecretsAs::Env,
                volumes: vec![],
                mounts: SortedMap::new(),
                host: HostAccess::default(),
                init: None,
                options: Default::default(),
                gpus: Vec::new(),
                wal: None,
                postgres: None,
            }),
            port: Some(8080),
            env: SortedMap::new(),
            secrets: SortedMap::new(),
            resources: Resources::default(),
            liveness: None,
            readiness: None,
            startup_request: None,
            probe_timeouts: Default::default(),
            depends_on: Default::default(),
            shutdown_step: None,
            runs: SortedMap::new(),
            deploy: Deploy {
                strategy: Strategy::Rolling,
                max_unavailable: 0,
                max_surge: 1,
                ready_timeout: Duration::from_secs(60),
                drain_timeout: Duration::from_secs(10),
                websocket_drain: Deploy::WEBSOCKET_DRAIN,
                hold: Deploy::REQUEST_HOLD_TIMEOUT,
                stop_grace: Duration::from_secs(10),
                auto_promote: None,
                min_healthy: None,
                port_wait: None,
                start_interval: None,
            },
        }
    }

    /// The default replica after `change`, which also receives the environment variables to fill in.
    pub fn desired_with<'a>(
        &self,
        change: impl FnOnce(&mut DesiredReplica, &mut SortedMap<&'a str, &'a str>),
    ) -> DesiredReplica {
        let mut desired = self.desired();
        let mut env = SortedMap::new();
        change(&mut desired, &mut env);
        desired.env = env.into_iter().map(|(name, text)| (name.to_owned(), text.parse().unwrap())).collect();
        desired
    }

    /// Returns the image's ID, its digest, and whether it was pulled.
    pub async fn fetch(&self, desired: &DesiredReplica) -> Result<(String, Option<String>, bool), Cause> {
        match self.docker.images().fetch(desired, &unseal, |_| {}).await {
            ActionResult::Fetched { image, digest, pulled } => Ok((image, digest, pulled.is_some())),
            ActionResult::Failed(cause) => Err(cause),
            other => panic!("{other:?}"),
        }
    }

    pub async fn create(&self, replica: ReplicaId, desired: &DesiredReplica) -> ActionResult {
        let (image, _, _) = self.fetch(desired).await.unwrap();
        self.docker.containers().create(replica, desired, &image, &[], &unseal).await
    }

    pub async fn start(&self, replica: ReplicaId, desired: &DesiredReplica) -> ActionResult {
        self.docker.containers().start(replica, desired, &unseal).await
    }

    /// Starts a replica and returns its address.
    pub async fn create_and_start(&self, replica: ReplicaId, desired: &DesiredReplica) -> std::net::SocketAddr {
        assert_eq!(self.create(replica, desired).await, ActionResult::Created);
        match self.start(replica, desired).await {
            ActionResult::Started { address, .. } => address.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    /// The name of the replica's container.
    pub fn container(&self, replica: ReplicaId) -> String {
        format!("orca-{}-web-{replica}", self.project)
    }

    pub fn inspect(&self, replica: ReplicaId) -> String {
        run("docker", &["inspect", &self.container(replica)]).unwrap()
    }

    /// A client of the same environment that connects through a [`Relay`]. `respond` receives the head of a request,
    /// and returns a raw HTTP response, or `None` to forward the request to the engine.
    pub fn with_relay(&self, respond: impl Fn(&str) -> Option<String> + Send + Sync + 'static) -> (Docker, Relay) {
        let directory = tempfile::tempdir().unwrap();
        let mut config = self.config.clone();
        config.socket = directory.path().join("docker.sock");
        let mut relay = Relay::start(&config.socket, &self.config.socket, respond);
        relay.directory = Some(directory);
        (Docker::new(config), relay)
    }

    pub fn network_exists(&self) -> bool {
        run("docker", &["network", "inspect", &format!("orca-{}", self.project)]).is_ok()
    }
}

impl Drop for TestBed {
    /// Cleans up after a failed test, because the engine supports only a few networks.
    fn drop(&mut self) {
        // Secret files are written here if the runtime directory is not on a tmpfs. The 0 is root's user ID.
        let _ = std::fs::remove_dir_all(format!("/dev/shm/orca-0/{}", self.config.cluster));

        // Containers are removed first, because they use the networks and the volumes.
        let label = format!("label=orca.cluster={}", self.config.cluster);
        for (list, remove) in [
            (&["ps", "--all", "--quiet"][..], &["rm", "--force", "--volumes"][..]),
            (&["network", "ls", "--quiet"], &["network", "rm"]),
            (&["volume", "ls", "--quiet"], &["volume", "rm", "--force"]),
        ] {
            let found = run("docker", &[list, &["--filter", &label]].concat()).unwrap_or_default();
            for id in found.lines() {
                let _ = run("docker", &[remove, &[id]].concat());
            }
        }
        orca_tests::docker::remove_image_tags(&self.config.cluster);
    }
}

/// The value of a secret in these tests: `ORCA-CANARY-` followed by its name, which is easy to search for. Two names
/// simulate failures, and one has the password of the test registry.
pub fn unseal(name: &SecretName) -> Result<Zeroizing<Vec<u8>>, UnsealError> {
    match name.name() {
        "ABSENT" => Err(UnsealError::Absent),
        "DAMAGED" => Err(UnsealError::Undecryptable("it was sealed to another node".to_owned())),
        "REGISTRY_PASSWORD" => Ok(b"p?>~~~???w".to_vec().into()),
        other => Ok(format!("ORCA-CANARY-{other}").into_bytes().into()),
    }
}

/// Waits for an event for which `find` returns a value.
pub async fn wait_for_event<T>(events: &mut Events, mut find: impl FnMut(ContainerEvent) -> Option<T>) -> T {
    let search = async {
        loop {
            if let Some(found) = find(events.next().await) {
                return found;
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, search).await.expect("the event did not arrive in time")
}

pub async fn wait_for_runtime_event(events: &mut Events, is_match: impl Fn(&RuntimeEvent) -> bool) -> RuntimeEvent {
    wait_for_event(events, |container_event| match container_event {
        ContainerEvent::Runtime(event) if is_match(&event) => Some(event),
        _ => None,
    })
    .await
}

/// Returns the standard output of a program, or its standard error if it fails.
pub fn run(program: &str, arguments: &[&str]) -> std::io::Result<String> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output()?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(std::io::Error::other(String::from_utf8_lossy(&output.stderr))),
    }
}

/// Sends a GET request and returns the response body.
pub async fn get(address: std::net::SocketAddr, target: &str) -> std::io::Result<String> {
    let mut stream = tokio::net::TcpStream::connect(address).await?;
    stream.write_all(format!("GET {target} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response.split_once("\r\n\r\n").map_or(String::new(), |(_, body)| body.to_owned()))
}

/// Repeats `attempt` until it succeeds, and panics after [`WAIT_TIMEOUT`].
pub async fn eventually<T, E: std::fmt::Debug>(mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(tokio::time::Instant::now() < deadline, "timed out; last error: {error:?}"),
        }
        tokio::task::yield_now().await;
    }
}

/// A proxy in front of Docker's socket, with which a test simulates failures of the engine. Dropping it breaks all of
/// its connections.
///
/// A test's `respond` function receives the head of each connection's first request. If it returns a response, the
/// relay sends that and then stays silent. Otherwise the connection is forwarded to the engine.
pub struct Relay {
    connections: JoinHandle<()>,
    /// The directory of the socket, if the relay owns it.
    directory: Option<tempfile::TempDir>,
}

impl Relay {
    pub fn start(
        socket: &Path,
        engine_socket: &Path,
        respond: impl Fn(&str) -> Option<String> + Send + Sync + 'static,
    ) -> Relay {
        let _ = std::fs::remove_file(socket);
        let listener = UnixListener::bind(socket).unwrap();
        let engine_socket = engine_socket.to_owned();
        let respond = Arc::new(respond);
        let connections = tokio::spawn(async move {
            let mut tasks = JoinSet::new();
            loop {
                let (client, _) = listener.accept().await.unwrap();
                let engine = UnixStream::connect(&engine_socket).await.unwrap();
                let respond = Arc::clone(&respond);
                // Connection errors are left for the client to detect.
                tasks.spawn(async move { drop(relay_connection(client, engine, &*respond).await) });
            }
        });
        Relay { connections, directory: None }
    }
}

async fn relay_connection(
    mut client: UnixStream,
    mut engine: UnixStream,
    respond: &(impl Fn(&str) -> Option<String> + Sync),
) -> std::io::Result<()> {
    let mut head = Vec::new();
    while !head.windows(4).any(|end| end == b"\r\n\r\n") {
        if client.read_buf(&mut head).await? == 0 {
            return Ok(());
        }
    }

    if let Some(response) = respond(&String::from_utf8_lossy(&head)) {
        client.write_all(response.as_bytes()).await?;
        return std::future::pending().await;
    }

    engine.write_all(&head).await?;
    tokio::io::copy_bidirectional(&mut client, &mut engine).await.map(drop)
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.connections.abort();
    }
}

/// A private image registry on a free port of this machine.
pub struct Registry {
    process: std::process::Child,
    pub address: String,
    _directory: tempfile::TempDir,
}

impl Registry {
    /// Starts a registry that serves the files in `storage`; with `password_hash`, only to the user `reader`.
    pub async fn start(storage: &Path, password_hash: Option<&str>) -> Registry {
        let directory = tempfile::tempdir().unwrap();
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let address = format!("127.0.0.1:{port}");

        let mut config = format!(
            "version: 0.1\nlog: {{level: error}}\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: \"{address}\"}}\n",
            storage.display()
        );
        if let Some(hash) = password_hash {
            let file: PathBuf = directory.path().join("htpasswd");
            std::fs::write(&file, format!("reader:{hash}\n")).unwrap();
            config.push_str(&format!("auth: {{htpasswd: {{realm: test, path: {}}}}}\n", file.display()));
        }
        let file = directory.path().join("config.yml");
        std::fs::write(&file, config).unwrap();

        let mut command = Command::new("docker-registry");
        command.arg("serve").arg(&file).stdout(Stdio::null()).stderr(Stdio::null());
        let process = command.spawn().expect("docker-registry is missing; `cargo xtask test` installs it");
        eventually(async || tokio::net::TcpStream::connect(&address).await).await;
        Registry { process, address, _directory: directory }
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
