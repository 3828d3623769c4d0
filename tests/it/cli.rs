//! The command line and the HTTP API against a real server, as users and scripts use them.
//!
//! Most services are the *probe*, a Wasm module that needs no Docker. Its `/version` returns its variable `VERSION`,
//! `/log?text` writes `text` to standard output and `TEXT` to standard error, and `/trap` fails.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use orca_model::collections::SortedSet;
use serde_json::Value;

use crate::support::{
    CommandOutput, Node, NodeSetup, RunningCommand, WAIT_TIMEOUT, container_ids, container_toml, docker, module_toml,
    orca_binary, probe_module_toml, request, requires_docker, shell_quote, signal, wait_for, wait_until,
};

// The exit codes of `orca`.
const EXIT_GENERAL: i32 = 1;
const EXIT_INVALID_INPUT: i32 = 2;
const EXIT_CHANGES: i32 = 3;
const EXIT_UNAUTHORISED: i32 = 4;
const EXIT_NOT_FOUND: i32 = 5;
const EXIT_CONFLICT: i32 = 6;
const EXIT_DEGRADED: i32 = 8;
const EXIT_TIMED_OUT: i32 = 9;
const EXIT_UNREACHABLE: i32 = 10;
const EXIT_INTERRUPTED: i32 = 130;

/// An unreachable server must be reported quickly.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);
/// From `orca up` to the first response, including the compilation of the component.
const UP_TIME_MAX: Duration = Duration::from_secs(40);

#[test]
fn bad_files_are_refused_with_every_mistake_and_nothing_is_sent() {
    let mut node = Node::start();
    node.deploy(&probe_module_toml("web", "")).assert_success();
    let before = node.json(&["status"])["generation"].clone();
    // Three mistakes: a misspelled key, an upper-case name, and both an image and a module. `deploy` adds the line
    // with the project, so the first is on line 5.
    let bad = "[[service]]\nname = \"web\"\nimage = \"a:1\"\nreplcas = 3\n\n[[service]]\nname = \"Web\"\nimage = \"b\"\nmodule = \"c\"\n";
    let refused = node.deploy(bad).assert_exit_code(EXIT_INVALID_INPUT);
    eprintln!("{refused}");
    let refused = refused.assert_stderr_contains(&[
        "nothing was sent",
        "replcas",
        "did you mean `replicas`",
        "^^^^",
        "service.toml:5",
        "`W`",
    ]);
    let json = node.deploy_with(bad, &["--json"]).assert_exit_code(EXIT_INVALID_INPUT);
    let error: Value = serde_json::from_str(json.stderr.trim()).unwrap_or_else(|error| panic!("{error}: {json}"));
    assert_eq!((&error["schema"], &error["type"]), (&1.into(), &"error".into()));
    assert!(error["error"]["problems"].as_array().is_some_and(|problems| problems.len() >= 3), "{error}");
    assert_eq!(node.json(&["status"])["generation"], before);

    // The problems are also reported without a server.
    node.terminate();
    let offline = node.deploy(bad).assert_exit_code(EXIT_INVALID_INPUT);
    assert_eq!(offline.stderr.lines().count(), refused.stderr.lines().count());
}

#[test]
fn settings_are_planned_and_deployed_with_the_services_beside_them() {
    let node = Node::start();
    let project_directory = node.directory().join("both");
    std::fs::create_dir(&project_directory).unwrap();
    std::fs::write(project_directory.join("cluster.toml"), "[policy]\nallow_host = [\"/srv\"]\n").unwrap();
    let path = project_directory.to_str().unwrap();
    let settings_row = "~ cluster.toml";

    // A deploy whose service is refused changes no setting either, so the plan still shows the change.
    write_service(&node, &project_directory, "[service.env]\nA = \"${secrets.NOWHERE}\"\n");
    node.orca(&["deploy", "-f", path])
        .assert_exit_code(EXIT_INVALID_INPUT)
        .assert_stderr_contains(&["needs secret NOWHERE"]);
    write_service(&node, &project_directory, "");
    for arguments in [&["plan", "-f", path][..], &["deploy", "--dry-run", "-f", path]] {
        let planned = node.orca(arguments).assert_success();
        assert!(planned.stdout.contains(settings_row) && planned.stdout.contains("allow_host /srv added"), "{planned}");
    }

    // `--if-index` deploys only if nothing has changed since the plan that reported this index.
    let index = node.json(&["plan", "-f", path])["index"].to_string();
    node.orca(&["deploy", "-f", path, "--if-index", &index]).assert_success().assert_stderr_contains(&[settings_row]);
    let again = node.orca(&["deploy", "-f", path]).assert_success();
    assert!(again.stdout.contains("Nothing to change"), "{again}");

    // A settings file can also be deployed without any service.
    let settings_file = node.directory().join("cluster.toml");
    std::fs::write(&settings_file, "[policy]\nallow_host = []\n").unwrap();
    let settings_file = settings_file.to_str().unwrap();
    node.orca(&["plan", "--exit-code", "-f", settings_file]).assert_exit_code(EXIT_CHANGES);
    let set = node.orca(&["deploy", "-f", settings_file]).assert_success();
    assert!(set.stdout.contains("Cluster settings changed (index "), "{set}");

    let lines = node.json_lines(&["deploy", "-f", settings_file]);
    assert_eq!(lines.last().unwrap()["outcome"], "unchanged", "{lines:?}");
}

fn write_service(node: &Node, project_directory: &Path, extra: &str) {
    let text = format!("project = \"{}\"\n{}", node.project(), probe_module_toml("web", extra));
    std::fs::write(project_directory.join("service.toml"), text).unwrap();
}

#[test]
fn every_kind_of_failure_has_its_exit_code() {
    let mut node = Node::start();
    let web = node.qualified_name("web");
    node.deploy(&probe_module_toml("web", "[service.env]\nVERSION = \"1\"\n")).assert_success();
    let changed = node.write(&probe_module_toml("web", "[service.env]\nVERSION = \"2\"\n"));
    let changed = changed.to_str().unwrap();

    node.orca(&["no-such-command"]).assert_exit_code(EXIT_INVALID_INPUT);
    node.orca(&["scale", &web, "many"]).assert_exit_code(EXIT_INVALID_INPUT);
    node.orca(&["plan", "--exit-code", "-f", changed]).assert_exit_code(EXIT_CHANGES);
    node.orca(&["plan", "-f", changed]).assert_success();
    assert_eq!(node.get_body("web", "/version"), "1", "a plan changes nothing");

    for arguments in [
        &["logs", "nothere"][..],
        &["why", "nothere"],
        &["exec", "nothere", "--", "x"],
        &["scale", "nothere", "2"],
        &["rm", "-y", "nothere"],
        &["history", "nothere"],
        &["deploy", "nothere", "-f", changed],
    ] {
        node.orca(arguments).assert_exit_code(EXIT_NOT_FOUND).assert_stderr_contains(&["nothere"]);
    }

    // Conflicts: index 1 is older than the last change, and there is no canary to promote.
    node.orca(&["deploy", "-f", changed, "--if-index", "1"])
        .assert_exit_code(EXIT_CONFLICT)
        .assert_stderr_contains(&["1"]);
    node.orca(&["promote", &web]).assert_exit_code(EXIT_CONFLICT);
    let index = node.json(&["plan", "-f", changed])["index"].to_string();
    node.orca(&["deploy", "-f", changed, "--if-index", &index]).assert_success();
    node.orca(&["plan", "--exit-code", "-f", changed]).assert_success();

    // Try an invalid token, a read-only one, one for another project and a revoked one.
    orca_with_token(&node, "orca1.nonsense", &["status"]).assert_exit_code(EXIT_UNAUTHORISED);
    let (_, viewer) = create_token(&node, &["eyes", "--role", "viewer"]);
    orca_with_token(&node, &viewer, &["status"]).assert_success();
    // This file is already deployed, and a deploy that changes nothing needs no write access.
    orca_with_token(&node, &viewer, &["deploy", "-f", changed]).assert_success();
    let other = node.write(&probe_module_toml("web", "[service.env]\nVERSION = \"3\"\n"));
    orca_with_token(&node, &viewer, &["deploy", "-f", other.to_str().unwrap()]).assert_exit_code(EXIT_UNAUTHORISED);
    orca_with_token(&node, &viewer, &["scale", &web, "2"]).assert_exit_code(EXIT_UNAUTHORISED);
    orca_with_token(&node, &viewer, &["token", "create", "x", "--role", "admin"]).assert_exit_code(EXIT_UNAUTHORISED);
    let (_, other_project_token) = create_token(&node, &["elsewhere", "--role", "deployer", "--project", "elsewhere"]);
    orca_with_token(&node, &other_project_token, &["scale", &web, "2"]).assert_exit_code(EXIT_UNAUTHORISED);
    let (id, revoked) = create_token(&node, &["gone", "--role", "admin"]);
    orca_with_token(&node, &revoked, &["status"]).assert_success();
    node.orca(&["token", "revoke", &id]).assert_success();
    orca_with_token(&node, &revoked, &["status"]).assert_exit_code(EXIT_UNAUTHORISED);
    assert_eq!(node.get_body("web", "/version"), "2");
    assert_eq!(node.status("web")["wanted"], 1);

    node.terminate();
    let down = node.orca(&["status"]).assert_exit_code(EXIT_UNREACHABLE);
    eprintln!("{down}");
    assert!(down.elapsed < CONNECT_TIME_MAX, "{down}");

    down.assert_stderr_contains(&[&node.control_address().to_string(), "orca server"]);
    node.orca(&["deploy", "-f", changed]).assert_exit_code(EXIT_UNREACHABLE);
    node.orca(&["--context", "nowhere", "status"]).assert_exit_code(EXIT_NOT_FOUND);
    node.orca(&["version"]).assert_success();
}

/// Returns the ID and the value of a new token.
fn create_token(node: &Node, arguments: &[&str]) -> (String, String) {
    let created = node.json(&[&["token", "create"], arguments].concat());
    (created["id"].as_str().unwrap().to_owned(), created["token"].as_str().unwrap().to_owned())
}

fn orca_with_token(node: &Node, token: &str, arguments: &[&str]) -> CommandOutput {
    let mut command = node.command();
    command.env("ORCA_TOKEN", token).env("ORCA_ADDRESS", node.control_address().to_string()).args(arguments);
    RunningCommand::start(command, b"").wait()
}

#[test]
#[ignore = "full tier"]
fn a_client_that_stops_waiting_reports_that_the_deploy_continues() {
    requires_docker!();
    let node = Node::start();
    let slow = "[service.env]\nSTART_DELAY_MS = \"3000\"\n";
    node.deploy_with(&container_toml("web", "1", slow), &["--timeout", "500ms"])
        .assert_exit_code(EXIT_TIMED_OUT)
        .assert_stderr_contains(&["continues in the background"]);
    let deploy = node.start_deploy(&container_toml("web", "1", slow), &[]);
    wait_until("the deploy to attach to the rollout", WAIT_TIMEOUT, || handles_interrupt(deploy.id()));

    signal(deploy.id(), "INT");
    deploy
        .wait()
        .assert_exit_code(EXIT_TIMED_OUT)
        .assert_stderr_contains(&["continues in the background", "orca rollback"]);
    wait_until("the rollout to finish in the background", WAIT_TIMEOUT, || node.status("web")["state"] == "running");
    assert_eq!(node.history("web")["revisions"].as_array().unwrap().len(), 1);

    let follow = node.start_orca(&["logs", "-f", &node.qualified_name("web")]);
    wait_until("a line", WAIT_TIMEOUT, || follow.stdout().contains("listening"));
    signal(follow.id(), "INT");
    follow.wait().assert_exit_code(EXIT_INTERRUPTED);
}

/// A deploy handles SIGINT only once it waits, because the signal must end it at a prompt. It prints its plan earlier.
fn handles_interrupt(pid: u32) -> bool {
    const SIGINT_BIT: u64 = 1 << 1;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let handled = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
    u64::from_str_radix(handled.trim(), 16).unwrap() & SIGINT_BIT != 0
}

/// Commands without data of their own to print: they refuse to print it as JSON.
const WITHOUT_JSON: [&str; 7] = ["completions", "exec", "join", "mcp", "server", "tui", "witness"];
/// Commands that other tests cover. They need several machines or systemd (see `cluster` and `recovery`), containers
/// (`compose` and `job`), other files or a list of releases (`env`), or they run until they are interrupted (`web`).
const TESTED_ELSEWHERE: [&str; 11] =
    ["down", "import", "install-service", "job", "node", "proxy", "recover", "run", "uninstall", "update", "web"];

/// Commands that need a Docker engine (see `copy` and `pull`).
const WITH_ENGINE: [&str; 3] = ["cleanup", "cp", "push"];

#[test]
fn every_command_supports_json_output() {
    let node = Node::start();
    let web = node.qualified_name("web");
    let project = node.project();
    let first = node.write(&probe_module_toml("web", "[service.env]\nVERSION = \"1\"\n"));
    let second = node.write(&probe_module_toml("web", "[service.env]\nVERSION = \"2\"\n"));
    let canary = "[service.deploy]\nstrategy = \"canary\"\n[service.env]\nVERSION = \"3\"\n";
    let canary = node.write(&probe_module_toml("web", canary));
    let [first, second, canary] = [&first, &second, &canary].map(|file| file.to_str().unwrap());
    let env = node.directory().join("secrets.env");
    std::fs::write(&env, "A=1\nB=2\n").unwrap();
    let mut covered = SortedSet::new();

    // Each call of `run_json` adds its command to `covered`, which is compared with `orca help` at the end.
    // First come the commands that roll out a change.
    let planned = last_line(&run_json(&node, &mut covered, &["plan", "-f", first], ""));
    assert_eq!((&planned["type"], &planned["changes"]), (&"plan".into(), &true.into()));
    for (arguments, outcome) in [
        (&["deploy", "-f", first][..], "done"),
        (&["deploy", "-f", first], "unchanged"),
        (&["deploy", "-f", second], "done"),
        (&["rollback", &web], "done"),
        (&["scale", &web, "2"], "done"),
        (&["restart", &web], "done"),
        (&["deploy", "-f", canary], "done"),
        (&["promote", &web], "done"),
        (&["deploy", "-f", first], "done"),
        (&["redeploy", &web, "--detach"], "started"),
    ] {
        let last = last_line(&run_json(&node, &mut covered, arguments, ""));
        assert_eq!(
            (&last["type"], &last["outcome"], &last["exit_code"]),
            (&"result".into(), &outcome.into(), &0.into()),
            "{arguments:?}: {last}"
        );
    }
    wait_until("the redeploy", WAIT_TIMEOUT, || node.status("web")["state"] == "running");
    check_revisions(&node);

    for arguments in [&["stop", &web][..], &["start", &web]] {
        assert_eq!(last_line(&run_json(&node, &mut covered, arguments, ""))["type"], "result");
    }
    for (mode, is_on) in [("on", true), ("off", false)] {
        let last = last_line(&run_json(&node, &mut covered, &["maintenance", mode, &web], ""));
        assert_eq!((&last["type"], &last["maintenance"]), (&"change".into(), &is_on.into()), "{last}");
    }

    for arguments in [&["domain", "add", &web, "Shop.Localhost."][..], &["domain", "ls"]] {
        let listed = last_line(&run_json(&node, &mut covered, arguments, ""))["domains"][0].take();
        assert_eq!((&listed["host"], &listed["state"]), (&"shop.localhost".into(), &"active".into()), "{listed}");
    }
    run_json(&node, &mut covered, &["domain", "rm", &web, "shop.localhost"], "");

    let refused = node.orca(&["--json", "standby", "switchover", &web]).assert_exit_code(EXIT_CONFLICT);
    refused.assert_stderr_contains(&["\"type\":\"error\"", "has no standby"]);
    covered.insert("standby".to_owned());

    // For these commands, only the type of the last line is checked. The request gives `logs` a line to print.
    node.get_body("web", "/log?hello");
    for (arguments, kind) in [
        (&["status"][..], "status"),
        (&["status", &web], "status"),
        (&["ps"], "replicas"),
        (&["ls"], "projects"),
        (&["nodes"], "nodes"),
        (&["dataplane"], "dataplane"),
        (&["why", &web], "why"),
        (&["ask", "is web well?"], "answer"),
        (&["generate", "redis"], "generated"),
        (&["backup", "list"], "backups"),
        (&["volume", "ls"], "volumes"),
        (&["operation", "ls"], "operations"),
        (&["env", "list"], "previews"),
        (&["notify", "test"], "notify"),
        (&["webhooks", "list"], "webhooks"),
        (&["history", &web], "history"),
        (&["outdated"], "outdated"),
        (&["df"], "df"),
        (&["export", &web], "export"),
        (&["events"], "result"),
        (&["logs", &web], "result"),
        (&["top", "--once"], "status"),
        (&["doctor"], "doctor"),
        (&["certs"], "certificates"),
        (&["bans", "ls"], "bans"),
        (&["version"], "version"),
        (&["context", "list"], "contexts"),
        (&["context", "use", "n1"], "context"),
        (&["secrets", "import", env.to_str().unwrap(), "-p", project], "change"),
        (&["secrets", "list", "-p", project], "secrets"),
        (&["secrets", "rotate", "-p", project], "change"),
        (&["secrets", "rm", "-y", "B", "-p", project], "change"),
        (&["token", "list"], "tokens"),
        (&["token", "create", "--join"], "join"),
        (&["snapshot", "save", "state.orca"], "snapshot"),
        (&["init"], "templates"),
        (&["init", "wasm"], "file"),
    ] {
        assert_eq!(last_line(&run_json(&node, &mut covered, arguments, ""))["type"], kind, "{arguments:?}");
    }
    assert_eq!(
        last_line(&run_json(&node, &mut covered, &["secrets", "set", "C", "-p", project], "value"))["type"],
        "change"
    );

    let token = last_line(&run_json(&node, &mut covered, &["token", "create", "ci", "--role", "deployer"], ""));
    assert_eq!(token["type"], "token");
    assert_eq!(
        last_line(&run_json(&node, &mut covered, &["token", "revoke", token["id"].as_str().unwrap()], ""))["type"],
        "change"
    );

    // `up` uses the running server. The first run changes the service, and the second finds nothing to do.
    let data = node.data_dir();
    let control = node.control_address().to_string();
    let up = ["up", second, "--data-dir", data.to_str().unwrap(), "--listen", &control];
    for outcome in ["done", "unchanged"] {
        let lines = run_json(&node, &mut covered, &up, "");
        let last = last_line(&lines);
        assert_eq!((&last["outcome"], &last["exit_code"]), (&outcome.into(), &0.into()), "{last}");
        let url = format!("http://web.test:{}/", node.proxy_address().port());
        assert_eq!(last["urls"], serde_json::json!({ &web: [url] }), "{last}");
        assert_eq!(lines.iter().filter(|line| line["type"] == "result").count(), 1, "{lines:?}");
        assert_eq!(lines[0]["type"], "plan", "{lines:?}");
    }
    assert_eq!(last_line(&run_json(&node, &mut covered, &["rm", "-y", &web], ""))["outcome"], "done");
    assert_eq!(last_line(&run_json(&node, &mut covered, &["rebalance"], ""))["outcome"], "unchanged");
    assert_eq!(last_line(&run_json(&node, &mut covered, &["drain", "n1"], ""))["type"], "node");
    assert_eq!(last_line(&run_json(&node, &mut covered, &["undrain", "n1"], ""))["type"], "change");

    // Every command in the help must have run above, or be in one of the lists of exceptions.
    let help = node.orca(&["help"]).assert_success().stdout;
    let groups = help.split("Commands:\n").skip(1).map(|group| group.split("\n\n").next().unwrap());
    let commands = groups.flat_map(str::lines).map(|line| line.split_whitespace().next().unwrap());
    let exceptions = [&WITHOUT_JSON[..], &TESTED_ELSEWHERE[..], &WITH_ENGINE[..]].concat();
    let missing: Vec<&str> = commands.filter(|name| !covered.contains(*name) && !exceptions.contains(name)).collect();
    assert!(missing.is_empty(), "this test does not know {missing:?}");

    for arguments in [&["completions", "bash"][..], &["exec", &web, "--", "x"], &["server"]] {
        node.orca(&[&["--json"], arguments].concat())
            .assert_exit_code(EXIT_INVALID_INPUT)
            .assert_stderr_contains(&["this command has no JSON output"]);
        let help = node.orca(&[arguments[0], "--help"]).assert_success().stdout;
        assert!(help.contains("--timeout") && !help.contains("--json"), "{help}");
    }
    assert!(node.orca(&["completions", "bash"]).assert_success().stdout.contains("orca"));
}

/// Checks the history, the export and the rollback preview of `web`, whose VERSION was 1 in v1, 2 in v2, and is 1 now.
fn check_revisions(node: &Node) {
    let web = node.qualified_name("web");
    let project = format!("{}/", node.project());
    let revisions = node.history("web")["revisions"].clone();
    assert_eq!(revisions[1]["compared_with"], 1);
    assert_eq!(revisions[1]["changes"], serde_json::json!(["env VERSION changed"]));

    // An export of the current revision plans no change, and an export of v2 does.
    for (arguments, plan_code) in
        [(&["export", &project][..], 0), (&["export", &web, "--revision", "v2"], EXIT_CHANGES)]
    {
        let file = node.write(&node.orca(arguments).assert_success().stdout);
        node.orca(&["plan", "--exit-code", "-f", file.to_str().unwrap()]).assert_exit_code(plan_code);
    }

    node.orca(&["rollback", &web, "--to", "v2", "--dry-run"])
        .assert_success()
        .assert_stdout_contains(&["to v2; its replicas are replaced", "env VERSION changed"]);
    assert_eq!(node.json(&["rollback", &project, "--dry-run"])["services"][0]["service"], *web);

    let refused = node.orca(&["rollback", &web, "--to", "v99"]).assert_exit_code(EXIT_NOT_FOUND);
    assert_eq!(
        node.orca(&["rollback", &web, "--to", "v99", "--dry-run"]).assert_exit_code(EXIT_NOT_FOUND).stderr,
        refused.stderr
    );
    assert_eq!(node.history("web")["revisions"], revisions);
}

fn last_line(lines: &[Value]) -> Value {
    lines.last().unwrap().clone()
}

/// Runs a command with `--json`, validates its lines, and adds the command to `covered`.
fn run_json(node: &Node, covered: &mut SortedSet<String>, arguments: &[&str], input: &str) -> Vec<Value> {
    covered.insert(arguments[0].to_owned());
    let output = node.orca_with_input(&[arguments, &["--json"]].concat(), input).assert_success();
    let lines = output.json_lines();
    assert!(!lines.is_empty(), "the command prints at least one line: {output}");
    for line in &lines {
        assert_eq!(line["schema"], 1, "{output}");
        assert!(line["type"].as_str().is_some_and(|kind| !kind.is_empty()), "{output}");
    }
    assert!(output.stderr.is_empty(), "nothing beside the JSON: {output}");
    lines
}

#[test]
fn logs_are_read_filtered_and_followed() {
    requires_docker!();
    let node = Node::start();
    let web = node.qualified_name("web");
    node.deploy(&format!("{}{}", probe_module_toml("web", "replicas = 2\n"), container_toml("box", "1", "")))
        .assert_success();
    node.get_body("web", "/log?early-one");
    wait_until("the line in the log", WAIT_TIMEOUT, || {
        read_logs(&node, &web, &[]).contains("early-one") && read_logs(&node, &web, &[]).contains("EARLY-ONE")
    });

    // Wait for the next full second, so that a date can separate the earlier lines from the later ones.
    let last_early_millis =
        node.json_lines(&["logs", &web]).iter().filter_map(|line| line["at"].as_u64()).max().unwrap();
    let (since, _) = wait_for("a second to pass", WAIT_TIMEOUT, || {
        let date = Command::new("date").args(["-u", "+%s %Y-%m-%dT%H:%M:%SZ"]).output().unwrap().stdout;
        let text = String::from_utf8(date).unwrap();
        let (seconds, date) = text.trim().split_once(' ').unwrap();
        (seconds.parse::<u64>().unwrap() * 1000 > last_early_millis).then(|| date.to_owned())
    });
    node.get_body("web", "/log?late-one");
    wait_until("the later line", WAIT_TIMEOUT, || read_logs(&node, &web, &[]).contains("late-one"));

    let late = read_logs(&node, &web, &["--since", &since]);
    assert!(late.contains("late-one") && !late.contains("early-one"), "since {since}: {late}");
    assert!(read_logs(&node, &web, &["--since", "10m"]).contains("early-one"));

    let found = read_logs(&node, &web, &["--grep", "EARLY"]);
    assert!(found.contains("EARLY-ONE") && !found.contains("early-one") && !found.contains("late"), "{found}");
    assert_eq!(read_logs(&node, &web, &["--tail", "1"]).lines().count(), 1);
    assert!(read_logs(&node, &web, &["--tail", "all", "--since", "2020-01-31"]).lines().count() > 1);

    let earlier =
        read_logs(&node, &web, &["-i", "-E", "^(early|late)-one$", "--since", "yesterday", "--until", &since]);
    assert!(earlier.lines().count() == 2 && earlier.contains("EARLY-ONE") && !earlier.contains("late"), "{earlier}");
    assert!(read_logs(&node, &web, &["--grep", "EARLY", "-C", "1"]).contains(" - early-one"));
    node.orca(&["logs", &web, "--grep", "early|late"]).assert_success().assert_stderr_contains(&["--regex"]);
    node.orca(&["logs", &web, "-E", "(early"])
        .assert_exit_code(EXIT_INVALID_INPUT)
        .assert_stderr_contains(&["unclosed group"]);

    let both = read_logs(&node, &web, &[&node.qualified_name("box")]);
    assert!(both.contains("web/r") && both.contains("box/r"), "{both}");
    wait_until("the request in the log", WAIT_TIMEOUT, || {
        read_logs(&node, &web, &["--requests", "--status", "2xx"]).contains(" /log 200 ")
    });

    let lines = node.json_lines(&["logs", &web]);
    assert_eq!(
        (&find_line(&lines, "early-one")["stream"], &find_line(&lines, "EARLY-ONE")["stream"]),
        (&"stdout".into(), &"stderr".into())
    );

    let replica = format!("r{}", find_line(&lines, "early-one")["replica"].as_u64().unwrap());
    assert!(read_logs(&node, &web, &["--replica", &replica]).contains("early-one"));
    assert!(node.orca(&["logs", &format!("{web}/{replica}")]).assert_success().stdout.contains("early-one"));

    // A followed log is filtered too. Each of its lines starts with the name of the replica.
    let mut follow = node.start_orca(&["logs", "-f", "--grep", "live", &web]);
    wait_until("a followed line", WAIT_TIMEOUT, || {
        node.get_body("web", "/log?live-line");
        follow.stdout().contains("live-line")
    });
    assert!(follow.is_running());

    let (replicas, _) = wait_for("lines of both replicas", WAIT_TIMEOUT, || {
        node.get_body("web", "/log?live-line");
        let text = follow.stdout();
        let replicas = text.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned);
        let replicas: SortedSet<String> = replicas.collect();
        (replicas.len() == 2).then_some(replicas)
    });
    eprintln!("both of {replicas:?} interleaved");
    follow.kill();
    assert!(!follow.wait().stdout.contains("late-one"));

    // The log of a container can be read, and followed after a restart.
    let container = node.orca(&["logs", "-t", &node.qualified_name("box")]).assert_success().stdout;
    assert!(container.contains("version 1 listening on http://"), "{container}");
    node.orca(&["restart", &node.qualified_name("box")]).assert_success();
    let mut restarted_follow = node.start_orca(&["logs", "-f", &node.qualified_name("box")]);
    wait_until("the log of the new container", WAIT_TIMEOUT, || restarted_follow.stdout().contains("listening"));
    restarted_follow.kill();
}

fn find_line(lines: &[Value], text: &str) -> Value {
    lines.iter().find(|line| line["text"] == text).unwrap_or_else(|| panic!("no {text}")).clone()
}

fn read_logs(node: &Node, web: &str, arguments: &[&str]) -> String {
    node.orca(&[&["logs", web], arguments].concat()).assert_success().stdout
}

/// Runs a command in its own 91x33 terminal.
fn in_terminal(node: &Node, arguments: &str) -> CommandOutput {
    let command = node.command();
    let mut script = Command::new("script");
    script.env_clear().envs(command.get_envs().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned()))));
    script.current_dir(node.directory()).env("TERM", "xterm").args(["--quiet", "--return", "--command"]);
    script.arg(format!("stty cols 91 rows 33; {} {arguments}", shell_quote(orca_binary()))).arg("/dev/null");
    RunningCommand::start(script, b"").wait()
}

#[test]
fn exec_forwards_input_output_exit_code_and_terminal() {
    requires_docker!();
    let node = Node::start();
    node.deploy(&format!(
        "{}{}",
        container_toml("web", "1", "[service.env]\nA = \"b c\"\n"),
        probe_module_toml("wasm", "")
    ))
    .assert_success();
    let web = node.qualified_name("web");
    assert_eq!(exec_test_app(&node, &web, &["echo", "a", "b"], "").assert_success().stdout, "a b\n");
    assert_eq!(exec_test_app(&node, &web, &["env", "A"], "").assert_success().stdout, "b c\n");
    assert_eq!(
        exec_test_app(&node, &web, &["cat"], "through and back\n").assert_success().stdout,
        "through and back\n"
    );

    let with_stderr = exec_test_app(&node, &web, &["complain", "oh"], "").assert_success();
    assert_eq!((with_stderr.stdout.as_str(), with_stderr.stderr.as_str()), ("", "oh\n"));
    // From here on, the exit codes are those of the command in the container.
    for code in [1, 7, 42, 255] {
        exec_test_app(&node, &web, &["exit", &code.to_string()], "").assert_exit_code(code);
    }
    assert_eq!(exec_test_app(&node, &web, &["size"], "").assert_success().stdout, "no terminal\n");

    let unprivileged = node.orca(&["exec", &web, "--user", "1234", "--", "/orca-test-app", "write", "/etc/hosts"]);
    unprivileged.assert_exit_code(1).assert_stderr_contains(&["Permission denied"]);

    let with_flags = node.orca(&["exec", "-it", "-e", "A=1=2", "-w", "/", &web, "./orca-test-app", "env", "A"]);
    assert_eq!(with_flags.assert_success().stdout.trim(), "1=2");

    let absent = node.orca(&["exec", &web, "--", "/no/such/program"]);
    eprintln!("{absent}");
    assert_eq!((absent.code, absent.stdout.as_str()), (127, ""), "a shell uses the same exit code: {absent}");
    assert!(absent.stderr.contains("/no/such/program"), "{absent}");

    let not_executable = node.orca(&["exec", &web, "--", "/etc"]);
    assert_eq!((not_executable.code, not_executable.stdout.as_str()), (126, ""), "{not_executable}");
    let module = node.orca(&["exec", &node.qualified_name("wasm"), "--", "sh"]);
    eprintln!("{module}");
    assert_ne!(module.code, 0);
    module.assert_stderr_contains(&["module"]);

    let exited = in_terminal(&node, &format!("exec {web} -- /orca-test-app exit 5"));
    assert_eq!(exited.code, 5, "{exited}");
    let size = in_terminal(&node, &format!("exec {web} -- /orca-test-app size"));
    assert!(size.stdout.contains("91x33"), "{size}");

    let without_terminal = in_terminal(&node, &format!("exec -T {web} -- /orca-test-app size"));
    assert!(without_terminal.stdout.contains("no terminal"), "{without_terminal}");
    let events = node.json_lines(&["events", &web]);
    assert!(
        events.iter().any(|event| event["kind"] == "executed" && event["actor"].to_string().contains("admin")),
        "{events:?}"
    );
}

fn exec_test_app(node: &Node, web: &str, command: &[&str], input: &str) -> CommandOutput {
    let all = [&["exec", web, "--", "/orca-test-app"], command].concat();
    node.orca_with_input(&all, input)
}

#[test]
#[ignore = "full tier"]
fn an_exec_command_is_stopped_when_its_client_disconnects() {
    requires_docker!();
    let node = Node::start();
    node.deploy(&container_toml("web", "1", "")).assert_success();
    let web = node.qualified_name("web");
    let ids = container_ids(&node, "web");

    // The command neither reads nor prints, so it cannot detect the disconnect itself.
    let mut client = node.start_orca(&["exec", &web, "--", "/orca-test-app", "sleep", "600000"]);
    wait_until("the command to run", WAIT_TIMEOUT, || is_sleep_running(&ids[0]));
    client.kill();
    client.wait();
    wait_until("the command's end", WAIT_TIMEOUT, || !is_sleep_running(&ids[0]));
}

fn is_sleep_running(container_id: &str) -> bool {
    docker(&["top", container_id]).contains("sleep 600000")
}

#[test]
fn every_change_is_an_event_with_its_actor() {
    let node = Node::start();
    let mut follow = node.start_orca(&["events", "-f", "--json"]);
    node.deploy(&probe_module_toml("web", "")).assert_success();
    node.orca(&["scale", &node.qualified_name("web"), "2"]).assert_success();
    node.set_secret("A", "1");
    let created = node.json(&["token", "create", "robot", "--role", "deployer"]);
    let robot = created["token"].as_str().unwrap();
    let path = format!("/api/v1/services/{}/web/scale", node.project());
    assert_eq!(node.api_as(robot, "POST", &path, "{\"replicas\": 3}").status, 200);

    node.orca(&["rm", "-y", &node.qualified_name("web")]).assert_success();
    let expected_kinds = ["deployed", "scaled", "secret_set", "token_created", "rollout_done", "service_removed"];
    wait_until("all events in the followed stream", WAIT_TIMEOUT, || {
        let seen = event_kinds(&parse_json_lines(&follow.stdout()));
        expected_kinds.iter().all(|kind| seen.contains(*kind))
    });

    follow.kill();
    let all = node.json_lines(&["events", "-n", "1000"]);
    assert!(
        has_event(&all, "admin", "scaled")
            && has_event(&all, "robot", "scaled")
            && has_event(&all, "orca", "rollout_done"),
        "{all:?}"
    );
    assert!(all.iter().filter(|event| event["kind"] == "scaled").all(|event| event["source"].is_string()), "{all:?}");

    let of_other_project = node.json_lines(&["events", "-p", "nowhere"]);
    assert_eq!(of_other_project.iter().filter(|line| line["type"] == "event").count(), 0);
    assert_eq!(node.json_lines(&["events", "-n", "2"]).iter().filter(|line| line["type"] == "event").count(), 2);
}

fn has_event(events: &[Value], actor: &str, kind: &str) -> bool {
    events.iter().any(|event| event["kind"] == kind && event["actor"].to_string().contains(actor))
}

fn parse_json_lines(text: &str) -> Vec<Value> {
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn event_kinds(lines: &[Value]) -> SortedSet<String> {
    lines.iter().filter_map(|line| line["kind"].as_str().map(str::to_owned)).collect()
}

#[test]
fn the_http_api_offers_the_operations_of_the_command_line() {
    let node = Node::start();
    let request_without_token =
        |method, path, fields: &[(&str, &str)]| request(node.control_address(), method, path, fields, b"").unwrap();
    assert_eq!(request_without_token("GET", "/api/v1/health", &[]).status, 200);
    assert_eq!(request_without_token("GET", "/api/v1/openapi.json", &[]).status, 200);

    for path in ["/api/v1/status", "/metrics", "/api/v1/secrets", "/api/v1/tokens"] {
        let response = request_without_token("GET", path, &[]);
        assert_eq!(response.status, 401, "{path}: {response:?}");
        assert!(response.head.to_lowercase().contains("application/problem+json"), "{response:?}");
    }
    assert_eq!(request_without_token("GET", "/api/v1/status", &[("authorization", "Bearer orca1.a.b.c")]).status, 401);

    // The API refuses a file that names a module by its local path. The command line uploads the module first.
    let module_path = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/probe.wasm");
    let file = format!("project = \"{}\"\n{}", node.project(), module_toml("web", &module_path, ""));
    let project = format!("/api/v1/projects/{}", node.project());
    let refused = node.api("PUT", &project, &file);
    assert!((400..500).contains(&refused.status), "a module is not a path on the server: {refused:?}");

    node.deploy(&probe_module_toml("web", "")).assert_success();
    let service = format!("/api/v1/services/{}/web", node.project());
    assert_eq!(node.api("GET", &service, "").json()["state"], "running");
    assert_eq!(node.api("POST", &format!("{service}/scale"), "{\"replicas\": 2}").status, 200);
    wait_until("two replicas", WAIT_TIMEOUT, || node.api("GET", &service, "").json()["ready"] == 2);
    assert_eq!(node.api("POST", &format!("{service}/scale"), "{\"replicas\": 2, \"x\": 1}").status, 400);
    assert_eq!(node.api("GET", "/api/v1/services/no/where", "").status, 404);
    assert_eq!(node.api("POST", &format!("{service}/promote"), "").status, 409);

    let bad = node.api("PUT", &project, "[[service]]\nname = \"web\"\nimge = \"a\"\n");
    assert_eq!(bad.status, 400, "{bad:?}");
    assert!(bad.json()["errors"].as_array().is_some_and(|errors| !errors.is_empty()), "{bad:?}");

    let viewer = node.json(&["token", "create", "eyes", "--role", "viewer"])["token"].as_str().unwrap().to_owned();
    assert_eq!(node.api_as(&viewer, "GET", &service, "").status, 200);
    assert_eq!(node.api_as(&viewer, "POST", &format!("{service}/stop"), "").status, 403);
    assert_eq!(node.api_as(&viewer, "GET", "/metrics", "").status, 200);
    assert_eq!(node.api("DELETE", &service, "").status, 200);
    wait_until("the service to be removed", WAIT_TIMEOUT, || node.api("GET", &service, "").status == 404);
}

#[test]
fn a_server_on_all_addresses_serves_plain_http_only_on_loopback_and_reports_its_labels() {
    let node = Node::prepare(NodeSetup::default());
    let data = node.data_dir();
    let data = data.to_str().unwrap();
    let proxy = node.proxy_address().to_string();
    let mut server = node.start_orca(&[
        "server",
        "--data-dir",
        data,
        "--http",
        &proxy,
        "--listen",
        "0.0.0.0:0",
        "--label",
        "zone=eu-1",
    ]);

    // The system chooses the port, so the address is read from the log.
    let (http, _) = wait_for("the address of the API", WAIT_TIMEOUT, || {
        assert!(server.is_running(), "the process exited: {}", server.stderr());
        let log = server.stderr();
        let started =
            log.lines().find(|line| line.contains("control node started") && line.contains("quic=0.0.0.0:"))?;
        started.split_whitespace().find_map(|word| word.strip_prefix("http="))?.parse::<SocketAddr>().ok()
    });
    assert_eq!(http.ip(), IpAddr::from([127, 0, 0, 1]));

    // The status is 503 until a leader is elected.
    wait_until("the server to be healthy", WAIT_TIMEOUT, || {
        request(http, "GET", "/api/v1/health", &[], b"").unwrap().status == 200
    });
    wait_until("the token file", WAIT_TIMEOUT, || node.token_file().exists());

    // A service that requires the node's label runs. For one that requires another label, `orca why` names the fix.
    let placement = "[service.placement]\nlabels = { zone = \"eu-1\" }\n";
    node.deploy(&probe_module_toml("here", placement)).assert_success();
    let nodes = node.orca(&["nodes"]).assert_success();
    assert!(nodes.stdout.contains("zone=eu-1"), "{nodes}");

    let elsewhere = probe_module_toml("elsewhere", &placement.replace("eu-1", "us-1"));
    let pending = node
        .deploy_with(&format!("{}{elsewhere}", probe_module_toml("here", placement)), &["--detach"])
        .assert_success();
    eprintln!("{pending}");
    let name = node.qualified_name("elsewhere");
    let hints = ["no node has the label zone = `us-1`", "`orca server --label zone=us-1`"];
    wait_until("the cause in `orca why`", WAIT_TIMEOUT, || {
        let why = node.orca(&["why", &name]);
        hints.iter().all(|hint| why.stdout.contains(hint))
    });

    let refused = node.orca(&["server", "--data-dir", data, "--label", "zone"]).assert_exit_code(EXIT_INVALID_INPUT);
    refused.assert_stderr_contains(&["`zone` is not a label", "KEY=VALUE"]);
    signal(server.id(), "TERM");
    server.wait().assert_success();
}

#[test]
fn up_starts_a_server_and_deploys_the_example() {
    let node = Node::prepare(NodeSetup::default());
    let hello = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/hello");
    let data = node.data_dir();
    let proxy = node.proxy_address().to_string();
    let control = node.control_address().to_string();
    let hello = hello.to_str().unwrap();
    let data = data.to_str().unwrap();
    let mut up = node.start_orca(&["up", hello, "--data-dir", data, "--http", &proxy, "--listen", &control]);
    let elapsed = wait_until("the example to respond", UP_TIME_MAX, || {
        assert!(up.is_running(), "the process exited: {}", up.stderr());
        let response = TcpStream::connect(node.proxy_address()).ok().and_then(|_| node.get("any", "/").ok());
        response.is_some_and(|response| response.status == 200)
    });
    eprintln!("answered {elapsed:.2?} after its start");
    let url = format!("  web                  http://localhost:{}/\n", node.proxy_address().port());
    wait_until("the URL", WAIT_TIMEOUT, || up.stdout().contains(&url));
    wait_until("the status", WAIT_TIMEOUT, || up.stdout().contains("1 node, 1 service"));
    assert!(!up.stdout().contains("  checked  "), "{}", up.stdout());
    assert!(node.get("any", "/").unwrap().body.contains("Hello from Orca"));

    // A second `up` with the same data directory deploys to the first server, and prints the same URL.
    let server_options = ["--no-follow", "--data-dir", data, "--http", &proxy, "--listen", &control];
    let again = node.orca(&[&["up", hello], &server_options[..]].concat()).assert_success();
    let again = again.assert_stderr_contains(&["a server is already running at"]);
    assert!(again.stdout.ends_with(&url) && !again.stderr.contains("http://"), "{again}");

    // This works at any listen address of the first server.
    let elsewhere = node.orca(&["up", hello, "--no-follow", "--data-dir", data]).assert_success();
    elsewhere.assert_stderr_contains(&["a server is already running at", &control]);

    // This project has the same route as the example. Its deploy is refused, so no secret is generated for it.
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/probe.wasm");
    let conflicting = format!(
        "project = \"taker\"\n[[service]]\nname = \"web\"\nmodule = \"{}\"\nroutes = [\"/*\"]\n\
         env = {{ A = \"${{secrets.A}}\" }}\n",
        fixture.display()
    );
    let conflicting = node.write(&conflicting);
    let refused = node
        .orca(&[&["up", conflicting.to_str().unwrap(), "--generate-secrets"], &server_options[..]].concat())
        .assert_exit_code(EXIT_INVALID_INPUT);
    refused.assert_stderr_contains(&[
        "`/*` is already routed to `hello/web`",
        "service.toml:5",
        "^^^^",
        "needs secret A",
        "2 problems",
    ]);
    assert_eq!(node.json(&["secrets", "list"])["secrets"], Value::Array(Vec::new()));

    signal(up.id(), "INT");
    let output = up.wait().assert_success();
    eprintln!("{output}");
    assert!(!output.stderr.contains("WARN"), "the first lines are for a newcomer: {output}");

    // The address recorded by a killed server may now belong to another cluster's server.
    let other = Node::start();
    let address_file = Path::new(data).join("address");
    assert!(!address_file.exists(), "the server removes its address file when it stops");
    std::fs::write(&address_file, other.control_address().to_string()).unwrap();
    let mut up = node.start_orca(&["up", hello, "--data-dir", data, "--http", &proxy, "--listen", &control]);
    wait_until("the example to respond again", UP_TIME_MAX, || {
        assert!(up.is_running(), "the process exited: {}", up.stderr());
        up.stdout().contains(&url)
    });
    assert!(!up.stderr().contains("a server is already running at"), "{}", up.stderr());
    assert_eq!(std::fs::read_to_string(&address_file).unwrap().trim(), control);

    signal(up.id(), "INT");
    up.wait().assert_success();
}

#[test]
fn commands_act_on_a_whole_project() {
    let node = Node::start();
    let web = node.qualified_name("web");
    let api = node.qualified_name("api");
    let project = format!("{}/", node.project());
    node.deploy(&format!("{}{}", probe_module_toml("web", ""), probe_module_toml("api", ""))).assert_success();
    let shown = node.json(&["status", &project]);
    assert_eq!(shown["services"].as_array().unwrap().len(), 2, "{shown}");

    let why = node.orca(&["why", &project]).assert_success();
    assert!(why.stdout.contains(&web) && why.stdout.contains(&api), "{why}");
    node.get_body("web", "/log?from-web");
    node.get_body("api", "/log?from-api");
    wait_until("the lines of both", WAIT_TIMEOUT, || {
        let logs = node.orca(&["logs", &project]).assert_success().stdout;
        has_log_line(&logs, "web") && has_log_line(&logs, "api")
    });

    let stopped = node.orca(&["stop", &project]).assert_success();
    assert!(stopped.stdout.contains(&format!("{web}: Stopped")), "{stopped}");
    assert_eq!((service_state(&node, "web"), service_state(&node, "api")), ("stopped".into(), "stopped".into()));

    // The slash is optional if no service has that name.
    node.orca(&["start", node.project()]).assert_success();
    assert_eq!((service_state(&node, "web"), service_state(&node, "api")), ("running".into(), "running".into()));
    let restarted = node.json_lines(&["restart", &project]).pop().unwrap();
    assert_eq!((&restarted["outcome"], restarted["services"].as_array().unwrap().len()), (&"done".into(), 2));

    node.orca(&["scale", &project, "2"])
        .assert_exit_code(EXIT_INVALID_INPUT)
        .assert_stderr_contains(&["is a whole project", &web]);
    node.orca(&["rm", &project]).assert_exit_code(EXIT_INVALID_INPUT).assert_stderr_contains(&["pass -y", &web, &api]);
    let planned = node.json(&["rm", &project, "--dry-run"]);
    assert_eq!(planned["services"], serde_json::json!([api, web]), "{planned}");

    node.orca(&["rm", &project, "-y"]).assert_success();
    for arguments in [&["status"][..], &["logs"], &["why"], &["rm", "-y"]] {
        node.orca(&[arguments, &[project.as_str()]].concat()).assert_exit_code(EXIT_NOT_FOUND);
    }
}

fn service_state(node: &Node, service: &str) -> Value {
    node.status(service)["state"].clone()
}

/// Whether a replica of the service, such as `web/r1`, has logged `from-SERVICE`.
fn has_log_line(logs: &str, service: &str) -> bool {
    logs.lines().any(|line| line.starts_with(&format!("{service}/r")) && line.ends_with(&format!("from-{service}")))
}

#[test]
fn settings_that_revoke_access_of_a_running_service_name_it_and_need_confirmation() {
    requires_docker!();
    let node = Node::start();
    let web = node.qualified_name("web");
    let share = node.directory().join("share");
    std::fs::create_dir(&share).unwrap();
    let share = std::fs::canonicalize(share).unwrap();
    let share = share.to_str().unwrap();
    let volume = format!("[[service.volume]]\nhost = \"{share}\"\npath = \"/share\"\n");
    let file = node.write(&container_toml("web", "1", &volume));
    let file = file.to_str().unwrap();

    // The error shows the position in the file and the fix.
    node.orca(&["plan", "-f", file]).assert_exit_code(EXIT_UNAUTHORISED).assert_stderr_contains(&[
        "cluster does not allow",
        "^^^^",
        share,
        "allow_host",
    ]);

    // Once the settings allow the directory, the service can be deployed.
    let settings_path = node.directory().join("cluster.toml");
    let settings = settings_path.to_str().unwrap();
    write_allowed_hosts(&settings_path, &format!("\"{share}\""));
    node.orca(&["deploy", "-f", settings]).assert_success();
    node.orca(&["deploy", "-f", file]).assert_success();

    // New settings allow only another directory. They need confirmation, and the running service is not stopped.
    write_allowed_hosts(&settings_path, &format!("\"{}\"", node.directory().join("other").display()));
    let planned = node.orca(&["plan", "-f", settings]).assert_success();
    assert!(planned.stderr.contains(&format!("{web} ({share})")), "{planned}");

    node.orca(&["deploy", "-f", settings])
        .assert_exit_code(EXIT_INVALID_INPUT)
        .assert_stderr_contains(&[&web, share, "pass -y"]);
    node.orca(&["deploy", "-f", file]).assert_success();
    node.orca(&["deploy", "-y", "-f", settings]).assert_success();
    assert_eq!(node.status("web")["state"], "running");

    // A setting that no cluster can allow is reported before anything is sent.
    let forbidden = node.write(&container_toml("web", "1", &volume.replace(share, "/etc/shadow")));
    node.orca(&["plan", "-f", forbidden.to_str().unwrap()])
        .assert_exit_code(EXIT_INVALID_INPUT)
        .assert_stderr_contains(&["`/etc/shadow` cannot be mounted", "/srv/NAME"]);
}

fn write_allowed_hosts(settings_path: &Path, paths: &str) {
    std::fs::write(settings_path, format!("[policy]\nallow_host = [{paths}]\n")).unwrap();
}

#[test]
fn input_meant_for_other_tools_is_refused_with_the_orca_equivalent() {
    let node = Node::prepare(NodeSetup::default());
    let manifest = node.directory().join("web.yml");
    std::fs::write(&manifest, "apiVersion: v1\nkind: Service\n").unwrap();
    let manifest = manifest.to_str().unwrap();
    for arguments in [&["deploy", "-f", manifest][..], &["plan", "-f", manifest], &["up", manifest]] {
        node.orca(arguments)
            .assert_exit_code(EXIT_INVALID_INPUT)
            .assert_stderr_contains(&["is a Kubernetes manifest (YAML); Orca reads TOML", "orca init web"]);
    }

    node.orca(&["teardown"]).assert_exit_code(EXIT_INVALID_INPUT).assert_stderr_contains(&["orca rm PROJECT/"]);
    let json = node.orca(&["teardown", "--json"]).assert_exit_code(EXIT_INVALID_INPUT);
    let error: Value = serde_json::from_str(json.stderr.trim()).unwrap_or_else(|error| panic!("{error}: {json}"));
    assert_eq!(error["error"]["code"], "input", "{error}");

    // A secret that is passed as an argument is refused, and the error does not repeat it.
    for arguments in
        [&["set", "KEY", "hunter2"][..], &["set", "KEY=hunter2"], &["set", "hunter2!"], &["import", "KEY=hunter2"]]
    {
        let refused = node.orca(&[&["secrets"], arguments].concat()).assert_exit_code(EXIT_INVALID_INPUT);
        assert!(!refused.stderr.contains("hunter2") && refused.stderr.contains("orca secrets set "), "{refused}");
    }
}

#[test]
fn an_interrupted_up_does_not_claim_that_the_deploy_continues() {
    let node = Node::prepare(NodeSetup::default());
    let data = node.data_dir();
    let proxy = node.proxy_address().to_string();
    let control = node.control_address().to_string();
    // The service never becomes ready, so the deploy is still in progress when the signal arrives.
    let failing_probe = "readiness = { path = \"/trap\", interval_secs = 1 }\n";
    let file = node.write(&probe_module_toml("web", failing_probe));
    let data = data.to_str().unwrap();
    let server = ["--data-dir", data, "--http", &proxy, "--listen", &control];
    let up = node.start_orca(&[&["up", file.to_str().unwrap(), "--json"], &server[..]].concat());
    wait_until("the deploy", UP_TIME_MAX, || up.stdout().contains("\"progress\""));

    signal(up.id(), "INT");
    let output = up.wait().assert_exit_code(EXIT_INTERRUPTED);
    let last = output.json_lines().pop().unwrap();
    assert_eq!((&last["type"], &last["outcome"]), (&"result".into(), &"interrupted".into()), "{output}");
    assert!(!output.stderr.contains("continues in the background"), "{output}");
}

#[test]
fn up_reports_immediately_that_containers_need_docker() {
    let missing_engine = ("DOCKER_HOST".to_owned(), "unix:///nonexistent/docker.sock".to_owned());
    let node = Node::prepare(NodeSetup { env: vec![missing_engine], ..NodeSetup::default() });
    let data = node.data_dir();
    let proxy = node.proxy_address().to_string();
    let control = node.control_address().to_string();
    let file = node.write(&format!("{}{}", container_toml("web", "1", ""), probe_module_toml("wasm", "")));
    let file = file.to_str().unwrap();
    let data = data.to_str().unwrap();
    let refused = node
        .orca(&["up", file, "--data-dir", data, "--http", &proxy, "--listen", &control])
        .assert_exit_code(EXIT_GENERAL);
    eprintln!("{refused}");
    assert!(refused.elapsed < UP_TIME_MAX, "{refused}");

    let container = format!("{} is a container", node.qualified_name("web"));
    refused.assert_stderr_contains(&[
        "no Docker engine is reachable",
        &container,
        "/nonexistent/docker.sock",
        "apt-get install docker.io",
    ]);
}

#[test]
fn the_doctor_checks_the_engine_that_a_server_would_use() {
    let missing_engine = ("DOCKER_HOST".to_owned(), "unix:///nonexistent/docker.sock".to_owned());
    let node = Node::prepare(NodeSetup { env: vec![missing_engine], ..NodeSetup::default() });
    let found = node.orca(&["doctor"]).assert_exit_code(EXIT_GENERAL);
    assert!(found.stdout.contains("/nonexistent/docker.sock"), "{found}");
}

#[test]
fn a_machine_that_runs_only_modules_is_healthy_without_docker() {
    let missing_engine = ("DOCKER_HOST".to_owned(), "unix:///nonexistent/docker.sock".to_owned());
    let node = Node::start_with(NodeSetup { env: vec![missing_engine], ..NodeSetup::default() });
    node.deploy(&probe_module_toml("web", "")).assert_success();
    let healthy = node.orca(&["doctor"]);
    assert!(healthy.stdout.contains("– docker  no Docker engine answers; modules run without one"), "{healthy}");
    assert!(!healthy.stdout.contains("docker  no Docker engine answers, but containers"), "{healthy}");
    healthy.assert_success();
    node.deploy_with(&container_toml("box", "1", ""), &["--detach"]).assert_success();
    let unhealthy = node.orca(&["doctor"]).assert_exit_code(EXIT_GENERAL);
    assert!(unhealthy.stdout.contains("docker  no Docker engine answers, but containers need one"), "{unhealthy}");
}

#[test]
fn a_failed_deploy_fails_again_and_reports_the_root_cause_first() {
    let node = Node::start();
    let short_timeout = "[service.deploy]\nready_timeout_secs = 2\n";
    // `db` never becomes ready, and `api` fails only because it depends on `db`.
    let services = format!(
        "{}{}",
        probe_module_toml("api", &format!("depends_on = [\"db\"]\n{short_timeout}")),
        probe_module_toml("db", &format!("readiness = {{ path = \"/trap\", interval_secs = 1 }}\n{short_timeout}")),
    );
    let api = node.qualified_name("api");
    let db = node.qualified_name("db");
    let failed = node.deploy(&services).assert_exit_code(EXIT_DEGRADED);
    eprintln!("{failed}");
    let failed =
        failed.assert_stderr_contains(&[&format!("{db}: failed\n"), &format!("{api}: failed\n"), "exit code 8"]);
    assert!(error_position(&failed, &db) < error_position(&failed, &api), "{failed}");

    // Nothing has changed, and nothing serves.
    let again = node.deploy(&services).assert_exit_code(EXIT_DEGRADED);
    eprintln!("{again}");
    again.assert_stderr_contains(&[&format!("error: {db} "), &format!("error: {api} ")]);
    let result = node.deploy_with(&services, &["--json"]).assert_exit_code(EXIT_DEGRADED).json_lines().pop().unwrap();
    assert_eq!(result["exit_code"], EXIT_DEGRADED, "{result}");
    assert!(result["services"].as_array().unwrap().iter().all(|service| service["error"].is_object()), "{result}");

    // A stopped service is in its desired state, and the output notes that it is not running.
    node.orca(&["stop", &db]).assert_success();
    let stopped = node.deploy(&probe_module_toml("db", "")).assert_success();
    assert!(stopped.stdout.contains("The service is stopped"), "{stopped}");
}

fn error_position(failed: &CommandOutput, name: &str) -> usize {
    failed.stderr.find(&format!("error: {name} ")).unwrap_or_else(|| panic!("{name}: {failed}"))
}

#[test]
fn logs_of_an_unknown_replica_are_not_found() {
    let node = Node::start();
    node.deploy(&probe_module_toml("web", "")).assert_success();
    for arguments in [&["logs"][..], &["logs", "-f"]] {
        let unknown = format!("{}/r999", node.qualified_name("web"));
        node.orca(&[arguments, &[unknown.as_str()]].concat())
            .assert_exit_code(EXIT_NOT_FOUND)
            .assert_stderr_contains(&["r999", "orca history"]);
    }
}

#[test]
#[ignore = "full tier"]
fn an_invalid_context_is_not_saved() {
    fn add(node: &Node, name: &str, token: &str, extra: &[&str]) -> CommandOutput {
        let address = node.control_address().to_string();
        node.orca_with_input(&[&["context", "add", name, "--address", &address], extra].concat(), token)
    }
    let mut node = Node::start();
    let other = Node::start();
    let good = create_viewer_token(&node, "good");
    let revoked = create_viewer_token(&node, "revoked");
    node.orca(&["token", "revoke", revoked["id"].as_str().unwrap()]).assert_success();
    let [good, revoked] = [&good, &revoked].map(|created| created["token"].as_str().unwrap());

    add(&node, "prod", good, &[]).assert_success();
    add(&node, "prod", good, &[]).assert_exit_code(EXIT_CONFLICT).assert_stderr_contains(&["--replace"]);
    add(&node, "prod", revoked, &["--replace"])
        .assert_exit_code(EXIT_UNAUTHORISED)
        .assert_stderr_contains(&["`prod` was not added"]);
    add(&node, "strange", other.token(), &[])
        .assert_exit_code(EXIT_UNREACHABLE)
        .assert_stderr_contains(&["cannot be trusted", "`strange` was not added"]);
    node.orca(&["status"]).assert_success();
    assert_eq!(list_contexts(&node), "n1 false, prod true");

    // A server that is down may come back.
    node.terminate();
    add(&node, "later", good, &[])
        .assert_success()
        .assert_stderr_contains(&["`later` was added, but", "orca context use later"]);
    assert_eq!(list_contexts(&node), "later false, n1 false, prod true");
}

fn create_viewer_token(node: &Node, name: &str) -> Value {
    node.json(&["token", "create", name, "--role", "viewer"])
}

/// The name of each context and whether it is the current one, as in `n1 false, prod true`.
fn list_contexts(node: &Node) -> String {
    let contexts = node.json(&["context", "list"])["contexts"].as_array().unwrap().clone();
    let describe = |context: &Value| format!("{} {}", context["name"].as_str().unwrap(), context["current"]);
    contexts.iter().map(describe).collect::<Vec<_>>().join(", ")
}

#[test]
fn services_that_are_missing_from_the_files_are_reported_and_kept() {
    let node = Node::start();
    let web = node.qualified_name("web");
    let old = node.qualified_name("old");
    node.deploy(&format!("{}{}", probe_module_toml("web", ""), probe_module_toml("old", ""))).assert_success();
    let file = node.write(&probe_module_toml("web", ""));
    let file = file.to_str().unwrap();
    let notice = format!("not in the files, left unchanged: {old} (`orca deploy --prune` removes it)");
    node.orca(&["plan", "-f", file]).assert_success().assert_stderr_contains(&[&notice]);
    node.orca(&["deploy", "-f", file]).assert_success().assert_stderr_contains(&[&notice]);
    node.deploy(&probe_module_toml("web", "[service.env]\nVERSION = \"2\"\n"))
        .assert_success()
        .assert_stderr_contains(&[&notice]);
    let unlisted = serde_json::json!([old]);
    assert_eq!(node.json(&["plan", "-f", file])["unlisted"], unlisted);
    assert_eq!(node.json_lines(&["deploy", "-f", file])[0]["unlisted"], unlisted);

    // Selecting services from the files implies nothing about the others, and removed services do not remain.
    let selected = node.orca(&["plan", "-f", file, &web]).assert_success();
    assert!(!selected.stderr.contains("not in the files"), "{selected}");
    let pruned = node.orca(&["plan", "-f", file, "--prune"]).assert_success();
    assert!(!pruned.stderr.contains("left unchanged") && pruned.stdout.contains(&format!("- {old}")), "{pruned}");
}
