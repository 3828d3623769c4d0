//! A conversion never makes a service reachable by more clients than Compose did.

use crate::support::converted;

/// The service.toml and the notes for a service with these labels below `traefik.http.`.
fn convert_with_labels(labels: &[&str]) -> (String, String) {
    let labels: String = labels.iter().map(|label| format!("      - traefik.http.{label}\n")).collect();
    converted(&format!("services:\n  web:\n    image: a\n    expose: [81]\n    labels:\n{labels}"))
}

#[test]
fn a_port_bound_to_a_specific_host_address_is_not_published() {
    for port in ["10.0.0.5:5432:5432", "192.168.1.2:8080:80", "[fd00::1]:53:53/udp", "203.0.113.7:80:80"] {
        let (text, notes) = converted(&format!("services: {{a: {{image: a, ports: ['{port}']}}}}"));
        assert!(!text.contains("expose") && !text.contains("domain"), "{text}");
        assert!(notes.starts_with("ToDo") && notes.contains("published only on"), "{notes}");
    }
    let (text, _) = converted("services: {a: {image: a, ports: ['0.0.0.0:5432:5432']}}");
    assert!(text.contains("expose = [\"5432/tcp\"]"), "{text}");
}

#[test]
fn a_route_keeps_its_port_path_users_and_allow_list() {
    let (text, _) = convert_with_labels(&[
        "routers.a.rule=(Host(`a.example.com`) || Host(`b.example.com`)) && PathPrefix(`/api`)",
        "routers.a.middlewares=both@docker",
        "middlewares.both.chain.middlewares=login,office",
        "middlewares.login.basicAuth.users=ann:$$2y$$05$$abc",
        "middlewares.office.ipallowlist.sourcerange=10.0.0.0/8, 192.0.2.1",
        "services.a.loadbalancer.server.port=7000",
    ]);

    for line in [
        "port = 7000",
        "domains = [\"a.example.com\", \"b.example.com\"]",
        "routes = [\"/api/*\"]",
        "basic_auth = [\"ann:${secrets.WEB__ANN_HASH}\"]",
        "allow = [\"10.0.0.0/8\", \"192.0.2.1\"]",
    ] {
        assert!(text.contains(line), "{line}\n{text}");
    }
}

#[test]
fn a_route_keeps_its_session_affinity() {
    for (option, is_sticky) in [("cookie=true", true), ("cookie.name=id", true), ("cookie=false", false)] {
        let label = format!("services.a.loadbalancer.sticky.{option}");
        let (text, _) = convert_with_labels(&["routers.a.rule=Host(`a.example.com`)", &label]);
        assert_eq!(text.contains("sticky = \"cookie\""), is_sticky, "{label}\n{text}");
    }
}

#[test]
fn a_route_is_not_imported_if_its_access_restriction_cannot_be_converted() {
    const RULE: &str = "routers.a.rule=Host(`a.example.com`)";
    const MIDDLEWARE: &str = "routers.a.middlewares=m";
    for labels in [
        &[RULE, "routers.a.middlewares=login@file"][..],
        &[RULE, "routers.a.entrypoints=vpn"],
        &[RULE, MIDDLEWARE, "middlewares.m.forwardauth.address=http://login"],
        &[RULE, MIDDLEWARE, "middlewares.m.basicauth.users=ann:$$apr1$$abc"],
        &[RULE, MIDDLEWARE, "middlewares.m.chain.middlewares=m"],
        &[RULE, MIDDLEWARE, "middlewares.m.ipallowlist.sourcerange=10.0.0.0/8", "routers.b.rule=Host(`b.example.com`)"],
        &[RULE, "routers.b.rule=Host(`b.example.com`) && PathPrefix(`/public`)"],
        &["routers.a.rule=Host(`a.example.com`) && ClientIP(`10.0.0.0/8`)"],
        &["routers.a.rule=Host(`a.example.com`) && !PathPrefix(`/admin`)"],
    ] {
        let (text, notes) = convert_with_labels(labels);
        assert!(!text.contains("domain") && !text.contains("routes"), "{labels:?}\n{text}");
        assert!(notes.contains("its route is not imported"), "{labels:?}\n{notes}");
    }
}

#[test]
fn a_route_is_not_imported_if_traefik_did_not_serve_it_publicly() {
    const WEB: &str = "web: {image: a, expose: [81], labels: ['traefik.http.routers.a.rule=Host(`a.example.com`)']}";
    for (proxy, is_published) in [
        ("ports: ['10.0.0.5:443:443']", false),
        ("ports: ['127.0.0.1:8000:80']", false),
        ("command: ['--providers.docker.exposedByDefault=false']", false),
        ("ports: ['80:80', '127.0.0.1:8080:8080']", true),
    ] {
        let (text, notes) = converted(&format!("services: {{proxy: {{image: 'traefik:3', {proxy}}}, {WEB}}}"));
        assert_eq!(text.contains("domain = \"a.example.com\""), is_published, "{proxy}\n{text}");
        assert_eq!(notes.contains("its route is not imported"), !is_published, "{proxy}\n{notes}");
    }
}
