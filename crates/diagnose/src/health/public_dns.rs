//! The address records of the names in `[public_dns]`.

use orca_cluster::public_dns::addresses::NodeAddresses;
use orca_cluster::public_dns::report::list;
use orca_cluster::serving::ServingStatus;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::diagnosis::health::HealthCode;
use orca_model::spec::public_dns::{PublicDns, RecordType};
use orca_model::state::State;
use orca_model::state::public_dns::PublishedRecords;

use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, Impact, observations};

/// The names that fail with the same error.
#[derive(Default)]
struct Failure<'a> {
    names: SortedSet<&'a str>,
    /// The records that send clients to a node that cannot serve.
    outdated: Vec<String>,
}

pub(super) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let state = inputs.view.state;
    let settings = state.active_public_dns()?;
    let nodes = NodeAddresses::new(inputs.view, settings);

    let mut check = Check::new("public DNS", "the address records follow the nodes that can serve");
    let mut failures: SortedMap<&str, Failure<'_>> = SortedMap::new();
    for name in &settings.names {
        for record_type in settings.types.iter().copied() {
            let Some(records) = state.published_records(name, record_type) else {
                check.unknown_reason = Some(format!("the records of {name} have not been read yet"));
                continue;
            };
            let Some(error) = &records.error else {
                check.findings.extend(unserved_finding(&nodes, name, record_type, records));
                continue;
            };

            let failure = failures.entry(error).or_default();
            failure.names.insert(name);
            let outdated = records.addresses.keys().filter(|address| !nodes.may_serve(**address));
            failure.outdated.extend(outdated.map(|address| format!("{name} still resolves to {address}")));
        }
    }

    check.findings.extend(failures.into_iter().map(|(error, failure)| failure_finding(error, failure)));
    check.findings.extend(missing_address_finding(state, settings, &nodes));
    check.findings.extend(unknown_node_finding(state, settings));
    Some(check)
}

fn failure_finding(error: &str, failure: Failure<'_>) -> Finding {
    let names = failure.names.into_iter().collect::<Vec<_>>().join(", ");
    let cause = format!("the DNS records of {names} cannot be updated: {error}");
    let fix =
        "correct the cause at the DNS provider or in [[acme.dns]] of cluster.toml; Orca retries at least once a minute";

    Finding {
        impact: Impact::critical_if(!failure.outdated.is_empty()),
        evidence: observations(failure.outdated),
        ..warning(HealthCode::PublicDnsFailing, &names, cause, fix.to_owned())
    }
}

/// Records that are kept only because a record set must not become empty.
fn unserved_finding(
    nodes: &NodeAddresses,
    name: &str,
    record_type: RecordType,
    records: &PublishedRecords,
) -> Option<Finding> {
    let addresses: SortedSet<_> = records.addresses.keys().copied().collect();
    let may_serve = addresses.iter().any(|address| nodes.may_serve(*address));
    if addresses.is_empty() || may_serve || !nodes.serving(record_type).is_empty() {
        return None;
    }

    let cause = format!("the {record_type} records of {name} ({}) point to no node that can serve", list(&addresses));
    let fix = "start or undrain a node with an address of this type, set one in [public_dns.addresses] of cluster.toml, or \
               delete the records at the DNS provider; Orca never removes the last one";
    Some(warning(HealthCode::PublicDnsUnserved, format!("{name}/{record_type}"), cause, fix.to_owned()))
}

fn missing_address_finding(state: &State, settings: &PublicDns, nodes: &NodeAddresses) -> Option<Finding> {
    let mut names = Vec::new();
    for (id, node) in nodes.0.iter().filter(|(_, node)| node.status == ServingStatus::Serving) {
        let name = state.node_name(*id);
        let has_address = node.addresses.iter().any(|address| settings.types.contains(&RecordType::of(*address)));
        if !has_address && !settings.addresses.contains_key(&name) {
            names.push(name);
        }
    }

    let first = names.first()?;
    let cause = format!("no public address is known for {}, so DNS sends no clients there", names.join(", "));
    let fix = format!(
        "in [public_dns.addresses] of cluster.toml, write {first} = [\"ADDRESS\"], or {first} = [] to exclude the node; for \
         an internal name, write allow_private = true in [public_dns]"
    );
    Some(Finding { nodes: names, ..warning(HealthCode::PublicAddressMissing, "nodes", cause, fix) })
}

fn unknown_node_finding(state: &State, settings: &PublicDns) -> Option<Finding> {
    let names = settings.addresses.keys().map(String::as_str);
    let unknown: Vec<&str> = names.filter(|name| state.nodes.values().all(|node| node.name != *name)).collect();
    if unknown.is_empty() {
        return None;
    }

    let cause = format!("[public_dns.addresses] lists {}, but no node has such a name", unknown.join(", "));
    let fix = "correct or remove the entry in cluster.toml; `orca nodes` lists the names".to_owned();
    Some(warning(HealthCode::PublicAddressUnused, "nodes", cause, fix))
}
