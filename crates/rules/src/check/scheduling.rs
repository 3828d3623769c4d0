//! Validation of GPU requests, the placement strategy and autoscaling.

use std::time::Duration;

use orca_model::autoscale::Autoscale;
use orca_model::resource::{GpuRequest, Resources};
use orca_model::spec::{PlacementStrategy, Service};

use super::{CPU_MAX, DURATION_MAX, GPUS_MAX, KeyPath, Kind, REPLICAS_MAX, ROUTE_KEYS, SpecValidator};

/// The highest CPU target, in percent of `resources.cpu`. A replica cannot exceed that limit, so with a higher target
/// its load could never rise far enough above the target to trigger a scale-up.
const LIMITED_CPU_TARGET_MAX: u32 = 90;

impl SpecValidator {
    pub(super) fn check_gpu(&mut self, service: &Service, request: GpuRequest) {
        let GpuRequest { count, vendor: _, vram_min: _ } = request;
        if service.is_module() {
            self.add("resources.gpu", "a module cannot use a GPU")
                .point_at_key()
                .with_hint("remove it, or run the service as a container")
                .related_to(&["module"]);
        } else if !(1..=GPUS_MAX).contains(&count) {
            self.push("resources.gpu.count", format!("{count} is out of range: 1 to {GPUS_MAX}"));
        }
    }

    pub(super) fn check_placement_strategy(&mut self, service: &Service) {
        if service.placement.strategy == PlacementStrategy::Binpack && service.resources == Resources::default() {
            self.add("placement.strategy", "\"binpack\" needs a reservation, or one node would get every replica")
                .with_hint("set `memory`, `cpu` or `gpu` in `resources`")
                .related_to(&["resources"]);
        }
    }

    pub(super) fn check_autoscale(&mut self, service: &Service, autoscale: &Autoscale) {
        let Autoscale { min, max, cpu, requests_per_second, scale_up_after, scale_down_after } = *autoscale;
        let uses_host_port = service.host.network && service.port.is_some();
        let allows_only_one_replica = service.single_writer_volume().is_some() || uses_host_port;

        if !(1..=REPLICAS_MAX).contains(&min) {
            self.push("autoscale.min", format!("{min} is out of range: 1 to {REPLICAS_MAX}"));
        } else if !(min..=REPLICAS_MAX).contains(&max) {
            self.push("autoscale.max", format!("{max} is out of range: {min} to {REPLICAS_MAX}"));
        } else if service.replicas != min {
            self.push("replicas", "with `autoscale`, `replicas` must equal `autoscale.min`".to_owned());
        } else if max > 1 && allows_only_one_replica {
            self.add("autoscale.max", format!("{max} replicas cannot share a volume or a port on the host network"))
                .with_hint("remove `autoscale`, or keep the data in a separate service")
                .related_to(&["volume", "network"]);
        }

        self.check_duration(KeyPath::of("autoscale.scale_up_after_secs"), scale_up_after, Duration::ZERO, DURATION_MAX);
        self.check_duration(
            KeyPath::of("autoscale.scale_down_after_secs"),
            scale_down_after,
            Duration::ZERO,
            DURATION_MAX,
        );
        if let Some(percent) = cpu {
            self.check_cpu_target(service, percent);
        }

        match requests_per_second {
            None if cpu.is_none() => {
                self.add("autoscale", "`autoscale` has no target")
                    .point_at_key()
                    .with_kind(Kind::Missing)
                    .with_hint("add `cpu = 70` or `requests_per_second = 100`");
            }
            Some(0) => self.push("autoscale.requests_per_second", "the target must be at least 1".to_owned()),
            Some(_) if service.routes.is_empty() => {
                self.add("autoscale.requests_per_second", "no requests are routed to this service")
                    .with_hint("give it a `domain` or `routes`, or scale on `cpu`")
                    .related_to(&ROUTE_KEYS);
            }
            Some(_) | None => {}
        }
    }

    fn check_cpu_target(&mut self, service: &Service, percent: u32) {
        // The target is a percentage of the service's CPU limit or, without a limit, of one CPU. `CPU_MAX` is in
        // thousandths of a CPU, so a tenth of it is in percent.
        let (max, base) = match service.resources.cpu {
            Some(_) => (LIMITED_CPU_TARGET_MAX, "`resources.cpu`"),
            None => (CPU_MAX.0 / 10, "one CPU"),
        };
        if service.is_module() {
            self.add("autoscale.cpu", "a module cannot be scaled by its CPU use")
                .with_hint("scale on `requests_per_second`")
                .related_to(&["module"]);
        } else if !(1..=max).contains(&percent) {
            self.push("autoscale.cpu", format!("{percent} is out of range: 1 to {max} percent of {base}"));
        }
    }
}
