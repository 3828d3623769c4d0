//! An ACME CA for tests: `pebble` on free local ports, with its own DNS server that resolves every name to one address.
//! It validates challenges on the configured ports like any CA, and loses all state when it exits.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use tempfile::TempDir;

/// The servers start in milliseconds, but a loaded machine can delay them.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The address that names resolve to, and the settings of the CA.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    pub address: Ipv4Addr,
    /// The port used in place of port 80.
    pub http: u16,
    /// The port used in place of port 443.
    pub tls: u16,
    /// The percentage of nonces that the CA rejects.
    pub rejected_nonce_percent: u8,
}

#[derive(Debug)]
pub struct Pebble {
    setup: Setup,
    /// The address that it listens on.
    listen_ip: Ipv4Addr,
    temp_dir: TempDir,
    /// The ports of the ACME API and of the management API.
    ports: [u16; 2],
    dns: Child,
    resolver: SocketAddr,
    process: Option<Child>,
}

impl Pebble {
    pub fn start(setup: Setup) -> Pebble {
        Pebble::start_at(process_loopback_address(), setup)
    }

    /// Listens on this address of the host, for clients on test machines.
    pub fn start_at(listen_ip: Ipv4Addr, setup: Setup) -> Pebble {
        let temp_dir = tempfile::tempdir().expect("there is a place for temporary files");
        write_certificates(listen_ip, temp_dir.path());
        let [api, management, dns_management, dns_port] = free_ports(listen_ip);
        let config = serde_json::json!({ "pebble": {
            "listenAddress": format!("{listen_ip}:{api}"),
            "managementListenAddress": format!("{listen_ip}:{management}"),
            "certificate": temp_dir.path().join("certificate.pem"),
            "privateKey": temp_dir.path().join("key.pem"),
            "httpPort": setup.http,
            "tlsPort": setup.tls,
            "ocspResponderURL": "",
            "externalAccountBindingRequired": false,
        }});
        fs::write(temp_dir.path().join("pebble.json"), config.to_string()).expect("a file can be written");

        let mut command = Command::new("pebble-challtestsrv");
        command.args(["-http01", "", "-https01", "", "-tlsalpn01", "", "-defaultIPv6", ""]);
        command.args(["-defaultIPv4", &setup.address.to_string()]);
        command.args(["-dns01", &format!("{listen_ip}:{dns_port}")]);
        command.args(["-management", &format!("{listen_ip}:{dns_management}")]);

        let dns = spawn_logged(&mut command, &temp_dir.path().join("dns.log"));
        let resolver = SocketAddr::from((listen_ip, dns_port));
        let mut pebble = Pebble { setup, listen_ip, temp_dir, ports: [api, management], dns, resolver, process: None };
        wait_until_listening(listen_ip, dns_port);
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
        let path = self.temp_dir.path().join("pebble.json");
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
            kill_and_wait(process);
        }
        self.process = None;
    }

    /// Restarts the CA at the same address, without its earlier accounts.
    pub fn resume(&mut self) {
        let listen_ip = self.listen_ip;
        let mut command = Command::new("pebble");
        command.arg("-config").arg(self.temp_dir.path().join("pebble.json"));
        command.args(["-dnsserver", &self.resolver.to_string()]);
        command.env("PEBBLE_VA_NOSLEEP", "1").env("PEBBLE_AUTHZREUSE", "0");
        command.env("PEBBLE_WFE_NONCEREJECT", self.setup.rejected_nonce_percent.to_string());
        self.process = Some(spawn_logged(&mut command, &self.log_file()));

        for port in self.ports {
            wait_until_listening(listen_ip, port);
        }
    }

    /// The directory URL for clients.
    pub fn directory(&self) -> String {
        format!("https://{}:{}/dir", self.listen_ip, self.ports[0])
    }

    /// The root that signed pebble's own TLS certificate. It differs from the issuing root.
    pub fn root(&self) -> PathBuf {
        self.temp_dir.path().join("root.pem")
    }

    /// The root of the issued certificates, in PEM. Each start generates a new one.
    pub fn issuing_root(&self) -> String {
        let mut command = crate::programs::curl();
        command.args(["--silent", "--fail", "--cacert"]).arg(self.root());
        command.arg(format!("https://{}:{}/roots/0", self.listen_ip, self.ports[1]));
        let output = command.output().expect("curl is missing; `cargo xtask test` installs it");
        assert!(output.status.success(), "pebble does not tell its root: {}", output.status);
        String::from_utf8(output.stdout).expect("PEM is text")
    }

    /// The output of pebble.
    pub fn output(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    fn log_file(&self) -> PathBuf {
        self.temp_dir.path().join("pebble.log")
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        self.stop();
        kill_and_wait(&mut self.dns);
        if thread::panicking() {
            eprintln!("{}", self.output());
        }
    }
}

pub(crate) fn spawn_logged(command: &mut Command, log: &Path) -> Child {
    let log = fs::File::options().create(true).append(true).open(log).expect("a file can be written");
    let output = log.try_clone().expect("a file can be shared");
    command.stdin(Stdio::null()).stdout(output).stderr(log);
    let program = command.get_program().to_owned();
    command.spawn().unwrap_or_else(|error| panic!("cannot run {program:?}: {error}; `cargo xtask test` installs it"))
}

pub(crate) fn kill_and_wait(process: &mut Child) {
    // The process may have exited already.
    drop(process.kill());
    drop(process.wait());
}

/// An address that only this process uses, so that its ports neither conflict with other tests nor receive their
/// traffic.
pub(crate) fn process_loopback_address() -> Ipv4Addr {
    let [.., high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, 130, high, low)
}

/// Distinct ports that are free for both TCP and UDP, as a DNS server needs.
pub(crate) fn free_ports<const COUNT: usize>(listen_ip: Ipv4Addr) -> [u16; COUNT] {
    // Hold all ports until all are known, so that none is returned twice.
    let bound = std::iter::repeat_with(|| TcpListener::bind((listen_ip, 0)).expect("there is a free port"));
    let port = |listener: &TcpListener| listener.local_addr().expect("it is bound").port();
    let listeners: Vec<_> =
        bound.filter(|listener| UdpSocket::bind((listen_ip, port(listener))).is_ok()).take(COUNT).collect();
    std::array::from_fn(|index| port(&listeners[index]))
}

pub(crate) fn wait_until_listening(listen_ip: Ipv4Addr, port: u16) {
    let deadline = Instant::now() + START_TIMEOUT;
    while TcpStream::connect((listen_ip, port)).is_err() {
        assert!(Instant::now() < deadline, "nothing listens on port {port} after {START_TIMEOUT:?}");
        thread::sleep(POLL_INTERVAL);
    }
}

/// Writes the certificates for the CA's own API. A single one would not work, because clients reject a CA certificate
/// as a server certificate.
fn write_certificates(listen_ip: Ipv4Addr, directory: &Path) {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "root of the test's ACME authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);

    let root_key = generate_key();
    let root = params.self_signed(&root_key).expect("a certificate of fixed form can be written");
    let names = [listen_ip.to_string(), "localhost".to_owned()];
    let mut server_params = CertificateParams::new(names).expect("these are names");
    server_params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

    let server_key = generate_key();
    let certificate = server_params.signed_by(&server_key, &Issuer::new(params, root_key));
    let certificate = certificate.expect("a certificate of fixed form can be written");
    for (name, text) in
        [("root.pem", root.pem()), ("certificate.pem", certificate.pem()), ("key.pem", server_key.serialize_pem())]
    {
        fs::write(directory.join(name), text).expect("a file can be written");
    }
}

fn generate_key() -> KeyPair {
    KeyPair::generate().expect("the operating system gives random bytes")
}
