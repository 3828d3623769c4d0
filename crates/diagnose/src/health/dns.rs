//! Name resolution: from each project's network to its node's resolver, and from there to the host's resolvers.

use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::HealthFinding;
use orca_model::id::{NodeId, ServiceName};
use orca_model::report::symptoms::{ResolverCheck, Symptoms, UpstreamResult};

use super::check::{Check, Inputs, warning};

/// Failed upstream queries in a minute without any successful one.
const UPSTREAM_FAILURES_MIN: u64 = 10;

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let state = inputs.view.state;
    let mut check = Check::new("DNS", "the resolver responds in every project network");
    check.unknown = inputs.unmeasured();

    for (node, symptoms) in inputs.symptoms() {
        let name = state.node_name(node);
        let mut services = Vec::new();
        let mut reason = None;
        let is_container =
            |service: &ServiceName| state.services.get(service).is_some_and(|deployed| !deployed.spec().is_module());
        for service in inputs.served_on(node).into_iter().filter(|name| inputs.includes(name) && is_container(name)) {
            match symptoms.resolver.get(&service.project) {
                Some(ResolverCheck::Resolved) => continue,
                Some(ResolverCheck::TimedOut) => reason = Some("it timed out"),
                Some(ResolverCheck::Failed { reason: failure }) => reason = Some(failure.as_str()),
                Some(ResolverCheck::NotRun { reason }) => {
                    check.unknown = Some(format!("no test query on {name}: {reason}"));
                    continue;
                }
                None => {
                    check.unknown = Some(format!("no test query on {name} yet"));
                    continue;
                }
            }
            services.push(service);
        }

        if let Some(reason) = reason {
            let cause = format!("containers on {name} cannot resolve names: the node's resolver does not respond");
            let fix = format!(
                "allow DNS from the container networks in the host firewall; `sudo orca doctor` on {name} prints the \
                 rules for ufw and firewalld"
            );
            check.findings.push(HealthFinding {
                services,
                nodes: vec![name.clone()],
                evidence: vec![format!("the last test query from a container network failed: {reason}")],
                ..warning(Code::DnsFailing, &name, cause, fix)
            });
        }

        check.findings.extend(upstream(&name, symptoms));
        check.findings.extend(unstable_names(inputs, node));
    }
    check
}

/// Affects the containers that share the node with another service of their project.
fn unstable_names(inputs: &Inputs<'_>, node: NodeId) -> Option<HealthFinding> {
    let state = inputs.view.state;
    let reason = inputs.view.inventory.observed(node)?.facts.network.unstable_names.clone()?;

    let mut containers = inputs.served_on(node);
    containers.retain(|name| state.services.get(name).is_some_and(|deployed| !deployed.spec().is_module()));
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

    Some(HealthFinding {
        services,
        nodes: vec![node.clone()],
        evidence: vec![reason],
        ..warning("names-unstable", &node, cause, fix)
    })
}

fn upstream(node: &str, symptoms: &Symptoms) -> Option<HealthFinding> {
    let count = |result: UpstreamResult| symptoms.upstream_dns.get(&result).map_or(0, |count| count.last_minute);
    let failed = count(UpstreamResult::Unreachable) + count(UpstreamResult::Rejected);
    (failed >= UPSTREAM_FAILURES_MIN && count(UpstreamResult::Responded) == 0).then(|| {
        let cause = format!("containers on {node} cannot resolve external names: the host's DNS servers fail");
        let fix = format!("check the name servers in /etc/resolv.conf on {node}");
        HealthFinding {
            nodes: vec![node.to_owned()],
            evidence: vec![format!("all {failed} forwarded queries of the last minute failed")],
            ..warning("upstream-dns-failing", node, cause, fix)
        }
    })
}
