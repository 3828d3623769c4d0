//! `orca webhooks test --deploy`: requests a deploy of the branch, and waits for its result.

use std::process::ExitCode;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::projects::ProjectResult;
use orca_model::git::webhook::{PushOutcome, PushResult};
use orca_model::id::Label;
use orca_wire::message::call;
use orca_wire::message::client::WebhookInfo;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::commands::exit_success;
use crate::commands::node::add::cluster::Cluster;
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::session::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Serialize)]
struct DeployOutput<'a> {
    commit: Option<&'a Commit>,
    #[serde(rename = "would")]
    lines: &'a [String],
    result: Option<&'a PushResult>,
    projects: &'a SortedMap<Label, ProjectResult>,
}

pub async fn run(webhook: String, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let cluster = Cluster::selected(global)?;
    let session = Box::pin(cluster.session()).await?;
    let before = find(session.call(call::ListWebhooks).await?, &webhook).and_then(|info| info.last);
    session.call(call::TestWebhook { webhook: webhook.clone(), deploy: true }).await?;

    let limit = global.timeout.unwrap_or(Duration::MAX);
    let waiting = timeout(limit, wait(&cluster, session, &webhook, before.as_ref()));
    let info = Box::pin(waiting).await.map_err(|_| {
        Failure::new(Exit::TimedOut, "the deploy has not finished, and continues in the cluster")
            .with_see_also("orca webhooks list")
    })??;

    // A webhook for previews has no new result if none of them needed a retry.
    let result = info.last.as_ref().filter(|last| Some(*last) != before.as_ref());
    let projects = if result.is_some() { info.projects } else { SortedMap::new() };
    let lines = Vec::from_iter(projects.iter().map(|(name, project)| format!("{name}: {}", project.summary)));
    let commit = result.and_then(|result| result.commit.as_ref());
    if output.json {
        output.print_json("test", &DeployOutput { commit, lines: &lines, result, projects: &projects });
    } else if lines.len() > 1 {
        lines.iter().for_each(|line| output.print(&format!("  {line}\n")));
    }

    let summary = result.map_or("There was nothing to retry.", |result| &result.summary);
    if result.is_some_and(|result| result.status == PushOutcome::Failed) {
        return Err(Failure::general(format!("the deploy failed: {summary}")));
    }
    if !output.json {
        output.print(&format!("{summary}\n"));
    }
    exit_success()
}

/// A push stays pending while its repository cannot be read, so that failure also ends the wait.
async fn wait(
    cluster: &Cluster,
    mut session: Session,
    webhook: &str,
    before: Option<&PushResult>,
) -> Result<WebhookInfo, Failure> {
    loop {
        let webhooks = match session.call(call::ListWebhooks).await {
            // The next leader continues the deploy.
            Err(failure) if failure.is_transient() => {
                let webhooks = Box::pin(cluster.read(|| call::ListWebhooks)).await?;
                session = Box::pin(cluster.session()).await?;
                webhooks
            }
            result => result?,
        };

        let info = find(webhooks, webhook);
        let info = info.ok_or_else(|| Failure::new(Exit::NotFound, format!("webhook {webhook} was removed")))?;
        if !info.busy || (!info.is_deploying() && info.last.as_ref() != before) {
            return Ok(info);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn find(webhooks: Vec<WebhookInfo>, name_or_id: &str) -> Option<WebhookInfo> {
    webhooks.into_iter().find(|info| info.name == name_or_id || info.id.as_str() == name_or_id)
}
