//! Measures the memory and CPU usage of replicas. CPU usage is the difference between two samples, so the first sample
//! has none.

use std::time::Duration;

use bollard::models::ContainerStatsResponse;
use bollard::query_parameters::{ListContainersOptionsBuilder, StatsOptionsBuilder};
use futures_util::{StreamExt as _, stream};
use orca_model::collections::SortedMap;
use orca_model::id::ReplicaId;
use orca_model::report::replica::{Cause, ReplicaUsage};
use orca_model::resource::{Cpu, Memory};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::docker::{Containers, Docker, LABEL_CLUSTER, LABEL_REPLICA};

/// The number of containers queried concurrently; each query makes the engine walk a control group.
const CONCURRENT_REQUESTS: usize = 8;
/// The timeout for sampling all containers; later responses are discarded.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The resource usage of replicas, sampled periodically until this is dropped.
#[derive(Debug)]
pub struct Measurements {
    receiver: mpsc::Receiver<SortedMap<ReplicaId, ReplicaUsage>>,
    task: JoinHandle<()>,
}

/// The task behind [`Measurements`]. It keeps each replica's previous sample to compute the CPU usage.
struct Sampler {
    docker: Docker,
    previous: SortedMap<ReplicaId, Sample>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Sample {
    memory: u64,
    /// Nanoseconds of CPU time since the container's start.
    cpu: u64,
    /// The sample time, in nanoseconds since the Unix epoch.
    at: i128,
}

impl Containers<'_> {
    /// Samples immediately and then at this interval, without overlap. Unreadable containers are omitted.
    pub fn measure(self, period: Duration) -> Measurements {
        let (sender, receiver) = mpsc::channel(1);
        let sampler = Sampler { docker: self.docker.clone(), previous: SortedMap::new() };
        Measurements { receiver, task: orca_task::spawn(sampler.run(period, sender)) }
    }
}

impl Measurements {
    /// Waits for the next sample of each running replica's usage. Cancel-safe.
    pub async fn next(&mut self) -> SortedMap<ReplicaId, ReplicaUsage> {
        match self.receiver.recv().await {
            Some(usage) => usage,
            // The task exits only by panicking, so no more samples will arrive.
            None => std::future::pending().await,
        }
    }
}

impl Drop for Measurements {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Sampler {
    async fn run(mut self, period: Duration, sender: mpsc::Sender<SortedMap<ReplicaId, ReplicaUsage>>) {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            // A round that times out or fails is skipped.
            let Ok(result) = timeout(SAMPLE_TIMEOUT, self.read()).await else { continue };
            let Ok(usage) = result else { continue };
            if sender.send(usage).await.is_err() {
                return;
            }
        }
    }

    async fn read(&mut self) -> Result<SortedMap<ReplicaId, ReplicaUsage>, Cause> {
        let filters = std::collections::HashMap::from([
            ("label", vec![format!("{LABEL_CLUSTER}={}", self.docker.config().cluster)]),
            ("status", vec!["running".to_owned()]),
        ]);
        let options = ListContainersOptionsBuilder::default().filters(&filters).build();
        let client = self.docker.client()?;
        let running = client.list_containers(Some(options)).await.map_err(|error| self.docker.cause(error))?;
        let running = running.into_iter().filter_map(|container| {
            let replica = container.labels?.get(LABEL_REPLICA)?.parse().ok()?;
            Some((replica, container.id?))
        });

        let client = &client;
        // No async closures: with them, rustc 1.95 panics when it compiles this incrementally.
        let samples = stream::iter(running).map(|(replica, id): (ReplicaId, String)| async move {
            let options = StatsOptionsBuilder::default().stream(false).one_shot(true).build();
            let response = std::pin::pin!(client.stats(&id, Some(options))).next().await;
            // A container that has just exited has no statistics.
            let Some(Ok(response)) = response else { return None };
            Some((replica, Sample::from_response(&response)?))
        });
        let samples: Vec<Option<(ReplicaId, Sample)>> = samples.buffer_unordered(CONCURRENT_REQUESTS).collect().await;
        let samples: SortedMap<ReplicaId, Sample> = samples.into_iter().flatten().collect();

        let usage =
            samples.iter().map(|(replica, sample)| (*replica, sample.usage(self.previous.get(replica)))).collect();
        self.previous = samples;
        Ok(usage)
    }
}

impl Sample {
    fn from_response(response: &ContainerStatsResponse) -> Option<Sample> {
        let memory = response.memory_stats.as_ref()?;
        // Inactive file pages are reclaimed before an OOM kill, and `docker stats` excludes them too. Their name
        // differs between cgroup v1 and v2.
        let stats = memory.stats.as_ref();
        let inactive = stats.and_then(|stats| stats.get("total_inactive_file").or_else(|| stats.get("inactive_file")));
        let at: jiff::Timestamp = response.read.as_deref()?.parse().ok()?;

        Some(Sample {
            memory: memory.usage?.saturating_sub(inactive.copied().unwrap_or_default()),
            cpu: response.cpu_stats.as_ref()?.cpu_usage.as_ref()?.total_usage?,
            at: at.as_nanosecond(),
        })
    }

    /// The usage since `previous`. CPU usage is in thousandths of a core, and zero if it cannot be computed.
    fn usage(&self, previous: Option<&Sample>) -> ReplicaUsage {
        let cpu = previous.and_then(|previous| {
            let elapsed = u64::try_from(self.at - previous.at).ok().filter(|elapsed| *elapsed > 0)?;
            // A decrease means that the container was restarted.
            let used = self.cpu.checked_sub(previous.cpu)?;
            u32::try_from(u128::from(used) * 1000 / u128::from(elapsed)).ok()
        });
        ReplicaUsage { memory: Memory(self.memory), cpu: Cpu(cpu.unwrap_or_default()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(cpu: u64, at: i128) -> Sample {
        Sample { memory: 1, cpu, at }
    }

    /// Checks the usage, in thousandths of a core, of a container that has used 1 s of CPU time at second 4.
    #[track_caller]
    fn check(previous: Option<Sample>, expected: u32) {
        assert_eq!(sample(1_000_000_000, 4_000_000_000).usage(previous.as_ref()).cpu, Cpu(expected));
    }

    #[test]
    fn cpu_usage_is_the_difference_between_two_samples() {
        check(None, 0);
        // 0.5 s of CPU time in 2 s is a quarter of a core.
        check(Some(sample(500_000_000, 2_000_000_000)), 250);
        // A restart, an unchanged clock and a clock that was set back give no usage.
        check(Some(sample(2_000_000_000, 2_000_000_000)), 0);
        check(Some(sample(0, 4_000_000_000)), 0);
        check(Some(sample(0, 5_000_000_000)), 0);
    }
}
