//! Reports a disk that is nearly full or is filling, with what uses it.

use std::time::Duration;

use orca_model::diagnosis::finding::Finding;
use orca_model::human::{age, format_thousands};
use orca_model::id::NodeId;
use orca_model::report::disk::{Disk, Shortage};
use orca_model::report::replica::NodeReport;
use orca_model::resource::Memory;
use orca_model::state::State;
use orca_model::status::disk::{UsageItem, UsageKind};

/// Less growth between two measurements is ordinary, and explains nothing.
const GROWTH_BYTES_MIN: u64 = 4 << 20;
const GROWTH_FILES_MIN: u64 = 500;

/// One finding for each disk of a node.
pub(super) fn check(state: &State, node: NodeId, report: &NodeReport) -> Vec<Finding> {
    let name = state.node_name(node);
    let subject = format!("node {name} disk");
    let findings = report.facts.disks.iter().map(|disk| {
        let Some(shortage) = disk.shortage() else {
            return Finding::passed(&subject, format!("{} free on {}", disk.available, disk.path));
        };

        let mut items = crate::status::disk::items(state, node, &report.disk_usage);
        items.retain(|item| item.disk == disk.path);
        let counts_files = shortage == Shortage::Inodes;
        let largest = items.iter().max_by_key(|item| if counts_files { item.size.files } else { item.size.bytes });
        let growing = fastest_growing(&items, counts_files);

        let mut message = describe_shortage(disk, shortage);
        if let Some(item) = growing.filter(|item| Some(*item) != largest) {
            message += &format!("; growing: {item}, {}", describe_size(item, counts_files));
        }
        if let Some(item) = largest {
            let trend = if growing == largest { " and growing" } else { "" };
            message += &format!("; largest{trend}: {item}, {}", describe_size(item, counts_files));
        }

        let advice = growing.or(largest).map_or_else(|| "free some space there".to_owned(), advice);
        Finding::failed(&subject, message, format!("{advice}; `orca df {name}` shows what uses the disk"))
    });
    findings.collect()
}

fn fastest_growing(items: &[UsageItem], counts_files: bool) -> Option<&UsageItem> {
    let by_bytes = items.iter().filter(|item| item.growth.bytes >= GROWTH_BYTES_MIN && !counts_files);
    let by_files = items.iter().filter(|item| item.growth.files >= GROWTH_FILES_MIN);
    by_bytes.max_by_key(|item| item.growth.bytes).or_else(|| by_files.max_by_key(|item| item.growth.files))
}

fn describe_shortage(disk: &Disk, shortage: Shortage) -> String {
    let Disk { path, available, .. } = disk;
    let used = disk.used_percent();
    let level = match shortage {
        Shortage::Inodes => {
            let free = format_thousands(disk.inodes_available.unwrap_or_default());
            format!("only {free} more files (inodes) fit on {path}")
        }
        Shortage::Space => format!("only {available} free on {path} ({used}% used)"),
        Shortage::FullIn(_) => format!("{available} free on {path} ({used}% used)"),
    };
    match disk.full_in_secs.filter(|secs| *secs > 0) {
        Some(secs) => {
            format!("{level}, which will be full in about {}", age(Duration::from_secs(secs.next_multiple_of(60))))
        }
        None => level,
    }
}

fn describe_size(item: &UsageItem, counts_files: bool) -> String {
    match counts_files {
        true => format!("{} files", format_thousands(item.size.files)),
        false => Memory(item.size.bytes).to_string(),
    }
}

fn advice(item: &UsageItem) -> String {
    let name = item.name.as_deref().unwrap_or_default();
    match item.kind {
        UsageKind::Volume => format!("delete files in {name} with `orca exec`, or move it with `orca volume move`"),
        UsageKind::RetainedCopy => format!("delete the retained copy of {name} with `orca volume rm`"),
        UsageKind::ContainerLayers | UsageKind::Logs if item.name.is_some() => {
            format!("`orca stop {name}` and `orca start {name}` discard what its containers have written")
        }
        UsageKind::ContainerLayers | UsageKind::Logs => "lower `--log-budget` on that node".to_owned(),
        UsageKind::Images | UsageKind::BuildCache => "run `orca cleanup --recent`".to_owned(),
        UsageKind::Wal => "make the backup repository reachable from that node".to_owned(),
        UsageKind::Backups => "set `keep` in [backup] of cluster.toml, or move the repository".to_owned(),
    }
}
