//! Hints for the keys of [another orchestrator's format](super) that could not be rewritten to Orca's. Such a key is
//! refused, and its hint tells the user what to write instead.

use ::toml::de::DeValue;
use orca_rules::check::{KeyPath, KeySegment};

/// The hints by key path, without the indexes of arrays.
const HINTS: [(&str, &str); 32] = [
    (
        "ai.alerts",
        "keep only `enabled = true` and the `webhook` and `slack` channels: the monitor always runs, at a \
         fixed interval; for `email`, add a `[[notify]]` table with `email`, `from` and `smtp`",
    ),
    ("ai.api_key", "it is another name for `key`; keep one of them"),
    (
        "ai.auto_remediate.restart_crashed",
        "remove it: a replica that exits is restarted unless its service sets `restart`",
    ),
    ("ai.auto_remediate.rollback_on_failure", "remove it: a failed rollout is always rolled back"),
    ("ai.auto_remediate.scale_on_pressure", "add `[service.autoscale]` to the services that should scale"),
    (
        "ai.provider",
        "use \"anthropic\", \"litellm\", \"ollama\" or \"openai\", or set only `endpoint` to an \
         OpenAI-compatible API",
    ),
    ("api_tokens", "tokens are not stored in files: run `orca token create NAME --role ROLE`"),
    ("backup.retention_days", "write `keep = { within = \"30d\" }`"),
    (
        "backup.targets",
        "set `repository` to one directory or to \"s3:https://ENDPOINT/BUCKET/PREFIX\", with `region`, \
         `access_key` and `secret_key`",
    ),
    ("cluster.api_port", "ports are options of each node: see `orca server --help`"),
    ("cluster.grpc_port", "remove it: nodes and clients use one port, which is an option of `orca server`"),
    ("cluster.network", "remove it: nodes connect through their own encrypted tunnel, which `[network]` configures"),
    ("network.management_url", "remove it: nodes connect through their own encrypted tunnel"),
    ("network.provider", "remove it: nodes connect through their own encrypted tunnel, which `tunnel` selects"),
    ("network.setup_key", "remove it, and add nodes with `orca node add` or `orca join`"),
    ("node", "nodes are not listed in files: run `orca node add --label KEY=VALUE HOST`; their GPUs are detected"),
    (
        "observability.alerts",
        "keep only `webhook` here; for `email`, add a `[[notify]]` table with `email`, `from` and `smtp`",
    ),
    ("service.assets", "build the files into an image with a web server, with `build`"),
    ("service.backup.pre_hook", "write one string, or use `before = [\"sh\", \"-c\", \"…\"]` instead"),
    ("service.cmd", "it is another name for `command`; keep one of them"),
    (
        "service.extra_ports",
        "write `expose = [\"2222:22/tcp\"]`; to limit the clients, write `expose = [{ port = \
         \"2222:22/tcp\", from = [\"10.0.0.0/8\"] }]`",
    ),
    ("service.host_port", "it needs a number here and in `port`; or write `expose = [\"8443:443/tcp\"]`"),
    ("service.liveness.port", "a probe uses the service's `port`; for another one, use `exec`"),
    (
        "service.mounts",
        "write \"/HOST:/PATH\" or \"/HOST:/PATH:ro\" for each, or add `[[service.volume]]` tables with \
         `host` and `path`",
    ),
    ("service.placement.requires_gpu", "request one in `[service.resources]`: `gpu = { count = 1 }`"),
    ("service.project", "move it to the top of the file, which has one project"),
    ("service.readiness.port", "a probe uses the service's `port`; for another one, use `exec`"),
    (
        "service.resources.gpu.model",
        "label the nodes that have this model, and select them with `labels` in `[service.placement]`",
    ),
    ("service.restart_policy", "write `restart = \"always\"`, \"on-failure\", \"on-failure:3\" or \"no\""),
    (
        "service.tls_cert",
        "store the file as a secret, and write `tls = { cert = \"${secrets.CERT}\", key = \"${secrets.KEY}\" }`",
    ),
    (
        "service.tls_key",
        "store the file as a secret, and write `tls = { cert = \"${secrets.CERT}\", key = \"${secrets.KEY}\" }`",
    ),
    ("token", "tokens are not stored in files: run `orca token create NAME --role ROLE`"),
];

/// The hint for a key that no reader has requested, if it belongs to the other format.
pub fn find(key_path: &KeyPath, value: &DeValue<'_>) -> Option<&'static str> {
    let keys: Vec<&str> = key_path.steps().iter().filter_map(KeySegment::as_key).collect();
    let path = keys.join(".");

    // Compose also has a key `runtime`. Only these two values identify the other format.
    if path == "service.runtime" && matches!(value.as_str(), Some("wasm" | "container")) {
        return Some("remove it: a service with `module` is a Wasm module, and any other is a container");
    }
    HINTS.into_iter().find(|(known, _)| *known == path).map(|(_, hint)| hint)
}
