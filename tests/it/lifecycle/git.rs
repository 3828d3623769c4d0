//! The application's Git repository, from which a webhook deploys.

use std::time::Duration;

use super::files;
use super::project::Project;
use crate::support::{Cluster, CommandOutput, signature, wait_for};
use crate::webhooks::{Origin, payload};

const WEBHOOK_SECRET: &str = "the repository signs with this";
/// Long enough for a build, a failed rollout and its rollback.
const PUSH_TIMEOUT: Duration = Duration::from_secs(300);

pub struct Repository {
    origin: Origin,
    webhook_path: String,
}

impl Repository {
    pub fn create(machines: &Cluster) -> Repository {
        let host = machines.testbed().host();
        let origin = Origin::at(machines.directory().join("git"), host);
        machines.write(1, "/root/git/cluster.toml", format!("[gitops]\nallow_hosts = [\"{host}\"]\n"));
        machines.orca(1, &["deploy", "-y", "-f", "/root/git/cluster.toml"]).assert_success();

        let add = ["webhooks", "add", &origin.url(), "--infra", "--own-secret", "--json"];
        let added = machines.orca_on_host(&add, WEBHOOK_SECRET).assert_success().stdout;
        let webhook_path = added[added.find("/api/").unwrap()..].split('"').next().unwrap().to_owned();
        Repository { origin, webhook_path }
    }

    /// Pushes the files of a project, and waits for the recorded result. The exit code is the one that `orca deploy`
    /// has for that result.
    pub fn push(&self, machines: &Cluster, project: &Project) -> CommandOutput {
        let (before, after) = self.commit(project);
        let body = String::from_utf8(payload("myorg/infra", &before, &after)).unwrap();
        let signature = format!("x-hub-signature-256: {}", signature(WEBHOOK_SECRET, body.as_bytes()));
        let url = format!("https://{}{}", machines.machine(1).control_address(), self.webhook_path);
        let headers = ["-H", "x-github-event: push", "-H", "content-type: application/json", "-H", &signature];
        // The cluster's own authority has issued the certificate.
        let curl = ["curl", "--fail-with-body", "--insecure", "--data-binary", &body, &url];
        machines.run(1, &[&curl[..], &headers[..]].concat()).assert_success();

        let (output, _) = wait_for("the result of the push", PUSH_TIMEOUT, || {
            let mut listed = machines.orca(1, &["webhooks", "list", "--json"]).assert_success();
            let webhook = listed.json()["webhooks"][0].clone();
            listed.code = if webhook["last"]["ending"] == "done" { 0 } else { 7 };
            (webhook["last"]["commit"]["id"] == after && webhook["busy"] == false).then_some(listed)
        });
        output
    }

    /// Commits the files of a project without notifying the cluster, and clones them on the first machine with another
    /// umask.
    pub fn clone_to(&self, machines: &Cluster, project: &Project, directory: &str) {
        self.commit(project);
        machines.shell(1, &format!("umask 002; git clone --quiet {} {directory}", self.origin.url()));
    }

    fn commit(&self, project: &Project) -> (String, String) {
        files::write(project, &self.origin.working_copy());
        self.origin.push_working_copy("Change the application")
    }
}
