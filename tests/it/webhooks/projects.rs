//! A push to a repository with several projects deploys each of them by itself.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::statuses::{WRITER_TOKEN, store_token, wait_for_state};
use super::{INFRA_SECRET, Origin, add_webhook, allow_hosts, deliver_push, run_push};
use crate::support::{Node, requires_docker};

/// The module responds to this path with an error, so the rollout fails.
const NEVER_READY: &str = "health = '/trap'\ndeploy.ready_timeout_secs = 1";

struct Repository {
    node: Node,
    origin: Origin,
    url: String,
}

impl Repository {
    fn new(filter: &Value) -> Repository {
        let node = Node::start();
        let origin = Origin::new(&node);
        allow_hosts(&node, &["127.0.0.1"]);
        let module = fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/probe.wasm")).unwrap();
        origin.push("web.wasm", &module);

        let hook = json!({
            "repo": origin.url(), "service_name": "infra", "branch": "main", "secret": INFRA_SECRET, "infra": true,
            "role": "admin", "filter": filter,
        });
        Repository { url: add_webhook(&node, &hook), origin, node }
    }

    fn write(&self, project: &str, service: &str, keys: &str) {
        let directory = self.origin.working_copy().join("services").join(project);
        fs::create_dir_all(&directory).unwrap();
        let domain =
            if keys.contains("domain") { String::new() } else { format!("domain = '{service}.{project}.test'") };
        let text = format!(
            "[[service]]\nname = '{service}'\nmodule = '../../web.wasm'\ndeploy.min_healthy_secs = 0\n{domain}\n{keys}\n"
        );
        fs::write(directory.join("service.toml"), text).unwrap();
    }

    fn set_secret(&self, name: &str, value: &str) {
        self.node.orca_with_input(&["secrets", "set", name], value).assert_success();
    }

    /// Returns the summary of the push.
    fn push(&self) -> String {
        let result = run_push(&self.node, &self.url, &self.origin.push_working_copy("Change the projects"));
        result["outcome"].as_str().unwrap().to_owned()
    }

    /// The result of each project, as in `blog=done shop=failed`.
    fn endings(&self) -> String {
        let list = self.node.json(&["webhooks", "list"]);
        let projects = list["webhooks"][0]["projects"].as_object().unwrap().iter();
        Vec::from_iter(projects.map(|(name, result)| format!("{name}={}", result["ending"].as_str().unwrap())))
            .join(" ")
    }

    fn deploy_count(&self, project: &str) -> usize {
        let operations = self.node.json(&["operation", "ls"]);
        operations["operations"].as_array().unwrap().iter().filter(|operation| operation["project"] == project).count()
    }

    fn findings(&self) -> String {
        self.node.orca(&["status"]).stdout
    }
}

#[test]
fn a_broken_project_blocks_only_itself_and_its_dependants() {
    let repository = Repository::new(&json!({}));
    repository.write("blog", "web", "");
    repository.write("invalid", "web", "domian = 'a.test'");
    repository.write("shared", "db", "internal = true\nenv = { KEY = '${secrets.KEY}' }");
    repository.write("shop", "web", "env = { DATABASE = 'http://db.shared' }");

    let summary = repository.push();
    assert_eq!(repository.endings(), "blog=done invalid=failed shared=failed shop=failed", "{summary}");
    for part in ["services/invalid/service.toml:", "KEY", "it depends on shared", "deployed blog/web"] {
        assert!(summary.contains(part), "{summary}");
    }

    let retry = ["webhooks", "test", "infra", "--deploy"];
    assert_eq!(repository.node.orca(&retry).code, 6);
    repository.set_secret("shared/KEY", "value");
    repository.write("invalid", "web", "");
    repository.origin.push_working_copy("Correct the key");
    repository.node.orca(&retry).assert_success().assert_stdout_contains(&["shop: deployed shop/web"]);
    assert_eq!(repository.endings(), "blog=done invalid=done shared=done shop=done");
}

#[test]
fn a_failed_rollout_is_repeated_only_for_other_files_or_secrets_or_on_request() {
    let repository = Repository::new(&json!({}));
    repository.set_secret("bot/KEY", "first");
    repository.write("bot", "web", "");
    repository.push();

    let broken = format!("{NEVER_READY}\nenv = {{ KEY = '${{secrets.KEY}}' }}");
    repository.write("bot", "web", &broken);
    repository.push();
    assert_eq!((repository.endings().as_str(), repository.deploy_count("bot")), ("bot=failed", 2));

    repository.write("blog", "web", "");
    let summary = repository.push();
    assert!(summary.contains("the deploy of bot was not repeated"), "{summary}");
    assert_eq!((repository.endings().as_str(), repository.deploy_count("bot")), ("blog=done bot=failed", 2));
    assert_eq!(repository.node.orca(&["webhooks", "watch"]).code, 7);

    repository.set_secret("bot/KEY", "second");
    repository.write("blog", "web", "# An edit.");
    repository.push();
    assert_eq!(repository.deploy_count("bot"), 3);

    assert_eq!(repository.node.orca(&["webhooks", "test", "infra", "--deploy"]).code, 7);
    assert_eq!(repository.deploy_count("bot"), 4);
}

#[test]
fn a_renamed_service_and_a_deleted_project_are_findings_until_they_are_removed() {
    let repository = Repository::new(&json!({}));
    repository.write("bots", "old", "");
    repository.write("deleted", "web", "");
    repository.push();

    repository.write("bots", "new", "");
    fs::remove_dir_all(repository.origin.working_copy().join("services/deleted")).unwrap();
    let summary = repository.push();
    assert_eq!(repository.endings(), "bots=done", "{summary}");
    assert!(summary.contains("no longer in the files: bots/old, deleted/web"), "{summary}");

    repository.node.orca(&["rm", "-y", "bots/old"]).assert_success();
    repository.write("bots", "new", "# An edit.");
    repository.push();
    let findings = repository.findings();
    assert!(findings.contains("orca rm deleted/web") && !findings.contains("bots/old"), "{findings}");
}

#[test]
fn a_push_that_moves_a_domain_changes_neither_of_its_projects() {
    let repository = Repository::new(&json!({}));
    repository.write("shop", "web", "domain = 'a.test'");
    repository.push();

    repository.write("blog", "web", "domain = 'a.test'");
    repository.write("other", "web", "");
    repository.write("shop", "web", "domain = 'b.test'");
    let summary = repository.push();
    assert_eq!(repository.endings(), "blog=failed other=done shop=failed", "{summary}");
    assert!(summary.contains("from shop to blog") && summary.contains("in one push"), "{summary}");
    assert_eq!((repository.deploy_count("blog"), repository.deploy_count("shop")), (0, 1));
}

#[test]
fn a_push_is_an_operation_whose_output_is_followed_and_shown_again_later() {
    let repository = Repository::new(&json!({}));
    let Repository { node, origin, url } = &repository;
    assert_eq!(node.orca(&["webhooks", "watch"]).code, 5);
    repository.write("blog", "web", "");
    repository.write("shop", "web", "");
    let push = origin.push_working_copy("Add the projects");

    let watching = node.start_orca(&["webhooks", "watch", "--commit", &push.1]);
    deliver_push(node, url, &push);
    let first = watching.wait().assert_success().assert_stdout_contains(&["blog: deployed blog/web", "shop: deployed"]);
    assert!(first.stderr.contains("+ shop/web") && first.stderr.contains("shop/web: Done in"), "{first}");

    repository.write("shop", "web", NEVER_READY);
    repository.write("wiki", "web", NEVER_READY);
    repository.push();
    let failed = node.orca(&["webhooks", "watch", "infra"]);
    assert_eq!(failed.code, 8, "{failed}");
    assert!(failed.stdout.contains("blog: nothing to change"), "{failed}");
    assert!(failed.stderr.contains("shop/web was rolled back"), "{failed}");

    let operations = node.json(&["operation", "ls"])["operations"].as_array().unwrap().clone();
    let pushes = Vec::from_iter(operations.iter().filter(|operation| operation["kind"] == "push"));
    assert_eq!(pushes[0]["error"]["message"], "failed projects: shop, wiki");
    assert_eq!(pushes[0]["push"]["projects"]["shop"]["failure"], "rolled_back");
    assert_eq!((&pushes[1]["status"], &pushes[1]["push"]["commit"]["id"]), (&json!("succeeded"), &json!(push.1)));

    let id = format!("op{}", pushes[1]["id"]);
    let earlier = node.orca(&["webhooks", "watch", &id]).assert_success();
    assert!(earlier.stderr.contains("+ shop/web") && earlier.stdout.contains("shop: deployed"), "{earlier}");
    assert!(node.api("GET", &format!("/api/v1/operations/{id}/output"), "").body.contains("rolled_out"));
}

#[test]
fn a_token_of_one_project_sees_only_its_part_of_a_push() {
    let repository = Repository::new(&json!({}));
    repository.write("blog", "web", "");
    repository.write("private", "web", NEVER_READY);
    repository.push();

    let node = &repository.node;
    let read = |project: &str, path: &str| {
        let token =
            node.json(&["token", "create", &format!("{project}-{}", path.len()), "--role", "viewer", "-p", project]);
        node.api_as(token["token"].as_str().unwrap(), "GET", &format!("/api/v1/operations{path}"), "")
    };
    let listed = read("blog", "");
    let push = listed.json()["operations"].as_array().unwrap().last().unwrap().clone();
    assert_eq!((&push["kind"], &push["status"]), (&json!("push"), &json!("succeeded")));

    let path = format!("/{}/output", push["id"]);
    let output = read("blog", &path).body;
    assert!(output.contains("blog/web"), "{output}");
    assert!(!output.contains("private") && !listed.body.contains("private"), "{output}\n{}", listed.body);
    assert_eq!(read("other", &path).status, 404);
    assert_eq!(read("other", "").json()["operations"], json!([]));
}

#[test]
fn the_commit_status_names_the_failed_projects() {
    let repository = Repository::new(&json!({}));
    store_token(&repository.node, "STATUS_TOKEN", WRITER_TOKEN);
    repository.node.orca(&["webhooks", "statuses", "infra", "--credential", "STATUS_TOKEN"]).assert_success();
    repository.write("blog", "web", "");
    repository.write("invalid", "web", "domian = 'a.test'");

    let push = repository.origin.push_working_copy("Add the projects");
    run_push(&repository.node, &repository.url, &push);
    let description = wait_for_state(&repository.origin, &push.1, "failed")["description"].to_string();
    assert!(description.contains("invalid") && !description.contains("blog"), "{description}");
}

#[test]
#[ignore = "full tier"]
fn a_directory_below_services_can_hold_a_compose_project() {
    requires_docker!();
    let repository = Repository::new(&json!({}));
    let Repository { node, origin, .. } = &repository;
    let name = node.project();
    let compose = |version: u8| {
        format!(
            "name: {name}\nservices: {{api: {{image: 'orca-test/app:1', environment: {{VERSION: '{version}'}}}}}}\n"
        )
    };
    repository.write("blog", "web", "");
    origin.push("services/kuma/compose.yaml", compose(1).as_bytes());
    origin.push("services/invalid/compose.yaml", b"services: {api: {imgae: a}}\n");
    repository.write("blog", "web", "# An edit.");

    let summary = repository.push();
    assert!(summary.contains(&format!("{name}/api")) && summary.contains("services/invalid: "), "{summary}");
    let endings = repository.endings();
    assert!(endings.contains("invalid=failed") && endings.matches("=done").count() == 2, "{endings}");

    // The CLI reads the same projects.
    let root = origin.working_copy();
    let orca = |arguments: &[&str]| node.orca(&[arguments, &["-f", root.to_str().unwrap()]].concat());
    assert_eq!(orca(&["plan"]).code, 2);
    fs::remove_dir_all(root.join("services/invalid")).unwrap();
    orca(&["plan", "--exit-code"]).assert_success();

    fs::write(root.join("services/kuma/compose.yaml"), compose(2)).unwrap();
    repository.write("blog", "web", "env = { VERSION = '2' }");
    orca(&["deploy", "blog/"]).assert_success();
    assert_eq!((repository.deploy_count("blog"), repository.deploy_count(name)), (2, 1));
    assert_eq!(orca(&["plan", "--exit-code"]).code, 3);
    orca(&["deploy"]).assert_success();
    assert_eq!((repository.deploy_count("blog"), repository.deploy_count(name)), (2, 2));
}

#[test]
fn a_webhook_that_is_limited_to_a_project_changes_neither_the_others_nor_the_settings() {
    let repository = Repository::new(&json!({"projects": ["staging"]}));
    repository.write("invalid", "web", "domian = 'a.test'");
    repository.write("production", "web", "");
    repository.write("staging", "web", "");
    let settings = "[gitops]\nallow_hosts = ['127.0.0.1']\nprune = true\n";
    fs::write(repository.origin.working_copy().join("cluster.toml"), settings).unwrap();

    assert!(repository.push().ends_with(": deployed staging/web"));
    assert_eq!((repository.endings().as_str(), repository.deploy_count("production")), ("staging=done", 0));
}
