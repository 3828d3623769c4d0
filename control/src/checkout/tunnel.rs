//! A loopback `CONNECT` proxy with one destination. Git before 2.37 cannot be given the IP address of a host, and its
//! own DNS lookup could return a private address after Orca has checked a public one. The proxy does not terminate TLS.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use orca_task::SpawnBoxed as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// The connection limit. It is more than the five concurrent requests that Git sends by default.
const CONNECTIONS_MAX: usize = 16;
/// The size limit for a request head. Git's `CONNECT` request has about 100 bytes.
const HEAD_BYTES_MAX: usize = 4096;

/// The proxy for one fetch.
#[derive(Debug)]
pub struct Tunnel {
    listener: TcpListener,
    destination: SocketAddr,
}

impl Tunnel {
    pub async fn open(destination: SocketAddr) -> io::Result<Tunnel> {
        Ok(Tunnel { listener: TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?, destination })
    }

    /// The address for Git's `http.proxy`.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Relays connections until it is dropped, or a connection cannot be established.
    pub async fn run(self) -> io::Error {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((client, _)) => {
                        connections.spawn_boxed(relay(client, self.destination));
                    }
                    Err(error) => return error,
                },
                Some(result) = connections.join_next() => {
                    if let Ok(Err(error)) = result {
                        return error;
                    }
                }
            }
        }
    }
}

/// Ignores the host that the client requests. Fails only if the destination is unreachable.
async fn relay(mut client: TcpStream, destination: SocketAddr) -> io::Result<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        match client.read_u8().await {
            Ok(byte) if head.len() < HEAD_BYTES_MAX => head.push(byte),
            Ok(_) | Err(_) => return Ok(()),
        }
    }

    let mut host = TcpStream::connect(destination).await?;
    if client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.is_ok() {
        // Git reports an interrupted connection itself.
        let _ = copy_bidirectional(&mut client, &mut host).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_reaches_the_checked_address_regardless_of_the_requested_host() {
        let host = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let tunnel = Tunnel::open(host.local_addr().unwrap()).await.unwrap();
        let mut client = TcpStream::connect(tunnel.address().unwrap()).await.unwrap();
        let running = tokio::spawn(tunnel.run());

        client.write_all(b"CONNECT git.invalid:443 HTTP/1.1\r\n\r\n?").await.unwrap();
        let (mut server, _) = host.accept().await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), b'?');
        server.write_all(b"!").await.unwrap();
        drop(server);

        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert_eq!(response, "HTTP/1.1 200 OK\r\n\r\n!");
        running.abort();
    }
}
