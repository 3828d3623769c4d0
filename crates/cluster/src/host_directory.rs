//! Chooses the nodes on which a service finds the host directories that it mounts.
//!
//! Services that share a directory form a *group*, which runs on one node. At a deploy, the nodes report which of the
//! paths they have, and the result is stored in the revisions. The scheduler then follows the group.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::PutServices;
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::spec::Service;
use orca_model::state::{PlacementState, State};
use orca_model::volume::host_directory::{HostMount, HostNodes, HostPathContent, is_system_path};
use orca_model::volume::{Location, VolumeStatus};

use crate::hazard::Hazard;

/// The paths that exist on each node. `None` stands for a node that has not responded.
pub type Reports = SortedMap<NodeId, Option<SortedMap<String, HostPathContent>>>;

/// The paths that the nodes must report for a deploy.
pub fn paths_to_examine(put: &PutServices) -> SortedSet<String> {
    put.services.values().flat_map(Service::placing_host_mounts).map(|mount| mount.path.to_owned()).collect()
}

/// The nodes to which each service of a deploy is limited. Fails if a new mount leaves no node, or several directories
/// with different data. A service that only keeps its mounts is never refused.
pub fn select_nodes(
    state: &State,
    put: &PutServices,
    reports: &Reports,
) -> Result<SortedMap<Label, HostNodes>, Hazard> {
    let services: SortedMap<&Label, &Service> = put.services.iter().collect();
    let mut selected = SortedMap::new();
    for (label, spec) in put.services.iter().filter(|(_, spec)| spec.placing_host_mounts().next().is_some()) {
        let name = ServiceName::new(put.project.clone(), label.clone());
        let deployed = state.services.get(&name).map(|deployed| deployed.spec());
        let is_new = |mount: &HostMount<'_>| {
            deployed.is_none_or(|deployed| deployed.host_mounts().all(|old| old.path != mount.path))
        };

        if spec.placing_host_mounts().all(|mount| is_same_everywhere(reports, mount.path)) {
            selected.insert(label.clone(), HostNodes::All);
            continue;
        }

        match find_group_nodes(state, &put.project, &group(&services, label, spec), reports) {
            Ok(nodes) => selected.extend(nodes.map(|nodes| (label.clone(), HostNodes::Only(nodes)))),
            Err(cause) if spec.placing_host_mounts().any(|mount| is_new(&mount)) => {
                return Err(Hazard {
                    message: format!("the node of {name} is ambiguous: {cause}"),
                    hint:
                        "name the node in `placement.node` (in a Compose file, under `x-orca`), or list the mount in \
                           `shared_paths` if any node will do"
                            .to_owned(),
                });
            }
            Err(_) => {}
        }
    }
    Ok(selected)
}

/// The nodes on which a replica finds its host directories, or `None` if any node will do. `planned` has the nodes that
/// the current plan has chosen.
pub fn allowed_nodes(
    state: &State,
    name: &ServiceName,
    spec: &Service,
    planned: &SortedMap<&ServiceName, NodeId>,
) -> Option<SortedSet<NodeId>> {
    spec.placing_host_mounts().next()?;
    let reported = match state.services.get(name).and_then(|deployed| deployed.target_record().host_nodes.clone()) {
        Some(HostNodes::All) => return None,
        Some(HostNodes::Only(nodes)) => Some(nodes),
        None => None,
    };

    // The data may have been moved since the deploy.
    let recorded: SortedSet<NodeId> = spec.host_mounts().flat_map(|mount| recorded_nodes(state, mount, spec)).collect();
    if !recorded.is_empty() {
        return Some(recorded);
    }

    let project = state.services.iter().filter(|(other, _)| other.project == name.project);
    let services = project.map(|(other, deployed)| (&other.service, deployed.spec())).collect();
    let mut occupied = SortedSet::new();
    let has_other_writers = spec.replicas_max() > 1 && spec.host_mounts().any(|mount| mount.is_data);
    for (label, member) in group(&services, &name.service, spec).into_iter().skip(usize::from(!has_other_writers)) {
        let other = ServiceName::new(name.project.clone(), label.clone());
        let serving = state.placements_of(&other).filter(|(_, placement)| placement.state == PlacementState::Serve);
        let placed = serving.map(|(_, placement)| placement.node).chain(planned.get(&other).copied());
        match fixed_node(state, &other, member) {
            Some(node) => _ = occupied.insert(node),
            None => occupied.extend(placed),
        }
    }

    let common: SortedSet<NodeId> = reported.iter().flat_map(|nodes| nodes.intersection(&occupied)).copied().collect();
    [Some(common), reported, Some(occupied)].into_iter().flatten().find(|nodes| !nodes.is_empty())
}

/// The service, followed by those that share data with it, directly or through others.
fn group<'a>(
    services: &SortedMap<&'a Label, &'a Service>,
    label: &'a Label,
    spec: &'a Service,
) -> Vec<(&'a Label, &'a Service)> {
    let others = services.iter().filter(|(other, spec)| **other != label && spec.host_mounts().next().is_some());
    let mut remaining: Vec<_> = others.map(|(label, spec)| (*label, *spec)).collect();
    let mut members = vec![(label, spec)];
    let mut visited = 0;
    while let Some((_, member)) = members.get(visited).copied() {
        members.extend(remaining.extract_if(.., |(_, other)| member.shares_host_data_with(other)));
        visited += 1;
    }
    members
}

/// The node that a service's volumes or its `placement.node` determine.
fn fixed_node(state: &State, name: &ServiceName, spec: &Service) -> Option<NodeId> {
    let with_volumes = state.mounted_volumes(name, spec).map(|(_, record)| record.node).next();
    let pin = spec.placement.node.as_ref();
    with_volumes.or_else(|| state.nodes.iter().find(|(_, node)| Some(&node.name) == pin).map(|(id, _)| *id))
}

/// The nodes on which a service of any project has written to this directory. For a service with several replicas,
/// data below the directory does not count, because that is how a monitor mounts the directories of every node.
fn recorded_nodes(state: &State, mount: HostMount<'_>, spec: &Service) -> SortedSet<NodeId> {
    let records = state.volumes.values().filter(|record| {
        let Location::Host(path) = &record.location else { return false };
        let is_related = match spec.replicas_max() {
            ..=1 => mount.overlaps(path),
            _ => std::path::Path::new(mount.path).starts_with(path),
        };
        is_related && !is_system_path(path) && record.status == VolumeStatus::Ready
    });
    records.map(|record| record.node).collect()
}

/// The nodes that have all directories and volumes of a group, or `None` if any node will do. An error is the cause of
/// an ambiguity.
fn find_group_nodes(
    state: &State,
    project: &Label,
    members: &[(&Label, &Service)],
    reports: &Reports,
) -> Result<Option<SortedSet<NodeId>>, String> {
    let describe =
        |nodes: &SortedSet<NodeId>| Vec::from_iter(nodes.iter().map(|id| state.node_name(*id))).join(" and ");
    let mut limits: SortedMap<String, SortedSet<NodeId>> = SortedMap::new();
    let mut data_paths = SortedSet::new();
    for (label, spec) in members {
        let name = ServiceName::new(project.clone(), (*label).clone());
        limits.extend(fixed_node(state, &name, spec).map(|node| (name.to_string(), SortedSet::from([node]))));

        for mount in spec.placing_host_mounts() {
            data_paths.extend(mount.is_data.then_some(mount.path));
            let recorded = recorded_nodes(state, mount, spec);
            let nodes = if recorded.is_empty() { nodes_with_files(reports, mount.path) } else { recorded };
            if !nodes.is_empty() {
                limits.insert(mount.path.to_owned(), nodes);
            } else if let Some((silent, _)) = reports.iter().find(|(_, report)| report.is_none()) {
                return Err(format!("{} may be on {}, which does not respond", mount.path, state.node_name(*silent)));
            }
        }
    }

    let Some(common) = limits.values().cloned().reduce(|left, right| &left & &right) else {
        // A directory that was prepared on some nodes, such as the root of a new disk, is still empty.
        let mounts = members.iter().flat_map(|(_, spec)| spec.placing_host_mounts());
        let prepared = mounts.map(|mount| nodes_with(reports, mount.path, |_| true)).filter(|nodes| !nodes.is_empty());
        let common = prepared.reduce(|left, right| &left & &right);
        return Ok(common.filter(|nodes| !nodes.is_empty() && nodes.len() < reports.len()));
    };
    if common.is_empty() {
        let places = limits.iter().map(|(subject, nodes)| format!("{subject} is on {}", describe(nodes)));
        return Err(Vec::from_iter(places).join(", but "));
    }

    for path in data_paths {
        let modified = common.iter().filter_map(|node| match reports.get(node)?.as_ref()?.get(path)? {
            HostPathContent::Directory { modified_ns } => Some(*modified_ns),
            HostPathContent::EmptyDirectory | HostPathContent::File => None,
        });
        if SortedSet::from_iter(modified).len() > 1 {
            return Err(format!("{} each have their own files in {path}", describe(&common)));
        }
    }

    // A node that does not respond is not excluded from a path that all others have.
    let is_everywhere = reports.iter().all(|(node, report)| report.is_none() || common.contains(node));
    Ok((!is_everywhere).then_some(common))
}

/// Whether several nodes have responded, and all with the same directory.
fn is_same_everywhere(reports: &Reports, path: &str) -> bool {
    let contents = Vec::from_iter(reports.values().flatten().map(|report| report.get(path)));
    let [first @ Some(HostPathContent::Directory { .. }), others @ ..] = contents.as_slice() else { return false };
    !others.is_empty() && others.iter().all(|other| other == first)
}

fn nodes_with_files(reports: &Reports, path: &str) -> SortedSet<NodeId> {
    nodes_with(reports, path, |content| content != HostPathContent::EmptyDirectory)
}

fn nodes_with(reports: &Reports, path: &str, matches: impl Fn(HostPathContent) -> bool) -> SortedSet<NodeId> {
    let contents = reports.iter().filter_map(|(node, report)| Some((*node, *report.as_ref()?.get(path)?)));
    contents.filter(|(_, content)| matches(*content)).map(|(node, _)| node).collect()
}

#[cfg(test)]
mod tests;
