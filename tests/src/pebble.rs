//! An ACME CA for tests: `pebble` on free local ports, with its own DNS server that resolves every name to one address.
//! It validates challenges on the configured ports like any CA, and loses all state when it exits.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use tempfile::TempDir;

/// It starts in milliseconds; a loaded machine may need a few more.
const START_MAX: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(10);

/// The address that names resolve to, and the settings of the CA.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    pub address: Ipv4Addr,
    /// The port used in place of port 80.
    pub http: u16,
    /// The port used in place of port 443.
    pub tls: u16,
    /// Per cent of the nonces that are refused.
    pub bad_nonces: u8,
}

#[derive(Debug)]
pub struct Pebble {
    setup: Setup,
    /// The address that it listens on.
    home: Ipv4Addr,
    place: TempDir,
    ports: [u16; 2],
    dns: Child,
    resolver: SocketAddr,
    process: Option<Child>,
}

impl Pebble {
    pub fn start(setup: Setup) -> Pebble {
        Pebble::start_at(own_loopback(), setup)
    }

    /// Listens on this address of the host, for clients on test machines.
    pub fn start_at(home: Ipv4Addr, setup: Setup) -> Pebble {
        let place = tempfile::tempdir().expect("there is a place for temporary files");
        write_certificates(home, place.path());
        let [api, management, dns_management] = free_ports(home);
        let udp = UdpSocket::bind((home, 0)).and_then(|socket| socket.local_addr());
        let dns_port = udp.expect("there is a free port").port();
        let config = serde_json::json!({ "pebble": {
            "listenAddress": format!("{home}:{api}"),
            "managementListenAddress": format!("{home}:{management}"),
            "certificate": place.path().join("certificate.pem"),
            "privateKey": place.path().join("key.pem"),
            "httpPort": setup.http,
            "tlsPort": setup.tls,
            "ocspResponderURL": "",
            "externalAccountBindingRequired": false,
        }});
        fs::write(place.path().join("pebble.json"), config.to_string()).expect("a file can be written");
        let mut command = Command::new("pebble-challtestsrv");
        command.args(["-http01", "", "-https01", "", "-tlsalpn01", "", "-defaultIPv6", ""]);
        command.args(["-defaultIPv4", &setup.address.to_string()]);
        command.args(["-dns01", &format!("{home}:{dns_port}")]);
        command.args(["-management", &format!("{home}:{dns_management}")]);
        let dns = run(&mut command, &place.path().join("dns.log"));
        let resolver = SocketAddr::from((home, dns_port));
        let mut pebble = Pebble { setup, home, place, ports: [api, management], dns, resolver, process: None };
        until_open(home, dns_management);
        pebble.resume();
        pebble
    }

    /// Restarts the CA with another DNS server.
    pub fn use_dns(&mut self, server: SocketAddr) {
        self.resolver = server;
        self.stop();
        self.resume();
    }

    /// Restarts the CA so that it requires external account binding with this key, in base64url.
    pub fn require_external_account(&mut self, key_id: &str, key: &str) {
        let path = self.place.path().join("pebble.json");
        let text = fs::read_to_string(&path).expect("the configuration exists");
        let mut config: serde_json::Value = serde_json::from_str(&text).expect("it is JSON");
        config["pebble"]["externalAccountBindingRequired"] = true.into();
        config["pebble"]["externalAccountMACKeys"][key_id] = key.into();
        fs::write(&path, config.to_string()).expect("a file can be written");
        self.stop();
        self.resume();
    }

    /// Stops the CA to simulate an outage.
    pub fn stop(&mut self) {
        if let Some(process) = &mut self.process {
            end(process);
        }
        self.process = None;
    }

    /// Restarts the CA at the same address, without its earlier accounts.
    pub fn resume(&mut self) {
        let home = self.home;
        let mut command = Command::new("pebble");
        command.arg("-config").arg(self.place.path().join("pebble.json"));
        command.args(["-dnsserver", &self.resolver.to_string()]);
        command.env("PEBBLE_VA_NOSLEEP", "1").env("PEBBLE_AUTHZREUSE", "0");
        command.env("PEBBLE_WFE_NONCEREJECT", self.setup.bad_nonces.to_string());
        self.process = Some(run(&mut command, &self.log()));
        for port in self.ports {
            until_open(home, port);
        }
    }

    /// The directory URL for clients.
    pub fn directory(&self) -> String {
        format!("https://{}:{}/dir", self.home, self.ports[0])
    }

    /// The root that signed pebble's own TLS certificate. It differs from the issuing root.
    pub fn root(&self) -> PathBuf {
        self.place.path().join("root.pem")
    }

    /// The root of the issued certificates, in PEM. Each start generates a new one.
    pub fn issuing_root(&self) -> String {
        let mut command = Command::new("curl");
        command.args(["--silent", "--fail", "--cacert"]).arg(self.root());
        command.arg(format!("https://{}:{}/roots/0", self.home, self.ports[1]));
        let output = command.output().expect("curl is missing; `cargo xtask test` installs it");
        assert!(output.status.success(), "pebble does not tell its root: {}", output.status);
        String::from_utf8(output.stdout).expect("PEM is text")
    }

    /// The output of pebble.
    pub fn told(&self) -> String {
        fs::read_to_string(self.log()).unwrap_or_default()
    }

    fn log(&self) -> PathBuf {
        self.place.path().join("pebble.log")
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        self.stop();
        end(&mut self.dns);
        if thread::panicking() {
            eprintln!("{}", self.told());
        }
    }
}

pub(crate) fn run(command: &mut Command, log: &Path) -> Child {
    let log = fs::File::options().create(true).append(true).open(log).expect("a file can be written");
    let output = log.try_clone().expect("a file can be shared");
    command.stdin(Stdio::null()).stdout(output).stderr(log);
    let program = command.get_program().to_owned();
    command.spawn().unwrap_or_else(|error| panic!("cannot run {program:?}: {error}; `cargo xtask test` installs it"))
}

pub(crate) fn end(process: &mut Child) {
    // The process may have exited already.
    drop(process.kill());
    drop(process.wait());
}

/// An address that only this process uses, so that its ports neither conflict with other tests nor receive their
/// traffic.
pub(crate) fn own_loopback() -> Ipv4Addr {
    let [.., high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, 130, high, low)
}

pub(crate) fn free_ports<const COUNT: usize>(home: Ipv4Addr) -> [u16; COUNT] {
    // Hold all ports until all are known, so that none is returned twice.
    let bound = [(); COUNT].map(|()| TcpListener::bind((home, 0)).expect("there is a free port"));
    bound.map(|listener| listener.local_addr().expect("it is bound").port())
}

pub(crate) fn until_open(home: Ipv4Addr, port: u16) {
    let deadline = Instant::now() + START_MAX;
    while TcpStream::connect((home, port)).is_err() {
        assert!(Instant::now() < deadline, "nothing listens on port {port} after {START_MAX:?}");
        thread::sleep(PAUSE);
    }
}

/// Writes the certificates for the CA's own API. A single one would not work, because clients reject a CA certificate
/// as a server certificate.
fn write_certificates(home: Ipv4Addr, place: &Path) {
    let key = || KeyPair::generate().expect("the operating system gives random bytes");
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "root of the test's ACME authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let issuing = key();
    let root = params.self_signed(&issuing).expect("a certificate of fixed form can be written");
    let names = [home.to_string(), "localhost".to_owned()];
    let mut own = CertificateParams::new(names).expect("these are names");
    own.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let own_key = key();
    let signed = own.signed_by(&own_key, &Issuer::new(params, issuing));
    let signed = signed.expect("a certificate of fixed form can be written");
    for (name, text) in
        [("root.pem", root.pem()), ("certificate.pem", signed.pem()), ("key.pem", own_key.serialize_pem())]
    {
        fs::write(place.join(name), text).expect("a file can be written");
    }
}
