//! Checks that `status`, `why`, `ask` and `doctor` describe the state of a cluster correctly on every server.
//!
//! A fault takes time to be detected. After one server has reported it, every healthy verdict is a miss, meaning a
//! wrong verdict. Misses are collected, so that one run shows all of them.

use std::time::{Duration, Instant};

use orca_model::collections::SortedSet;
use serde_json::Value;

use super::cluster::Cluster;
use super::process::CommandOutput;
use super::wait::wait_for;

/// The slowest check, name resolution, runs every 30 seconds.
const DETECTION_TIME_MAX: Duration = Duration::from_secs(90);
/// A finding lasts until its symptoms have left a window of one minute.
const CLEARING_TIME_MAX: Duration = Duration::from_secs(150);
/// No scenario crashes an application, so no command may report a crash.
const CRASH_TERMS: &str = "crash|exited|exits";

/// An expected cause.
#[derive(Debug, Clone)]
pub struct ExpectedCause {
    /// The code of the finding in `status`.
    code: &'static str,
    /// Terms that the description must contain, separated by spaces. A term lists alternatives, separated by `|`.
    terms: String,
    /// A service of project `it` for which `why` must report this cause.
    service: Option<&'static str>,
}

/// Collects the misses of a test: the wrong verdicts of the commands.
#[derive(Debug, Default)]
pub struct DiagnosisChecker {
    /// The name of each miss, and the output of the command.
    misses: Vec<(String, String)>,
}

/// The output of the four commands on one server.
struct CommandOutputs {
    status: CommandOutput,
    why: CommandOutput,
    ask: CommandOutput,
    doctor: CommandOutput,
}

/// The conclusion of one command.
struct Verdict<'a> {
    command: &'static str,
    output: &'a CommandOutput,
    causes: Vec<String>,
    is_healthy: bool,
}

struct Miss {
    command: &'static str,
    kind: MissKind,
    output: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MissKind {
    FalseHealthy,
    WrongCause,
    Disagreement,
    BlamedApplication,
    NotHealthy,
}

impl ExpectedCause {
    pub fn new(code: &'static str, terms: &str) -> ExpectedCause {
        ExpectedCause { code, terms: terms.to_owned(), service: None }
    }

    pub fn unreachable_node(machine: u8) -> ExpectedCause {
        ExpectedCause::new("node-unreachable", &format!("n{machine} unreachable|silent|replicate"))
    }

    pub fn no_quorum() -> ExpectedCause {
        ExpectedCause::new("no-quorum", "quorum")
    }

    pub fn affecting(self, service: &'static str) -> ExpectedCause {
        ExpectedCause { service: Some(service), ..self }
    }

    fn matches(&self, description: &str) -> bool {
        has_terms(description, &self.terms)
    }
}

impl DiagnosisChecker {
    /// Checks a broken state. Each command must report one of the causes first, and `status` and `doctor` all of them.
    pub fn check_broken(&mut self, cluster: &Cluster, state: &str, servers: &[u8], causes: &[ExpectedCause]) {
        let mut is_detected = false;
        self.poll(state, DETECTION_TIME_MAX, || {
            let mut definite = Vec::new();
            let mut transient = Vec::new();
            let mut first_keys = SortedSet::new();
            let mut statuses = String::new();
            for server in servers {
                let report = CommandOutputs::collect(cluster, *server);
                let misses = report.misses_while_broken(causes);
                let has_detected = misses.iter().all(|miss| miss.command != "status");
                for miss in misses {
                    let is_definite = is_detected && miss.kind == MissKind::FalseHealthy;
                    if is_definite { definite.push(miss) } else { transient.push(miss) }
                }

                is_detected |= has_detected;
                definite.extend(report.false_crash_reports());
                first_keys.insert(report.findings().first().map(|finding| text(&finding["key"])));
                statuses += &format!("{}\n", report.status);
            }

            if first_keys.len() > 1 {
                transient.push(Miss { command: "status", kind: MissKind::Disagreement, output: statuses });
            }
            (definite, transient)
        });
    }

    /// Checks that every command returns to a healthy verdict.
    pub fn check_healthy(&mut self, cluster: &Cluster, state: &str, servers: &[u8]) {
        self.poll(state, CLEARING_TIME_MAX, || {
            let reports: Vec<CommandOutputs> =
                servers.iter().map(|server| CommandOutputs::collect(cluster, *server)).collect();
            let definite = reports.iter().flat_map(CommandOutputs::false_crash_reports).collect();
            (definite, reports.iter().flat_map(CommandOutputs::misses_while_healthy).collect())
        });
    }

    /// Fails the test unless all misses are listed as `STATE: COMMAND: WrongCause`. No other kind can be excused.
    #[track_caller]
    pub fn finish(self, known: &[&str]) {
        let is_known = |name: &str| name.ends_with("WrongCause") && known.contains(&name);
        let unknown = self.misses.iter().map(|(name, _)| name.as_str()).filter(|name| !is_known(name));
        let unknown: Vec<&str> = unknown.collect();
        assert!(unknown.is_empty(), "misses of the diagnosis: {unknown:#?}");
    }

    /// Repeats a survey until it finds nothing transient. Definite misses count immediately, transient ones at the deadline.
    fn poll(&mut self, state: &str, deadline: Duration, mut survey: impl FnMut() -> (Vec<Miss>, Vec<Miss>)) {
        let start = Instant::now();
        let (remaining, elapsed) = wait_for("the end of the diagnosis check", Duration::MAX, || {
            let (definite, transient) = survey();
            self.record(state, definite);
            (transient.is_empty() || start.elapsed() > deadline).then_some(transient)
        });
        self.record(state, remaining);
        eprintln!("diagnosis checked in {elapsed:.1?}: {state}");
    }

    fn record(&mut self, state: &str, misses: Vec<Miss>) {
        for Miss { command, kind, output } in misses {
            let name = format!("{state}: {command}: {kind:?}");
            if self.misses.iter().all(|(recorded, _)| *recorded != name) {
                eprintln!("miss: {name}");
                self.misses.push((name, output));
            }
        }
    }
}

impl Drop for DiagnosisChecker {
    /// Prints the outputs, also if another assertion fails before [`DiagnosisChecker::finish`].
    fn drop(&mut self) {
        for (name, output) in &self.misses {
            eprintln!("=== {name}\n{output}");
        }
    }
}

impl CommandOutputs {
    /// The commands run on the server's machine, so that they share its view of a partition.
    fn collect(cluster: &Cluster, server: u8) -> CommandOutputs {
        CommandOutputs {
            status: run_json(cluster, server, &["status"]),
            why: run_json(cluster, server, &["why", "it/"]),
            ask: run_json(cluster, server, &["ask"]),
            doctor: run_json(cluster, server, &["doctor"]),
        }
    }

    /// Replicas that share a node are no fault, and after repeated faults they are spread only after minutes.
    fn findings(&self) -> Vec<Value> {
        items(&self.status, "/health/findings").into_iter().filter(|finding| finding["code"] != "not-spread").collect()
    }

    /// The verdicts of the commands that describe the whole cluster.
    fn verdicts(&self) -> [Verdict<'_>; 3] {
        let checks = items(&self.status, "/health/checks");
        let has_passed =
            !checks.is_empty() && checks.iter().all(|check| check["outcome"] == "passed" || check["name"] == "spread");
        let status = self.findings().iter().map(|finding| text(&finding["cause"])).collect();
        let ask = items(&self.ask, "/answer/causes").iter().map(|cause| text(&cause["text"])).collect();

        // `doctor` shows some warnings as notes, with their code as the subject.
        let codes: Vec<String> = self.findings().iter().map(|finding| text(&finding["code"])).collect();
        let failed = items(&self.doctor, "/findings").into_iter().filter(|finding| is_problem(finding, &codes));
        let doctor = failed.map(|finding| format!("{}: {}", text(&finding["subject"]), text(&finding["message"])));
        [
            Verdict::new("status", &self.status, status, has_passed),
            Verdict::new("ask", &self.ask, ask, true),
            Verdict::new("doctor", &self.doctor, doctor.collect(), true),
        ]
    }

    /// The verdict of `why` for each service.
    fn services(&self) -> Vec<(String, Verdict<'_>)> {
        objects(&self.why).iter().map(|line| self.service_verdict(line)).collect()
    }

    /// The name of the service in one line of the output of `why`, and its verdict.
    fn service_verdict(&self, line: &Value) -> (String, Verdict<'_>) {
        // For some minutes after a restart of its machine, a running service still shows that event.
        let is_past_event = line["state"] == "running" && line["diagnosis"]["code"] == "ended-with-engine";
        let cause = line["diagnosis"]["cause"].as_str().filter(|_| !is_past_event);
        // Without a quorum, the cause is a failed check.
        let failed = line["checks"].as_array().into_iter().flatten().filter(|check| check["outcome"] == "failed");
        let failed = failed.filter(|check| check["name"] != "spread").map(|check| text(&check["detail"]));
        let causes = cause.map(str::to_owned).into_iter().chain(failed).collect();
        (text(&line["service"]), Verdict::new("why", &self.why, causes, line["state"] == "running"))
    }

    fn all_verdicts(&self) -> impl Iterator<Item = Verdict<'_>> {
        self.verdicts().into_iter().chain(self.services().into_iter().map(|(_, verdict)| verdict))
    }

    fn misses_while_broken(&self, causes: &[ExpectedCause]) -> Vec<Miss> {
        let mut misses = Vec::new();
        let services = self.services();
        let findings = self.findings();
        let has_codes = causes.iter().all(|cause| findings.iter().any(|finding| finding["code"] == cause.code));
        for verdict in self.verdicts() {
            let is_complete = match verdict.command {
                // It lists only the most likely causes.
                "ask" => true,
                "status" if !has_codes => false,
                _ => causes.iter().all(|cause| verdict.causes.iter().any(|found| cause.matches(found))),
            };
            let is_first = causes.iter().any(|cause| verdict.starts_with(cause));
            misses.extend(verdict.miss_while_broken(is_first && is_complete));
        }

        if services.is_empty() {
            misses.push(Miss { command: "why", kind: MissKind::WrongCause, output: self.why.to_string() });
        }

        for (service, verdict) in services {
            match causes.iter().find(|cause| cause.service == service.strip_prefix("it/")) {
                Some(cause) => misses.extend(verdict.miss_while_broken(verdict.starts_with(cause))),
                None if verdict.is_healthy && findings.iter().any(|finding| affects(finding, &service)) => {
                    misses.push(verdict.miss(MissKind::Disagreement));
                }
                None => {}
            }
        }

        misses
    }

    fn misses_while_healthy(&self) -> Vec<Miss> {
        let unhealthy = self.all_verdicts().filter(|verdict| !verdict.is_healthy);
        let mut misses: Vec<Miss> = unhealthy.map(|verdict| verdict.miss(MissKind::NotHealthy)).collect();
        if self.services().is_empty() {
            misses.push(Miss { command: "why", kind: MissKind::NotHealthy, output: self.why.to_string() });
        }
        misses
    }

    /// The verdicts that wrongly report a crash of an application.
    fn false_crash_reports(&self) -> Vec<Miss> {
        let blaming =
            self.all_verdicts().filter(|verdict| verdict.causes.iter().any(|cause| has_terms(cause, CRASH_TERMS)));
        blaming.map(|verdict| verdict.miss(MissKind::BlamedApplication)).collect()
    }
}

/// Whether a finding of `doctor` has failed, or corresponds to a finding of `status`.
fn is_problem(finding: &Value, status_codes: &[String]) -> bool {
    finding["ok"] == false || status_codes.contains(&text(&finding["subject"]))
}

fn affects(finding: &Value, service: &str) -> bool {
    finding["services"].as_array().into_iter().flatten().any(|name| name.as_str() == Some(service))
}

fn run_json(cluster: &Cluster, server: u8, arguments: &[&str]) -> CommandOutput {
    let output = cluster.orca(server, &[arguments, &["--json"]].concat());
    CommandOutput { command: format!("orca {} on n{server}", arguments.join(" ")), ..output }
}

impl<'a> Verdict<'a> {
    fn new(command: &'static str, output: &'a CommandOutput, causes: Vec<String>, has_passed: bool) -> Verdict<'a> {
        let is_healthy = output.code == 0 && has_passed && causes.is_empty();
        Verdict { command, output, causes, is_healthy }
    }

    fn starts_with(&self, cause: &ExpectedCause) -> bool {
        self.causes.first().is_some_and(|first| cause.matches(first))
    }

    fn miss_while_broken(&self, is_correct: bool) -> Option<Miss> {
        let kind = if self.is_healthy { MissKind::FalseHealthy } else { MissKind::WrongCause };
        (!is_correct).then(|| self.miss(kind))
    }

    fn miss(&self, kind: MissKind) -> Miss {
        Miss { command: self.command, kind, output: self.output.to_string() }
    }
}

fn has_terms(description: &str, terms: &str) -> bool {
    let description = description.to_lowercase();
    terms.split(' ').all(|term| term.split('|').any(|word| description.contains(word)))
}

/// The JSON objects that a command printed. A command that failed prints none.
fn objects(output: &CommandOutput) -> Vec<Value> {
    output.stdout.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn items(output: &CommandOutput, pointer: &str) -> Vec<Value> {
    objects(output).first().and_then(|object| object.pointer(pointer)?.as_array().cloned()).unwrap_or_default()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
