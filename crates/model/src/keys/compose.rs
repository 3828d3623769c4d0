//! The names of settings in a Compose file. Those that Compose lacks are in the `x-orca` block.

use super::Keys;

pub const COMPOSE: Keys = Keys {
    memory: "`mem_limit`",
    cpu: "`cpus`",
    gpu: "`gpus`",
    resources: "`mem_limit` or `cpus`",
    node: "`node` in `x-orca.placement`",
    labels: "`labels` in `x-orca.placement`",
    placement: "`x-orca.placement`",
    credentials: "`username` and `password` in `x-orca.registry`",
    registry: "`x-orca.registry`",
    env: "`environment`",
    volume: "`volumes`",
    file: "`secrets` or `configs`",
    ready_timeout: "`x-orca.deploy.ready_timeout_secs`",
    deploy: "`x-orca.deploy`",
    release: "`x-orca.release`",
    readiness: "`x-orca.readiness`",
    liveness: "`x-orca.liveness`",
    autoscale: "`x-orca.autoscale`",
    module: "`x-orca.module`",
    port_assignment: "x-orca.port:",
    completion_fix: "give the service `restart: \"no\"` in the Compose file",
};
