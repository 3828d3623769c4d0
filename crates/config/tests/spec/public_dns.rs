//! `[public_dns]` in cluster.toml.

use orca_config::toml;
use orca_model::spec::Settings;
use orca_rules::settings_change;

use crate::{file, rendered};

const VALID: &str = r#"[[acme.dns]]
zone = "example.com"
provider = "cloudflare"
token = "${secrets.CLOUDFLARE}"
[public_dns]
names = ["Example.com", "*.example.com"]
types = ["A"]
ttl_secs = 120
[public_dns.addresses]
web1 = ["192.0.2.1", "2001:db8::1"]
home = []
"#;

#[test]
fn a_plan_announces_that_records_are_replaced() {
    let settings = toml::settings(&file(VALID)).expect("it is valid");

    // The changes are described relative to the defaults, which are the types A and AAAA and a TTL of 60 s.
    let without = Settings { public_dns: None, ..settings.clone() };
    let expected = [
        "the address records of *.example.com will be replaced with the nodes' addresses",
        "the address records of example.com will be replaced with the nodes' addresses",
        "public_dns type AAAA removed",
        "public_dns.ttl_secs 60 -> 120",
        "public address of home added",
        "public address of web1 added",
    ];
    assert_eq!(settings_change::describe(&without, &settings), expected);
}

#[test]
fn a_bad_value_is_reported_with_its_cause() {
    // Each case replaces `old` with `new` in `VALID`, and expects exactly one problem.
    for (old, new, cause) in [
        ("Example.com", "example.org", "the zone of `example.org` has no DNS provider"),
        ("Example.com", "example.com.", "not a lowercase host name"),
        ("names = [\"Example.com\", \"*.example.com\"]", "", "no name is listed"),
        ("[\"A\"]", "[]", "no record type is listed"),
        ("[\"A\"]", "[\"A\", \"MX\"]", "`MX` is not"),
        ("120", "10", "10 is out of range: 30 to 86400"),
        ("192.0.2.1", "192.0.2.1:80", "without a port"),
        ("192.0.2.1", "127.0.0.1", "clients cannot connect to 127.0.0.1"),
    ] {
        let text = VALID.replace(old, new);
        let problems = toml::settings(&file(&text)).expect_err(new);
        let output = rendered(&text, &problems);
        assert!(problems.len() == 1 && output.contains(cause), "{output}");
    }
}
