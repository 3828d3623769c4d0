//! Tests that secrets reach only their intended destinations.

use orca_control::Layout;
use orca_model::event::Event;
use orca_model::id::NodeId;
use orca_model::secret::SecretName;
use orca_model::state::Role;
use orca_wire::identity::{SealingKey, secret_context};
use orca_wire::message::client::{EventsQuery, Reason, Request, Response, SetSecret};

use crate::node::support::{Client, Node, WAIT_TIMEOUT, deploy_request, http, read_files};

/// A distinctive secret value that the tests search all output for.
const CANARY: &str = "ORCA-CANARY-5b1f";

fn set_secret(name: &str, value: &str) -> Request {
    Request::SetSecrets {
        secrets: vec![SetSecret { name: name.parse().unwrap(), value: value.to_owned() }],
        only_new: false,
    }
}

#[track_caller]
fn assert_done(response: Response) {
    assert!(matches!(response, Response::Done { .. }), "{response:?}");
}

#[track_caller]
fn refusal_reason(response: Response) -> Reason {
    match response {
        Response::Refused(refused) => refused.reason,
        other => panic!("not refused: {other:?}"),
    }
}

const SERVICE: &str = "[[service]]\nname = \"web\"\nimage = \"web:1\"\n[service.env]\nKEY = \"${secrets.KEY}\"\n";

#[tokio::test]
async fn a_secret_is_decrypted_by_its_node_and_appears_nowhere_else() {
    let node = Node::bootstrap().await;
    let mut agent = node.agent().await;
    let admin = node.admin().await;

    assert!(matches!(admin.request(set_secret("shop/KEY", CANARY)).await, Response::Done { .. }));
    admin.deploy(SERVICE).await;
    node.wait_settled("shop/web").await;

    let name: SecretName = "shop/KEY".parse().unwrap();
    let desired = agent.wait_until("the secret", |desired| desired.secrets.contains_key(&name)).await;
    let key = SealingKey::load_or_create(&Layout::new(&node.data_dir()).node_dir()).unwrap();
    let (id, _) = node.handle.state().borrow().nodes.first_key_value().map(|(id, node)| (*id, node.clone())).unwrap();
    assert_eq!(id, NodeId(2), "the first node's ID is the index of the bootstrap entry");

    let context = secret_context(node.handle.cluster(), id, &name);
    let opened = key.open(context.as_bytes(), &desired.secrets[&name]).unwrap();
    assert_eq!(opened.as_slice(), CANARY.as_bytes());

    // Every output that mentions the secret.
    let token = node.token();
    let mut output = serde_json::to_string(&*node.handle.state().borrow().clone()).unwrap();
    output.push_str(&serde_json::to_string(&desired).unwrap());
    for path in [
        "status",
        "services/shop/web",
        "services/shop/web/why",
        "services/shop/web/history",
        "secrets",
        "events",
        "doctor",
        "tokens",
    ] {
        let response = http(&node, Some(&token), "GET", &format!("/api/v1/{path}"), "").await;
        assert_eq!(response.status, 200, "{path}: {}", response.body);
        output.push_str(&response.body);
    }

    let Response::Secrets { secrets, .. } = admin.request(Request::ListSecrets { project: None }).await else {
        panic!("none")
    };
    assert_eq!(secrets[0].used_by.len(), 1);

    output.push_str(&format!("{secrets:?}"));
    let root = node.stop().await;
    for form in [CANARY.to_owned(), base64(CANARY)] {
        assert!(!output.contains(&form));
        for (path, bytes) in read_files(&root.path().join("data")) {
            let found = bytes.windows(form.len()).any(|part| part == form.as_bytes());
            assert!(!found, "{} holds the secret", path.display());
        }
    }
}

fn base64(text: &str) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD_NO_PAD.encode(text)
}

#[tokio::test]
async fn the_events_of_a_project_include_those_of_its_secrets() {
    let node = Node::bootstrap().await;
    let admin = node.admin().await;
    for name in ["shop/KEY", "blog/KEY", "KEY"] {
        assert_done(admin.request(set_secret(name, "value")).await);
    }

    let project = Some("shop".parse().unwrap());
    let query = EventsQuery { service: None, project, since: None, last: Some(1), follow: false };
    let event: Event = admin.open(Request::Events(query)).await.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    assert_eq!(event.text, "secret shop/KEY set, version 1");
    node.stop().await;
}

#[tokio::test]
async fn rotation_changes_the_keys_and_not_the_values_and_restarts_nothing() {
    let node = Node::bootstrap().await;
    let mut agent = node.agent().await;
    let admin = node.admin().await;

    admin.request(set_secret("shop/KEY", "one")).await;
    admin.request(set_secret("shop/KEY", "two")).await;
    admin.deploy(SERVICE).await;
    node.wait_settled("shop/web").await;
    let before = agent.wait_for_pinned_images(1).await.replicas;

    let project = Some("shop".parse().unwrap());
    let rotated = admin.request(Request::RotateSecrets { project }).await;
    assert!(matches!(rotated, Response::Done { .. }), "{rotated:?}");

    let state = node.handle.state().borrow().clone();
    let name: SecretName = "shop/KEY".parse().unwrap();
    assert_eq!((state.secrets[&name].version, state.secrets[&name].value.key.version), (2, 2));

    let keys: Vec<String> = state.data_keys.keys().map(ToString::to_string).collect();
    assert_eq!(keys, ["@cluster.1", "shop.2"], "the old key is gone");

    let event_texts: Vec<&str> = state.events.iter().rev().take(2).map(|event| event.text.as_str()).collect();
    assert_eq!(
        event_texts,
        ["1 secrets of shop re-encrypted with data key 2", "data key 2 of shop created to re-encrypt its secrets"]
    );
    assert!(state.events.iter().any(|event| event.text == "data key 1 of shop created for new values"));

    // An unrelated change produces a new desired state, in which the value is unchanged.
    admin.deploy("[[service]]\nname = \"other\"\nimage = \"web:1\"\n[service.env]\nKEY = \"${secrets.KEY}\"\n").await;
    let desired = agent.wait_until("the other service", |desired| desired.replicas.len() == 2).await;
    assert!(before.iter().all(|(id, replica)| desired.replicas.get(id) == Some(replica)));

    let key = SealingKey::load_or_create(&Layout::new(&node.data_dir()).node_dir()).unwrap();
    let context = secret_context(node.handle.cluster(), NodeId(2), &name);
    assert_eq!(key.open(context.as_bytes(), &desired.secrets[&name]).unwrap().as_slice(), b"two");
    node.stop().await;
}

#[tokio::test]
async fn a_rotation_in_several_steps_preserves_every_value() {
    let node = Node::bootstrap().await;
    let mut agent = node.agent().await;
    let admin = node.admin().await;

    let value = |index: usize| format!("{index}{}", ".".repeat(60 << 10));
    for index in 0..6 {
        admin.request(set_secret(&format!("shop/S{index}"), &value(index))).await;
    }
    let before = node.handle.state().borrow().generation;
    let rotated = admin.request(Request::RotateSecrets { project: Some("shop".parse().unwrap()) }).await;
    let Response::Done { generation } = rotated else { panic!("{rotated:?}") };
    assert_eq!(generation.0 - before.0, 4, "one entry for the key, two for the values and one to finish");

    let env: String = (0..6).map(|index| format!("S{index} = \"${{secrets.S{index}}}\"\n")).collect();
    admin.deploy(&format!("[[service]]\nname = \"web\"\nimage = \"web:1\"\n[service.env]\n{env}")).await;
    let desired = agent.wait_until("the secrets", |desired| desired.secrets.len() == 6).await;
    let key = SealingKey::load_or_create(&Layout::new(&node.data_dir()).node_dir()).unwrap();
    for index in 0..6 {
        let name: SecretName = format!("shop/S{index}").parse().unwrap();
        let context = secret_context(node.handle.cluster(), NodeId(2), &name);
        let opened = key.open(context.as_bytes(), &desired.secrets[&name]).unwrap();
        assert!(opened.as_slice() == value(index).as_bytes(), "{name}");
    }
    node.stop().await;
}

#[tokio::test]
async fn exceeding_the_size_of_a_desired_state_is_refused_with_a_hint() {
    let node = Node::bootstrap().await;
    let admin = node.admin().await;

    let large =
        |index: usize| SetSecret { name: format!("shop/S{index}").parse().unwrap(), value: "x".repeat(64 << 10) };
    let Response::Refused(refused) =
        admin.request(Request::SetSecrets { secrets: (0..40).map(large).collect(), only_new: false }).await
    else {
        panic!("all 40 secrets were accepted");
    };
    assert_eq!(refused.reason, Reason::Invalid);
    assert!(refused.message.contains("of project shop would take") && refused.message.contains("orca secrets rm"));
    assert_eq!(node.handle.state().borrow().secrets.len(), 0, "not even those that fit are set");

    let values: String = (0..30).map(|index| format!("V{index} = \"{}\"\n", "x".repeat(4_000))).collect();
    let text = format!("[[service]]\nname = \"web\"\nimage = \"web:1\"\nreplicas = 100\n[service.env]\n{values}");
    for request in [Request::Plan(deploy_request(&text)), Request::Deploy(deploy_request(&text))] {
        let Response::Refused(refused) = admin.request(request).await else { panic!("it was accepted") };
        assert!(refused.message.contains("use fewer replicas"), "{}", refused.message);
    }
    assert!(node.handle.state().borrow().services.is_empty());
    node.stop().await;
}

#[tokio::test]
async fn secrets_set_at_the_same_time_all_get_their_version() {
    let node = Node::bootstrap().await;
    let admin = node.admin().await;
    let sets = (0..4).map(|value| admin.request(set_secret("A", &value.to_string())));
    let responses = tokio::time::timeout(WAIT_TIMEOUT, futures_util::future::join_all(sets)).await.unwrap();
    assert!(responses.iter().all(|response| matches!(response, Response::Done { .. })), "{responses:?}");
    let state = node.handle.state().borrow().clone();
    assert_eq!(state.secrets[&"A".parse().unwrap()].version, 4);
    assert_eq!(state.data_keys.len(), 2, "one for the cluster, one for global secrets");
    node.stop().await;
}

#[tokio::test]
async fn services_cannot_read_settings_secrets_and_doctor_reports_global_credentials() {
    let node = Node::bootstrap().await;
    let mut agent = node.agent().await;
    let admin = node.admin().await;

    let remove = |name: &str| Request::RemoveSecret { name: name.parse().unwrap() };
    assert_done(admin.request(set_secret("KEY", "global")).await);
    assert_eq!(count_credential_findings(&admin).await, 0, "the settings do not name it");

    let mut settings = node.handle.state().borrow().settings.clone();
    let observability =
        serde_json::json!({ "loki_endpoint": "http://127.0.0.1:9", "headers": { "X-Key": "${secrets.KEY}" } });
    settings.observability = Some(serde_json::from_value(observability).unwrap());
    let applied = admin.request(Request::SetSettings(settings)).await;
    assert!(!matches!(applied, Response::Refused(_)), "{applied:?}");
    assert_eq!(count_credential_findings(&admin).await, 1);
    assert_eq!(refusal_reason(admin.request(remove("KEY")).await), Reason::Conflict);

    let (deployer, _) = node.create_user(Role::Deployer, None).await;
    assert_eq!(refusal_reason(deployer.request(set_secret("@settings/KEY", CANARY)).await), Reason::Unauthorised);
    assert_done(admin.request(set_secret("@settings/KEY", CANARY)).await);

    let name: SecretName = "@settings/KEY".parse().unwrap();
    agent.wait_until("the new header", |desired| desired.log_destinations.secrets.get("KEY") == Some(&name)).await;
    assert_eq!(count_credential_findings(&admin).await, 1, "the global copy is still readable");
    assert_done(admin.request(remove("KEY")).await);
    assert_eq!(count_credential_findings(&admin).await, 0);
    assert_eq!(refusal_reason(admin.request(remove("@settings/KEY")).await), Reason::Conflict);

    assert_eq!(refusal_reason(admin.deploy(SERVICE).await), Reason::Invalid, "no service finds it");
    let (limited, _) = node.create_user(Role::Admin, Some("shop")).await;
    let listed = serde_json::to_string(&limited.request(Request::ListSecrets { project: None }).await).unwrap();
    assert!(listed.contains("secrets") && !listed.contains("KEY"), "{listed}");
    assert_done(admin.request(Request::RotateSecrets { project: None }).await);
    assert_eq!(node.handle.state().borrow().secrets[&name].value.key.version, 2);
    node.stop().await;
}

/// The number of problems that `orca doctor` reports about the global secret `KEY`.
async fn count_credential_findings(admin: &Client) -> usize {
    let Response::Doctor { findings } = admin.request(Request::Doctor).await else { panic!("no findings") };
    findings.iter().filter(|finding| !finding.ok && finding.message.contains("KEY, a credential")).count()
}

fn import(count: usize, value: &str) -> Request {
    let names = (0..count).map(|number| format!("shop/KEY_{number}").parse().unwrap());
    Request::SetSecrets {
        secrets: names.map(|name| SetSecret { name, value: value.to_owned() }).collect(),
        only_new: false,
    }
}

#[tokio::test]
async fn an_import_is_one_commit_and_sets_nothing_if_it_exceeds_a_limit() {
    let node = Node::bootstrap().await;
    let admin = node.admin().await;
    assert_done(admin.request(set_secret("shop/OTHER", "a")).await);

    assert_eq!(refusal_reason(admin.request(import(500, "a")).await), Reason::Invalid);
    assert_eq!(node.handle.state().borrow().secrets.len(), 1);

    assert_done(admin.request(import(499, "a")).await);
    let state = node.handle.state().borrow().clone();
    let imported = state.events.iter().filter(|event| event.text.contains("shop/KEY_"));
    let log_indexes: Vec<u64> = imported.map(|event| event.index.0).collect();
    assert_eq!(log_indexes, vec![log_indexes[0]; 499]);
    node.stop().await;
}
