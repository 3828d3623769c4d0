//! The names of secrets, and the conversion of a deployed project whose inputs are missing.

use orca_compose::{Files, ImportResult, Request, import};
use orca_config::toml::{FileReadError, Problem, SourceFile, generated_projects};
use orca_model::collections::SortedMap;
use orca_model::project::inputs::SecretValue;
use orca_model::project::{DeployedProject, ProjectRecord};
use orca_model::version::ClusterVersion;

use crate::support::{MemoryFiles, import_text};

type Directory<'a> = &'a [(&'static str, &'static str)];

const KEY: &str = "-----BEGIN PRIVATE KEY-----\nhidden-key";
const SHOP: &str = r"
services:
  db:
    image: db:${TAG:-latest}
    environment:
      POSTGRES_USER: ${DB_USER:?}
      POSTGRES_PASSWORD: ${PG}
    volumes: ['${DATA:-./data}:/data']
  web:
    image: web
    command: run --token ${API_TOKEN:-default-token}
    env_file: [web.env, plain.env]
    environment:
      - SMTP_PASSWORD=${SMTP_PASSWORD:-}
      - DATABASE_URL=postgres://${DB_USER}:${PG}@db/shop
      - CACHE_URL
    volumes: ['./id_rsa:/id_rsa:ro']
";
const SHOP_FILES: Directory<'static> = &[
    (
        ".env",
        "TAG=1\nTAG=2\nDB_USER=shop\nPG=hidden-pg\nDATA=./live\nAPI_TOKEN=hidden-token\nSMTP_PASSWORD=hidden-smtp\n\
         CACHE_URL=redis://:hidden-redis@cache",
    ),
    ("web.env", "TITLE=Shop\nSESSION_KEY=hidden-session\nQUEUE_URL=amqp://a:hidden-queue@queue"),
    ("plain.env", "COLOUR=blue"),
    ("id_rsa", KEY),
];

/// A cluster with one project.
#[derive(Default)]
struct Cluster {
    deployed: DeployedProject,
    drops_missing: bool,
}

impl Cluster {
    /// A project that is deployed without a record.
    fn upgraded(text: &str, directory: Directory<'_>) -> Cluster {
        let mut cluster = Cluster::default();
        cluster.deployed.cluster_version = ClusterVersion::V4;
        cluster.deploy(text, directory);
        cluster.deployed.cluster_version = ClusterVersion::NEWEST;
        cluster.deployed.record = ProjectRecord::default();
        cluster
    }

    fn convert(&self, text: &str, files: &MemoryFiles) -> Result<ImportResult, Vec<Problem>> {
        let request = Request {
            sources: vec![SourceFile { name: "compose.yaml".to_owned(), text: text.to_owned() }],
            default_name: "shop".to_owned(),
            deployed: self.deployed.clone(),
            drop_missing_inputs: self.drops_missing,
            ..Request::default()
        };
        import(&request, files)
    }

    #[track_caller]
    fn deploy(&mut self, text: &str, directory: Directory<'_>) -> ImportResult {
        let files = memory_files(directory);
        let imported = self.convert(text, &files).expect("the project is valid");
        let source = SourceFile { name: "service.toml".to_owned(), text: imported.text.clone() };
        let mut projects = generated_projects(&[source], &|_, path| {
            files.read(path.trim_start_matches("./")).map(|source| source.text.into()).map_err(FileReadError::Failed)
        })
        .expect("the conversion is valid");

        self.deployed.services = projects.remove(0).services;
        self.deployed.record = imported.record.clone();
        imported
    }

    #[track_caller]
    fn deploy_unchanged(&mut self, text: &str, directory: Directory<'_>) -> ImportResult {
        let before = self.deployed.services.clone();
        let imported = self.deploy(text, directory);
        assert_eq!(self.deployed.services, before);
        imported
    }

    #[track_caller]
    fn assert_refused(&self, text: &str, directory: Directory<'_>, cause: &str) {
        let problems =
            format!("{:?}", self.convert(text, &memory_files(directory)).expect_err("the deploy is refused"));
        assert!(problems.contains(cause) && problems.contains("--drop-missing"), "{problems}");
    }

    fn set_variable(&mut self, service: &str, name: &str, value: &str) {
        let service = self.deployed.services.values_mut().find(|spec| spec.name.as_str() == service);
        service.expect("the service is deployed").env.insert(name.to_owned(), value.parse().expect("a template"));
    }

    fn variable(&self, service: &str, name: &str) -> String {
        self.deployed.service(service).expect("the service is deployed").env[name].to_string()
    }
}

fn memory_files(directory: Directory<'_>) -> MemoryFiles {
    MemoryFiles(directory.iter().copied().collect::<SortedMap<_, _>>())
}

/// A project whose services have this value in the variable `KEY`.
fn with_keys(services: &[(&str, &str)]) -> String {
    let lines = services.iter().map(|(name, key)| format!("{name}: {{image: a, environment: {{KEY: '{key}'}}}}"));
    format!("services: {{{}}}", lines.collect::<Vec<_>>().join(", "))
}

#[test]
fn a_new_secret_is_named_after_its_origin_only() {
    let store = ("store", "two");
    for services in [&[store][..], &[("blog", "one"), store], &[store, ("blog", "two")]] {
        let mut cluster = Cluster::default();
        let imported = cluster.deploy(&with_keys(services), &[]);
        assert_eq!(cluster.variable("store", "KEY"), "${secrets.STORE__KEY}");
        assert_eq!(imported.secrets["STORE__KEY"].as_deref(), Some("two"));
    }
}

#[test]
fn a_deployed_service_keeps_its_names_and_a_new_one_shares_only_its_variables() {
    let dotenv = &[(".env", "KEY=shared")];
    let mut cluster = Cluster::upgraded(&with_keys(&[("blog", "one"), ("store", "two"), ("api", "${KEY}")]), dotenv);
    for (service, name) in [("blog", "KEY"), ("store", "STORE_KEY"), ("api", "API_KEY")] {
        cluster.set_variable(service, "KEY", &format!("${{secrets.{name}}}"));
    }

    for _ in 0..2 {
        let imported = cluster.deploy(&with_keys(&[("new", "${KEY}"), ("api", "${KEY}"), ("store", "two")]), dotenv);
        assert_eq!(cluster.variable("store", "KEY"), "${secrets.STORE_KEY}");
        assert_eq!(cluster.variable("api", "KEY"), "${secrets.API_KEY}");
        assert_eq!(cluster.variable("new", "KEY"), "${secrets.API_KEY}");
        assert_eq!(imported.secrets["API_KEY"].as_deref(), Some("shared"));
    }

    let mut cluster = Cluster::upgraded(&with_keys(&[("blog", "one")]), dotenv);
    cluster.set_variable("blog", "KEY", "${secrets.KEY}");
    cluster.deploy(&with_keys(&[("api", "${KEY}"), ("blog", "one")]), dotenv);
    assert_eq!(cluster.variable("blog", "KEY"), "${secrets.KEY}");
    assert_eq!(cluster.variable("api", "KEY"), "${secrets.API__KEY}");
}

#[test]
fn the_password_of_an_address_keeps_its_deployed_name() {
    let text = "services: {api: {image: a, environment: {DB_URL: 'pg://a:pw@db'}}, \
                db: {image: a, environment: {POSTGRES_PASSWORD: pw}}}";
    let mut cluster = Cluster::upgraded(text, &[]);
    cluster.set_variable("api", "DB_URL", "pg://a:${secrets.POSTGRES_PASSWORD}@db");
    cluster.set_variable("db", "POSTGRES_PASSWORD", "${secrets.POSTGRES_PASSWORD}");

    cluster.deploy_unchanged(text, &[]);
    let imported = cluster.deploy_unchanged(&text.replace("pw", "new"), &[]);
    assert_eq!(Vec::from_iter(imported.secrets), [("POSTGRES_PASSWORD".to_owned(), Some("new".to_owned()))]);
}

#[test]
fn a_clone_without_its_ignored_files_has_the_deployed_specification() {
    let mut new = Cluster::default();
    new.deploy(SHOP, SHOP_FILES);

    for mut cluster in [new, Cluster::upgraded(SHOP, SHOP_FILES)] {
        let complete = cluster.deploy_unchanged(SHOP, SHOP_FILES);
        assert!(complete.text.contains("db:2"), "{}", complete.text);
        let record = serde_json::to_string(&complete.record).unwrap();
        assert!(
            !record.contains("hidden") && !format!("{:?}", complete.deploy_inputs()).contains("hidden"),
            "{record}"
        );

        for _ in 0..2 {
            let clone = cluster.deploy_unchanged(SHOP, &[]);
            assert_eq!(clone.record, complete.record);
            assert!(clone.secret_inputs.values.values().all(|input| input.value == SecretValue::Missing));
            let warnings = clone.deploy_inputs().warnings.join("\n");
            for (path, _) in SHOP_FILES {
                assert!(warnings.contains(&format!(" {path}: this file is missing")), "{warnings}");
            }
        }
    }
}

#[test]
fn a_variable_is_dropped_by_an_edit_of_its_file_or_by_the_flag() {
    let text = "services: {a: {image: a, environment: {MODE: '${MODE:-test}', DIRECTORY: '${HOME:-none}'}}}";
    let mut cluster = Cluster::default();
    cluster.deploy(text, &[(".env", "MODE=live")]);
    assert!(cluster.deploy(text, &[(".env", "")]).deploy_inputs().warnings.is_empty());
    assert_eq!(cluster.variable("a", "MODE"), "test");

    cluster.deploy(text, &[(".env", "MODE=live")]);
    cluster.drops_missing = true;
    assert!(cluster.deploy(text, &[]).deploy_inputs().warnings.is_empty());
    assert_eq!(cluster.variable("a", "MODE"), "test");
}

#[test]
fn a_variable_of_the_shell_stays_until_a_file_sets_it() {
    let text = "services: {a: {image: a, environment: {RELEASE: '${RELEASE:-none}'}}}";
    let mut cluster = Cluster::default();
    cluster.deploy(text, &[(".env", "RELEASE=7")]);
    cluster.deployed.record.inputs.variables.get_mut("RELEASE").unwrap().file = None;

    let warnings = cluster.deploy_unchanged(text, &[(".env", "")]).deploy_inputs().warnings;
    assert!(warnings[0].contains("shell") && warnings[0].contains("RELEASE"), "{warnings:?}");
    cluster.deploy(text, &[(".env", "RELEASE=8")]);
    assert_eq!(cluster.variable("a", "RELEASE"), "8");
}

#[test]
fn a_value_that_cannot_be_kept_refuses_the_deploy() {
    let dotenv = &[(".env", "VALUE=live\nA_TOKEN=hidden")];
    for (keys, cause) in [
        ("image: 'a:${VALUE:-latest}'", "value of `image`"),
        ("image: a, command: 'run --token=${A_TOKEN:-}'", "value of `command`"),
        ("image: a, volumes: ['./${VALUE:-data}:/data']", "value of `volumes`"),
        ("image: a, labels: ['tier=${VALUE:-test}']", "value of `labels`"),
        ("image: a, environment: {MODE: '${VALUE:-test}'}", "value of MODE"),
        ("image: a, environment: [VALUE]", "value of VALUE"),
        ("image: a, environment: {A_TOKEN: '${A_TOKEN:-}'}", "value of A_TOKEN"),
        ("image: a, env_file: [{path: .env, required: false}]", ".env is missing"),
    ] {
        let text = format!("services: {{a: {{{keys}}}}}");
        let mut cluster = Cluster::upgraded(&text, dotenv);
        cluster.assert_refused(&text, &[], cause);
        cluster.drops_missing = true;
        cluster.deploy(&text, &[]);

        // A project that never had the file is unchanged.
        Cluster::upgraded(&text, &[]).deploy_unchanged(&text, &[]);
    }

    let text = "services: {a: {image: a, labels: {token: '${A_TOKEN}'}}}";
    let mut cluster = Cluster::default();
    cluster.deploy(text, dotenv);
    cluster.assert_refused(text, &[], "A_TOKEN");
}

#[test]
fn a_certificate_is_stored_with_its_key_from_its_first_renewal() {
    let text = "services: {a: {image: a, volumes: ['./tls/a.crt:/a.crt:ro', './tls/a.key:/a.key:ro']}}";
    let old = &[("tls/a.crt", "-----BEGIN CERTIFICATE-----\nold"), ("tls/a.key", KEY)];
    let new = &[("tls/a.crt", "-----BEGIN CERTIFICATE-----\nnew"), ("tls/a.key", KEY)];

    // Without a key beside it, the certificate is deployed as plain text.
    let mut cluster = Cluster::upgraded(&text.replace(", './tls/a.key:/a.key:ro'", ""), &old[..1]);
    assert!(!cluster.deploy(text, old).secret_inputs.values.contains_key("FILE_TLS_A_CRT"));
    let renewed = cluster.deploy(text, new).secret_inputs.values;
    assert_eq!(renewed["FILE_TLS_A_CRT"].value, SecretValue::File(new[0].1.to_owned()));
    assert_eq!(renewed["FILE_TLS_A_KEY"].value, SecretValue::File(KEY.to_owned()));
}

#[test]
fn a_warning_is_known_after_a_deploy_has_shown_it() {
    let text = "services:\n  web: {image: web:1, volumes: ['./a.conf:/a.conf:ro']}\n";
    let mut deployed = DeployedProject::default();
    let mut imported = import_text(text, &MemoryFiles::default()).unwrap();
    assert!(imported.known_warnings(&deployed).is_empty());

    imported.record_shown_notes(&deployed);
    deployed.record = deployed.record.updated(&imported.record);
    assert_eq!(imported.known_warnings(&deployed), imported.deploy_inputs().warnings);
    assert!(!imported.known_warnings(&deployed).is_empty());
}

#[test]
fn a_difference_from_compose_is_new_until_a_deploy_has_shown_it() {
    let text = "version: '3'\nservices:\n  web: {image: web:1}\n";
    let mut deployed = DeployedProject::default();
    let mut first = import_text(text, &MemoryFiles::default()).unwrap();
    assert!(first.differences().any(|note| note.key == "version" && note.is_new(&deployed)));

    first.record_shown_notes(&deployed);
    deployed.record = deployed.record.updated(&first.record);

    let edited = format!("# A new first line.\n{}", text.replace("web:1", "web:2"));
    let mut second = import_text(&edited, &MemoryFiles::default()).unwrap();
    assert!(second.differences().all(|note| !note.is_new(&deployed)));

    second.record_shown_notes(&deployed);
    assert_eq!(deployed.record.updated(&second.record).shown_notes, first.record.shown_notes);
}
