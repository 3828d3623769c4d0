//! Tests of deploys and their rollouts, and of logs and `exec`.

use orca_model::command::put::ServiceOutcome;
use orca_model::event::Event;
use orca_model::id::{Revision, ServiceName};
use orca_model::state::Role;
use orca_model::status::ServiceState;
use orca_wire::message::agent::{ExecOutput, LogLine};
use orca_wire::message::client::{EventsQuery, LogsQuery, Progress, Reason, Request, Response};
use tokio::time::timeout;

use crate::node::support::{
    Client, HttpResponse, Node, WAIT_TIMEOUT, deploy_request, exec_request, http_allow_incomplete, web_service_file,
};

fn service_name() -> ServiceName {
    "shop/web".parse().unwrap()
}

/// Reads the logs of `shop/web` to their end.
async fn read_logs(client: &Client, tail: Option<u32>, grep: Option<&str>) -> Vec<LogLine> {
    let grep = grep.map(str::to_owned);
    let query = LogsQuery { service: service_name(), replica: None, since: None, tail, follow: false, grep };
    let mut stream = client.open(Request::Logs(query)).await;

    let mut lines = Vec::new();
    while let Some(line) = stream.next::<LogLine>().await.unwrap() {
        lines.push(line);
    }
    lines
}

fn outcome(response: Response) -> ServiceOutcome {
    match response {
        Response::Deployed { outcome, .. } => outcome.services.get(&service_name()).unwrap().clone(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_deploy_reaches_the_node_settles_and_is_idempotent() {
    let node = Node::bootstrap().await;
    let mut agent = node.agent().await;
    let admin = node.admin().await;

    let first = outcome(admin.deploy(&web_service_file("web:1")).await);
    assert_eq!(first, ServiceOutcome::Created { revision: Revision(1), replicas: 2 });

    let desired = agent.wait_until("two replicas", |desired| desired.replicas.len() == 2).await;
    assert!(desired.replicas.values().all(|replica| replica.service == service_name()));

    node.wait_settled("shop/web").await;

    let second = outcome(admin.deploy(&web_service_file("web:1")).await);
    assert_eq!(
        second,
        ServiceOutcome::Unchanged { revision: Revision(1), rolling_out: false, is_known_to_become_ready: true }
    );

    let third = outcome(admin.deploy(&web_service_file("web:2")).await);
    assert!(matches!(third, ServiceOutcome::Changed { replaces: true, .. }), "{third:?}");

    let state = node.wait_settled("shop/web").await;
    assert_eq!(state.services[&service_name()].settled, Some(Revision(2)));

    agent
        .wait_until("only new replicas", |desired| {
            desired.replicas.len() == 2 && desired.replicas.values().all(|replica| replica.revision == Revision(2))
        })
        .await;
    let Response::History { revisions, receipts, .. } =
        admin.request(Request::History { service: service_name() }).await
    else {
        panic!("no history");
    };
    assert_eq!((revisions.len(), receipts.len()), (2, 2));
    assert_eq!(revisions[1].by, "admin");
    node.stop().await;
}

#[tokio::test]
async fn a_plan_reports_the_outcome_and_changes_nothing() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;

    let Response::Planned { outcome, generation } =
        admin.request(Request::Plan(deploy_request(&web_service_file("web:1")))).await
    else {
        panic!("no plan");
    };
    assert_eq!(outcome.services[&service_name()], ServiceOutcome::Created { revision: Revision(1), replicas: 2 });
    assert!(node.handle.state().borrow().services.is_empty());

    let mut deploy = deploy_request(&web_service_file("web:1"));
    deploy.if_generation = Some(orca_model::id::Generation(generation.0 - 1));
    let Response::Refused(refused) = admin.request(Request::Deploy(deploy)).await else { panic!("done") };
    assert_eq!(refused.reason, Reason::Conflict);
    node.stop().await;
}

#[tokio::test]
async fn one_of_two_concurrent_deploys_is_a_conflict() {
    let node = Node::bootstrap().await;
    let admin = node.admin().await;

    // Without an agent neither rollout can finish, so the second overlaps the first.
    let web_1 = web_service_file("web:1");
    let web_2 = web_service_file("web:2");
    let (first, second) = tokio::join!(admin.deploy(&web_1), admin.deploy(&web_2));
    let conflicts = [&first, &second].map(|response| match response {
        Response::Refused(refused) => {
            assert_eq!(refused.reason, Reason::Conflict, "{refused:?}");
            1
        }
        Response::Deployed { .. } => 0,
        other => panic!("{other:?}"),
    });
    assert_eq!(conflicts.iter().sum::<i32>(), 1);
    node.stop().await;
}

#[tokio::test]
async fn a_watch_can_name_every_service_of_a_large_cluster() {
    let node = Node::bootstrap().await;
    let admin = node.admin().await;
    admin.deploy(&web_service_file("web:1")).await;

    let others = (1..2_000).map(|number| format!("other/web{number}").parse().unwrap());
    let services = others.chain([service_name()]).collect();
    let mut stream = admin.open(Request::Watch { services, changes: true }).await;
    let progress: Progress = timeout(WAIT_TIMEOUT, stream.next()).await.unwrap().unwrap().unwrap();
    assert_eq!(progress.services[0].name, service_name());
}

#[tokio::test]
async fn a_watch_reports_each_change_until_the_service_runs() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;

    admin.deploy(&web_service_file("web:1")).await;
    let mut stream = admin.open(Request::Watch { services: vec![service_name()], changes: false }).await;
    let mut events: Vec<Event> = Vec::new();
    loop {
        let progress: Progress = timeout(WAIT_TIMEOUT, stream.next()).await.unwrap().unwrap().unwrap();
        events.extend(progress.events);
        if progress.services[0].state == ServiceState::Running {
            break;
        }
    }
    let indexes: Vec<_> = events.iter().map(|event| event.index).collect();
    assert!(indexes.is_sorted() && indexes.len() > 3, "{events:?}");
    node.stop().await;
}

#[tokio::test]
async fn an_unfiltered_watch_reports_added_and_removed_services() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;

    admin.deploy("project = \"blog\"\n[[service]]\nname = \"web\"\nimage = \"blog:1\"\n").await;
    let (outsider, _) = node.create_user(Role::Viewer, Some("blog")).await;
    let watch_all = Request::Watch { services: Vec::new(), changes: true };
    let mut stream = admin.open(watch_all.clone()).await;
    let mut outsider_stream = outsider.open(watch_all).await;
    let mut previous: Option<Progress> = None;
    let mut wait_for_service_count = async |count: usize| loop {
        let progress: Progress = timeout(WAIT_TIMEOUT, stream.next()).await.unwrap().unwrap().unwrap();
        let current = progress.after(previous.take());
        let service_count = current.services.len();
        previous = Some(current);
        if service_count == count {
            break;
        }
    };
    wait_for_service_count(1).await;
    admin.deploy(&web_service_file("web:1")).await;
    wait_for_service_count(2).await;
    node.wait_settled("shop/web").await;
    admin.request(Request::Remove { service: service_name(), volumes: false }).await;
    wait_for_service_count(1).await;

    // Data of other projects is not sent.
    let first: Progress = timeout(WAIT_TIMEOUT, outsider_stream.next()).await.unwrap().unwrap().unwrap();
    assert!(first.services.iter().all(|service| service.name.project.as_str() == "blog"), "{first:?}");
    node.stop().await;
}

#[tokio::test]
async fn missing_objects_are_reported_with_a_hint() {
    let node = Node::bootstrap().await;
    let admin = node.admin().await;

    for request in [
        Request::Stop { service: service_name() },
        Request::Why { service: service_name() },
        Request::History { service: service_name() },
        Request::Status { service: Some(service_name()) },
        Request::RemoveSecret { name: "NONE".parse().unwrap() },
        Request::RevokeToken { id: "abcdefgh".parse().unwrap() },
    ] {
        let Response::Refused(refused) = admin.request(request.clone()).await else { panic!("{request:?} was done") };
        assert_eq!(refused.reason, Reason::NotFound, "{request:?}");
        assert!(refused.hint.is_some(), "{request:?}");
    }
    let missing = "[[service]]\nname = \"web\"\nimage = \"web:1\"\n[service.env]\nA = \"${secrets.A}\"\n";
    let Response::Refused(refused) = admin.deploy(missing).await else { panic!("deployed") };
    assert_eq!(refused.reason, Reason::Invalid);
    assert!(refused.message.contains("orca secrets set A --project shop"), "{}", refused.message);
    node.stop().await;
}

#[tokio::test]
async fn a_module_can_be_deployed_after_its_upload_and_is_served_to_the_node() {
    use orca_wire::message::agent::{AgentRequest, Blob};
    let node = Node::bootstrap().await;
    let mut agent = node.agent().await;
    let admin = node.admin().await;
    let bytes = b"\0asm not really".repeat(10_000);
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &bytes);
    let digest: String = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let mut deploy = deploy_request("[[service]]\nname = \"web\"\nmodule = \"./web.wasm\"\n");
    for service in deploy.project.services.values_mut() {
        let orca_model::spec::Source::Module(module) = &mut service.source else { panic!("no module") };
        module.digest = Some(digest.clone());
    }
    let Response::Refused(refused) = admin.request(Request::Deploy(deploy.clone())).await else { panic!("deployed") };
    assert!(refused.message.contains("./web.wasm"), "{}", refused.message);

    let upload = async |size: u64, bytes: &[u8]| {
        let mut stream = admin.open(Request::PutModule { digest: digest.clone(), size }).await;
        stream.send_bytes(bytes).await.unwrap();
        stream.finish().await.unwrap();
        stream.next_with_timeout::<Response>(WAIT_TIMEOUT).await.unwrap()
    };
    let size = bytes.len() as u64;
    let short = upload(size, &bytes[1..]).await;
    assert!(matches!(&short, Response::Refused(refused) if refused.reason == Reason::Invalid), "{short:?}");

    let mut other = bytes.clone();
    other[9] ^= 1;
    let wrong = upload(size, &other).await;
    assert!(matches!(&wrong, Response::Refused(refused) if refused.message.contains("digest")), "{wrong:?}");

    let Response::MissingModules { digests } =
        admin.request(Request::MissingModules { digests: vec![digest.clone()] }).await
    else {
        panic!("unexpected response");
    };
    assert_eq!(digests.join(","), digest);
    assert!(matches!(upload(size, &bytes).await, Response::Done { .. }));

    assert!(matches!(admin.request(Request::Deploy(deploy)).await, Response::Deployed { .. }));
    agent.wait_until("the module", |desired| desired.replicas.len() == 1).await;

    let identity = orca_wire::identity::Identity::load(
        &orca_control::Layout::new(&node.data_dir()).node_dir(),
        None,
        crate::node::support::now(),
    );
    let endpoint = orca_wire::Endpoint::client(orca_wire::Access::Certificate(identity.unwrap())).unwrap();
    let connection = endpoint
        .dial(node.handle.quic_address(), orca_wire::Plane::Agent, orca_wire::ExpectedPeer::AnyNode)
        .await
        .unwrap();
    let mut stream = connection.open(&AgentRequest::Module { digest }).await.unwrap();
    let blob = stream.next_with_timeout::<Blob>(WAIT_TIMEOUT).await.unwrap();
    assert!(matches!(blob, Blob::Found { size: served_size } if served_size == size));

    let mut received = Vec::new();
    while let Some(part) = stream.next_bytes().await.unwrap() {
        received.extend_from_slice(&part);
    }
    assert_eq!(received, bytes);
    node.stop().await;
}

#[tokio::test]
async fn logs_of_all_replicas_are_interleaved_by_time() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;

    admin.deploy(&web_service_file("web:1")).await;
    node.wait_settled("shop/web").await;

    let all = read_logs(&admin, None, None).await;
    assert_eq!(all.len(), 6);
    assert!(all.is_sorted_by_key(|line| line.at), "{all:?}");

    let last = read_logs(&admin, Some(3), None).await;
    assert_eq!(last, all[3..]);

    let found = read_logs(&admin, Some(1), Some("line 1")).await;
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].text, "line 1");

    let query = LogsQuery { service: service_name(), replica: None, since: None, tail: None, follow: true, grep: None };
    let mut stream = admin.open(Request::Logs(query)).await;
    for _ in 0..6 {
        timeout(WAIT_TIMEOUT, stream.next::<LogLine>()).await.unwrap().unwrap().unwrap();
    }
    node.stop().await;
}

#[tokio::test]
async fn an_interrupted_log_ends_with_an_error() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;

    // The fake agent interrupts the logs of a service with this name.
    admin.deploy(&web_service_file("web:1").replace("\"web\"", "\"cut\"")).await;
    node.wait_settled("shop/cut").await;
    let service: ServiceName = "shop/cut".parse().unwrap();
    let expected = "the logs of r1, r2 on one could not be read completely";
    for tail in [None, Some(100)] {
        let query = LogsQuery { service: service.clone(), replica: None, since: None, tail, follow: false, grep: None };
        let mut stream = admin.open(Request::Logs(query)).await;
        let mut messages: Vec<serde_json::Value> = Vec::new();
        while let Some(message) = stream.next().await.unwrap() {
            messages.push(message);
        }
        let refused = messages.pop().unwrap()["refused"].take();
        let message = refused["message"].as_str().unwrap_or_else(|| panic!("{refused}"));
        assert_eq!(refused["reason"], "failed");
        assert!(message.starts_with(expected), "{message}");
        assert_eq!(messages.len(), 6, "{messages:?}");
    }

    let token = node.token();
    for media in [None, Some("application/json")] {
        let path = "/api/v1/services/shop/cut/logs";
        let (HttpResponse { body, .. }, is_complete) =
            http_allow_incomplete(&node, Some(&token), "GET", path, "", media).await;
        let last = body.lines().last().unwrap_or_default();
        assert!(last.contains(expected), "{body}");
        assert_eq!(last.starts_with("{\"refused\""), media.is_some(), "{body}");
        assert!(!is_complete, "a client would mistake the body for complete: {body}");
    }
    node.stop().await;
}

#[tokio::test]
async fn a_log_read_error_is_reported_with_and_without_follow() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;

    // The fake agent reports a read error after the logs of a service with this name.
    admin.deploy(&web_service_file("web:1").replace("\"web\"", "\"torn\"")).await;
    node.wait_settled("shop/torn").await;
    let service: ServiceName = "shop/torn".parse().unwrap();
    let query = |follow| {
        let grep = Some("line 2".to_owned());
        Request::Logs(LogsQuery { service: service.clone(), replica: None, since: None, tail: None, follow, grep })
    };
    let mut stream = admin.open(query(false)).await;
    let mut messages: Vec<serde_json::Value> = Vec::new();
    while let Some(message) = stream.next().await.unwrap() {
        messages.push(message);
    }
    assert_eq!(messages.len(), 3, "{messages:?}");

    let message = messages[2]["refused"]["message"].as_str().unwrap_or_else(|| panic!("{messages:?}"));
    assert!(message.ends_with("could not be read completely: too many open files"), "{message}");

    let mut stream = admin.open(query(true)).await;
    let notice = async {
        loop {
            let line = stream.next::<LogLine>().await.unwrap().unwrap();
            if line.text.starts_with("orca: the logs of") {
                return line.text;
            }
        }
    };
    let notice = timeout(WAIT_TIMEOUT, notice).await.expect("the read error is reported");
    assert!(notice.ends_with("too many open files; trying again"), "{notice}");
    node.stop().await;
}

#[tokio::test]
async fn exec_output_is_relayed_and_an_event_is_recorded() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;

    admin.deploy(&web_service_file("web:1")).await;
    node.wait_settled("shop/web").await;
    let mut stream = admin.open(exec_request(service_name(), &["echo", "hello"])).await;
    let printed: ExecOutput = stream.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    assert!(matches!(&printed, ExecOutput::Stdout(bytes) if bytes.0 == b"echo hello"), "{printed:?}");

    let end: ExecOutput = stream.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    assert!(matches!(end, ExecOutput::Exit { code: 3 }), "{end:?}");

    let query = EventsQuery { service: Some(service_name()), project: None, since: None, last: Some(1), follow: false };
    let mut events = admin.open(Request::Events(query)).await;
    let event: Event = events.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    assert!(event.text.ends_with(": echo") && !event.text.contains("hello") && event.source.is_some(), "{event:?}");
    node.stop().await;
}

#[tokio::test]
async fn a_rollback_changes_the_service_and_its_dry_run_does_not() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;
    for image in ["web:1", "web:2"] {
        admin.deploy(&web_service_file(image)).await;
        node.wait_settled("shop/web").await;
    }

    let planned =
        admin.request(Request::PlanRollback { service: service_name(), to: None, allow_empty_volumes: false }).await;
    assert!(matches!(planned, Response::RollbackPreview(_)), "{planned:?}");
    assert_eq!(node.wait_settled("shop/web").await.services[&service_name()].target, Revision(2));

    admin
        .request(Request::Rollback { service: service_name(), to: None, allow_empty_volumes: false, confirmed: None })
        .await;
    assert_eq!(node.wait_settled("shop/web").await.services[&service_name()].target, Revision(3));
    node.stop().await;
}
