//! A push to a repository with several projects deploys each of them by itself.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::{INFRA_SECRET, Origin, add_webhook, allow_hosts, run_push};
use crate::support::Node;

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
    assert_eq!(repository.node.orca(&retry).code, 1);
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

    repository.set_secret("bot/KEY", "second");
    repository.write("blog", "web", "# An edit.");
    repository.push();
    assert_eq!(repository.deploy_count("bot"), 3);

    assert_eq!(repository.node.orca(&["webhooks", "test", "infra", "--deploy"]).code, 1);
    assert_eq!(repository.deploy_count("bot"), 4);
}

#[test]
fn what_a_push_leaves_running_is_a_finding_and_a_domain_can_move_between_projects() {
    let repository = Repository::new(&json!({}));
    repository.write("bots", "old", "");
    repository.write("deleted", "web", "");
    repository.write("shop", "web", "domain = 'a.test'");
    repository.push();

    repository.write("bots", "new", "");
    fs::remove_dir_all(repository.origin.working_copy().join("services/deleted")).unwrap();
    repository.write("blog", "web", "domain = 'a.test'");
    repository.write("shop", "web", "domain = 'b.test'");
    let summary = repository.push();
    assert_eq!(repository.endings(), "blog=done bots=done shop=done", "{summary}");
    assert!(summary.contains("no longer in the files: bots/old, deleted/web"), "{summary}");

    repository.node.orca(&["rm", "-y", "bots/old"]).assert_success();
    repository.write("bots", "new", "# An edit.");
    repository.push();
    let findings = repository.findings();
    assert!(findings.contains("orca rm deleted/web") && !findings.contains("bots/old"), "{findings}");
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
