//! Lets the first merge into a volume without a record replace the edited files. That volume has no digests, so the
//! record holds those of the project's files from before the edit. A file with such a digest has nothing of a container.

use orca_model::collections::SortedSet;
use orca_model::project::mounts::MountRecord;
use orca_model::spec::merge::REPLACED_FILES_MAX;

use super::Mounts;
use super::bind::BindMount;
use super::version::LocalVersion;

/// The digests of all directories, which take a quarter of the size limit of a project's record.
const BASELINE_FILES_MAX: usize = 16 << 10;

impl Mounts<'_> {
    /// Only the first mount of a directory stores its digests.
    pub(super) fn record_baseline(
        &self,
        mount: &BindMount,
        code: &str,
        version: &LocalVersion,
        record: &mut MountRecord,
    ) {
        let first = self.bind_mounts.of_source(code).first();
        if first.is_some_and(|first| first.service == mount.service && first.target == mount.target) {
            let files_max = BASELINE_FILES_MAX / self.bind_mounts.contents.len().max(1);
            record.baseline = version.file_digests().take(files_max).collect();
        }
    }

    /// The former digests of the files that have been edited since the baseline.
    pub(super) fn edited_baseline_files(&self, code: &str, version: &LocalVersion) -> SortedSet<String> {
        let mut baseline: SortedSet<&String> = self.records_of_code(code).flat_map(|record| &record.baseline).collect();
        if !baseline.is_empty() {
            for digest in version.file_digests() {
                baseline.remove(&digest);
            }
        }
        baseline.into_iter().take(REPLACED_FILES_MAX).cloned().collect()
    }
}
