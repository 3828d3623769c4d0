//! Tries a change through the CLI, the HTTP API or a webhook, observes whether it took effect, and reverts it.

use std::fs;

use serde_json::{Value, json};

use super::fixture::{Caller, Fixture};
use crate::support::{HttpResponse, RunningCommand, WAIT_TIMEOUT, request, signature, wait_for};
use crate::webhooks::payload;

const SERVICE: &str = "claim";
const WEBHOOK_SECRET: &str = "the repository signs with this";

pub enum Change {
    /// Deploys a service with these keys. It takes effect if the service exists.
    Claim(String),
    /// Claims a new domain while another project has routes without a domain.
    BesideCatchAll,
    /// Deploys a service with these keys. It takes effect if its rollout succeeds.
    Run(String),
    /// Sets a secret. `scope` has the options of the CLI, and `path` is the collection in the HTTP API.
    Secret { name: &'static str, scope: Vec<String>, path: String },
    /// Deploys this `cluster.toml`.
    Settings(String),
}

#[derive(Debug, Clone, Copy)]
pub enum Channel {
    Cli,
    Http,
    Webhook,
}

#[derive(Debug)]
pub struct Outcome {
    /// The message of the refusal, or of the failed rollout.
    pub refusal: Option<String>,
    pub has_effect: bool,
}

impl Change {
    /// The `service.toml` of the change. A repository needs one even to change the settings.
    pub fn service_file(&self, project: &str) -> Option<String> {
        let keys = match self {
            Change::Claim(keys) | Change::Run(keys) => keys.as_str(),
            Change::BesideCatchAll => "image = \"orca-test/app:1\"\nport = 8080\nreplicas = 0\ndomain = \"new.test\"\n",
            Change::Settings(_) => "image = \"orca-test/app:1\"\nreplicas = 0\n",
            Change::Secret { .. } => return None,
        };
        Some(format!("project = \"{project}\"\n[[service]]\nname = \"{SERVICE}\"\n{keys}"))
    }
}

impl Channel {
    pub const ALL: [Channel; 3] = [Channel::Cli, Channel::Http, Channel::Webhook];

    /// A repository contains no secrets.
    pub fn supports(self, change: &Change) -> bool {
        !matches!((self, change), (Channel::Webhook, Change::Secret { .. }))
    }

    pub fn attempt(self, fixture: &Fixture, caller: &Caller, change: &Change) -> Outcome {
        let secrets_before = fixture.send("GET", "secrets", "");
        let refusal = match self {
            Channel::Cli => run_cli(fixture, caller, change),
            Channel::Http => send_request(fixture, caller, change),
            Channel::Webhook => deliver_push(fixture, caller),
        };

        // Only a push waits for the rollout, and reports its failure.
        let was_accepted = refusal.as_ref().is_none_or(|message| message.contains("does not run as deployed"));
        if matches!(change, Change::Run(_)) && was_accepted {
            let failure = wait_for_rollout(fixture);
            fixture.remove_service(&fixture.node.qualified_name(SERVICE));
            return Outcome { has_effect: failure.is_none(), refusal: failure };
        }

        let was_deployed = fixture.remove_service(&fixture.node.qualified_name(SERVICE));
        let has_effect = match change {
            Change::Claim(_) | Change::BesideCatchAll | Change::Run(_) => was_deployed,
            Change::Secret { .. } => fixture.send("GET", "secrets", "") != secrets_before,
            Change::Settings(_) => fixture.reset_settings(),
        };
        Outcome { refusal, has_effect }
    }
}

/// Returns the refusal, if any, as do the functions of the other channels.
fn run_cli(fixture: &Fixture, caller: &Caller, change: &Change) -> Option<String> {
    let node = &fixture.node;
    let mut command = node.command();
    command.env("ORCA_CONTEXT", "/dev/null");
    command.env("ORCA_ADDRESS", node.control_address().to_string()).env("ORCA_TOKEN", &caller.token);

    let mut input = String::new();
    match change {
        Change::Claim(_) | Change::BesideCatchAll | Change::Run(_) => {
            let file = node.write(&change.service_file(&fixture.project).unwrap());
            command.args(["deploy", "--yes", "--detach", "-f"]).arg(file);
        }
        Change::Secret { name, scope, .. } => {
            input = fixture.unique_value();
            command.args(["secrets", "set", name]).args(scope);
        }
        Change::Settings(settings) => {
            let directory = node.directory().join("settings");
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("cluster.toml"), settings).unwrap();
            command.args(["deploy", "--yes", "-f"]).arg(directory.join("cluster.toml"));
        }
    }

    let output = RunningCommand::start(command, input.as_bytes()).wait();
    // The CLI wraps long messages.
    (output.code != 0).then(|| output.stderr.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn send_request(fixture: &Fixture, caller: &Caller, change: &Change) -> Option<String> {
    let Fixture { node, project, .. } = fixture;
    let response = match change {
        Change::Claim(_) | Change::BesideCatchAll | Change::Run(_) => {
            let file = change.service_file(project).unwrap();
            node.api_as(&caller.token, "PUT", &format!("/api/v1/projects/{project}"), &file)
        }
        Change::Secret { name, path, .. } => {
            node.api_as(&caller.token, "PUT", &format!("/api/v1/{path}/{name}"), &fixture.unique_value())
        }
        Change::Settings(settings) => node.api_as(&caller.token, "PUT", "/api/v1/settings", settings),
    };
    refusal_of(&response)
}

fn refusal_of(response: &HttpResponse) -> Option<String> {
    assert!(response.status < 500, "{}", response.body);
    (response.status >= 400).then(|| response.body.clone())
}

/// Delivers the prepared commit to a new webhook with the caller's role and project.
fn deliver_push(fixture: &Fixture, caller: &Caller) -> Option<String> {
    let node = &fixture.node;
    let new = json!({
        "repo": fixture.origin.url(),
        "service_name": "infra",
        "infra": true,
        "role": caller.role,
        "secret": WEBHOOK_SECRET,
    });
    let added = node.api_as(&caller.admin_token, "POST", "/api/v1/webhooks", &new.to_string());
    if let Some(refusal) = refusal_of(&added) {
        return Some(refusal);
    }

    let body = payload("myorg/infra", &"0".repeat(40), &fixture.commit.borrow());
    let signed = signature(WEBHOOK_SECRET, &body);
    let fields = [("x-github-event", "push"), ("x-hub-signature-256", signed.as_str())];
    let path = format!("/api/v1/webhooks/{}/deliveries", added.json()["id"].as_str().unwrap());
    let delivered = request(node.control_address(), "POST", &path, &fields, &body).unwrap();
    assert_eq!(delivered.status, 202, "{}", delivered.body);

    let (result, _) = wait_for("the result of the push", WAIT_TIMEOUT, || {
        Some(fixture.send("GET", "webhooks", "")["webhooks"][0]["last"].clone()).filter(Value::is_object)
    });
    fixture.send("DELETE", "webhooks/infra", "");

    // A push that may not change the settings still deploys its services.
    let summary = result["outcome"].as_str().unwrap();
    (result["ending"] != "done" || summary.contains("cluster.toml differs")).then(|| summary.to_owned())
}

/// Waits for the first rollout of the service, and returns the cause if it fails.
fn wait_for_rollout(fixture: &Fixture) -> Option<String> {
    let path = format!("services/{}/history", fixture.node.qualified_name(SERVICE));
    let (receipt, _) = wait_for("the end of the rollout", WAIT_TIMEOUT, || {
        fixture.send("GET", &path, "")["receipts"].as_array()?.last().cloned()
    });
    (receipt["outcome"] != "done").then(|| receipt["failure"].to_string())
}
