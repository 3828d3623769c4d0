//! Tests the permissions for pushing and removing images, which affects every project on a node.

use orca_model::state::Role;
use orca_wire::message::client::{Reason, Request, Response};
use orca_wire::message::image::{ImageMessage, NodeCleanup};

use crate::node::support::Node;

#[tokio::test]
async fn only_an_admin_of_the_cluster_pushes_and_removes_images() {
    let node = Node::bootstrap().await;
    let push = |name: &str| Request::PushImage { name: name.to_owned(), project: None };
    for (role, project) in [(Role::Viewer, None), (Role::Deployer, None), (Role::Admin, Some("shop"))] {
        let (client, _) = node.create_user(role, project).await;
        for request in [push("web:1"), Request::Cleanup { dry_run: true, recent: false }] {
            let response = client.request(request).await;
            let is_denied = matches!(&response, Response::Refused(refused) if refused.reason == Reason::Unauthorised);
            assert!(is_denied, "{role:?} of {project:?}: {response:?}");
        }
    }

    let (admin, _) = node.create_user(Role::Admin, None).await;
    for name in ["Not A Name", "orca.invalid/c1/content:1"] {
        let message = admin.open(push(name)).await.next::<ImageMessage>().await.unwrap();
        let is_invalid = matches!(&message, Some(ImageMessage::Refused(refused)) if refused.reason == Reason::Invalid);
        assert!(is_invalid, "{name}: {message:?}");
    }

    // No agent is connected, and the report names that problem.
    let report = admin
        .open(Request::Cleanup { dry_run: true, recent: false })
        .await
        .next::<NodeCleanup>()
        .await
        .unwrap()
        .unwrap();
    assert_eq!((report.removed.len(), report.errors.len()), (0, 1), "{report:?}");
    node.stop().await;
}
