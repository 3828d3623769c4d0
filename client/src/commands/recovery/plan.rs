//! Decides whether hosts can take part in a recovery, and which former node each one replaces. Like the plan of `orca node
//! add`, it follows from the current facts alone, so a repeated command continues an interrupted one.

use std::cmp::Reverse;

use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::id::{ClusterId, ServiceName};
use orca_model::spec::Placement;
use orca_model::state::NodeRole;

use crate::commands::node::add::plan::Host;
use crate::exit::{Exit, Failure};
use crate::host::recovery::{BackupContents, FormerNode, RecoveryMarker};

/// The label that every node has without `--label`.
const ARCHITECTURE_LABEL: &str = "arch";
const PURGE_HINT: &str = "if its cluster is lost, run `orca uninstall --purge` on it, which keeps its volumes";

/// The node that a host becomes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    pub name: String,
    /// `None` for an additional machine, which gets the cluster's default.
    pub role: Option<NodeRole>,
    pub is_witness: bool,
    pub labels: SortedMap<String, String>,
    pub is_first_server: bool,
}

/// The backup of the recovery that has started on these hosts. Refuses every node that this recovery did not create.
pub fn started_recovery(
    hosts: &[Host],
    cluster_id: Option<ClusterId>,
    is_rehearsal: bool,
) -> Result<Option<BackupContents>, Failure> {
    let failures = hosts.iter().filter_map(|host| check_host(host, cluster_id, is_rehearsal).err());
    if let Some(failure) = Failure::combine(failures) {
        return Err(failure);
    }

    let mut started = hosts.iter().filter_map(|host| Some((&host.destination, &node_marker(host)?.contents)));
    let Some((first, contents)) = started.next() else { return Ok(None) };
    if let Some((other, _)) = started.find(|(_, other)| other.backup.id != contents.backup.id) {
        return Err(
            conflict(format!("{first} and {other} belong to different recoveries")).with_fix("omit one of them")
        );
    }
    if !hosts.iter().any(|host| host.facts.orca.member.is_some_and(|member| member.is_server)) {
        return Err(conflict(format!("{first} is a node of a recovered cluster, but none of the hosts is its server"))
            .with_fix("list the same machines as before"));
    }
    Ok(Some(contents.clone()))
}

/// The node for each host, in the same order. A host keeps the name from an earlier run or from the command line. Otherwise
/// it replaces the node with its host name, or the remaining node that most services need.
pub fn assign_nodes(hosts: &[Host], contents: &BackupContents) -> Vec<Assignment> {
    let mut names: Vec<Option<String>> = hosts.iter().map(fixed_name).collect();
    let fixed_names: SortedSet<String> = names.iter().flatten().cloned().collect();
    let is_started = hosts.iter().any(|host| node_marker(host).is_some());

    let mut remaining: Vec<&FormerNode> =
        contents.nodes.iter().filter(|node| !fixed_names.contains(&node.name)).collect();
    remaining.stable_sort_by_key(|node| {
        (Reverse(dependent_count(node, contents)), node.is_witness, node.role != NodeRole::Server)
    });
    remaining.truncate(names.iter().filter(|name| name.is_none()).count());

    for (host, name) in hosts.iter().zip(&mut names).filter(|(_, name)| name.is_none()) {
        let position = remaining.iter().position(|node| node.name == host.facts.host_name);
        *name = position.map(|position| remaining.remove(position).name.clone());
    }

    // The first host becomes a server, so it should replace one.
    remaining.stable_sort_by_key(|node| (node.is_witness, node.role != NodeRole::Server));
    let mut remaining = remaining.into_iter();
    let assignments = hosts.iter().zip(names).enumerate().map(|(index, (host, name))| {
        let name = name.or_else(|| remaining.next().map(|node| node.name.clone()));
        let is_first_server = node_marker(host).map_or(index == 0 && !is_started, |marker| marker.is_first_server);
        assignment(name.unwrap_or_else(|| host.facts.host_name.clone()), is_first_server, contents)
    });
    assignments.collect()
}

/// The services that none of the nodes can run, each with its requirement.
pub fn unplaceable_services(
    hosts: &[Host],
    assignments: &[Assignment],
    contents: &BackupContents,
) -> SortedMap<ServiceName, String> {
    let workers = hosts.iter().zip(assignments).filter(|(_, node)| !node.is_witness);
    let unplaceable = contents.placements.iter().filter(|(_, placement)| {
        !workers.clone().any(|(host, node)| satisfies(placement, &node.name, &node.labels, &host.facts.architecture))
    });
    unplaceable.map(|(service, placement)| (service.clone(), describe_requirement(placement))).collect()
}

fn check_host(host: &Host, cluster_id: Option<ClusterId>, is_rehearsal: bool) -> Result<(), Failure> {
    let Host { destination, facts } = host;
    if facts.orca.is_isolated && !is_rehearsal {
        return Err(conflict(format!("{destination} is isolated for a rehearsal"))
            .with_fix("pass --rehearsal, or end the rehearsal with `orca uninstall --purge` on that host"));
    }

    let Some(member) = facts.orca.member else { return Ok(()) };
    let is_own = node_marker(host).is_some_and(|marker| marker.is_rehearsal == is_rehearsal);
    if is_own && cluster_id.is_none_or(|id| id == member.cluster) {
        return Ok(());
    }
    Err(conflict(format!("{destination} is a node of a cluster that this recovery did not create"))
        .with_fix("use another machine")
        .with_fix(PURGE_HINT))
}

/// The marker of a host that a recovery has made a node.
fn node_marker(host: &Host) -> Option<&RecoveryMarker> {
    let member = host.facts.orca.member?;
    host.facts.orca.recovery.as_deref().filter(|marker| marker.contents.cluster_id == member.cluster)
}

fn fixed_name(host: &Host) -> Option<String> {
    node_marker(host).map(|marker| marker.node_name.clone()).or_else(|| host.destination.name.clone())
}

/// The number of services that no other former node can run, and then of those that require something of this one.
fn dependent_count(node: &FormerNode, contents: &BackupContents) -> [usize; 2] {
    let matching = contents.placements.values().filter(|placement| accepts_former_node(placement, node));
    let exclusive = matching
        .clone()
        .filter(|placement| contents.nodes.iter().filter(|other| accepts_former_node(placement, other)).count() == 1);
    [exclusive.count(), matching.count()]
}

/// The architecture of a former node is unknown, and assumed to match.
fn accepts_former_node(placement: &Placement, node: &FormerNode) -> bool {
    let architecture = placement.labels.get(ARCHITECTURE_LABEL).map_or("", String::as_str);
    !node.is_witness && satisfies(placement, &node.name, &node.labels, architecture)
}

fn satisfies(placement: &Placement, name: &str, labels: &SortedMap<String, String>, architecture: &str) -> bool {
    let has_labels = placement.labels.iter().all(|(key, value)| {
        labels.get(key).map(String::as_str).or((key == ARCHITECTURE_LABEL).then_some(architecture))
            == Some(value.as_str())
    });
    has_labels && placement.node.as_deref().is_none_or(|node| node == name)
}

fn assignment(name: String, is_first_server: bool, contents: &BackupContents) -> Assignment {
    let former = contents.nodes.iter().find(|node| node.name == name);
    Assignment {
        role: if is_first_server { Some(NodeRole::Server) } else { former.map(|node| node.role) },
        is_witness: !is_first_server && former.is_some_and(|node| node.is_witness),
        labels: former.map(|node| node.labels.clone()).unwrap_or_default(),
        is_first_server,
        name,
    }
}

fn describe_requirement(placement: &Placement) -> String {
    let node = placement.node.iter().map(|node| format!("the name {node}"));
    let labels = placement.labels.iter().map(|(key, value)| format!("the label {key}={value}"));
    format!("a node with {}", node.chain(labels).collect::<Vec<_>>().join(" and "))
}

fn conflict(message: String) -> Failure {
    Failure::new(Exit::Conflict, message)
}

#[cfg(test)]
mod tests {
    use orca_model::backup::state::StateBackup;
    use orca_model::id::NodeId;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::commands::node::add::facts::{HostInfo, Member};

    const CLUSTER: ClusterId = ClusterId(7);

    /// A server, a witness, and two agents that each are the only node for one service.
    fn contents() -> BackupContents {
        let gpu = SortedMap::from([("gpu".to_owned(), "yes".to_owned())]);
        let server =
            FormerNode { name: "a".into(), role: NodeRole::Server, is_witness: false, labels: SortedMap::new() };
        let nodes = vec![
            server.clone(),
            FormerNode { name: "w".into(), is_witness: true, ..server.clone() },
            FormerNode { name: "b".into(), role: NodeRole::Agent, ..server.clone() },
            FormerNode { name: "c".into(), role: NodeRole::Agent, labels: gpu.clone(), ..server },
        ];

        let placements = SortedMap::from([
            ("shop/db".parse().unwrap(), Placement { node: Some("b".to_owned()), ..Placement::default() }),
            ("shop/ml".parse().unwrap(), Placement { labels: gpu, ..Placement::default() }),
        ]);
        let backup = StateBackup { id: "01".into(), cluster: "a".into(), at: Timestamp(1), bytes: 1, added_bytes: 1 };
        BackupContents {
            cluster: "a".to_owned(),
            cluster_id: CLUSTER,
            backup,
            nodes,
            placements,
            min_healthy: SortedMap::new(),
            warnings: Vec::new(),
        }
    }

    /// Each machine's host name is its address.
    fn hosts(line: &str) -> Vec<Host> {
        let hosts = line.split(' ').map(|word| {
            let host_name = word.rsplit('=').next().unwrap().to_owned();
            Host { destination: word.parse().unwrap(), facts: HostInfo { host_name, ..HostInfo::default() } }
        });
        hosts.collect()
    }

    fn make_node(host: &mut Host, name: &str, is_rehearsal: bool) {
        let marker =
            RecoveryMarker { contents: contents(), node_name: name.into(), is_first_server: true, is_rehearsal };
        host.facts.orca.member = Some(Member { cluster: CLUSTER, node: NodeId(9), is_server: true });
        host.facts.orca.recovery = Some(Box::new(marker));
        host.facts.orca.is_isolated = is_rehearsal;
    }

    fn names(hosts: &[Host]) -> String {
        assign_nodes(hosts, &contents()).into_iter().map(|node| node.name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn hosts_get_the_names_roles_and_labels_of_the_former_nodes() {
        assert_eq!(names(&hosts("h1 h2 h3 h4 h5")), "a b c w h5");
        assert_eq!(names(&hosts("h1 c w=h3 b")), "a c w b");

        let nodes = assign_nodes(&hosts("h1 h2 h3 h4 h5"), &contents());
        assert_eq!(nodes[2].role, Some(NodeRole::Agent));
        assert_eq!(nodes[2].labels["gpu"], "yes");
        assert!(nodes[3].is_witness);
        assert_eq!(nodes[4].role, None);
    }

    #[test]
    fn fewer_machines_replace_the_nodes_that_services_need() {
        let two = hosts("a h2");
        let nodes = assign_nodes(&two, &contents());
        assert_eq!(names(&two), "b c");
        assert_eq!(nodes[0].role, Some(NodeRole::Server));
        assert!(unplaceable_services(&two, &nodes, &contents()).is_empty());

        let one = hosts("h1");
        let unplaceable = unplaceable_services(&one, &assign_nodes(&one, &contents()), &contents());
        assert_eq!(
            unplaceable,
            SortedMap::from([("shop/ml".parse().unwrap(), "a node with the label gpu=yes".into())])
        );
    }

    #[test]
    fn a_repeated_command_keeps_the_first_server_in_any_order() {
        let mut hosts = hosts("h2 h1");
        make_node(&mut hosts[1], "b", false);

        assert_eq!(started_recovery(&hosts, Some(CLUSTER), false).unwrap(), Some(contents()));
        assert_eq!(names(&hosts), "c b");
        let nodes = assign_nodes(&hosts, &contents());
        assert!(!nodes[0].is_first_server && nodes[1].is_first_server);
    }

    #[test]
    fn a_node_that_this_recovery_did_not_create_is_refused() {
        let mut hosts = hosts("h1");
        assert_eq!(started_recovery(&hosts, Some(CLUSTER), false).unwrap(), None);

        for is_rehearsal in [false, true] {
            make_node(&mut hosts[0], "a", is_rehearsal);
            assert!(started_recovery(&hosts, Some(CLUSTER), is_rehearsal).is_ok());
            assert!(started_recovery(&hosts, Some(CLUSTER), !is_rehearsal).is_err());
            assert!(started_recovery(&hosts, Some(ClusterId(8)), is_rehearsal).is_err());
        }

        // A node of the original cluster has the same cluster ID.
        hosts[0].facts.orca.recovery = None;
        assert_eq!(started_recovery(&hosts, Some(CLUSTER), true).unwrap_err().exit, Exit::Conflict);
    }
}
