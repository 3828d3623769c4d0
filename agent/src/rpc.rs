//! Serves the requests that a control node makes for a user, such as logs and exec. Each request has its own stream,
//! and the work is cancelled when the user disconnects.

pub mod attach;
mod copy;
mod log_search;
mod transfer;

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use orca_dataplane::Services;
use orca_logs::{LogName, Logs};
use orca_model::collections::SortedSet;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::secret::OpaqueBytes;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::{
    AgentRpc, DataPlaneSwitched, ExecInput, ExecOutput, ExecRpc, Images, LogLine, LogRead, LogStream, LogsRpc, PastLogs,
};
use orca_wire::message::logs::NodeLogSearch;
use orca_wire::stream::{Item, StreamError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tracing::debug;

use self::attach::Attachments;
use crate::backup;
use crate::disk::DiskMonitor;
use crate::docker::{self, Docker};
use crate::image;
use crate::image::build::Builds;
use crate::log_store::Collector;
use crate::network::bans::BanStore;
use crate::network::expose::ExposedPorts;
use crate::postgres::wal::WalArchiver;

/// The size of one read from a replica.
const CHUNK_SIZE: usize = 64 * 1024;

/// Handles requests from control nodes; cheap to clone.
#[derive(Debug, Clone)]
pub struct RpcHandler {
    pub docker: Docker,
    pub logs: Logs,
    pub collector: Collector,
    pub node: NodeId,
    pub exposed_ports: ExposedPorts,
    pub bans: BanStore,
    pub attachments: Attachments,
    pub builds: Builds,
    pub wal: WalArchiver,
    pub disks: DiskMonitor,
    pub services: Services,
}

impl RpcHandler {
    pub async fn run(self, rpc: AgentRpc, mut stream: Stream) {
        // The client may stop reading while it waits for a pager or for another replica's slower log, so the stream has
        // no stall timeout. The client closes it when it is done.
        stream.allow_long_pauses();
        // A service must not fall asleep while a user works in one of its replicas.
        let _demand = match &rpc {
            AgentRpc::Exec(ExecRpc { replica, .. })
            | AgentRpc::Connect { replica, .. }
            | AgentRpc::CopyFiles { replica, .. } => self.services.begin_replica_demand(*replica),
            _ => None,
        };

        let result = match rpc {
            // A Wasm module has no container, so its lines are only in the log store.
            AgentRpc::Logs(rpc) if rpc.module => self.stored_logs(rpc, stream).await,
            AgentRpc::Logs(rpc) => self.container_logs(rpc, stream).await,
            AgentRpc::PastLogs(service) => self.past_logs(service, stream).await,
            AgentRpc::SearchLogs(request) => Box::pin(self.search_logs(*request, stream)).await,
            AgentRpc::Images(names) => self.images(&names, stream).await,
            AgentRpc::Image(rpc) => Box::pin(image::rpc::serve(&self.docker, rpc, stream)).await,
            AgentRpc::Build(rpc) => Box::pin(self.builds.serve(&self.docker, rpc, stream)).await,
            AgentRpc::Exec(rpc) => self.exec(rpc, stream).await,
            AgentRpc::Connect { replica, port, accepts_raw } => self.connect(replica, port, accepts_raw, stream).await,
            AgentRpc::CopyFiles { replica, operation } => {
                Box::pin(copy::serve(&self.docker, replica, operation, stream)).await
            }
            AgentRpc::Attach { replica, resume_at } => {
                self.attachments.serve(self.docker, replica, self.node, resume_at, stream).await
            }
            AgentRpc::SetDataPlane { on } => self.switch_dataplane(on, stream).await,
            AgentRpc::ListBans => stream.respond(&self.bans.list()).await,
            AgentRpc::ChangeBans(change) => stream.respond(&self.bans.change(change).await).await,
            AgentRpc::Transfer(rpc) => transfer::run(&self.docker, *rpc, stream).await,
            AgentRpc::Backup(rpc) => {
                self.disks.set_repository(rpc.access.repository.directory());
                backup::run(&self.docker, &self.wal, *rpc, stream).await
            }
            AgentRpc::DiskUsage(rpc) => stream.respond(&Box::pin(self.disks.describe(&self.builds, *rpc)).await).await,
            AgentRpc::Update(rpc) => Box::pin(crate::update::serve(rpc, stream)).await,
        };

        if let Err(error) = result {
            debug!(error = error_chain(&error), "a request from a control node was interrupted");
        }
    }

    async fn search_logs(&self, request: NodeLogSearch, stream: Stream) -> Result<(), StreamError> {
        let catch_up = log_search::catch_up(&self.collector, &request.source);
        log_search::serve(&self.logs, catch_up, self.node, &request, stream).await
    }

    /// Sends a replica's lines from the node's log store, which has those of Wasm modules and of removed containers.
    async fn stored_logs(&self, rpc: LogsRpc, mut stream: Stream) -> Result<(), StreamError> {
        let name = LogName::Output(rpc.service);
        let query = orca_logs::Query {
            replicas: [rpc.replica].into(),
            since: rpc.since,
            tail: rpc.tail.map(|tail| usize::try_from(tail).unwrap_or(usize::MAX)),
            ..orca_logs::Query::default()
        };

        // A replica that never printed has no log, which is not an error. An existing log that cannot be read is one.
        let mut lines = match rpc.follow {
            true => self.logs.follow(name, query).boxed(),
            false => self.logs.stream(name, query).boxed(),
        };
        let closed = stream.closed();
        let mut closed = std::pin::pin!(closed);
        loop {
            tokio::select! {
                () = &mut closed => return Ok(()),
                read = lines.next() => match read {
                    Some(Ok(line)) => stream.send(&self.stored_log_line(rpc.replica, line)).await?,
                    Some(Err(error)) => return stream.respond(&log_failure(&error)).await,
                    None => return stream.finish().await,
                },
            }
        }
    }

    fn stored_log_line(&self, replica: ReplicaId, line: orca_logs::Line) -> LogRead {
        let stream = match line.source {
            orca_logs::Source::Stdout => LogStream::Stdout,
            orca_logs::Source::Stderr | orca_logs::Source::Orca | orca_logs::Source::Loss => LogStream::Stderr,
        };
        LogRead::Line(LogLine { at: line.at, replica, node: self.node, stream, text: line.text })
    }

    async fn container_logs(&self, rpc: LogsRpc, mut stream: Stream) -> Result<(), StreamError> {
        let request = docker::LogRequest { since: rpc.since, tail: rpc.tail, follow: rpc.follow };
        let lines = match self.docker.containers().logs(rpc.replica, request).await {
            Ok(lines) => lines,
            // The container was removed, and its lines were saved.
            Err(docker::Error::NoReplica(_)) => return self.stored_logs(rpc, stream).await,
            Err(error) => return finish_log(stream, &error).await,
        };

        let mut lines = std::pin::pin!(lines);
        let closed = stream.closed();
        let mut closed = std::pin::pin!(closed);
        loop {
            let read = tokio::select! {
                () = &mut closed => return Ok(()),
                read = lines.next() => read,
            };
            let read = match read {
                Some(Ok(read)) => read,
                Some(Err(error)) => return finish_log(stream, &error).await,
                None => return stream.finish().await,
            };

            let line = LogLine {
                at: read.at,
                replica: rpc.replica,
                node: self.node,
                stream: match read.source {
                    docker::Source::Stdout => LogStream::Stdout,
                    docker::Source::Stderr => LogStream::Stderr,
                },
                text: read.text,
            };
            stream.send(&LogRead::Line(line)).await?;
        }
    }

    /// Lists the newest replicas of a service that have lines in the node's log store.
    async fn past_logs(&self, service: ServiceName, stream: Stream) -> Result<(), StreamError> {
        let logs = self.logs.clone();
        let listed = match orca_task::spawn_blocking(move || logs.replicas(&service)).await {
            Ok(listed) => listed.map_err(|error| error.to_string()),
            Err(panicked) => Err(panicked.to_string()),
        };
        let response = match listed {
            Ok(replicas) => PastLogs::Found(replicas.into_iter().rev().take(PastLogs::REPLICAS_MAX).collect()),
            Err(reason) => PastLogs::Failed { reason },
        };
        stream.respond(&response).await
    }

    async fn images(&self, names: &SortedSet<String>, stream: Stream) -> Result<(), StreamError> {
        let response = match self.docker.images().find_by_name(names).await {
            Ok(images) => Images::Found(images),
            Err(error) => Images::Failed { reason: error_chain(&error) },
        };
        stream.respond(&response).await
    }

    async fn switch_dataplane(&self, on: bool, stream: Stream) -> Result<(), StreamError> {
        let response = match self.exposed_ports.set_ebpf_enabled(on).await {
            Ok(description) => DataPlaneSwitched::Done { description },
            Err(error) => DataPlaneSwitched::Failed { reason: error.to_string() },
        };
        stream.respond(&response).await
    }

    /// Runs a command in a replica's container, and relays its input and output until it exits.
    async fn exec(&self, rpc: ExecRpc, mut stream: Stream) -> Result<(), StreamError> {
        // If the command cannot start, Docker writes the error to standard output. The filter holds back output that
        // may be such an error until the exit code shows whether it is one.
        let mut filter = docker::StartErrorFilter::new(rpc.terminal.is_some());
        let request = docker::ExecRequest {
            argv: rpc.command,
            terminal: rpc.terminal.map(|size| docker::Size { columns: size.columns, rows: size.rows }),
            stdin: rpc.stdin,
            env: rpc.environment.variables,
            working_directory: rpc.environment.working_directory,
        };
        let started = self.docker.containers().exec_as(rpc.replica, rpc.user, request).await;
        let docker::Exec { control, mut input, mut output } = match started {
            Ok(exec) => exec,
            Err(error) => {
                stream.send(&ExecOutput::Failed { reason: error_chain(&error) }).await?;
                return stream.finish().await;
            }
        };

        let disconnected = stream.closed();
        let Stream { mut sender, mut receiver } = stream;
        let forward_input = async {
            while let Ok(Some(message)) = receiver.next::<ExecInput>().await {
                let written = match message {
                    ExecInput::Bytes(OpaqueBytes(bytes)) => input.write_all(&bytes).await,
                    ExecInput::End => input.shutdown().await,
                    ExecInput::Resize(size) => {
                        // A command that has just exited no longer has a terminal.
                        let _ = control.resize(docker::Size { columns: size.columns, rows: size.rows }).await;
                        Ok(())
                    }
                };
                if written.is_err() {
                    break;
                }
            }
            // Input after the command exits is discarded; the request finishes when the output ends.
            std::future::pending::<()>().await;
        };

        let forward_output = async {
            while let Some(Ok(chunk)) = output.next().await {
                if let Some(chunk) = filter.filter_chunk(chunk) {
                    sender.send(&exec_output(chunk)).await?;
                }
            }

            // If the exit code is unknown, the filter receives 0, so that it releases the held output unchanged.
            let docker_code = control.exit_code().await;
            let (held_output, exit_code) = filter.end(*docker_code.as_ref().unwrap_or(&0));
            if let Some(chunk) = held_output {
                sender.send(&exec_output(chunk)).await?;
            }
            let end = match docker_code {
                Ok(_) => ExecOutput::Exit { code: exit_code },
                Err(error) => ExecOutput::Failed { reason: error_chain(&error) },
            };
            sender.send(&end).await?;
            sender.finish().await
        };

        tokio::select! {
            () = forward_input => Ok(()),
            result = forward_output => result,
            // A command that neither reads nor writes would never notice the disconnect.
            () = disconnected => {
                control.hang_up().await;
                Ok(())
            }
        }
    }

    /// Relays a connection to a replica's port until the replica closes it. It uses the messages of `exec`, with the
    /// replica's data as raw frames or as standard output.
    async fn connect(
        &self,
        replica: ReplicaId,
        port: u16,
        is_raw: bool,
        mut stream: Stream,
    ) -> Result<(), StreamError> {
        const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
        let connected = match self.docker.containers().ip(replica).await {
            Ok(address) => match timeout(CONNECT_TIMEOUT, TcpStream::connect((address, port))).await {
                Ok(connected) => connected.map_err(|error| format!("port {port} of {replica}: {error}")),
                Err(_elapsed) => Err(format!("timed out connecting to port {port} of {replica}")),
            },
            Err(error) => Err(error_chain(&error)),
        };
        let (mut reader, mut writer) = match connected {
            Ok(connected) => {
                // The client has already chosen the size of its writes. On failure, small ones are only delayed.
                let _ = connected.set_nodelay(true);
                connected.into_split()
            }
            Err(reason) => {
                stream.send(&ExecOutput::Failed { reason }).await?;
                return stream.finish().await;
            }
        };

        let disconnected = stream.closed();
        let Stream { mut sender, mut receiver } = stream;
        let forward_input = async {
            while let Ok(Some(item)) = receiver.next_item::<ExecInput>().await {
                let written = match item {
                    Item::Bytes(bytes) => writer.write_all(&bytes).await,
                    Item::Message(ExecInput::Bytes(OpaqueBytes(bytes))) => writer.write_all(&bytes).await,
                    Item::Message(ExecInput::End) => writer.shutdown().await,
                    Item::Message(ExecInput::Resize(_)) => Ok(()),
                };
                if written.is_err() {
                    break;
                }
            }
            // The connection finishes only when the replica closes its side.
            std::future::pending::<()>().await;
        };

        let forward_output = async {
            let mut chunk = vec![0; CHUNK_SIZE];
            while let Ok(length @ 1..) = reader.read(&mut chunk).await {
                match is_raw {
                    true => sender.send_bytes(&chunk[..length]).await?,
                    false => sender.send(&ExecOutput::Stdout(OpaqueBytes(chunk[..length].to_vec()))).await?,
                }
            }
            sender.send(&ExecOutput::Exit { code: 0 }).await?;
            sender.finish().await
        };

        tokio::select! {
            () = forward_input => Ok(()),
            result = forward_output => result,
            () = disconnected => Ok(()),
        }
    }
}

/// Finishes a container's log stream. If the container no longer exists, its log is complete.
async fn finish_log(mut stream: Stream, error: &docker::Error) -> Result<(), StreamError> {
    match error {
        docker::Error::NoReplica(_) => stream.finish().await,
        docker::Error::NotRunning(_)
        | docker::Error::NoEngine(_)
        | docker::Error::Refused(_)
        | docker::Error::LogUnreadable(_) => stream.respond(&log_failure(error)).await,
    }
}

fn log_failure(error: &dyn std::error::Error) -> LogRead {
    LogRead::Failed { reason: error_chain(error) }
}

fn exec_output(output: docker::Output) -> ExecOutput {
    let bytes = OpaqueBytes(Bytes::into(output.bytes));
    match output.source {
        docker::Source::Stdout => ExecOutput::Stdout(bytes),
        docker::Source::Stderr => ExecOutput::Stderr(bytes),
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Duration;

    use orca_model::id::ReplicaId;
    use orca_wire::{Connection, Endpoint, ExpectedPeer, Plane};
    use tempfile::TempDir;
    use tokio::time::timeout;

    use super::*;
    use crate::testing::control_and_agent_endpoints;

    const TIMEOUT: Duration = Duration::from_secs(10);
    const REPLICA: ReplicaId = ReplicaId(7);

    /// A request handler without a Docker engine, and both ends of a stream from a control node to the agent.
    struct Fixture {
        directory: TempDir,
        rpc_handler: RpcHandler,
        control_stream: Stream,
        agent_stream: Stream,
        _connection: (Connection, Endpoint, Endpoint),
    }

    async fn start_fixture() -> Fixture {
        let directory = tempfile::tempdir().unwrap();
        let docker = Docker::new(docker::Config {
            socket: directory.path().join("docker.sock"),
            cluster: "c".to_owned(),
            runtime_directory: PathBuf::new(),
            state_directories: Vec::new(),
            restore_journal: Default::default(),
        });
        let logs = Logs::open(directory.path().join("logs"));

        let (server, mut listener, agent) = control_and_agent_endpoints();
        let dialed = agent.dial(server.local_address().unwrap(), Plane::Agent, ExpectedPeer::Control).await.unwrap();
        let mut control_stream = listener.accept().await.unwrap().open(&()).await.unwrap();
        control_stream.allow_long_pauses();
        let mut agent_stream = dialed.accept().await.unwrap();
        // Consume the empty message with which the stream was opened.
        agent_stream.next_with_timeout::<()>(TIMEOUT).await.unwrap();

        let rpc_handler = RpcHandler {
            services: Services::default(),
            disks: DiskMonitor::new(docker.clone(), std::path::Path::new("")),
            collector: Collector::new(docker.clone(), logs.clone()),
            docker,
            logs,
            node: NodeId(2),
            exposed_ports: ExposedPorts::default(),
            bans: BanStore::default(),
            attachments: Attachments::default(),
            builds: Builds::new(directory.path()),
            wal: WalArchiver::default(),
        };
        Fixture { directory, rpc_handler, control_stream, agent_stream, _connection: (dialed, server, agent) }
    }

    fn logs_request(module: bool, follow: bool) -> AgentRpc {
        let service = "shop/web".parse().unwrap();
        AgentRpc::Logs(LogsRpc { replica: REPLICA, service, module, since: None, tail: None, follow })
    }

    /// Requests the lines that a Wasm module has written so far.
    fn module_logs_request() -> AgentRpc {
        let (module, follow) = (true, false);
        logs_request(module, follow)
    }

    #[tokio::test]
    async fn a_paused_reader_receives_every_line_when_it_resumes() {
        // More than can be in transit without being read.
        const LINES: usize = 4_000;
        let Fixture { directory: _directory, rpc_handler, mut control_stream, mut agent_stream, _connection } =
            start_fixture().await;
        let mut batch = orca_logs::Batch::default();
        (0..LINES).for_each(|_| batch.push(crate::clock::now(), orca_logs::Source::Stdout, &"x".repeat(1_000)));
        rpc_handler.logs.writer(&"shop/web".parse().unwrap(), REPLICA).write(&batch);

        // The handler would exceed this timeout almost immediately if it did not allow long pauses.
        agent_stream.sender.set_stall_timeout(Duration::from_millis(1));
        let mut running = tokio::spawn(rpc_handler.run(module_logs_request(), agent_stream));
        let early = timeout(Duration::from_millis(500), &mut running).await;
        assert!(early.is_err(), "the handler must wait for a paused reader");

        let mut count = 0;
        while control_stream.next::<LogRead>().await.unwrap().is_some() {
            count += 1;
        }
        assert_eq!(count, LINES);
        running.await.unwrap();
    }

    async fn read_all(mut control_stream: Stream) -> Vec<LogRead> {
        let mut lines = Vec::new();
        while let Some(read) = timeout(TIMEOUT, control_stream.next()).await.unwrap().unwrap() {
            lines.push(read);
        }
        lines
    }

    #[tokio::test]
    async fn an_unreadable_log_is_an_error() {
        for (module, follow) in [(true, false), (true, true), (false, false), (false, true)] {
            let Fixture { directory, rpc_handler, control_stream, agent_stream, _connection } = start_fixture().await;
            // A module's log fails because the store is a file, and a container's because Docker's socket is missing.
            std::fs::write(directory.path().join("logs"), "").unwrap();
            rpc_handler.run(logs_request(module, follow), agent_stream).await;
            let read = read_all(control_stream).await;
            let [LogRead::Failed { reason: failed }] = read.as_slice() else { panic!("{read:?}") };
            assert!(failed.contains(if module { "directory" } else { "docker.sock does not exist" }), "{failed}");
        }
    }

    #[tokio::test]
    async fn a_module_that_never_printed_has_an_empty_log() {
        let Fixture { directory: _directory, rpc_handler, control_stream, agent_stream, _connection } =
            start_fixture().await;
        rpc_handler.run(module_logs_request(), agent_stream).await;
        assert_eq!(read_all(control_stream).await, []);
    }
}
