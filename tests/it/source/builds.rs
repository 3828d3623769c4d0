//! The options and limits of builds, on one machine with its own engine and build cache.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use orca_test_bed::Init;

use crate::acceptance::clients::http;
use crate::support::{Cluster, CommandOutput, WAIT_TIMEOUT, requires_machines, signature, wait_until};
use crate::webhooks::{Origin, payload};

/// Replaces a second Docker client that the host may have, which may lack buildx.
const DOCKER_WRAPPER_SCRIPT: &str = r#"#!/bin/sh
case " $* " in *" build "*) printf '%s\n' "$*" >> /srv/shared/builds.log; esac
exec /usr/bin/docker "$@"
"#;

const SERVICES: &str = r#"
project = "it"

[[service]]
name = "web"
port = 80
domain = "web.test"
build = { target = "site", args = { GREETING = "hello" } }

[[job]]
name = "report"
build = { target = "report" }
"#;

const DOCKERFILE: &str = r#"
FROM orca-test/busybox:1 AS site
ARG GREETING
COPY . /srv/www
RUN echo "$GREETING" >/srv/www/index.html
CMD ["httpd", "-f", "-h", "/srv/www"]

FROM orca-test/busybox:1 AS report
RUN echo "$((6 * 7)) orders" >/report
CMD ["cat", "/report"]

FROM orca-test/busybox:1
RUN echo "this stage is not a target" && false
"#;

/// The `docker build` commands that ran on the machines of a cluster.
pub struct BuildLog {
    file: PathBuf,
}

impl BuildLog {
    pub fn install(machines: &Cluster) -> BuildLog {
        for machine in machines.testbed().machines() {
            // It may be a link.
            machines.shell(machine.number(), "rm -f /usr/local/bin/docker");
            machines.write(machine.number(), "/usr/local/bin/docker", DOCKER_WRAPPER_SCRIPT);
            machines.shell(machine.number(), "chmod 755 /usr/local/bin/docker");
        }
        let file = machines.shared_directory().join("builds.log");
        fs::write(&file, "").unwrap();
        BuildLog { file }
    }

    pub fn text(&self) -> String {
        fs::read_to_string(&self.file).unwrap()
    }

    pub fn count(&self) -> usize {
        self.text().lines().count()
    }
}

#[test]
#[ignore = "full tier"]
fn builds_follow_their_options_and_limits_and_a_push_deploys_its_commit() {
    requires_machines!();
    let machines = Cluster::create_machines(1, Init::Systemd).without_min_healthy();
    machines.load_images(&["orca-test/busybox:1"]);
    let builds = BuildLog::install(&machines);
    machines.install(1, &[]);
    machines.wait_for_voters(1, 1);

    check_options(&machines, &builds);
    check_shared_image(&machines, &builds);
    check_time_limit(&machines);
    check_host_network(&machines);
    check_push(&machines);
    check_image_backup(&machines);
}

fn check_options(machines: &Cluster, builds: &BuildLog) {
    let files = [
        ("service.toml", SERVICES),
        ("Dockerfile", DOCKERFILE),
        (".dockerignore", "service.toml\n*.log\n!kept.log\n"),
        ("debug.log", "ignored"),
        ("kept.log", "kept"),
    ];
    deploy(machines, "options", &files).assert_success();
    assert_eq!(get(machines, "web", "/").unwrap(), "hello");
    assert_eq!(get(machines, "web", "/kept.log").unwrap(), "kept");

    let ignored = get(machines, "web", "/debug.log");
    assert!(ignored.as_ref().is_err_and(|error| error.to_string().contains(" 404 ")), "{ignored:?}");
    machines.orca(1, &["job", "run", "it/report"]).assert_success().assert_stdout_contains(&["42 orders"]);
    assert_eq!(builds.count(), 2, "{}", builds.text());

    deploy(machines, "options", &[("debug.log", "changed")]).assert_success();
    assert_eq!(builds.count(), 2, "an ignored file is not part of the source: {}", builds.text());

    deploy(machines, "options", &[("service.toml", &SERVICES.replace("hello", "welcome"))]).assert_success();
    assert_eq!(get(machines, "web", "/").unwrap(), "welcome");
    assert_eq!(builds.count(), 3, "{}", builds.text());

    machines.orca(1, &["deploy", "web", "--rebuild", "-f", "/srv/shared/options"]).assert_success();
    assert_eq!(builds.text().matches("--no-cache").count(), 1, "{}", builds.text());
    assert!(deploy(machines, "options", &[]).assert_success().stdout.contains("Nothing to change"));

    let redeployed = machines.orca(1, &["redeploy", "it/web"]).assert_success();
    assert!(!redeployed.stderr.contains("pull failed"), "{redeployed}");
}

fn check_shared_image(machines: &Cluster, builds: &BuildLog) {
    let compose = "name: shop\nservices:\n  web: {build: ., image: shop-app}\n  worker: {image: shop-app}\n";
    let dockerfile = "FROM orca-test/busybox:1\nCOPY .env /app/\nCMD [\"sleep\", \"600\"]\n";
    let count = builds.count();
    let files = [("compose.yaml", compose), ("Dockerfile", dockerfile), (".env", "API_KEY=1\n"), ("README", "first")];
    deploy(machines, "shared", &files).assert_exit_code(2).assert_stderr_contains(&["add the line `.env`"]);
    deploy(machines, "shared", &[(".dockerignore", "!.env\n")]).assert_success();
    assert_eq!(builds.count(), count + 1, "{}", builds.text());

    let list_containers = "docker ps --format '{{.ID}} {{.Names}}' | grep shop";
    let containers = machines.shell(1, list_containers);
    assert_eq!(containers.lines().count(), 2, "{containers}");
    deploy(machines, "shared", &[("README", "second")]).assert_success();
    assert_eq!(builds.count(), count + 2, "{}", builds.text());
    assert_eq!(machines.shell(1, list_containers), containers);

    machines.shell(1, "chmod -R g+w /srv/shared/shared");
    let planned = machines.orca(1, &["plan", "--exit-code", "-f", "/srv/shared/shared"]).assert_success();
    assert!(!planned.stderr.contains("will be built"), "{planned}");
}

fn check_time_limit(machines: &Cluster) {
    let job = "project = \"it\"\n[[job]]\nname = \"slow\"\nbuild = { timeout_secs = 3 }\n";
    let dockerfile = "FROM orca-test/busybox:1\nRUN sleep 987\n";
    let failed = deploy(machines, "slow", &[("service.toml", job), ("Dockerfile", dockerfile)]);
    assert!(failed.code != 0 && failed.stderr.contains("timeout_secs"), "{failed}");
    assert!((Duration::from_secs(3)..WAIT_TIMEOUT).contains(&failed.elapsed), "{failed}");
    wait_until("the end of the build's process", WAIT_TIMEOUT, || {
        !machines.shell(1, "cat /proc/[0-9]*/cmdline 2>/dev/null || true").contains("sleep\x00987")
    });
}

fn check_host_network(machines: &Cluster) {
    let fetch = "wget -q -O /dev/null http://127.0.0.1:6880/api/v1/health";
    machines.shell(1, &format!("docker run --rm --network=host orca-test/busybox:1 {fetch}"));
    let job = "project = \"it\"\n[[job]]\nname = \"probe\"\nbuild = \".\"\n";
    for (flag, cause) in [("", "Connection refused"), ("--network=host", "cannot use the node's network")] {
        let dockerfile = format!("FROM orca-test/busybox:1\nRUN {flag} {fetch}\n");
        let failed = deploy(machines, "probe", &[("service.toml", job), ("Dockerfile", &dockerfile)]);
        assert!(failed.code != 0 && failed.stderr.contains(cause), "{failed}");
    }
}

fn check_push(machines: &Cluster) {
    const SECRET: &str = "the repository signs with this";
    let host = machines.testbed().host();
    let origin = Origin::at(machines.directory().join("git"), host);
    let dockerfile = "FROM orca-test/busybox:1\nCOPY index.html /srv/\nCMD [\"httpd\", \"-f\", \"-h\", \"/srv\"]\n";
    origin.push("Dockerfile", dockerfile.as_bytes());
    origin.push("index.html", b"first");
    let settings = format!("[gitops]\nallow_hosts = [\"{host}\"]\n");
    let service = format!(
        "project = \"it\"\n[[service]]\nname = \"pushed\"\nport = 80\ndomain = \"pushed.test\"\n\
         build = {{ repo = \"{}\", branch = \"main\" }}\n",
        origin.url()
    );
    deploy(machines, "pushed", &[("service.toml", &service), ("cluster.toml", &settings)]).assert_success();
    assert_eq!(get(machines, "pushed", "/").unwrap(), "first");

    let token = machines.orca(1, &["--quiet", "token", "create", "test", "--role", "admin"]).assert_success().stdout;
    let bearer = format!("Authorization: Bearer {}", token.trim());
    let hook = serde_json::json!({ "repo": origin.url(), "service_name": "it/pushed", "secret": SECRET }).to_string();
    let url = post_to_api(machines, "/api/v1/webhooks", &[&bearer], &hook).json()["url"].as_str().unwrap().to_owned();

    let (before, after) = origin.push("index.html", b"second");
    origin.push("index.html", b"a later commit, which is not delivered");
    let body = payload("myorg/infra", &before, &after);
    let signed = format!("X-Hub-Signature-256: {}", signature(SECRET, &body));
    let headers = ["X-GitHub-Event: push", "X-GitHub-Delivery: 1", "Content-Type: application/json", &signed];
    post_to_api(machines, &url[url.find("/api/").unwrap()..], &headers, str::from_utf8(&body).unwrap());
    let mut listed = String::new();
    wait_until("the pushed commit", WAIT_TIMEOUT, || {
        let current_listing = machines.orca(1, &["webhooks", "list"]).stdout;
        if current_listing != listed {
            eprintln!("{current_listing}");
            listed = current_listing;
        }
        get(machines, "pushed", "/").is_ok_and(|body| body == "second")
    });
    machines.orca(1, &["history", "it/pushed"]).assert_success().assert_stdout_contains(&[&after[..7]]);
}

/// The engine loses the images of `web`, and has the revision before the current one only in the repository.
fn check_image_backup(machines: &Cluster) {
    deploy(machines, "settings", &[("cluster.toml", "[backup]\nrepository = \"/srv/shared/backups\"\n")])
        .assert_success();
    let created = machines.orca(1, &["backup", "create", "it/web"]).assert_success();
    assert!(created.stdout.matches("image build.orca.invalid/it/image:").count() >= 2, "{created}");
    machines.orca(1, &["backup", "drill", "it/web"]).assert_success().assert_stdout_contains(&["restorable"]);

    machines.orca(1, &["stop", "it/web"]).assert_success();
    machines.shell(1, "docker container prune --force; docker image prune --all --force");
    machines.orca(1, &["start", "it/web"]).assert_success();
    assert_eq!(get(machines, "web", "/").unwrap(), "welcome");

    machines.orca(1, &["rollback", "it/web"]).assert_success();
    let events = machines.orca(1, &["events", "it/web"]).assert_success();
    assert_eq!(events.stdout.matches("restored image").count(), 2, "{events}");
}

fn post_to_api(machines: &Cluster, path: &str, headers: &[&str], body: &str) -> CommandOutput {
    let url = format!("http://127.0.0.1:6880{path}");
    let mut curl = vec!["curl", "--silent", "--fail-with-body", "--data-raw", body, &url];
    curl.extend(headers.iter().flat_map(|header| ["--header", header]));
    machines.run(1, &curl).assert_success()
}

/// Writes these files to a directory, and deploys it.
#[track_caller]
fn deploy(machines: &Cluster, directory: &str, files: &[(&str, &str)]) -> CommandOutput {
    let path = machines.shared_directory().join(directory);
    fs::create_dir_all(&path).unwrap();
    files.iter().for_each(|(name, content)| fs::write(path.join(name), content).unwrap());
    let output = machines.orca(1, &["deploy", "-f", &format!("/srv/shared/{directory}")]);
    eprintln!("{output}");
    output
}

fn get(machines: &Cluster, service: &str, path: &str) -> std::io::Result<String> {
    let node = machines.machine(1).address();
    let host = format!("{service}.test");
    http(node, 80, &host, &format!("GET {path}"))
}
