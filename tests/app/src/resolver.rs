//! A DNS server that stands in for the host's resolver.

use std::io;
use std::net::UdpSocket;
use std::thread;
use std::time::Duration;

const HEADER_LENGTH: usize = 12;
const SLOW_NAME: &[u8] = b"\x04slow\x07example\x04test\0";
const DELAY: Duration = Duration::from_millis(2500);
/// The type A and the class IN.
const ADDRESS_QUERY: &[u8] = &[0, 1, 0, 1];
/// The name of the question has the address 192.0.2.7, with a TTL of 0 so that it is not cached.
const RECORD: &[u8] = &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 192, 0, 2, 7];
const NAME_ERROR: u8 = 3;

/// `resolver ADDRESS:PORT`: resolves `slow.example.test` after 2.5 seconds, and reports that no other name exists.
pub fn serve(address: &str) -> io::Result<()> {
    let socket = UdpSocket::bind(address)?;
    let mut buffer = [0; 512];
    loop {
        let (length, from) = socket.recv_from(&mut buffer)?;
        let Some((response, delay)) = respond(&buffer[..length]) else { continue };
        let socket = socket.try_clone()?;
        thread::spawn(move || {
            thread::sleep(delay);
            // The client reports a lost response.
            drop(socket.send_to(&response, from));
        });
    }
}

fn respond(query: &[u8]) -> Option<(Vec<u8>, Duration)> {
    let (header, rest) = query.split_at_checked(HEADER_LENGTH)?;
    let (name, rest) = rest.split_at(rest.iter().position(|byte| *byte == 0)? + 1);
    let kind = rest.get(..ADDRESS_QUERY.len())?;
    let exists = name.eq_ignore_ascii_case(SLOW_NAME);
    let (code, delay) = if exists { (0, DELAY) } else { (NAME_ERROR, Duration::ZERO) };
    let record: &[u8] = if exists && kind == ADDRESS_QUERY { RECORD } else { &[] };

    // An authoritative response with recursion, one question and at most one record.
    let header = [header[0], header[1], 0x85, 0x80 | code, 0, 1, 0, u8::from(!record.is_empty()), 0, 0, 0, 0];
    Some(([header.as_slice(), name, kind, record].concat(), delay))
}
