//! Requests for the metric history. Sampling is tested in `orca-cluster`, because a real node records its first sample
//! only after 20 seconds.

use orca_model::id::Revision;
use orca_model::state::{Outcome, Role};
use orca_model::status::metrics::MetricSubject;
use orca_wire::message::client::{Reason, Request, Response};

use crate::support::{Node, web_service_file};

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
        let deploys: Result<Vec<_>, Reason> = match viewer.request(Request::Metrics { subject: subject.clone() }).await
        {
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
