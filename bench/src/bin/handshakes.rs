//! TLS handshakes for `bench/proxy.sh`: each client connects, sends one request, and reconnects. One thread per client
//! is sufficient, because only the server is measured.

#![expect(clippy::print_stdout, reason = "the count is what it is run for")]

use std::error::Error;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, HandshakeKind, SignatureScheme, StreamOwned};

const REQUEST: &[u8] = b"GET /1k HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";

/// An error that a client's thread can return.
type ClientError = Box<dyn Error + Send + Sync>;

/// Accepts any certificate: verification is client work, which is not measured.
#[derive(Debug)]
struct AcceptAnyCertificate;

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [address, clients, seconds, kind] = arguments.as_slice() else {
        return Err("usage: handshakes ADDRESS CLIENTS SECONDS full|resumed".into());
    };

    let address: SocketAddr = address.parse()?;
    let clients: usize = clients.parse()?;
    let deadline = Instant::now() + Duration::from_secs(seconds.parse()?);
    let expected_kind = match kind.as_str() {
        "full" => HandshakeKind::Full,
        "resumed" => HandshakeKind::Resumed,
        other => return Err(format!("`{other}` is neither `full` nor `resumed`").into()),
    };

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let config =
        builder.dangerous().with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate)).with_no_client_auth();

    let clients: Vec<_> =
        (0..clients).map(|_| spawn_client(address, config.clone(), expected_kind, deadline)).collect();
    let mut handshakes = 0;
    for client in clients {
        handshakes += client.join().expect("a client does not panic").map_err(|error| error as Box<dyn Error>)?;
    }
    println!("{handshakes}");
    Ok(())
}

fn spawn_client(
    address: SocketAddr,
    mut config: ClientConfig,
    expected_kind: HandshakeKind,
    deadline: Instant,
) -> JoinHandle<Result<u64, ClientError>> {
    // Each client has its own tickets, which other clients would otherwise consume.
    config.resumption = match expected_kind {
        HandshakeKind::Resumed => Resumption::in_memory_sessions(8),
        _ => Resumption::disabled(),
    };

    std::thread::spawn(move || {
        connect(address, &Arc::new(config), expected_kind, deadline).map_err(|error| error.to_string().into())
    })
}

/// Connects repeatedly, and returns the number of handshakes of the requested kind.
fn connect(
    address: SocketAddr,
    config: &Arc<ClientConfig>,
    expected_kind: HandshakeKind,
    deadline: Instant,
) -> Result<u64, Box<dyn Error>> {
    let mut count = 0;
    let mut response = Vec::new();
    while Instant::now() < deadline {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        let connection = ClientConnection::new(Arc::clone(config), ServerName::try_from("localhost")?)?;
        let mut stream = StreamOwned::new(connection, stream);

        stream.write_all(REQUEST)?;
        response.clear();
        stream.read_to_end(&mut response)?;
        if !response.starts_with(b"HTTP/1.1 200") {
            return Err("a request was not answered".into());
        }
        count += u64::from(stream.conn.handshake_kind() == Some(expected_kind));
    }
    Ok(count)
}
