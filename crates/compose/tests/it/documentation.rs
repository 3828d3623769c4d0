//! Checks that docs/reference/compose-keys.md matches the table of Compose keys, and that the importer behaves as the table specifies.

use std::path::Path;

use expect_test::expect_file;
use orca_compose::keys::{KeySupport, Section, document};
use orca_compose::{ImportResult, NoteSeverity};
use orca_model::collections::SortedMap;

use crate::support::{MemoryFiles, import_text, notes};

const TABLES_MARKER: &str =
    "<!-- The tables below are written by a test: UPDATE_EXPECT=1 cargo test -p orca-compose -->\n\n";

#[test]
fn the_documentation_has_every_key() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/compose-keys.md");
    let text = std::fs::read_to_string(&path).unwrap();
    let (prose, _) =
        text.split_once(TABLES_MARKER).expect("docs/reference/compose-keys.md has a mark above its tables");
    expect_file![path].assert_eq(&format!("{prose}{TABLES_MARKER}{}", document()));
}

/// The keys of the specification of 2025, so that none is forgotten in the table.
const SPECIFICATION: [(Section, &str); 9] = [
    (Section::File, "version name services networks volumes configs secrets models include"),
    (
        Section::Service,
        "annotations attach blkio_config build cap_add cap_drop cgroup cgroup_parent command configs container_name cpu_count \
         cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares cpus cpuset credential_spec depends_on \
         deploy develop device_cgroup_rules devices dns dns_opt dns_search domainname driver_opts entrypoint env_file \
         environment expose extends external_links extra_hosts gpus group_add healthcheck hostname image init ipc isolation \
         label_file labels links logging mac_address mem_limit mem_reservation mem_swappiness memswap_limit models \
         network_mode networks oom_kill_disable oom_score_adj pid pids_limit platform ports post_start pre_stop privileged \
         profiles provider pull_policy read_only restart runtime scale secrets security_opt shm_size stdin_open \
         stop_grace_period stop_signal storage_opt sysctls tmpfs tty ulimits use_api_socket user userns_mode uts volumes \
         volumes_from working_dir",
    ),
    (
        Section::Build,
        "context dockerfile dockerfile_inline args ssh cache_from cache_to additional_contexts extra_hosts isolation \
         privileged labels no_cache pull network provenance sbom entitlements secrets shm_size tags target ulimits platforms",
    ),
    (
        Section::Deploy,
        "endpoint_mode labels mode placement replicas resources restart_policy rollback_config update_config",
    ),
    (Section::Probe, "test interval timeout retries start_period start_interval disable"),
    (Section::Volume, "driver driver_opts external labels name"),
    (Section::Network, "attachable driver driver_opts enable_ipv4 enable_ipv6 external internal ipam labels name"),
    (Section::Config, "file environment content external name"),
    (Section::Secret, "file environment external name"),
];

#[test]
fn no_key_of_the_specification_is_missing_or_listed_twice() {
    for (section, specified) in SPECIFICATION {
        for name in specified.split_whitespace() {
            assert!(section.key(name).is_some(), "{section:?} {name}");
        }
    }
    for section in Section::ALL {
        let names: Vec<&str> = section.keys().iter().map(|key| key.name).collect();
        let unique: orca_model::collections::SortedSet<&&str> = names.iter().collect();
        assert_eq!(unique.len(), names.len(), "{section:?}");
    }
}

/// A file with this key in this section, and the same file without it.
fn files_with_and_without_key(section: Section, name: &str, value: &str) -> (String, String) {
    let entry = format!("{name}: {value}");
    let image = if (section, name) == (Section::Service, "image") { "" } else { "    image: web:1\n" };
    let file = |service: &str, top: &str| {
        format!("services:\n  db: {{image: other, x-orca: {{acknowledge: [networks]}}}}\n  web:\n{image}{service}{top}")
    };

    // Adds the keys that a mapping needs to be valid without the tested key.
    let in_mapping = |before: &str, needed: &[&str], after: &str| {
        let rest: Vec<&str> = needed.iter().copied().filter(|other| !other.starts_with(&format!("{name}:"))).collect();
        let all_entries = rest.iter().copied().chain([entry.as_str()]).collect::<Vec<_>>().join(", ");
        (format!("    {before}{{{all_entries}}}{after}\n"), format!("    {before}{{{}}}{after}\n", rest.join(", ")))
    };

    let (with, without) = match section {
        Section::File => return (file("", &format!("{entry}\n")), file("", "")),
        Section::Include => {
            let rest = if name == "path" { String::new() } else { ", path: other.yaml".to_owned() };
            return (file("", &format!("include: [{{{entry}{rest}}}]\n")), file("", ""));
        }
        Section::Service => (format!("    {entry}\n"), String::new()),
        Section::Extends => in_mapping("extends: ", &["service: base"], ""),
        Section::Dependency if name == "required" => in_mapping("depends_on: {missing: ", &[], "}"),
        Section::Dependency => in_mapping("depends_on: {db: ", &[], "}"),
        Section::Probe => in_mapping("healthcheck: ", &["test: [CMD, check]", "start_period: 1s"], ""),
        Section::Logging => in_mapping("logging: ", &[], ""),
        Section::Port => in_mapping("ports: [", &["target: 5432"], "]"),
        Section::Mount if name == "tmpfs" => in_mapping("volumes: [", &["target: /data", "type: tmpfs"], "]"),
        Section::Mount => in_mapping("volumes: [", &["target: /data", "source: ./dir", "type: bind"], "]"),
        Section::EnvFile if name == "required" => in_mapping("env_file: [", &["path: missing.env"], "]"),
        Section::EnvFile => in_mapping("env_file: [", &["path: web.env"], "]"),
        Section::FileMount => in_mapping("configs: [", &["source: one"], "]"),
        Section::ServiceNetwork => in_mapping("networks: {default: ", &[], "}"),
        Section::Build => in_mapping("build: ", &["context: ."], ""),
        Section::Deploy => in_mapping("deploy: ", &[], ""),
        Section::Resources => in_mapping("deploy: {resources: ", &[], "}"),
        Section::Limits => in_mapping("deploy: {resources: {limits: ", &[], "}}"),
        Section::Reservations => in_mapping("deploy: {resources: {reservations: ", &[], "}}"),
        Section::Placement => in_mapping("deploy: {placement: ", &[], "}"),
        Section::RestartPolicy => in_mapping("deploy: {restart_policy: ", &[], "}"),
        Section::Volume | Section::Network | Section::Config | Section::Secret => {
            let (kind, mounted, needed) = match section {
                Section::Volume => ("volumes", "    volumes: ['thing:/data']\n", ""),
                Section::Network => ("networks", "    networks: [thing]\n", ""),
                Section::Config => ("configs", "    configs: [thing]\n", "content: text"),
                _ => ("secrets", "    secrets: [thing]\n", "file: web.env"),
            };
            let replaces_content = ["file", "content", "environment", "external"].contains(&name);
            let rest = if replaces_content || needed.is_empty() { String::new() } else { format!(", {needed}") };
            let with = file(mounted, &format!("{kind}: {{thing: {{{entry}{rest}}}}}\n"));
            return (with, file(mounted, &format!("{kind}: {{thing: {{{needed}}}}}\n")));
        }
    };

    let configs = "configs: {one: {content: text}, two: {content: other}}\nvolumes: {data: {}}\nnetworks: {default: {}}\n\
         secrets: {token: {file: web.env}}\n";
    (file(&with, configs), file(&without, configs))
}

/// A value for each key that does not accept generic values such as `{a: b}` or `[a]`.
fn value(section: Section, name: &str) -> &'static str {
    match (section, name) {
        (Section::File, "name") => "other",
        (Section::File, "services") => "",
        (Section::File, "include") => "[other.yaml]",
        (Section::File, "configs") => "{a: {content: text}}",
        (Section::File, "secrets") => "{a: {file: web.env}}",
        (Section::Include, "path") => "other.yaml",
        (Section::Include, "env_file") => "web.env",
        (Section::Include, "project_directory") => "sub",
        (Section::Service, "build") => ".",
        (Section::Service, "cap_add" | "cap_drop") => "[NET_ADMIN]",
        (Section::Service, "configs" | "secrets") => "[]",
        (Section::Service, "volumes") => "['data:/data']",
        (Section::Service, "links") => "['db:sql']",
        (Section::Service, "devices") => "[/dev/dri]",
        (Section::Service, "gpus") => "all",
        (Section::Reservations, "devices") => "[{capabilities: [gpu], count: 1}]",
        (Section::Mount, "volume") => "{nocopy: true}",
        (Section::Service, "depends_on") => "[db]",
        (Section::Service, "extends") => "{file: other.yaml, service: base}",
        (Section::Service, "deploy") => "{replicas: 2}",
        (Section::Service, "env_file") => "web.env",
        (Section::Service, "expose") => "['3000']",
        (Section::Service, "extra_hosts") => "['a:10.0.0.5']",
        (Section::Service, "healthcheck") => "{test: check}",
        (Section::Service, "environment") => "{A: b}",
        (Section::Service, "networks") => "[default]",
        (Section::Service, "image") => "web:2",
        (Section::Service, "init" | "read_only" | "privileged" | "tty" | "stdin_open" | "attach") => "true",
        (Section::Service, "logging") => "{options: {max-size: 1m}}",
        (Section::Service, "mem_limit" | "mem_reservation" | "shm_size") => "64m",
        (Section::Service, "cpus" | "cpu_count" | "scale") => "2",
        (Section::Service, "network_mode") => "host",
        (Section::Service, "ports") => "['80:80']",
        (Section::Service, "profiles") => "[debug]",
        (Section::Service, "pull_policy") => "always",
        (Section::Service, "restart") => "'no'",
        (Section::Service, "stop_grace_period") => "30s",
        (Section::Service, "tmpfs") => "/run",
        (Section::Service, "ulimits") => "{nofile: 1024}",
        (Section::Extends, "file") => "other.yaml",
        (Section::Extends, "service") => "db",
        (Section::Dependency, "condition") => "service_started",
        (Section::Dependency, "required") => "false",
        (Section::Dependency, "restart") => "true",
        (Section::Probe, "test") => "[CMD, other]",
        (Section::Probe, "retries") => "5",
        (Section::Probe, "disable") => "true",
        (Section::Probe, _) => "10m",
        (Section::Logging, "driver") => "syslog",
        (Section::Logging, "options") => "{max-size: 1m}",
        (Section::Port, "target") => "6379",
        (Section::Port, "published") => "5433",
        (Section::Port, "host_ip") => "127.0.0.1",
        (Section::Port, "protocol") => "udp",
        (Section::Port, "app_protocol") => "http",
        (Section::Mount, "type") => "tmpfs",
        (Section::Mount, "source") => "./other",
        (Section::Mount, "target") => "/other",
        (Section::Mount, "read_only") => "true",
        (Section::Mount, "tmpfs") => "{size: 64m}",
        (Section::EnvFile, "path") => "web.env",
        (Section::EnvFile, "required") => "false",
        (Section::FileMount, "source") => "two",
        (Section::FileMount, "target") => "/etc/two",
        (Section::FileMount, "mode") => "0440",
        (Section::FileMount, _) => "1000",
        (Section::Build, "context") => "other",
        (Section::Build, "args") => "[A=b]",
        (Section::Build, "secrets") => "[token]",
        (Section::Deploy, "mode") => "global",
        (Section::Deploy, "replicas") => "2",
        (Section::Deploy, "placement") => "{constraints: [node.hostname == n1]}",
        (Section::Deploy, "resources") => "{limits: {memory: 64m}}",
        (Section::Deploy, "restart_policy") => "{condition: none}",
        (Section::Resources, "limits" | "reservations") => "{memory: 64m}",
        (Section::Limits | Section::Reservations, "memory") => "64m",
        (Section::Limits | Section::Reservations, "cpus") => "'0.5'",
        (Section::Placement, "constraints") => "[node.labels.zone == eu]",
        (Section::RestartPolicy, "condition") => "none",
        (Section::RestartPolicy, "max_attempts") => "3",
        (Section::Volume, "driver") => "nfs",
        (Section::Volume, "driver_opts") => "{type: none, o: bind, device: /srv/data}",
        (Section::Volume, "external") => "true",
        (Section::Network, "external" | "internal") => "true",
        (Section::Config | Section::Secret, "external") => "true",
        (Section::Config | Section::Secret, "file") => "other.yaml",
        (Section::Config | Section::Secret, "environment") => "HOME",
        (
            _,
            "annotations" | "labels" | "sysctls" | "driver_opts" | "options" | "blkio_config" | "develop" | "models",
        ) => "{a: b}",
        (Section::File, _) => "{a: {}}",
        _ => "a",
    }
}

#[test]
fn the_importer_handles_each_key_as_documented() {
    let files = MemoryFiles(SortedMap::from([
        ("other.yaml", "services:\n  base:\n    image: base\n    user: root\n"),
        ("web.env", "A=1\n"),
    ]));

    let mut mismatches = Vec::new();
    for section in Section::ALL {
        for key in section.keys() {
            // `services` contains all the other tested keys.
            if section == Section::File && key.name == "services" {
                continue;
            }

            let (with_key, without_key) = files_with_and_without_key(section, key.name, value(section, key.name));

            let acknowledgement = format!("    x-orca: {{acknowledge: [{}]}}\n    image: ", key.name);
            let with_key = match key.harmful_uses {
                Some(_) => with_key.replacen("    image: ", &acknowledgement, 1),
                None => with_key,
            };

            let (with_key, without_key) = match (import_text(&with_key, &files), import_text(&without_key, &files)) {
                (Ok(with_key), Ok(without_key)) => (with_key, without_key),
                // The file is invalid without a required key, so the result is compared with an empty project.
                (Ok(with_key), Err(_)) => {
                    (with_key, ImportResult { text: String::new(), ..import_text("services: {}", &files).unwrap() })
                }
                (Err(problems), _) => {
                    mismatches.push(format!("{section:?} {}: {}\n{with_key}", key.name, problems[0]));
                    continue;
                }
            };

            let changes_output = with_key.text != without_key.text
                || with_key.project != without_key.project
                || with_key.secrets != without_key.secrets;
            let new_notes: Vec<_> = with_key.notes.iter().filter(|note| !without_key.notes.contains(note)).collect();
            let has_note = |severity: &[NoteSeverity]| new_notes.iter().any(|note| severity.contains(&note.severity));

            let is_as_documented = match key.support {
                // An unsupported key of a config replaces its content, so it also changes the output.
                KeySupport::Absent if section == Section::Config => has_note(&[NoteSeverity::ToDo]),
                KeySupport::Same | KeySupport::Renamed | KeySupport::Differs => changes_output || !new_notes.is_empty(),
                KeySupport::Unnecessary => !changes_output && has_note(&[NoteSeverity::NotNeeded]),
                KeySupport::Absent => !changes_output && has_note(&[NoteSeverity::ToDo, NoteSeverity::Changed]),
            };

            if !is_as_documented {
                mismatches.push(format!(
                    "{section:?} {}: {:?}, but {changes_output} {}",
                    key.name,
                    key.support,
                    notes(&with_key)
                ));
            }
        }
    }

    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}
