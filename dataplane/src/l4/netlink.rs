//! Requests to the kernel's routing netlink interface.

use std::io::{self, Read as _, Write as _};

use rustix::net::{AddressFamily, SocketType};

/// `NLM_F_REQUEST | NLM_F_DUMP`.
pub const WHOLE_LIST: u16 = 0x301;
/// `NLM_F_REQUEST | NLM_F_ACK`.
pub const ACKNOWLEDGE: u16 = 0x5;
/// The same with `NLM_F_CREATE | NLM_F_EXCL`.
pub const CREATE: u16 = 0x605;
/// The same with `NLM_F_CREATE | NLM_F_REPLACE`.
pub const REPLACE: u16 = 0x505;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const HEADER: usize = 16;
/// The kernel fills at most this much at once.
const BUFFER: usize = 64 << 10;

/// Asks the kernel, and calls `each` with every part of its answer.
pub fn ask(request: u16, flags: u16, content: &[u8], mut each: impl FnMut(&[u8])) -> io::Result<()> {
    let domain = socket2::Domain::from(i32::from(AddressFamily::NETLINK.as_raw()));
    let kind = socket2::Type::from(SocketType::RAW.as_raw() as i32);
    let mut socket = socket2::Socket::new(domain, kind, None)?;
    let mut question = Vec::new();
    question.extend_from_slice(&((HEADER + content.len()) as u32).to_ne_bytes());
    question.extend_from_slice(&request.to_ne_bytes());
    question.extend_from_slice(&flags.to_ne_bytes());
    question.resize(HEADER, 0);
    question.extend_from_slice(content);
    socket.write_all(&question)?;
    let mut buffer = vec![0; BUFFER];
    loop {
        let length = socket.read(&mut buffer)?;
        let mut rest = &buffer[..length];
        while rest.len() >= HEADER {
            let (length, answer) = (number(rest) as usize, u16::from_ne_bytes([rest[4], rest[5]]));
            let Some(message) = rest.get(HEADER..length) else { return Err(io::ErrorKind::InvalidData.into()) };
            match answer {
                NLMSG_DONE => return Ok(()),
                // An error of 0 says that it is done.
                NLMSG_ERROR if number(message) == 0 => return Ok(()),
                NLMSG_ERROR => return Err(io::Error::from_raw_os_error(-(number(message) as i32))),
                _ => each(message),
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Types and values of a list of attributes.
pub struct Attributes<'a>(pub &'a [u8]);

impl<'a> Iterator for Attributes<'a> {
    type Item = (u16, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let [a, b, c, d, ..] = *self.0 else { return None };
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = self.0.get(4..length)?;
        self.0 = self.0.get(length.next_multiple_of(4)..).unwrap_or_default();
        // The upper bits say how the value is written.
        Some((u16::from_ne_bytes([c, d]) & 0x3fff, value))
    }
}

pub fn number(bytes: &[u8]) -> u32 {
    bytes.first_chunk().map_or(0, |bytes| u32::from_ne_bytes(*bytes))
}

/// Appends an attribute and its padding to a message.
pub fn put_attribute(message: &mut Vec<u8>, kind: u16, value: &[u8]) {
    message.extend((4 + value.len() as u16).to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend(value);
    message.resize(message.len().next_multiple_of(4), 0);
}
