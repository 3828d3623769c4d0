//! Broadcasts each order to all visitors of the page over WebSocket (RFC 6455).

use std::io::{self, Read as _, Write as _};
use std::sync::Mutex;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use crate::http::{Connection, Request};
use crate::sha1::sha1;

/// The maximum number of queued orders per visitor. A slower visitor is disconnected, and the page reconnects.
const QUEUE_CAPACITY: usize = 32;
/// Pings detect visitors that disappeared without closing their connection.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// Appended to the visitor's key before hashing (RFC 6455, section 1.3).
const HANDSHAKE_GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const TEXT_FRAME: u8 = 0x81;
const PING_FRAME: u8 = 0x89;

#[derive(Default)]
pub struct Feed {
    visitors: Mutex<Vec<SyncSender<String>>>,
}

impl Feed {
    pub fn publish(&self, order: &str) {
        let mut visitors = self.visitors.lock().expect("nobody panics with it");
        visitors.retain(|visitor| match visitor.try_send(order.to_owned()) {
            Ok(()) => true,
            Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) => false,
        });
    }

    pub fn serve(&self, mut connection: Connection, request: &Request) -> io::Result<()> {
        let key = request.websocket_key.as_deref().unwrap_or_default();
        let accept = base64(&sha1(format!("{key}{HANDSHAKE_GUID}").as_bytes()));
        let mut writer = connection.stream.get_ref().try_clone()?;
        let head = "HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\n";
        writer.write_all(format!("{head}sec-websocket-accept: {accept}\r\n\r\n").as_bytes())?;

        let (sender, orders) = sync_channel(QUEUE_CAPACITY);
        self.visitors.lock().expect("nobody panics with it").push(sender);
        std::thread::spawn(move || {
            // Incoming frames (pongs and the final Close) are discarded. Reading them detects a disconnect.
            let _ = io::copy(&mut connection.stream.by_ref(), &mut io::sink());
            let _ = connection.stream.get_ref().shutdown(std::net::Shutdown::Both);
        });
        loop {
            match orders.recv_timeout(PING_INTERVAL) {
                Ok(order) => send_frame(&mut writer, TEXT_FRAME, order.as_bytes())?,
                Err(RecvTimeoutError::Timeout) => send_frame(&mut writer, PING_FRAME, b"")?,
                Err(RecvTimeoutError::Disconnected) => return writer.shutdown(std::net::Shutdown::Both),
            }
        }
    }
}

fn send_frame(writer: &mut impl io::Write, frame_type: u8, payload: &[u8]) -> io::Result<()> {
    let mut frame = vec![frame_type];
    match payload.len() {
        short @ 0..126 => frame.push(short as u8),
        long => {
            frame.push(126);
            frame.extend(u16::try_from(long).expect("an order is short").to_be_bytes());
        }
    }
    frame.extend(payload);
    writer.write_all(&frame)
}

fn base64(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::new();
    for group in bytes.chunks(3) {
        let bits = group.iter().fold(0u32, |bits, byte| bits << 8 | u32::from(*byte)) << (8 * (3 - group.len()));
        for index in 0..4 {
            let character = char::from(ALPHABET[(bits >> (18 - 6 * index) & 63) as usize]);
            text.push(if index <= group.len() { character } else { '=' });
        }
    }
    text
}
