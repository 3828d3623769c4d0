//! The options of `http_load load`.

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddr};

use crate::Result;

/// The response bodies that the replica has prepared.
pub const BODY_SIZES: [usize; 4] = [0, 1 << 10, 100 << 10, 1 << 20];
/// The number of consecutive client addresses, which fit into a /16.
const SOURCE_COUNT: u32 = 60_000;
/// HPACK needs more than one byte for a longer length.
const HEADER_BYTES_MAX: usize = 126;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Http1,
    Http2,
    WebSocket,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Handshake {
    Full,
    Resumed,
}

#[derive(Debug)]
pub struct Workload {
    pub proxy: SocketAddr,
    pub protocol: Protocol,
    pub tls: Option<Handshake>,
    /// Each client uses one connection at a time.
    pub clients: usize,
    /// Concurrent requests on an HTTP/2 connection.
    pub streams: usize,
    /// If set, every exchange has a new connection, and a client keeps this many earlier ones open.
    pub reconnect: Option<usize>,
    /// The length of a request body, or of a WebSocket frame.
    pub request_bytes: usize,
    pub response_bytes: usize,
    pub headers: Vec<(String, String)>,
    /// If set, every connection comes from the next address after this one.
    first_source: Option<Ipv4Addr>,
    source_index: Cell<u32>,
}

impl Workload {
    pub fn parse(proxy: &str, options: &[&str]) -> Result<Workload> {
        let mut workload = Workload {
            proxy: proxy.parse()?,
            protocol: Protocol::Http1,
            tls: None,
            clients: 64,
            streams: 1,
            reconnect: None,
            request_bytes: 0,
            response_bytes: 1024,
            headers: Vec::new(),
            first_source: None,
            source_index: Cell::new(0),
        };
        for option in options {
            workload.set(option).map_err(|error| format!("invalid option `{option}`: {error}"))?;
        }

        if workload.clients == 0 || workload.streams == 0 {
            return Err("`clients` and `streams` must be at least 1".into());
        }
        if !BODY_SIZES.contains(&workload.response_bytes) {
            return Err(format!("`response` must be one of {BODY_SIZES:?}").into());
        }
        Ok(workload)
    }

    fn set(&mut self, option: &str) -> Result<()> {
        match option.split_once('=').ok_or("expected KEY=VALUE")? {
            ("protocol", "http1") => self.protocol = Protocol::Http1,
            ("protocol", "http2") => self.protocol = Protocol::Http2,
            ("protocol", "websocket") => self.protocol = Protocol::WebSocket,
            ("tls", "full") => self.tls = Some(Handshake::Full),
            ("tls", "resumed") => self.tls = Some(Handshake::Resumed),
            ("clients", count) => self.clients = count.parse()?,
            ("streams", count) => self.streams = count.parse()?,
            ("reconnect", count) => self.reconnect = Some(count.parse()?),
            ("request", bytes) => self.request_bytes = bytes.parse::<u32>()? as usize,
            ("response", bytes) => self.response_bytes = bytes.parse()?,
            ("sources", first) => self.first_source = Some(first.parse()?),
            ("header", header) if header.len() <= HEADER_BYTES_MAX => {
                let (name, value) = header.split_once(": ").ok_or("expected NAME: VALUE")?;
                self.headers.push((name.to_owned(), value.to_owned()));
            }
            _ => return Err("the key or its value is not supported".into()),
        }
        Ok(())
    }

    /// The address from which to open the next connection, unless the kernel selects it.
    pub fn next_source(&self) -> Option<Ipv4Addr> {
        let index = self.source_index.replace((self.source_index.get() + 1) % SOURCE_COUNT);
        self.first_source.map(|first| Ipv4Addr::from_bits(first.to_bits().wrapping_add(index)))
    }
}
