//! `proxy`: forwards a local port to a service over the CLI's connection to the cluster. No port is opened on any node.

use std::io;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::Args;
use orca_model::id::ServiceName;
use orca_model::secret::OpaqueBytes;
use orca_model::spec::{Service, Transport};
use orca_task::SpawnBoxed as _;
use orca_wire::Stream;
use orca_wire::message::agent::{ExecInput, ExecOutput};
use orca_wire::message::call;
use orca_wire::message::client::{Connect, Request};
use orca_wire::stream::Item;
use serde::Serialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::commands::connect_session;
use crate::commands::other_project;
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceArg};
use crate::output::Output;
use crate::output::text::Text;
use crate::session::{ResponseStream, Session};

/// The size of each read from a client.
const CHUNK_BYTES: usize = 64 * 1024;

#[derive(Debug, Clone, Args)]
pub struct ProxyArgs {
    /// Service or replica, as `service`, `project/service` or `service/r12`
    pub service: ServiceArg,
    /// Container port, optionally preceded by a different local port; local port 0 selects a free port [default: the
    /// port of the service]
    #[arg(value_name = "[LOCAL:]PORT")]
    pub ports: Option<ProxyPorts>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProxyPorts {
    pub local: u16,
    pub port: u16,
}

#[derive(Debug, thiserror::Error)]
pub enum ProxyPortsError {
    #[error("`{0}` is not a port")]
    InvalidPort(String),
    #[error("the container port cannot be 0")]
    ZeroContainerPort,
}

impl FromStr for ProxyPorts {
    type Err = ProxyPortsError;

    fn from_str(text: &str) -> Result<ProxyPorts, ProxyPortsError> {
        let (local, port) = text.split_once(':').unwrap_or((text, text));
        match (parse_port(local)?, parse_port(port)?) {
            (_, 0) => Err(ProxyPortsError::ZeroContainerPort),
            (local, port) => Ok(ProxyPorts { local, port }),
        }
    }
}

fn parse_port(text: &str) -> Result<u16, ProxyPortsError> {
    text.parse().map_err(|_| ProxyPortsError::InvalidPort(text.to_owned()))
}

#[derive(Debug, Serialize)]
struct ProxyOutput<'a> {
    service: &'a ServiceName,
    port: u16,
    address: String,
}

pub async fn run(args: ProxyArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let ProxyArgs { service: arg, ports } = args;
    let session = Arc::new(connect_session(global).await?);
    let (service, replica) = session.resolve(&arg).await?;
    other_project::refuse(&session, &arg, &service.project).await?;
    if session.status(Some(service.clone())).await?.services.is_empty() {
        return Err(Failure::new(Exit::NotFound, format!("there is no service {service}"))
            .with_fix("`orca status` lists all services"));
    }

    let ProxyPorts { local, port } = match ports {
        Some(ports) => ports,
        None => declared_ports(&service, &session.call(call::Spec { service: service.clone() }).await?.spec)?,
    };

    let bound = match TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await {
        // A port such as 80 needs root. A port that is in use remains an error, because a client would reach the local
        // server on it instead of the service.
        Err(error) if ports.is_none() && error.kind() == io::ErrorKind::PermissionDenied => {
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await
        }
        bound => bound,
    };
    let listener = bound.map_err(|error| {
        Failure::general(format!("cannot listen on local port {local}"))
            .with_cause(error.to_string())
            .with_fix(format!("choose another port: orca proxy {service} 0:{port}"))
    })?;
    let address = listener.local_addr().map_err(|error| Failure::general(error.to_string()))?.to_string();
    output
        .print_notice(&Text::plain(format!("Forwarding {address} to port {port} of {service}. Press Ctrl-C to stop.")));
    if output.json {
        output.print_json("proxy", &ProxyOutput { service: &service, port, address });
    }

    let interrupted = tokio::signal::ctrl_c();
    tokio::pin!(interrupted);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            _ = &mut interrupted => return Ok(Exit::Interrupted.into()),
            accepted = listener.accept() => match accepted {
                Ok((client, _)) => {
                    let target = Connect { service: service.clone(), replica, port, accepts_raw: true };
                    connections.spawn_boxed(relay(Arc::clone(&session), client, target));
                }
                Err(error) => return Err(Failure::general("cannot accept connections").with_cause(error.to_string())),
            },
            Some(result) = connections.join_next() => match result {
                Ok(Ok(())) => {}
                // The next connection may succeed, because the replica may be about to start.
                Ok(Err(failure)) => {
                    let reason = failure.causes.first().map_or_else(String::new, |reason| format!(": {reason}"));
                    output.print_notice(&Text::plain(format!("a connection failed: {}{reason}", failure.message)));
                }
                Err(panicked) => return Err(Failure::general(panicked.to_string())),
            },
        }
    }
}

/// The TCP port that the service declares, as both the local port and the container port.
fn declared_ports(name: &ServiceName, spec: &Service) -> Result<ProxyPorts, Failure> {
    if spec.is_module() {
        return Err(Failure::invalid_input(format!("{name} is a Wasm module, so it has no container to connect to"))
            .with_fix(format!("use one of its URLs: orca status {name}")));
    }

    match spec.main_port() {
        Some((port, Transport::Tcp)) => Ok(ProxyPorts { local: port, port }),
        Some((_, Transport::Udp)) | None => Err(Failure::invalid_input(format!("{name} declares no TCP port"))
            .with_fix(format!("specify the container port: orca proxy {name} PORT"))),
    }
}

/// Relays one connection until the service closes it or the client disconnects.
async fn relay(session: Arc<Session>, client: TcpStream, target: Connect) -> Result<(), Failure> {
    let mut stream = session.stream(&Request::Connect(target)).await?;
    stream.allow_long_pauses();
    let Stream { mut sender, receiver } = stream;
    let mut responses = ResponseStream::new(receiver);
    // The service has already chosen the size of its writes. On failure, small ones are only delayed.
    let _ = client.set_nodelay(true);
    let (mut reader, mut writer) = client.into_split();
    let node_accepts_raw = AtomicBool::new(false);

    let client_to_service = async {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            // After an error, the client has disconnected and expects no response.
            let Ok(length) = reader.read(&mut chunk).await else { return };
            let sent = match &chunk[..length] {
                [] => sender.send(&ExecInput::End).await,
                bytes if node_accepts_raw.load(Ordering::Relaxed) => sender.send_bytes(bytes).await,
                bytes => sender.send(&ExecInput::Bytes(OpaqueBytes(bytes.to_vec()))).await,
            };
            if sent.is_err() || length == 0 {
                // The other direction reports a broken stream.
                let _ = sender.finish().await;
                return std::future::pending().await;
            }
        }
    };

    let service_to_client = async {
        loop {
            let bytes = match responses.next_item::<ExecOutput>().await.map_err(|error| error.into_failure(&session))? {
                Some(Item::Bytes(bytes)) => {
                    node_accepts_raw.store(true, Ordering::Relaxed);
                    bytes
                }
                Some(Item::Message(ExecOutput::Stdout(bytes) | ExecOutput::Stderr(bytes))) => bytes.0.into(),
                Some(Item::Message(ExecOutput::Exit { .. })) | None => return Ok(()),
                Some(Item::Message(ExecOutput::Failed { reason })) => {
                    return Err(Failure::general("the service did not accept the connection").with_cause(reason));
                }
            };
            if writer.write_all(&bytes).await.is_err() {
                return Ok(());
            }
        }
    };

    tokio::select! {
        () = client_to_service => Ok(()),
        result = service_to_client => result,
    }
}

#[cfg(test)]
mod tests {
    use orca_config::toml::{SourceFile, project};

    use super::*;

    fn default_port(keys: &str) -> Result<u16, String> {
        let name: ServiceName = "shop/db".parse().unwrap();
        let file = SourceFile { name: "service.toml".to_owned(), text: format!("[[service]]\nname = 'db'\n{keys}") };
        let project = project(&file, &name.project).unwrap();
        let ports = declared_ports(&name, &project.services[&name.service]);
        ports.map(|ports| ports.port).map_err(|failure| failure.message.clone())
    }

    #[test]
    fn the_default_port_is_the_tcp_port_that_the_service_declares() {
        assert_eq!(default_port("image = 'a'\nport = 5432"), Ok(5432));
        assert_eq!(default_port("image = 'a'\nexpose = ['15432:5432/tcp']"), Ok(5432));

        for keys in ["image = 'a'", "image = 'a'\nexpose = ['53/udp']"] {
            assert_eq!(default_port(keys).unwrap_err(), "shop/db declares no TCP port");
        }
        assert!(default_port("module = './a.wasm'").unwrap_err().contains("is a Wasm module"));
    }
}
