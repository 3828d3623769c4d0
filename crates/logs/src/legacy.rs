//! Imports the logs of earlier releases, whose files have the format of plain blocks and only need other names.
//!
//! A running module had `r7.log` and `r7.previous.log`. A removed replica had `past/shop.web.r7.log` and
//! `past/shop.web.r7.previous.log`.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;
use std::time::Duration;

use orca_model::id::{ReplicaId, ServiceName};

use crate::block::{self, BlockFile, BlockId, Origin, Stage};
use crate::name::LogName;
use crate::record::{CONTINUATION, Period, records};

/// An imported block has its modification time in milliseconds as its sequence number, which sorts before the microseconds
/// of other blocks.
pub const IMPORTED_SEQUENCE_MAX: u64 = 100_000_000_000_000;
/// Enough for the first record of a module.
const HEAD_BYTES: u64 = 64 << 10;

pub fn import_removed_replicas(root: &Path) -> io::Result<()> {
    let directory = root.join("past");
    if !directory.is_dir() {
        return Ok(());
    }

    for entry in block::entries(&directory)? {
        match entry.file_name().to_str().and_then(parse_file_name) {
            Some((service, replica)) => {
                let stem = format!("{}.{}.{replica}", service.project, service.service);
                import(&directory, &stem, &LogName::Output(service).directory(root), replica)?;
            }
            // The temporary file of an interrupted write.
            None => block::remove(&entry.path())?,
        }
    }
    fs::remove_dir(directory)
}

pub fn import_module(root: &Path, service: &ServiceName, replica: ReplicaId) -> io::Result<()> {
    import(root, &replica.to_string(), &LogName::Output(service.clone()).directory(root), replica)
}

fn parse_file_name(file: &str) -> Option<(ServiceName, ReplicaId)> {
    let stem = file.strip_suffix(".log")?;
    let stem = stem.strip_suffix(".previous").unwrap_or(stem);
    let (rest, replica) = stem.rsplit_once('.')?;
    let (project, service) = rest.split_once('.')?;
    Some((ServiceName::new(project.parse().ok()?, service.parse().ok()?), replica.parse().ok()?))
}

fn import(from: &Path, stem: &str, to: &Path, replica: ReplicaId) -> io::Result<()> {
    let paths = [from.join(format!("{stem}.previous.log")), from.join(format!("{stem}.log"))];
    for (index, path) in (0..).zip(paths.iter().filter(|path| path.is_file())) {
        let sequence = block::timestamp(fs::metadata(path)?.modified()?).0 + index + 1;
        let id = BlockId { origin: Origin::Replica(replica), sequence };
        block::create_directory(to)?;

        if index == 0
            && let Some(period) = rotated_period(path)?
        {
            let id = BlockId { sequence: sequence - 1, ..id };
            File::create(BlockFile { id, stage: Stage::Evicted(period) }.path(to))?;
        }
        fs::rename(path, BlockFile { id, stage: Stage::Plain }.path(to))?;
    }
    Ok(())
}

/// The time just before a file's first record, if earlier files of its log were deleted.
fn rotated_period(path: &Path) -> io::Result<Option<Period>> {
    let mut head = Vec::new();
    File::open(path)?.take(HEAD_BYTES).read_to_end(&mut head)?;
    let first = head.strip_prefix(CONTINUATION).and_then(|rest| records(rest).flatten().next());
    let at = first.map(|first| first.at - Duration::from_millis(1));
    Ok(at.map(|at| Period { first: at, last: at }))
}
