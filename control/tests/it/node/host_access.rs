//! Tests that every request which changes an input of a service with host access needs a cluster admin.

use orca_model::id::{Revision, ServiceName};
use orca_model::spec::Settings;
use orca_model::state::Role;
use orca_model::volume::command::Deletion;
use orca_model::volume::{VolumeId, VolumeStatus};
use orca_wire::message::client::{Deploy, Reason, Request, Response, SetSecret};
use orca_wire::message::copy::{CopyOperation, CopyRequest};
use orca_wire::message::restore::{BackupSource, VolumeRestore};
use orca_wire::message::seed::SeedMessage;
use orca_wire::message::volume::{Seed, VolumeRequest};

use crate::node::support::{Client, Node, WAIT_TIMEOUT, deploy_request, exec_request};

const HOST_SERVICE: &str = r#"
[[service]]
name = "agent"
image = "agent:1"
command = ["sh", "-c", "${secrets.TASK}"]
volume = [{ host = "/srv", path = "/host", read_only = true }, { name = "scripts", path = "/s", read_only = true }]
"#;

fn writer(name: &str, image: &str) -> String {
    format!("[[service]]\nname = \"{name}\"\nimage = \"{image}\"\nvolume = [{{ name = \"scripts\", path = \"/s\" }}]\n")
}

fn set_secrets(values: &[(&str, &str)]) -> Request {
    let secrets =
        values.iter().map(|(name, value)| SetSecret { name: name.parse().unwrap(), value: (*value).to_owned() });
    Request::SetSecrets { secrets: secrets.collect(), only_new: false }
}

async fn expect_accepted(client: &Client, request: Request) -> Response {
    let response = client.request(request).await;
    assert!(!matches!(response, Response::Refused(_)), "{response:?}");
    response
}

fn restricted_requests() -> Vec<Request> {
    let sync: ServiceName = "shop/sync".parse().unwrap();
    let scripts = "shop/scripts".parse().unwrap();
    let command = vec!["sh".to_owned()];
    let current = Some(VolumeStatus::Ready);
    let deletion = Deletion { volume: scripts, id: VolumeId(1), generation: 1, current, copies: Vec::new() };

    vec![
        set_secrets(&[("shop/OTHER", "a"), ("shop/TASK", "reboot")]),
        set_secrets(&[("TASK", "reboot")]),
        Request::RemoveSecret { name: "TASK".parse().unwrap() },
        Request::Plan(deploy_request(&writer("other", "other:1"))),
        Request::Deploy(deploy_request(&writer("other", "other:1"))),
        Request::Deploy(Deploy { replace: true, ..deploy_request(&writer("sync", "sync:2")) }),
        Request::Deploy(Deploy { prune: true, ..deploy_request(&writer("sync", "sync:1")) }),
        Request::Remove { service: "shop/agent".parse().unwrap(), volumes: false },
        Request::Rollback { service: sync.clone(), to: Some(Revision(1)), allow_empty_volumes: false, confirmed: None },
        Request::Redeploy { service: sync.clone(), also: Default::default() },
        Request::RunOnce { service: sync.clone(), command, attach: false, input: None },
        Request::RestoreBackup { service: sync.clone(), snapshot: None, target: None, at: None },
        Request::RestoreVolume(Box::new(volume_restore("shop/other", "shop/scripts"))),
        Request::RestoreVolume(Box::new(volume_restore("shop/scripts", "shop/other"))),
        Request::DownloadBackup(Box::new(volume_restore("shop/scripts", "shop/other").source)),
        Request::CopyFiles(CopyRequest {
            service: sync.clone(),
            replica: None,
            operation: CopyOperation::Download { path: "/etc/hosts".to_owned() },
        }),
        exec_request(sync, &["sh"]),
        Request::Volume(VolumeRequest::Rename {
            volume: "shop/other".parse().unwrap(),
            to: "scripts".parse().unwrap(),
        }),
        Request::Volume(VolumeRequest::Use { volume: "shop/scripts".parse().unwrap(), copies: Vec::new() }),
        Request::Volume(VolumeRequest::Remove(deletion)),
    ]
}

fn volume_restore(from: &str, into: &str) -> VolumeRestore {
    let source = BackupSource { volume: from.parse().unwrap(), snapshot: None, path: None };
    VolumeRestore { source, into: into.parse().unwrap(), target: None, at: None }
}

#[tokio::test]
async fn a_deployer_cannot_change_the_inputs_of_a_stopped_service_with_host_access() {
    let node = Node::bootstrap().await;
    let admin = node.admin().await;
    let (deployer, _) = node.create_user(Role::Deployer, None).await;
    let project = format!("{HOST_SERVICE}{}", writer("sync", "sync:1"));

    let settings = Settings { allow_host: ["/srv".to_owned().into()].into(), ..Settings::default() };
    expect_accepted(&admin, Request::SetSettings(settings)).await;
    expect_accepted(&deployer, set_secrets(&[("TASK", "date")])).await;

    let planned = expect_accepted(&admin, Request::Plan(deploy_request(&project))).await;
    assert!(
        format!("{planned:?}").contains("shop/agent has host access and uses secret TASK, which some"),
        "{planned:?}"
    );

    expect_accepted(&admin, Request::Deploy(deploy_request(&project))).await;
    expect_accepted(&admin, Request::Stop { service: "shop/agent".parse().unwrap() }).await;

    for request in restricted_requests() {
        let response = deployer.request(request.clone()).await;
        let Response::Refused(refused) = response else { panic!("{request:?}: {response:?}") };
        assert_eq!(refused.reason, Reason::Unauthorised, "{request:?}: {refused:?}");
        assert!(refused.message.contains("shop/agent") && refused.hint.unwrap().contains("admin"), "{request:?}");
    }
    assert_eq!(node.handle.state().borrow().secrets.len(), 1);

    let seed = Seed { volume: "shop/scripts".parse().unwrap(), services: Vec::new(), source: None };
    let mut stream = deployer.open(Request::Volume(VolumeRequest::Seed(Box::new(seed)))).await;
    let message: SeedMessage = stream.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    assert!(matches!(&message, SeedMessage::Refused(refused) if refused.message.contains("shop/agent")), "{message:?}");

    // A pipeline that repeats its steps without a change keeps working.
    expect_accepted(&deployer, set_secrets(&[("TASK", "date"), ("shop/OTHER", "a")])).await;
    expect_accepted(&deployer, Request::Deploy(deploy_request(&project))).await;
    expect_accepted(&deployer, Request::RotateSecrets { project: None }).await;
    expect_accepted(&admin, set_secrets(&[("shop/TASK", "uptime")])).await;
    node.stop().await;
}

#[tokio::test]
async fn raw_sockets_need_an_admin_once() {
    let node = Node::bootstrap().await;
    let (deployer, _) = node.create_user(Role::Deployer, Some("shop")).await;
    let file = "[[service]]\nname = \"ping\"\nimage = \"ping:1\"\ncap_add = [\"NET_RAW\"]\n";

    let response = deployer.deploy(file).await;
    assert!(matches!(&response, Response::Refused(refused) if refused.message.contains("NET_RAW")), "{response:?}");

    expect_accepted(&node.admin().await, Request::Deploy(deploy_request(file))).await;
    let update = Deploy { replace: true, ..deploy_request(&file.replace("ping:1", "ping:2")) };
    expect_accepted(&deployer, Request::Deploy(update)).await;
    node.stop().await;
}
