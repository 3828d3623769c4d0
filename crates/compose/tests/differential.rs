//! Compares substitution, dotenv parsing, commands, ports, volumes and merging with `docker-compose config` on
//! generated projects. `cargo xtask long compose` runs it.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, reason = "it is shared with the normal suite, which uses all of it")]
#[path = "it/support.rs"]
mod support;

use std::fs;
use std::path::Path;
use std::process::Command;

use orca_model::collections::SortedSet;
use orca_model::spec::VolumeSource;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed, TestRunner};

/// The fragments from which variable values are generated.
const VALUE_FRAGMENTS: [&str; 24] = [
    "a",
    " ",
    "#",
    " #",
    "=",
    "é",
    "\\",
    "\\n",
    "\\c",
    "\\$",
    "\\'",
    "\\\"",
    "'",
    "$",
    "$$",
    "$SET",
    "${SET}",
    "${EMPTY:-x}",
    "${NONE-",
    "${SET:+",
    "${NONE:-${SET}}",
    "{",
    "}",
    "{x}",
];

/// The fragments from which commands are generated. Parentheses and backticks are omitted: only Compose rejects them.
const COMMAND_FRAGMENTS: [&str; 18] =
    ["a", "2", " ", "\t", "\n", "#", "'", "\"", "\\", "é", "''", "\"c d\"", "\\ ", "\\n", ";", "&&", "|", ">"];
const PORTS: [&str; 6] =
    ["7001:7000", "7002:7000/udp", "7010-7012:7020-7022", "7030:7040-7041", "0.0.0.0:7003:7004", "127.0.0.1:7005:7006"];
const VOLUMES: [&str; 6] = ["one:/a", "two:/a:ro", "one2:/b:z,ro", "/srv/x:/b:rw", "/srv/y:/c/", "two2:/d:ro,z"];

/// The service `a` according to Compose, or `None` if it refuses the project.
fn compose_service(binary: &str, directory: &Path) -> Option<serde_json::Value> {
    let mut command = Command::new(binary);
    let output = command.env_clear().current_dir(directory).args(["config", "--format", "json"]).output().unwrap();
    let project = output.status.success().then(|| serde_json::from_slice::<serde_json::Value>(&output.stdout));
    Some(project?.unwrap()["services"]["a"].clone())
}

/// The value of `OUT` according to Compose.
fn compose_value(binary: &str, directory: &Path) -> Option<String> {
    // The output is itself a Compose file, so it escapes dollar signs.
    Some(compose_service(binary, directory)?["environment"]["OUT"].as_str().unwrap().replace("$$", "$"))
}

fn imported_value(text: &str, directory: &Path) -> Option<String> {
    let files = support::Directory { path: directory.to_owned(), name: "shop".to_owned() };
    let file: toml::Table = support::import_text(text, &files).ok()?.text.parse().unwrap();
    Some(file["service"][0]["env"]["OUT"].as_str().unwrap().replace("$${", "${"))
}

/// The arguments, the public ports and the mounts of a service.
type Settings = (Vec<String>, SortedSet<String>, SortedSet<String>);

fn json_string(value: &serde_json::Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn compose_settings(service: &serde_json::Value) -> Settings {
    let items = |key: &str| service[key].as_array().cloned().unwrap_or_default().into_iter();

    let ports = items("ports").filter(|port| port["host_ip"] != "127.0.0.1");
    let ports = ports.map(|entry| {
        format!("{}/{} {}", json_string(&entry["published"]), json_string(&entry["protocol"]), entry["target"])
    });

    let mounts = items("volumes").map(|entry| {
        format!(
            "{} {} {}",
            json_string(&entry["source"]),
            json_string(&entry["target"]).trim_end_matches('/'),
            entry["read_only"] == true
        )
    });

    (items("command").map(|word| json_string(&word)).collect(), ports.collect(), mounts.collect())
}

fn imported_settings(text: &str) -> Option<Settings> {
    let text = support::import_text(text, &support::MemoryFiles::default()).ok()?.text;
    let file = orca_config::toml::SourceFile { name: "service.toml".to_owned(), text };
    let mut project = orca_config::toml::project(&file, &"p".parse().unwrap()).unwrap();
    let service = project.services.pop_first().unwrap().1;
    let ports = service.expose.iter().map(|(port, exposure)| format!("{port} {}", exposure.to));
    let mounts = service.volumes.iter().map(|volume| match &volume.source {
        VolumeSource::Named(name) => format!("{name} {} {}", volume.path, volume.read_only),
        VolumeSource::Host(host) => format!("{host} {} {}", volume.path, volume.read_only),
        VolumeSource::Nfs(export) => format!("{export} {} {}", volume.path, volume.read_only),
    });
    Some((service.command.clone(), ports.collect(), mounts.collect()))
}

/// Generates a Compose document with a command, ports and volumes.
fn document() -> impl Strategy<Value = String> {
    let words = prop::collection::vec(prop::sample::select(COMMAND_FRAGMENTS.to_vec()), 0..5);
    let lists = (prop::sample::subsequence(PORTS.to_vec(), 0..2), prop::sample::subsequence(VOLUMES.to_vec(), 0..2));
    (words, lists).prop_map(|(words, (ports, volumes))| {
        let command = format!("run {}", words.concat());
        let service = serde_json::json!({ "image": "a", "command": command, "ports": ports, "volumes": volumes });
        format!("name: shop\nvolumes: {{one: {{}}, two: {{}}, one2: {{}}, two2: {{}}}}\nservices:\n  a: {service}\n")
    })
}

#[test]
fn merged_commands_ports_and_volumes_match_docker_compose() {
    let binary = std::env::var("ORCA_TEST_COMPOSE").expect("ORCA_TEST_COMPOSE is the path of docker-compose");
    let directory = tempfile::tempdir().unwrap();

    let config = Config { cases: 300, failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..Config::default() };
    let result = TestRunner::new(config).run(&(document(), document()), |(base, overlay)| {
        let text = format!("{base}---\n{overlay}");
        fs::write(directory.path().join("compose.yaml"), &text).unwrap();
        prop_assert_eq!(
            imported_settings(&text),
            compose_service(&binary, directory.path()).as_ref().map(compose_settings)
        );
        Ok(())
    });

    result.unwrap();
}

#[test]
fn substituted_values_match_docker_compose() {
    let binary = std::env::var("ORCA_TEST_COMPOSE").expect("ORCA_TEST_COMPOSE is the path of docker-compose");
    let directory = tempfile::tempdir().unwrap();
    let value =
        prop::collection::vec(prop::sample::select(VALUE_FRAGMENTS.to_vec()), 0..5).prop_map(|pieces| pieces.concat());
    let quote = prop::sample::select(vec!["", "'", "\""]);
    let line_end = prop::sample::select(vec!["\n", "\r\n"]);
    let config = Config { cases: 1000, failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..Config::default() };

    let result =
        TestRunner::new(config).run(&(value, quote, line_end, any::<bool>()), |(value, quote, end, is_dotenv)| {
            let (line, yaml_value) = if is_dotenv {
                (format!("V={quote}{value}{quote}"), "${V}".to_owned())
            } else {
                (String::new(), value)
            };
            let yaml_value = serde_json::to_string(&yaml_value).unwrap();
            let text =
                format!("name: shop\nservices:\n  a:\n    image: a\n    environment:\n      OUT: {yaml_value}\n");
            fs::write(directory.path().join(".env"), format!("SET=set{end}EMPTY={end}{line}{end}")).unwrap();
            fs::write(directory.path().join("compose.yaml"), &text).unwrap();
            prop_assert_eq!(imported_value(&text, directory.path()), compose_value(&binary, directory.path()));
            Ok(())
        });

    result.unwrap();
}
