//! Changes to container options. Nearly all of them require new containers.

use super::{Change, Effect, or_none};
use crate::collections::SortedMap;
use crate::spec::container::{ContainerOptions, File, LogLimits, PullPolicy, Ulimit};
use crate::spec::merge::Merge;

pub(super) fn compare(change: &mut Change, old: &ContainerOptions, new: &ContainerOptions) {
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
    } = new;

    const EFFECT: Effect = Effect::Replace;

    change.compare(EFFECT, "entrypoint", &old.entrypoint, entrypoint, |entrypoint| match entrypoint.as_deref() {
        None => "image default".to_owned(),
        Some([]) => "none".to_owned(),
        Some(words) => words.join(" "),
    });
    change.compare(EFFECT, "user", &old.user, user, or_image_default);
    change.compare(EFFECT, "working_dir", &old.working_dir, working_dir, or_image_default);
    change.compare(EFFECT, "hostname", &old.hostname, hostname, or_none);
    change.compare(EFFECT, "stop_signal", &old.stop_signal, stop_signal, or_image_default);

    change.compare(EFFECT, "read_only", &old.read_only, read_only, bool::to_string);
    change.compare_maps(EFFECT, "tmpfs", &old.tmpfs, tmpfs);
    change.compare(EFFECT, "shm_size", &old.shm_size, shm_size, or_none);
    change.compare_maps(EFFECT, "ulimit", &ulimit_pairs(&old.ulimits), &ulimit_pairs(ulimits));
    change.compare_sets(EFFECT, "added capability", &old.cap_add, cap_add);
    change.compare_sets(EFFECT, "dropped capability", &old.cap_drop, cap_drop);
    change.compare_maps(EFFECT, "extra host", &old.extra_hosts, extra_hosts);
    change.compare(EFFECT, "internet", &!old.is_internet_blocked, &!*is_internet_blocked, bool::to_string);
    change.compare_maps(EFFECT, "label", &old.labels, labels);

    // The pull policy applies to the next pull, so running containers are unaffected.
    change.compare(Effect::Remember, "pull_policy", &old.pull_policy, pull_policy, |policy| match policy {
        PullPolicy::Missing => "missing".to_owned(),
        PullPolicy::Always => "always".to_owned(),
        PullPolicy::Never => "never".to_owned(),
    });
    change.compare(EFFECT, "log", &old.log, log, |LogLimits { max_size, max_files }| {
        format!("{max_files} files of {max_size}")
    });

    change.compare_maps(EFFECT, "file", &files_by_path(&old.files), &files_by_path(files));
    change.compare_sets(Effect::Remember, "shared path", &old.shared_paths, shared_paths);
    change.compare_sets(Effect::Remember, "ephemeral path", &old.ephemeral_paths, ephemeral_paths);
    change.compare_maps(EFFECT, "SELinux label of", &old.selinux_labels, selinux_labels);
    change.compare_sets(EFFECT, "created path", &old.create_paths, create_paths);
    change.compare_maps(EFFECT, "merge", &merges_by_description(&old.merges), &merges_by_description(merges));
    change.compare_maps(EFFECT, "volume file", &old.volume_files, volume_files);
    change.compare(EFFECT, "docker_socket", &old.docker_socket, docker_socket, or_none);
    change.compare_sets(EFFECT, "device", &old.devices, devices);
    change.compare_maps(EFFECT, "sysctl", &old.sysctls, sysctls);
    change.compare(EFFECT, "restart", &old.restart, restart, ToString::to_string);
    change.compare(EFFECT, "host PID namespace", &old.host_pid, host_pid, bool::to_string);
    change.compare(EFFECT, "stdin_open", &old.stdin_open, stdin_open, bool::to_string);
}

fn or_image_default(text: &Option<String>) -> String {
    text.clone().unwrap_or_else(|| "image default".to_owned())
}

fn ulimit_pairs(limits: &SortedMap<String, Ulimit>) -> SortedMap<String, (u64, u64)> {
    limits.iter().map(|(name, Ulimit { soft, hard })| (name.clone(), (*soft, *hard))).collect()
}

fn merges_by_description(merges: &[Merge]) -> SortedMap<String, &Merge> {
    merges.iter().map(|merge| (format!("of {} into {}", merge.from, merge.into), merge)).collect()
}

fn files_by_path(files: &[File]) -> SortedMap<String, File> {
    files.iter().map(|file| (file.path.clone(), file.clone())).collect()
}
