//! Measures the node's [load](orca_model::report::load) from the differences between readings of the kernel's counters.
//!
//! Pressure comes from the kernel's pressure stall information (PSI). Without it, CPU pressure is estimated from
//! throttling and the load average, memory pressure from major page faults, and I/O pressure from the I/O wait time.

mod counters;

use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::time::Duration;

use orca_model::report::load::{NodeLoad, Pressure, SUSTAINED_PERIOD};
use orca_model::resource::Cpu;
use orca_model::time::Timestamp;

use self::counters::Counters;
use super::facts::{AvailableResources, own_cgroups};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const MINUTE: Duration = Duration::from_secs(60);
/// The assumed wait for one major page fault, between those of a local SSD and of a network disk.
const MAJOR_FAULT_SECS: f64 = 0.001;
/// The load average also counts tasks that wait for a disk, so it indicates CPU pressure only above this use.
const SATURATED_PERCENT: u64 = 90;

#[derive(Debug, Default)]
pub struct LoadSampler {
    previous: Option<(Timestamp, Counters)>,
    /// The newest samples that cover the [`SUSTAINED_PERIOD`], newest first.
    samples: VecDeque<Sample>,
    load: Option<NodeLoad>,
}

/// The load between two readings.
#[derive(Debug, Clone, Copy)]
struct Sample {
    duration: Duration,
    cpu: Cpu,
    /// The share of the time in which tasks waited for CPU, memory and I/O.
    stalls: [Option<f64>; 3],
}

impl LoadSampler {
    /// The latest load, which is measured again if that is due. `None` until the second reading.
    pub fn poll(&mut self, now: Timestamp) -> Option<NodeLoad> {
        if self.previous.as_ref().is_none_or(|(at, _)| now.since(*at) >= SAMPLE_INTERVAL) {
            let counters = Counters::read(&own_cgroups().node_scope(read_file), read_file);
            self.record(now, counters, AvailableResources::read().cpu);
        }
        self.load
    }

    fn record(&mut self, now: Timestamp, counters: Counters, capacity: Cpu) {
        let Some((at, before)) = self.previous.replace((now, counters)) else { return };
        let Some(sample) = Sample::between(&before, &counters, now.since(at), capacity) else {
            self.samples.clear();
            self.load = None;
            return;
        };

        self.samples.push_front(sample);
        self.samples.truncate((SUSTAINED_PERIOD.as_secs() / SAMPLE_INTERVAL.as_secs()) as usize);

        let [cpu_pressure, memory_pressure, io_pressure] =
            std::array::from_fn(|resource| self.pressure(resource, counters.stall_micros[resource].is_none()));
        let minute_cpu = self.average(MINUTE, |sample| Some(f64::from(sample.cpu.0)));
        let minute_cpu = minute_cpu.map(|millis| Cpu(millis.round() as u32));
        self.load = Some(NodeLoad { cpu: sample.cpu, minute_cpu, cpu_pressure, memory_pressure, io_pressure });
    }

    fn pressure(&self, resource: usize, is_estimate: bool) -> Option<Pressure> {
        let [minute_percent, sustained_percent] = [MINUTE, SUSTAINED_PERIOD]
            .map(|period| self.average(period, |sample| sample.stalls[resource]).map(percent));
        let latest = self.samples.front()?.stalls[resource]?;

        Some(Pressure { percent: percent(latest), minute_percent, sustained_percent, is_estimate })
    }

    /// The average over the newest samples that cover `period`, or `None` if a part of it was not measured.
    fn average(&self, period: Duration, value: impl Fn(&Sample) -> Option<f64>) -> Option<f64> {
        let mut covered = Duration::ZERO;
        let mut sum = 0.0;
        for sample in &self.samples {
            covered += sample.duration;
            sum += value(sample)? * sample.duration.as_secs_f64();
            if covered >= period {
                return Some(sum / covered.as_secs_f64());
            }
        }
        None
    }
}

impl Sample {
    /// `None` if the CPU time is unknown, or if the readings are from different cgroups because a limit has changed.
    fn between(before: &Counters, after: &Counters, duration: Duration, capacity: Cpu) -> Option<Sample> {
        if before.scope_depths != after.scope_depths {
            return None;
        }

        let micros = duration.as_secs_f64() * 1e6;
        let cores = increase(before.cpu_micros, after.cpu_micros)? / micros;
        let cpu = Cpu((cores * 1000.0).round() as u32).min(capacity);

        let estimates = [
            estimate_cpu_stall(before, after, cpu, capacity),
            increase(before.major_faults, after.major_faults).map(|faults| faults * MAJOR_FAULT_SECS * 1e6 / micros),
            increase(before.io_wait_micros, after.io_wait_micros).map(|waited| waited / micros),
        ];
        let stalls = std::array::from_fn(|resource| {
            let measured = increase(before.stall_micros[resource], after.stall_micros[resource]);
            measured.map(|stalled| stalled / micros).or(estimates[resource]).map(|share| share.min(1.0))
        });
        Some(Sample { duration, cpu, stalls })
    }
}

/// The greater of the share of throttled scheduler periods and the share of runnable tasks that have no CPU.
fn estimate_cpu_stall(before: &Counters, after: &Counters, cpu: Cpu, capacity: Cpu) -> Option<f64> {
    let periods = increase(before.cpu_periods, after.cpu_periods).filter(|periods| *periods > 0.0);
    let throttled = increase(before.throttled_periods, after.throttled_periods);
    let throttled_share = throttled.zip(periods).map(|(throttled, periods)| throttled / periods);

    let cores = f64::from(capacity.0) / 1000.0;
    let is_saturated = cpu.percent_of(capacity) >= SATURATED_PERCENT;
    let waiting_share =
        after.load_average.map(|runnable| if is_saturated && runnable > cores { 1.0 - cores / runnable } else { 0.0 });

    throttled_share.into_iter().chain(waiting_share).reduce(f64::max)
}

/// The I/O wait time can decrease, which counts as no increase.
fn increase(before: Option<u64>, after: Option<u64>) -> Option<f64> {
    Some(after?.saturating_sub(before?) as f64)
}

fn percent(share: f64) -> u8 {
    (share * 100.0).round() as u8
}

fn read_file(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node with two cores.
    #[derive(Default)]
    struct Node {
        sampler: LoadSampler,
        counters: Counters,
        now: Timestamp,
    }

    impl Node {
        fn start(counters: Counters) -> Node {
            let mut node = Node { counters: Counters { cpu_micros: Some(0), ..counters }, ..Node::default() };
            node.sampler.record(node.now, node.counters, Cpu(2_000));
            assert_eq!(node.sampler.load, None);
            node
        }

        fn run(&mut self, samples: u32, change: impl Fn(&mut Counters)) -> Option<NodeLoad> {
            for _ in 0..samples {
                self.now = self.now + SAMPLE_INTERVAL;
                change(&mut self.counters);
                self.sampler.record(self.now, self.counters, Cpu(2_000));
            }
            self.sampler.load
        }
    }

    fn add(counter: &mut Option<u64>, amount: u64) {
        *counter = counter.map(|value| value + amount);
    }

    fn overload(counters: &mut Counters) {
        add(&mut counters.cpu_micros, 19_000_000);
        add(&mut counters.stall_micros[0], 6_000_000);
    }

    fn cpu_pressures(load: Option<NodeLoad>) -> (u8, Option<u8>, Option<u8>) {
        let pressure = load.unwrap().cpu_pressure.unwrap();
        (pressure.percent, pressure.minute_percent, pressure.sustained_percent)
    }

    #[test]
    fn an_average_is_reported_only_when_its_whole_period_was_measured() {
        let mut node = Node::start(Counters { stall_micros: [Some(500_000_000); 3], ..Counters::default() });
        assert_eq!(cpu_pressures(node.run(5, overload)), (60, None, None));
        assert_eq!(cpu_pressures(node.run(84, overload)), (60, Some(60), None));
        assert_eq!(cpu_pressures(node.run(1, overload)), (60, Some(60), Some(60)));

        let load = node.run(3, |_| {});
        assert_eq!(cpu_pressures(load), (0, Some(30), Some(58)));
        let load = load.unwrap();
        assert_eq!((load.cpu, load.minute_cpu), (Cpu(0), Some(Cpu(950))));
        assert_eq!((load.pressure_summary().as_str(), node.sampler.samples.len()), ("0/0/0%", 90));
    }

    #[test]
    fn pressure_is_estimated_without_stall_information() {
        let mut node = Node::start(Counters {
            load_average: Some(8.0),
            major_faults: Some(0),
            io_wait_micros: Some(0),
            ..Counters::default()
        });
        assert_eq!(node.run(1, overload).unwrap().pressure_summary(), "~75/0/0%");

        // The same load average with idle CPUs comes from tasks that wait for the disk.
        let load = node.run(1, |counters| {
            add(&mut counters.major_faults, 2_000);
            add(&mut counters.io_wait_micros, 30_000_000);
        });
        assert_eq!(load.unwrap().pressure_summary(), "~0/20/100%");

        let mut node =
            Node::start(Counters { cpu_periods: Some(0), throttled_periods: Some(0), ..Counters::default() });
        let load = node.run(1, |counters| {
            add(&mut counters.cpu_periods, 100);
            add(&mut counters.throttled_periods, 40);
        });
        assert_eq!(load.unwrap().pressure_summary(), "~40/-/-%");
    }

    #[test]
    fn counters_of_different_cgroups_are_not_compared() {
        let mut node = Node::start(Counters::default());
        assert_eq!(node.run(6, overload).unwrap().minute_cpu, Some(Cpu(1_900)));
        assert_eq!(node.run(1, |counters| counters.scope_depths[0] = Some(1)), None);
        assert_eq!(node.run(1, overload).map(|load| (load.cpu, load.minute_cpu)), Some((Cpu(1_900), None)));
    }

    #[test]
    fn the_load_of_this_host_is_read_once_per_interval() {
        let mut sampler = LoadSampler::default();
        assert_eq!([0, 9_999].map(|millis| sampler.poll(Timestamp(millis))), [None, None]);
        assert!(sampler.poll(Timestamp(10_000)).is_some_and(|load| load.cpu_pressure.is_some()));
    }
}
