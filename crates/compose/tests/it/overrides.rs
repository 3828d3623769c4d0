//! The `x-orca` block, and the options that select a project's name, variables and profiles.

use orca_compose::{ImportResult, Request, import, project_name};
use orca_config::toml::{self, FileReadError, SourceFile};
use orca_model::id::Label;
use orca_model::project::DeployedProject;
use orca_model::spec::{Check, Service};

use crate::support::{MemoryFiles, import_text};

fn parse_web_service(imported: &ImportResult) -> Service {
    let source = SourceFile { name: "service.toml".to_owned(), text: imported.text.clone() };
    let projects =
        toml::projects(&[(source, Label::new("shop").expect("a label"))], &|_, _| Err(FileReadError::Absent));
    let project = projects.unwrap_or_else(|problems| panic!("{problems:#?}\n{}", imported.text)).remove(0);
    project.services[&Label::new("web").expect("a label")].clone()
}

fn request(text: &str) -> Request {
    let source = SourceFile { name: "compose.yaml".to_owned(), text: text.to_owned() };
    Request { sources: vec![source], default_name: "shop".to_owned(), ..Request::default() }
}

#[test]
fn the_block_replaces_and_merges_keys_of_every_type() {
    let text = r#"
services:
  web:
    image: web
    ports: ["8080:80"]
    user: root
    environment: {MODE: live, WORKERS: "2"}
    healthcheck: {test: [CMD, check], interval: 7s}
    volumes: ["data:/data"]
    x-orca:
      port: "${PORT:-81}"
      domains: [a.example.com, b.example.com]
      compress: true
      user: 1000
      env: {WORKERS: 4, API_TOKEN: "${API_TOKEN}", OTHER: "$${secrets.OTHER}"}
      readiness: {path: /ready}
      resources: {cpu: 1.5}
      volume: [{path: /data, backup: false}, {name: cache, path: /cache}]
volumes: {data: {}}
"#;
    let imported = import_text(text, &MemoryFiles([(".env", "API_TOKEN=from-the-file")].into())).unwrap();
    let service = parse_web_service(&imported);

    assert_eq!(service.port, Some(81));
    assert_eq!(service.routes.len(), 2);
    assert!(service.edge.compress);
    assert_eq!(service.container.user.as_deref(), Some("1000"));
    assert_eq!(service.env.keys().collect::<Vec<_>>(), ["API_TOKEN", "MODE", "OTHER", "WORKERS"]);
    assert_eq!(service.env["OTHER"].as_secret(), Some("OTHER"));
    assert!(service.env["API_TOKEN"].as_secret().is_some() && !imported.text.contains("from-the-file"));

    let readiness = service.readiness.unwrap();
    assert_eq!(readiness.check, Check::Http("/ready".to_owned()));
    assert_eq!(readiness.interval.as_secs(), 7);
    assert_eq!(service.volumes.len(), 2);
    assert!(imported.text.contains("backup = false"), "{}", imported.text);
}

#[test]
fn the_block_enables_automatic_updates() {
    for (settings, expected) in [
        ("{schedule: '0 5 * * *', min_age: 2d, apply: true}", "apply at `0 5 * * *` with min_age 2d"),
        ("{min_age: 1h30m}", "notify at `0 4 * * *` with min_age 90m"),
        ("{min_age: 12h}", "notify at `0 4 * * *` with min_age 12h"),
    ] {
        let text = format!("services: {{web: {{image: web, x-orca: {{auto_update: {settings}}}}}}}");
        let service = parse_web_service(&import_text(&text, &MemoryFiles::default()).unwrap());
        assert_eq!(service.auto_update.unwrap().to_string(), expected);
    }
}

#[test]
fn the_block_makes_a_service_exclusive() {
    let files = MemoryFiles::default();
    let imported = import_text("services: {web: {image: web, x-orca: {exclusive: true}}}", &files).unwrap();
    let service = parse_web_service(&imported);
    assert!(service.exclusive && service.stops_before_replacement());

    let text = "services: {web: {image: web, deploy: {replicas: 2}, x-orca: {exclusive: true}}}";
    let source = SourceFile { name: "service.toml".to_owned(), text: import_text(text, &files).unwrap().text };
    let problems = toml::project(&source, &Label::new("shop").unwrap()).unwrap_err();
    assert_eq!(problems[0].message, "an exclusive service has at most one replica");
}

#[test]
fn a_key_without_a_value_removes_the_converted_one_and_the_name_is_fixed() {
    let files = MemoryFiles::default();
    let imported = import_text("services: {web: {image: web, user: root, x-orca: {user: null}}}", &files).unwrap();
    assert_eq!(parse_web_service(&imported).container.user, None);

    let problems = import_text("services: {web: {image: web, x-orca: {name: api}}}", &files).unwrap_err();
    assert_eq!(problems[0].message, "`x-orca` cannot change the name of a service");
}

#[test]
fn the_options_select_an_environment_and_later_deploys_keep_it() {
    let text = "name: shop\nservices:\n  web: {image: 'web:${TAG}', hostname: '${COMPOSE_PROJECT_NAME}'}\n  \
                debug: {image: debug, profiles: [debug]}\n";
    let files = MemoryFiles([(".env", "TAG=live"), ("a.env", "TAG=a"), ("b.env", "TAG=old\nTAG=b")].into());
    let staging = Request { project_name: Some("staging".to_owned()), ..request(text) };
    let env_files = vec!["a.env".to_owned(), "b.env".to_owned()];

    let first = import(&Request { env_files, profiles: vec!["debug".to_owned()], ..staging.clone() }, &files).unwrap();
    assert_eq!(project_name(&staging, &files).unwrap(), "staging");
    assert_eq!(first.service_count, 2);
    assert!(first.text.contains("\"web:b\"") && first.text.contains("hostname = \"staging\""), "{}", first.text);
    assert_eq!(Vec::from_iter(&first.files_read), ["a.env", "b.env"]);

    let deployed = DeployedProject { record: first.record.clone(), ..DeployedProject::default() };
    let second = import(&Request { deployed: deployed.clone(), ..staging.clone() }, &files).unwrap();
    assert_eq!(second.text, first.text);

    let reset = Request { deployed, env_files: vec![".env".to_owned()], profiles: vec![String::new()], ..staging };
    let third = import(&reset, &files).unwrap();
    assert!(third.service_count == 1 && third.text.contains("\"web:live\""), "{}", third.text);

    let missing = import(&Request { env_files: vec!["c.env".to_owned()], ..request(text) }, &files).unwrap_err();
    assert!(missing[0].message.contains("c.env"), "{missing:?}");
}

#[test]
fn the_name_variable_stays_empty_in_a_project_of_an_earlier_release() {
    let text = "services: {web: {image: web, environment: {PREFIX: 'a${COMPOSE_PROJECT_NAME}'}}}";
    let files = MemoryFiles::default();
    let service = parse_web_service(&import_text(&text.replace("${COMPOSE_PROJECT_NAME}", ""), &files).unwrap());

    let deployed = DeployedProject { services: [(service.name.clone(), service)].into(), ..DeployedProject::default() };
    let imported = import(&Request { deployed, ..request(text) }, &files).unwrap();
    assert!(imported.text.contains("PREFIX = \"a\""), "{}", imported.text);
}

#[test]
fn a_check_that_may_do_harm_waits_as_under_compose() {
    for (healthcheck, expected) in [
        ("{test: pg_isready}", Some(30)),
        ("{test: pg_isready, interval: 1m, start_interval: 2s}", Some(60)),
        ("{test: pg_isready, interval: 1m, start_interval: 2s, start_period: 20s}", Some(2)),
        ("{test: pg_isready, disable: true}", None),
        ("{test: 'curl -f http://localhost || exit 1', interval: 1m}", None),
    ] {
        let text = format!("services:\n  web:\n    image: web\n    healthcheck: {healthcheck}\n");
        let service = parse_web_service(&import_text(&text, &MemoryFiles::default()).unwrap());
        assert_eq!(service.deploy.start_interval.map(|interval| interval.as_secs()), expected, "{healthcheck}");
    }
}

#[test]
fn a_new_service_keeps_its_input_open_and_gets_the_time_that_compose_allows() {
    let text = "services: {web: {image: web, tty: true, healthcheck: {test: [CMD, a], start_period: 2m, retries: 4}}}";
    let files = MemoryFiles::default();
    let new = parse_web_service(&import_text(text, &files).unwrap());
    assert!(new.container.stdin_open);
    assert_eq!(new.deploy.ready_timeout.as_secs(), 240);

    let mut earlier = new.clone();
    earlier.container.stdin_open = false;
    for service in [new, earlier] {
        let services = [(service.name.clone(), service.clone())].into();
        let deployed = DeployedProject { services, ..DeployedProject::default() };
        assert_eq!(parse_web_service(&import(&Request { deployed, ..request(text) }, &files).unwrap()), service);
    }
}

#[test]
fn a_port_on_one_address_does_not_decide_readiness() {
    let text = "services: {web: {image: web, ports: ['127.0.0.1:8888:8888']}}";
    let imported = import_text(text, &MemoryFiles::default()).unwrap();
    assert!(imported.text.contains("port_wait_secs"), "{}", imported.text);
}

#[test]
fn a_proxy_on_the_host_network_is_reported() {
    let imported = import_text("services: {web: {image: caddy, network_mode: host}}", &MemoryFiles::default()).unwrap();
    assert!(imported.deploy_inputs().warnings.iter().any(|warning| warning.contains("ports 80 and 443")));
}
