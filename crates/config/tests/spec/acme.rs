//! `[acme]` in cluster.toml.

use orca_config::toml;
use orca_rules::settings_change;

use crate::file;

const VALID: &str = r#"[acme]
eab_key_id = "customer-1"
eab_hmac_key = "${secrets.EAB}"
[[acme.dns]]
zone = "Example.com"
provider = "cloudflare"
token = "${secrets.CLOUDFLARE}"
propagation_timeout_secs = 300
[[acme.dns]]
zone = "example.org"
provider = "rfc2136"
server = "ns1.example.org:53"
key_name = "orca."
key_algorithm = "hmac-sha512"
key = "${secrets.TSIG}"
name_servers = ["192.0.2.1"]
[[acme.dns]]
zone = "example.net"
provider = "exec"
program = "/usr/local/bin/hook"
"#;

#[test]
fn every_provider_is_read() {
    let settings = toml::settings(&file(VALID)).expect("it is valid");
    let secrets: Vec<&str> = settings.acme.iter().flat_map(|acme| acme.secrets()).collect();
    assert_eq!(secrets, ["EAB", "CLOUDFLARE", "TSIG"]);
    assert_eq!(settings.tables_using(&"TSIG".parse().expect("a secret name")), ["[acme]"]);
    let expected = "[acme] none -> external account customer-1, DNS-01 for example.com (cloudflare), DNS-01 for \
                    example.org (rfc2136), DNS-01 for example.net (exec)";
    assert_eq!(settings_change::describe(&Default::default(), &settings), [expected]);
}

#[test]
fn a_bad_value_is_reported_with_its_line_and_cause() {
    // Each case replaces `old` with `new` in `VALID`, and expects one problem on that line of the file.
    for (old, new, line, cause) in [
        ("customer-1", "a b", 2, "not a key ID"),
        ("eab_hmac_key = \"${secrets.EAB}\"", "", 1, "needs `eab_hmac_key`"),
        ("${secrets.EAB}", "abc", 3, "use a secret reference"),
        ("Example.com", "*.example.com", 5, "not the name of a DNS zone"),
        ("cloudflare", "route53", 6, "`route53` is not"),
        ("${secrets.CLOUDFLARE}", "abc", 7, "use a secret reference"),
        ("300", "7200", 8, "out of range: 1 to 3600"),
        ("300", "0", 8, "out of range: 1 to 3600"),
        ("300", "\"5m\"", 8, "expected a number of seconds"),
        ("propagation_timeout_secs = 300", "program = \"/hook\"", 8, "unknown key `program`"),
        ("org:53", "org:0", 12, "not the address of a DNS server"),
        ("orca.", "my key", 13, "not the name of a TSIG key"),
        ("hmac-sha512", "hmac-md5", 14, "`hmac-md5` is not"),
        ("${secrets.TSIG}", "abc", 15, "use a secret reference"),
        ("192.0.2.1", "udp://ns1", 16, "not the address of a DNS server"),
        ("example.net", "example.org", 18, "listed twice"),
        ("/usr/local/bin/hook", "hook", 20, "not an absolute path"),
    ] {
        let problems = toml::settings(&file(&VALID.replace(old, new))).expect_err(cause);
        assert!(
            matches!(&problems[..], [problem] if problem.line == line && problem.message.contains(cause)),
            "{problems:#?}"
        );
    }
}
