//! `nodes`, `drain`, `undrain` and `node rm`. The cluster moves the replicas; the command only follows the progress and
//! can be interrupted at any time.

pub mod add;
pub mod dataplane;
pub mod rebalance;
mod standby;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use orca_model::backup::VolumeName;
use orca_model::collections::SortedSet;
use orca_model::human::count;
use orca_model::id::{Generation, ServiceName};
use orca_model::postgres::standby::Mode;
use orca_model::state::Availability;
use orca_model::status::{NodeCondition, NodeStatus, ServiceStatus, Status};
use orca_model::version::ClusterVersion;
use orca_model::volume::VolumeKind;
use orca_model::volume::status::ListedVolume;
use orca_wire::message::call;
use serde::Serialize;
use tokio::time::sleep;

use self::add::arguments::NodeAddArgs;
use self::standby::{Databases, is_replicated, join_names, switchover_warnings};
use super::storage::volume;
use super::wait::{StopReason, WaitLimit};
use super::{connect_session, connect_session_for_wait, exit_success, report_change, report_interrupted};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, Wait};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, status as display};
use crate::session::Session;
use crate::time;

/// The interval between status requests while a node is being drained.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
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

    let nodes = connect_session(global).await?.nodes().await?;
    let cluster_version = nodes.first().map(|node| node.cluster_version).unwrap_or_default();

    if output.json {
        output.print_json("nodes", &NodeList { cluster_version, nodes });
    } else {
        output.print_lines(&display::render_members(&output.screen(time::now()), &nodes));
        output.print_lines(&[Text::styled(TextStyle::Dim, version_line(cluster_version, &nodes))]);
        if nodes.iter().filter(|node| node.votes).count() == 2 {
            output.print_notice(&Text::styled(
                TextStyle::Dim,
                "With two servers, the cluster is read-only while either of them is down. Add a third server or a witness: orca token create --join",
            ));
        }
    }
    exit_success()
}

/// The cluster version and, during an upgrade, the nodes that do not support the next one.
fn version_line(current: ClusterVersion, nodes: &[NodeStatus]) -> String {
    let Some(newest) = nodes.iter().map(|node| max_version(node, current)).max().filter(|newest| *newest > current)
    else {
        return format!("Cluster version {current}");
    };

    let blocking =
        nodes.iter().filter(|node| max_version(node, current) < newest || node.condition != NodeCondition::Alive);
    let names: Vec<&str> = blocking.map(|node| node.name.as_str()).collect();
    match names.is_empty() {
        true => format!("Cluster version {current}; it is about to be raised to {newest}"),
        false => format!(
            "Cluster version {current}; it will be raised to {newest} when the new version of Orca runs on {}",
            names.join(", ")
        ),
    }
}

/// The newest cluster version that a node supports, or `current` if the node has not reported it.
fn max_version(node: &NodeStatus, current: ClusterVersion) -> ClusterVersion {
    node.facts.as_ref().map_or(current, |facts| facts.cluster_version_max)
}

pub async fn drain(args: DrainArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session_for_wait(global).await?;
    let status = session.status(None).await?;
    let node = find_node(&status, &args.node)?.name.clone();

    let mut volumes = volumes_on(&session, &node).await?;
    // An unused host directory cannot be moved, and keeps no service on the node.
    volumes.retain(|volume| !matches!(volume.kind, VolumeKind::Host { .. }) || !volume.services.is_empty());
    volumes.retain(|volume| !is_replicated(volume, &status.services));
    switchover_warnings(&status.services, &node).into_iter().for_each(|warning| output.warn(warning));

    let change =
        session.call(call::SetNodeAvailability { node: node.clone(), availability: Availability::Drain }).await?;
    let volume_users = if args.move_volumes { SortedSet::new() } else { named_volume_users(&volumes) };
    let mut limit = WaitLimit::start(global.timeout);

    if args.move_volumes {
        let moved = move_volumes(&session, &node, volumes, &mut limit, output).await;
        moved.map_err(|failure| {
            failure.with_cause(format!("the drain of {node} continues, but no further volume is moved"))
        })?;
    } else if !volumes.is_empty() {
        output.warn(&format!(
            "these volumes stay on {node}, and their services block the drain: {}; to move them: orca drain {node} \
             --move-volumes",
            describe_volumes(&volumes)
        ));
    }

    if args.wait.detach {
        return report_change(output, change, &format!("{node} is being drained"));
    }
    let drain = NodeDrain {
        node: &node,
        availability: Availability::Drain,
        request_generation: change.generation(),
        volume_users,
    };
    wait(&session, output, &mut limit, &drain).await
}

async fn volumes_on(session: &Session, node: &str) -> Result<Vec<ListedVolume>, Failure> {
    let mut volumes = volume::fetch_volumes(session).await?;
    volumes
        .retain(|volume| volume.stored.node == node && !volume.stored.node_removed && volume::has_current_copy(volume));
    Ok(volumes)
}

fn named_volume_users(volumes: &[ListedVolume]) -> SortedSet<ServiceName> {
    let named_volumes = volumes.iter().filter(|volume| volume.kind == VolumeKind::Named);
    named_volumes.flat_map(|volume| volume.services.iter().cloned()).collect()
}

/// The services on a node, if their volumes keep all of them there. `volume_users` mount one of its named volumes.
fn blocking_services(
    services: &[ServiceStatus],
    node: &str,
    volume_users: &SortedSet<ServiceName>,
) -> Option<Vec<String>> {
    let mut names = Vec::new();
    for service in services {
        let on_node: Vec<_> = service.replicas.iter().filter(|replica| replica.node_name == node).collect();
        if on_node.is_empty() {
            continue;
        }

        let is_pinned = volume_users.contains(&service.name) || service.pinned_by.iter().any(|pin| pin.node == node);
        let may_leave = service.desired_replicas == 0
            || service.rollout.is_some()
            || on_node.iter().any(|replica| replica.leaving || replica.is_one_off);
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

/// Moves one group of volumes at a time; volumes that share a service form a group. A group that cannot be moved does
/// not block the others.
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
            // This volume was already moved as part of another group.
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

    Failure::combine(failures).map_or(Ok(()), Err)
}

pub async fn undrain(args: &NodeArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let node = find_node(&session.status(None).await?, &args.node)?.name.clone();
    let change =
        session.call(call::SetNodeAvailability { node: node.clone(), availability: Availability::Serve }).await?;
    report_change(
        output,
        change,
        &format!("{node} accepts replicas again; replicas that were moved are not moved back"),
    )
}

pub async fn remove(args: NodeRmArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let NodeRmArgs { node, force, wait: Wait { detach, .. } } = args;
    let session = connect_session_for_wait(global).await?;
    let status = session.status(None).await?;
    let NodeStatus { name: node, replicas, .. } = find_node(&status, &node)?.clone();

    let mut volumes = volumes_on(&session, &node).await?;
    let shown_volumes: Vec<VolumeName> = volumes.iter().map(|volume| volume.name.clone()).collect();
    // A forced removal does not wait until a standby has every commit.
    let mut databases = status.services.clone();
    databases
        .retain(|service| !force || service.standby.as_ref().is_some_and(|standby| standby.state == Mode::Protected));
    volumes.retain(|volume| !is_replicated(volume, &databases));
    switchover_warnings(&status.services, &node).into_iter().for_each(|warning| output.warn(warning));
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
        if !output.assume_yes
            && volumes_on(&session, &node).await?.iter().any(|volume| !shown_volumes.contains(&volume.name))
        {
            return Err(Failure::outdated_confirmation(&format!("the volumes on {node}")));
        }

        let change = session.call(call::RemoveNode { node: node.clone() }).await?;
        show_rejoin_notice(output, &node);
        if !volumes.is_empty() {
            let text = format!("to restore its volumes on other nodes: orca backup restore --lost-node {node}");
            output.print_notice(&Text::plain(text));
        }
        return report_change(output, change, &format!("Removed {node}"));
    }

    output.confirm(&format!("Remove {node}? Its {replicas} move to other nodes first"))?;
    let change =
        session.call(call::SetNodeAvailability { node: node.clone(), availability: Availability::Leave }).await?;
    if detach {
        return report_change(output, change, &format!("{node} will be removed after its replicas have moved"));
    }

    let request_generation = change.generation();
    let volume_users = named_volume_users(&volumes);
    let drain = NodeDrain { node: &node, availability: Availability::Leave, request_generation, volume_users };
    wait(&session, output, &mut WaitLimit::start(global.timeout), &drain).await
}

/// A removed node keeps its data directory, which prevents it from joining again.
fn show_rejoin_notice(output: &Output, node: &str) {
    let text = format!("before {node} joins again, stop Orca on it and delete its data directory");
    output.print_notice(&Text::styled(TextStyle::Dim, text));
}

/// Finds a node by name or, if no name matches, by ID.
fn find_node<'a>(status: &'a Status, text: &str) -> Result<&'a NodeStatus, Failure> {
    let by_name = status.nodes.iter().find(|node| node.name == text);
    let by_id = status.nodes.iter().find(|node| node.id.to_string() == text || node.id.0.to_string() == text);

    by_name.or(by_id).ok_or_else(|| {
        let names = status.nodes.iter().map(|node| node.name.as_str());
        let hint = orca_config::toml::suggestion(text, names);
        let failure = Failure::new(Exit::NotFound, format!("there is no node `{text}`"));
        failure.with_fix(hint.unwrap_or_else(|| "`orca nodes` lists all nodes".to_owned()))
    })
}

/// The number of replicas left on a draining node, and the reasons why they have not moved yet.
#[derive(Debug, Default, PartialEq, Eq)]
struct DrainProgress {
    /// `None` if the node has been removed.
    remaining_replicas: Option<u32>,
    wait_reasons: Vec<String>,
}

impl DrainProgress {
    fn of(status: &Status, node: &str, output: &Output) -> DrainProgress {
        let Some(node) = status.nodes.iter().find(|candidate| candidate.name == node) else {
            return DrainProgress::default();
        };
        let on_node =
            status.services.iter().filter(|service| service.replicas.iter().any(|replica| replica.node == node.id));
        let screen = output.stderr_screen(status.at);
        let wait_reasons = on_node.flat_map(|service| {
            let wait_reasons = display::wait_reasons(&screen, &status.nodes, service).into_iter();
            wait_reasons.map(|wait| format!("{} waits {wait}", service.name))
        });
        DrainProgress { remaining_replicas: Some(node.replicas), wait_reasons: wait_reasons.collect() }
    }
}

/// A drain or a removal that the cluster has accepted.
struct NodeDrain<'a> {
    node: &'a str,
    availability: Availability,
    /// The generation that stored the request. An older status does not show the drain yet.
    request_generation: Generation,
    /// The services that mount one of the node's named volumes.
    volume_users: SortedSet<ServiceName>,
}

impl NodeDrain<'_> {
    /// Whether another command has cancelled it. A removal includes a drain.
    fn is_cancelled(&self, status: &Status) -> bool {
        let mut matching = status.nodes.iter().filter(|node| node.name == self.node);
        status.generation >= self.request_generation
            && matching.any(|node| node.availability != self.availability && node.availability != Availability::Leave)
    }
}

/// Shows how replicas leave a node, until it is empty or removed, or until volumes keep all remaining replicas on it.
/// Returns the databases whose standby stays on it.
async fn follow(session: &Session, output: &Output, drain: &NodeDrain<'_>) -> Result<Vec<ServiceName>, Failure> {
    let NodeDrain { node, availability, .. } = *drain;
    let mut last_progress = DrainProgress::default();
    let mut is_failure_shown = false;

    loop {
        match session.status(None).await {
            Ok(mut status) => {
                if drain.is_cancelled(&status) {
                    let operation = if availability == Availability::Leave { "removal" } else { "drain" };
                    let message = format!("another command cancelled the {operation} of {node}");
                    return Err(Failure::new(Exit::Conflict, message).with_see_also("orca events"));
                }

                let progress = DrainProgress::of(&status, node, output);
                let databases = Databases::on_node(&status.services, node);
                let has_only_databases = databases.are_alone(progress.remaining_replicas.unwrap_or(0));
                if has_only_databases && !databases.blocked.is_empty() {
                    return Err(Failure::new(
                        Exit::TimedOut,
                        format!("{node} still runs {}", join_names(&databases.blocked)),
                    )
                    .with_cause("no other node has or can run a standby that could take over")
                    .with_fix("add or undrain a node, and the switchover follows automatically")
                    .with_fix(format!("or cancel: orca undrain {node}")));
                }

                let is_finished = match availability {
                    Availability::Leave => progress.remaining_replicas.is_none(),
                    Availability::Drain | Availability::Serve => has_only_databases,
                };
                if is_finished {
                    return Ok(databases.standbys);
                }

                status.services.retain(|service| !databases.contains(&service.name));
                if let Some(names) = blocking_services(&status.services, node, &drain.volume_users) {
                    // Scripts may rely on the exit code of a drain that waits until its timeout, so use the same one.
                    return Err(Failure::new(Exit::TimedOut, format!("{node} still runs {}", names.join(", ")))
                        .with_cause(format!("their volumes are on {node}; all other replicas have moved"))
                        .with_fix(format!("move the volumes: orca drain {node} --move-volumes"))
                        .with_fix(format!("or cancel: orca undrain {node}")));
                }

                show_progress(output, node, &last_progress, &progress);
                last_progress = progress;
                is_failure_shown = false;
            }
            // The contacted server may be the one that is leaving, and another then takes over.
            Err(failure) if failure.is_transient() => {
                session.reset_failover();
                if !is_failure_shown {
                    output.print_notice(&Text::styled(TextStyle::Yellow, format!("{failure}; trying again")));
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
    let standbys = match limit.run(Box::pin(follow(session, output, drain))).await {
        Ok(followed) => followed?,
        Err(reason) => {
            if reason == StopReason::Interrupted {
                report_interrupted(output);
            }
            let failure = reason.failure(&format!("the cluster continues to move replicas off {node}"));
            return Err(failure
                .with_fix("follow it with `orca nodes`")
                .with_fix(format!("or cancel: orca undrain {node}")));
        }
    };

    if availability == Availability::Leave {
        show_rejoin_notice(output, node);
    }
    if output.json {
        let replicas = u32::try_from(standbys.len()).unwrap_or(u32::MAX);
        output.print_json("node", &DrainResult { node, availability, replicas });
    } else if !standbys.is_empty() {
        output.print(&format!(
            "{node} is drained and can be shut down. It keeps the standby of {}, because no other node can take it. To \
             allow replicas again, run `orca undrain {node}`.\n",
            join_names(&standbys)
        ));
    } else {
        output.print(&match availability {
            Availability::Leave => format!("Removed {node}.\n"),
            Availability::Drain | Availability::Serve => {
                format!("{node} is drained and runs no replicas. To allow replicas again, run `orca undrain {node}`.\n")
            }
        });
    }
    exit_success()
}

/// Prints what has changed since the `last` progress.
fn show_progress(output: &Output, node: &str, last: &DrainProgress, progress: &DrainProgress) {
    if progress.remaining_replicas != last.remaining_replicas {
        let remaining_replicas = progress.remaining_replicas.unwrap_or(0);
        output.print_notice(&Text::plain(format!("{node}: {} to move", count(remaining_replicas, "replica"))));
    }
    for wait in progress.wait_reasons.iter().filter(|wait| !last.wait_reasons.contains(wait)) {
        output.print_notice(&Text::styled(TextStyle::Dim, format!("  {wait}")));
    }
}

#[cfg(test)]
mod tests {
    use orca_model::report::replica::Phase;

    use super::*;
    use crate::output::sample::{replica, service, service_name};

    /// Whether a drain stored in `request_generation` counts as cancelled by a status of generation 10.
    fn is_drain_cancelled(requested: Availability, current: Availability, request_generation: u64) -> bool {
        let mut status = crate::output::sample::status();
        status.nodes[0].availability = current;
        status.generation = Generation(10);
        let node = status.nodes[0].name.clone();
        NodeDrain {
            node: &node,
            availability: requested,
            request_generation: Generation(request_generation),
            volume_users: SortedSet::new(),
        }
        .is_cancelled(&status)
    }

    #[test]
    fn a_drain_is_cancelled_by_undrain_but_not_by_a_removal() {
        assert!(is_drain_cancelled(Availability::Drain, Availability::Serve, 10));
        assert!(
            !is_drain_cancelled(Availability::Drain, Availability::Serve, 11),
            "the status is from before the drain"
        );
        assert!(!is_drain_cancelled(Availability::Drain, Availability::Drain, 10));
        assert!(!is_drain_cancelled(Availability::Drain, Availability::Leave, 10));
        assert!(is_drain_cancelled(Availability::Leave, Availability::Drain, 10));
    }

    fn running_service(text: &str) -> ServiceStatus {
        ServiceStatus { replicas: vec![replica(1, 1, Phase::Ready)], ..service(text, "app:1", 1) }
    }

    #[test]
    fn a_drain_stops_waiting_when_only_services_with_volumes_remain() {
        let volume_users = SortedSet::from([service_name("shop/db")]);
        let mut services = [running_service("shop/db"), running_service("shop/web")];
        assert_eq!(blocking_services(&services, "n1", &volume_users), None, "web has not moved yet");
        services[1].replicas[0].node_name = "n2".to_owned();
        assert_eq!(blocking_services(&services, "n1", &volume_users), Some(vec!["shop/db".to_owned()]));
        assert_eq!(blocking_services(&services, "n3", &volume_users), None);
        services[0].desired_replicas = 0;
        assert_eq!(blocking_services(&services, "n1", &volume_users), None, "db is stopping");
    }
}
