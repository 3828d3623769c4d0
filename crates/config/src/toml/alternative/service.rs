//! Rewrites the keys of a `[[service]]`.

use std::ops::Range;

use ::toml::Spanned;
use ::toml::de::DeTable;
use orca_model::spec::restart::RestartPolicy;

use crate::toml::tree::{
    Value, append, get_integer, get_string, get_strings, get_table, new_array, new_flag, new_string, new_table, rename,
    set,
};

const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// An element of `mounts`.
struct Mount<'a> {
    span: Range<usize>,
    source: &'a str,
    path: &'a str,
    is_read_only: bool,
}

pub fn translate(service: &mut DeTable<'_>) {
    rename(service, "cmd", "command");
    translate_runtime(service);
    translate_policies(service);
    translate_ports(service);
    name_volume(service);
    translate_mounts(service);

    if let Some(build) = get_table(service, "build") {
        translate_build(build);
    }
    if let Some(backup) = get_table(service, "backup") {
        translate_backup(backup);
    }
    if let Some(gpu) = get_table(service, "resources").and_then(|resources| get_table(resources, "gpu"))
        && let Some(mebibytes) = get_integer(gpu, "vram_min")
    {
        set(gpu, "vram_min", new_string(mebibytes.span(), format!("{}Mi", mebibytes.get_ref())));
    }
}

/// Orca derives the runtime from `module`, so a value that agrees with it adds nothing.
fn translate_runtime(service: &mut DeTable<'_>) {
    let derived = if service.contains_key("module") { "wasm" } else { "container" };
    if get_string(service, "runtime").is_some_and(|runtime| runtime.get_ref() == derived) {
        service.remove("runtime");
    }
}

fn translate_policies(service: &mut DeTable<'_>) {
    if let Some(policy) = get_string(service, "pull_policy").filter(|policy| policy.get_ref() == "if-not-present") {
        set(service, "pull_policy", new_string(policy.span(), "missing"));
    }

    let Some(policy) = get_string(service, "restart_policy").filter(|_| !service.contains_key("restart")) else {
        return;
    };
    let restart = match policy.get_ref().as_str() {
        // A service that `orca stop` has stopped stays stopped.
        "unless-stopped" => "always",
        word if word.parse::<RestartPolicy>().is_ok() => word,
        _ => return,
    };
    service.remove("restart_policy");
    set(service, "restart", new_string(policy.span(), restart));
}

fn translate_ports(service: &mut DeTable<'_>) {
    if let Some(host_port) = get_integer(service, "host_port")
        && let Some(port) = get_integer(service, "port")
    {
        service.remove("host_port");
        let mapping = format!("{}:{}/tcp", host_port.get_ref(), port.get_ref());
        append(service, "expose", new_string(host_port.span(), mapping));
    }

    // A third part is an address, and `expose` opens a port on all of them.
    let Some(mappings) = get_strings(service, "extra_ports") else { return };
    if mappings.iter().all(|mapping| mapping.get_ref().matches(':').count() == 1) {
        service.remove("extra_ports");
        for mapping in mappings {
            let transport = if mapping.get_ref().contains('/') { "" } else { "/tcp" };
            append(service, "expose", new_string(mapping.span(), format!("{}{transport}", mapping.get_ref())));
        }
    }
}

/// The single table `[service.volume]` needs no name.
fn name_volume(service: &mut DeTable<'_>) {
    if let Some(name) = get_string(service, "name")
        && let Some(volume) = get_table(service, "volume")
        && !["name", "host", "nfs"].iter().any(|source| volume.contains_key(*source))
    {
        set(volume, "name", new_string(name.span(), format!("{}-data", name.get_ref())));
    }
}

fn translate_mounts(service: &mut DeTable<'_>) {
    let Some(mounts) = get_strings(service, "mounts") else { return };
    let Some(mounts) = mounts.iter().map(parse_mount).collect::<Option<Vec<_>>>() else { return };
    service.remove("mounts");

    for mount in mounts {
        if DOCKER_SOCKETS.contains(&mount.source) && !service.contains_key("docker_socket") {
            set(service, "docker_socket", new_string(mount.span, mount.path));
        } else {
            append(service, "volume", volume_table(&mount));
        }
    }
}

/// Parses `SOURCE:PATH[:ro|:rw]`.
fn parse_mount(mount: &Spanned<String>) -> Option<Mount<'_>> {
    let parts: Vec<&str> = mount.get_ref().split(':').collect();
    let ([source, path] | [source, path, "ro" | "rw"]) = parts[..] else { return None };
    Some(Mount { span: mount.span(), source, path, is_read_only: parts.get(2) == Some(&"ro") })
}

/// As in Docker, a source without a slash is the name of a volume.
fn volume_table<'i>(mount: &Mount<'_>) -> Value<'i> {
    let entries = [
        (if mount.source.contains('/') { "host" } else { "name" }, new_string(mount.span.clone(), mount.source)),
        ("path", new_string(mount.span.clone(), mount.path)),
        ("read_only", new_flag(mount.span.clone(), mount.is_read_only)),
    ];
    new_table(mount.span.clone(), entries)
}

/// With `context`, the Dockerfile is relative to the root of the repository, and not to the context.
fn translate_build(build: &mut DeTable<'_>) {
    if build.contains_key("path") || !build.contains_key("repo") {
        return;
    }
    let Some(context) = get_string(build, "context") else { return };
    rename(build, "context", "path");

    let directories = split_path(context.get_ref());
    let dockerfile = get_string(build, "dockerfile");
    if directories.is_empty() || (dockerfile.is_none() && build.contains_key("dockerfile")) {
        return;
    }

    let dockerfile = dockerfile.unwrap_or_else(|| Spanned::new(context.span(), "Dockerfile".to_owned()));
    let names = split_path(dockerfile.get_ref());
    let common = directories.iter().zip(&names).take_while(|(directory, name)| directory == name).count();
    let relative = format!("{}{}", "../".repeat(directories.len() - common), names[common..].join("/"));
    set(build, "dockerfile", new_string(dockerfile.span(), relative));
}

fn split_path(path: &str) -> Vec<&str> {
    path.split('/').filter(|name| !matches!(*name, "" | ".")).collect()
}

fn translate_backup(backup: &mut DeTable<'_>) {
    let Some(script) = get_string(backup, "pre_hook").filter(|_| !backup.contains_key("before")) else { return };
    let arguments = ["sh", "-c", script.get_ref().as_str()].map(|argument| new_string(script.span(), argument));
    backup.remove("pre_hook");
    set(backup, "before", new_array(script.span(), arguments));
}
