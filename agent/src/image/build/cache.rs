//! Removes the build cache that Orca's builds created. The cache consists of BuildKit's *records*, each of which is the
//! result of one step or source. They have no labels, so they are identified by time: a record is Orca's if it was
//! created during one of Orca's builds, and also last used during one.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use orca_model::report::replica::Cause;
use orca_model::time::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::warn;

use super::engine::CacheRecord;
use crate::blocking::run_in_place;
use crate::clock::now;
use crate::docker::Docker;

/// The engine releases a build's records shortly after the client has exited.
const RELEASE_DELAY: Duration = Duration::from_secs(5);
/// The records of an aborted build are removed in this many rounds, because the engine releases them one by one.
const REMOVAL_ROUNDS: u32 = 5;
/// The records of older builds are left to the engine's own garbage collection.
const BUILDS_MAX: usize = 10_000;

const LISTING_AGE_MAX: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, Default, Serialize, Deserialize)]
struct History {
    /// The start and end of each build that may have records, oldest first.
    builds: Vec<(Timestamp, Timestamp)>,
    /// The builds that ended until this time have been cleaned up.
    cleaned_until: Timestamp,
}

#[derive(Debug)]
pub struct HistoryFile {
    path: PathBuf,
    write_lock: Mutex<()>,
    /// The last listing of the records, for dry runs. A build or a cleanup discards it.
    listing: Mutex<Option<(Instant, Vec<CacheRecord>)>>,
}

/// Adds a build to the history when it is dropped, so that a cancelled build is included.
#[derive(Debug)]
pub struct BuildRecordGuard<'a> {
    file: &'a HistoryFile,
    start: Timestamp,
}

impl Drop for BuildRecordGuard<'_> {
    fn drop(&mut self) {
        self.file.update(|history| {
            history.builds.push((self.start, now()));
            history.builds.drain(..history.builds.len().saturating_sub(BUILDS_MAX));
        });
    }
}

impl HistoryFile {
    pub fn new(path: PathBuf) -> HistoryFile {
        HistoryFile { path, write_lock: Mutex::default(), listing: Mutex::default() }
    }

    /// Starts the period of a build, which ends when the guard is dropped.
    pub fn record(&self) -> BuildRecordGuard<'_> {
        BuildRecordGuard { file: self, start: now() }
    }

    /// Removes the records that have not been used for `age_min`, and returns their size.
    pub async fn prune(&self, docker: &Docker, age_min: Duration, dry_run: bool) -> Result<u64, Cause> {
        let history = self.read();
        let until = now() - age_min;
        // Listing the records is slow, because Docker 20.10 also measures every volume. It is skipped if possible.
        if !history.is_cleanup_due(until) {
            return Ok(0);
        }

        let recent = self.listing.lock().clone().filter(|(at, _)| dry_run && at.elapsed() < LISTING_AGE_MAX);
        let (listed_at, records) = match recent {
            Some(listing) => listing,
            None => (Instant::now(), docker.images().build_cache().await?),
        };
        *self.listing.lock() = Some((listed_at, records.clone()));

        let unused: Vec<&CacheRecord> = records.iter().filter(|record| history.is_unused(record, until)).collect();
        if dry_run {
            return Ok(unused.iter().map(|record| record.bytes).sum());
        }

        let bytes = docker.images().prune_build_cache(&unused).await?;
        self.update(|history| {
            history.cleaned_until = until;
            // An old build stays in the history for as long as it is needed to identify a record.
            history.builds.retain(|&(start, end)| {
                end > until || records.iter().any(|record| is_from_build(record, (start, end)))
            });
        });
        Ok(bytes)
    }

    /// Returns an empty history if the file is missing or corrupt.
    fn read(&self) -> History {
        fs::read(&self.path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
    }

    fn update(&self, change: impl FnOnce(&mut History)) {
        let _guard = self.write_lock.lock();
        *self.listing.lock() = None;
        let mut history = self.read();
        change(&mut history);

        let bytes = serde_json::to_vec(&history).unwrap_or_default();
        if let Err(error) = run_in_place(|| orca_files::replace(&self.path, orca_files::PRIVATE, &bytes)) {
            warn!(%error, "cannot store the build history; some of the build cache will not be removed");
        }
    }
}

impl History {
    /// Whether a build has ended between the previous cleanup and `until`.
    fn is_cleanup_due(&self, until: Timestamp) -> bool {
        self.builds.iter().any(|(_, end)| self.cleaned_until < *end && *end <= until)
    }

    /// Whether the record is Orca's, and no build that ended after `until` has used it.
    fn is_unused(&self, record: &CacheRecord, until: Timestamp) -> bool {
        let is_created_by_orca = self.builds.iter().any(|(start, end)| (*start..=*end).contains(&record.created_at));
        let last_using_build = self.builds.iter().rfind(|build| is_during_build(**build, record.last_used_at));

        is_created_by_orca && last_using_build.is_some_and(|(_, end)| *end <= until)
    }
}

/// Removes the records that were created since `start`, except those that a running build uses.
pub async fn remove_records_since(docker: &Docker, start: Timestamp) -> Result<(), Cause> {
    for _ in 0..REMOVAL_ROUNDS {
        sleep(RELEASE_DELAY / REMOVAL_ROUNDS).await;
        let records = docker.images().build_cache().await?;
        let created: Vec<&CacheRecord> = records.iter().filter(|record| record.created_at >= start).collect();
        docker.images().prune_build_cache(&created).await?;
    }
    Ok(())
}

fn is_from_build(record: &CacheRecord, build: (Timestamp, Timestamp)) -> bool {
    is_during_build(build, record.created_at) || is_during_build(build, record.last_used_at)
}

/// Whether `time` is within the build, or within the delay after it in which the engine releases its records.
fn is_during_build((start, end): (Timestamp, Timestamp), time: Timestamp) -> bool {
    (start..=end + RELEASE_DELAY).contains(&time)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp(seconds * 1_000)
    }

    #[test]
    fn only_old_records_that_orca_created_and_last_used_are_removed() {
        let mut history = History { builds: vec![(at(100), at(110)), (at(200), at(210))], cleaned_until: at(0) };
        let is_unused = |created_at, last_used_at| {
            let record =
                CacheRecord { id: String::new(), bytes: 0, created_at: at(created_at), last_used_at: at(last_used_at) };
            history.is_unused(&record, at(160))
        };
        // The first build created it, and its last use is within `RELEASE_DELAY` of that build's end.
        assert!(is_unused(105, 111));
        assert!(!is_unused(105, 205), "a recent build used it");
        assert!(!is_unused(105, 150), "another client used it");
        assert!(!is_unused(50, 105) && !is_unused(111, 112), "another client created it");

        assert!(history.is_cleanup_due(at(160)) && !history.is_cleanup_due(at(105)));
        history.cleaned_until = at(160);
        assert!(!history.is_cleanup_due(at(180)) && history.is_cleanup_due(at(210)));
    }
}
