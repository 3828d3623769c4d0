//! Reads the kernel's cumulative counters of CPU time and waiting, for the machine or for the node's own cgroups.

use std::path::Path;

use orca_model::report::load::PressureResource;

use crate::host::facts::cgroup::{NodeScope, ResourceGroup, parse_counter};

/// `/proc/stat` counts in hundredths of a second on every supported architecture.
const TICK_MICROS: u64 = 10_000;

/// A counter that cannot be read is absent.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(super) struct Counters {
    /// Identifies the cgroups of the CPU and memory counters.
    pub scope_depths: [Option<usize>; 2],
    pub cpu_micros: Option<u64>,
    /// The time in which tasks waited for CPU, memory and I/O.
    pub stall_micros: [Option<u64>; 3],
    pub cpu_periods: Option<u64>,
    pub throttled_periods: Option<u64>,
    pub load_average: Option<f64>,
    pub major_faults: Option<u64>,
    pub io_wait_micros: Option<u64>,
}

impl Counters {
    /// `read` returns the text of a file.
    pub fn read(scope: &NodeScope, read: impl Fn(&Path) -> Option<String>) -> Counters {
        let groups = [&scope.cpu, &scope.memory, &scope.io];
        let stall_micros =
            std::array::from_fn(|index| read_stall(groups[index].as_ref(), PressureResource::ALL[index], &read));
        let scope_depths = [&scope.cpu, &scope.memory].map(|group| group.as_ref().map(|group| group.depth));
        let mut counters = Counters { scope_depths, stall_micros, ..Counters::default() };

        let times = read(Path::new("/proc/stat")).and_then(|text| parse_cpu_times(&text));
        counters.io_wait_micros = times.filter(|_| scope.io.is_none()).map(|times| times.io_wait);
        match &scope.cpu {
            Some(group) => counters.read_group_cpu(group, &read),
            None => counters.cpu_micros = times.map(|times| times.busy),
        }

        if stall_micros[0].is_none() {
            let text = read(Path::new("/proc/loadavg")).unwrap_or_default();
            counters.load_average = text.split(' ').next().and_then(|average| average.parse().ok());
        }
        if stall_micros[1].is_none() {
            counters.major_faults = read_major_faults(scope.memory.as_ref(), &read);
        }
        counters
    }

    fn read_group_cpu(&mut self, group: &ResourceGroup, read: impl Fn(&Path) -> Option<String>) {
        let [v1, unified] = [&group.v1, &group.unified]
            .map(|directory| read_in(directory.as_deref(), "cpu.stat", &read).unwrap_or_default());
        let nanos = read_in(group.v1_accounting.as_deref(), "cpuacct.usage", &read);
        let nanos = nanos.and_then(|text| text.trim().parse::<u64>().ok());

        self.cpu_micros = nanos.map(|nanos| nanos / 1_000).or_else(|| parse_counter(&unified, "usage_usec"));
        [self.cpu_periods, self.throttled_periods] = ["nr_periods", "nr_throttled"]
            .map(|name| parse_counter(&v1, name).or_else(|| parse_counter(&unified, name)));
    }
}

/// Microseconds, summed over all CPUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CpuTimes {
    busy: u64,
    io_wait: u64,
}

fn read_stall(
    group: Option<&ResourceGroup>,
    resource: PressureResource,
    read: impl Fn(&Path) -> Option<String>,
) -> Option<u64> {
    let text = match group {
        Some(group) => read_in(group.unified.as_deref(), &format!("{}.pressure", resource.key()), read)?,
        None => read(&Path::new("/proc/pressure").join(resource.key()))?,
    };
    parse_stall_micros(&text)
}

fn read_major_faults(group: Option<&ResourceGroup>, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    match group {
        Some(ResourceGroup { v1: Some(directory), .. }) => {
            parse_counter(&read(&directory.join("memory.stat"))?, "total_pgmajfault")
        }
        Some(group) => parse_counter(&read_in(group.unified.as_deref(), "memory.stat", read)?, "pgmajfault"),
        None => parse_counter(&read(Path::new("/proc/vmstat"))?, "pgmajfault"),
    }
}

fn read_in(directory: Option<&Path>, file: &str, read: impl Fn(&Path) -> Option<String>) -> Option<String> {
    read(&directory?.join(file))
}

/// The total of the line `some avg10=0.12 avg60=0.05 avg300=0.01 total=4711`.
fn parse_stall_micros(text: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix("some "))?;
    line.split(' ').find_map(|field| field.strip_prefix("total="))?.parse().ok()
}

/// Time that the hypervisor gave to other guests counts as busy, because the node could not use it.
fn parse_cpu_times(stat: &str) -> Option<CpuTimes> {
    let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
    let ticks: Vec<u64> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
    let [user, nice, system, _idle, io_wait, interrupts, soft_interrupts, steal] = *ticks.first_chunk::<8>()?;

    let busy = [user, nice, system, interrupts, soft_interrupts, steal].into_iter().fold(0, u64::saturating_add);
    Some(CpuTimes { busy: busy.saturating_mul(TICK_MICROS), io_wait: io_wait.saturating_mul(TICK_MICROS) })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::host::facts::cgroup::Cgroups;

    const V2: &str = "1 0 0:1 / /cg rw - cgroup2 cgroup2 rw\n";
    const V1: &str = "1 0 0:1 / /cg/cpu rw - cgroup cgroup rw,cpu\n\
        2 0 0:2 / /cg/cpuacct rw - cgroup cgroup rw,cpuacct\n\
        3 0 0:3 / /cg/memory rw - cgroup cgroup rw,memory\n";
    const MACHINE: &[(&str, &str)] = &[
        ("/proc/stat", "cpu  1 2 3 900 40 4 5 6 70 0\ncpu0 1 2 3 900 40 4 5 6 70 0\n"),
        ("/proc/pressure/cpu", "some avg10=0.10 avg60=0.20 avg300=0.30 total=11\nfull avg10=0.00 total=1\n"),
        ("/proc/pressure/memory", "some avg10=0.00 total=12\n"),
        ("/proc/pressure/io", "some avg10=0.00 total=13\n"),
        ("/proc/loadavg", "3.50 2.00 1.00 4/200 999\n"),
        ("/proc/vmstat", "pgfault 900\npgmajfault 14\n"),
    ];

    fn counters(cgroups: &str, mounts: &str, files: &[(&str, &str)]) -> Counters {
        let files = [MACHINE, files].concat();
        let scope = Cgroups::parse(cgroups, mounts).node_scope(|path| find(&files, path));
        Counters::read(&scope, |path| find(&files, path))
    }

    fn find(files: &[(&str, &str)], path: &Path) -> Option<String> {
        files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| (*text).to_owned())
    }

    #[test]
    fn a_service_without_limits_reports_the_machine() {
        let files = [
            ("/cg/orca.service/cgroup.type", "domain"),
            ("/cg/orca.service/cpu.max", "max 100000"),
            ("/cg/orca.service/cpu.stat", "usage_usec 7\n"),
        ];
        let actual = counters("0::/orca.service\n", V2, &files);
        assert_eq!((actual.cpu_micros, actual.stall_micros), (Some(210_000), [Some(11), Some(12), Some(13)]));

        let root = [("/cg/cpu/tasks", "1"), ("/cg/cpu/release_agent", "\n"), ("/cg/cpu/cpu.shares", "1024")];
        assert_eq!(counters("3:cpu:/\n2:cpuacct:/\n1:memory:/\n", V1, &root).cpu_micros, Some(210_000));
    }

    #[test]
    fn a_container_reports_its_own_share() {
        let files = [
            ("/cg/cgroup.type", "domain"),
            ("/cg/cpu.stat", "usage_usec 7\n"),
            ("/cg/cpu.pressure", "some total=1\n"),
            ("/cg/memory.pressure", "some total=2\n"),
            ("/cg/io.pressure", "some total=3\n"),
        ];
        let actual = counters("0::/orca.service\n", V2, &files);
        assert_eq!((actual.cpu_micros, actual.stall_micros), (Some(7), [Some(1), Some(2), Some(3)]));
    }

    #[test]
    fn a_container_on_version_1_does_not_report_the_pressure_of_the_machine() {
        let files = [
            ("/cg/cpu/cpu.shares", "1024"),
            ("/cg/cpu/cpu.stat", "nr_periods 10\nnr_throttled 4\n"),
            ("/cg/cpuacct/cpuacct.usage", "7000\n"),
            ("/cg/memory/memory.stat", "pgmajfault 1\ntotal_pgmajfault 5\n"),
        ];
        let expected = Counters {
            scope_depths: [Some(0); 2],
            cpu_micros: Some(7),
            cpu_periods: Some(10),
            throttled_periods: Some(4),
            load_average: Some(3.5),
            major_faults: Some(5),
            ..Counters::default()
        };
        assert_eq!(counters("3:cpu:/a\n2:cpuacct:/\n1:memory:/a\n", V1, &files), expected);
    }

    #[test]
    fn a_limited_resource_is_measured_in_the_cgroup_that_has_the_limit() {
        let files = [
            ("/cg/a/b/cpu.max", "400000 100000"),
            ("/cg/a/cpu.max", "50000 100000"),
            ("/cg/a/cpu.stat", "usage_usec 7\n"),
            ("/cg/a/cpu.pressure", "some total=1\n"),
            ("/cg/a/b/memory.max", "1048576"),
            ("/cg/a/b/memory.pressure", "some total=2\n"),
        ];
        let actual = counters("0::/a/b\n", V2, &files);
        assert_eq!((actual.cpu_micros, actual.stall_micros), (Some(7), [Some(1), Some(2), Some(13)]));
    }

    #[test]
    fn a_kernel_without_stall_information_provides_the_inputs_of_the_estimates() {
        let actual = Counters::read(&NodeScope::default(), |path| {
            find(MACHINE, path).filter(|_| !path.starts_with("/proc/pressure"))
        });
        assert_eq!(actual.stall_micros, [None; 3]);
        assert_eq!(
            (actual.load_average, actual.major_faults, actual.io_wait_micros),
            (Some(3.5), Some(14), Some(400_000))
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parsed_cpu_times_never_overflow(ticks in prop::collection::vec(any::<u64>(), 0..12), rest in "\\PC{0,20}") {
            let fields: Vec<_> = ticks.iter().map(u64::to_string).collect();
            let text = format!("cpu  {}\n{rest}", fields.join(" "));
            prop_assert_eq!(parse_cpu_times(&text).is_some(), ticks.len() >= 8);
        }

        #[test]
        fn the_stall_time_comes_from_the_line_of_some_tasks(total in any::<u64>(), rest in "\\PC{0,20}") {
            prop_assert_eq!(parse_stall_micros(&format!("full total=1{rest}\nsome avg10=1 total={total}\n")), Some(total));
        }
    }
}
