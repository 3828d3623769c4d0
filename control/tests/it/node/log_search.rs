//! Log searches: the requests that reach an agent, and the reports of logs that cannot be read.

use orca_model::id::ReplicaId;
use orca_model::state::Role;
use orca_model::time::Timestamp;
use orca_wire::message::client::{Reason, Refused, Request};
use orca_wire::message::logs::{
    LogPattern, LogRecord, LogSearch, LogSelection, LogSource, LogTarget, NodeLogSearch, NodeLogSource, RecordRole,
};
use serde_json::Value;
use tokio::time::timeout;

use crate::node::support::{Client, Node, WAIT_TIMEOUT, expect_response, http, web_service_file};

/// The records of a search, and the refusal that ends it.
async fn search(client: &Client, source: LogSource, selection: LogSelection) -> (Vec<LogRecord>, Option<Refused>) {
    let mut stream = client.open(Request::SearchLogs(Box::new(LogSearch { source, selection }))).await;
    let mut records = Vec::new();
    while let Some(mut message) = timeout(WAIT_TIMEOUT, stream.next::<Value>()).await.unwrap().unwrap() {
        match message.get_mut("refused") {
            Some(refused) => return (records, Some(serde_json::from_value(refused.take()).unwrap())),
            None => records.push(serde_json::from_value(message).unwrap()),
        }
    }
    (records, None)
}

/// The request that reached the agent, which returns it as the text of a line.
async fn forwarded(client: &Client, source: LogSource, selection: LogSelection) -> NodeLogSearch {
    let (records, refused) = search(client, source, selection).await;
    assert!(refused.is_none(), "{refused:?}");
    serde_json::from_str(&records[0].text).unwrap()
}

async fn refusal(client: &Client, source: LogSource, selection: LogSelection) -> Refused {
    search(client, source, selection).await.1.unwrap()
}

fn web() -> Vec<LogTarget> {
    vec![LogTarget::Service("shop/web".parse().unwrap())]
}

fn regex(text: &str) -> LogSelection {
    let pattern = Some(LogPattern { text: text.to_owned(), is_regex: true, ignore_case: true });
    LogSelection { pattern, ..LogSelection::default() }
}

fn request_scope(request: NodeLogSearch) -> (Vec<String>, bool) {
    let NodeLogSource::Requests { services, includes_unrouted } = request.source else { panic!("{request:?}") };
    (services.iter().map(|scope| scope.service.to_string()).collect(), includes_unrouted)
}

#[tokio::test]
async fn a_node_receives_the_filters_and_only_the_services_that_the_caller_may_read() {
    let node = Node::bootstrap().await;
    let agent = node.echoing_agent().await;
    let admin = node.admin().await;
    admin.deploy(&web_service_file("web:1")).await;
    admin.deploy(&format!("project = \"blog\"\n{}", web_service_file("web:1"))).await;
    node.wait_settled("shop/web").await;
    let (limited, _) = node.create_user(Role::Admin, Some("blog")).await;
    let all = LogSelection::default;

    let selection = LogSelection { before: 2, until: Some(Timestamp(5)), ..regex("a|b") };
    assert_eq!(forwarded(&admin, LogSource::Output(web()), selection.clone()).await.selection, selection);
    assert_eq!(forwarded(&admin, LogSource::Node("one".to_owned()), all()).await.source, NodeLogSource::Node);

    let everything = LogSource::Requests(Vec::new());
    let both = vec!["blog/web".to_owned(), "shop/web".to_owned()];
    assert_eq!(request_scope(forwarded(&admin, everything.clone(), all()).await), (both.clone(), true));
    assert_eq!(request_scope(forwarded(&limited, everything.clone(), all()).await), (both[..1].to_vec(), false));

    let mixed = [vec![LogTarget::Project("blog".parse().unwrap())], web()].concat();
    for source in [LogSource::Output(mixed.clone()), LogSource::Requests(mixed), LogSource::Node("one".to_owned())] {
        assert_eq!(refusal(&limited, source, all()).await.reason, Reason::Unauthorised);
    }
    for selection in [
        regex("(a"),
        LogSelection { after: 1001, ..all() },
        LogSelection { since: Some(Timestamp(5)), until: Some(Timestamp(5)), ..all() },
        LogSelection { statuses: vec!["5xx".parse().unwrap()], ..all() },
    ] {
        assert_eq!(refusal(&admin, LogSource::Output(web()), selection).await.reason, Reason::Invalid);
    }

    let token = node.token();
    for (query, status, text) in [
        ("project=shop&requests=true&status=404,5xx", 200, r#"{\"first\":500,\"last\":599}"#),
        ("services=shop/web,blog/web&regex=a%7Cb&ignore_case=true", 200, r#"\"a|b\",\"is_regex\":true"#),
        ("requests=true&status=5", 400, "is not an HTTP status"),
        ("node=one&project=shop", 400, "cannot be combined"),
        ("node=two", 404, "there is no node two"),
    ] {
        expect_response(&http(&node, Some(&token), "GET", &format!("/api/v1/logs?{query}"), "").await, status, text);
    }

    // Without its agent, the node counts as down.
    drop(agent);
    let (records, refused) = search(&admin, everything, all()).await;
    assert!(refused.is_none() && records.len() == 1 && records[0].role == RecordRole::Notice, "{records:?}");
    assert!(records[0].text.starts_with("orca: the request log of one could not be read"), "{records:?}");

    let project = LogSource::Output(vec![LogTarget::Project("shop".parse().unwrap())]);
    let message = refusal(&admin, project, all()).await.message;
    assert!(message.starts_with("the logs of r1, r2 on one could not be read"), "{message}");
    node.stop().await;
}

#[tokio::test]
async fn the_notice_of_a_follower_names_the_replicas_that_the_node_has_now() {
    let node = Node::bootstrap().await;
    let agent = node.echoing_agent().await;
    let admin = node.admin().await;
    admin.deploy(&web_service_file("web:1")).await;
    node.wait_settled("shop/web").await;

    let selection = LogSelection { follow: true, ..LogSelection::default() };
    let request = LogSearch { source: LogSource::Output(web()), selection };
    let mut stream = admin.open(Request::SearchLogs(Box::new(request))).await;
    let mut record: LogRecord = stream.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    admin.deploy(&web_service_file("web:2")).await;
    node.wait_settled("shop/web").await;

    drop(agent);
    while record.role != RecordRole::Notice {
        record = stream.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    }
    assert!(record.text.starts_with("orca: the logs of r3, r4 on one could not be read"), "{record:?}");
    assert_eq!(record.replica, Some(ReplicaId(3)));
    node.stop().await;
}

#[tokio::test]
async fn a_replica_that_is_older_than_those_that_a_node_lists_is_searched() {
    let node = Node::bootstrap().await;
    let _agent = node.echoing_agent().await;
    let admin = node.admin().await;
    admin.deploy(&web_service_file("web:1").replace("\"web\"", "\"busy\"")).await;
    let output = |id| LogSource::Output(vec![LogTarget::Replica("shop/busy".parse().unwrap(), ReplicaId(id))]);

    forwarded(&admin, output(900), LogSelection::default()).await;
    assert_eq!(refusal(&admin, output(2000), LogSelection::default()).await.reason, Reason::NotFound);
    node.stop().await;
}

#[tokio::test]
async fn the_stored_logs_of_a_renamed_service_are_found_by_its_former_name() {
    let node = Node::bootstrap().await;
    let _agent = node.echoing_agent().await;
    let admin = node.admin().await;
    admin.deploy(&web_service_file("web:1")).await;
    let (limited, _) = node.create_user(Role::Viewer, Some("shop")).await;
    let output = |name: &str| LogSource::Output(vec![LogTarget::Service(name.parse().unwrap())]);
    let all = LogSelection::default;

    for client in [&admin, &limited] {
        forwarded(client, output("shop/former"), all()).await;
        assert_eq!(refusal(client, output("shop/typo"), all()).await.reason, Reason::NotFound);
        let following = LogSelection { follow: true, ..all() };
        assert_eq!(refusal(client, output("shop/former"), following).await.reason, Reason::NotFound);
    }

    admin.request(Request::Remove { service: "shop/web".parse().unwrap(), volumes: false }).await;
    node.wait_until("the removal of the project", |state| state.services.is_empty()).await;
    forwarded(&admin, output("shop/former"), all()).await;
    assert_eq!(refusal(&limited, output("shop/former"), all()).await.reason, Reason::NotFound);
    node.stop().await;
}
