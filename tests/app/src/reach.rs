//! Checks which replica a name and port reach over TCP and UDP, and which source address that replica sees.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _, UdpSocket};
use std::thread;
use std::time::Duration;

use crate::sys;

/// How long a target may take before it counts as unreachable.
const TIMEOUT: Duration = Duration::from_secs(2);
const SMALL_DATAGRAM: usize = 64;
/// Needs three fragments.
const LARGE_DATAGRAM: usize = 4000;

/// Responds to each datagram with `VERSION SOURCE`, padded to the datagram's length.
pub fn serve_datagrams(socket: &UdpSocket, version: &str) {
    let mut buffer = [0; LARGE_DATAGRAM];
    while let Ok((length, from)) = socket.recv_from(&mut buffer) {
        let response = format!("{:length$}", format!("{version} {}", from.ip()));
        // The client reports a lost response.
        drop(socket.send_to(response.as_bytes(), from));
    }
}

/// `reach KIND:HOST:PORT…`, where KIND is `tcp`, `udp` or `large-udp`: tries all targets concurrently, and prints a line for
/// each, either `VERSION SOURCE` or `unreachable: ERROR`.
pub fn run(targets: &[String]) {
    thread::scope(|scope| {
        let attempts: Vec<_> = targets.iter().map(|target| scope.spawn(move || reach(target))).collect();
        for attempt in attempts {
            let result = attempt.join().expect("an attempt does not panic");
            let line = result.unwrap_or_else(|error| format!("unreachable: {error}"));
            sys::print(format!("{line}\n").as_bytes());
        }
    });
}

/// `datagrams HOST:PORT`: connects one UDP socket and prints its peer. Then sends a datagram for each line on standard input,
/// and prints the result as `reach` does.
pub fn exchange_repeatedly(host: &str) -> io::Result<()> {
    let socket = connect(host)?;
    sys::print(format!("{}\n", socket.peer_addr()?).as_bytes());
    for _ in io::stdin().lines() {
        let line = exchange(&socket, SMALL_DATAGRAM).unwrap_or_else(|error| format!("unreachable: {error}"));
        sys::print(format!("{line}\n").as_bytes());
    }
    Ok(())
}

fn reach(target: &str) -> io::Result<String> {
    match target.split_once(':') {
        Some(("tcp", host)) => request(host),
        Some(("udp", host)) => exchange(&connect(host)?, SMALL_DATAGRAM),
        Some(("large-udp", host)) => exchange(&connect(host)?, LARGE_DATAGRAM),
        _ => Err(io::Error::other("a target starts with tcp:, udp: or large-udp:")),
    }
}

fn request(host: &str) -> io::Result<String> {
    let address = host.to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?;
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET /source HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (_, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(body.trim().to_owned())
}

fn connect(host: &str) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect(host)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

fn exchange(socket: &UdpSocket, length: usize) -> io::Result<String> {
    let mut buffer = vec![0; length];
    socket.send(&buffer)?;
    let received = socket.recv(&mut buffer)?;
    if received != length {
        return Err(io::Error::other(format!("received {received} of {length} bytes")));
    }
    Ok(String::from_utf8_lossy(&buffer).trim().to_owned())
}
