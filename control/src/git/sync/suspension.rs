//! Fails the pending work of a webhook, instead of retrying it, if leaders have crashed during it.

use std::sync::Arc;

use orca_model::git::webhook::{PendingPush, PushOutcome, Webhook, WebhookUpdate};
use orca_model::secret::TokenId;
use orca_model::state::work::WorkSource;

use super::record::{PushRun, propose_until_committed};
use super::{push, push_result};
use crate::core::Core;
use crate::work::{SUSPENSION_CAUSE, run_counted};

/// Handles one push or pull request, unless it is set aside.
pub async fn push_unless_suspended(core: Arc<Core>, id: TokenId, webhook: Webhook, pending: PendingPush) {
    let run = PushRun::new(&core, id.clone(), webhook);
    let pull_request = run.webhook.progress.pull_requests.next_pending().map(|(_, request)| request);
    // One event can make several pull requests pending at the same time.
    let input = format!("{}/{}", pending.since.0, pull_request.map_or(0, |request| request.number));

    let pushing = Box::pin(push(&core, &run));
    if run_counted(&core, WorkSource::Webhook(id.clone()), input, pushing).await.is_some() {
        return;
    }

    let description = describe(&run.webhook.name);
    let since = pending.since;
    match pull_request {
        Some(request) => {
            let number = request.number;
            let commit = request.head.as_ref().map(|head| &head.commit);
            let caller = run.caller(commit);
            let handled = push_result(commit, PushOutcome::Failed, format!("pull request {number}: {description}"));
            propose_until_committed(&core, &caller, WebhookUpdate::FinishPullRequest { id, number, since, handled })
                .await;
        }
        None => {
            // The result has no commit. The files were not applied, so later pushes must not be compared with them.
            let subject = pending.commit.as_ref().map_or("the requested deploy", |commit| commit.short());
            let result = push_result(None, PushOutcome::Failed, format!("{subject}: {description}"));
            Box::pin(run.start(&core, pending.commit.as_ref())).await;
            Box::pin(run.finish(&core, Some(since), result.into())).await;
        }
    }
}

/// The cause and the next step.
pub(super) fn describe(webhook_name: &str) -> String {
    format!(
        "set aside, because {SUSPENSION_CAUSE}; check the logs of the servers, then push again or run: orca webhooks test \
         {webhook_name} --deploy"
    )
}
