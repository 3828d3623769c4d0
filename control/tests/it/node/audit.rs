//! Tests the records of access that changes no service: forwarded ports, manual backups and open join tokens.

use std::time::Duration;

use futures_util::future::join_all;
use orca_model::event::EventKind;
use orca_model::secret::OpaqueBytes;
use orca_model::state::{NodeRole, Role};
use orca_wire::Access;
use orca_wire::identity::{KeyRequest, SealingKey, Token};
use orca_wire::message::agent::ExecOutput;
use orca_wire::message::client::{Connect, Join, Request, Response};

use crate::node::support::{Client, Node, WAIT_TIMEOUT, expect_response, http, now, web_service_file};

/// The actor and text of each event of this kind.
fn events(node: &Node, kind: EventKind) -> Vec<String> {
    let state = node.handle.state().borrow().clone();
    let events = state.events.iter().filter(|event| event.kind == kind);
    events.map(|event| format!("{}: {}", event.actor, event.text)).collect()
}

/// Returns when the agent has accepted the connection.
async fn connect(client: &Client, port: u16) {
    let target = Connect { service: "shop/web".parse().unwrap(), replica: None, port, accepts_raw: false };
    let mut stream = client.open(Request::Connect(target)).await;
    let output: ExecOutput = stream.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    assert!(matches!(output, ExecOutput::Stdout(_)), "{output:?}");
}

#[tokio::test]
async fn forwarded_ports_and_manual_backups_are_recorded_with_their_caller() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;
    admin.deploy(&web_service_file("web:1")).await;
    node.wait_settled("shop/web").await;

    join_all([80, 80, 80].map(|port| connect(&admin, port))).await;
    connect(&admin, 5432).await;
    let expected = ["admin: port 80 of r1 forwarded", "admin: port 5432 of r1 forwarded"];
    assert_eq!(events(&node, EventKind::PortForwarded), expected);

    http(&node, Some(&node.token()), "POST", "/api/v1/services/shop/web/backups", "").await;
    admin.request(Request::SaveSnapshot).await;
    let expected = ["admin: backup requested", "admin: snapshot of the cluster state requested"];
    assert_eq!(events(&node, EventKind::BackupRequested), expected);
    node.stop().await;
}

fn join_request(node: &Node, role: Option<NodeRole>, witness: bool) -> Request {
    Request::Join(Box::new(Join {
        is_isolated: false,
        name: "two".to_owned(),
        address: "127.0.0.1:1".to_owned(),
        role,
        witness,
        key: OpaqueBytes(KeyRequest::generate().request()),
        sealing_key: SealingKey::load_or_create(&node.root.path().join("two")).unwrap().public().clone(),
        version: "test".to_owned(),
        clock: now(),
    }))
}

async fn create_join_token(admin: &Client, role: Option<NodeRole>) -> Token {
    let request = Request::CreateJoinToken { role, expires: now() + Duration::from_secs(600) };
    let Response::Token { text, .. } = admin.request(request).await else { panic!("no token") };
    text.parse().unwrap()
}

async fn open_join_token_roles(client: &Client) -> Vec<Option<NodeRole>> {
    let Response::Tokens { join_tokens, .. } = client.request(Request::ListTokens).await else { panic!("no list") };
    join_tokens.into_iter().map(|token| token.role).collect()
}

#[tokio::test]
async fn an_open_join_token_is_listed_until_it_is_revoked() {
    let node = Node::bootstrap().await;
    let admin = node.admin().await;
    let (project_admin, _) = node.create_user(Role::Admin, Some("shop")).await;
    let token = create_join_token(&admin, None).await;

    let listed = http(&node, Some(&node.token()), "GET", "/api/v1/tokens", "").await;
    expect_response(&listed, 200, token.id.as_str());
    assert_eq!(open_join_token_roles(&admin).await, [None]);
    assert_eq!(open_join_token_roles(&project_admin).await, []);

    let revoked = http(&node, Some(&node.token()), "DELETE", &format!("/api/v1/tokens/{}", token.id), "").await;
    assert_eq!(revoked.status, 200);
    assert_eq!(open_join_token_roles(&admin).await, []);
    assert!(Client::dial(&node, Access::Token(token)).await.is_err());
    node.stop().await;
}

#[tokio::test]
async fn a_join_token_for_an_agent_admits_no_server() {
    let node = Node::bootstrap().await;
    let admin = node.admin().await;
    let token = create_join_token(&admin, Some(NodeRole::Agent)).await;
    let machine = Client::dial(&node, Access::Token(token)).await.unwrap();

    for request in [join_request(&node, Some(NodeRole::Server), false), join_request(&node, None, true)] {
        let response = machine.request(request).await;
        let Response::Refused(refused) = response else { panic!("{response:?}") };
        assert_eq!(refused.message, "this token joins a machine as an agent, not as a server");
    }

    // The default role of a second machine is that of a server.
    let Response::Joined(joined) = machine.request(join_request(&node, None, false)).await else { panic!("refused") };
    assert_eq!(joined.role, NodeRole::Agent);
    assert!(node.handle.state().borrow().nodes[&joined.node].root.is_none());
    assert_eq!(open_join_token_roles(&admin).await, []);
    node.stop().await;
}
