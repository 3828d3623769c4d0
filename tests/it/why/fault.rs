//! One test case for `orca why`: how a fault is injected, and the expected diagnosis.

use std::fmt;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::Environment;
use crate::support::{CommandOutput, Node, docker, wait_for};

/// A crash loop is reported after three exits, and on a busy disk Docker takes ten seconds or more for each.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(120);
/// For a replica that never becomes ready, so that its deploy fails soon.
const FAILING_READY_TIMEOUT: Duration = Duration::from_secs(6);
/// How often a deploy is replanned because another fault changed the cluster meanwhile.
const PLANS_MAX: u32 = 10;
/// How many consecutive times the same diagnosis must be reported.
const CONSECUTIVE_MATCHES: u32 = 3;

/// The node on which a fault is injected.
#[derive(Debug, Clone, Copy)]
pub enum TargetNode {
    WithEngine,
    WithoutEngine,
}

/// An action that breaks a service after its deploy.
type Injection = Box<dyn Fn(&Case<'_>) + Send + Sync>;
/// A command that runs after the deploy, and must be refused.
type LaterCommand = Box<dyn Fn(&Case<'_>) -> CommandOutput + Send + Sync>;

pub struct Fault {
    /// The name of the fault, and of the service to diagnose.
    pub name: &'static str,
    target_node: TargetNode,
    /// Service files that are deployed in order. The last one has the fault, unless `injection` causes it.
    files: Vec<String>,
    /// The exit code of the last deploy.
    exit: i32,
    detach: bool,
    injection: Option<Injection>,
    expect: Expect,
}

enum Expect {
    /// `orca why`: this code, and these words in its cause or evidence.
    Cause { code: &'static str, words: Vec<String> },
    /// The deploy reports the cause and changes nothing.
    Refusal { words: Vec<String> },
    /// A command after the deploy reports the cause, exits with this code and changes nothing.
    LaterRefusal { command: LaterCommand, exit: i32, words: Vec<String> },
}

/// A fault being injected.
pub struct Case<'a> {
    pub node: &'a Node,
    pub service: &'static str,
}

/// The reported diagnosis.
pub struct Finding {
    /// Why the diagnosis is not the expected one.
    mismatch: Option<String>,
    code: String,
    cause: String,
}

impl Fault {
    pub fn new(name: &'static str, file: impl Into<String>) -> Fault {
        let expect = Expect::Cause { code: "", words: Vec::new() };
        Fault {
            name,
            target_node: TargetNode::WithEngine,
            files: vec![file.into()],
            exit: 8,
            detach: false,
            injection: None,
            expect,
        }
    }

    /// The deploy succeeds, and the fault is injected afterwards.
    pub fn after_deploy(mut self, injection: impl Fn(&Case<'_>) + Send + Sync + 'static) -> Fault {
        self.exit = 0;
        self.injection = Some(Box::new(injection));
        self
    }

    /// Deploys this file after the first one has succeeded.
    pub fn update(mut self, file: impl Into<String>) -> Fault {
        self.files.push(file.into());
        self
    }

    pub fn expect_exit_code(mut self, code: i32) -> Fault {
        self.exit = code;
        self
    }

    /// Does not wait for the rollout, which may never finish.
    pub fn without_waiting(mut self) -> Fault {
        self.detach = true;
        self.expect_exit_code(0)
    }

    pub fn on_node(mut self, target_node: TargetNode) -> Fault {
        self.target_node = target_node;
        self
    }

    pub fn expect_cause<const N: usize>(mut self, code: &'static str, words: [&str; N]) -> Fault {
        self.expect = Expect::Cause { code, words: words.map(str::to_owned).to_vec() };
        self
    }

    pub fn expect_refusal<const N: usize>(mut self, exit: i32, words: [&str; N]) -> Fault {
        self.expect = Expect::Refusal { words: words.map(str::to_owned).to_vec() };
        self.expect_exit_code(exit)
    }

    pub fn expect_later_refusal<const N: usize>(
        mut self,
        exit: i32,
        command: impl Fn(&Case<'_>) -> CommandOutput + Send + Sync + 'static,
        words: [&str; N],
    ) -> Fault {
        self.expect =
            Expect::LaterRefusal { command: Box::new(command), exit, words: words.map(str::to_owned).to_vec() };
        self.expect_exit_code(0)
    }

    pub fn inject(&self, environment: &Environment) -> Finding {
        let case = Case { node: environment.target(self.target_node), service: self.name };
        let finding = self.try_inject(&case);
        // An engine supports only a few networks, and a node only a few crash loops.
        case.orca(&["rm", "-y", "--detach", &case.name()]);
        finding
    }

    fn try_inject(&self, case: &Case<'_>) -> Finding {
        // A deploy that must succeed shares Docker with the crash loops of other faults, so its duration has no tight bound.
        let becomes_ready = |index: usize| index + 1 < self.files.len() || self.exit == 0 && !self.detach;
        // A crash loop fails the deploy. A short timeout could expire before a busy engine reports the first exit.
        let is_crash_loop = matches!(
            self.expect,
            Expect::Cause {
                code: "crash-looping"
                    | "exec-failed"
                    | "missing-library"
                    | "not-process-one"
                    | "read-only"
                    | "disk-full",
                ..
            }
        );
        let timeout =
            |index| if becomes_ready(index) || is_crash_loop { DIAGNOSIS_TIMEOUT } else { FAILING_READY_TIMEOUT };

        let files = self.files.iter().enumerate();
        let deploys: Vec<CommandOutput> = files.map(|(index, file)| self.deploy(case, file, timeout(index))).collect();
        let (last, before) = deploys.split_last().expect("a fault has a file");
        if let Some(failed) = before.iter().find(|output| output.code != 0) {
            return Finding::incorrect(format!("a deploy before it failed: {failed}"));
        }

        if last.code != self.exit {
            return Finding::incorrect(format!("its deploy ended with {}, not {}: {last}", last.code, self.exit));
        }

        match &self.expect {
            Expect::Refusal { words } => Finding::refusal(last, words),
            Expect::LaterRefusal { command, exit, words } => match command(case) {
                output if output.code == *exit => Finding::refusal(&output, words),
                output => Finding::incorrect(format!("it ended with {}, not {exit}: {output}", output.code)),
            },
            Expect::Cause { code, words } => {
                if let Some(injection) = &self.injection {
                    injection(case);
                }
                case.wait_for_diagnosis(code, words)
            }
        }
    }

    fn deploy(&self, case: &Case<'_>, file: &str, ready_timeout: Duration) -> CommandOutput {
        let table = format!("[service.deploy]\nready_timeout_secs = {}\n", ready_timeout.as_secs());
        let file = &file.replace("[service.deploy]\n", &table);
        let wait = if self.detach { "--detach" } else { "--wait" };
        let deploy = || case.node.deploy_with(file, &[wait, "--timeout", "180s"]);
        // A deploy with host access is refused if anything has changed since it was planned.
        (1..PLANS_MAX).map(|_| deploy()).find(|output| !is_stale_plan(output)).unwrap_or_else(deploy)
    }
}

fn is_stale_plan(output: &CommandOutput) -> bool {
    output.code == 6 && output.stderr.contains("has changed since the plan")
}

impl Case<'_> {
    pub fn name(&self) -> String {
        self.node.qualified_name(self.service)
    }

    pub fn orca(&self, arguments: &[&str]) -> CommandOutput {
        self.node.orca(arguments)
    }

    /// Sends a request to the service, which may not respond.
    pub fn get(&self, path: &str) {
        drop(self.node.get(self.service, path));
    }

    /// The id of the service's running container.
    pub fn container(&self) -> String {
        let label = format!("label=orca.service={}", self.name());
        let containers = docker(&["ps", "--quiet", "--filter", &label]);
        containers.lines().next().expect("it runs").to_owned()
    }

    /// Polls until the correct diagnosis is reported and stable, or the deadline passes.
    fn wait_for_diagnosis(&self, code: &str, words: &[String]) -> Finding {
        let deadline = Instant::now() + DIAGNOSIS_TIMEOUT;
        let mut matches = 0;
        let (finding, _) = wait_for("a diagnosis", Duration::MAX, || {
            let output = self.orca(&["why", &self.name(), "--json"]);
            if output.code != 0 {
                return Some(Finding::incorrect(format!("`orca why` failed: {output}")));
            }
            let response = output.json();
            let finding = check_diagnosis(&response["diagnosis"], code, words);
            matches = if finding.is_correct() { matches + 1 } else { 0 };
            (matches == CONSECUTIVE_MATCHES || Instant::now() >= deadline).then_some(finding)
        });

        finding
    }
}

fn check_diagnosis(diagnosis: &Value, code: &str, words: &[String]) -> Finding {
    let text = |key: &str| diagnosis[key].as_str().unwrap_or_default().to_owned();
    let evidence: Vec<&str> =
        diagnosis["evidence"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let reported_code = text("code");
    let cause = text("cause");
    let fix = text("fix");
    let description = format!("{cause}\n{}", evidence.join("\n"));
    let mismatch = if reported_code != code {
        Some(format!("not `{code}`; seen: {}", evidence.join(" | ")))
    } else if let Some(word) = words.iter().find(|word| !description.contains(*word)) {
        Some(format!("`{word}` is not said; seen: {}", evidence.join(" | ")))
    } else if fix.is_empty() {
        Some("no fix is given".to_owned())
    } else {
        None
    };

    Finding { mismatch, code: reported_code, cause }
}

impl Finding {
    fn refusal(output: &CommandOutput, words: &[String]) -> Finding {
        let message = output.stderr.replace('\n', " ");
        let missing = words.iter().find(|word| !message.contains(*word));
        let mismatch = missing.map(|word| format!("`{word}` is not said: {message}"));
        Finding { mismatch, code: format!("exit {}", output.code), cause: message }
    }

    fn incorrect(reason: String) -> Finding {
        Finding { mismatch: Some(reason), code: String::new(), cause: String::new() }
    }

    pub fn is_correct(&self) -> bool {
        self.mismatch.is_none()
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<20} {}", self.code, self.cause)?;
        match &self.mismatch {
            Some(mismatch) => write!(f, "\n       {mismatch}"),
            None => Ok(()),
        }
    }
}
