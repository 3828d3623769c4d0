//! The same files get the same result and the same warnings from the CLI, the HTTP API and a Git push.

use serde_json::{Value, json};

use super::{INFRA_SECRET, Origin, add_webhook, allow_hosts, are_webhooks_idle, payload, send_delivery};
use crate::support::{Node, WAIT_TIMEOUT, requires_docker, signature, wait_for, wait_until};

const IGNORED_KEY: &str = "[service.deploy]\nstrategy = 'recreate'\nmax_surge = 2\n";
const WARNING: &str = "`deploy.max_surge` has no effect";
const FAILING_RELEASE: &str = "[service.release]\ncommand = ['exit', '3']\n";
const FAILING_JOB: &str =
    "[[job]]\nname = 'migrate'\nimage = 'orca-test/app:1'\ncommand = ['exit', '4']\nrun_on_deploy = true\n";
const MISSING_SECRET: &str = "[service.env]\nKEY = '${secrets.MISSING}'\n";

/// The scenarios run in this order on one project.
const SCENARIOS: [Scenario; 6] = [
    Scenario { name: "success", version: 1, extra: "", failure: None, stored_result: Some("succeeded") },
    Scenario { name: "no change", version: 1, extra: "", failure: None, stored_result: None },
    Scenario {
        name: "failed rollout",
        version: 2,
        extra: FAILING_RELEASE,
        failure: Some("exit code 3"),
        stored_result: Some("failed"),
    },
    Scenario { name: "refused", version: 1, extra: MISSING_SECRET, failure: Some("MISSING"), stored_result: None },
    Scenario {
        name: "failed job",
        version: 1,
        extra: FAILING_JOB,
        failure: Some("exit code 4"),
        stored_result: Some("failed"),
    },
    Scenario {
        name: "job still failed",
        version: 1,
        extra: FAILING_JOB,
        failure: Some("exit code 4"),
        stored_result: None,
    },
];

struct Scenario {
    name: &'static str,
    version: u32,
    extra: &'static str,
    /// A part of the cause that the caller receives.
    failure: Option<&'static str>,
    /// The result of the operation, if the deploy creates one.
    stored_result: Option<&'static str>,
}

/// What the caller of a deploy receives.
struct Reported {
    is_success: bool,
    text: String,
}

/// An infra repository with its webhook.
struct Repository {
    origin: Origin,
    url: String,
}

impl Repository {
    fn new(node: &Node) -> Repository {
        let origin = Origin::new(node);
        allow_hosts(node, &["127.0.0.1"]);
        let hook = json!({"repo": origin.url(), "service_name": "infra", "branch": "main", "secret": INFRA_SECRET, "infra": true});
        Repository { url: add_webhook(node, &hook), origin }
    }

    fn push(&self, node: &Node, file: &str) {
        let (before, after) = self.origin.push("service.toml", file.as_bytes());
        let body = payload("myorg/infra", &before, &after);
        assert_eq!(send_delivery(node, &self.url, &after, &signature(INFRA_SECRET, &body), &body).0, 202);
    }

    fn deploy(&self, node: &Node, file: &str) -> Reported {
        self.push(node, file);
        wait_until("the end of the push", WAIT_TIMEOUT, || are_webhooks_idle(node));
        let last = &node.json(&["webhooks", "list"])["webhooks"][0]["last"];
        let is_refused = last["outcome"].to_string().contains("nothing was deployed");
        assert_eq!(last["failed_after_apply"] == true, last["ending"] == "failed" && !is_refused, "{last}");
        Reported { is_success: last["ending"] == "done", text: last.to_string() }
    }
}

fn service_file(project: &str, version: u32, extra: &str) -> String {
    format!("project = '{project}'\n[[service]]\nname = 'web'\nimage = 'orca-test/app:{version}'\nport = 8080\n{extra}")
}

fn deploy_with_cli(node: &Node, file: &str) -> Reported {
    let output = node.deploy_with(file, &["--json", "--quiet"]);
    let result = output.stdout.lines().last().unwrap_or_default();
    let text = if output.code == 0 { result.to_owned() } else { format!("{result}{}", output.stderr) };
    Reported { is_success: output.code == 0, text }
}

fn deploy_with_http(node: &Node, project: &str, file: &str) -> Reported {
    let response = node.api("PUT", &format!("/api/v1/projects/{project}?wait=true"), file);
    Reported { is_success: response.json()["result"]["status"] == "succeeded", text: response.body }
}

/// The operations of a project, newest first, once all have finished.
fn finished_operations(node: &Node, project: &str) -> Vec<Value> {
    wait_for("the stored results", WAIT_TIMEOUT, || {
        let mut operations = node.json(&["operation", "ls"])["operations"].as_array().unwrap().clone();
        operations.retain(|operation| operation["project"] == project);
        operations.iter().all(|operation| operation["status"] != "running").then_some(operations)
    })
    .0
}

fn run_scenarios(node: &Node, origin: &str, deploy: impl Fn(&str, &str) -> Reported) {
    let project = format!("{}-{origin}", node.project());
    let mut operation_count = 0;

    for Scenario { name, version, extra, failure, stored_result } in SCENARIOS {
        let file = service_file(&project, version, &format!("# {name}\n{IGNORED_KEY}{extra}"));
        let Reported { is_success, text } = deploy(&project, &file);
        assert_eq!(is_success, failure.is_none(), "{origin}, {name}: {text}");
        assert!(failure.is_none_or(|cause| text.contains(cause)), "{origin}, {name}: {text}");
        assert_eq!(text.contains(WARNING), name != "refused", "{origin}, {name}: {text}");

        let operations = finished_operations(node, &project);
        operation_count += usize::from(stored_result.is_some());
        assert_eq!(operations.len(), operation_count, "{origin}, {name}: {operations:?}");
        let Some(stored_result) = stored_result else { continue };

        let record = &operations[0]["deploy"];
        assert!(record["origin"] == origin && record["result"] == stored_result, "{origin}, {name}: {record}");
        assert_eq!(record["warnings"].to_string().matches(WARNING).count(), 1, "{origin}, {name}: {record}");
        assert!(failure.is_none_or(|cause| operations[0]["error"].to_string().contains(cause)), "{operations:?}");
    }
}

#[test]
#[ignore = "full tier"]
fn the_cli_the_http_api_and_a_push_have_the_same_results_and_warnings() {
    requires_docker!();
    let node = Node::start();
    let repository = Repository::new(&node);

    std::thread::scope(|scope| {
        scope.spawn(|| run_scenarios(&node, "cli", |_, file| deploy_with_cli(&node, file)));
        scope.spawn(|| run_scenarios(&node, "http", |project, file| deploy_with_http(&node, project, file)));
        run_scenarios(&node, "git", |_, file| repository.deploy(&node, file));
    });
    node.orca(&["webhooks", "test", "infra"]).assert_success().assert_stdout_contains(&[WARNING]);
}

#[test]
#[ignore = "full tier"]
fn a_later_push_supersedes_a_stuck_deploy_and_a_rollback_undoes_the_last_one() {
    requires_docker!();
    let node = Node::start();
    let repository = Repository::new(&node);
    let project = node.project();
    let routes = "domain = 'web.test'\nroutes = ['/*']\nhealth = '/healthz'\n";

    // The CLI reports the commit of a working copy, and its changes.
    let (_, commit) = repository.origin.push("service.toml", b"");
    let file = repository.origin.directory.join("work/service.toml");
    std::fs::write(&file, service_file(project, 1, routes)).unwrap();
    node.orca(&["deploy", "-f", file.to_str().unwrap()]).assert_success();
    let dirty_commit = format!("{}-dirty", &commit[..7]);
    node.orca(&["history", &node.qualified_name("web")]).assert_stdout_contains(&[&dirty_commit]);

    repository.push(&node, &service_file(project, 2, &format!("{routes}env = {{ START_DELAY_MS = '600000' }}\n")));
    let stuck = wait_for("the stuck deploy", WAIT_TIMEOUT, || {
        let newest = node.json(&["operation", "ls"])["operations"][0].clone();
        (newest["deploy"]["origin"] == "git").then(|| newest["id"].to_string())
    })
    .0;
    node.orca(&["operation", "cancel", &stuck]).assert_exit_code(6).assert_stderr_contains(&["orca rollback"]);

    let fixed = repository.deploy(&node, &service_file(project, 2, routes));
    assert!(fixed.is_success, "{}", fixed.text);
    assert_eq!(finished_operations(&node, project)[1]["deploy"]["result"], "superseded");

    for outcome in ["done", "unchanged"] {
        let lines = node.json_lines(&["rollback", &format!("{project}/")]);
        assert_eq!(lines.last().unwrap()["outcome"], outcome);
        assert_eq!(node.get_body("web", "/version").trim(), "1");
    }
    assert_eq!(finished_operations(&node, project)[0]["kind"], "rollback");
}
