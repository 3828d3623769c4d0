//! Writes the container options of a service.

use orca_model::spec::container::{ContainerOptions, File, LogLimits, Owner, PullPolicy, Ulimit};
use orca_model::spec::merge::Merge;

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
        is_internet_blocked,
        labels,
        pull_policy,
        log,
        files,
        shared_paths,
        ephemeral_paths,
        create_paths,
        selinux_labels,
        merges,
        volume_files,
        docker_socket,
        devices,
        sysctls,
        restart,
        host_pid,
        stdin_open,
    } = options;

    table.set_optional("entrypoint", entrypoint.clone());
    table.set_optional("user", user.as_deref());
    table.set_optional("working_dir", working_dir.as_deref());
    table.set_optional("hostname", hostname.as_deref());
    table.set_optional("stop_signal", stop_signal.as_deref());
    table.set_unless_default("read_only", *read_only, false);

    let mounts = tmpfs.iter().map(|(path, options)| match options.is_empty() {
        true => path.clone(),
        false => format!("{path}:{options}"),
    });
    table.set_strings("tmpfs", mounts);
    table.set_optional("shm_size", shm_size.map(size));
    table.set_strings("shared_paths", shared_paths);
    table.set_strings("ephemeral_paths", ephemeral_paths);
    table.set_strings("create_paths", create_paths);

    let mut mount_labels = Section::default();
    for (path, label) in selinux_labels {
        mount_labels.set(path, label.as_str());
    }
    table.set_inline("selinux_labels", mount_labels);

    let mut limits = Section::default();
    for (name, limit) in ulimits {
        write_ulimit(&mut limits, name, *limit);
    }

    table.set_inline("ulimits", limits);

    table.set_strings("cap_add", cap_add);
    table.set_strings("cap_drop", cap_drop);
    table.set_inline("extra_hosts", Section::from_entries(extra_hosts));
    table.set_unless_default("internet", !*is_internet_blocked, true);
    table.add_table("labels", Section::from_entries(labels));

    let policy = match pull_policy {
        PullPolicy::Missing => None,
        PullPolicy::Always => Some("always"),
        PullPolicy::Never => Some("never"),
    };
    table.set_optional("pull_policy", policy);
    table.set_inline("log", log_limits_table(*log));
    table.set_optional("docker_socket", docker_socket.as_deref());
    table.set_strings("devices", devices);
    table.set_inline("sysctls", Section::from_entries(sysctls));
    table.set_inline("volume_files", Section::from_entries(volume_files));
    table.set_optional("restart", (!restart.is_always()).then(|| restart.to_string()));
    table.set_optional("pid", host_pid.then_some("host"));
    table.set_optional("stdin_open", stdin_open.then_some(true));
    table.add_tables("file", files.iter().map(file_table));
    table.add_tables("merge", merges.iter().map(merge_table));
}

fn write_ulimit(limits: &mut Section, name: &str, Ulimit { soft, hard }: Ulimit) {
    if soft == hard {
        return limits.set(name, integer(soft));
    }
    let mut both = Section::default();
    both.set("soft", integer(soft));
    both.set("hard", integer(hard));
    limits.set_inline(name, both);
}

fn log_limits_table(LogLimits { max_size, max_files }: LogLimits) -> Section {
    let defaults = LogLimits::default();
    let mut table = Section::default();
    table.set_unless_default("max_size", size(max_size), size(defaults.max_size));
    table.set_unless_default("max_files", max_files, defaults.max_files);
    table
}

fn merge_table(Merge { from, into, subpath, keep, replace }: &Merge) -> Section {
    let mut table = Section::default();
    table.set("from", from.as_str());
    table.set("into", into.as_str());
    table.set_unless_default("subpath", subpath.as_str(), "");
    table.set_strings("keep", keep);
    table.set_strings("replace", replace);
    table
}

fn file_table(File { path, content, mode, owner }: &File) -> Section {
    let mut table = Section::default();
    table.set("path", path.as_str());
    table.set_optional("mode", (*mode != File::DEFAULT_MODE).then(|| format!("{mode:04o}")));
    table.set_unless_default("owner", owner.to_string(), Owner::default().to_string());
    table.set("content", content.as_str());
    table
}
