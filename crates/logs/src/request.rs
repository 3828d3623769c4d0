//! The text of a line in a request log: `GET shop.test /cart 502 0B 12.345ms 203.0.113.7 r12 id=4f1c reason=timeout`.
//! A dash stands for an absent value. Clients choose most fields, so spaces and control characters are percent-encoded.

use orca_model::id::ReplicaId;
use orca_model::time::Timestamp;

use crate::record::{Batch, Source, push_number};

const ABSENT: &str = "-";

/// A request that the proxy served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request<'a> {
    pub method: &'a str,
    pub host: Option<&'a str>,
    /// The path without the query string.
    pub path: &'a str,
    /// Absent if the client disconnected before the response.
    pub status: Option<u16>,
    /// The size of the response body.
    pub bytes: u64,
    pub micros: u64,
    pub client: &'a str,
    pub replica: Option<ReplicaId>,
    pub id: &'a str,
    /// Why the proxy responded instead of a replica, or why the response is incomplete.
    pub reason: Option<&'a str>,
}

impl<'a> Request<'a> {
    /// Parses the text of a line.
    pub fn parse(text: &'a str) -> Option<Request<'a>> {
        let mut fields = text.split(' ');
        Some(Request {
            method: fields.next()?,
            host: Some(fields.next()?).filter(|host| *host != ABSENT),
            path: fields.next()?,
            status: fields.next()?.parse().ok(),
            bytes: fields.next()?.strip_suffix('B')?.parse().ok()?,
            micros: parse_micros(fields.next()?)?,
            client: fields.next()?,
            replica: fields.next()?.parse().ok(),
            id: fields.next()?.strip_prefix("id=")?,
            reason: fields.next().and_then(|reason| reason.strip_prefix("reason=")),
        })
    }

    /// Adds the request to a batch, as a line with the time `at`.
    pub fn push_to(&self, batch: &mut Batch, at: Timestamp) {
        batch.start_record(at, Source::Stdout);
        let bytes = &mut batch.bytes;
        for field in [self.method, self.host.unwrap_or(ABSENT), self.path] {
            push_encoded(bytes, if field.is_empty() { ABSENT } else { field });
            bytes.push(b' ');
        }

        push_optional(bytes, b"", self.status.map(u64::from));
        push_number(bytes, self.bytes);
        bytes.extend_from_slice(b"B ");
        push_number(bytes, self.micros / 1000);
        bytes.push(b'.');
        bytes.extend([100, 10, 1].map(|unit| b'0' + (self.micros / unit % 10) as u8));
        bytes.extend_from_slice(b"ms ");

        push_encoded(bytes, self.client);
        bytes.push(b' ');
        push_optional(bytes, b"r", self.replica.map(|replica| replica.0));
        bytes.extend_from_slice(b"id=");
        push_encoded(bytes, self.id);
        if let Some(reason) = self.reason {
            bytes.extend_from_slice(b" reason=");
            push_encoded(bytes, reason);
        }
        bytes.push(b'\n');
    }
}

fn parse_micros(field: &str) -> Option<u64> {
    let (millis, micros) = field.strip_suffix("ms")?.split_once('.')?;
    millis.parse::<u64>().ok()?.checked_mul(1000)?.checked_add(micros.parse().ok()?)
}

/// Appends a number or a dash, and the space after it.
fn push_optional(bytes: &mut Vec<u8>, prefix: &[u8], number: Option<u64>) {
    match number {
        Some(number) => {
            bytes.extend_from_slice(prefix);
            push_number(bytes, number);
        }
        None => bytes.extend_from_slice(ABSENT.as_bytes()),
    }
    bytes.push(b' ');
}

fn push_encoded(bytes: &mut Vec<u8>, text: &str) {
    // Unlike `all`, a fold has no early exit, so the compiler vectorizes it.
    if text.bytes().fold(true, |is_plain, byte| is_plain & byte.is_ascii_graphic()) {
        return bytes.extend_from_slice(text.as_bytes());
    }

    for byte in text.bytes() {
        match byte.is_ascii_graphic() {
            true => bytes.push(byte),
            false => bytes.extend_from_slice(format!("%{byte:02X}").as_bytes()),
        }
    }
}
