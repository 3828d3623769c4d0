//! A cluster of three servers, in which the test delays the packets from the leader to a follower.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use orca_control::auth::catch_up::WAIT_MAX;
use orca_control::{ApiListener, Config, Control, Layout};
use orca_model::secret::OpaqueBytes;
use orca_model::state::{NodeRole, Role};
use orca_wire::Access;
use orca_wire::endpoint::DialError;
use orca_wire::identity::{KeyRequest, SealingKey, Token};
use orca_wire::message::client::{Join, Request, Response};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::node::support::{Client, Node, WAIT_TIMEOUT, config, expect_response, http, now};

/// Long enough for a refusal to arrive, and shorter than an election timeout.
const LAG: Duration = Duration::from_millis(300);

#[derive(Clone, Copy)]
enum Link {
    /// The leader probes the address of a joining server.
    Echo,
    Open(SocketAddr),
    /// The packets stay in the socket's buffer.
    Held,
}

/// Relays between a follower and the server that last sent to its advertised address, which is the leader.
async fn relay(socket: UdpSocket, mut link: watch::Receiver<Link>) {
    let mut bytes = vec![0; 1 << 16];
    let mut leader = None;
    while let Ok((length, from)) = socket.recv_from(&mut bytes).await {
        let Ok(link) = link.wait_for(|link| !matches!(link, Link::Held)).await.map(|link| *link) else { return };
        let to = match link {
            Link::Open(follower) if from == follower => leader.unwrap(),
            Link::Open(follower) => {
                leader = Some(from);
                follower
            }
            Link::Echo | Link::Held => from,
        };
        socket.send_to(&bytes[..length], to).await.unwrap();
    }
}

/// The followers connect to the address that the leader advertises, so its port must be known before it starts.
async fn start_leader() -> Node {
    let root = Arc::new(tempfile::tempdir().unwrap());
    let listen_quic = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let config = Config { listen_quic, advertise: listen_quic.to_string(), ..config(root.path()) };
    Node::with_config(root, config).await.unwrap()
}

async fn start_follower(leader: &Node, name: &str) -> (Node, watch::Sender<Link>) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let advertise = socket.local_addr().unwrap().to_string();
    let link = watch::Sender::new(Link::Echo);
    tokio::spawn(relay(socket, link.subscribe()));

    let root = Arc::new(tempfile::tempdir().unwrap());
    let config = Config { node_name: name.to_owned(), advertise: advertise.clone(), ..config(root.path()) };
    let layout = Layout::new(&config.data_dir);
    let key = KeyRequest::generate();
    let join = Request::Join(Box::new(Join {
        is_isolated: false,
        name: name.to_owned(),
        address: advertise,
        role: Some(NodeRole::Server),
        witness: false,
        key: OpaqueBytes(key.request()),
        sealing_key: SealingKey::load_or_create(&layout.node_dir()).unwrap().public().clone(),
        version: "test".to_owned(),
        clock: now(),
    }));

    let create = Request::CreateJoinToken { role: None, expires: now() + Duration::from_secs(600) };
    let Response::Token { text, .. } = leader.admin().await.request(create).await else { panic!("no token") };
    let client = Client::dial(leader, Access::Token(text.parse().unwrap())).await.unwrap();
    let response = client.request(join).await;
    let Response::Joined(joined) = response else { panic!("{response:?}") };
    std::fs::write(layout.join_marker_file(), "").unwrap();
    key.into_identity(&joined.issued).unwrap().save(&layout.node_dir()).unwrap();

    let listener = ApiListener::open(&config).await.unwrap();
    link.send_replace(Link::Open(listener.quic_address()));
    let (control, handle) = Control::open(&config, &listener).await.unwrap();
    (Node::run(root, control, handle), link)
}

async fn assert_refused(node: &Node, token: &Token) {
    let (dialed, response) = tokio::join!(
        Client::dial(node, Access::Token(token.clone())),
        http(node, Some(token), "GET", "/api/v1/whoami", "")
    );
    assert!(matches!(dialed, Err(DialError::Refused { .. })), "{:?}", dialed.err());
    expect_response(&response, 401, "the token is invalid");
}

#[tokio::test]
async fn a_follower_catches_up_before_it_refuses_a_token() {
    let leader = start_leader().await;
    let (second, _second_link) = start_follower(&leader, "two").await;
    let (follower, link) = start_follower(&leader, "three").await;
    let mut overviews = leader.handle.overview();
    let has_three_voters = overviews.wait_for(|overview| overview.view(overview.at).inventory.voter_count() == 3);
    timeout(WAIT_TIMEOUT, has_three_voters).await.unwrap().unwrap();

    let open = link.send_replace(Link::Held);
    let (_, token) = leader.create_user(Role::Viewer, None).await;
    assert!(!follower.handle.state().borrow().tokens.contains_key(&token.id));

    {
        let mut quic = Box::pin(Client::dial(&follower, Access::Token(token.clone())));
        let mut request = Box::pin(http(&follower, Some(&token), "GET", "/api/v1/nodes", ""));
        let (early_quic, early_http) = tokio::join!(timeout(LAG, &mut quic), timeout(LAG, &mut request));
        assert_eq!((early_quic.is_ok(), early_http.is_ok()), (false, false), "it responded before it had the token");

        link.send_replace(open);
        let (client, response) = tokio::join!(quic, request);
        assert!(matches!(client.unwrap().request(Request::Whoami).await, Response::Whoami { .. }));
        expect_response(&response, 200, "three");
    }

    // The leader's response ends the wait for a token that does not exist.
    let unknown = Token { id: "abcdefgh".parse().unwrap(), ..token };
    let start = Instant::now();
    assert_refused(&follower, &unknown).await;
    assert!(start.elapsed() < WAIT_MAX);

    tokio::join!(second.stop(), leader.stop());
    assert_refused(&follower, &unknown).await;
    follower.stop().await;
}
