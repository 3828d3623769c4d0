//! Reads the node's properties and resources from the kernel. A value that cannot be read is zero or empty, because an
//! incomplete report is better than none. Memory and CPU are the amounts available to this process, which cgroups may
//! limit.

pub(crate) mod cgroup;

use std::borrow::Cow;
use std::fs;
use std::num::NonZero;
use std::path::Path;
use std::sync::OnceLock;

use orca_model::report::disk::Disk;
use orca_model::report::replica::HostFacts;
use orca_model::resource::{Cpu, Memory};

use self::cgroup::{Cgroups, Limits};

/// Reads the host's current properties, with the last figures of `disks` and the current ones of `data_directory`. Makes a
/// few system calls and does not wait.
pub fn read_host_facts(data_directory: &Path, disks: Vec<Disk>) -> HostFacts {
    let uname = rustix::system::uname();
    let machine = AvailableResources::read();
    // A directory that does not exist yet will be on its parent's disk.
    let disk = data_directory.ancestors().find_map(|directory| rustix::fs::statvfs(directory).ok());
    let own_available = disk.map_or(Memory(0), |disk| Memory(disk.f_bavail.saturating_mul(disk.f_frsize)));
    let engine_available = disks.iter().filter(|disk| disk.has_containers).map(|disk| disk.available);
    HostFacts {
        cluster_version_max: crate::update::reported_cluster_version(),
        host_name: uname.nodename().to_string_lossy().into_owned(),
        architecture: image_architecture(std::env::consts::ARCH).to_owned(),
        kernel: uname.release().to_string_lossy().into_owned(),
        cpu: machine.cpu,
        memory: machine.memory,
        memory_available: machine.memory_available,
        disk_available: engine_available.fold(own_available, Memory::min),
        disks,
        ..HostFacts::default()
    }
}

/// The CPU and memory available to this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AvailableResources {
    pub cpu: Cpu,
    pub memory: Memory,
    pub memory_available: Memory,
}

impl AvailableResources {
    /// Reads the current values.
    pub fn read() -> AvailableResources {
        let read = |path: &Path| fs::read_to_string(path).ok();
        let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
        AvailableResources::new(&meminfo, allowed_cpu_count(), own_cgroups().limits(read))
    }

    fn new(meminfo: &str, processors: usize, limits: Limits) -> AvailableResources {
        let processors = Cpu(u32::try_from(processors).unwrap_or(u32::MAX).saturating_mul(1000));
        AvailableResources {
            cpu: limits.cpu.map_or(processors, |limit| limit.min(processors)),
            memory: effective_memory(memory_field(meminfo, "MemTotal"), limits.memory),
            memory_available: effective_memory(memory_field(meminfo, "MemAvailable"), limits.memory_available),
        }
    }

    /// How many threads can run concurrently. A fractional CPU counts as one.
    pub fn threads(&self) -> NonZero<usize> {
        NonZero::new(self.cpu.0.div_ceil(1000) as usize).unwrap_or(NonZero::<usize>::MIN)
    }
}

/// The cgroups of this process. They do not change while it runs, but their limits can. If they cannot be read, for
/// example for lack of file descriptors, there are none, and the next call tries again.
pub(crate) fn own_cgroups() -> Cow<'static, Cgroups> {
    static GROUPS: OnceLock<Cgroups> = OnceLock::new();
    if let Some(groups) = GROUPS.get() {
        return Cow::Borrowed(groups);
    }

    match Cgroups::of_process("self") {
        Ok(groups) => Cow::Borrowed(GROUPS.get_or_init(|| groups)),
        Err(_) => Cow::Owned(Cgroups::default()),
    }
}

/// The smaller of the machine's amount and the cgroup's, or zero if neither is known.
fn effective_memory(machine: Option<Memory>, cgroup: Option<Memory>) -> Memory {
    match (machine, cgroup) {
        (Some(machine), Some(cgroup)) => machine.min(cgroup),
        (machine, cgroup) => machine.or(cgroup).unwrap_or_default(),
    }
}

/// The number of CPUs that this process may run on. The affinity mask reflects both cgroup CPU sets and `taskset`.
fn allowed_cpu_count() -> usize {
    match rustix::thread::sched_getaffinity(None) {
        Ok(set) => set.count() as usize,
        // There are more CPUs than the mask can represent.
        Err(_) => std::thread::available_parallelism().map_or(1, NonZero::get),
    }
}

/// Maps Rust's architecture names to Go's, which images use.
pub(crate) fn image_architecture(name: &str) -> &str {
    match name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

/// A field of `/proc/meminfo`: `MemTotal:       24684084 kB`.
fn memory_field(text: &str, name: &str) -> Option<Memory> {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    let (number, unit) = line.trim().split_once(' ').unwrap_or((line.trim(), ""));
    let number: u64 = number.parse().ok()?;
    match unit {
        // The kernel means KiB.
        "kB" => number.checked_mul(1024).map(Memory),
        "" => Some(Memory(number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn memory_is_read_as_the_kernel_writes_it() {
        let text = "MemTotal:       24684084 kB\nMemFree:        16000000 kB\nMemAvailable:   22000000 kB\nHugePages_Total:       3\n";
        assert_eq!(memory_field(text, "MemTotal"), Some(Memory(24_684_084 << 10)));
        assert_eq!(memory_field(text, "MemAvailable"), Some(Memory(22_000_000 << 10)));
        assert_eq!(memory_field(text, "HugePages_Total"), Some(Memory(3)));
        assert_eq!(memory_field(text, "Mem"), None);
        assert_eq!(memory_field("", "MemTotal"), None);
    }

    /// The total and available memory in MiB, and the CPU in thousandths, of a machine with these cgroup limits.
    fn effective_resources(
        meminfo: &str,
        memory: Option<u64>,
        available: Option<u64>,
        cpu: Option<u32>,
    ) -> (u64, u64, u32) {
        let limits = Limits { memory: memory.map(Memory), memory_available: available.map(Memory), cpu: cpu.map(Cpu) };
        let AvailableResources { cpu, memory, memory_available } = AvailableResources::new(meminfo, 4, limits);
        (memory.0 >> 20, memory_available.0 >> 20, cpu.0)
    }

    #[test]
    fn cgroup_limits_reduce_the_resources_and_never_increase_them() {
        let text = "MemTotal: 1048576 kB\nMemAvailable: 524288 kB\n";
        assert_eq!(effective_resources(text, None, None, None), (1024, 512, 4000));
        assert_eq!(effective_resources(text, Some(256 << 20), Some(100 << 20), Some(1500)), (256, 100, 1500));
        assert_eq!(effective_resources(text, Some(1 << 40), Some(1 << 40), Some(64_000)), (1024, 512, 4000));
        let threads =
            |cpu| AvailableResources { cpu: Cpu(cpu), memory: Memory(0), memory_available: Memory(0) }.threads().get();
        assert_eq!([0, 1, 500, 1000, 1001, 1500, 4000].map(threads), [1, 1, 1, 1, 2, 2, 4]);
    }

    #[test]
    fn every_fact_of_this_host_is_read() {
        let host = read_host_facts(Path::new("/nonexistent/data"), Vec::new());
        assert!(!host.host_name.is_empty() && !host.kernel.is_empty() && !host.architecture.is_empty());
        assert!(host.cpu.0 > 0);
        assert!(host.memory_available.0 > 0 && host.memory > host.memory_available);
        assert!(host.disk_available.0 > 0);
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_text_does_not_panic(text in "(MemTotal)?:?[ 0-9kMB\n]{0,60}|\\PC*") {
            let _ = memory_field(&text, "MemTotal");
        }
    }
}
