//! A *rehearsal* is a copy of a cluster that was restored to test a backup. It refuses the requests that would affect
//! the original or an external service, and it must refuse the same ones over QUIC and over HTTP.

use std::collections::BTreeSet;

use orca_control::restore::{RestoreInput, restore};
use orca_model::backup::incarnation::RestoreKind;
use orca_model::state::Role;
use orca_wire::message::client::{Request, Response};
use serde_json::Value;

use super::every_request::{first_refusal, samples};
use crate::node::support::{Node, WAIT_TIMEOUT, config, http_head, now};

const SERVICE: &str = "[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\nreplicas = 2\n";

/// The kind of request that each route sends, with a method, a path below `/api/v1` and a body.
const ROUTES: &[(&str, &str, &str, &str)] = &[
    ("Plan", "PUT", "projects/shop?dry_run=true", SERVICE),
    ("Deploy", "PUT", "projects/shop", SERVICE),
    ("PlanSettings", "PUT", "settings?dry_run=true", ""),
    ("SetSettings", "PUT", "settings", ""),
    ("MissingModules", "POST", "modules/missing", r#"{"digests": []}"#),
    ("PutModule", "PUT", "modules/missing", "x"),
    ("Status", "GET", "status", ""),
    ("Status", "GET", "services", ""),
    ("Status", "GET", "services/shop/web", ""),
    ("Watch", "GET", "services/shop/web/progress", ""),
    ("Why", "GET", "services/shop/missing/why", ""),
    ("History", "GET", "services/shop/missing/history", ""),
    ("Spec", "GET", "services/shop/missing/spec", ""),
    ("Events", "GET", "events?last=1", ""),
    ("Logs", "GET", "services/shop/missing/logs", ""),
    ("SearchLogs", "GET", "logs?services=shop/missing", ""),
    ("Doctor", "GET", "doctor", ""),
    ("Ask", "POST", "ask", r#"{"without_model": true}"#),
    ("Generate", "POST", "generate", r#"{"wanted": "redis", "project": "missing", "without_model": true}"#),
    ("Scale", "POST", "services/shop/missing/scale", r#"{"replicas": 1}"#),
    ("Stop", "POST", "services/shop/missing/stop", ""),
    ("Start", "POST", "services/shop/missing/start", ""),
    ("Restart", "POST", "services/shop/missing/restart", ""),
    ("Redeploy", "POST", "services/shop/missing/redeploy", ""),
    ("Promote", "POST", "services/shop/missing/promote", ""),
    ("Rollback", "POST", "services/shop/missing/rollback", ""),
    ("RollbackProject", "POST", "projects/missing/rollback", ""),
    ("SetMaintenance", "POST", "services/shop/missing/maintenance/on", ""),
    ("SetMaintenance", "POST", "services/shop/missing/maintenance/off", ""),
    ("SwitchOver", "POST", "services/shop/missing/standby/switchover", ""),
    ("ForcePromotion", "POST", "services/shop/missing/standby/force-promotion", ""),
    ("Remove", "DELETE", "services/shop/missing", ""),
    ("RunOnce", "POST", "services/shop/missing/run", ""),
    ("StopAttempt", "POST", "services/shop/missing/attempts/1/stop", ""),
    ("Attempts", "GET", "jobs", ""),
    ("Attempts", "GET", "services/shop/web/attempts", ""),
    ("SetBinarySecret", "PUT", "projects/shop/secrets/B", "b"),
    ("SetBinarySecret", "PUT", "secrets/B", "b"),
    ("SetBinarySecret", "PUT", "settings/secrets/B", "b"),
    ("ListSecrets", "GET", "secrets", ""),
    ("RestoreSecret", "POST", "projects/shop/secrets/B/restore", ""),
    ("RestoreSecret", "POST", "secrets/B/restore", ""),
    ("RestoreSecret", "POST", "settings/secrets/B/restore", ""),
    ("RemoveSecret", "DELETE", "projects/shop/secrets/B", ""),
    ("RemoveSecret", "DELETE", "secrets/B", ""),
    ("RemoveSecret", "DELETE", "settings/secrets/B", ""),
    ("RotateSecrets", "POST", "data-keys", ""),
    ("CreateToken", "POST", "tokens", r#"{"name": "other", "role": "viewer"}"#),
    ("ListTokens", "GET", "tokens", ""),
    ("RevokeToken", "DELETE", "tokens/aaaaaaaa", ""),
    ("Whoami", "GET", "whoami", ""),
    ("Nodes", "GET", "nodes", ""),
    ("SetNodeAvailability", "POST", "nodes/missing/drain", ""),
    ("SetNodeAvailability", "POST", "nodes/missing/undrain", ""),
    ("Certificates", "GET", "certificates", ""),
    ("ListDomains", "GET", "services/shop/missing/domains", ""),
    ("ListDomains", "GET", "services/shop/missing/domains/shop.invalid", ""),
    ("AddDomains", "PUT", "services/shop/missing/domains/shop.invalid", ""),
    ("RemoveDomains", "DELETE", "services/shop/missing/domains/shop.invalid", ""),
    ("RetryCertificates", "POST", "certificates/shop.invalid/retry", ""),
    ("AddWebhook", "POST", "webhooks", r#"{"repo": "https://git.invalid/shop/web", "service_name": "missing"}"#),
    ("ListWebhooks", "GET", "webhooks", ""),
    ("ConfirmWebhook", "POST", "webhooks/missing/confirm", ""),
    ("RemoveWebhook", "DELETE", "webhooks/missing", ""),
    ("TestWebhook", "POST", "webhooks/missing/test", ""),
    ("Previews", "GET", "previews", ""),
    ("PutPreview", "POST", "projects/missing/previews", r#"{"name": "missing"}"#),
    ("RemovePreview", "DELETE", "previews/missing", ""),
    ("TestNotify", "POST", "notify/test", ""),
    ("Operations", "GET", "operations", ""),
    ("PushOutput", "GET", "operations/18446744073709551615/output", ""),
    ("WatchOperation", "GET", "operations/18446744073709551615/progress", ""),
    ("CancelOperation", "POST", "operations/18446744073709551615/cancel", ""),
    ("ListVolumes", "GET", "volumes", ""),
    ("RemoveVolume", "DELETE", "volumes/shop/missing", ""),
    ("RenameVolume", "POST", "volumes/shop/missing/rename", r#"{"to": "missing"}"#),
    ("UseVolumeCopies", "POST", "volumes/shop/missing/use", r#"{"copies": []}"#),
    ("MoveVolume", "POST", "volumes/shop/missing/move", r#"{"to": "missing"}"#),
    ("Backups", "GET", "backups", ""),
    ("CreateBackup", "POST", "backups", ""),
    ("CreateBackup", "POST", "services/shop/missing/backups", ""),
    ("RestoreBackup", "POST", "services/shop/missing/backups/restore", ""),
    ("RestoreVolume", "POST", "volumes/shop/missing/restore", ""),
    ("DrillBackups", "POST", "backups/drill", ""),
    ("DrillBackups", "POST", "services/shop/missing/backups/drill", ""),
    ("RepairBackups", "POST", "backups/repair", ""),
];

const ROUTES_WITHOUT_REQUEST: [&str; 4] =
    ["/api/v1/health", "/api/v1/openapi.json", "/api/v1/webhooks/{id}/deliveries", "/metrics"];

#[tokio::test]
async fn a_rehearsal_refuses_the_same_requests_over_both_transports() {
    let node = start_rehearsal().await;
    let (client, token) = node.create_user(Role::Admin, None).await;
    let samples = samples();

    let mut refused_kinds = BTreeSet::new();
    for &(kind, method, path, body) in ROUTES {
        let (_, request) = samples.iter().find(|(_, request)| request.kind() == kind).expect(kind);
        let quic_refusal = first_refusal(&client, request).await.map(|refused| refused.message);
        let response = http_head(&node, &token, method, &format!("/api/v1/{path}"), body).await;
        let http_refusal = (response.status != 200).then(|| response.json()["detail"].as_str().unwrap().to_owned());

        // An entry of `ROUTES` with a malformed path, query or body would not reach the check for a rehearsal. The
        // errors for those contain one of these phrases.
        let is_undecodable =
            ["the path is", "the query is", "the body is"].iter().any(|part| response.body.contains(part));
        assert!(!is_undecodable, "{method} {path}: {}", response.body);

        // Many samples are refused for other reasons, such as a missing service. Those refusals are not compared.
        let is_for_rehearsal = |message: &String| message.contains("is a rehearsal");
        let quic_refusal = quic_refusal.filter(is_for_rehearsal);
        assert_eq!(http_refusal.filter(is_for_rehearsal), quic_refusal, "{method} {path}");
        if quic_refusal.is_some() {
            refused_kinds.insert(kind);
        }
    }

    assert_eq!(refused_kinds, BTreeSet::from(["CreateBackup", "RepairBackups", "TestNotify", "TestWebhook"]));
    node.stop().await;
}

#[test]
fn the_table_has_every_route() {
    let document: Value = serde_json::from_str(include_str!("../../../../src/http/route/openapi.json")).unwrap();
    for (pattern, operations) in document["paths"].as_object().unwrap() {
        if ROUTES_WITHOUT_REQUEST.contains(&pattern.as_str()) {
            continue;
        }
        for method in operations.as_object().unwrap().keys() {
            let mut routes = ROUTES.iter().filter(|(_, listed, _, _)| listed.eq_ignore_ascii_case(method));
            assert!(routes.any(|(_, _, path, _)| matches_pattern(path, pattern)), "add {method} {pattern} to `ROUTES`");
        }
    }
}

/// Whether a path such as `nodes/one/drain` matches a pattern such as `/api/v1/nodes/{node}/drain`.
fn matches_pattern(path: &str, pattern: &str) -> bool {
    let path = path.split_once('?').map_or(path, |(path, _)| path);
    let parts: Vec<&str> = path.split('/').collect();
    let expected: Vec<&str> = pattern.trim_start_matches("/api/v1/").split('/').collect();

    parts.len() == expected.len()
        && parts.iter().zip(&expected).all(|(part, expected)| part == expected || expected.starts_with('{'))
}

/// Restores the snapshot of a new cluster as a rehearsal. Unlike the CLI's restore, this does not isolate the machine.
async fn start_rehearsal() -> Node {
    let original = Node::bootstrap().await;
    let admin = original.admin().await;
    let mut stream = admin.open(Request::SaveSnapshot).await;
    let header: Response = stream.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    assert!(matches!(header, Response::Snapshot { .. }), "{header:?}");
    let mut snapshot = Vec::new();
    while let Some(bytes) = stream.next_bytes().await.unwrap() {
        snapshot.extend_from_slice(&bytes);
    }

    // The unseal key is outside the data directory, so it remains for the restore.
    let data_dir = original.data_dir();
    let root = original.stop().await;
    std::fs::remove_dir_all(data_dir).unwrap();

    let kind = RestoreKind::Rehearsal;
    let input = RestoreInput { snapshot: &snapshot, kind, recovery_file: None, is_from_repository: false };
    restore(&config(root.path()), input, now()).await.unwrap();
    Node::open(root).await.unwrap()
}
