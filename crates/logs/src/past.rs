//! Retains the logs of replicas that were replaced, rolled back or removed, since they are often needed after a
//! rollout.
//!
//! A module's files are renamed. A container's newest lines are copied before it is removed, because Docker deletes its
//! log. Retention is limited by age and size, per service and per node, and the oldest logs are deleted first. A
//! failure never blocks the removal of a replica: the lines are lost, and the loss is reported.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, DirBuilder};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use orca_model::id::{ReplicaId, ServiceName};
use orca_model::time::Timestamp;

use super::{Line, Logs, Paths, Record, Source};

/// Maximum lines and bytes retained for a container: enough to explain its exit, not its full history.
const LINES_MAX: u32 = 20_000;
const LINES_BYTES_MAX: usize = 4 << 20;
/// The number of lines to read from the end of a container's log. It exceeds [`LINES_MAX`] by a margin, so that a
/// longer log is detected as truncated even though Docker splits long lines into several records.
pub const PAST_LINES_MAX: u32 = LINES_MAX + 1024;
const DROPPED_NOTICE: &str =
    "orca: an unknown number of lines were lost before this one; only the end of a removed container's log is kept";
/// Maximum retained replica logs per service.
const REPLICAS_MAX: usize = 32;
/// Maximum bytes of retained logs per node.
const BYTES_MAX: u64 = 256 << 20;
/// How long a log is retained.
const AGE_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// The subdirectory of the log directory that holds retained logs.
const DIRECTORY: &str = "past";
/// The extension of the temporary files of earlier releases.
const LEGACY_TEMPORARY_EXTENSION: &str = "part";
/// The maximum duration of a write. An older temporary file was abandoned.
const TEMPORARY_AGE_MAX: Duration = Duration::from_secs(60);

/// Collects the newest lines of a container.
#[derive(Debug, Default)]
pub struct LogTail {
    lines: VecDeque<(Timestamp, Vec<u8>)>,
    bytes: usize,
    /// The time of the last line that was dropped.
    last_dropped_at: Option<Timestamp>,
}

impl LogTail {
    /// Appends a line, and drops the oldest lines that exceed the limits.
    pub fn add(&mut self, line: &Line) {
        let record = Record { at: line.at, source: line.source, text: line.text.as_bytes() }.encode_up_to(usize::MAX);
        self.bytes += record.len();
        self.lines.push_back((line.at, record));
        while (self.bytes > LINES_BYTES_MAX || self.lines.len() > LINES_MAX as usize)
            && let Some((at, oldest)) = self.lines.pop_front()
        {
            self.bytes -= oldest.len();
            self.last_dropped_at = Some(at);
        }
    }

    /// Writes the lines atomically, so that an interrupted write does not look complete.
    fn write_file(&self, path: &Path) -> io::Result<()> {
        orca_files::replace_with(path, orca_files::PRIVATE, |file| {
            let mut writer = BufWriter::new(file);
            self.write(&mut writer)?;
            writer.flush()
        })
    }

    /// Writes the lines, after a notice if some were dropped. A reader resumes by counting the lines of one millisecond, so a
    /// millisecond is kept whole or not at all.
    fn write(&self, file: &mut impl io::Write) -> io::Result<()> {
        if let Some(at) = self.last_dropped_at {
            file.write_all(&Record { at, source: Source::Orca, text: DROPPED_NOTICE.as_bytes() }.encode())?;
        }
        let mut lines = self.lines.iter().skip_while(|(at, _)| Some(*at) == self.last_dropped_at);
        lines.try_for_each(|(_, record)| file.write_all(record))
    }
}

/// The retained log of one replica.
struct RetainedLog {
    service: ServiceName,
    replica: ReplicaId,
    files: Vec<PathBuf>,
    bytes: u64,
    /// The time of the last write.
    modified: SystemTime,
}

impl Logs {
    /// Retains these lines of a container that is about to be removed.
    pub fn keep(&self, service: &ServiceName, replica: ReplicaId, tail: &LogTail) -> io::Result<()> {
        if tail.lines.is_empty() {
            return Ok(());
        }

        let paths = self.retained_paths(service, replica)?;
        let written = tail.write_file(&paths.current);
        written.and(self.sweep_retained(SystemTime::now()))
    }

    /// Retains the log files of a module replica that was removed.
    pub fn retire(&self, service: &ServiceName, replica: ReplicaId) -> io::Result<()> {
        let from = self.paths(replica);
        let to = self.retained_paths(service, replica)?;
        for (from, to) in [(from.previous, to.previous), (from.current, to.current)] {
            match fs::rename(from, to) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        self.sweep_retained(SystemTime::now())
    }

    /// The removed replicas of a service that have retained logs.
    pub fn retained_replicas(&self, service: &ServiceName) -> io::Result<BTreeSet<ReplicaId>> {
        self.sweep_retained(SystemTime::now())?;
        let retained = self.list_retained()?.into_iter().filter(|log| log.service == *service);
        Ok(retained.map(|log| log.replica).collect())
    }

    /// The log files of a replica: the active ones if they exist, otherwise the retained ones.
    pub(super) fn find_paths(&self, replica: ReplicaId) -> io::Result<Paths> {
        let paths = self.paths(replica);
        if paths.current.symlink_metadata().is_ok() || paths.previous.symlink_metadata().is_ok() {
            return Ok(paths);
        }
        match self.list_retained()?.into_iter().find(|log| log.replica == replica) {
            Some(log) => self.retained_paths(&log.service, replica),
            None => Ok(paths),
        }
    }

    fn retained_paths(&self, service: &ServiceName, replica: ReplicaId) -> io::Result<Paths> {
        let directory = self.directory.join(DIRECTORY);
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        // Project and service names contain no dots, so the dot is a safe separator.
        let stem = format!("{}.{}.{replica}", service.project, service.service);
        Ok(Paths {
            current: directory.join(format!("{stem}.log")),
            previous: directory.join(format!("{stem}.previous.log")),
        })
    }

    fn list_retained(&self) -> io::Result<Vec<RetainedLog>> {
        let mut logs: BTreeMap<ReplicaId, RetainedLog> = BTreeMap::new();
        let entries = match fs::read_dir(self.directory.join(DIRECTORY)) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name();
            let Some((service, replica)) = name.to_str().and_then(parse_file_name) else { continue };

            // A concurrent sweep may have deleted the file.
            let Ok(metadata) = entry.metadata() else { continue };
            let modified = metadata.modified()?;

            let log = logs.entry(replica).or_insert_with(|| RetainedLog {
                service,
                replica,
                files: Vec::new(),
                bytes: 0,
                modified,
            });
            log.files.push(entry.path());
            log.bytes += metadata.len();
            log.modified = log.modified.max(modified);
        }

        Ok(logs.into_values().collect())
    }

    /// Deletes logs that exceed the age or size limits, oldest first.
    fn sweep_retained(&self, now: SystemTime) -> io::Result<()> {
        self.sweep_temporary_files(now)?;
        let mut logs = self.list_retained()?;
        logs.sort_by_key(|log| std::cmp::Reverse((log.modified, log.replica)));
        let mut bytes = 0;
        let mut count_by_service = BTreeMap::<ServiceName, usize>::new();

        for log in logs {
            let count = count_by_service.entry(log.service).or_default();
            *count += 1;
            bytes += log.bytes;
            let age = now.duration_since(log.modified).unwrap_or_default();
            if bytes <= BYTES_MAX && *count <= REPLICAS_MAX && age <= AGE_MAX {
                continue;
            }
            for file in log.files {
                match fs::remove_file(file) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
        }

        Ok(())
    }

    /// Deletes partial files left by an earlier process.
    fn sweep_temporary_files(&self, now: SystemTime) -> io::Result<()> {
        let Ok(entries) = fs::read_dir(self.directory.join(DIRECTORY)) else { return Ok(()) };
        for entry in entries.flatten() {
            let path = entry.path();
            let written = entry.metadata().and_then(|metadata| metadata.modified());
            let is_old = written.is_ok_and(|at| now.duration_since(at).unwrap_or_default() > TEMPORARY_AGE_MAX);
            if is_old && is_temporary(&path) {
                fs::remove_file(path)?;
            }
        }

        Ok(())
    }
}

/// Parses the service and replica from a file name.
fn parse_file_name(file: &str) -> Option<(ServiceName, ReplicaId)> {
    let stem = file.strip_suffix(".log")?;
    let stem = stem.strip_suffix(".previous").unwrap_or(stem);
    let (rest, replica) = stem.rsplit_once('.')?;
    let (project, service) = rest.split_once('.')?;
    Some((ServiceName::new(project.parse().ok()?, service.parse().ok()?), replica.parse().ok()?))
}

fn is_temporary(path: &Path) -> bool {
    path.file_name().and_then(|name| name.to_str()).is_some_and(orca_files::is_temporary)
        || path.extension().is_some_and(|extension| extension == LEGACY_TEMPORARY_EXTENSION)
}

#[cfg(test)]
mod tests {
    use super::super::Query;
    use super::*;

    fn logs() -> (tempfile::TempDir, Logs, ServiceName) {
        let directory = tempfile::tempdir().unwrap();
        let logs = Logs::open(directory.path().join("logs"));
        (directory, logs, "shop/web".parse().unwrap())
    }

    fn tail_of(texts: &[&str]) -> LogTail {
        let mut tail = LogTail::default();
        for (at, text) in (1..).zip(texts) {
            tail.add(&Line { at: Timestamp(at), source: Source::Stdout, text: (*text).to_owned() });
        }
        tail
    }

    fn texts(logs: &Logs, replica: u64) -> Vec<String> {
        let lines = logs.read(ReplicaId(replica), Query::default()).unwrap();
        lines.into_iter().map(|line| line.text).collect()
    }

    #[test]
    fn the_log_of_a_removed_replica_is_readable() {
        let (_directory, logs, service) = logs();
        logs.keep(&service, ReplicaId(1), &tail_of(&["a", "b"])).unwrap();
        let writer = logs.writer(ReplicaId(2));
        writer.line(Source::Stdout, "c");
        drop(writer);
        logs.retire(&service, ReplicaId(2)).unwrap();
        logs.keep(&"shop/web-2".parse().unwrap(), ReplicaId(3), &tail_of(&["d"])).unwrap();
        logs.keep(&service, ReplicaId(4), &tail_of(&[])).unwrap();
        assert_eq!(logs.retained_replicas(&service).unwrap(), [ReplicaId(1), ReplicaId(2)].into());
        assert_eq!((texts(&logs, 1), texts(&logs, 2)), (vec!["a".to_owned(), "b".to_owned()], vec!["c".to_owned()]));

        // A log can be retained again, as happens after a failed container removal.
        logs.keep(&service, ReplicaId(1), &tail_of(&["a", "b", "e"])).unwrap();
        assert_eq!(texts(&logs, 1), ["a", "b", "e"]);
        assert!(texts(&logs, 9).is_empty());
    }

    #[test]
    fn only_the_newest_lines_of_a_container_are_retained() {
        let (_directory, logs, service) = logs();
        let long = "x".repeat(8_000);
        let mut tail = LogTail::default();
        for at in 0..1_000 {
            tail.add(&Line { at: Timestamp(at), source: Source::Stderr, text: format!("{at} {long}") });
        }

        logs.keep(&service, ReplicaId(1), &tail).unwrap();
        let lines = texts(&logs, 1);
        assert!(lines.len() > 500 && lines.len() * 8_000 < LINES_BYTES_MAX, "{}", lines.len());
        assert!(lines.last().unwrap().starts_with("999 "));
        assert_eq!(lines[0], DROPPED_NOTICE);

        // A reader that already has the dropped lines gets no notice.
        let rest = logs.read(ReplicaId(1), Query { since: Some(Timestamp(998)), tail: None }).unwrap();
        assert_eq!(rest.len(), 2);
    }

    #[test]
    fn a_long_line_of_a_container_is_kept_whole() {
        let (_directory, logs, service) = logs();
        let long = "x".repeat(40_000);
        logs.keep(&service, ReplicaId(1), &tail_of(&[long.as_str()])).unwrap();
        assert_eq!(texts(&logs, 1), [long]);
    }

    #[test]
    fn logs_over_the_count_size_or_age_limit_are_deleted_oldest_first() {
        let (directory, logs, service) = logs();
        let count = u64::try_from(REPLICAS_MAX).unwrap() + 5;
        for replica in 1..=count {
            logs.keep(&service, ReplicaId(replica), &tail_of(&["a"])).unwrap();
        }

        let past = logs.retained_replicas(&service).unwrap();
        assert_eq!(past.len(), REPLICAS_MAX);
        assert!(past.contains(&ReplicaId(count)));

        // Sparse files count towards the limit without using disk space.
        let other: ServiceName = "shop/other".parse().unwrap();
        logs.keep(&other, ReplicaId(100), &tail_of(&["a"])).unwrap();
        let file =
            fs::File::options().write(true).open(directory.path().join("logs/past/shop.other.r100.log")).unwrap();
        file.set_len(BYTES_MAX + 1).unwrap();
        assert!(logs.retained_replicas(&other).unwrap().is_empty());

        logs.keep(&other, ReplicaId(101), &tail_of(&["a"])).unwrap();
        let temporary = directory.path().join("logs/past/shop.other.r102.part");
        fs::write(&temporary, "a").unwrap();
        logs.sweep_retained(SystemTime::now()).unwrap();
        assert!(temporary.exists());

        logs.sweep_retained(SystemTime::now() + AGE_MAX + Duration::from_secs(60)).unwrap();
        assert!(
            logs.retained_replicas(&other).unwrap().is_empty() && logs.retained_replicas(&service).unwrap().is_empty()
        );
        assert!(!temporary.exists());
    }

    #[test]
    fn a_failed_write_leaves_no_temporary_file() {
        let (directory, logs, service) = logs();
        // Blocks the file's path with an entry that cannot be replaced.
        let path = directory.path().join("logs/past/shop.web.r1.log");
        fs::create_dir_all(path.join("in the way")).unwrap();
        assert!(logs.keep(&service, ReplicaId(1), &tail_of(&["a"])).is_err());
        assert_eq!(fs::read_dir(directory.path().join("logs/past")).unwrap().count(), 1);
    }
}
