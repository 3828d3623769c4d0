//! Every key of the Compose specification and its equivalent in Orca. This is the only such table: the importer takes
//! its notes from it, the TOML reader takes its hints for Compose keys from it, and docs/reference/compose-keys.md is generated from it.

/// The mappings of a Compose file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Section {
    File,
    Include,
    Service,
    Extends,
    Dependency,
    Probe,
    Logging,
    Port,
    Mount,
    EnvFile,
    FileMount,
    ServiceNetwork,
    Build,
    Deploy,
    Resources,
    Limits,
    Reservations,
    Placement,
    RestartPolicy,
    Volume,
    Network,
    Config,
    Secret,
}

/// How Orca supports a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeySupport {
    /// Orca has a key with the same name and meaning.
    Same,
    /// Orca has an equivalent with a different name or syntax.
    Renamed,
    /// The closest equivalent behaves differently.
    Differs,
    /// The key can be omitted without losing anything.
    Unnecessary,
    /// Orca does not support the feature.
    Absent,
}

/// A Compose key and its support in Orca.
#[derive(Debug, Clone, Copy)]
pub struct Key {
    pub name: &'static str,
    pub support: KeySupport,
    /// The equivalent key in service.toml, if there is one.
    pub equivalent: &'static str,
    /// The difference in behaviour, or the reason and a workaround for an unsupported key.
    pub remark: &'static str,
    /// The uses that change where data is stored or what a container can reach if they are dropped. They refuse a new
    /// service until `x-orca` acknowledges the key.
    pub harmful_uses: Option<&'static str>,
    /// The replacement to suggest when the key appears in a service.toml, if the remark is not sufficient.
    hint: Option<&'static str>,
}

impl Key {
    const fn with_hint(self, hint: &'static str) -> Key {
        Key { hint: Some(hint), ..self }
    }

    const fn harmful(self, uses: &'static str) -> Key {
        Key { harmful_uses: Some(uses), ..self }
    }

    /// The hint for this key when it appears in a service.toml and the reader does not accept it.
    pub fn hint(&self) -> Option<String> {
        match (self.hint, self.support) {
            (Some(hint), _) => Some(hint.to_owned()),
            (None, KeySupport::Unnecessary | KeySupport::Absent) => Some(format!("remove it: {}", self.remark)),
            (None, KeySupport::Same | KeySupport::Renamed | KeySupport::Differs) => None,
        }
    }
}

const fn same(name: &'static str) -> Key {
    Key { name, support: KeySupport::Same, equivalent: name, remark: "", harmful_uses: None, hint: None }
}

const fn same_with_remark(name: &'static str, remark: &'static str) -> Key {
    Key { name, support: KeySupport::Same, equivalent: name, remark, harmful_uses: None, hint: None }
}

const fn renamed(name: &'static str, equivalent: &'static str, remark: &'static str) -> Key {
    Key { name, support: KeySupport::Renamed, equivalent, remark, harmful_uses: None, hint: None }
}

const fn differs(name: &'static str, equivalent: &'static str, remark: &'static str) -> Key {
    Key { name, support: KeySupport::Differs, equivalent, remark, harmful_uses: None, hint: None }
}

const fn unnecessary(name: &'static str, remark: &'static str) -> Key {
    Key { name, support: KeySupport::Unnecessary, equivalent: "", remark, harmful_uses: None, hint: None }
}

const fn absent(name: &'static str, remark: &'static str) -> Key {
    Key { name, support: KeySupport::Absent, equivalent: "", remark, harmful_uses: None, hint: None }
}

const fn unsupported_build_key(name: &'static str) -> Key {
    absent(name, BUILD_OPTION_REMARK)
}

impl Section {
    pub const ALL: [Section; 23] = [
        Section::File,
        Section::Include,
        Section::Service,
        Section::Extends,
        Section::Dependency,
        Section::Probe,
        Section::Logging,
        Section::Port,
        Section::Mount,
        Section::EnvFile,
        Section::FileMount,
        Section::ServiceNetwork,
        Section::Build,
        Section::Deploy,
        Section::Resources,
        Section::Limits,
        Section::Reservations,
        Section::Placement,
        Section::RestartPolicy,
        Section::Volume,
        Section::Network,
        Section::Config,
        Section::Secret,
    ];

    pub fn key(self, name: &str) -> Option<&'static Key> {
        self.keys().iter().find(|key| key.name == name)
    }

    pub fn keys(self) -> &'static [Key] {
        match self {
            Section::File => FILE,
            Section::Include => INCLUDE,
            Section::Service => SERVICE,
            Section::Extends => EXTENDS,
            Section::Dependency => DEPENDENCY,
            Section::Probe => PROBE,
            Section::Logging => LOGGING,
            Section::Port => PORT,
            Section::Mount => MOUNT,
            Section::EnvFile => ENV_FILE,
            Section::FileMount => FILE_MOUNT,
            Section::ServiceNetwork => SERVICE_NETWORK,
            Section::Build => BUILD,
            Section::Deploy => DEPLOY,
            Section::Resources => RESOURCES,
            Section::Limits => LIMITS,
            Section::Reservations => RESERVATIONS,
            Section::Placement => PLACEMENT,
            Section::RestartPolicy => RESTART_POLICY,
            Section::Volume => VOLUME,
            Section::Network => NETWORK,
            Section::Config => CONFIG,
            Section::Secret => SECRET,
        }
    }
}

const SHARED_NETWORK_REMARK: &str = "all services of a project share one network and reach each other by name";
const CPU_LIMIT_REMARK: &str = "only the number of CPUs can be limited; set `cpus`";
const MEMORY_LIMIT_REMARK: &str = "only total memory can be limited; set `mem_limit`";
const DOCKER_DEFAULT_REMARK: &str = "containers use the Docker engine's default, which cannot be changed per service";
const DNS_REMARK: &str = "containers use Orca's DNS, which forwards to the host's resolver; configure DNS on the host";
const DEVICES_REMARK: &str = "devices can be mapped only by path; list them in the service's `devices`";
const GPUS_REMARK: &str = "NVIDIA and AMD GPUs only; `all` becomes one GPU, and `device_ids` become a count";
const GPU_HINT: &str = "add `gpu = { count = 1 }` to `[service.resources]`";
const RESERVATION_REMARK: &str = "a reservation is not imported, because Orca would also enforce it as a limit";
const ALIAS_HINT: &str = "services reach each other by name; add other names to `aliases`";
const HOOKS_REMARK: &str =
    "hooks are not supported; use the command instead: `command = [\"sh\", \"-c\", \"prepare && exec serve\"]`";
const MODELS_REMARK: &str = "models are not supported; run the model as a service and pass its address in `env`";
const TERMINAL_REMARK: &str = "standard input stays open, but is no terminal; `orca exec NAME -- sh` opens one";
const UPDATES_REMARK: &str =
    "Orca replaces replicas one at a time and rolls back a failed deploy; configure this in `[service.deploy]`";
const ADDRESSES_REMARK: &str = "addresses and interfaces are assigned automatically; use service names";
const SPREAD_REMARK: &str =
    "replicas are spread across nodes; to spread them by a label, set `placement.spread` in `x-orca`";
const BUILD_OPTION_REMARK: &str =
    "builds do not have this option; if the image needs it, build it yourself and use `orca push`";
const LABELS_REMARK: &str = "Orca does not use this metadata";
const OTHER_PROJECT_REMARK: &str =
    "to reach a service in another project, set `internal = true` on it and use http://NAME.PROJECT";
const PIDS_REMARK: &str = "every container is limited to 4,096 processes; `nproc` in `ulimits` limits those of a user";
const RESTART_REMARK: &str = "without a policy, exit code 0 completes the service, and a failure restarts it";
const VOLUME_DRIVER_REMARK: &str =
    "a volume is a directory on the node's disk; mount other storage on the host and refer to it with `host`";
const NEW_VOLUME_REMARK: &str = "Orca creates its own volume, and the first deploy copies the data into it";
const CPU_HINT: &str = "set the number of CPUs in `[service.resources]`: `cpu = 1.5`";
const MEMORY_HINT: &str = "set `memory = \"512Mi\"` in `[service.resources]`; it is both the limit and the reservation";
const RESOURCES_HINT: &str =
    "set `memory` and `cpu` directly in this table; each is both the limit and the reservation";
const LOG_HINT: &str =
    "`orca logs NAME` shows the output; set its retention with `log = { max_size = \"10Mi\", max_files = 3 }`";
const VOLUME_HINT: &str = "add a `[[service.volume]]` table with `name = \"data\"` and `path = \"/data\"`; for a \
     host directory, use `host = \"/srv/data\"` instead of `name`";
const FILE_HINT: &str = "add a `[[service.file]]` table with `source = \"./app.conf\"` and `path = \"/etc/app.conf\"`";
const NETWORK_HINT: &str = "set `network = \"host\"` to use the host network; otherwise remove it";
const NETWORKS_HINT: &str = "remove it: all services of a project share one network and reach each other by name";
const RESTART_HINT: &str = "set `restart = \"on-failure\"` or `restart = \"no\"` directly under `[[service]]`";
const SURGE_HINT: &str = "set `max_surge`, the number of extra replicas during an update, and `max_unavailable`, \
     the number that may be unavailable";
const HOST_HINT: &str = "use `name = \"data\"` for a volume, or `host = \"/srv/data\"` for a host directory";

const FILE: &[Key] = &[
    unnecessary("version", "Compose also ignores it"),
    renamed("name", "project", "defaults to the directory name")
        .with_hint("set `project = \"…\"` to name the project; the `name` of a service belongs under `[[service]]`"),
    renamed("services", "[[service]]", "or `[[job]]` if other services wait for it to complete")
        .with_hint("start each service with a `[[service]]` line, followed by `name = \"…\"`"),
    differs("networks", "", SHARED_NETWORK_REMARK).with_hint(NETWORKS_HINT),
    renamed("volumes", "[[service.volume]]", "declared in the service that mounts it").with_hint(VOLUME_HINT),
    renamed("configs", "[[service.file]]", "declared in the service that mounts it").with_hint(FILE_HINT),
    renamed(
        "secrets",
        "[[service.file]]",
        "declared in the service that mounts it; the value is stored as a cluster secret",
    )
    .with_hint(
        "set each with `orca secrets set NAME --project PROJECT`, and refer to it as `${secrets.NAME}` \
         in `[service.env]`",
    ),
    renamed("include", "", "included files are merged into one service.toml").with_hint(
        "pass each file on the command line: `orca deploy -f A/service.toml -f B/service.toml`; each \
         file is one project",
    ),
    absent("models", MODELS_REMARK),
];

const INCLUDE: &[Key] = &[
    renamed("path", "", "the file is imported"),
    renamed("project_directory", "", "the base directory for relative paths"),
    renamed("env_file", "", "provides the values for `${NAME}`"),
];

const SERVICE: &[Key] = &[
    unnecessary("annotations", LABELS_REMARK),
    unnecessary("attach", "`orca logs NAME` shows the output of any service"),
    absent("blkio_config", "disk I/O cannot be limited per service; limit it on the host"),
    same_with_remark("build", "the image is built on a node, once for all services with this build or its `image`"),
    same_with_remark(
        "cap_add",
        "capabilities beyond Docker's defaults require the admin role and `[policy] allow_host` in cluster.toml",
    ),
    same("cap_drop"),
    absent("cgroup", DOCKER_DEFAULT_REMARK),
    absent("cgroup_parent", DOCKER_DEFAULT_REMARK),
    same_with_remark("command", "always a list; a string is split by shell rules"),
    renamed("configs", "[[service.file]]", "").with_hint(FILE_HINT),
    renamed("container_name", "aliases", "the name resolves within the project").with_hint(ALIAS_HINT),
    differs("cpu_count", "resources.cpu", "also reserved on the node").with_hint(CPU_HINT),
    absent("cpu_percent", CPU_LIMIT_REMARK),
    absent("cpu_period", CPU_LIMIT_REMARK),
    absent("cpu_quota", CPU_LIMIT_REMARK),
    absent("cpu_rt_period", CPU_LIMIT_REMARK),
    absent("cpu_rt_runtime", CPU_LIMIT_REMARK),
    absent("cpu_shares", CPU_LIMIT_REMARK),
    differs("cpus", "resources.cpu", "also reserved on the node").with_hint(CPU_HINT),
    absent("cpuset", CPU_LIMIT_REMARK),
    absent("credential_spec", "it applies only to Windows containers"),
    differs("depends_on", "depends_on", "the list form waits until the services are ready, not just started"),
    renamed("deploy", "", "see below"),
    absent("develop", "files are not watched; rebuild the image and run `orca deploy`"),
    absent("device_cgroup_rules", DEVICES_REMARK),
    same_with_remark("devices", "each requires the admin role and `[policy] allow_host` in cluster.toml"),
    absent("dns", DNS_REMARK),
    absent("dns_opt", DNS_REMARK),
    absent("dns_search", DNS_REMARK),
    absent("domainname", "there is no separate domain name; put the fully qualified name in `hostname`"),
    absent("driver_opts", ADDRESSES_REMARK),
    same("entrypoint"),
    same_with_remark("env_file", "a file that contains secrets is converted to `env`, with secret references"),
    renamed("environment", "env", "values that look like secrets become `${secrets.NAME}`")
        .with_hint("add a `[service.env]` table with one `NAME = \"value\"` line per variable"),
    differs(
        "expose",
        "port",
        "one `port` is declared, but services of the project reach every port; Orca's `expose` key opens node ports instead",
    ),
    renamed("extends", "", "the keys of the extended service are copied")
        .with_hint("copy the keys of the other service into this one"),
    absent("external_links", OTHER_PROJECT_REMARK).harmful("any value"),
    same("extra_hosts"),
    differs("gpus", "resources.gpu", GPUS_REMARK).with_hint(GPU_HINT),
    absent(
        "group_add",
        "supplementary groups cannot be set; specify the group in `user`, or add the user to it in the image",
    ),
    differs("healthcheck", "readiness", "a failing replica receives no requests; as in Compose, it is not restarted")
        .with_hint(
            "set `health = \"/path\"` for an HTTP service; otherwise add a `[service.readiness]` table with \
         `exec = [\"pg_isready\", \"-U\", \"postgres\"]`",
        ),
    same_with_remark("hostname", "also becomes an alias"),
    same("image"),
    differs("init", "init", "enabled by default, unless the image has its own init"),
    absent("ipc", DOCKER_DEFAULT_REMARK).harmful("`service:NAME` and `container:NAME`"),
    absent("isolation", "it applies only to Windows containers"),
    absent("label_file", "label files are not read; list the labels in `labels`"),
    same_with_remark("labels", "Traefik routers become `domain`, `routes`, `basic_auth` and `allow`"),
    renamed("links", "aliases", "an alias resolves for all services of the project; the linked service starts first")
        .with_hint(ALIAS_HINT),
    renamed(
        "logging",
        "log",
        "only `max-size` and `max-file`; the driver is fixed because `orca logs` reads the output",
    )
    .with_hint(LOG_HINT),
    absent("mac_address", ADDRESSES_REMARK),
    differs("mem_limit", "resources.memory", "also reserved on the node").with_hint(MEMORY_HINT),
    absent("mem_reservation", RESERVATION_REMARK).with_hint(MEMORY_HINT),
    absent("mem_swappiness", MEMORY_LIMIT_REMARK),
    absent("memswap_limit", MEMORY_LIMIT_REMARK),
    absent("models", MODELS_REMARK),
    renamed(
        "network_mode",
        "network",
        "`host` requires the admin role and `[policy] allow_host` in cluster.toml; `none` becomes `internet = false`",
    )
    .harmful("`service:NAME`, `container:NAME` and the name of a network")
    .with_hint(NETWORK_HINT),
    unnecessary("networks", SHARED_NETWORK_REMARK),
    absent("oom_kill_disable", MEMORY_LIMIT_REMARK),
    absent("oom_score_adj", MEMORY_LIMIT_REMARK),
    differs("pid", "pid", "only `host`, which is root access and requires `monitoring` in `[policy] allow_host`")
        .harmful("`service:NAME` and `container:NAME`"),
    absent("pids_limit", PIDS_REMARK),
    absent("platform", "the node's platform is used; select nodes with `placement` in `x-orca`"),
    differs(
        "ports",
        "port",
        "a host port opens on every node; 80 and 443 are served by Orca's proxy. For a port on \
         a specific address, use `orca proxy NAME PORT`",
    )
    .with_hint(
        "set `port = 80` to the container's listening port, and `domain` or `routes` to receive \
         requests; for protocols other than HTTP, use `expose = [\"5432/tcp\"]`",
    ),
    absent("post_start", HOOKS_REMARK),
    absent(
        "pre_stop",
        "hooks are not supported; handle SIGTERM in the process, and set the grace period with `stop_grace_secs`",
    ),
    same_with_remark("privileged", "requires the admin role and `[policy] allow_host` in cluster.toml"),
    differs("profiles", "", "a service is imported only if one of its profiles is selected with `--profile`")
        .with_hint("remove it, and select services on the command line: `orca deploy NAME NAME`"),
    absent(
        "provider",
        "providers are not supported; define a service with an `image`, or pass the external address in `env`",
    ),
    same("pull_policy"),
    same("read_only"),
    differs("restart", "restart", RESTART_REMARK),
    absent("runtime", DOCKER_DEFAULT_REMARK).harmful("a sandbox, such as `runsc`"),
    renamed("scale", "replicas", "").with_hint("set `replicas = 3`; change it at any time with `orca scale NAME 3`"),
    renamed("secrets", "[[service.file]]", "mounted at the same path, /run/secrets/NAME").with_hint(
        "add `NAME = \"${secrets.NAME}\"` to `[service.env]`; with `secrets_as = \"files\"` it is \
         mounted as a file in /run/secrets",
    ),
    absent("security_opt", DOCKER_DEFAULT_REMARK),
    same("shm_size"),
    same("stdin_open"),
    renamed("stop_grace_period", "deploy.stop_grace_secs", "")
        .with_hint("set `stop_grace_secs = 10` in `[service.deploy]`"),
    same("stop_signal"),
    absent("storage_opt", "the size of a container's writable layer cannot be limited"),
    same_with_remark("sysctls", "each requires the admin role and `[policy] allow_host` in cluster.toml"),
    same("tmpfs"),
    differs("tty", "stdin_open", TERMINAL_REMARK).with_hint("set `stdin_open = true`; `orca exec` opens a terminal"),
    same("ulimits"),
    absent("use_api_socket", "mount /var/run/docker.sock instead, which becomes `docker_socket`"),
    same("user"),
    absent("userns_mode", DOCKER_DEFAULT_REMARK),
    absent("uts", DOCKER_DEFAULT_REMARK),
    renamed("volumes", "[[service.volume]]", "or `[[service.file]]`; see [mounts](../guides/compose.md#bind-mounts)")
        .with_hint(VOLUME_HINT),
    differs(
        "volumes_from",
        "[[service.volume]]",
        "the service gets the named volumes and bind mounts that the other lists under `volumes`",
    )
    .with_hint("mount the same named volumes in both services")
    .harmful("`container:NAME`, and a service with anonymous volumes, `volumes_from` or no `volumes`"),
    same("working_dir"),
];

const EXTENDS: &[Key] = &[
    renamed("file", "", "the extended service is read from this file"),
    renamed("service", "", "the keys of this service are copied"),
];

const DEPENDENCY: &[Key] = &[
    renamed("condition", "depends_on", "`healthy`, `started` or `completed`"),
    absent(
        "restart",
        "a service is not restarted with its dependency; it must reconnect, or be restarted with `orca \
         restart NAME`",
    ),
    renamed("required", "", "an optional dependency that is not imported is ignored"),
];

const PROBE: &[Key] = &[
    renamed("test", "exec", "a string is run with `sh -c`").with_hint(
        "set `exec = [\"pg_isready\", \"-U\", \"postgres\"]`, without the leading \"CMD\", or \
         `path = \"/healthz\"` for HTTP",
    ),
    renamed(
        "interval",
        "interval_secs",
        "also `deploy.start_interval_secs`, by default 30 s, unless `test` only sends a network request",
    )
    .with_hint("set `interval_secs = 10`"),
    renamed("timeout", "timeout_secs", "").with_hint("set `timeout_secs = 3`"),
    renamed("retries", "failure_threshold", "").with_hint("set `failure_threshold = 3`"),
    differs(
        "start_period",
        "deploy.ready_timeout_secs",
        "together with `retries` times `interval`, if that exceeds the default of 120 s",
    )
    .with_hint(
        "set `ready_timeout_secs` in `[service.deploy]` if startup takes more than 120 s; \
         `initial_delay_secs` delays the first probe",
    ),
    differs(
        "start_interval",
        "deploy.start_interval_secs",
        "takes precedence over `interval` if `start_period` is set",
    )
    .with_hint("set `start_interval_secs = 5` in `[service.deploy]`"),
    differs("disable", "readiness", "becomes `tcp = true`, which overrides the image's HEALTHCHECK")
        .with_hint("use `tcp = true` in `[service.readiness]` to override the image's HEALTHCHECK"),
];

const LOGGING: &[Key] = &[
    absent(
        "driver",
        "the log driver is fixed so that `orca logs` works; export logs with `[observability]` in cluster.toml",
    ),
    renamed("options", "log", "`max_size` and `max_files`"),
];

const PORT: &[Key] = &[
    renamed("target", "port", ""),
    renamed("published", "expose", "ports 80 and 443 are served by Orca's proxy"),
    differs("host_ip", "", "a port on a specific address is not exposed"),
    renamed("protocol", "expose", ""),
    renamed("app_protocol", "", "`http` marks the port as HTTP"),
    unnecessary("mode", "every node forwards connections to any replica"),
    unnecessary("name", "ports have no names"),
];

const MOUNT: &[Key] = &[
    renamed("type", "", "`volume`, `bind` and `tmpfs`")
        .with_hint("remove it: use `name` for a volume, `host` for a host directory, or the service's `tmpfs` key"),
    renamed("source", "name", "`host` for a host directory, `source` for a project file").with_hint(HOST_HINT),
    renamed("target", "path", "").with_hint("set `path = \"/data\"`, the mount point in the container"),
    same("read_only"),
    unnecessary("consistency", "it has no effect on Linux"),
    unnecessary("bind", "only `selinux` is applied"),
    differs("volume", "subpath", "parts that do not overlap become separate volumes; `nocopy` is ignored")
        .with_hint("remove it, and write `subpath` beside `name`"),
    renamed("tmpfs", "tmpfs", "`size` and `mode`").with_hint("use the service's `tmpfs` key instead of a volume"),
    absent("image", "an image cannot be mounted; copy its files into the service's image").harmful("any value"),
];

const ENV_FILE: &[Key] = &[
    renamed("path", "env_file", ""),
    renamed("required", "", "a missing optional file is skipped"),
    absent("format", "only the default Compose format is supported"),
];

const FILE_MOUNT: &[Key] = &[
    renamed("source", "", "the name of the config or secret"),
    renamed("target", "path", ""),
    renamed("uid", "owner", ""),
    renamed("gid", "owner", ""),
    same("mode"),
];

const SERVICE_NETWORK: &[Key] = &[
    renamed("aliases", "aliases", "an alias is a DNS name, and is unique in its project"),
    absent("driver_opts", ADDRESSES_REMARK),
    unnecessary("gw_priority", SHARED_NETWORK_REMARK),
    absent("interface_name", ADDRESSES_REMARK),
    absent("ipv4_address", ADDRESSES_REMARK),
    absent("ipv6_address", ADDRESSES_REMARK),
    absent("link_local_ips", ADDRESSES_REMARK),
    absent("mac_address", ADDRESSES_REMARK),
    unnecessary("priority", SHARED_NETWORK_REMARK),
];

/// Listed individually so that a misspelled key is detected.
const BUILD: &[Key] = &[
    renamed("context", "build.path", "a Git URL becomes `repo`, `branch` and `path`")
        .with_hint("write `path = \"./DIRECTORY\"`, or `repo` for a Git repository"),
    renamed("dockerfile", "build.dockerfile", ""),
    unsupported_build_key("additional_contexts"),
    renamed("args", "build.args", "stored in plain text"),
    unsupported_build_key("cache_from"),
    unsupported_build_key("cache_to"),
    renamed("dockerfile_inline", "build.dockerfile_inline", ""),
    unsupported_build_key("entitlements"),
    unsupported_build_key("extra_hosts"),
    unsupported_build_key("isolation"),
    unsupported_build_key("labels"),
    unsupported_build_key("network"),
    unsupported_build_key("no_cache"),
    unsupported_build_key("no_cache_filter"),
    unsupported_build_key("platforms"),
    unsupported_build_key("privileged"),
    unsupported_build_key("provenance"),
    unsupported_build_key("pull"),
    unsupported_build_key("sbom"),
    renamed("secrets", "build.secrets", "the values are stored as cluster secrets"),
    unsupported_build_key("shm_size"),
    unsupported_build_key("ssh"),
    unsupported_build_key("tags"),
    renamed("target", "build.target", ""),
    unsupported_build_key("ulimits"),
];

const DEPLOY: &[Key] = &[
    unnecessary("endpoint_mode", "Orca's proxy distributes requests and connections"),
    unnecessary("labels", LABELS_REMARK),
    differs("mode", "replicas", "`global` is not supported; set `replicas` to the number of nodes")
        .with_hint("remove it, and set `replicas = 3` directly under `[[service]]`"),
    renamed("placement", "placement", "").with_hint("move it to `[service.placement]`"),
    same("replicas").with_hint("move it to the service: set `replicas = 3` directly under `[[service]]`"),
    renamed("resources", "resources", "").with_hint("set `memory` and `cpu` in `[service.resources]`"),
    differs("restart_policy", "restart", RESTART_REMARK).with_hint(RESTART_HINT),
    unnecessary("rollback_config", UPDATES_REMARK),
    unnecessary("update_config", "`order: stop-first` is kept; configure the rest in `[service.deploy]`")
        .with_hint(SURGE_HINT),
];

const RESOURCES: &[Key] = &[
    differs("limits", "resources", "each is both the limit and the reservation").with_hint(RESOURCES_HINT),
    differs(
        "reservations",
        "",
        "only GPUs are imported, because Orca would also enforce a memory or CPU reservation as a limit",
    )
    .with_hint(RESOURCES_HINT),
];

const LIMITS: &[Key] = &[
    differs("cpus", "resources.cpu", "also reserved on the node").with_hint(CPU_HINT),
    differs("memory", "resources.memory", "also reserved on the node"),
    absent("pids", PIDS_REMARK),
];

const RESERVATIONS: &[Key] = &[
    absent("cpus", RESERVATION_REMARK),
    absent("memory", RESERVATION_REMARK),
    differs("devices", "resources.gpu", GPUS_REMARK).with_hint(GPU_HINT),
    absent("generic_resources", DEVICES_REMARK),
];

const PLACEMENT: &[Key] = &[
    renamed(
        "constraints",
        "placement",
        "`node.hostname` becomes `node` and `node.labels` becomes `labels`; only `==` is supported",
    )
    .with_hint("set `node = \"n1\"`, or `labels = { zone = \"eu-1\" }` to select nodes by label"),
    absent("max_replicas_per_node", SPREAD_REMARK),
    absent("preferences", SPREAD_REMARK),
];

const RESTART_POLICY: &[Key] = &[
    differs("condition", "restart", RESTART_REMARK),
    unnecessary("delay", "the first restart is immediate; later ones have increasing delays"),
    differs("max_attempts", "restart", "applies with the condition `on-failure`; a job gets `retries`"),
    unnecessary("window", "a replica counts as started once it is ready"),
];

const VOLUME: &[Key] = &[
    absent("driver", VOLUME_DRIVER_REMARK).harmful("any driver but `local`"),
    differs(
        "driver_opts",
        "host",
        "a bind mount becomes `host`, and an NFS export becomes `nfs`; other types are not supported",
    )
    .harmful("storage that is not converted")
    .with_hint(HOST_HINT),
    differs("external", "name", "the first deploy copies it into a new volume, and is refused if it does not exist")
        .with_hint(
            "remove it: Orca creates a volume on first use; services of a project share it by using the same `name`",
        ),
    unnecessary("labels", LABELS_REMARK),
    differs("name", "name", NEW_VOLUME_REMARK),
];

const NETWORK: &[Key] = &[
    unnecessary("attachable", SHARED_NETWORK_REMARK),
    unnecessary("driver", SHARED_NETWORK_REMARK).harmful("`macvlan` and `ipvlan`"),
    unnecessary("driver_opts", SHARED_NETWORK_REMARK),
    unnecessary("enable_ipv4", SHARED_NETWORK_REMARK),
    unnecessary(
        "enable_ipv6",
        "containers reach IPv6 destinations if their node does; services call each other over IPv4",
    ),
    absent("external", OTHER_PROJECT_REMARK).harmful("any network but a reverse proxy's"),
    renamed("internal", "internet", "a service whose networks are all internal gets `internet = false`"),
    absent("ipam", ADDRESSES_REMARK),
    unnecessary("labels", LABELS_REMARK),
    unnecessary("name", SHARED_NETWORK_REMARK),
];

const CONFIG: &[Key] = &[
    renamed("file", "source", ""),
    same("content"),
    renamed("environment", "content", "the value of the variable"),
    absent("external", "external configs are not supported; put the text in `content`, or specify a file in `source`"),
    unnecessary("labels", LABELS_REMARK),
    unnecessary("name", "a file is identified by its path"),
    absent("template_driver", "only `${secrets.NAME}` is substituted"),
];

const SECRET: &[Key] = &[
    renamed("file", "content", "`${secrets.NAME}`; `--secrets FILE` exports the value"),
    renamed("environment", "content", "`${secrets.NAME}`; `--secrets FILE` exports the value"),
    renamed("external", "content", "`${secrets.NAME}`; set its value with `orca secrets set`"),
    absent("driver", "the cluster stores secrets itself; use `orca secrets set NAME`"),
    absent("driver_opts", "the cluster stores secrets itself; use `orca secrets set NAME`"),
    unnecessary("labels", LABELS_REMARK),
    differs("name", "content", "the secret is named after its key"),
    absent("template_driver", "secret values are not templated"),
];

/// Service keys of older Compose versions. The importer rejects them; the TOML reader has hints for them.
pub(crate) const LEGACY_SERVICE: &[Key] = &[
    renamed("dockerfile", "build.dockerfile", "").with_hint("set `dockerfile` in `[service.build]`"),
    renamed("log_driver", "log", "").with_hint(LOG_HINT),
    renamed("log_opt", "log", "").with_hint(LOG_HINT),
    renamed("net", "network", "").with_hint(NETWORK_HINT),
    absent("volume_driver", VOLUME_DRIVER_REMARK),
];

/// The keys of `deploy.update_config`. The importer reads only `order`; the TOML reader has hints for them.
pub(crate) const UPDATE_CONFIG: &[Key] = &[
    unnecessary("delay", "the next replica is replaced as soon as the previous one is ready"),
    unnecessary("failure_action", "a failed deploy is rolled back"),
    unnecessary("max_failure_ratio", "a failed deploy is rolled back"),
    differs("monitor", "deploy.min_healthy_secs", "")
        .with_hint("set `min_healthy_secs = 5`, the time for which a new revision must stay healthy"),
    differs("order", "deploy.strategy", "").with_hint(
        "set `max_surge = 1` to start the new replica first, or `strategy = \"recreate\"` to stop the old one first",
    ),
    differs("parallelism", "deploy.max_surge", "").with_hint(SURGE_HINT),
];

/// Stands for every key that starts with `x-`.
pub(crate) const EXTENSION: Key =
    unnecessary("x-", "TOML has no anchors or extension fields; start a comment with `#`");
