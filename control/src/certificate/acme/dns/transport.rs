//! Sends one DNS message to a server.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::certificate::acme::error::DnsError;

pub const PORT: u16 = 53;
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const UPDATE_TIMEOUT: Duration = Duration::from_secs(20);

/// The fully qualified form of a name.
pub fn fully_qualified_name(name: &str) -> Result<Name, DnsError> {
    let text = format!("{}.", name.trim_end_matches('.').to_ascii_lowercase());
    Name::from_ascii(text).map_err(|error| DnsError::InvalidName { name: name.to_owned(), error })
}

/// Adds the default port to a server from the settings.
pub fn with_port(server: &str) -> String {
    if server.ends_with(']') || !server.contains(':') { format!("{server}:{PORT}") } else { server.to_owned() }
}

/// Sends a query over UDP, and again over TCP if the response is truncated.
pub async fn query(server: SocketAddr, name: &Name, kind: RecordType) -> io::Result<Message> {
    let mut request = Message::query();
    request.metadata.recursion_desired = true;
    request.add_query(Query::query(name.clone(), kind));
    let bytes = request.to_vec().map_err(io::Error::other)?;

    let local: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((local, 0)).await?;
    socket.connect(server).await?;
    socket.send(&bytes).await?;

    let mut response = vec![0; 4096];
    let length = timeout(QUERY_TIMEOUT, socket.recv(&mut response)).await??;
    let response = response_to(&request, &response[..length])?;
    if response.metadata.truncation {
        return Box::pin(exchange(&server.to_string(), &request)).await;
    }
    Ok(response)
}

/// Sends a message over TCP.
pub async fn exchange(server: &str, request: &Message) -> io::Result<Message> {
    let bytes = request.to_vec().map_err(io::Error::other)?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    let framed = [length.to_be_bytes().as_slice(), bytes.as_slice()].concat();

    let exchange = async {
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(&framed).await?;
        let length = stream.read_u16().await?;
        let mut response = vec![0; usize::from(length)];
        stream.read_exact(&mut response).await?;
        response_to(request, &response)
    };
    timeout(UPDATE_TIMEOUT, exchange).await?
}

fn response_to(request: &Message, bytes: &[u8]) -> io::Result<Message> {
    let response = Message::from_vec(bytes).map_err(io::Error::other)?;
    if response.metadata.id != request.metadata.id {
        return Err(io::Error::other("the response belongs to another request"));
    }
    Ok(response)
}
