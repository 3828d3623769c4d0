//! Both ends of a WebSocket for `bench/proxy.sh`: an echo server, and clients that each send a message and await its
//! echo before sending the next. One thread per connection is sufficient, because only the proxy between them is
//! measured.

#![expect(clippy::print_stdout, reason = "the count is what it is run for")]

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// The size of one read by the server.
const READ_BYTES: usize = 64 << 10;
/// The key and its response are the example from RFC 6455, 1.3.
const REQUEST: &str = "GET /ws HTTP/1.1\r\nHost: bench\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
const RESPONSE: &str = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
const PLAIN_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
const HTTP_HEAD_BYTES_MAX: usize = 4096;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["serve", address] => serve(address.parse()?)?,
        ["load", address, connections, seconds, bytes] => {
            let deadline = Instant::now() + Duration::from_secs(seconds.parse()?);
            println!("{}", load(address.parse()?, connections.parse()?, deadline, bytes.parse()?)?);
        }
        _ => return Err("usage: websocket serve ADDRESS | websocket load ADDRESS CONNECTIONS SECONDS BYTES".into()),
    }
    Ok(())
}

fn serve(address: SocketAddr) -> io::Result<()> {
    for stream in TcpListener::bind(address)?.incoming() {
        let stream = stream?;
        std::thread::spawn(move || echo(stream));
    }
    Ok(())
}

fn echo(mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let head = read_head(&mut stream)?.to_ascii_lowercase();
    if !head.contains("upgrade: websocket") {
        return stream.write_all(PLAIN_RESPONSE.as_bytes());
    }
    stream.write_all(RESPONSE.as_bytes())?;

    let mut bytes = vec![0; READ_BYTES];
    loop {
        match stream.read(&mut bytes)? {
            0 => return Ok(()),
            read => stream.write_all(&bytes[..read])?,
        }
    }
}

/// Returns the number of round trips on all connections.
fn load(address: SocketAddr, connections: usize, deadline: Instant, bytes: u16) -> io::Result<u64> {
    let clients: Vec<_> =
        (0..connections).map(|_| std::thread::spawn(move || exchange(address, deadline, bytes))).collect();
    clients.into_iter().map(|client| client.join().expect("a client does not panic")).sum()
}

fn exchange(address: SocketAddr, deadline: Instant, bytes: u16) -> io::Result<u64> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.write_all(REQUEST.as_bytes())?;
    let head = read_head(&mut stream)?;
    if !head.starts_with("HTTP/1.1 101 ") {
        return Err(io::Error::other(format!("no upgrade: {head}")));
    }

    let frame = frame(bytes);
    let mut echoed = vec![0; frame.len()];
    let mut messages = 0;
    while Instant::now() < deadline {
        stream.write_all(&frame)?;
        stream.read_exact(&mut echoed)?;
        messages += 1;
    }
    Ok(messages)
}

/// A client frame of this total length: final, text, masked with zeros.
fn frame(bytes: u16) -> Vec<u8> {
    let mut frame = match bytes {
        0..=131 => vec![0x81, 0x80 | bytes.saturating_sub(6) as u8],
        _ => {
            let [high, low] = (bytes - 8).to_be_bytes();
            vec![0x81, 0x80 | 126, high, low]
        }
    };
    frame.extend([0; 4]);
    frame.resize(usize::from(bytes).max(frame.len()), b'x');
    frame
}

/// Reads byte by byte to avoid consuming data after the head. This happens only once.
fn read_head(stream: &mut TcpStream) -> io::Result<String> {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == HTTP_HEAD_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        stream.read_exact(&mut byte)?;
        head.push(byte[0]);
    }
    String::from_utf8(head).map_err(io::Error::other)
}
