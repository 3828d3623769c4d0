//! Enforces the `rate_limit` of an exposed port on the traffic that the forwarder receives.
//!
//! A TCP connection over the limit is reset, and a datagram is dropped. The packets of a TCP connection cannot be dropped
//! here, so reading from the client is paused instead, and TCP's flow control slows the client down. Their number is
//! estimated from the bytes read; packets without data are not counted.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use orca_dataplane::l4::RELAY_PORTS;
use orca_dataplane::{ClientLimiter, ClientRate};
use orca_model::report::port_traffic::{DropReason, PortTraffic};
use orca_model::route::Tables;
use orca_model::spec::{ExposedPort, PortLimits};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// The segment size that TCP assumes if none is known (RFC 9293).
const SEGMENT_BYTES_MIN: usize = 536;

/// The limiter of one exposed port, with its counters.
#[derive(Debug, Default)]
pub struct PortLimiter {
    clients: Arc<ClientLimiter>,
    is_in_kernel: AtomicBool,
    packet_limit_drops: AtomicU64,
    connection_limit_drops: AtomicU64,
}

/// The limits that apply to one client of a port.
#[derive(Debug)]
pub struct ClientLimits {
    limiter: Arc<PortLimiter>,
    port: ExposedPort,
    client: IpAddr,
    limits: PortLimits,
}

/// A client's connection, from which data is read no faster than its packet limit allows.
#[derive(Debug)]
pub struct ThrottledStream<S> {
    stream: S,
    limits: ClientLimits,
    segment_bytes: usize,
    /// Packets that were read and are not charged yet.
    uncharged_packets: usize,
    delay_timer: Option<Pin<Box<Sleep>>>,
}

/// Whether the kernel of another node relayed this client. That node has applied the limits and has selected this node.
pub fn is_relayed(tables: &Tables, from: SocketAddr) -> bool {
    RELAY_PORTS.contains(&from.port())
        && tables.mesh_peers.values().any(|node| node.ip().to_canonical() == from.ip().to_canonical())
}

impl PortLimiter {
    /// All ports of a node share `clients`.
    pub fn new(clients: Arc<ClientLimiter>) -> PortLimiter {
        PortLimiter { clients, ..PortLimiter::default() }
    }

    /// Records whether the kernel enforces the port's limits too.
    pub fn set_in_kernel(&self, is_in_kernel: bool) {
        self.is_in_kernel.store(is_in_kernel, Relaxed);
    }

    /// Adds the drops of this process to those of the kernel.
    pub fn add_to(&self, traffic: &mut PortTraffic) {
        let drops = [
            (DropReason::OverPacketLimit, self.packet_limit_drops.load(Relaxed)),
            (DropReason::OverConnectionLimit, self.connection_limit_drops.load(Relaxed)),
        ];
        for (reason, count) in drops.into_iter().filter(|(_, count)| *count > 0) {
            *traffic.drops.entry(reason).or_default() += count;
        }
    }

    /// The limits of a client; `None` if it has none.
    pub fn client_limits(
        self: &Arc<Self>,
        tables: &Tables,
        port: ExposedPort,
        from: SocketAddr,
    ) -> Option<ClientLimits> {
        let limits = tables.exposed.get(&port)?.exposure.limits;
        let is_limited = !limits.is_none() && !is_relayed(tables, from);
        is_limited.then(|| ClientLimits { limiter: Arc::clone(self), port, client: from.ip(), limits })
    }
}

impl ClientLimits {
    /// Whether a new connection is within the limits. Its first packet counts as a packet too.
    pub fn admits_connection(&self) -> bool {
        if self.charge("connections", self.limits.connections_per_second).is_err() {
            self.limiter.connection_limit_drops.fetch_add(1, Relaxed);
            return false;
        }
        self.admits_packet()
    }

    pub fn admits_packet(&self) -> bool {
        self.charge_packet().is_ok()
    }

    pub fn has_packet_limit(&self) -> bool {
        self.limits.packets_per_second.is_some()
    }

    /// Applies the packet limit to a connection whose maximum segment size is `segment_bytes`.
    pub fn throttle<S>(self, stream: S, segment_bytes: usize) -> ThrottledStream<S> {
        let segment_bytes = segment_bytes.max(SEGMENT_BYTES_MIN);
        ThrottledStream { stream, limits: self, segment_bytes, uncharged_packets: 0, delay_timer: None }
    }

    fn charge_packet(&self) -> Result<(), Duration> {
        let charged = self.charge("packets", self.limits.packets_per_second);
        if charged.is_err() {
            self.limiter.packet_limit_drops.fetch_add(1, Relaxed);
        }
        charged
    }

    fn charge(&self, unit: &str, per_second: Option<u32>) -> Result<(), Duration> {
        let Some(per_second) = per_second else { return Ok(()) };
        let rate = ClientRate { per_second, is_in_kernel: self.limiter.is_in_kernel.load(Relaxed) };
        self.limiter.clients.admit((self.port, unit), self.client, rate, Instant::now().into_std())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ThrottledStream<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.uncharged_packets > 0 {
            if let Some(delay_timer) = &mut this.delay_timer {
                ready!(delay_timer.as_mut().poll(context));
                this.delay_timer = None;
            }
            match this.limits.charge_packet() {
                Ok(()) => this.uncharged_packets -= 1,
                Err(delay) => this.delay_timer = Some(Box::pin(sleep(delay))),
            }
        }

        let before = buffer.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
        this.uncharged_packets = (buffer.filled().len() - before).div_ceil(this.segment_bytes);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ThrottledStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use orca_model::id::NodeId;
    use orca_model::route::Exposed;
    use orca_model::spec::{Exposure, Transport};
    use tokio::io::AsyncReadExt as _;

    use super::*;

    const CLIENT: &str = "192.0.2.1:20000";

    fn port() -> ExposedPort {
        ExposedPort { number: 5432.try_into().unwrap(), transport: Transport::Tcp }
    }

    fn tables(packets_per_second: Option<u32>, connections_per_second: Option<u32>) -> Tables {
        let limits = PortLimits { packets_per_second, connections_per_second };
        let exposure = Exposure { to: port().number, from: Default::default(), proxy_protocol: false, limits };
        Tables {
            exposed: [(port(), Exposed::new("shop/db".parse().unwrap(), exposure))].into(),
            mesh_peers: [(NodeId(2), "10.0.0.2:6882".parse().unwrap())].into(),
            ..Tables::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connections_over_the_limit_are_added_to_the_drops_of_the_kernel() {
        let limiter = Arc::<PortLimiter>::default();
        let limits = limiter.client_limits(&tables(None, Some(3)), port(), CLIENT.parse().unwrap()).unwrap();
        assert_eq!((0..10).filter(|_| limits.admits_connection()).count(), 3);
        let mut traffic = PortTraffic { drops: [(DropReason::OverConnectionLimit, 100)].into(), ..Default::default() };
        limiter.add_to(&mut traffic);
        assert_eq!(traffic.drops, [(DropReason::OverConnectionLimit, 107)].into());
    }

    #[test]
    fn only_relayed_clients_and_ports_without_limits_are_exempt() {
        let limiter = Arc::<PortLimiter>::default();
        let is_limited =
            |tables: &Tables, from: &str| limiter.client_limits(tables, port(), from.parse().unwrap()).is_some();
        let sources = [CLIENT, "[::ffff:10.0.0.2]:20000", "10.0.0.2:40000"];
        assert_eq!(sources.map(|from| is_limited(&tables(Some(1), None), from)), [true, false, true]);
        assert!(!is_limited(&tables(None, None), CLIENT));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_over_the_packet_limit_is_slowed_down_and_loses_nothing() {
        let limiter = Arc::<PortLimiter>::default();
        let limits = limiter.client_limits(&tables(Some(100), None), port(), CLIENT.parse().unwrap()).unwrap();
        // 500 packets: a burst of 100, and four seconds for the others.
        let sent = vec![7; 500_000];
        let mut stream = limits.throttle(sent.as_slice(), 1000);

        let start = Instant::now();
        let mut buffer = vec![0; 10_000];
        let mut received = 0;
        while let length @ 1.. = stream.read(&mut buffer).await.unwrap() {
            received += length;
        }

        assert_eq!(received, sent.len());
        assert!(start.elapsed() > Duration::from_millis(3900), "{:?}", start.elapsed());
        assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());

        let mut traffic = PortTraffic::default();
        limiter.add_to(&mut traffic);
        assert!(traffic.drops[&DropReason::OverPacketLimit] > 0);
    }
}
