//! Files that change while a volume is read without a pause.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use rustic_core::SnapshotOptions;

use super::{Fixture, volume};
use crate::create::changes::LiveRead;
use crate::first_pass::FirstPassFiles;
use crate::progress::ProgressReporter;
use crate::repository::{RepositoryHandle, snapshot_path};
use crate::source::Volume;

#[derive(Debug, Clone, Copy)]
enum Moment {
    BeforeItIsRead,
    AfterItIsRead,
}

fn write_at(path: &Path, offset: u64, text: &str) {
    File::options().write(true).open(path).unwrap().write_all_at(text.as_bytes(), offset).unwrap();
}

/// Backs up a volume with the file `db`, which `change` receives at that moment.
fn is_inconsistent(fixture: &Fixture, moment: Moment, change: fn(&Path)) -> bool {
    let root = fixture.path("volume");
    let file = root.join("db");
    fs::write(&file, "0123456789").unwrap();
    File::options().write(true).open(&file).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let handle = RepositoryHandle::new(fixture.access.clone(), ProgressReporter, runtime.handle().clone());
    let archiver = handle.unwrap().open_or_create().unwrap().archiver().unwrap();
    let source = || Volume::new(&root, "data", &[]).unwrap();
    let files = Arc::new(FirstPassFiles::start(&root));
    let mut read = LiveRead::start(source(), files.clone());

    if matches!(moment, Moment::BeforeItIsRead) {
        change(&file);
    }
    let snapshot = SnapshotOptions::default().to_snapshot().unwrap();
    let mut record = |path: &Path, node: &_| read.record(path, node);
    archiver
        .write_observed(&source().tracked_by(files), &root, &snapshot_path(&volume()), snapshot, None, &mut record)
        .unwrap();
    if matches!(moment, Moment::AfterItIsRead) {
        change(&file);
    }

    read.has_rewritten_or_deleted_files(&archiver)
}

#[test]
fn rewritten_and_deleted_files_count_but_added_and_appended_ones_do_not() {
    type Change = fn(&Path);
    let fixture = Fixture::in_directory();
    let cases: [(&str, bool, Change); 7] = [
        ("unchanged", false, |_| {}),
        ("appended", false, |file| write_at(file, 10, "more")),
        ("added", false, |file| fs::write(file.with_extension("log"), "new").unwrap()),
        ("rewritten", true, |file| write_at(file, 2, "x")),
        ("truncated", true, |file| fs::write(file, "01").unwrap()),
        ("deleted", true, |file| fs::remove_file(file).unwrap()),
        ("replaced", true, |file| {
            fs::write(file.with_extension("new"), "another and longer text").unwrap();
            fs::rename(file.with_extension("new"), file).unwrap();
        }),
    ];
    for (name, expected, change) in cases {
        for moment in [Moment::BeforeItIsRead, Moment::AfterItIsRead] {
            assert_eq!(is_inconsistent(&fixture, moment, change), expected, "{name}, {moment:?}");
            let _ = fs::remove_file(fixture.path("volume/db.log"));
        }
    }

    assert!(is_inconsistent(&fixture, Moment::AfterItIsRead, |file| write_at(file, 8, "rewritten and extended")));
}
