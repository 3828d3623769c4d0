//! Address records at a real DNS server, Knot.

use std::net::Ipv4Addr;

use orca_config::toml::{self, SourceFile};
use orca_model::event::EventKind;
use orca_model::secret::SecretName;
use orca_model::spec::public_dns::RecordType;
use orca_model::state::{Role, State};
use orca_model::status::Status;
use orca_tests::knot::{KEY, Knot};
use orca_wire::message::client::{Request, Response, SetSecret};

use crate::node::support::{Client, Node};

const NAME: &str = "example.test";

async fn status(client: &Client) -> Status {
    match client.request(Request::Status { service: None }).await {
        Response::Status(status) => *status,
        other => panic!("{other:?}"),
    }
}

fn last_change(state: &State) -> Option<&str> {
    let event = state.events.iter().rev().find(|event| event.kind == EventKind::PublicAddressChanged)?;
    Some(event.text.as_str())
}

#[tokio::test(flavor = "multi_thread")]
async fn records_are_replaced_once_the_key_is_set_and_only_the_cluster_scope_shows_them() {
    let knot = Knot::start(NAME, Ipv4Addr::LOCALHOST);
    let node = Node::bootstrap().await;
    let _agent = node.agent_with_proxy().await;
    let admin = node.admin().await;

    let table = format!("[public_dns]\nnames = [\"{NAME}\"]\naddresses = {{ one = [\"192.0.2.1\"] }}\n");
    let file = SourceFile { name: "cluster.toml".to_owned(), text: format!("{}{table}", knot.settings()) };
    let set = admin.request(Request::SetSettings(toml::settings(&file).unwrap())).await;
    assert!(matches!(set, Response::Done { .. }), "{set:?}");

    node.wait_until("the failure", |state| state.published_records(NAME, RecordType::A).is_some()).await;
    let findings = status(&admin).await.health.unwrap().findings;
    let finding = findings.iter().find(|finding| finding.code == "public-dns-failing").unwrap();
    assert!(finding.cause.ends_with("run `orca secrets set TSIG_KEY --settings`"), "{}", finding.cause);

    let name = "TSIG_KEY".parse::<SecretName>().unwrap().to_settings_scope();
    let set = admin
        .request(Request::SetSecrets { secrets: vec![SetSecret { name, value: KEY.to_owned() }], only_new: false })
        .await;
    assert!(matches!(set, Response::Done { .. }), "{set:?}");

    let state = node.wait_until("the change", |state| last_change(state).is_some()).await;
    let expected = "A records of example.test: added 192.0.2.1 (one); removed 127.0.0.1 (no node has it)";
    assert_eq!(last_change(&state), Some(expected));

    let names = serde_json::to_string(&status(&admin).await.public_dns).unwrap();
    assert_eq!(names, r#"[{"name":"example.test","addresses":[{"address":"192.0.2.1","node":"one"}]}]"#);
    let (limited, _) = node.create_user(Role::Viewer, Some("shop")).await;
    assert!(status(&limited).await.public_dns.is_empty());
    node.stop().await;
}
