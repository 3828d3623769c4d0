//! Published ports and domains, on the first deploy and on later ones.

use orca_compose::{ImportResult, Request, import};
use orca_config::toml::{SourceFile, project};
use orca_model::collections::SortedMap;
use orca_model::id::Label;
use orca_model::project::{DeployedProject, ServiceRecord};
use orca_model::spec::Service;
use orca_model::spec::change::change;

use crate::support::{MemoryFiles, notes};

/// A cluster with the project `shop`.
#[derive(Default)]
struct Cluster {
    deployed: DeployedProject,
    notes: String,
    warnings: String,
    has_replaced_replicas: bool,
}

fn source(name: &str, text: &str) -> SourceFile {
    SourceFile { name: name.to_owned(), text: text.to_owned() }
}

#[track_caller]
fn parse_services(text: &str) -> SortedMap<Label, Service> {
    let name = "shop".parse().expect("this is a name");
    project(&source("service.toml", text), &name).expect("the services are valid").services
}

impl Cluster {
    /// A cluster in which a release without records has deployed `web` with these keys.
    fn with_legacy_service(keys: &str) -> Cluster {
        let services = parse_services(&format!("[[service]]\nname = 'web'\nimage = 'a'\n{keys}"));
        Cluster { deployed: DeployedProject { services, ..DeployedProject::default() }, ..Cluster::default() }
    }

    fn request(&self, services: &str, domains: &[&str]) -> Request {
        Request {
            sources: vec![source("compose.yaml", &format!("services: {{{services}}}"))],
            default_name: "shop".to_owned(),
            domains: domains.iter().map(ToString::to_string).collect(),
            deployed: self.deployed.clone(),
            ..Request::default()
        }
    }

    fn refusal(&self, services: &str, domains: &[&str]) -> String {
        import(&self.request(services, domains), &MemoryFiles::default()).expect_err("it is refused").remove(0).message
    }

    /// Deploys twice, the second time without options, and returns how each service is reached.
    #[track_caller]
    fn deploy(&mut self, services: &str, domains: &[&str]) -> String {
        let before = self.deployed.services.clone();
        let imported = self.apply(services, domains);
        self.notes = notes(&imported);
        self.warnings = imported.deploy_inputs().warnings.join("\n");
        self.has_replaced_replicas = before.iter().any(|(name, old)| {
            self.deployed.services.get(name).is_some_and(|new| change(old, new).needs_new_replicas())
        });

        let first = self.deployed.clone();
        self.apply(services, &[]);
        assert_eq!(self.deployed, first, "a repeated deploy changes nothing");
        self.deployed.services.values().map(describe).collect::<Vec<_>>().join("; ")
    }

    #[track_caller]
    fn apply(&mut self, services: &str, domains: &[&str]) -> ImportResult {
        let imported = import(&self.request(services, domains), &MemoryFiles::default()).expect("the project is valid");
        self.deployed.services = parse_services(&imported.text);
        self.deployed.record = imported.record.clone();
        imported
    }
}

/// The name, the port with `?` if it is a guess, the routes and the exposed ports.
fn describe(service: &Service) -> String {
    let guess = if service.deploy.port_wait.is_some() { "?" } else { "" };
    let mut words = vec![service.name.to_string()];
    words.extend(service.port.map(|port| format!("{port}{guess}")));
    words.extend(service.routes.iter().map(ToString::to_string));
    words.extend(service.expose.iter().map(|(port, exposure)| format!("{port}>{}", exposure.to)));
    words.join(" ")
}

fn web(keys: &str) -> String {
    format!("web: {{image: a, {keys}}}")
}

#[test]
fn a_new_service_publishes_its_ports_as_compose_does() {
    for (ports, expected, warning) in [
        ("'5174:80'", "web 80 shop.localhost/* 5174/tcp>80", ""),
        ("'0.0.0.0:5174:80', '[::]:5174:80'", "web 80 shop.localhost/* 5174/tcp>80", ""),
        ("'80:3000'", "web 3000 /*", ""),
        ("'127.0.0.1:5174:80'", "web 80?", ""),
        ("7000", "web 7000", ""),
        ("'53:53/udp'", "web 53/udp>53", ""),
        ("'3000:3000', '22:22'", "web 3000 shop.localhost/* 3000/tcp>3000", "port 22 stays closed"),
        ("'80:80', '443:443'", "web 80 /*", "--domain"),
    ] {
        let mut cluster = Cluster::default();
        assert_eq!(cluster.deploy(&web(&format!("ports: [{ports}]")), &[]), expected);
        assert!(cluster.warnings.contains(warning), "{ports}: {}", cluster.warnings);
        assert_eq!(cluster.warnings.is_empty(), warning.is_empty(), "{ports}: {}", cluster.warnings);
    }
}

#[test]
fn closing_and_opening_a_port_replaces_no_replicas() {
    let mut cluster = Cluster::default();
    cluster.deploy(&web("ports: ['5174:80']"), &[]);

    for (keys, expected) in [
        ("ports: ['5174:80'], x-orca: {publish: false}", "web 80"),
        ("ports: []", "web 80?"),
        ("ports: ['5175:80', '7000:7000']", "web 80 shop.localhost/* 5175/tcp>80 7000/tcp>7000"),
    ] {
        assert_eq!(cluster.deploy(&web(keys), &[]), expected);
        assert!(!cluster.has_replaced_replicas, "{keys}");
    }
}

#[test]
fn a_closed_web_port_of_an_earlier_release_opens_only_when_the_file_says_so() {
    const DEPLOYED: &str = "port = 80\ndomain = 'shop.localhost'\nexpose = ['7000/tcp']";
    const LABELS: &str = "expose: [80], labels: {traefik.http.routers.a.rule: 'Host(`a.test`)'}";

    for (keys, cause) in [
        ("ports: ['5174:80', '7000:7000']", "port 5174 of `web` is closed"),
        ("ports: ['80:80', '7000:7000']", "a public route that it does not have"),
        (LABELS, "a public route that it does not have"),
        ("ports: [7000]", "port 7000 of `web` is open"),
    ] {
        let mut cluster = Cluster::with_legacy_service(DEPLOYED);
        assert!(cluster.refusal(&web(keys), &[]).contains(cause), "{keys}");

        // Release 0.3.0 stored a record for such a service.
        cluster.deployed.record.services.insert("web".parse().expect("this is a name"), ServiceRecord::default());
        assert!(cluster.refusal(&web(keys), &[]).contains(cause), "{keys}");
    }

    for (keys, expected) in [
        ("ports: ['5174:80'], x-orca: {publish: true}", "web 80 shop.localhost/* 5174/tcp>80"),
        ("ports: ['5174:80'], x-orca: {publish: false}", "web 80"),
        ("ports: ['127.0.0.1:5174:80'], x-orca: {domain: a.test}", "web 80 a.test/*"),
        ("ports: ['80:80'], x-orca: {publish: true}", "web 80 /*"),
        ("ports: ['80:80'], x-orca: {domain: null}", "web 80"),
    ] {
        let mut cluster = Cluster::with_legacy_service(DEPLOYED);
        assert_eq!(cluster.deploy(&web(keys), &[]), expected);
        assert!(!cluster.has_replaced_replicas, "{keys}");
    }
}

#[test]
fn a_service_of_an_earlier_release_needs_no_choice_if_nothing_opens() {
    const LABELS: &str = "labels: {traefik.http.routers.a.rule: 'Host(`a.test`)'}";

    for (deployed, keys) in [
        ("port = 5432\nexpose = ['5432/tcp']", "ports: ['5432:5432']"),
        ("port = 80\ndomain = 'a.test'", &format!("expose: [80], {LABELS}")),
    ] {
        let mut cluster = Cluster::with_legacy_service(deployed);
        let before = cluster.deployed.services.clone();
        cluster.deploy(&web(keys), &[]);
        assert_eq!(cluster.deployed.services, before, "{keys}");
    }

    let cluster = Cluster::with_legacy_service("port = 80\ndomain = 'a.test'");
    assert!(cluster.refusal(&web(LABELS), &[]).contains("HTTP port of `web` is unknown"), "the route is not dropped");
}

#[test]
fn a_served_host_does_not_confirm_the_other_hosts_of_the_labels() {
    let service = web("expose: [80], labels: {traefik.http.routers.a.rule: 'Host(`a.test`) || Host(`b.test`)'}");

    let mut cluster = Cluster::with_legacy_service("port = 80\ndomain = 'a.test'");
    assert!(cluster.refusal(&service, &[]).contains("a public route that it does not have"));
    assert_eq!(cluster.deploy(&service, &["b.test"]), "web 80 a.test/* b.test/*");
}

#[test]
fn a_port_that_an_address_list_kept_closed_still_needs_a_choice_without_the_list() {
    let protected = web("ports: ['5174:80'], x-orca: {domain: a.test, allow: [10.0.0.0/8]}");

    let mut cluster = Cluster::with_legacy_service("port = 80\ndomain = 'a.test'");
    assert_eq!(cluster.deploy(&protected, &[]), "web 80 a.test/*");
    let refusal = cluster.refusal(&protected.replace(", allow: [10.0.0.0/8]", ""), &[]);
    assert!(refusal.contains("port 5174 of `web` is closed"), "{refusal}");
}

#[test]
fn labels_that_an_earlier_release_ignored_do_not_remove_a_route() {
    let service = web("expose: [80], x-orca: {domain: a.test}, \
         labels: {traefik.http.routers.a.rule: 'Host(`a.test`) && PathPrefix(`/api`)'}");

    let cluster = Cluster::with_legacy_service("port = 80\ndomain = 'a.test'");
    assert!(cluster.refusal(&service, &[]).contains("would limit the routes of `web`"));

    let mut cluster = Cluster::with_legacy_service("port = 80\ndomain = 'a.test'\nroutes = ['/api/*']");
    assert_eq!(cluster.deploy(&service, &[]), "web 80 a.test/api/*");
}

#[test]
fn of_two_services_with_one_host_port_the_deployed_one_keeps_it() {
    let second = "b: {image: a, ports: ['7000:7000']}";
    let mut cluster = Cluster::default();
    cluster.deploy(second, &[]);

    assert_eq!(
        cluster.deploy(&format!("a: {{image: a, ports: ['7000:7000']}}, {second}"), &[]),
        "a 7000; b 7000 7000/tcp>7000"
    );
    assert!(cluster.warnings.contains("because `b` uses it"), "{}", cluster.warnings);
}

#[test]
fn a_domain_is_remembered_until_it_is_replaced_or_removed() {
    const SITE: &str = "web: {image: a, ports: ['2283:2283', '7000:7000']}";
    const OPEN: &str = "2283/tcp>2283 7000/tcp>7000";
    let mut cluster = Cluster::default();
    assert_eq!(cluster.deploy(SITE, &["A.test"]), format!("web 2283 a.test/* {OPEN}"));
    assert_eq!(cluster.deploy(SITE, &["b.test", "c.test"]), format!("web 2283 b.test/* c.test/* {OPEN}"));

    // Neither another port nor a new service takes the domain.
    let edited = "api: {image: a, ports: ['80:80']}, web: {image: a, ports: ['7000:7000']}";
    assert_eq!(cluster.deploy(edited, &["b.test"]), "api 80 /*; web 2283 b.test/* 7000/tcp>7000");

    let renamed = "site: {image: a, ports: ['2283:2283']}";
    assert_eq!(cluster.deploy(renamed, &[]), "site 2283 b.test/* 2283/tcp>2283");
    assert_eq!(cluster.deploy(renamed, &["none"]), "site 2283 2283/tcp>2283");
}

#[test]
fn a_domain_goes_only_to_an_unambiguous_service_and_port() {
    const TWO_SITES: &str = "a: {image: a, ports: ['3000:3000']}, b: {image: a, ports: ['8000:8000']}";
    const PRIVATE: &str = "web: {image: a, ports: ['127.0.0.1:3000:3000']}, worker: {image: nginx}";
    for (services, option, cause) in [
        (TWO_SITES, "a.test", "several publish a web port: a, b"),
        (TWO_SITES, "c=a.test", "the services are: a, b"),
        (TWO_SITES, "https://a.test", "must be a host name only"),
        (PRIVATE, "a.test", "on all addresses: web"),
        (PRIVATE, "worker=a.test", "the HTTP port of `worker` is unknown"),
    ] {
        let refusal = Cluster::default().refusal(services, &[option]);
        assert!(refusal.contains(cause), "{option}: {refusal}");
    }

    let deployed = Cluster::default().deploy(PRIVATE, &["web=a.test", "worker:81=b.test"]);
    assert_eq!(deployed, "web 3000 a.test/*; worker 81 b.test/*");
    let with_tool = "tool: {image: adminer, ports: ['8080:8080']}, web: {image: a, ports: ['3000:3000']}";
    assert!(Cluster::default().deploy(with_tool, &["a.test"]).ends_with("web 3000 a.test/* 3000/tcp>3000"));
}

#[test]
fn only_the_public_sites_of_a_new_project_get_a_name_below_the_apps_domain() {
    const SITE: &str = "web: {image: a, ports: ['80:80']}";
    const OTHERS: &str = "admin: {image: a, ports: ['127.0.0.1:81:80']}, api: {image: a, ports: ['3000:3000']}, \
                          inner: {image: a, expose: [80]}";
    let mut existing = Cluster::default();
    existing.deploy(SITE, &[]);
    let mut new = Cluster::default();
    for cluster in [&mut existing, &mut new] {
        cluster.deployed.apps_domain = Some("apps.test".to_owned());
    }

    assert_eq!(existing.deploy(SITE, &[]), "web 80 /*");
    assert_eq!(new.deploy(SITE, &[]), "web 80 shop.apps.test/*");
    assert_eq!(
        new.deploy(&format!("{SITE}, {OTHERS}"), &[]),
        "admin 80?; api 3000 api-shop.apps.test/* 3000/tcp>3000; inner 80; web 80 shop.apps.test/*"
    );
}

#[test]
fn tls_is_passed_through_to_a_service_on_port_443_that_has_a_domain() {
    for (keys, is_passed_through) in [("", true), ("x-orca: {tls: auto}", false)] {
        let request = Cluster::default().request(&web(&format!("ports: ['80:8080', '443:8443'], {keys}")), &["a.test"]);
        let imported = import(&request, &MemoryFiles::default()).unwrap();

        assert!(
            imported.text.contains("port = 8080\n") && imported.text.contains("domain = \"a.test\""),
            "{}",
            imported.text
        );
        assert_eq!(imported.text.contains("tls_passthrough = 8443"), is_passed_through, "{}", imported.text);
        assert_eq!(imported.deploy_inputs().warnings, [""; 0]);
    }
}

#[test]
fn a_guessed_port_decides_neither_readiness_nor_a_route() {
    const RULE: &str = "labels: ['traefik.http.routers.a.rule=Host(`a.test`)']";
    const RUNNER: &str = "runner: {image: a, environment: {BROKER: 'http://web:5679'}}";
    for (services, expected) in [
        (format!("{RUNNER}, {}", web(&format!("ports: ['127.0.0.1:5678:5678'], {RULE}"))), "runner; web 5678 a.test/*"),
        (format!("{RUNNER}, {}", web(RULE)), "runner; web 5679?"),
        (format!("web: {{image: nginx, {RULE}}}"), "web 80 a.test/*"),
        (web("ports: ['5044:5044', '7000:7000']"), "web 5044? 5044/tcp>5044 7000/tcp>7000"),
        ("db: {image: postgres}, dump: {image: postgres, command: x, depends_on: [db]}".to_owned(), "db 5432?; dump"),
    ] {
        assert_eq!(Cluster::default().deploy(&services, &[]), expected);
    }
}

#[test]
fn traefik_rules_without_a_host_become_the_paths_of_one_site() {
    let services = "proxy: {image: traefik, ports: ['80:80'], command: ['--entrypoints.own.address=:80']}, \
        api: {image: a, expose: [81], labels: ['traefik.http.routers.a.rule=PathPrefix(`/api`)', \
        'traefik.http.routers.a.entrypoints=own']}, \
        web: {image: a, expose: [82], labels: ['traefik.http.routers.b.rule=PathPrefix(`/`)']}";
    let mut cluster = Cluster::default();

    assert_eq!(cluster.deploy(services, &[]), "api 81 /api/*; proxy 80; web 82 /*");
    assert_eq!(cluster.deploy(services, &["a.test"]), "api 81 a.test/api/*; proxy 80; web 82 a.test/*");
}

#[test]
fn overrides_take_the_place_of_the_decisions() {
    for (block, expected) in [
        ("domains: [a.test, b.test]", "web 80 a.test/* b.test/* 5174/tcp>80"),
        ("routes: ['/api/*'], expose: ['6000:80/tcp']", "web 80 /api/* 6000/tcp>80"),
        ("domain: null, expose: null", "web 80"),
        ("port: 81, domain: a.test", "web 81 a.test/* 5174/tcp>80"),
        ("domain: a.test, allow: ['10.0.0.0/8']", "web 80 a.test/*"),
    ] {
        let mut cluster = Cluster::default();
        assert_eq!(cluster.deploy(&web(&format!("ports: ['5174:80'], x-orca: {{{block}}}")), &[]), expected);
        assert_eq!(cluster.warnings, "");
    }
}

#[test]
fn no_web_port_bypasses_an_access_rule() {
    const RULE: &str = "x-orca: {domain: a.test, allow: ['10.0.0.0/8']}";
    let site = web(&format!("ports: ['5174:80', '8443:443', '7000:7000'], {RULE}"));
    assert_eq!(Cluster::default().deploy(&site, &[]), "web 80 a.test/* 7000/tcp>7000");

    let routed = site.replace("domain: a.test", "domain: a.test, port_routes: [{path: /ws, port: 7000}]");
    assert_eq!(Cluster::default().deploy(&routed, &[]), "web 80 a.test/*");

    let mut legacy = Cluster::with_legacy_service("port = 7000\nexpose = ['7000/tcp']");
    assert_eq!(legacy.deploy(&web(&format!("ports: ['7000:7000'], {RULE}")), &[]), "web 7000 a.test/*");
}
