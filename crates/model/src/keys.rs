//! The names of settings as a fix shows them. A fix must name what its reader can find in the file that defines the
//! service, which is a `[[service]]`, a `[[job]]` or a Compose file.

mod compose;

use crate::id::ServiceName;
use crate::state::State;

/// The names of keys and tables in one kind of definition.
#[derive(Debug)]
pub struct Keys {
    pub memory: &'static str,
    pub cpu: &'static str,
    pub gpu: &'static str,
    pub resources: &'static str,
    pub node: &'static str,
    pub labels: &'static str,
    pub placement: &'static str,
    pub credentials: &'static str,
    pub registry: &'static str,
    pub env: &'static str,
    pub volume: &'static str,
    pub file: &'static str,
    pub ready_timeout: &'static str,
    pub deploy: &'static str,
    pub release: &'static str,
    pub readiness: &'static str,
    pub liveness: &'static str,
    pub autoscale: &'static str,
    pub module: &'static str,
    /// The assignment of the port, without its value.
    pub port_assignment: &'static str,
    /// The next step for a service whose command completes.
    pub completion_fix: &'static str,
}

pub const SERVICE: Keys = Keys {
    memory: "`memory` in [service.resources]",
    cpu: "`cpu` in [service.resources]",
    gpu: "`gpu` in [service.resources]",
    resources: "[service.resources]",
    node: "`node` in [service.placement]",
    labels: "`labels` in [service.placement]",
    placement: "[service.placement]",
    credentials: "`username` and `password` in [service.registry]",
    registry: "[service.registry]",
    env: "[service.env]",
    volume: "[[service.volume]]",
    file: "[[service.file]]",
    ready_timeout: "`ready_timeout_secs` in [service.deploy]",
    deploy: "[service.deploy]",
    release: "[service.release]",
    readiness: "[service.readiness]",
    liveness: "[service.liveness]",
    autoscale: "[service.autoscale]",
    module: "[service.module]",
    port_assignment: "port =",
    completion_fix: "define it as a [[job]], or set `restart = \"on-failure\"`",
};

/// Below a `[[job]]`, a table such as `[service.env]` would change the preceding service.
const JOB: Keys = Keys {
    memory: "`memory` in [job.resources]",
    cpu: "`cpu` in [job.resources]",
    gpu: "`gpu` in [job.resources]",
    resources: "[job.resources]",
    node: "`node` in [job.placement]",
    labels: "`labels` in [job.placement]",
    placement: "[job.placement]",
    credentials: "`username` and `password` in [job.registry]",
    registry: "[job.registry]",
    env: "[job.env]",
    volume: "[[job.volume]]",
    file: "[[job.file]]",
    ..SERVICE
};

impl Keys {
    /// The names in the file from which the service was deployed.
    pub fn of(state: &State, name: &ServiceName) -> &'static Keys {
        if state.projects.get(&name.project).is_some_and(|record| record.services.contains_key(&name.service)) {
            &compose::COMPOSE
        } else if state.services.get(name).is_some_and(|deployed| deployed.spec().job.is_some()) {
            &JOB
        } else {
            &SERVICE
        }
    }
}
