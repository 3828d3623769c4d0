//! Decides when the [cluster version](orca_model::version) is raised.
//!
//! The raise cannot be undone, so it needs current evidence from every member, dead ones included: a recent report,
//! sent in a session that has lasted for [`RAISE_AFTER`]. A report from an earlier session is ignored, because the node
//! may have been downgraded since.
//!
//! The decision uses the version in a node's reports, whereas connections are admitted by the version in the handshake.
//! A node can therefore delay the raise, for example until it has passed a health check, by reporting the older
//! version.

use std::time::Duration;

use orca_model::id::NodeId;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

use crate::inventory::LATE_AFTER;
use crate::view::View;

/// How long every node must have run a newer binary. One that fails right after its start can still be downgraded.
pub const RAISE_AFTER: Duration = Duration::from_secs(10);

/// Why a node prevents a raise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VersionBlocker {
    /// It reports an older version.
    Older,
    /// The node is unreachable or restarting, so its version is unknown.
    Unknown,
    /// It has supported the version for less than [`RAISE_AFTER`].
    Recent,
}

/// The version to raise the cluster to, if every node supports a newer one.
pub fn next(view: View<'_>) -> Option<ClusterVersion> {
    // Without nodes there is no evidence.
    view.state.nodes.first_key_value()?;
    let newer = (view.state.version.0..=ClusterVersion::NEWEST.0).skip(1).map(ClusterVersion);
    newer.take_while(|version| blockers(view, *version).next().is_none()).last()
}

/// When the last node will have supported a newer version for long enough.
pub fn deadline(view: View<'_>) -> Option<(Timestamp, &'static str)> {
    if view.state.version >= ClusterVersion::NEWEST {
        return None;
    }
    let supports = view.state.nodes.keys().filter_map(|node| view.inventory.version_support(*node));
    let newer = supports.filter(|support| support.version > view.state.version);
    let at = newer.map(|support| support.since + RAISE_AFTER).max().filter(|at| *at > view.now)?;
    Some((at, "the cluster version may be raised"))
}

/// The nodes that prevent a raise to this version.
pub fn blockers(view: View<'_>, to: ClusterVersion) -> impl Iterator<Item = (NodeId, VersionBlocker)> {
    view.state.nodes.keys().filter_map(move |node| Some((*node, blocker(view, *node, to)?)))
}

fn blocker(view: View<'_>, node: NodeId, to: ClusterVersion) -> Option<VersionBlocker> {
    let View { inventory, now, .. } = view;
    let is_current = inventory.last_report_at(node).is_some_and(|at| now.since(at) < LATE_AFTER);
    match inventory.version_support(node) {
        Some(support) if support.version < to => Some(VersionBlocker::Older),
        Some(support) if is_current && !inventory.is_restarting(node) => {
            (now.since(support.since) < RAISE_AFTER).then_some(VersionBlocker::Recent)
        }
        Some(_) | None => Some(VersionBlocker::Unknown),
    }
}

/// Why the cluster has not been raised to a version yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// Names the nodes that prevent the raise.
    pub cause: String,
    pub next_step: String,
}

pub fn explain(view: View<'_>, to: ClusterVersion) -> Explanation {
    let older = blocking_node_names(view, to, VersionBlocker::Older);
    let unknown = blocking_node_names(view, to, VersionBlocker::Unknown);
    let causes = [
        older.as_ref().map(|names| format!("an older orca runs on {names}")),
        unknown.as_ref().map(|names| format!("there is no current report from {names}")),
    ];

    let steps = [
        older.map(|names| format!("upgrade orca on {names}")),
        unknown.map(|names| format!("start the new orca on {names} (or remove a lost node with `orca node rm`)")),
    ];

    let cause = join_with_and(causes);
    let steps = join_with_and(steps);
    let seconds = RAISE_AFTER.as_secs();
    if cause.is_empty() {
        let next_step = format!("try again in {seconds} s");
        return Explanation { cause: "the last node was upgraded only moments ago".to_owned(), next_step };
    }

    Explanation { cause, next_step: format!("{steps}; the cluster version is raised {seconds} s later") }
}

/// The comma-separated names of the nodes that prevent a raise for this reason, or `None` if there are none.
fn blocking_node_names(view: View<'_>, to: ClusterVersion, kind: VersionBlocker) -> Option<String> {
    let nodes = blockers(view, to).filter(|(_, blocker)| *blocker == kind);
    let names: Vec<String> = nodes.map(|(node, _)| view.state.node_name(node)).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

fn join_with_and(parts: [Option<String>; 2]) -> String {
    parts.into_iter().flatten().collect::<Vec<_>>().join(" and ")
}
