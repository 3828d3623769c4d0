//! Causes each fault in a real container, applies the advice of `orca why`, and waits until the service works.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::cases::{Case, DATABASE, Remedy, Trigger};
use crate::support::{Node, docker, wait_for, wait_until};

/// A case spends most of its time waiting for restarts and timeouts.
const CONCURRENT_CASES: usize = 4;
/// A crash loop is reported after three exits, and on a busy disk Docker takes ten seconds or more for each.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// A case whose service is deployed.
struct DeployedCase<'a> {
    node: &'a Node,
    case: &'a Case,
    /// The name of the service, with its project.
    name: String,
}

pub fn run(cases: &[Case]) {
    let node = Node::start();
    node.deploy(DATABASE).assert_success();

    let queue = Mutex::new(cases.iter());
    let failed = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..CONCURRENT_CASES {
            scope.spawn(|| {
                loop {
                    let Some(case) = queue.lock().unwrap().next() else { return };
                    if !passes(&node, case) {
                        failed.lock().unwrap().push(case.name);
                    }
                }
            });
        }
    });

    let failed = failed.into_inner().unwrap();
    eprintln!("{} of {} faults disappeared", cases.len() - failed.len(), cases.len());
    assert!(failed.is_empty(), "failed: {failed:?}");
}

/// Runs a case. A failure does not prevent the other cases.
fn passes(node: &Node, case: &Case) -> bool {
    let deployed = DeployedCase { node, case, name: node.qualified_name(case.name) };
    let result = catch_unwind(AssertUnwindSafe(|| deployed.follow_advice()));
    node.orca(&["rm", "-y", "--volumes", "--detach", &deployed.name]);

    match &result {
        Ok(advice) => eprintln!("ok      {:<24} {advice}", case.name),
        Err(_) => eprintln!("FAILED  {}", case.name),
    }
    result.is_ok()
}

impl DeployedCase<'_> {
    /// Causes the fault, applies the advice and waits until the service works. Returns the advice.
    fn follow_advice(&self) -> String {
        let mut file = self.case.file.clone();
        self.deploy(&file);
        self.trigger_fault();
        let advice = self.wait_for_advice();

        for remedy in &self.case.remedies {
            match remedy {
                Remedy::Command => self.run_advised_command(&advice),
                Remedy::Setting => file = self.deploy(&with_advised_setting(&file, &advice)),
                Remedy::Edit(from, to) => file = self.deploy(&file.replace(from, to)),
            }
        }

        wait_until(&format!("{} works after: {advice}", self.name), STEP_TIMEOUT, || self.is_working());
        advice
    }

    /// Returns the deployed text.
    fn deploy(&self, file: &str) -> String {
        self.node.deploy_with(file, &["--detach", "--replace"]).assert_success();
        file.to_owned()
    }

    fn trigger_fault(&self) {
        if self.case.trigger != Trigger::None {
            wait_until(&format!("the start of {}", self.name), STEP_TIMEOUT, || self.state() == "running");
        }

        match self.case.trigger {
            Trigger::None => {}
            Trigger::Request(path) => drop(self.node.get(self.case.name, path)),
            Trigger::Command(command) => {
                let command = command.replace("NAME", &self.name);
                self.node.orca(&Vec::from_iter(command.split(' '))).assert_success();
            }
            Trigger::Disconnection => {
                let container = docker(&["ps", "--quiet", "--filter", &format!("label=orca.service={}", self.name)]);
                docker(&["network", "disconnect", "--force", &format!("orca-{}", self.node.project()), &container]);
            }
        }
    }

    fn wait_for_advice(&self) -> String {
        let deadline = Instant::now() + STEP_TIMEOUT;
        let (advice, _) = wait_for("advice", Duration::MAX, || {
            if let Trigger::Request(path) = self.case.trigger {
                drop(self.node.get(self.case.name, path));
            }

            let diagnosis = self.node.json(&["why", &self.name])["diagnosis"].take();
            assert!(Instant::now() < deadline, "{}: not the expected advice: {diagnosis}", self.name);
            self.is_expected(&diagnosis).then(|| diagnosis["fix"].as_str().unwrap().to_owned())
        });
        advice
    }

    fn is_expected(&self, diagnosis: &Value) -> bool {
        self.case.code.is_none_or(|code| diagnosis["code"] == serde_json::to_value(code).unwrap())
            && diagnosis["cause"].as_str().is_some_and(|cause| cause.contains(self.case.cause))
            && diagnosis["fix"].as_str().is_some_and(|fix| fix.contains(self.case.advice))
    }

    /// Runs the first `orca` command of the advice.
    fn run_advised_command(&self, advice: &str) {
        let (_, command) = advice.split_once("orca ").unwrap();
        let command = command.split(['`', ';', ',']).next().unwrap();
        self.node.orca(&Vec::from_iter(command.split(' '))).assert_success();
    }

    fn state(&self) -> Value {
        self.node.status(self.case.name)["state"].take()
    }

    fn is_working(&self) -> bool {
        if self.node.status(self.case.name)["job"] == true {
            return self.node.orca(&["job", "run", &self.name]).code == 0;
        }

        match self.case.working_path {
            Some(path) => {
                self.state() == "running" && self.node.get(self.case.name, path).is_ok_and(|reply| reply.status == 200)
            }
            None => self.node.status(self.case.name)["completed_replicas"] == 1,
        }
    }
}

/// Sets the first `key = value` of the advice in the service's own table.
fn with_advised_setting(file: &str, advice: &str) -> String {
    let setting = advice.split('`').find(|part| part.contains(" = ")).unwrap();
    let (key, _) = setting.split_once('=').unwrap();

    let mut lines: Vec<&str> = file.lines().filter(|line| !line.starts_with(key)).collect();
    lines.insert(1, setting);
    lines.join("\n")
}
