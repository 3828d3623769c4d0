//! A minimal HTTP/1.1 server connection. It relies on the proxy in front of it to validate requests.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

/// The time after which an idle connection is closed. It is longer than the proxy's idle timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const HEAD_BYTES_MAX: u64 = 16 << 10;
/// No endpoint uses a request body. A body up to this size is read and discarded.
const BODY_BYTES_MAX: u64 = 64 << 10;

pub struct Request {
    pub method: String,
    pub path: String,
    pub query: String,
    /// The `Sec-WebSocket-Key` header, if the request is a WebSocket handshake.
    pub websocket_key: Option<String>,
}

pub struct Connection {
    pub stream: BufReader<TcpStream>,
}

impl Connection {
    pub fn new(stream: TcpStream) -> io::Result<Connection> {
        stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
        Ok(Connection { stream: BufReader::new(stream) })
    }

    /// Reads the next request. Returns `None` if the client has closed the connection or the request is unusable.
    pub fn read_request(&mut self) -> io::Result<Option<Request>> {
        let mut head = (&mut self.stream).take(HEAD_BYTES_MAX);
        let mut line = String::new();
        head.read_line(&mut line)?;
        let mut words = line.split_whitespace();
        let (Some(method), Some(target)) = (words.next(), words.next()) else { return Ok(None) };
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (method, path, query) = (method.to_owned(), path.to_owned(), query.to_owned());
        let (mut websocket_key, mut length) = (None, 0);
        loop {
            line.clear();
            if head.read_line(&mut line)? == 0 {
                return Ok(None);
            }
            let Some((name, value)) = line.trim_end().split_once(':') else { break };
            match name.to_ascii_lowercase().as_str() {
                "sec-websocket-key" => websocket_key = Some(value.trim().to_owned()),
                "content-length" => length = value.trim().parse().unwrap_or(u64::MAX),
                _ => {}
            }
        }
        if length > BODY_BYTES_MAX {
            return Ok(None);
        }
        io::copy(&mut (&mut self.stream).take(length), &mut io::sink())?;
        Ok(Some(Request { method, path, query, websocket_key }))
    }

    pub fn respond(&mut self, status: u16, content_type: &str, body: &str) -> io::Result<()> {
        let reason = match status {
            200 => "OK",
            201 => "Created",
            404 => "Not Found",
            409 => "Conflict",
            422 => "Unprocessable Content",
            _ => "Service Unavailable",
        };
        let length = body.len();
        let head =
            format!("HTTP/1.1 {status} {reason}\r\ncontent-type: {content_type}\r\ncontent-length: {length}\r\n\r\n");
        self.stream.get_mut().write_all(&[head.as_bytes(), body.as_bytes()].concat())
    }
}
