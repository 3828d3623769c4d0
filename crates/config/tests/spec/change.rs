//! Tests the comparison of two specifications of a service. Each difference has a description for the user, and an
//! [effect](orca_model::spec::change::Effect) that tells the cluster how to apply it. For example, `Replace` needs new
//! replicas, `Reroute` only updates the proxies, and `Remember` only stores the new value. `Rescale`, `Reprobe` and
//! `Reschedule` change the number of replicas, their probes and their schedules.

use expect_test::{Expect, expect};
use orca_config::toml;
use orca_model::spec::Service;
use orca_model::spec::change::change;
use orca_rules::settings_change;

use crate::{file, project, rendered};

/// Parses a service named `web` with these keys, which must be valid.
fn service(text: &str) -> Service {
    let text = format!("[[service]]\nname = \"web\"\n{text}");
    let project = project(&text).unwrap_or_else(|problems| panic!("{}", rendered(&text, &problems)));
    project.services.into_values().next().expect("one service")
}

/// Describes the change between two `[cluster]` tables with these keys.
fn describe_settings_change(old: &str, new: &str) -> String {
    let [old, new] = [old, new].map(|text| toml::settings(&file(&format!("[cluster]\n{text}"))).expect(text));
    settings_change::describe(&old, &new).join("; ")
}

/// A service that runs the WebAssembly module at `path`. Its digest is `hex_digit`, repeated to the length of a SHA-256
/// hash, so equal digits stand for equal content.
fn module_service(path: &str, hex_digit: &str) -> Service {
    let mut service = service(&format!("module = \"{path}\""));
    let orca_model::spec::Source::Module(module) = &mut service.source else { panic!("it is a module") };
    module.digest = Some(hex_digit.repeat(64));
    service
}

/// Compares two services with these keys. `expect` lists each difference with its effect, and ends with a line that
/// says whether the replicas are replaced.
fn assert_change(old: &str, new: &str, expect: Expect) {
    let change = change(&service(old), &service(new));
    let lines: Vec<String> = change
        .differences
        .iter()
        .map(|difference| format!("{:?}: {}\n", difference.effect, difference.description))
        .collect();
    let verdict = if change.needs_new_replicas() { "new replicas" } else { "same replicas" };
    expect.assert_eq(&format!("{}{verdict}\n", lines.concat()));
}

#[test]
fn the_same_text_is_no_change() {
    let text = include_str!("../fixtures/all.toml");
    let first = project(text).expect("the fixture is valid");
    let second = project(text).expect("the fixture is valid");
    for (name, service) in &first.services {
        assert!(change(service, &second.services[name]).is_empty());
    }
}

#[test]
fn a_new_image_and_more_replicas_are_one_change() {
    assert_change(
        "image = \"redis:6\"",
        "image = \"redis:7\"\nreplicas = 3",
        expect![[r#"
        Replace: image redis:6 -> redis:7
        Rescale: replicas 1 -> 3
        new replicas
    "#]],
    );
}

#[test]
fn changes_visible_to_the_process_need_new_replicas() {
    assert_change(
        "image = \"a\"\nport = 80\nenv = { A = \"1\", B = \"${secrets.B}\", C = \"x\" }\n[service.volume]\nname = \"d\"\npath = \"/d\"",
        "image = \"a\"\nport = 81\ncommand = [\"run\", \"fast\"]\nprivileged = true\nenv = { A = \"2\", B = \"${secrets.B}\", D = \"x\" }\n\
         [service.volume]\nname = \"d\"\npath = \"/e\"\n[service.resources]\nmemory = \"1Gi\"\n[service.placement]\nlabels = { zone = \"b\" }",
        expect![[r#"
            Replace: command image default -> run fast
            Replace: port 80 -> 81
            Replace: env A changed
            Replace: env C removed
            Replace: env D added
            Replace: memory none -> 1Gi
            Replace: node label zone added
            Replace: volume d path /d -> /e
            Replace: privileged false -> true
            new replicas
        "#]],
    );
}

#[test]
fn routing_probe_and_deploy_changes_keep_the_replicas() {
    assert_change(
        "image = \"a\"\nport = 80\ndomain = \"a.example.com\"\nhealth = \"/h\"",
        "image = \"a\"\nport = 80\ndomain = \"b.example.com\"\nreplicas = 2\nresponse_timeout_secs = 300\nresponse_head_max = \"128Ki\"\nreadiness.tcp = true\nliveness.path = \"/h\"\n\
         [service.deploy]\nstrategy = \"canary\"\ncanary_weight = 5\nstop_grace_secs = 1\nauto_promote = {}\n\
         [service.registry]\nusername = \"a\"\npassword = \"${secrets.P}\"",
        expect![[r#"
            Rescale: replicas 1 -> 2
            Reroute: route a.example.com/* removed
            Reroute: route b.example.com/* added
            Reroute: response_timeout 60s -> 300s
            Reroute: response_head_max 64Ki -> 128Ki
            Reprobe: probe host a.example.com -> b.example.com
            Reprobe: readiness GET /h -> tcp
            Remember: strategy rolling -> canary 5%
            Remember: auto_promote none -> at 99.5% after 300s
            Remember: stop_grace 10s -> 1s
            Remember: registry login added
            same replicas
        "#]],
    );
}

#[test]
fn an_explicit_default_is_no_change() {
    assert_change(
        "image = \"a\"\nport = 80",
        "image = \"a\"\nport = 80\nresponse_timeout_secs = 60\nresponse_head_max = \"64Ki\"",
        expect![[r#"
            same replicas
        "#]],
    );
}

#[test]
fn a_module_is_compared_by_content_not_by_path() {
    let moved = change(&module_service("./a.wasm", "0"), &module_service("./b.wasm", "0"));
    assert!(!moved.needs_new_replicas());
    expect!["module ./a.wasm -> ./b.wasm"].assert_eq(&moved.describe().join("\n"));
    let rebuilt = change(&module_service("./a.wasm", "0"), &module_service("./a.wasm", "1"));
    assert!(rebuilt.needs_new_replicas());
    expect!["module ./a.wasm content changed"].assert_eq(&rebuilt.describe().join("\n"));
}

#[test]
fn limits_and_schedules_of_a_module_are_compared() {
    assert_change(
        "module.path = \"a.wasm\"\ntriggers = [\"cron:0 9 * * *\"]",
        "module = { path = \"a.wasm\", timeout_secs = 1, outbound = [\"x.example.com\"] }\ntriggers = [\"cron:0 8 * * *\"]\n\
         resources.memory = \"32Mi\"",
        expect![[r#"
            Remember: memory none -> 32Mi
            Reschedule: schedule 0 8 * * * added
            Reschedule: schedule 0 9 * * * removed
            Replace: instance memory 64Mi -> 32Mi
            Replace: request timeout 30s -> 1s
            Replace: outbound host x.example.com added
            new replicas
        "#]],
    );
    // A container becomes a module, which has a route for all requests by default.
    assert_change(
        "image = \"a\"",
        "module = \"./a.wasm\"",
        expect![[r#"
            Replace: image a -> module ./a.wasm
            Reroute: route /* added
            new replicas
        "#]],
    );
}

#[test]
fn init_needs_new_replicas_and_probe_requests_do_not() {
    assert_change(
        "image = \"a\"",
        "image = \"a\"\ninit = false",
        expect![[r#"
        Replace: init automatic -> false
        new replicas
    "#]],
    );

    // Probes send the first domain as their host, so a new first domain changes them too.
    assert_change(
        "image = \"a\"\nport = 80\nhealth = \"/h\"\ndomain = \"a.example.com\"",
        "image = \"a\"\nport = 80\nhealth = \"/h\"\ndomains = [\"c.example.com\", \"a.example.com\"]",
        expect![[r#"
            Reroute: route c.example.com/* added
            Reprobe: probe host a.example.com -> c.example.com
            same replicas
        "#]],
    );

    assert_change(
        "image = \"a\"\nport = 80\nreadiness.path = \"/h\"",
        "image = \"a\"\nport = 80\nreadiness = { path = \"/h\", host = \"a.example.com\", headers = { X = \"${secrets.A}\" }, scheme = \"https\" }",
        expect![[r#"
            Reprobe: readiness host none -> a.example.com
            Reprobe: readiness header X added
            Reprobe: readiness scheme http -> https
            same replicas
        "#]],
    );
}

#[test]
fn proxy_changes_keep_the_replicas() {
    let old = r#"image = "a"
port = 80
domain = "example.com"
redirects = [{ from = "/a", to = "/b" }, { from = "/c/*", to = "/d/*" }]
headers.request = { set = { X-A = "1", X-B = "1" }, remove = ["X-C"] }
basic_auth = ["ann:${secrets.ANN}", "bob:${secrets.BOB}", "eve:${secrets.EVE}"]
allow = ["10.0.0.0/8", "192.168.0.0/16"]
hsts = "30d"
tls = { cert = "${secrets.CERT}", key = "${secrets.KEY}" }"#;

    assert_change(
        old,
        r#"image = "a"
port = 80
domain = "example.com"
redirects = [{ from = "www.example.com", to = "https://example.com" }, { from = "/c/*", to = "/e/*" }]
headers = { request = { set = { X-A = "2" }, remove = ["X-B", "X-C"] }, response = { add = { X-D = "1" } } }
basic_auth = ["ann:${secrets.ANN}", "bob:${secrets.BOB_2}", "kim:${secrets.KIM}"]
allow = ["10.0.0.0/8"]
deny = ["10.9.0.0/16"]
hsts = "1y"
protocol = "h2c"
strip_prefix = "/api"
compress = true
max_body = "50Mi"
sticky = "cookie"
rate_limit = { requests_per_second = 100 }"#,
        expect![[r#"
            Reroute: route www.example.com/* added
            Reroute: protocol http1 -> h2c
            Reroute: tls custom certificate (CERT, KEY) -> auto
            Reroute: hsts 30d -> 1y
            Reroute: redirect from /a removed
            Reroute: redirect from /c/* changed
            Reroute: redirect from www.example.com added
            Reroute: strip_prefix none -> /api
            Reroute: request header rule x-a changed
            Reroute: request header rule x-b changed
            Reroute: response header rule x-d added
            Reroute: compress false -> true
            Reroute: login bob changed
            Reroute: login eve removed
            Reroute: login kim added
            Reroute: allowed network 192.168.0.0/16 removed
            Reroute: denied network 10.9.0.0/16 added
            Reroute: max_body none -> 50Mi
            Reroute: sticky off -> cookie
            Reroute: rate_limit none -> 100/s (burst 100)
            same replicas
        "#]],
    );

    // The same redirects in another order are a change too.
    let other_order = old.replace(
        r#"{ from = "/a", to = "/b" }, { from = "/c/*", to = "/d/*" }"#,
        r#"{ from = "/c/*", to = "/d/*" }, { from = "/a", to = "/b" }"#,
    );

    assert_change(
        old,
        &other_order,
        expect![[r#"
        Reroute: redirect order changed
        same replicas
    "#]],
    );

    // Only the secret that holds the private key differs.
    assert_change(
        old,
        &old.replace("secrets.KEY", "secrets.KEY_2"),
        expect![[r#"
        Reroute: tls custom certificate (CERT, KEY) -> custom certificate (CERT, KEY_2)
        same replicas
    "#]],
    );
}

#[test]
fn settings_changes_describe_their_effects() {
    let email = "acme_email = \"ops@example.com\"\n";
    let staging = "acme_directory = \"https://acme-staging-v02.api.letsencrypt.org/directory\"\n";

    let lines = [
        describe_settings_change("", email),
        describe_settings_change(email, ""),
        describe_settings_change(email, &format!("{email}{staging}domain = \"orca.example.com\"")),
        describe_settings_change("", staging),
        // This directory is the default, so nothing changes, and the last expected line is empty.
        describe_settings_change(
            email,
            &format!("{email}acme_directory = \"https://acme-v02.api.letsencrypt.org/directory\""),
        ),
    ];

    expect![[r#"
        acme_email none -> ops@example.com; certificate issuance is enabled
        acme_email ops@example.com -> none; certificate issuance and renewal are disabled
        domain of the HTTP API none -> orca.example.com; acme_directory Let's Encrypt -> https://acme-staging-v02.api.letsencrypt.org/directory; trusted certificates are kept until they expire, and are not renewed
        acme_directory Let's Encrypt -> https://acme-staging-v02.api.letsencrypt.org/directory
    "#]].assert_eq(&lines.join("\n"));
}
