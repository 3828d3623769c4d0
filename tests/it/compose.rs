//! Settings from a Compose file have the same meaning in Orca, on a real engine.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;

use serde_json::{Value, json};

use crate::support::{
    Node, RunningCommand, WAIT_TIMEOUT, container_ids, container_toml, docker, requires_docker, wait_until,
};

/// The engine's inspect data for a service's only container.
fn inspect_container(node: &Node, service: &str) -> Value {
    let ids = container_ids(node, service);
    assert_eq!(ids.len(), 1, "{service} has one container");
    let all: Value = serde_json::from_str(&docker(&["inspect", &ids[0]])).unwrap();
    all[0].clone()
}

#[test]
fn a_container_is_created_with_its_options_and_the_files_next_to_its_service_file() {
    requires_docker!();
    let node = Node::start();
    node.orca_with_input(&["secrets", "set", "KEY", "--project", node.project()], "s3cret").assert_success();
    let options = r#"
entrypoint = ["/orca-test-app"]
user = "1000:1000"
working_dir = "/tmp"
hostname = "api.example.com"
stop_signal = "SIGINT"
read_only = true
tmpfs = ["/run", "/scratch:size=1m"]
shm_size = "32Mi"
ulimits = { nofile = 1234, nproc = { soft = 100, hard = 200 } }
cap_add = ["CHOWN"]
cap_drop = ["ALL"]
extra_hosts = { "mail.example.com" = "192.0.2.9" }
labels = { "com.example.team" = "shop" }
log = { max_size = "1Mi", max_files = 2 }
env_file = "./app.env"
env = { GREETING = "${GREETING:-none}", SHADOWED = "here" }
[[service.file]]
path = "/etc/app/app.conf"
source = "./app.conf"
[[service.file]]
path = "/etc/app/key"
content = "key=${secrets.KEY} $HOME ${HOME}"
mode = "0400"
owner = "1000"
"#;
    let file = node.write(&container_toml("api", "1", options));
    write_sibling(&file, ".env", "GREETING=hello\n");
    write_sibling(&file, "app.env", "# of the app\nSHADOWED=there\nFROM_FILE='a b'\n");
    write_sibling(&file, "app.conf", "listen 80;\n");
    let deploy = ["deploy", "-y", "-f", file.to_str().unwrap()];
    node.orca(&deploy).assert_success();

    assert_eq!(node.get_body("api", "/env?GREETING"), "hello");
    assert_eq!(node.get_body("api", "/env?SHADOWED"), "here");
    assert_eq!(node.get_body("api", "/env?FROM_FILE"), "a b");
    assert_eq!(node.get_body("api", "/file?/etc/app/app.conf"), "listen 80;\n");
    assert_eq!(node.get_body("api", "/file?/etc/app/key"), "key=s3cret $HOME ${HOME}");
    assert!(node.get_body("api", "/file?/etc/hosts").contains("192.0.2.9\tmail.example.com"));

    let inspection = inspect_container(&node, "api");
    let config = &inspection["Config"];
    let host = &inspection["HostConfig"];
    let expected = json!({
        "Entrypoint": ["/orca-test-app"], "User": "1000:1000", "WorkingDir": "/tmp", "Hostname": "api.example.com",
        "StopSignal": "SIGINT",
    });
    for (key, value) in expected.as_object().unwrap() {
        assert_eq!(config[key], *value, "{key}");
    }
    assert_eq!(config["Labels"]["com.example.team"], "shop");

    let expected = json!({
        "ReadonlyRootfs": true, "ShmSize": 32 << 20, "CapAdd": ["CAP_CHOWN"], "CapDrop": ["ALL"],
        "Tmpfs": { "/run": "", "/scratch": "size=1m" },
    });
    for (key, value) in expected.as_object().unwrap() {
        let plain = host[key].to_string().replace("\"CHOWN\"", "\"CAP_CHOWN\"");
        assert_eq!(plain, value.to_string(), "{key}");
    }
    assert_eq!(host["LogConfig"]["Config"], json!({ "max-file": "2", "max-size": (1 << 20).to_string() }));
    assert!(host["Ulimits"].to_string().contains("1234"), "{}", host["Ulimits"]);

    // Redeploying changes nothing unless the content differs.
    let before = container_ids(&node, "api");
    node.orca(&deploy).assert_success();
    assert_eq!(container_ids(&node, "api"), before);
    write_sibling(&file, "app.conf", "listen 81;\n");
    node.orca(&deploy).assert_success();
    assert_eq!(node.get_body("api", "/file?/etc/app/app.conf"), "listen 81;\n");

    // A value that looks like a secret is not stored in readable form.
    write_sibling(&file, "app.env", "API_TOKEN=abc\n");
    node.orca(&deploy).assert_exit_code(2).assert_stderr_contains(&["API_TOKEN", "orca secrets import ./app.env"]);
}

fn write_sibling(file: &Path, name: &str, text: &str) {
    fs::write(file.with_file_name(name), text).unwrap();
}

#[test]
#[ignore = "full tier"]
fn services_share_a_volume_and_are_reached_by_both_spellings() {
    requires_docker!();
    let node = Node::start();
    let volume = "volume = { name = \"up_loads\", path = \"/data\" }";
    let services = [container_toml("my_api", "1", volume), container_toml("worker", "1", volume)].concat();

    // The second deploy adds a writer beside an unchanged one.
    node.deploy(&container_toml("worker", "1", volume)).assert_success();
    node.deploy(&services.replace("my_api.test", "my-api.test")).assert_success();
    let api = container_ids(&node, "my_api");
    let written = node.directory().join("photo");
    fs::write(&written, "a photo").unwrap();
    docker(&["cp", written.to_str().unwrap(), &format!("{}:/data/photo", api[0])]);
    assert_eq!(node.get_body("worker", "/file?/data/photo"), "a photo");

    for name in ["my_api", "my-api"] {
        let fetch = [
            "exec",
            &node.qualified_name("worker"),
            "--",
            "/orca-test-app",
            "fetch",
            &format!("{name}:8080"),
            "/version",
        ];
        wait_until(&format!("{name} to be found"), WAIT_TIMEOUT, || node.orca(&fetch).stdout.contains('1'));
        let status = node.orca(&["status", &node.qualified_name(name)]).assert_success();
        assert!(status.stdout.contains("running"), "{status}");
    }

    // Its data is kept while it is still in use.
    node.orca(&["rm", &node.qualified_name("my_api"), "--volumes", "-y"]).assert_success();
    assert_eq!(node.get_body("worker", "/file?/data/photo"), "a photo");
    let projects = node.orca(&["ls"]).assert_success();
    assert!(projects.stdout.contains(node.project()) && projects.stdout.contains("1/1 ready"), "{projects}");

    node.orca(&["down", node.project(), "--volumes", "-y"]).assert_success();
    let left = docker(&["volume", "ls", "--quiet", "--filter", &format!("name=orca-{}.", node.project())]);
    assert_eq!(left, "", "`down --volumes` removes them");
}

#[test]
fn proxy_forwards_a_local_port_to_a_service() {
    requires_docker!();
    let node = Node::start();
    node.deploy(&container_toml("db", "1", "")).assert_success();
    let proxy = node.start_orca(&["proxy", &node.qualified_name("db"), "0:8080", "--json"]);
    let mut address = String::new();
    wait_until("the proxy's address", WAIT_TIMEOUT, || {
        let stdout = proxy.stdout();
        let line = stdout.lines().find_map(|line| serde_json::from_str::<Value>(line).ok());
        address = line.and_then(|line| Some(line["address"].as_str()?.to_owned())).unwrap_or_default();
        !address.is_empty()
    });

    for _ in 0..3 {
        let mut stream = TcpStream::connect(&address).unwrap();
        stream.write_all(b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
        stream.peek(&mut [0]).unwrap();

        // After the first response, the CLI sends raw frames.
        stream.write_all(b"GET /version HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
        let mut responses = String::new();
        stream.read_to_string(&mut responses).unwrap();
        assert_eq!(responses.matches("\r\n\r\n1\n").count(), 2, "{responses}");
    }
    drop(proxy);

    // The message names the container port, whether or not that port is free on this machine.
    let proxy = node.start_orca(&["proxy", &node.qualified_name("db")]);
    wait_until("the declared port", WAIT_TIMEOUT, || proxy.stderr().contains("port 8080"));
    drop(proxy);
    node.orca(&["proxy", &node.qualified_name("none"), "5432"]).assert_exit_code(5);
}

#[test]
fn a_compose_file_is_deployed_with_its_secrets_and_one_confirmation() {
    let node = Node::start();
    let file = node.directory().join("compose.yaml");
    // Without replicas, no container is needed.
    let service =
        "image: a\n    scale: 0\n    environment: {API_KEY: hidden-value}\n    sysctls: [net.core.somaxconn=512]";
    fs::write(&file, format!("name: {}\nservices:\n  api:\n    {service}\n", node.project())).unwrap();
    let file = file.to_str().unwrap();

    let plan = node.orca(&["plan", "-f", file]).assert_success();
    assert!(!plan.to_string().contains("hidden-value"), "{plan}");
    node.orca(&["deploy", "-f", file])
        .assert_exit_code(2)
        .assert_stderr_contains(&["confirmation is required", "sysctl:net.core.somaxconn"]);
    let create = ["token", "create", "ci", "--role", "deployer", "--project", node.project()];
    let mut deployer = node.command();
    deployer.env("ORCA_TOKEN", node.json(&create)["token"].as_str().unwrap());
    deployer.env("ORCA_ADDRESS", node.control_address().to_string()).args(["deploy", "-y", "--detach", "-f", file]);
    let refused = RunningCommand::start(deployer, b"").wait();
    assert!(refused.code != 0 && refused.stderr.contains("admin"), "{refused}");
    assert!(!is_api_key_stored(&node));

    node.orca(&["deploy", "-y", "--detach", "-f", file]).assert_success();
    assert!(is_api_key_stored(&node));
}

#[test]
fn the_cluster_remembers_a_domain_and_leaves_a_taken_port_closed() {
    let node = Node::start();
    let ports = format!("['80:80', '{}:81']", node.control_address().port());
    let text = format!("name: {}\nservices:\n  web: {{image: a, scale: 0, ports: {ports}}}\n", node.project());
    let file = write_project_file(&node, "compose.yaml", &text);
    let deploy = ["deploy", "-f", file.to_str().unwrap()];

    let first = node.orca(&deploy).assert_success().assert_stderr_contains(&["stays closed", "Orca's API"]);
    assert!(first.stdout.contains(&format!("http://localhost:{}/", node.proxy_address().port())), "{first}");
    node.orca(&[&deploy[..], &["-p", "second"]].concat())
        .assert_success()
        .assert_stderr_contains(&["port 80", &format!("{} uses it", node.qualified_name("web"))]);

    node.orca(&[&deploy[..], &["--domain", "shop.test"]].concat()).assert_success();
    let repeated = node.orca(&deploy).assert_success();
    assert!(repeated.to_string().contains("No service is changed"), "{repeated}");
    assert!(repeated.stdout.contains("//shop.test"), "{repeated}");

    fs::write(&file, text.replace("'80:80'", "'5174:80'")).unwrap();
    let plan = node.json(&["plan", "-f", deploy[2]]);
    assert_eq!(plan["opened_ports"], json!({ node.qualified_name("web"): ["5174/tcp"] }), "{plan}");
}

#[test]
fn a_changed_password_is_replaced_only_on_request_and_only_its_services_change() {
    let node = Node::start();
    let services = "  api: {image: a, scale: 0, environment: {KEY: '${API_KEY}', MODE: '${MODE}'}}\n  \
                    other: {image: a, scale: 0, environment: {KEY: other-value}}\n";
    let file = write_project_file(&node, "compose.yaml", &format!("name: {}\nservices:\n{services}", node.project()));
    let file = file.to_str().unwrap();
    let deploy = ["deploy", "-y", "-q", "--detach", "-f", file];
    let dotenv = write_project_file(&node, ".env", "MODE=live\nAPI_KEY=first-value");
    node.orca(&deploy).assert_success();

    // Neither a new data key nor a value that is set in the cluster is a change in the files.
    node.orca(&["secrets", "rotate", "--project", node.project()]).assert_success();
    node.orca_with_input(&["secrets", "set", "API_KEY", "--project", node.project()], "cluster-value").assert_success();
    let unchanged = node.orca(&deploy).assert_success();
    assert!(!unchanged.stderr.contains("API_KEY"), "{unchanged}");

    fs::write(&dotenv, "MODE=live\nAPI_KEY=second-value").unwrap();
    node.orca(&deploy).assert_exit_code(6).assert_stderr_contains(&["API_KEY", "--update-secrets", "--keep-secrets"]);

    let create = ["token", "create", "anna", "--role", "viewer", "--project", node.project()];
    let mut viewer = node.command();
    viewer.env("ORCA_TOKEN", node.json(&create)["token"].as_str().unwrap());
    viewer.env("ORCA_ADDRESS", node.control_address().to_string());
    viewer.args(["plan", "--exit-code", "--update-secrets", "-f", file]);
    let planned = RunningCommand::start(viewer, b"").wait().assert_success();
    assert!(!planned.to_string().contains("API_KEY"), "{planned}");

    let planned = node.json(&["plan", "--update-secrets", "-f", file]);
    let changed = &planned["services"][node.qualified_name("api")]["changed"];
    assert_eq!(changed["differences"], json!(["secret API_KEY changed"]), "{planned}");
    assert_eq!(changed["replaces"], true);
    assert!(planned["services"][node.qualified_name("other")]["unchanged"].is_object(), "{planned}");
    // Without `--detach`, because a plan with changes is refused during a rollout.
    node.orca(&["deploy", "-y", "-q", "--update-secrets", "--replace", "-f", file]).assert_success();
    node.orca(&["plan", "--exit-code", "--update-secrets", "-f", file]).assert_success();

    fs::remove_file(&dotenv).unwrap();
    let clone = node.orca(&["plan", "--exit-code", "--update-secrets", "-f", file]).assert_success();
    clone.assert_stderr_contains(&["API_KEY, MODE", "--drop-missing"]);
    let dropped = node.orca(&["plan", "--exit-code", "--drop-missing", "-f", file]).assert_exit_code(3);
    dropped.assert_stderr_contains(&["API_KEY is empty"]);
}

fn is_api_key_stored(node: &Node) -> bool {
    node.orca(&["secrets", "list", "--project", node.project()]).assert_success().stdout.contains("API_KEY")
}

#[test]
fn a_compose_project_starts_with_its_data_its_files_and_its_host_access() {
    requires_docker!();
    let node = Node::start();
    // Under this prefix, the node removes the volume and the container when the test ends.
    let old = format!("orca-{}-old", node.project());
    let old_directory =
        docker(&["volume", "inspect", "--format", "{{.Mountpoint}}", &docker(&["volume", "create", &old])]);
    fs::write(Path::new(&old_directory).join("rows"), "old rows").unwrap();
    let photo = write_project_file(&node, "uploads/photo", "an outdated photo");
    fs::set_permissions(&photo, fs::Permissions::from_mode(0o604)).unwrap();
    std::os::unix::fs::chown(&photo, Some(1234), Some(5678)).unwrap();
    symlink("photo", photo.with_file_name("link")).unwrap();
    write_project_file(&node, "conf/app.conf", "listen 80;");
    let host = tempfile::tempdir().unwrap();
    let created = host.path().join("new/directory");
    let text = format!(
        "name: {}
volumes: {{wal: {{name: {old}}}}}
services:
  api:
    image: orca-test/app:1
    expose: [8080]
    labels: ['traefik.http.routers.api.rule=Host(`api.test`)', traefik.http.services.api.loadbalancer.server.port=8080]
    volumes: ['wal:/db', './uploads:/uploads', './conf:/conf:ro', '{}:/host']
    sysctls: [net.core.somaxconn=321]
    devices: ['/dev/null:/dev/other']
  setup:
    image: orca-test/app:1
    entrypoint: [/orca-test-app, fetch, 'api:8080', /version]
    depends_on: [api]
",
        node.project(),
        created.display()
    );
    let file = write_project_file(&node, "compose.yaml", &text);
    let deploy = ["deploy", "-y", "-f", file.to_str().unwrap()];

    docker(&[
        "run",
        "--detach",
        "--network",
        "none",
        "--name",
        &old,
        "--volume",
        &format!("{old}:/db"),
        "orca-test/app:1",
    ]);
    node.orca(&deploy).assert_exit_code(1).assert_stderr_contains(&["Copying", "still uses", "docker compose stop"]);

    // The first volume was copied before the second one failed. The next deploy copies both.
    write_project_file(&node, "uploads/photo", "a photo");
    docker(&["rm", "--force", &old]);
    node.orca(&deploy).assert_success();
    for (path, content) in [
        ("/db/rows", "old rows"),
        ("/uploads/link", "a photo"),
        ("/conf/app.conf", "listen 80;"),
        ("/proc/sys/net/core/somaxconn", "321\n"),
        ("/dev/other", ""),
    ] {
        assert_eq!(node.get_body("api", &format!("/file?{path}")), content, "{path}");
    }
    assert!(created.is_dir());

    let inspection = inspect_container(&node, "api");
    let uploads =
        inspection["Mounts"].as_array().unwrap().iter().find(|mount| mount["Destination"] == "/uploads").unwrap();
    let uploads = Path::new(uploads["Source"].as_str().unwrap());
    let copy = fs::metadata(uploads.join("photo")).unwrap();
    assert_eq!((copy.uid(), copy.gid(), copy.mode() & 0o777), (1234, 5678, 0o604));
    assert!(uploads.join("link").is_symlink());
    wait_until("the job to run", WAIT_TIMEOUT, || {
        node.orca(&["job", "logs", &node.qualified_name("setup")]).stdout.contains('1')
    });

    // Configuration follows the files, and data does not.
    write_project_file(&node, "uploads/photo", "another photo");
    write_project_file(&node, "conf/app.conf", "listen 81;");
    node.orca(&deploy).assert_success();
    assert_eq!(node.get_body("api", "/file?/conf/app.conf"), "listen 81;");
    assert_eq!(node.get_body("api", "/file?/uploads/photo"), "a photo");
}

fn write_project_file(node: &Node, name: &str, text: &str) -> std::path::PathBuf {
    let path = node.directory().join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, text).unwrap();
    path
}
