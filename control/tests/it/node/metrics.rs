//! Requests for the metric history, its copies, and `/metrics`. Sampling is tested in `orca-cluster`, because a real
//! node records its first sample only after 20 seconds.

use std::fs;
use std::net::UdpSocket;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use orca_control::{ApiListener, Config, Control, Layout, SERVERS_FILE};
use orca_model::collections::SortedMap;
use orca_model::id::Revision;
use orca_model::state::{NodeRole, Outcome, Role};
use orca_model::status::metrics::{MetricPeriod, MetricSubject};
use orca_wire::message::client::{Reason, Request, Response};
use tokio::time::{interval, timeout};

use crate::node::rejoin::join;
use crate::node::support::{Node, WAIT_TIMEOUT, config, http, now, web_service_file};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[tokio::test]
async fn a_viewer_gets_the_history_of_the_subjects_within_its_scope() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;

    node.admin().await.deploy(&web_service_file("web:1")).await;
    let state = node.wait_settled("shop/web").await;
    let own_node = MetricSubject::Node(state.nodes.values().next().unwrap().name.clone());
    let service = |name: &str| MetricSubject::Service(name.parse().unwrap());
    let deployed = Ok(vec![(Revision(1), Some(Outcome::Done))]);
    for (project, subject, expected) in [
        (None, MetricSubject::Cluster, deployed.clone()),
        (None, own_node.clone(), Ok(Vec::new())),
        (None, service("shop/other"), Err(Reason::NotFound)),
        (None, MetricSubject::Node("other".to_owned()), Err(Reason::NotFound)),
        (Some("shop"), service("shop/web"), deployed),
        (Some("blog"), service("shop/web"), Err(Reason::Unauthorised)),
        (Some("shop"), MetricSubject::Cluster, Err(Reason::Unauthorised)),
        (Some("shop"), own_node, Err(Reason::Unauthorised)),
    ] {
        let (viewer, _) = node.create_user(Role::Viewer, project).await;
        let deploys: Result<Vec<_>, Reason> =
            match viewer.request(Request::Metrics { subject: subject.clone(), period: Default::default() }).await {
                Response::Metrics(history) => {
                    Ok(history.deploys.iter().map(|deploy| (deploy.revision, deploy.outcome)).collect())
                }
                Response::Refused(refused) => Err(refused.reason),
                other => panic!("{other:?}"),
            };
        assert_eq!(deploys, expected, "{project:?} {subject:?}");
    }
    node.stop().await;
}

/// A stored record of the cluster's week, with a CPU use of 1.5 cores three days ago.
fn week_record() -> Vec<u8> {
    let three_days_ago = now() - Duration::from_secs(3 * 86_400);
    let interval = u32::try_from(three_days_ago.0 / 1_000 / MetricPeriod::Week.step().as_secs()).unwrap();
    let mut payload = b"wcluster:\0".to_vec();
    payload.extend([interval, 0, 0, 0, 0, 1_500, 0, u32::MAX].into_iter().flat_map(u32::to_le_bytes));

    let length = u16::try_from(payload.len()).unwrap().to_le_bytes();
    [&b"OMH1"[..], &length, &crc32c::crc32c(&payload).to_le_bytes(), &payload].concat()
}

/// Waits until a file other than `ignored` has the first point of `record`. Later points change its checksum.
async fn wait_until_stored(directory: &Path, record: &[u8], ignored: &Path) {
    let payload = &record[10..];
    let mut ticks = interval(POLL_INTERVAL);
    let stored = async {
        loop {
            ticks.tick().await;
            let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
            let mut contents = paths.filter(|path| path != ignored).filter_map(|path| fs::read(path).ok());
            if contents.any(|bytes| bytes.windows(payload.len()).any(|window| window == payload)) {
                return;
            }
        }
    };
    timeout(WAIT_TIMEOUT, stored).await.expect("the server stores the record");
}

#[tokio::test]
async fn a_restarted_server_serves_the_stored_week_and_a_new_server_copies_it() {
    // The second server dials the advertised address, whose port is reserved until the restart.
    let root = Arc::new(tempfile::tempdir().unwrap());
    let reserved = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = reserved.local_addr().unwrap();
    let first = Config { advertise: address.to_string(), ..config(root.path()) };
    let node = Node::with_config(root, first.clone()).await.unwrap();
    let directory = Layout::new(&node.data_dir()).metrics_dir();
    let old_file = directory.join(format!("{}-0", node.handle.cluster()));
    let root = node.stop().await;
    let record = week_record();
    fs::create_dir_all(&directory).unwrap();
    fs::write(&old_file, &record).unwrap();

    drop(reserved);
    let node = Node::with_config(root, Config { listen_quic: address, ..first }).await.unwrap();
    wait_until_stored(&directory, &record, &old_file).await;
    let request = Request::Metrics { subject: MetricSubject::Cluster, period: MetricPeriod::Week };
    let Response::Metrics(week) = node.admin().await.request(request).await else { panic!("no history") };
    assert_eq!(week.samples[0].map(|sample| sample.cpu_millis), Some(1_500));
    assert_eq!(now().since(week.time_of(0)).as_secs() / 3_600, 72);

    let (id, identity) = join(&node, NodeRole::Server, false).await;
    let state = node.handle.state().borrow().clone();
    let root = tempfile::tempdir().unwrap();
    let listen_quic = state.nodes[&id].address.parse().unwrap();
    let second = Config { listen_quic, unseal: config(node.root.path()).unseal, ..config(root.path()) };
    identity.save(&Layout::new(&second.data_dir).node_dir()).unwrap();
    let servers = SortedMap::from([(*state.nodes.keys().next().unwrap(), node.handle.quic_address().to_string())]);
    fs::write(second.data_dir.join(SERVERS_FILE), serde_json::to_vec(&servers).unwrap()).unwrap();

    let listener = ApiListener::open(&second).await.unwrap();
    let (control, _handle) = Box::pin(Control::open(&second, &listener)).await.unwrap();
    let running = tokio::spawn(control.run());
    wait_until_stored(&Layout::new(&second.data_dir).metrics_dir(), &record, &old_file).await;
    running.abort();
}

/// The samples of `/metrics` for a viewer.
async fn samples(node: &Node, project: Option<&str>) -> Vec<String> {
    let (client, token) = node.create_user(Role::Viewer, project).await;
    // Both requests read the overview, and this one waits for it.
    client.request(Request::Status { service: None }).await;

    let response = http(node, Some(&token), "GET", "/metrics", "").await;
    assert_eq!(response.status, 200);
    response.body.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
}

#[tokio::test]
async fn prometheus_gets_symptoms_jobs_and_certificates_and_a_project_only_its_own() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;
    admin.deploy(&format!("{}[[job]]\nname = 'report'\nimage = 'report:1'\n", web_service_file("web:1"))).await;
    admin.deploy("[[service]]\nname = 'leaky'\nimage = 'leaky:1'\nport = 80\n").await;
    node.wait_settled("shop/web").await;
    node.wait_settled("shop/leaky").await;

    let report = "shop/report".parse().unwrap();
    assert_eq!(http(&node, Some(&node.token()), "POST", "/api/v1/services/shop/report/run", "").await.status / 100, 2);
    node.wait_until("the end of the run and the edge CA", |state| {
        let has_run = state.services[&report].attempts.last_run().is_some_and(|run| run.ended.is_some());
        has_run && state.certificates.internal_credentials.is_some()
    })
    .await;

    let all = samples(&node, None).await;
    for (start, end) in [
        ("orca_replica_restarts_total{project=\"shop\",service=\"web\",replica=\"r", "node=\"one\"} 0"),
        ("orca_replica_error_lines_total{project=\"shop\",service=\"leaky\",", "} 7"),
        ("orca_replica_error_lines_total{project=\"shop\",service=\"web\",", "} 0"),
        ("orca_requests_abandoned_last_minute{project=\"shop\",service=\"leaky\"}", " 3"),
        ("orca_requests_abandoned_last_minute{project=\"shop\",service=\"web\"}", " 0"),
        // The test's agent reports no exit code, which is not a success.
        ("orca_job_last_run_success{project=\"shop\",service=\"report\"}", " 0"),
        ("orca_node_memory_bytes{node=\"one\"}", " 0"),
        ("orca_ca_certificate_expiry_timestamp_seconds{ca=\"cluster\"}", ""),
        ("orca_ca_certificate_expiry_timestamp_seconds{ca=\"edge\"}", ""),
    ] {
        assert!(all.iter().any(|line| line.starts_with(start) && line.ends_with(end)), "{start} is not in {all:#?}");
    }

    let own = samples(&node, Some("shop")).await;
    assert!(own.iter().any(|line| line.starts_with("orca_job_last_run_success")), "{own:#?}");
    assert!(own.iter().all(|line| line.contains("{project=\"shop\",")), "{own:#?}");
    assert_eq!(samples(&node, Some("blog")).await, Vec::<String>::new());
    node.stop().await;
}
