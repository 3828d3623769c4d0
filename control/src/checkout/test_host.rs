//! A Git host for tests. It serves repositories as a plain web server does, and LFS objects behind a redirect.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use orca_model::collections::SortedSet;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;

pub struct TestHost {
    server: Arc<Server>,
    _directory: TempDir,
}

struct Server {
    root: PathBuf,
    address: SocketAddr,
    /// Whether requests had an `Authorization` header.
    authorization_states: Mutex<SortedSet<bool>>,
}

impl TestHost {
    pub async fn start() -> TestHost {
        let directory = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let root = directory.path().to_owned();
        let server = Arc::new(Server { root, address, authorization_states: Mutex::default() });

        tokio::spawn(Arc::clone(&server).accept(listener));
        TestHost { server, _directory: directory }
    }

    pub fn url(&self, name: &str) -> String {
        format!("http://{}/{name}.git", self.server.address)
    }

    pub fn authorization_states(&self) -> Vec<bool> {
        self.server.authorization_states.lock().iter().copied().collect()
    }

    /// Returns the text of the pointer file.
    pub fn store_object(&self, content: &str) -> String {
        let oid = hex::encode(digest(&SHA256, content.as_bytes()));
        fs::write(self.server.root.join(&oid), content).unwrap();
        format!("version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize {}\n", content.len())
    }

    /// Commits these files, and submodules with a path, a URL and a commit. Returns the ID of the commit.
    pub fn commit(&self, name: &str, files: &[(&str, &str)], submodules: &[(&str, &str, &str)]) -> String {
        let directory = self.server.root.join(name);
        fs::create_dir_all(&directory).unwrap();
        self.git(name, &["init", "--quiet", "--initial-branch=main"]);

        for (path, content) in files {
            fs::write(directory.join(path), content).unwrap();
            self.git(name, &["add", path]);
        }
        for (path, url, commit) in submodules {
            self.git(name, &["config", "--file=.gitmodules", &format!("submodule.{path}.path"), path]);
            self.git(name, &["config", "--file=.gitmodules", &format!("submodule.{path}.url"), url]);
            self.git(name, &["update-index", "--add", "--cacheinfo", &format!("160000,{commit},{path}")]);
            self.git(name, &["add", ".gitmodules"]);
        }

        self.git(name, &["commit", "--quiet", "--message=change"]);
        self.git(name, &["update-server-info"]);
        self.git(name, &["rev-parse", "HEAD"])
    }

    pub fn git(&self, name: &str, arguments: &[&str]) -> String {
        let mut command = Command::new("git");
        command.current_dir(self.server.root.join(name));
        command.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
        command.args(["-c", "user.name=Anna", "-c", "user.email=anna@example.com"]).args(arguments);

        let output = command.output().expect("the tests need git");
        assert!(output.status.success(), "git {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }
}

impl Server {
    async fn accept(self: Arc<Self>, listener: TcpListener) {
        while let Ok((stream, _)) = listener.accept().await {
            let server = Arc::clone(&self);
            let service = service_fn(move |request| Arc::clone(&server).respond(request));
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> hyper::http::Result<Response<Full<Bytes>>> {
        self.authorization_states.lock().insert(request.headers().contains_key("authorization"));
        let path = request.uri().path().to_owned();

        if path.ends_with(".git/info/lfs/objects/batch") {
            let body = request.into_body().collect().await.unwrap().to_bytes();
            let batch: Value = serde_json::from_slice(&body).unwrap();
            let objects: Vec<Value> =
                batch["objects"].as_array().unwrap().iter().map(|object| self.describe(object)).collect();
            return Response::builder().body(Full::from(json!({ "objects": objects }).to_string()));
        }
        if let Some(target) = path.strip_prefix("/redirect") {
            return Response::builder().status(302).header("location", target).body(Full::default());
        }

        match fs::read(self.root.join(path[1..].replace(".git/", "/.git/"))) {
            Ok(bytes) => Response::builder().body(Full::from(bytes)),
            Err(_) => Response::builder().status(404).body(Full::default()),
        }
    }

    fn describe(&self, object: &Value) -> Value {
        let oid = object["oid"].as_str().unwrap();
        if !self.root.join(oid).exists() {
            return json!({ "oid": oid, "error": { "code": 404, "message": "unknown object" } });
        }
        json!({ "oid": oid, "actions": { "download": { "href": format!("http://{}/redirect/{oid}", self.address) } } })
    }
}
