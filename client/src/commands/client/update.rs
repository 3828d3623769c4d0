//! `update`: installs a signed release on every node. With `--check`, it only reports the newest release, the version
//! on each node, and the install command.

mod cluster;
mod nodes;
pub mod source;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use orca_model::human::count;
use orca_model::release;
use orca_model::release::{Release, Version};
use orca_model::spec::Update;
use orca_model::status::NodeStatus;
use orca_wire::message::client::{Request, Response};
use serde::Serialize;

use self::source::Source;
use crate::commands::{done, session};
use crate::exit::Failure;
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::text::{Align, Text, TextStyle, table};
use crate::session::{Session, unexpected};

#[derive(Debug, Clone, Args)]
pub struct UpdateArgs {
    /// Only report whether a newer version exists
    #[arg(long)]
    pub check: bool,
    /// URL or path of the release directory, of its releases.txt, or of one of its archives [default: `index` under
    /// [update] in cluster.toml]
    #[arg(long, value_name = "URL")]
    pub from: Option<String>,
    /// Minisign public key that verifies the release list on this machine, or a file that contains it. Nodes use their
    /// own keys [default: `key` under [update] in cluster.toml]
    #[arg(long, value_name = "KEY")]
    pub key: Option<String>,
    /// File for the snapshot that is saved before the update [default: a new file in the current directory]
    #[arg(long, value_name = "FILE", conflicts_with = "check")]
    pub snapshot: Option<PathBuf>,
    /// Return the nodes of an interrupted update to their previous binary
    #[arg(long, conflicts_with_all = ["check", "from", "key", "snapshot"])]
    pub rollback: bool,
}

#[derive(Debug, Serialize)]
struct UpdateOutput<'a> {
    client: &'a str,
    newest: &'a Release,
    url: String,
    /// Whether this binary or a node is older than the newest release.
    outdated: bool,
    nodes: Vec<NodeVersion>,
    install: String,
}

/// A node and the version that it has reported.
#[derive(Debug, Serialize)]
struct NodeVersion {
    node: String,
    version: Option<String>,
}

pub async fn run(args: &UpdateArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    if args.check {
        return check(args, global, output).await;
    }
    // Scripts without `--check` and without `-y` get a usage error, whatever the state of the cluster.
    if !output.yes && !output.is_interactive {
        return Err(Failure::input("confirmation is required to update the cluster")
            .fix("pass -y to confirm, or --check to only report the newest release"));
    }
    let session = session(global).await?;
    if args.rollback {
        return Box::pin(cluster::roll_back(&session, output)).await;
    }
    let source = Source::new(args.from.as_deref(), args.key.as_deref(), configured(&session).await?)?;
    Box::pin(cluster::update(&session, &source, args.snapshot.clone(), global, output)).await
}

async fn check(args: &UpdateArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let (configured, nodes) = match versions(global).await {
        Ok(versions) => versions,
        // Without a cluster, this binary can still be checked.
        Err(failure) => {
            output.notice(&Text::of(TextStyle::Dim, format!("The versions of the nodes are unknown: {failure}")));
            (None, Vec::new())
        }
    };

    let source = Source::new(args.from.as_deref(), args.key.as_deref(), configured)?;
    let key_text = source.required_key()?;
    let index = &source.index;
    let target = release::own_target();
    let list = source.list().await?;
    let newest = release::newest(&list.releases, &target)
        .ok_or_else(|| Failure::general(format!("{index} lists no release for this machine ({target})")))?;

    // If the key had to be passed to this command, the install script may need it too.
    let key = if args.key.is_some() { format!(" --key {key_text}") } else { String::new() };
    print_check_result(output, index, &key, newest, nodes);
    done()
}

/// The cluster's `[update]` settings and its nodes.
async fn versions(global: &GlobalOptions) -> Result<(Option<Update>, Vec<NodeStatus>), Failure> {
    let session = session(global).await?;
    let update = configured(&session).await?;
    match session.request(&Request::Nodes).await? {
        Response::Nodes { nodes } => Ok((update, nodes)),
        other => Err(unexpected(&other)),
    }
}

/// The `[update]` settings of the cluster.
pub async fn configured(session: &Session) -> Result<Option<Update>, Failure> {
    match session.request(&Request::UpdateSource).await? {
        Response::UpdateSource { update } => Ok(update),
        other => Err(unexpected(&other)),
    }
}

/// `key` is the `--key` argument to append to the install command, or an empty string.
fn print_check_result(output: &Output, index: &str, key: &str, newest: &Release, nodes: Vec<NodeStatus>) {
    let client = env!("CARGO_PKG_VERSION");
    let base = index.rsplit_once('/').map_or(index, |(base, _)| base);
    let is_old = |version: &str| version.parse::<Version>().is_ok_and(|version| version < newest.version);
    let node_version =
        |node: NodeStatus| NodeVersion { node: node.name, version: node.facts.map(|facts| facts.version) };
    let nodes: Vec<NodeVersion> = nodes.into_iter().map(node_version).collect();
    let old_nodes = nodes.iter().filter(|node| node.version.as_deref().is_some_and(is_old)).count();

    let report = UpdateOutput {
        client,
        newest,
        url: format!("{base}/{}", newest.file),
        outdated: is_old(client) || old_nodes > 0,
        nodes,
        install: format!("curl -fsSL {base}/install.sh | sh -s -- --from {base}{key}"),
    };
    if output.json {
        output.object("update", &report);
        return;
    }

    let version = &newest.version;
    let line = match (is_old(client), old_nodes) {
        (true, _) => format!("Orca {version} is available; this binary is version {client}"),
        (false, 0) => format!("Orca {client} is up to date; the newest release is {version}"),
        (false, old) => format!("Orca {version} is available; {} run an older version", count(old as u64, "node")),
    };
    output.print(&format!("{line}\n"));

    let row = |node: &NodeVersion| {
        let version = match &node.version {
            Some(version) => {
                Text::of(if is_old(version) { TextStyle::Yellow } else { TextStyle::Plain }, version.clone())
            }
            None => Text::of(TextStyle::Dim, "unknown (not reported)"),
        };
        vec![Text::of(TextStyle::Bold, node.node.clone()), version]
    };
    output.lines(&table(2, &[Align::Left; 2], report.nodes.iter().map(row).collect()));

    if report.outdated {
        output.print(&format!("Install it on each machine: {}\n", report.install));
        output.notice(&Text::of(TextStyle::Dim, "Without --check, this command installs it on all nodes."));
        output.notice(&Text::of(TextStyle::Dim, format!("sha256 of {}: {}", newest.file, newest.sha256)));
    }
}
