//! The conversion of names, ports, jobs, resources and mounts.

use orca_compose::SeedSource;
use orca_model::collections::SortedMap;

use crate::support::{MemoryFiles, converted, import_text};

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part}\n{text}");
    }
}

#[test]
fn every_name_that_compose_resolves_becomes_an_alias() {
    let (text, _) =
        converted("services: {db: {image: a, container_name: Main, hostname: pg}, b: {image: a, links: ['db:sql']}}");
    assert_contains(&text, &["aliases = [\"main\", \"pg\", \"sql\"]", "depends_on = { db = \"started\" }"]);
}

#[test]
fn unknown_ports_and_ranges_stay_published() {
    let (text, _) = converted("services: {a: {image: a, ports: ['7777:7777', '20000-20100:20000-20100/udp']}}");
    assert_contains(&text, &["expose = [\"7777/tcp\", \"20000-20100/udp\"]"]);
    let file = orca_config::toml::SourceFile { name: "service.toml".to_owned(), text };
    let project = orca_config::toml::project(&file, &"p".parse().unwrap()).unwrap();
    assert_eq!(project.services.values().next().unwrap().expose.len(), 102);
}

#[test]
fn a_one_shot_service_is_a_job_and_a_reservation_is_not_a_limit() {
    let (text, notes) = converted("services: {seed: {image: a, command: seed, mem_reservation: 32m}}");
    assert!(text.contains("[[job]]") && !text.contains("memory"), "{text}");
    assert_contains(&text, &["run_on_deploy = true"]);
    assert_contains(&notes, &["this is a job", "mem_reservation"]);
}

#[test]
fn only_a_secret_that_compose_requires_needs_a_value() {
    let file = "services: {a: {image: a, environment: {A: '${A_TOKEN}', B: '${B_TOKEN:?}'}}}";
    assert_eq!(Vec::from_iter(import_text(file, &MemoryFiles::default()).unwrap().optional_secrets), ["A_TOKEN"]);
}

#[test]
fn configuration_files_are_embedded_and_a_host_directory_is_created() {
    let files = MemoryFiles(SortedMap::from([("conf/a.conf", "a"), ("conf/sub/key", "PRIVATE KEY-----")]));
    let imported =
        import_text("services: {a: {image: a, volumes: ['./conf:/etc/nginx', '/srv/media:/media']}}", &files).unwrap();
    assert_contains(
        &imported.text,
        &[
            "path = \"/etc/nginx/a.conf\"\nsource = \"./conf/a.conf\"",
            "content = \"${secrets.FILE_CONF_SUB_KEY}\"",
            "create_paths = [\"/media\"]",
        ],
    );
}

#[test]
fn a_writable_directory_gets_the_same_volume_whether_or_not_it_is_empty() {
    let file = "services: {a: {image: a, volumes: ['./db:/etc/app/']}}";
    let empty = import_text(file, &MemoryFiles(SortedMap::from([("db/.gitkeep", "")]))).unwrap();
    let filled = import_text(file, &MemoryFiles(SortedMap::from([("db/rows", "1")]))).unwrap();
    assert_eq!(empty.text, filled.text);
    assert_contains(&empty.text, &["name = \"db-1cc694\"\npath = \"/etc/app\""]);
    assert!(empty.seeds.is_empty());
    assert_eq!(
        filled.seeds["db-1cc694"],
        SeedSource::Directory {
            path: "/srv/db".to_owned(),
            is_data: true,
            excluded: [].into(),
            permissions: [].into()
        }
    );
}

/// The name of the volume for a read-only directory with one file of this length.
fn volume_for_site(length: usize) -> String {
    let text: &'static str = "a".repeat(length).leak();
    let files = MemoryFiles(SortedMap::from([("site/index.html", text)]));
    let imported = import_text("services: {a: {image: a, volumes: ['./site:/usr/share/nginx/html']}}", &files)
        .expect("a valid file");
    assert_contains(&imported.text, &["read_only = true"]);
    imported.seeds.into_keys().next().expect("a volume")
}

#[test]
fn a_large_read_only_directory_gets_a_volume_for_each_version() {
    assert_ne!(volume_for_site(300_000), volume_for_site(300_001));
}

#[test]
fn nested_directories_stay_shared() {
    let (text, _) =
        converted("services: {a: {image: a, volumes: ['./d:/d:ro']}, b: {image: a, volumes: ['./d/e:/e']}}");
    assert_contains(
        &text,
        &["name = \"d-0c2492\"\npath = \"/d\"", "name = \"d-0c2492\"\nsubpath = \"e\"\npath = \"/e\""],
    );
}

/// A Compose file that mounts a subpath of a volume, followed by `extra_mounts`.
fn file_with_subpath(extra_mounts: &str) -> String {
    format!(
        "volumes: {{v: {{}}}}\nservices: {{a: {{image: a, volumes: [{{source: v, target: /x, volume: {{subpath: x}}}}{extra_mounts}]}}}}"
    )
}

#[test]
fn a_subpath_never_exposes_the_whole_volume() {
    let separate = import_text(&file_with_subpath(""), &MemoryFiles::default()).unwrap();
    assert_eq!(
        separate.seeds["v-x"],
        SeedSource::Docker { name: "shop_v".to_owned(), subpath: "x".to_owned(), is_external: false }
    );
    let service = parse_service(converted(&file_with_subpath(", 'v:/all'")).0);
    assert_eq!(Vec::from_iter(service.volumes.iter().map(|volume| volume.subpath.as_deref())), [Some("x"), None]);
    assert_eq!(service.written_volumes().count(), 1);
}

/// The only service of a valid service.toml.
fn parse_service(text: String) -> orca_model::spec::Service {
    let file = orca_config::toml::SourceFile { name: "service.toml".to_owned(), text };
    let project = orca_config::toml::project(&file, &"p".parse().expect("a valid name")).expect("a valid file");
    project.services.into_values().next().expect("a service")
}

/// The converted form of a service with this `build`.
fn service_with_build(build: &str) -> orca_model::spec::Service {
    let file = format!("secrets: {{key: {{environment: HOME}}}}\nservices: {{a: {{image: a, build: {build}}}}}");
    parse_service(converted(&file).0)
}

#[test]
fn every_form_of_build_is_converted() {
    assert_eq!(service_with_build("api").build.unwrap().path, "./api");
    let long = service_with_build(
        "{dockerfile: D, target: t, args: [A=1, HOME, UNSET], secrets: [{source: key, target: id}]}",
    )
    .build
    .unwrap();
    assert_eq!((long.path.as_str(), long.dockerfile.as_deref(), long.target.as_deref()), (".", Some("D"), Some("t")));
    assert_eq!(format!("{:?} {:?}", long.args, long.secrets), r#"{"A": "1", "HOME": "/root"} {"id": "HOME"}"#);

    let git = service_with_build("'https://example.com/org/app.git#next:api'").build.unwrap();
    assert_eq!((git.repo.as_ref().unwrap().branch.as_str(), git.path.as_str()), ("next", "api"));
    let inline = service_with_build(r#"{dockerfile_inline: "FROM a\nRUN echo $${B}\n"}"#).build.unwrap();
    assert_eq!(inline.dockerfile_inline.as_deref(), Some("FROM a\nRUN echo ${B}\n"));
}

#[test]
fn a_command_is_split_as_compose_splits_it() {
    let (text, notes) = converted("services:\n  a:\n    image: a\n    command: run a\\tb 'c\\t' x#d && e\n");
    assert_eq!(parse_service(text).command, ["run", "a\tb", "c\\t", "x#d"]);
    assert_contains(&notes, &["sh -c"]);
}

#[test]
fn an_underscore_in_a_hostname_and_a_mounted_device_are_accepted() {
    let options =
        parse_service(converted("services: {a: {image: a, hostname: a_b, volumes: ['/dev/dri:/dev/dri']}}").0)
            .container;
    assert_eq!(options.hostname.as_deref(), Some("a-b"));
    assert_eq!(Vec::from_iter(options.devices), ["/dev/dri:/dev/dri"]);
}

#[test]
fn host_access_is_listed_for_the_admin() {
    let (text, notes) = converted(
        "services: {a: {image: a, volumes: ['/var/run/docker.sock:/s:ro'], devices: [/dev/dri], sysctls: [net.a=1]}}",
    );
    assert_contains(&text, &["docker_socket = \"/s\"", "devices = [\"/dev/dri\"]", "sysctls = { \"net.a\" = \"1\" }"]);
    assert_contains(&notes, &["[\"device:/dev/dri\", \"docker-socket\", \"sysctl:net.a\"]"]);
}

#[test]
fn a_dependency_on_a_job_without_a_completion_condition_is_ignored_with_a_note() {
    let (_, notes) = converted("services: {migrate: {image: a, command: up}, web: {image: a, depends_on: [migrate]}}");
    assert_contains(&notes, &["services.web.depends_on.migrate: the dependency is ignored"]);
}

#[test]
fn an_external_volume_is_seeded_from_its_own_name() {
    for declaration in ["{external: true, name: old}", "{external: {name: old}}"] {
        let file = format!("services: {{a: {{image: a, volumes: ['data:/data']}}}}\nvolumes: {{data: {declaration}}}");
        let seeds = import_text(&file, &MemoryFiles::default()).unwrap().seeds;
        assert_eq!(
            seeds["data"],
            SeedSource::Docker { name: "old".to_owned(), subpath: String::new(), is_external: true }
        );
    }
}
