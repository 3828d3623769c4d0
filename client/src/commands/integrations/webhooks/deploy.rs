//! `orca webhooks test --deploy`: requests a deploy of the branch, and follows it.

use std::process::ExitCode;
use std::time::Duration;

use orca_model::git::webhook::{PushOutcome, PushResult};
use orca_wire::message::call;
use orca_wire::message::client::WebhookInfo;
use tokio::time::sleep;

use super::{WebhookTestOutput, watch};
use crate::commands::wait::{WaitLimit, reconnect};
use crate::commands::{connect_session_for_wait, exit_success};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::text::Text;
use crate::session::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub async fn run(webhook: String, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session_for_wait(global).await?;
    let before = find(session.call(call::ListWebhooks).await?, &webhook).and_then(|info| info.last);
    let requested = session.call(call::TestWebhook { webhook: webhook.clone(), deploy: true }).await?;
    if let Some(id) = requested.operation {
        return Box::pin(watch::follow(&session, id, global, output)).await;
    }

    // Pull requests have no record, so only the last result of the webhook is known.
    let waiting = Box::pin(wait_for_result(&session, &webhook, before.as_ref(), output));
    let result = WaitLimit::start(global.timeout).run(waiting).await;
    let result = result.map_err(|reason| reason.failure("the deploy continues in the cluster"))??;

    let summary = result.as_ref().map_or("There was nothing to retry.", |result| &result.summary).to_owned();
    if result.as_ref().is_some_and(|result| result.status == PushOutcome::Failed) {
        return Err(Failure::general(format!("the deploy failed: {summary}")));
    }
    if output.json {
        let commit = result.and_then(|result| result.commit);
        output.print_json("test", &WebhookTestOutput { commit, planned_changes: vec![summary], operation: None });
    } else {
        output.print_lines(&[Text::plain(summary)]);
    }
    exit_success()
}

/// Returns `None` if no preview needed a retry. A push stays pending while its repository cannot be read, so that failure
/// also ends the wait.
async fn wait_for_result(
    session: &Session,
    webhook: &str,
    before: Option<&PushResult>,
    output: &Output,
) -> Result<Option<PushResult>, Failure> {
    loop {
        match session.call(call::ListWebhooks).await {
            Ok(webhooks) => {
                let info = find(webhooks, webhook);
                let info =
                    info.ok_or_else(|| Failure::new(Exit::NotFound, format!("webhook {webhook} was removed")))?;
                let is_new = info.last.as_ref() != before;
                if !info.busy || (!info.is_deploying() && is_new) {
                    return Ok(info.last.filter(|_| is_new));
                }
            }
            Err(failure) => Box::pin(reconnect(session, output, failure)).await?,
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn find(webhooks: Vec<WebhookInfo>, name_or_id: &str) -> Option<WebhookInfo> {
    webhooks.into_iter().find(|info| info.name == name_or_id || info.id.as_str() == name_or_id)
}
