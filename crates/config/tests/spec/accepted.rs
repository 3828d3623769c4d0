//! Valid files are parsed into the expected values.

use expect_test::{Expect, expect, expect_file};
use orca_config::toml;
use orca_model::spec::{Service, Settings, Strategy};

use crate::{file, label, project, rendered};

const ALL_KEYS_FIXTURE: &str = include_str!("../fixtures/all.toml");

#[test]
fn every_supported_key_is_read() {
    let project =
        project(ALL_KEYS_FIXTURE).unwrap_or_else(|problems| panic!("{}", rendered(ALL_KEYS_FIXTURE, &problems)));
    let json = serde_json::to_string_pretty(&project).expect("a project is JSON") + "\n";
    expect_file!["../fixtures/all.json"].assert_eq(&json);
}

/// docs/reference/service.toml and docs/reference/cluster.toml document every key, so they must be correct and
/// complete.
#[test]
fn the_reference_files_are_valid_and_list_every_key() {
    const SERVICE: &str = include_str!("../../../../docs/reference/service.toml");
    const CLUSTER: &str = include_str!("../../../../docs/reference/cluster.toml");

    project(SERVICE).unwrap_or_else(|problems| panic!("{}", rendered(SERVICE, &problems)));
    toml::settings(&file(CLUSTER)).unwrap_or_else(|problems| panic!("{}", rendered(CLUSTER, &problems)));

    // This key is an environment variable of the fixture, so the reference need not list it.
    let omitted = ["\"discovery.type\""];
    let words: Vec<&str> = SERVICE.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).collect();

    for line in ALL_KEYS_FIXTURE.lines() {
        // A line names a key either as `key = value`, or as the last part of a header such as `[service.deploy]`.
        let key = match (line.split_once(" = "), line.trim_matches(['[', ']']).rsplit_once('.')) {
            (Some((key, _)), _) => key,
            (None, Some((_, table))) if line.starts_with('[') => table,
            _ => continue,
        };
        assert!(words.contains(&key) || omitted.contains(&key), "docs/reference/service.toml does not name `{key}`");
    }
}

/// Parses a service named `web` with these keys, which must be valid.
fn service(text: &str) -> Service {
    let text = format!("[[service]]\nname = \"web\"\n{text}");
    let project = project(&text).unwrap_or_else(|problems| panic!("{}", rendered(&text, &problems)));
    project.services.into_values().next().expect("one service")
}

#[test]
fn the_options_of_a_model_are_checked() {
    // `[ai]` configures a language model. These are its required keys, to which each case appends options.
    const MODEL: &str = "[ai]\nendpoint = \"https://models.example.com/v1\"\nmodel = \"small\"\n";

    let text =
        format!("{MODEL}timeout_secs = 600\ncontext_tokens = 32000\nheaders = {{ X-Team = \"${{secrets.TEAM}}\" }}");
    let ai = toml::settings(&file(&text)).unwrap().ai.unwrap();
    assert_eq!(
        (ai.timeout().as_secs(), ai.context_tokens(), Vec::from_iter(ai.secrets())),
        (600, 32_000, vec!["TEAM"])
    );

    for (line, expected) in [
        ("timeout_secs = 601", "out of range: 1 to 600"),
        ("context_tokens = 3999", "at least 4000 tokens"),
        ("headers = { \"a b\" = \"c\" }", "a b"),
    ] {
        let problems = toml::settings(&file(&format!("{MODEL}{line}"))).unwrap_err();
        assert!(problems[0].message.contains(expected), "{problems:?}");
    }
}

/// The settings whose `allow_outbound` has only this entry, or `None` if the entry is refused.
fn settings_allowing_outbound(entry: &str) -> Option<Settings> {
    toml::settings(&file(&format!("[policy]\nallow_outbound = [\"{entry}\"]\n"))).ok()
}

/// Parses a complete file, which must be valid. Unlike [`service`], this adds no header, so it can also read a job.
fn first_service(text: &str) -> Service {
    project(text).expect("it is valid").services.into_values().next().expect("one service")
}

fn module_with_limit(key: &str, value: &str) -> String {
    format!("module = {{ path = \"a.wasm\", {key} = {value} }}")
}

fn assert_routes(text: &str, expect: Expect) {
    let service = service(text);
    let routes: Vec<String> = service.routes.iter().map(ToString::to_string).collect();
    expect.assert_eq(&routes.join(" "));
}

/// The host that the probes of a service send, and its `main_domain`. The latter is stored only if the first domain in
/// the file is not the one that the sorted routes yield.
fn probe_host_and_main_domain(domains: &str) -> (Option<String>, Option<String>) {
    let service = service(&format!("image = \"nginx\"\nport = 80\n{domains}"));
    (service.probe_host().map(str::to_owned), service.main_domain)
}

fn some_string(text: &str) -> Option<String> {
    Some(text.to_owned())
}

#[test]
fn routes_are_the_product_of_domains_and_paths() {
    let image = "image = \"nginx\"\nport = 80\n";
    assert_routes(&format!("{image}domain = \"a.example.com\""), expect!["a.example.com/*"]);

    assert_routes(
        &format!("{image}domains = [\"a.example.com\", \"*.b.example.com\"]\nroutes = [\"/\", \"/x/*\", \"/y/\"]"),
        expect![
            "a.example.com/* a.example.com/x/* a.example.com/y/* *.b.example.com/* *.b.example.com/x/* *.b.example.com/y/*"
        ],
    );

    assert_routes(&format!("{image}routes = [\"/x\"]"), expect!["/x/*"]);
    assert_routes(image, expect![""]);
}

#[test]
fn a_module_serves_every_host_by_default() {
    assert_routes("module = \"./web.wasm\"", expect!["/*"]);
    assert_routes("module = \"web.wasm\"\ndomain = \"a.example.com\"", expect!["a.example.com/*"]);
    assert_routes("module = \"web.wasm\"\ntriggers = [\"http:/x/*\"]", expect!["/x/*"]);
    assert_routes("module = \"web.wasm\"\ntriggers = [\"cron:0 9 * * *\"]", expect![""]);
    assert_routes(
        "module = \"web.wasm\"\ntriggers = [\"cron:0 9 * * *\"]\ndomain = \"a.example.com\"",
        expect!["a.example.com/*"],
    );
}

#[test]
fn the_default_strategy_is_recreate_with_a_writable_volume_and_otherwise_rolling() {
    assert_eq!(service("image = \"nginx\"").deploy.strategy, Strategy::Rolling);
    let volume = "image = \"redis\"\n[service.volume]\nname = \"data\"\npath = \"/data\"\n";
    assert_eq!(service(volume).deploy.strategy, Strategy::Recreate);
    assert_eq!(service(&format!("{volume}read_only = true")).deploy.strategy, Strategy::Rolling);
}

#[test]
fn resources_memory_sets_the_instance_memory_limit_of_a_module() {
    assert_eq!(service("module = \"a.wasm\"").limits.memory.to_string(), "64Mi");
    assert_eq!(service("module = \"a.wasm\"\nresources.memory = \"1Gi\"").limits.memory.to_string(), "1Gi");
}

#[test]
fn health_sets_both_probes_and_a_table_overrides_one() {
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
fn the_project_key_overrides_the_default_name() {
    let text = "[[service]]\nname = \"web\"\nimage = \"nginx\"\n";
    assert_eq!(project(text).expect("it is valid").name, label("p"));
    assert_eq!(project(&format!("project = \"shop\"\n{text}")).expect("it is valid").name, label("shop"));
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
            apps_domain: None,
            log_level: None,
            acme_email: Some(
                "ops@example.com",
            ),
            acme_directory: Some(
                "https://ca.example.com:14000/dir",
            ),
            acme: None,
            public_dns: None,
            allow_host: {
                "/srv/media",
                "network",
            },
            allow_outbound: {},
            grants: {},
            service_cidr: Some(
                10.90.0.0/16,
            ),
            xdp: Off,
            container_cidr: None,
            tunnel: Wireguard,
            tunnel_port: None,
            connections_per_second: None,
            proxy: None,
            floating_address: None,
            gitops: None,
            ai: Some(
                Ai {
                    endpoint: "http://10.0.0.9:11434/v1",
                    model: "small",
                    key: Some(
                        "${secrets.AI_KEY}",
                    ),
                    headers: {},
                    timeout: None,
                    context_tokens: None,
                },
            ),
            update: None,
            backup: None,
            registries: [],
            observability: None,
            notify: [],
        }
    "#]]
    .assert_debug_eq(&settings);

    assert_eq!(toml::settings(&file("")), Ok(Default::default()));
}

#[test]
fn a_timezone_applies_to_every_schedule_of_its_table() {
    let zone = "timezone = \"europe/berlin\"\n";
    let expected = "CRON_TZ=Europe/Berlin 0 3 * * *";
    let module = "[[service]]\nname = \"a\"\nmodule = \"a.wasm\"\ntriggers = [\"cron:0 3 * * *\"]\n";
    let job = "[[job]]\nname = \"a\"\nimage = \"a\"\nschedule = \"0 3 * * *\"\n";

    for text in [module, job] {
        let zoned = first_service(&format!("{text}{zone}"));
        assert_eq!(zoned.schedules[0].cron, expected);

        assert!(project(&format!("{text}timezone = \"Berlin\"\n")).is_err(), "not the full name of a zone");
        let with_zone_in_schedule = text.replace("0 3 * * *", expected);
        assert!(project(&format!("{with_zone_in_schedule}{zone}")).is_err(), "two zones");
    }

    assert!(project(&format!("[[service]]\nname = \"a\"\nimage = \"a\"\n{zone}")).is_err(), "no schedule");

    // In `cluster.toml`, the table `[backup]` has two schedules: `schedule` and `drill`.
    let text = format!("[backup]\nrepository = \"/mnt/a\"\nschedule = \"0 3 * * *\"\ndrill = \"0 3 * * *\"\n{zone}");
    let settings = toml::settings(&file(&text)).expect("it is valid");
    let backup = settings.backup.expect("it has the table");
    assert_eq!([backup.schedule.as_deref(), backup.drill.as_deref()], [Some(expected); 2]);
}

#[test]
fn wasm_host_limits_are_validated_and_count_as_a_change() {
    // Without any of these limits, the field `limits.host` that holds them is not serialized.
    let plain = service("module.path = \"a.wasm\"");
    assert_eq!(serde_json::to_value(&plain.limits).expect("it is JSON").get("host"), None);

    for (key, valid, invalid) in [
        ("max_resources", "1000000", "0"),
        ("max_call_size", "\"128Mi\"", "\"1Gi\""),
        ("max_header_size", "\"128Ki\"", "\"1Ki\""),
        ("max_random_size", "\"1Mi\"", "\"65Mi\""),
    ] {
        let raised = service(&module_with_limit(key, valid));
        assert!(format!("{:?}", orca_model::spec::change::change(&plain, &raised)).contains(key), "{key}");
        assert!(project(&format!("[[service]]\nname = \"a\"\n{}", module_with_limit(key, invalid))).is_err(), "{key}");
    }
}

#[test]
fn allow_outbound_lists_networks() {
    let settings = settings_allowing_outbound("10.0.0.5").expect("it is valid");
    assert_eq!(
        orca_rules::settings_change::describe(&Default::default(), &settings),
        ["allow_outbound 10.0.0.5/32 added"]
    );

    assert_eq!(settings_allowing_outbound("10.0.0.5/8"), None, "a network has no host bits");
    assert_eq!(settings_allowing_outbound("db.internal"), None, "a host name is not a network");
}

#[test]
fn xdp_is_stored_only_when_it_is_not_auto() {
    for (value, differs_from_default) in [("auto", false), ("on", true), ("off", true)] {
        let settings = toml::settings(&file(&format!("[network]\nxdp = \"{value}\"\n"))).expect("it is valid");
        let stored = serde_json::to_value(&settings).expect("it is JSON");
        assert_eq!(stored.get("xdp").and_then(|stored| stored.as_str()), differs_from_default.then_some(value));
    }
}

#[test]
fn probes_use_the_first_domain_in_the_file() {
    assert_eq!(probe_host_and_main_domain("domain = \"Shop.example.com\""), (some_string("shop.example.com"), None));
    assert_eq!(
        probe_host_and_main_domain("domains = [\"a.example.com\", \"b.example.com\"]"),
        (some_string("a.example.com"), None)
    );

    // The wildcard is skipped. `a.example.com` sorts before `www.example.com`, so the latter must be stored.
    let www = some_string("www.example.com");
    assert_eq!(
        probe_host_and_main_domain("domains = [\"*.example.com\", \"www.example.com\", \"a.example.com\"]"),
        (www.clone(), www)
    );

    // Without an exact domain, probes have no host.
    assert_eq!(probe_host_and_main_domain("domain = \"*.example.com\""), (None, None));
    assert_eq!(probe_host_and_main_domain("routes = [\"/*\"]"), (None, None));
}

#[test]
fn shell_variables_in_a_command_are_not_expanded() {
    let service = service("image = \"a\"\ncommand = [\"sh\", \"-c\", \"run ${PORT:-80} $$ $${x} ${secrets.KEY}\"]");
    assert_eq!(service.command[2], "run ${PORT:-80} $$ $${x} ${secrets.KEY}");
    assert_eq!(service.secrets().into_iter().collect::<Vec<_>>(), ["KEY"]);
}
