//! Name resolution: from each project's network to its node's resolver, and from there to the host's resolvers.

use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::HealthCode;
use orca_model::id::{NodeId, ServiceName};
use orca_model::report::symptoms::{ResolverCheck, Symptoms, UpstreamResult};
use orca_model::state::State;

use super::firewall::{Incoming, allow_incoming};
use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, observations};

/// Failed upstream queries in a minute without any successful one.
const UPSTREAM_FAILURES_MIN: u64 = 10;

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let state = inputs.view.state;
    let mut check = Check::new("DNS", "the resolver responds in every project network");
    check.unknown_reason = inputs.missing_measurements();

    for (node, symptoms) in inputs.symptoms() {
        let name = state.node_name(node);
        let mut services = Vec::new();
        let mut reason = None;
        for service in inputs
            .services_serving_on(node)
            .into_iter()
            .filter(|name| inputs.includes(name) && is_container(state, name))
        {
            let is_down =
                state.placements_of(&service).all(|(id, placement)| placement.node != node || inputs.is_down(node, id));

            match symptoms.resolver.get(&service.project) {
                Some(ResolverCheck::Resolved) => continue,
                Some(ResolverCheck::TimedOut) => reason = Some("it timed out"),
                Some(ResolverCheck::Failed { reason: failure }) => reason = Some(failure.as_str()),
                // The test query needs a running container.
                Some(ResolverCheck::NotRun { .. }) | None if is_down => continue,
                Some(ResolverCheck::NotRun { reason }) => {
                    check.unknown_reason = Some(format!("no test query on {name}: {reason}"));
                    continue;
                }
                None => {
                    check.unknown_reason = Some(format!("no test query on {name} yet"));
                    continue;
                }
            }
            services.push(service);
        }

        if let Some(reason) = reason {
            let cause = format!("containers on {name} cannot resolve names: the node's resolver does not respond");
            let range = state.settings.service_cidr().to_string();
            let fix = allow_incoming(inputs, node, Incoming::To(&range)).unwrap_or_else(|| {
                format!(
                    "allow traffic from containers to {range} in the host firewall of {name}, for example with `iptables \
                     -I INPUT -d {range} -j ACCEPT`"
                )
            });
            check.findings.push(Finding {
                services,
                nodes: vec![name.clone()],
                evidence: observations([format!("the last test query from a container network failed: {reason}")]),
                ..warning(Code::DnsFailing, &name, cause, fix)
            });
        }

        check.findings.extend(upstream_failure(&name, symptoms));
        check.findings.extend(unstable_names_finding(inputs, node));
    }
    check
}

/// This finding affects the containers that share the node with another service of their project.
fn unstable_names_finding(inputs: &Inputs<'_>, node: NodeId) -> Option<Finding> {
    let state = inputs.view.state;
    let reason = inputs.view.inventory.node_report(node)?.facts.network.virtual_address_error.clone()?;

    let mut containers = inputs.services_serving_on(node);
    containers.retain(|name| is_container(state, name));
    let affected = containers.iter().filter(|name| {
        inputs.includes(name) && containers.iter().any(|other| other != *name && other.project == name.project)
    });
    let services: Vec<ServiceName> = affected.cloned().collect();
    if services.is_empty() {
        return None;
    }

    let node = state.node_name(node);
    let cause = format!(
        "service names on {node} resolve to container addresses, so a client that resolves a name only once fails after a deploy"
    );
    let fix = format!("correct the cause on {node} and restart Orca there, then run `orca restart` for these services");

    Some(Finding {
        services,
        nodes: vec![node.clone()],
        evidence: observations([reason]),
        ..warning(HealthCode::NamesUnstable, &node, cause, fix)
    })
}

fn upstream_failure(node: &str, symptoms: &Symptoms) -> Option<Finding> {
    let failed = query_count(symptoms, UpstreamResult::Unreachable) + query_count(symptoms, UpstreamResult::Rejected);
    (failed >= UPSTREAM_FAILURES_MIN && query_count(symptoms, UpstreamResult::Responded) == 0).then(|| {
        let cause = format!("containers on {node} cannot resolve external names: the host's DNS servers fail");
        let fix = format!("check the name servers in /etc/resolv.conf on {node}");
        Finding {
            nodes: vec![node.to_owned()],
            evidence: observations([format!("all {failed} forwarded queries of the last minute failed")]),
            ..warning(HealthCode::UpstreamDnsFailing, node, cause, fix)
        }
    })
}

fn is_container(state: &State, service: &ServiceName) -> bool {
    state.services.get(service).is_some_and(|deployed| !deployed.spec().is_module())
}

/// The upstream queries of the last minute that had this result.
fn query_count(symptoms: &Symptoms, result: UpstreamResult) -> u64 {
    symptoms.upstream_dns.get(&result).map_or(0, |count| count.last_minute)
}
