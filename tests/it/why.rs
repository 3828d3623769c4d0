//! Measures the accuracy of diagnoses: real faults are injected into real servers with a real engine, and `orca why`
//! must name the cause of each. The faults are listed in [`faults`]. This module injects them, several at a time, and
//! prints each diagnosis.

mod fault;
mod faults;
mod images;
mod reported;

use std::fmt::Write as _;
use std::sync::Mutex;
use std::thread;
use std::time::Instant;

use fault::{Fault, Finding, TargetNode};
use images::Images;

use crate::support::{Node, NodeSetup, PASSWORD_HASH, Registry, requires_docker};

/// Several faults are injected concurrently, because each spends most of its time waiting for timeouts.
const CONCURRENT_FAULTS: usize = 8;
const FAULTS_MIN: usize = 40;

/// The environment in which faults are injected.
pub struct Environment {
    /// A node with a Docker engine.
    node: Node,
    /// A node without a Docker engine.
    node_without_engine: Node,
    images: Images,
    /// A registry that allows anonymous pulls.
    public_registry: Registry,
    /// A registry that requires authentication.
    private_registry: Registry,
}

impl Environment {
    fn start() -> Environment {
        let images = Images::build();
        let public_registry = Registry::start(None);
        let private_registry = Registry::start(Some(PASSWORD_HASH));
        let node = Node::start();
        let settings = node.directory().join("cluster.toml");
        let allowed = "[policy]\nallow_host = [\"network\", \"/no-such-directory\"]\n";
        std::fs::write(&settings, allowed).unwrap();
        node.orca(&["deploy", "-y", "-f", settings.to_str().unwrap()]).assert_success();

        node.set_secret("SET_ONCE", "a value");
        node.set_secret("WRONG_PASSWORD", "not the password");
        let missing_engine = [("DOCKER_HOST".to_owned(), "unix:///no-such-directory/docker.sock".to_owned())];
        let node_without_engine = Node::start_with(NodeSetup { env: missing_engine.to_vec(), ..NodeSetup::default() });
        Environment { node, node_without_engine, images, public_registry, private_registry }
    }

    fn target(&self, target_node: TargetNode) -> &Node {
        match target_node {
            TargetNode::WithEngine => &self.node,
            TargetNode::WithoutEngine => &self.node_without_engine,
        }
    }
}

#[test]
#[ignore = "full tier"]
fn the_cause_of_every_fault_is_named() {
    requires_docker!();
    let started = Instant::now();
    let environment = Environment::start();
    let name_filter = std::env::var("ORCA_TEST_FAULT").unwrap_or_default();
    let faults: Vec<Fault> =
        faults::all(&environment).into_iter().filter(|fault| fault.name.contains(&name_filter)).collect();
    let queue = Mutex::new(faults.iter().enumerate());
    let findings: Mutex<Vec<Option<Finding>>> = Mutex::new(faults.iter().map(|_| None).collect());
    thread::scope(|scope| {
        for _ in 0..CONCURRENT_FAULTS {
            scope.spawn(|| {
                loop {
                    let Some((index, fault)) = queue.lock().unwrap().next() else { return };
                    let outcome = fault.inject(&environment);
                    findings.lock().unwrap()[index] = Some(outcome);
                }
            });
        }
    });

    let findings: Vec<Finding> =
        findings.into_inner().unwrap().into_iter().map(|finding| finding.expect("all were injected")).collect();
    let mut table = String::new();
    let rows = || faults.iter().zip(&findings);
    for (fault, finding) in rows() {
        let mark = if finding.is_correct() { "right" } else { "WRONG" };
        writeln!(table, "{mark}  {:<26} {finding}", fault.name).unwrap();
    }

    let wrong = rows().filter(|(_, finding)| !finding.is_correct());
    let wrong: Vec<String> =
        wrong.map(|(fault, finding)| format!("{}: {finding}", fault.name).replace('\n', " ")).collect();
    let correct_count = faults.len() - wrong.len();
    eprintln!("{table}{correct_count} of {} causes named in {:.0?}", faults.len(), started.elapsed());

    if name_filter.is_empty() {
        assert!(faults.len() >= FAULTS_MIN, "the table has {} faults", faults.len());
    }
    assert!(wrong.is_empty(), "wrong diagnoses:\n{}", wrong.join("\n"));
}
