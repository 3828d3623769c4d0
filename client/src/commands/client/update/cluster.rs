//! Runs an update of the cluster. [`orca_cluster::update`] makes the decisions.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use orca_cluster::update::{NODE_UPDATE_TIMEOUT, Step, Update, unavailability};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::human::count;
use orca_model::release::installation::{InstallPhase, NodeUpdate};
use orca_model::release::{self, Release};
use orca_model::status::{NodeCondition, NodeStatus};
use orca_model::version::ClusterVersion;
use orca_wire::message::update::{UpdateEvent, UpdateOperation};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::nodes::{NodeError, Nodes, POLL_INTERVAL};
use crate::commands::exit_success;
use crate::commands::storage::snapshot::{self, SnapshotSaveArgs};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::release_source::{SignedList, Source};
use crate::session::Session;
use crate::time;

/// An upload is repeated because a leader change interrupts it.
const UPLOAD_ATTEMPTS: u32 = 3;
const UPLOAD_RETRY_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize)]
struct ProgressOutput<'a> {
    node: &'a str,
    step: &'a str,
}

#[derive(Debug, Serialize)]
struct UpdatedOutput<'a> {
    version: &'a str,
    nodes: Vec<&'a str>,
}

/// The result of a rollback.
#[derive(Debug)]
struct Rollback {
    cause: String,
    /// The nodes that may still run the new binary.
    remaining: Vec<String>,
}

/// Makes the nodes trust the key of a release, for as long as they need to verify it.
pub trait TemporaryTrust {
    async fn grant(&self) -> Result<(), Failure>;
    async fn revoke(&self, output: &Output);
}

pub async fn update(
    session: &Session,
    source: &Source,
    trust: Option<&impl TemporaryTrust>,
    snapshot_file: Option<PathBuf>,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let nodes = Nodes::new(session, session.status(None).await?)?;
    check_cluster_version(&nodes.initial_status.nodes)?;
    if let Some((node, problem)) =
        nodes.initial_status.nodes.iter().find_map(|node| Some((node, unavailability(node)?)))
    {
        return Err(not_ready_failure(&node.name, &problem));
    }

    let list = source.list().await?;
    let work = async {
        let mut statuses = SortedMap::new();
        for node in nodes.names() {
            let status = nodes.acquire(node).await.map_err(|error| error.into_failure(node))?;
            if let Some(problem) = &status.replication_error {
                return Err(not_ready_failure(node, problem));
            }
            statuses.insert(node, status);
        }

        let (version, releases) = select_releases(source, &list, &statuses)?;
        if nodes.initial_status.nodes.iter().filter(|node| node.votes).count() < 3 {
            output.warn(
                "with fewer than three voting servers, the API is unavailable while a server hands over or rolls back",
            );
        }
        output.confirm(&format!("Update {} to Orca {version}?", count(statuses.len() as u64, "node")))?;

        let file = snapshot_file.unwrap_or_else(|| format!("orca-before-{version}-{}.snapshot", time::now().0).into());
        snapshot::save(&SnapshotSaveArgs { file, force: false }, global, output).await?;

        let staging = async {
            if let Some(trust) = trust {
                trust.grant().await?;
            }
            stage_all(&nodes, source, &list, &statuses, releases, output).await
        };
        let staged = Box::pin(staging).await;
        if let Some(trust) = trust {
            trust.revoke(output).await;
        }
        staged?;

        install(&nodes, &version, output).await
    };
    with_leases(&nodes, Box::pin(work)).await
}

/// `--rollback`. Unlike an update, it also runs while a node is down.
pub async fn roll_back(session: &Session, output: &Output) -> Result<ExitCode, Failure> {
    let nodes = Nodes::new(session, session.status(None).await?)?;
    let work = async {
        let mut update = Update::default();
        let mut updated_count = 0;
        for node in nodes.names() {
            match nodes.acquire(node).await {
                Ok(status) => updated_count += u64::from(status.phase().is_some_and(InstallPhase::is_reversible)),
                Err(NodeError::Unreachable(cause)) => {
                    output.warn(&format!("{node} is skipped: {cause}"));
                    update.skip(node);
                }
                Err(error) => return Err(error.into_failure(node)),
            }
        }
        if updated_count == 0 {
            return Err(Failure::new(Exit::NotFound, "there is no unfinished update to roll back"));
        }

        output.confirm(&format!("Return {} to the previous binary?", count(updated_count, "node")))?;
        update.fail("an administrator requested a rollback".to_owned(), Duration::ZERO);
        match run_steps(&nodes, update, output).await? {
            Some(rollback) if !rollback.remaining.is_empty() => Err(rollback.into_failure()),
            Some(_) | None => exit_success(),
        }
    };
    with_leases(&nodes, Box::pin(work)).await
}

/// Renews the nodes' update leases, which exclude a concurrent update, while `work` runs, and releases them afterwards.
async fn with_leases(
    nodes: &Nodes<'_>,
    work: impl Future<Output = Result<ExitCode, Failure>>,
) -> Result<ExitCode, Failure> {
    let result = tokio::select! {
        result = work => result,
        never = nodes.renew_leases() => match never {},
    };
    for node in nodes.names() {
        // A lease that is not released expires.
        let _ = nodes.call(node, UpdateOperation::Release).await;
    }
    result
}

/// An updated leader raises the cluster version to 4 without waiting for the nodes. That would lock out a node that does
/// not support this version, and its replicas would be replaced.
fn check_cluster_version(nodes: &[NodeStatus]) -> Result<(), Failure> {
    let Some(current) = nodes.iter().map(|node| node.cluster_version).find(|version| *version < ClusterVersion::OLDEST)
    else {
        return Ok(());
    };

    let mut failure = Failure::new(
        Exit::Conflict,
        format!("an update needs cluster version 4, but the cluster is at version {current}"),
    );
    for node in nodes {
        if node.facts.as_ref().is_some_and(|facts| facts.cluster_version_max < ClusterVersion::OLDEST) {
            failure = failure.with_cause(format!("{} runs a release before 0.3.0", node.name));
        } else if node.condition != NodeCondition::Alive {
            failure = failure.with_cause(format!("{} is not reporting", node.name));
        }
    }
    Err(failure
        .with_fix("first bring every node to Orca 0.3.0, with the CLI of that release")
        .with_fix("or remove each node that blocks the raise with `orca node rm NODE`")
        .with_see_also("orca nodes"))
}

fn not_ready_failure(node: &str, problem: &str) -> Failure {
    Failure::new(Exit::Conflict, "an update requires all nodes to be available")
        .with_cause(format!("{node}: {problem}"))
        .with_fix(format!("repair the node, or remove it with `orca node rm {node}`"))
        .with_see_also("orca doctor")
}

/// The version, and the archive for each node in the order of `statuses`.
fn select_releases<'a>(
    source: &Source,
    list: &'a SignedList,
    statuses: &SortedMap<&str, NodeUpdate>,
) -> Result<(String, Vec<&'a Release>), Failure> {
    let targets: Vec<&str> = statuses.values().map(|status| status.target.as_str()).collect();
    let version = release::version_for(&list.releases, &targets, source.file.as_deref())
        .ok_or_else(|| not_listed_failure(source, source.file.as_deref().unwrap_or("a release for these nodes")))?;

    let mut releases = Vec::new();
    for (node, NodeUpdate { target, .. }) in statuses {
        let release =
            list.releases.iter().find(|release| release.version == *version && release.target == *target).ok_or_else(
                || not_listed_failure(source, &format!("Orca {version} for {target}, the platform of {node}")),
            )?;
        releases.push(release);
    }
    Ok((version.to_string(), releases))
}

fn not_listed_failure(source: &Source, description: &str) -> Failure {
    Failure::general(format!("{} does not list {description}", source.index))
        .with_fix("choose another release with --from")
}

/// Skips the nodes on which an interrupted update has already installed their release.
async fn stage_all(
    nodes: &Nodes<'_>,
    source: &Source,
    list: &SignedList,
    statuses: &SortedMap<&str, NodeUpdate>,
    releases: Vec<&Release>,
    output: &Output,
) -> Result<(), Failure> {
    let mut archives: SortedMap<&str, Bytes> = SortedMap::new();
    for ((node, status), release) in statuses.iter().zip(releases) {
        let installed = status.installation.as_ref().filter(|installation| installation.phase.is_reversible());
        if installed.is_some_and(|installation| installation.archive == release.sha256) {
            continue;
        }
        if !archives.contains_key(release.file.as_str()) {
            archives.insert(&release.file, source.archive(release).await?);
        }
        stage(nodes, node, list, release, &archives[release.file.as_str()]).await?;
        show_progress(output, node, "staged");
    }
    Ok(())
}

/// Uploads a release to a node, which verifies and unpacks it without installing it.
async fn stage(
    nodes: &Nodes<'_>,
    node: &str,
    list: &SignedList,
    release: &Release,
    archive: &[u8],
) -> Result<(), Failure> {
    let operation = UpdateOperation::Stage {
        release_list: list.text.clone(),
        signature: list.signature.clone(),
        archive_name: release.file.clone(),
    };

    let mut attempts = 1;
    loop {
        match nodes.upload(node, operation.clone(), archive).await {
            Err(NodeError::Unreachable(_)) if attempts < UPLOAD_ATTEMPTS => attempts += 1,
            result => return result.map(drop).map_err(|error| error.into_failure(node)),
        }
        sleep(UPLOAD_RETRY_DELAY).await;
    }
}

async fn install(nodes: &Nodes<'_>, version: &str, output: &Output) -> Result<ExitCode, Failure> {
    record_event(nodes, UpdateEvent::Started { version: version.to_owned() }, output).await;
    if let Some(rollback) = run_steps(nodes, Update::default(), output).await? {
        return Err(rollback.into_failure());
    }

    for node in nodes.names() {
        finish(nodes, node)
            .await
            .map_err(|failure| failure.with_fix("run `orca update` again to finish the update"))?;
    }
    record_event(nodes, UpdateEvent::Completed { version: version.to_owned() }, output).await;

    let names = nodes.names();
    if output.json {
        output.print_json("updated", &UpdatedOutput { version, nodes: names });
    } else {
        output.print(&format!("Orca {version} runs on {}.\n", count(names.len() as u64, "node")));
    }
    exit_success()
}

/// Performs steps until all nodes are updated or a rollback has finished. Returns the rollback, if there was one.
async fn run_steps(nodes: &Nodes<'_>, mut update: Update, output: &Output) -> Result<Option<Rollback>, Failure> {
    let started = Instant::now();
    let mut shown = SortedSet::new();
    let mut is_failure_shown = update.failure().is_some();

    loop {
        let views = nodes.observe(update.skipped()).await?;
        let step = update.next(&views, started.elapsed());
        if let Some(cause) = update.failure().filter(|_| !is_failure_shown) {
            output.print_notice(&Text::styled(
                TextStyle::Yellow,
                format!("The update failed and is being rolled back: {cause}"),
            ));
            is_failure_shown = true;
        }

        let (node, operation, label) = match step {
            Step::Wait => {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            Step::Complete => return Ok(None),
            Step::Failed { cause, remaining } => {
                record_event(nodes, UpdateEvent::Failed { cause: cause.clone() }, output).await;
                return Ok(Some(Rollback { cause, remaining }));
            }
            Step::Install(node) => (node, UpdateOperation::Install, "installing"),
            Step::Confirm(node) => (node, UpdateOperation::Confirm, "healthy"),
            Step::RollBack(node) => (node, UpdateOperation::RollBack, "reverting"),
        };

        let result = nodes.call(&node, operation).await;
        if shown.insert((node.clone(), label)) {
            show_progress(output, &node, label);
        }
        match result {
            // The next status shows whether the operation was performed.
            Ok(_) | Err(NodeError::Unreachable(_)) => {}
            Err(NodeError::Refused(cause)) => update.fail(format!("{node}: {cause}"), started.elapsed()),
            Err(NodeError::Fatal(failure)) => return Err(failure),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the node has deleted its previous binary.
async fn finish(nodes: &Nodes<'_>, node: &str) -> Result<(), Failure> {
    let deadline = Instant::now() + NODE_UPDATE_TIMEOUT;
    loop {
        let status = nodes.call_with_retry(node, UpdateOperation::Finish).await;
        match status.map_err(|error| error.into_failure(node))?.installation {
            None => return Ok(()),
            Some(installation) if installation.phase == InstallPhase::Finishing && Instant::now() < deadline => {}
            Some(installation) => {
                let failure = Failure::general(format!("{node} did not finish the update"));
                return Err(installation.cause.into_iter().fold(failure, Failure::with_cause));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn record_event(nodes: &Nodes<'_>, event: UpdateEvent, output: &Output) {
    if let Err(failure) = nodes.record(event).await {
        output.warn(&format!("cannot record the update in the cluster's events: {failure}"));
    }
}

fn show_progress(output: &Output, node: &str, step: &str) {
    if output.json {
        output.print_json("update-progress", &ProgressOutput { node, step });
    } else {
        output.print_notice(&Text::styled(TextStyle::Bold, node).append(TextStyle::Plain, format!(": {step}")));
    }
}

impl Rollback {
    fn into_failure(self) -> Failure {
        let Rollback { cause, remaining } = self;
        if remaining.is_empty() {
            return Failure::new(Exit::RolledBack, "the update failed, and all nodes run their previous binary")
                .with_cause(cause)
                .with_fix("read the logs on that node with `journalctl -u 'orca*'`");
        }
        Failure::general(format!("the rollback is incomplete: {} may still run the new binary", remaining.join(", ")))
            .with_cause(cause)
            .with_fix("when these nodes are reachable, run `orca update --rollback`")
    }
}

#[cfg(test)]
mod tests {
    use orca_model::report::replica::HostFacts;

    use super::*;
    use crate::output::sample;

    fn status(target: &str) -> NodeUpdate {
        NodeUpdate { target: target.to_owned(), running: String::new(), installation: None, replication_error: None }
    }

    /// The archives for an ARM64 node and an x86-64 node, from a list of these versions and architectures.
    fn archives(from: &str, listed: &[(&str, &str)]) -> Option<Vec<String>> {
        let mut text = "orca-releases 1\n".to_owned();
        for (version, arch) in listed {
            text.push_str(&format!("{version} {arch}-linux {} orca-{version}-{arch}.tar.gz\n", "0".repeat(64)));
        }
        let list = SignedList { releases: release::read(&text).unwrap(), text, signature: String::new() };
        let statuses = SortedMap::from([("n1", status("aarch64-linux")), ("n2", status("x86_64-linux"))]);
        let (_, releases) = select_releases(&Source::new(Some(from), None, None).unwrap(), &list, &statuses).ok()?;
        Some(releases.iter().map(|release| release.file.clone()).collect())
    }

    #[test]
    fn every_node_gets_the_same_version_for_its_own_architecture() {
        let listed = [("1.0.0", "x86_64"), ("1.0.0", "aarch64"), ("2.0.0", "x86_64"), ("2.0.0", "aarch64")];
        assert_eq!(archives("dist", &listed).unwrap(), ["orca-2.0.0-aarch64.tar.gz", "orca-2.0.0-x86_64.tar.gz"]);
        let named = archives("dist/orca-1.0.0-x86_64.tar.gz", &listed).unwrap();
        assert_eq!(named, ["orca-1.0.0-aarch64.tar.gz", "orca-1.0.0-x86_64.tar.gz"]);
        assert_eq!(archives("dist", &listed[..3]), None, "the newest version has no ARM64 archive");
    }

    #[test]
    fn a_cluster_below_version_4_is_not_updated_and_the_blocking_nodes_are_named() {
        let node = |name: &str, cluster_version, cluster_version_max, condition| NodeStatus {
            name: name.to_owned(),
            cluster_version,
            condition,
            facts: Some(HostFacts { cluster_version_max, ..HostFacts::default() }),
            ..sample::node()
        };
        let (old, oldest_supported) = (ClusterVersion(3), ClusterVersion::OLDEST);

        let failure = check_cluster_version(&[
            node("n1", old, oldest_supported, NodeCondition::Alive),
            node("n2", old, old, NodeCondition::Alive),
            node("n3", old, oldest_supported, NodeCondition::Dead),
        ])
        .unwrap_err();
        assert_eq!(failure.exit, Exit::Conflict);
        assert_eq!(failure.causes, ["n2 runs a release before 0.3.0", "n3 is not reporting"]);

        assert!(check_cluster_version(&[node("n1", oldest_supported, oldest_supported, NodeCondition::Alive)]).is_ok());
    }
}
