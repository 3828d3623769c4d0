//! A server process for a test, and the CLI and HTTP clients that use it.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, SystemTime};

use orca_model::network::MESH_PORTS;
use orca_model::time::Timestamp;
use orca_wire::identity::Identity;
use serde_json::Value;
use tempfile::TempDir;

use super::isolation::{isolated_command, scratch_directory};
use super::load::Target;
use super::process::{CommandOutput, RunningCommand};
use super::wait::{wait_for, wait_until};

/// The time for a server to report that it is healthy, or why it is not.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// A stopping server first lets requests finish, for at most ten seconds.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const ROLLOUT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Lines of a server's log shown when a test fails.
const LOG_LINES_SHOWN: usize = 150;
const PORT_PROXY: u16 = 8080;
/// Above the ports of all proxies, and below the ephemeral ones.
const PORT_CONTROL: u16 = 20_000;
/// The default of `min_healthy_secs`. Tests set it to 0, because it would delay each of their deploys.
pub const MIN_HEALTHY_VARIABLE: &str = "ORCA_MIN_HEALTHY_SECS";
/// Selects epoll or io_uring for the proxy. Nodes and machines inherit it from the tests.
pub const PROXY_IO_VARIABLE: &str = "ORCA_PROXY_IO";

/// The settings of a node. The default suits most tests.
#[derive(Debug, Clone, Default)]
pub struct NodeSetup {
    /// Additional environment variables for the server, such as `ORCA_LOG`.
    pub env: Vec<(String, String)>,
    /// More arguments for `orca server`.
    pub arguments: Vec<String>,
    /// The data directory, instead of one beside the node's other files.
    pub data_dir: Option<PathBuf>,
    /// The node name; `n1` by default.
    pub name: Option<String>,
    /// The binary of the server and the CLI, instead of [`orca_binary`].
    pub binary: Option<PathBuf>,
}

/// A server with a data directory, addresses, a project and contexts of its own.
#[derive(Debug)]
pub struct Node {
    setup: NodeSetup,
    directory: TempDir,
    address: IpAddr,
    /// The ports of the proxy and of the control plane.
    ports: (u16, u16),
    project: String,
    process: Option<Child>,
    /// The admin token from the first start.
    token: Option<String>,
}

/// The binary under test, as built by `cargo xtask test`.
pub fn orca_binary() -> PathBuf {
    let configured = std::env::var_os("ORCA_TEST_BINARY").map(PathBuf::from);
    // The test binary is `target/debug/deps/it-…`.
    let next_to_test_binary = || Some(std::env::current_exe().ok()?.parent()?.parent()?.join("orca"));
    let path = configured.or_else(next_to_test_binary).filter(|path| path.is_file());
    path.expect("there is no `orca` to test: run `cargo xtask test`, or `cargo build --package orca` first")
}

impl Node {
    /// Bootstraps a single-node cluster and waits until it responds.
    #[track_caller]
    pub fn start() -> Node {
        Node::start_with(NodeSetup::default())
    }

    #[track_caller]
    pub fn start_with(setup: NodeSetup) -> Node {
        let mut node = Node::prepare(setup);
        node.boot();
        node
    }

    /// Joins another node to the cluster with its own token, and waits until it is listed as alive. `options` holds extra
    /// arguments for `orca join`, such as `--agent`.
    #[track_caller]
    pub fn join(&self, name: &str, options: &[&str]) -> Node {
        self.join_with(NodeSetup { name: Some(name.to_owned()), ..NodeSetup::default() }, options)
    }

    /// Like `join`, for a node with these settings.
    #[track_caller]
    pub fn join_with(&self, setup: NodeSetup, options: &[&str]) -> Node {
        let name = setup.name.clone().expect("a joining node needs its own name");
        let mut node = Node::prepare(setup);
        node.project = self.project.clone();
        node.token = self.token.clone();

        let token = self.json(&["token", "create", "--join"])["token"].as_str().unwrap().to_owned();
        let contexts = fs::read_to_string(self.contexts_file()).unwrap();
        let own_contexts = contexts.replace(&self.control_address().to_string(), &node.control_address().to_string());
        let context = if options.contains(&"--agent") { contexts } else { own_contexts };
        write_private(&node.contexts_file(), &context);

        for entry in fs::read_dir(self.directory().join("identities")).unwrap() {
            let identity = entry.unwrap().path();
            let copy = node.directory().join("identities").join(identity.file_name().unwrap());
            fs::create_dir_all(&copy).unwrap();
            write_private(&copy.join("identity.pem"), &fs::read_to_string(identity.join("identity.pem")).unwrap());
        }

        let leader = self.control_address().to_string();
        let mut command = node.command();
        command.args(["join", &leader, "--token", &token]).args(options).args(node.server_arguments());
        node.process = Some(node.start_logged(command));
        wait_until(&format!("{name} among the nodes"), START_TIMEOUT, || {
            if let Some(status) = node.process.as_mut().unwrap().try_wait().unwrap() {
                panic!("{name} ended with {status}: {}", tail(&node.log()));
            }
            let nodes = self.json(&["nodes"]);
            let mut listed = nodes["nodes"].as_array().unwrap().iter();
            listed.any(|node| node["name"] == name && node["condition"] == "alive")
        });

        node
    }

    /// Prepares a node without starting its process.
    pub fn prepare(setup: NodeSetup) -> Node {
        static NODES: AtomicU16 = AtomicU16::new(0);
        let number = NODES.fetch_add(1, Ordering::Relaxed);
        // Each test process has its own loopback address, and each node its own ports, so tests cannot collide with
        // each other or with client connections. A process id has at most 22 bits.
        let address = Ipv4Addr::from_bits(0x7f80_0000 | std::process::id()).into();
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();

        // Process ids are reused, so the name must not collide with the leftovers of a killed test.
        let project = format!("it-{:x}-{:x}-{number}", std::process::id(), now & 0xffff);
        let directory = scratch_directory("orca-test-node-");

        // The mesh ports follow that of the control plane. After a handover, a node uses more than the first.
        let ports = (PORT_PROXY + number, PORT_CONTROL + (1 + MESH_PORTS) * number);
        Node { setup, directory, address, ports, project, process: None, token: None }
    }

    /// The project of a service file that names none.
    pub fn project(&self) -> &str {
        &self.project
    }

    /// A scratch directory for the test.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn data_dir(&self) -> PathBuf {
        self.setup.data_dir.clone().unwrap_or_else(|| self.directory().join("data"))
    }

    /// The file with the unseal key, which is beside the data directory and never in it.
    pub fn unseal_key(&self) -> PathBuf {
        let mut name = self.data_dir().file_name().unwrap().to_owned();
        name.push(".unseal-key");
        self.data_dir().with_file_name(name)
    }

    /// The file to which the first start writes the admin token when its output is unattended.
    pub fn token_file(&self) -> PathBuf {
        self.data_dir().join("admin").join("token")
    }

    pub fn contexts_file(&self) -> PathBuf {
        self.directory().join("contexts.toml")
    }

    pub fn proxy_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.ports.0)
    }

    /// The address of the API, for both UDP and TCP.
    pub fn control_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.ports.1)
    }

    pub fn token(&self) -> &str {
        self.token.as_deref().expect("the first start wrote the token")
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("the server runs").id()
    }

    /// A target for the load generator. `web` is reached as `web.test`, the domain that [`container_toml`] and
    /// [`module_toml`] give it.
    pub fn target(&self, service: &str) -> Target {
        Target { address: self.proxy_address(), host: format!("{service}.test"), path: "/version".to_owned() }
    }

    /// Everything the servers of this node have logged.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    fn log_file(&self) -> PathBuf {
        self.directory().join("server.log")
    }

    /// Sets an environment variable for the processes that are started from now on.
    pub fn set_env(&mut self, name: &str, value: &str) {
        self.setup.env.push((name.to_owned(), value.to_owned()));
    }

    /// Starts the server and waits until it responds.
    #[track_caller]
    pub fn boot(&mut self) -> Duration {
        self.spawn();
        let description = format!("health of the server at {}", self.control_address());
        let elapsed = wait_until(&description, START_TIMEOUT, || {
            if let Some(status) = self.process.as_mut().unwrap().try_wait().unwrap() {
                panic!("the server ended with {status}: {}", tail(&self.log()));
            }
            self.is_healthy()
        });

        if self.token.is_none() {
            let read_token = || fs::read_to_string(self.token_file()).ok().map(|text| text.trim().to_owned());
            self.token = Some(wait_for("the administrator's token", START_TIMEOUT, read_token).0);
        }

        elapsed
    }

    /// Starts the server without waiting.
    pub fn spawn(&mut self) {
        assert!(self.process.is_none(), "the server runs already");
        self.start_server(&[]);
    }

    /// Starts a successor without waiting for it, and returns the predecessor.
    pub fn spawn_successor(&mut self) -> Child {
        let predecessor = self.process.take().expect("the server runs");
        self.start_server(&["--take-over"]);
        predecessor
    }

    fn start_server(&mut self, extra: &[&str]) {
        let mut command = self.server_command();
        command.args(extra);
        self.process = Some(self.start_logged(command));
    }

    fn start_logged(&self, mut command: Command) -> Child {
        let log = File::options().create(true).append(true).open(self.log_file()).unwrap();
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        command.spawn().unwrap()
    }

    /// `orca server` as this node runs it.
    pub fn server_command(&self) -> Command {
        let mut command = self.command();
        command.arg("server").args(self.server_arguments());
        command
    }

    fn server_arguments(&self) -> Vec<String> {
        let name = self.setup.name.as_deref().unwrap_or("n1");
        let data = self.data_dir().display().to_string();
        let proxy = self.proxy_address().to_string();
        let control = self.control_address().to_string();
        let standard = ["--data-dir", &data, "--name", name, "--http", &proxy, "--listen", &control].map(str::to_owned);
        standard.into_iter().chain(self.setup.arguments.iter().cloned()).collect()
    }

    /// Runs a second server with this node's settings, and expects it to exit.
    #[track_caller]
    pub fn run_server_until_exit(&self) -> CommandOutput {
        RunningCommand::start(self.server_command(), b"").wait()
    }

    pub fn is_healthy(&self) -> bool {
        matches!(request(self.control_address(), "GET", "/api/v1/health", &[], b""), Ok(response) if response.status == 200)
    }

    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| process.try_wait().unwrap().is_none())
    }

    /// Sends SIGKILL if the server is still running, and waits for its exit.
    pub fn kill9(&mut self) {
        let mut process = self.process.take().expect("the server runs");
        process.kill().unwrap();
        process.wait().unwrap();
    }

    /// Sends SIGTERM and waits for the exit.
    #[track_caller]
    pub fn terminate(&mut self) -> Duration {
        let mut process = self.process.take().expect("the server runs");
        signal(process.id(), "TERM");
        wait_for("the server's end after SIGTERM", STOP_TIMEOUT, || process.try_wait().unwrap()).1
    }

    /// Hands the sockets over to a new server process, and returns how long the predecessor took to exit.
    #[track_caller]
    pub fn hand_over(&mut self) -> Duration {
        let mut predecessor = self.spawn_successor();
        let elapsed = wait_for("the end of the predecessor", STOP_TIMEOUT, || predecessor.try_wait().unwrap()).1;
        wait_until("health of the successor", START_TIMEOUT, || self.is_healthy());
        assert!(self.is_running(), "the successor ended: {}", tail(&self.log()));
        elapsed
    }

    /// Starts a successor and waits until it serves. Returns the predecessor, which exits when its requests have
    /// finished.
    #[track_caller]
    pub fn start_successor(&mut self) -> Child {
        let predecessor = self.process.take().expect("the server runs");
        let before = self.takeover_count();
        self.start_server(&["--take-over"]);
        wait_until("a successor that serves", START_TIMEOUT, || self.takeover_count() > before);
        wait_until("health of the successor", START_TIMEOUT, || self.is_healthy());
        predecessor
    }

    /// How often a server of this node has taken over from a predecessor.
    fn takeover_count(&self) -> usize {
        self.log().matches("took over from").count()
    }

    /// An `orca` command with this node's contexts, and only the environment variables that a shell needs.
    pub fn command(&self) -> Command {
        let binary = self.setup.binary.clone().unwrap_or_else(orca_binary);
        let mut command = isolated_command(&binary, self.directory());
        command.current_dir(self.directory()).env("ORCA_CONTEXT", self.contexts_file()).env(MIN_HEALTHY_VARIABLE, "0");

        command.envs(self.setup.env.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Runs `orca …` to completion.
    #[track_caller]
    pub fn orca(&self, arguments: &[&str]) -> CommandOutput {
        self.start_orca(arguments).wait()
    }

    #[track_caller]
    pub fn orca_with_input(&self, arguments: &[&str], input: &str) -> CommandOutput {
        self.start_orca_with_input(arguments, input).wait()
    }

    /// Starts `orca …`.
    pub fn start_orca(&self, arguments: &[&str]) -> RunningCommand {
        self.start_orca_with_input(arguments, "")
    }

    pub fn start_orca_with_input(&self, arguments: &[&str], input: &str) -> RunningCommand {
        let mut command = self.command();
        command.args(arguments);
        RunningCommand::start(command, input.as_bytes())
    }

    /// The one result of `orca … --json`, which must succeed.
    #[track_caller]
    pub fn json(&self, arguments: &[&str]) -> Value {
        self.orca(&[arguments, &["--json"]].concat()).assert_success().json()
    }

    /// All results of `orca … --json`, which must succeed.
    #[track_caller]
    pub fn json_lines(&self, arguments: &[&str]) -> Vec<Value> {
        self.orca(&[arguments, &["--json"]].concat()).assert_success().json_lines()
    }

    /// Writes a service file for this node's project, unless the file names another.
    pub fn write(&self, toml: &str) -> PathBuf {
        static FILES: AtomicU16 = AtomicU16::new(0);
        let text = if toml.trim_start().starts_with("project") {
            toml.to_owned()
        } else {
            format!("project = \"{}\"\n{toml}", self.project)
        };

        let directory = self.directory().join(format!("files-{}", FILES.fetch_add(1, Ordering::Relaxed)));
        fs::create_dir_all(&directory).unwrap();
        let file = directory.join("service.toml");
        fs::write(&file, text).unwrap();
        file
    }

    /// Deploys these services and waits until they have settled.
    #[track_caller]
    pub fn deploy(&self, toml: &str) -> CommandOutput {
        self.deploy_with(toml, &[])
    }

    #[track_caller]
    pub fn deploy_with(&self, toml: &str, arguments: &[&str]) -> CommandOutput {
        self.start_deploy(toml, arguments).wait()
    }

    pub fn start_deploy(&self, toml: &str, arguments: &[&str]) -> RunningCommand {
        let file = self.write(toml);
        self.start_orca(&[&["deploy", "-y", "-f", file.to_str().unwrap()], arguments].concat())
    }

    /// Qualifies `service` with the project, which is unambiguous. Commands have to look up a bare name.
    pub fn qualified_name(&self, service: &str) -> String {
        format!("{}/{service}", self.project)
    }

    #[track_caller]
    pub fn set_secret(&self, name: &str, value: &str) {
        self.orca_with_input(&["secrets", "set", name, "--project", &self.project], value).assert_success();
    }

    /// A service's entry in `orca status --json`; null if it does not exist.
    #[track_caller]
    pub fn status(&self, service: &str) -> Value {
        let status = self.json(&["status"]);
        let name = self.qualified_name(service);
        let services = status["services"].as_array().unwrap_or_else(|| panic!("no services in {status}"));
        services.iter().find(|service| service["name"] == *name).cloned().unwrap_or(Value::Null)
    }

    /// The output of `orca history --json` for a service.
    #[track_caller]
    pub fn history(&self, service: &str) -> Value {
        self.json(&["history", &self.qualified_name(service)])
    }

    /// The receipt of the service's last rollout: the record of its outcome and its effect on traffic.
    #[track_caller]
    pub fn last_receipt(&self, service: &str) -> Value {
        let history = self.history(service);
        let receipts = history["receipts"].as_array().unwrap_or_else(|| panic!("no receipts in {history}"));
        receipts.last().unwrap_or_else(|| panic!("no receipt in {history}")).clone()
    }

    /// GET through the proxy.
    pub fn get(&self, service: &str, path: &str) -> io::Result<HttpResponse> {
        request(self.proxy_address(), "GET", path, &[("host", &format!("{service}.test"))], b"")
    }

    /// The body of a service's 200 response for this path.
    #[track_caller]
    pub fn get_body(&self, service: &str, path: &str) -> String {
        let response = self.get(service, path).unwrap_or_else(|error| panic!("GET {path} of {service}: {error}"));
        assert_eq!(response.status, 200, "GET {path} of {service}: {}", response.body);
        response.body
    }

    /// The HTTP API, with the administrator's token.
    #[track_caller]
    pub fn api(&self, method: &str, path: &str, body: &str) -> HttpResponse {
        self.api_as(self.token(), method, path, body)
    }

    #[track_caller]
    pub fn api_as(&self, token: &str, method: &str, path: &str, body: &str) -> HttpResponse {
        let bearer = format!("Bearer {token}");
        let kind = if body.trim_start().starts_with('{') { "application/json" } else { "application/toml" };
        let fields = [("authorization", bearer.as_str()), ("content-type", kind)];
        let response = request(self.control_address(), method, path, &fields, body.as_bytes());
        response.unwrap_or_else(|error| panic!("{method} {path}: {error}"))
    }

    /// A service's value of a metric, summed over all other labels.
    #[track_caller]
    pub fn metric(&self, name: &str, service: &str) -> u64 {
        let page = self.api("GET", "/metrics", "");
        assert_eq!(page.status, 200, "{}", page.body);
        let label = format!("project=\"{}\",service=\"{service}\"", self.project);
        let samples = page.body.lines().filter(|line| line.starts_with(name) && line.contains(&label));
        let values = samples.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap());
        values.sum()
    }
}

impl Drop for Node {
    /// Cleans up even if the test failed, because an engine supports only a few networks.
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            // The process may have exited already.
            drop(process.kill());
            drop(process.wait());
        }

        if std::thread::panicking() {
            let log = tail(&self.log());
            // A closed standard error cannot be reported.
            drop(writeln!(io::stderr(), "--- the log of {} ({})\n{log}", self.project, self.control_address()));
        }

        if orca_tests::docker::has_engine() {
            remove_docker_objects(&self.project);
            if let Ok(identity) = Identity::load(&self.data_dir().join("node"), None, Timestamp(0)) {
                orca_tests::docker::remove_image_tags(&identity.cluster().to_string());
            }
        }

        // A node's pinned kernel objects outlive it. Their path in the BPF file system contains the checksum of the
        // agent's directory.
        let number = crc32c::crc32c(self.data_dir().join("agent").as_os_str().as_encoded_bytes());
        // Most nodes have pinned nothing.
        drop(fs::remove_dir_all(format!("/sys/fs/bpf/orca/{number:08x}-direct")));
    }
}

/// Removes all engine objects with this name.
fn remove_docker_objects(project: &str) {
    let name = format!("name=orca-{project}");
    for (list, remove) in [
        (&["ps", "--all", "--quiet"][..], &["rm", "--force", "--volumes"][..]),
        (&["network", "ls", "--quiet"], &["network", "rm"]),
        (&["volume", "ls", "--quiet"], &["volume", "rm", "--force"]),
    ] {
        let found = docker_ignoring_errors(&[list, &["--filter", &name]].concat());
        let found: Vec<&str> = found.lines().collect();
        if !found.is_empty() {
            docker_ignoring_errors(&[remove, &found].concat());
        }
    }
}

fn docker_ignoring_errors(arguments: &[&str]) -> String {
    let output = Command::new("docker").args(arguments).stderr(Stdio::null()).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

/// Writes a file that only its owner may read.
fn write_private(path: &Path, text: &str) {
    use std::os::unix::fs::OpenOptionsExt as _;
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path).unwrap();
    file.write_all(text.as_bytes()).unwrap();
}

pub fn signal(pid: u32, name: &str) {
    let status = Command::new("kill").args(["-s", name, &pid.to_string()]).status().unwrap();
    assert!(status.success(), "cannot send {name} to {pid}");
}

fn tail(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n")
}

/// The response to one request.
#[derive(Debug, Clone)]
pub struct HttpResponse {
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl HttpResponse {
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }
}

/// Sends one request on its own connection. Uses HTTP/1.0, so that the response ends when the connection closes.
pub fn request(
    to: SocketAddr,
    method: &str,
    path: &str,
    fields: &[(&str, &str)],
    body: &[u8],
) -> io::Result<HttpResponse> {
    let mut stream = TcpStream::connect(to)?;
    // With `wait=true`, the response follows a whole rollout.
    let timeout = if path.contains("wait=true") { ROLLOUT_RESPONSE_TIMEOUT } else { RESPONSE_TIMEOUT };
    stream.set_read_timeout(Some(timeout))?;
    let mut head = format!("{method} {path} HTTP/1.0\r\nconnection: close\r\ncontent-length: {}\r\n", body.len());
    if !fields.iter().any(|(name, _)| *name == "host") {
        head.push_str(&format!("host: {to}\r\n"));
    }

    fields.iter().for_each(|(name, value)| head.push_str(&format!("{name}: {value}\r\n")));
    stream.write_all(&[head.as_bytes(), b"\r\n", body].concat())?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;

    let truncated = || io::Error::new(io::ErrorKind::UnexpectedEof, "the answer has no head");
    let end = bytes.windows(4).position(|window| window == b"\r\n\r\n").ok_or_else(truncated)?;
    let head = String::from_utf8_lossy(&bytes[..end]).into_owned();
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or_else(truncated)?;
    Ok(HttpResponse { status, head, body: String::from_utf8_lossy(&bytes[end + 4..]).into_owned() })
}

/// The TOML of a service with `orca-test/app:VERSION`, reached as `NAME.test`. `extra` is more TOML for the service:
/// first its keys, then its tables.
pub fn container_toml(name: &str, version: &str, extra: &str) -> String {
    format!(
        "[[service]]\nname = \"{name}\"\nimage = \"orca-test/app:{version}\"\nport = 8080\ndomain = \"{name}.test\"\n\
         routes = [\"/*\"]\nhealth = \"/healthz\"\n{extra}\n"
    )
}

/// The TOML of a service that runs the Wasm component at `path`.
pub fn module_toml(name: &str, path: &Path, extra: &str) -> String {
    let path = path.display();
    format!(
        "[[service]]\nname = \"{name}\"\nmodule = \"{path}\"\ndomain = \"{name}.test\"\nroutes = [\"/*\"]\n{extra}\n"
    )
}

/// Like `module_toml`, for the scriptable component `tests/fixtures/probe`. It responds to `/version` with its variable
/// `VERSION`.
pub fn probe_module_toml(name: &str, extra: &str) -> String {
    module_toml(name, &Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/probe.wasm"), extra)
}
