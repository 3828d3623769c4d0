//! The client side of HTTP/2 (RFC 9113), for GET requests.
//!
//! Response headers are not decoded, so that the client costs little beside the proxy. The length of the body
//! distinguishes the replica's response from an error page.

use std::time::Instant;

use crate::Result;
use crate::connection::Connection;
use crate::workload::Workload;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD_BYTES: usize = 9;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// No server push, and a stream window of 6 MiB, which exceeds every response.
const CLIENT_SETTINGS: [u8; 12] = [0, 2, 0, 0, 0, 0, 0, 4, 0, 0x60, 0, 0];
const CONNECTION_WINDOW: u32 = 15 << 20;
/// The index of the newest entry in HPACK's dynamic table (RFC 7541, 2.3.3).
const FIRST_DYNAMIC_INDEX: u8 = 62;

pub struct Session {
    output: Vec<u8>,
    /// The header block of the first request, which fills the dynamic table.
    first_headers: Vec<u8>,
    later_headers: Vec<u8>,
    next_stream: u32,
    /// The ID of each open stream, and the body bytes that it has received.
    streams: Vec<(u32, usize)>,
    window_used: u32,
}

struct Frame<'a> {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: &'a [u8],
}

impl Session {
    pub fn new(workload: &Workload) -> Session {
        let mut output = PREFACE.to_vec();
        Frame { kind: SETTINGS, flags: 0, stream: 0, payload: &CLIENT_SETTINGS }.write(&mut output);
        Frame { kind: WINDOW_UPDATE, flags: 0, stream: 0, payload: &CONNECTION_WINDOW.to_be_bytes() }
            .write(&mut output);

        // GET, https, and a path that is not indexed.
        let start = [vec![0x82, 0x87, 0x04], literal(&format!("/{}", workload.response_bytes))].concat();
        let mut first_headers = [start.clone(), vec![0x41], literal("localhost")].concat();
        for (name, value) in &workload.headers {
            first_headers.extend([vec![0x40], literal(name), literal(value)].concat());
        }
        let indexes = (0..=workload.headers.len() as u8).rev().map(|age| 0x80 | (FIRST_DYNAMIC_INDEX + age));
        let later_headers = start.into_iter().chain(indexes).collect();

        Session { output, first_headers, later_headers, next_stream: 1, streams: Vec::new(), window_used: 0 }
    }

    /// Opens the workload's number of streams, and replaces each finished one until the deadline. Returns the number
    /// of responses.
    pub async fn exchange(
        &mut self,
        connection: &mut Connection,
        workload: &Workload,
        deadline: Instant,
    ) -> Result<usize> {
        let mut count = 0;
        loop {
            if count == 0 || Instant::now() < deadline {
                count += workload.streams - self.streams.len();
                (self.streams.len()..workload.streams).for_each(|_| self.open_stream());
            }
            if !self.output.is_empty() {
                connection.send(&self.output).await?;
                self.output.clear();
            }
            if self.streams.is_empty() {
                return Ok(count);
            }

            connection.receive().await?;
            while let Some(frame) = Frame::parse(connection.unread()) {
                self.handle(&frame, workload.response_bytes)?;
                connection.consume(FRAME_HEAD_BYTES + frame.payload.len());
            }
        }
    }

    fn open_stream(&mut self) {
        let stream = self.next_stream;
        let payload = if stream == 1 { &self.first_headers } else { &self.later_headers };
        Frame { kind: HEADERS, flags: END_STREAM | END_HEADERS, stream, payload }.write(&mut self.output);
        self.streams.push((stream, 0));
        self.next_stream += 2;
    }

    fn handle(&mut self, frame: &Frame<'_>, body_bytes: usize) -> Result<()> {
        match frame.kind {
            DATA | HEADERS => self.handle_response(frame, body_bytes)?,
            SETTINGS if frame.flags & ACK == 0 => Frame { flags: ACK, payload: &[], ..*frame }.write(&mut self.output),
            PING if frame.flags & ACK == 0 => Frame { flags: ACK, ..*frame }.write(&mut self.output),
            RST_STREAM => return Err(format!("the proxy reset a stream: {}", frame.payload.escape_ascii()).into()),
            GOAWAY => return Err(format!("the proxy sent GOAWAY: {}", frame.payload.escape_ascii()).into()),
            _ => {}
        }
        Ok(())
    }

    fn handle_response(&mut self, frame: &Frame<'_>, body_bytes: usize) -> Result<()> {
        let index = self.streams.iter().position(|(id, _)| *id == frame.stream).ok_or("a response has no request")?;
        if frame.kind == DATA {
            self.streams[index].1 += frame.payload.len();
            self.window_used += frame.payload.len() as u32;
        }
        if self.window_used > CONNECTION_WINDOW / 2 {
            let increment = std::mem::take(&mut self.window_used).to_be_bytes();
            Frame { kind: WINDOW_UPDATE, flags: 0, stream: 0, payload: &increment }.write(&mut self.output);
        }

        if frame.flags & END_STREAM != 0 {
            let (_, received) = self.streams.swap_remove(index);
            if received != body_bytes {
                let end = String::from_utf8_lossy(frame.payload);
                return Err(format!("a response has {received} bytes instead of {body_bytes}: {end:.600}").into());
            }
        }
        Ok(())
    }
}

impl Frame<'_> {
    /// `None` if the frame is incomplete.
    fn parse(bytes: &[u8]) -> Option<Frame<'_>> {
        let (&[high, middle, low, kind, flags, stream @ ..], rest) = bytes.split_first_chunk::<FRAME_HEAD_BYTES>()?;
        let payload = rest.get(..u32::from_be_bytes([0, high, middle, low]) as usize)?;
        Some(Frame { kind, flags, stream: u32::from_be_bytes(stream), payload })
    }

    fn write(&self, output: &mut Vec<u8>) {
        output.extend(&(self.payload.len() as u32).to_be_bytes()[1..]);
        output.extend([self.kind, self.flags]);
        output.extend(self.stream.to_be_bytes());
        output.extend(self.payload);
    }
}

/// An HPACK string without Huffman coding.
fn literal(text: &str) -> Vec<u8> {
    [&[text.len() as u8], text.as_bytes()].concat()
}
