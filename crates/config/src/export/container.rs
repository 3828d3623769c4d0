//! Writes the container options of a service.

use orca_model::spec::container::{ContainerOptions, File, LogLimits, Owner, PullPolicy, Ulimit};

use super::section::{Section, integer, size};

pub(super) fn write(table: &mut Section, options: &ContainerOptions) {
    let ContainerOptions {
        entrypoint,
        user,
        working_dir,
        hostname,
        stop_signal,
        read_only,
        tmpfs,
        shm_size,
        ulimits,
        cap_add,
        cap_drop,
        extra_hosts,
        labels,
        pull_policy,
        log,
        files,
        shared_paths,
        ephemeral_paths,
        create_paths,
        docker_socket,
        devices,
        sysctls,
    } = options;
    table.optional("entrypoint", entrypoint.clone());
    table.optional("user", user.as_deref());
    table.optional("working_dir", working_dir.as_deref());
    table.optional("hostname", hostname.as_deref());
    table.optional("stop_signal", stop_signal.as_deref());
    table.unless("read_only", *read_only, false);
    let mounts = tmpfs.iter().map(|(path, options)| match options.is_empty() {
        true => path.clone(),
        false => format!("{path}:{options}"),
    });
    table.strings("tmpfs", mounts);
    table.optional("shm_size", shm_size.map(size));
    table.strings("shared_paths", shared_paths);
    table.strings("ephemeral_paths", ephemeral_paths);
    table.strings("create_paths", create_paths);
    let mut limits = Section::default();
    for (name, limit) in ulimits {
        ulimit(&mut limits, name, *limit);
    }
    table.inline("ulimits", limits);
    table.strings("cap_add", cap_add);
    table.strings("cap_drop", cap_drop);
    table.inline("extra_hosts", Section::of_entries(extra_hosts));
    table.table("labels", Section::of_entries(labels));
    let policy = match pull_policy {
        PullPolicy::Missing => None,
        PullPolicy::Always => Some("always"),
        PullPolicy::Never => Some("never"),
    };
    table.optional("pull_policy", policy);
    table.inline("log", log_limits(*log));
    table.optional("docker_socket", docker_socket.as_deref());
    table.strings("devices", devices);
    table.inline("sysctls", Section::of_entries(sysctls));
    table.tables("file", files.iter().map(file));
}

fn ulimit(limits: &mut Section, name: &str, Ulimit { soft, hard }: Ulimit) {
    if soft == hard {
        return limits.set(name, integer(soft));
    }
    let mut both = Section::default();
    both.set("soft", integer(soft));
    both.set("hard", integer(hard));
    limits.inline(name, both);
}

fn log_limits(LogLimits { max_size, max_files }: LogLimits) -> Section {
    let (mut table, defaults) = (Section::default(), LogLimits::default());
    table.unless("max_size", size(max_size), size(defaults.max_size));
    table.unless("max_files", max_files, defaults.max_files);
    table
}

fn file(File { path, content, mode, owner }: &File) -> Section {
    let mut table = Section::default();
    table.set("path", path.as_str());
    table.optional("mode", (*mode != File::MODE).then(|| format!("{mode:04o}")));
    table.unless("owner", owner.to_string(), Owner::default().to_string());
    table.set("content", content.as_str());
    table
}
