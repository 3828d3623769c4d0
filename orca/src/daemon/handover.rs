//! Hands the listening sockets of one `orca server` to another on the same machine without refusing a connection.
//!
//! The successor sends a request over a Unix socket in the data directory. The predecessor closes its store and sends
//! its listening sockets. The successor opens the store and starts accepting; only then does the predecessor stop
//! accepting and drain. In between, both hold the same sockets, so every connection is accepted or waits in the
//! backlog.
//!
//! ```text
//!   successor                             predecessor
//!    │── request ─────────────────────────▶│ stops control plane and agent; the proxy keeps running
//!    │◀────────────────── listening sockets│
//!    │ opens the store                     │
//!    │── commit ──────────────────────────▶│
//!    │◀─────────────────── commit confirmed│
//!    │◀───────────────────── traffic counts│ repeatedly
//!    │ loads modules, applies its tables   │
//!    │── serving ─────────────────────────▶│ stops accepting, drains
//!    │◀─────────────── final traffic counts│
//!    │                                     │ exits
//! ```
//!
//! If the successor dies, the predecessor keeps serving with its current routing tables and accepts another request.
//! The successor accepts no connections until both sides have committed: before that, it may still fail or the
//! predecessor may time out, and accepted connections would be lost.
//!
//! After the commit, only the successor reports for this node. The predecessor sends it its in-flight requests and
//! traffic counts, which the successor reports as its own. Otherwise a replica could be stopped while it handles
//! requests from the predecessor, and rollout statistics would miss the requests that finished there.

use std::fs;
use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use orca_dataplane::Listeners;
use orca_model::report::traffic::HandoverCounters;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;
use tokio::time::{interval, timeout};
use tracing::{debug, warn};

const SOCKET_FILE: &str = "handover";
const REQUEST: &[u8; 16] = b"orca handover 4\n";
/// The request of a process without HTTPS support. It receives only the sockets that it can serve.
const REQUEST_V3: &[u8; 16] = b"orca handover 3\n";
const COMMIT: &[u8; 1] = b"g";
const COMMIT_CONFIRMED: &[u8; 1] = b"m";
const SERVING: &[u8; 1] = b"s";
/// The maximum number of listening sockets in one handover. Linux allows 253 in a message.
const SOCKETS_MAX: usize = 252;
/// The limit for each kind of socket. There is one socket per core and address.
pub const SOCKETS_PER_KIND_MAX: usize = SOCKETS_MAX / 2;
/// The time for the predecessor to close its store, and for the successor to decide whether to continue.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between counter reports. It matches a node's report interval while a replica drains.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// The time for the successor to receive a report, which only requires a read.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of the serialized counters, equal to that of a report. Each revision that was ever served takes about
/// 2,000 bytes.
const COUNTERS_BYTES_MAX: usize = 16 << 20;

/// The Unix socket on which a server receives handover requests.
#[derive(Debug)]
pub struct HandoverListener {
    listener: tokio::net::UnixListener,
}

/// A process that has requested a handover.
#[derive(Debug)]
pub struct Successor {
    stream: UnixStream,
    supports_https: bool,
}

/// The connection to a successor that has committed and may start accepting at any moment.
#[derive(Debug)]
pub struct SuccessorConnection(tokio::net::UnixStream);

/// The sockets received from a predecessor, and the connection to it.
#[derive(Debug)]
pub struct HandedOverSockets {
    pub listeners: Listeners,
    predecessor: Predecessor,
}

/// The connection to the previous server before the commit. That server keeps serving until it is released.
#[derive(Debug)]
pub struct Predecessor(UnixStream);

/// The connection to the previous server after the commit.
#[derive(Debug)]
pub struct PredecessorConnection(OwnedWriteHalf);

/// The process of a predecessor. Unlike a process id, this handle never refers to another process.
#[derive(Debug)]
pub struct PredecessorProcess(AsyncFd<OwnedFd>);

impl PredecessorProcess {
    pub fn terminate(&self) {
        // The process may have exited long ago.
        let _ = pidfd_send_signal(self.0.get_ref(), Signal::TERM);
    }

    pub async fn exited(&self) {
        // It fails only while the runtime shuts down.
        let _ = self.0.readable().await;
    }
}

impl HandoverListener {
    pub fn path(data_dir: &Path) -> PathBuf {
        data_dir.join(SOCKET_FILE)
    }

    /// Opens the socket, accessible only to the owner of the data directory. Replaces a socket left by a killed
    /// process.
    pub fn open(data_dir: &Path) -> io::Result<HandoverListener> {
        let path = data_dir.join(SOCKET_FILE);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        let listener = UnixListener::bind(&path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        listener.set_nonblocking(true)?;
        Ok(HandoverListener { listener: tokio::net::UnixListener::from_std(listener)? })
    }

    /// Waits for a successor. Connections that send no handover request are closed.
    pub async fn accept(&self) -> io::Result<Successor> {
        loop {
            let (stream, _) = self.listener.accept().await?;
            let stream = stream.into_std()?;
            let reading = run_blocking(move || {
                configure_stream(&stream)?;
                let mut request = [0; REQUEST.len()];
                (&stream).read_exact(&mut request)?;
                Ok((stream, request))
            });

            match reading.await {
                Ok((stream, request)) if request == *REQUEST => return Ok(Successor { stream, supports_https: true }),
                Ok((stream, request)) if request == *REQUEST_V3 => {
                    return Ok(Successor { stream, supports_https: false });
                }
                Ok(_) | Err(_) => warn!("a process connected but did not request a handover"),
            }
        }
    }
}

impl Successor {
    /// Sends the sockets and waits for the successor to commit.
    pub async fn send_listeners(self, listeners: Listeners) -> io::Result<SuccessorConnection> {
        let sending = run_blocking(move || {
            let Successor { stream, supports_https } = self;
            let http = listeners.http.iter().take(SOCKETS_PER_KIND_MAX);
            let https = listeners.https.iter().take(if supports_https { SOCKETS_PER_KIND_MAX } else { 0 });
            let counts = [http.len(), https.len()].map(|count| u8::try_from(count).unwrap_or(u8::MAX));
            let payload = if supports_https { &counts[..] } else { &counts[..1] };
            let descriptors: Vec<_> = http.chain(https).map(|listener| listener.as_fd()).collect();

            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
            let mut ancillary = SendAncillaryBuffer::new(&mut space);
            if !ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)) {
                return Err(io::Error::other("there are too many listening sockets to hand over"));
            }
            rustix::net::sendmsg(&stream, &[IoSlice::new(payload)], &mut ancillary, SendFlags::empty())?;

            expect_message(&stream, COMMIT)?;
            (&stream).write_all(COMMIT_CONFIRMED)?;
            Ok(stream)
        });

        Ok(SuccessorConnection(into_async(sending.await?)?))
    }
}

impl SuccessorConnection {
    /// Reports the current counters until the successor serves. There is no timeout, because the handover cannot be
    /// undone while the successor is alive. Fails if the successor exits.
    pub async fn wait_until_serving(&mut self, read_counters: impl Fn() -> HandoverCounters) -> io::Result<()> {
        let mut ticks = interval(REPORT_INTERVAL);
        let mut message = [0];

        loop {
            tokio::select! {
                read = self.0.read_exact(&mut message) => return read.and_then(|_| check_message(message, SERVING)),
                _ = ticks.tick() => self.report(&read_counters()).await?,
            }
        }
    }

    /// Reports the counters until they are final.
    pub async fn report_until_final(mut self, read_counters: impl Fn() -> HandoverCounters) -> io::Result<()> {
        let mut ticks = interval(REPORT_INTERVAL);
        loop {
            ticks.tick().await;
            let counters = read_counters();
            timeout(REPORT_TIMEOUT, self.report(&counters)).await??;
            if counters.is_final {
                return Ok(());
            }
        }
    }

    async fn report(&mut self, counters: &HandoverCounters) -> io::Result<()> {
        let json = serde_json::to_vec(counters)?;
        self.0.write_u32(u32::try_from(json.len()).map_err(io::Error::other)?).await?;
        self.0.write_all(&json).await
    }
}

/// Requests a handover from the server of this data directory. Returns `None` if no server is running.
pub async fn request(data_dir: &Path) -> io::Result<Option<HandedOverSockets>> {
    let path = data_dir.join(SOCKET_FILE);
    run_blocking(move || {
        let response = request_with(REQUEST, &path)?;
        match response {
            // A server without HTTPS support rejected the request.
            Some(HandoverResponse::Rejected) => match request_with(REQUEST_V3, &path)? {
                Some(HandoverResponse::Accepted(sockets)) => Ok(Some(sockets)),
                Some(HandoverResponse::Rejected) | None => {
                    Err(io::Error::other("the running server stopped instead of handing over"))
                }
            },
            Some(HandoverResponse::Accepted(sockets)) => Ok(Some(sockets)),
            None => Ok(None),
        }
    })
    .await
}

/// The response to a handover request.
enum HandoverResponse {
    Accepted(HandedOverSockets),
    Rejected,
}

fn request_with(request: &[u8], path: &Path) -> io::Result<Option<HandoverResponse>> {
    let predecessor = match UnixStream::connect(path) {
        Ok(stream) => stream,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };

    configure_stream(&predecessor)?;
    (&predecessor).write_all(request)?;

    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    // The second count is present only if the server supports HTTPS.
    let mut counts = [0; 2];
    let received = rustix::net::recvmsg(
        &predecessor,
        &mut [IoSliceMut::new(&mut counts)],
        &mut ancillary,
        RecvFlags::CMSG_CLOEXEC,
    );
    let received = match received {
        Ok(received) if received.bytes > 0 => received,
        Ok(_) | Err(rustix::io::Errno::CONNRESET) => return Ok(Some(HandoverResponse::Rejected)),
        Err(error) => return Err(error.into()),
    };

    let sockets = ancillary.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(sockets) => Some(sockets),
        _ => None,
    });
    let mut http: Vec<TcpListener> = sockets.flatten().map(|socket: OwnedFd| socket.into()).collect();
    let [http_count, https_count] = counts.map(usize::from);
    if received.bytes > counts.len() || http.len() != http_count + https_count || http.is_empty() {
        return Err(io::Error::other("the running server did not hand over all its listening sockets"));
    }

    let https = http.split_off(http_count);
    let listeners = Listeners { http, https };
    Ok(Some(HandoverResponse::Accepted(HandedOverSockets { listeners, predecessor: Predecessor(predecessor) })))
}

impl HandedOverSockets {
    pub fn into_parts(self) -> (Listeners, Predecessor) {
        (self.listeners, self.predecessor)
    }
}

impl Predecessor {
    /// Commits to the handover, which cannot be undone. Fails if the predecessor has exited, or has stopped waiting and
    /// must not be disturbed. Its counters are tracked until it has drained or exited.
    pub async fn commit(self) -> io::Result<(PredecessorConnection, watch::Receiver<HandoverCounters>)> {
        let stream = run_blocking(move || {
            let Predecessor(stream) = self;
            (&stream).write_all(COMMIT)?;
            expect_message(&stream, COMMIT_CONFIRMED)?;
            Ok(stream)
        });

        let (mut reader, writer) = into_async(stream.await?)?.into_split();
        // Read these before this process reports any counters: a decrease would be interpreted as lost counts.
        let (sender, reports) = watch::channel(timeout(STEP_TIMEOUT, read_report(&mut reader)).await??);
        orca_task::spawn(follow_reports(reader, sender));
        Ok((PredecessorConnection(writer), reports))
    }
}

impl PredecessorConnection {
    /// `None` if the predecessor runs in another PID namespace.
    pub fn process(&self) -> Option<PredecessorProcess> {
        let pid = Pid::from_raw(self.0.as_ref().peer_cred().ok()?.pid()?)?;
        let process = pidfd_open(pid, PidfdFlags::empty()).ok()?;
        // SAFETY: an `OwnedFd` keeps the same descriptor open until it is dropped.
        unsafe { AsyncFd::register_with_interest(process, Interest::READABLE) }.ok().map(PredecessorProcess)
    }

    /// Notifies the predecessor that it is no longer needed and should drain.
    pub async fn release(mut self) {
        if let Err(error) = self.0.write_all(SERVING).await {
            debug!(%error, "the predecessor has already stopped");
        }
    }
}

/// Receives counter reports until the predecessor exits.
async fn follow_reports(mut reader: OwnedReadHalf, sender: watch::Sender<HandoverCounters>) {
    let error = loop {
        match read_report(&mut reader).await {
            Ok(counters) => drop(sender.send_replace(counters)),
            Err(error) => break error,
        }
    };

    if !sender.borrow().is_final {
        warn!(%error, "the predecessor stopped before it had drained: receipts for this period will show minimum counts");
    }
    sender.send_modify(HandoverCounters::end);
}

async fn read_report(reader: &mut OwnedReadHalf) -> io::Result<HandoverCounters> {
    let length = usize::try_from(reader.read_u32().await?).map_err(io::Error::other)?;
    if length > COUNTERS_BYTES_MAX {
        return Err(io::Error::other(format!("a message of {length} bytes is too large")));
    }

    let mut json = vec![0; length];
    reader.read_exact(&mut json).await?;
    Ok(serde_json::from_slice(&json)?)
}

fn expect_message(mut stream: &UnixStream, expected: &[u8; 1]) -> io::Result<()> {
    let mut received = [0];
    stream.read_exact(&mut received)?;
    check_message(received, expected)
}

fn check_message(received: [u8; 1], expected: &[u8; 1]) -> io::Result<()> {
    if received == *expected { Ok(()) } else { Err(io::Error::other("the other server sent an unexpected message")) }
}

fn configure_stream(stream: &UnixStream) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(STEP_TIMEOUT))?;
    stream.set_write_timeout(Some(STEP_TIMEOUT))
}

fn into_async(stream: UnixStream) -> io::Result<tokio::net::UnixStream> {
    stream.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(stream)
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    orca_task::spawn_blocking(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use orca_model::id::ReplicaId;
    use orca_model::report::traffic::{InFlight, Traffic};
    use orca_model::time::Timestamp;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Counters with this many requests in flight.
    fn counters(requests: u32) -> HandoverCounters {
        let load = InFlight { requests, ..InFlight::default() };
        let in_flight = [(ReplicaId(7), load)].into_iter().filter(|(_, load)| load.requests > 0).collect();
        let traffic = Traffic { started: Timestamp(3), in_flight, ..Traffic::default() };
        HandoverCounters { is_routing: requests > 0, is_final: requests == 0, traffic }
    }

    /// Uses this listener for HTTP, and another one for HTTPS.
    fn with_https(listener: TcpListener) -> Listeners {
        Listeners { http: vec![listener], https: vec![TcpListener::bind("127.0.0.1:0").unwrap()] }
    }

    #[tokio::test]
    async fn a_process_without_https_support_exchanges_only_http_sockets() {
        let data_dir = tempfile::tempdir().unwrap();
        let handover_listener = HandoverListener::open(data_dir.path()).unwrap();
        let path = data_dir.path().join(SOCKET_FILE);
        let old = tokio::spawn(async move {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            // Like an older release, reject requests for a newer protocol version.
            loop {
                let successor = handover_listener.accept().await.unwrap();
                if !successor.supports_https {
                    return successor.send_listeners(with_https(listener)).await;
                }
            }
        });

        let (listeners, predecessor) = request(data_dir.path()).await.unwrap().unwrap().into_parts();
        assert_eq!((listeners.http.len(), listeners.https.len(), path.exists()), (1, 0, true));
        drop(predecessor);
        old.await.unwrap().unwrap_err();
    }

    #[tokio::test]
    async fn the_successor_receives_the_same_sockets_and_the_remaining_counts() {
        let data_dir = tempfile::tempdir().unwrap();
        assert!(request(data_dir.path()).await.unwrap().is_none());
        let handover_listener = HandoverListener::open(data_dir.path()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let old = tokio::spawn(async move {
            let successor = handover_listener.accept().await?;
            successor.send_listeners(with_https(listener)).await
        });

        // No process accepts yet, so the connection waits in the backlog for the one that remains.
        let early = std::net::TcpStream::connect(address).unwrap();
        let (listeners, predecessor) = request(data_dir.path()).await.unwrap().unwrap().into_parts();
        assert_eq!(listeners.http[0].local_addr().unwrap(), address);
        assert_eq!(listeners.https.len(), 1);

        let in_flight = watch::Sender::new(3);
        let predecessor_in_flight = in_flight.clone();
        let old = tokio::spawn(async move {
            let mut connection = old.await.unwrap()?;
            connection.wait_until_serving(|| counters(*predecessor_in_flight.borrow())).await?;
            predecessor_in_flight.send_replace(1);
            connection.report_until_final(|| counters(*predecessor_in_flight.borrow())).await
        });

        let (connection, mut reports) = predecessor.commit().await.unwrap();
        assert_eq!(*reports.borrow(), counters(3), "known before anything is accepted");
        let (accepted, _) = listeners.http[0].accept().unwrap();
        assert_eq!(accepted.peer_addr().unwrap(), early.local_addr().unwrap());
        in_flight.send_replace(2);
        wait_for_report(&mut reports, |report| *report == counters(2)).await;
        assert!(!old.is_finished());

        connection.release().await;
        wait_for_report(&mut reports, |report| *report == counters(1)).await;
        in_flight.send_replace(0);
        wait_for_report(&mut reports, |report| report.is_final).await;
        old.await.unwrap().unwrap();
        let closed = async { while reports.changed().await.is_ok() {} };
        timeout(TIMEOUT, closed).await.unwrap();
        assert_eq!(*reports.borrow(), counters(0), "with nothing lost");
    }

    #[tokio::test]
    async fn a_killed_predecessor_leaves_its_last_report_and_a_gap() {
        let data_dir = tempfile::tempdir().unwrap();
        let handover_listener = HandoverListener::open(data_dir.path()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let old = tokio::spawn(async move {
            let mut connection = handover_listener.accept().await?.send_listeners(with_https(listener)).await?;
            connection.wait_until_serving(|| counters(3)).await
        });

        let (_, predecessor) = request(data_dir.path()).await.unwrap().unwrap().into_parts();
        let (_connection, mut reports) = predecessor.commit().await.unwrap();

        old.abort();
        wait_for_report(&mut reports, |report| report.is_final).await;
        let traffic = Traffic { started: Timestamp(3), gaps: 1, ..Traffic::default() };
        assert_eq!(*reports.borrow(), HandoverCounters { is_routing: false, is_final: true, traffic });
    }

    async fn wait_for_report(
        reports: &mut watch::Receiver<HandoverCounters>,
        condition: impl FnMut(&HandoverCounters) -> bool,
    ) {
        timeout(TIMEOUT, reports.wait_for(condition)).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_successor_that_dies_is_an_error_and_the_handover_socket_stays_open() {
        let data_dir = tempfile::tempdir().unwrap();
        let handover_listener = HandoverListener::open(data_dir.path()).unwrap();
        let path = data_dir.path().join(SOCKET_FILE);
        let failing_successor =
            tokio::task::spawn_blocking(move || UnixStream::connect(path).unwrap().write_all(REQUEST));
        let successor = handover_listener.accept().await.unwrap();
        failing_successor.await.unwrap().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        successor.send_listeners(with_https(listener)).await.unwrap_err();
        assert!(data_dir.path().join(SOCKET_FILE).exists());
    }

    #[tokio::test]
    async fn a_successor_that_dies_after_the_commit_is_an_error() {
        let data_dir = tempfile::tempdir().unwrap();
        let handover_listener = HandoverListener::open(data_dir.path()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let old = tokio::spawn(async move {
            let mut connection = handover_listener.accept().await?.send_listeners(with_https(listener)).await?;
            connection.wait_until_serving(|| counters(3)).await
        });

        let (_, predecessor) = request(data_dir.path()).await.unwrap().unwrap().into_parts();
        let (connection, _reports) = predecessor.commit().await.unwrap();
        drop(connection);
        timeout(TIMEOUT, old).await.unwrap().unwrap().unwrap_err();
    }

    #[tokio::test]
    async fn a_successor_cannot_commit_after_its_predecessor_has_given_up() {
        let data_dir = tempfile::tempdir().unwrap();
        let handover_listener = HandoverListener::open(data_dir.path()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let old = tokio::spawn(async move { handover_listener.accept().await });
        let requesting = tokio::spawn({
            let data_dir = data_dir.path().to_owned();
            async move { request(&data_dir).await }
        });

        let Successor { stream, .. } = old.await.unwrap().unwrap();
        // This is only the first step of `send_listeners`.
        let sending = run_blocking(move || {
            let descriptors = [listener.as_fd()];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut ancillary = SendAncillaryBuffer::new(&mut space);
            assert!(ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)));
            rustix::net::sendmsg(&stream, &[IoSlice::new(&[1])], &mut ancillary, SendFlags::empty())?;
            Ok(())
        });

        sending.await.unwrap();
        let (_, predecessor) = requesting.await.unwrap().unwrap().unwrap().into_parts();
        predecessor.commit().await.unwrap_err();
    }
}
