//! HTTP/1.1 messages with a `Content-Length`, and WebSocket frames.

use std::fmt::Write as _;

use httparse::{EMPTY_HEADER, Header, Response, Status};

use crate::Result;
use crate::connection::Connection;
use crate::workload::Workload;

pub const HEADER_COUNT_MAX: usize = 48;
/// The key and its response are the example from RFC 6455, 1.3.
pub const UPGRADE_REQUEST: &[u8] = b"GET /ws HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n\
    Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
pub const UPGRADE_RESPONSE: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\n\
    Upgrade: websocket\r\nSec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";

pub fn request(workload: &Workload) -> Result<Vec<u8>> {
    let method = if workload.request_bytes == 0 { "GET" } else { "POST" };
    let mut head = format!("{method} /{} HTTP/1.1\r\nHost: localhost\r\n", workload.response_bytes);
    for (name, value) in &workload.headers {
        write!(head, "{name}: {value}\r\n")?;
    }
    if workload.request_bytes > 0 {
        write!(head, "Content-Length: {}\r\n", workload.request_bytes)?;
    }
    if workload.reconnect == Some(0) {
        head.push_str("Connection: close\r\n");
    }
    head.push_str("\r\n");

    Ok([head.into_bytes(), vec![b'x'; workload.request_bytes]].concat())
}

/// A final text frame of this total length, masked with zeros.
pub fn websocket_frame(bytes: usize) -> Result<Vec<u8>> {
    let mut frame = match u16::try_from(bytes) {
        Ok(bytes @ 6..=131) => vec![0x81, 0x80 | (bytes - 6) as u8],
        Ok(bytes @ 134..) => [[0x81, 0x80 | 126], (bytes - 8).to_be_bytes()].concat(),
        _ => return Err("a WebSocket frame needs a `request` of 6 to 131, or 134 to 65535 bytes".into()),
    };

    frame.extend([0; 4]);
    frame.resize(bytes, b'x');
    Ok(frame)
}

/// Reads one response, and fails unless it has this status and body length.
pub async fn expect_response(connection: &mut Connection, status: u16, body_bytes: usize) -> Result<()> {
    loop {
        connection.receive().await?;
        if let Some(head_bytes) = check_head(connection.unread(), status, body_bytes)? {
            return Ok(connection.skip(head_bytes + body_bytes).await?);
        }
    }
}

/// Returns the length of the head if it is complete.
fn check_head(bytes: &[u8], status: u16, body_bytes: usize) -> Result<Option<usize>> {
    let mut headers = [EMPTY_HEADER; HEADER_COUNT_MAX];
    let mut response = Response::new(&mut headers);
    let Status::Complete(head_bytes) = response.parse(bytes)? else { return Ok(None) };

    if response.code != Some(status) || content_length(response.headers)? != body_bytes {
        return Err(format!("unexpected response: {:.600}", String::from_utf8_lossy(bytes)).into());
    }
    Ok(Some(head_bytes))
}

pub fn content_length(headers: &[Header<'_>]) -> Result<usize> {
    match headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length")) {
        Some(header) => Ok(str::from_utf8(header.value)?.parse()?),
        None => Ok(0),
    }
}
