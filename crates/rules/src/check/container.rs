//! Validation of container options, most of which correspond to options of `docker run`.
//!
//! A *file* is an entry of `[[service.file]]`: content from the specification that is mounted into the container. A
//! *host mount* is a volume whose source is a path on the node.

use std::net::IpAddr;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::paths::{check_file_path, is_within};
use orca_model::resource::Memory;
use orca_model::spec::container::{ContainerOptions, File, HOST_GATEWAY, LogLimits, ULIMITS, Ulimit, capabilities};
use orca_model::spec::device::{Device, is_namespaced};
use orca_model::spec::{SecretsAs, Service, VolumeSource};
use orca_model::template::Template;

use super::{KeyPath, LABELS_MAX, SHORT_LIST_MAX, SpecValidator, VOLUMES_MAX};
use crate::size::FILE_CONTENT_BYTES_MAX;
use crate::suggest::suggestion;

/// Maximum number of a service's files, whose content is stored in the Raft log and sent to the nodes.
pub const FILES_MAX: usize = 32;
/// Maximum length of a container label, including its value.
pub const CONTAINER_LABEL_LENGTH_MAX: usize = 4096;
/// Maximum length of the value of a kernel parameter.
const SYSCTL_VALUE_LENGTH_MAX: usize = CONTAINER_LABEL_LENGTH_MAX;
/// Maximum length of `user`.
const USER_LENGTH_MAX: usize = 64;
const SHM_MIN: Memory = Memory(64 << 10);
const LOG_SIZE_MIN: Memory = Memory(64 << 10);
const LOG_FILES_MAX: u32 = 100;
/// The prefix of the labels that identify Orca's containers.
const RESERVED_LABEL_PREFIX: &str = "orca.";

impl SpecValidator {
    pub(super) fn check_container(&mut self, service: &Service) {
        // The pattern lists every field, so that a new one must be validated or explicitly ignored.
        let ContainerOptions {
            entrypoint,
            user,
            working_dir,
            hostname,
            stop_signal,
            read_only: _,
            tmpfs,
            shm_size,
            ulimits,
            cap_add,
            cap_drop,
            extra_hosts,
            is_internet_blocked: _,
            labels,
            pull_policy: _,
            log,
            files,
            shared_paths,
            ephemeral_paths,
            create_paths,
            selinux_labels,
            merges,
            volume_files: _,
            docker_socket,
            devices,
            sysctls,
            restart,
            host_pid: _,
            stdin_open: _,
        } = &service.container;

        if service.is_module() {
            self.reject_container_options(&service.container);
            return;
        }

        self.check_internet(service);
        if !restart.is_always() && service.autoscale.is_some() {
            self.add("restart", "an autoscaled service must restart its replicas")
                .with_hint("set `restart = \"always\"`, or remove `autoscale`")
                .related_to(&["autoscale"]);
        }

        // How the process is started and stopped.
        if let Some(entrypoint) = entrypoint {
            self.check_arguments("entrypoint", entrypoint, service.secrets_as);
        }
        if user.as_ref().is_some_and(|user| !is_container_user(user)) {
            self.add("user", "this is not a valid container user")
                .with_hint("for example \"1000:1000\" or \"www-data\"");
        }
        if let Some(problem) = working_dir.as_ref().and_then(|path| check_file_path(path).err()) {
            self.add("working_dir", problem.to_string())
                .with_hint("use an absolute path inside the container: \"/app\"");
        }
        if let Some(problem) = hostname.as_ref().and_then(|name| orca_model::network::host_name::host_name(name).err())
        {
            self.add("hostname", problem.to_string()).with_hint("for example \"mail.example.com\"");
        }
        if stop_signal.as_ref().is_some_and(|signal| !is_signal(signal)) {
            self.add("stop_signal", "this is not a valid signal").with_hint("for example \"SIGINT\" or \"SIGQUIT\"");
        }

        self.check_count("tmpfs", tmpfs.len(), VOLUMES_MAX, "tmpfs mounts");
        for (path, options) in tmpfs.iter().take(VOLUMES_MAX) {
            let key_path = KeyPath::of("tmpfs").key(tmpfs_text(path, options));
            self.check_mount(key_path, path, service, None);
        }

        if let Some(size) = shm_size.filter(|size| *size < SHM_MIN) {
            self.add("shm_size", format!("{size} is below the minimum of {SHM_MIN}"));
        }

        self.check_ulimits(ulimits);
        self.check_capability_names("cap_add", cap_add);
        self.check_capability_names("cap_drop", cap_drop);
        self.check_extra_hosts(extra_hosts);
        self.check_container_labels(labels);
        self.check_log_limits(log);

        // The files that Orca provides, and access to the node.
        self.check_files(service, files);
        self.check_merges(service, merges);
        self.check_volume_files(service);
        if let Some(path) = docker_socket {
            self.check_mount(KeyPath::of("docker_socket"), path, service, None);
        }

        self.check_devices(devices);
        self.check_sysctls(service, sysctls);

        // The lists that describe mounts by their path in the container.
        self.check_host_mounts("create_paths", service, &Vec::from_iter(create_paths));
        self.check_host_mounts("selinux_labels", service, &Vec::from_iter(selinux_labels.keys()));
        self.check_declared_paths("shared_paths", shared_paths, service);
        self.check_declared_paths("ephemeral_paths", ephemeral_paths, service);
        for path in shared_paths.intersection(ephemeral_paths) {
            self.add_at(
                KeyPath::of("ephemeral_paths").key(path.clone()),
                format!("`{path}` is also in `shared_paths`"),
            )
            .with_hint("remove it from one of the two lists");
        }
    }

    fn check_ulimits(&mut self, ulimits: &SortedMap<String, Ulimit>) {
        for (name, Ulimit { soft, hard }) in ulimits {
            let key_path = KeyPath::of("ulimits").key(name.clone());
            if !ULIMITS.contains(&name.as_str()) {
                let hint = suggestion(name, ULIMITS).unwrap_or_else(|| format!("one of {}", ULIMITS.join(", ")));
                self.add_at(key_path, format!("unknown ulimit `{name}`")).point_at_key().with_hint(hint);
            } else if soft > hard {
                self.add_at(key_path, format!("the soft limit {soft} is above the hard limit {hard}"));
            }
        }
    }

    fn check_capability_names(&mut self, key: &'static str, names: &SortedSet<String>) {
        for name in names {
            if capabilities().any(|known| known == name.as_str()) {
                continue;
            }

            let hint = suggestion(name, capabilities()).unwrap_or_else(|| "for example \"NET_ADMIN\"".to_owned());
            self.add_at(KeyPath::of(key).key(name.clone()), format!("unknown capability `{name}`")).with_hint(hint);
        }
    }

    fn check_extra_hosts(&mut self, extra_hosts: &SortedMap<String, String>) {
        self.check_count("extra_hosts", extra_hosts.len(), SHORT_LIST_MAX, "names");
        for (name, address) in extra_hosts.iter().take(SHORT_LIST_MAX) {
            let key_path = KeyPath::of("extra_hosts").key(name.clone());
            if let Err(problem) = orca_model::network::host_name::host_name(name) {
                self.add_at(key_path, problem.to_string()).point_at_key();
            } else if address != HOST_GATEWAY && address.parse::<IpAddr>().is_err() {
                self.add_at(key_path, format!("`{address}` is not a valid IP address"))
                    .with_hint("for example \"10.0.0.5\"; \"host-gateway\" is the node itself");
            }
        }
    }

    fn check_container_labels(&mut self, labels: &SortedMap<String, String>) {
        self.check_count("labels", labels.len(), LABELS_MAX, "labels");
        for (name, value) in labels.iter().take(LABELS_MAX) {
            let key_path = KeyPath::of("labels").key(name.clone());
            if name.is_empty() || name.len() + value.len() > CONTAINER_LABEL_LENGTH_MAX || name.contains('\0') {
                self.add_at(key_path, "this is not a valid container label").point_at_key();
            } else if name.starts_with("traefik.") {
                self.add_at(key_path, format!("`{name}` has no effect: requests are handled by Orca's proxy"))
                    .point_at_key()
                    .with_hint(
                        "use these service keys instead: `domain`, `routes`, `redirects`, \
                             `headers`, `basic_auth`, `rate_limit`, `sticky`",
                    );
            } else if name.starts_with(RESERVED_LABEL_PREFIX) {
                self.add_at(
                    key_path,
                    format!("labels that start with `{RESERVED_LABEL_PREFIX}` are reserved for Orca"),
                )
                .point_at_key();
            }
        }
    }

    fn check_log_limits(&mut self, log: &LogLimits) {
        let LogLimits { max_size, max_files } = log;
        if *max_size < LOG_SIZE_MIN {
            self.add("log.max_size", format!("{max_size} is below the minimum of {LOG_SIZE_MIN}"));
        }
        if !(1..=LOG_FILES_MAX).contains(max_files) {
            self.add("log.max_files", format!("{max_files} is out of range: 1 to {LOG_FILES_MAX}"));
        }
    }

    fn check_devices(&mut self, devices: &SortedSet<String>) {
        self.check_count("devices", devices.len(), VOLUMES_MAX, "devices");
        for device in devices.iter().take(VOLUMES_MAX).filter(|device| !Device::of(device).is_valid()) {
            self.add_at(KeyPath::of("devices").key(device.clone()), format!("`{device}` is not a valid device"))
                .with_hint("for example \"/dev/dri\" or \"/dev/ttyUSB0:/dev/serial:rw\"");
        }
    }

    fn check_sysctls(&mut self, service: &Service, sysctls: &SortedMap<String, String>) {
        self.check_count("sysctls", sysctls.len(), SHORT_LIST_MAX, "parameters");
        for (name, value) in sysctls.iter().take(SHORT_LIST_MAX) {
            let key_path = KeyPath::of("sysctls").key(name.clone());
            // With the host's network, the container has no network namespace of its own.
            let changes_host_network = service.host.network && name.starts_with("net.");
            if !is_namespaced(name) || changes_host_network {
                self.add_at(key_path, format!("`{name}` would apply to the whole host"))
                    .point_at_key()
                    .with_hint("set it on the node, in /etc/sysctl.d");
            } else if value.is_empty() || value.len() > SYSCTL_VALUE_LENGTH_MAX || value.contains(char::is_control) {
                self.add_at(key_path, "this is not a valid value for a kernel parameter");
            }
        }
    }

    /// Checks that each entry of a key is the mount point of a host directory.
    fn check_host_mounts(&mut self, key: &'static str, service: &Service, paths: &[&String]) {
        self.check_count(key, paths.len(), VOLUMES_MAX, "paths");
        for path in paths.iter().copied().take(VOLUMES_MAX) {
            let is_host_mount = service
                .volumes
                .iter()
                .any(|volume| volume.path == *path && matches!(volume.source, VolumeSource::Host(_)));
            if !is_host_mount {
                self.add_at(KeyPath::of(key).key(path.clone()), format!("`{path}` is not a host mount"))
                    .with_hint("list the `path` of a volume that has `host`");
            }
        }
    }

    /// Checks `shared_paths`, to which several containers may write at once, or `ephemeral_paths`, whose content is not
    /// data to be kept. Both list the paths in the container of host mounts or of the image's `VOLUME`s.
    fn check_declared_paths(&mut self, key: &'static str, paths: &SortedSet<String>, service: &Service) {
        self.check_count(key, paths.len(), VOLUMES_MAX, "paths");
        for path in paths.iter().take(VOLUMES_MAX) {
            let key_path = KeyPath::of(key).key(path.clone());
            let mounted_volume = service.volumes.iter().find(|volume| volume.path == *path);
            if let Err(problem) = check_file_path(path) {
                self.add_at(key_path, problem.to_string())
                    .with_hint("use an absolute path inside the container: \"/var/cache/app\"");
            } else if let Some(VolumeSource::Named(name)) = mounted_volume.map(|volume| &volume.source) {
                self.add_at(key_path, format!("`{path}` is the named volume `{name}`, which is always kept"))
                    .with_hint("list only paths of host mounts and of the image's `VOLUME` lines");
            } else if mounted_volume.is_none()
                && let Some(mount) = service.volumes.iter().find(|volume| is_host_path(&volume.source, path))
            {
                // The user has written the source of a host mount instead of its mount point.
                self.add_at(key_path, format!("`{path}` is a path on the host"))
                    .with_hint(format!("write the path inside the container: \"{}\"", mount.path));
            }
        }
    }

    /// Rejects every container option that a module sets.
    fn reject_container_options(&mut self, options: &ContainerOptions) {
        for key in options.configured_keys() {
            self.add(key, format!("a module cannot have `{key}`"))
                .point_at_key()
                .with_hint("remove it: Orca calls a module directly, without a container")
                .related_to(&["module"]);
        }
    }

    fn check_files(&mut self, service: &Service, files: &[File]) {
        self.check_count("file", files.len(), FILES_MAX, "files");
        let bytes: usize = files.iter().map(|file| file.content.len()).sum();
        if bytes > FILE_CONTENT_BYTES_MAX {
            let message = format!("the files total {bytes} bytes; the limit is {FILE_CONTENT_BYTES_MAX}");
            self.add("file", message).with_hint("put large files into the image or into a volume");
        }

        for (index, file) in files.iter().enumerate().take(FILES_MAX) {
            let File { path, content, mode, owner: _ } = file;
            let key_path = KeyPath::of("file").index(index);
            if let Err(error) = Template::parse_argument(content) {
                self.add_at(key_path.key("content"), error.to_string())
                    .with_hint("write `${secrets.NAME}` for a secret, or `$${secrets.` for a literal `${secrets.`");
            }
            if *mode > 0o777 {
                self.add_at(key_path.key("mode"), "this is not a valid file mode").with_hint("for example \"0644\"");
            }
            self.check_mount(key_path.key("path"), path, service, Some(index));
        }
    }

    /// Checks that a mount point is valid and unique. If the mount is one of the service's files, `file_index` is its
    /// position among them, and it is also compared with the tmpfs mounts and the earlier files. Any other mount has no
    /// index, and is compared only with the volumes.
    pub(super) fn check_mount(&mut self, key_path: KeyPath, path: &str, service: &Service, file_index: Option<usize>) {
        if let Err(problem) = check_file_path(path) {
            self.add_at(key_path, problem.to_string())
                .with_hint("use an absolute path inside the container: \"/etc/app.conf\"");
        } else if path == "/" || ["/proc", "/sys", "/dev"].iter().any(|directory| is_within(path, directory)) {
            self.add_at(key_path, format!("nothing can be mounted at `{path}`"));
        } else if service.secrets_as == SecretsAs::Files && is_within(path, super::SECRETS_PATH) {
            self.add_at(key_path, format!("`{}` is reserved for secrets", super::SECRETS_PATH))
                .related_to(&["secrets_as"]);
        } else if service.volumes.iter().any(|volume| volume.path == path) {
            self.add_at(key_path, format!("there is already a volume at `{path}`")).related_to(&["volume"]);
        } else if file_index.is_some_and(|index| is_path_taken_before_file(&service.container, path, index)) {
            self.add_at(key_path, format!("there is already a mount at `{path}`"));
        }
    }
}

/// Whether a tmpfs mount, or a file before the one with this index, already has this path.
fn is_path_taken_before_file(options: &ContainerOptions, path: &str, file_index: usize) -> bool {
    options.tmpfs.contains_key(path) || options.files[..file_index].iter().any(|earlier| earlier.path == path)
}

/// Whether this is a user with an optional group, such as `www-data` or `1000:1000`.
fn is_container_user(text: &str) -> bool {
    (1..=USER_LENGTH_MAX).contains(&text.len())
        && !text.starts_with(':')
        && !text.ends_with(':')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | ':' | '+'))
}

fn is_host_path(source: &VolumeSource, path: &str) -> bool {
    matches!(source, VolumeSource::Host(host) if host == path)
}

/// Formats a tmpfs entry as it is written in TOML.
pub(crate) fn tmpfs_text(path: &str, options: &str) -> String {
    if options.is_empty() { path.to_owned() } else { format!("{path}:{options}") }
}

/// Whether this is a signal's number or its name, with or without `SIG`.
fn is_signal(text: &str) -> bool {
    const NAMES: [&str; 31] = [
        "ABRT", "ALRM", "BUS", "CHLD", "CONT", "FPE", "HUP", "ILL", "INT", "IO", "KILL", "PIPE", "PROF", "PWR", "QUIT",
        "SEGV", "STKFLT", "STOP", "SYS", "TERM", "TRAP", "TSTP", "TTIN", "TTOU", "URG", "USR1", "USR2", "VTALRM",
        "WINCH", "XCPU", "XFSZ",
    ];
    let name = text.strip_prefix("SIG").unwrap_or(text);
    NAMES.contains(&name)
        || text.parse::<u8>().is_ok_and(|number| (1..=64).contains(&number))
        || is_real_time_signal(name)
}

/// Whether this is `RTMIN` or `RTMAX`, with an optional offset such as `+3`.
fn is_real_time_signal(name: &str) -> bool {
    let Some(offset) = name.strip_prefix("RTMIN").or_else(|| name.strip_prefix("RTMAX")) else { return false };
    offset.is_empty() || offset.strip_prefix(['+', '-']).is_some_and(|number| number.parse::<u8>().is_ok())
}
