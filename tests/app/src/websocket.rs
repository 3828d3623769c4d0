//! RFC 6455, server side: echoes every message, responds to pings and closes on request.

use std::io::{self, Write as _};
use std::net::TcpStream;

use crate::http::{Reader, Request, field};
use crate::sha1::sha1;

/// Appended to the client's key before hashing (RFC 6455, section 1.3).
const HANDSHAKE_GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

pub fn serve(mut stream: &TcpStream, reader: &mut Reader<'_>, request: &Request) -> io::Result<()> {
    let Some(key) = field(&request.head, "sec-websocket-key") else {
        return stream.write_all(
            b"HTTP/1.1 426 Upgrade Required\r\nupgrade: websocket\r\ncontent-length: 0\r\nconnection: close\r\n\r\n",
        );
    };

    let accept = base64(&sha1(format!("{key}{HANDSHAKE_GUID}").as_bytes()));
    let head = "HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\n";
    stream.write_all(format!("{head}sec-websocket-accept: {accept}\r\n\r\n").as_bytes())?;
    loop {
        let header = reader.read_bytes(2)?;
        let first_byte = header[0];
        let opcode = header[0] & 0x0f;
        let length = match header[1] & 0x7f {
            126 => u64::from(u16::from_be_bytes(to_array(&reader.read_bytes(2)?))),
            127 => u64::from_be_bytes(to_array(&reader.read_bytes(8)?)),
            short => u64::from(short),
        };

        let mask: [u8; 4] = if header[1] & 0x80 == 0 { [0; 4] } else { to_array(&reader.read_bytes(4)?) };
        let mut payload = reader.read_bytes(length)?;
        payload.iter_mut().zip(mask.iter().cycle()).for_each(|(byte, mask)| *byte ^= mask);
        match opcode {
            CLOSE => return write_frame(stream, 0x80 | CLOSE, &payload),
            PING => write_frame(stream, 0x80 | PONG, &payload)?,
            PONG => {}
            _ => write_frame(stream, first_byte, &payload)?,
        }
    }
}

/// Sends a close frame with status 1001, which means that the server is stopping.
pub fn send_going_away(stream: &TcpStream) -> io::Result<()> {
    write_frame(stream, 0x80 | CLOSE, &1001u16.to_be_bytes())
}

fn write_frame(mut stream: &TcpStream, first_byte: u8, payload: &[u8]) -> io::Result<()> {
    let mut bytes = vec![first_byte];
    match payload.len() {
        short @ 0..126 => bytes.push(short as u8),
        medium @ 126..65536 => {
            bytes.push(126);
            bytes.extend((medium as u16).to_be_bytes());
        }
        long => {
            bytes.push(127);
            bytes.extend((long as u64).to_be_bytes());
        }
    }

    bytes.extend(payload);
    stream.write_all(&bytes)
}

fn to_array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    bytes.try_into().expect("exactly N bytes were read")
}

fn base64(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::new();
    for group in bytes.chunks(3) {
        let bits = group.iter().fold(0u32, |bits, byte| bits << 8 | u32::from(*byte)) << (8 * (3 - group.len()));
        for position in 0..4 {
            let character = char::from(ALPHABET[(bits >> (18 - 6 * position) & 63) as usize]);
            text.push(if position <= group.len() { character } else { '=' });
        }
    }

    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_accept_key_matches_the_example_in_rfc_6455() {
        let accept_key = base64(&sha1(format!("dGhlIHNhbXBsZSBub25jZQ=={HANDSHAKE_GUID}").as_bytes()));
        assert_eq!(accept_key, "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
