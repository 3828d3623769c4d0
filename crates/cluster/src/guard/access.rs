//! Finds exposed ports through which every client would reach a service without the access rules of its routes.
//! Connections to such a port do not pass the proxy.

use orca_model::id::ServiceName;
use orca_model::spec::Transport;

use crate::hazard::Hazard;
use crate::proposal::{Operation, Proposal};
use crate::warning::Warning;

/// Returns the refusals, and the warnings for the ports that a Compose file publishes on purpose.
pub(super) fn bypassed_rules(proposal: &Proposal<'_>) -> (Vec<Hazard>, Vec<Warning>) {
    let mut hazards = Vec::new();
    let mut warnings = Vec::new();
    for (label, spec) in proposal.services.iter().filter(|_| matches!(proposal.operation, Operation::Deploy { .. })) {
        let edge = &spec.edge;
        if edge.basic_auth.is_empty() && edge.forward_auth.is_none() && edge.allow.is_empty() && edge.deny.is_empty() {
            continue;
        }

        for (port, exposure) in &spec.expose {
            let target = exposure.to.get();
            let is_routed = spec.port == Some(target) || edge.port_routes.iter().any(|route| route.port == target);
            if !is_routed || port.transport != Transport::Tcp || !exposure.from.is_empty() {
                continue;
            }

            let service = ServiceName::new(proposal.project.clone(), label.clone());
            if proposal.intent.publishing.contains(label) {
                warnings.push(Warning::PublishedRestrictedPort { service, port: *port });
            } else {
                hazards.push(Hazard {
                    message: format!(
                        "clients of the exposed port {port} would reach port {target} of {service} without the access \
                         rules of its routes"
                    ),
                    hint: "remove it from `expose`, or list the permitted clients in `from`".to_owned(),
                });
            }
        }
    }
    (hazards, warnings)
}
