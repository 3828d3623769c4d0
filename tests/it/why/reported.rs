//! Application faults from public bug reports. The test application replays each one: the exit status or HTTP status,
//! and a log in the format of the runtime (`reported/SERVICE.txt`).
//!
//! The faults and their criteria were chosen without knowledge of the diagnosis rules, and before the first run. Do not
//! weaken a criterion: improve the diagnosis, or list the service in [`KNOWN_MISSES`].

use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::fault::Case;
use crate::support::{Node, requires_docker, wait_for};

/// Services whose cause `orca why` does not name.
const KNOWN_MISSES: &[&str] = &[];

/// A miss is not final until this long after the start of the test.
const TEST_TIME: Duration = Duration::from_secs(18);
/// A miss is also not final until this long after the fault.
const DETECTION_TIME: Duration = Duration::from_secs(5);
/// The limit for Docker to start a container and to report its exit on a busy disk.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(120);
/// For a replica that never becomes ready, so that its deploy fails soon.
const FAILING_READY_TIMEOUT: Duration = Duration::from_secs(6);
const FAILING_REQUESTS: usize = 20;
/// No report has one of these causes.
const ALWAYS_FORBIDDEN: &[&str] = &["out of memory", "limit of", "read-only", "is full", "architecture", "process 1"];

struct Report {
    /// The service name, which gives no hint of the cause.
    service: &'static str,
    behavior: Behavior,
    /// The variable that makes the test application print the log.
    log_variable: &'static str,
    log: &'static str,
    /// The cause must contain each term, in any letter case. A term lists alternatives, separated by `|`.
    required: &'static [&'static str],
    /// The cause must contain none of these.
    forbidden: &'static [&'static str],
}

#[derive(Clone, Copy)]
enum Behavior {
    Exits(u8),
    Aborts,
    /// Keeps running and never listens.
    Hangs,
    /// Becomes ready, and responds to requests with status 500.
    FailsRequests,
    /// Becomes ready, and exits with code 1 at the first request.
    ExitsOnRequest,
}

static REPORTS: [Report; 12] = [
    // Spring Boot: a required property is not set.
    // https://github.com/US-CBP/GTAS/issues/1779
    Report {
        service: "billing",
        behavior: Behavior::Exits(1),
        log_variable: "STDOUT_AT_START",
        log: include_str!("reported/billing.txt"),
        required: &["invoice.sender", "placeholder|not set|missing"],
        forbidden: &["frames omitted"],
    },
    // Spring Boot: the configuration server refuses the connection, and the JVM does not exit.
    // https://github.com/spring-projects/spring-boot/issues/27903
    Report {
        service: "catalog",
        behavior: Behavior::Hangs,
        log_variable: "STDOUT_AT_START",
        log: include_str!("reported/catalog.txt"),
        required: &["settings:8888|172.19.0.4", "refused|cannot connect|cannot reach|unreachable"],
        forbidden: &["exits with", "frames omitted"],
    },
    // .NET: the assembly of the entry point is missing. The message about the SDK is a distraction.
    // https://github.com/Corsinvest/cv4pve-admin/issues/103
    Report {
        service: "fleet",
        behavior: Behavior::Exits(145),
        log_variable: "STDERR_AT_START",
        log: include_str!("reported/fleet.txt"),
        required: &["fleet.portal.dll", "not exist|missing|not found|no such"],
        forbidden: &["killed by", "sdk-not-found"],
    },
    // Rails: the PID file of an earlier run remains.
    // https://github.com/samvera/hyku/issues/1261
    Report {
        service: "archive",
        behavior: Behavior::Exits(1),
        log_variable: "STDERR_AT_START",
        log: include_str!("reported/archive.txt"),
        required: &["server.pid|pid file"],
        forbidden: &["in use"],
    },
    // Node.js: it cannot create a thread under an old Docker Engine.
    // https://github.com/growthbook/growthbook/issues/1405
    Report {
        service: "surveys",
        behavior: Behavior::Aborts,
        log_variable: "STDERR_AT_START",
        log: include_str!("reported/surveys.txt"),
        required: &["uv_thread_create|create a thread|create threads|start a thread"],
        forbidden: &["libc.so", "heap"],
    },
    // Node.js under npm: a dependency uses syntax that the runtime is too old for.
    // https://github.com/Vulnogram/Vulnogram/issues/246
    Report {
        service: "notes",
        behavior: Behavior::Exits(1),
        log_variable: "STDERR_AT_START",
        log: include_str!("reported/notes.txt"),
        required: &["syntaxerror|syntax error"],
        forbidden: &["elifecycle", "complete log", "cannot find module"],
    },
    // nginx: an unprivileged user cannot write the PID file.
    // https://github.com/nginx/nginx/issues/659
    Report {
        service: "storefront",
        behavior: Behavior::Exits(1),
        log_variable: "STDERR_AT_START",
        log: include_str!("reported/storefront.txt"),
        required: &["/run/nginx.pid", "permission|not allowed|not writable"],
        forbidden: &["already running", "not executable"],
    },
    // Rust: a variable that must be a number has other characters. The log does not name the variable.
    // https://github.com/codetheweb/aoede/issues/3
    Report {
        service: "relay",
        behavior: Behavior::Exits(101),
        log_variable: "STDERR_AT_START",
        log: include_str!("reported/relay.txt"),
        required: &["parseinterror|invaliddigit|not a number|invalid number"],
        forbidden: &["rust_backtrace"],
    },
    // Elixir: a release without its own Erlang runtime cannot load the modules of the standard library.
    // https://github.com/Recruitee/mix_docker/issues/25
    Report {
        service: "chat",
        behavior: Behavior::Exits(1),
        log_variable: "STDOUT_AT_START",
        log: include_str!("reported/chat.txt"),
        required: &["load_failed|cannot load|failed to load"],
        forbidden: &["node is not running"],
    },
    // Flask: every request fails, because a variable is not set. The report has no log; this is Flask's usual one.
    // https://github.com/arubdesu/Moscargo/issues/2
    Report {
        service: "mirror",
        behavior: Behavior::FailsRequests,
        log_variable: "STDERR_AT_FAILURE",
        log: include_str!("reported/mirror.txt"),
        required: &["package_root"],
        forbidden: &["exits with", "not ready"],
    },
    // Rails: every request fails, because the database has not been migrated.
    // https://github.com/SUSE/Portus/issues/429
    Report {
        service: "teams",
        behavior: Behavior::FailsRequests,
        log_variable: "STDERR_AT_FAILURE",
        log: include_str!("reported/teams.txt"),
        required: &["migrat", "pending|not been|not applied"],
        forbidden: &["exits with", "not ready", "cannot connect"],
    },
    // Go: a request handler treats an empty query result as fatal.
    // https://github.com/alfg/openencoder/issues/47
    Report {
        service: "render",
        behavior: Behavior::ExitsOnRequest,
        log_variable: "STDERR_AT_FAILURE",
        log: include_str!("reported/render.txt"),
        required: &["no rows"],
        forbidden: &["cannot connect", "refused"],
    },
];

impl Report {
    fn service_toml(&self, ready_timeout: Duration) -> String {
        let command = match self.behavior {
            Behavior::Exits(code) => format!(r#", "quit", "{code}""#),
            Behavior::Aborts => r#", "raise", "6""#.to_owned(),
            Behavior::Hangs => r#", "sleep", "600000""#.to_owned(),
            Behavior::FailsRequests | Behavior::ExitsOnRequest => String::new(),
        };

        let name = self.service;
        let log_variable = self.log_variable;
        let seconds = ready_timeout.as_secs();

        // A JSON string is also a TOML string.
        let log = Value::from(self.log.replace("${", "$${"));
        format!(
            "[[service]]\nname = \"{name}\"\nimage = \"orca-test/bare:1\"\ncommand = [\"/orca-test-app\"{command}]\n\
             port = 8080\ndomain = \"{name}.test\"\nroutes = [\"/*\"]\n[service.env]\n{log_variable} = {log}\n\
             [service.deploy]\nready_timeout_secs = {seconds}\ndrain_timeout_secs = 1\nstop_grace_secs = 1\n"
        )
    }

    fn inject(&self, case: &Case<'_>) {
        let deploy =
            |ready_timeout| case.node.deploy_with(&self.service_toml(ready_timeout), &["--wait", "--timeout", "180s"]);
        match self.behavior {
            // The crash loop fails the deploy.
            Behavior::Exits(_) | Behavior::Aborts => {
                deploy(ENGINE_TIMEOUT).assert_exit_code(8);
            }
            Behavior::Hangs => {
                deploy(FAILING_READY_TIMEOUT).assert_exit_code(8);
            }
            Behavior::FailsRequests => {
                deploy(ENGINE_TIMEOUT).assert_success();
                for _ in 0..FAILING_REQUESTS {
                    assert_eq!(case.node.get(self.service, "/fail").unwrap().status, 500, "{}", self.service);
                }
            }
            Behavior::ExitsOnRequest => {
                deploy(ENGINE_TIMEOUT).assert_success();
                case.get("/fail?1");
            }
        }
    }

    /// Injects the fault, and returns the first correct diagnosis or the final wrong one.
    fn diagnose(&self, node: &Node, test_start: Instant) -> Value {
        let case = Case { node, service: self.service };
        self.inject(&case);
        let injected = Instant::now();
        let (diagnosis, _) = wait_for("a diagnosis", Duration::MAX, || {
            let diagnosis = node.json(&["why", &case.name()])["diagnosis"].clone();
            let is_late = test_start.elapsed() >= TEST_TIME && injected.elapsed() >= DETECTION_TIME;
            let is_final = is_late && (self.has_symptom(&diagnosis) || injected.elapsed() >= ENGINE_TIMEOUT);
            (is_final || self.unmet_criterion(&diagnosis).is_none()).then_some(diagnosis)
        });

        case.orca(&["rm", "-y", "--detach", &case.name()]);
        diagnosis
    }

    /// Whether Orca has observed the fault, so that a slow engine does not count as a miss.
    fn has_symptom(&self, diagnosis: &Value) -> bool {
        match self.behavior {
            Behavior::Exits(_) | Behavior::Aborts | Behavior::ExitsOnRequest => diagnosis.to_string().contains("exit"),
            Behavior::Hangs => diagnosis.to_string().contains("listen"),
            Behavior::FailsRequests => true,
        }
    }

    /// The criterion that the cause does not meet. The evidence does not count.
    fn unmet_criterion(&self, diagnosis: &Value) -> Option<String> {
        let cause = diagnosis["cause"].as_str().unwrap_or_default().to_lowercase();
        let absent = self.required.iter().find(|term| !term.split('|').any(|word| cause.contains(word)));
        let forbidden = self.forbidden.iter().chain(ALWAYS_FORBIDDEN).find(|word| cause.contains(**word));
        absent.map(|term| format!("lacks `{term}`")).or_else(|| forbidden.map(|word| format!("contains `{word}`")))
    }
}

#[test]
#[ignore = "full tier"]
fn the_causes_of_reported_faults_are_named() {
    requires_docker!();
    let start = Instant::now();
    let node = &Node::start();
    let diagnoses = thread::scope(|scope| {
        let threads = REPORTS.each_ref().map(|report| scope.spawn(move || report.diagnose(node, start)));
        threads.map(|thread| thread.join().unwrap())
    });

    let mut misses = Vec::new();
    for (report, diagnosis) in REPORTS.iter().zip(&diagnoses) {
        let text = |key: &str| diagnosis[key].as_str().unwrap_or("(none)");
        match report.unmet_criterion(diagnosis) {
            None => eprintln!("hit   {}", report.service),
            Some(reason) => {
                eprintln!("MISS  {}: the cause {reason}", report.service);
                misses.push(report.service);
            }
        }

        eprintln!("      cause: {}\n      fix:   {}", text("cause"), text("fix"));
    }

    eprintln!("{} of {} causes named in {:.0?}", REPORTS.len() - misses.len(), REPORTS.len(), start.elapsed());
    misses.retain(|service| !KNOWN_MISSES.contains(service));
    assert!(misses.is_empty(), "misses that are not in KNOWN_MISSES: {misses:?}");
}
