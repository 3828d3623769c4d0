//! Replicas of other nodes that are reached through the kernel's tunnel, or else through the mesh, which relays
//! connections between the nodes' Orca processes. Loopback addresses stand for their routed addresses.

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

use super::fixtures::*;

const GET: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody";
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\ntunnel";

/// A fake mesh that connects every stream to the server at this address.
#[derive(Debug)]
pub struct Peer(pub SocketAddr);

impl MeshConnector for Peer {
    fn connect(&self, _: NodeId, _: ReplicaId, _: Channel, _: Option<u16>) -> Connecting<'_> {
        Box::pin(async { Ok(Box::new(TcpStream::connect(self.0).await?) as Box<dyn Duplex>) })
    }
}

/// Tables with one replica on another node.
fn tables_with_remote_replica(replica: u64, routed: Option<SocketAddr>) -> Arc<Tables> {
    let mut upstream = upstream(&[(replica, ([0, 0, 0, 0], 0).into())]);
    upstream.backends[0].location = BackendLocation::Remote(NodeId(2));
    upstream.backends[0].overlay_address = routed;
    Arc::new(tables_with_upstream(upstream))
}

/// A proxy and the listener of its routed replica. Requests through the mesh get the response `mesh`.
async fn routed_proxy() -> (DataPlane, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mesh: Arc<dyn MeshConnector> = Arc::new(Peer(spawn_named_server("mesh").await));
    // An idle connection must not simply expire during a test.
    let limits = orca_dataplane::Limits { replica_idle_time_max: DEADLINE * 2, ..test_limits() };
    let http = vec![([127, 0, 0, 1], 0).into()];
    let config = Config { http, workers: 1, limits, mesh: Some(mesh), ..Config::default() };
    let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();
    dataplane.apply(tables_with_remote_replica(1, Some(listener.local_addr().unwrap()))).await;
    (dataplane, listener)
}

/// Sends a request, and returns the client and the replica's connection once the replica has read it.
async fn start_request(dataplane: &DataPlane, listener: &TcpListener) -> (Client, TcpStream) {
    let mut client = Client::connect(dataplane).await;
    client.send(GET).await;
    let (mut replica, _) = timeout(DEADLINE, listener.accept()).await.unwrap().unwrap();
    read_head(&mut replica).await.unwrap();
    (client, replica)
}

async fn finish_request(client: &mut Client, replica: &mut TcpStream) {
    replica.write_all(RESPONSE).await.unwrap();
    assert_eq!(client.read_reply().await.unwrap().text(), "tunnel");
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
    let (dataplane, listener) = routed_proxy().await;
    let (mut waiting, mut busy) = start_request(&dataplane, &listener).await;
    let (mut client, mut idle) = start_request(&dataplane, &listener).await;
    finish_request(&mut client, &mut idle).await;

    dataplane.apply(tables_with_remote_replica(1, None)).await;
    assert_closed(&mut idle).await;
    assert_eq!(client.get("/").await.text(), "mesh");
    finish_request(&mut waiting, &mut busy).await;
    assert_closed(&mut busy).await;
}

#[tokio::test]
async fn a_draining_replica_keeps_only_the_connections_of_requests_in_flight() {
    let (dataplane, listener) = routed_proxy().await;
    let (mut waiting, mut busy) = start_request(&dataplane, &listener).await;
    let (mut client, mut idle) = start_request(&dataplane, &listener).await;
    finish_request(&mut client, &mut idle).await;

    dataplane.apply(tables_with_remote_replica(2, None)).await;
    assert_closed(&mut idle).await;
    assert_eq!(traffic(&dataplane).in_flight[&ReplicaId(1)].requests, 1);
    finish_request(&mut waiting, &mut busy).await;
    assert_closed(&mut busy).await;
}

#[tokio::test]
async fn a_post_uses_the_mesh_if_the_tunnel_drops_or_refuses_the_connection() {
    let (dataplane, listener) = routed_proxy().await;
    drop_packets(SockRef::from(&listener));
    for address in [listener.local_addr().unwrap(), unused_address()] {
        dataplane.apply(tables_with_remote_replica(1, Some(address))).await;
        let mut client = Client::connect(&dataplane).await;
        client.send(POST).await;
        assert_eq!(client.read_reply().await.unwrap().text(), "mesh");
    }
}

#[tokio::test]
async fn requests_to_a_lost_node_are_retried_and_those_to_a_live_one_continue() {
    let (dataplane, listener) = routed_proxy().await;
    let (mut live, mut live_replica) = start_request(&dataplane, &listener).await;
    let (mut acknowledged, first) = start_request(&dataplane, &listener).await;
    let (mut unacknowledged, mut second) = start_request(&dataplane, &listener).await;
    finish_request(&mut unacknowledged, &mut second).await;
    wait_until("one connection is idle", || traffic(&dataplane).in_flight[&ReplicaId(1)].requests == 2).await;
    drop_packets(SockRef::from(&first));
    drop_packets(SockRef::from(&second));
    unacknowledged.send(GET).await;
    wait_until("it is reused", || traffic(&dataplane).in_flight[&ReplicaId(1)].requests == 3).await;

    dataplane.apply(tables_with_remote_replica(2, None)).await;
    assert_eq!(unacknowledged.read_reply().await.unwrap().text(), "mesh");
    assert_eq!(acknowledged.read_reply().await.unwrap().text(), "mesh");
    finish_request(&mut live, &mut live_replica).await;
}

#[tokio::test]
async fn a_forwarded_connection_reaches_the_requested_port_and_is_reset_unless_it_is_shut_down() {
    let (dataplane, _declared) = routed_proxy().await;
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = Some(other.local_addr().unwrap().port());
    let selected = dataplane.services().choose_l4(&test_service_name(), &[], Channel::Stream).unwrap();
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
