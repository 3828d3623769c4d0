//! The metric history on disk. A file starts with a full export, to which later measurements are appended.
//!
//! Each process writes a file of its own and holds a lock on it. It merges the files of other processes, and deletes
//! one only if it is unlocked and its own file has the contents. A crash at any point, or two processes that overlap
//! during a reload, therefore lose nothing that was written.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use orca_cluster::metrics::{Export, MetricRecorder};
use orca_model::id::ClusterId;
use orca_model::status::metrics::MetricCursor;
use orca_model::time::Timestamp;
use parking_lot::Mutex;
use tracing::{debug, warn};

use super::codec;

/// A file is replaced when its appended part exceeds both this size and its full export.
const APPENDED_BYTES_MIN: usize = 1 << 20;
/// Several times the file of the largest supported cluster. It bounds the memory that a corrupt file can take.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// Nothing is written with less free space, because a failed write of the Raft store stops the server.
const FREE_BYTES_MIN: u64 = 64 << 20;

#[derive(Debug)]
pub struct HistoryFiles {
    directory: PathBuf,
    /// The start of this cluster's file names. A machine may have belonged to another cluster before.
    prefix: String,
    own: Option<OwnFile>,
    /// Files that no process writes any more, and whose contents were merged.
    obsolete: Vec<PathBuf>,
    /// Whether the files of other processes may have records that were not merged.
    needs_load: bool,
}

#[derive(Debug)]
struct OwnFile {
    path: PathBuf,
    file: File,
    cursor: MetricCursor,
    export_bytes: usize,
    appended_bytes: usize,
}

impl HistoryFiles {
    pub fn new(directory: PathBuf, cluster: ClusterId) -> HistoryFiles {
        HistoryFiles { directory, prefix: format!("{cluster}-"), own: None, obsolete: Vec::new(), needs_load: true }
    }

    /// Merges the files of other processes into the recorder, and writes its changes. It blocks. After an error, the
    /// next call writes the same changes again.
    pub fn synchronize(&mut self, recorder: &Mutex<MetricRecorder>, wall_time: Timestamp) -> io::Result<()> {
        if self.needs_load {
            self.needs_load = !self.load_all(recorder, wall_time)?;
        }
        if recorder.lock().store.is_empty() {
            return Ok(());
        }
        self.prepare_directory()?;

        let is_current = self.obsolete.is_empty();
        let own = self.own.as_mut().filter(|own| is_current && !own.is_oversized());
        let mut export = recorder.lock().store.export(own.as_ref().map(|own| own.cursor));
        match own {
            Some(own) if !export.is_full() => {
                own.appended_bytes += write_export(&mut own.file, &mut export, recorder)?;
                own.cursor = export.cursor;
                Ok(())
            }
            Some(_) | None => self.replace_files(export, recorder),
        }
    }

    /// Returns whether every file is final.
    fn load_all(&mut self, recorder: &Mutex<MetricRecorder>, wall_time: Timestamp) -> io::Result<bool> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            entries => entries?,
        };

        let mut is_final = true;
        for entry in entries {
            let entry = entry?;
            let path = entry.path();
            let is_known = self.own.as_ref().is_some_and(|own| own.path == path) || self.obsolete.contains(&path);
            if is_known || !entry.file_type()?.is_file() {
                continue;
            }

            let is_ours = entry.file_name().to_string_lossy().starts_with(&self.prefix);
            match File::open(&path) {
                Ok(file) => {
                    // The lock is tested first: a writer that has released it appends nothing after the read.
                    let is_locked = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
                    if is_ours {
                        load_file(&file, &path, recorder, wall_time);
                    }
                    is_final &= !is_locked;
                    self.obsolete.extend((!is_locked).then_some(path));
                }
                // Its writer has replaced it by a file that the listing may lack.
                Err(error) if error.kind() == io::ErrorKind::NotFound => is_final = false,
                Err(error) => warn!(path = %path.display(), %error, "cannot open a file of the metric history"),
            }
        }
        Ok(is_final)
    }

    fn prepare_directory(&self) -> io::Result<()> {
        if !self.directory.is_dir() {
            DirBuilder::new().mode(0o700).create(&self.directory)?;
        }

        let disk = rustix::fs::statvfs(&self.directory)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is almost full"));
        }
        Ok(())
    }

    /// Writes a full export to a new file, and deletes the files that it supersedes once it is durable.
    fn replace_files(&mut self, export: Export, recorder: &Mutex<MetricRecorder>) -> io::Result<()> {
        let path = self.directory.join(format!("{}{:016x}", self.prefix, rand::random::<u64>()));
        let created = OwnFile::create(&path, export, recorder).inspect_err(|_| remove_file(&path))?;

        self.obsolete.extend(self.own.replace(created).map(|previous| previous.path));
        self.obsolete.drain(..).for_each(|path| remove_file(&path));
        Ok(())
    }
}

impl OwnFile {
    fn create(path: &Path, mut export: Export, recorder: &Mutex<MetricRecorder>) -> io::Result<OwnFile> {
        let mut file = OpenOptions::new().append(true).create_new(true).mode(orca_files::PRIVATE).open(path)?;
        file.lock()?;

        let export_bytes = write_export(&mut file, &mut export, recorder)?;
        file.sync_all()?;
        orca_files::sync_parent(path)?;
        Ok(OwnFile { path: path.to_owned(), file, cursor: export.cursor, export_bytes, appended_bytes: 0 })
    }

    fn is_oversized(&self) -> bool {
        self.appended_bytes > self.export_bytes.max(APPENDED_BYTES_MIN)
    }
}

/// Merges the part of a file that can be read.
fn load_file(file: &File, path: &Path, recorder: &Mutex<MetricRecorder>, wall_time: Timestamp) {
    let mut bytes = Vec::new();
    if let Err(error) = file.take(FILE_BYTES_MAX).read_to_end(&mut bytes) {
        warn!(path = %path.display(), %error, "cannot read a file of the metric history; charts may have gaps");
    }

    // A full series keeps the points that are nearest to this time, and a machine may start with a clock that is behind.
    let modified = file.metadata().and_then(|metadata| metadata.modified()).unwrap_or(UNIX_EPOCH);
    let written_at = Timestamp::default() + modified.duration_since(UNIX_EPOCH).unwrap_or_default();

    let corrupt_bytes = codec::merge(&bytes, recorder, wall_time.max(written_at));
    if corrupt_bytes > 0 {
        warn!(path = %path.display(), corrupt_bytes, "skipped corrupt parts of the metric history; charts may have gaps");
    }
}

/// Returns the number of bytes written.
fn write_export(file: &mut File, export: &mut Export, recorder: &Mutex<MetricRecorder>) -> io::Result<usize> {
    let mut written = 0;
    while let Some(chunk) = codec::next_chunk(export, recorder) {
        file.write_all(&chunk)?;
        written += chunk.len();
    }
    Ok(written)
}

/// A file that remains is merged and deleted after the next start.
fn remove_file(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        debug!(path = %path.display(), %error, "cannot delete a file of the metric history");
    }
}

#[cfg(test)]
mod tests {
    use orca_cluster::metrics::{Point, SeriesKey, SeriesRecord, VALUE_COUNT, Values};
    use orca_model::id::NodeId;
    use orca_model::status::metrics::MetricPeriod;

    use super::*;

    const NOW: Timestamp = Timestamp(1_000_000_000);

    /// The history of one server process.
    struct Process {
        files: HistoryFiles,
        recorder: Mutex<MetricRecorder>,
    }

    impl Process {
        fn start(directory: &Path) -> Process {
            Process::start_in_cluster(directory, ClusterId(7))
        }

        fn start_in_cluster(directory: &Path, cluster: ClusterId) -> Process {
            let mut process =
                Process { files: HistoryFiles::new(directory.join("metrics"), cluster), recorder: Mutex::default() };
            process.files.synchronize(&process.recorder, NOW).unwrap();
            process
        }

        fn add(&self, key: SeriesKey, interval: u32) {
            let points = vec![Point { interval, values: Values([interval; VALUE_COUNT]) }];
            self.recorder.lock().store.merge([SeriesRecord { key, period: MetricPeriod::Hour, points }], NOW);
        }

        fn record(&mut self, interval: u32) {
            self.add(SeriesKey::Cluster, interval);
            self.files.synchronize(&self.recorder, NOW).unwrap();
        }

        fn records(&self) -> Vec<SeriesRecord> {
            let recorder = self.recorder.lock();
            let mut export = recorder.store.export(None);
            std::iter::from_fn(|| export.next_series(&recorder.store)).flatten().collect()
        }

        fn intervals(&self) -> Vec<u32> {
            let hours = self.records().into_iter().filter(|record| record.period.is_hour());
            hours.flat_map(|record| record.points).map(|point| point.interval).collect()
        }
    }

    fn files_in(directory: &Path) -> Vec<PathBuf> {
        fs::read_dir(directory.join("metrics")).unwrap().map(|entry| entry.unwrap().path()).collect()
    }

    #[test]
    fn every_period_survives_a_crash_and_the_next_process_leaves_one_file() {
        let directory = tempfile::tempdir().unwrap();
        let mut process = Process::start(directory.path());
        (1..=400).for_each(|interval| process.record(interval));
        let before = process.records();
        drop(process);

        assert_eq!(Process::start(directory.path()).records(), before);
        assert_eq!(Process::start(directory.path()).records(), before);
        assert_eq!(files_in(directory.path()).len(), 1);
    }

    #[test]
    fn a_start_with_a_clock_that_is_behind_keeps_the_newest_samples() {
        let directory = tempfile::tempdir().unwrap();
        let mut process = Process::start(directory.path());
        (1..=400).for_each(|interval| process.record(interval));
        let before = process.intervals();
        drop(process);

        let files = HistoryFiles::new(directory.path().join("metrics"), ClusterId(7));
        let mut process = Process { files, recorder: Mutex::default() };
        process.files.synchronize(&process.recorder, Timestamp(0)).unwrap();
        assert_eq!(process.intervals(), before);
    }

    #[test]
    fn overlapping_processes_lose_no_sample() {
        let directory = tempfile::tempdir().unwrap();
        let mut old = Process::start(directory.path());
        old.record(1);
        let mut new = Process::start(directory.path());
        assert_eq!(new.intervals(), [1]);

        new.record(3);
        old.record(2);
        drop(old);
        new.record(4);
        assert_eq!(files_in(directory.path()).len(), 1);
        drop(new);
        assert_eq!(Process::start(directory.path()).intervals(), [1, 2, 3, 4]);
    }

    #[test]
    fn a_corrupt_file_loses_only_the_affected_samples() {
        let directory = tempfile::tempdir().unwrap();
        let mut process = Process::start(directory.path());
        (1..=6).for_each(|interval| process.record(interval));
        drop(process);

        // Each appended record has 52 bytes.
        let path = &files_in(directory.path())[0];
        let mut bytes = fs::read(path).unwrap();
        let length = bytes.len();
        bytes[length - 150..length - 110].fill(0);
        fs::write(path, &bytes[..length - 1]).unwrap();
        assert_eq!(Process::start(directory.path()).intervals(), [1, 2, 3, 5]);
    }

    #[test]
    fn a_file_is_replaced_before_it_grows_without_bound() {
        let directory = tempfile::tempdir().unwrap();
        let mut process = Process::start(directory.path());
        process.record(1);
        let first = files_in(directory.path());

        // 500 series append about 26 kB with each measurement.
        for interval in 2..=45 {
            let point = Point { interval, values: Values([0; VALUE_COUNT]) };
            let keys = (0..500).map(|id| SeriesKey::Node(NodeId(id)));
            let records = keys.map(|key| SeriesRecord { key, period: MetricPeriod::Hour, points: vec![point] });
            process.recorder.lock().store.merge(records, NOW);
            process.files.synchronize(&process.recorder, NOW).unwrap();
            assert!(interval > 30 || files_in(directory.path()) == first, "replaced at {interval}");
        }

        let last = files_in(directory.path());
        assert!(last.len() == 1 && last != first, "{last:?}");
    }

    #[test]
    fn samples_are_written_when_the_directory_is_usable_again() {
        let directory = tempfile::tempdir().unwrap();
        let mut process = Process::start(directory.path());
        fs::write(directory.path().join("metrics"), "not a directory").unwrap();
        process.add(SeriesKey::Cluster, 1);
        assert!(process.files.synchronize(&process.recorder, NOW).is_err());

        fs::remove_file(directory.path().join("metrics")).unwrap();
        process.record(2);
        drop(process);
        assert_eq!(Process::start(directory.path()).intervals(), [1, 2]);
    }

    #[test]
    fn the_history_of_another_cluster_is_deleted_without_being_read() {
        let directory = tempfile::tempdir().unwrap();
        Process::start_in_cluster(directory.path(), ClusterId(8)).record(1);
        let mut process = Process::start(directory.path());
        process.record(2);
        assert_eq!((process.intervals(), files_in(directory.path()).len()), (vec![2], 1));
    }
}
