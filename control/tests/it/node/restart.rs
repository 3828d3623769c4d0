//! The data that survives a restart, and the conditions that prevent one.

use std::sync::Arc;

use orca_control::bootstrap::BootstrapError;
use orca_control::pki::vault::VaultError;
use orca_control::{ApiListener, Config, Control, Layout, StartError, UnsealSource};
use orca_model::state::{Role, State};
use orca_wire::endpoint::DialError;
use orca_wire::identity::{Identity, SealingKey};
use orca_wire::message::client::{Request, Response, SetSecret};
use orca_wire::stream::StreamError;
use orca_wire::{Access, Endpoint, ExpectedPeer, Plane};

use crate::node::support::{Client, Node, WAIT_TIMEOUT, config, now, web_service_file};

#[tokio::test]
async fn a_restart_keeps_everything() {
    let node = Node::bootstrap().await;
    let mut agent = node.agent().await;

    let (_, token) = node.create_user(Role::Viewer, None).await;
    node.admin().await.deploy(&web_service_file("web:1")).await;
    let secret = SetSecret { name: "shop/A".parse().unwrap(), value: "a".to_owned() };
    node.admin().await.request(Request::SetSecrets { secrets: vec![secret], only_new: false }).await;
    let before = node.wait_settled("shop/web").await;
    let desired = agent.wait_for_pinned_images(2).await;

    // A snapshot is the state as JSON.
    let text = serde_json::to_string(&*before).unwrap();
    assert_eq!(serde_json::from_str::<State>(&text).unwrap(), *before);

    drop(agent);
    let sealing = SealingKey::load_or_create(&Layout::new(&node.data_dir()).node_dir()).unwrap();
    let root = node.stop().await;

    let node = Node::open(root).await.unwrap();
    assert!(node.bootstrap_info.is_none(), "a cluster is bootstrapped once");

    let mut agent = node.agent().await;
    let desired_after = agent.wait_for_pinned_images(2).await;
    assert_eq!(desired_after.replicas, desired.replicas);
    assert!(desired_after.number > desired.number, "{} after {}", desired_after.number, desired.number);

    let after = node.handle.state().borrow().clone();
    assert_eq!((&after.services, &after.tokens, &after.cluster), (&before.services, &before.tokens, &before.cluster));
    assert_eq!(after.nodes.values().next().unwrap().sealing_key, *sealing.public());

    let viewer = Client::dial(&node, Access::Token(token)).await.unwrap();
    assert!(matches!(viewer.request(Request::Status { service: None }).await, Response::Status(_)));
    node.stop().await;
}

#[tokio::test]
async fn a_wrong_unseal_key_is_refused_with_its_path_and_the_right_one_still_works() {
    let root = Node::bootstrap().await.stop().await;
    let path = root.path().join("unseal.key");
    let saved_key = root.path().join("kept.key");
    std::fs::rename(&path, &saved_key).unwrap();
    let error = Node::open(root.clone()).await.err().unwrap();
    assert!(matches!(error, StartError::Vault(VaultError::UnsealKeyMissing { .. })), "{error}");

    let config = Config { unseal: UnsealSource::Variable("ab".repeat(32).into()), ..config(root.path()) };
    let error = Control::start(config).await.err().unwrap();
    assert!(matches!(error, StartError::Vault(VaultError::WrongUnsealKey { .. })), "{error}");

    orca_control::pki::vault::UnsealKey::create(&path, &root.path().join("data")).unwrap();
    let error = Node::open(root.clone()).await.err().unwrap().to_string();
    assert!(error.contains(path.to_str().unwrap()), "{error}");

    std::fs::rename(&saved_key, &path).unwrap();
    Node::open(root).await.unwrap().stop().await;
}

#[tokio::test]
async fn a_key_without_its_data_is_refused_unless_a_bootstrap_was_interrupted() {
    let root = Arc::new(tempfile::tempdir().unwrap());
    let data = root.path().join("data");
    let key = root.path().join("unseal.key");
    orca_control::pki::vault::UnsealKey::create(&key, &data).unwrap();
    let error = Control::start(config(root.path())).await.err().unwrap();
    let StartError::Bootstrap(BootstrapError::KeyWithoutStore { data: reported_data, key: reported_key }) = &error
    else {
        panic!("{error}")
    };
    assert_eq!((reported_data, reported_key), (&data, &key));
    assert!(!data.exists(), "refused before anything was created");

    // The leftovers of a bootstrap that was interrupted right after generating the key.
    std::fs::create_dir_all(Layout::new(&data).bootstrap_staging_dir()).unwrap();
    let node = Node::open(root).await.unwrap();
    assert!(
        node.bootstrap_info.as_ref().is_some_and(|bootstrap_info| bootstrap_info.unseal_key.is_some()),
        "the key has not been displayed yet"
    );
    node.stop().await;
}

#[tokio::test]
async fn the_ports_stay_open_and_report_why_the_control_plane_cannot_start() {
    let root = Node::bootstrap().await.stop().await;
    let key = root.path().join("unseal.key");
    let saved_key = root.path().join("kept.key");
    std::fs::rename(&key, &saved_key).unwrap();
    let config = config(root.path());
    let listener = ApiListener::open(&config).await.unwrap();
    let error = Control::open(&config, &listener).await.err().unwrap();
    assert!(!error.is_wrong_key(), "{error}");

    listener.set_unavailable(error.to_string());
    let dial = async || {
        let identity = Identity::load(&Layout::new(&config.data_dir).admin_dir(), None, now()).unwrap();
        let endpoint = Endpoint::client(Access::Certificate(identity)).unwrap();
        endpoint.dial(listener.quic_address(), Plane::Client, ExpectedPeer::Control).await
    };
    let dial_error = dial().await.unwrap_err();
    assert!(
        matches!(&dial_error, DialError::Unavailable { reason, .. } if *reason == error.to_string()),
        "{dial_error}"
    );

    std::fs::rename(&saved_key, &key).unwrap();
    let (control, handle) = Control::open(&config, &listener).await.unwrap();
    let running = tokio::spawn(control.run());
    let connection = dial().await.unwrap();
    let response: Response = connection.request(&Request::Whoami, WAIT_TIMEOUT).await.unwrap();
    assert!(matches!(response, Response::Whoami { .. }), "{response:?}");

    handle.shutdown();
    running.await.unwrap().unwrap();
    let close_error = connection.closed().await;
    assert!(
        matches!(&close_error, StreamError::Refused(reason) if reason == "the control node is stopping"),
        "{close_error:?}"
    );
}

#[tokio::test]
async fn errors_name_the_unusable_address() {
    let root = Arc::new(tempfile::tempdir().unwrap());
    let public = Config { listen_http: "0.0.0.0:0".parse().unwrap(), ..config(root.path()) };
    let error = Control::start(public).await.err().unwrap().to_string();
    assert!(error.contains("0.0.0.0") && error.contains("loopback"), "{error}");
    assert!(!root.path().join("data").exists(), "refused before anything was created");

    let node = Node::open(root.clone()).await.unwrap();
    let other = Arc::new(tempfile::tempdir().unwrap());
    let taken = Config { listen_http: node.handle.http_address(), ..config(other.path()) };
    let error = Control::start(taken).await.err().unwrap().to_string();
    assert!(error.contains(&node.handle.http_address().to_string()), "{error}");

    let taken = Config { listen_quic: node.handle.quic_address(), ..config(other.path()) };
    let error = Control::start(taken).await.err().unwrap().to_string();
    assert!(error.contains(&node.handle.quic_address().to_string()), "{error}");

    let error = Node::open(root).await.err().unwrap().to_string();
    assert!(error.contains("in use"), "{error}");
    node.stop().await;
}

/// Kills a node before it displays anything, starts another, and checks the output of the second.
#[tokio::test]
async fn a_restart_after_an_interrupted_bootstrap_reports_a_valid_token() {
    /// Each point at which a bootstrap can be killed: its description, the paths that do not exist yet, and whether the
    /// store has its final name. `admin/untold` holds the credentials that were not displayed yet, and `raft.founding`
    /// is the store before its rename.
    const KILL_POINTS: [(&str, &[&str], bool); 6] = [
        ("after all of it was made", &[], true),
        ("before the store was in its place", &[], false),
        ("before the bootstrap information was saved", &["admin/untold"], false),
        ("before there was a node", &["admin/untold", "node"], false),
        ("before there was an administrator", &["admin/untold", "node", "admin"], false),
        ("when only the key was made", &["admin/untold", "node", "admin", "raft.founding/store"], false),
    ];
    for (kill_point, absent, is_store_installed) in KILL_POINTS {
        let root = Arc::new(tempfile::tempdir().unwrap());
        let (control, handle) = Control::start(config(root.path())).await.unwrap();
        // The bootstrap information is not displayed. The durable data is the same as after a kill, but within one
        // process the store must be released.
        handle.shutdown();
        Box::pin(control.run()).await.unwrap();
        let data = root.path().join("data");
        if !is_store_installed {
            std::fs::rename(data.join("raft"), data.join("raft.founding")).unwrap();
        }
        for name in absent {
            let path = data.join(name);
            if path.is_dir() {
                std::fs::remove_dir_all(path).unwrap();
            } else if path.exists() {
                std::fs::remove_file(path).unwrap();
            }
        }
        let node = Node::open(root).await.unwrap_or_else(|error| panic!("{kill_point}: {error}"));
        let token = node.token();
        let client =
            Client::dial(&node, Access::Token(token)).await.unwrap_or_else(|error| panic!("{kill_point}: {error}"));
        assert!(matches!(client.request(Request::Whoami).await, Response::Whoami { .. }), "{kill_point}");
        let bootstrap_info = node.bootstrap_info.as_ref().unwrap();
        assert_eq!(bootstrap_info.unseal_key.as_deref(), Some(&*node.root.path().join("unseal.key")), "{kill_point}");
        node.admin().await.request(Request::Whoami).await;

        let node = Node::open(node.stop().await).await.unwrap();
        assert!(node.bootstrap_info.is_none(), "{kill_point}: the information was already displayed");
        node.stop().await;
    }
}
