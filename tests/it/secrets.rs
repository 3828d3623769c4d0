//! A value that is set as a secret reaches its workload and is found nowhere else, in no form.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::support::{
    CommandOutput, Node, NodeSetup, RunningCommand, WAIT_TIMEOUT, container_ids, container_toml, docker,
    probe_module_toml, requires_docker, wait_until,
};

const CANARY: &str = "Canary7fK2dPq9Zr4TbWx1Lm8V";
const BASE64_ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
/// How long an endless stream is read before its content is checked.
const STREAM_READ: Duration = Duration::from_millis(700);

/// All encodings of the canary: plain, hex, a list of numbers, and base64 at every alignment.
fn canary_encodings() -> Vec<Vec<u8>> {
    let mut encodings = vec![
        CANARY.into(),
        canary_as_hex(false),
        canary_as_hex(true),
        canary_as_numbers(","),
        canary_as_numbers(", "),
        canary_as_numbers(" "),
    ];
    for offset in 0..3 {
        // Only whole groups of three bytes, because the adjacent bytes are unknown.
        let skip = (3 - offset) % 3;
        let whole = &CANARY.as_bytes()[skip..];
        encodings.push(base64(&whole[..whole.len() / 3 * 3]));
    }
    encodings
}

fn canary_as_hex(upper: bool) -> Vec<u8> {
    let digits = CANARY.bytes().map(|byte| if upper { format!("{byte:02X}") } else { format!("{byte:02x}") });
    digits.collect::<String>().into_bytes()
}

fn canary_as_numbers(separator: &str) -> Vec<u8> {
    let numbers: Vec<String> = CANARY.bytes().map(|byte| byte.to_string()).collect();
    numbers.join(separator).into_bytes()
}

fn base64(bytes: &[u8]) -> Vec<u8> {
    bytes.chunks_exact(3).flat_map(base64_group).collect()
}

fn base64_group(three: &[u8]) -> [u8; 4] {
    let bits = three.iter().fold(0u32, |bits, byte| bits << 8 | u32::from(*byte));
    [18, 12, 6, 0].map(|shift| BASE64_ALPHABET[(bits >> shift & 63) as usize])
}

fn contains_canary(bytes: &[u8]) -> bool {
    canary_encodings().iter().any(|form| bytes.windows(form.len()).any(|window| window == form))
}

#[track_caller]
fn assert_clean(description: &str, bytes: impl AsRef<[u8]>) {
    let bytes = bytes.as_ref();
    assert!(!contains_canary(bytes), "{description} has the canary in it: {}", String::from_utf8_lossy(bytes));
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let entry = entry.unwrap();
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            files.extend(files_below(&entry.path()));
        } else if kind.is_file() {
            files.push(entry.path());
        }
    }
    files
}

/// The start of an endpoint's response. Some responses never finish.
fn response_prefix(node: &Node, path: &str) -> Vec<u8> {
    let mut stream = TcpStream::connect(node.control_address()).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let head = format!("GET {path} HTTP/1.0\r\nhost: x\r\nauthorization: Bearer {}\r\n\r\n", node.token());
    stream.write_all(head.as_bytes()).unwrap();
    let mut bytes = Vec::new();
    let mut block = [0; 4096];
    while let Ok(count @ 1..) = stream.read(&mut block) {
        bytes.extend(&block[..count]);
        stream.set_read_timeout(Some(STREAM_READ)).unwrap();
    }
    bytes
}

#[test]
fn the_canary_is_detected_in_every_encoding() {
    assert!(contains_canary(format!("x{CANARY}y").as_bytes()));
    assert!(contains_canary(format!("{:?}", CANARY.as_bytes()).as_bytes()));
    for prefix in ["", "a", "ab", "user:"] {
        let mut text = format!("{prefix}{CANARY}:x").into_bytes();
        text.resize(text.len().div_ceil(3) * 3, b'!');
        assert!(contains_canary(&base64(&text)), "{prefix}");
    }
    assert!(!contains_canary(CANARY.to_lowercase().as_bytes()));
}

#[test]
fn a_secret_reaches_its_workloads_and_appears_nowhere_else() {
    requires_docker!();
    let setup = NodeSetup { env: vec![("ORCA_LOG".to_owned(), "trace".to_owned())], ..NodeSetup::default() };
    let mut node = Node::start_with(setup);
    let output = orca_with_canary_input(&node, &["secrets", "set", "KEY", "-vvv"]).assert_success();
    assert_clean("`secrets set -vvv`", output.to_string());

    let import = format!("PASSWORD={CANARY}\n");
    let output =
        node.orca_with_input(&["secrets", "import", "-", "--project", node.project()], &import).assert_success();
    assert_clean("`secrets import`", output.to_string());
    assert_clean(
        "`secrets set --json`",
        orca_with_canary_input(&node, &["secrets", "set", "KEY", "--json"]).assert_success().to_string(),
    );

    let put = node.api("PUT", &format!("/api/v1/projects/{}/secrets/OTHER", node.project()), CANARY);
    assert_eq!(put.status, 200, "{put:?}");
    assert_clean("the response to the PUT", put.body);

    let secret_env = "[service.env]\nKEY = \"${secrets.KEY}\"\nURL = \"x://u:${secrets.KEY}@db\"\n";
    let registry = "[service.registry]\nusername = \"u\"\npassword = \"${secrets.PASSWORD}\"\n";
    let services = [
        container_toml("env", "1", secret_env),
        container_toml("files", "1", &format!("secrets_as = \"files\"\n{secret_env}")),
        probe_module_toml("wasm", secret_env),
        // This service uses the secret as an argument, and in a probe that passes.
        "[[service]]\nname = \"told\"\nimage = \"orca-test/bare:1\"\n\
         command = [\"/orca-test-app\", \"sleep\", \"600000\", \"${secrets.KEY}\"]\n\
         readiness.exec = [\"/orca-test-app\", \"echo\", \"${secrets.KEY}\"]\n"
            .to_owned(),
    ];
    node.deploy(&services.concat()).assert_success();

    // The secret reached the workloads.
    let url = format!("x://u:{CANARY}@db");
    assert_eq!(node.get_body("env", "/env?KEY"), CANARY);
    assert_eq!(node.get_body("env", "/env?URL"), url);
    assert_eq!(node.get_body("wasm", "/env?KEY"), CANARY);
    assert_eq!(node.get_body("wasm", "/env?URL"), url);
    assert_eq!(node.get_body("files", "/file?/run/secrets/KEY"), CANARY);
    assert_eq!(node.get_body("files", "/file?/run/secrets/URL"), url);
    assert_eq!(node.get("files", "/env?KEY").unwrap().status, 404, "a file instead of a variable");
    assert!(
        contains_canary(inspect_container(&node, "env").as_bytes()),
        "Docker shows variables, which proves that the search works"
    );
    assert!(contains_canary(inspect_container(&node, "told").as_bytes()), "Docker also shows arguments");
    assert_clean("`docker inspect` of a container that is given files", inspect_container(&node, "files"));

    // Failures produce verbose output: a pull with credentials from a port without a listener.
    let failing_pull = format!(
        "[[service]]\nname = \"pulls\"\nimage = \"127.0.0.1:9/none:1\"\n{secret_env}{registry}[service.deploy]\nready_timeout_secs = 2\n"
    );
    let failed = node.deploy(&failing_pull).assert_exit_code(8);
    assert_clean("a failed deploy", failed.to_string());

    // The command of this probe is the secret, so the engine's error quotes it.
    let failing_probe = format!(
        "{}readiness.exec = [\"/{{KEY}}\"]\n[service.deploy]\nready_timeout_secs = 12\n",
        "[[service]]\nname = \"asks\"\nimage = \"orca-test/app:1\"\n"
    )
    .replace("{KEY}", "${secrets.KEY}");
    let failed = node.deploy(&failing_probe).assert_exit_code(8);
    assert_clean("a failed deploy for a probe", failed.to_string());

    failed.assert_stderr_contains(&["/${secrets.KEY}"]);
    for arguments in [
        &["status", "--json"][..],
        &["events", "--json", "-n", "1000"],
        &["history", "--json", &node.qualified_name("env")],
        &["why", "--json", &node.qualified_name("pulls")],
        &["ps", "--json"],
        &["top", "--once", "--json"],
        &["nodes", "--json"],
        &["secrets", "list", "--json", "--project", node.project()],
        &["logs", "--json", &node.qualified_name("env")],
        &["logs", "--json", &node.qualified_name("wasm")],
        &["doctor", "--json"],
        &["secrets", "rotate", "--project", node.project()],
    ] {
        // A command that was rejected has no output in which the secret could appear.
        let output = node.orca(arguments);
        let reports_faults = matches!(arguments[0], "why" | "doctor");
        assert!(output.code == 0 || (reports_faults && output.code == 1 && !output.stdout.is_empty()), "{output}");
        assert_clean(&format!("{arguments:?}"), output.to_string());
    }
    let plan = node.write(&services.concat().replace("${secrets.KEY}", "${secrets.OTHER}"));
    assert_clean("a plan", node.orca(&["plan", "--json", "-f", plan.to_str().unwrap()]).assert_success().to_string());

    // Check every endpoint in the API's own list.
    let document = node.api("GET", "/api/v1/openapi.json", "").json();
    let mut request_count = 0;
    for (path, methods) in document["paths"].as_object().unwrap() {
        if methods.get("get").is_none() {
            continue;
        }
        for service in ["env", "files", "wasm", "pulls", "told", "asks"] {
            let path =
                path.replace("{project}", node.project()).replace("{service}", service).replace("{operation}", "1");
            let path = path.replace("{host}", "a.test");
            assert!(!path.contains('{'), "this test does not know what to put into {path}");
            let response = response_prefix(&node, &path);
            assert!(response.starts_with(b"HTTP/1.") && !response.is_empty(), "{path}");
            assert_clean(&path, response);
            request_count += 1;
            if !path.contains("/services/") {
                break;
            }
        }
    }
    assert!(request_count > 20, "{request_count} responses");

    // The secret is not left in files or logs either, even after a server restarts with all this state.
    node.kill9();
    node.boot();
    wait_until("the workloads after a restart", WAIT_TIMEOUT, || {
        node.get("wasm", "/env?KEY").is_ok_and(|response| response.body == CANARY)
            && node.get("env", "/env?KEY").is_ok_and(|response| response.body == CANARY)
    });

    node.terminate();
    let log = node.log();
    assert!(log.contains("TRACE"), "the log is at its most verbose level");

    let files = files_below(node.directory());
    assert!(files.len() > 5 && files.iter().any(|file| file.starts_with(node.data_dir())), "{files:?}");
    for file in files {
        let bytes = fs::read(&file).unwrap();
        assert!(!contains_canary(&bytes), "{} has the canary in it", file.display());
    }
}

fn inspect_container(node: &Node, service: &str) -> String {
    docker(&["inspect", &container_ids(node, service)[0]])
}

fn orca_with_canary_input(node: &Node, arguments: &[&str]) -> CommandOutput {
    node.orca_with_input(&[arguments, &["--project", node.project()]].concat(), CANARY)
}

#[test]
#[ignore = "full tier"]
fn multi_line_and_binary_values_reach_a_file_exactly() {
    requires_docker!();
    let node = Node::start();
    let key = "-----BEGIN-----\nabc\n-----END-----\n";
    let binary = b"\xff\0\xfe\r\n";
    node.set_secret("KEY", key);
    node.set_secret("LINE", "line\n");
    let path = node.directory().join("binary");
    fs::write(&path, binary).unwrap();
    node.orca(&["secrets", "set", "BINARY", "--file", path.to_str().unwrap(), "--project", node.project()])
        .assert_success();
    let env = "[service.env]\nKEY = \"${secrets.KEY}\"\nLINE = \"${secrets.LINE}\"\nBINARY = \"${secrets.BINARY}\"\n";
    node.deploy(&container_toml("web", "1", &format!("secrets_as = \"files\"\n{env}"))).assert_success();
    assert_eq!(node.get_body("web", "/file?/run/secrets/KEY"), key);
    assert_eq!(node.get_body("web", "/file?/run/secrets/LINE"), "line");

    let mut stream = TcpStream::connect(node.proxy_address()).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(b"GET /file?/run/secrets/BINARY HTTP/1.0\r\nhost: web.test\r\n\r\n").unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    assert!(response.ends_with(&[b"\r\n\r\n".as_slice(), binary.as_slice()].concat()), "{response:?}");
}

#[test]
fn a_secret_that_is_not_set_is_named_before_anything_is_sent() {
    let node = Node::start();
    let needs = probe_module_toml("web", "[service.env]\nA = \"${secrets.ABSENT}\"\n");
    let refused = node.deploy(&needs);
    eprintln!("{refused}");
    assert_ne!(refused.code, 0);
    refused.assert_stderr_contains(&["ABSENT", &format!("orca secrets set ABSENT --project {}", node.project())]);
    assert!(node.status("web").is_null());
    node.set_secret("ABSENT", "1");
    node.deploy(&needs).assert_success();
    assert_eq!(node.get_body("web", "/env?A"), "1");
}

#[test]
fn a_password_that_breaks_a_url_is_named_and_can_be_encoded() {
    let node = Node::start();
    node.set_secret("PASSWORD", &format!("{CANARY}/@#"));
    let warned = node.deploy(&web_with_url("${secrets.PASSWORD}")).assert_success();
    assert!(warned.stderr.contains("uses secret PASSWORD in a URL"), "{warned}");
    assert_clean("the warning", warned.to_string());
    let encoded = node.deploy(&web_with_url("${secrets.PASSWORD|urlencode}")).assert_success();
    assert!(!encoded.stderr.contains("in a URL"), "{encoded}");
    assert_eq!(node.get_body("web", "/env?URL"), format!("x://u:{CANARY}%2F%40%23@db"));
}

fn web_with_url(reference: &str) -> String {
    probe_module_toml("web", &format!("[service.env]\nURL = \"x://u:{reference}@db\"\n"))
}

#[test]
fn a_secret_that_cannot_be_removed_is_refused_without_a_prompt() {
    let node = Node::start();
    node.set_secret("KEY", "value");
    node.set_secret("SPARE", "value");
    node.deploy(&probe_module_toml("web", "[service.env]\nKEY = \"${secrets.KEY}\"\n")).assert_success();
    for extra in [&[][..], &["-y"]] {
        remove_secret(&node, "KEY", extra)
            .assert_exit_code(6)
            .assert_stderr_contains(&["is used by", &node.qualified_name("web")]);
        remove_secret(&node, "NEVER", extra)
            .assert_exit_code(5)
            .assert_stderr_contains(&["there is no secret", "orca secrets list"]);
    }
    remove_secret(&node, "SPARE", &[]).assert_exit_code(2).assert_stderr_contains(&["Remove secret", "-y"]);
    remove_secret(&node, "SPARE", &["-y"]).assert_success();
}

fn remove_secret(node: &Node, name: &str, extra: &[&str]) -> CommandOutput {
    node.orca(&[&["secrets", "rm", name, "--project", node.project()], extra].concat())
}

#[test]
fn a_new_value_takes_effect_only_after_a_restart() {
    let node = Node::start();
    node.set_secret("KEY", "old");
    let service = probe_module_toml("web", "[service.env]\nKEY = \"${secrets.KEY}\"\n");
    node.deploy(&service).assert_success();
    let replica = node.status("web")["replicas"][0]["id"].clone();
    node.set_secret("KEY", "new");
    node.orca(&["secrets", "rotate", "--project", node.project()]).assert_success();
    let again = node.deploy(&service).assert_success();
    assert!(again.stdout.starts_with("Nothing to change"), "{again}");
    assert_eq!(node.status("web")["replicas"][0]["id"], replica);
    assert_eq!(node.get_body("web", "/env?KEY"), "old");

    node.orca(&["restart", &node.qualified_name("web")]).assert_success();
    assert_eq!(node.get_body("web", "/env?KEY"), "new");
}

#[test]
fn outdated_secrets_are_listed_and_restart_replaces_only_their_services() {
    let node = Node::start();
    node.set_secret("KEY", "old");
    let services =
        [probe_module_toml("web", "[service.env]\nKEY = \"${secrets.KEY}\"\n"), probe_module_toml("other", "")]
            .concat();
    node.deploy(&services).assert_success();
    node.set_secret("KEY", "old");
    assert!(node.status("web")["outdated_secrets"].is_null(), "the value is the same");

    node.set_secret("KEY", "new");
    let outdated = "runs with an outdated value of secret KEY";
    let file = node.write(&services);
    for arguments in
        [&["status"][..], &["status", &node.qualified_name("web")], &["plan", "-f", file.to_str().unwrap()]]
    {
        let shown = node.orca(arguments).assert_success().to_string();
        assert!(shown.contains(outdated), "{shown}");
    }

    let restart = ["secrets", "set", "KEY", "--project", node.project(), "--restart"];
    // The second time, nothing is outdated.
    for _ in 0..2 {
        node.orca_with_input(&restart, "newest").assert_success();
        assert_eq!(node.get_body("web", "/env?KEY"), "newest");
        assert!(node.status("web")["outdated_secrets"].is_null());
        assert_eq!(node.status("web")["revision"], 2);
        assert_eq!(node.status("other")["revision"], 1);
    }
}

#[test]
#[ignore = "full tier"]
fn a_replica_keeps_its_secrets_across_a_crash_and_a_restart_of_orca() {
    requires_docker!();
    let mut node = Node::start();
    node.orca_with_input(&["secrets", "set", "KEY"], "old").assert_success();
    let env = "[service.env]\nKEY = \"${secrets.KEY}\"\n";
    let file = "[[service.file]]\npath = \"/etc/key\"\ncontent = \"${secrets.KEY}\"\n";

    node.deploy(&[container_toml("web", "1", &format!("{env}{file}")), probe_module_toml("wasm", env)].concat())
        .assert_success();
    node.orca_with_input(&["secrets", "set", "KEY"], "new").assert_success();
    // The project's secret replaces the global one. The deploy shows that the node has received it.
    node.set_secret("KEY", "newest");
    node.deploy(&probe_module_toml("later", env)).assert_success();
    assert_eq!(node.get_body("later", "/env?KEY"), "newest");

    let id = container_ids(&node, "web").remove(0);
    node.kill9();
    docker(&["kill", &id]);
    node.boot();

    for (service, path) in [("web", "/env?KEY"), ("web", "/file?/etc/key"), ("wasm", "/env?KEY")] {
        wait_until("the replica", WAIT_TIMEOUT, || {
            node.get(service, path).is_ok_and(|response| response.status == 200)
        });
        assert_eq!(node.get_body(service, path), "old", "{service} {path}");
    }
}

#[test]
fn a_rotation_without_a_project_covers_every_scope_that_the_caller_may_change() {
    let node = Node::start();
    node.set_secret("KEY", "own");
    node.orca_with_input(&["secrets", "set", "KEY"], "everybody's").assert_success();
    let all = node.orca(&["secrets", "rotate"]).assert_success();
    assert!(all.stdout.contains(&format!("global secrets, project {}", node.project())), "{all}");
    assert_eq!(rotated_scopes(&node), ["@global", node.project()]);

    let create = ["token", "create", "ci", "--role", "deployer", "--project", node.project()];
    let token = node.json(&create)["token"].as_str().unwrap().to_owned();
    let mut command = node.command();
    command
        .env("ORCA_TOKEN", token)
        .env("ORCA_ADDRESS", node.control_address().to_string())
        .args(["secrets", "rotate"]);
    RunningCommand::start(command, b"").wait().assert_success();
    assert_eq!(rotated_scopes(&node), ["@global", node.project(), node.project()]);
}

fn rotated_scopes(node: &Node) -> Vec<String> {
    let events = node.json_lines(&["events", "-n", "1000"]).into_iter();
    let texts = events.filter(|event| event["kind"] == "secrets_rotated").map(|event| event["text"].to_string());
    texts.map(|text| text.split_whitespace().nth(3).unwrap().to_owned()).collect::<Vec<_>>()
}

#[test]
fn a_template_suggests_generating_its_secret_in_its_own_project() {
    let node = Node::prepare(NodeSetup::default());
    for project in ["blog", "shop"] {
        let file = format!("{project}/service.toml");
        let set = format!("orca secrets generate POSTGRES_PASSWORD --project {project}");
        node.orca(&["init", "postgres", "--file", &file]).assert_success().assert_stderr_contains(&[&set]);
    }
}
