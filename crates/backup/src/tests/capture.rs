//! Captures without a pause, and the fallback from PostgreSQL's backup mode. The integration tests use a real server.

use std::fs;
use std::time::{Duration, Instant};

use orca_model::backup::{CopyConsistency, Snapshot};

use super::{Fixture, HOST, PAUSE, ScriptedWriters, describe_tree};
use crate::create::{CreateRequest, Writers};
use crate::postgres::{BackupModeResult, PostgresDirectories};
use crate::repository::{BackupError, Result};
use crate::worker::run_job;
use crate::{Job, Outcome, Task};

/// A server that is restarted during the first pass, which ends its backup mode.
struct RestartedServer {
    directories: PostgresDirectories,
    failure: Option<String>,
}

impl Writers for RestartedServer {
    fn pause(&mut self) -> Result<()> {
        Ok(())
    }

    fn resume(&mut self) -> Result<()> {
        Ok(())
    }

    fn are_absent(&mut self) -> bool {
        false
    }

    fn start_backup_mode(&mut self) -> Vec<PostgresDirectories> {
        vec![self.directories.clone()]
    }

    fn stop_backup_mode(&mut self) -> Result<Vec<BackupModeResult>> {
        Err(BackupError::Volume("the session was closed".to_owned()))
    }

    fn close_sessions(&mut self, failure: Option<String>) {
        self.failure = failure;
    }
}

fn create_with_limit(fixture: &Fixture, pause: Duration, writers: &mut dyn Writers) -> Snapshot {
    let task = Task::Create(CreateRequest { pause, ..fixture.create_request(HOST, &[]) });
    match run_job(Job { access: fixture.access.clone(), task }, writers) {
        Ok(Outcome::Created(mut snapshots)) => snapshots.remove(0),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_volume_without_changes_is_point_in_time_even_if_checking_it_exceeds_the_pause_limit() {
    let fixture = Fixture::in_directory();
    let limit = Duration::from_nanos(1);

    // Files count as changed for two seconds after they were written.
    let deadline = Instant::now() + PAUSE;
    while create_with_limit(&fixture, limit, &mut ScriptedWriters::default()).consistency != CopyConsistency::Frozen {
        assert!(Instant::now() < deadline, "no backup was a point-in-time copy");
    }

    fixture.restore(None, "back").unwrap();
    assert_eq!(describe_tree(&fixture.path("back/my-data")), describe_tree(&fixture.path("volume")));
}

#[test]
fn if_backup_mode_fails_the_files_that_it_omits_are_captured_in_a_pause() {
    let fixture = Fixture::in_directory();
    let data = fixture.path("volume/pg[15]");
    for name in ["global/pg_control", "pg_wal/000000010000000000000001", "pg_subtrans/0000", "base/1/1259"] {
        fs::create_dir_all(data.join(name).parent().unwrap()).unwrap();
        fs::write(data.join(name), name).unwrap();
    }

    let directories = PostgresDirectories { wal: data.join("pg_wal"), data, tablespaces: Vec::new() };
    let mut server = RestartedServer { directories, failure: None };
    let snapshot = create_with_limit(&fixture, PAUSE, &mut server);
    assert_eq!(server.failure.as_deref(), Some("the session was closed"));
    assert_eq!(snapshot.consistency, CopyConsistency::Frozen);
    assert_eq!(fs::read_dir(fixture.repository_root.join("snapshots")).unwrap().count(), 1);

    fixture.restore(None, "back").unwrap();
    assert_eq!(describe_tree(&fixture.path("back/my-data")), describe_tree(&fixture.path("volume")));
}
