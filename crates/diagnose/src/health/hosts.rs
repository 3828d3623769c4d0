//! The machines: the leader's disk, and the per-node checks of [`doctor`].

use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::HealthCode;
use orca_model::state::Evidence;

use crate::check::{Check, DiskProbe, Inputs, warning};
use crate::doctor::{self, NodeFinding};
use crate::finding::{Finding, Impact};

pub(super) const CHECK: &str = "hosts";

/// A disk that hangs stops all changes, so it is reported in every scope.
pub(super) fn leader_disk(inputs: &Inputs<'_>) -> Check {
    let mut check = Check::new("leader disk", "a test write completed");
    match inputs.disk {
        DiskProbe::Responds => {}
        DiskProbe::Pending => check.unknown_reason = Some("a test write is in progress".to_owned()),
        DiskProbe::Hangs(hang) => check.findings.push(Finding {
            impact: Impact::Critical,
            ..warning(Code::DiskHangs, "leader", hang.cause.clone(), hang.fix.clone().unwrap_or_default())
        }),
    }
    check
}

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let view = inputs.view;
    let mut check = Check::new(CHECK, "disk space, Docker and log export work on every node");
    let needs_engine = doctor::has_containers(view.state);
    for (id, node) in &view.state.nodes {
        for NodeFinding { finding: result, is_write_failure } in
            doctor::node(view.state, *id, node, view.inventory, needs_engine, view.now)
        {
            let cause = format!("{}: {}", result.subject, result.message);
            if result.unknown {
                check.unknown_reason = Some(cause);
            } else if !result.ok {
                let code = if is_write_failure { HealthCode::HostUnwritable } else { HealthCode::Host };
                let finding = warning(code, &result.subject, cause, result.fix.unwrap_or_default());
                match check.findings.iter_mut().find(|existing| existing.key == finding.key) {
                    Some(existing) => existing.evidence.push(Evidence::Observation(finding.cause)),
                    None => check.findings.push(Finding { nodes: vec![node.name.clone()], ..finding }),
                }
            }
        }
    }
    check
}
