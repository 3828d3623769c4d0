//! Authentication and authorization over QUIC and HTTP. The full permission table is tested next to `authorize`; these
//! tests check that every request uses it.

mod every_request;
mod rehearsal;
mod several_projects;

use orca_model::backup::VolumeName;
use orca_model::event::EventKind;
use orca_model::id::ServiceName;
use orca_model::spec::Settings;
use orca_model::state::Role;
use orca_model::volume::VolumeId;
use orca_model::volume::command::Deletion;
use orca_wire::Access;
use orca_wire::identity::Token;
use orca_wire::message::client::{CreateToken, Deploy, Reason, Refused, Request, Response, SetSecret};
use orca_wire::message::update::{UpdateEvent, UpdateRequest};
use orca_wire::message::volume::VolumeRequest;

use crate::node::support::{Client, Node, deploy_request, exec_request, http, web_service_file};

fn service() -> ServiceName {
    "shop/web".parse().unwrap()
}

#[track_caller]
fn expect_unauthorized(response: Response) -> Refused {
    let Response::Refused(refused) = response else { panic!("{response:?}") };
    assert_eq!(refused.reason, Reason::Unauthorised, "{refused:?}");
    refused
}

/// Requests that succeed, each with its minimum role and the method, path and body of its HTTP form.
fn http_requests() -> Vec<(Role, Request, (&'static str, &'static str, &'static str))> {
    let secret = || SetSecret { name: "shop/A".parse().unwrap(), value: "a".to_owned() };
    let token = || CreateToken { name: "x".to_owned(), role: Role::Viewer, projects: None, expires: None };
    vec![
        (Role::Viewer, Request::Whoami, ("GET", "/api/v1/whoami", "")),
        (Role::Viewer, Request::Status { service: None }, ("GET", "/api/v1/status", "")),
        (Role::Viewer, Request::Why { service: service() }, ("GET", "/api/v1/services/shop/web/why", "")),
        (Role::Viewer, Request::History { service: service() }, ("GET", "/api/v1/services/shop/web/history", "")),
        (Role::Deployer, Request::Spec { service: service() }, ("GET", "/api/v1/services/shop/web/spec", "")),
        (Role::Viewer, Request::Nodes, ("GET", "/api/v1/nodes", "")),
        (Role::Viewer, Request::Certificates, ("GET", "/api/v1/certificates", "")),
        (Role::Viewer, Request::Doctor, ("GET", "/api/v1/doctor", "")),
        (
            Role::Viewer,
            Request::Plan(deploy_request(&web_service_file("web:1"))),
            ("PUT", "/api/v1/projects/shop?dry_run=true", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n"),
        ),
        (
            Role::Deployer,
            Request::Deploy(deploy_request(&web_service_file("web:1"))),
            (
                "PUT",
                "/api/v1/projects/shop",
                "[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\nreplicas = 2\n",
            ),
        ),
        (Role::Deployer, Request::Stop { service: service() }, ("POST", "/api/v1/services/shop/web/stop", "")),
        (Role::Deployer, Request::Start { service: service() }, ("POST", "/api/v1/services/shop/web/start", "")),
        (
            Role::Deployer,
            Request::SetMaintenance { service: service(), enabled: true },
            ("POST", "/api/v1/services/shop/web/maintenance/on", ""),
        ),
        (
            Role::Deployer,
            Request::SetMaintenance { service: service(), enabled: false },
            ("POST", "/api/v1/services/shop/web/maintenance/off", ""),
        ),
        (
            Role::Deployer,
            Request::Scale { service: service(), replicas: 2, allow_empty_volumes: false },
            ("POST", "/api/v1/services/shop/web/scale", "{\"replicas\":2}"),
        ),
        (
            Role::Deployer,
            Request::MissingModules { digests: vec![] },
            ("POST", "/api/v1/modules/missing", "{\"digests\":[]}"),
        ),
        (
            Role::Deployer,
            Request::SetSecrets { secrets: vec![secret()], only_new: false },
            ("PUT", "/api/v1/projects/shop/secrets/A", "a"),
        ),
        (Role::Deployer, Request::ListSecrets { project: None }, ("GET", "/api/v1/secrets", "")),
        (Role::Deployer, Request::RotateSecrets { project: None }, ("POST", "/api/v1/data-keys", "")),
        (Role::Viewer, Request::PlanSettings(Settings::default()), ("PUT", "/api/v1/settings?dry_run=true", "")),
        (Role::Admin, Request::SetSettings(Settings::default()), ("PUT", "/api/v1/settings", "")),
        (
            Role::Admin,
            Request::CreateToken(token()),
            ("POST", "/api/v1/tokens", "{\"name\":\"y\",\"role\":\"viewer\",\"project\":null,\"expires\":null}"),
        ),
        (Role::Admin, Request::ListTokens, ("GET", "/api/v1/tokens", "")),
        (Role::Admin, Request::TestNotify, ("POST", "/api/v1/notify/test", "")),
    ]
}

#[tokio::test]
async fn quic_and_http_require_the_same_role_and_give_the_same_refusal() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;

    node.admin().await.deploy(&web_service_file("web:1")).await;
    node.wait_settled("shop/web").await;
    for role in [Role::Viewer, Role::Deployer, Role::Admin] {
        let (client, token) = node.create_user(role, None).await;
        for (minimum_role, request, (method, path, body)) in http_requests() {
            let is_allowed = role >= minimum_role;
            let response = client.request(request.clone()).await;
            match &response {
                Response::Refused(refused) => {
                    assert!(!is_allowed && refused.reason == Reason::Unauthorised, "{role:?} {request:?}: {refused:?}");
                }
                _ => assert!(is_allowed, "{role:?} {request:?}: {response:?}"),
            }
            let http_response = http(&node, Some(&token), method, path, body).await;
            let expected = if is_allowed { 200 } else { 403 };
            assert_eq!(http_response.status, expected, "{role:?} {method} {path}: {}", http_response.body);

            if let Response::Refused(refused) = response {
                assert!(http_response.body.contains(&refused.message), "{refused:?} and {}", http_response.body);
            }
        }
    }

    // Refusals are recorded as events with their source address, but repetitions must not flood the history. At
    // most 10 are recorded in a minute.
    let state = node.handle.state().borrow().clone();
    let refused: Vec<_> = state.events.iter().filter(|event| event.kind == EventKind::Refused).collect();
    assert!(!refused.is_empty() && refused.len() <= 10, "announced, and not too often: {refused:?}");
    assert!(refused.iter().all(|event| event.source.is_some()));
    node.stop().await;
}

#[tokio::test]
async fn only_a_cluster_admin_rebalances_and_only_with_the_current_plan() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;

    node.admin().await.deploy(&web_service_file("web:1")).await;
    node.wait_settled("shop/web").await;
    // No such replica or node exists, so a caller who may rebalance gets a conflict.
    let outdated = Request::Rebalance { targets: [("r1".parse().unwrap(), "n9".parse().unwrap())].into() };

    // Each row has a caller, its refusal for the two reads, and its refusal for starting a rebalance.
    let denied = Some(Reason::Unauthorised);
    for (role, project, read_refusal, start_refusal) in [
        (Role::Viewer, None, None, denied),
        (Role::Deployer, None, None, denied),
        (Role::Admin, Some("shop"), denied, denied),
        (Role::Admin, None, None, Some(Reason::Conflict)),
    ] {
        let (client, _) = node.create_user(role, project).await;
        for (request, expected) in
            [(Request::PlanRebalance, read_refusal), (Request::Moves, read_refusal), (outdated.clone(), start_refusal)]
        {
            let refused = match client.request(request.clone()).await {
                Response::Refused(refused) => Some(refused.reason),
                _ => None,
            };
            assert_eq!(refused, expected, "{role:?} {project:?} {request:?}");
        }
    }
    node.stop().await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn only_a_deployer_of_its_project_moves_or_removes_a_volume() {
    let node = Node::bootstrap().await;
    let volume: VolumeName = "shop/data".parse().unwrap();
    let deletion =
        Deletion { volume: volume.clone(), id: VolumeId(1), generation: 1, current: None, copies: Vec::new() };
    let requests = [
        VolumeRequest::Remove(deletion),
        VolumeRequest::Rename { volume: volume.clone(), to: "renamed".parse().unwrap() },
        VolumeRequest::Use { volume: volume.clone(), copies: Vec::new() },
        VolumeRequest::PlanMove { volume: volume.clone(), to: None },
        VolumeRequest::Move { volume, to: "one".to_owned() },
    ];
    // The volume does not exist, so `NotFound` shows that the permission check has passed.
    for (role, project, expected) in [
        (Role::Viewer, None, Reason::Unauthorised),
        (Role::Viewer, Some("shop"), Reason::Unauthorised),
        (Role::Admin, Some("blog"), Reason::Unauthorised),
        (Role::Deployer, Some("shop"), Reason::NotFound),
        (Role::Deployer, None, Reason::NotFound),
    ] {
        let (client, _) = node.create_user(role, project).await;
        let listed = client.request(Request::Volume(VolumeRequest::List)).await;
        assert!(matches!(listed, Response::Volumes { .. }), "{role:?} {project:?}: {listed:?}");
        for request in &requests {
            let response = client.request(Request::Volume(request.clone())).await;
            let is_expected = matches!(&response, Response::Refused(refused) if refused.reason == expected);
            assert!(is_expected, "{role:?} {project:?} {request:?}: {response:?}");
        }
    }
    node.stop().await;
}

#[tokio::test]
async fn only_an_administrator_of_the_cluster_may_update_it() {
    let node = Node::bootstrap().await;
    let request = Request::Update(UpdateRequest::Record(UpdateEvent::Started { version: "2.0.0".to_owned() }));
    for (role, project) in [(Role::Viewer, None), (Role::Deployer, None), (Role::Admin, Some("shop"))] {
        let response = node.create_user(role, project).await.0.request(request.clone()).await;
        let is_denied = matches!(&response, Response::Refused(refused) if refused.reason == Reason::Unauthorised);
        assert!(is_denied, "{role:?} {project:?}: {response:?}");
    }
    let response = node.admin().await.request(request).await;
    assert!(matches!(response, Response::Done { .. }), "{response:?}");
    node.stop().await;
}

#[tokio::test]
async fn a_project_token_cannot_read_or_change_other_projects() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;

    admin.deploy(&web_service_file("web:1")).await;
    admin.deploy("project = \"blog\"\n[[service]]\nname = \"web\"\nimage = \"blog:1\"\n").await;
    let (client, token) = node.create_user(Role::Admin, Some("blog")).await;
    let Response::Status(status) = client.request(Request::Status { service: None }).await else { panic!("no status") };
    let names: Vec<_> = status.services.iter().map(|service| service.name.to_string()).collect();
    assert_eq!(names, ["blog/web"]);

    for request in [
        Request::Why { service: service() },
        Request::Stop { service: service() },
        Request::Deploy(deploy_request(&web_service_file("web:2"))),
        Request::SetSecrets {
            secrets: vec![SetSecret { name: "A".parse().unwrap(), value: "a".to_owned() }],
            only_new: false,
        },
        Request::ListSecrets { project: Some("shop".parse().unwrap()) },
        Request::CreateToken(CreateToken { name: "x".to_owned(), role: Role::Admin, projects: None, expires: None }),
        Request::SetSettings(Settings::default()),
    ] {
        let response = client.request(request.clone()).await;
        let refused = matches!(&response, Response::Refused(refused) if refused.reason == Reason::Unauthorised);
        assert!(refused, "{request:?}: {response:?}");
    }
    let events = http(&node, Some(&token), "GET", "/api/v1/events", "").await;
    assert!(events.body.contains("blog/web") && !events.body.contains("shop"), "{}", events.body);

    let Response::Tokens { tokens, .. } = client.request(Request::ListTokens).await else { panic!("no tokens") };
    // The caller's own token is the only one of its project.
    assert_eq!(tokens.len(), 1);
    node.stop().await;
}

#[tokio::test]
async fn host_access_requires_an_admin_and_an_allowed_path() {
    let host_mount =
        "[[service]]\nname = \"web\"\nimage = \"web:1\"\n[[service.volume]]\nhost = \"/srv/data\"\npath = \"/data\"\n";
    let node = Node::bootstrap().await;
    let admin = node.admin().await;
    let (deployer, _) = node.create_user(Role::Deployer, None).await;

    // While no path is allowed, even an admin is refused.
    expect_unauthorized(deployer.deploy(host_mount).await);
    let hint = expect_unauthorized(admin.deploy(host_mount).await).hint.unwrap();
    assert!(hint.contains("/srv/data") && hint.contains("allow_host"), "{hint}");

    // An allowed path must be a parent directory, not just a prefix of the text. It applies only to admins.
    for (allowed_path, is_allowed) in [("/srv/dat", false), ("/srv", true)] {
        let settings = Settings { allow_host: [allowed_path.to_owned().into()].into(), ..Settings::default() };
        admin.request(Request::SetSettings(settings)).await;
        expect_unauthorized(deployer.deploy(host_mount).await);
        let response = admin.deploy(host_mount).await;
        assert_eq!(matches!(response, Response::Deployed { .. }), is_allowed, "{allowed_path}: {response:?}");
    }

    // A deployer may include unchanged settings in a deploy, but may not change them. The service `plain`
    // mounts nothing, and the current settings allow /srv.
    let deploy_allowing = |allowed_path: &str| {
        let settings = Settings { allow_host: [allowed_path.to_owned().into()].into(), ..Settings::default() };
        Deploy {
            settings: Some(settings),
            ..deploy_request(&web_service_file("web:1").replace("\"web\"", "\"plain\""))
        }
    };
    let response = deployer.request(Request::Deploy(deploy_allowing("/srv"))).await;
    assert!(matches!(response, Response::Deployed { .. }), "{response:?}");

    for request in [
        Request::Plan(deploy_allowing("/")),
        Request::Plan(deploy_allowing("/home")),
        Request::Deploy(deploy_allowing("/home")),
    ] {
        let refusal = expect_unauthorized(deployer.request(request).await);
        assert!(
            refusal.message.starts_with("cluster.toml differs from the current settings (allow_host /"),
            "{refusal:?}"
        );
    }

    // Settings in the files apply to the services in the same files, in both plans and deploys.
    let deploy_home = |settings| Deploy {
        settings,
        ..deploy_request(&host_mount.replace("/srv", "/home").replace("\"web\"", "\"home\""))
    };
    expect_unauthorized(admin.request(Request::Plan(deploy_home(None))).await);

    let planned = admin.request(Request::Plan(deploy_home(deploy_allowing("/home").settings))).await;
    // The two changes of the settings add /home and remove /srv.
    assert!(matches!(&planned, Response::Planned { outcome, .. } if outcome.settings.len() == 2), "{planned:?}");

    let response = admin.request(Request::Deploy(deploy_home(deploy_allowing("/home").settings))).await;
    assert!(matches!(response, Response::Deployed { .. }), "{response:?}");

    // A deployer's deploy may include an existing service that is unchanged.
    let response = deployer.deploy(host_mount).await;
    assert!(matches!(response, Response::Deployed { .. }), "{response:?}");

    // A deployer still cannot run a command in that service, or pull its image again. An admin passes the check.
    for request in
        [exec_request(service(), &["sh"]), Request::Redeploy { service: service(), also: Default::default() }]
    {
        expect_unauthorized(deployer.request(request.clone()).await);
        let response = admin.request(request).await;
        let is_authorized = matches!(&response, Response::Refused(refused) if refused.reason == Reason::Conflict);
        assert!(is_authorized, "nothing runs there yet: {response:?}");
    }
    node.stop().await;
}

#[tokio::test]
async fn revoking_a_token_takes_effect_immediately_over_quic_and_http() {
    let node = Node::bootstrap().await;
    let (client, token) = node.create_user(Role::Viewer, None).await;
    assert!(matches!(client.request(Request::Whoami).await, Response::Whoami { .. }));
    assert_eq!(http(&node, Some(&token), "GET", "/api/v1/whoami", "").await.status, 200);

    let revoked = node.admin().await.request(Request::RevokeToken { id: token.id.clone() }).await;
    assert!(matches!(revoked, Response::Done { .. }), "{revoked:?}");

    let close_reason =
        tokio::time::timeout(crate::node::support::WAIT_TIMEOUT, client.connection.closed()).await.unwrap().to_string();
    assert!(close_reason.contains("revoked"), "{close_reason}");
    assert_eq!(http(&node, Some(&token), "GET", "/api/v1/whoami", "").await.status, 401);
    assert!(Client::dial(&node, Access::Token(token)).await.is_err());

    // The last admin token cannot be revoked.
    let last = node.admin().await.request(Request::RevokeToken { id: node.token().id }).await;
    assert!(matches!(&last, Response::Refused(refused) if refused.reason == Reason::Conflict), "{last:?}");
    node.stop().await;
}

#[tokio::test]
async fn an_invalid_token_reveals_nothing_and_repeated_attempts_are_blocked() {
    let node = Node::bootstrap().await;
    let valid = node.token();

    // The first attempt has an unknown ID. The second has the ID of a real token, with a wrong secret.
    let mut invalid = Token::create(valid.authority);
    let unknown = Client::dial(&node, Access::Token(invalid.clone())).await.err().unwrap();
    invalid.id = valid.id.clone();
    let known = Client::dial(&node, Access::Token(invalid.clone())).await.err().unwrap();
    assert_eq!(unknown.to_string(), known.to_string(), "the error does not reveal whether the token exists");

    // An address is blocked after 20 failures, and the two attempts above count too.
    let mut last_status = 0;
    for _ in 0..20 {
        last_status = http(&node, Some(&invalid), "GET", "/api/v1/status", "").await.status;
    }
    assert_eq!(last_status, 429);
    assert_eq!(
        http(&node, Some(&valid), "GET", "/api/v1/status", "").await.status,
        200,
        "a valid token is accepted from a blocked address"
    );
    // A certificate cannot be guessed, so its holder is not blocked with other clients at the same address.
    assert!(matches!(node.admin().await.request(Request::Whoami).await, Response::Whoami { .. }));

    // All of these failures are recorded as one event.
    let state = node
        .wait_until("the refusal event", |state| state.events.iter().any(|event| event.kind == EventKind::Refused))
        .await;
    assert_eq!(state.events.iter().filter(|event| event.kind == EventKind::Refused).count(), 1);
    node.stop().await;
}

#[tokio::test]
async fn a_refused_plan_shows_a_project_no_values_of_the_settings() {
    let node = Node::bootstrap().await;
    let settings = Settings { allow_host: ["/srv/private".to_owned().into()].into(), ..Settings::default() };
    node.admin().await.request(Request::SetSettings(settings)).await;
    let deploy = Deploy { settings: Some(Settings::default()), ..deploy_request(&web_service_file("web:1")) };

    // The deploy would remove the path from the settings. Only a caller who is not limited to a project sees its name.
    for (role, project) in [(Role::Viewer, Some("shop")), (Role::Admin, Some("shop")), (Role::Viewer, None)] {
        let (client, _) = node.create_user(role, project).await;
        let refused = expect_unauthorized(client.request(Request::Plan(deploy.clone())).await);
        assert!(refused.message.starts_with("cluster.toml differs"), "{refused:?}");
        assert_eq!(refused.message.contains("/srv/private"), project.is_none(), "{refused:?}");
    }
    node.stop().await;
}
