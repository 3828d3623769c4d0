//! Reads the server name from a ClientHello without consuming it, so that the connection can then be either terminated
//! or relayed unchanged. The message may arrive in several segments and several records.

use std::io;
use std::mem::MaybeUninit;

use rustls::server::Acceptor;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::handshake::{HANDSHAKE_TIME_MAX, HandshakeError};

/// A ClientHello with post-quantum key shares has about 2 KiB. The limit must fit into the socket's receive buffer.
const HELLO_BYTES_MAX: usize = 32 << 10;
/// rustls reads no more than this in one call.
const STEP_BYTES: usize = 4096;

/// The server name in lower case. `None` if there is none, or if the connection does not begin with a valid ClientHello.
pub async fn peek_server_name(stream: &TcpStream) -> Result<Option<String>, HandshakeError> {
    match timeout(HANDSHAKE_TIME_MAX, peek_hello(stream)).await {
        Ok(name) => name.map_err(|_| HandshakeError::Disconnected),
        Err(_) => Err(HandshakeError::TimedOut),
    }
}

async fn peek_hello(stream: &TcpStream) -> io::Result<Option<String>> {
    let mut acceptor = Acceptor::default();
    let mut buffer = Vec::new();
    let mut parsed_bytes = 0;

    while parsed_bytes < HELLO_BYTES_MAX {
        buffer.resize(parsed_bytes + STEP_BYTES, 0);
        let length = stream.peek(&mut buffer).await?;
        let mut unparsed = buffer.get(parsed_bytes..length).unwrap_or_default();
        parsed_bytes += acceptor.read_tls(&mut unparsed)?;

        match acceptor.accept() {
            Ok(Some(accepted)) => return Ok(accepted.client_hello().server_name().map(str::to_ascii_lowercase)),
            Ok(None) => wait_for_more(stream, parsed_bytes).await?,
            // The handshake reports the error to the client.
            Err(_) => break,
        }
    }

    Ok(None)
}

/// Waits until more than `length` bytes are unread. Peeked bytes keep a socket readable, so its readiness is cleared here.
async fn wait_for_more(stream: &TcpStream, length: usize) -> io::Result<()> {
    loop {
        let is_closed = stream.ready(Interest::READABLE).await?.is_read_closed();
        match stream.try_io(Interest::READABLE, || check_for_more(stream, length)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && !is_closed => {}
            result => return result,
        }
    }
}

fn check_for_more(stream: &TcpStream, length: usize) -> io::Result<()> {
    let mut buffer = vec![MaybeUninit::uninit(); length + 1];
    match SockRef::from(stream).peek(&mut buffer)? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        available if available > length => Ok(()),
        _ => Err(io::ErrorKind::WouldBlock.into()),
    }
}
