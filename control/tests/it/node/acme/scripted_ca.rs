//! A CA whose responses a test selects, for the cases that Pebble produces only by chance or never. It verifies no
//! signature and issues nothing.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use rcgen::{CertificateParams, KeyPair};
use rustls::ServerConfig;
use rustls_pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::node::support::Node;

/// The `Retry-After` of every response with status 429.
pub const RETRY_AFTER_SECS: u64 = 7_200;

/// The status and the body of a response. In the body, `URL` stands for the CA's own address.
pub type Reply = (u16, Value);

/// Selects the reply to a path, given how often that path was requested before. `None` selects the default, with which
/// every order stays pending.
type Script = Box<dyn Fn(&str, usize) -> Option<Reply> + Send + Sync>;

pub struct ScriptedCa {
    server: Arc<Server>,
    _serving: JoinSet<()>,
}

struct Server {
    url: String,
    acceptor: TlsAcceptor,
    script: Script,
    /// The path and the payload of each request.
    requests: Mutex<Vec<(String, Value)>>,
}

impl ScriptedCa {
    /// Starts a CA that the node trusts.
    pub async fn start(
        node: &Node,
        script: impl Fn(&str, usize) -> Option<Reply> + Send + Sync + 'static,
    ) -> ScriptedCa {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap().self_signed(&key).unwrap();
        let root = NamedTempFile::new().unwrap();
        std::fs::write(root.path(), certificate.pem()).unwrap();
        node.trust(root.path());

        let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], PrivatePkcs8KeyDer::from(key.serialize_der()).into());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Arc::new(Server {
            url: format!("https://{}", listener.local_addr().unwrap()),
            acceptor: TlsAcceptor::from(Arc::new(config.unwrap())),
            script: Box::new(script),
            requests: Mutex::default(),
        });

        let mut serving = JoinSet::new();
        let shared = server.clone();
        serving.spawn(async move {
            loop {
                let (socket, _) = listener.accept().await.unwrap();
                let server = shared.clone();
                tokio::spawn(async move { server.serve(socket).await });
            }
        });
        ScriptedCa { server, _serving: serving }
    }

    pub fn directory(&self) -> String {
        format!("{}/directory", self.server.url)
    }

    /// The payloads of the requests for this path.
    pub fn payloads(&self, path: &str) -> Vec<Value> {
        self.server.payloads(path)
    }
}

impl Server {
    fn payloads(&self, path: &str) -> Vec<Value> {
        let requests = self.requests.lock();
        requests.iter().filter(|(requested, _)| requested == path).map(|(_, payload)| payload.clone()).collect()
    }

    /// Responds to one request. Returns `None` if the client has disconnected.
    async fn serve(&self, socket: TcpStream) -> Option<()> {
        let mut stream = BufReader::new(self.acceptor.accept(socket).await.ok()?);
        let mut head = String::new();
        while stream.read_line(&mut head).await.ok()? > "\r\n".len() {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        stream.read_exact(&mut body).await.ok()?;

        let path = head.split(' ').nth(1)?;
        let earlier_count = self.payloads(path).len();
        self.requests.lock().push((path.to_owned(), payload(&body).unwrap_or_default()));
        let (status, body) = (self.script)(path, earlier_count).unwrap_or_else(|| (200, default_body(path)));

        let body = if head.starts_with("HEAD") { String::new() } else { body.to_string().replace("URL", &self.url) };
        let retry_after = if status == 429 { format!("retry-after: {RETRY_AFTER_SECS}\r\n") } else { String::new() };
        let response = format!(
            "HTTP/1.1 {status} \r\nreplay-nonce: 1\r\nlocation: {}{}\r\n{retry_after}content-length: {}\r\n\
             connection: close\r\n\r\n{body}",
            self.url,
            path.replace("new-", ""),
            body.len()
        );
        stream.write_all(response.as_bytes()).await.ok()?;
        stream.shutdown().await.ok()
    }
}

fn payload(signed: &[u8]) -> Option<Value> {
    let signed: Value = serde_json::from_slice(signed).ok()?;
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(signed["payload"].as_str()?).ok()?).ok()
}

fn default_body(path: &str) -> Value {
    match path {
        "/directory" => {
            json!({ "newNonce": "URL/nonce", "newAccount": "URL/new-account", "newOrder": "URL/new-order" })
        }
        "/new-order" | "/order" => order(None),
        "/authorization" => authorization(None),
        "/http-01" | "/tls-alpn-01" | "/dns-01" => challenge(&path[1..], None),
        _ => json!({ "status": "valid" }),
    }
}

pub fn problem(kind: &str) -> Value {
    json!({ "type": format!("urn:ietf:params:acme:error:{kind}"), "detail": format!("the reason for {kind}") })
}

pub fn order(error: Option<&Value>) -> Value {
    json!({ "status": status(error), "error": error, "authorizations": ["URL/authorization"], "finalize": "URL/finalize" })
}

pub fn authorization(error: Option<&Value>) -> Value {
    let challenges = ["http-01", "tls-alpn-01", "dns-01"].map(|kind| challenge(kind, error));
    json!({ "status": status(error), "identifier": { "type": "dns", "value": super::HOST }, "challenges": challenges })
}

pub fn challenge(kind: &str, error: Option<&Value>) -> Value {
    json!({ "status": status(error), "error": error, "type": kind, "url": format!("URL/{kind}"), "token": "token" })
}

fn status(error: Option<&Value>) -> &'static str {
    if error.is_some() { "invalid" } else { "pending" }
}
