//! Measures the users of the disks one at a time, and keeps their sizes. Each is measured again only after a multiple of
//! the time that it took, so a volume with a million files is visited rarely and a small one often.

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::report::disk::{Consumer, Size, Subject};
use orca_task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::file_systems::FileSystem;
use super::usage::Source;
use super::walk;
use crate::docker::Docker;

/// The pause of each source is at least this multiple of the duration of its measurement.
const PAUSE_FACTOR: u32 = 100;
/// Periodic measurements of all sources together take at most this fraction of the time.
const SHARED_PAUSE_FACTOR: u32 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    Periodic,
    /// A user waits for the result.
    Requested,
}

#[derive(Debug, Default)]
pub struct Meter {
    measurements: SortedMap<Source, Measurement>,
    /// A source that appears afterwards has grown from nothing.
    has_measured: bool,
    /// A source may have changed since its last measurement.
    is_outdated: bool,
}

#[derive(Debug)]
struct Measurement {
    /// `None` for something in the engine's storage.
    device: Option<u64>,
    /// `None` if the source does not exist or cannot be read.
    size: Option<Size>,
    growth: Size,
    finished_at: Instant,
    duration: Duration,
    is_outdated: bool,
}

impl Meter {
    pub fn invalidate(&mut self) {
        self.is_outdated = true;
        self.measurements.values_mut().for_each(|measurement| measurement.is_outdated = true);
    }

    pub fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Measures the sources that are due, and returns the sum for each subject, sorted.
    pub async fn measure(
        &mut self,
        docker: &Docker,
        sources: Vec<(Subject, Source)>,
        file_systems: &[FileSystem],
        urgency: Urgency,
    ) -> Vec<Consumer> {
        let factor = match urgency {
            Urgency::Periodic => PAUSE_FACTOR.max(SHARED_PAUSE_FACTOR.saturating_mul(sources.len() as u32)),
            Urgency::Requested => PAUSE_FACTOR,
        };

        let mut earlier = std::mem::take(&mut self.measurements);
        let mut consumers = SortedMap::new();
        for (subject, source) in sources {
            let measurement = match earlier.remove(&source) {
                Some(last) if !last.is_due(urgency, factor) => last,
                Some(last) => Measurement::take(docker, &source, last.size).await,
                None => Measurement::take(docker, &source, self.has_measured.then(Size::default)).await,
            };

            if let Some(size) = measurement.size {
                let consumer = consumers.entry(subject.clone()).or_insert_with(|| Consumer {
                    subject,
                    disk: measurement.disk(file_systems),
                    size: Size::default(),
                    growth: Size::default(),
                    reclaimable_bytes: 0,
                });
                consumer.size.add(size);
                consumer.growth.add(measurement.growth);
            }
            self.measurements.insert(source, measurement);
        }

        self.has_measured = true;
        self.is_outdated = self.measurements.values().any(|measurement| measurement.is_outdated);
        consumers.into_values().collect()
    }
}

impl Measurement {
    async fn take(docker: &Docker, source: &Source, before: Option<Size>) -> Measurement {
        let started = Instant::now();
        let (device, size) = match source {
            Source::Directory(path) => {
                let path = path.clone();
                // The thread stays blocked if the disk hangs. The long duration then delays the next attempt by a day.
                let walked = timeout(walk::DURATION_MAX * 2, spawn_blocking(move || walk::measure(&path))).await;
                walked.ok().and_then(Result::ok).flatten().unzip()
            }
            Source::Layer(container) => (None, docker.layer_bytes(container).await.map(Size::of_bytes)),
            Source::Images => (None, docker.images().stored_bytes(&[]).await.ok().map(Size::of_bytes)),
        };

        let growth = size.zip(before).map(|(size, before)| size.since(before)).unwrap_or_default();
        // The first measurement of the images also reads their layers, which are kept.
        let duration = if *source == Source::Images && before.is_none() { Duration::ZERO } else { started.elapsed() };
        Measurement { device, size, growth, finished_at: Instant::now(), duration, is_outdated: false }
    }

    fn is_due(&self, urgency: Urgency, pause_factor: u32) -> bool {
        /// Anything faster is always measured for a user.
        const QUICK_DURATION: Duration = Duration::from_millis(200);

        let has_paused = self.finished_at.elapsed() >= self.duration.saturating_mul(pause_factor);
        match urgency {
            Urgency::Periodic => has_paused && self.is_outdated,
            Urgency::Requested => has_paused || self.duration < QUICK_DURATION,
        }
    }

    /// A Btrfs subvolume has its own device number, and is attributed to the engine's disk.
    fn disk(&self, file_systems: &[FileSystem]) -> String {
        let own = file_systems.iter().find(|file_system| Some(file_system.device) == self.device);
        let found = own.or_else(|| file_systems.iter().find(|file_system| file_system.disk.has_containers));
        found.map(|file_system| file_system.disk.path.clone()).unwrap_or_default()
    }
}
