//! Tests `[ai]` against a real llama.cpp server. `cargo xtask long ai` runs it. The model is too small to be right, so
//! only the protocol is checked.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use support::{Collector, Node, WAIT_TIMEOUT, request, wait_for, wait_until};

const KEY: &str = "loopback-model-key";
const NOTIFIED_WITHIN: Duration = Duration::from_secs(240);

struct ModelServer {
    process: Child,
    address: SocketAddr,
}

impl ModelServer {
    fn start() -> ModelServer {
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let mut command = Command::new(required_variable("ORCA_TEST_LLAMA_SERVER"));
        command.arg("--model").arg(required_variable("ORCA_TEST_LLAMA_MODEL"));
        command.args(["--host", "127.0.0.1", "--port", &address.port().to_string(), "--api-key", KEY]);

        // Short responses keep a slow machine within Orca's deadlines.
        command.args(["-t", "1", "-c", "8192", "-np", "1", "-n", "24"]);
        let server = ModelServer { process: command.stdin(Stdio::null()).spawn().unwrap(), address };
        wait_until("the model server", WAIT_TIMEOUT, || {
            request(address, "GET", "/health", &[], &[]).is_ok_and(|response| response.status == 200)
        });
        server
    }
}

fn required_variable(name: &str) -> std::ffi::OsString {
    std::env::var_os(name).expect("run this test with `cargo xtask long ai`")
}

impl Drop for ModelServer {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn a_real_model_responds_to_a_question_and_explains_a_notification() {
    let model = ModelServer::start();
    let webhook_receiver = Collector::start();
    let node = Node::start();
    set_api_key(&node, "a-wrong-key");
    let settings = format!(
        "[ai]\nendpoint = \"http://{}/v1\"\nmodel = \"small\"\nkey = \"${{secrets.AI_KEY}}\"\n\
         [[notify]]\nwebhook = \"http://{}/hook\"\nevents = [\"problem_found\"]\n",
        model.address, webhook_receiver.address
    );
    let response = node.api("PUT", "/api/v1/settings", &settings);
    assert_eq!(response.status, 200, "{}", response.body);

    let refused = node.json(&["ask", "is the cluster healthy?"]);
    assert!(refused["model_failed"].as_str().is_some_and(|error| error.contains("401")), "{refused}");
    set_api_key(&node, KEY);
    let accepted = node.json(&["ask", "is the cluster healthy?"]);
    assert_eq!(accepted["prose"]["model"], "small", "{accepted}");

    let mut agent = node.join("n2", &["--agent"]);
    agent.kill9();
    let (text, _) = wait_for("the notification about n2", NOTIFIED_WITHIN, || {
        let mut texts = webhook_receiver
            .requests()
            .into_iter()
            .map(|(_, _, body)| body["event"]["text"].as_str().unwrap().to_owned());
        texts.find(|text| text.contains("n2"))
    });
    let explanation = text.split_once("; AI explanation: ").map(|(_, explanation)| explanation);
    assert!(explanation.is_some_and(|explanation| !explanation.is_empty()), "{text}\n{}", node.log());
}

fn set_api_key(node: &Node, key: &str) {
    node.orca_with_input(&["secrets", "set", "AI_KEY", "--settings"], key).assert_success();
}
