//! Runs the archive script for an imitated data directory, and follows its segments through the repository.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use orca_model::backup::spec::RetentionPolicy;
use orca_model::backup::{Lineage, Snapshot};
use orca_model::id::VolumeId;
use orca_model::postgres::wal::{SegmentName, WalArchiving, WalSource};
use orca_model::resource::Memory;
use orca_model::time::Timestamp;

use super::{Fixture, HOST, collect_files, corrupt_silently};
use crate::create::Writers;
use crate::repository::BackupError;
use crate::wal::{ARCHIVE_SCRIPT, ArchiveTail, FetchedWal, Marker, UploadRequest, list_spool, script_settings};
use crate::worker::{JobError, run_job};
use crate::{BackupModeResult, Job, Outcome, PostgresDirectories, Task, WalRange};

const SEGMENT_BYTES: u64 = 1 << 20;
const SOURCE: WalSource = WalSource { volume: VolumeId(7), generation: 1 };
/// Segments are closed in the year 2100, after every backup of a test.
const FIRST_CLOSED_AT: u64 = 4_102_444_800_000;
const MINUTE: u64 = 60_000;

/// A server whose backups end in this segment.
struct Server {
    data: PathBuf,
    segment: u64,
}

impl Writers for Server {
    fn pause(&mut self) -> Result<(), BackupError> {
        Ok(())
    }

    fn resume(&mut self) -> Result<(), BackupError> {
        Ok(())
    }

    fn are_absent(&mut self) -> bool {
        false
    }

    fn start_backup_mode(&mut self) -> Vec<PostgresDirectories> {
        vec![PostgresDirectories { data: self.data.clone(), wal: self.data.join("pg_wal"), tablespaces: Vec::new() }]
    }

    fn stop_backup_mode(&mut self) -> Result<Vec<BackupModeResult>, BackupError> {
        let start_position = self.segment * SEGMENT_BYTES;
        let wal = WalRange {
            timeline: 1,
            segment_bytes: SEGMENT_BYTES,
            page_bytes: 8 << 10,
            start_position,
            stop_position: start_position + 100,
        };
        Ok(vec![BackupModeResult { label: "label".to_owned(), tablespace_map: String::new(), wal }])
    }
}

impl Fixture {
    fn with_database(self) -> Fixture {
        fs::remove_dir_all(self.path("volume")).unwrap();
        for directory in ["volume/global", "volume/pg_wal", "wal/spool"] {
            fs::create_dir_all(self.path(directory)).unwrap();
        }

        fs::write(self.path("volume/global/pg_control"), "control").unwrap();
        fs::write(self.path("wal/archive.sh"), ARCHIVE_SCRIPT).unwrap();
        self.configure(SOURCE, 1 << 30);
        self
    }

    fn configure(&self, source: WalSource, spool_max: u64) {
        let settings = script_settings(&WalArchiving { source, spool_max: Memory(spool_max) });
        fs::write(self.path("wal/settings"), settings).unwrap();
    }

    /// Writes a segment and runs the script, which must succeed even if it discards the segment.
    fn archive(&self, number: u64) {
        let relative = format!("pg_wal/{}", name(number));
        let path = self.path("volume").join(&relative);
        fs::write(&path, content(number)).unwrap();
        let modified = UNIX_EPOCH + Duration::from_millis(closed_at(number).0);
        fs::File::open(path).unwrap().set_modified(modified).unwrap();

        let mut script = Command::new("sh");
        script.arg(self.path("wal/archive.sh")).args([relative, name(number)]).current_dir(self.path("volume"));
        let output = script.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// The volume is moved between any two bases, so retention protects each of them.
    fn take_base(&self, segment: u64) -> Snapshot {
        let mut request = self.create_request(HOST, &[]);
        request.volumes[0].lineage = Some(Lineage { id: SOURCE.volume, generation: segment as u32 });
        request.wal_sources = vec![SOURCE];

        let mut server = Server { data: self.path("volume"), segment };
        match run_job(Job { access: self.access.clone(), task: Task::Create(request) }, &mut server) {
            Ok(Outcome::Created(mut snapshots)) => snapshots.remove(0),
            other => panic!("{other:?}"),
        }
    }

    fn upload(&self, tail: Option<ArchiveTail>) -> ArchiveTail {
        let request =
            UploadRequest { host: HOST.to_owned(), volume: SOURCE.volume, spool: self.path("wal/spool"), tail };
        match self.job(Task::UploadWal(request)) {
            Ok(Outcome::WalUploaded(Some(tail))) => tail,
            other => panic!("{other:?}"),
        }
    }

    fn fetch(&self, base: &Snapshot, until: Option<Timestamp>, into: &str) -> Result<Outcome, JobError> {
        self.job(Task::FetchWal { snapshot: base.id.clone(), until, into: self.path(into) })
    }

    fn recoverable_until(&self) -> Vec<Option<Timestamp>> {
        self.list().iter().map(|snapshot| Some(snapshot.recoverable_period()?.to)).collect()
    }

    fn marker(&self, source: WalSource) -> Option<Marker> {
        Marker::read(&self.path("volume"), HOST, source)
    }

    fn archived_files(&self) -> Vec<PathBuf> {
        let mut files = Vec::new();
        collect_files(&self.repository_root.join("orca/wal"), &mut files);
        files.sort();
        files
    }
}

fn name(number: u64) -> String {
    SegmentName { timeline: 1, number }.to_string()
}

fn closed_at(number: u64) -> Timestamp {
    Timestamp(FIRST_CLOSED_AT + number * MINUTE)
}

fn content(number: u64) -> Vec<u8> {
    let mut bytes = [[1; 8], (number * SEGMENT_BYTES).to_ne_bytes(), *b"a secret"].concat();
    bytes.resize(SEGMENT_BYTES as usize, 0);
    bytes
}

#[test]
fn a_base_is_recoverable_up_to_the_first_discarded_segment() {
    let fixture = Fixture::in_bucket().with_database();
    fixture.archive(1);
    let base = fixture.take_base(1);
    assert_eq!(fixture.recoverable_until(), [None]);

    fixture.archive(2);
    fixture.configure(SOURCE, 1 << 10);
    fixture.archive(3);
    assert_eq!(fixture.marker(SOURCE).unwrap().discarded.unwrap().number, 3);
    let tail = fixture.upload(None);
    assert_eq!(list_spool(&fixture.path("wal/spool")).unwrap(), []);

    fixture.configure(SOURCE, 1 << 30);
    fixture.archive(4);
    assert_eq!([tail.first.number, fixture.upload(Some(tail)).first.number], [1, 4]);
    assert_eq!(fixture.recoverable_until(), [Some(closed_at(2))]);

    let fetched = FetchedWal { segments: vec![name(1), name(2)], end: closed_at(2), has_gap: true };
    assert_eq!(fixture.fetch(&base, None, "all"), Ok(Outcome::WalFetched(fetched)));
    assert!(fs::read(fixture.path("all").join(name(2))).unwrap() == content(2));
    assert!(fixture.fetch(&base, Some(closed_at(3)), "late").unwrap_err().0.contains("ends at 2100-01-01 00:02:00"));
}

#[test]
fn retention_deletes_the_wal_of_outdated_bases_and_a_swapped_file_is_refused() {
    let fixture = Fixture::in_directory().with_database();
    fixture.archive(1);
    fixture.take_base(1);
    fixture.archive(2);
    let base = fixture.take_base(2);
    fixture.archive(3);
    fixture.upload(None);

    fixture.forget(RetentionPolicy { last: 2, ..RetentionPolicy::default() }).unwrap();
    assert_eq!(fixture.archived_files().len(), 3);
    fixture.forget(RetentionPolicy { last: 1, ..RetentionPolicy::default() }).unwrap();
    assert_eq!(fixture.recoverable_until(), [None, Some(closed_at(3))]);
    assert!(fixture.check().is_clean());

    let [second, third] = <[PathBuf; 2]>::try_from(fixture.archived_files()).unwrap();
    assert!(!fs::read(&second).unwrap().windows(8).any(|bytes| bytes == b"a secret"));
    fs::copy(second, third).unwrap();
    assert!(fixture.fetch(&base, None, "all").unwrap_err().0.contains(&format!("{} of 2100", name(3))));
}

#[test]
fn a_cached_base_that_is_corrupt_displaces_no_wal_and_is_not_continued() {
    let mut fixture = Fixture::in_directory().with_database();
    fixture.access.snapshot_cache = Some(fixture.path("cache"));
    fixture.archive(1);
    fixture.take_base(1);
    fixture.archive(2);
    let newest = fixture.take_base(2);
    fixture.upload(None);
    assert_eq!(fixture.list().len(), 2);

    corrupt_silently(&fixture.repository_root.join("snapshots").join(&newest.id));
    fixture.forget(RetentionPolicy { last: 1, ..RetentionPolicy::default() }).unwrap();
    assert_eq!(fixture.archived_files().len(), 2);
    assert!(fixture.fetch(&newest, None, "all").unwrap_err().0.contains(&format!("snapshots/{}", newest.id)));
}

#[test]
fn restored_or_replaced_data_starts_another_archive() {
    let fixture = Fixture::in_directory().with_database();
    fixture.archive(1);
    let original = fixture.take_base(1).wal_base().unwrap().archive;
    assert_eq!(fixture.marker(SOURCE).unwrap().archive, original);

    fixture.restore(None, "restored").unwrap();
    fs::rename(fixture.path("volume"), fixture.path("retained")).unwrap();
    fs::rename(fixture.path("restored/my-data"), fixture.path("volume")).unwrap();
    fixture.archive(2);
    let restored = fixture.marker(SOURCE).unwrap().archive;

    let replaced_source = WalSource { generation: 2, ..SOURCE };
    assert_eq!(fixture.marker(replaced_source), None);
    fixture.configure(replaced_source, 1 << 30);
    fixture.archive(3);
    let replaced = fixture.marker(replaced_source).unwrap().archive;
    assert!(original != restored && restored != replaced);

    fixture.upload(None);
    assert_eq!(fixture.recoverable_until(), [Some(closed_at(1))]);
}
