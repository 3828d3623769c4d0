//! The engine requests that accompany a [build](crate::image::build): finding its image, and listing and pruning the cache.

use std::collections::HashMap;
use std::time::Duration;

use bollard::query_parameters::PruneBuildOptionsBuilder;
use orca_model::collections::StableSort as _;
use orca_model::report::replica::Cause;
use orca_model::time::Timestamp;
use orca_transfer::image::content_id;
use serde_json::Value;

use crate::docker::timestamp;
use crate::image::Images;

/// How long the engine may take to measure or to prune its cache.
const CACHE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The record IDs in one URL, of 25 characters each.
const IDS_PER_REQUEST_MAX: usize = 1_000;

/// A record of BuildKit's cache that no build is using.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheRecord {
    pub id: String,
    /// Zero if an image shares the data.
    pub bytes: u64,
    pub created_at: Timestamp,
    pub last_used_at: Timestamp,
}

impl Images<'_> {
    /// Whether the engine has a complete image of this name.
    pub async fn has_complete_image(self, name: &str) -> Result<bool, Cause> {
        Ok(self.docker.api().inspect_image(name).await?.as_ref().and_then(content_id).is_some())
    }

    /// Lists the cache records that are not in use. The JSON is read directly, because bollard's model of it lacks the
    /// field that engines before version 29 use.
    pub async fn build_cache(self) -> Result<Vec<CacheRecord>, Cause> {
        let usage = self.docker.api().get_json("/system/df?type=build-cache&verbose=true", CACHE_TIMEOUT).await;
        let usage = usage.map_err(|error| self.docker.cause(error))?;
        let records = usage["BuildCache"].as_array().or_else(|| usage["BuildCacheUsage"]["Items"].as_array());
        Ok(records.into_iter().flatten().filter_map(cache_record).collect())
    }

    /// Removes these records, except those that other records depend on. Returns the space that was freed.
    pub async fn prune_build_cache(self, records: &[&CacheRecord]) -> Result<u64, Cause> {
        let client = self.docker.client_with_timeout(CACHE_TIMEOUT)?;

        // A record is newer than its parent, which can be removed only after it.
        let mut records = records.to_vec();
        records.stable_sort_by_key(|record| std::cmp::Reverse(record.created_at));

        let mut freed_bytes = 0;
        for batch in records.chunks(IDS_PER_REQUEST_MAX) {
            // The filter is one regular expression.
            let pattern = batch.iter().map(|record| record.id.as_str()).collect::<Vec<_>>().join("|");
            let filters = HashMap::from([("id", vec![pattern])]);
            let options = PruneBuildOptionsBuilder::default().all(true).filters(&filters).build();
            let pruned = client.prune_build(Some(options)).await.map_err(|error| self.docker.cause(error))?;
            freed_bytes += u64::try_from(pruned.space_reclaimed.unwrap_or_default()).unwrap_or_default();
        }

        Ok(freed_bytes)
    }
}

fn cache_record(record: &Value) -> Option<CacheRecord> {
    // An empty ID would match every record in the filter of `prune_build_cache`.
    let id = record["ID"].as_str().filter(|id| !id.is_empty())?.to_owned();
    if record["InUse"] == true {
        return None;
    }

    let created_at = timestamp(record["CreatedAt"].as_str()?)?;
    let last_used_at = record["LastUsedAt"].as_str().and_then(timestamp).unwrap_or(created_at);
    let bytes = if record["Shared"] == true { 0 } else { record["Size"].as_u64().unwrap_or_default() };

    Some(CacheRecord { id, bytes, created_at, last_used_at })
}
