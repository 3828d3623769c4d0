//! Captures all volumes of a set at one instant, and decides whether and when their writers are paused for it.
//!
//! A pause starts only after a capture without one was fast enough. Two consecutive captures that find the same files and
//! no changed one prove an instant between them, so they need no pause.

use std::time::{Duration, Instant};

use orca_model::resource::Memory;
use rustic_core::jiff::Zoned;

use super::{FirstPass, PAUSE_DISABLED, Writers};
use crate::NICE;
use crate::frozen::{self, CaptureError, Copies, VolumeCapture};
use crate::postgres::{BaseBackup, WalEnd};
use crate::repository::{BackupError, Result};

/// The time limit for one copy of the changed files while services write. The first copy may have to read them from
/// disk.
const PRECOPY_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// The maximum number of copies without a pause. Each one leaves less work for the next.
const PRECOPIES_MAX: u32 = 5;
/// A failed pause is repeated only once, because it has delayed requests, and the next one may fail too.
const PAUSES_MAX: u32 = 2;

/// A set after its first pass.
pub(super) struct StoredSet<'a> {
    pub first_passes: &'a [FirstPass<'a>],
    pub base_backups: &'a [BaseBackup],
    pub pause_limit: Duration,
}

/// The time of a set's snapshots, and the end of the WAL of each base backup at that time.
pub struct RecoveryPoint {
    pub time: Zoned,
    pub wal_ends: Vec<WalEnd>,
}

pub struct SetCapture {
    pub recovery_point: RecoveryPoint,
    pub volumes: Vec<VolumeCapture>,
}

/// The amount of work in a capture.
#[derive(Default)]
struct Changes {
    file_count: usize,
    changed_bytes: u64,
}

impl StoredSet<'_> {
    pub fn current_recovery_point(&self) -> Result<RecoveryPoint> {
        let time = Zoned::now();
        let wal_ends = self.base_backups.iter().map(BaseBackup::find_wal_end).collect::<Result<_>>()?;
        Ok(RecoveryPoint { time, wal_ends })
    }

    pub fn capture(&self, writers: &mut dyn Writers) -> Result<SetCapture> {
        if self.pause_limit.is_zero() && self.measure_changes()?.changed_bytes > 0 {
            return Err(self.pause_limit_error()?);
        }

        // The priority is raised because services wait for this thread during the pause. The copies before the pause
        // run at the same priority, so that their duration predicts that of the pause.
        let is_priority_raised = rustix::process::nice(-NICE).is_ok();
        let captured = self.capture_with_retries(writers);
        if is_priority_raised {
            let _ = rustix::process::nice(NICE);
        }

        captured
    }

    /// Copies the changed files until that is fast enough for a pause, and then once more with the writers paused.
    fn capture_with_retries(&self, writers: &mut dyn Writers) -> Result<SetCapture> {
        let copies = self.first_passes.iter().map(|pass| Ok(Copies::for_volume(&pass.member.directory)?));
        let mut copies = copies.collect::<Result<Vec<_>>>()?;

        let mut pause_count = 0;
        let mut failure = None;
        for _ in 0..PRECOPIES_MAX {
            let started = Instant::now();
            let precopy = match self.capture_once(&mut copies, PRECOPY_TIMEOUT.max(self.pause_limit)) {
                Err(BackupError::Capture(CaptureError::Timeout)) => break,
                precopy => precopy?,
            };

            // A quarter of the limit is reserved for Docker to pause the containers.
            let is_too_slow = started.elapsed() > self.pause_limit * 3 / 4;
            if let Some(captured) = self.capture_without_pause(precopy, &mut copies, is_too_slow)? {
                return Ok(captured);
            }

            if is_too_slow {
                for (pass, copies) in self.first_passes.iter().zip(&mut copies) {
                    copies.skip_settled_files(&pass.member.directory);
                }
                continue;
            }

            pause_count += 1;
            match self.capture_paused(&mut copies, writers) {
                Err(error) if pause_count < PAUSES_MAX => failure = Some(error),
                paused => return paused,
            }
        }

        Err(match failure {
            Some(error) => error,
            None => self.pause_limit_error()?,
        })
    }

    /// Returns a capture if no file has changed since the first pass, apart from those of one base backup.
    fn capture_without_pause(
        &self,
        precopy: SetCapture,
        copies: &mut [Copies],
        is_pause_too_long: bool,
    ) -> Result<Option<SetCapture>> {
        let is_applicable = match self.base_backups {
            [] => is_pause_too_long,
            [_] => true,
            // Only a pause stops the WAL of several servers at the same instant.
            [_, _, ..] => false,
        };
        if !is_applicable || precopy.volumes.iter().any(VolumeCapture::has_copies) {
            return Ok(None);
        }

        let captured = self.capture_once(copies, PRECOPY_TIMEOUT)?;
        let mut volumes = captured.volumes.iter().zip(&precopy.volumes);
        let is_unchanged = volumes.all(|(volume, earlier)| volume.has_same_entries(earlier));
        Ok(is_unchanged.then_some(captured))
    }

    fn capture_paused(&self, copies: &mut [Copies], writers: &mut dyn Writers) -> Result<SetCapture> {
        writers.pause()?;
        let captured = self.capture_once(copies, self.pause_limit);
        let resumed = writers.resume();

        captured.and_then(|captured| resumed.map(|()| captured))
    }

    /// Updates the copies of all volumes, and fails if that takes longer than `timeout`.
    fn capture_once(&self, copies: &mut [Copies], timeout: Duration) -> Result<SetCapture> {
        let deadline = Instant::now() + timeout;
        let recovery_point = self.current_recovery_point()?;

        let mut volumes = Vec::new();
        for (pass, copies) in self.first_passes.iter().zip(copies) {
            volumes.push(copies.capture(&pass.second_source()?, &pass.files, deadline)?);
        }

        Ok(SetCapture { recovery_point, volumes })
    }

    fn measure_changes(&self) -> Result<Changes> {
        let mut changes = Changes::default();
        for pass in self.first_passes {
            let (file_count, changed_bytes) = frozen::measure_changes(&pass.files, &pass.second_source()?);
            changes.file_count += file_count;
            changes.changed_bytes += changed_bytes;
        }

        Ok(changes)
    }

    /// The error for changes that cannot be captured within the pause limit.
    fn pause_limit_error(&self) -> Result<BackupError> {
        if self.pause_limit.is_zero() {
            return Ok(BackupError::Volume(PAUSE_DISABLED.to_owned()));
        }

        let Changes { file_count, changed_bytes } = self.measure_changes()?;
        let work = match changed_bytes {
            0 => format!("checking {file_count} files"),
            _ => format!("checking {file_count} files and copying {} of changed files", Memory(changed_bytes)),
        };
        Ok(BackupError::Volume(format!("{work} would exceed the pause limit of {} s", self.pause_limit.as_secs_f32())))
    }
}
