//! `orca df`: shows what uses the disks of each node.

use std::process::ExitCode;

use clap::Args;
use orca_model::human::format_thousands;
use orca_model::id::Label;
use orca_model::report::disk::Disk;
use orca_model::status::disk::{NodeDiskUsage, UsageItem};
use orca_wire::message::call;
use serde::Serialize;

use crate::commands::wait::with_progress;
use crate::commands::{connect_session, exit_success};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::table::{Table, left, right};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, Screen};
use crate::session::Session;

#[derive(Debug, Clone, Args)]
pub struct DfArgs {
    /// A node or a project. PROJECT/ is always a project [default: everything]
    #[arg(conflicts_with_all = ["project", "node"])]
    pub name: Option<String>,
    /// Show only the volumes and containers of this project
    #[arg(short, long)]
    pub project: Option<Label>,
    /// Show only this node
    #[arg(long)]
    pub node: Option<String>,
}

#[derive(Serialize)]
struct DfOutput<'a> {
    nodes: &'a [NodeDiskUsage],
}

pub async fn run(args: DfArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let request = match args.name {
        Some(name) => resolve(&session, name).await?,
        None => call::DiskUsage { project: args.project, node: args.node },
    };
    let is_whole_disk = request.project.is_none();
    let nodes = with_progress(output, "Measuring the disks", session.call_slow(request)).await?;

    if output.json {
        output.print_json("df", &DfOutput { nodes: &nodes });
    } else {
        output.print_lines(&render(&output.screen(crate::time::now()), &nodes, is_whole_disk));
    }

    let errors = nodes.iter().flat_map(|usage| usage.errors.iter().map(|error| format!("{}: {error}", usage.node)));
    let errors = Vec::from_iter(errors);
    if errors.is_empty() {
        return exit_success();
    }
    Err(Failure::general("some sizes are unknown").with_cause(errors.join("; ")).with_fix("run it again later"))
}

async fn resolve(session: &Session, name: String) -> Result<call::DiskUsage, Failure> {
    // A caller who is limited to a project may not list the nodes.
    if session.nodes().await.is_ok_and(|nodes| nodes.iter().any(|node| node.name == name)) {
        return Ok(call::DiskUsage { project: None, node: Some(name) });
    }

    let project = name.strip_suffix('/').unwrap_or(&name).parse().map_err(|_| {
        Failure::new(Exit::NotFound, format!("there is no node or project {name}"))
            .with_fix("see `orca nodes` and `orca ls`")
    })?;
    Ok(call::DiskUsage { project: Some(project), node: None })
}

/// With `is_whole_disk`, the items are all that Orca knows, and the rest of the used space is shown too.
fn render(screen: &Screen, nodes: &[NodeDiskUsage], is_whole_disk: bool) -> Vec<Text> {
    let columns = [left("KIND"), left("NAME"), right("SIZE"), right("FILES"), right("CLEANUP FREES")];
    let mut lines = Vec::new();
    for usage in nodes {
        for disk in &usage.disks {
            let items = Vec::from_iter(usage.items.iter().filter(|item| item.disk == disk.path));
            let mut rows = Vec::from_iter(items.iter().map(|item| item_row(screen, item)));
            let other = disk.used.0.saturating_sub(items.iter().map(|item| item.size.bytes).sum());
            if is_whole_disk && other > 0 {
                let size = Text::plain(screen.size(other));
                rows.push(vec![Text::styled(TextStyle::Dim, "other"), Text::new(), size, Text::new(), Text::new()]);
            }

            lines.extend((!lines.is_empty()).then(Text::new));
            lines.push(heading(screen, &usage.node, disk));
            lines.extend(Table::new(screen, 2, &columns, rows).into_lines());
        }
    }
    lines
}

fn heading(screen: &Screen, node: &str, disk: &Disk) -> Text {
    let [used, available] = [disk.used, disk.available].map(|amount| screen.size(amount.0));
    let mut figures = format!("{used} used ({}%), {available} free", disk.used_percent());
    figures.extend(disk.inodes_used_percent().map(|percent| format!(", {percent}% of inodes used")));

    let style = if disk.shortage().is_some() { TextStyle::Yellow } else { TextStyle::Plain };
    Text::styled(TextStyle::Bold, node).append(TextStyle::Plain, format!("  {}  ", disk.path)).append(style, figures)
}

fn item_row(screen: &Screen, item: &UsageItem) -> Vec<Text> {
    let bound = if item.size.is_partial { "over " } else { "" };
    let files = (item.size.files > 0).then(|| screen.cell("", format_thousands(item.size.files), " files"));
    let reclaimable =
        (item.reclaimable_bytes > 0).then(|| screen.cell("cleanup frees ", screen.size(item.reclaimable_bytes), ""));
    vec![
        Text::plain(item.kind.to_string()),
        Text::plain(item.name.clone().unwrap_or_default()),
        Text::plain(format!("{bound}{}", screen.size(item.size.bytes))),
        Text::plain(files.unwrap_or_default()),
        Text::plain(reclaimable.unwrap_or_default()),
    ]
}
