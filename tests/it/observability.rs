//! The export of logs, events and notifications, and the Prometheus metrics.
//!
//! A [`Collector`] is a mock HTTP server that stores what it receives, as an OTLP or Loki endpoint or as a webhook. The
//! services log on request. For `/log?hello`, the probe module writes `hello` to standard output and `HELLO` to
//! standard error. For `/say?N,BYTES`, the test container writes N numbered lines of that size.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;

use orca_model::collections::SortedMap;
use serde_json::Value;

use crate::support::{
    Collector, LogRecord, Node, WAIT_TIMEOUT, container_toml, probe_module_toml, requires_docker, signal, wait_until,
};

/// The rejection status with which a collector accepts requests again.
const ACCEPT_ALL: u16 = 0;
/// The start of the log line that reports a gap of unknown size.
const GAP_NOTICE: &str = "an unknown number of lines were lost between ";

#[track_caller]
fn put_settings(node: &Node, settings: &str) {
    let response = node.api("PUT", "/api/v1/settings?remove_settings=true", settings);
    assert_eq!(response.status, 200, "{}", response.body);
}

/// The numbers in a service's log lines: `line 7 xxx` is 7.
fn numbers(records: &[LogRecord]) -> Vec<u64> {
    records.iter().filter_map(line_number).collect()
}

fn line_number(record: &LogRecord) -> Option<u64> {
    record.text.strip_prefix("line ")?.split(' ').next()?.parse().ok()
}

#[test]
fn module_logs_and_events_are_exported_once_to_both_kinds_of_collector() {
    let otlp = Collector::start();
    let loki = Collector::start();
    let mut node = Node::start();
    node.deploy(&probe_module_toml("web", "")).assert_success();
    node.get_body("web", "/log?before");
    node.orca_with_input(&["secrets", "set", "TENANT"], "shop-7").assert_success();
    put_settings(
        &node,
        &format!(
            "[observability]\notlp_endpoint = \"http://{}\"\nloki_endpoint = \"http://{}\"\n\
             headers = {{ X-Scope-OrgID = \"${{secrets.TENANT}}\" }}\n",
            otlp.address, loki.address
        ),
    );
    wait_until("both collectors known to the node", WAIT_TIMEOUT, || collectors(&node).len() == 2);

    node.get_body("web", "/log?hello");
    node.get_body("web", "/log?hello");
    for collector in [&otlp, &loki] {
        wait_until("four lines", WAIT_TIMEOUT, || workload_lines(collector).len() >= 4);
        let texts: Vec<_> = workload_lines(collector).into_iter().map(|record| record.text).collect();
        assert_eq!(texts.iter().filter(|text| *text == "hello").count(), 2, "{texts:?}");
        assert_eq!(texts.iter().filter(|text| *text == "HELLO").count(), 2, "{texts:?}");
        assert_eq!(texts.len(), 4, "no line from before the export was enabled: {texts:?}");
        let (_, head, _) = &collector.requests()[0];
        assert!(head.to_lowercase().contains("x-scope-orgid: shop-7"), "{head}");
    }

    let project = node.project();
    assert_eq!(
        stderr_line_labels(workload_lines(&loki)),
        label_map([("project", project), ("service", "web"), ("replica", "r1"), ("node", "n1"), ("stream", "stderr")])
    );
    assert_eq!(
        stderr_line_labels(workload_lines(&otlp)),
        label_map([
            ("service.namespace", project),
            ("service.name", "web"),
            ("service.instance.id", "r1"),
            ("host.name", "n1"),
            ("log.iostream", "stderr"),
        ])
    );

    // A restart neither loses a line nor repeats one whose acknowledgement was saved, so wait until the node has saved
    // its position for both collectors.
    wait_until("the acknowledged position in the node's progress file", WAIT_TIMEOUT, || {
        saved_position_count(&node, &otlp) == 2
    });

    node.terminate();
    node.boot();
    wait_until("the module again", WAIT_TIMEOUT, || {
        node.get("web", "/log?again").is_ok_and(|response| response.status == 200)
    });

    node.orca_with_input(&["secrets", "set", "OTHER"], "x").assert_success();
    for collector in [&otlp, &loki] {
        wait_until("the line after the restart", WAIT_TIMEOUT, || has_record(collector, "AGAIN"));
        wait_until("the event", WAIT_TIMEOUT, || has_record(collector, "secret OTHER set"));
        assert_eq!(workload_lines(collector).iter().filter(|record| record.text == "hello").count(), 2);
    }
}

#[test]
#[ignore = "full tier"]
fn a_rejected_line_costs_only_itself_and_a_rejected_token_costs_no_line() {
    // Both collectors always reject the line `POISON`. At first, Loki also rejects every request as unauthorized.
    let otlp = Collector::start();
    otlp.reject_text("POISON", 500);
    let loki = Collector::start();
    loki.reject_text("POISON", 400);
    loki.set_rejection_status(401);

    let node = Node::start();
    node.deploy(&probe_module_toml("web", "")).assert_success();
    let endpoints =
        format!("otlp_endpoint = \"http://{}\"\nloki_endpoint = \"http://{}\"\n", otlp.address, loki.address);
    put_settings(&node, &format!("[observability]\n{endpoints}"));
    wait_until("both collectors known to the node", WAIT_TIMEOUT, || collectors(&node).len() == 2);

    for word in ["first", "poison", "last"] {
        node.get_body("web", &format!("/log?{word}"));
    }
    wait_until("the report of the rejected token", WAIT_TIMEOUT, || {
        collectors(&node)
            .iter()
            .any(|status| status["fault"].as_str().is_some_and(|fault| fault.contains("401 Unauthorized")))
    });
    loki.set_rejection_status(ACCEPT_ALL);

    for collector in [&otlp, &loki] {
        wait_until("the last line and the report of the loss", WAIT_TIMEOUT, || {
            ["last", "LAST", "1 line was lost"].iter().all(|text| has_record(collector, text))
        });

        // The service's lines are single words, unlike Orca's own messages.
        let records = collector.records().into_iter().filter(|record| !record.text.contains(' '));
        let mut words: Vec<String> = records.map(|record| record.text).collect();
        words.sort();
        assert_eq!(words, ["FIRST", "LAST", "first", "last", "poison"]);

        let (_, head, _) = &collector.requests()[0];
        assert!(head.contains("user-agent: orca/"));
    }
}

/// The number of positions in the node's progress file that are at the last line that `collector` has received. The
/// file has positions for each collector. A position is a time in milliseconds and the number of lines with that time.
fn saved_position_count(node: &Node, collector: &Collector) -> usize {
    let millis: Vec<u64> = workload_lines(collector).iter().map(|record| record.at / 1_000_000).collect();
    let last_millis = *millis.iter().max().unwrap();
    let line_count = millis.iter().filter(|at| **at == last_millis).count();

    let text = std::fs::read_to_string(node.data_dir().join("agent/forwarded.json")).unwrap_or_default();
    let progress: Value = serde_json::from_str(&text).unwrap_or_default();
    let Some(by_collector) = progress["collectors"].as_object() else { return 0 };
    let positions = by_collector.values().flat_map(|positions| positions.as_object().unwrap().values());
    positions.filter(|position| position["at"] == last_millis && position["lines"] == line_count).count()
}

fn has_record(collector: &Collector, text: &str) -> bool {
    collector.records().iter().any(|record| record.text.contains(text))
}

fn label_map(pairs: [(&str, &str); 5]) -> SortedMap<String, String> {
    SortedMap::from(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())))
}

fn stderr_line_labels(records: Vec<LogRecord>) -> SortedMap<String, String> {
    records.into_iter().find(|record| record.text == "HELLO").unwrap().labels
}

/// The records of a collector, without the cluster's events.
fn workload_lines(collector: &Collector) -> Vec<LogRecord> {
    let all = collector.records().into_iter();
    all.filter(|record| !record.labels.values().any(|value| value == "events")).collect()
}

/// The status that the node reports for each collector.
fn collectors(node: &Node) -> Vec<Value> {
    let nodes = node.json(&["nodes"]);
    nodes["nodes"][0]["facts"]["forwarded"].as_array().cloned().unwrap_or_default()
}

#[test]
#[ignore = "full tier"]
fn a_collector_that_was_down_is_notified_of_the_exact_number_of_lost_lines() {
    requires_docker!();
    // In total, more than the buffer holds.
    const LINES: u64 = 5_000;
    const LINE_BYTES: u64 = 10_000;
    let node = Node::start();

    // Use this test's own address, so that no other process takes the port while the collector is down.
    let collector = Collector::at(SocketAddr::new(node.proxy_address().ip(), 0));
    let address = collector.address;
    put_settings(&node, &format!("[observability]\notlp_endpoint = \"http://{address}\"\n"));
    node.deploy(&container_toml("web", "1", "")).assert_success();
    node.get_body("web", "/say?100");
    wait_until("the first hundred lines", WAIT_TIMEOUT, || numbers(&collector.records()).len() == 100);
    assert_eq!(numbers(&collector.records()), (1..=100).collect::<Vec<_>>());

    drop(collector);
    for _ in 0..LINES / 500 {
        node.get_body("web", &format!("/say?500,{LINE_BYTES}"));
    }
    wait_until("lines that are lost", WAIT_TIMEOUT, || collectors(&node)[0]["lost"].as_u64().unwrap() > 0);
    let doctor = node.orca(&["doctor"]);
    assert!(doctor.stdout.contains(&format!("they cannot be sent to http://{address}")), "{doctor}");

    // The collector returns. Each line since the first hundred, including one more, must arrive or be reported lost.
    let collector = Collector::at(address);
    node.get_body("web", "/say?1");
    let last = 100 + LINES + 1;
    wait_until("the last line", WAIT_TIMEOUT, || numbers(&collector.records()).contains(&last));

    let records = collector.records();
    let received = numbers(&records);
    assert!(received.is_sorted() && received.windows(2).all(|pair| pair[0] != pair[1]), "each once, in their order");

    let lost = records.iter().filter_map(|record| {
        let (count, _) = record.text.split_once(" lines were lost between ")?;
        count.replace(',', "").parse::<u64>().ok()
    });
    let lost: u64 = lost.sum();
    assert!(lost > 0 && received.len() as u64 + lost == LINES + 1, "{} came, {lost} were lost", received.len());

    // The node reports its counts every few seconds.
    wait_until("the same count in the metrics", WAIT_TIMEOUT, || {
        let page = node.api("GET", "/metrics", "").body;
        let mut lines = page.lines();
        lines.any(|line| line.starts_with("orca_log_lines_lost_total{") && line.ends_with(&format!(" {lost}")))
    });
}

#[test]
#[ignore = "full tier"]
fn lines_that_docker_deleted_while_orca_was_stopped_are_reported() {
    requires_docker!();
    let collector = Collector::start();
    let mut node = Node::start();
    put_settings(&node, &format!("[observability]\notlp_endpoint = \"http://{}\"\n", collector.address));
    node.deploy(&container_toml("web", "1", "log = { max_size = \"64Ki\", max_files = 2 }\n")).assert_success();
    node.get_body("web", "/say?1");
    wait_until("the first line", WAIT_TIMEOUT, || numbers(&collector.records()) == [1]);

    let id = docker(&["ps", "--quiet", "--filter", &format!("label=orca.service={}", node.qualified_name("web"))]);

    // Docker deletes unread lines in two situations: while Orca is suspended, and while it is down.
    signal(node.pid(), "STOP");
    write_lines(&id, 1_001);
    signal(node.pid(), "CONT");
    let first_notice_count = check_gaps(&collector, 1_001, 1);
    assert!(first_notice_count > 0, "no notice for gap 1");

    node.terminate();
    write_lines(&id, 2_001);
    node.boot();
    // A restart may repeat the last second, including a notice, so the exact count is unknown.
    let second_notice_count = check_gaps(&collector, 2_001, 2);
    assert!(second_notice_count > first_notice_count, "no notice for gap 2");

    let logs = node.orca(&["logs", &node.qualified_name("web"), "--grep", "line 2001 "]);
    assert!(logs.to_string().contains(GAP_NOTICE) && logs.stdout.contains("line 2001 "), "{logs}");
}

/// Waits for line `last`, and asserts that the line numbers have this many gaps. Returns the number of gap notices.
fn check_gaps(collector: &Collector, last: u64, gaps: usize) -> usize {
    wait_until("the last line", WAIT_TIMEOUT, || numbers(&collector.records()).contains(&last));
    let records = collector.records();
    assert_eq!(numbers(&records).windows(2).filter(|pair| pair[1] > pair[0] + 1).count(), gaps);
    records.iter().filter(|record| record.text.starts_with(GAP_NOTICE)).count()
}

fn docker(arguments: &[&str]) -> String {
    let output = Command::new("docker").args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Writes 1,000 lines, which fill about 16 log files, and waits until Docker has stored line `last`.
fn write_lines(id: &str, last: u64) {
    docker(&["exec", id, "/orca-test-app", "fetch", "127.0.0.1:8080", "/say?1000,1000"]);
    let stored = || docker(&["logs", "--tail", "1", id]).contains(&format!("line {last} "));
    wait_until("Docker to store the lines", WAIT_TIMEOUT, stored);
}

#[test]
fn notifications_are_sent_by_webhook_and_by_mail() {
    let webhook_receiver = Collector::start();
    let (mail_server, mails) = mail_server();
    let node = Node::start();
    node.orca_with_input(&["secrets", "set", "HOOK"], &format!("http://{}/hook/1", webhook_receiver.address))
        .assert_success();
    put_settings(
        &node,
        &format!(
            "[[notify]]\nwebhook = \"${{secrets.HOOK}}\"\nevents = [\"deployed\"]\n\
             [[notify]]\nemail = \"ops@example.com\"\nfrom = \"orca@example.com\"\nsmtp = \"smtp://{mail_server}\"\n\
             events = [\"deployed\"]\n"
        ),
    );
    let tested = node.orca(&["notify", "test"]);
    assert_eq!(tested.code, 0, "{tested}");

    let test = "this is a test notification";
    let (_, _, test_body) = &webhook_receiver.requests()[0];
    assert!(test_body["text"].as_str().unwrap().contains(test));
    assert!(mails.recv_timeout(WAIT_TIMEOUT).unwrap().contains(test));

    node.deploy(&probe_module_toml("web", "")).assert_success();
    wait_until("the notification of the deploy", WAIT_TIMEOUT, || webhook_receiver.requests().len() >= 2);
    let (path, _, notification) = &webhook_receiver.requests()[1];
    assert_eq!((path.as_str(), &notification["event"]["kind"]), ("/hook/1", &Value::from("deployed")));
    assert!(notification["text"].as_str().unwrap().contains(&node.qualified_name("web")), "{notification}");
    let mail = mails.recv_timeout(WAIT_TIMEOUT).unwrap();
    assert!(mail.contains("To: ops@example.com") && mail.contains("deployed"), "{mail}");

    // A channel that refuses is reported, and the other keeps working.
    webhook_receiver.set_rejection_status(404);
    node.deploy(&probe_module_toml("web", "[service.env]\nVERSION = \"2\"\n")).assert_success();
    wait_until("the event of the failure", WAIT_TIMEOUT, || {
        node.orca(&["events"]).stdout.contains("it responded with 404")
    });

    // One mail arrives for that deploy, and one for the test that fails at the webhook.
    mails.recv_timeout(WAIT_TIMEOUT).unwrap();
    assert_ne!(node.orca(&["notify", "test"]).code, 0);
    mails.recv_timeout(WAIT_TIMEOUT).unwrap();

    // The health check of notifications stays `unknown` until the receiver is repaired and `orca notify test` succeeds.
    wait_until("an unknown state of the receiver", WAIT_TIMEOUT, || {
        notification_check_outcome(&node).is_some_and(|result| result == "unknown")
    });
    webhook_receiver.set_rejection_status(ACCEPT_ALL);
    node.orca(&["notify", "test"]).assert_success();
    mails.recv_timeout(WAIT_TIMEOUT).unwrap();
    wait_until("a passed check", WAIT_TIMEOUT, || {
        notification_check_outcome(&node).is_some_and(|result| result == "passed")
    });

    // A missing mailbox does not prevent delivery to the other recipients.
    put_settings(
        &node,
        &format!(
            "[[notify]]\nemail = [\"gone@example.com\", \"ops@example.com\"]\nfrom = \"Orca <orca@example.com>\"\n\
             smtp = \"smtp://{mail_server}\"\n"
        ),
    );
    let tested = node.orca(&["notify", "test"]);
    assert!(tested.code != 0 && tested.to_string().contains("no such mailbox"), "{tested}");
    assert!(mails.recv_timeout(WAIT_TIMEOUT).unwrap().contains(test));
}

fn notification_check_outcome(node: &Node) -> Option<Value> {
    let status = node.orca(&["status", "--json"]).json();
    let mut checks = status["health"]["checks"].as_array().into_iter().flatten();
    checks.find(|check| check["name"] == "notifications").map(|check| check["outcome"].clone())
}

/// Starts an SMTP server that accepts every recipient except `gone@`. Returns its address, and a channel with the text
/// of each mail.
fn mail_server() -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sender, mails) = mpsc::channel();

    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut text = String::new();
            let mut in_data = false;
            writeln!(stream, "220 test\r").unwrap();

            for line in BufReader::new(stream.try_clone().unwrap()).lines() {
                let Ok(line) = line else { break };
                let response = match line.as_str() {
                    "." if in_data => {
                        in_data = false;
                        // A finished test no longer receives.
                        drop(sender.send(std::mem::take(&mut text)));
                        "250 taken"
                    }
                    _ if in_data => {
                        text.push_str(&line);
                        text.push('\n');
                        continue;
                    }
                    "DATA" => {
                        in_data = true;
                        "354 go on"
                    }
                    "QUIT" => "221 bye",
                    recipient if recipient.starts_with("RCPT TO:<gone@") => "550 no such mailbox",
                    _ => "250 well",
                };
                writeln!(stream, "{response}\r").unwrap();
            }
        }
    });

    (address, mails)
}

#[test]
#[ignore = "full tier"]
fn prometheus_reads_the_metrics_and_the_alerts() {
    let collector = Collector::start();
    let node = Node::start();
    put_settings(&node, &format!("[observability]\nloki_endpoint = \"http://{}\"\n", collector.address));
    node.deploy(&probe_module_toml("web", "")).assert_success();
    node.get_body("web", "/log?hello");
    wait_until("the line in the metrics", WAIT_TIMEOUT, || {
        node.api("GET", "/metrics", "").body.contains("orca_log_lines_sent_total{node=\"n1\"")
    });

    let page = node.api("GET", "/metrics", "").body;
    let complaints = promtool(&["check", "metrics"], &page);
    assert_eq!(complaints.trim(), "");

    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference");
    promtool(&["check", "rules", docs.join("alerts.yml").to_str().unwrap()], "");
    // Every metric that the dashboard and the alerts query exists.
    let known: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    for file in ["alerts.yml", "grafana.json"] {
        let text = std::fs::read_to_string(docs.join(file)).unwrap();
        let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
        for name in text.split(|c| !is_part(c)).filter(|word| word.starts_with("orca_")) {
            let base = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name);
            assert!(known.contains(&name) || known.contains(&base), "{file} asks for {name}");
        }
    }
}

fn promtool(arguments: &[&str], input: &str) -> String {
    let mut command = Command::new("promtool");
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = command.spawn().expect("`cargo xtask test --full` installs Debian's prometheus");
    process.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = process.wait_with_output().unwrap();
    let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    assert!(output.status.success(), "promtool {arguments:?}: {text}");
    text
}
