//! The permissions of builds, and deploys of images that were not built.

use orca_model::id::ServiceName;
use orca_model::image::build::{Entry, Manifest, image_name, is_built_for};
use orca_model::spec::{BuildSpec, Placement};
use orca_model::state::Role;
use orca_wire::message::build::{BuildMessage, BuildOutcome, BuildRequest, BuildResult};
use orca_wire::message::client::{Reason, Refused, Request, Response};

use crate::node::support::{Client, Node, WAIT_TIMEOUT, web_service_file};

async fn build(client: &Client, service: &str, path: &str, dry_run: bool) -> Result<BuildResult, Box<Refused>> {
    let file = Entry::File { mode: 0o644, size: 1, sha256: "0".repeat(64) };
    let request = BuildRequest {
        module: None,
        service: service.parse().unwrap(),
        spec: BuildSpec::default(),
        placement: Placement::default(),
        manifest: Some(Manifest { dockerfile: path.to_owned(), entries: [(path.to_owned(), file)].into() }),
        dry_run,
        rebuild: false,
        allow_hosts: Default::default(),
    };
    let mut stream = client.open(Request::Build(Box::new(request))).await;
    match stream.next_with_timeout::<BuildMessage>(WAIT_TIMEOUT).await.unwrap() {
        BuildMessage::Done(built) => Ok(built),
        BuildMessage::Refused(refused) => Err(refused),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn only_a_deployer_of_the_project_builds_and_uses_its_images() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;

    let (viewer, _) = node.create_user(Role::Viewer, Some("shop")).await;
    let (deployer, _) = node.create_user(Role::Deployer, Some("shop")).await;

    let planned = build(&viewer, "shop/web", "Dockerfile", true).await.unwrap();
    assert_eq!(planned.outcome, BuildOutcome::Needed);
    assert!(is_built_for(&planned.image, &"shop".parse().unwrap()), "{planned:?}");

    for (client, service, path, reason) in [
        (&viewer, "shop/web", "Dockerfile", Reason::Unauthorised),
        (&deployer, "blog/web", "Dockerfile", Reason::Unauthorised),
        (&deployer, "shop/web", "../Dockerfile", Reason::Invalid),
        // The agent of this test cannot build.
        (&deployer, "shop/web", "Dockerfile", Reason::Conflict),
    ] {
        let refused = build(client, service, path, false).await.unwrap_err();
        assert_eq!(refused.reason, reason, "{refused}");
    }

    let foreign = image_name(&"blog/web".parse::<ServiceName>().unwrap(), "0123");
    for (text, cause) in [
        (web_service_file(&foreign), "was built for another project"),
        ("[[service]]\nname = \"web\"\nbuild = \".\"\n".to_owned(), "no reachable node has its image"),
    ] {
        let response = deployer.deploy(&text).await;
        assert!(matches!(&response, Response::Refused(refused) if refused.message.contains(cause)), "{response:?}");
    }
    node.stop().await;
}
