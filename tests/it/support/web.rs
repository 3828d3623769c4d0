//! `orca web`, used as its pages use it.

use std::net::SocketAddr;
use std::process::Command;

use serde_json::Value;

use super::node::request;
use super::process::RunningCommand;
use super::wait::{WAIT_TIMEOUT, wait_for};

#[derive(Debug)]
pub struct WebDashboard {
    pub process: RunningCommand,
    pub address: SocketAddr,
    /// The code of the one-time link.
    pub code: String,
}

impl WebDashboard {
    /// Starts `orca web` for the cluster that `client` uses.
    pub fn start(mut client: Command) -> WebDashboard {
        client.args(["web", "--json"]);
        let process = RunningCommand::start(client, b"");
        let (link, _) = wait_for("the link", WAIT_TIMEOUT, || serde_json::from_str::<Value>(&process.stdout()).ok());
        let address: SocketAddr = link["address"].as_str().unwrap().parse().unwrap();
        assert!(address.ip().is_loopback(), "{link}");
        let code = link["url"].as_str().unwrap().strip_prefix(&format!("http://{address}/#code=")).unwrap().to_owned();
        WebDashboard { process, address, code }
    }

    /// Sends a request as the page does, and returns the status and the body.
    pub fn send(&self, method: &str, path: &str, key: &str) -> (u16, Value) {
        let origin = format!("http://{}", self.address);
        let bearer = format!("Bearer {key}");
        let headers = [("origin", origin.as_str()), ("authorization", bearer.as_str())];
        let response = request(self.address, method, &format!("/api/{path}"), &headers, b"").unwrap();
        (response.status, response.json())
    }

    pub fn sign_in(&self) -> String {
        let (status, body) = self.send("POST", "session", &self.code);
        assert_eq!(status, 200, "{body}");
        body["key"].as_str().unwrap().to_owned()
    }
}
