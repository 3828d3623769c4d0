//! Reads the container options of a service.

use ::toml::de::DeValue;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::spec::container::SelinuxLabel;
use orca_model::spec::container::{ContainerOptions, File, LogLimits, Owner, PullPolicy, Ulimit};
use orca_model::spec::merge::Merge;
use orca_model::spec::restart::RestartPolicy;
use orca_rules::check::KeyPath;

use super::table::{Item, Table};
use super::value::memory_size;
use crate::env_file;

/// Returns the options, and the key path of each entry of their `files`, with which later errors are located.
pub(super) fn read(table: &mut Table<'_>, is_module: bool) -> (ContainerOptions, Vec<KeyPath>) {
    // The files of a module are part of its source.
    let (files, key_paths) = if is_module { Default::default() } else { files(table).into_iter().unzip() };
    let options = ContainerOptions {
        entrypoint: table.get("entrypoint").map(|item| owned_strings(item.arguments())),
        user: table.get("user").and_then(|item| user(&item)),
        working_dir: table.string("working_dir").map(str::to_owned),
        hostname: table.string("hostname").map(str::to_owned),
        stop_signal: table.string("stop_signal").map(str::to_owned),
        read_only: table.flag("read_only").unwrap_or_default(),
        tmpfs: tmpfs(table),
        shm_size: table.get("shm_size").and_then(|item| memory_size(&item)),
        ulimits: ulimits(table),
        cap_add: capabilities(table, "cap_add"),
        cap_drop: capabilities(table, "cap_drop"),
        extra_hosts: string_map(table, "extra_hosts"),
        is_internet_blocked: table.flag("internet") == Some(false),
        labels: string_map(table, "labels"),
        pull_policy: match table.get("pull_policy").and_then(|item| item.word(&["missing", "always", "never"])) {
            Some("always") => PullPolicy::Always,
            Some("never") => PullPolicy::Never,
            Some(_) | None => PullPolicy::Missing,
        },
        log: log(table),
        files,
        shared_paths: paths(table, "shared_paths"),
        ephemeral_paths: paths(table, "ephemeral_paths"),
        create_paths: paths(table, "create_paths"),
        selinux_labels: selinux_labels(table),
        merges: table.tables("merge", read_merge).into_iter().flatten().collect(),
        volume_files: string_map(table, "volume_files"),
        docker_socket: table.string("docker_socket").map(str::to_owned),
        devices: paths(table, "devices"),
        sysctls: string_map(table, "sysctls"),
        restart: table.get("restart").and_then(|item| restart_policy(&item)).unwrap_or_default(),
        host_pid: table.get("pid").and_then(|item| item.word(&["host"])).is_some(),
        stdin_open: table.flag("stdin_open").unwrap_or(false),
    };

    (options, key_paths)
}

fn owned_strings(items: Vec<(Item<'_>, &str)>) -> Vec<String> {
    items.into_iter().map(|(_, text)| text.to_owned()).collect()
}

fn restart_policy(item: &Item<'_>) -> Option<RestartPolicy> {
    item.parse(str::parse::<RestartPolicy>, Some("use \"always\", \"on-failure\", \"on-failure:3\" or \"no\""))
}

/// Also accepts an integer, as in `user = 1000`.
fn user(item: &Item<'_>) -> Option<String> {
    match item.value {
        DeValue::Integer(_) => item.count().map(|number| number.to_string()),
        _ => item.string().map(str::to_owned),
    }
}

/// Reads entries such as `"/run"` or `"/tmp:size=64m,mode=1777"`.
fn tmpfs(table: &mut Table<'_>) -> SortedMap<String, String> {
    let mut directories = SortedMap::new();
    for (item, text) in table.get("tmpfs").iter().flat_map(Item::strings) {
        let (path, options) = text.split_once(':').unwrap_or((text, ""));
        if directories.insert(path.to_owned(), options.to_owned()).is_some() {
            item.report_invalid(format!("`{path}` is given twice"), Some("remove it here"));
        }
    }
    directories
}

/// Reads `nofile = 65535`, or both limits: `nproc = { soft = 100, hard = 200 }`.
fn ulimits(table: &mut Table<'_>) -> SortedMap<String, Ulimit> {
    table.table("ulimits", |limits| {
        limits.entries().into_iter().filter_map(|(name, item)| Some((name.to_owned(), ulimit(&item)?))).collect()
    })
}

fn ulimit(item: &Item<'_>) -> Option<Ulimit> {
    match item.value {
        DeValue::Table(_) => item.read_table(|limit| {
            let both = [limit.count("soft"), limit.count("hard")];
            let [Some(soft), Some(hard)] = both else {
                // A value that is present but invalid has already been reported.
                if limit.get("soft").is_none() || limit.get("hard").is_none() {
                    limit.report_missing(
                        "soft",
                        "this limit needs `soft` and `hard`",
                        "or use a single number for both",
                    );
                }
                return None;
            };
            Some(Ulimit { soft: soft.into(), hard: hard.into() })
        }),
        _ => item.count().map(|both| Ulimit { soft: both.into(), hard: both.into() }),
    }
}

/// Reads capability names, and removes the prefix `CAP_` that Compose accepts.
fn capabilities(table: &mut Table<'_>, key: &'static str) -> SortedSet<String> {
    table.get(key).iter().flat_map(Item::strings).map(|(_, text)| normalize_capability(text)).collect()
}

fn normalize_capability(text: &str) -> String {
    let upper = text.to_ascii_uppercase();
    upper.strip_prefix("CAP_").map(str::to_owned).unwrap_or(upper)
}

fn paths(table: &mut Table<'_>, key: &'static str) -> SortedSet<String> {
    table.get(key).iter().flat_map(Item::strings).map(|(_, text)| text.to_owned()).collect()
}

fn selinux_labels(table: &mut Table<'_>) -> SortedMap<String, SelinuxLabel> {
    table.table("selinux_labels", |entries| {
        let labels = entries.entries().into_iter().filter_map(|(path, item)| {
            let is_private = item.word(&["shared", "private"])? == "private";
            Some((path.to_owned(), if is_private { SelinuxLabel::Private } else { SelinuxLabel::Shared }))
        });
        labels.collect()
    })
}

/// Reads a table of user-defined names with string values.
fn string_map(table: &mut Table<'_>, key: &'static str) -> SortedMap<String, String> {
    table.table(key, |entries| {
        entries
            .entries()
            .into_iter()
            .filter_map(|(name, item)| Some((name.to_owned(), item.free_form_string()?.to_owned())))
            .collect()
    })
}

/// Reads one `[[service.merge]]`, which updates the volume mounted at `into` with the files mounted at `from`.
fn read_merge(merge: &mut Table<'_>) -> Option<Merge> {
    for key in ["from", "into"] {
        if merge.get(key).is_none() {
            merge.report_missing(key, &format!("this merge has no `{key}`"), "add the `path` of a volume");
        }
    }

    let from = merge.string("from").map(str::to_owned);
    let into = merge.string("into").map(str::to_owned);
    let subpath = merge.string("subpath").unwrap_or_default().to_owned();
    let keep = paths(merge, "keep");
    let replace = paths(merge, "replace");
    Some(Merge { from: from?, into: into?, subpath, keep, replace })
}

fn log(table: &mut Table<'_>) -> LogLimits {
    let defaults = LogLimits::default();
    table.table("log", |log| LogLimits {
        max_size: log.get("max_size").and_then(|item| memory_size(&item)).unwrap_or(defaults.max_size),
        max_files: log.count("max_files").unwrap_or(defaults.max_files),
    })
}

fn files(table: &mut Table<'_>) -> Vec<(File, KeyPath)> {
    table.tables("file", read_file_mount).into_iter().flatten().collect()
}

/// Reads one `[[service.file]]`. Its text is either inline in `content`, or in the local file that `source` names.
fn read_file_mount(file: &mut Table<'_>) -> Option<(File, KeyPath)> {
    const EXACTLY_ONE_HINT: &str = "a file must have exactly one of `source` and `content`";

    let path = file.string("path").map(str::to_owned);
    if file.get("path").is_none() {
        file.report_missing(
            "path",
            "this file has no `path`",
            "add `path = \"/etc/app.conf\"`: its path inside the container",
        );
    }

    let content = match (file.get("source"), file.get("content")) {
        (Some(_), Some(content)) => {
            content.report_conflict("this file has both `source` and `content`", EXACTLY_ONE_HINT);
            None
        }
        (Some(source), None) => source_file_text(&source),
        (None, Some(content)) => content.string().map(str::to_owned),
        (None, None) => {
            file.report_missing(
                "source",
                "this file has no content",
                "add `source = \"./app.conf\"` or `content = \"…\"`",
            );
            None
        }
    };

    let mode = file.get("mode").and_then(|item| item.parse(parse_mode, Some("for example \"0644\"")));
    let owner = file.get("owner").and_then(|item| item.parse(str::parse::<Owner>, Some("for example \"1000:1000\"")));

    let mount = File {
        path: path?,
        content: content?,
        mode: mode.unwrap_or(File::DEFAULT_MODE),
        owner: owner.unwrap_or_default(),
    };
    Some((mount, file.key_path.clone()))
}

/// The text of the file that `source` names, unless it contains secrets.
fn source_file_text(source: &Item<'_>) -> Option<String> {
    let text = source.file_contents()?;
    if env_file::contains_secrets(&text) {
        source.report_invalid(
            "this file contains secrets, and would be stored in plain text",
            Some("put its text in `content`, with `${secrets.NAME}` in place of each secret"),
        );
        return None;
    }

    Some(text)
}

fn parse_mode(text: &str) -> Result<u32, &'static str> {
    u32::from_str_radix(text, 8).map_err(|_| "this is not a valid file mode")
}
