//! Replicas of other nodes that are reached through the tunnel. Loopback addresses stand for their routed addresses.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use orca_dataplane::mesh::{Channel, Connecting, Duplex, MeshConnector};
use orca_dataplane::{Config, DataPlane, NoModules};
use orca_model::id::{NodeId, ReplicaId};
use orca_model::route::{BackendLocation, Tables};
use socket2::{SockFilter, SockRef};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::world::*;

const GET: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody";
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\ntunnel";

/// Another node, on which every stream leads to one server.
#[derive(Debug)]
struct Peer(SocketAddr);

impl MeshConnector for Peer {
    fn connect(&self, _: NodeId, _: ReplicaId, _: Channel, _: Option<u16>) -> Connecting<'_> {
        Box::pin(async { Ok(Box::new(TcpStream::connect(self.0).await?) as Box<dyn Duplex>) })
    }
}

/// Tables with one replica on another node.
fn remote(replica: u64, routed: Option<SocketAddr>) -> Arc<Tables> {
    let mut upstream = upstream(&[(replica, ([0, 0, 0, 0], 0).into())]);
    upstream.backends[0].reach = BackendLocation::Remote(NodeId(2));
    upstream.backends[0].routed = routed;
    Arc::new(tables_with(upstream))
}

/// A proxy and the listener of its routed replica. Requests through the mesh get the response `mesh`.
async fn routed_proxy() -> (DataPlane, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let neighbours: Arc<dyn MeshConnector> = Arc::new(Peer(named("mesh").await));
    // An idle connection must not simply expire during a test.
    let limits = orca_dataplane::Limits { replica_idle_time_max: DEADLINE * 2, ..limits() };
    let http = vec![([127, 0, 0, 1], 0).into()];
    let config = Config { http, workers: 1, limits, neighbours: Some(neighbours), ..Config::default() };
    let plane = DataPlane::start(config, Arc::new(NoModules)).unwrap();
    plane.apply(remote(1, Some(listener.local_addr().unwrap()))).await;
    (plane, listener)
}

/// Sends a request, and returns the client and the replica's connection once the replica has read it.
async fn start_request(plane: &DataPlane, listener: &TcpListener) -> (Client, TcpStream) {
    let mut client = Client::connect(plane).await;
    client.send(GET).await;
    let (mut replica, _) = timeout(DEADLINE, listener.accept()).await.unwrap().unwrap();
    read_head(&mut replica).await.unwrap();
    (client, replica)
}

async fn finish_request(client: &mut Client, replica: &mut TcpStream) {
    replica.write_all(RESPONSE).await.unwrap();
    assert_eq!(client.reply().await.unwrap().text(), "tunnel");
}

/// Makes a socket ignore all packets, like that of a dead machine.
fn drop_packets(socket: SockRef<'_>) {
    socket.attach_filter(&[SockFilter::new(libc::BPF_RET as u16, 0, 0, 0)]).unwrap();
}

async fn assert_closed(replica: &mut TcpStream) {
    assert_eq!(timeout(DEADLINE, read_head(replica)).await.unwrap(), None);
}

#[tokio::test]
async fn a_path_change_closes_idle_connections_and_lets_requests_finish() {
    let (plane, listener) = routed_proxy().await;
    let (mut waiting, mut busy) = start_request(&plane, &listener).await;
    let (mut client, mut idle) = start_request(&plane, &listener).await;
    finish_request(&mut client, &mut idle).await;

    plane.apply(remote(1, None)).await;
    assert_closed(&mut idle).await;
    assert_eq!(client.get("/").await.text(), "mesh");
    finish_request(&mut waiting, &mut busy).await;
    assert_closed(&mut busy).await;
}

#[tokio::test]
async fn a_draining_replica_keeps_only_the_connections_of_requests_in_flight() {
    let (plane, listener) = routed_proxy().await;
    let (mut waiting, mut busy) = start_request(&plane, &listener).await;
    let (mut client, mut idle) = start_request(&plane, &listener).await;
    finish_request(&mut client, &mut idle).await;

    plane.apply(remote(2, None)).await;
    assert_closed(&mut idle).await;
    assert_eq!(traffic(&plane).in_flight[&ReplicaId(1)].requests, 1);
    finish_request(&mut waiting, &mut busy).await;
    assert_closed(&mut busy).await;
}

#[tokio::test]
async fn a_write_uses_the_mesh_if_the_tunnel_drops_or_refuses_the_connection() {
    let (plane, listener) = routed_proxy().await;
    drop_packets(SockRef::from(&listener));
    for address in [listener.local_addr().unwrap(), unused_address().await] {
        plane.apply(remote(1, Some(address))).await;
        let mut client = Client::connect(&plane).await;
        client.send(POST).await;
        assert_eq!(client.reply().await.unwrap().text(), "mesh");
    }
}

#[tokio::test]
async fn requests_to_a_lost_node_are_retried_and_those_to_a_live_one_continue() {
    let (plane, listener) = routed_proxy().await;
    let (mut live, mut live_replica) = start_request(&plane, &listener).await;
    let (mut acknowledged, first) = start_request(&plane, &listener).await;
    let (mut unacknowledged, mut second) = start_request(&plane, &listener).await;
    finish_request(&mut unacknowledged, &mut second).await;
    until("one connection is idle", || traffic(&plane).in_flight[&ReplicaId(1)].requests == 2).await;
    drop_packets(SockRef::from(&first));
    drop_packets(SockRef::from(&second));
    unacknowledged.send(GET).await;
    until("it is reused", || traffic(&plane).in_flight[&ReplicaId(1)].requests == 3).await;

    plane.apply(remote(2, None)).await;
    assert_eq!(unacknowledged.reply().await.unwrap().text(), "mesh");
    assert_eq!(acknowledged.reply().await.unwrap().text(), "mesh");
    finish_request(&mut live, &mut live_replica).await;
}

#[tokio::test]
async fn a_forwarded_connection_reaches_the_requested_port_and_is_reset_unless_it_is_shut_down() {
    let (plane, _declared) = routed_proxy().await;
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = Some(other.local_addr().unwrap().port());
    let selected = plane.services().choose_l4(&service(), &[], Channel::Stream).unwrap();
    for (is_shut_down, expected) in [(true, Ok(0)), (false, Err(io::ErrorKind::ConnectionReset))] {
        let mut stream = selected.connect_for(Channel::Stream, port).await.unwrap();
        let (mut replica, _) = timeout(DEADLINE, other.accept()).await.unwrap().unwrap();
        if is_shut_down {
            stream.shutdown().await.unwrap();
        }
        drop(stream);
        assert_eq!(replica.read(&mut [0]).await.map_err(|error| error.kind()), expected);
    }
}
