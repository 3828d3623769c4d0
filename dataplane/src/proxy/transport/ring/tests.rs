use std::collections::VecDeque;
use std::io::IoSlice;
use std::net::TcpListener;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::pin::Pin;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use rustix::io::{Errno, ioctl_fionread};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::{AsyncRead as _, AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::yield_now;

use super::buffers::BUFFER_BYTES;
use super::socket::BATCHED_BYTES_MAX;
use super::*;
use crate::proxy::transport::tcp::TcpSocket;
use crate::splice::{Pipe, UrgentData};

/// Longer than any test takes.
const DEADLINE: Duration = Duration::from_secs(60);

fn run(test: impl Future<Output = ()>) {
    let runtime = new_runtime().unwrap();
    runtime.block_on(async {
        // The deadline comes first, because its timer would also make up for a lost wake-up.
        let mut deadline = std::pin::pin!(tokio::time::timeout(DEADLINE, std::future::pending::<()>()));
        tokio::select! {
            biased;
            _ = &mut deadline => panic!("the test did not finish"),
            () = test => {}
        }
    });
}

fn with_ring(test: impl AsyncFnOnce(Ring)) {
    run(async {
        match Ring::start(IoMode::IoUring) {
            Ok(ring) => test(ring).await,
            Err(error) if std::env::var_os("CI").is_none() => eprintln!("skipped: {error}"),
            Err(error) => panic!("no test may be skipped in continuous integration: {error}"),
        }
    });
}

/// A socket and its peer. The peer's buffer and the socket's send buffer have the given size, if any.
fn connect(buffer_bytes: Option<usize>) -> (TcpSocket, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let peer = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    if let Some(bytes) = buffer_bytes {
        peer.set_recv_buffer_size(bytes).unwrap();
        SockRef::from(&listener).set_send_buffer_size(bytes).unwrap();
    }

    peer.connect(&listener.local_addr().unwrap().into()).unwrap();
    let stream = Socket::from(listener.accept().unwrap().0);
    for socket in [&stream, &peer] {
        socket.set_nonblocking(true).unwrap();
        socket.set_tcp_nodelay(true).unwrap();
    }

    (TcpSocket::from_std(stream.into()).unwrap(), TcpStream::from_std(peer.into()).unwrap())
}

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index % 251) as u8).collect()
}

/// A socket with a successful write that does not fit into the kernel's buffers.
async fn overfilled() -> (TcpSocket, TcpStream) {
    let (mut socket, peer) = connect(Some(1));
    assert_eq!(socket.write(&pattern(BATCHED_BYTES_MAX)).await.unwrap(), BATCHED_BYTES_MAX);
    (socket, peer)
}

/// Starts a read and cancels it.
fn start_read(socket: &mut TcpSocket) {
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    assert!(Pin::new(socket).poll_read(&mut context, &mut ReadBuf::new(&mut [0])).is_pending());
}

async fn read_all(mut stream: impl tokio::io::AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).await.map(|_| bytes)
}

#[test]
fn an_unknown_mode_is_an_error_that_lists_the_modes() {
    assert_eq!(IoMode::parse(None).unwrap(), IoMode::Auto);
    assert_eq!(IoMode::parse(Some("epoll".as_ref())).unwrap(), IoMode::Epoll);
    let error = IoMode::parse(Some("uring".as_ref())).unwrap_err();
    assert_eq!(error.to_string(), "ORCA_PROXY_IO is `uring`; set it to auto, epoll or io_uring");
}

fn step(code: u32, jf: u8, k: u32) -> libc::sock_filter {
    libc::sock_filter { code: code as u16, jt: 0, jf, k }
}

fn refused() -> EpollReason {
    Ring::start(IoMode::IoUring).unwrap_err()
}

/// Installs a seccomp filter for one system call on the current thread.
fn filter(system_call: libc::c_long, action: u32) {
    let mut steps = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, system_call as u32),
        step(libc::BPF_RET, 0, action),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };

    rustix::thread::set_no_new_privs(true).unwrap();
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: the program and its steps are valid during the call.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) }, 0);
}

#[test]
fn sockets_use_epoll_where_io_uring_is_missing_disabled_or_too_old() {
    for (system_call, error) in [
        (libc::SYS_io_uring_setup, libc::ENOSYS),
        (libc::SYS_io_uring_setup, libc::EPERM),
        (libc::SYS_io_uring_setup, libc::EINVAL),
        (libc::SYS_io_uring_register, libc::EINVAL),
        (libc::SYS_io_uring_enter, libc::EPERM),
    ] {
        let test = async move {
            filter(system_call, libc::SECCOMP_RET_ERRNO | error as u32);
            assert!(IoMode::IoUring.check(Some(refused())).unwrap_err().to_string().ends_with("unset ORCA_PROXY_IO"));
            assert!(matches!(IoMode::Auto.check(Some(refused())), Ok(Some(EpollReason::Refused(_)))));
            assert_epoll_works().await;
        };
        std::thread::spawn(|| run(test)).join().unwrap();
    }
}

#[test]
fn a_seccomp_filter_that_kills_the_process_is_not_triggered() {
    let test = async {
        filter(libc::SYS_io_uring_setup, libc::SECCOMP_RET_KILL_PROCESS);
        assert!(matches!(Ring::start(IoMode::Auto), Err(EpollReason::SeccompFilter)));
        assert!(matches!(Ring::start(IoMode::Epoll), Err(EpollReason::Requested)));
        assert_epoll_works().await;
    };
    std::thread::spawn(|| run(test)).join().unwrap();
}

async fn assert_epoll_works() {
    let (mut socket, mut peer) = connect(None);
    assert!(matches!(socket, TcpSocket::Epoll(_)));
    peer.write_u8(7).await.unwrap();
    assert_eq!(socket.read_u8().await.unwrap(), 7);
}

#[test]
fn random_reads_writes_and_cancellations_preserve_both_streams() {
    with_ring(async |_ring| {
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let (mut socket, peer) = connect((seed % 2 == 0).then_some(4 << 10));
            let (mut from, mut to) = peer.into_split();
            let echo = tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
            let sent = pattern(200_000);
            let mut written = 0;
            let mut received = Vec::new();

            while written < sent.len() {
                let length = random.random_range(1..=1_usize << 16) >> random.random_range(0..10);
                let mut bytes = vec![0; length];
                let chunk = &sent[written..sent.len().min(written + length)];
                // Each operation is polled once, and abandoned if it is not ready.
                poll_fn(|context| {
                    let socket = Pin::new(&mut socket);
                    let mut buffer = ReadBuf::new(&mut bytes);
                    if random.random() {
                        if let Poll::Ready(count) = socket.poll_write(context, chunk) {
                            written += count.unwrap();
                        }
                    } else if let Poll::Ready(read) = socket.poll_read(context, &mut buffer) {
                        read.unwrap();
                        received.extend_from_slice(buffer.filled());
                    }
                    Poll::Ready(())
                })
                .await;

                if random.random() {
                    yield_now().await;
                }
            }

            let (reader, writer) = crate::proxy::transport::split::split(socket);
            drop(writer);
            received.extend(read_all(reader).await.unwrap());
            assert!(received == sent, "seed {seed}");
            echo.await.unwrap().unwrap();
        }
    });
}

#[test]
fn a_socket_that_is_not_read_takes_one_buffer_and_the_rest_can_be_spliced() {
    with_ring(async |ring| {
        let (mut socket, mut peer) = connect(None);
        let sent = pattern(BUFFER_BYTES + 1000);
        start_read(&mut socket);
        assert!(!socket.can_splice());
        peer.write_all(&sent).await.unwrap();
        poll_fn(|context| socket.poll_peek(context)).await.unwrap();
        assert!(!ring.has_unsent_output());
        assert_eq!(ioctl_fionread(&socket).unwrap(), 1000);
        assert!(!socket.can_splice());

        // The batched write precedes the spliced bytes.
        let mut first = vec![0; BUFFER_BYTES];
        socket.read_exact(&mut first).await.unwrap();
        socket.write_all(&first).await.unwrap();
        assert!(socket.can_splice());
        let pipe = Pipe::open(4096).unwrap();
        assert_eq!(poll_fn(|context| pipe.poll_fill(&socket, 4096, UrgentData::Stop, context)).await.unwrap(), 1000);
        assert_eq!(poll_fn(|context| pipe.poll_drain(&socket, 1000, context)).await.unwrap(), 1000);

        drop(socket);
        assert!(read_all(peer).await.unwrap() == sent);
    });
}

#[test]
fn a_result_that_arrives_before_the_worker_waits_wakes_it() {
    with_ring(async |_ring| {
        let (mut socket, peer) = connect(None);
        for byte in 0..10 {
            start_read(&mut socket);
            yield_now().await;
            // The kernel completes the receive at the end of this system call, so it does not interrupt `epoll_wait`.
            SockRef::from(&peer).send(&[byte]).unwrap();
            assert_eq!(socket.read_u8().await.unwrap(), byte);
        }
    });
}

#[test]
fn more_sockets_than_buffers_and_entries_are_served_in_one_batch() {
    with_ring(async |_ring| {
        let mut pairs: Vec<_> = (0..300).map(|_| connect(None)).collect();
        for (index, (_, peer)) in pairs.iter_mut().enumerate() {
            peer.write_u64(index as u64).await.unwrap();
        }
        pairs.iter_mut().for_each(|(socket, _)| start_read(socket));

        for (index, (socket, _)) in pairs.iter_mut().enumerate() {
            assert_eq!(socket.read_u64().await.unwrap(), index as u64);
        }
    });
}

#[test]
fn a_dropped_socket_sends_all_its_output_and_delays_the_exit_until_then() {
    with_ring(async |ring| {
        for is_submitted in [false, true] {
            let (mut socket, peer) = overfilled().await;
            start_read(&mut socket);
            assert!(!is_submitted || !ring.has_unsent_output());
            drop(socket);
            assert!(ring.has_unsent_output());

            assert!(read_all(peer).await.unwrap() == pattern(BATCHED_BYTES_MAX));
            assert!(!ring.has_unsent_output());
        }
    });
}

#[test]
fn a_dropped_socket_is_reset_only_if_too_many_have_output() {
    with_ring(async |ring| {
        let (mut socket, peer) = overfilled().await;
        assert!(poll_fn(|context| Poll::Ready(Pin::new(&mut socket).poll_write(context, b"more"))).await.is_pending());
        drop(socket);
        assert!(ring.has_unsent_output());
        assert!(read_all(peer).await.unwrap() == pattern(BATCHED_BYTES_MAX));

        let mut peers = Vec::new();
        for _ in 0..=ORPHANS_MAX {
            peers.push(overfilled().await.1);
        }
        assert_eq!(read_all(peers.pop().unwrap()).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        assert!(read_all(peers.pop().unwrap()).await.unwrap() == pattern(BATCHED_BYTES_MAX));
    });
}

#[test]
fn the_last_output_precedes_the_end_of_the_stream_however_the_socket_is_closed() {
    with_ring(async |_ring| {
        // One bit for each choice below.
        for case in 0..32 {
            let has = |bit: u8| case & (1 << bit) != 0;
            let (mut socket, peer) = connect(has(0).then_some(1));
            let sent = pattern(BATCHED_BYTES_MAX);
            let (first, last) = sent.split_at(if has(1) { 100 } else { 0 });
            start_read(&mut socket);
            socket.write_all(first).await.unwrap();

            let closing = async {
                let written = poll_fn(|context| socket.poll_write_last(context, &[IoSlice::new(last)])).await.unwrap();
                socket.write_all(&last[written..]).await.unwrap();
                if has(2) {
                    yield_now().await;
                }
                if has(3) {
                    socket.shutdown().await.unwrap();
                }
                (has(3) && has(4)).then_some(socket)
            };

            let (_open, received) = tokio::join!(closing, read_all(peer));
            assert!(received.unwrap() == sent, "case {case}");
        }
    });
}

#[test]
fn a_half_closed_peer_receives_the_output_before_the_end_of_the_stream() {
    with_ring(async |_ring| {
        let (mut socket, mut peer) = overfilled().await;
        peer.shutdown().await.unwrap();
        assert_eq!(socket.read(&mut [0]).await.unwrap(), 0);
        assert!(socket.has_unsent_output());

        let (ended, received) = tokio::join!(socket.shutdown(), read_all(peer));
        ended.unwrap();
        assert!(received.unwrap() == pattern(BATCHED_BYTES_MAX));
    });
}

#[test]
fn a_watched_socket_reports_that_its_peer_has_closed_or_reset_it() {
    with_ring(async |_ring| {
        for is_reset in [false, true] {
            let (mut socket, peer) = connect(None);
            assert!(socket.is_open_and_idle());
            socket.watch();
            assert!(socket.is_open_and_idle());

            SockRef::from(&peer).set_linger(is_reset.then_some(Duration::ZERO)).unwrap();
            drop(peer);
            while socket.is_open_and_idle() {
                yield_now().await;
            }
            assert_eq!(socket.take_error().unwrap().is_some(), is_reset);

            socket.write_directly();
            assert_eq!(socket.write(b"request").await.is_err(), is_reset);
        }
    });
}

#[test]
fn a_socket_whose_peer_closed_it_with_the_response_is_not_reused() {
    with_ring(async |_ring| {
        for length in [100, BUFFER_BYTES + 100] {
            let (mut socket, mut peer) = connect(None);
            peer.write_all(&pattern(length)).await.unwrap();
            drop(peer);
            wait_for_end_of_stream(&socket);

            let mut received = Vec::with_capacity(4 * BUFFER_BYTES);
            while received.len() < length {
                socket.read_buf(&mut received).await.unwrap();
            }
            socket.watch();
            assert!(!socket.is_open_and_idle(), "{length} bytes");
        }
    });
}

#[test]
fn a_reset_that_a_batched_send_has_found_is_reported_to_the_reader() {
    with_ring(async |_ring| {
        let (mut socket, peer) = connect(None);
        SockRef::from(&peer).set_linger(Some(Duration::ZERO)).unwrap();
        drop(peer);
        wait_for_end_of_stream(&socket);

        socket.write_all(b"request").await.unwrap();
        assert_eq!(socket.read(&mut [0]).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        assert!(socket.has_lost_output());
    });
}

#[test]
fn a_flush_waits_for_refused_output_and_later_writes_are_direct() {
    with_ring(async |ring| {
        let (mut socket, mut peer) = overfilled().await;
        ring.flush();
        yield_now().await;
        assert!(poll_fn(|context| Poll::Ready(Pin::new(&mut socket).poll_flush(context))).await.is_pending());

        let mut received = vec![0; BATCHED_BYTES_MAX];
        let (flushed, read) = tokio::join!(socket.flush(), peer.read_exact(&mut received));
        flushed.and(read).unwrap();

        peer.write_u8(1).await.unwrap();
        socket.read_u8().await.unwrap();
        socket.write_u8(2).await.unwrap();
        assert!(!socket.has_unsent_output());
    });
}

/// Blocks until the kernel has received the peer's FIN or reset.
fn wait_for_end_of_stream(socket: &TcpSocket) {
    let mut request = libc::pollfd { fd: socket.as_fd().as_raw_fd(), events: libc::POLLRDHUP, revents: 0 };
    // SAFETY: the pointer refers to one request.
    assert_eq!(unsafe { libc::poll(&raw mut request, 1, DEADLINE.as_millis() as libc::c_int) }, 1);
}

#[test]
fn output_is_sent_directly_if_the_ring_has_no_memory_for_it() {
    with_ring(async |ring| {
        let (mut socket, peer) = connect(None);
        socket.write_all(b"response").await.unwrap();

        let mut batch = VecDeque::new();
        ring.0.borrow().queue().move_to(&mut batch);
        let (_, shared) = batch.pop_front().unwrap();
        shared.start_send().unwrap();
        shared.finish_send(Err(Errno::NOMEM));

        drop((socket, shared));
        assert_eq!(read_all(peer).await.unwrap(), b"response");
    });
}

#[test]
fn dropping_the_ring_sends_the_queue_and_releases_its_sockets() {
    with_ring(async |ring| {
        let (mut socket, peer) = connect(None);
        start_read(&mut socket);
        assert!(!ring.has_unsent_output());
        socket.write_all(b"last").await.unwrap();

        let queue = Arc::downgrade(&ring.0.borrow().queue());
        drop(ring);
        drop(socket);
        assert_eq!(queue.strong_count(), 0);
        assert_eq!(read_all(peer).await.unwrap(), b"last");
    });
}
