//! `nodes`, `drain`, `undrain` and `node rm`. The cluster moves the replicas; the command only follows the progress and
//! can be interrupted at any time.

pub mod add;
pub mod dataplane;
pub mod rebalance;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use orca_model::human::count;
use orca_model::id::{Generation, ServiceName};
use orca_model::state::Availability;
use orca_model::status::volume::ListedVolume;
use orca_model::status::{NodeCondition, NodeStatus, ServiceStatus, Status};
use orca_model::version::ClusterVersion;
use orca_model::volume::VolumeKind;
use orca_wire::message::client::{Request, Response};
use serde::Serialize;
use tokio::time::sleep;

use self::add::arguments::NodeAddArgs;
use super::storage::volume;
use super::wait::{StopReason, WaitLimit};
use super::{changed, done, session, stopped, waiting_session};
use crate::exit::{Exit, Failure};
use crate::moment;
use crate::options::{GlobalOptions, Wait};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, status as screen};
use crate::session::{Session, unexpected};

/// The interval between status requests while a node is being drained.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub enum Nodes {
    /// Install Orca on machines over SSH, and create or join a cluster
    Add(Box<NodeAddArgs>),
    /// Remove a node after moving its replicas to other nodes
    Rm(NodeRmArgs),
}

#[derive(Debug, Clone, Args)]
pub struct NodeArgs {
    /// Node name or ID, as listed by `orca nodes`
    pub node: String,
}

#[derive(Debug, Clone, Args)]
pub struct DrainArgs {
    /// Node name or ID, as listed by `orca nodes`
    pub node: String,
    /// Also move the node's volumes to other nodes; their services stop during the final copy
    #[arg(long, conflicts_with = "detach")]
    pub move_volumes: bool,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Clone, Args)]
pub struct NodeRmArgs {
    /// Node name or ID, as listed by `orca nodes`
    pub node: String,
    /// Remove the node immediately, for example if it is lost or compromised
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub wait: Wait,
}

pub async fn list(global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct NodeList {
        cluster_version: ClusterVersion,
        nodes: Vec<NodeStatus>,
    }

    let nodes = match session(global).await?.request(&Request::Nodes).await? {
        Response::Nodes { nodes } => nodes,
        other => return Err(unexpected(&other)),
    };
    let cluster_version = nodes.first().map(|node| node.cluster_version).unwrap_or_default();

    if output.json {
        output.object("nodes", &NodeList { cluster_version, nodes });
    } else {
        output.lines(&screen::members(&output.screen(moment::now()), &nodes));
        output.lines(&[Text::of(TextStyle::Dim, version_line(cluster_version, &nodes))]);
        if nodes.iter().filter(|node| node.votes).count() == 2 {
            output.notice(&Text::of(
                TextStyle::Dim,
                "With two servers, the cluster is read-only while either of them is down. Add a third server or a witness: orca token create --join",
            ));
        }
    }
    done()
}

/// The cluster version and, during an upgrade, the nodes that do not support the next one.
fn version_line(current: ClusterVersion, nodes: &[NodeStatus]) -> String {
    let max_version = |node: &NodeStatus| node.facts.as_ref().map_or(current, |facts| facts.cluster_version_max);
    let Some(newest) = nodes.iter().map(max_version).max().filter(|newest| *newest > current) else {
        return format!("Cluster version {current}");
    };
    let blocks_upgrade = |node: &&NodeStatus| max_version(node) < newest || node.condition != NodeCondition::Alive;
    let names: Vec<&str> = nodes.iter().filter(blocks_upgrade).map(|node| node.name.as_str()).collect();
    match names.is_empty() {
        true => format!("Cluster version {current}; it is about to be raised to {newest}"),
        false => format!(
            "Cluster version {current}; it will be raised to {newest} when the new version of Orca runs on {}",
            names.join(", ")
        ),
    }
}

pub async fn drain(args: DrainArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = waiting_session(global).await?;
    let status = session.status(None).await?;
    let node_status = find_node(&status, &args.node)?;
    let node = node_status.name.clone();

    let mut volumes = match args.move_volumes || node_status.cluster_version >= ClusterVersion::V2 {
        true => volumes_on(&session, &node).await?,
        false => Vec::new(),
    };
    // An unused host directory cannot be moved, and keeps no service on the node.
    volumes.retain(|volume| !matches!(volume.kind, VolumeKind::Host { .. }) || !volume.services.is_empty());

    let response = session
        .request(&Request::SetNodeAvailability { node: node.clone(), availability: Availability::Drain })
        .await?;
    let users = if args.move_volumes { BTreeSet::new() } else { named_volume_users(&volumes) };
    let mut limit = WaitLimit::start(global.timeout);

    if args.move_volumes {
        let moved = move_volumes(&session, &node, volumes, &mut limit, output).await;
        moved
            .map_err(|failure| failure.why(format!("the drain of {node} continues, but no further volume is moved")))?;
    } else if !volumes.is_empty() {
        output.warn(&format!(
            "these volumes stay on {node}, and their services block the drain: {}; to move them: orca drain {node} \
             --move-volumes",
            describe_volumes(&volumes)
        ));
    }

    if args.wait.detach {
        return changed(output, response, &format!("{node} is being drained"));
    }
    let drain =
        NodeDrain { node: &node, availability: Availability::Drain, since: committed_generation(&response)?, users };
    wait(&session, output, &mut limit, &drain).await
}

async fn volumes_on(session: &Session, node: &str) -> Result<Vec<ListedVolume>, Failure> {
    let mut volumes = volume::listed(session).await?;
    volumes.retain(|volume| volume.stored.node == node && !volume.stored.node_removed && volume::is_current(volume));
    Ok(volumes)
}

fn named_volume_users(volumes: &[ListedVolume]) -> BTreeSet<ServiceName> {
    let named_volumes = volumes.iter().filter(|volume| volume.kind == VolumeKind::Named);
    named_volumes.flat_map(|volume| volume.services.iter().cloned()).collect()
}

/// The services on a node, if their volumes keep all of them there. `users` mount one of its named volumes.
fn blocking_services(services: &[ServiceStatus], node: &str, users: &BTreeSet<ServiceName>) -> Option<Vec<String>> {
    let mut names = Vec::new();
    for service in services {
        let on_node: Vec<_> = service.replicas.iter().filter(|replica| replica.node_name == node).collect();
        if on_node.is_empty() {
            continue;
        }

        let is_pinned = users.contains(&service.name) || service.pinned_by.iter().any(|pin| pin.node == node);
        let may_leave = service.desired_replicas == 0
            || service.rollout.is_some()
            || on_node.iter().any(|replica| replica.leaving || replica.once);
        if !is_pinned || may_leave {
            return None;
        }
        names.push(service.name.to_string());
    }

    (!names.is_empty()).then_some(names)
}

fn describe_volumes(volumes: &[ListedVolume]) -> String {
    volumes.iter().map(describe_volume).collect::<Vec<_>>().join(", ")
}

fn describe_volume(volume: &ListedVolume) -> String {
    let services: Vec<String> = volume.services.iter().map(ToString::to_string).collect();
    format!("{} ({})", volume.name, if services.is_empty() { "unused".to_owned() } else { services.join(", ") })
}

/// Moves one group of volumes at a time. A group that cannot be moved does not block the others.
async fn move_volumes(
    session: &Session,
    node: &str,
    mut volumes: Vec<ListedVolume>,
    limit: &mut WaitLimit,
    output: &Output,
) -> Result<(), Failure> {
    let mut failures = Vec::new();
    while let Some(ListedVolume { name, services, .. }) = volumes.pop() {
        volumes.retain(|other| other.services.is_disjoint(&services));
        let moved = match volume::plan_move(session, &name, None).await {
            // It was moved with another volume.
            Ok(plan) if plan.from != node => continue,
            Ok(plan) => {
                volumes.retain(|other| !plan.volumes.contains(&other.name));
                Box::pin(volume::execute_move(session, &name, &plan, limit, output)).await
            }
            Err(failure) => Err(failure),
        };

        let failure = match moved {
            Ok(Some(result)) if result.has_failed() => result.report(output).err(),
            Ok(_) => None,
            Err(failure) => Some(failure),
        };
        let has_stopped_waiting =
            failure.as_ref().is_some_and(|failure| matches!(failure.exit, Exit::Interrupted | Exit::TimedOut));
        failures.extend(failure);
        if has_stopped_waiting {
            break;
        }
    }

    Failure::of_all(failures).map_or(Ok(()), Err)
}

pub async fn undrain(args: &NodeArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = session(global).await?;
    let node = find_node(&session.status(None).await?, &args.node)?.name.clone();
    let response = session
        .request(&Request::SetNodeAvailability { node: node.clone(), availability: Availability::Serve })
        .await?;
    changed(output, response, &format!("{node} accepts replicas again; replicas that were moved are not moved back"))
}

pub async fn remove(args: NodeRmArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let NodeRmArgs { node, force, wait: Wait { detach, .. } } = args;
    let session = waiting_session(global).await?;
    let status = session.status(None).await?;
    let NodeStatus { name: node, replicas, cluster_version, .. } = find_node(&status, &node)?.clone();

    let volumes = if cluster_version >= ClusterVersion::V2 { volumes_on(&session, &node).await? } else { Vec::new() };
    if !volumes.is_empty() {
        output.warn(&format!(
            "the only current copy of these volumes is on {node}: {}; if the node is reachable, move them first: orca \
             drain {node} --move-volumes",
            describe_volumes(&volumes)
        ));
    }

    let replicas = count(replicas, "replica");
    if force {
        let question = format!(
            "Remove {node} immediately? The cluster starts its {replicas} on other nodes. If the machine is \
             still running, it stops them as soon as it reaches a server, and keeps its volumes"
        );
        output.confirm(&question)?;
        let response = session.request(&Request::RemoveNode { node: node.clone() }).await?;
        show_rejoin_notice(output, &node);
        return changed(output, response, &format!("Removed {node}"));
    }

    output.confirm(&format!("Remove {node}? Its {replicas} move to other nodes first"))?;
    let response = session
        .request(&Request::SetNodeAvailability { node: node.clone(), availability: Availability::Leave })
        .await?;
    if detach {
        return changed(output, response, &format!("{node} will be removed after its replicas have moved"));
    }

    let since = committed_generation(&response)?;
    let users = named_volume_users(&volumes);
    let drain = NodeDrain { node: &node, availability: Availability::Leave, since, users };
    wait(&session, output, &mut WaitLimit::start(global.timeout), &drain).await
}

/// A removed node keeps its data directory, which prevents it from joining again.
fn show_rejoin_notice(output: &Output, node: &str) {
    let text = format!("before {node} joins again, stop Orca on it and delete its data directory");
    output.notice(&Text::of(TextStyle::Dim, text));
}

/// Finds a node by name or, if no name matches, by ID.
fn find_node<'a>(status: &'a Status, text: &str) -> Result<&'a NodeStatus, Failure> {
    let by_name = status.nodes.iter().find(|node| node.name == text);
    let by_number = || status.nodes.iter().find(|node| node.id.to_string() == text || node.id.0.to_string() == text);
    by_name.or_else(by_number).ok_or_else(|| {
        let names = status.nodes.iter().map(|node| node.name.as_str());
        let hint = orca_config::toml::suggestion(text, names);
        let failure = Failure::new(Exit::NotFound, format!("there is no node `{text}`"));
        failure.fix(hint.unwrap_or_else(|| "`orca nodes` lists all nodes".to_owned()))
    })
}

/// The number of replicas left on a draining node, and the reasons why they have not moved yet.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    /// `None` if the node has been removed.
    left: Option<u32>,
    waits: Vec<String>,
}

impl Progress {
    fn of(status: &Status, node: &str, output: &Output) -> Progress {
        let Some(node) = status.nodes.iter().find(|candidate| candidate.name == node) else {
            return Progress::default();
        };
        let on_node =
            status.services.iter().filter(|service| service.replicas.iter().any(|replica| replica.node == node.id));
        let screen = output.side_screen(status.at);
        let waits = on_node.flat_map(|service| {
            let waits = screen::waits(&screen, &status.nodes, service).into_iter();
            waits.map(|wait| format!("{} waits {wait}", service.name))
        });
        Progress { left: Some(node.replicas), waits: waits.collect() }
    }
}

/// A drain or a removal that the cluster has accepted.
struct NodeDrain<'a> {
    node: &'a str,
    availability: Availability,
    /// The generation that stored the request. An older status does not show the drain yet.
    since: Generation,
    /// The services that mount one of the node's named volumes.
    users: BTreeSet<ServiceName>,
}

impl NodeDrain<'_> {
    /// Whether another command has cancelled it. A removal includes a drain.
    fn is_cancelled(&self, status: &Status) -> bool {
        let differs =
            |node: &NodeStatus| node.availability != self.availability && node.availability != Availability::Leave;
        status.generation >= self.since && status.nodes.iter().any(|node| node.name == self.node && differs(node))
    }
}

fn committed_generation(response: &Response) -> Result<Generation, Failure> {
    match response {
        Response::Done { generation } | Response::Unchanged { generation } => Ok(*generation),
        other => Err(unexpected(other)),
    }
}

/// Shows how replicas leave a node, until it is empty or removed, or until volumes keep all remaining replicas on it.
async fn follow(session: &Session, output: &Output, drain: &NodeDrain<'_>) -> Result<(), Failure> {
    let NodeDrain { node, availability, .. } = *drain;
    let mut last_progress = None;
    let mut is_failure_shown = false;

    loop {
        match session.status(None).await {
            Ok(status) => {
                if drain.is_cancelled(&status) {
                    let operation = if availability == Availability::Leave { "removal" } else { "drain" };
                    let message = format!("another command cancelled the {operation} of {node}");
                    return Err(Failure::new(Exit::Conflict, message).more("orca events"));
                }

                let progress = Progress::of(&status, node, output);
                let is_finished = match availability {
                    Availability::Leave => progress.left.is_none(),
                    Availability::Drain | Availability::Serve => progress.left.unwrap_or(0) == 0,
                };
                if is_finished {
                    return Ok(());
                }

                if let Some(names) = blocking_services(&status.services, node, &drain.users) {
                    // Scripts may rely on the exit code of a drain that waits until its timeout, so use the same one.
                    return Err(Failure::new(Exit::TimedOut, format!("{node} still runs {}", names.join(", ")))
                        .why(format!("their volumes are on {node}; all other replicas have moved"))
                        .fix(format!("move the volumes: orca drain {node} --move-volumes"))
                        .fix(format!("or cancel: orca undrain {node}")));
                }

                if last_progress.as_ref() != Some(&progress) {
                    show_progress(output, node, &progress);
                }
                last_progress = Some(progress);
                is_failure_shown = false;
            }
            // The contacted server may be the one that is leaving, and another then takes over.
            Err(failure) if failure.is_transient() => {
                session.reset_failover();
                if !is_failure_shown {
                    output.notice(&Text::of(TextStyle::Yellow, format!("{failure}; trying again")));
                }
                is_failure_shown = true;
            }
            Err(failure) => return Err(failure),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Follows the drain until it finishes or `limit` is reached, and prints the result.
async fn wait(
    session: &Session,
    output: &Output,
    limit: &mut WaitLimit,
    drain: &NodeDrain<'_>,
) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct DrainResult<'a> {
        node: &'a str,
        #[serde(rename = "duty")]
        availability: Availability,
        replicas: u32,
    }

    let NodeDrain { node, availability, .. } = *drain;
    match limit.run(Box::pin(follow(session, output, drain))).await {
        Ok(followed) => followed?,
        Err(reason) => {
            if reason == StopReason::Interrupted {
                stopped(output);
            }
            let failure = reason.failure(&format!("the cluster continues to move replicas off {node}"));
            return Err(failure.fix("follow it with `orca nodes`").fix(format!("or cancel: orca undrain {node}")));
        }
    }

    if availability == Availability::Leave {
        show_rejoin_notice(output, node);
    }
    if output.json {
        output.object("node", &DrainResult { node, availability, replicas: 0 });
    } else {
        output.print(&match availability {
            Availability::Leave => format!("Removed {node}.\n"),
            Availability::Drain | Availability::Serve => {
                format!("{node} is drained and runs no replicas. To allow replicas again, run `orca undrain {node}`.\n")
            }
        });
    }
    done()
}

fn show_progress(output: &Output, node: &str, progress: &Progress) {
    let left = progress.left.unwrap_or(0);
    output.notice(&Text::plain(format!("{node}: {} to move", count(left, "replica"))));
    for wait in &progress.waits {
        output.notice(&Text::of(TextStyle::Dim, format!("  {wait}")));
    }
}

#[cfg(test)]
mod tests {
    use orca_model::report::replica::Phase;

    use super::*;
    use crate::output::sample::{name, replica, service};

    #[test]
    fn a_drain_is_cancelled_by_undrain_but_not_by_a_removal() {
        let cancelled = |requested, current, since| {
            let mut status = crate::output::sample::status();
            status.nodes[0].availability = current;
            status.generation = Generation(10);
            let node = status.nodes[0].name.clone();
            NodeDrain { node: &node, availability: requested, since: Generation(since), users: BTreeSet::new() }
                .is_cancelled(&status)
        };
        assert!(cancelled(Availability::Drain, Availability::Serve, 10));
        assert!(!cancelled(Availability::Drain, Availability::Serve, 11), "the status is from before the drain");
        assert!(!cancelled(Availability::Drain, Availability::Drain, 10));
        assert!(!cancelled(Availability::Drain, Availability::Leave, 10));
        assert!(cancelled(Availability::Leave, Availability::Drain, 10));
    }

    #[test]
    fn a_drain_stops_waiting_when_only_services_with_volumes_remain() {
        let running =
            |text: &str| ServiceStatus { replicas: vec![replica(1, 1, Phase::Ready)], ..service(text, "app:1", 1) };
        let users = BTreeSet::from([name("shop/db")]);
        let mut services = [running("shop/db"), running("shop/web")];
        assert_eq!(blocking_services(&services, "n1", &users), None, "web has not moved yet");
        services[1].replicas[0].node_name = "n2".to_owned();
        assert_eq!(blocking_services(&services, "n1", &users), Some(vec!["shop/db".to_owned()]));
        assert_eq!(blocking_services(&services, "n3", &users), None);
        services[0].desired_replicas = 0;
        assert_eq!(blocking_services(&services, "n1", &users), None, "db is stopping");
    }
}
