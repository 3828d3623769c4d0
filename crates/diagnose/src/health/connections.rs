//! Clients that a proxy refuses at a connection limit. It closes idle connections first, so every refusal is reported.
//! A refusal precedes routing, so it can affect any service with routes.

use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::{HealthFinding, HealthSeverity};
use orca_model::report::traffic::{ADDRESS_CONNECTION_LIMIT, NODE_CONNECTION_LIMIT};

use super::check::{Check, Inputs, warning};

struct Limit {
    reason: &'static str,
    severity: HealthSeverity,
    cause: &'static str,
    fix: &'static str,
}

const LIMITS: [Limit; 2] = [
    Limit {
        reason: NODE_CONNECTION_LIMIT,
        severity: HealthSeverity::Critical,
        cause: "refuses clients: the node has reached its connection limit",
        fix: "spread the traffic over more nodes, or scale the services that respond slowly; if Orca's hard limit on open \
              files is below 65536, raise it",
    },
    // Other clients are still served, and the address may be an abusive one.
    Limit {
        reason: ADDRESS_CONNECTION_LIMIT,
        severity: HealthSeverity::Warning,
        cause: "refuses a client address that has reached its connection limit",
        fix: "find the address with `journalctl -u orca -g 'refusing connections'` on the node; if it is a load balancer, \
              use the PROXY protocol or more nodes",
    },
];

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let mut check = Check::new("proxy connections", "no proxy refuses clients at a connection limit");
    check.unknown_reason = inputs.missing_measurements();

    for (node, symptoms) in inputs.symptoms() {
        for limit in &LIMITS {
            let refused = symptoms.refused.get(limit.reason).map_or(0, |count| count.last_minute);
            if refused > 0 {
                check.findings.push(finding(inputs, &inputs.view.state.node_name(node), limit, refused));
            }
        }
    }
    check
}

fn finding(inputs: &Inputs<'_>, node: &str, limit: &Limit, refused: u64) -> HealthFinding {
    let routed = inputs.services().into_iter().filter(|(_, deployed)| !deployed.spec().routes.is_empty());
    let cause = format!("the proxy on {node} {}", limit.cause);

    HealthFinding {
        severity: limit.severity,
        services: routed.map(|(name, _)| name.clone()).collect(),
        nodes: vec![node.to_owned()],
        evidence: vec![format!("connections and HTTP/2 requests refused in the last minute: {refused}")],
        ..warning(Code::RequestsRejected, format!("{node}:{}", limit.reason), cause, limit.fix.to_owned())
    }
}
