//! A domain in a service file is served over trusted HTTPS, with a real server and `pebble` as the CA.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;

use orca_tests::knot::{self, Knot};
use orca_tests::pebble::{self, Pebble};

use crate::support::{Node, NodeSetup, WAIT_TIMEOUT, probe_module_toml, request, wait_until};

/// An HTTPS server, and a CA that validates it.
struct Site {
    node: Node,
    pebble: Pebble,
    https: SocketAddr,
    files: tempfile::TempDir,
}

impl Site {
    /// With `dns`, hosts in its zone are validated with DNS-01.
    fn start(dns: Option<&Knot>) -> Site {
        let files = tempfile::tempdir().unwrap();
        let https = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let root = files.path().join("acme-root.pem");
        let node = Node::start_with(NodeSetup {
            env: vec![("ORCA_ACME_ROOT".to_owned(), root.display().to_string())],
            arguments: vec!["--https".to_owned(), https.to_string()],
            ..NodeSetup::default()
        });
        let IpAddr::V4(address) = node.proxy_address().ip() else { unreachable!("nodes of tests have IPv4 addresses") };
        let setup =
            pebble::Setup { address, http: node.proxy_address().port(), tls: https.port(), rejected_nonce_percent: 0 };
        let mut pebble = Pebble::start(setup);
        if let Some(dns) = dns {
            pebble.use_dns(dns.address());
            node.orca_with_input(&["secrets", "set", "TSIG_KEY", "--settings"], knot::KEY).assert_success();
        }
        fs::copy(pebble.root(), root).unwrap();
        fs::write(files.path().join("ca.pem"), pebble.issuing_root()).unwrap();
        let settings = files.path().join("cluster.toml");
        let text = "[cluster]\nacme_email = \"ops@example.test\"\nacme_directory = ";
        let zones = dns.map(Knot::settings).unwrap_or_default();
        fs::write(&settings, format!("{text}\"{}\"\n{zones}", pebble.directory())).unwrap();
        node.orca(&["deploy", "-y", "-f", settings.to_str().unwrap()]).assert_success();
        Site { node, pebble, https, files }
    }

    /// The response for a client that trusts only this CA; `None` if it does not trust the server.
    fn get(&self, ca_file: &str, host: &str, path: &str) -> Option<String> {
        let resolve = format!("{host}:{}:{}", self.https.port(), Ipv4Addr::LOCALHOST);
        let mut curl = orca_tests::programs::curl();
        curl.args(["--silent", "--fail", "--max-time", "10", "--resolve", &resolve, "--cacert"])
            .arg(self.file(ca_file));
        let output = curl.arg(format!("https://{host}:{}{path}", self.https.port())).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    fn file(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }
}

#[test]
fn a_domain_is_served_under_a_certificate_that_browsers_accept() {
    let site = Site::start(None);
    let node = &site.node;
    let deploying = node.start_deploy(&probe_module_toml("web", "[service.env]\nVERSION = \"1\"\n"), &[]);
    wait_until("the first response with the CA's certificate", WAIT_TIMEOUT, || {
        site.get("ca.pem", "web.test", "/version").is_some_and(|response| response.trim() == "1")
    });
    deploying.wait().assert_success();

    node.orca(&["status", "web"])
        .assert_success()
        .assert_stdout_contains(&[&format!("https://web.test:{}/", site.https.port())]);
    let plain = request(node.proxy_address(), "GET", "/version", &[("host", "web.test")], b"").unwrap();
    assert_eq!(plain.status, 308, "HTTP is redirected once the certificate is trusted");

    let certs = node.json(&["certs"]);
    let certificate = &certs["certificates"][0];
    assert_eq!((certificate["host"].as_str(), certificate["origin"].as_str()), (Some("web.test"), Some("acme")));
    assert!(certificate["issuer"].as_str().unwrap().starts_with("Pebble Intermediate"), "{certificate}");
    let listed = node.orca(&["certs"]).assert_success();
    assert!(listed.stdout.contains("web.test") && listed.stdout.contains("renews in"), "{listed}");

    // The cluster's own CA issues the certificate for a name that no public CA can validate.
    node.deploy(
        &probe_module_toml("local", "[service.env]\nVERSION = \"2\"\n").replace("local.test", "local.localhost"),
    )
    .assert_success();
    let trust = node.orca(&["certs", "trust", "--print"]).assert_success();
    fs::write(site.file("own.pem"), &trust.stdout).unwrap();
    assert_eq!(site.get("own.pem", "local.localhost", "/version").as_deref().map(str::trim), Some("2"));
    assert_eq!(site.get("ca.pem", "local.localhost", "/version"), None);
    drop(site.pebble);
}

#[test]
fn a_wildcard_is_served_with_a_certificate_from_dns_01() {
    let dns = Knot::start("web.test", Ipv4Addr::LOCALHOST);
    let site = Site::start(Some(&dns));
    let service = probe_module_toml("web", "[service.env]\nVERSION = \"1\"\n").replace("web.test", "*.web.test");
    site.node.deploy(&service).assert_success();
    wait_until("a response with the wildcard certificate", WAIT_TIMEOUT, || {
        site.get("ca.pem", "any.web.test", "/version").is_some_and(|response| response.trim() == "1")
    });
    let certs = site.node.json(&["certs"]);
    let listed = &certs["certificates"][0];
    assert_eq!((listed["host"].as_str(), listed["origin"].as_str()), (Some("*.web.test"), Some("acme")));
}
