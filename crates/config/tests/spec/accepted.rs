//! Valid files are parsed into the expected values.

use expect_test::{Expect, expect, expect_file};
use orca_config::toml;
use orca_model::spec::{Service, Strategy};

use crate::{file, label, project, rendered};

const ALL: &str = include_str!("../fixtures/all.toml");

#[test]
fn every_key_of_today_is_read() {
    let project = project(ALL).unwrap_or_else(|problems| panic!("{}", rendered(ALL, &problems)));
    let json = serde_json::to_string_pretty(&project).expect("a project is JSON") + "\n";
    expect_file!["../fixtures/all.json"].assert_eq(&json);
}

/// The key reference must be correct and complete.
#[test]
fn the_documents_are_files_that_are_read_and_name_every_key() {
    const SERVICE: &str = include_str!("../../../../docs/service.toml");
    const CLUSTER: &str = include_str!("../../../../docs/cluster.toml");
    project(SERVICE).unwrap_or_else(|problems| panic!("{}", rendered(SERVICE, &problems)));
    toml::settings(&file(CLUSTER)).unwrap_or_else(|problems| panic!("{}", rendered(CLUSTER, &problems)));
    // A user-defined variable.
    let left_out = ["\"discovery.type\""];
    let words: Vec<&str> = SERVICE.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).collect();
    for line in ALL.lines() {
        let key = match (line.split_once(" = "), line.trim_matches(['[', ']']).rsplit_once('.')) {
            (Some((key, _)), _) => key,
            (None, Some((_, table))) if line.starts_with('[') => table,
            _ => continue,
        };
        assert!(words.contains(&key) || left_out.contains(&key), "docs/service.toml does not name `{key}`");
    }
}

fn service(text: &str) -> Service {
    let text = format!("[[service]]\nname = \"web\"\n{text}");
    let project = project(&text).unwrap_or_else(|problems| panic!("{}", rendered(&text, &problems)));
    project.services.into_values().next().expect("one service")
}

fn routes(text: &str, expect: Expect) {
    let service = service(text);
    let routes: Vec<String> = service.routes.iter().map(ToString::to_string).collect();
    expect.assert_eq(&routes.join(" "));
}

#[test]
fn routes_are_every_domain_with_every_path() {
    let image = "image = \"nginx\"\nport = 80\n";
    routes(&format!("{image}domain = \"a.example.com\""), expect!["a.example.com/*"]);
    routes(
        &format!("{image}domains = [\"a.example.com\", \"*.b.example.com\"]\nroutes = [\"/\", \"/x/*\", \"/y/\"]"),
        expect![
            "a.example.com/* a.example.com/x/* a.example.com/y/* *.b.example.com/* *.b.example.com/x/* *.b.example.com/y/*"
        ],
    );
    routes(&format!("{image}routes = [\"/x\"]"), expect!["/x/*"]);
    routes(image, expect![""]);
}

#[test]
fn a_module_serves_every_host_unless_it_says_otherwise() {
    routes("module = \"./web.wasm\"", expect!["/*"]);
    routes("module = \"web.wasm\"\ndomain = \"a.example.com\"", expect!["a.example.com/*"]);
    routes("module = \"web.wasm\"\ntriggers = [\"http:/x/*\"]", expect!["/x/*"]);
    routes("module = \"web.wasm\"\ntriggers = [\"cron:0 9 * * *\"]", expect![""]);
    routes(
        "module = \"web.wasm\"\ntriggers = [\"cron:0 9 * * *\"]\ndomain = \"a.example.com\"",
        expect!["a.example.com/*"],
    );
}

#[test]
fn a_service_with_data_is_recreated_and_any_other_rolls() {
    assert_eq!(service("image = \"nginx\"").deploy.strategy, Strategy::Rolling);
    let volume = "image = \"redis\"\n[service.volume]\nname = \"data\"\npath = \"/data\"\n";
    assert_eq!(service(volume).deploy.strategy, Strategy::Recreate);
    assert_eq!(service(&format!("{volume}read_only = true")).deploy.strategy, Strategy::Rolling);
}

#[test]
fn the_memory_of_a_module_is_the_memory_of_an_instance() {
    assert_eq!(service("module = \"a.wasm\"").limits.memory.to_string(), "64Mi");
    assert_eq!(service("module = \"a.wasm\"\nresources.memory = \"1Gi\"").limits.memory.to_string(), "1Gi");
}

#[test]
fn health_is_both_probes_and_a_table_refines_one() {
    let service =
        service("image = \"nginx\"\nport = 80\nhealth = \"/h\"\nliveness.interval_secs = 7\nreadiness.tcp = true");
    expect![[r#"
        (
            Some(
                Probe {
                    check: Http(
                        "/h",
                    ),
                    interval: 7s,
                    timeout: 3s,
                    failure_threshold: 3,
                    success_threshold: 1,
                    initial_delay: 0ns,
                    http: HttpRequest {
                        host: None,
                        headers: {},
                        scheme: Http,
                        protocol: Http1,
                    },
                },
            ),
            Some(
                Probe {
                    check: Tcp,
                    interval: 1s,
                    timeout: 3s,
                    failure_threshold: 3,
                    success_threshold: 1,
                    initial_delay: 0ns,
                    http: HttpRequest {
                        host: None,
                        headers: {},
                        scheme: Http,
                        protocol: Http1,
                    },
                },
            ),
        )
    "#]]
    .assert_debug_eq(&(service.liveness, service.readiness));
}

#[test]
fn a_project_is_named_by_its_directory_or_by_itself() {
    let text = "[[service]]\nname = \"web\"\nimage = \"nginx\"\n";
    assert_eq!(project(text).expect("it is right").name, label("p"));
    assert_eq!(project(&format!("project = \"shop\"\n{text}")).expect("it is right").name, label("shop"));
}

#[test]
fn settings_are_read() {
    let text = "[cluster]\ndomain = \"Orca.example.com\"\nacme_email = \"ops@example.com\"\nacme_directory = \"https://ca.example.com:14000/dir\"\n\
                [network]\nservice_cidr = \"10.90.0.0/16\"\nxdp = \"off\"\n\
                [policy]\nallow_host = [\"/srv/media\", \"network\"]\n\
                [ai]\nendpoint = \"http://10.0.0.9:11434/v1\"\nmodel = \"small\"\nkey = \"${secrets.AI_KEY}\"\n";
    let settings = toml::settings(&file(text)).unwrap_or_else(|problems| panic!("{}", rendered(text, &problems)));
    expect![[r#"
        Settings {
            name: None,
            domain: Some(
                "orca.example.com",
            ),
            log_level: None,
            acme_email: Some(
                "ops@example.com",
            ),
            acme_directory: Some(
                "https://ca.example.com:14000/dir",
            ),
            acme: None,
            allow_host: {
                "/srv/media",
                "network",
            },
            allow_outbound: {},
            service_cidr: Some(
                10.90.0.0/16,
            ),
            xdp: Off,
            container_cidr: None,
            tunnel: Wireguard,
            tunnel_port: None,
            connections_per_second: None,
            proxy: None,
            gitops: None,
            ai: Some(
                Ai {
                    endpoint: "http://10.0.0.9:11434/v1",
                    model: "small",
                    key: Some(
                        "${secrets.AI_KEY}",
                    ),
                },
            ),
            update: None,
            backup: None,
            observability: None,
            notify: [],
        }
    "#]]
    .assert_debug_eq(&settings);
    assert_eq!(toml::settings(&file("")), Ok(Default::default()));
}

#[test]
fn a_timezone_applies_to_every_schedule_of_its_table_and_needs_a_newer_cluster() {
    use orca_model::command::requirement::spec as required;
    use orca_model::version::ClusterVersion;

    let (zone, expected) = ("timezone = \"europe/berlin\"\n", "CRON_TZ=Europe/Berlin 0 3 * * *");
    let module = "[[service]]\nname = \"a\"\nmodule = \"a.wasm\"\ntriggers = [\"cron:0 3 * * *\"]\n";
    let job = "[[job]]\nname = \"a\"\nimage = \"a\"\nschedule = \"0 3 * * *\"\n";
    let read = |text: &str| project(text).expect("it is valid").services.into_values().next().expect("one service");
    for text in [module, job] {
        let zoned = read(&format!("{text}{zone}"));
        assert_eq!(zoned.schedules[0].cron, expected);
        assert_eq!(required::service(&zoned).version, ClusterVersion::V2);
        assert_eq!(required::service(&read(text)).version, ClusterVersion::V1);
        assert!(project(&format!("{text}timezone = \"Berlin\"\n")).is_err());
        assert!(project(&format!("{}{zone}", text.replace("0 3 * * *", expected))).is_err(), "two zones");
    }
    assert!(project(&format!("[[service]]\nname = \"a\"\nimage = \"a\"\n{zone}")).is_err(), "no schedule");

    let text = format!("[backup]\nrepository = \"/mnt/a\"\nschedule = \"0 3 * * *\"\ndrill = \"0 3 * * *\"\n{zone}");
    let settings = toml::settings(&file(&text)).expect("it is valid");
    assert_eq!(required::settings(&settings).version, ClusterVersion::V2);
    let backup = settings.backup.expect("it has the table");
    assert_eq!([backup.schedule.as_deref(), backup.drill.as_deref()], [Some(expected); 2]);
}

#[test]
fn a_host_limit_is_checked_replaces_replicas_and_needs_a_newer_cluster() {
    use orca_model::command::requirement::spec as required;
    use orca_model::version::ClusterVersion;

    let plain = service("module.path = \"a.wasm\"");
    assert_eq!(required::service(&plain).version, ClusterVersion::V1);
    assert_eq!(serde_json::to_value(&plain.limits).expect("it is JSON").get("host"), None);
    for (key, valid, invalid) in [
        ("max_resources", "1000000", "0"),
        ("max_call_size", "\"128Mi\"", "\"1Gi\""),
        ("max_header_size", "\"128Ki\"", "\"1Ki\""),
        ("max_random_size", "\"1Mi\"", "\"65Mi\""),
    ] {
        let text = |value| format!("module = {{ path = \"a.wasm\", {key} = {value} }}");
        let raised = service(&text(valid));
        assert_eq!(required::service(&raised).version, ClusterVersion::V2, "{key}");
        assert!(format!("{:?}", orca_model::spec::change::change(&plain, &raised)).contains(key), "{key}");
        assert!(project(&format!("[[service]]\nname = \"a\"\n{}", text(invalid))).is_err(), "{key}");
    }
}

#[test]
fn allow_outbound_lists_networks_and_needs_a_newer_cluster() {
    let read = |entry: &str| toml::settings(&file(&format!("[policy]\nallow_outbound = [\"{entry}\"]\n"))).ok();
    let settings = read("10.0.0.5").expect("it is valid");
    assert_eq!(
        orca_model::spec::change::settings(&Default::default(), &settings),
        ["allow_outbound 10.0.0.5/32 added"]
    );
    let required = orca_model::command::requirement::spec::settings(&settings);
    assert_eq!(required.version, orca_model::version::ClusterVersion::V2);
    assert_eq!((read("10.0.0.5/8"), read("db.internal")), (None, None));
}

#[test]
fn xdp_is_stored_and_needs_a_newer_cluster_only_when_it_is_not_auto() {
    for (value, is_new) in [("auto", false), ("on", true), ("off", true)] {
        let settings = toml::settings(&file(&format!("[network]\nxdp = \"{value}\"\n"))).expect("it is valid");
        let stored = serde_json::to_value(&settings).expect("it is JSON");
        assert_eq!(stored.get("xdp").and_then(|stored| stored.as_str()), is_new.then_some(value));
        let required = orca_model::command::requirement::spec::settings(&settings);
        assert_eq!(required.check(orca_model::version::ClusterVersion::V1).is_err(), is_new, "{value}");
    }
}

#[test]
fn probes_name_the_first_domain_that_is_written() {
    let host = |domains: &str| {
        let service = service(&format!("image = \"nginx\"\nport = 80\n{domains}"));
        (service.probe_host().map(str::to_owned), service.main_domain)
    };
    let text = |text: &str| Some(text.to_owned());
    assert_eq!(host("domain = \"Shop.example.com\""), (text("shop.example.com"), None));
    assert_eq!(host("domains = [\"a.example.com\", \"b.example.com\"]"), (text("a.example.com"), None));
    let www = text("www.example.com");
    assert_eq!(host("domains = [\"*.example.com\", \"www.example.com\", \"a.example.com\"]"), (www.clone(), www));
    assert_eq!(host("domain = \"*.example.com\""), (None, None));
    assert_eq!(host("routes = [\"/*\"]"), (None, None));
}

#[test]
fn what_a_shell_is_given_is_left_to_the_shell() {
    let service = service("image = \"a\"\ncommand = [\"sh\", \"-c\", \"run ${PORT:-80} $$ $${x} ${secrets.KEY}\"]");
    assert_eq!(service.command[2], "run ${PORT:-80} $$ $${x} ${secrets.KEY}");
    assert_eq!(service.secrets().into_iter().collect::<Vec<_>>(), ["KEY"]);
}
