//! Handles connections from other services to a service's DNS name while a canary rollout measures its error rate.
//! Those that begin with an HTTP request are handed to a proxy worker, which balances and counts each request. The
//! first bytes are only peeked at, so all other connections can still be forwarded unchanged.

use std::time::Duration;

use orca_model::id::ServiceName;
use orca_model::spec::Protocol;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::sync::mpsc::WeakUnboundedSender;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::proxy::server::accept::WorkerCommand;

/// How long a caller has for its first line. Protocols in which the server speaks first, such as MySQL's, are delayed by it.
const FIRST_LINE_TIME_MAX: Duration = Duration::from_millis(200);
/// The request line limit of common servers.
const FIRST_LINE_BYTES_MAX: usize = 8 << 10;
/// The pause between peeks at an incomplete line, needed because peeked bytes keep the socket readable.
const PEEK_PAUSE: Duration = Duration::from_millis(5);

/// The classification of a connection's first bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Preface {
    Incomplete,
    Http(Protocol),
    Other,
}

/// The version of HTTP that a caller speaks, if any.
pub async fn protocol(caller: &TcpStream) -> Option<Protocol> {
    let mut buffer = vec![0; FIRST_LINE_BYTES_MAX];
    let peeking = async {
        loop {
            let length = caller.peek(&mut buffer).await.ok()?;
            match classify(&buffer[..length]) {
                Preface::Http(protocol) => return Some(protocol),
                Preface::Incomplete if (1..FIRST_LINE_BYTES_MAX).contains(&length) => sleep(PEEK_PAUSE).await,
                Preface::Incomplete | Preface::Other => return None,
            }
        }
    };
    timeout(FIRST_LINE_TIME_MAX, peeking).await.ok().flatten()
}

fn classify(bytes: &[u8]) -> Preface {
    let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
        let is_request = bytes.iter().take_while(|byte| **byte != b' ').all(u8::is_ascii_uppercase);
        return if is_request { Preface::Incomplete } else { Preface::Other };
    };
    let words: Vec<&[u8]> = bytes[..end].split(|byte| *byte == b' ').collect();
    match words.as_slice() {
        [b"PRI", b"*", b"HTTP/2.0\r"] => Preface::Http(Protocol::H2c),
        // Other target forms are excluded: they are meant for a service that is a forward proxy, and would be altered.
        [method @ [_, ..], [b'/', ..], b"HTTP/1.0\r" | b"HTTP/1.1\r"] if method.iter().all(u8::is_ascii_uppercase) => {
            Preface::Http(Protocol::Http1)
        }
        _ => Preface::Other,
    }
}

/// Gives a worker a duplicate of the socket. `None` if it declines, as it does when it stops or has too many connections.
pub async fn hand_over(
    worker: &WeakUnboundedSender<WorkerCommand>,
    caller: &TcpStream,
    called_service: &ServiceName,
) -> Option<()> {
    let stream = SockRef::from(caller).try_clone().ok()?.into();
    let (adopted, is_adopted) = oneshot::channel();
    worker
        .upgrade()?
        .send(WorkerCommand::Adopt { stream, called_service: Box::new(called_service.clone()), adopted })
        .ok()?;
    is_adopted.await.ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn other_protocols_are_not_classified_as_http() {
        let others: [&[u8]; 8] = [
            b"GET /key\r\n",
            b"*1\r\n$4\r\nPING\r\n",
            b"\x16\x03\x01\x02\x00",
            b"\x00\x00\x00\x08\x04\xd2\x16\x2f",
            b"DESCRIBE /a RTSP/1.0\r\n",
            b"CONNECT a:443 HTTP/1.1\r\n",
            b"GET http://a/ HTTP/1.1\r\n",
            b"GET / HTTP/1.0\n",
        ];
        for bytes in others {
            assert_eq!(classify(bytes), Preface::Other, "{}", bytes.escape_ascii());
        }
        assert_eq!(classify(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"), Preface::Http(Protocol::H2c));
    }

    proptest! {
        #[test]
        fn a_request_is_recognized_at_the_end_of_its_first_line(
            line in "[A-Z]{1,8} /[!-~]{0,20} HTTP/1\\.[01]\r\n",
            rest in proptest::collection::vec(any::<u8>(), 0..20),
        ) {
            let bytes = [line.as_bytes(), rest.as_slice()].concat();
            for length in 0..=bytes.len() {
                let expected = if length < line.len() { Preface::Incomplete } else { Preface::Http(Protocol::Http1) };
                prop_assert_eq!(classify(&bytes[..length]), expected);
            }
        }
    }
}
