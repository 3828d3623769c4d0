//! Measures the CPU time and the memory of a replica's instances, which share threads and a process with all others.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use orca_model::report::replica::ReplicaUsage;
use orca_model::resource::{Cpu, Memory};
use rustix::time::{ClockId, clock_gettime};

#[derive(Debug, Default)]
pub(super) struct UsageMeter {
    cpu_nanos: AtomicU64,
    memory_bytes: AtomicU64,
    /// Since the last sample. An instance rarely exists at the moment of a sample.
    peak_memory_bytes: AtomicU64,
}

/// The usage of a replica since its previous sample.
#[derive(Debug, Clone, Copy)]
pub struct UsageSample {
    pub cpu_time: Duration,
    /// The compiled code, and the peak of the linear memory of all instances together.
    pub memory: Memory,
}

impl UsageSample {
    /// `previous` is the time of the previous sample.
    pub fn to_usage(self, previous: Instant) -> ReplicaUsage {
        let millicores = (self.cpu_time.as_micros() * 1000).div_ceil(previous.elapsed().as_micros().max(1));
        ReplicaUsage { memory: self.memory, cpu: Cpu(u32::try_from(millicores).unwrap_or(u32::MAX)) }
    }
}

impl UsageMeter {
    /// Runs `work`, and adds the CPU time that this thread spends on it. Returns that time too.
    pub(super) fn measure<T>(&self, work: impl FnOnce() -> T) -> (T, Duration) {
        let before = thread_cpu_time();
        let result = work();
        let used = thread_cpu_time().saturating_sub(before);

        self.cpu_nanos.fetch_add(u64::try_from(used.as_nanos()).unwrap_or(0), Ordering::Relaxed);
        (result, used)
    }

    pub(super) fn add_memory(&self, bytes: usize) {
        let total = self.memory_bytes.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        self.peak_memory_bytes.fetch_max(total, Ordering::Relaxed);
    }

    pub(super) fn remove_memory(&self, bytes: usize) {
        self.memory_bytes.fetch_sub(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn take_sample(&self, code: Memory) -> UsageSample {
        let peak = self.peak_memory_bytes.swap(self.memory_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
        let cpu_time = Duration::from_nanos(self.cpu_nanos.swap(0, Ordering::Relaxed));
        UsageSample { cpu_time, memory: Memory(code.0 + peak) }
    }
}

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
