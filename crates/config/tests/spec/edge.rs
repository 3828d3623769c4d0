//! Tests valid and invalid proxy settings of a service. In an expected refusal, each problem starts with the text that
//! it underlines in the file, and its hint follows on an indented line.

use expect_test::{Expect, expect};
use orca_model::spec::edge::{BanRule, RateLimit, Tls};
use orca_model::spec::{Edge, Service};
use orca_rules::check::ValidProject;

use crate::{project, rendered};

const WEB: &str = "[[service]]\nname = \"web\"\nimage = \"nginx\"\nport = 80\ndomain = \"example.com\"\n";

/// Parses [`WEB`] with these additional keys, and panics unless they are valid.
fn service(keys: &str) -> Service {
    let text = format!("{WEB}{keys}");
    let project = project(&text).unwrap_or_else(|problems| panic!("{}", rendered(&text, &problems)));
    project.services.into_values().next().expect("one service")
}

#[track_caller]
fn assert_refused(text: &str, expect: Expect) {
    match project(text) {
        Ok(project) => panic!("this is accepted: {project:?}"),
        Err(problems) => {
            expect.assert_eq(&problems.iter().map(|problem| format_problem(text, problem)).collect::<String>());
        }
    }
}

/// The underlined text and the message on one line, and the hint on the next.
fn format_problem(text: &str, problem: &orca_config::toml::Problem) -> String {
    let hint = problem.hint.as_deref().map(|hint| format!("\n    {hint}")).unwrap_or_default();
    format!("`{}`: {}{hint}\n", &text[problem.span.clone()], problem.message)
}

/// Checks the problems that these keys cause in an otherwise valid service.
#[track_caller]
fn assert_keys_refused(keys: &str, expect: Expect) {
    assert_refused(&format!("{WEB}{keys}\n"), expect);
}

#[test]
fn default_proxy_settings_are_not_stored() {
    let explicit_defaults = "protocol = \"http1\"\ntls = \"auto\"\ncompress = false\nsticky = \"off\"\nheaders = {}\n";
    assert_eq!(service(explicit_defaults), service(""));
    assert_eq!(service("").edge, Edge::default());
    assert_eq!(serde_json::to_value(service("")).expect("JSON").get("edge"), None);
}

#[test]
fn the_burst_defaults_to_the_requests_of_one_second() {
    let limit = service("rate_limit = { requests_per_second = 20 }").edge.rate_limit;
    assert_eq!(limit, Some(RateLimit { requests_per_second: 20, burst: 20 }));
}

#[test]
fn a_redirected_host_is_routed_to_the_service_but_never_probed() {
    let www = "redirects = [{ from = \"WWW.example.com\", to = \"https://example.com/*\", status = 308 }]";
    let web = service(www);
    let routes = web.routes.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
    assert_eq!(routes, "example.com/* www.example.com/*");
    assert_eq!((web.probe_host(), web.edge.redirects[0].to.as_str()), (Some("example.com"), "https://example.com"));

    // Probes skip a redirected host even if it sorts first. They need no `main_domain` to override the sort order.
    let blog = service("redirects = { from = \"blog.example.com\", to = \"https://example.com/blog\" }");
    assert_eq!((blog.probe_host(), blog.main_domain.clone()), (Some("example.com"), None));

    // Listing the redirected host in `domains` too, even as the first entry, yields the same service.
    let text = WEB.replace("domain = \"example.com\"", "domains = [\"www.example.com\", \"example.com\"]") + www;
    let both = project(&text).unwrap_or_else(|problems| panic!("{}", rendered(&text, &problems)));
    assert_eq!(both.services.into_values().next(), Some(web));
}

#[test]
fn redirecting_the_host_of_another_service_is_a_conflict() {
    let text = format!(
        "{WEB}[[service]]\nname = \"old\"\nimage = \"nginx\"\nport = 80\ndomain = \"old.example.com\"\n\
         redirects = [{{ from = \"example.com\", to = \"https://old.example.com\" }}]\n"
    );
    assert_refused(
        &text,
        expect![[r#"
        `"example.com"`: `example.com/*` is already routed to `web`
            give one of them another domain or path
    "#]],
    );
}

#[test]
fn values_in_the_syntax_of_other_proxies_are_refused() {
    assert_keys_refused(
        "protocol = \"grpc\"\ntls = false\nsticky = true\ncompress = \"on\"\nhsts = 31536000\nmax_body = 10485760\nrate_limit = 50\nallow = \"10.0.0.0/8\"",
        expect![[r#"
            `"grpc"`: `grpc` is not one of "http1", "h2c", "https"
                write "h2c": HTTP/2 without TLS
            `false`: expected one of "auto", "off", found true or false
                write "off"
            `true`: expected one of "off", "cookie", "source-ip", found true or false
                write "cookie"
            `"on"`: expected true or false, found a string
                write it without quotes: true
            `31536000`: expected a duration such as "1y", found a whole number
                write it with a unit: "1y"
            `10485760`: expected an amount of memory, found a whole number
                write it with a unit: "10Mi"
            `50`: expected a table, found a whole number
                write `rate_limit = { requests_per_second = 50 }`
            `"10.0.0.0/8"`: expected an array, found a string
                write it in brackets: ["10.0.0.0/8"]
        "#]],
    );

    // `max_body = "50MB"` is valid, so it has no problem below.
    assert_keys_refused(
        "tls = \"on\"\nhsts = \"12 months\"\nmax_body = \"50MB\"\nsticky = \"ip\"",
        expect![[r#"
            `"on"`: `on` is not one of "auto", "off"
            `"12 months"`: `12 months` is not a whole number of hours (h), days (d) or years (y)
                for example "1y" or "30d"
            `"ip"`: `ip` is not one of "off", "cookie", "source-ip"
        "#]],
    );
}

#[test]
fn a_custom_certificate_needs_two_secret_references() {
    assert_keys_refused(
        "tls = { cert = \"./cert.pem\", key = \"-----BEGIN PRIVATE KEY-----\" }",
        expect![[r#"
        `"./cert.pem"`: the certificate must be a secret
            store it with `orca secrets set CERT < FILE.pem`, and write "${secrets.CERT}"
        `"-----BEGIN PRIVATE KEY-----"`: the certificate's private key must be a secret
            store it with `orca secrets set KEY < FILE.pem`, and write "${secrets.KEY}"
    "#]],
    );

    assert_keys_refused(
        "tls = { cert = \"${secrets.CERT}\" }\nhsts = \"1y\"",
        expect![[r#"
        `{ cert = "${secrets.CERT}" }`: a custom certificate needs `key`
            add `key = "${secrets.KEY}"`
    "#]],
    );

    let custom = service("tls = { cert = \"${secrets.CERT}\", key = \"${secrets.KEY}\" }");
    assert!(matches!(custom.edge.tls, Tls::Custom { .. }));
    assert_eq!(custom.secrets().into_iter().collect::<Vec<_>>(), ["CERT", "KEY"]);
}

#[test]
fn hsts_needs_https_and_a_limited_duration() {
    assert_keys_refused(
        "tls = \"off\"\nhsts = \"1y\"",
        expect![[r#"
        `"1y"`: HSTS requires HTTPS, which `tls = "off"` disables
            remove one of the two
    "#]],
    );
    assert_keys_refused(
        "hsts = \"10y\"",
        expect![[r#"
        `"10y"`: the HSTS duration can be at most 2 years
            write "1y"
    "#]],
    );
}

#[test]
fn invalid_redirects_are_refused() {
    assert_keys_refused(
        r#"redirects = [
    { from = "https://www.example.com/", to = "https://example.com" },
    { from = "*.example.com", to = "https://example.com" },
    { from = "/a", to = "example.com/b" },
    { from = "/b", to = "//evil.test" },
    { from = "/c", to = "/c d" },
    { from = "/d", to = "/e/*" },
    { from = "/e/*", to = "/f*" },
    { from = "/f?x=1", to = "/g" },
    { from = "/g", to = "/h", status = 200 },
    { from = "/g", to = "/i" },
    { from = "old.example.com", to = "/old" },
    { from = "/h", to = "https://user@example.com" },
    { to = "/a" },
    { from = "/i", too = "/j" },
]"#,
        expect![[r#"
            `"https://www.example.com/"`: a domain must be a host name only, without `://`
                write only the host, "www.example.com", or only the path
            `"*.example.com"`: a redirect can have only one source host
                write a redirect for each host, without `*`
            `"example.com/b"`: `example.com/b` is neither a URL nor a path
                write "https://example.com/b"
            `"//evil.test"`: `//evil.test` would redirect to another host
                write "https://evil.test"
            `"/c d"`: a URL cannot contain ` `
                percent-encode it, for example `%20` for a space
            `"/e/*"`: `*` refers to the wildcard in `from`, but `from` has none
                write `from = "/old/*"` too, or remove the `*`
            `"/f*"`: `*` is allowed only at the end, after a `/`
                for example "/new/*"
            `"/f?x=1"`: a path cannot contain `?`
                for example "/old" or "/old/*"
            `200`: 200 is not a redirect status code
                write 308 for a permanent redirect, 307 for a temporary one; 301 and 302 are older forms
            `"/g"`: there is already a redirect from this source
                remove one of the two
            `"/old"`: all of `old.example.com` is redirected, so the target cannot be a path on that host
                write a URL with another host: "https://…/old"
            `"https://user@example.com"`: a domain can contain only a-z, 0-9, hyphens and dots, not `@`
                for example "https://example.com" or "/new/*"
            `{ to = "/a" }`: this redirect has no `from`
                add `from`: a host such as "www.example.com", or a path such as "/old/*"
            `{ from = "/i", too = "/j" }`: this redirect has no `to`
                add `to`: a URL such as "https://example.com", or a path such as "/new/*"
            `too`: unknown key `too`
                did you mean `to`?
        "#]],
    );
}

#[test]
fn redirect_loops_are_refused() {
    assert_keys_refused(
        "redirects = [{ from = \"www.example.com\", to = \"https://www.example.com\" }]",
        expect![[r#"
        `"https://www.example.com"`: this redirect creates a loop
            redirect to a host or a path that is not itself redirected
    "#]],
    );

    let loops = [
        r#"{ from = "/a", to = "/a?x=1" }"#,
        r#"{ from = "/a/*", to = "/a/*" }"#,
        r#"{ from = "/a", to = "https://EXAMPLE.com/a" }"#,
        r#"{ from = "/a", to = "/b" }, { from = "/b", to = "/a" }"#,
        r#"{ from = "/a/*", to = "/b/*" }, { from = "/b/*", to = "/c/*" }, { from = "/c/*", to = "/a/*" }"#,
        r#"{ from = "a.example.com", to = "http://b.example.com" }, { from = "b.example.com", to = "https://a.example.com/x" }"#,
        r#"{ from = "/*", to = "/x" }"#,
        r#"{ from = "/api/*", to = "/api/v1/*" }"#,
        r#"{ from = "/a/*", to = "/b/*" }, { from = "/b/*", to = "/a/b/*" }"#,
    ];

    for redirects in loops {
        let problems = project(&format!("{WEB}redirects = [{redirects}]\n")).expect_err(redirects);
        assert!(problems[0].message.ends_with("creates a loop"), "{redirects}: {problems:?}");
    }

    // These resemble loops, but `service` panics unless they are accepted.
    for valid in [
        r#"{ from = "/docs", to = "/docs/" }, { from = "/docs/", to = "/docs/index.html" }"#,
        r#"{ from = "/a/*", to = "https://other.example.com/a/*" }"#,
        r#"{ from = "/a/*", to = "https://example.com:3000/a/*" }"#,
        r#"{ from = "/*", to = "https://other.example.com" }"#,
    ] {
        service(&format!("redirects = [{valid}]\n"));
    }

    let redirecting = format!("{WEB}redirects = [{{ from = '/api/*', to = '/api/v1/*' }}]\n");
    let api = WEB.replace("name = \"web\"", "name = \"api\"") + "routes = ['/api/v1/*']\n";
    project(&(redirecting + &api)).expect("another service gets the longer path");
}

#[test]
fn a_service_that_only_redirects_is_refused() {
    assert_keys_refused(
        "redirects = [{ from = \"example.com\", to = \"https://other.example.com\" }]",
        expect![[r#"
        `[{ from = "example.com", to = "https://other.example.com" }]`: every domain of `web` is redirected, so it never receives a request
            add the `domain` at which it should be served
    "#]],
    );
}

#[test]
fn strip_prefix_must_match_a_routed_path() {
    assert_keys_refused(
        "routes = [\"/api/*\"]\nstrip_prefix = \"/v1\"",
        expect![[r#"
        `"/v1"`: no path that is routed to `web` starts with `/v1`
            add "/v1/*" to `routes`, or correct the prefix
    "#]],
    );

    assert_keys_refused(
        "strip_prefix = \"/\"",
        expect![[r#"
        `"/"`: there is no prefix to strip: every path starts with `/`
            for example "/api"
    "#]],
    );

    assert_keys_refused(
        "strip_prefix = \"api\"",
        expect![[r#"
        `"api"`: a path must start with `/`
            for example "/api"
    "#]],
    );

    // A prefix below a routed path is accepted, and stored without its trailing slash.
    assert_eq!(
        service("routes = [\"/api/*\"]\nstrip_prefix = \"/api/v1/\"").edge.strip_prefix.as_deref(),
        Some("/api/v1")
    );
}

#[test]
fn invalid_header_rules_are_refused() {
    assert_keys_refused(
        r#"[service.headers]
request = { remove = ["Connection", "X Y", "x-a", "X-A", "X-Forwarded-For"], set = { Host = "a", X-B = "a\nb" }, add = { x-b = "1" } }
response = { set = { Content-Length = "1", X-C = "${secrets.C}", X-D = 1, x-d = "2", X-E = "1", x-e = "2" } }
X-F = "1""#,
        expect![[r#"
            `"Connection"`: `connection` cannot be changed: it is a connection header managed by the proxy
                remove it
            `"X Y"`: `x y` is not a valid header name
                for example "X-Team"
            `"X-A"`: `X-A` is given twice
                remove it here
            `"X-Forwarded-For"`: `x-forwarded-for` cannot be changed: the proxy sets it to describe the original request
                remove it; to accept the value from a proxy in front of Orca, use `--trusted-proxy`
            `Host`: `Host` cannot be changed: it identifies the host that the client requested
                remove it
            `"a\nb"`: a header cannot contain control characters, or start or end with white space
                write it on one line
            `"1"`: `x-b` is also in `set`, so this value is never added
                remove it here or from `set`
            `Content-Length`: `content-length` cannot be changed: it is a connection header managed by the proxy
                remove it
            `"${secrets.C}"`: a secret cannot be used in `X-C`: `${secrets.C}`
                use secrets in `env`, `command`, `entrypoint`, `file`, `registry`, `tls` and `basic_auth`, and in `exec` and `headers` of a probe
            `1`: expected a string, found a whole number
                write it in quotes: "1"
            `"2"`: `x-e` is given twice: header names are case-insensitive
                remove it here
            `X-F`: unknown key `X-F`
                valid keys here: `request`, `response`
        "#]],
    );
}

#[test]
fn basic_auth_needs_valid_users_and_password_hashes() {
    assert_keys_refused(
        r#"basic_auth = ["ann:geheim", "bob", ":${secrets.A}", "${secrets.B}", "eve:${secrets.E}", "eve:${secrets.F}", "joe:$apr1$x$y", "kim:$2b$31$GhSLeVsXsxVkzOWSLMVsaO3KtIBOUQXCNXCHRTXIQ5iUpXZyTk9LK", "lee:${secrets.A", "mia:x"]"#,
        expect![[r#"
            `"ann:geheim"`: the password of `ann` is not hashed with bcrypt or argon2
                use the output of `htpasswd -nB ann` (package apache2-utils), or store the hash in a secret: "ann:${secrets.HASH}"
            `"bob"`: expected a user name, a colon and a password hash
                for example "ann:${secrets.ANN_HASH}"
            `":${secrets.A}"`: a user name must have 1 to 128 characters and no control characters
            `"${secrets.B}"`: expected a user name, a colon and a password hash
                for example "ann:${secrets.ANN_HASH}"
            `"eve:${secrets.F}"`: `eve` is given twice
                remove one of the two
            `"joe:$apr1$x$y"`: the password of `joe` is not hashed with bcrypt or argon2
                use the output of `htpasswd -nB joe` (package apache2-utils), or store the hash in a secret: "joe:${secrets.HASH}"
            `"kim:$2b$31$GhSLeVsXsxVkzOWSLMVsaO3KtIBOUQXCNXCHRTXIQ5iUpXZyTk9LK"`: the password of `kim` has a hash with cost 31; the allowed range is 4 to 16
                use the output of `htpasswd -nB kim` (package apache2-utils), or store the hash in a secret: "kim:${secrets.HASH}"
            `"lee:${secrets.A"`: `${` is never closed; write `$${` for a literal `${`
            `"mia:x"`: the password of `mia` is not hashed with bcrypt or argon2
                use the output of `htpasswd -nB mia` (package apache2-utils), or store the hash in a secret: "mia:${secrets.HASH}"
        "#]],
    );

    assert_keys_refused(
        "basic_auth = []",
        expect![[r#"
        `[]`: the list is empty
            remove it to allow all clients
    "#]],
    );

    // An argon2 hash is accepted.
    service(r#"basic_auth = ["ann:$argon2id$v=19$m=19456,t=2,p=1$c29tZXNhbHQ$d2h5IHNob3VsZCBJIGtub3c"]"#);
}

#[test]
fn invalid_networks_are_refused() {
    assert_keys_refused(
        "allow = [\"10.0.0.5/8\", \"10.0.0.0/8\", \"10.0.0.0/8\", \"example.com\"]\ndeny = [\"2001:db8::1/32\", \"10.0.0.1/40\"]",
        expect![[r#"
            `"10.0.0.5/8"`: `10.0.0.5/8` has host bits set, so it is not a network address
                write "10.0.0.0/8", or only the address: "10.0.0.5"
            `"10.0.0.0/8"`: `10.0.0.0/8` is given twice
                remove it here
            `"example.com"`: `example.com` is not a network or an address
                for example "10.0.0.0/8", "203.0.113.7" or "2001:db8::/32"
            `"2001:db8::1/32"`: `2001:db8::1/32` has host bits set, so it is not a network address
                write "2001:db8::/32", or only the address: "2001:db8::1"
            `"10.0.0.1/40"`: `10.0.0.1/40` is not a network or an address
                for example "10.0.0.0/8", "203.0.113.7" or "2001:db8::/32"
        "#]],
    );
    assert_keys_refused(
        "allow = []",
        expect![[r#"
        `[]`: the list is empty
            remove it: it would have no effect
    "#]],
    );
}

#[test]
fn a_ban_with_paths_counts_failed_logins_by_default() {
    let rule = service("ban = { paths = [\"/%6cogin/*\"], duration = \"2h\" }").edge.ban.unwrap();
    let expected = BanRule {
        paths: ["/login".to_owned()].into(),
        statuses: [401, 403, 429].into(),
        per_minute: 10,
        duration: std::time::Duration::from_secs(7200),
    };
    assert_eq!(*rule, expected);

    let rule = service("ban = true\nrate_limit = { requests_per_second = 20 }").edge.ban.unwrap();
    assert_eq!(*rule, BanRule::default());
}

#[test]
fn a_ban_that_would_hit_no_client_or_every_client_is_refused() {
    assert_keys_refused(
        "ban = true",
        expect![[r#"
            `ban`: `ban` has no effect without `paths`, `statuses`, `rate_limit` or `basic_auth`
                for example `ban = { paths = ["/login"] }`
        "#]],
    );

    assert_keys_refused(
        "ban = { statuses = [200] }",
        expect![[r#"
            `[200]`: status 200 would ban ordinary visitors
                use 400 to 499, or with `paths` 200 to 499
        "#]],
    );
}

#[test]
fn invalid_limits_are_refused() {
    assert_keys_refused(
        "rate_limit = { requests_per_second = 0, burst = 2000000 }\nmax_body = \"0Mi\"",
        expect![[r#"
        `0`: 0 is out of range: 1 to 1000000
        `2000000`: 2000000 is out of range: 1 to 1000000
        `"0Mi"`: a limit of 0 would reject every request body
            for example "50Mi"; to block clients, use `allow` and `deny`
    "#]],
    );

    assert_keys_refused(
        "rate_limit = { packets_per_second = 20000 }",
        expect![[r#"
            `packets_per_second`: this limit applies to the ports in `expose`, but there are none
                remove it, or use `requests_per_second` to limit HTTP requests
        "#]],
    );

    assert_keys_refused(
        "rate_limit.rps = 5",
        expect![[r#"
        `rate_limit`: this limit has no `requests_per_second`
            add `requests_per_second = 100`; the limit applies per client address
        `rps`: unknown key `rps`
            valid keys here: `requests_per_second`, `burst`, `paths`, `packets_per_second`, `connections_per_second`
    "#]],
    );
}

#[test]
fn proxy_settings_without_effect_are_refused() {
    assert_refused(
        "[[service]]\nname = \"db\"\nimage = \"postgres\"\nport = 5432\nsticky = \"cookie\"\nrate_limit = { requests_per_second = 1 }\n",
        expect![[r#"
            `sticky`: `sticky` has no effect: no external requests are routed to `db`
                add a `domain` or `routes`, or remove this key
            `rate_limit`: `rate_limit` has no effect: no external requests are routed to `db`
                add a `domain` or `routes`, or remove this key
        "#]],
    );

    assert_refused(
        "[[service]]\nname = \"fn\"\nmodule = \"./fn.wasm\"\nprotocol = \"h2c\"\n",
        expect![[r#"
        `protocol`: a module cannot have `protocol`
            remove it: Orca calls a module directly
    "#]],
    );

    // `protocol` is valid without routes, because modules of the project may call the service.
    let text = "[[service]]\nname = \"rpc\"\nimage = \"rpc\"\nport = 50051\nprotocol = \"h2c\"\n";
    project(text).unwrap_or_else(|problems| panic!("{}", rendered(text, &problems)));
}

#[test]
fn invalid_proxy_settings_in_json_are_refused() {
    let text = format!(
        "{WEB}redirects = [{{ from = \"www.example.com\", to = \"https://example.com\" }}]\nallow = [\"10.0.0.0/8\"]\n\
         headers.request.set = {{ X-A = \"1\" }}\nbasic_auth = [\"ann:${{secrets.A}}\"]\nstrip_prefix = \"/a\"\n"
    );

    let valid = serde_json::to_value(project(&text).expect("it is valid")).expect("a project is JSON");
    // The API accepts projects as JSON, which bypasses the TOML reader. Each case replaces one value in a valid
    // project.
    for (pointer, expected, value) in [
        ("redirects/0/from", "not a host or a path", serde_json::json!({ "host": "other.example.com" })),
        ("redirects/0/from", "not a host or a path", serde_json::json!({ "prefix": "/a/" })),
        ("redirects/0/status", "65535 is not a redirect status", serde_json::json!(65_535)),
        ("allow", "not a network", serde_json::json!(["10.0.0.1/8"])),
        ("headers/request/set", "not a valid header name", serde_json::json!({ "X-A": "1" })),
        ("basic_auth", "hash", serde_json::json!(["ann:secret"])),
        ("strip_prefix", "not a path prefix", serde_json::json!("/a/")),
    ] {
        let mut json = valid.clone();
        *json.pointer_mut(&format!("/services/web/edge/{pointer}")).expect(pointer) = value;
        let error = serde_json::from_value::<ValidProject>(json).expect_err(pointer).to_string();
        // The error must not repeat the plain password of "ann:secret".
        assert!(error.contains(expected) && !error.contains("secret"), "{pointer}: {error}");
    }
}
