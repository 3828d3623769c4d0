//! `relay`: the remote end of a context that connects through `ssh`. It passes datagrams between its standard streams
//! and the servers, until its input ends.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::ExitCode;
use std::sync::Arc;

use orca_wire::endpoint::Datagram;
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;

use crate::commands::exit_success;
use crate::exit::Failure;
use crate::ssh::frame::{self, GREETING};

/// More than the addresses of any cluster's servers.
const SERVERS_MAX: usize = 128;
const QUEUE_LENGTH: usize = 512;
const READ_BUFFER_BYTES: usize = 64 << 10;

pub async fn run() -> Result<ExitCode, Failure> {
    let (responses, mut queue) = mpsc::channel(QUEUE_LENGTH);
    let respond = async {
        let mut stdout = tokio::io::stdout();
        stdout.write_all(GREETING.as_bytes()).await?;
        stdout.flush().await?;
        frame::write_all(&mut queue, &mut stdout).await
    };

    let result = tokio::select! {
        result = respond => result,
        result = forward_input(responses) => result,
    };
    match result {
        Err(error) if !matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe) => {
            Err(Failure::general("the relay failed").with_cause(error.to_string()))
        }
        Ok(()) | Err(_) => exit_success(),
    }
}

/// A datagram that cannot be sent is lost, as on a network. The CLI then tries another server.
async fn forward_input(responses: mpsc::Sender<Datagram>) -> io::Result<()> {
    let mut stdin = BufReader::with_capacity(READ_BUFFER_BYTES, tokio::io::stdin());
    let mut sockets: HashMap<SocketAddr, Arc<UdpSocket>> = HashMap::new();

    loop {
        let Datagram { server, payload } = frame::read(&mut stdin).await?;
        let is_full = sockets.len() >= SERVERS_MAX;
        let socket = match sockets.entry(server) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(_) if is_full => continue,
            Entry::Vacant(entry) => {
                let Ok(socket) = connect(server).await.map(Arc::new) else { continue };
                orca_task::spawn(receive(Arc::clone(&socket), server, responses.clone()));
                entry.insert(socket)
            }
        };
        let _ = socket.send(&payload).await;
    }
}

/// A connected socket receives only from its server.
async fn connect(server: SocketAddr) -> io::Result<UdpSocket> {
    let address = server.ip().to_canonical();
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect((address, server.port())).await?;
    Ok(socket)
}

async fn receive(socket: Arc<UdpSocket>, server: SocketAddr, responses: mpsc::Sender<Datagram>) {
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        // An error reports one ICMP message, such as that of a server that is restarting.
        if let Ok(length) = socket.recv(&mut buffer).await
            && responses.send(Datagram { server, payload: buffer[..length].to_vec() }).await.is_err()
        {
            return;
        }
    }
}
