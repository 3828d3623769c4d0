//! Reaches a cluster through `ssh`. The datagrams of QUIC are sent to `orca relay` on a host, which passes them to the
//! servers. Authentication and encryption stay between the CLI and the server, so the account needs no privileges.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use orca_model::backoff::Backoff;
use orca_wire::endpoint::Datagrams;
use orca_wire::{Access, Endpoint};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::{ChildStdin, ChildStdout, Command};
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::frame::{self, GREETING};
use super::{CONNECTION_FAILED, Destination, SshOptions, connection_failure, last_lines, spawn_failure};
use crate::exit::{Exit, Failure};

/// The search path of a command without a login may lack the directory of `orca node add`.
const REMOTE_COMMAND: &str = "sh -c 'PATH=/usr/local/bin:$PATH exec orca relay'";
/// Ctrl-C reaches `ssh` too, but a command still needs the connection to cancel its work.
const LOCAL_COMMAND: &str = r#"trap '' INT; exec ssh "$@""#;
const DEFAULT_OPTIONS: [&str; 3] = ["Compression=no", "ServerAliveInterval=5", "ServerAliveCountMax=3"];
/// For a host that has an alternative, so that one that is down does not delay every command for long.
const SHORT_TIMEOUT_OPTION: &str = "ConnectTimeout=4";
/// The time for a login without prompts, and for one with them.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
const INTERACTIVE_LOGIN_TIMEOUT: Duration = Duration::from_secs(600);
/// The most output of login scripts that is skipped.
const PREAMBLE_BYTES_MAX: u64 = 1 << 20;
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

/// The hosts that can relay, in the order in which they are tried.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SshRoute {
    pub hosts: Vec<Destination>,
    #[serde(flatten)]
    pub options: SshOptions,
    /// Whether `ssh` must leave the terminal alone.
    #[serde(skip)]
    pub no_prompts: bool,
    /// Clones share the connection, so that a command logs in once.
    #[serde(skip)]
    endpoint: Arc<OnceCell<Endpoint>>,
}

/// The streams of a running `orca relay`. It and `ssh` exit when `input` is closed.
struct Relay {
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl SshRoute {
    /// The paths become absolute, because a saved route is used from other directories.
    pub fn new(hosts: Vec<Destination>, mut options: SshOptions) -> SshRoute {
        for path in [&mut options.ssh_key, &mut options.ssh_config].into_iter().flatten() {
            if path.exists()
                && let Ok(absolute) = std::path::absolute(&path)
            {
                *path = absolute;
            }
        }
        SshRoute { hosts, options, no_prompts: false, endpoint: Arc::default() }
    }

    pub fn host_names(&self) -> Vec<String> {
        self.hosts.iter().cloned().map(String::from).collect()
    }

    /// All callers of one route must pass the same `access`.
    pub async fn endpoint(&self, access: Access) -> Result<Endpoint, Failure> {
        self.endpoint.get_or_try_init(|| self.start_endpoint(access)).await.cloned()
    }

    async fn start_endpoint(&self, access: Access) -> Result<Endpoint, Failure> {
        let is_interactive = !self.no_prompts && io::stderr().is_terminal();
        let relay = self.connect(is_interactive).await?;
        let (endpoint, datagrams) =
            Endpoint::relayed(access).map_err(|error| Failure::from_error(Exit::General, &error))?;

        // The task must not keep the endpoint, whose end stops it.
        orca_task::spawn(SshRoute { endpoint: Arc::default(), ..self.clone() }.forward(relay, datagrams));
        Ok(endpoint)
    }

    /// Connects again after a failure. QUIC repeats the datagrams that were lost, so requests and streams continue.
    async fn forward(self, mut relay: Relay, mut datagrams: Datagrams) {
        let mut backoff = RECONNECT_BACKOFF;
        while let Err(error) = relay.forward(&mut datagrams).await {
            debug!(%error, "lost the SSH connection");
            relay = loop {
                sleep(backoff.next_delay()).await;
                if datagrams.incoming.is_closed() {
                    return;
                }
                match self.connect(false).await {
                    Ok(relay) => break relay,
                    Err(failure) => debug!(%failure, "cannot restore the SSH connection"),
                }
            };
            backoff = RECONNECT_BACKOFF;
        }
    }

    async fn connect(&self, is_interactive: bool) -> Result<Relay, Failure> {
        let mut failures = Vec::new();
        for (index, host) in self.hosts.iter().enumerate() {
            let short_timeout = (index + 1 < self.hosts.len()).then_some(SHORT_TIMEOUT_OPTION);
            let defaults: Vec<&str> = DEFAULT_OPTIONS.into_iter().chain(short_timeout).collect();
            match Box::pin(Relay::start(host, self.options.arguments(host, &defaults, is_interactive), is_interactive))
                .await
            {
                Ok(relay) => return Ok(relay),
                Err(failure) => failures.push(failure),
            }
        }
        Err(Failure::combine(failures).unwrap_or_else(|| Failure::invalid_input("the context lists no SSH host")))
    }
}

impl Relay {
    async fn start(host: &Destination, arguments: Vec<OsString>, is_interactive: bool) -> Result<Relay, Failure> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", LOCAL_COMMAND, "sh"]);
        command.args(arguments).arg(REMOTE_COMMAND);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(spawn_failure)?;
        let input = child.stdin.take().expect("standard input is piped");
        let mut output = BufReader::new(child.stdout.take().expect("standard output is piped"));
        let messages = orca_task::spawn(child.wait_with_output());

        let limit = if is_interactive { INTERACTIVE_LOGIN_TIMEOUT } else { LOGIN_TIMEOUT };
        let login = async {
            if skip_to_greeting(&mut output).await {
                return Ok(Relay { input, output });
            }
            drop((input, output));
            Err(messages.await.ok().and_then(Result::ok))
        };
        match timeout(limit, login).await {
            Ok(Ok(relay)) => Ok(relay),
            Ok(Err(Some(exited))) => Err(exit_failure(host, &exited)),
            Ok(Err(None)) | Err(_) => Err(connection_failure(host).with_cause("the login did not complete in time")),
        }
    }

    /// Returns without an error when the endpoint has been dropped.
    async fn forward(self, datagrams: &mut Datagrams) -> io::Result<()> {
        let Relay { mut input, mut output } = self;
        let Datagrams { outgoing, incoming } = datagrams;
        let receive = async {
            loop {
                // Sending notices that the endpoint is gone, after its last datagrams.
                let _ = incoming.send(frame::read(&mut output).await?).await;
            }
        };
        tokio::select! {
            result = frame::write_all(outgoing, &mut input) => result,
            result = receive => result,
        }
    }
}

async fn skip_to_greeting(output: &mut BufReader<ChildStdout>) -> bool {
    let mut preamble = output.take(PREAMBLE_BYTES_MAX);
    let mut text = Vec::new();
    while !text.ends_with(GREETING.as_bytes()) {
        if !matches!(preamble.read_until(b'\n', &mut text).await, Ok(1..)) {
            return false;
        }
    }
    true
}

fn exit_failure(host: &Destination, exited: &std::process::Output) -> Failure {
    let failure = match exited.status.code() {
        Some(CONNECTION_FAILED) | None => connection_failure(host),
        Some(_) => Failure::new(Exit::Unreachable, format!("cannot run `orca relay` on {host}"))
            .with_fix("this machine needs `ssh`, and the account on the host needs a shell and Orca 0.2 or later"),
    };
    last_lines(&String::from_utf8_lossy(&exited.stderr)).into_iter().fold(failure, Failure::with_cause)
}
