//! The `[proxy]` table, and the service keys for authorization services, other ports and error pages.

use std::time::Duration;

use orca_config::toml;
use orca_config::toml::{Problem, SourceFile};
use orca_model::spec::{Project, Protocol};

use crate::{file, label, project};

const WEB: &str = "[[service]]\nname = \"web\"\nimage = \"nginx\"\nport = 80\ndomain = \"example.com\"\n";

/// Asserts that there is one problem, on the last line.
#[track_caller]
fn assert_reported(text: &str, problems: &[Problem], cause: &str) {
    let [problem] = problems else { panic!("{text}\n{problems:?}") };
    assert!(problem.message.contains(cause), "{text}\n{problem:?}");
    assert!(!text[problem.span.start..].contains('\n'), "{text}\n{problem:?}");
}

/// Reads a service whose error page `key` has this size. Returns the text of the file and the result.
fn read_with_error_page(key: &str, bytes: usize) -> (String, Result<Vec<Project>, Vec<Problem>>) {
    let text = format!("{WEB}error_pages = {{ {key} = \"page.html\" }}");
    let projects = toml::projects(&[(file(&text), label("p"))], &|_: &SourceFile, _: &str| Ok(vec![b'x'; bytes]));
    (text, projects)
}

#[test]
fn the_proxy_table_is_read() {
    let text = "[proxy]\nproxy_protocol = [\"10.0.0.0/24\"]\nhealth_path = \"/up\"\nsend_timeout_secs = 600\n";
    let proxy = toml::settings(&file(text)).unwrap().proxy.unwrap();
    let peer = "10.0.0.7".parse().unwrap();
    assert!(proxy.accepts_proxy_header(peer) && !proxy.trusts(peer));
    assert_eq!((proxy.health_path.as_deref(), proxy.send_timeout), (Some("/up"), Some(Duration::from_secs(600))));
    assert_eq!(toml::settings(&file("[proxy]\n")).unwrap().proxy, None);
}

#[test]
fn the_floating_address_is_read() {
    let text =
        "[floating_address]\naddresses = ['2001:db8::10', '192.0.2.10']\ninterface = 'eth1'\nprogram = '/assign'";
    let floating = toml::settings(&file(text)).unwrap().floating_address.unwrap();

    assert_eq!(floating.to_string(), "192.0.2.10 and 2001:db8::10 on eth1 through /assign");
}

#[test]
fn an_invalid_floating_address_is_reported_at_its_line() {
    for (lines, cause) in [
        ("addresses = []", "list one IPv4 address"),
        ("addresses = ['192.0.2.10', '192.0.2.11']", "list one IPv4 address"),
        ("addresses = ['192.0.2.10/24']", "is not an IP address"),
        ("addresses = ['127.0.0.2']", "not a unicast address"),
        ("addresses = ['0.0.0.0']", "not a unicast address"),
        ("addresses = ['fe80::10']", "not a unicast address"),
        ("addresses = ['::ffff:192.0.2.10']", "not a unicast address"),
        ("addresses = ['10.224.0.10']", "is in `container_cidr`"),
        ("addresses = ['192.0.2.10']\ninterface = 'eth0:1'", "not the name of a network interface"),
        ("addresses = ['192.0.2.10']\nprogram = 'assign'", "not an absolute path"),
    ] {
        let text = format!("[floating_address]\n{lines}");
        assert_reported(&text, &toml::settings(&file(&text)).unwrap_err(), cause);
    }
}

#[test]
fn invalid_proxy_settings_are_reported_at_their_line() {
    for (line, cause) in [
        ("trusted_proxies = [\"cdn\"]", "not a network"),
        ("trusted_proxies = [\"10.0.0.1/8\"]", "host bits"),
        ("proxy_protocol = [\"0.0.0.0/0\"]", "every client"),
        ("health_path = \"up\"", "cannot be the health path"),
        ("health_path = \"/\"", "cannot be the health path"),
        ("health_path = 5", "expected a string"),
        ("proxy_protocol = [\"balancer\"]", "not a network"),
        ("trusted_proxies = [\"::/0\"]", "every client"),
        ("header_timeout_secs = 100000", "out of range"),
        ("idle_timeout_secs = 100000", "out of range"),
        ("body_timeout_secs = 100000", "out of range"),
        ("send_timeout_secs = 100000", "out of range"),
        ("connect_timeout_secs = 100000", "out of range"),
        ("half_close_timeout_secs = 100000", "out of range"),
    ] {
        let text = format!("[proxy]\n{line}");
        assert_reported(&text, &toml::settings(&file(&text)).unwrap_err(), cause);
    }
}

#[test]
fn forward_auth_and_port_routes_are_read() {
    let keys = "forward_auth = { service = \"sso/auth\", copy_headers = [\"Remote-User\"] }\n\
                port_routes = [{ path = \"/ws/*\", port = 3001, protocol = \"https\" }]\n";
    let edge = project(&format!("{WEB}{keys}")).unwrap().services.into_values().next().unwrap().edge;
    let auth = edge.forward_auth.unwrap();
    assert_eq!(auth.service_name(&label("p")).to_string(), "sso/auth");
    assert!(auth.path == "/" && auth.copy_headers.contains("remote-user"));
    let route = &edge.port_routes[0];
    assert_eq!((route.path.as_str(), route.port, route.protocol), ("/ws", 3001, Protocol::Https));
}

#[test]
fn request_buffering_is_a_flag_or_a_size() {
    for (value, expected) in [("true", Some(8 << 20)), ("false", None), ("\"64Ki\"", Some(64 << 10))] {
        let services = project(&format!("{WEB}request_buffering = {value}\n")).unwrap().services;
        let edge = services.into_values().next().unwrap().edge;
        assert_eq!(edge.request_buffering.map(|size| size.0), expected, "{value}");
    }
}

#[test]
fn invalid_service_keys_are_reported_at_their_line() {
    for (line, cause) in [
        ("rewrite_location = true", "without `strip_prefix`"),
        ("allow_preflight = true", "without `basic_auth`"),
        ("rewrite_location = \"yes\"", "true or false"),
        ("allow_preflight = 1", "true or false"),
        ("request_buffering = \"on\"", "true or false"),
        ("request_buffering = 4096", "an amount of memory"),
        ("request_buffering = \"0Mi\"", "out of range"),
        ("request_buffering = \"33Mi\"", "at most 32Mi"),
        ("protocol = \"h2\"", "is not one of"),
        ("port_routes = [{ path = \"/ws\", port = 81, protocol = \"grpc\" }]", "is not one of"),
        ("port_routes = [{ domain = \"*.example.com\", port = 81 }]", "cannot contain `*`"),
        ("forward_auth = { path = \"/\" }", "has no `service`"),
        ("forward_auth = { service = \"web\" }", "its own requests"),
        ("forward_auth = { service = \"auth\" }", "no service `auth`"),
        ("forward_auth = { service = \"sso/auth\", path = \"verify\" }", "not a path"),
        ("forward_auth = { service = \"sso/auth\", copy_headers = [\"Host\"] }", "cannot be changed"),
        ("port_routes = [{ path = \"/ws\" }]", "has no `port`"),
        ("port_routes = [{ path = \"/ws\", port = 70000 }]", "out of range"),
        ("port_routes = [{ domain = \"other.test\", port = 81 }]", "no request for"),
        ("port_routes = [{ path = \"/a\", port = 81 }, { path = \"/a/b\", port = 82 }]", "an earlier entry"),
        ("tls_passthrough = 70000", "out of range"),
        ("error_pages = { 503 = \"missing.html\" }", "cannot be read"),
    ] {
        let text = format!("{WEB}{line}");
        assert_reported(&text, &project(&text).unwrap_err(), cause);
    }
}

#[test]
fn error_pages_are_read_from_files_and_validated() {
    assert_eq!(read_with_error_page("503", 2).1.unwrap()[0].services[&label("web")].edge.error_pages["503"], "xx");
    for (key, bytes, cause) in [("200", 2, "has no page"), ("maintenance", 70_000, "the limit is")] {
        let (text, projects) = read_with_error_page(key, bytes);
        assert_reported(&text, &projects.unwrap_err(), cause);
    }
}

#[test]
fn tls_passthrough_and_a_blocked_internet_exclude_the_keys_that_they_would_break() {
    let service = "[[service]]\nname = \"web\"\nimage = \"a\"\nport = 80\ntls_passthrough = 443\ninternet = false\n";
    let valid = format!("{service}domain = \"a.test\"\nallow = [\"10.0.0.0/8\"]\n");
    let spec = project(&valid).unwrap().services.into_values().next().unwrap();
    assert_eq!((spec.edge.tls_passthrough, spec.edge.tls), (Some(443), orca_model::spec::edge::Tls::Off));

    for (text, cause) in [
        (service.to_owned(), "needs a domain"),
        (format!("{valid}routes = [\"/api/*\"]"), "the path is encrypted"),
        (format!("{valid}tls = \"auto\""), "its own certificate"),
        (format!("{valid}forward_auth = {{ service = \"sso/auth\" }}"), "needs the decrypted request"),
        (format!("{valid}basic_auth = [\"ann:${{secrets.HASH}}\"]"), "needs the decrypted request"),
        (format!("{valid}expose = [\"53/udp\"]"), "exposed port"),
        (format!("{valid}network = \"host\""), "cannot be enforced"),
    ] {
        let problems = project(&text).unwrap_err();
        assert!(problems.iter().any(|problem| problem.message.contains(cause)), "{text}: {problems:#?}");
    }
}
