//! Tests with real endpoints on loopback: admission, requests, streams and failure handling.

#![expect(clippy::unwrap_used, reason = "a test ends where something is not as it should be")]

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use orca_model::id::{ClusterId, NodeId};
use orca_model::time::Timestamp;
use orca_wire::client::ClientError;
use orca_wire::endpoint::{Caller, DialError, STARTING_MESSAGE, UntrustedPeer};
use orca_wire::identity::{CertificateAuthority, Identity, KeyRequest, SealingKey, Token};
use orca_wire::message::agent::{ToAgent, large};
use orca_wire::stream::{Item, StreamError};
use orca_wire::{Access, Client, Connection, Endpoint, ExpectedPeer, Listener, Peer, Plane, Rejection, Stream};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(10);
const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

fn now() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    Timestamp(since_epoch.as_millis() as u64)
}

fn authority() -> CertificateAuthority {
    CertificateAuthority::create(ClusterId(7), now())
}

fn node_at(authority: &CertificateAuthority, node: u64, raft: Option<u64>, at: Timestamp) -> Identity {
    let request = KeyRequest::generate();
    let issued = authority.issue_node(&request.request(), NodeId(node), raft, at).unwrap();
    request.into_identity(&issued).unwrap()
}

fn node(authority: &CertificateAuthority, node: u64, raft: Option<u64>) -> Identity {
    node_at(authority, node, raft, now())
}

fn user(authority: &CertificateAuthority) -> Identity {
    let request = KeyRequest::generate();
    let token = Token::create(authority.fingerprint());
    let issued = authority.issue_user(&request.request(), token.id, Duration::from_secs(3600), now()).unwrap();
    request.into_identity(&issued).unwrap()
}

fn server(identity: Identity) -> (Endpoint, Listener, SocketAddr) {
    let (endpoint, listener) = Endpoint::server(ANY_PORT, identity, |_: &Caller<'_>| Ok(())).unwrap();
    let address = endpoint.local_address().unwrap();
    (endpoint, listener, address)
}

async fn dial(
    access: Access,
    address: SocketAddr,
    plane: Plane,
    expected: ExpectedPeer,
) -> Result<Connection, DialError> {
    Endpoint::client(access).unwrap().dial(address, plane, expected).await
}

/// Both ends of one connection on the agent plane, and the two endpoints to keep alive.
async fn connected_pair() -> (Connection, Connection, (Endpoint, Endpoint, Listener)) {
    let authority = authority();
    let (server, mut listener, address) = server(node(&authority, 1, Some(1)));
    let client = Endpoint::client(Access::Certificate(node(&authority, 2, None))).unwrap();
    let dialed = client.dial(address, Plane::Agent, ExpectedPeer::Node(NodeId(1))).await.unwrap();
    let accepted = listener.accept().await.unwrap();
    (dialed, accepted, (server, client, listener))
}

#[derive(Debug, Serialize, Deserialize)]
enum TestRequest {
    Double(u64),
    Count(u64),
    Echo,
    NeverRespond,
    Flood,
    Panic,
}

/// The number of 64 KiB chunks that almost fill a stream's window. Twice as many exceed it.
const CHUNKS_PER_WINDOW: usize = 15;
const CHUNK_BYTES: usize = 64 << 10;

async fn handle_request(request: TestRequest, mut stream: Stream, events: mpsc::UnboundedSender<&'static str>) {
    match request {
        TestRequest::Double(number) => stream.respond(&(number * 2)).await.unwrap(),
        TestRequest::Count(to) => {
            for number in 0..to {
                if stream.send(&number).await.is_err() {
                    return;
                }
            }
            stream.finish().await.unwrap();
        }
        TestRequest::Echo => {
            while let Some(item) = stream.next_item::<serde_json::Value>().await.unwrap() {
                match item {
                    Item::Message(message) => stream.send(&message).await.unwrap(),
                    Item::Bytes(bytes) => stream.send_bytes(&bytes).await.unwrap(),
                }
            }
            stream.finish().await.unwrap();
        }
        TestRequest::NeverRespond => {
            events.send("began").unwrap();
            stream.closed().await;
            events.send("closed").unwrap();
        }
        TestRequest::Flood => {
            stream.sender.set_stall_timeout(Duration::from_millis(1));
            stream.allow_long_pauses();
            for chunk in 0..2 * CHUNKS_PER_WINDOW {
                stream.send_bytes(&[0; CHUNK_BYTES]).await.unwrap();
                if chunk + 1 == CHUNKS_PER_WINDOW {
                    events.send("almost full").unwrap();
                }
            }
            stream.finish().await.unwrap();
        }
        TestRequest::Panic => panic!("as asked"),
    }
}

/// A connection whose peer serves [`TestRequest`]s.
struct ServedConnection {
    connection: Connection,
    events: mpsc::UnboundedReceiver<&'static str>,
    accepted: Connection,
    _endpoints: (Endpoint, Endpoint, Listener),
}

async fn served() -> ServedConnection {
    let (connection, accepted, _endpoints) = connected_pair().await;
    let (event_sender, events) = mpsc::unbounded_channel();
    let serving = accepted.clone();
    tokio::spawn(async move {
        serving.serve(move |request, stream| handle_request(request, stream, event_sender.clone())).await
    });
    ServedConnection { connection, events, accepted, _endpoints }
}

#[tokio::test]
async fn a_request_gets_a_response_and_both_sides_are_authenticated() {
    let served = served().await;
    assert_eq!(served.connection.peer(), &Peer::Node { node: NodeId(1), raft: Some(1) });
    assert_eq!(served.accepted.peer(), &Peer::Node { node: NodeId(2), raft: None });
    assert_eq!(served.accepted.plane(), Plane::Agent);
    let response: u64 = served.connection.request(&TestRequest::Double(21), TIMEOUT).await.unwrap();
    assert_eq!(response, 42);
}

#[tokio::test]
async fn each_credential_can_connect_only_to_its_permitted_planes() {
    let authority = authority();
    let other_ca = CertificateAuthority::create(ClusterId(7), now());
    let token = Token::create(authority.fingerprint());
    let longer_than_certificate_lifetime = Duration::from_secs(8 * 24 * 3600);
    let (_server, _listener, address) = server(node(&authority, 1, Some(1)));

    let credentials = [
        ("worker", Access::Certificate(node(&authority, 2, None)), vec![Plane::Agent]),
        ("voter", Access::Certificate(node(&authority, 3, Some(3))), vec![Plane::Peer, Plane::Agent]),
        ("user", Access::Certificate(user(&authority)), vec![Plane::Client]),
        ("token", Access::Token(token), vec![Plane::Client]),
        (
            "expired voter",
            Access::Certificate(node_at(&authority, 4, Some(4), now() - longer_than_certificate_lifetime)),
            vec![Plane::Agent],
        ),
        (
            "expired agent of another authority",
            Access::Certificate(node_at(&other_ca, 6, None, now() - longer_than_certificate_lifetime)),
            vec![],
        ),
        ("voter of another authority", Access::Certificate(node(&other_ca, 5, Some(5))), vec![]),
        ("token of another authority", Access::Token(Token::create(other_ca.fingerprint())), vec![]),
    ];

    for (name, access, allowed_planes) in credentials {
        for plane in Plane::ALL {
            let dialed = dial(access.clone(), address, plane, ExpectedPeer::AnyNode).await;
            assert_eq!(dialed.is_ok(), allowed_planes.contains(&plane), "{name} on the {plane} plane: {dialed:?}");
        }
    }
}

#[tokio::test]
async fn a_server_with_an_expired_certificate_is_not_trusted() {
    let authority = authority();
    let longer_than_certificate_lifetime = Duration::from_secs(8 * 24 * 3600);
    let (_server, _listener, address) =
        server(node_at(&authority, 1, Some(1), now() - longer_than_certificate_lifetime));
    let token = Access::Token(Token::create(authority.fingerprint()));
    for access in [token, Access::Certificate(user(&authority))] {
        let error = dial(access, address, Plane::Client, ExpectedPeer::AnyNode).await.unwrap_err();
        assert!(
            matches!(&error, DialError::Untrusted { untrusted_peer: UntrustedPeer::TooLate { .. }, .. }),
            "{error:?}"
        );
    }
}

#[tokio::test]
async fn the_admission_policy_decides_on_a_token_and_its_reason_reaches_the_client() {
    let authority = authority();
    let valid = Token::create(authority.fingerprint());
    let hash = valid.secret.hash();
    let admit = move |caller: &Caller<'_>| match caller.token {
        Some((_, secret)) if secret.matches(&hash) => Ok(()),
        _ => Err(Rejection::Denied("the token is used up; ask for another".to_owned())),
    };
    let (server, mut listener) = Endpoint::server(ANY_PORT, node(&authority, 1, Some(1)), admit).unwrap();
    let address = server.local_address().unwrap();

    let connection = dial(Access::Token(valid.clone()), address, Plane::Client, ExpectedPeer::AnyNode).await.unwrap();
    assert!(!connection.is_closed());
    let accepted = listener.accept().await.unwrap();
    assert_eq!((accepted.peer(), accepted.token()), (&Peer::Anonymous, Some(&valid.id)));

    let other = Token::create(authority.fingerprint());
    let error = dial(Access::Token(other), address, Plane::Client, ExpectedPeer::AnyNode).await.unwrap_err();
    assert!(matches!(&error, DialError::Refused { reason, .. } if reason.contains("used up")), "{error:?}");
}

#[tokio::test]
async fn a_token_is_never_sent_to_a_server_of_another_ca() {
    let real = authority();
    let impostor = authority();
    let admission_count = Arc::new(AtomicUsize::new(0));
    let counter = admission_count.clone();

    let (server, _listener) = Endpoint::server(ANY_PORT, node(&impostor, 1, Some(1)), move |_: &Caller<'_>| {
        counter.fetch_add(1, Ordering::Relaxed);
        Ok(())
    })
    .unwrap();

    let token = Token::create(real.fingerprint());
    let address = server.local_address().unwrap();
    let error = dial(Access::Token(token), address, Plane::Client, ExpectedPeer::AnyNode).await.unwrap_err();
    assert!(matches!(error, DialError::Untrusted { untrusted_peer: UntrustedPeer::OtherCa, .. }), "{error:?}");
    assert_eq!(admission_count.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_node_that_is_not_a_voter_cannot_impersonate_a_control_node() {
    let authority = authority();
    let admission_count = Arc::new(AtomicUsize::new(0));
    let counter = admission_count.clone();
    let (server, _listener) = Endpoint::server(ANY_PORT, node(&authority, 1, None), move |_: &Caller<'_>| {
        counter.fetch_add(1, Ordering::Relaxed);
        Ok(())
    })
    .unwrap();
    let address = server.local_address().unwrap();
    let agent = Access::Certificate(node(&authority, 2, None));
    let token = Access::Token(Token::create(authority.fingerprint()));
    for (access, plane) in [(agent, Plane::Agent), (token, Plane::Client)] {
        let client = Client::new(Endpoint::client(access).unwrap(), plane, vec![address]);
        let error = client.connection(Duration::from_secs(2)).await.unwrap_err();
        let ClientError::Dial(DialError::Untrusted { untrusted_peer: UntrustedPeer::Other { expected, .. }, .. }) =
            error
        else {
            panic!("{error:?}");
        };
        assert_eq!(expected, ExpectedPeer::Control);
    }
    assert_eq!(admission_count.load(Ordering::Relaxed), 0, "no token was sent");
}

#[tokio::test]
async fn the_responding_node_must_be_the_expected_peer() {
    let authority = authority();
    let (_server, _listener, address) = server(node(&authority, 1, Some(10)));
    let credential = || Access::Certificate(node(&authority, 2, Some(20)));
    for matching in [ExpectedPeer::AnyNode, ExpectedPeer::Node(NodeId(1)), ExpectedPeer::Raft(10)] {
        dial(credential(), address, Plane::Peer, matching).await.unwrap();
    }

    for mismatched in [ExpectedPeer::Node(NodeId(2)), ExpectedPeer::Raft(20)] {
        let error = dial(credential(), address, Plane::Peer, mismatched).await.unwrap_err();
        assert!(
            matches!(&error, DialError::Untrusted { untrusted_peer: UntrustedPeer::Other { .. }, .. }),
            "{error:?}"
        );
    }

    let text = dial(credential(), address, Plane::Peer, ExpectedPeer::Raft(20)).await.unwrap_err().to_string();
    assert!(text.contains("it is node ID 1 (raft 10), not the voter with raft id 20"), "{text}");
}

#[tokio::test]
async fn a_renewed_certificate_is_used_immediately_and_open_connections_stay_open() {
    let served = served().await;

    let authority = authority();
    let (server, mut listener, address) = server(node(&authority, 1, Some(1)));
    let client = Endpoint::client(Access::Certificate(node(&authority, 2, None))).unwrap();
    let before = client.dial(address, Plane::Agent, ExpectedPeer::AnyNode).await.unwrap();
    server.renew(node(&authority, 1, Some(11))).unwrap();
    client.renew(node(&authority, 3, None)).unwrap();

    let after = client.dial(address, Plane::Agent, ExpectedPeer::AnyNode).await.unwrap();
    assert_eq!(before.peer(), &Peer::Node { node: NodeId(1), raft: Some(1) });
    assert_eq!(after.peer(), &Peer::Node { node: NodeId(1), raft: Some(11) });
    assert!(!before.is_closed());
    assert_eq!(listener.accept().await.unwrap().peer(), &Peer::Node { node: NodeId(2), raft: None });
    assert_eq!(listener.accept().await.unwrap().peer(), &Peer::Node { node: NodeId(3), raft: None });
    let _: u64 = served.connection.request(&TestRequest::Double(1), TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_stream_carries_many_messages_and_reports_its_end() {
    let served = served().await;
    let mut stream = served.connection.open(&TestRequest::Count(1_000)).await.unwrap();
    for number in 0..1_000 {
        assert_eq!(stream.next::<u64>().await.unwrap(), Some(number));
    }
    assert_eq!(stream.next::<u64>().await.unwrap(), None);
    assert_eq!(stream.next::<u64>().await.unwrap(), None);
}

/// On a busy machine, an unoptimized build encodes this state for longer than the idle timeout. Other threads must keep the
/// connection alive meanwhile, as they do in a node.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_desired_state_may_be_larger_than_a_message() {
    let served = served().await;
    let Stream { mut sender, mut receiver } = served.connection.open(&TestRequest::Echo).await.unwrap();
    let mut desired = orca_model::desired::DesiredState::default();
    desired.tables.certificates.authority = Some("x".repeat(orca_wire::codec::MESSAGE_LENGTH_MAX));

    let message = ToAgent::DesiredState(Box::new(desired.clone()));
    let (sent, received) = tokio::join!(large::send(&mut sender, &message), large::receive(&mut receiver));
    sent.unwrap();
    assert!(matches!(received, Ok(Some(ToAgent::DesiredState(received))) if *received == desired));
}

#[tokio::test]
async fn bytes_and_messages_flow_in_both_directions_concurrently() {
    let served = served().await;
    let Stream { mut sender, mut receiver } = served.connection.open(&TestRequest::Echo).await.unwrap();
    let bytes: Vec<u8> = (0..3_000_000u32).map(|n| n as u8).collect();
    let sent = bytes.clone();

    let sending = tokio::spawn(async move {
        sender.send(&"before").await.unwrap();
        sender.send_bytes(&sent).await.unwrap();
        sender.send(&"after").await.unwrap();
        sender.finish().await.unwrap();
        sender
    });

    let mut texts = Vec::new();
    let mut received = Vec::new();
    while let Some(item) = receiver.next_item::<String>().await.unwrap() {
        match item {
            Item::Message(text) => texts.push(text),
            Item::Bytes(bytes) => received.extend_from_slice(&bytes),
        }
    }

    sending.await.unwrap();
    assert_eq!(texts, ["before", "after"]);
    assert!(received == bytes);
}

#[tokio::test]
async fn dropping_a_stream_notifies_the_peer() {
    let mut served = served().await;
    let stream = served.connection.open(&TestRequest::NeverRespond).await.unwrap();
    assert_eq!(timeout(TIMEOUT, served.events.recv()).await.unwrap(), Some("began"));
    drop(stream);
    assert_eq!(timeout(TIMEOUT, served.events.recv()).await.unwrap(), Some("closed"));
}

#[tokio::test]
async fn paused_streams_lose_no_data_and_do_not_block_other_streams() {
    // Together, these streams exceed the connection's window.
    const PAUSED_COUNT: usize = 20;

    let mut served = served().await;
    let mut paused = Vec::new();
    for _ in 0..PAUSED_COUNT {
        let mut stream = served.connection.open(&TestRequest::Flood).await.unwrap();
        stream.allow_long_pauses();
        paused.push(stream);
    }

    for _ in 0..PAUSED_COUNT {
        assert_eq!(
            timeout(TIMEOUT, served.events.recv()).await.expect("the streams must not block each other"),
            Some("almost full")
        );
    }

    let response: u64 = served.connection.request(&TestRequest::Double(21), TIMEOUT).await.unwrap();
    assert_eq!(response, 42);
    for mut stream in paused {
        let mut length = 0;
        while let Some(bytes) = stream.next_bytes().await.unwrap() {
            length += bytes.len();
        }
        assert_eq!(length, 2 * CHUNKS_PER_WINDOW * CHUNK_BYTES);
    }
}

#[tokio::test]
async fn a_timeout_cancels_the_request_but_keeps_the_connection() {
    let mut served = served().await;
    for _ in 0..4 {
        let result = served.connection.request::<_, u64>(&TestRequest::NeverRespond, Duration::from_millis(300)).await;
        assert!(matches!(result, Err(StreamError::Deadline(_))), "{result:?}");
        assert_eq!(timeout(TIMEOUT, served.events.recv()).await.unwrap(), Some("began"));
        assert_eq!(timeout(TIMEOUT, served.events.recv()).await.unwrap(), Some("closed"));
    }
    let response: u64 = served.connection.request(&TestRequest::Double(1), TIMEOUT).await.unwrap();
    assert_eq!(response, 2, "a slow handler does not close the connection");
}

#[tokio::test]
async fn a_failed_stream_does_not_affect_the_others() {
    let served = served().await;
    let mut valid = served.connection.open(&TestRequest::Echo).await.unwrap();

    let malformed = served.connection.request::<_, u64>(&"neither of the requests", TIMEOUT).await;
    assert!(matches!(malformed, Err(StreamError::RejectedAsMalformed)), "{malformed:?}");
    let panicked = served.connection.request::<_, u64>(&TestRequest::Panic, TIMEOUT).await;
    assert!(matches!(panicked, Err(StreamError::Panicked)), "{panicked:?}");

    let misread = served.connection.request::<_, String>(&TestRequest::Double(1), TIMEOUT).await;
    assert!(matches!(misread, Err(StreamError::Malformed(_))), "{misread:?}");

    valid.send(&"still here").await.unwrap();
    assert_eq!(valid.next::<String>().await.unwrap().as_deref(), Some("still here"));
    assert_eq!((served.accepted.malformed_stream_count(), served.connection.malformed_stream_count()), (1, 1));
}

#[tokio::test]
async fn closing_a_connection_sends_the_reason_to_the_peer() {
    let served = served().await;
    served.accepted.close("this node was removed from the cluster");
    let error = timeout(TIMEOUT, served.connection.closed()).await.unwrap();
    assert!(matches!(&error, StreamError::Refused(reason) if reason.contains("removed")), "{error:?}");
    assert!(served.connection.request::<_, u64>(&TestRequest::Double(1), TIMEOUT).await.is_err());
}

async fn respond_with(number: u64, stream: Stream) {
    stream.respond(&number).await.unwrap();
}

/// A server that responds to every request with its number.
fn numbered_server(authority: &CertificateAuthority, number: u64) -> (Endpoint, SocketAddr) {
    let (endpoint, mut listener, address) = server(node(authority, number, Some(number)));
    tokio::spawn(async move {
        while let Some(connection) = listener.accept().await {
            tokio::spawn(async move { connection.serve(move |_: (), stream| respond_with(number, stream)).await });
        }
    });
    (endpoint, address)
}

#[tokio::test]
async fn a_client_finds_a_responsive_server_and_fails_over_when_it_closes() {
    let authority = authority();
    let unresponsive = std::net::UdpSocket::bind(ANY_PORT).unwrap();
    let (first, first_address) = numbered_server(&authority, 1);
    let (_second, second_address) = numbered_server(&authority, 2);
    let endpoint = Endpoint::client(Access::Certificate(user(&authority))).unwrap();
    let addresses = vec![unresponsive.local_addr().unwrap(), first_address, second_address];
    let client = Client::new(endpoint, Plane::Client, addresses);

    assert_eq!(client.request::<_, u64>(&(), TIMEOUT).await.unwrap(), 1);
    first.close("shutting down").await;
    let retry = async {
        loop {
            // A request on the closing connection fails and is not retried.
            match client.request::<_, u64>(&(), TIMEOUT).await {
                Ok(number) => break number,
                Err(ClientError::Request(_)) => {}
                Err(error) => panic!("{error:?}"),
            }
        }
    };
    assert_eq!(timeout(TIMEOUT, retry).await.unwrap(), 2);
}

#[tokio::test]
async fn a_closed_server_frees_its_port_while_handles_to_it_remain() {
    let authority = authority();
    let (server, address) = numbered_server(&authority, 1);
    let endpoint = Endpoint::client(Access::Certificate(user(&authority))).unwrap();
    let client = Client::new(endpoint, Plane::Client, vec![address]);
    assert_eq!(client.request::<_, u64>(&(), TIMEOUT).await.unwrap(), 1);

    server.close("shutting down").await;
    std::net::UdpSocket::bind(address).expect("the port is free");
    assert_eq!(server.local_address().unwrap(), address);
}

#[tokio::test]
async fn a_skipped_server_is_not_used_while_another_remains() {
    let authority = authority();
    let (_first, first_address) = numbered_server(&authority, 1);
    let (_second, second_address) = numbered_server(&authority, 2);
    let endpoint = Endpoint::client(Access::Certificate(user(&authority))).unwrap();
    let client = Client::new(endpoint, Plane::Client, vec![first_address, second_address]);

    assert_eq!(client.request::<_, u64>(&(), TIMEOUT).await.unwrap(), 1);
    assert!(client.skip_current_server(), "the second is left");
    assert_eq!(client.request::<_, u64>(&(), TIMEOUT).await.unwrap(), 2);
    assert!(!client.skip_current_server(), "none is left");
    client.request::<_, u64>(&(), TIMEOUT).await.expect("skipped servers are used when no other remains");
}

#[tokio::test]
async fn an_unavailable_server_sends_its_reason_and_is_distinguished_from_a_denial() {
    let authority = authority();
    let closed = |_: &Caller<'_>| Err(Rejection::Unavailable("the disk is full".to_owned()));
    let (server, _listener) = Endpoint::server(ANY_PORT, node(&authority, 1, Some(1)), closed).unwrap();
    let address = server.local_address().unwrap();
    let token = Access::Token(Token::create(authority.fingerprint()));
    for access in [token, Access::Certificate(user(&authority))] {
        let error = dial(access, address, Plane::Client, ExpectedPeer::Control).await.unwrap_err();
        assert!(matches!(&error, DialError::Unavailable { reason, .. } if reason == "the disk is full"), "{error:?}");
    }
}

#[tokio::test]
async fn a_client_waits_for_a_starting_server_but_not_for_a_failed_one() {
    let authority = authority();
    for (reason, connects) in [(STARTING_MESSAGE, true), ("the disk is full", false)] {
        let attempts = AtomicUsize::new(0);
        let admit = move |_: &Caller<'_>| match attempts.fetch_add(1, Ordering::Relaxed) {
            0 => Err(Rejection::Unavailable(reason.to_owned())),
            _ => Ok(()),
        };
        let (server, _listener) = Endpoint::server(ANY_PORT, node(&authority, 1, Some(1)), admit).unwrap();
        let endpoint = Endpoint::client(Access::Certificate(user(&authority))).unwrap();
        let client = Client::new(endpoint, Plane::Client, vec![server.local_address().unwrap()]);

        assert_eq!(client.connection(TIMEOUT).await.is_ok(), connects, "{reason}");
    }
}

#[tokio::test]
async fn a_client_reports_the_most_informative_error_without_retrying() {
    let authority = authority();
    let unresponsive = std::net::UdpSocket::bind(ANY_PORT).unwrap();
    let refuse = |_: &Caller<'_>| Err(Rejection::Denied("the token has ended".to_owned()));
    let (refusing, _listener) = Endpoint::server(ANY_PORT, node(&authority, 1, Some(1)), refuse).unwrap();
    let endpoint = Endpoint::client(Access::Certificate(user(&authority))).unwrap();
    let addresses = vec![unresponsive.local_addr().unwrap(), refusing.local_address().unwrap()];
    let client = Client::new(endpoint.clone(), Plane::Client, addresses);
    let forever = Duration::from_secs(3600);
    let error = timeout(TIMEOUT, client.request::<_, u64>(&(), forever)).await.unwrap().unwrap_err();
    assert!(matches!(error, ClientError::Dial(DialError::Refused { .. })), "{error:?}");

    let client = Client::new(endpoint, Plane::Client, vec![]);
    assert!(matches!(client.request::<_, u64>(&(), forever).await, Err(ClientError::NoAddress)));
}

/// Relays packets between two endpoints until it is disabled.
async fn relay(to: SocketAddr) -> (SocketAddr, watch::Sender<bool>) {
    let front = UdpSocket::bind(ANY_PORT).await.unwrap();
    let back = UdpSocket::bind(ANY_PORT).await.unwrap();
    let address = front.local_addr().unwrap();
    let (enabled, is_enabled) = watch::channel(true);

    tokio::spawn(async move {
        let mut request_buffer = vec![0; 65_536];
        let mut response_buffer = vec![0; 65_536];
        let mut dialer = None;
        loop {
            tokio::select! {
                Ok((length, from)) = front.recv_from(&mut request_buffer) => {
                    dialer = Some(from);
                    if *is_enabled.borrow() {
                        back.send_to(&request_buffer[..length], to).await.unwrap();
                    }
                }
                Ok((length, _)) = back.recv_from(&mut response_buffer) => {
                    if let Some(dialer) = dialer && *is_enabled.borrow() {
                        front.send_to(&response_buffer[..length], dialer).await.unwrap();
                    }
                }
            }
        }
    });

    (address, enabled)
}

#[tokio::test]
async fn an_unresponsive_connection_is_closed_and_a_new_one_works_immediately() {
    let authority = authority();
    let (_server, mut listener, address) = server(node(&authority, 1, Some(1)));
    let (relayed, enabled) = relay(address).await;
    tokio::spawn(async move {
        while let Some(connection) = listener.accept().await {
            tokio::spawn(async move { connection.serve(respond_with).await });
        }
    });

    let endpoint = Endpoint::client(Access::Certificate(node(&authority, 2, None))).unwrap();
    let client = Client::new(endpoint, Plane::Agent, vec![relayed]);
    assert_eq!(client.request::<_, u64>(&1u64, TIMEOUT).await.unwrap(), 1);

    let connection = client.connection(TIMEOUT).await.unwrap();
    enabled.send_replace(false);
    for _ in 0..2 {
        let lost = connection.request::<_, u64>(&2u64, Duration::from_millis(200)).await;
        assert!(matches!(lost, Err(StreamError::Deadline(_))), "{lost:?}");
    }
    assert!(connection.is_closed(), "the connection closes before its idle timeout");

    enabled.send_replace(true);
    assert_eq!(client.request::<_, u64>(&3u64, TIMEOUT).await.unwrap(), 3);
}

#[tokio::test]
async fn an_unreachable_agent_is_detected_within_the_idle_timeout() {
    let authority = authority();
    let (_server, mut listener, address) = server(node(&authority, 1, Some(1)));
    let (relayed, enabled) = relay(address).await;
    let dialed = dial(Access::Certificate(node(&authority, 2, None)), relayed, Plane::Agent, ExpectedPeer::AnyNode);
    let dialed = dialed.await.unwrap();
    let accepted = listener.accept().await.unwrap();
    enabled.send_replace(false);

    // The idle timeout is five seconds; the rest is margin for a slow machine.
    let (dialer_error, acceptor_error) =
        timeout(TIMEOUT, async { tokio::join!(dialed.closed(), accepted.closed()) }).await.unwrap();
    assert!(
        matches!(dialer_error, StreamError::Lost(_)) && matches!(acceptor_error, StreamError::Lost(_)),
        "{dialer_error:?} {acceptor_error:?}"
    );
}

#[tokio::test]
async fn a_stream_becomes_a_pipe_whose_directions_close_independently() {
    let (dialed, accepted, _endpoints) = connected_pair().await;
    // The bytes are sent immediately, so that the first bytes arrive with the message.
    let mut dialer_side = dialed.open(&"an order").await.unwrap().into_pipe();
    dialer_side.write_all(b"bytes that are no frame").await.unwrap();
    dialer_side.shutdown().await.unwrap();

    let mut stream = accepted.accept().await.unwrap();
    assert_eq!(stream.next::<String>().await.unwrap().unwrap(), "an order");
    stream.send(&"go on").await.unwrap();
    let mut acceptor_side = stream.into_pipe();
    let mut received = Vec::new();
    timeout(TIMEOUT, acceptor_side.read_to_end(&mut received)).await.unwrap().unwrap();
    assert_eq!(received, b"bytes that are no frame");

    // The other direction is still open, for more than its window.
    let long = vec![7; 3 << 20];
    let sending = async {
        acceptor_side.write_all(&long).await.unwrap();
        acceptor_side.shutdown().await.unwrap();
    };

    let mut response = Vec::new();
    let (read, ()) =
        timeout(TIMEOUT, async { tokio::join!(dialer_side.read_to_end(&mut response), sending) }).await.unwrap();
    read.unwrap();
    assert!(response.ends_with(&long) && response.len() > long.len(), "the message comes first, as it was sent");
}

#[tokio::test]
async fn dropping_a_pipe_is_a_reset_and_not_eof() {
    let (dialed, accepted, _endpoints) = connected_pair().await;
    let mut dialer_side = dialed.open(&1).await.unwrap().into_pipe();
    let mut acceptor_side = accepted.accept().await.unwrap();
    assert_eq!(acceptor_side.next::<u64>().await.unwrap(), Some(1));

    let mut acceptor_side = acceptor_side.into_pipe();
    dialer_side.write_all(b"half of ").await.unwrap();
    drop(dialer_side);
    let error = timeout(TIMEOUT, acceptor_side.read_to_end(&mut Vec::new())).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);

    let error = timeout(TIMEOUT, async {
        loop {
            if let Err(error) = acceptor_side.write_all(&[0; CHUNK_BYTES]).await {
                return error;
            }
        }
    });
    assert_eq!(error.await.unwrap().kind(), std::io::ErrorKind::ConnectionReset);
}

fn mesh_endpoint(authority: &CertificateAuthority, number: u64) -> (Endpoint, Listener) {
    let reset_key = SealingKey::generate().reset_key();
    Endpoint::mesh(ANY_PORT, &reset_key, node(authority, number, None), |_: &Caller<'_>| Ok(())).unwrap()
}

#[tokio::test]
async fn the_mesh_admits_only_cluster_nodes_and_has_its_own_port() {
    let authority = authority();

    let (dialer_side, _) = mesh_endpoint(&authority, 1);
    let (acceptor_side, mut accepted) = mesh_endpoint(&authority, 2);
    let address = acceptor_side.local_address().unwrap();
    let dialed = dialer_side.dial(address, Plane::Mesh, ExpectedPeer::Node(NodeId(2))).await.unwrap();
    assert_eq!(accepted.accept().await.unwrap().peer(), &Peer::Node { node: NodeId(1), raft: None });
    assert!(!dialed.is_closed());

    let mismatched = dialer_side.dial(address, Plane::Mesh, ExpectedPeer::Node(NodeId(3))).await.unwrap_err();
    assert!(
        matches!(mismatched, DialError::Untrusted { untrusted_peer: UntrustedPeer::Other { .. }, .. }),
        "{mismatched}"
    );
    let foreign_node = node(&CertificateAuthority::create(ClusterId(8), now()), 1, None);
    for access in [Access::Certificate(foreign_node), Access::Certificate(user(&authority))] {
        assert!(dial(access, address, Plane::Mesh, ExpectedPeer::Node(NodeId(2))).await.is_err());
    }
    // Each port serves only its own planes.
    assert!(dialer_side.dial(address, Plane::Agent, ExpectedPeer::Node(NodeId(2))).await.is_err());

    let (_control, _listener, address) = server(node(&authority, 2, Some(1)));
    assert!(dialer_side.dial(address, Plane::Mesh, ExpectedPeer::Node(NodeId(2))).await.is_err());
}

#[tokio::test]
async fn unread_pipes_do_not_block_the_other_streams_of_a_connection() {
    let (dialed, accepted, _endpoints) = connected_pair().await;
    let mut unread_pipes = Vec::new();
    for _ in 0..40 {
        let mut dialer_side = dialed.open(&1).await.unwrap().into_pipe();
        let mut acceptor_side = accepted.accept().await.unwrap();
        assert_eq!(acceptor_side.next::<u64>().await.unwrap(), Some(1));
        let acceptor_side = acceptor_side.into_pipe();
        // Almost fills the stream's window, and none of it is read.
        timeout(TIMEOUT, dialer_side.write_all(&[0; CHUNKS_PER_WINDOW * CHUNK_BYTES])).await.unwrap().unwrap();
        unread_pipes.push((dialer_side, acceptor_side));
    }

    let mut request = dialed.open(&2).await.unwrap();
    request.finish().await.unwrap();
    let mut stream = timeout(TIMEOUT, accepted.accept()).await.unwrap().unwrap();
    assert_eq!(timeout(TIMEOUT, stream.next::<u64>()).await.unwrap().unwrap(), Some(2));
}
