//! Tests of nodes that reconnect with an expired certificate or to a new address, and of witnesses (servers that only
//! vote).

use std::time::Duration;

use orca_control::pki::cluster_ca::open_authority;
use orca_control::pki::vault::{UnsealKey, Vault};
use orca_control::{ApiListener, Config, Control, Layout, SERVERS_FILE};
use orca_model::id::NodeId;
use orca_model::secret::OpaqueBytes;
use orca_model::state::NodeRole;
use orca_model::time::Timestamp;
use orca_wire::endpoint::DialError;
use orca_wire::identity::{Identity, KeyRequest, SealingKey};
use orca_wire::message::agent::{
    AgentRequest, AgentRpc, Attach, Blob, CLONE_REFUSAL_REASON, FromAgent, Images, REMOVED_PREFIX, RenewResponse,
    ToAgent,
};
use orca_wire::message::client::{Join, Request, Response};
use orca_wire::{Access, Connection, Endpoint, ExpectedPeer, Peer, Plane, Stream};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::node::support::{Client, Node, WAIT_TIMEOUT, config, now, web_service_file};

const MONTH: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Joins a node named `two`.
pub async fn join(node: &Node, role: NodeRole, witness: bool) -> (NodeId, Identity) {
    let create = Request::CreateJoinToken { role: None, expires: now() + Duration::from_secs(600) };
    let Response::Token { text, .. } = node.admin().await.request(create).await else { panic!("no token") };
    let client = Client::dial(node, Access::Token(text.parse().unwrap())).await.unwrap();

    let key = KeyRequest::generate();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let request = Request::Join(Box::new(Join {
        is_isolated: false,
        name: "two".to_owned(),
        address: socket.local_addr().unwrap().to_string(),
        role: Some(role),
        witness,
        key: OpaqueBytes(key.request()),
        sealing_key: SealingKey::load_or_create(&node.root.path().join("two")).unwrap().public().clone(),
        version: "test".to_owned(),
        clock: now(),
    }));

    let echo = tokio::spawn(async move {
        let mut bytes = [0; 64];
        while let Ok((length, from)) = socket.recv_from(&mut bytes).await {
            socket.send_to(&bytes[..length], from).await.unwrap();
        }
    });
    let response = client.request(request).await;
    echo.abort();
    // The port is free once the task has finished, whatever its result.
    let _ = echo.await;

    let Response::Joined(joined) = response else { panic!("{response:?}") };
    assert_eq!((joined.role, joined.witness), (role, witness));
    (joined.node, key.into_identity(&joined.issued).unwrap())
}

/// The identity that a node received a month ago.
fn expired_identity(node: &Node, id: NodeId) -> Identity {
    identity_issued_at(node, id, now() - MONTH)
}

fn identity_issued_at(node: &Node, id: NodeId, at: Timestamp) -> Identity {
    let state = node.handle.state().borrow().clone();
    let unseal = UnsealKey::load(&node.root.path().join("unseal.key")).unwrap();
    let vault = Vault::open(node.handle.cluster(), &unseal, &state.cluster.as_ref().unwrap().root).unwrap();
    let key = KeyRequest::generate();
    let raft = (state.nodes[&id].role == NodeRole::Server).then_some(id.0);
    let issued = open_authority(&state, &vault).unwrap().issue_node(&key.request(), id, raft, at).unwrap();
    key.into_identity(&issued).unwrap()
}

async fn dial(node: &Node, identity: Identity) -> Result<Connection, DialError> {
    let endpoint = Endpoint::client(Access::Certificate(identity)).unwrap();
    endpoint.dial(node.handle.quic_address(), Plane::Agent, ExpectedPeer::Control).await
}

async fn attach(connection: &Connection, instance: &str) -> Stream {
    let instance = Some(instance.to_owned());
    let attach = Attach { version: "test".to_owned(), address: None, instance, is_clone: false, searches_logs: true };
    connection.open(&AgentRequest::Attach(attach)).await.unwrap()
}

/// The server's reason for refusing a renewal.
#[derive(Debug)]
struct RenewalRefused(String);

async fn renew(connection: &Connection) -> Result<Identity, RenewalRefused> {
    let key = KeyRequest::generate();
    let request = AgentRequest::Renew { request: OpaqueBytes(key.request()) };
    let response: RenewResponse = connection.request(&request, WAIT_TIMEOUT).await.unwrap();
    match response {
        RenewResponse::Certificate(issued) => Ok(key.into_identity(&issued).unwrap()),
        RenewResponse::Failed { reason: failed } => Err(RenewalRefused(failed)),
    }
}

#[tokio::test]
async fn an_expired_certificate_allows_only_its_renewal_and_only_for_a_member() {
    Box::pin(check_renewal_of_invalid_certificate(now() - MONTH)).await;
}

#[tokio::test]
async fn a_certificate_from_the_future_allows_only_its_renewal_and_only_for_a_member() {
    Box::pin(check_renewal_of_invalid_certificate(now() + MONTH)).await;
}

#[tokio::test]
async fn the_only_server_replaces_its_certificate_from_the_future_when_it_starts() {
    let node = Node::bootstrap().await;
    let id = *node.handle.state().borrow().nodes.keys().next().unwrap();
    let future = identity_issued_at(&node, id, now() + MONTH);
    let root = node.stop().await;
    let config = config(root.path());
    let directory = Layout::new(&config.data_dir).node_dir();
    future.save(&directory).unwrap();

    let node = Node::with_config(root, config).await.unwrap();
    assert!(Identity::load(&directory, None, now()).unwrap().is_valid_at(now()));
    node.admin().await.deploy(&web_service_file("web:1")).await;
}

async fn check_renewal_of_invalid_certificate(issued_at: Timestamp) {
    let node = Node::bootstrap().await;
    let (id, _) = join(&node, NodeRole::Agent, false).await;
    let old = identity_issued_at(&node, id, issued_at);

    let connection = dial(&node, old.clone()).await.unwrap();
    let mut session = attach(&connection, "one").await;
    let module = AgentRequest::Module { digest: "0".repeat(64) };
    assert!(connection.request::<_, Blob>(&module, WAIT_TIMEOUT).await.is_err());

    let new = renew(&connection).await.unwrap();
    assert_eq!(new.peer(), &Peer::Node { node: id, raft: None });
    assert!(new.renew_at() > now());
    assert!(session.next_with_timeout::<ToAgent>(WAIT_TIMEOUT).await.is_err(), "it has no session");
    assert!(connection.is_closed());

    let connection = dial(&node, new).await.unwrap();
    let first: ToAgent = attach(&connection, "one").await.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    assert!(matches!(first, ToAgent::BecameLeader), "{first:?}");

    node.admin().await.request(Request::RemoveNode { node: "two".to_owned() }).await;
    node.wait_until("the removal", |state| !state.nodes.contains_key(&id)).await;
    let error = dial(&node, old).await.unwrap_err().to_string();
    assert!(error.contains(REMOVED_PREFIX), "{error}");
}

#[tokio::test]
async fn a_server_reports_its_new_address_before_that_address_is_committed() {
    let node = Node::bootstrap().await;
    let (_, identity) = join(&node, NodeRole::Agent, false).await;
    let root = node.stop().await;

    // The server's own agent would propose the new address, but it is not started.
    let moved = Config { advertise: "127.0.0.2:6880".to_owned(), ..config(root.path()) };
    let node = Node::with_config(root, moved).await.unwrap();
    let connection = dial(&node, identity).await.unwrap();
    let mut session = attach(&connection, "one").await;
    let servers = loop {
        if let ToAgent::Servers(servers) = session.next_with_timeout(WAIT_TIMEOUT).await.unwrap() {
            break servers;
        }
    };

    assert_eq!(servers.into_values().collect::<Vec<_>>(), ["127.0.0.2:6880"]);
}

#[tokio::test]
async fn an_old_copy_of_a_connected_node_gets_no_certificate_and_learns_that_it_is_a_clone() {
    let node = Node::bootstrap().await;
    let (id, identity) = join(&node, NodeRole::Agent, false).await;
    let original = dial(&node, identity).await.unwrap();
    let mut session = attach(&original, "original").await;
    session.next_with_timeout::<ToAgent>(WAIT_TIMEOUT).await.unwrap();
    let respond = |_: AgentRpc, stream: Stream| async move {
        stream.respond(&Images::Found(Default::default())).await.unwrap();
    };
    tokio::spawn(async move { original.serve(respond).await });

    let copy = dial(&node, expired_identity(&node, id)).await.unwrap();
    assert_eq!(renew(&copy).await.unwrap_err().0, "this node is already connected with another certificate");

    let _session = attach(&copy, "copy").await;
    let reason = orca_wire::cause::error_chain(&timeout(WAIT_TIMEOUT, copy.closed()).await.unwrap());
    assert!(reason.contains(CLONE_REFUSAL_REASON), "{reason}");
}

#[tokio::test]
async fn a_server_without_a_store_renews_its_expired_certificate_and_opens_with_the_current_state() {
    let node = Node::bootstrap().await;
    let (id, _) = join(&node, NodeRole::Server, false).await;
    node.admin().await.deploy(&web_service_file("web:1")).await;
    let state = node.handle.state().borrow().clone();
    let root = tempfile::tempdir().unwrap();
    let listen_quic = state.nodes[&id].address.parse().unwrap();
    let returning = Config { listen_quic, unseal: config(node.root.path()).unseal, ..config(root.path()) };
    expired_identity(&node, id).save(&Layout::new(&returning.data_dir).node_dir()).unwrap();
    let first_node = state.nodes.keys().next().unwrap();
    let servers = orca_model::collections::SortedMap::from([(*first_node, node.handle.quic_address().to_string())]);
    std::fs::write(returning.data_dir.join(SERVERS_FILE), serde_json::to_vec(&servers).unwrap()).unwrap();

    let listener = ApiListener::open(&returning).await.unwrap();
    let (_control, handle) = Box::pin(Control::open(&returning, &listener)).await.unwrap();
    let renewed = Identity::load(&Layout::new(&returning.data_dir).node_dir(), None, now()).unwrap();
    assert_eq!(renewed.peer(), &Peer::Node { node: id, raft: Some(id.0) });
    assert!(renewed.renew_at() > now());
    assert_eq!(handle.state().borrow().services.len(), 1);
}

#[tokio::test]
async fn a_witness_receives_nothing_and_does_not_delay_a_rollout() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;

    let (id, identity) = join(&node, NodeRole::Server, true).await;
    assert_eq!(identity.peer(), &Peer::Node { node: id, raft: Some(id.0) });

    let connection = dial(&node, identity.clone()).await.unwrap();
    let mut session = attach(&connection, "witness").await;
    let first: ToAgent = session.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    assert!(matches!(first, ToAgent::BecameLeader), "{first:?}");

    // It stays alive, and acknowledges nothing.
    tokio::spawn(async move {
        let mut interval = tokio::time::interval(Duration::from_millis(100));
        while session.send(&FromAgent::Report(Box::default())).await.is_ok() {
            interval.tick().await;
        }
    });
    let admin = node.admin().await;
    for image in ["web:1", "web:2"] {
        admin.deploy(&web_service_file(image)).await;
        let state = node.wait_settled("shop/web").await;
        assert!(state.placements.values().all(|placement| placement.node != id));
    }

    node.wait_until("the keys of the proxies", |state| state.certificates.internal_credentials.is_some()).await;

    // A new session starts with the whole desired state.
    let connection = dial(&node, identity).await.unwrap();
    let mut session = attach(&connection, "witness").await;
    loop {
        match session.next_with_timeout::<ToAgent>(WAIT_TIMEOUT).await.unwrap() {
            ToAgent::BecameLeader => session.send(&FromAgent::Report(Box::default())).await.unwrap(),
            ToAgent::DesiredState(desired) => {
                assert_eq!((desired.replicas.len(), desired.tables.services.len(), desired.keys.len()), (0, 0, 0));
                break;
            }
            ToAgent::DesiredStateDelta(_) | ToAgent::Large { .. } | ToAgent::BecameFollower | ToAgent::Servers(_) => {}
        }
    }
}
