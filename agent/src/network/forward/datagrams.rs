//! UDP forwarding. Datagrams with the same source and destination form a flow to one replica. The flow stays there when
//! replicas are added. When its replica leaves the tables, the next datagram goes to another.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use orca_dataplane::SelectedReplica;
use orca_dataplane::mesh::{Channel, Duplex};
use orca_model::route::Tables;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, split};
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tracing::debug;

use super::{ERROR_DELAY, ForwardTarget, Forwarder, Ingress, NextHop};
use crate::network::socket::{Datagrams, ReceivedDatagram};

/// A flow expires after being idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit for each exposed port and each service.
const FLOWS_MAX: usize = 4096;
/// The number of datagrams queued for a replica; further ones are dropped, as UDP allows.
const QUEUE_LENGTH_MAX: usize = 64;
const DATAGRAM_BYTES_MAX: usize = 65_535;

type Datagram = Vec<u8>;
/// The flows by source and destination, with the time of their last datagram.
type Flows = HashMap<(SocketAddr, SocketAddr), (mpsc::Sender<Datagram>, Instant)>;

impl Forwarder {
    /// Receives datagrams for as long as it is polled.
    pub async fn serve_datagrams(self, socket: Datagrams) {
        let socket = Arc::new(socket);
        let mut by_destination: HashMap<Option<IpAddr>, Flows> = HashMap::new();
        loop {
            match socket.receive().await {
                Ok(batch) => {
                    for received in batch {
                        // One socket receives for all services. The clients of one must not evict those of another.
                        let destination = matches!(self.ingress, Ingress::Name(_)).then_some(received.to.ip());
                        if !by_destination.contains_key(&destination) {
                            by_destination.retain(|_, flows| flows.values().any(|(sender, _)| !sender.is_closed()));
                        }
                        self.dispatch(received, &socket, by_destination.entry(destination).or_default());
                    }
                }
                Err(error) => {
                    debug!(door = ?self.ingress, %error, "a datagram could not be received");
                    tokio::time::sleep(ERROR_DELAY).await;
                }
            }
        }
    }

    /// Queues a datagram in its flow, and starts the flow if there is none.
    fn dispatch(&self, received: ReceivedDatagram, socket: &Arc<Datagrams>, flows: &mut Flows) {
        let ReceivedDatagram { datagram, from, to } = received;
        if self.client_limits(from).is_some_and(|limits| !limits.admits_packet()) {
            return;
        }

        let now = Instant::now();
        let datagram = match flows.get_mut(&(from, to)) {
            Some((sender, last_used)) => {
                *last_used = now;
                match sender.try_send(datagram) {
                    Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => return,
                    Err(mpsc::error::TrySendError::Closed(datagram)) => datagram,
                }
            }
            None => datagram,
        };
        if flows.len() >= FLOWS_MAX {
            flows.retain(|_, (sender, _)| !sender.is_closed());
        }

        // Many clients send one request and never reuse the port, so the longest-idle flow is probably one of those.
        if flows.len() >= FLOWS_MAX
            && let Some(oldest) = flows.iter().min_by_key(|(_, (_, last_used))| *last_used).map(|(key, _)| *key)
        {
            flows.remove(&oldest);
        }

        let (sender, queue) = mpsc::channel(QUEUE_LENGTH_MAX);
        // The queue is empty, so this cannot fail.
        let _ = sender.try_send(datagram);
        flows.insert((from, to), (sender, now));

        let socket = Arc::clone(socket);
        let forwarder = self.clone();
        orca_task::spawn(async move {
            if let Some(target) = forwarder.admit(from, to).await {
                forwarder.assigned_count.fetch_add(1, Ordering::Relaxed);
                Flow { socket, from, to, queue, tables: forwarder.tables.clone() }.run(&target, &forwarder).await;
            }
        });
    }
}

struct Flow {
    socket: Arc<Datagrams>,
    from: SocketAddr,
    /// The request's destination, which is the source of the responses.
    to: SocketAddr,
    queue: mpsc::Receiver<Datagram>,
    tables: watch::Receiver<Arc<Tables>>,
}

/// The reason a flow to one replica ended.
enum FlowEnd {
    /// The flow has expired or was evicted.
    Closed,
    /// This datagram must go to another replica.
    Moved(Datagram),
}

impl Flow {
    async fn run(mut self, target: &ForwardTarget, forwarder: &Forwarder) {
        let mut next = None;
        loop {
            let datagram = match next.take() {
                Some(datagram) => datagram,
                None => match timeout(IDLE_TIMEOUT, self.queue.recv()).await {
                    Ok(Some(datagram)) => datagram,
                    Ok(None) | Err(_) => return,
                },
            };

            let result = match forwarder.connect_to_replica(target, Channel::Datagrams).await {
                Some(NextHop::Datagram(address, selected)) => self.relay_to_socket(address, datagram, &selected).await,
                Some(NextHop::Mesh(stream, selected)) => self.relay_through_mesh(stream, datagram, &selected).await,
                // No replica is ready, so the datagram is dropped.
                Some(NextHop::Local(..) | NextHop::Tunnel(..) | NextHop::Module) | None => continue,
            };
            match result {
                Ok(FlowEnd::Moved(datagram)) => next = Some(datagram),
                Ok(FlowEnd::Closed) => return,
                Err(error) => {
                    debug!(service = %target.service, from = %self.from, %error, "cannot send datagrams to a replica")
                }
            }
        }
    }

    /// Relays a flow to a container on this node or behind the tunnel.
    async fn relay_to_socket(
        &mut self,
        address: SocketAddr,
        first: Datagram,
        selected: &SelectedReplica,
    ) -> io::Result<FlowEnd> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        socket.connect(address).await?;
        ignore_too_large(socket.send(&first).await)?;
        loop {
            tokio::select! {
                datagram = self.queue.recv() => match datagram {
                    Some(datagram) if self.is_replica_removed(selected) => return Ok(FlowEnd::Moved(datagram)),
                    Some(datagram) => ignore_too_large(socket.send(&datagram).await)?,
                    None => return Ok(FlowEnd::Closed),
                },
                response = receive(&socket) => ignore_too_large(self.socket.send(&response?, self.from, self.to).await)?,
                () = tokio::time::sleep(IDLE_TIMEOUT) => return Ok(FlowEnd::Closed),
            }
        }
    }

    /// Relays a flow to a container through another node. Each datagram is prefixed with its length.
    async fn relay_through_mesh(
        &mut self,
        stream: Box<dyn Duplex>,
        first: Datagram,
        selected: &SelectedReplica,
    ) -> io::Result<FlowEnd> {
        let (mut reader, mut writer) = split(stream);
        writer.write_all(&framed(&first)?).await?;
        let socket = Arc::clone(&self.socket);
        let from = self.from;
        let to = self.to;
        let has_response = AtomicBool::new(false);

        let responses = async {
            loop {
                let mut response = vec![0; reader.read_u16().await?.into()];
                reader.read_exact(&mut response).await?;
                has_response.store(true, Ordering::Relaxed);
                ignore_too_large(socket.send(&response, from, to).await)?;
            }
        };
        let requests = async {
            loop {
                match timeout(IDLE_TIMEOUT, self.queue.recv()).await {
                    Ok(Some(datagram)) if self.is_replica_removed(selected) => return Ok(FlowEnd::Moved(datagram)),
                    Ok(Some(datagram)) => writer.write_all(&framed(&datagram)?).await?,
                    Err(_) if has_response.swap(false, Ordering::Relaxed) => {}
                    Ok(None) | Err(_) => return Ok(FlowEnd::Closed),
                }
            }
        };

        tokio::select! {
            result = responses => result,
            result = requests => result,
        }
    }

    /// Whether the tables have changed and no longer contain this replica. `self.tables` is updated after the tables
    /// that `selected` reads.
    fn is_replica_removed(&mut self, selected: &SelectedReplica) -> bool {
        let has_changed = self.tables.has_changed().unwrap_or_default();
        self.tables.mark_unchanged();
        has_changed && !selected.is_still_current()
    }
}

/// The largest IPv6 datagrams do not fit into IPv4. Such a datagram is lost, but its flow stays with the replica.
fn ignore_too_large<T>(sent: io::Result<T>) -> io::Result<()> {
    match sent {
        Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => Ok(()),
        sent => sent.map(drop),
    }
}

fn framed(datagram: &[u8]) -> io::Result<Vec<u8>> {
    let length = u16::try_from(datagram.len()).map_err(io::Error::other)?;
    Ok([&length.to_be_bytes()[..], datagram].concat())
}

/// Receives the next datagram. The maximum-size buffer is allocated only when one has arrived, because most sockets
/// receive few.
async fn receive(socket: &UdpSocket) -> io::Result<Datagram> {
    loop {
        socket.readable().await?;
        let mut buffer = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        match socket.try_recv_buf(&mut buffer) {
            Ok(_) => return Ok(buffer.as_slice().to_vec()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}
